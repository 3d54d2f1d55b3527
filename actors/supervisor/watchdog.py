"""The watchdog decides whether an actor without progress hangs.

An actor hangs if, without progress, it uses CPU time for `watchdog_timeout_ms` (an endless loop), or all its threads
sleep for that time (a deadlock). An actor that waits for a CPU or for a disk does not hang.
An endless loop looks like slow work, so the caller can allow more CPU time for work that was killed before.
The state of a process is read from Linux's `/proc`.
"""

import os
from pathlib import Path
from typing import Final, NamedTuple

from actors.supervisor.link import Progress

TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
BUSY_STATES: Final = frozenset("RD")
"""State letters in `/proc`: R for running or runnable, D for waiting for a disk."""
NO_PROGRESS_S_MIN: Final = 2.0
"""Time without progress before `/proc` is read. Actors report progress once a second."""
REPORT_INTERVAL_S: Final = 10.0
_STATE, _USER_TICKS, _SYSTEM_TICKS = 0, 11, 12
"""Fields of `/proc/PID/task/TID/stat`, counted from the first field after the thread's name."""
PAUSE_S_MIN: Final = 3.0
"""The supervisor logs a pause of its own process that is longer than this."""
STALLED_S_MIN: Final = 2.5
"""raft is notified when an actor makes no progress for this time, or for an election timeout if that is longer."""


class Activity(NamedTuple):
    """The CPU time and the thread states of a process."""

    cpu_s: float
    """CPU time of the main thread, which runs the actor."""
    states: str
    """The distinct state letters of its threads: `R` runnable, `D` waiting for a disk, `S` sleeping, `T` stopped."""


def activity_of(pid: int) -> Activity:
    """Return the activity of a process; 0 s and no states if it does not exist."""
    cpu_s = 0.0
    states: set[str] = set()
    try:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            # The thread's name can contain brackets: the fields follow the last one.
            fields = (thread / "stat").read_text().rpartition(")")[2].split()
            states.add(fields[_STATE])
            if thread.name == str(pid):
                cpu_s = (int(fields[_USER_TICKS]) + int(fields[_SYSTEM_TICKS])) / TICKS_PER_S
    except OSError, IndexError:  # a thread has ended, or all have
        pass
    return Activity(cpu_s, "".join(sorted(states)))


class Watchdog:
    """Watches one actor. The supervisor calls `look` a few times a second."""

    def __init__(self, pid: int, progress: Progress, timeout_s: float, doublings: int = 0) -> None:
        """`timeout_s` is the limit of sleep without progress, and after its `doublings` that of CPU time."""
        self.is_out_of_cpu_time = False
        self.no_progress_s = 0.0
        """Time since the last progress."""
        self.busy_s = 0.0
        """Time since the last turn of the actor's loop. During long work there are steps but no turns."""
        self._pid = pid
        self._progress = progress
        self._timeout_s = timeout_s
        self._cpu_s_max = timeout_s * (1 << doublings)
        self._seen = (0, 0)
        self._states = ""
        """The thread states at the last look; empty if there was progress."""
        self._asleep_s = 0.0
        self._cpu_from_s: float | None = None
        self._reported_s = 0.0

    def look(self, elapsed_s: float) -> str:
        """Return a description if the actor hangs, otherwise an empty string.

        Args:
            elapsed_s: time since the last look, without pauses of the calling process.
        """
        turns, steps = self._progress.turns, self._progress.steps
        before, self._seen = self._seen, (turns, steps)
        if turns != before[0]:
            self.busy_s = self._reported_s = 0.0
        else:
            self.busy_s += elapsed_s
        if self._seen != before:
            self.no_progress_s = self._asleep_s = 0.0
            self._cpu_from_s = None
            self._states = ""
            return ""
        self.no_progress_s += elapsed_s
        return "" if self.no_progress_s < NO_PROGRESS_S_MIN else self._describe_hang(self.activity(), elapsed_s)

    def activity(self) -> Activity:
        return activity_of(self._pid)

    def _describe_hang(self, activity: Activity, elapsed_s: float) -> str:
        self._states = activity.states
        if self._cpu_from_s is None:
            self._cpu_from_s = activity.cpu_s
        self._asleep_s = 0.0 if BUSY_STATES.intersection(activity.states) else self._asleep_s + elapsed_s
        if activity.cpu_s - self._cpu_from_s >= self._cpu_s_max:
            self.is_out_of_cpu_time = True
            return f"hangs: used {self._cpu_s_max:.0f} s of processor time without progress"
        if self._asleep_s >= self._timeout_s:
            return f"hangs: slept for {self._timeout_s:.0f} s without progress"
        return ""

    def report_due(self) -> bool:
        """Return whether to log that the actor is busy: once per `REPORT_INTERVAL_S` of long work."""
        due = self.busy_s >= self._reported_s + REPORT_INTERVAL_S
        if due:
            self._reported_s = self.busy_s
        return due

    def report(self) -> dict[str, object]:
        """Return the log fields for an actor that is busy or hangs."""
        return {
            "busy_ms": int(self.busy_s * 1000),
            "no_progress_ms": int(self.no_progress_s * 1000),
            "steps": self._progress.steps,
            "states": self._states,
            "last_message": self._progress.last_message,
        }
