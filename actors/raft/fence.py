"""Keeps an only voter with `restore_at_start` from serving while another node may have taken its place.

Its beats in the bucket are a lease (`backup.succession`), which a start or a pause of the machine can outlast. It then
refuses requests until its backup actor has looked. A bucket that does not answer stops it only for `HOLD_MS_MAX`.
"""

from collections.abc import Callable
from typing import Final

from actors.raft.effects import ActorEffects
from protocol.commands import EMPTY_BATCH
from protocol.types import Millis
from raft.core import Raft

PAUSE_MS: Final = 8000
"""With the time since the last beat, a longer one can be the silence for which a successor waits."""
TICK_MS: Final = 1000
HOLD_MS_MAX: Final = 30_000


class Fence:
    """The holds of one raft actor. They have numbers, so that the answer for one ends no later one."""

    def __init__(self, actor: ActorEffects, unix_ms: Callable[[], int]) -> None:
        """Only `unix_ms`, the machine's time of day, shows a suspension."""
        self.holds = self.checked = 0
        self.successor = 0
        """The generation that has taken this node's place."""
        self.was_closed = False
        """The last answer of `is_closed`. Meanwhile no lease runs out, as without a leader."""
        self._actor, self._unix_ms = actor, unix_ms
        self._seen_at = self._seen_unix_ms = self._until = 0
        self._timer = actor.timer("backup", self._on_timer)

    def _look(self, now: Millis) -> None:
        unix_ms = self._unix_ms()
        if max(now - self._seen_at, unix_ms - self._seen_unix_ms) > PAUSE_MS:
            self.holds, self._until = self.holds + 1, now + HOLD_MS_MAX
            if self.holds > 1:
                self._actor.log("pause_noticed", {"reason": "an only voter now looks for a successor before it serves"})
        self._seen_at, self._seen_unix_ms = now, unix_ms
        if self._timer.due is None:
            self._timer.set(Millis(now + TICK_MS))

    def hold(self, core: Raft, now: Millis) -> int:
        """Return the number of the hold that lasts; 0 if none does."""
        self._look(now)
        is_open = self.checked != self.holds and now < self._until
        return self.holds if is_open and core.configuration.all_voters() == (core.member,) else 0

    def is_closed(self, core: Raft, now: Millis) -> bool:
        is_closed = bool(self.successor or self.hold(core, now))
        if self.was_closed and not is_closed and core.leading is not None:
            core.propose_here(EMPTY_BATCH, now)  # the timers of the leases start with an entry
        self.was_closed = is_closed
        return is_closed

    def _on_timer(self, core: Raft, now: Millis) -> None:
        self.is_closed(core, now)
