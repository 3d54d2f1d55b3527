"""Proposals: limits, forwarding, and that each batch is decided once."""

import pytest

from config.cluster import RaftConfig
from protocol.commands import Origin, encode_batch
from protocol.errors import ErrorCode
from protocol.messages.peer import ForwardProposal, ForwardProposalReply
from protocol.types import Incarnation, MemberId, Term
from raft.proposals import ORIGIN_BYTES, REPEATED_BYTES_MAX, SEEN_CONTEXTS, SeenWindow
from testing.simulator.raft_core.cluster import CoreCluster, WireMessage

N1, N2, N3 = MemberId(1), MemberId(2), MemberId(3)


def forwards(cluster: CoreCluster) -> list[ForwardProposal]:
    return [wire.message for wire in cluster.wire if isinstance(wire.message, ForwardProposal)]


def test_follower_forwards_batch_to_leader() -> None:
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.propose(2, b"x", 7)
    cluster.settle()
    assert cluster.commands(2) == [b"x"]
    assert not cluster[2].refused


def test_batch_without_leader_is_refused() -> None:
    cluster = CoreCluster()
    cluster.propose(2, b"x", 7)
    assert cluster[2].refused == [(7, ErrorCode.NO_LEADER)]


def test_leader_ignores_copy_of_forwarded_batch() -> None:
    """A copy of an accepted batch is neither appended nor refused, even after a change of leader."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(2, b"x", 7)
    (copy,) = forwards(cluster)
    cluster.settle()
    cluster.step(leader, N2, copy)
    cluster.settle()
    cluster.elect(3)
    cluster.step(leader, N2, copy)
    cluster.settle()

    assert cluster.commands(2) == [b"x"]
    assert not cluster[2].refused


def test_follower_retries_lost_batch_until_it_is_in_log() -> None:
    """A lost batch is sent again after two heartbeat intervals; batches in the log are not."""
    cluster = CoreCluster()
    cluster.elect(1)
    sent: list[WireMessage] = []
    cluster.on_send = lambda wire: sent.append(wire) if isinstance(wire.message, ForwardProposal) else None
    cluster.propose(2, b"lost", 7)
    cluster.wire.clear()
    cluster.propose(2, b"arrives", 8)
    cluster.advance(3 * cluster.config.heartbeat_interval_ms)
    assert cluster.commands(2) == [b"arrives", b"lost"]
    assert len(sent) == 3
    assert cluster.core(2).proposals.due > cluster.now + 10**6, "no retry is due"

    cluster.advance(10 * cluster.config.election_timeout_ms)
    assert len(sent) == 3
    assert not cluster[2].refused


@pytest.mark.parametrize(("heartbeats", "commands"), [(1, []), (3, [b"lost"])])
def test_lost_batch_is_not_retried_after_its_timeout(heartbeats: int, commands: list[bytes]) -> None:
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.core(2).submit(7, b"lost", cluster.now, timeout_ms=heartbeats * cluster.config.heartbeat_interval_ms)
    cluster[2].turn()
    cluster.wire.clear()
    cluster.advance(cluster.config.election_timeout_ms)
    assert cluster.commands(2) == commands


def test_retried_batch_is_appended_once() -> None:
    """If the appends are lost, the follower forwards copies with increasing delays, and the leader ignores them."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(2, b"x", 7)
    sent_at = [cluster.now]
    for _ in range(2):
        while cluster.deliver_to(1):
            pass
        cluster.wire.clear()  # the leader's appends are lost
        cluster.now = cluster.core(2).proposals.due
        sent_at.append(cluster.now)
        cluster.core(2).tick(cluster.now)
        cluster[2].turn()
        assert len(forwards(cluster)) == 1
    cluster.advance(cluster.config.election_timeout_ms)
    assert cluster.commands(1) == cluster.commands(2) == [b"x"]
    assert leader.core.term == 1, "the leader did not change"
    first, second, third = sent_at
    assert third - second == 2 * (second - first)


@pytest.mark.parametrize("is_lost", [False, True])
def test_large_batch_is_forwarded_again_only_if_the_leader_misses_it(is_lost: bool) -> None:
    cluster = CoreCluster()
    cluster.elect(1)
    large = bytes(REPEATED_BYTES_MAX + 1)
    cluster.propose(2, large, 7)
    if not is_lost:
        cluster.deliver_to(1)
    cluster.wire.clear()
    cluster.now = cluster.core(2).proposals.due
    cluster.core(2).tick(cluster.now)
    cluster[2].turn()
    assert [wire.message.kind for wire in cluster.wire] == ["ProbeProposal"]
    cluster.deliver_to(1)
    cluster.deliver_to(2)
    assert len(forwards(cluster)) == is_lost
    cluster.advance(cluster.config.election_timeout_ms)
    assert cluster.commands(2) == [large]


def test_batch_is_not_forwarded_to_new_leader() -> None:
    """Its client already knows that the result is unknown, so the batch must not be proposed later."""
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.propose(2, b"x", 7)
    cluster.wire.clear()
    sent: list[WireMessage] = []
    cluster.on_send = lambda wire: sent.append(wire) if isinstance(wire.message, ForwardProposal) else None
    cluster.elect(3)
    cluster.advance(10 * cluster.config.election_timeout_ms)
    assert sent == []
    assert cluster.commands(2) == []


def test_first_bytes_identify_batch() -> None:
    """The first `ORIGIN_BYTES` differ for the smallest and the largest numbers of an origin."""
    for largest in (1, 2**64 - 1):
        origins = [Origin(MemberId(largest), Incarnation(largest), largest - last) for last in (0, 1)]
        one, other = (encode_batch(origin, [1, b"x" * 100])[:ORIGIN_BYTES] for origin in origins)
        assert one != other


def test_follower_gets_refusal_after_change_of_leader() -> None:
    """A batch that reaches its leader after the end of the term is refused once, under the gateway's batch number."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(2, b"x", 7)
    (message,) = forwards(cluster)
    cluster.wire.clear()
    cluster.elect(3)
    cluster.step(leader, N2, message)
    cluster.settle()
    assert cluster[2].refused == [(7, ErrorCode.NO_LEADER)]
    cluster.step(leader, N2, message)
    cluster.settle()
    assert len(cluster[2].refused) == 1
    assert cluster.commands(2) == []


def test_restarted_leader_does_not_answer_old_batch() -> None:
    """After a restart a leader does not know its decisions, so it does not reply."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.propose(2, b"x", 7)
    (message,) = forwards(cluster)
    cluster.wire.clear()
    cluster.crash(1)
    cluster.restart(1)
    cluster.step(leader, N2, message)
    assert not [wire for wire in cluster.wire if isinstance(wire.message, ForwardProposalReply)]


def test_refusal_for_previous_gateway_is_dropped() -> None:
    cluster = CoreCluster()
    cluster.elect(1)
    cluster.propose(2, b"x", 7)
    (message,) = forwards(cluster)
    cluster.core(2).forget_batches()
    reply = ForwardProposalReply(term=Term(1), context=message.context, code=ErrorCode.TOO_MANY_REQUESTS)
    cluster.step(cluster[2], N1, reply)
    assert not cluster[2].refused


def test_leader_limits_uncommitted_bytes() -> None:
    """Above the limit the leader refuses batches until others are committed; a single large batch is accepted."""
    cluster = CoreCluster(config=RaftConfig(max_uncommitted_bytes=100))
    cluster.elect(1)
    cluster.isolate(1)
    cluster.propose(1, b"x" * 150, 1)
    cluster.propose(1, b"refused", 2)
    assert cluster[1].refused == [(2, ErrorCode.TOO_MANY_REQUESTS)]
    cluster.heal()
    cluster.advance(500)
    cluster.propose(1, b"x", 3)
    cluster.settle()
    assert cluster.commands(1) == [b"x" * 150, b"x"]


@pytest.mark.parametrize(
    "config", [RaftConfig(max_unapplied_entries=3), RaftConfig(max_unapplied_bytes=30)], ids=["entries", "bytes"]
)
def test_leader_limits_unapplied_entries(config: RaftConfig) -> None:
    """A slow applier gets a limited number of entries, and the leader refuses proposals while it is behind."""
    cluster = CoreCluster(config=config)
    leader = cluster.elect(1)
    for number in range(9):
        cluster.propose(1, b"x" * 10, number)
    for _ in range(60):
        cluster.deliver()
        for member in cluster.members.values():
            member.persist()
    cluster.propose(1, b"x" * 10, 9)
    core = leader.core
    assert core.commit > core.applying
    assert core.applying - core.applied <= 4
    assert leader.refused == [(9, ErrorCode.TOO_MANY_REQUESTS)]
    cluster.settle()
    assert core.applied == core.commit
    assert len(cluster.commands(1)) == 9


def test_slow_batches_enter_the_log_one_at_a_time_or_are_refused() -> None:
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.isolate(1)
    for number, (data, wait_ms) in enumerate([(b"first", 100), (b"late", 100), (b"patient", 5000), (b"quick", 0)]):
        cluster.propose(1, data, number, wait_ms)
    cluster.advance(300)
    assert leader.refused == [(1, ErrorCode.TOO_MANY_REQUESTS)]
    cluster.heal()
    cluster.advance(500)
    assert cluster.commands(1) == [b"first", b"quick", b"patient"]


def test_waiting_batch_of_previous_gateway_is_dropped() -> None:
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.isolate(1)
    cluster.propose(1, b"first", 1, 100)
    cluster.propose(1, b"late", 2, 100)
    leader.core.forget_batches()
    cluster.advance(300)
    assert not leader.refused


def test_seen_window_reports_context_as_new_once() -> None:
    """A context is new once, in any order, unless it is too far below the highest one."""
    window = SeenWindow()
    assert [window.first_time(context) for context in (5, 7, 6, 5, 7, 8, 6)] == [
        True, True, True, False, False, True, False,
    ]  # fmt: skip
    assert window.first_time(8 + SEEN_CONTEXTS - 1)
    assert not window.first_time(8)
    assert not window.first_time(1), "too old to tell"
    assert window.first_time(10 + SEEN_CONTEXTS * 3)
    assert window.first_time(11 + SEEN_CONTEXTS * 2), "new, and within the window"


def test_unanswered_batch_is_given_up_without_a_refusal() -> None:
    """It may be in the leader's log, and a refused batch is submitted again."""
    cluster = CoreCluster()
    cluster.elect(1)
    core = cluster.core(2)
    core.submit(7, b"x", cluster.now)
    (request,) = core.proposals.pending.values()
    core.now = request.give_up_at
    core.proposals.retry()
    assert not core.proposals.pending
    assert core.proposals.take_refused() == []
