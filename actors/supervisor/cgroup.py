"""The memory limit of this process's control group, and the kernel's count of OOM kills in it; cgroup v1 and v2."""

import re
from contextlib import suppress
from pathlib import Path

from storage.volumes import UNLIMITED_BYTES


class Cgroup:
    """The control group of this process, and its ancestors as far as they are visible."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._directories: list[Path] = []
        """The innermost first. In a container the own group can be the top of the mount, whatever its name is."""
        with suppress(OSError, ValueError):
            for line in (root / "proc/self/cgroup").read_text().splitlines():
                _, controllers, name = line.split(":", 2)
                if not controllers or "memory" in controllers.split(","):
                    own = Path(name.lstrip("/"))
                    self._directories += [root / "sys/fs/cgroup" / controllers / each for each in (own, *own.parents)]
        self._oom_kills = self._count_oom_kills()

    def _numbers(self, pattern: str, *names: str) -> list[int]:
        numbers: list[int] = []
        for directory in self._directories:
            for name in names:
                with suppress(OSError):
                    numbers += map(int, re.findall(pattern, (directory / name).read_text()))
        return numbers

    def _count_oom_kills(self) -> int:
        return sum(self._numbers(r"\boom_kill (\d+)", "memory.events", "memory.oom_control")[:1])

    def memory_bytes(self) -> int:
        """Return the lowest limit, or `UNLIMITED_BYTES`."""
        return min([UNLIMITED_BYTES, *self._numbers(r"\d+", "memory.max", "memory.high", "memory.limit_in_bytes")])

    def cause_of_kill(self) -> str:
        """Return the cause of a SIGKILL with its remedy, if the kernel has counted an OOM kill since the last call."""
        before, self._oom_kills = self._oom_kills, self._count_oom_kills()
        if self._oom_kills <= before:
            return ""
        limit = self.memory_bytes()
        remedy = f"raise the cgroup's limit of {limit >> 20} MiB" if limit < UNLIMITED_BYTES else "add memory"
        return f"out of memory (OOM kill): {remedy}"
