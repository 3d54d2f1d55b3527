"""Majorities of voters as pure functions. In a joint configuration both halves must agree (thesis, section 4.3)."""

from collections.abc import Collection
from enum import Enum

from protocol.types import Index, MemberId


class VoteResult(Enum):
    """The state of an election."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(count: int) -> int:
    """Return the smallest number that is more than half of `count`."""
    return count // 2 + 1


def _committed(voters: Collection[MemberId], durable: dict[MemberId, Index]) -> Index:
    ranked = [durable.get(voter, Index(0)) for voter in voters]
    ranked.sort()
    return ranked[-majority(len(ranked))]


def committed_index(
    voters: Collection[MemberId], outgoing: Collection[MemberId], durable: dict[MemberId, Index]
) -> Index:
    """Return the largest index that a majority of each half has on disk; a voter missing in `durable` counts as 0."""
    assert voters, "an empty configuration commits nothing"
    incoming = _committed(voters, durable)
    return min(incoming, _committed(outgoing, durable)) if outgoing else incoming


def _half(voters: Collection[MemberId], votes: dict[MemberId, bool]) -> VoteResult:
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    if granted >= majority(len(voters)):
        return VoteResult.WON
    if len(voters) - refused < majority(len(voters)):
        return VoteResult.LOST
    return VoteResult.PENDING


def vote_result(
    voters: Collection[MemberId], outgoing: Collection[MemberId], votes: dict[MemberId, bool]
) -> VoteResult:
    """Return the state of the election with `votes`."""
    assert voters, "an empty configuration elects no leader"
    halves = [_half(voters, votes)]
    if outgoing:
        halves.append(_half(outgoing, votes))
    if VoteResult.LOST in halves:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in halves else VoteResult.WON
