"""The raft actor's part in `actd recover`: it asks the other members, and does what the operator has confirmed.

The command repeats its requests until it sees their effect. `raft.recovery` makes the plan.

Invariant: until the operator has confirmed a plan, no member uses another address for raft.
"""

from dataclasses import replace
from functools import partial

from actors.raft.backup import BackupFeed
from actors.raft.effects import ActorEffects
from actors.raft.peers import ANNOUNCED_URLS_MAX, PeerAddresses
from actors.raft.repairs import Repairs
from actors.raft.store_repair import StoreRepair
from actors.raft.timelines import Timelines
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Log, Send, SendOperator, SendToUrl
from protocol import codec
from protocol.errors import ErrorCode
from protocol.messages import peer, recovery
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.raft_applier import ScrubStore, StoreScrubbed
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis
from protocol.urls import connect_urls, parse_peer_urls
from protocol.versions import V0_4
from raft.configuration import Configuration
from raft.core import Raft
from raft.follower import CLAIM_ELECTION_TIMEOUTS
from raft.membership import committed_configuration, is_active, refusal
from raft.recovery import Moves, displaced, moved_urls, named_urls, uncounted

RecoveryMessage = peer.RequestLogState | peer.LogState | peer.ContinueAlone


class Recovery:
    """Handles the requests of the command at its own node, and at the members that it asks."""

    def __init__(
        self,
        actor: ActorEffects,
        addresses: PeerAddresses,
        timelines: Timelines,
        repairs: Repairs,
        store: StoreRepair,
        backup: BackupFeed,
    ) -> None:
        self._actor = actor
        self._addresses = addresses
        self._timelines = timelines
        self._repairs, repairs.doubt_about_store = repairs, self.doubt_about_store
        self._store = store
        self._backup = backup
        self._plan: Moves = {}
        repairs.planned_urls = lambda member: self._plan.get(member, ())
        self._is_uncounted = self._is_restart = self._has_scrub_failed = False
        self._is_scrubbed: dict[int, bool] = {}
        """By the number of each `ContinueAlone`, because the command can run on several members at once."""
        self._later: tuple[tuple[str, ...], Millis] = (), Millis(0)
        """The URLs of a member that this log lacks and that has a later one, and until when it counts as running."""

    def add_handlers(self, handlers: Handlers[[Raft, Millis], None]) -> None:
        handlers.add(recovery.SurveyMembers, self._on_survey)
        handlers.add(recovery.UseAddresses, self._on_use_addresses)
        handlers.add(recovery.RecoverCluster, self._on_recover)
        handlers.add(recovery.MoveMember, self._on_move)
        handlers.add(StoreScrubbed, self._on_scrubbed)

    def _on_survey(self, survey: recovery.SurveyMembers, core: Raft, now: Millis) -> None:
        timelines, members = self._timelines, core.configuration.members
        circumstances = recovery.Circumstances(
            is_copy=timelines.memory.is_copy,
            is_elsewhere=timelines.is_elsewhere(core),
            is_replaced=timelines.is_replaced,
            is_withdrawn=timelines.memory.awaits_choice,
            is_contested=timelines.memory.is_contested,
            has_plan=self._addresses.has_plan(core),
            listening=tuple([member for member in members if self._actor.is_connected(member)]),
            repairs=self._repairs.causes(),
            lineage=committed_configuration(core).lineage,
            rivals=timelines.views(),
            vanished=timelines.vanished(core),
            runs=timelines.shown_runs(core),
            later_urls=self._later[0] if now < self._later[1] else (),
        )
        self._actor.emit(SendOperator(circumstances))
        identity = self._actor.identity
        own = named_urls(timelines.echo.candidates(), survey.peer_urls.get(identity.name, ())) or identity.peer_urls
        request = peer.RequestLogState(number=survey.number, peer_urls=((core.member, own),))
        self.on_message(core, core.member, request, now)
        addresses = self._addresses.addresses(core)
        for member, record in members.items():
            if member != core.member:
                self._send_to_urls(
                    member, (*addresses.get(member, ()), *survey.peer_urls.get(record.name, ())), request
                )

    def on_announced(self, core: Raft, sender: MemberId, message: peer.ConfirmMembership) -> None:
        """Note a member that no survey reaches, because it has first started after the end of this log."""
        record = core.configuration.members.get(sender)
        is_unknown = (record is None or record.store == NO_STORE) and message.store == self._actor.identity.store
        if is_unknown and isinstance(message, peer.Announcement) and message.last > core.log.last:
            until = core.now + CLAIM_ELECTION_TIMEOUTS * core.config.election_timeout_ms
            self._later = parse_peer_urls(message.peer_urls[:1]) or (), Millis(until)

    def on_start(self, core: Raft, now: Millis) -> None:
        """Give the copy of an only member a timeline of its own, since its original may run. Nobody could tell it."""
        is_alone = core.configuration.all_members() == (core.member,) and core.version >= V0_4
        if is_alone and self._timelines.memory.is_copy and self._timelines.is_elsewhere(core) and core.log.last.index:
            self._continue_alone(core, core.member, now)

    def move_alone(self, core: Raft, change: MemberChange, now: Millis) -> bool:
        """Begin a timeline if `change` gives an only voter the address at which no learner hears it; return whether so.

        It can be a clone or an old image, which its learners cannot tell. So a person lets them follow.
        With a damaged store it begins none, because theirs would be given up.
        """
        own, timelines = self._actor.identity.peer_urls, self._timelines
        is_move = (change.kind, change.member, set(change.peer_urls)) == (ChangeKind.UPDATE, core.member, set(own))
        is_move = is_move and core.version >= V0_4 and core.leading is not None and timelines.is_elsewhere(core)
        is_move = is_move and not any(
            is_active(core, each) for each in core.configuration.members if each != core.member
        )
        if not is_move or self._store.damage is not None or refusal(core, change) is not ErrorCode.UNHEALTHY:
            return False
        self._continue_alone(core, core.member, now)
        return True

    def may_elect(self, core: Raft) -> bool:
        """Whether this member gives and takes votes: not if it has moved, and the plan counts it for no quorum.

        With that plan's addresses it could make a quorum on the old timeline, before the survivor has left that.
        """
        is_barred = self._is_uncounted or self._is_restart
        return not (is_barred and self._addresses.has_plan(core) and self._timelines.is_elsewhere(core))

    def _on_use_addresses(self, message: recovery.UseAddresses, core: Raft, now: Millis) -> None:
        self._timelines.speak(core)
        request = peer.RequestLogState(
            number=peer.RESTART_NUMBER if message.is_restart else 0, peer_urls=message.peer_urls
        )
        self.on_message(core, core.member, request, now)
        for member, urls in message.peer_urls:
            if member != core.member:
                self._send_to_urls(member, urls, request)

    def _send_to_urls(self, to: MemberId, peer_urls: tuple[str, ...], message: RecoveryMessage) -> None:
        for url in dict.fromkeys(connect_urls(peer_urls[:ANNOUNCED_URLS_MAX])):
            self._actor.emit(SendToUrl(url, codec.encode(message), to))

    def _on_recover(self, request: recovery.RecoverCluster, core: Raft, now: Millis) -> None:
        self._send(core, request.survivor, peer.ContinueAlone(number=request.number, last=request.last), now)

    def _on_move(self, move: recovery.MoveMember, core: Raft, _now: Millis) -> None:
        if core.leader != NO_MEMBER:
            core.changes.ask_without_answer(MemberChange(ChangeKind.UPDATE, move.member, move.peer_urls))

    def _send(self, core: Raft, to: MemberId, message: RecoveryMessage, now: Millis) -> None:
        if to == core.member:
            self.on_message(core, to, message, now)
        else:
            self._actor.send_peer(to, message)

    def on_message(self, core: Raft, sender: MemberId, message: RecoveryMessage, now: Millis) -> None:
        """Handle a message of this member, or of one that sends from the data directory that it is bound to."""
        if isinstance(message, peer.LogState):
            self._actor.emit(SendOperator(message))
            return
        is_damaged = self._is_damaged() and core.version >= V0_4
        if core.lacks_store and not is_damaged:
            return  # it cannot say that its log alone is no state to continue with
        members = core.configuration.members
        if isinstance(message, peer.RequestLogState):
            is_restart = message.number == peer.RESTART_NUMBER
            if is_restart or not message.number:  # of a confirmed plan
                self._timelines.echo.on_planned(dict(message.peer_urls).get(core.member, ()))
                self._plan = self._plan if len(message.peer_urls) > 1 else {}  # or an earlier plan would move members
            if len(message.peer_urls) > 1:
                self._timelines.speak(core)
                plan = {each: parse_peer_urls(urls[:ANNOUNCED_URLS_MAX]) or () for each, urls in message.peer_urls}
                if plan != self._plan or not self._addresses.has_plan(core):  # once, because a move changes the table
                    self._plan, self._is_uncounted = plan, core.member in uncounted(core.configuration, plan)
                self._is_restart = is_restart
                self._addresses.on_planned(core, message.peer_urls)
        elif self._may_continue(core, message):
            self._continue_alone(core, sender, now)
        state = (partial(peer.DamagedLogState, has_store=not core.lacks_store) if is_damaged else peer.LogState)(
            number=message.number,
            member=core.member,
            name=self._actor.identity.name,
            peer_urls=self._timelines.echo.candidates(),
            leader=core.leader,
            last=core.log.last,
            commit=core.commit,
            configuration=core.configuration.encode(),
        )
        if sender == core.member or not isinstance(message, peer.RequestLogState) or sender not in members:
            self._send(core, sender, state, now)
            return
        # If a node runs at the member's address, that one gets the answer: the sender may be a copy of it.
        claimed = moved_urls(members[sender], parse_peer_urls(dict(message.peer_urls).get(sender, ())) or ())
        known = self._addresses.addresses(core).get(sender, ())
        self._send_to_urls(sender, known if self._actor.is_connected(sender) else (*known, *claimed), state)

    def _may_continue(self, core: Raft, request: peer.ContinueAlone) -> bool:
        """Whether the plan still fits. If others give up their stores for this one, it is read first.

        After damage it waits for a new plan, which knows of that. Version 0.3 could not tell the command.
        """
        if core.leader != NO_MEMBER or core.log.last != request.last or core.member not in core.configuration.members:
            return False
        if core.lacks_store:
            return False
        if request.number in self._is_scrubbed:
            return self._is_scrubbed[request.number]
        if len(self._addresses.planned) < 2 or core.version < V0_4 or self._is_damaged():
            return True
        self._scrub(request.number)
        return False

    def doubt_about_store(self, core: Raft) -> str:
        """Return what a member waits for before it gives up its store for this one; "" if a scrub has found it whole.

        Without other members the recovery has had no scrub, so this asks for one.
        """
        if self._has_scrub_failed:
            return "a person: the scrub of the only voter's store has failed (see its log); a restart repeats that"
        if core.version < V0_4 or any(self._is_scrubbed.values()):
            return ""
        self._scrub(0)
        return "a scrub of the only voter's store"

    def _scrub(self, number: int) -> None:
        self._is_scrubbed[number] = False
        self._actor.emit(Send("applier", ScrubStore()))

    def _on_scrubbed(self, message: StoreScrubbed, _core: Raft, _now: Millis) -> None:
        self._has_scrub_failed = message.has_failed
        self._is_scrubbed = dict.fromkeys(self._is_scrubbed, not message.has_failed)

    def _is_damaged(self) -> bool:
        return self._store.damage is not None or self._has_scrub_failed

    def _as_planned(self, old: Configuration) -> Configuration:
        """Return `old` with the plan's addresses for the members that a repair would not find by the table's.

        Those are the ones whose address another member has, and at version 0.3 all: there a ticket can arrive over the
        link for the notice of removal. The others keep theirs, so that an original there hears of the new timeline.
        """
        members, plan = dict(old.members), self._addresses.planned
        nowhere = displaced(members, plan)  # a silent one stays awaited, and can tell its address later
        for member in old.members if old.version < V0_4 else nowhere:
            urls = plan.get(member) or nowhere.get(member, ())
            members[member] = members[member]._replace(peer_urls=moved_urls(members[member], urls))
        return replace(old, members=members)

    def _continue_alone(self, core: Raft, asker: MemberId, now: Millis) -> None:
        old = core.configuration
        record = old.members[core.member]
        alone = old.alone(core.member, record._replace(peer_urls=moved_urls(record, self._actor.identity.peer_urls)))
        others = [member for member in old.all_members() if member != core.member]
        fields = {"asked_by": f"{asker:x}", "last": core.log.last.index, "removed": [f"{each:x}" for each in others]}
        self._actor.emit(Log("warning", "continuing_alone", fields))
        # A change that is half done counts: whom an operator was removing stays out, and a spare has swapped roles.
        final = old.leave_joint() if old.joint else old
        alone = alone.with_returning(self._as_planned(final), [each for each in others if each in final.members])
        # At another address this can be a drill, and a machine without data cannot tell it from its own cluster.
        is_held = self._timelines.is_elsewhere(core) and old.version >= V0_4
        for member, awaited in alone.awaited().items():
            alone = alone.with_awaited(member, awaited._replace(is_held=is_held, is_allowed=False))
        self._timelines.speak(core)
        core.continue_alone(self._timelines.branch(core, alone, self._backup.highest_ms(core.log)), now)
