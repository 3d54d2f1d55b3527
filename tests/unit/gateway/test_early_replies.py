"""Early replies: a single batch of plain puts is answered at commit."""

from collections.abc import Iterator

import pytest
from core_parts import (
    ME,
    OTHER,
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
from actors.gateway.core.batches import RETRY_MS
from actors.gateway.core.early_replies import EARLY_REPLY_BYTES_MAX, EARLY_REPLY_COMMANDS_MAX
from actors.runtime.effects import Send, SendOperator
from protocol.commands import decode_batch
from protocol.errors import ErrorCode, InvariantViolation
from protocol.messages import gateway_applier, gateway_raft, lifecycle, raft_applier
from protocol.messages.gateway_applier import AuthChanged
from protocol.messages.gateway_raft import AwaitEntry, BatchCommitted
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Index, MemberId, Millis, Revision, Term


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    """Return a gateway with applied entry 8 whose member leads term 3; check its invariants after the test."""
    made = make_core()
    lead(made, 3)
    progress(made, 8)
    tell(made, "applier", applied(0, index=8))
    yield made
    made.check_invariants()


def committed(batch_number: int, *, index: int = 9, term: int = 3) -> BatchCommitted:
    return BatchCommitted(batch_number=batch_number, term=Term(term), index=Index(index))


def propose(gateway: Gateway, call_id: int = 1, *, after: int | None = 8) -> int:
    """Submit a put; return its batch number after checking `ProposeBatch.after`."""
    ask(gateway, call_id, "Put", put())
    batch = only_turn(gateway)
    assert isinstance(batch, gateway_raft.ProposeBatch)
    assert batch.after == after
    return batch.batch_number


def answer(revision: int, *, term: int = 3) -> bytes:
    header = rpc.ResponseHeader(cluster_id=1, member_id=ME, revision=revision, raft_term=term)
    return rpc.PutResponse(header=header).SerializeToString()


def test_single_batch_is_answered_at_commit(gateway: Gateway) -> None:
    """Each put has its own revision, and the next batch builds on the last one."""
    for call_id in (1, 2, 3):
        ask(gateway, call_id, "Put", put())
    batch_number = only_turn(gateway).batch_number
    assert (gateway.answers, gateway.watermark.applied, gateway.watermark.revision) == ([], 8, 8)
    tell(gateway, "raft", committed(batch_number))
    assert gateway.answers == [(1, 0, answer(9)), (2, 0, answer(10)), (3, 0, answer(11))]
    assert (gateway.watermark.applied, gateway.watermark.revision) == (9, 11)
    tell(gateway, "raft", committed(propose(gateway, 4, after=9), index=10))
    assert gateway.answers[3:] == [(4, 0, answer(12))]


def test_early_reply_follows_a_read_of_the_same_entry(gateway: Gateway) -> None:
    """The applier's message can overtake raft's."""
    batch_number = propose(gateway)
    ask(gateway, 2, "Range", get())
    tell(gateway, "applier", served(only_turn(gateway).batch_number, (0, b"read"), index=9))
    tell(gateway, "raft", committed(batch_number))
    assert gateway.answers == [(2, 0, b"read"), (1, 0, answer(9))]


def test_no_early_reply_while_another_batch_is_in_flight(gateway: Gateway) -> None:
    """The revision after the other batch is unknown."""
    first = propose(gateway)
    ask(gateway, 2, "Put", put())
    second = only_turn(gateway)
    assert isinstance(second, gateway_raft.ProposeBatch)
    assert second.after is None
    tell(gateway, "raft", committed(first))
    tell(gateway, "applier", applied(second.batch_number, 0, index=10))
    assert gateway.answers == [(1, 0, answer(9)), (2, 0, b"response")]


def test_batch_without_commit_report_is_answered_when_applied(gateway: Gateway) -> None:
    """Another entry came before it in the log."""
    batch_number = propose(gateway)
    tell(gateway, "applier", applied(batch_number, 0, index=10))
    assert gateway.answers == [(1, 0, b"response")]
    propose(gateway, 2, after=10)


def test_commit_report_for_another_entry_is_ignored(gateway: Gateway) -> None:
    batch_number = propose(gateway)
    tell(gateway, "raft", committed(batch_number, index=10))
    ask(gateway, 2, "Put", put())
    tell(gateway, "raft", committed(only_turn(gateway).batch_number))
    assert gateway.answers == []


def test_commit_report_after_a_leader_change_answers_the_call(gateway: Gateway) -> None:
    """The next leader has committed the first copy. The second one gets no early reply, because it has no effect."""
    batch_number = propose(gateway)
    lead(gateway, 4, OTHER)
    assert only_turn(gateway).after is None
    tell(gateway, "raft", committed(batch_number))
    assert [(call_id, code) for call_id, code, _ in gateway.answers] == [(1, 0)]


def test_repeated_proposal_gets_no_early_reply(gateway: Gateway) -> None:
    """The first copy may be in the log; only applying shows which one takes effect."""
    batch_number = propose(gateway)
    tell(gateway, "raft", gateway_raft.ProposalRefused(batch_number=batch_number, code=ErrorCode.NO_LEADER))
    again = only_turn(gateway, RETRY_MS)
    assert isinstance(again, gateway_raft.ProposeBatch)
    assert (again.batch_number, again.after) == (batch_number, None)


def test_no_early_reply_with_an_alarm_or_before_the_first_store_report(gateway: Gateway) -> None:
    """An alarm can refuse the put."""
    alarms = ((int(rpc.NOSPACE), MemberId(OTHER)),)
    raised = gateway_applier.StoreProgressed(
        applied=Index(8), revision=Revision(8), compacted=Revision(0), logical_bytes=0, alarms=alarms
    )
    tell(gateway, "applier", raised)
    tell(gateway, "applier", applied(propose(gateway, after=None), 0))
    progress(gateway, 9)
    tell(gateway, "raft", committed(propose(gateway, 2, after=9), index=10))
    tell(gateway, "supervisor", lifecycle.ActorStarted(actor="applier", incarnation=Incarnation(9)))
    mark_caught_up(gateway)
    propose(gateway, 3, after=None)


def test_no_early_reply_while_authentication_is_enabled(gateway: Gateway) -> None:
    """Permissions are checked when the put is applied."""
    ask(gateway, 1, "Put", put())
    changed = AuthChanged(applied=Index(8), enabled=True, revision=2, root_users=(), token_changes=())
    tell(gateway, "applier", changed)
    batch = only_turn(gateway)
    assert isinstance(batch, gateway_raft.ProposeBatch)
    assert batch.after is None


def test_applier_request_after_early_reply_follows_await_entry(gateway: Gateway) -> None:
    tell(gateway, "raft", committed(propose(gateway)))
    assert turn(gateway) == []
    ask(gateway, 2, "Range", get(serializable=True))
    sent = [each.message for each in gateway.end_turn(Millis(0)) if isinstance(each, Send) and each.to == "applier"]
    assert [message.kind for message in sent] == ["AwaitEntry", "ServeReads"]
    assert sent[0] == AwaitEntry(index=Index(9))
    ask(gateway, 3, "Range", get(serializable=True))
    assert isinstance(only_turn(gateway), raft_applier.ServeReads)


@pytest.mark.parametrize("late", [False, True], ids=["before", "after"])
def test_restarted_applier_gets_no_await_entry(gateway: Gateway, *, late: bool) -> None:
    """It replays the log, which can take long; this holds also for a late commit report."""
    batch_number = propose(gateway)
    if not late:
        tell(gateway, "raft", committed(batch_number))
    tell(gateway, "supervisor", lifecycle.ActorStarted(actor="applier", incarnation=Incarnation(9)))
    if late:
        tell(gateway, "raft", committed(batch_number))
    tell(gateway, "supervisor", lifecycle.ActorStarted(actor="raft", incarnation=Incarnation(9)))
    assert gateway.answers == [(1, ErrorCode.TIMEOUT_CONNECTION_LOST, b"") if late else (1, 0, answer(9))]
    mark_caught_up(gateway)
    ask(gateway, 2, "Range", get(serializable=True))
    assert isinstance(only_turn(gateway), raft_applier.ServeReads)


def test_read_in_flight_can_return_the_state_before_an_early_reply(gateway: Gateway) -> None:
    """Both calls overlap, so either order is linearizable."""
    batch_number = propose(gateway)
    ask(gateway, 2, "Range", get())
    read = only_turn(gateway).batch_number
    tell(gateway, "raft", committed(batch_number))
    tell(gateway, "applier", served(read, (0, b"before"), index=8))
    assert gateway.answers == [(1, 0, answer(9)), (2, 0, b"before")]


def test_gateway_fails_if_the_store_contradicts_an_early_reply(gateway: Gateway) -> None:
    """The next report of the same entry shows it."""
    tell(gateway, "raft", committed(propose(gateway)))
    progress(gateway, 9)
    wrong = gateway_applier.StoreProgressed(
        applied=Index(9), revision=Revision(8), compacted=Revision(0), logical_bytes=0
    )
    with pytest.raises(InvariantViolation, match="clients have seen 9"):
        tell(gateway, "applier", wrong)


@pytest.mark.parametrize(
    ("bodies", "name", "after"),
    [
        ([put()], "Put", 8),
        ([put()] * EARLY_REPLY_COMMANDS_MAX, "Put", 8),
        ([put()] * (EARLY_REPLY_COMMANDS_MAX + 1), "Put", None),
        ([put(value=bytes(10_000))] * (EARLY_REPLY_BYTES_MAX // 10_000 + 1), "Put", None),
        ([put(), rpc.PutRequest(key=b"k", value=b"v", lease=7).SerializeToString()], "Put", None),
        ([rpc.PutRequest(key=b"k", value=b"v", prev_kv=True).SerializeToString()], "Put", None),
        ([rpc.DeleteRangeRequest(key=b"k").SerializeToString()], "DeleteRange", None),
    ],
    ids=["one", "many", "too many", "too large", "lease", "previous", "no put"],
)
def test_only_small_batches_of_plain_puts_get_early_replies(
    gateway: Gateway, bodies: list[bytes], name: str, after: int | None
) -> None:
    """The result of other commands depends on the store."""
    for call_id, body in enumerate(bodies, 1):
        ask(gateway, call_id, name, body)
    batch = only_turn(gateway)
    assert isinstance(batch, gateway_raft.ProposeBatch)
    assert batch.after == after


def test_resumed_gateway_takes_no_result_of_its_earlier_batch_with_that_number(gateway: Gateway) -> None:
    number = propose(gateway)
    tell(gateway, "applier", applied(number, 0).model_copy(update={"crc": 1}))
    tell(gateway, "applier", applied(number + 50, 0, index=10))
    assert gateway.answers == []
    assert propose(gateway, 2, after=None) == number + 51


@pytest.mark.parametrize("later_starts", [0, 5000])
def test_gateway_numbers_its_batches_after_those_that_its_store_has(gateway: Gateway, later_starts: int) -> None:
    """After a rollback the store would drop them as duplicates, also those that have had an early reply."""
    last = (gateway.identity.incarnation + later_starts, 70)
    state = {"applied": 8, "revision": 8, "compacted": 0, "logical_bytes": 0}
    tell(gateway, "applier", gateway_applier.StoreProgressed(**state, last_batch=last))
    stored = [each.message.incarnation for each in gateway.end_turn(Millis(0)) if isinstance(each, SendOperator)]
    assert stored == [last[0] + 1] * bool(later_starts)
    ask(gateway, 1, "Put", put())
    assert decode_batch(only_turn(gateway).data).origin[1:] > last


def test_resumed_gateway_does_not_repeat_the_id_of_a_lease() -> None:
    def first_grant(now: int) -> bytes:
        lead(gateway := make_core(), 3)
        grant = rpc.LeaseGrantRequest(TTL=60).SerializeToString()
        gateway.submit(1, method("LeaseGrant", "Lease"), grant, Millis(now), None)
        return bytes(only_turn(gateway, now).data)

    assert first_grant(1) == first_grant(1) != first_grant(2)
