"""Notices that a second process runs as this member, such as the old pod after a name has moved to its copy.

If some members reach one and some the other, each could be in a quorum. The one without a leader abstains.
The copy in a drill also sends pings, but its original has a leader whenever the others have one.
A node from which `member update` has moved its member away stops for the other one.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from actors.raft.effects import ActorEffects
from actors.runtime.effects import Halt, Log
from protocol.messages.peer import DurablePingReply
from protocol.types import NO_MEMBER, Millis
from raft.core import Raft
from raft.follower import CLAIM_ELECTION_TIMEOUTS

PINGS_MAX: Final = 256
SILENCE_MS: Final = 5000


class Twin:
    """The evidence: replies to pings that this process has not sent."""

    def __init__(self, actor: ActorEffects, is_left: Callable[[Raft], bool]) -> None:
        self._actor, self._is_left = actor, is_left
        self._own: deque[int] = deque(maxlen=PINGS_MAX)
        self._led_at = self._heard_since = self._heard_at = Millis(0)

    def on_ping(self, core: Raft, now: Millis) -> None:
        if core.leader != NO_MEMBER or not self._own:
            self._led_at = now
        if core.leader != NO_MEMBER or now - self._heard_at > SILENCE_MS:
            core.elections.has_twin = False
        self._own.append(now)

    def on_reply(self, core: Raft, reply: DurablePingReply, now: Millis) -> None:
        if reply.sent_at in self._own:
            return
        if now - self._heard_at > SILENCE_MS:
            self._heard_since = now
        self._heard_at = now
        if now - self._heard_since > SILENCE_MS and self._is_left(core):
            reason = "its member has moved, and a second node runs as that member; leave this one stopped"
            self._actor.halt(Halt(reason, failed=True, fatal=True))
        led_at = max(self._led_at, core.elections.last_leader_message_at or 0)
        is_left_out = now - led_at >= CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        if is_left_out and core.leader == NO_MEMBER and reply.has_leader and not core.elections.has_twin:
            core.elections.has_twin = True
            self._actor.emit(Log("error", "member_runs_twice", {"remedy": "stop one of its two nodes"}))
