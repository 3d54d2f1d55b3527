"""Changes of the membership: sent to any member, decided by the leader, one at a time (thesis, sections 4.1 to 4.3).

The leader checks etcd's rules in etcd's order (docs/reference/etcd-semantics.md, rules 66 to 69), because the applier
cannot refuse a change. Then it proposes the configuration, and answers when the final one is committed.

A member that is added as a voter joins as a learner, and the leader promotes it as soon as it has caught up. So a
machine that is not running yet does not endanger the quorum. For etcd's rules it counts as a voter from the start.

Invariants:
- A change is appended only when the last one and an entry of the current term are committed. The latter fixes a bug
  that was found after the thesis was published.
- A request is decided once, and only by the leader of the term in which it was sent; a repeated request gets the first
  answer.
- Every request of this member is answered or refused.
"""

from collections import deque
from dataclasses import replace
from typing import ClassVar, Final, NamedTuple

from protocol.entries import EntryKind
from protocol.errors import ErrorCode, PeerFault
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.messages.peer import ForwardMemberChange, ForwardMemberChangeReply
from protocol.timeline import Origin
from protocol.types import NO_MEMBER, NO_STORE, Index, MemberId, Millis, StoreId
from protocol.versions import V0_4, too_new, version_text
from raft.check_quorum import quorum_is_active
from raft.configuration import Configuration, MemberRecord
from raft.forwarding import Request, RequestTable
from raft.lazy_followers import choose_lazy_followers
from raft.progress import ProgressState
from raft.quorum import majority
from raft.spares import replacement
from raft.state import LeaderState, MemberState
from raft.transfer import LeadershipTransfer
from raft.upgrade import next_version

PROMOTION_LAG_ENTRIES_MAX: Final = 100
PROMOTION_LAG_BYTES_MAX: Final = 4 << 20
"""What a learner can lack when it becomes a voter. The next write can have to wait for that."""


CHANGES_WAITING_MAX: Final = 64
"""Limit of requests that wait at a leader, and of unanswered requests of one member."""
ANSWERS_REMEMBERED_MAX: Final = 256
"""Number of answers that a leader keeps for repeated requests."""
RETRY_HEARTBEATS: Final = 5
"""Heartbeat intervals until a request is sent again."""
GIVE_UP_ELECTION_TIMEOUTS: Final = 10
"""Election timeouts until a request is given up; its result is then unknown."""


def learners_to_promote(state: MemberState) -> list[MemberId]:
    """Return the learners that were added as voters (`auto_promote`) and have caught up."""
    members = sorted(state.configuration.members.items())
    return [member for member, record in members if record.auto_promote and has_caught_up(state, member)]


def has_caught_up(state: MemberState, learner: MemberId) -> bool:
    """Whether `learner` answers, lacks few enough entries to vote, and has a store that is whole and verified."""
    leading = state.leading
    if leading is None or learner not in leading.progress:
        return False
    progress = leading.progress[learner]
    if progress.is_unverified or not is_active(state, learner):
        return False
    behind = state.log.last.index - progress.matched
    is_near = progress.state is ProgressState.REPLICATE and behind <= PROMOTION_LAG_ENTRIES_MAX
    return is_near and state.log.bytes_between(progress.matched, state.commit) <= PROMOTION_LAG_BYTES_MAX


def committed_configuration(state: MemberState) -> Configuration:
    index, configuration = state.configurations.entries[-1]
    return configuration if index <= state.commit else state.configurations.at(state.commit)


def change_in_flight(state: MemberState) -> bool:
    """Whether the latest configuration entry is not committed yet."""
    return state.configurations.entries[-1][0] > state.commit


def can_change(state: MemberState) -> bool:
    """Whether this member can append a configuration entry now."""
    leading = state.leading
    return leading is not None and not change_in_flight(state) and state.commit >= leading.first_own_index


def _propose(state: MemberState, configuration: Configuration) -> None:
    assert can_change(state), "only a leader that knows the commit index changes the configuration, once at a time"
    configuration.check()
    if configuration.version >= V0_4 and state.name_timeline is not None and not configuration.lineage[-1].is_named:
        # This is the first configuration of a new cluster, which binds its leader, or the one that raises the version.
        timeline = configuration.lineage[-1]
        if state.configuration.version < V0_4:
            timeline = timeline._replace(origin=int(Origin.UPGRADE))
        configuration = replace(configuration, timelines=(*configuration.lineage[:-1], state.name_timeline(timeline)))
    entry = state.append(EntryKind.CONFIGURATION, configuration.encode())
    state.configurations.appended((entry,))
    sync_followers(state)


def sync_followers(state: MemberState) -> None:
    """Keep a `Progress` for exactly the other members of the current configuration."""
    assert state.leading is not None, "only a leader has followers"
    others = [member for member in state.configuration.all_members() if member != state.member]
    state.leading.sync_followers(others, Index(state.log.last.index + 1), state.now)
    choose_lazy_followers(state)


def propose_change(state: MemberState, change: MemberChange) -> ErrorCode:
    """Propose the configuration for a change that the rules allow."""
    configuration = state.configuration
    table = dict(configuration.members)
    voters, learners = configuration.voters, configuration.learners
    member = change.member
    if change.kind == ChangeKind.PROMOTE:
        return promote(state, [member])
    if change.kind in (ChangeKind.HOLD_VERSION, ChangeKind.RESUME_VERSION):
        _propose(state, replace(configuration, is_held=change.kind == ChangeKind.HOLD_VERSION))
        return ErrorCode.OK
    if _is_about_awaited(state, change):
        record = configuration.returning[member]
        is_allowing = change.kind == ChangeKind.ALLOW_REPAIR
        record = record._replace(is_allowed=True) if is_allowing else record._replace(peer_urls=change.peer_urls)
        _propose(state, configuration.with_awaited(member, record))
        return ErrorCode.OK
    if change.kind == ChangeKind.ADD:
        table[member] = MemberRecord("", change.peer_urls, (), NO_STORE, auto_promote=not change.is_learner)
        learners = (*learners, member)
    elif change.kind == ChangeKind.REMOVE:
        del table[member]
        voters = tuple(voter for voter in voters if voter != member)
        learners = tuple(learner for learner in learners if learner != member)
    elif change.kind == ChangeKind.UPDATE:
        table[member] = table[member]._replace(peer_urls=change.peer_urls)
    elif change.kind in (ChangeKind.MARK_SPARE, ChangeKind.UNMARK_SPARE):
        table[member] = table[member]._replace(spare=change.kind == ChangeKind.MARK_SPARE)
    elif change.kind == ChangeKind.ALLOW_REPAIR:
        table[member] = table[member]._replace(is_allowed=True)
    else:
        table[member] = table[member]._replace(name=change.name, client_urls=change.client_urls)
    if change.kind == ChangeKind.PUBLISH and table == configuration.members:
        return ErrorCode.OK
    # Also without a difference: the answer lists the members, and only a new commit proves that they are current.
    return change_members(state, voters, learners, table)


def promote(state: MemberState, members: list[MemberId]) -> ErrorCode:
    """Propose the configuration in which these learners vote."""
    configuration = state.configuration
    table = dict(configuration.members)
    for member in members:
        table[member] = table[member]._replace(auto_promote=False, spare=False)
    learners = tuple(learner for learner in configuration.learners if learner not in members)
    return change_members(state, (*configuration.voters, *members), learners, table)


def swap(state: MemberState, voter: MemberId, spare: MemberId) -> ErrorCode:
    """Propose the configuration in which these two have each other's role."""
    configuration = state.configuration
    table = dict(configuration.members)
    table[voter] = table[voter]._replace(auto_promote=False, spare=True)
    table[spare] = table[spare]._replace(spare=False)
    voters = (*[member for member in configuration.voters if member != voter], spare)
    return change_members(state, voters, tuple([member for member in table if member not in voters]), table)


def replace_member(
    state: MemberState, old: MemberId, new: MemberId, store: StoreId, *, has_lost_disk: bool = False
) -> None:
    """Propose that the learner `new`, with the data directory `store`, takes the place of `old`.

    `old` is a member or a returning one. If it was a voter, `new` becomes one when it has caught up.
    """
    configuration = state.configuration
    table = dict(configuration.members)
    record = table.pop(old) if old in table else configuration.returning[old]
    table[new] = record._replace(
        store=store,
        auto_promote=record.auto_promote or configuration.is_voter(old),
        has_lost_disk=has_lost_disk or record.has_lost_disk,
        is_held=False,
        is_allowed=False,
    )
    voters = tuple([member for member in configuration.voters if member != old])
    learners = tuple([member for member in table if member not in voters])
    code = change_members(state, voters, learners, table, lost=(old,) if old in configuration.members else ())
    assert code is ErrorCode.OK, f"the caller has checked that {old:x} can be replaced: {code.name}"


def has_quorum_without(state: MemberState, member: MemberId) -> bool:
    """Whether the active voters other than `member` are a quorum."""
    voters = state.configuration.voters
    return _connected(state, [voter for voter in voters if voter != member]) >= majority(len(voters))


def change_members(
    state: MemberState,
    voters: tuple[MemberId, ...],
    learners: tuple[MemberId, ...],
    members: dict[MemberId, MemberRecord],
    *,
    auto_leave: bool = True,
    lost: tuple[MemberId, ...] = (),
) -> ErrorCode:
    """Start the change to exactly `voters` and `learners`, with the member table `members`.

    A change of voters uses a joint configuration; with `auto_leave` the leader ends it when it is committed. A change
    of learners alone needs one step. Of the members that leave, only those in `lost` can return.

    Returns:
        OK if the entry is in the log; NOT_LEADER; MEMBER_NOT_FOUND if lists and table do not match; UNHEALTHY during
            another change, or if a new voter has not caught up.
    """
    if state.leading is None:
        return ErrorCode.NOT_LEADER
    current = state.configuration
    if not _well_formed(voters, learners, members):
        return ErrorCode.MEMBER_NOT_FOUND
    if current.joint or not can_change(state):
        return ErrorCode.UNHEALTHY
    new_voters = [member for member in voters if member not in current.voters]
    if any(not has_caught_up(state, member) for member in new_voters):
        return ErrorCode.UNHEALTHY
    ordered = tuple(sorted(voters))
    if ordered == tuple(sorted(current.voters)):
        removed = current.removed_without(members)
        changed = replace(current, voters=ordered, learners=tuple(sorted(learners)), members=members, removed=removed)
        if changed.voter_urls() != current.voter_urls() and current.version >= V0_4:
            changed = replace(changed, voter_changes=current.voter_changes + 1)  # the old machine can still run
            # A moved only voter can be a drill, and a machine without data cannot tell it from its own cluster.
            for member, record in current.awaited().items() if len(ordered) == 1 else ():
                changed = changed.with_awaited(member, record._replace(is_held=True, is_allowed=False))
    else:
        changed = current.enter_joint(ordered, tuple(sorted(learners)), members, auto_leave=auto_leave)
    _propose(state, changed.with_returning(current, lost))
    return ErrorCode.OK


def _well_formed(
    voters: tuple[MemberId, ...], learners: tuple[MemberId, ...], members: dict[MemberId, MemberRecord]
) -> bool:
    """Whether the lists are disjoint and match the table, there is a voter, and no two members share a URL."""
    all_members = [*voters, *learners]
    addresses = [url for record in members.values() for url in record.peer_urls]
    return (
        bool(voters)
        and len(set(all_members)) == len(all_members)
        and set(all_members) == set(members)
        and len(set(addresses)) == len(addresses)
    )


def leave_joint(state: MemberState) -> ErrorCode:
    """End a joint configuration that was created without `auto_leave`."""
    if state.leading is None:
        return ErrorCode.NOT_LEADER
    if not state.configuration.joint or not can_change(state):
        return ErrorCode.UNHEALTHY
    _propose(state, state.configuration.leave_joint())
    return ErrorCode.OK


def should_bind_store(state: MemberState, member: MemberId) -> bool:
    """Whether this leader should log the data directory that `member` uses."""
    record = state.configuration.members.get(member)
    return record is not None and not record.store and can_change(state)


def bind_store(state: MemberState, member: MemberId, store: StoreId) -> None:
    """Log the data directory that `member` uses; packets from other directories are refused from then on."""
    assert should_bind_store(state, member), f"the store of {member:x} cannot be bound now"
    update_member(state, member, state.configuration.members[member]._replace(store=store))


def update_member(state: MemberState, member: MemberId, record: MemberRecord) -> None:
    """Propose `record` for `member`, whose role stays. The caller has checked `can_change`."""
    _propose(state, state.configuration.with_member(member, record))


def hold_awaited(state: MemberState) -> None:
    """Let the awaited members need a person to return without data, if this member can change the configuration now."""
    changed = state.configuration
    for member, record in changed.awaited().items():
        changed = changed.with_awaited(member, record._replace(is_held=True))
    if changed != state.configuration and can_change(state):
        _propose(state, changed)


def begin_generation(state: MemberState, generation: int) -> None:
    """Log a new generation of the backup, if this member can change the configuration now."""
    if can_change(state) and generation > state.configuration.generation:
        _propose(state, replace(state.configuration, generation=generation, left_generation=0))


def refusal(state: MemberState, change: MemberChange) -> ErrorCode:
    """Return why `change` is refused, or OK."""
    if _is_too_new(state, change):
        return ErrorCode.CLUSTER_VERSION_TOO_OLD
    if _is_about_awaited(state, change):
        return ErrorCode.PEER_URL_EXISTS if _urls_taken(state.configuration, change) else ErrorCode.OK
    return _RULES[ChangeKind(change.kind)](state, change)


def _is_about_awaited(state: MemberState, change: MemberChange) -> bool:
    """Whether the change is about a member that `actd recover` has removed. No quorum depends on it."""
    kinds = (ChangeKind.REMOVE, ChangeKind.UPDATE, ChangeKind.ALLOW_REPAIR)
    return change.kind in kinds and change.member in state.configuration.awaited()


def _is_too_new(state: MemberState, change: MemberChange) -> bool:
    return ChangeKind(change.kind).name in too_new("change", state.version)


def future_voters(configuration: Configuration) -> list[MemberId]:
    """Return the voters and the learners with `auto_promote`, sorted."""
    return [member for member in sorted(configuration.members) if _votes(configuration, member)]


def _votes(configuration: Configuration, member: MemberId) -> bool:
    return member in configuration.voters or configuration.members[member].auto_promote


def _started(configuration: Configuration, members: list[MemberId]) -> int:
    """Return how many of `members` have published their name, which they do after their first start."""
    return sum(bool(configuration.members[member].name) for member in members)


def is_active(state: MemberState, member: MemberId) -> bool:
    """Whether `member` is this one, or has answered this leader within the election timeout."""
    if member == state.member:
        return True
    progress = state.leading.progress.get(member) if state.leading is not None else None
    return progress is not None and progress.replied_since(Millis(state.now - state.config.election_timeout_ms))


def _connected(state: MemberState, members: list[MemberId]) -> int:
    """Return how many of `members` are active, including this leader."""
    return sum(is_active(state, member) for member in members)


def _add(state: MemberState, change: MemberChange) -> ErrorCode:
    configuration = state.configuration
    voters = future_voters(configuration)
    if state.config.strict_reconfig_check:
        # The new member counts as a voter that is down, even a learner, because it may be promoted later.
        quorum = majority(len(voters) + 1)
        started = _started(configuration, voters)
        # Without this exception a cluster of one could not grow.
        if not change.is_learner and (started, len(voters)) != (1, 1) and started < quorum:
            return ErrorCode.NOT_ENOUGH_STARTED_MEMBERS
        if len(voters) > 1 and _connected(state, voters) < quorum:
            return ErrorCode.UNHEALTHY
    if change.member in configuration.removed:
        return ErrorCode.MEMBER_NOT_FOUND
    if change.member in configuration.members:
        return ErrorCode.MEMBER_EXISTS
    if _urls_taken(configuration, change):
        return ErrorCode.PEER_URL_EXISTS
    learners = len(configuration.members) - len(voters)
    if change.is_learner and learners >= state.config.max_learners:
        return ErrorCode.TOO_MANY_LEARNERS
    return _new_address(state, change)


def _new_address(state: MemberState, change: MemberChange) -> ErrorCode:
    """Refuse an address while another member that has run has never answered this process.

    Copies of a quorum elect a leader too. The other members' answers go to the originals, until a copy has an address
    of its own. After that nobody can tell it from a member that has moved.
    """
    bound = [member for member, record in sorted(state.configuration.members.items()) if record.store != NO_STORE]
    unheard = [member for member in bound if state.is_unheard(member) and not is_active(state, member)]
    if not unheard or change.member in unheard or not state.config.strict_reconfig_check:  # several can have moved
        return ErrorCode.OK
    reason = f"member {unheard[0]:x} has not answered since this leader's start, so this cluster can be a copy"
    state.log_event("new_address_refused", {"reason": reason, "remedy": "start, update or remove that member"})
    return ErrorCode.UNHEALTHY


def _urls_taken(configuration: Configuration, change: MemberChange) -> bool:
    """A member can take the place of an awaited one. Of two awaited ones, the first to return would end the other."""
    awaited = configuration.awaited()
    records = configuration.members | (awaited if change.member in awaited else {})
    taken = {url for member, record in records.items() if member != change.member for url in record.peer_urls}
    return bool(taken & set(change.peer_urls))


def _remove(state: MemberState, change: MemberChange) -> ErrorCode:
    configuration = state.configuration
    voters = future_voters(configuration)
    known = change.member in configuration.members
    if state.config.strict_reconfig_check and not (known and change.member not in voters):
        remaining = [voter for voter in voters if voter != change.member]
        if _started(configuration, remaining) < majority(len(remaining)):
            return ErrorCode.NOT_ENOUGH_STARTED_MEMBERS
        # After a pause of the leader all members seem inactive, also the only one that it needs for a quorum.
        if known and state.leading is not None and not quorum_is_active(state, state.leading):
            return ErrorCode.UNHEALTHY
        # Otherwise the removal of an inactive member is safe: the current quorum does not include it.
        if known and is_active(state, change.member) and _connected(state, voters) - 1 < majority(len(remaining)):
            return ErrorCode.UNHEALTHY
        voting = [voter for voter in remaining if configuration.is_voter(voter)]  # a joiner cannot commit the change
        if known and voting and _connected(state, voting) < majority(len(voting)):
            return ErrorCode.UNHEALTHY
        whole = [voter for voter in configuration.voters if not state.is_damaged(voter)]  # a joiner may have no store
        if whole == [change.member] and len(configuration.voters) > 1:
            return ErrorCode.UNHEALTHY  # it has the only whole store
    if not known:
        return ErrorCode.MEMBER_NOT_FOUND
    if not any(voter != change.member for voter in configuration.voters):
        # Also without strict checks: a cluster without voters could never add one.
        return ErrorCode.NOT_ENOUGH_STARTED_MEMBERS
    return ErrorCode.OK


def _update(state: MemberState, change: MemberChange) -> ErrorCode:
    configuration = state.configuration
    if change.member not in configuration.members:
        return ErrorCode.MEMBER_NOT_FOUND
    if _urls_taken(configuration, change):
        return ErrorCode.PEER_URL_EXISTS
    # The clone of an only voter commits too, and would draw the others to itself. But their answers go to its original.
    witnesses = configuration.witnesses_of(change.member) if state.config.strict_reconfig_check else []
    return ErrorCode.UNHEALTHY if witnesses and not _connected(state, witnesses) else _new_address(state, change)


def _promote(state: MemberState, change: MemberChange) -> ErrorCode:
    configuration = state.configuration
    record = configuration.members.get(change.member)
    if record is None:
        return ErrorCode.MEMBER_NOT_FOUND
    if configuration.is_voter(change.member):
        return ErrorCode.MEMBER_NOT_LEARNER
    if not has_caught_up(state, change.member):
        return ErrorCode.LEARNER_NOT_READY
    voters = future_voters(configuration)
    # The learner counts as started because it has caught up.
    if state.config.strict_reconfig_check and 1 + _started(configuration, voters) < majority(len(voters) + 1):
        return ErrorCode.NOT_ENOUGH_STARTED_MEMBERS
    return ErrorCode.OK


def _is_member(state: MemberState, change: MemberChange) -> ErrorCode:
    return ErrorCode.OK if change.member in state.configuration.members else ErrorCode.MEMBER_NOT_FOUND


def _mark_spare(state: MemberState, change: MemberChange) -> ErrorCode:
    if change.member not in state.configuration.members:
        return ErrorCode.MEMBER_NOT_FOUND
    return ErrorCode.MEMBER_NOT_LEARNER if _votes(state.configuration, change.member) else ErrorCode.OK


def _allow_repair(state: MemberState, change: MemberChange) -> ErrorCode:
    record = state.configuration.members.get(change.member)
    if record is None:
        return ErrorCode.MEMBER_NOT_FOUND
    return ErrorCode.OK if record.is_held else ErrorCode.REPAIR_NOT_HELD


_RULES = {
    ChangeKind.ADD: _add,
    ChangeKind.REMOVE: _remove,
    ChangeKind.UPDATE: _update,
    ChangeKind.PROMOTE: _promote,
    ChangeKind.PUBLISH: _is_member,
    ChangeKind.HOLD_VERSION: _is_member,
    ChangeKind.RESUME_VERSION: _is_member,
    ChangeKind.MARK_SPARE: _mark_spare,
    ChangeKind.UNMARK_SPARE: _is_member,
    ChangeKind.ALLOW_REPAIR: _allow_repair,
}


class MembershipChangeRequest(NamedTuple):
    """A request at the leader; `requester` is None for the leader's own."""

    requester: MemberId | None
    context: int
    change: MemberChange


class MembershipChangeQueue(RequestTable[MemberChange]):
    """Unanswered requests of this member, and at the leader the requests of all members.

    After the refusals LEADER_CHANGED and TIMEOUT, the change may still be made.
    """

    give_up_election_timeouts: ClassVar[int] = GIVE_UP_ELECTION_TIMEOUTS
    is_bound_to_term: ClassVar[bool] = True

    def __init__(self, state: MemberState, transfer: LeadershipTransfer, first_context: int) -> None:
        super().__init__(state, first_context)
        self._transfer = transfer
        self.answered: list[tuple[int, tuple[MemberView, ...]]] = []
        """Batch numbers of committed changes, with the members after the change."""
        self.waiting: deque[MembershipChangeRequest] = deque()
        self.in_flight: MembershipChangeRequest | None = None
        """The request whose configuration is proposed, but not committed yet."""
        self.decided: dict[tuple[MemberId | None, int], tuple[ErrorCode, tuple[MemberView, ...]]] = {}

    def take_answered(self) -> list[tuple[int, tuple[MemberView, ...]]]:
        answered, self.answered = self.answered, []
        return answered

    def leader_changed(self) -> None:
        super().leader_changed()
        self.waiting.clear()
        self.in_flight = None
        self.decided.clear()

    def forget_batches(self) -> None:
        super().forget_batches()
        self.answered = []

    # --- requests of this member ------------------------------------------------------------------

    def ask(self, batch_number: int, change: MemberChange) -> None:
        """Queue or forward a membership change; refuse it if there is no leader or the queue is full."""
        if self._state.leader != NO_MEMBER and _is_too_new(self._state, change):
            self.refused.append((batch_number, ErrorCode.CLUSTER_VERSION_TOO_OLD))
        elif self._admits(batch_number, is_full=len(self.pending) >= CHANGES_WAITING_MAX):
            self._submit([batch_number], change)

    def ask_without_answer(self, change: MemberChange) -> None:
        """Request a change whose result the owner reads from the configuration, unless it is still pending.

        A leader must be known.
        """
        is_pending = change in [request.body for request in self.pending.values()]
        if not is_pending and not _is_too_new(self._state, change):
            self._submit([], change)

    def _submit(self, batch_numbers: list[int], change: MemberChange) -> None:
        context = self._add(batch_numbers, change)
        if self._state.leading is not None:
            self._enqueue(MembershipChangeRequest(None, context, change))

    def _send(self, request: Request[MemberChange]) -> None:
        message = ForwardMemberChange(term=request.term, context=request.context, change=request.body)
        self._state.send(self._state.leader, message)

    def _retry_delay_ms(self, request: Request[MemberChange]) -> int:
        return RETRY_HEARTBEATS * self._state.config.heartbeat_interval_ms

    def on_forward_member_change_reply(self, _sender: MemberId, message: ForwardMemberChangeReply) -> None:
        self._answer(message.context, ErrorCode(message.code), message.members)

    def _answer(self, context: int, code: ErrorCode, members: tuple[MemberView, ...]) -> None:
        if code:
            self._refuse(context, code)
        else:
            self.answered += [(batch_number, members) for batch_number in self._end(context)]

    # --- decisions of the leader ------------------------------------------------------------------

    def on_forward_member_change(self, sender: MemberId, message: ForwardMemberChange) -> None:
        """Queue a follower's request, or repeat its answer; ignore requests that were sent in another term."""
        state = self._state
        if state.leading is None or message.term != state.term:
            return
        if message.change.kind not in list(ChangeKind):
            raise PeerFault(f"{sender:x} requests unknown membership change {message.change.kind}")
        request = MembershipChangeRequest(sender, message.context, message.change)
        decided = self.decided.get((sender, message.context))
        if decided is not None:
            self._reply(request, *decided)
        elif request != self.in_flight and request not in self.waiting:
            self._enqueue(request)

    def _enqueue(self, request: MembershipChangeRequest) -> None:
        if len(self.waiting) >= CHANGES_WAITING_MAX:
            if request.requester is None:
                self._refuse(request.context, ErrorCode.TOO_MANY_REQUESTS)
            # No reply to another member: it retries, and a copy of its request may arrive when there is room.
            return
        self.waiting.append(request)
        self.process_waiting_changes()

    def _reply(self, request: MembershipChangeRequest, code: ErrorCode, members: tuple[MemberView, ...]) -> None:
        state = self._state
        if request.requester is None:
            self._answer(request.context, code, members)
        elif request.requester != state.member:
            reply = ForwardMemberChangeReply(term=state.term, context=request.context, code=int(code), members=members)
            state.send(request.requester, reply)

    def _decide(self, request: MembershipChangeRequest, code: ErrorCode) -> None:
        members = () if code else self._state.configuration.views()
        decided = self.decided
        decided[request.requester, request.context] = (code, members)
        if len(decided) > ANSWERS_REMEMBERED_MAX:
            del decided[next(iter(decided))]
        self._reply(request, code, members)

    def process_waiting_changes(self) -> None:
        """Decide waiting requests in order, until one must wait for its commit."""
        while self.waiting and self.in_flight is None and self._can_start_change():
            request = self.waiting.popleft()
            code = refusal(self._state, request.change)
            if code is ErrorCode.OK:
                code = propose_change(self._state, request.change)
            if code is not ErrorCode.OK or self._can_start_change():
                # Refused, or a member published data that the table already has.
                self._decide(request, code)
            else:
                self.in_flight = request
                self._state.log_event(
                    "members_changing",
                    {"change": ChangeKind(request.change.kind).name, "member": f"{request.change.member:x}"},
                )

    def stays_alone(self) -> bool:
        """Whether this leader is the only member, and no other can come without a new request of its own."""
        state = self._state
        tables = committed_configuration(state), state.configuration
        has_others = any(len(each.members) > 1 or bool(each.awaited()) for each in tables)
        is_adding = any(request.change.kind == ChangeKind.ADD for request in self.waiting)
        return state.leading is not None and not has_others and not is_adding

    def is_idle(self) -> bool:
        """Whether this leader can start a change of its own."""
        return self.in_flight is None and self._can_start_change()

    def _can_start_change(self) -> bool:
        """Whether a new change can start: no other change and no leadership transfer is in progress."""
        state = self._state
        transfers = self._transfer.target != NO_MEMBER
        return can_change(state) and not state.configuration.joint and not transfers

    def continue_change(self) -> bool:
        """Continue after a commit: end a joint configuration, then answer its request and start the next one.

        A new leader also completes an unfinished change this way.

        Returns:
            Whether this leader has been removed and must step down: it leads until the change is committed (thesis,
                section 4.2.2).
        """
        state = self._state
        if not can_change(state):
            return False
        configuration = state.configuration
        if configuration.joint:
            if configuration.auto_leave:
                leave_joint(state)
            return False
        self._answer_committed_change()
        if not configuration.is_voter(state.member):
            return True
        if self.waiting:
            self.process_waiting_changes()
        return False

    def _answer_committed_change(self) -> None:
        """Answer the request whose final configuration is committed now."""
        if self.in_flight is not None:
            request, self.in_flight = self.in_flight, None
            self._decide(request, ErrorCode.OK)

    def tick(self, leading: LeaderState) -> None:
        """Process waiting requests; then promote learners that have caught up, use a spare, or raise the version."""
        state = self._state
        if self.waiting:
            self.process_waiting_changes()
        version = next_version(state, leading)
        if not self.is_idle():
            return
        learners = learners_to_promote(state)
        dead, spares = replacement(state, leading) or (NO_MEMBER, [])
        spares = [spare for spare in spares if has_caught_up(state, spare)]
        if learners:
            state.log_event("members_promoted", {"members": [f"{member:x}" for member in learners]})
            promote(state, learners)
        elif spares:
            state.log_event("spare_replaces_voter", {"spare": f"{spares[0]:x}", "voter": f"{dead:x}"})
            swap(state, dead, spares[0])
        elif version is not None:
            state.log_event("cluster_version_raised", {"version": version_text(version)})
            _propose(state, replace(state.configuration, version=version))
