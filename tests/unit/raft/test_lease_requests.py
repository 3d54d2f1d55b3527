"""Lease requests on their way to the leader's lessor and back."""

import pytest

from protocol.errors import ErrorCode
from protocol.types import MemberId, Millis
from raft.lease_requests import LEASE_REQUESTS_QUEUED_MAX
from testing.simulator.raft_core.cluster import CoreCluster

N2 = MemberId(2)


def submit(cluster: CoreCluster, batch_number: int) -> None:
    """Submit lease requests of member 2's gateway."""
    cluster.core(2).submit_lease_requests(batch_number, b"keep-alives", cluster.now)
    cluster[2].turn()


def test_slow_lessor_gets_repeated_request_once() -> None:
    """The follower repeats its request, but the leader's applier gets it once."""
    cluster = CoreCluster()
    leader = cluster.elect(1).core
    submit(cluster, 7)
    cluster.advance(3 * cluster.config.election_timeout_ms)
    (request,) = leader.take_lease_requests()
    cluster.advance(cluster.config.election_timeout_ms)
    assert leader.take_lease_requests() == []
    leader.lease_requests_served(request.requester, request.context, ((0, b"answer"),), cluster.now)
    cluster[1].turn()
    cluster.settle()
    assert cluster.core(2).lease_requests.take_answered() == [(7, ((0, b"answer"),))]


def test_lessor_gets_request_again_after_lost_reply() -> None:
    """The applier may serve an answered request again."""
    cluster = CoreCluster()
    leader = cluster.elect(1).core
    submit(cluster, 7)
    cluster.settle()
    (request,) = leader.take_lease_requests()
    leader.lease_requests_served(request.requester, request.context, (), cluster.now)
    cluster[1].turn()
    cluster.wire.clear()
    cluster.advance(cluster.config.election_timeout_ms)
    assert [again.context for again in leader.take_lease_requests()] == [request.context]


def test_leader_limits_waiting_lease_requests() -> None:
    """The leader drops batches above the limit. A new term starts without waiting batches."""
    cluster = CoreCluster()
    leader = cluster.elect(1).core
    leader.lease_requests.forwarded = {(N2, -number) for number in range(LEASE_REQUESTS_QUEUED_MAX)}
    submit(cluster, 7)
    cluster.settle()
    assert leader.take_lease_requests() == []
    cluster.elect(3)
    cluster.elect(1)
    submit(cluster, 8)
    cluster.settle()
    assert len(leader.take_lease_requests()) == 1


def test_leader_that_steps_down_refuses_the_unconfirmed_batch_of_a_follower() -> None:
    cluster = CoreCluster(5)
    leader = cluster.elect(1)
    cluster.isolate(1, 2)
    cluster.advance(cluster.config.election_timeout_ms // 2)
    submit(cluster, 7)
    cluster.settle()
    leader.core.elections.step_down("test")
    leader.turn()
    (reply,) = [wire.message for wire in cluster.wire if wire.message.kind == "ForwardLeaseRequestsReply"]
    assert (reply.code, [reply.context]) == (ErrorCode.NOT_LEADER, list(cluster.core(2).lease_requests.pending))


def test_confirmation_counts_from_the_start_of_its_round() -> None:
    """Replies can be late, and their senders may have voted since."""
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.now = sent_at = leader.core.deadline
    leader.core.tick(cluster.now)
    leader.turn()
    cluster.now = Millis(sent_at + 50)
    cluster.settle()
    cluster.isolate(1)
    cluster.advance(cluster.config.election_timeout_ms // 4 - 50)
    leader.core.submit_lease_requests(7, b"keep-alives", cluster.now)
    (request,) = leader.core.take_lease_requests()
    assert (request.context, request.confirmed_at, request.had_round) == (7, sent_at, False)
    assert not leader.core.lease_requests.pending
    cluster.advance(1)
    leader.core.submit_lease_requests(8, b"keep-alives", cluster.now)
    assert leader.core.take_lease_requests() == []


@pytest.mark.parametrize("asker", [1, 2])
def test_batch_that_the_lessor_returns_waits_for_a_new_round(asker: int) -> None:
    cluster = CoreCluster()
    leader = cluster.elect(1)
    cluster.advance(cluster.config.heartbeat_interval_ms)
    cluster.core(asker).submit_lease_requests(7, b"time to live", cluster.now)
    cluster[asker].turn()
    cluster.settle()
    (first,) = leader.core.take_lease_requests()
    leader.core.confirm_lease_requests(first.requester, first.context, first.data, cluster.now)
    leader.turn()
    assert leader.core.take_lease_requests() == []
    cluster.settle()
    assert not first.had_round
    assert leader.core.take_lease_requests() == [first._replace(confirmed_at=cluster.now, had_round=True)]


def test_former_leader_refuses_its_own_batch_that_the_lessor_returns() -> None:
    cluster = CoreCluster()
    former = cluster.elect(1).core
    cluster.elect(2)
    former.confirm_lease_requests(None, 7, b"time to live", cluster.now)
    assert former.lease_requests.take_refused() == [(7, ErrorCode.LEADER_CHANGED)]
