"""The trust boundary of the raft actor: each kind of peer message, the `Trust` that it needs, and its handler.

A message passes these steps, and each of them can drop it:

1. It is of this timeline (`Timelines.admits`).
2. If it says who is a member, it is not of a leader that is refused as outdated (`Divergence`).
3. The `screen` of its kind, if there is one.
4. The log of its sender does not contradict this one (`Divergence`).
5. Its sender has the trust that its kind needs (`PeerAdmission`).

`Trust.LISTED` skips steps 2 to 4, and `Trust.ANYONE` all of them.

Invariant: a kind without a `Route` reaches no handler, even if its base class has one.
"""

from collections.abc import Callable
from typing import Any

from actors.raft.effects import ActorEffects
from actors.raft.lost_data import Divergence, halt_for_loss
from actors.raft.members import RECONNECT_MS, MembershipRequests, OwnRemoval, others_with_data
from actors.raft.peers import CHECKS, PeerAddresses, PeerAdmission, Trust
from actors.raft.probes import PeerProbes
from actors.raft.recovery import Recovery, RecoveryMessage
from actors.raft.repairs import Repairs
from actors.raft.snapshots import SnapshotScheduler
from actors.raft.timelines import Timelines
from actors.runtime.actor import Source
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Halt
from protocol.errors import EntriesLost, LeaderOutdated, LogsDiverged, PeerFault
from protocol.message import Message
from protocol.messages import peer
from protocol.messages.raft_applier import EntriesDelayed
from protocol.timeline import is_named, is_timeline, may_be_same
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis
from protocol.versions import OLDEST
from raft.core import Raft
from raft.roles import Cause


class Route:
    """What one kind of message needs, and where it goes."""

    def __init__(
        self,
        trust: Trust,
        handle: Callable[[Any, Source, Raft, Millis], None],
        screen: Callable[[Any, Source, Raft, Millis], bool] | None = None,
    ) -> None:
        """`screen` gets the message while its sender is still unchecked, and returns whether it goes on."""
        self.trust = trust
        self.handle = handle
        self.screen = screen


class PeerGate:
    """The way of all messages from the peer port to the core and the actor's parts."""

    def __init__(
        self,
        actor: ActorEffects,
        addresses: PeerAddresses,
        removal: OwnRemoval,
        timelines: Timelines,
        divergence: Divergence,
        probes: PeerProbes,
        snapshots: SnapshotScheduler,
        recovery: Recovery,
    ) -> None:
        self._actor = actor
        self._addresses = addresses
        self._removal = removal
        self._timelines = timelines
        self._divergence = divergence
        self._probes = probes
        self._snapshots = snapshots
        self._recovery = recovery
        self.admission = PeerAdmission(actor, addresses, removal)
        self.routes: dict[type[Message], Route] = {}
        self._no_route = Route(Trust.ADMITTED, _refuse_kind)
        self._add_routes()

    def _add_routes(self) -> None:
        self._add(Trust.LISTED, self._on_ping, peer.Ping, peer.DamagedPing, peer.LedPing)
        self._add(Trust.LISTED, self._on_ping, peer.PingReply, peer.DurablePingReply)
        self._add(Trust.LISTED, self._on_behind, peer.ApplierBehind)
        self._add(Trust.LISTED, self._on_full, peer.VolumeFull)
        self._add(Trust.ADMITTED, self._on_election, peer.RequestVote, peer.RequestVoteReply, peer.TimeoutNow)
        self._add(Trust.ADMITTED, self._step, peer.AppendEntriesReply, peer.VotersChanged)
        self._add(Trust.ADMITTED, self._step, peer.HeartbeatReply, peer.UnverifiedHeartbeatReply)
        self._add(Trust.ADMITTED, self._step, peer.RequestReadIndex, peer.ReadIndexReply)
        self._add(Trust.ADMITTED, self._step, peer.ForwardProposalReply, peer.ProposalMissing)
        self._add(Trust.ADMITTED, self._step, peer.ForwardLeaseRequestsReply, peer.ForwardMemberChangeReply)
        self._add(Trust.ADMITTED, self._on_announcement, peer.ConfirmMembership, peer.Announcement)
        self._add(Trust.ADMITTED, self._on_description, peer.ClusterDescription, screen=self._screen_description)
        self._add(Trust.ADMITTED, self._on_refusal, peer.PeerRefused, screen=self._screen_refusal)
        self._add(Trust.ADMITTED, self._on_snapshot_probe, peer.ProbeSnapshot)
        self._add(Trust.LEADER, self._step, peer.AppendEntries, peer.ChainedAppend, peer.Heartbeat, peer.SoleHeartbeat)
        self._add(Trust.LEADER, self._on_snapshot_offer, peer.OfferSnapshot, peer.ChainedOffer)
        self._add(Trust.FOR_USERS, self._on_request, peer.ForwardProposal, peer.ForwardLeaseRequests)
        self._add(Trust.FOR_USERS, self._on_request, peer.ForwardSlowProposal, peer.ForwardMemberChange)
        self._add(Trust.FOR_USERS, self._step, peer.ProbeProposal)
        self._add(Trust.FOR_OPERATOR, self._on_recovery, peer.RequestLogState)
        self._add(Trust.FOR_OPERATOR, self._on_recovery, peer.LogState, peer.DamagedLogState)
        self._add(Trust.FOR_OPERATOR, self._on_recovery, peer.ContinueAlone)
        self._add(Trust.FOR_OPERATOR, self._on_chosen, peer.TimelineChosen)

    def add_handlers(
        self, handlers: Handlers[[Raft, Millis], None], members: MembershipRequests, repairs: Repairs
    ) -> None:
        """Register the kinds of `Trust.ANYONE`. They name no sender, so they arrive as those of this node do."""

        def on_repair_request(request: peer.RepairRequest, core: Raft, now: Millis) -> None:
            self._timelines.on_repair_request(core, request)
            repairs.on_request(request, core, now)

        def on_report(report: peer.TimelineReport, core: Raft, now: Millis) -> None:
            is_own = report.timeline == self._timelines.own and is_named(report.timeline)
            if is_own and self._divergence.on_report(core, report):
                self._timelines.on_diverged(core, report)
            self._timelines.on_report(report, core, now)

        self._add_anonymous(handlers, members.on_join_request, peer.JoinRequest)
        self._add_anonymous(handlers, on_repair_request, peer.RepairRequest)
        self._add_anonymous(handlers, on_report, peer.TimelineReport)

    def _add_anonymous[Kind: Message](
        self, handlers: Handlers[[Raft, Millis], None], handle: Callable[[Kind, Raft, Millis], None], kind: type[Kind]
    ) -> None:
        handlers.add(kind, handle)
        self._add(Trust.ANYONE, _refuse_kind, kind)  # it is a fault in a packet that does name a sender

    def _add[Kind: Message](
        self,
        trust: Trust,
        handle: Callable[[Kind, Source, Raft, Millis], None],
        *kinds: type[Kind],
        screen: Callable[[Kind, Source, Raft, Millis], bool] | None = None,
    ) -> None:
        for kind in kinds:
            assert kind not in self.routes, f"{kind.kind} has two routes"
            self.routes[kind] = Route(trust, handle, screen)

    def receive(self, message: Message, source: Source, core: Raft, now: Millis) -> None:
        """Pass a message that names its sender to its handler, or drop it."""
        sender, timelines, divergence = source.member, self._timelines, self._divergence
        route = self.routes.get(type(message), self._no_route)
        if sender == core.member:
            self._on_twin(message, source, core)
            return
        has_other_leader = isinstance(message, peer.Heartbeat) and core.leader not in (sender, NO_MEMBER)
        if has_other_leader and not is_named(source.timeline):
            divergence.note_second_leader(core, sender, now)
        if source.timeline and not is_timeline(source.timeline) and sender not in core.configuration.members:
            # Release 0.3 has another number in that field.
            timelines.on_unreported(core, sender, leads=isinstance(message, peer.Heartbeat))
        if source.timeline != timelines.accepted and not timelines.admits(core, message, source, now):
            return
        if route.trust is Trust.LISTED:
            if self.admission.is_known_member(core, sender, source.store):
                route.handle(message, source, core, now)
            return
        if divergence.may_be_outdated(core, sender, message):
            return
        if route.screen is not None and not route.screen(message, source, core, now):
            return
        if sender in divergence.reasons and divergence.ignores(core, sender, message, now):
            return
        try:
            if _is_bound(core, source) or self._admits(route.trust, message, source, core, now):
                route.handle(message, source, core, now)
        except LeaderOutdated as error:
            divergence.note_outdated(core, sender, error)
        except PeerFault as error:
            self.admission.on_fault(sender, error, now)
            if isinstance(error, LogsDiverged):
                timelines.sightings.show(core, is_split=True)
                if route.trust is Trust.LEADER:
                    self._snapshots.is_contradicted = True
                    timelines.on_contradicted(core, sender)
                if divergence.note(core, sender, message, error, timelines.memory):
                    timelines.note_met(timelines.memory.timeline)
        except EntriesLost as lost:
            self._actor.halt(halt_for_loss(core, lost))

    def _on_twin(self, message: Message, source: Source, core: Raft) -> None:
        """Two nodes of one member could each be in a quorum, so the new one halts: at its start, or if it is behind."""
        is_old_node = _is_bound(core, source) and may_be_same(source.timeline, self._timelines.own)
        if not (is_old_node and isinstance(message, peer.Announcement) and self._actor.identity.memory.has_moved):
            return
        if message.peer_urls == self._actor.identity.peer_urls:
            return  # it moves once more, and hears itself
        reason = "the node at its old address still runs; stop that one"
        if message.last > core.log.last or message.last.index > core.log.last.index:
            self._actor.halt(halt_for_loss(core, EntriesLost(f"{reason}, and copy its data again")))
        elif core.now < self._divergence.starting_until:
            self._actor.halt(Halt(f"{reason}, and start this one again", failed=True, fatal=True))

    def _admits(self, trust: Trust, message: Message, source: Source, core: Raft, now: Millis) -> bool:
        # The admission comes first, because it tells a sender why it is refused.
        return self.admission.admits(core, message, source, trust, now) and trust is not Trust.FOR_OPERATOR

    # --- screens: the only member with the data may have been added later, and be unknown here ------

    def _screen_description(self, message: peer.ClusterDescription, _source: Source, core: Raft, _now: Millis) -> bool:
        if core.log.last.index == 0 and message.store not in (NO_STORE, self._actor.identity.store):
            self._actor.halt(halt_for_loss(core))
        return True

    def _screen_refusal(self, message: peer.PeerRefused, source: Source, core: Raft, now: Millis) -> bool:
        if is_named(self._timelines.own) and not is_named(source.timeline):
            if message.store == self._actor.identity.store and not message.removed:  # it knows another directory
                self._timelines.on_unreported(core, source.member)
            return False  # of a copy from before the upgrade, whose recovery begins no timeline
        if message.removed and message.store == self._actor.identity.store != NO_STORE:
            self._timelines.on_notice(core, source.member, now)
            return False
        return True

    # --- handlers -----------------------------------------------------------------------------------

    def _step(self, message: peer.PeerMessage, source: Source, core: Raft, now: Millis) -> None:
        if core.elections.abstains:
            self._removal.on_heard(core, source.member, message)
        core.step(source.member, message, now)
        if core.configuration.version < OLDEST:  # before the entry is written
            core.configuration.require_supported(core.member)

    def _on_election(self, message: peer.PeerMessage, source: Source, core: Raft, now: Millis) -> None:
        self._note_return(source.member, core, now)
        if self._recovery.may_elect(core):
            self._step(message, source, core, now)

    def _on_request(self, message: peer.PeerMessage, source: Source, core: Raft, now: Millis) -> None:
        CHECKS.of(message)(message, source.member)
        self._step(message, source, core, now)

    def _on_announcement(self, message: peer.ConfirmMembership, source: Source, core: Raft, now: Millis) -> None:
        is_bound = _is_bound(core, source)
        self._step(message, source, core, now)
        self._recovery.on_announced(core, source.member, message)
        if is_bound:
            self._addresses.on_announced(core, source.member, message)
            self._timelines.on_announced(core, source.member, message)

    def _on_ping(self, message: peer.Ping | peer.PingReply, source: Source, core: Raft, now: Millis) -> None:
        self._note_return(source.member, core, now)
        if core.elections.abstains and not core.configuration.is_voter(source.member):
            self._removal.on_heard(core, source.member, message)
        self._probes.on_probe(core, source.member, message, now)

    def _note_return(self, member: MemberId, core: Raft, now: Millis) -> None:
        is_cut_off = core.configuration.is_voter(member) and not self._timelines.has_quorum(core, now)
        if is_cut_off and self._probes.ends_silence(member, now) and not core.elections.abstains:
            self.after_absence(core, now, was_paused=False)

    def after_absence(self, core: Raft, now: Millis, *, was_paused: bool) -> None:
        """Listen for a recovery as after a start: this member was paused or cut off, perhaps with most others."""
        if core.configuration.is_voter(core.member) and others_with_data(core):
            if core.leading is not None:
                core.elections.become_follower(core.term, NO_MEMBER, Cause.STEPPED_DOWN)
            core.elections.lose_leader()
            self._removal.abstain(core, now, RECONNECT_MS)
            self._timelines.after_absence(core, now, was_paused=was_paused)

    def _on_full(self, _message: peer.VolumeFull, source: Source, _core: Raft, now: Millis) -> None:
        self._probes.on_volume_full(source.member, now)

    def _on_behind(self, message: peer.ApplierBehind, source: Source, core: Raft, _now: Millis) -> None:
        """All learners count as one member, because any number of them can be catching up."""
        member = source.member if core.configuration.is_voter(source.member) else NO_MEMBER
        self._actor.scheduler.send("applier", EntriesDelayed(behind_ms=message.behind_ms, member=member))

    def _on_description(self, message: peer.ClusterDescription, source: Source, core: Raft, _now: Millis) -> None:
        self._divergence.check_known(core, source.member)
        self._addresses.on_described(core, source.member, message)
        self._timelines.on_described(core, source.member, message)

    def _on_refusal(self, message: peer.PeerRefused, source: Source, core: Raft, now: Millis) -> None:
        self.admission.on_refused(core, source.member, message, now)

    def _on_snapshot_offer(self, message: peer.OfferSnapshot, source: Source, core: Raft, _now: Millis) -> None:
        self._snapshots.on_offer(core, source.member, message)

    def _on_snapshot_probe(self, message: peer.ProbeSnapshot, source: Source, _core: Raft, _now: Millis) -> None:
        self._snapshots.on_probe(source.member, message)

    def _on_recovery(self, message: RecoveryMessage, source: Source, core: Raft, now: Millis) -> None:
        self._recovery.on_message(core, source.member, message, now)

    def _on_chosen(self, message: peer.TimelineChosen, source: Source, core: Raft, now: Millis) -> None:
        if source.timeline == self._timelines.own:
            self._timelines.on_chosen(core, message.timeline, now)


def _is_bound(core: Raft, source: Source) -> bool:
    """Whether a current member sends from the data directory that it is bound to, which gives it every trust."""
    record = core.configuration.members.get(source.member)
    return record is not None and record.store == source.store and source.store != NO_STORE


def _refuse_kind(message: Message, _source: Source, _core: Raft, _now: Millis) -> None:
    raise PeerFault(f"{message.kind} is not for raft")
