"""The log tells of a lost quorum also if every member answers pings."""

from actors.raft.outages import LEADERLESS_ROUNDS, Outages
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.configuration import Configuration


def test_members_that_elect_nobody_say_so_once() -> None:
    outages, own = Outages(), MemberId(1)
    leaders = [own, *[NO_MEMBER] * LEADERLESS_ROUNDS, own, *[NO_MEMBER] * 3 * LEADERLESS_ROUNDS, own]
    lines = [outages.after_round({}, Configuration((own,)), each, Millis(1000 * at)) for at, each in enumerate(leaders)]
    assert [line.event for some in lines for line in some] == ["quorum_lost", "quorum_back"]
