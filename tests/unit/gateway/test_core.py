"""The gateway's core: batches, refusals, deadlines and changes of leader."""

from collections.abc import Iterator
from random import Random

import pytest
from core_parts import mark_caught_up

from actors.gateway.actor import Gateway
from actors.gateway.core.methods import Method
from actors.gateway.services.table import METHODS
from actors.runtime.actor import Source
from actors.runtime.effects import Send
from config.cluster import ClusterConfig, LimitsConfig, StorageConfig
from config.node import NodeConfig
from protocol.commands import decode_batch
from protocol.errors import ErrorCode
from protocol.message import LocalMessage
from protocol.messages import gateway_applier, gateway_raft, lifecycle
from protocol.node import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, Revision, StoreId, Term
from testing.simulator.storage.power_cut_disk import SimDisk

ME = MemberId(2)
INCARNATION = Incarnation(4)


def core(**limits: int) -> Gateway:
    """Return a gateway that knows no leader."""
    node = NodeConfig(name="n", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3")
    config = ClusterConfig(nodes=(node,), limits=LimitsConfig(**limits), storage=StorageConfig(quota_bytes=4096))
    made = Gateway(NodeIdentity(ClusterId(1), ME, "n", StoreId(3), INCARNATION, ()), config, SimDisk(Random(1)))
    mark_caught_up(made)
    return made


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    """Return a gateway with a leader; check its invariants after the test."""
    made = core()
    lead(made, 1)
    yield made
    made.check_invariants()


def lead(gateway: Gateway, term: int, leader: int = 2) -> None:
    message = gateway_raft.LeadershipChanged(term=Term(term), leader=MemberId(leader), members=())
    gateway.handle(message, Source("raft"), Millis(0))


def method(name: str) -> Method:
    return METHODS[f"/etcdserverpb.KV/{name}".encode()]


def put(key: bytes = b"k", value: bytes = b"v", **more: object) -> bytes:
    return rpc.PutRequest(key=key, value=value, **more).SerializeToString()  # type: ignore[arg-type]


def turn(gateway: Gateway, now: int = 0) -> list[LocalMessage]:
    """End a turn; return its messages except `ServingClientsChanged`."""
    messages = [effect.message for effect in gateway.end_turn(Millis(now)) if isinstance(effect, Send)]
    return [message for message in messages if not isinstance(message, gateway_raft.ServingClientsChanged)]  # type: ignore[misc]


def applied(batch_number: int, *codes: int) -> gateway_applier.CommandsApplied:
    results = tuple((code, b"" if code else b"response") for code in codes)
    return gateway_applier.CommandsApplied(
        incarnation=INCARNATION, batch_number=batch_number, results=results, applied=Index(9), revision=Revision(5)
    )


def test_calls_of_one_turn_share_a_batch_and_get_their_own_results(gateway: Gateway) -> None:
    for call_id in (10, 11, 12):
        gateway.submit(call_id, method("Put"), put(b"k%d" % call_id), Millis(0), None)
    (message,) = turn(gateway)
    assert isinstance(message, gateway_raft.ProposeBatch)
    batch = decode_batch(message.data)
    assert (batch.origin.member, batch.origin.incarnation) == (ME, INCARNATION)
    assert [command.body for command in batch.commands] == [put(b"k10"), put(b"k11"), put(b"k12")]
    gateway.handle(applied(message.batch_number, 0, ErrorCode.LEASE_NOT_FOUND, 0), Source("applier"), Millis(1))
    assert gateway.answers == [(10, 0, b"response"), (11, ErrorCode.LEASE_NOT_FOUND, b""), (12, 0, b"response")]


@pytest.mark.parametrize(
    ("name", "body", "code"),
    [
        ("Put", put(b""), ErrorCode.EMPTY_KEY),
        ("Put", put(ignore_value=True), ErrorCode.VALUE_PROVIDED),
        ("Put", put(lease=3, ignore_lease=True), ErrorCode.LEASE_PROVIDED),
        ("Put", b"\xff\xff", ErrorCode.MALFORMED),
        ("Put", put(value=b"x" * 2_000_000), ErrorCode.REQUEST_TOO_LARGE),
        ("Range", b"", ErrorCode.EMPTY_KEY),
        ("Range", rpc.RangeRequest(key=b"k", sort_order=7).SerializeToString(), ErrorCode.INVALID_SORT_OPTION),  # type: ignore[arg-type]
        ("DeleteRange", b"", ErrorCode.EMPTY_KEY),
    ],
)
def test_invalid_request_is_refused_before_it_is_proposed(
    gateway: Gateway, name: str, body: bytes, code: ErrorCode
) -> None:
    """See etcd-semantics, rules 5, 9, 14."""
    gateway.submit(1, method(name), body, Millis(0), None)
    assert gateway.answers == [(1, code, b"")]
    assert turn(gateway) == []


def operation(**fields: object) -> rpc.RequestOp:
    return rpc.RequestOp(**fields)  # type: ignore[arg-type]


def put_op(key: bytes) -> rpc.RequestOp:
    return operation(request_put=rpc.PutRequest(key=key))


def delete_op(key: bytes, end: bytes = b"") -> rpc.RequestOp:
    return operation(request_delete_range=rpc.DeleteRangeRequest(key=key, range_end=end))


def nested(success: list[rpc.RequestOp], failure: list[rpc.RequestOp]) -> rpc.RequestOp:
    return operation(request_txn=rpc.TxnRequest(success=success, failure=failure))


@pytest.mark.parametrize(
    ("operations", "code"),
    [
        ([put_op(b"a"), put_op(b"a")], ErrorCode.DUPLICATE_KEY),
        ([put_op(b"b"), delete_op(b"a", b"c")], ErrorCode.DUPLICATE_KEY),
        ([delete_op(b"a", b"\0"), put_op(b"z")], 0),
        ([delete_op(b"a", b"c"), delete_op(b"b")], 0),
        ([nested([put_op(b"a")], [put_op(b"a")])], 0),
        ([nested([put_op(b"a")], []), put_op(b"a")], ErrorCode.DUPLICATE_KEY),
        ([nested([delete_op(b"a", b"c")], []), put_op(b"b")], ErrorCode.DUPLICATE_KEY),
        ([nested([delete_op(b"a")], [put_op(b"a")])], 0),
        ([operation()], ErrorCode.KEY_NOT_FOUND),
        ([put_op(b"%d" % number) for number in range(129)], ErrorCode.TOO_MANY_OPERATIONS),
        ([nested([put_op(b"%d" % number) for number in range(128)], [])], ErrorCode.TOO_MANY_OPERATIONS),
        ([nested([put_op(b"%d" % number) for number in range(127)], [])], 0),
    ],
)
def test_txn_with_duplicate_keys_or_too_many_operations_is_refused_in_both_branches(
    gateway: Gateway, operations: list[rpc.RequestOp], code: ErrorCode
) -> None:
    """See etcd-semantics, rules 21, 22."""
    for branch in ({"success": operations}, {"failure": operations}):
        gateway.answers.clear()
        request = rpc.TxnRequest(**branch)
        gateway.submit(1, method("Txn"), request.SerializeToString(), Millis(0), None)
        assert gateway.answers == ([(1, code, b"")] if code else [])
        gateway.cancel(1)


def test_refused_batch_is_proposed_again_with_the_same_number(gateway: Gateway) -> None:
    """With the same number, the applier recognises a duplicate."""
    gateway.submit(1, method("Put"), put(), Millis(0), None)
    (first,) = turn(gateway)
    refused = gateway_raft.ProposalRefused(batch_number=first.batch_number, code=ErrorCode.NO_LEADER)  # type: ignore[attr-defined]
    gateway.handle(refused, Source("raft"), Millis(1))
    assert gateway.answers == []
    gateway.wake(Millis(100))
    (second,) = turn(gateway, 100)
    assert (second.batch_number, second.data) == (first.batch_number, first.data)


def test_calls_without_leader_wait_until_their_deadline() -> None:
    """The error code depends on whose deadline it is, the client's or the gateway's."""
    gateway = core()
    gateway.submit(1, method("Put"), put(), Millis(0), Millis(300))
    gateway.submit(2, method("Put"), put(), Millis(0), None)
    assert turn(gateway) == []
    gateway.wake(Millis(400))
    assert gateway.answers == [(1, ErrorCode.DEADLINE_EXCEEDED, b"")]
    gateway.wake(Millis(7100))
    assert gateway.answers[1:] == [(2, ErrorCode.TIMEOUT, b"")]


def test_call_over_max_pending_requests_is_refused() -> None:
    gateway = core(max_pending_requests=2)
    for call_id in (1, 2, 3):
        gateway.submit(call_id, method("Put"), put(), Millis(0), None)
    assert gateway.answers == [(3, ErrorCode.TOO_MANY_REQUESTS, b"")]


def test_stop_answers_open_calls(gateway: Gateway) -> None:
    gateway.submit(1, method("Put"), put(), Millis(0), None)
    turn(gateway)
    gateway.handle(lifecycle.StopActor(), Source("supervisor"), Millis(1))
    assert gateway.answers == [(1, ErrorCode.STOPPED, b"")]
