"""What makes an only voter listen for a cluster in whose place it may be."""

import pytest

from actors.raft.arrival import Arrival, arrival_of
from protocol.node import InitialMember, Memory, NodeIdentity
from protocol.types import ClusterId, Incarnation, MemberId, StoreId
from raft.configuration import founding_configuration

FOUNDERS = tuple(InitialMember(MemberId(at), f"n{at}", (f"http://n{at}:1",), ()) for at in (1, 2, 3))
OWN, OTHERS = FOUNDERS[0].member, frozenset(("http://n2:1", "http://n3:1"))


@pytest.mark.parametrize(
    ("founders", "voters", "has_moved", "expected"),
    [
        pytest.param(3, 3, True, Arrival(), id="moved before a recovery"),
        pytest.param(3, 1, False, Arrival(absent_urls=OTHERS), id="survivor"),
        pytest.param(1, 1, False, Arrival(absent_urls=OTHERS, strange_urls=OTHERS), id="leftover"),
        pytest.param(3, 1, True, Arrival(is_elsewhere=True, has_strayed=True, absent_urls=OTHERS), id="drill"),
    ],
)
def test_only_what_the_directory_cannot_explain_counts(
    founders: int, voters: int, expected: Arrival, *, has_moved: bool
) -> None:
    identity = NodeIdentity(ClusterId(1), OWN, "n1", StoreId(1), Incarnation(1), FOUNDERS[:founders])
    identity = identity._replace(memory=Memory(has_moved=has_moved), listed_urls=tuple(OTHERS))
    assert arrival_of(identity, founding_configuration(FOUNDERS[:voters]), is_elsewhere=has_moved) == expected
