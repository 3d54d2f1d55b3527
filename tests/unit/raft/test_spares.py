"""When a spare takes the place of a voter, and when it does not."""

import pytest
from test_member_changes import N4, N5, Members, add, promote

from protocol.errors import ErrorCode
from protocol.messages.membership import ChangeKind, MemberChange
from protocol.types import MemberId, Millis

AFTER_MS = 10_000


def mark(number: int) -> MemberChange:
    return MemberChange(ChangeKind.MARK_SPARE, MemberId(number))


@pytest.fixture
def members() -> Members:
    """Return three voters, led by member 1, and the spare 4."""
    members = Members(spare_after_ms=AFTER_MS, strict_reconfig_check=False)
    assert members.ask(add(4, learner=True)) is ErrorCode.OK
    members.cluster.add_member(4)
    assert members.ask(mark(4), at=2) is ErrorCode.OK
    return members


def spares(members: Members, at: int = 1) -> list[MemberId]:
    return [member for member, record in members.configuration(at).members.items() if record.spare]


def test_dead_voter_and_spare_swap_roles_after_the_set_time(members: Members) -> None:
    members.cluster.crash(3)
    members.cluster.advance(AFTER_MS - 200)
    assert members.configuration().voters == (1, 2, 3)
    members.cluster.advance(500)
    members.cluster.restart(3)
    members.cluster.advance(3000)
    for at in (1, 3):
        assert (members.configuration(at).voters, spares(members, at)) == ((1, 2, 4), [3])


def test_new_leader_counts_from_its_election(members: Members) -> None:
    members.cluster.crash(3)
    members.cluster.advance(AFTER_MS - 2000)
    assert members.cluster.core(1).transfer.start(MemberId(2))
    members.cluster.advance(AFTER_MS - 200)
    assert (members.cluster.leader.member, members.configuration(2).voters) == (2, (1, 2, 3))


def test_pause_of_the_leader_is_not_silence(members: Members) -> None:
    cluster = members.cluster
    cluster.isolate(3)
    cluster.now = Millis(cluster.now + 2 * AFTER_MS)
    for number in (1, 2, 4):
        cluster.core(number).process_was_paused(cluster.now)
    cluster.advance(500)
    assert (cluster.leader.member, cluster.leader.core.term, members.configuration().voters) == (1, 1, (1, 2, 3))


@pytest.mark.parametrize("case", ["dead", "unmarked"])
def test_voter_stays_without_a_usable_spare(members: Members, case: str) -> None:
    if case == "dead":
        members.cluster.crash(4)
    else:
        assert members.ask(MemberChange(ChangeKind.UNMARK_SPARE, N4)) is ErrorCode.OK
    members.cluster.crash(3)
    members.cluster.advance(3 * AFTER_MS)
    assert members.configuration().voters == (1, 2, 3)


def test_spare_waits_while_a_future_voter_catches_up(members: Members) -> None:
    """A member under repair is such a learner. If it stays dead, it keeps the spare from nothing."""
    members.cluster.crash(3)
    members.cluster.advance(AFTER_MS // 2)
    assert members.ask(add(5)) is ErrorCode.OK
    members.cluster.advance(AFTER_MS - 1000)
    assert (members.configuration().voters, members.configuration().learners) == ((1, 2, 3), (N4, N5))
    members.cluster.advance(1500)
    assert members.configuration().voters == (1, 2, 4)


def test_only_a_learner_is_a_spare(members: Members) -> None:
    assert members.ask(mark(2)) is ErrorCode.MEMBER_NOT_LEARNER
    assert members.ask(mark(9)) is ErrorCode.MEMBER_NOT_FOUND
    assert members.ask(promote(4)) is ErrorCode.OK
    assert spares(members) == []
