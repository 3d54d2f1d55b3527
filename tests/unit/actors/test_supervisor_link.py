"""The link between a supervisor and an actor."""

from collections.abc import Iterator

import pytest

from actors.supervisor.link import PACKET_BYTES_MAX, SupervisorGone, SupervisorLink
from protocol.messages import lifecycle
from protocol.types import Incarnation

Pair = tuple[SupervisorLink, SupervisorLink]
STARTED = lifecycle.ActorStarted(actor="raft", incarnation=Incarnation(7))
HALTED = lifecycle.ActorHalted(actor="wal", reason="disk full", failed=True, fatal=True, recent_events=("a", "b"))


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Both ends of a link, closed after the test."""
    ends = SupervisorLink.pair()
    yield ends
    for end in ends:
        end.close()


def test_messages_arrive_whole_and_in_order(pair: Pair) -> None:
    ours, theirs = pair
    assert ours.send(STARTED)
    assert ours.send(lifecycle.StopActor())
    assert theirs.send(HALTED)
    assert theirs.receive() == [STARTED, lifecycle.StopActor()]
    assert ours.receive() == [HALTED]
    assert ours.receive() == []


def test_receive_raises_supervisor_gone_after_the_last_message(pair: Pair) -> None:
    ours, theirs = pair
    theirs.send(HALTED)
    theirs.close()
    assert ours.receive() == [HALTED]
    with pytest.raises(SupervisorGone):
        ours.receive()
    assert not ours.send(lifecycle.StopActor())


def test_messages_arrive_from_an_end_that_closed_without_reading(pair: Pair) -> None:
    """The reason of a halt arrives even if the actor did not read all messages."""
    ours, theirs = pair
    ours.send(STARTED)
    theirs.send(HALTED)
    theirs.close()
    assert ours.receive() == [HALTED]
    with pytest.raises(SupervisorGone):
        ours.receive()


@pytest.mark.parametrize("size", [PACKET_BYTES_MAX, 10 * PACKET_BYTES_MAX])
def test_message_over_the_packet_limit_is_refused(pair: Pair, size: int) -> None:
    ours, theirs = pair
    assert not ours.send(lifecycle.SpawnRequested(helper="snapshot_receiver", arguments={"files": b"x" * size}))
    assert ours.send(STARTED)
    assert theirs.receive() == [STARTED]


def test_packet_of_the_largest_size_arrives(pair: Pair) -> None:
    ours, theirs = pair
    request = lifecycle.SpawnRequested(helper="snapshot_receiver", arguments={"files": b"x" * (PACKET_BYTES_MAX - 100)})
    assert ours.send(request)
    assert theirs.receive() == [request]


def test_send_returns_false_when_the_socket_is_full(pair: Pair) -> None:
    """It does not block, and accepted messages still arrive."""
    ours, theirs = pair
    sent = 0
    while ours.send(STARTED):
        sent += 1
        assert sent < 100_000, "the socket has no limit"
    assert len(theirs.receive()) == sent
    assert ours.send(STARTED)
