"""Small file systems for tests: a tmpfs that can be full or read-only, visible only to selected processes."""

import os
import subprocess
from pathlib import Path

from namespaces import Namespace


class SmallDisk(Namespace):
    """A tmpfs on `directory` in a mount namespace."""

    def __init__(self, directory: Path, size: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        super().__init__('mount -t tmpfs -o size="$1" none "$0"', directory, size)

    @property
    def path(self) -> Path:
        """The directory in the namespace, as a path that works outside."""
        return Path(f"/proc/{self.pid}/root{self._directory}")

    def free_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

    def remount(self, options: str) -> None:
        """Change the size or the mode: `size=100m`, `ro`, `rw`."""
        # With a device name, `mount` uses only these options, not the current ones, which can name another user.
        command = ["mount", "-t", "tmpfs", "-o", f"remount,{options}", "none", str(self._directory)]
        subprocess.run([*self.prefix, *command], check=True)
