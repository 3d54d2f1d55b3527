"""Pings between all members, which show a link that is slow or works in one direction only, and clocks that differ.

Raft's own messages do not: followers send each other nothing, without a leader hardly anybody does, and replies wait
for the disk. A clock is compared as in NTP (RFC 5905): the reply is taken to be made in the middle of the round trip,
and of the last round trips the shortest one counts, because it has waited least.

A leader takes the median of the voters' clocks if its own is far from that (`agreed_time`). It doubts that time if no
majority of the clocks shows it, or if it has just jumped against the monotonic clock (`read_clock`).

Invariant: pings and their replies change nothing but metrics, the time of new entries, who counts as whole, heard
or outdated, whether this member votes or leads, and what it remembers of marks.
They add an entry for a jump of that time, and for the first sure one after that or an election, if no write follows.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from actors.raft.backup import BackupFeed
from actors.raft.claims import Claims
from actors.raft.effects import ActorEffects
from actors.raft.handover import Handover
from actors.raft.outages import Outages
from actors.raft.twins import Twin
from protocol.commands import EMPTY_BATCH
from protocol.documents.status import Link
from protocol.entries import LOG_START, STEP_MS_MAX, ZONES_MS, LogPosition
from protocol.messages import peer
from protocol.messages.gateway_raft import ListSilentMembers, SilentMembersListed, VolumeFilled, VolumeNeeded
from protocol.sightings import Run, Sighting
from protocol.types import NO_MEMBER, Index, MemberId, Millis, Term
from protocol.versions import V0_4
from raft.core import Raft

PING_INTERVAL_MS: Final = 1000
SAMPLES: Final = 5
"""Round trips of which the shortest is reported. With fewer, a busy processor would look like a slow link."""
CLOCK_TOLERANCE_MS: Final = 1000
"""Within this distance from the median a leader takes its own clock, which it reads more exactly than the others."""
READING_MS_MAX: Final = 100
"""The wall clock is read again if the monotonic one has moved more around that."""
SETTLE_MS: Final = 60_000
"""A time that has jumped is doubted until it jumps back, or has run on for so long."""


class _Link:
    def __init__(self, now: Millis) -> None:
        self.heard_at = self.replied_at = now
        self.is_damaged = self.has_replied = False
        self.checksum_error = 0
        self.shares_leader_until = -1
        self.full_until = 0
        self.fitness = peer.Fitness()
        self.durable = LOG_START
        """An entry that the other member has had."""
        self.samples: deque[tuple[int, int]] = deque(maxlen=SAMPLES)
        """Round trips, each with how far the other clock was ahead, in milliseconds."""
        self.origins: deque[int] = deque(maxlen=SAMPLES)
        """The other wall clock less our monotonic one, at each reply. A delay makes it too small, never too large."""

    def is_silent(self, now: Millis) -> bool:
        return now - self.heard_at > SAMPLES * PING_INTERVAL_MS

    def status(self, member: MemberId, now: Millis) -> Link:
        trip_s, ahead_s = [ms / 1000 for ms in min(self.samples)] if len(self.samples) == SAMPLES else (None, None)
        silence_s = (now - self.heard_at) / 1000
        return Link(member=f"{member:x}", silence_s=silence_s, round_trip_s=trip_s, clock_ahead_s=ahead_s)


class PeerProbes:
    """The pings of one member, and the status that comes from them."""

    def __init__(
        self,
        actor: ActorEffects,
        backup: BackupFeed,
        is_damaged: Callable[[], bool],
        after_round: Callable[[Raft, Millis], None],
    ) -> None:
        """`after_round` shares the timer of the pings."""
        self._actor, self._is_damaged, self._after_round = actor, is_damaged, after_round
        self.unix_ms: Callable[[], int] = lambda: 0
        self._monotonic_ms: Callable[[], Millis] | None = None
        self.on_reply: Callable[[Raft, MemberId, peer.DurablePingReply], None] = lambda _core, _member, _reply: None
        self.sightings: Callable[[Raft], tuple[tuple[Sighting, ...], tuple[Run, ...]]] = lambda _core: ((), ())
        """As `Vanished.told`; `on_reply` gets those of the others."""
        self.checksum_error: Callable[[], int] = lambda: 0
        self.claims = Claims(actor)
        self._links: dict[MemberId, _Link] = {}
        self._told: set[MemberId] = set()
        """Those to whom this process has named an entry. What others know of is from before its start."""
        self.timer = actor.timer("probes", self._on_timer)
        self._twin, self._handover, self._backup = Twin(actor), Handover(actor), backup
        self.outages = Outages()
        self._is_started = self._keeps_up = False
        self._last_commit = 0
        self._own_origin_ms = 0
        """This machine's wall clock less its monotonic one."""
        self._origin_ms: int | None = None
        """The members' time less the monotonic clock, when that was last trusted."""
        self._jump = (0, Millis(0))
        """The same after the last jump, and the time of that."""
        self._inherited_ms = 0
        """The time of the last entry before this process has read a clock. No jump since says that it is wrong."""
        self._before_jump = (0, 0)
        """The time of the last entry before the last jump, and by how much the clock has gone back."""

    def start(self, unix_ms: Callable[[], int], monotonic_ms: Callable[[], Millis] | None = None) -> None:
        """Begin to send pings. The process calls this, because an actor has no clocks."""
        self.unix_ms, self._monotonic_ms = unix_ms, monotonic_ms
        self.timer.set(Millis(0))
        self._is_started = True

    def agreed_time(self, core: Raft, now: Millis) -> int | None:
        """Return milliseconds since 1970, or None while the clocks of a majority are not known."""
        if not self._is_started:
            return None
        own, now = self._own_clocks(now)
        clocks = self._clocks(core, now, own)
        return _agreed(own, clocks) if 2 * len(clocks) > len(core.configuration.voters) else None

    def _own_clocks(self, now: Millis) -> tuple[int, Millis]:
        """Return the wall clock and the monotonic one at one moment. Against `now`, a pause would look like a jump."""
        while True:
            own = self.unix_ms()
            before, now = now, self._monotonic_ms() if self._monotonic_ms else now
            if now - before <= READING_MS_MAX:
                return own, now

    def _clocks(self, core: Raft, now: Millis, own: int) -> list[int]:
        if abs(own - now - self._own_origin_ms) > STEP_MS_MAX:  # it may be the monotonic clock that has stood still
            for link in self._links.values():
                link.origins.clear()
        self._own_origin_ms, voters = own - now, core.configuration.voters
        clocks = [now + max(link.origins) for member, link in self._links.items() if link.origins and member in voters]
        clocks.append(own)
        clocks.sort()
        return clocks

    def read_clock(self, core: Raft, now: Millis) -> tuple[int, bool] | None:
        """Return the time for a new entry, and whether it is sure; None if it can have none."""
        if not self._is_started:
            return None
        (own, now), voters = self._own_clocks(now), len(core.configuration.voters)
        clocks = self._clocks(core, now, own)
        if 2 * len(clocks) <= voters and core.version < V0_4:
            return None
        unix_ms = _agreed(own, clocks)
        agreeing = sum([abs(each - unix_ms) <= STEP_MS_MAX for each in clocks])
        if 2 * agreeing <= voters:  # a time that goes back casts doubt on earlier ones, which a minority must not
            return max(unix_ms, core.log.unix_ms), False
        is_steady = self._is_steady(core, unix_ms - now, now)
        last_ms, back_ms = self._before_jump if core.has_time_jumped else (0, 0)
        if 0 < back_ms <= min(ZONES_MS, last_ms) and self._inherited_ms != last_ms == core.log.unix_ms:
            return last_ms - back_ms, False  # the time since the last entry would hide a part of the step
        return unix_ms, is_steady

    def _is_steady(self, core: Raft, origin_ms: int, now: Millis) -> bool:
        if self._origin_ms is None:
            self._inherited_ms = core.log.unix_ms
        elif abs(origin_ms - self._origin_ms) > STEP_MS_MAX:
            if abs(origin_ms - self._jump[0]) > STEP_MS_MAX:
                self._jump, self._before_jump = (origin_ms, now), (core.log.unix_ms, self._origin_ms - origin_ms)
                core.has_time_jumped = True
                self._actor.metrics.status.jumped_time = (origin_ms + now) // 1000
            if now - self._jump[1] < SETTLE_MS:
                return False
        self._origin_ms, self._jump = origin_ms, (origin_ms, now)
        return True

    def may_hash(self, member: MemberId, now: Millis) -> bool:
        """Return whether a member runs and knows of no damage in its store, so that its hash is only late."""
        link = self._links.get(member)
        return link is not None and not link.is_silent(now) and not link.is_damaged

    def hears(self, member: MemberId, now: Millis) -> bool:
        link = self._links.get(member)
        return link is not None and link.has_replied and not link.is_silent(now)

    def is_silent(self, member: MemberId, now: Millis) -> bool:
        """Unlike with `hears`, a member is not silent before it has had time to answer."""
        return member in self._links and self._links[member].is_silent(now)

    def shares_leader(self, member: MemberId, now: Millis) -> bool:
        """Return whether the node at a member's address has just answered that it has this member's leader."""
        link = self._links.get(member)
        return link is not None and now <= link.shares_leader_until

    def is_unheard(self, member: MemberId) -> bool:
        link = self._links.get(member)
        return link is not None and not link.has_replied

    def ends_silence(self, member: MemberId, now: Millis) -> bool:
        """Note a message of a member; return whether it was silent until now."""
        link = self._links.get(member)
        if link is None or not link.is_silent(now):
            return False
        link.heard_at = now
        return True

    def durable_of(self, member: MemberId) -> Index:
        link = self._links.get(member)
        return Index(0) if link is None else link.durable.index

    def reports_damage(self, member: MemberId) -> bool:
        link = self._links.get(member)
        return self._is_damaged() if member == self._actor.identity.member else link is not None and link.is_damaged

    def checksum_errors(self, now: Millis) -> dict[MemberId, int]:
        """Return those of the other members that have just said that their stores are damaged."""
        links = self._links.items()
        return {member: link.checksum_error for member, link in links if link.is_damaged and not link.is_silent(now)}

    def on_volume_full(self, member: MemberId, now: Millis) -> None:
        if member in self._links:
            self._links[member].full_until = now + SAMPLES * PING_INTERVAL_MS

    def on_volume_filled(self, _message: VolumeFilled, core: Raft, now: Millis) -> None:
        """Tell the others, and tell the gateway unless they are known to be a quorum without this member."""
        for member in self._links:
            self._actor.send_peer(member, peer.VolumeFull())
        able = {member for member, link in self._links.items() if now >= link.full_until and not link.is_silent(now)}
        voters = core.configuration.voters
        if self._links and 2 * len(able.intersection(voters)) <= len(voters):
            self._actor.scheduler.send("gateway", VolumeNeeded())

    def on_list_silent(self, _message: ListSilentMembers, _core: Raft, now: Millis) -> None:
        silent = tuple([member for member, link in self._links.items() if link.is_silent(now)])
        self._actor.scheduler.send("gateway", SilentMembersListed(members=silent))

    def hurry(self, core: Raft, now: Millis) -> None:
        """Ping at once if this member would not know the time as leader."""
        if self._is_started and self.agreed_time(core, now) is None:
            self._ping(core, now)

    def _on_timer(self, core: Raft, now: Millis) -> None:
        self._keeps_up, self._last_commit = core.applied >= self._last_commit, core.commit
        self._ping(core, now)
        self._after_round(core, now)
        others = self._of_voters(core)
        self._backup.on_fitness(core, others, now)
        own = self._fitness(core, now)._replace(fails_backup=self._backup.is_stuck(now))
        self._handover.after_round(core, own, others, now)
        heard_at = {member: link.replied_at for member, link in self._links.items()}
        for line in self.outages.after_round(heard_at, core.configuration, core.leader, now):
            self._actor.emit(line)

    def _of_voters(self, core: Raft) -> dict[MemberId, peer.Fitness]:
        return {member: link.fitness for member, link in self._links.items() if member in core.configuration.voters}

    def _fitness(self, core: Raft, now: Millis) -> peer.Fitness:
        links = [link for member, link in self._links.items() if member in core.configuration.voters]
        hears_all = all(link.has_replied and now - link.replied_at < SAMPLES * PING_INTERVAL_MS for link in links)
        return self._backup.fitness(now)._replace(hears_all=hears_all, keeps_up=self._keeps_up)

    def _ping(self, core: Raft, now: Millis) -> None:
        """Ping the other members, and update the status of their links."""
        self.timer.set(Millis(now + PING_INTERVAL_MS))
        self._twin.on_ping(core, now)
        reading = self.read_clock(core, now)  # a jump is noticed also without writes
        is_up_to_another = core.leading is None and self._before_jump[0] != core.log.unix_ms
        core.has_time_jumped &= core.version >= V0_4 and not is_up_to_another
        if core.has_time_jumped or (core.owes_time and reading and reading[1] and core.version >= V0_4):
            core.propose_here(EMPTY_BATCH, now)
        ping = peer.Ping(sent_at=now)
        if core.version >= V0_4 and self._is_damaged():
            ping = peer.DamagedPing(sent_at=now, checksum_error=self.checksum_error())
        elif core.version >= V0_4 and _is_led(core):
            ping = peer.LedPing(sent_at=now, term=core.term)
        others = sorted(core.configuration.members.keys() - {core.member}) if core.can_send(ping) else []
        self._links = {member: self._links.get(member) or _Link(now) for member in others}
        for member, link in self._links.items():
            self._actor.send_peer(member, ping)
            if link.is_silent(now):
                link.samples.clear()
                link.fitness = peer.Fitness(url=link.fitness.url, recipients=link.fitness.recipients)
                link.origins.clear()
        self.claims.update(core, now)
        self._actor.metrics.status.links = tuple(link.status(member, now) for member, link in self._links.items())

    def on_probe(self, core: Raft, sender: MemberId, message: peer.Ping | peer.PingReply, now: Millis) -> None:
        link = self._links.get(sender)
        if link is not None:
            link.heard_at = now
            if isinstance(message, peer.DurablePingReply):
                self._twin.on_reply(core, sender, message, now)
            if isinstance(message, peer.Ping):
                link.is_damaged = isinstance(message, peer.DamagedPing)
                link.checksum_error = message.checksum_error if isinstance(message, peer.DamagedPing) else 0
        if isinstance(message, peer.Ping):
            reply = self._reply(core, sender, message, now)
            self._actor.send_peer(sender, reply)
            self._twin.on_answered(core, sender, message, reply, now)
        elif link is not None and message.sent_at <= now:  # otherwise it answers a ping from before a reboot
            if isinstance(message, peer.DurablePingReply):
                self._note_durable(core, sender, message)
                link.fitness = message.fitness
            link.has_replied, link.replied_at, round_trip_ms = True, now, now - message.sent_at
            if isinstance(message, peer.DurablePingReply) and self._twin.has_asked(message):
                shares_leader = message.has_leader and message.shares_leader
                link.shares_leader_until = now + SAMPLES * PING_INTERVAL_MS if shares_leader else -1
                self.claims.on_commit(core, sender, message.committed, now)
                self.on_reply(core, sender, message)
            self._backup.on_fitness(core, self._of_voters(core), now)  # before a new leader's first upload
            own, now = self._own_clocks(now)
            if now - message.sent_at <= STEP_MS_MAX:  # a later reply cannot tell a wrong clock from a slow link
                link.origins.append(message.unix_ms - now)
            link.samples.append((round_trip_ms, message.unix_ms + round_trip_ms // 2 - own))

    def _note_durable(self, core: Raft, sender: MemberId, reply: peer.DurablePingReply) -> None:
        link = self._links[sender]
        position = LogPosition(reply.durable.term, min(reply.durable.index, core.commit))
        if core.log.holds(position):  # a copy in a drill has terms of its own
            link.durable = max(link.durable, position)
        if sender not in self._told:
            self.claims.on_had(core, sender, reply.asker)

    def _reply(self, core: Raft, sender: MemberId, ping: peer.Ping, now: Millis) -> peer.PingReply:
        link = self._links.get(sender)
        if core.version < V0_4 or link is None:
            return peer.PingReply(sent_at=ping.sent_at, unix_ms=self.unix_ms())
        index, durable = min(core.commit, core.log.durable), LOG_START
        if link.has_replied and index > core.log.mark.index:  # a snapshot's mark may not be on disk yet
            durable = core.log.between(index, index)[0].position
            self._told.add(sender)
        sightings, ended = self.sightings(core)
        return peer.DurablePingReply(
            sent_at=ping.sent_at,
            unix_ms=self.unix_ms(),
            durable=durable,
            asker=link.durable,
            has_leader=_is_led(core),
            shares_leader=isinstance(ping, peer.LedPing) and ping.term == core.term,
            fitness=self._fitness(core, now),
            committed=LogPosition(core.log.term_at(index) or Term(0), index),
            sightings=sightings,
            ended=ended,
        )


def _is_led(core: Raft) -> bool:
    return core.leading is not None or (core.leader != NO_MEMBER and core.follower.is_known_to_leader())


def _agreed(own: int, clocks: list[int]) -> int:
    median = clocks[(len(clocks) - 1) // 2]  # of two the earlier one, because at version 0.3 only that mistake heals
    return own if abs(own - median) <= CLOCK_TOLERANCE_MS else median
