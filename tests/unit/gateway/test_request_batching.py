"""Batches of the gateway: size, order, limits in flight, refusals and losses."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from core_parts import (
    ME,
    MEMBERS,
    OTHER,
    applied,
    ask,
    get,
    lead,
    make_core,
    method,
    only_turn,
    progress,
    put,
    served,
    tell,
    turn,
)

from actors.gateway.actor import Gateway
from actors.gateway.core.batches import BATCH_STALL_MS, UNANSWERED_BATCHES_MAX
from actors.runtime.actor import Source
from actors.runtime.effects import Send
from protocol.commands import BATCH_BYTES_MAX, COMMANDS_PER_BATCH_MAX, ReadKind, decode_batch
from protocol.errors import ErrorCode, InvariantViolation
from protocol.messages import gateway_raft, raft_applier, raft_wal
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Millis


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    """Return a gateway with a leader; check its invariants after the test."""
    made = make_core()
    lead(made, 1)
    yield made
    made.check_invariants()


def test_commands_over_the_limit_of_a_batch_follow_in_a_second_one(gateway: Gateway) -> None:
    for call_id in range(COMMANDS_PER_BATCH_MAX + 5):
        ask(gateway, call_id, "Put", put(b"%d" % call_id))
    first, second = turn(gateway)
    assert [len(decode_batch(message.data).commands) for message in (first, second)] == [COMMANDS_PER_BATCH_MAX, 5]
    assert second.batch_number == first.batch_number + 1
    assert decode_batch(second.data).commands[0].body == put(b"%d" % COMMANDS_PER_BATCH_MAX)


def test_batch_stays_below_size_limit_except_for_a_single_large_command(gateway: Gateway) -> None:
    large = put(b"large", b"x" * (BATCH_BYTES_MAX + 1))
    half = put(b"half", b"x" * (BATCH_BYTES_MAX // 2))
    for call_id, body in enumerate((half, large, half, half)):
        ask(gateway, call_id, "Put", body)
    batches = [decode_batch(message.data).commands for message in turn(gateway)]
    assert [[len(command.body) for command in batch] for batch in batches] == [
        [len(half)],
        [len(large)],
        [len(half)],
        [len(half)],
    ]


def test_reads_queue_up_while_two_batches_are_unanswered(gateway: Gateway) -> None:
    for call_id in (1, 2):
        ask(gateway, call_id, "Range", get())
        only_turn(gateway)
    for call_id in range(3, 50):
        ask(gateway, call_id, "Range", get())
        assert turn(gateway) == []
    tell(gateway, "applier", served(1, (0, b"answer")))
    assert len(decode_batch(only_turn(gateway).data).commands) == 47


def fill_batcher(gateway: Gateway, until: int | None = None) -> int:
    """Send eight batches, each as large as all before it, so that none is delayed; return the number of calls."""
    calls = 0
    for _ in range(8):
        for call_id in range(calls, max(2 * calls, 1)):
            ask(gateway, call_id, "Put", put(), until=until)
        calls = max(2 * calls, 1)
        only_turn(gateway)
    return calls


def test_small_batch_waits_until_it_equals_the_commands_in_flight(gateway: Gateway) -> None:
    """A single client does not wait."""
    for call_id in range(10):
        ask(gateway, call_id, "Put", put())
    first = only_turn(gateway)
    for call_id in range(10, 19):
        ask(gateway, call_id, "Put", put())
    assert turn(gateway, 1) == []
    ask(gateway, 19, "Put", put())
    assert len(decode_batch(only_turn(gateway, 2).data).commands) == 10
    ask(gateway, 20, "Put", put())
    assert turn(gateway, 3) == []
    assert gateway.deadline == 2 + 50, "after the stall time the rest is sent, too"
    gateway.handle(applied(first.batch_number, *[0] * 10), Source("applier"), Millis(4))
    for call_id in range(21, 30):
        ask(gateway, call_id, "Put", put())
    assert len(decode_batch(only_turn(gateway, 4).data).commands) == 10


def test_full_batcher_sends_again_after_stall_time(gateway: Gateway) -> None:
    """Lost batches must not stop a gateway."""
    fill_batcher(gateway)
    for call_id in range(1000, 2000):
        ask(gateway, call_id, "Put", put())
    assert turn(gateway, 10) == []
    due = gateway.deadline
    assert due is not None
    assert due <= 60
    assert len(turn(gateway, 60)) == 1


@pytest.mark.parametrize("serializable", [False, True])
def test_reads_to_a_stalled_applier_are_limited(gateway: Gateway, *, serializable: bool) -> None:
    """At most `UNANSWERED_BATCHES_MAX` batches are sent; calls that are still open follow after its answers."""
    sent: list[gateway_raft.RequestReads | raft_applier.ServeReads] = []
    end = 10_000
    for now in range(0, end, 50):
        ask(gateway, now, "Range", get(serializable=serializable), until=now + 1010, now=now)
        sent += turn(gateway, now)
        due = gateway.deadline
        assert due is None or due > now
    assert len(sent) == UNANSWERED_BATCHES_MAX
    gateway.answers.clear()
    for message in sent:
        answers = [(0, b"late") for _ in range(len(decode_batch(message.data).commands))]
        gateway.handle(served(message.batch_number, *answers), Source("applier"), Millis(end))
    assert gateway.answers == []
    (waiting,) = turn(gateway, end)
    assert len(decode_batch(waiting.data).commands) == 20


def test_expired_proposals_are_forgotten_when_a_later_one_is_answered(gateway: Gateway) -> None:
    lead(gateway, 2, OTHER)
    calls = fill_batcher(gateway, until=200)
    assert turn(gateway, 300) == []
    assert [code for _, code, _ in gateway.answers] == [ErrorCode.DEADLINE_EXCEEDED] * calls
    ask(gateway, calls, "Put", put(), now=300)
    tell(gateway, "applier", applied(only_turn(gateway, 300).batch_number, 0), 300)
    gateway.measure()
    assert gateway.metrics.gauges["etcd_server_proposals_pending"] == 0


def test_answer_postpones_the_stall_of_the_other_batches(gateway: Gateway) -> None:
    """They are not lost while answers come, so a small batch keeps waiting for them."""
    ask(gateway, 1, "Put", put())
    first = only_turn(gateway)
    for call_id in (2, 3):
        ask(gateway, call_id, "Put", put())
    only_turn(gateway)
    ask(gateway, 4, "Put", put())
    tell(gateway, "applier", applied(first.batch_number, 0), 30)
    assert turn(gateway, 30 + BATCH_STALL_MS - 1) == []
    assert len(turn(gateway, 30 + BATCH_STALL_MS)) == 1


def test_cancelled_call_is_not_sent(gateway: Gateway) -> None:
    ask(gateway, 1, "Put", put(b"gone"))
    ask(gateway, 2, "Put", put(b"stays"))
    gateway.cancel(1)
    assert [command.body for command in decode_batch(only_turn(gateway).data).commands] == [put(b"stays")]


def test_refused_reads_pause_only_linearizable_reads(gateway: Gateway) -> None:
    ask(gateway, 1, "Range", get())
    read = only_turn(gateway)
    tell(gateway, "raft", gateway_raft.ReadsRefused(batch_number=read.batch_number, code=ErrorCode.NO_LEADER), 1)
    ask(gateway, 2, "Put", put(), 1)
    ask(gateway, 3, "Range", get(serializable=True), 1)
    assert {message.kind for message in turn(gateway, 1)} == {"ProposeBatch", "ServeReads"}
    assert [message.kind for message in turn(gateway, 21)] == ["RequestReads"]


def test_refused_reads_are_sent_again_before_later_ones(gateway: Gateway) -> None:
    for call_id in (1, 2):
        ask(gateway, call_id, "Range", get(b"%d" % call_id))
    first = only_turn(gateway)
    ask(gateway, 3, "Range", get(b"3"))
    tell(gateway, "raft", gateway_raft.ReadsRefused(batch_number=first.batch_number, code=ErrorCode.LEADER_CHANGED), 1)
    lead(gateway, 2, OTHER, 1)
    again = only_turn(gateway, 1)
    assert [command.body for command in decode_batch(again.data).commands] == [get(b"1"), get(b"2"), get(b"3")]
    assert again.batch_number != first.batch_number
    tell(gateway, "applier", served(first.batch_number, (0, b"late")))
    assert gateway.answers == []


@pytest.mark.parametrize("kind", ["Put", "Range"])
def test_call_fails_if_raft_has_too_many_requests(gateway: Gateway, kind: str) -> None:
    ask(gateway, 1, kind, put() if kind == "Put" else get())
    batch_number = only_turn(gateway).batch_number
    form = gateway_raft.ProposalRefused if kind == "Put" else gateway_raft.ReadsRefused
    tell(gateway, "raft", form(batch_number=batch_number, code=ErrorCode.TOO_MANY_REQUESTS))
    assert gateway.answers == [(1, ErrorCode.TOO_MANY_REQUESTS, b"")]
    assert turn(gateway, 100) == []


def test_refusal_of_a_failed_batch_is_ignored(gateway: Gateway) -> None:
    ask(gateway, 1, "Put", put())
    batch_number = only_turn(gateway).batch_number
    gateway.writes.fail_proposed(ErrorCode.LEADER_CHANGED)
    tell(gateway, "raft", gateway_raft.ProposalRefused(batch_number=batch_number, code=ErrorCode.NO_LEADER))
    ask(gateway, 2, "Put", put())
    assert len(turn(gateway)) == 1


def test_deadline_is_never_in_the_past(gateway: Gateway) -> None:
    """Regression, simulator seed 23: reads that expired while their batcher was paused caused a busy loop."""
    ask(gateway, 1, "Range", get(), until=5)
    batch_number = only_turn(gateway).batch_number
    assert gateway.deadline is not None
    now = gateway.deadline
    gateway.wake(now)
    assert len(gateway.answers) == 1, "the call has run out"
    tell(gateway, "raft", gateway_raft.ReadsRefused(batch_number=batch_number, code=ErrorCode.NO_LEADER), now)
    for _ in range(100):
        if gateway.deadline is None:
            break
        assert gateway.deadline > now, "the deadline is in the past"
        now = gateway.deadline
        gateway.wake(now)
        gateway.end_turn(now)
    assert gateway.deadline is None, "nothing is left to wait for"


def test_refused_batch_is_proposed_to_the_next_leader(gateway: Gateway) -> None:
    """It is in no log, so its calls do not fail at the leader change."""
    ask(gateway, 1, "Put", put())
    first = only_turn(gateway)
    tell(gateway, "raft", gateway_raft.ProposalRefused(batch_number=first.batch_number, code=ErrorCode.NO_LEADER))
    lead(gateway, 2, 0)
    assert turn(gateway, 10) == []
    assert gateway.answers == []
    lead(gateway, 2, OTHER)
    assert turn(gateway, 10) == [first.model_copy(update={"timeout_ms": first.timeout_ms - 10})]
    assert turn(gateway, 11) == []
    tell(gateway, "applier", applied(first.batch_number, 0))
    assert gateway.answers == [(1, 0, b"response")]


def test_refused_batch_without_open_calls_is_not_proposed_again(gateway: Gateway) -> None:
    ask(gateway, 1, "Put", put())
    first = only_turn(gateway)
    tell(gateway, "raft", gateway_raft.ProposalRefused(batch_number=first.batch_number, code=ErrorCode.NO_LEADER))
    gateway.cancel(1)
    assert turn(gateway, 50) == []


def test_answers_to_an_earlier_gateway_process_are_ignored(gateway: Gateway) -> None:
    """Batch numbers start again with each process; a restarted applier replays old batches."""
    ask(gateway, 1, "Put", put())
    batch_number = only_turn(gateway).batch_number
    replayed = applied(batch_number, 0).model_copy(update={"incarnation": Incarnation(3)})
    tell(gateway, "applier", replayed)
    assert gateway.answers == []
    assert gateway.watermark.applied == 9
    tell(gateway, "applier", applied(batch_number, 0))
    assert gateway.answers == [(1, 0, b"response")]


def test_each_read_over_half_a_second_counts_as_slow(gateway: Gateway) -> None:
    for sent_at, served_at in ((0, 500), (500, 1001)):
        ask(gateway, 1, "Range", get(), sent_at)
        ask(gateway, 2, "Range", get(), sent_at)
        tell(gateway, "applier", served(only_turn(gateway, sent_at).batch_number, (0, b""), (0, b"")), served_at)
    assert gateway.metrics.counters["etcd_server_slow_read_indexes_total"] == 2


def test_only_linearizable_member_list_needs_a_read_index(gateway: Gateway) -> None:
    """The header has no revision (etcd-semantics, rule 3)."""
    members = method("MemberList", "Cluster")
    gateway.submit(1, members, rpc.MemberListRequest().SerializeToString(), Millis(0), None)
    ((_, code, body),) = gateway.answers
    listed = rpc.MemberListResponse.FromString(body)
    assert (code, [member.ID for member in listed.members]) == (0, [ME, OTHER])
    assert (listed.header.cluster_id, listed.header.member_id, listed.header.revision) == (1, ME, 0)
    gateway.answers.clear()
    gateway.submit(2, members, rpc.MemberListRequest(linearizable=True).SerializeToString(), Millis(0), None)
    assert gateway.answers == []
    barrier = only_turn(gateway)
    assert isinstance(barrier, gateway_raft.RequestReads)
    assert [command.kind for command in decode_batch(barrier.data).commands] == [ReadKind.BARRIER]
    tell(gateway, "applier", served(barrier.batch_number, (0, b"")))
    assert gateway.answers == []
    (asked,) = gateway.end_turn(Millis(0))
    gateway.check_invariants()
    assert isinstance(asked, Send)
    assert isinstance(asked.message, gateway_raft.ListMembers)
    answered = gateway_raft.MembersAnswered(batch_number=asked.message.batch_number, code=0, members=MEMBERS)
    tell(gateway, "raft", answered)
    assert gateway.answers == [(2, 0, body)]


def test_status_has_current_leader_and_term(gateway: Gateway) -> None:
    """Without a leader it has etcd's error for that."""
    status = method("Status", "Maintenance")
    for call_id, leader in ((1, OTHER), (2, 0)):
        gateway.submit(call_id, status, b"", Millis(0), None)
        read = only_turn(gateway)
        assert isinstance(read, raft_applier.ServeReads)
        lead(gateway, 5, leader)
        body = rpc.StatusResponse(version="3", raftTerm=1).SerializeToString()
        tell(gateway, "applier", served(read.batch_number, (0, body)))
    with_leader, without = (rpc.StatusResponse.FromString(body) for _, _, body in gateway.answers)
    assert (with_leader.version, with_leader.leader, with_leader.raftTerm) == ("3", OTHER, 5)
    assert list(with_leader.errors) == []
    assert list(without.errors) == ["etcdserver: no leader"]


def test_failed_status_is_returned_unchanged(gateway: Gateway) -> None:
    gateway.submit(1, method("Status", "Maintenance"), b"", Millis(0), None)
    tell(gateway, "applier", served(only_turn(gateway).batch_number, (ErrorCode.UNHEALTHY, b"")))
    assert gateway.answers == [(1, ErrorCode.UNHEALTHY, b"")]


def test_idle_services_have_no_hook_and_no_timer_but_that_of_the_hash_check() -> None:
    """So they cost a put nothing."""
    gateway = make_core()
    lead(gateway, 1)
    progress(gateway, 1)
    assert turn(gateway) == []
    assert gateway.scheduler.planned == []
    assert gateway.deadline == gateway.config.storage.hash_check_interval_ms


def test_unknown_message_is_an_error() -> None:
    with pytest.raises(InvariantViolation, match="RecoverLog"):
        make_core().handle(raft_wal.RecoverLog(), Source("raft"), Millis(0))


def test_read_that_shows_an_older_state_than_clients_have_seen_fails_alone(
    gateway: Gateway, internal_errors: Path
) -> None:
    ask(gateway, 1, "Put", put())
    tell(gateway, "applier", applied(only_turn(gateway).batch_number, 0, index=9))
    ask(gateway, 2, "Range", get(serializable=True))
    tell(gateway, "applier", served(only_turn(gateway).batch_number, (0, b"old"), index=8))
    assert gateway.answers[1:] == [(2, ErrorCode.INTERNAL, b"")]
    assert "clients had seen 9" in internal_errors.read_text()
    internal_errors.write_text("")


def test_quota_is_in_the_metrics() -> None:
    """Dashboards compare the size of the store with it."""
    gateway = make_core(quota_bytes=5_000)
    gateway.measure()
    assert gateway.metrics.gauges["etcd_server_quota_backend_bytes"] == 5_000
