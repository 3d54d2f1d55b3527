"""Membership in the raft actor: requests of the gateway, answers to joining nodes, and this member's own removal.

A node publishes its name and client URLs when there is a leader and the member table differs. `raft.membership` has the
rules for changes, `actors.raft.peers` those for peers.

Invariants: every `ChangeMembers` and `ListMembers` is answered once, unless the gateway restarts; a node stops as
removed only if its own log has the removal, or if its leader or a majority of the other known voters confirm it.
A member that restarts votes only after the other voters have had the time to tell it of its removal.
"""

from collections.abc import Callable
from typing import Final

from actors.links.peers import PEER_WARNING_INTERVAL_MS
from actors.raft.effects import ActorEffects
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import DialPeer, Halt, Log, Send
from protocol.damage import empty_directory
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import gateway_raft, membership, peer
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.messages.raft_applier import DirectoryBound
from protocol.types import NO_MEMBER, NO_STORE, ClusterId, MemberId, Millis
from protocol.versions import too_old_reason
from raft import membership as raft_membership
from raft.core import Raft
from raft.quorum import majority

JOIN_ANSWER_INTERVAL_MS: Final = 20
"""Minimum time between answers to one joining node: anyone can send such requests."""

RECONNECT_MS: Final = 3000
"""Within this time a member of another timeline connects and shows who it is, also from a far site."""
ANSWER_MS: Final = 4000
"""For so long and an election timeout after a start, a notice of removal counts as an answer."""


class MembershipRequests:
    """The state of this node's membership requests, and of its answers to joining nodes."""

    def __init__(self, actor: ActorEffects, move_alone: Callable[[Raft, MemberChange, Millis], bool]) -> None:
        """`move_alone` returns whether it has made a change in its own way."""
        self._actor, self._move_alone = actor, move_alone
        self._publish_timer = actor.timer("members", self.publish)
        """Publishes again if that had no effect."""
        self.moved: list[int] = []
        """The requests that `move_alone` has taken. They are answered when this member leads again."""
        self._has_told_binding = False
        self._join_answered_at: dict[MemberId, Millis] = {}
        self._log_refusal_at: dict[MemberId, Millis] = {}

    def add_handlers(self, handlers: Handlers[[Raft, Millis], None]) -> None:
        handlers.add(gateway_raft.ChangeMembers, self._on_change)
        handlers.add(gateway_raft.ListMembers, self._on_list)

    def on_join_request(self, request: peer.JoinRequest, core: Raft, _now: Millis) -> None:
        """Tell a node without data its member id, or why it must not start. The answer goes to that member's URL.

        Only the committed table is used: a node keeps its id even if the change that added it is rolled back.
        """
        configuration = raft_membership.committed_configuration(core)
        records = configuration.members | configuration.returning
        peer_urls = {member: record.peer_urls for member, record in records.items() if record.peer_urls}
        if request.founds is not None:
            initial = self._actor.identity.initial_members
            peer_urls |= {each.member: each.peer_urls for each in initial if each.member in configuration.removed}
        found = [member for member, urls in peer_urls.items() if set(urls) == set(request.peer_urls)]
        # A member that has lost its data can have other URLs in its flags than `member update` has given it.
        bound = [member for member, record in records.items() if record.store != NO_STORE]
        found += [member for member in bound if not set(records[member].peer_urls).isdisjoint(request.peer_urls)]
        if not found or core.now < self._join_answered_at.get(found[0], core.now):
            return
        member = found[0]
        self._join_answered_at[member] = Millis(core.now + JOIN_ANSWER_INTERVAL_MS)
        # The latest table: after a restart this member may not know that it is committed.
        record = core.configuration.members.get(member) or records.get(member)
        lost_store = NO_STORE
        if core.log.last.index > 0 and core.configuration.version > request.newest_version:
            refusal = too_old_reason(core.configuration.version, request.newest_version)
        elif record is not None and record.store != NO_STORE:
            refusal, lost_store = empty_directory(member), record.store
        else:
            refusal = self._refusal(core, member, request.founds)
        if not refusal and request.founds is not None and self._has_joined() and not _is_bound(core):
            return  # the cluster has started, and this log does not tell yet whether the node has run before
        if refusal and core.now >= self._log_refusal_at.get(member, core.now):
            self._log_refusal_at[member] = Millis(core.now + PEER_WARNING_INTERVAL_MS)
            self._actor.emit(Log("warning", "peer_refused", {"peer": f"{member:x}", "reason": refusal}))
        described = peer.ClusterDescription(members=configuration.views(), refusal=refusal, store=lost_store)
        self._actor.emit(DialPeer(member))
        self._actor.send_peer(member, described, peer.JOINER)

    def tell_binding(self, core: Raft) -> None:
        """Tell the applier once from where on the log is later than any data that a repair has moved aside."""
        own = raft_membership.committed_configuration(core).members.get(core.member)
        if not self._has_told_binding and own and own.store == self._actor.identity.store and self._has_joined():
            self._has_told_binding = True
            self._actor.emit(Send("applier", DirectoryBound(commit=core.commit)))

    def _has_joined(self) -> bool:
        """Whether this member got its id from a running cluster: it was added, or repaired."""
        identity = self._actor.identity
        return any(each.is_learner for each in identity.initial_members if each.member == identity.member)

    def _refusal(self, core: Raft, member: MemberId, founds: ClusterId | None) -> str:
        """Return why a node without data must not start as `member`, which has never run; "" if it can."""
        members = core.configuration.members
        if founds is None or core.log.last.index == 0:
            return ""
        if member not in members or founds != self._actor.identity.cluster:
            return (
                f"cluster {self._actor.identity.cluster:x} has started, and this node without data would found "
                "another one. Start it with the initial cluster state `existing`, after `actdctl member add` if "
                "`actdctl member list` does not show it"
            )
        if core.log.mark.index > 0 and {record.store for record in members.values()} == {NO_STORE}:
            return (
                f"member {core.member:x} was restored from a backup or taken over from etcd, and this node has no "
                "data. Give every member its directory from the same source"
            )
        return ""

    # --- requests of the gateway --------------------------------------------------------------------

    def _on_change(self, message: gateway_raft.ChangeMembers, core: Raft, now: Millis) -> None:
        if self._move_alone(core, message.change, now):
            self.moved.append(message.batch_number)
        else:
            core.request_membership_change(message.batch_number, message.change, now)

    def _on_list(self, message: gateway_raft.ListMembers, core: Raft, _now: Millis) -> None:
        self.answer(message.batch_number, ErrorCode.OK, raft_membership.committed_configuration(core).views())

    def answer(self, batch_number: int, code: int, members: tuple[membership.MemberView, ...]) -> None:
        answered = gateway_raft.MembersAnswered(batch_number=batch_number, code=code, members=members)
        self._actor.emit(Send("gateway", answered))

    def send_answers(self, core: Raft) -> None:
        while self.moved and raft_membership.can_change(core):
            self.answer(self.moved.pop(), ErrorCode.OK, core.configuration.views())
        for batch_number, code in core.changes.take_refused():
            self.answer(batch_number, code, ())
        for batch_number, members in core.changes.take_answered():
            self.answer(batch_number, ErrorCode.OK, members)

    def publish(self, core: Raft, now: Millis) -> None:
        """Request a change of the member table if this node's name or client URLs differ from it."""
        identity = self._actor.identity
        record = core.configuration.members.get(core.member)
        wanted = (identity.name, identity.client_urls)
        if record is None or not identity.client_urls or core.leader == NO_MEMBER:
            return
        if (record.name, record.client_urls) == wanted or record.store == NO_STORE:  # the leader would drop it
            return
        self._publish_timer.set(Millis(now + core.config.election_timeout_ms))
        change = MemberChange(ChangeKind.PUBLISH, core.member, name=identity.name, client_urls=identity.client_urls)
        core.changes.ask_without_answer(change)


class OwnRemoval:
    """What this member knows about its removal."""

    def __init__(
        self, actor: ActorEffects, on_replaced: Callable[[Raft, Millis], None], is_connected: Callable[[MemberId], bool]
    ) -> None:
        """`on_replaced` takes over if the member may return under a new id."""
        self._actor = actor
        self._on_replaced, self._is_connected = on_replaced, is_connected
        self._ask_timer = actor.timer("removal", self._ask_voters)
        self._stop_timer = actor.timer("removal", self._stop)
        self._notice_timer = actor.timer("removal", self._ask_about_notice)
        self._answers_until = Millis(0)
        self._asked_in: tuple[int, Millis | None] | None = None
        """The term and the last word of a leader at its question, which stays open while these do."""
        self._last_leader = NO_MEMBER
        self._had_entries = False
        """Of the leader at the time of the notice. So that one has got this member's answers, and is no copy."""
        self._removal_reason: str | None = None
        """How this node knows that it was removed."""
        self._removal_confirmed: set[MemberId] = set()
        """Members that confirm the removal of this one."""
        self._abstains_until = Millis(0)
        self._unheard: set[MemberId] = set()

    def on_start(self, core: Raft, now: Millis) -> None:
        self.abstain(core, now, core.config.election_timeout_ms)
        self._answers_until = Millis(now + core.config.election_timeout_ms + ANSWER_MS)

    def abstain(self, core: Raft, now: Millis, wait_ms: int) -> None:
        """Abstain until a leader or all other members have spoken, or for `wait_ms`; longer if a silent one runs.

        Members that `actd recover` has removed can be a quorum of their old configuration. They must not elect a leader
        before a survivor has told them. And the leader can tell a member that runs on an older copy of its directory.
        """
        self._unheard = others_with_data(core)
        core.elections.abstains = bool(self._unheard) and core.log.last.index > 0 and _is_bound(core)
        self._abstains_until = Millis(now + wait_ms)
        self._ask_timer.set(now if core.elections.abstains else None)

    def on_heard(self, core: Raft, sender: MemberId, message: Message) -> None:
        """Note a raft message, or a learner's ping: nobody sends one to a member whose removal it knows."""
        self._unheard.discard(sender)
        if not self._unheard or (isinstance(message, peer.Heartbeat) and message.term >= core.term):
            core.elections.abstains = False
            self._ask_timer.set(None)

    def on_confirmed(self, core: Raft, sender: MemberId, now: Millis) -> None:
        """Note that `sender` refuses this member as removed; stop if that is enough, otherwise ask the others.

        Copies of the members send that notice too, but do not get this member's questions. So it asks when all
        notices of that moment have come, and stops only at an answer, or if its own leader has fallen silent.
        """
        new = sender not in self._removal_confirmed
        self._removal_confirmed.add(sender)
        has_asked = now < self._answers_until or self._asked_in == (core.term, core.elections.last_leader_message_at)
        if _is_led(core) or not has_asked:
            if self._notice_timer.due is None:
                self._last_leader = core.leader or self._last_leader
                self._had_entries = _is_led(core) and core.log.last.term == core.term
                self._notice_timer.set(Millis(now + core.config.election_timeout_ms))
            return
        others = [voter for voter in core.configuration.all_voters() if voter != core.member]
        confirmed = len(self._removal_confirmed.intersection(others))
        if self._has_leader_confirmed(core):
            self.stop_after_removal(core, now, "its leader confirms it")
        elif confirmed >= majority(len(others)):
            self.stop_after_removal(core, now, f"{confirmed} of {len(others)} other voters confirm it")
        elif new:
            core.elections.ask_whether_removed()

    def _has_leader_confirmed(self, core: Raft) -> bool:
        record = core.configuration.members.get(self._last_leader)
        return self._last_leader in self._removal_confirmed and record is not None and record.store != NO_STORE

    def _ask_about_notice(self, core: Raft, now: Millis) -> None:
        if _is_led(core):
            self._removal_confirmed.clear()
        elif self._had_entries and self._has_leader_confirmed(core):
            self.stop_after_removal(core, now, "its leader confirms it")
        self._asked_in = core.term, core.elections.last_leader_message_at
        core.elections.ask_whether_removed()

    def stop_after_removal(self, core: Raft, now: Millis, reason: str) -> None:
        """Stop this member; `reason` tells the operator how the removal is known.

        It waits an election timeout if a client may wait here for the response to the removal.
        """
        if core.member in core.configuration.returning:
            self._on_replaced(core, now)
        elif self._removal_reason is None:
            self._actor.log("removed_from_cluster", {"member": f"{core.member:x}", "reason": reason})
            changes = core.changes
            has_requests = changes.pending or changes.answered or changes.refused
            is_awaited = has_requests or core.member in core.configuration.removed
            self._stop_timer.set(Millis(now + core.config.election_timeout_ms) if is_awaited else now)
            self._removal_reason = reason

    def check(self, core: Raft) -> None:
        assert core.elections.abstains == (self._ask_timer.due is not None), "an abstention has an end"
        assert (self._removal_reason is None) == (self._stop_timer.due is None), "only a removed member is to stop"

    def _ask_voters(self, core: Raft, now: Millis) -> None:
        may_answer = any(self._is_connected(member) for member in self._unheard)
        core.elections.abstains = now < self._abstains_until + (RECONNECT_MS if may_answer else 0)
        if core.elections.abstains:
            self._ask_timer.set(Millis(now + core.config.heartbeat_interval_ms))
        core.elections.ask_whether_removed()

    def _stop(self, core: Raft, _now: Millis) -> None:
        reason = (
            f"member {core.member:x} was removed from the cluster: {self._removal_reason}. To bring this machine back, "
            "add it as a new member (`actdctl member add`) and start it with a new data directory"
        )
        self._actor.halt(Halt(reason, fatal=True))


def others_with_data(core: Raft) -> set[MemberId]:
    """Return the members on which `actd recover` can go on without this one: a learner can survive too."""
    with_data = [member for member, record in core.configuration.members.items() if record.store != NO_STORE]
    return {*core.configuration.all_voters(), *with_data} - {core.member}


def _is_led(core: Raft) -> bool:
    return core.leading is not None or core.elections.has_heard_leader()


def _is_bound(core: Raft) -> bool:
    own = core.configuration.members.get(core.member)
    return own is not None and own.store != NO_STORE
