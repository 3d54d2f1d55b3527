"""Kill all processes of a run when the run ends: `python -m testing.chaos.cluster.process_cleanup DIRECTORY`.

The process waits for the end of its input, which comes even if the run is killed. It finds the processes of a run by
their working directory, because their parents can be dead. It also unmounts file systems below the directory.
Invariant: it kills only processes whose command line is one of actd's tests.
"""

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import psutil

KILL_S: Final = 10.0
_OURS: Final = ("actd: ", "tools.chaos.node", "testing.chaos.cluster.network_proxy", "--initial-cluster-token")
"""Parts of command lines. etcd is known by a flag, because its program can have any name."""


def processes_in(directory: Path) -> list[psutil.Process]:
    """Return the test processes that work in `directory` or below, except this one."""
    found = []
    for process in psutil.process_iter():
        if process.pid == os.getpid():
            continue
        with contextlib.suppress(psutil.Error, OSError):
            at = Path(process.cwd())
            if (at == directory or directory in at.parents) and _is_ours(process):
                found.append(process)
    return found


def _is_ours(process: psutil.Process) -> bool:
    return any(mark in word for word in process.cmdline() for mark in _OURS)


def kill_processes_and_unmount(directory: Path) -> list[str]:
    """SIGKILL all processes of a run and unmount its file systems; return the processes that still run.

    Raises nothing, because callers use it while they handle other errors.
    """
    until = time.monotonic() + KILL_S
    left = processes_in(directory)
    while left and time.monotonic() < until:
        for process in left:
            with contextlib.suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(left, timeout=0.5)
        left = processes_in(directory)
    for mount in _mounts_below(directory):
        subprocess.run(["umount", "--lazy", mount], check=False, capture_output=True)
    return [str(process) for process in left]


def _mounts_below(directory: Path) -> list[str]:
    lines = Path("/proc/mounts").read_text().splitlines()
    points = [line.split()[1] for line in lines]
    return [point for point in points if directory in Path(point).parents]


def main(arguments: list[str]) -> None:
    """Wait until the parent process has ended; then clean up."""
    directory = Path(arguments[0]).resolve()
    while os.read(sys.stdin.fileno(), 4096):
        pass
    kill_processes_and_unmount(directory)


if __name__ == "__main__":
    main(sys.argv[1:])
