"""Tells raft that this node serves watchers or serializable reads, so that the leader replicates to it without delay.

A leader sends entries later to followers without clients. Raft sees writes and linearizable reads itself, but not
watchers and serializable reads. Raft forgets each notice after an election timeout, so it is repeated in time.
"""

from actors.runtime.effects import Effect, Send
from protocol.messages.gateway_raft import ServingClientsChanged
from protocol.types import Millis


class ServingClients:
    """Decides when to send `ServingClientsChanged` to raft."""

    def __init__(self, election_timeout_ms: int) -> None:
        self.deadline: Millis | None = None
        """When to repeat the notice because of open watchers."""
        self._interval_ms = election_timeout_ms // 2
        self._notified_at: Millis | None = None

    def end_turn(self, now: Millis, *, has_watchers: bool, has_local_reads: bool) -> list[Effect]:
        """Return the notice to raft if one is due; `has_local_reads` means serializable reads in this turn."""
        notified_at = self._notified_at
        if not (has_watchers or has_local_reads):
            self.deadline = None
            return []
        if notified_at is not None and now - notified_at < self._interval_ms:
            self.deadline = Millis(notified_at + self._interval_ms) if has_watchers else None
            return []
        self._notified_at = now
        self.deadline = Millis(now + self._interval_ms) if has_watchers else None
        return [Send("raft", ServingClientsChanged())]
