"""Apply SIGSTOP and SIGCONT of a node's main process to all its processes.

The kernel stops only the main process; the actors would continue to serve. So the freezer, a small child process,
checks the state of the main process every `POLL_INTERVAL_S`. It stops the other children when the main process is
stopped, and continues the same children when the main process continues.
Invariant: the freezer ends only with the node, so it leaves no process stopped.
"""

import os
import signal
import threading
from pathlib import Path
from typing import Final

from setproctitle import setproctitle

from actors.supervisor.child_process import die_with_parent

POLL_INTERVAL_S: Final = 0.1
STOPPED: Final = "T"
TITLE_SUFFIX: Final = "freezer"


def state_of(pid: int) -> str:
    """Return the state letter of a process from `/proc`; an empty string if the process does not exist."""
    try:
        # The process name can contain brackets: the state follows the last one.
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (OSError, IndexError):
        return ""


def children_of(pid: int) -> list[int]:
    """Return the pids of the children of a process with one thread."""
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except (OSError, ValueError):
        return []


class Freezer:
    """Stops and continues the children of one process with it."""

    def __init__(self, node: int, own: int) -> None:
        self._node = node
        self._own = own
        self._stopped_pids: list[int] = []
        """The children that the freezer has stopped."""

    def look(self) -> None:
        """Stop or continue the children if the main process was stopped or continued."""
        stopped = state_of(self._node) == STOPPED
        if stopped:
            for pid in children_of(self._node):
                if pid not in self._stopped_pids and pid != self._own and state_of(pid) != STOPPED:
                    self._stopped_pids.append(pid)
                    self._signal(pid, signal.SIGSTOP)
        elif self._stopped_pids:
            stopped_pids, self._stopped_pids = self._stopped_pids, []
            for pid in stopped_pids:
                self._signal(pid, signal.SIGCONT)

    def _signal(self, pid: int, number: int) -> None:
        # The pid cannot be reused yet: the parent has not reaped the child.
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return


def start_freezer(name: str) -> int:
    """Fork the freezer of this process; return its pid."""
    node = os.getpid()
    pid = os.fork()
    if pid:
        return pid
    try:
        die_with_parent(node, signal.SIGKILL)
        os.setpgid(0, 0)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, signal.SIG_IGN)
        setproctitle(f"actd: {name} {TITLE_SUFFIX}")
        freezer = Freezer(node, os.getpid())
        pause = threading.Event()
        while True:
            freezer.look()
            pause.wait(POLL_INTERVAL_S)
    finally:
        os._exit(1)
