"""Notices that a second process runs as this member, such as the old pod after a name has moved to its copy.

If some members reach one and some the other, each could be in a quorum. So the one without a leader abstains.
The copy in a drill also sends pings, but it has no leader of this cluster, and all voters have answered its original.
"""

from collections import deque
from typing import Final

from actors.raft.effects import ActorEffects
from actors.raft.peers import is_silent
from actors.runtime.effects import Log
from protocol.messages.peer import DurablePingReply
from protocol.types import NO_MEMBER, Millis
from raft.core import Raft
from raft.follower import CLAIM_ELECTION_TIMEOUTS

PINGS_MAX: Final = 256
SILENCE_MS: Final = 5000


class Twin:
    """The evidence: replies to pings that this process has not sent."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._own: deque[int] = deque(maxlen=PINGS_MAX)
        self._led_at = self._heard_since = self._heard_at = Millis(0)
        self._has_handed_over = False
        self._is_sure = False
        """The twin has been with the leader for a while, so its silence can be a partition."""

    def on_ping(self, core: Raft, now: Millis) -> None:
        if core.leader != NO_MEMBER or not self._own:
            self._led_at = now
        self._is_sure &= core.leader == NO_MEMBER
        is_there = self._is_sure or now - self._heard_at <= SILENCE_MS
        core.elections.has_twin &= is_there and core.leader == NO_MEMBER
        self._actor.metrics.status.has_twin &= is_there
        self._own.append(now)

    def on_reply(self, core: Raft, reply: DurablePingReply, now: Millis) -> None:
        if reply.sent_at in self._own:
            return
        if now - self._heard_at > SILENCE_MS:
            self._heard_since = now
        self._heard_at, status, voters = now, self._actor.metrics.status, core.configuration.voters
        if now - self._heard_since > SILENCE_MS and not status.has_twin:  # a few can be for its last start
            status.has_twin = True
            self._actor.emit(Log("error", "member_runs_twice", {"remedy": "stop its old node, or fork the drill"}))
        if core.leading is not None and status.has_twin and not self._has_handed_over:
            is_missed = any(is_silent(core, each) for each in voters)  # that one may answer the twin
            self._has_handed_over = is_missed and core.transfer.target == NO_MEMBER and core.transfer.start_to_whole()
        led_at = max(self._led_at, core.elections.last_leader_message_at or 0)
        is_left_out = now - led_at >= CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        if is_left_out and core.leader == NO_MEMBER:
            core.elections.has_twin |= reply.shares_leader or (reply.has_leader and any(map(core.is_unheard, voters)))
            self._is_sure |= reply.shares_leader and status.has_twin
