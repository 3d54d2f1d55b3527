"""What makes an only voter listen for a cluster in whose place it may be."""

import pytest

from actors.raft.arrival import Arrival, Call, arrival_of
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


MOVED = Arrival(is_elsewhere=True, has_strayed=True)
SURVIVOR, LEFTOVER = Arrival(absent_urls=OTHERS), Arrival(absent_urls=OTHERS, strange_urls=OTHERS)
LISTED = Call(addresses=tuple(OTHERS))
ADDED = LISTED._replace(has_leader=True, has_name=False, is_first=True)
CASES = {
    "staging's volume in production": (MOVED, Call(has_leader=True), True),
    "the same at its second start": (Arrival(is_elsewhere=True), Call(has_leader=True), True),
    "a drill's volume where the quorum needs it": (MOVED, Call(is_relative=True), True),
    "a move to the address of a forgotten machine's member": (MOVED, Call(), False),
    "a move to a mistyped member add": (MOVED, Call(has_leader=True, has_name=False, is_first=True), False),
    "a force with another member's directory": (Arrival(is_elsewhere=True), Call(is_relative=True), False),
    "a survivor beside its old majority": (SURVIVOR, LISTED._replace(has_leader=True, is_relative=True), False),
    "a survivor beside a forgotten machine": (SURVIVOR, LISTED, False),
    "a survivor that its old majority adds anew": (SURVIVOR, ADDED._replace(is_relative=True), True),
    "a survivor whose emptied machines have founded long ago": (
        SURVIVOR,
        ADDED._replace(has_name=True, is_known=True),
        False,
    ),
    "a leftover that is added": (LEFTOVER, ADDED, True),
    "the same in a cluster's first minutes": (LEFTOVER._replace(joins=True), ADDED._replace(is_newborn=True), True),
    "a restore beside its emptied machines": (LEFTOVER, ADDED._replace(is_newborn=True), False),
    "a survivor that had joined, likewise": (
        SURVIVOR._replace(joins=True),
        ADDED._replace(is_newborn=True, is_known=True),
        False,
    ),
    "a restore beside one old member": (LEFTOVER, LISTED._replace(is_known=True), False),
    "a leftover below a member's mount point": (LEFTOVER, LISTED, True),
}


@pytest.mark.parametrize("case", CASES)
def test_it_stops_only_if_its_start_and_the_caller_agree(case: str) -> None:
    arrival, call, stops = CASES[case]
    assert arrival.is_refuted_by(call) == stops
