"""Notices that a second process runs as this member, such as the old pod after a name has moved to its copy.

If some members reach one and some the other, each could be in a quorum. So the one without a leader abstains.
While all connections still lead to the old one, the others answer it at its URLs too, so that the new one hears that.
The copy in a drill also sends pings, but it has no leader of this cluster, and all voters have answered its original.
"""

from collections import deque
from typing import Final

from actors.raft.effects import ActorEffects
from actors.runtime.effects import Log, SendToUrl
from protocol import codec
from protocol.messages.peer import DurablePingReply, LedPing, Ping, PingReply
from protocol.types import NO_MEMBER, MemberId, Millis
from protocol.urls import connect_urls
from raft.core import Raft
from raft.follower import CLAIM_ELECTION_TIMEOUTS

PINGS_MAX: Final = 256
SILENCE_MS: Final = 5000
NEXT_PING_MS: Final = 1900
"""Two pings of one process that are closer than this have none between them."""


class Twin:
    """The evidence: replies to pings that this process has not sent."""

    def __init__(self, actor: ActorEffects) -> None:
        self._actor = actor
        self._own: deque[int] = deque(maxlen=PINGS_MAX)
        self._led_at = self._heard_since = self._heard_at = Millis(0)
        self._is_sure = False
        """The twin has been with the leader for a while, so its silence can be a partition."""
        self._answered_at: dict[MemberId, Millis] = {}
        self._with_twin: set[MemberId] = set()
        """Those that have answered the twin before this process. If there are none, any voter can be with it."""
        self._others: dict[MemberId, tuple[Millis, bool]] = {}
        """When each member has last said that it has a leader, and whether it has denied that since."""

    def on_answered(self, core: Raft, sender: MemberId, ping: Ping, reply: PingReply, now: Millis) -> None:
        """Repeat a reply on new connections if two processes ping as `sender`, and this one has a leader."""
        led_at, has_denied = self._others.get(sender, (Millis(0), False))
        self._others[sender] = (now, False) if isinstance(ping, LedPing) else (led_at, True)
        record = core.configuration.members.get(sender)
        if isinstance(ping, LedPing) and has_denied and now - led_at < NEXT_PING_MS and record is not None:
            for url in connect_urls(record.peer_urls):
                self._actor.emit(SendToUrl(url, codec.encode(reply), sender))

    def on_ping(self, core: Raft, now: Millis) -> None:
        if core.leader != NO_MEMBER or not self._own:
            self._led_at = now
        voters = set(core.configuration.all_voters()) - {core.member}
        answers = [self._answered_at.get(each, 0) for each in self._with_twin & voters or voters]
        is_reached = min(answers, default=now) - self._heard_at > SILENCE_MS
        self._is_sure &= core.leader == NO_MEMBER and not is_reached
        is_there = self._is_sure or now - self._heard_at <= SILENCE_MS
        core.elections.has_twin &= is_there and core.leader == NO_MEMBER
        self._actor.metrics.status.has_twin &= is_there
        self._own.append(now)

    def has_asked(self, reply: PingReply) -> bool:
        """Whether this process has sent the ping, so that the reply comes from the address in its member table."""
        return reply.sent_at in self._own

    def on_reply(self, core: Raft, sender: MemberId, reply: DurablePingReply, now: Millis) -> None:
        if self.has_asked(reply):
            self._answered_at[sender] = now
            return
        if now - self._heard_at > SILENCE_MS:
            self._heard_since, self._with_twin = now, self._with_twin if self._is_sure else set()
        if sender not in self._answered_at:
            self._with_twin.add(sender)
        self._heard_at, status, voters = now, self._actor.metrics.status, core.configuration.voters
        if now - self._heard_since > SILENCE_MS and not status.has_twin:  # a few can be for its last start
            status.has_twin = True
            self._actor.emit(Log("error", "member_runs_twice", {"remedy": "stop its old node, or fork the drill"}))
        led_at = max(self._led_at, core.elections.last_leader_message_at or 0)
        is_left_out = now - led_at >= CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        if is_left_out and core.leader == NO_MEMBER:
            core.elections.has_twin |= reply.shares_leader or (reply.has_leader and any(map(core.is_unheard, voters)))
            self._is_sure |= reply.shares_leader and status.has_twin
