"""Changes of the configuration by the leader, one at a time.

Source: thesis, sections 4.1 to 4.3. Invariants: a change is appended only when the last one and an entry of the current
term are committed; the latter fixes a bug that was found after the thesis was published. Changes are checked here
because the applier cannot refuse them. A learner is promoted only when it has caught up.
"""

from protocol.errors import ErrorCode
from protocol.log_entries.entry_and_hard_state import EntryKind
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.types import NO_STORE, Index, MemberId, StoreId
from raft.lazy_followers import choose_lazy_followers
from raft.member_state import MemberState
from raft.membership import learner_promotion
from raft.membership.configuration import Configuration, MemberRecord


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
    if change.kind == ChangeKind.ADD:
        table[member] = MemberRecord("", change.peer_urls, (), NO_STORE, auto_promote=not change.is_learner)
        learners = (*learners, member)
    elif change.kind == ChangeKind.REMOVE:
        del table[member]
        voters = tuple(voter for voter in voters if voter != member)
        learners = tuple(learner for learner in learners if learner != member)
    elif change.kind == ChangeKind.UPDATE:
        table[member] = table[member]._replace(peer_urls=change.peer_urls)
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
        table[member] = table[member]._replace(auto_promote=False)
    learners = tuple(learner for learner in configuration.learners if learner not in members)
    return change_members(state, (*configuration.voters, *members), learners, table)


def change_members(
    state: MemberState,
    voters: tuple[MemberId, ...],
    learners: tuple[MemberId, ...],
    members: dict[MemberId, MemberRecord],
    *,
    auto_leave: bool = True,
) -> ErrorCode:
    """Start the change to exactly `voters` and `learners`, with the member table `members`.

    A change of voters uses a joint configuration; with `auto_leave` the leader ends it when it is committed. A change
    of learners alone needs one step.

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
    if any(not learner_promotion.has_caught_up(state, member) for member in new_voters):
        return ErrorCode.UNHEALTHY
    ordered = tuple(sorted(voters))
    if ordered == tuple(sorted(current.voters)):
        removed = current.removed_without(members)
        _propose(state, Configuration(ordered, learners=tuple(sorted(learners)), members=members, removed=removed))
    else:
        _propose(state, current.enter_joint(ordered, tuple(sorted(learners)), members, auto_leave=auto_leave))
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
    record = state.configuration.members[member]
    _propose(state, state.configuration.with_member(member, record._replace(store=store)))
