"""Which membership changes the leader refuses, and with which code: etcd's rules.

Source: docs/reference/etcd-semantics.md, rules 66 to 69, which include the order of the checks. As in etcd, a member
that was added as a voter counts as one from the start, although it is a learner until it has caught up.
"""

from protocol.errors import ErrorCode
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.types import MemberId, Millis
from raft.check_quorum import quorum_is_active
from raft.member_state import MemberState
from raft.membership import learner_promotion
from raft.membership.configuration import Configuration
from raft.quorum_arithmetic import majority


def refusal(state: MemberState, change: MemberChange) -> ErrorCode:
    """Return why `change` is refused, or OK."""
    return _RULES[ChangeKind(change.kind)](state, change)


def future_voters(configuration: Configuration) -> list[MemberId]:
    """Return the voters and the learners with `auto_promote`, sorted."""
    return [member for member in sorted(configuration.members) if _votes(configuration, member)]


def _votes(configuration: Configuration, member: MemberId) -> bool:
    return member in configuration.voters or configuration.members[member].auto_promote


def _started(configuration: Configuration, members: list[MemberId]) -> int:
    """Return how many of `members` have published their name, which they do after their first start."""
    return sum(bool(configuration.members[member].name) for member in members)


def _is_active(state: MemberState, member: MemberId) -> bool:
    if member == state.member:
        return True
    progress = state.leading.progress.get(member) if state.leading is not None else None
    return progress is not None and progress.replied_since(Millis(state.now - state.config.election_timeout_ms))


def _connected(state: MemberState, members: list[MemberId]) -> int:
    """Return how many of `members` are active, including this leader."""
    return sum(_is_active(state, member) for member in members)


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
    return ErrorCode.OK


def _urls_taken(configuration: Configuration, change: MemberChange) -> bool:
    taken = {
        url for member, record in configuration.members.items() if member != change.member for url in record.peer_urls
    }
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
        if known and _is_active(state, change.member) and _connected(state, voters) - 1 < majority(len(remaining)):
            return ErrorCode.UNHEALTHY
    if not known:
        return ErrorCode.MEMBER_NOT_FOUND
    if not any(voter != change.member for voter in configuration.voters):
        # Also without strict checks: a cluster without voters could never add one.
        return ErrorCode.NOT_ENOUGH_STARTED_MEMBERS
    return ErrorCode.OK


def _update(state: MemberState, change: MemberChange) -> ErrorCode:
    if change.member not in state.configuration.members:
        return ErrorCode.MEMBER_NOT_FOUND
    return ErrorCode.PEER_URL_EXISTS if _urls_taken(state.configuration, change) else ErrorCode.OK


def _promote(state: MemberState, change: MemberChange) -> ErrorCode:
    configuration = state.configuration
    record = configuration.members.get(change.member)
    if record is None:
        return ErrorCode.MEMBER_NOT_FOUND
    if configuration.is_voter(change.member):
        return ErrorCode.MEMBER_NOT_LEARNER
    if not learner_promotion.has_caught_up(state, change.member):
        return ErrorCode.LEARNER_NOT_READY
    voters = future_voters(configuration)
    # The learner counts as started because it has caught up.
    if state.config.strict_reconfig_check and 1 + _started(configuration, voters) < majority(len(voters) + 1):
        return ErrorCode.NOT_ENOUGH_STARTED_MEMBERS
    return ErrorCode.OK


def _publish(state: MemberState, change: MemberChange) -> ErrorCode:
    return ErrorCode.OK if change.member in state.configuration.members else ErrorCode.MEMBER_NOT_FOUND


_RULES = {
    ChangeKind.ADD: _add,
    ChangeKind.REMOVE: _remove,
    ChangeKind.UPDATE: _update,
    ChangeKind.PROMOTE: _promote,
    ChangeKind.PUBLISH: _publish,
}
