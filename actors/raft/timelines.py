"""This member's timeline, and its rivals: other timelines with its cluster id, or at one of its addresses.

Raft hears nothing of a rival. The two exchange only `TimelineReport`s, which go to URLs instead of members, because
either may not know the other's ids. A member calls only the addresses in its member table, or in the one before its
timeline, and answers a call on its connection. A healthy cluster sends none. `actors.raft.verdict` decides the rest.

Anybody can send a report, so what it claims counts only with a proof: a hash of a secret together with the sender's
timeline and URLs. One secret is the id of this data directory, which only members and their copies know. The other is a
ticket, which this member sends only to the addresses in its member table.

Invariant: the state is bounded, whatever strangers send.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from actors.raft.arrival import Arrival, Call, arrival_of
from actors.raft.echo import Echo
from actors.raft.effects import ActorEffects
from actors.raft.lost_data import halt_for_loss
from actors.raft.peers import ANNOUNCED_ELECTION_TIMEOUTS, PeerAddresses, is_silent
from actors.raft.probes import PeerProbes
from actors.raft.repairs import find_member, names_address
from actors.raft.rival import Rival, counted, shared_until, view_of
from actors.raft.vanished import RIVAL_ELECTION_TIMEOUTS, Vanished, listed_urls, places_of
from actors.raft.verdict import Evidence, Verdict, decide
from actors.raft.writes import WriteCount, open_revisions
from actors.runtime.actor import Source
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Answer, Halt, Log, Send, SendOperator, SendToUrl, UpdateTimeline
from protocol import codec
from protocol.damage import Damage, Departure
from protocol.documents.status import DISTRUSTED_S, OtherTimeline, OwnTimeline, VanishedTimeline
from protocol.errors import PeerFault
from protocol.message import Message
from protocol.messages import lifecycle, peer, raft_wal, recovery
from protocol.messages.raft_applier import MarksChanged
from protocol.node import Memory
from protocol.sightings import Run, Sighting
from protocol.timeline import (
    BEFORE_UPGRADE,
    EMPTY_LINEAGE,
    NO_TIMELINE,
    UNHEARD,
    Comparison,
    History,
    Lineage,
    Origin,
    Relation,
    Timeline,
    TimelineId,
    Times,
    compare,
    have_parted_by_fork,
    is_named,
    is_timeline,
    may_be_same,
    timeline_text,
)
from protocol.types import COUNT_MAX, NO_MEMBER, NO_STORE, MemberId, Millis
from protocol.urls import connect_urls, parse_peer_urls, parse_url
from protocol.versions import V0_4
from raft import membership
from raft.configuration import Configuration
from raft.core import Raft
from raft.log import Log as RaftLog
from raft.recovery import is_quorum, moved_urls

QUORUM_ELECTION_TIMEOUTS: Final = 3
"""For so long after its last leader, or its start, a member counts as one of a working quorum."""
CALL_ELECTION_TIMEOUTS: Final = 6
"""Within so many, members that have lost their leader elect one, and that calls a silent member."""
SKIPPED_TERMS_BITS: Final = 12
"""Two copies of a cluster elect the same first term in one of 4,096 starts."""
RIVALS_MAX: Final = 8
TICKETS_MAX: Final = 32
NEWBORN_MS: Final = 10 * 60_000
"""For so long a cluster that was founded empty gives way to an older one."""
FORMER_MS: Final = 24 * 3_600_000
"""For so long a forced member reports to its former ones all the time."""
FORMER_PAUSE_MS: Final = 10 * 60_000
"""Otherwise only at this interval, because no cluster with other CAs is founded at an address while it is called."""
GIVEN_UP_MS: Final = 30 * FORMER_MS
"""For so long after a recovery or a restore, members are called that an operator has removed before they returned."""
OPEN_TICKET: Final = 2
"""It asks for an answer, and proves nothing: secret ones are odd."""
OLDER_BY_MS: Final = 1000
"""More than two clusters can be wrong about their ages, or both would give way."""
RESTORED_LISTENS_MS: Final = 4000
"""For so long a restored member asks the others before it first serves. It needs none of their votes."""
STALE_MS: Final = 500
"""What arrives so soon after a pause has waited in a socket, and shows no present leader."""
CLOSED: Final = -1
"""No sender's timeline."""


class Timelines:
    """Which packets are of this member's history, and what it does about the others."""

    def __init__(
        self,
        actor: ActorEffects,
        addresses: PeerAddresses,
        probes: PeerProbes,
        random_bits: Callable[[int], int],
        highest_ms: Callable[[RaftLog], int],
    ) -> None:
        self._highest_ms = highest_ms
        self._actor = actor
        self._addresses = addresses
        self._probes = probes
        self._random_bits = random_bits
        self.memory = actor.identity.memory
        self.sightings = Vanished(
            self.memory.sightings, random_bits, lambda known: self._remember(self.memory._replace(sightings=known))
        )
        probes.on_reply, probes.sightings = self.sightings.on_told, lambda core: self.sightings.told(core, self.own)
        self.own = self.memory.timeline
        self.accepted: int = CLOSED
        """Packets with this timeline need no `admits`."""
        self.abstains = bool(self.memory.superseded_by)
        self._timer = actor.timer("timelines", self._on_timer)
        self.rivals: dict[TimelineId, Rival] = {}
        self._asked_about: list[TimelineId] = []
        self._contradicted_at: Millis | None = None
        """When a leader has lacked its commits, until it has another one. Its reports say so meanwhile."""
        self._ticket = 0
        self.echo = Echo(actor, random_bits)
        self._tickets: dict[int, None] = {}
        self._started_at = self._eager_until = Millis(0)
        self._founded_at: Millis | None = None
        """When its timeline was founded, if this process has seen that. No step of the time of day changes it."""
        self._arrival = Arrival()
        self._quorum_until = Millis(0)
        self._has_had_leader = self._is_at_member = self._has_met_old_release = False
        self._has_served = False
        """As `_has_had_leader`, but no absence ends it."""
        self._removed_at: Millis | None = None
        """Since when it is known that the log of this timeline has replaced this directory."""
        self._served_while_removed = False
        self._noticed_at: dict[MemberId, Millis] = {}
        """At cluster version 0.3: who says so, and when it last did. That can be the survivor of any recovery."""
        self._may_be_left = False
        """It can be at an address that its member has left, and nothing has reached it at the new one yet."""
        self._informed = NO_MEMBER
        """The last member that has reached this node with a log that is at least as new as ours."""
        self._deaf_until: Millis | None = None
        """For so long the others can still try the address that it has left, so what reaches it shows nothing.
        Also for `STALE_MS`."""

    def add_handlers(self, handlers: Handlers[[Raft, Millis], None]) -> None:
        handlers.add(recovery.ChooseTimeline, self._on_choose)
        handlers.add(MarksChanged, lambda marks, _core, _now: self.sightings.on_marks(marks.newest_mark))
        handlers.add(
            lifecycle.EtcdCalled, lambda call, core, _now: self.on_unreported(core, call.member, is_sure=False)
        )

    # --- the own timeline ---------------------------------------------------------------------------

    def on_start(self, core: Raft, now: Millis) -> None:
        self._started_at = now
        core.name_timeline = lambda timeline: timeline.named(self._random_bits(32), self._unix_ms(core))
        self._timer.set(Millis(now + core.config.heartbeat_interval_ms), deferrable=not core.elections.abstains)
        self._quorum_until = Millis(now + QUORUM_ELECTION_TIMEOUTS * core.config.election_timeout_ms)
        is_alone = core.configuration.all_members() == (core.member,)
        # The copies of an only member meet in its backup.
        if core.configuration.generation if is_alone else core.configuration.lineage[-1].is_named:
            core.elections.terms_to_skip = self._random_bits(SKIPPED_TERMS_BITS)
        may_be_copy = self.memory.is_copy or self.memory.has_moved
        self._actor.is_mute = may_be_copy and self.is_elsewhere(core) and not is_alone
        # New settings show no new place: they can have been edited before the directory was copied.
        has_left = self._has_left(core) and not may_be_copy
        has_moved = self.memory.has_moved and core.version >= V0_4  # release 0.3 has not noted where it ran
        claims_arrival = has_moved and core.configuration.is_voter(core.member) and not self._actor.is_mute
        self._may_be_left = (has_left or claims_arrival) and len(core.configuration.voters) > 1
        if claims_arrival and len(core.configuration.voters) == 1 and not self.is_elsewhere(core):
            core.elections.due = Millis(now + 2 * core.config.election_timeout_ms)  # its old node can still speak
        is_reachable = not all(parse_url(url).is_local for url in self._actor.identity.peer_urls)
        self._arrival = arrival_of(self._actor.identity, core.configuration, is_elsewhere=self.is_elsewhere(core))
        if self._arrival.has_strayed:
            self._remember(self.memory._replace(kept=()))  # a choice holds where it was made
        listens = is_reachable and self._arrival.is_doubtful
        listens_ms = CALL_ELECTION_TIMEOUTS * core.config.election_timeout_ms if listens else 0
        if listens or (_is_unserved_restore(core) and (is_reachable or core.configuration.awaited())):
            core.elections.due = self._eager_until = Millis(now + max(listens_ms, RESTORED_LISTENS_MS))
            self._timer.set(now)
        if self._may_be_left:
            self._deaf_until = Millis(now + (ANNOUNCED_ELECTION_TIMEOUTS + 1) * core.config.election_timeout_ms)
        if self._actor.is_mute:
            self._hurry(core, now)
            remedy = "if it has moved: `actdctl member update`, or without a quorum `actd recover`; else `actd fork`"
            reason = "this node is not at its member's address, so it can be a copy"
            self._actor.emit(Log("error", "copy_waits", {"reason": reason, "remedy": remedy}))
        if self.memory.superseded_by:
            self._log_superseded()
        self.on_committed(core)

    def after_absence(self, core: Raft, now: Millis, *, was_paused: bool) -> None:
        self._has_had_leader = False
        if was_paused:
            self._deaf_until = Millis(max(self._deaf_until or 0, now + STALE_MS))
            self._update_gate(core)
        self._hurry(core, now)

    def is_elsewhere(self, core: Raft) -> bool:
        """Whether the member table has other addresses for this member than its own settings."""
        record = core.configuration.members.get(core.member)
        return record is not None and moved_urls(record, self._actor.identity.peer_urls) != record.peer_urls

    def _has_left(self, core: Raft) -> bool:
        """As `is_elsewhere`, by the committed table."""
        own = membership.committed_configuration(core).members.get(core.member)
        return own is not None and moved_urls(own, self._actor.identity.peer_urls) != own.peer_urls

    def on_committed(self, core: Raft) -> None:
        """Take the timeline from the log; called when the leader or the committed configuration has changed."""
        committed = membership.committed_configuration(core)
        timeline, own = committed.lineage[-1], self.own
        # A new member gets the whole log, also the part of earlier timelines. It was told its own when it joined.
        is_member = core.member in committed.members or core.member in committed.removed
        if core.log.last.index > 0 and is_member and (timeline.is_named or own == NO_TIMELINE):
            own = timeline.id
        if own != self.own:
            self.own, self.rivals = own, {}  # where they have parted was found for the former timeline
            age_ms = self._unix_ms(core) - timeline.unix_ms
            self._founded_at = Millis(core.now - age_ms) if -OLDER_BY_MS < age_ms < NEWBORN_MS else None
            self._remember(self.memory._replace(superseded_by=NO_TIMELINE))
            self._actor.emit(UpdateTimeline(own))
            self._actor.emit(Send("wal", raft_wal.TimelineChanged(timeline=own)))
        if core.leader != NO_MEMBER:
            self._has_had_leader, self._has_served, self._may_be_left = True, True, False
            core.pending_writes.needs_commit |= self._has_left(core)
        has_joined = core.commit > 0 and core.member in committed.members and not committed.is_joining(core.member)
        if has_joined and not self.memory.has_caught_up:
            self.rivals = {}  # they were compared with a part of the lineage
        memory = self.memory._replace(timeline=own, has_caught_up=self.memory.has_caught_up or has_joined)
        if is_member and timeline.id == own:
            awaited = connect_urls(tuple([url for each in committed.awaited().values() for url in each.peer_urls]))
            memory = memory._replace(former_urls=tuple(dict.fromkeys([*memory.former_urls, *awaited])))
        if self._leads_mutely(core) and not self.is_elsewhere(core):
            self.speak(core)
        is_in_place = self._has_had_leader and not self._actor.is_mute
        if is_in_place and memory.is_copy and core.configuration.voters == (core.member,):
            memory = memory._replace(copied_generation=core.configuration.generation)
        self._remember(memory._replace(is_copy=False, has_moved=False) if is_in_place else memory)
        self._update_gate(core)

    def branch(self, core: Raft, configuration: Configuration, highest_ms: int) -> Configuration:
        """Return the configuration with which this member goes on alone, with the timeline of a recovery."""
        bits, unix_ms = self._random_bits(64), self._unix_ms(core)
        times = Times(core.log.time_at(core.log.last.index), highest_ms, core.log.time_at(core.commit))
        branched = configuration.branched(Origin.RECOVERY, core.log.last, core.commit, bits, unix_ms, times)
        own = [each._replace(open_revisions=open_revisions(core.log, core.commit)) for each in branched.timelines[-1:]]
        return replace(branched, timelines=(*branched.timelines[:-1], *own))

    def _unix_ms(self, core: Raft) -> int:
        return max(0, self._probes.agreed_time(core, core.now) or self._probes.unix_ms())

    def note_met(self, timeline: TimelineId) -> None:
        """Remember that this member has served beside another history, so that no restart gives its own up."""
        if timeline not in self.memory.met:
            self._remember(self.memory._replace(met=(*self.memory.met, timeline)[-RIVALS_MAX:]))

    def _remember(self, memory: Memory) -> None:
        if memory != self.memory:
            self.memory = memory
            self._actor.emit(SendOperator(lifecycle.Remember(memory=memory)))

    def _update_gate(self, core: Raft) -> None:
        is_mute, is_withdrawn = self._actor.is_mute, self.memory.withdrawn_for != NO_TIMELINE
        self.accepted = CLOSED if is_mute or is_withdrawn or self._deaf_until else self.own
        # The copy of an only voter needs no votes, so it would lead as soon as a plan lets it speak.
        is_stray = self.memory.is_copy and not self._is_at_member and self.is_elsewhere(core)
        is_sole_copy = is_stray and bool(core.configuration.witnesses_of(core.member))
        is_silent_copy = is_mute and not self._leads_mutely(core)
        core.elections.is_barred = is_silent_copy or is_sole_copy or self._may_be_left or is_withdrawn or self.abstains

    def _leads_mutely(self, core: Raft) -> bool:
        """Whether this is an only voter that has moved. It serves, as any copy of an only member does."""
        return self._actor.is_mute and not self.memory.is_copy and core.configuration.all_voters() == (core.member,)

    def admits(self, core: Raft, message: Message, source: Source, now: Millis) -> bool:
        """Whether raft may get a message whose timeline is not `accepted`."""
        if isinstance(message, peer.RequestLogState | peer.LogState):
            return True  # the answer that confirms a recovery comes from the new timeline
        if not may_be_same(source.timeline, self.own):
            self._actor.metrics.count("actd_peer_foreign_total")
            self._hurry(core, now)
            return False
        if source.timeline and not is_timeline(source.timeline) and self._is_restored_anew(core):
            if not self._has_met_old_release:
                reason = f"member {source.member:x} runs release 0.3, and this one was restored by a later release"
                remedy = "empty this directory if the others serve; otherwise restore all with the same release"
                self._actor.emit(Log("error", "other_release", {"reason": reason, "remedy": remedy}))
            self._has_met_old_release = True
            return False
        if self.memory.withdrawn_for != NO_TIMELINE:
            return isinstance(message, peer.TimelineChosen)
        if self._deaf_until is not None:
            return False
        if isinstance(message, peer.Heartbeat | peer.RequestVote):
            self.speak(core)
        return True

    def _is_restored_anew(self, core: Raft) -> bool:
        """Release 0.3 gives the first entry other contents, and does not see from the timeline that they differ."""
        is_unnamed = is_timeline(self.own) and not is_named(self.own)
        return is_unnamed and core.log.mark.index > 0 and core.configurations.at(core.log.mark.index).version >= V0_4

    def speak(self, core: Raft) -> None:
        """End the silence of a copy: the others have this address for its member, or an operator says so."""
        if self._actor.is_mute or self._may_be_left:
            self._actor.is_mute = self._may_be_left = False
            self._deaf_until = None
            self._update_gate(core)

    def on_announced(self, core: Raft, sender: MemberId, message: peer.ConfirmMembership) -> None:
        if isinstance(message, peer.Announcement) and message.last >= core.log.last:
            self._informed = sender

    def on_described(self, core: Raft, sender: MemberId, described: peer.ClusterDescription) -> None:
        """Take part if a member that knows of the move has reached this node. One that has missed it would elect it."""
        own, listed = core.configuration.members.get(core.member), {each.member: each for each in described.members}
        if self._may_be_left and own and core.member in listed:
            theirs = own._replace(peer_urls=listed[core.member].peer_urls)
            is_moved_back = moved_urls(theirs, self._actor.identity.peer_urls) == theirs.peer_urls
            if theirs == own or (is_moved_back and sender == self._informed):
                self.speak(core)

    # --- reports ------------------------------------------------------------------------------------

    def _hurry(self, core: Raft, now: Millis) -> None:
        """Report at each heartbeat for a while: the first packets to a new address are lost."""
        if now >= self._eager_until:
            self._timer.set(now)
        self._eager_until = Millis(max(self._eager_until, now + core.config.election_timeout_ms))

    def _on_timer(self, core: Raft, now: Millis) -> None:
        """Send the reports that are due, and act on what is known."""
        config, is_eager = core.config, now < self._eager_until
        # A member that restarts must hear of a recovery before it votes.
        is_urgent = is_eager or core.elections.abstains or self._may_be_left
        pause_ms = config.heartbeat_interval_ms if is_urgent else config.election_timeout_ms
        self._timer.set(Millis(now + pause_ms), deferrable=not is_urgent)
        if self._deaf_until is not None and now >= self._deaf_until:
            self._deaf_until = None
            self._update_gate(core)
        since = now - RIVAL_ELECTION_TIMEOUTS * config.election_timeout_ms
        self.rivals = {timeline: rival for timeline, rival in self.rivals.items() if rival.heard_at > since}
        self._noticed_at = {member: at for member, at in self._noticed_at.items() if at > since}
        for rival in self.rivals.values():
            rival.writes.advance(core.log)
            if rival.is_left and rival.report.has_leader and core.changes.is_idle():
                membership.hold_awaited(core)  # their volumes have its writes, also when it is no longer heard
        if self._contradicted_at is not None and self._contradicted_at < since and _has_leader(core):
            self._contradicted_at = None
        self._note_age(core, now)
        self._judge(core, now)
        self.echo.wake(core, now, self._may_be_left or self.is_elsewhere(core))
        if not self._can_report(core):
            return
        # A member that runs release 0.3 would log each report as a fault.
        tells_all = bool(self.rivals) or (core.version >= V0_4 and (is_eager or core.leader == NO_MEMBER))
        members = core.configuration.members
        asked = {
            each: record.name
            for each, record in (core.configuration.awaited() | members).items()
            if each != core.member and (tells_all or each not in members or is_silent(core, each))
        }
        former = self._former_urls(core, now)
        if not (asked or former):
            return
        addresses, self._ticket = self._addresses.addresses(core), self._ticket or self._random_bits(63) | 1
        called = {url: name for each, name in asked.items() for url in addresses.get(each, ())}
        report = self._report(core)
        for url, name in called.items():
            call = report.model_copy(update={"ticket": self._ticket, "called": (name, url)})
            self._actor.emit(SendToUrl(url, codec.encode(call)))
        for url in former:  # it can be anybody's by now, so it gets no ticket with which to vouch for itself
            self._actor.emit(SendToUrl(url, codec.encode(report.model_copy(update={"ticket": OPEN_TICKET}))))

    def _former_urls(self, core: Raft, now: Millis) -> tuple[str, ...]:
        """Return where members can run that have removed this one too. Then neither has the other in its table."""
        if not self.memory.former_urls:
            return ()
        table, addresses = core.configuration, self._addresses.addresses(core)
        listed = {url: member in table.members for member, urls in addresses.items() for url in urls}
        former = tuple([url for url in self.memory.former_urls if not listed.get(url)])
        self._remember(self.memory._replace(former_urls=former))
        age_ms = abs(self._unix_ms(core) - table.lineage[-1].unix_ms)
        is_due = (now - self._started_at) % FORMER_PAUSE_MS < RIVAL_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        is_forced = table.lineage[-1].origin == Origin.FORCE
        is_due = (is_due or age_ms < FORMER_MS) if is_forced else (is_due and age_ms < GIVEN_UP_MS)
        is_called = core.version >= V0_4 and (is_due or bool(self.rivals))
        return tuple([url for url in former if is_called and url not in listed])

    def _can_report(self, core: Raft) -> bool:
        return core.log.last.index > 0 and (core.version >= V0_4 or self._reported(core)[0] == BEFORE_UPGRADE.id)

    def _reported(self, core: Raft) -> tuple[TimelineId, Lineage]:
        """Return this member's timeline and lineage, as others are to see them."""
        configuration = membership.committed_configuration(core)
        record = configuration.members.get(core.member)
        has_data = record is not None and record.store != NO_STORE
        if core.version < V0_4 and has_data and self.own == EMPTY_LINEAGE[0].id:
            return BEFORE_UPGRADE.id, (BEFORE_UPGRADE,)
        return self.own, configuration.lineage

    def _report(self, core: Raft) -> peer.TimelineReport:
        identity, configuration = self._actor.identity, membership.committed_configuration(core)
        reported, lineage = self._reported(core)
        timeline = lineage[-1]
        records = [*configuration.members.values(), *configuration.returning.values()]
        own = core.configuration.members.get(core.member)
        urls = identity.peer_urls if own is None else moved_urls(own, identity.peer_urls)
        if any(rival.writes.may_have_some for rival in self.rivals.values()):
            self.sightings.show(core, is_split=False)
        rolled_back = [key for key, rival in self.rivals.items() if rival.is_rolled_back]
        secrets = [*self._tickets, *[record.store for record in records]]
        # One that has given way claims no age, or after a jump of its clock the other one would give way too.
        has_age = timeline.is_named and self.memory.withdrawn_for == NO_TIMELINE
        age_ms = self._since_founding(core, timeline, self._unix_ms(core), core.now) * has_age
        is_age_known = timeline.origin == Origin.FOUNDING and age_ms > -OLDER_BY_MS
        report = peer.TimelineReport(
            cluster=identity.cluster,
            member=core.member,
            name=identity.name,
            peer_urls=urls,
            timeline=reported,
            lineage=lineage,
            last=core.log.last,
            committed=(core.commit, core.log.time_at(core.commit)),
            voter_changes=configuration.voter_changes,
            has_leader=_has_leader(core),
            age_ms=max(0, age_ms) if is_age_known else COUNT_MAX,
            unix_ms=self._unix_ms(core),
            addresses=tuple([url for record in records if record.store != NO_STORE for url in record.peer_urls]),
            expected=tuple([url for record in records if record.store == NO_STORE for url in record.peer_urls]),
            writes=tuple([(key, counted(rival.writes)) for key, rival in self.rivals.items()]),
            rolled_back=(*rolled_back, *[self.own] * (self._contradicted_at is not None)),
            runs=self.sightings.runs(core),
            shown=self.memory.sightings.shown,
            ticket=0,
            proofs=(),
            removed=(),
        )
        proofs = tuple([report.proof(secret) for secret in secrets if secret])
        removed = tuple([report.proof(each.store) for each in configuration.returning.values()])
        return report.model_copy(update={"proofs": proofs, "removed": removed})

    def on_report(self, report: peer.TimelineReport, core: Raft, now: Millis) -> None:
        identity, lineage = self._actor.identity, membership.committed_configuration(core).lineage
        was_elsewhere = self.is_elsewhere(core)
        if self.echo.is_at_member(report.ticket):
            self._is_at_member |= was_elsewhere
            self.speak(core)
        if report.cluster == identity.cluster:
            self._halt_if_lost(core, report)
        is_vouched = self._ticket != 0 and report.proof(self._ticket) in report.proofs
        store_proof = report.proof(identity.store)
        may_be_source = bool(report.called[1]) and _is_from_file(lineage)
        is_from_restore = is_vouched and _is_from_file(tuple([each for each in report.lineage if each not in lineage]))
        records = core.configuration.awaited() | core.configuration.members
        is_judged, is_namesake = True, report.name in [each.name for each in records.values()]
        is_founder = is_vouched and self._is_founder(core, report, now)
        if is_foreign := self._is_foreign(core, report):
            is_judged = self._is_called(report) or (is_vouched and is_namesake and _is_relative(core, report))
            is_judged |= self._is_misplaced(core, report) or is_founder
            if not (is_judged or may_be_source or is_from_restore or (is_vouched and is_namesake)):
                return
        elif may_be_same(report.timeline, self.own) or report.timeline == BEFORE_UPGRADE.id:
            self._ask_about(core, report, now)
            return
        # A member that catches up does not have the lineage of its timeline yet. If it has lost its leader, it may
        # never get that, and an operator must be able to choose another timeline.
        has_lineage = may_be_same(lineage[-1].id, self.own)
        if [each.id for each in report.lineage[-1:]] != [report.timeline] or (not has_lineage and _has_leader(core)):
            return
        comparison = Comparison(Relation.UNRELATED)
        if has_lineage and not is_foreign:
            comparison = compare(History(lineage, core.log.last), History(report.lineage, report.last))
        is_relative = comparison.parting is not None or _is_relative(core, report)
        if is_from_restore and not (report.ticket or store_proof in report.proofs):  # it answers anybody
            is_judged = (is_relative and is_namesake) or is_founder
        if have_parted_by_fork(lineage, report.lineage) and not (report.has_leader and self._claims_us(core, report)):
            return  # a fork is another cluster on purpose, but not at an address of the other one
        is_proven = is_vouched or store_proof in report.proofs
        if is_proven and core.log.last.index == 0:  # it sends no tickets yet, and has nothing to lose
            known = {url for urls in self._addresses.addresses(core).values() for url in urls}
            is_vouched = not known.isdisjoint(report.peer_urls)
        rival = self.rivals.get(report.timeline) or self._meet(core, report, comparison, now, is_proven=is_proven)
        if rival is None or (not is_proven and (rival.is_vouched or rival.is_removed)):
            return
        rival.report, rival.comparison, rival.heard_at = report, comparison, now
        rival.is_foreign = is_foreign
        rival.is_former = not set(self.memory.former_urls).isdisjoint(connect_urls(report.peer_urls))
        rival.is_judged |= is_judged
        rival.compare_logs(core, is_told=self.own in report.rolled_back)
        writes = dict(report.writes).get(self._reported(core)[0])
        rival.their_writes = writes or rival.their_writes
        rival.is_vouched |= is_vouched
        rival.is_removed |= store_proof in report.removed
        if is_proven and (not report.last.index or (writes is not None and writes.has_some)):
            self._note_sight(core, report, places_of(report, core.configuration, is_vouched=is_vouched))
        if report.ticket and report.ticket not in self._tickets:
            self._tickets = dict.fromkeys([*self._tickets, report.ticket][-TICKETS_MAX:])
            self._hurry(core, now)
        # A restore gives its member a new directory, which the members of its parent cannot know.
        may_know = is_proven or may_be_source or (is_relative and report.ticket == OPEN_TICKET)
        may_know |= self._is_called(report)  # only the caller can note that this history was at its member's address
        may_know |= self._is_misplaced(core, report) or report.timeline == self.memory.withdrawn_for
        if report.ticket and (may_know or self._age_ms(core, now) is not None) and self._can_report(core):
            self._actor.emit(Answer(codec.encode(self._report(core))))
        self._judge(core, now)

    def on_unreported(
        self, core: Raft, member: MemberId, urls: tuple[str, ...] = (), *, is_sure: bool = True, leads: bool = False
    ) -> None:
        """Note the history of a node that sends no report: etcd, release 0.3, or one that asks for a repair.

        If it `is_sure` to have data of this cluster id, that is older than any founding with a timeline; an unknown
        node that `leads` then shows a cluster that has grown from an only member. Without a quorum it can be a copy
        anywhere. That, like one that is not sure, stops nobody and is only shown.
        """
        table, now = membership.committed_configuration(core), core.now
        record, root, is_alone = table.members.get(member), table.lineage[0], len(table.members) == 1
        is_meant = record is not None or (is_alone and member not in table.removed)
        is_founded = root.origin == Origin.FOUNDING and root.is_named
        if core.version < V0_4 or (is_sure and not (is_meant and is_founded)):
            return
        name, urls = (record.name, record.peer_urls) if record else (f"{member:x}", urls or ("another address",))
        report = peer.brief_report(self._actor.identity.cluster, name, urls, BEFORE_UPGRADE)
        unrelated = Comparison(Relation.UNRELATED)
        if rival := self.rivals.get(report.timeline) or self._meet(core, report, unrelated, now, is_proven=True):
            rival.heard_at, rival.is_foreign = now, True
            rival.is_vouched |= is_alone or record is not None
            rival.is_judged |= is_sure and (leads or record is not None)
            if is_founded:
                self._note_sight(core, report, urls)
            self._judge(core, now)

    def _note_sight(self, core: Raft, report: peer.TimelineReport, urls: tuple[str, ...]) -> None:
        """A drill runs elsewhere, and beside its original. A member that has gone away with its writes does not."""
        table, member = core.configuration, report.member
        if not (member in table.removed or self._probes.is_silent(member, core.now)):
            urls = listed_urls(urls, table, self.memory.former_urls)
        self.sightings.note(core, report.timeline, urls, report.runs[0])
        self.sightings.hear(core, report.timeline, (report.runs[0], *report.shown), goes_on=report.has_leader)

    def on_diverged(self, core: Raft, report: peer.TimelineReport) -> None:
        """Note the report of another history of this timeline. It can run below a mount point, and vanish."""
        self._note_diverged(core, report.member, report.peer_urls, report.runs[1])
        self.sightings.hear(core, self.own, (report.runs[1], *report.shown), goes_on=True)
        if report.ticket and self._can_report(core):
            self._actor.emit(Answer(codec.encode(self._report(core).model_copy(update={"rolled_back": (self.own,)}))))

    def on_contradicted(self, core: Raft, leader: MemberId) -> None:
        """As `on_diverged`, for a leader without our commits. Reports cannot show that after a cut, nor at 0.3."""
        record = core.configuration.members.get(leader)
        if self._note_diverged(core, leader, record.peer_urls if record else (), Run()):
            self._contradicted_at = core.now

    def _note_diverged(self, core: Raft, sender: MemberId, urls: tuple[str, ...], run: Run) -> bool:
        """Return whether the other history can be at these addresses. A drill claims them too."""
        self.sightings.show(core, is_split=True)
        there = [member for member, each in core.configuration.members.items() if set(each.peer_urls) & set(urls)]
        if any(self._probes.shares_leader(member, core.now) for member in there):
            return False
        self.sightings.note(core, self.own, listed_urls(urls, core.configuration, self.memory.former_urls), run)
        self._probes.claims.on_other_history(core, sender)
        return True

    def _ask_about(self, core: Raft, report: peer.TimelineReport, now: Millis) -> None:
        """Look for the rivals of another member, once: a forced one calls nobody, and each must `note_met` itself."""
        named = frozenset([timeline for timeline, _ in report.writes[:RIVALS_MAX]])
        if report.has_leader and not named.issubset(self._asked_about):
            self._asked_about = [*self._asked_about, *named][-TICKETS_MAX:]
            self._hurry(core, now)

    def _halt_if_lost(self, core: Raft, report: peer.TimelineReport) -> None:
        """Halt if this directory has started before it could hear that its cluster has another one at this address."""
        identity, is_empty = self._actor.identity, self.own == NO_TIMELINE and core.log.last.index == 0
        # A start script can restore the cluster's first snapshot again. But one old member must not spoil a restore.
        is_restored = core.log.last.index == core.log.mark.index > 0 and not is_named(self.own) and report.has_leader
        if is_empty or (is_restored and is_named(report.timeline) and may_be_same(report.timeline, self.own)):
            is_known = report.proof(identity.store) in report.proofs
            if not is_known and set(identity.peer_urls) & set(report.addresses):
                self._actor.halt(halt_for_loss(core, PeerFault(f"{report.name} knows it with another one")))

    def _is_called(self, report: peer.TimelineReport) -> bool:
        identity = self._actor.identity
        return report.calls(identity.cluster, identity.name, identity.peer_urls, is_guess=identity.guesses_peer_urls)

    def _is_founder(self, core: Raft, report: peer.TimelineReport, now: Millis) -> bool:
        """Whether this newborn's settings name the sender, which serves in its own place, and calls nobody of them."""
        is_named_here = report.name in [each.name for each in self._actor.identity.initial_members]
        return is_named_here and report.has_leader and _is_in_place(report) and self._age_ms(core, now) is not None

    def _is_foreign(self, core: Raft, report: peer.TimelineReport) -> bool:
        """Whether no repair can lead there: it has another cluster id, or only one of the two was founded at 0.4."""
        ours = self._reported(core)[1][0]
        roots = [(ours, theirs) for theirs in report.lineage[:1]] + [(theirs, ours) for theirs in report.lineage[:1]]
        is_old = any(old == BEFORE_UPGRADE and new.origin == Origin.FOUNDING and new.is_named for old, new in roots)
        return is_old or report.cluster != self._actor.identity.cluster

    def _meet(
        self, core: Raft, report: peer.TimelineReport, comparison: Comparison, now: Millis, *, is_proven: bool
    ) -> Rival | None:
        """Return a new rival; None if there are too many, unless it has a proof and one of them has none."""
        if len(self.rivals) >= RIVALS_MAX:
            doubtful = [key for key, each in self.rivals.items() if not (each.is_vouched or each.is_removed)]
            if not (is_proven and doubtful):
                return None
            del self.rivals[doubtful[0]]
        rival = self.rivals[report.timeline] = Rival(report, now)
        rival.writes = WriteCount(shared_until(core, comparison))
        rival.writes.advance(core.log)
        fields: dict[str, object] = {"own": timeline_text(self.own), "other": timeline_text(report.timeline)}
        fields |= {"relation": comparison.relation.value, "member": report.name, "at": ",".join(report.peer_urls)}
        self._actor.emit(Log("warning", "other_timeline", fields))
        if _is_unserved_restore(core):  # that one may be about to elect a leader
            core.elections.due = Millis(max(core.elections.due, self._quorum_until + RESTORED_LISTENS_MS))
        self._hurry(core, now)
        return rival

    # --- verdicts -----------------------------------------------------------------------------------

    def _age_ms(self, core: Raft, now: Millis) -> int | None:
        """Return the age of this cluster if it was founded empty minutes ago."""
        configuration = membership.committed_configuration(core)
        timeline, unix_ms = configuration.lineage[-1], self._probes.agreed_time(core, now)
        if timeline.origin != Origin.FOUNDING or timeline.id != self.own or configuration.version < V0_4:
            return None
        if not timeline.is_named:
            return 0 if core.log.mark.index == 0 and core.configuration.version >= V0_4 else None
        age_ms = self._since_founding(core, timeline, unix_ms or 0, now)  # one in the future shows only a wrong clock
        return max(0, age_ms) if unix_ms and -OLDER_BY_MS < age_ms < NEWBORN_MS else None

    def _note_age(self, core: Raft, now: Millis) -> None:
        """Set `Memory.is_established`. After a restart only the clock would tell the age, and that can be set."""
        timeline = membership.committed_configuration(core).lineage[-1]
        is_founded = timeline.origin == Origin.FOUNDING and timeline.is_named and timeline.id == self.own
        if is_founded and not self.memory.is_established and self._probes.agreed_time(core, now):
            self._remember(self.memory._replace(is_established=self._age_ms(core, now) is None))

    def _since_founding(self, core: Raft, timeline: Timeline, unix_ms: int, now: Millis) -> int:
        """A clock that is set back makes no cluster young again whose log has had later times."""
        age_ms = unix_ms - timeline.unix_ms if self._founded_at is None else now - self._founded_at
        if self.memory.is_established and -OLDER_BY_MS < age_ms < NEWBORN_MS:
            return NEWBORN_MS
        if self._founded_at is not None:
            return age_ms
        return (
            max(age_ms, self._highest_ms(core.log) - timeline.unix_ms) if -OLDER_BY_MS < age_ms < NEWBORN_MS else age_ms
        )

    def _is_younger(self, core: Raft, report: peer.TimelineReport, now: Millis) -> bool:
        is_descendant = is_named(self.own) and self.own in [each.id for each in report.lineage]  # under any cluster id
        age_ms = None if is_descendant else self._age_ms(core, now)
        return age_ms is not None and report.age_ms > age_ms + OLDER_BY_MS and report.timeline not in self.memory.kept

    def _claims_us(self, core: Raft, report: peer.TimelineReport) -> bool:
        # The first member of a grown cluster has only its own address, and the older cluster comes to it.
        # With further members, a claim without a leader can be that of a forgotten machine.
        is_listed = not set(self._actor.identity.peer_urls).isdisjoint([*report.addresses, *report.expected])
        is_claimed = _is_in_place(report) and (is_listed or self._is_called(report))
        return is_claimed and (report.has_leader or len(core.configuration.members) == 1)

    def _is_misplaced(self, core: Raft, report: peer.TimelineReport) -> bool:
        """Whether another cluster calls this only voter as its member, and more than the caller speaks for that."""
        identity, arrival, (name, url) = self._actor.identity, self._arrival, report.called
        is_doubtful = arrival.is_doubtful and len(core.configuration.all_voters()) == 1
        # Not at another name of this machine, nor at an address that is only announced or planned.
        is_listed = url in connect_urls(arrival.urls) and url in connect_urls((*report.addresses, *report.expected))
        if not (is_doubtful and is_listed and name in ("", identity.name) and _is_in_place(report)):
            return False
        known = {each for urls in (self.memory.former_urls, *self._addresses.addresses(core).values()) for each in urls}
        known.update(*[connect_urls(each.peer_urls) for each in identity.initial_members])
        known.update(connect_urls(identity.listed_urls) if core.configuration.removed else ())  # no table keeps theirs
        call = Call(
            has_leader=report.has_leader,
            has_name=bool(name),
            is_first=url in connect_urls(report.expected),
            is_relative=_is_relative(core, report),
            is_known=not known.isdisjoint(connect_urls(report.peer_urls)),
            is_newborn=report.age_ms < NEWBORN_MS,
            addresses=report.addresses,
        )
        is_updated = arrival.is_elsewhere and not self.is_elsewhere(core)
        return (arrival._replace(is_elsewhere=False, has_strayed=False) if is_updated else arrival).is_refuted_by(call)

    def has_quorum(self, core: Raft, now: Millis) -> bool:
        heard_at = now if core.leading is not None else core.elections.last_leader_message_at
        if heard_at is not None:
            until = heard_at + QUORUM_ELECTION_TIMEOUTS * core.config.election_timeout_ms
            self._quorum_until = Millis(max(self._quorum_until, until))
        return now < self._quorum_until

    def _evidence(self, core: Raft, rival: Rival, now: Millis) -> Evidence:
        report, parting, memory = rival.report, rival.comparison.parting, self.memory
        is_younger, claims_us = self._is_younger(core, report, now), self._claims_us(core, report)
        rival.writes.advance(core.log)
        successor = rival.successor(self.own)
        began = parting or successor  # under another cluster id there is no parting
        # Two clocks can differ all the time, or only since a restart. So only both readings together are sure.
        ahead_ms = report.unix_ms + now - rival.heard_at - self._unix_ms(core)
        is_later = [began is not None and rival.writes.last_unix_ms + each > began.unix_ms for each in (0, ahead_ms)]
        is_set_back = began is not None and began.unix_ms > report.unix_ms + OLDER_BY_MS
        was_behind = began is not None and began.unix_ms < began.highest_ms
        has_written_since = rival.writes.may_have_some and all(is_later) and not was_behind
        has_quorum = self.has_quorum(core, now)
        is_unrelated = parting is None or not (is_named(self.own) or has_quorum)  # a founding that has got stuck
        heard = [each for each in core.configuration.members if each == core.member or self._probes.hears(each, now)]
        is_unplanned = core.member not in self._addresses.planned
        hears_majority = is_unplanned and is_quorum(core.configuration, heard)
        # The links to the others can return later than that to the rival. Of more than three voters, one without
        # writes of its own can be what those with some need for a majority.
        is_new = is_unplanned and now - rival.met_at < RIVAL_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        is_looking = not hears_majority if rival.writes.may_have_some else len(core.configuration.voters) > 3
        is_second = (rival.is_vouched or claims_us) and _is_second(core, report)
        is_second |= not self._has_served and self._is_misplaced(core, report)
        return Evidence(
            has_quorum=has_quorum or (is_new and is_looking) or (hears_majority and self._has_had_leader),
            is_removed=rival.is_removed and not rival.comparison.ours,
            is_vouched=rival.is_vouched and _is_in_place(report),
            has_own_writes=rival.writes.may_have_some,
            has_gone_on=report.timeline in (*memory.met, *memory.kept) or has_written_since,
            may_have_gone_on=any(is_later) or is_set_back,
            is_copy=self._actor.is_mute and memory.is_copy,
            is_newborn=is_younger and is_unrelated and (rival.is_vouched or claims_us),
            is_foreign=rival.is_foreign or not report.last.index,
            is_superseded=successor is not None and not (self._has_had_leader or report.timeline in memory.kept),
            is_second=is_second and report.timeline not in memory.kept,
            is_of_majority=(memory.superseded_by == report.timeline and not memory.has_left) or hears_majority,
        )

    def _judge(self, core: Raft, now: Millis) -> None:
        """Act on the verdict about each rival, and about a notice that this timeline has replaced this directory."""
        self._has_had_leader |= _has_leader(core)
        has_quorum, is_about_to_leave = self.has_quorum(core, now), False
        for timeline, rival in self.rivals.items() if self.memory.withdrawn_for == NO_TIMELINE else ():
            if not rival.is_judged:
                continue
            if _has_leader(core) and (rival.is_removed or rival.successor(self.own) is not None):
                self.note_met(timeline)
            evidence = self._evidence(core, rival, now)
            verdict = decide(evidence)
            if verdict is Verdict.LEAVE:  # silence must not make this timeline the right one again
                self._remember(self.memory._replace(superseded_by=timeline, has_left=True))
            if self._act(core, rival, verdict, Damage.EMPTY if evidence.is_newborn else Damage.REMOVED):
                return
            is_about_to_leave |= decide(evidence._replace(has_quorum=False)) is not Verdict.STAY
        self._judge_removal(core, now, has_quorum=has_quorum)
        # Members that were lost before a recovery can be a quorum when they return. They must not begin to serve.
        if self._is_distrusted():
            if _has_leader(core):
                self.note_met(UNHEARD)
            has_gone_on = UNHEARD in (*self.memory.met, *self.memory.kept)
            if decide(Evidence(is_superseded=not self._has_had_leader, has_gone_on=has_gone_on)) is Verdict.ABSTAIN:
                self._supersede(UNHEARD)
        if self._has_had_leader:
            self._remember(self.memory._replace(superseded_by=NO_TIMELINE))
        self.abstains = (is_about_to_leave or bool(self.memory.superseded_by)) and not self._has_had_leader
        self._update_gate(core)

    def _is_distrusted(self) -> bool:
        """Whether a member has gone on with CAs that this one has missed. No report of its timeline can arrive then."""
        refused_s = self._actor.metrics.status.distrusted_time
        return refused_s is not None and abs(self._probes.unix_ms() / 1000 - refused_s) < DISTRUSTED_S

    def _judge_removal(self, core: Raft, now: Millis, *, has_quorum: bool) -> None:
        if self._removed_at is None:
            return
        # A member that has had no leader since its start need not wait for one: the notice is of its cluster.
        verdict = decide(Evidence(has_quorum=has_quorum and self._has_had_leader, is_removed=True, is_vouched=True))
        is_late = now - self._removed_at > QUORUM_ELECTION_TIMEOUTS * core.config.election_timeout_ms
        self._served_while_removed |= is_late and _has_leader(core)
        if verdict is Verdict.LEAVE:
            reason = f"member {core.member:x} was replaced by a repair, and can return under a new id"
            # At cluster version 0.3 no report says where the survivor of a recovery has moved.
            urls = tuple([url for each in self._addresses.planned.values() for url in each])
            unshared_after = 0 if self._served_while_removed else None
            if self._served_while_removed:
                self.sightings.show(core, is_split=True)
            departure = Departure(self.own, urls, unshared_after) if urls or self._served_while_removed else None
            self._actor.halt(Halt(reason, failed=True, fatal=True, damage=Damage.REMOVED, departure=departure))

    def _supersede(self, successor: TimelineId) -> None:
        if not self.memory.superseded_by or self.memory.has_left:
            self._remember(self.memory._replace(superseded_by=successor, has_left=False))
            self._log_superseded()

    def _log_superseded(self) -> None:
        own, other = timeline_text(self.own), timeline_text(self.memory.superseded_by)
        reason = f"timeline {other} was recovered, forced or restored, and has served without this member"
        rival = self.rivals.get(self.memory.superseded_by)
        joining = "`actdctl doctor` says how to join that one" if rival is None else rival.joining
        if self.memory.has_left:
            reason, joining = f"it has begun to leave for timeline {other}", "start the members of that one"
        if self.memory.superseded_by == UNHEARD:
            reason, joining = "its cluster has gone on with CAs that it has missed", "`actd join` it with a new token"
        remedy = f"{joining}; `actd timeline keep {own}` serves this one"
        self._actor.emit(Log("error", "voting_stopped", {"reason": reason, "remedy": remedy}))

    def on_notice(self, core: Raft, sender: MemberId, now: Millis) -> None:
        """Note that `sender`, which knows the id of this directory, says that it is replaced.

        Without timelines that shows no choice of this cluster, unless this member is in the confirmed plan of a
        recovery, or the voters that say so leave it no quorum. Otherwise it is a finding until a person has chosen.
        """
        if self._reported(core)[0] != BEFORE_UPGRADE.id or core.member in self._addresses.planned:
            self.on_replaced(core, now)
            return
        if not self._noticed_at:
            reason = f"member {sender:x} has gone on without this one, and cluster version 0.3 cannot compare the two"
            remedy = "stop the members of one side, move their data directories away, and start them again"
            self._actor.emit(Log("error", "other_history", {"reason": reason, "remedy": remedy}))
        self.note_met(BEFORE_UPGRADE.id)
        self._noticed_at[sender if sender in core.configuration.members else NO_MEMBER] = now
        if not is_quorum(core.configuration, core.configuration.members.keys() - self._noticed_at.keys()):
            self.on_replaced(core, now)

    def on_replaced(self, core: Raft, now: Millis) -> None:
        """Note that the log of this timeline has replaced this directory, and lets its machine return."""
        if self._removed_at is None:
            self._removed_at = now
        self._judge(core, now)

    def _act(self, core: Raft, rival: Rival, verdict: Verdict, damage: Damage, *, awaits_add: bool = False) -> bool:
        """Carry out a verdict; return whether the actor halts."""
        report, own, other = rival.report, timeline_text(self.own), timeline_text(rival.report.timeline)
        if verdict is Verdict.ABSTAIN:
            self._supersede(report.timeline)
        elif verdict is Verdict.WITHDRAW:
            they = f"{report.name} at {','.join(report.peer_urls)}"
            reason = f"this cluster was founded empty minutes ago, and {they} has the older timeline {other}"
            if _is_unserved_restore(core):
                reason = f"a restore makes a new cluster, and {they} runs another one, with the timeline {other}"
            elif self._is_misplaced(core, report):
                reason = f"this directory is a cluster of one voter, and {they} has a member of timeline {other} here"
            remedy = f"{rival.joining}; `actd timeline keep {own}` serves this one"
            self._remember(self.memory._replace(withdrawn_for=report.timeline))
            self._actor.emit(Log("error", "serving_stopped", {"reason": reason, "remedy": remedy}))
            self._actor.halt(Halt(reason))  # the gateway serves nothing after a restart until there is a leader
        elif verdict is Verdict.LEAVE:
            unshared_after = rival.writes.after if rival.writes.may_have_some else None
            departure = Departure(report.timeline, (*report.peer_urls, *report.addresses), unshared_after, awaits_add)
            reason = f"member {core.member:x} leaves timeline {own} for {other}, which {report.name} has"
            self._actor.halt(Halt(reason, failed=True, fatal=True, damage=damage, departure=departure))
        return verdict in (Verdict.WITHDRAW, Verdict.LEAVE)

    # --- the operator -------------------------------------------------------------------------------

    def _on_choose(self, choice: recovery.ChooseTimeline, core: Raft, now: Millis) -> None:
        """Tell the other members. This one follows last, because the command repeats its request until they have."""
        rival, addresses = self.rivals.get(choice.timeline), self._addresses.addresses(core)
        for member, record in core.configuration.members.items():
            if member == core.member or (choice.members is not None and member not in choice.members):
                continue
            if rival is not None and set(record.peer_urls).isdisjoint(view_of(rival).places):
                # The other side never calls a machine that has joined since they parted.
                relayed = codec.encode(rival.report.model_copy(update={"ticket": 0}))
                for url in addresses.get(member, ()):
                    self._actor.emit(SendToUrl(url, relayed))
            self._actor.send_peer(member, peer.TimelineChosen(timeline=choice.timeline))
        if choice.here:
            self.sightings.end(choice.ended)
            self.on_chosen(core, choice.timeline, now)

    def on_chosen(self, core: Raft, timeline: TimelineId, now: Millis) -> None:
        """Follow the choice of an operator at this member, or at another one of this timeline."""
        rival, memory = self.rivals.get(timeline), self.memory
        if rival is not None:
            rival.writes.advance(core.log)
            verdict = decide(Evidence(is_chosen=True, is_foreign=rival.is_foreign))
            awaits_add = set(self._actor.identity.peer_urls).isdisjoint(view_of(rival).places)
            self._act(core, rival, verdict, Damage.REMOVED, awaits_add=awaits_add)
        elif timeline != self.own:
            self._hurry(core, now)  # so far only the leader may have told it of itself; the choice is repeated
        else:
            kept = dict.fromkeys([*memory.kept, *self.rivals, memory.withdrawn_for, memory.superseded_by])
            kept.pop(NO_TIMELINE, None)
            met = tuple([each for each in memory.met if each != BEFORE_UPGRADE.id])
            memory = memory._replace(superseded_by=NO_TIMELINE, met=met)
            self._remember(memory._replace(withdrawn_for=NO_TIMELINE, kept=tuple(kept)[-RIVALS_MAX:]))
            self._judge(core, now)

    def is_contested(self) -> bool:
        """Whether a timeline that this one has left is still heard. A node without data can belong to either."""
        return any(each.is_left for each in self.rivals.values())

    def views(self) -> tuple[recovery.RivalView, ...]:
        """Return what an operator is shown of each rival."""
        return tuple([view_of(rival) for rival in self.rivals.values()])

    def vanished(self, core: Raft) -> tuple[Sighting, ...]:
        keepers = [each for each in core.configuration.members if not self._probes.is_silent(each, core.now)]
        return self.sightings.unheard(core, keepers)

    def shown_runs(self, core: Raft) -> tuple[Run, ...]:
        """Return those of `vanished` and of `views`."""
        heard = [each for each in self.memory.sightings.seen if each.timeline in self.rivals and not each.keeper]
        return tuple([each.run for each in (*self.vanished(core), *heard)])

    def on_repair_request(self, core: Raft, request: peer.RepairRequest) -> None:
        table = core.configuration
        if names_address(table, request.member, request):
            self.sightings.on_repair_request(core, request)
        if request.has_data and len(table.members) == 1 and find_member(table, request) == NO_MEMBER:
            urls = parse_peer_urls(request.peer_urls[:1]) or ()
            self.on_unreported(core, request.member, urls, is_sure=False)
            # This directory can lie below a mount point. Then only the asker can tell of its writes later.
            for url in connect_urls(urls) if BEFORE_UPGRADE.id in self.rivals else ():
                self._actor.emit(SendToUrl(url, codec.encode(self._report(core))))
        record = table.members.get(request.member)
        is_of_0_3 = request.newest_version < V0_4 and record is not None and record.peer_urls == request.peer_urls
        if is_of_0_3 and request.old_store not in (NO_STORE, record and record.store):
            self.on_unreported(core, request.member, is_sure=False)

    @property
    def is_replaced(self) -> bool:
        """Whether another log is known to have replaced this data directory."""
        is_noticed = self._removed_at is not None or bool(self._noticed_at)
        return is_noticed or any(rival.is_removed for rival in self.rivals.values())

    def check(self, core: Raft) -> None:
        is_withdrawn = self.memory.withdrawn_for != NO_TIMELINE
        is_closed = self._actor.is_mute or is_withdrawn or self._deaf_until is not None
        assert self.accepted == (CLOSED if is_closed else self.own), "the gate is up to date"
        assert core.elections.is_barred or not (is_withdrawn or self.abstains), "a member that gives way does not vote"
        assert len(self.rivals) <= RIVALS_MAX, "strangers cannot make the state grow"
        assert self.memory.sightings == self.sightings.known, "no sighting is overwritten"
        assert self._timer.due is not None, "the next verdict is planned"

    def measure(self, core: Raft) -> None:
        status = self._actor.metrics.status
        timeline = membership.committed_configuration(core).lineage[-1]
        state = "copy" if self._actor.is_mute else "withdrawn" if self.memory.withdrawn_for else "active"
        state = "replaced" if self._served_while_removed else "superseded" if self.memory.superseded_by else state
        state = "contested" if self.memory.is_contested else state
        status.timeline = OwnTimeline(
            timeline=timeline_text(self.own), origin=Origin(timeline.origin).name.lower(), state=state
        )
        is_unlisted = state == "active" and self.is_elsewhere(core) and not self._is_at_member
        status.unlisted_url = self._actor.identity.peer_urls[0] if is_unlisted else None
        status.other_timelines = tuple(OtherTimeline.model_validate(view._asdict()) for view in self.views())
        # The command that ends them would also let a member serve that awaits a choice.
        vanished = () if self.memory.awaits_choice else self.vanished(core)
        status.vanished_timelines = tuple(
            VanishedTimeline(timeline=timeline_text(seen), peer_url=url)
            for seen, url in dict.fromkeys([(each.timeline, each.peer_url) for each in vanished])
        )


def _is_unserved_restore(core: Raft) -> bool:
    """Whether the log is as `actd restore` has left it. A restore at the start has asked, and has a generation."""
    timeline = core.configuration.lineage[-1]
    is_restored = timeline.origin == Origin.RESTORE and not core.configuration.generation
    return is_restored and core.log.last.index == timeline.first and core.configuration.voters == (core.member,)


def _is_in_place(report: peer.TimelineReport) -> bool:
    """Whether its sender is at an address in its own member table. Otherwise it can be a drill."""
    return not set(report.peer_urls).isdisjoint([*report.addresses, *report.expected])


def _is_second(core: Raft, report: peer.TimelineReport) -> bool:
    """Return `Evidence.is_second`. One old member without a quorum must not spoil a restore."""
    theirs = report.lineage[-1]
    is_sibling = theirs.origin == Origin.RESTORE and theirs.is_named and report.last.index == theirs.first
    return _is_unserved_restore(core) and _is_relative(core, report) and (report.has_leader or is_sibling)


def _is_relative(core: Raft, report: peer.TimelineReport) -> bool:
    """Whether the two have a timeline in common, under any cluster id."""
    ours = [each.id for each in core.configuration.lineage if each.is_named]
    return any(each.id in ours for each in report.lineage)


def _is_from_file(lineage: Lineage) -> bool:
    """Whether it has begun with the data of another cluster. A file of etcd or of release 0.3 does not say of which."""
    return any(each.origin in (Origin.RESTORE, Origin.TAKEOVER) for each in lineage)


def _has_leader(core: Raft) -> bool:
    """A member that is removed keeps its last leader, so that one must also be heard."""
    return core.leading is not None or (core.leader != NO_MEMBER and core.elections.has_heard_leader())
