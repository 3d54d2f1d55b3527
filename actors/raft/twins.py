"""Notices that a second process runs as this member, such as the old pod after a name has moved to its copy.

If some members reach one and some the other, each could be in a quorum. The one without a leader abstains.
The copy in a drill also sends pings, but its original has a leader whenever the others have one.
"""

from collections import deque
from typing import Final

from protocol.messages.peer import DurablePingReply
from protocol.types import NO_MEMBER, Millis
from raft.core import Raft
from raft.follower import CLAIM_ELECTION_TIMEOUTS

PINGS_MAX: Final = 256
SILENCE_MS: Final = 5000


class Twin:
    """The evidence: replies to pings that this process has not sent, from a member that has a leader."""

    def __init__(self) -> None:
        self._own: deque[int] = deque(maxlen=PINGS_MAX)
        self._since: Millis | None = None
        self._heard_at = Millis(0)

    def on_ping(self, core: Raft, now: Millis) -> None:
        self._own.append(now)
        if core.leader != NO_MEMBER or now - self._heard_at > SILENCE_MS:
            self._since, core.elections.has_twin = None, False

    def on_reply(self, core: Raft, reply: DurablePingReply, now: Millis) -> bool:
        """Return whether this member has just begun to abstain."""
        if reply.sent_at in self._own:
            return False
        self._heard_at = now
        if core.elections.has_twin or core.leader != NO_MEMBER or not reply.has_leader:
            return False
        self._since = self._since or now
        core.elections.has_twin = now - self._since >= CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        return core.elections.has_twin
