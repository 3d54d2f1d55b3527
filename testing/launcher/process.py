"""A server's process with everything that it forks: its log, and signals to all of them.

The process leads a session of its own. Its descendants are found by this session, which they keep when their parents
are dead.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

import psutil

WAIT_S: Final = 60.0
POLL_S: Final = 0.02


class ClusterFailed(RuntimeError):
    """A cluster or its environment did not reach the required state; the text says which."""


def wait_for[T](find: Callable[[], T | None], what: str, timeout_s: float = WAIT_S) -> T:
    """Return the first true result of `find`.

    Raises:
        ClusterFailed: there is none in time.
    """
    until = time.monotonic() + timeout_s
    while not (found := find()):
        if time.monotonic() > until:
            raise ClusterFailed(f"not within {timeout_s:.0f} s: {what}")
        time.sleep(POLL_S)
    return found


def send_signal(processes: Iterable[psutil.Process], number: signal.Signals) -> None:
    """Send a signal to those of the processes that still exist."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


class Process(subprocess.Popen[bytes]):
    """A command that appends its output to a file. The kernel kills it when the thread that has started it ends."""

    def __init__(
        self,
        command: Sequence[str | Path],
        log_file: Path,
        *,
        cwd: Path | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        # `preexec_fn` could ask the kernel too, but it is not safe in a program with threads.
        follow = ["setpriv", "--pdeathsig=KILL"] if shutil.which("setpriv") else []
        self.log_file = log_file
        self._all_ended = False
        with log_file.open("ab") as log:
            self._log_begins = log.tell()
            super().__init__(
                [*follow, *command],
                cwd=cwd,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def log(self) -> str:
        """The output of the process and its descendants so far."""
        return self.log_file.read_bytes()[self._log_begins :].decode(errors="replace")

    def tree(self) -> list[psutil.Process]:
        """Return those of the process and its descendants that have not ended, the oldest first."""
        # When the whole session has ended, the kernel can give its number to a stranger.
        if self._all_ended or (self.poll() is not None and psutil.pid_exists(self.pid)):
            return []
        found = []
        for pid in psutil.pids():
            with contextlib.suppress(OSError, psutil.NoSuchProcess):
                if os.getsid(pid) == self.pid and _holds_files(process := psutil.Process(pid)):
                    found.append((process.create_time(), pid, process))
        self._all_ended = not found
        return [process for *_, process in sorted(found)]

    def pause(self) -> None:
        """Suspend all processes; return when none of them runs."""

        def none_runs() -> bool:
            running = list(filter(_runs, self.tree()))
            # The signal goes to one thread. Until that one has got a core, the others go on answering.
            send_signal(running, signal.SIGSTOP)
            return not running

        wait_for(none_runs, f"SIGSTOP suspends {self.args!r}")

    def resume(self) -> None:
        """Continue all processes, children first: a supervisor must not find its actors suspended."""
        send_signal(reversed(self.tree()), signal.SIGCONT)

    def kill_tree(self) -> None:
        """SIGKILL all processes; return when their ports and locks are free."""

        def none_left() -> bool:
            left = self.tree()
            # As in a power failure, none of them can react to the end of another.
            send_signal(left, signal.SIGSTOP)
            send_signal(reversed(left), signal.SIGKILL)
            return not left

        wait_for(none_left, f"SIGKILL ends {self.args!r}")
        self.wait()


def _runs(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() not in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
    return False


def _holds_files(process: psutil.Process) -> bool:
    """A process is shown as a zombie when its main thread has ended, but only the last thread closes its files."""
    return bool(process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
