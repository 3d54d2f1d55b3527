"""The answers to calls after timeouts, restarts, elections and refusals."""

from collections.abc import Iterator

import pytest
from core_parts import (
    INCARNATION,
    ME,
    OTHER,
    TIMEOUT_MS,
    applied,
    ask,
    get,
    lead,
    make_core,
    mark_caught_up,
    method,
    only_turn,
    progress,
    put,
    served,
    tell,
    turn,
)

from actors.gateway.actor import Gateway
from actors.runtime.actor import Source
from actors.runtime.effects import Halt, Send
from protocol.commands import decode_batch
from protocol.errors import ErrorCode
from protocol.messages import gateway_applier, gateway_raft, lifecycle
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Index, Millis, Revision


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    """Return a gateway with a leader; check its invariants after the test."""
    made = make_core()
    lead(made, 1)
    yield made
    made.check_invariants()


def started(gateway: Gateway, actor: str, incarnation: int = 5) -> None:
    """Report that another actor was restarted."""
    tell(gateway, "supervisor", lifecycle.ActorStarted(actor=actor, incarnation=Incarnation(incarnation)))


def compact(physical: bool = True) -> bytes:
    return rpc.CompactionRequest(revision=1, physical=physical).SerializeToString()


@pytest.mark.parametrize(
    ("until", "code", "told_at"),
    [
        (None, ErrorCode.TIMEOUT, TIMEOUT_MS),
        (TIMEOUT_MS + 5000, ErrorCode.TIMEOUT, TIMEOUT_MS),
        (450, ErrorCode.DEADLINE_EXCEEDED, 500),
        (-1000, ErrorCode.DEADLINE_EXCEEDED, 0),
    ],
)
def test_call_expires_at_client_deadline_or_request_timeout(
    gateway: Gateway, until: int | None, code: ErrorCode, told_at: int
) -> None:
    """The earlier of both, up to 100 ms late (etcd-semantics, rule 13)."""
    ask(gateway, 1, "Put", put(), until=until)
    turn(gateway, told_at - 1)
    assert gateway.answers == []
    turn(gateway, told_at)
    assert gateway.answers == [(1, code, b"")]


def test_late_result_of_expired_call_is_ignored(gateway: Gateway) -> None:
    ask(gateway, 1, "Put", put(), until=100)
    batch_number = only_turn(gateway).batch_number
    turn(gateway, 100)
    tell(gateway, "applier", applied(batch_number, 0), 101)
    assert gateway.answers == [(1, ErrorCode.DEADLINE_EXCEEDED, b"")]


def test_raft_restart_fails_proposals_and_repeats_reads(gateway: Gateway) -> None:
    """A proposal may be in the log; repeating a read changes nothing."""
    ask(gateway, 1, "Put", put())
    ask(gateway, 2, "Range", get())
    assert len(turn(gateway)) == 2
    started(gateway, "raft")
    assert gateway.answers == [(1, ErrorCode.TIMEOUT_CONNECTION_LOST, b"")]
    assert turn(gateway) == []
    lead(gateway, 2)
    again = only_turn(gateway)
    assert isinstance(again, gateway_raft.RequestReads)
    tell(gateway, "applier", served(again.batch_number, (0, b"answer"), (0, b"")))  # with the read after a restart
    assert gateway.answers[1:] == [(2, 0, b"answer")]


def test_physical_compaction_is_answered_when_it_is_done(gateway: Gateway) -> None:
    """Other commands of the batch do not wait for it (etcd-semantics, rule 25)."""
    ask(gateway, 1, "Put", put())
    ask(gateway, 2, "Compact", compact())
    batch_number = only_turn(gateway).batch_number
    tell(gateway, "applier", applied(batch_number, 0, ErrorCode.PENDING))
    assert gateway.answers == [(1, 0, b"response")]
    gateway.check_invariants()
    answered = gateway_applier.CallAnswered(
        ticket=(INCARNATION, batch_number, 1), code=0, body=b"compacted", spool=None, applied=9, revision=9
    )
    tell(gateway, "applier", answered)
    tell(gateway, "applier", answered)
    assert gateway.answers[1:] == [(2, 0, b"compacted")]


@pytest.mark.parametrize(
    ("name", "service", "body", "code"),
    [
        ("Range", "KV", get(), ErrorCode.LOST_TWICE),
        ("Range", "KV", get(serializable=True), ErrorCode.LOST_TWICE),
        ("HashKV", "Maintenance", b"", ErrorCode.LOST_TWICE),
        ("LeaseTimeToLive", "Lease", b"", ErrorCode.UNHEALTHY),
    ],
)
def test_request_that_was_open_at_two_deaths_is_answered_and_not_sent_again(
    gateway: Gateway, name: str, service: str, body: bytes, code: ErrorCode
) -> None:
    """It may be their cause. A request that has come between the deaths is still sent again."""

    def restart(incarnation: int) -> list[bytes]:
        for actor in ("wal", "applier", "raft"):
            started(gateway, actor, incarnation)
        lead(gateway, incarnation)
        mark_caught_up(gateway)
        return sent()

    def sent() -> list[bytes]:
        messages = [effect.message for effect in gateway.end_turn(Millis(0)) if isinstance(effect, Send)]
        batches = [decode_batch(data) for message in messages if (data := getattr(message, "data", b""))]
        return [command.body for batch in batches for command in batch.commands]

    gateway.submit(1, method(name, service), body, Millis(0), None)
    assert sent() == restart(5) == [body]
    assert not gateway.answers
    ask(gateway, 2, "Range", get(b"later"))
    assert sent() == restart(6) == [get(b"later")]
    assert gateway.answers == [(1, code, b"")]


def test_applier_restart_fails_open_compaction(gateway: Gateway) -> None:
    """The new applier does not report its end."""
    ask(gateway, 1, "Compact", compact())
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, ErrorCode.PENDING))
    started(gateway, "applier")
    assert gateway.answers == [(1, ErrorCode.TIMEOUT_CONNECTION_LOST, b"")]


def test_closed_calls_leave_the_queue_without_a_leader() -> None:
    """A cluster can be without a quorum for days."""
    gateway = make_core()
    for call_id in range(1000):
        ask(gateway, call_id, "Put" if call_id % 2 else "Range", put() if call_id % 2 else get(), call_id * 100)
        if call_id % 3:
            gateway.cancel(call_id)
        assert turn(gateway, call_id * 100) == []
    assert gateway.writes.batcher.waiting + gateway.reads.linearizable.waiting < 500


def test_byte_limit_counts_open_calls_only() -> None:
    body = put(b"k", b"x" * 600_000)
    gateway = make_core(max_request_bytes=1 << 20, max_pending_bytes=1 << 20)
    lead(gateway, 1)
    ask(gateway, 1, "Put", body)
    ask(gateway, 2, "Put", body)
    assert gateway.answers == [(2, ErrorCode.TOO_MANY_REQUESTS, b"")]
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, 0))
    ask(gateway, 3, "Put", body)
    assert [call_id for call_id, _, _ in gateway.answers] == [2, 1]


def test_quota_counts_proposals_since_the_last_store_report() -> None:
    """The applier reports the size once a second."""
    gateway = make_core(quota_bytes=10_000)
    lead(gateway, 1)
    for call_id in range(4):
        ask(gateway, call_id, "Put", put(b"k", b"x" * 2000))
    assert gateway.answers == []
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, 0, 0, 0, 0))
    ask(gateway, 5, "Put", put(b"k", b"x" * 2000))
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, 0))
    assert gateway.answers[4:] == [(5, ErrorCode.NO_SPACE, b"")]
    progress(gateway, 4, logical_bytes=2000)
    ask(gateway, 6, "Put", put(b"k", b"x" * 2000))
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, 0))
    assert gateway.answers[5:] == [(6, 0, b"response")]


@pytest.mark.parametrize(
    ("operation", "refused"),
    [
        (rpc.RequestOp(request_put=rpc.PutRequest(key=b"k")), True),
        (rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"k")), False),
        (
            rpc.RequestOp(
                request_txn=rpc.TxnRequest(failure=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"deep down"))])
            ),
            True,
        ),
    ],
)
def test_txn_with_a_put_is_refused_over_the_quota(operation: rpc.RequestOp, refused: bool) -> None:
    """Puts in both branches and in nested txns count (etcd-semantics, rules 52, 53)."""
    gateway = make_core(quota_bytes=1)
    lead(gateway, 1)
    ask(gateway, 1, "Txn", rpc.TxnRequest(failure=[operation]).SerializeToString())
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, 0))
    assert gateway.answers == [(1, ErrorCode.NO_SPACE, b"") if refused else (1, 0, b"response")]


def test_quota_of_zero_means_no_limit(gateway: Gateway) -> None:
    progress(gateway, 1, logical_bytes=1 << 60)
    ask(gateway, 1, "Put", put())
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, 0))
    assert gateway.answers == [(1, 0, b"response")]


def test_stopped_gateway_fails_open_and_new_calls(gateway: Gateway) -> None:
    ask(gateway, 1, "Compact", compact())
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, ErrorCode.PENDING))
    ask(gateway, 2, "Put", put())
    turn(gateway)
    ask(gateway, 3, "Range", get())
    (halt,) = gateway.handle(lifecycle.StopActor(), Source("supervisor"), Millis(1))
    assert isinstance(halt, Halt)
    assert not halt.failed
    ask(gateway, 4, "Put", put())
    assert sorted(gateway.answers) == [(call_id, ErrorCode.STOPPED, b"") for call_id in (1, 2, 3, 4)]


def test_next_leader_gets_the_same_batch_before_new_ones_and_the_call_gets_its_result(gateway: Gateway) -> None:
    ask(gateway, 1, "Put", put())
    first = only_turn(gateway)
    lead(gateway, 1)
    assert turn(gateway) == []
    lead(gateway, 1, 0)
    ask(gateway, 2, "Put", put())
    assert turn(gateway, 900) == []
    lead(gateway, 2, OTHER, 901)
    again, new = turn(gateway, 901)
    assert (again.batch_number, again.data) == (first.batch_number, first.data)
    assert new.batch_number > first.batch_number
    gateway.wake(Millis(2000))
    tell(gateway, "applier", applied(first.batch_number, 0), 2000)
    assert gateway.answers == [(1, 0, b"response")]


def test_busy_leader_does_not_fail_a_batch_that_its_predecessor_may_have_logged(gateway: Gateway) -> None:
    """The error "too many requests" would tell the client that its write has had no effect."""
    ask(gateway, 1, "Put", put())
    number = only_turn(gateway).batch_number
    lead(gateway, 2, OTHER)
    turn(gateway)
    tell(gateway, "raft", gateway_raft.ProposalRefused(batch_number=number, code=ErrorCode.TOO_MANY_REQUESTS))
    assert [again.batch_number for again in turn(gateway, 100)] == [number]
    assert gateway.answers == []


@pytest.mark.parametrize("is_sudden", [False, True])
def test_member_fails_its_proposals_after_an_election_timeout_without_a_leader(
    gateway: Gateway, is_sudden: bool
) -> None:
    ask(gateway, 1, "Put", put())
    number = only_turn(gateway).batch_number
    tell(gateway, "raft", gateway_raft.LeadershipChanged(term=1, leader=0, members=(), is_sudden=is_sudden))
    assert gateway.streams.require_leader.refuses_calls is not is_sudden
    gateway.wake(Millis(999))
    assert gateway.answers == []
    gateway.wake(Millis(1000))
    assert gateway.streams.require_leader.refuses_calls
    tell(gateway, "applier", applied(number, 0), 1001)
    assert gateway.answers == [(1, ErrorCode.LEADER_CHANGED, b"")]
    assert gateway.metrics.counters["etcd_server_proposals_failed_total"] == 1


def test_member_without_a_store_sends_away_those_who_require_a_leader(gateway: Gateway) -> None:
    for is_stuck in (True, False):
        tell(gateway, "raft", gateway_raft.LeadershipChanged(term=1, leader=OTHER, members=(), is_stuck=is_stuck))
        required = gateway.streams.require_leader
        assert (required.refuses_calls, required.streams_end_at is not None) == (is_stuck, is_stuck)


def test_member_that_does_not_vote_yet_fails_the_health_check_of_etcdctl(gateway: Gateway) -> None:
    tell(gateway, "raft", gateway_raft.LeadershipChanged(term=1, leader=OTHER, members=(), is_joining=True))
    ask(gateway, 1, "Range", get(b"health"))
    ask(gateway, 2, "Range", get())
    assert gateway.answers == [(1, ErrorCode.UNHEALTHY, b"")]


def test_unsent_requests_wait_for_the_next_leader(gateway: Gateway) -> None:
    lead(gateway, 2, 0)
    ask(gateway, 1, "Put", put())
    ask(gateway, 2, "Range", get())
    assert turn(gateway, 900) == []
    lead(gateway, 3, OTHER, 901)
    proposal, read = turn(gateway, 901)
    tell(gateway, "applier", applied(proposal.batch_number, 0), 902)
    tell(gateway, "applier", served(read.batch_number, (0, b"answer")), 902)
    assert gateway.answers == [(1, 0, b"response"), (2, 0, b"answer")]


def test_older_report_does_not_lower_the_revision(gateway: Gateway) -> None:
    """Clients have already seen the newer one."""
    ask(gateway, 1, "Put", put())
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, 0, index=20))
    stale = gateway_applier.CommandsApplied(
        incarnation=INCARNATION, batch_number=99, results=(), applied=Index(5), revision=Revision(5)
    )
    tell(gateway, "applier", stale)
    assert (gateway.watermark.applied, gateway.watermark.revision) == (20, 20)


def test_each_write_that_ends_before_it_is_applied_is_one_failed_proposal(gateway: Gateway) -> None:
    """It can be cancelled or time out, in a batch or in the queue. Reads are no proposals."""
    for call_id in (1, 2):
        ask(gateway, call_id, "Put", put())
    turn(gateway)
    gateway.cancel(1)
    started(gateway, "raft")
    for call_id in (3, 4):
        ask(gateway, call_id, "Put", put())
        ask(gateway, call_id + 2, "Range", get())
    gateway.cancel(3)
    gateway.cancel(5)
    gateway.wake(Millis(2 * TIMEOUT_MS))
    assert gateway.metrics.counters["etcd_server_proposals_failed_total"] == 4


@pytest.mark.parametrize("name", ["HashKV", "Hash", "Defragment"])
def test_work_on_the_whole_store_is_not_limited_by_the_usual_timeout(gateway: Gateway, name: str) -> None:
    gateway.submit(1, method(name, "Maintenance"), b"", Millis(0), None)
    batch_number = only_turn(gateway).batch_number
    turn(gateway, 3 * TIMEOUT_MS)
    tell(gateway, "applier", served(batch_number, (0, b"done")), 3 * TIMEOUT_MS)
    assert gateway.answers == [(1, 0, b"done")]


def test_header_of_the_gateways_own_responses_names_cluster_member_and_term(gateway: Gateway) -> None:
    lead(gateway, 5)
    expected = rpc.ResponseHeader(cluster_id=1, member_id=ME, revision=8, raft_term=5)
    assert rpc.WatchResponse.FromString(gateway.header(8)).header == expected
