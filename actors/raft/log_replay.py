"""The replay of the log at a start: collect the log, check that the store belongs to it, and log the progress."""

from collections.abc import Callable
from typing import Final

from actors.raft.actor_effects import ActorEffects
from actors.runtime.effects import Halt
from protocol.errors import InvariantViolation
from protocol.log_entries.entry_and_hard_state import Entry
from protocol.messages import raft_wal
from protocol.types import Index, Millis
from raft.core import Raft
from raft.member_state import RecoveredState

REPLAY_LOG_INTERVAL_MS: Final = 5000
"""Time between two log lines about the progress."""


class LogReplay:
    """The log that the WAL actor has recovered, until all its entries are applied."""

    def __init__(self, actor: ActorEffects, started: Callable[[], None]) -> None:
        """`started` is called when the replay is complete."""
        self._actor = actor
        self._started = started
        self._entries: list[Entry] = []
        self._final_part: raft_wal.LogRecovered | None = None
        self.is_running = False
        """Whether entries that the log had at the start are not applied yet."""
        self._last = Index(0)
        self._logged_at = Millis(0)

    def on_recovered(self, part: raft_wal.LogRecovered) -> None:
        """Keep the next part of the log."""
        self._entries.extend(part.entries)
        if part.final:
            self._final_part = part

    def begin(self, applied: Index, now: Millis) -> RecoveredState | None:
        """Return the state that the core starts with. Halt and return None if the store does not belong to the log."""
        end = self._final_part
        if end is None:
            raise InvariantViolation("the store was opened before the log was complete")
        entries, self._entries = tuple(self._entries), []
        last = entries[-1].index if entries else end.mark.index
        if not end.mark.index <= applied <= last:
            reason = (
                f"store and log do not belong together: the log holds {end.mark.index + 1}..{last}, the store has "
                f"applied {applied}; restore the node's whole data directory, or remove it and re-join"
            )
            self._actor.halt(Halt(reason, failed=True, fatal=True))
            return None
        self._last = last
        self._logged_at = now
        self.is_running = True
        return RecoveredState(end.mark, end.hard_state, entries, applied)

    def log_progress(self, core: Raft, now: Millis) -> None:
        """Log the progress every `REPLAY_LOG_INTERVAL_MS`; call `started` when the replay is complete."""
        # A new leader may have truncated the log.
        end = min(self._last, core.log.last.index)
        if core.applied >= end:
            self.is_running = False
            self._started()
        elif now - self._logged_at >= REPLAY_LOG_INTERVAL_MS:
            self._logged_at = now
            self._actor.log("log_being_applied", {"applied": core.applied, "last": end})
