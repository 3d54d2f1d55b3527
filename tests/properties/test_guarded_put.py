"""The txn of Kubernetes has the same effect and response whether it is recognised by its bytes or parsed."""

import random

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from actors.gateway.services.table import METHODS
from protocol.errors import ClientError
from protocol.protobuf.rpc_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest
from protocol.varint import varint
from storage.mvcc.guarded_put import guarded_put
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver

TXN = METHODS[b"/etcdserverpb.KV/Txn"]
LEASE = 2**62 + 1
UNKNOWN_FIELD = b"\x78\x01"


def txn(key: bytes, value: bytes, lease: int, mod_revision: int, else_get: bool) -> TxnRequest:
    return TxnRequest(
        compare=[Compare(key=key, target=Compare.MOD, mod_revision=mod_revision)],
        success=[RequestOp(request_put=PutRequest(key=key, value=value, lease=lease))],
        failure=[RequestOp(request_range=RangeRequest(key=key))] * else_get,
    )


txns = st.builds(
    txn,
    key=st.sampled_from([b"a", b"\x12", b"k" * 200]),
    value=st.sampled_from([b"1", b"v" * 127, b"v" * 128, b"v" * 20_000]),
    lease=st.sampled_from([0, 0, LEASE, 5]),
    mod_revision=st.integers(0, 4),
    else_get=st.booleans(),
)


@pytest.mark.slow
@given(st.lists(st.lists(txns, min_size=1, max_size=3), max_size=6))
def test_recognised_txns_give_same_responses_and_store(entries: list[list[TxnRequest]]) -> None:
    """An unknown field makes a txn take the general way. A restart empties the cache of versions."""
    fast, general = (StoreDriver(lambda disk=SimDisk(random.Random(0)): SimEngine(disk, "store")) for _ in range(2))  # noqa: B008
    for driver in (fast, general):
        driver.grant(LEASE)
    for number, requests in enumerate(entries):
        others = [TxnRequest.FromString(request.SerializeToString() + UNKNOWN_FIELD) for request in requests]
        assert all(guarded_put(request.SerializeToString()) for request in requests)
        assert not any(guarded_put(request.SerializeToString()) for request in others)
        assert fast.do(*requests) == general.do(*others)
        assert fast.store.counters == general.store.counters
        if number == 2:
            fast.restart()
            general.restart()
    assert list(fast.store.engine.scan(b"", b"\xff")) == list(general.store.engine.scan(b"", b"\xff"))


@given(txns, st.lists(st.tuples(st.integers(-12, 24), st.integers(0, 2), st.binary(max_size=2)), max_size=2))
def test_recognised_bytes_mean_what_protobuf_reads(request: TxnRequest, edits: list[tuple[int, int, bytes]]) -> None:
    """Bytes near both ends of a txn are replaced, added or removed."""
    body = request.SerializeToString()
    for at, removed, added in edits:
        body = body[:at] + added + body[at:][removed:]
    found = guarded_put(body)
    try:
        parsed = TxnRequest.FromString(body)
    except DecodeError:
        assert found is None
        return
    if found is not None:
        key, key_field, value_with_length, lease, mod_revision = found
        value = parsed.success[0].request_put.value
        assert parsed == txn(key, value, lease, mod_revision, bool(parsed.failure))
        assert key
        assert (key_field, value_with_length) == (b"\x0a" + varint(len(key)) + key, varint(len(value)) + value)


def test_limit_of_operations_applies() -> None:
    """With `max_txn_ops` 0, no txn may have an operation."""
    body = txn(b"a", b"1", 0, 0, else_get=True).SerializeToString()
    with pytest.raises(ClientError, match="too many operations"):
        TXN.check(body, 0)
    assert TXN.check(body, 1) == TXN.check(body + UNKNOWN_FIELD, 1)
