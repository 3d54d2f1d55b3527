"""Linux namespaces for tests: own mounts, and an own network, for selected processes."""

import subprocess
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
OWN_MOUNTS = ("unshare", "--mount")
NO_NAMESPACES = "needs unshare, mount and the right to create namespaces: root, or user namespaces"
SEPARATE_MACHINE = """
mkdir "$0/etc" "$0/overlay" "$0/kubernetes" "$0/lib"
mount -t overlay -o "lowerdir=/etc,upperdir=$0/etc,workdir=$0/overlay" overlay /etc
mkdir -p /etc/kubernetes
mount --bind "$0/kubernetes" /etc/kubernetes
mount --bind "$0/lib" /var/lib
ip link set lo up
"""
"""Script for a namespace with a network: /etc/kubernetes and /var/lib are directories in `$0`."""


@cache
def namespace_command() -> tuple[str, ...] | None:
    """Return the command that creates a mount namespace; None if this user cannot create one."""
    for command in (OWN_MOUNTS, (*OWN_MOUNTS, "--map-root-user")):
        try:
            tried = subprocess.run([*command, "mount", "-t", "tmpfs", "none", "/mnt"], capture_output=True, check=False)
        except FileNotFoundError:
            return None
        if tried.returncode == 0:
            return command
    return None


class Namespace:
    """A mount namespace that exists until `close` or the end of the test process.

    Processes that are started with `prefix` run in it.

    Args:
        script: shell commands that prepare the namespace.
        arguments: `$0`, `$1` and so on of the script.
        network: whether the namespace has an own network.
        neighbour: an existing namespace. Both can be connected by a network only if one user has created them.
    """

    def __init__(
        self, script: str, *arguments: str | Path, network: bool = False, neighbour: Namespace | None = None
    ) -> None:
        create = namespace_command()
        if create is None:
            pytest.skip(NO_NAMESPACES)
        within = [] if neighbour is None else neighbour.prefix
        command: Sequence[str] = [*within, *(OWN_MOUNTS if within else create), *(["--net"] if network else [])]
        pipe = subprocess.PIPE
        self._holder = subprocess.Popen(
            [*command, "sh", "-ec", f"{script}\necho ready\nexec cat", *map(str, arguments)], stdin=pipe, stdout=pipe
        )
        assert self._holder.stdout is not None, "the process has pipes"
        if self._holder.stdout.readline() != b"ready\n":
            pytest.skip("the namespace cannot be prepared here: the kernel or the file system refuses it; see stderr")
        self.pid = self._holder.pid
        user = [] if create == OWN_MOUNTS else ["--user", "--preserve-credentials"]
        enter = ["nsenter", f"--target={self.pid}", "--mount", *(["--net"] if network else []), *user]
        self.prefix = [*enter, "env", f"--chdir={ROOT}"]
        """The command that runs another command in the namespace, with the same pid."""

    def close(self) -> None:
        """End the process that keeps the namespace. The namespace disappears with its last process."""
        assert self._holder.stdin is not None, "the process has pipes"
        self._holder.stdin.close()
        self._holder.wait(60)
        assert self._holder.stdout is not None, "the process has pipes"
        self._holder.stdout.close()
