"""Slows this member's entries down while the applier of another member is behind.

A gateway admits what its own applier can do. Under lasting overload, a member that is a little slower, or has the
watchers, would fall behind without end, and its clients with it. So it tells the others, whose gateways then see a
slower applier. Invariant: one member takes at most a third of the others' rate, however slow it is.
If several are behind, it is rather this one that is fast, and it gives up more.
"""

from typing import Final

from actors.applier.reports import REPORT_DELAY_MS
from actors.runtime.effects import Effect
from actors.runtime.scheduler import Scheduler, Task, Timer
from protocol.messages.raft_applier import EntriesDelayed
from protocol.types import MemberId, Millis

PAUSE_RATIO: Final = 0.5
"""The pause after work, relative to its duration, if one member is behind. It grows with the square of their number."""
LAG_MS: Final = 1000
"""From this delay on the gateway is told, which then refuses the calls that have less time."""


class Throttle:
    """The pauses of the tasks that apply entries and do bulk work."""

    def __init__(self, scheduler: Scheduler, applying: Task) -> None:
        self._scheduler = scheduler
        self._applying = applying
        self._timer = Timer(scheduler, self._resume)
        self.tasks = [applying]
        self._report_at = 0
        self._is_lagging = False
        self._behind_until: dict[MemberId, int] = {}
        self._owed_ms = 0.0

    def on_delayed(self, message: EntriesDelayed) -> list[Effect]:
        if message.behind_ms > 2 * self._applying.behind_ms:  # or members that are all behind would wait for each other
            self._behind_until[message.member] = self._scheduler.now + 3 * REPORT_DELAY_MS
        return []

    def on_applied(self, took_s: float) -> None:
        now, behind_ms = self._scheduler.now, self._applying.behind_ms
        # Its own pauses delay entries too, and equal members would keep each other paused.
        if behind_ms > REPORT_DELAY_MS * (3 if self._behind_until else 1) and now >= self._report_at:
            self._report_at = now + REPORT_DELAY_MS
            self._scheduler.send("raft", EntriesDelayed(behind_ms=behind_ms))
            if behind_ms > LAG_MS or self._is_lagging:
                self._is_lagging = behind_ms > LAG_MS
                self._scheduler.send("gateway", EntriesDelayed(behind_ms=behind_ms * self._is_lagging))
        self.note_work(took_s)

    def on_caught_up(self) -> None:
        if self._is_lagging:
            self._is_lagging = False
            self._scheduler.send("gateway", EntriesDelayed(behind_ms=0))

    def note_work(self, took_s: float) -> None:
        """Count an entry, or bulk work for which entries wait. That pauses too, or it would only fill their pauses."""
        now = self._scheduler.now
        if self._behind_until:
            self._behind_until = {member: until for member, until in self._behind_until.items() if now < until}
            self._owed_ms += 1000 * took_s * PAUSE_RATIO * len(self._behind_until) ** 2
            if self._owed_ms >= 1:
                self._timer.set(Millis(now + int(1000 * took_s + min(self._owed_ms, REPORT_DELAY_MS))))
                self._owed_ms = 0.0
                for task in self.tasks:
                    task.pause()

    def _resume(self) -> None:
        for task in self.tasks:
            task.resume()
