"""The functions for majorities equal definitions without sorting."""

from collections.abc import Mapping

from hypothesis import given
from hypothesis import strategies as st

from protocol.types import Index, MemberId
from raft.quorum import VoteResult, committed_index, majority, vote_result

MEMBERS = st.integers(1, 7).map(MemberId)
VOTERS = st.lists(MEMBERS, min_size=1, max_size=7, unique=True)
OUTGOING = st.lists(MEMBERS, max_size=7, unique=True)
DURABLE = st.dictionaries(MEMBERS, st.integers(0, 9).map(Index))
VOTES = st.dictionaries(MEMBERS, st.booleans())


def agreed(voters: list[MemberId], durable: Mapping[MemberId, Index], index: int) -> bool:
    """Return whether more than half of the voters have `index`."""
    return 2 * sum(durable.get(voter, 0) >= index for voter in voters) > len(voters)


@given(VOTERS, OUTGOING, DURABLE)
def test_committed_index_is_the_highest_with_both_majorities(
    voters: list[MemberId], outgoing: list[MemberId], durable: dict[MemberId, Index]
) -> None:
    index = committed_index(voters, outgoing, durable)
    assert agreed(voters, durable, index)
    assert not outgoing or agreed(outgoing, durable, index)
    beyond = index + 1
    assert not (agreed(voters, durable, beyond) and (not outgoing or agreed(outgoing, durable, beyond)))


@given(VOTERS, OUTGOING, DURABLE, MEMBERS)
def test_committed_index_does_not_decrease_when_a_voter_advances(
    voters: list[MemberId], outgoing: list[MemberId], durable: dict[MemberId, Index], member: MemberId
) -> None:
    before = committed_index(voters, outgoing, durable)
    durable[member] = Index(durable.get(member, Index(0)) + 3)
    assert committed_index(voters, outgoing, durable) >= before


@given(VOTERS, OUTGOING, VOTES)
def test_vote_result_follows_from_both_majorities(
    voters: list[MemberId], outgoing: list[MemberId], votes: dict[MemberId, bool]
) -> None:
    """Won: more than half of each configuration agree. Lost: this is no longer possible. Otherwise the vote is open."""
    halves = [half for half in (voters, outgoing) if half]
    won = all(2 * sum(votes.get(voter) is True for voter in half) > len(half) for half in halves)
    lost = any(2 * sum(votes.get(voter) is not False for voter in half) <= len(half) for half in halves)
    expected = VoteResult.WON if won else VoteResult.LOST if lost else VoteResult.PENDING
    assert vote_result(voters, outgoing, votes) is expected


@given(VOTERS, VOTES)
def test_joint_configuration_of_equal_halves_equals_a_simple_one(
    voters: list[MemberId], votes: dict[MemberId, bool]
) -> None:
    assert vote_result(voters, voters, votes) is vote_result(voters, (), votes)


@given(VOTERS, st.data())
def test_two_majorities_have_a_common_voter(voters: list[MemberId], data: st.DataObject) -> None:
    """Raft's safety depends on this."""
    size = majority(len(voters))
    one = data.draw(st.permutations(voters))[:size]
    other = data.draw(st.permutations(voters))[:size]
    assert set(one) & set(other)
    assert vote_result(voters, (), dict.fromkeys(one, True)) is VoteResult.WON


@given(VOTERS, OUTGOING)
def test_without_votes_there_is_no_decision(voters: list[MemberId], outgoing: list[MemberId]) -> None:
    assert committed_index(voters, outgoing, {}) == 0
    assert vote_result(voters, outgoing, {}) is VoteResult.PENDING
