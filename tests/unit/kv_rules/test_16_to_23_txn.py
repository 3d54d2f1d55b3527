"""docs/reference/etcd-semantics.md, rules 16 to 23: compares, branches, operations and preconditions of txns."""

from typing import Any

import pytest

from protocol.errors import ErrorCode
from protocol.protobuf.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from testing.simulator.storage.store_driver import StoreDriver


def put_op(key: bytes, value: bytes = b"v", **options: Any) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=value, **options))


def range_op(key: bytes, range_end: bytes = b"", **options: Any) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, range_end=range_end, **options))


def delete_op(key: bytes, range_end: bytes = b"", **options: Any) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=range_end, **options))


def txn_op(txn: TxnRequest) -> RequestOp:
    return RequestOp(request_txn=txn)


def holds(store: StoreDriver, *compares: Compare) -> bool:
    """Return whether all compares hold; assert that a write txn and a read-only txn agree."""
    request = TxnRequest(compare=compares)
    succeeded: bool = store.one(request).response.succeeded
    assert store.txn_read(request).response.succeeded == succeeded
    return succeeded


def test_rule_16_txn_succeeds_if_all_compares_hold(store: StoreDriver) -> None:
    store.put(b"a", b"1")
    good, bad = Compare(key=b"a", version=1), Compare(key=b"a", version=2)
    assert holds(store)
    assert holds(store, good, good)
    assert not holds(store, good, bad)


@pytest.mark.parametrize(
    ("target", "field"),
    [
        (Compare.VERSION, "version"),
        (Compare.CREATE, "create_revision"),
        (Compare.MOD, "mod_revision"),
        (Compare.LEASE, "lease"),
    ],
)
def test_rule_16_numbers_of_missing_key_compare_as_zero(store: StoreDriver, target: Any, field: str) -> None:
    zero: dict[str, Any] = {"key": b"x", "target": target, field: 0}
    assert holds(store, Compare(result=Compare.EQUAL, **zero))
    assert holds(store, Compare(result=Compare.LESS, **{**zero, field: 1}))
    assert not holds(store, Compare(result=Compare.GREATER, **zero))


@pytest.mark.parametrize("result", [Compare.EQUAL, Compare.NOT_EQUAL, Compare.GREATER, Compare.LESS])
def test_rule_16_value_compare_of_missing_key_never_holds(store: StoreDriver, result: Any) -> None:
    assert not holds(store, Compare(key=b"x", target=Compare.VALUE, result=result, value=b"1"))
    assert not holds(store, Compare(key=b"x", target=Compare.VALUE, result=result))


def test_rule_17_range_compare_must_hold_for_every_key(store: StoreDriver) -> None:
    """An empty range compares like a missing key."""
    store.put(b"a", b"1")
    store.put(b"b", b"1")
    store.put(b"b", b"1")
    everywhere: dict[str, Any] = {"key": b"a", "range_end": b"c"}
    assert holds(store, Compare(target=Compare.VALUE, value=b"1", **everywhere))
    assert holds(store, Compare(target=Compare.VERSION, result=Compare.GREATER, version=0, **everywhere))
    assert not holds(store, Compare(target=Compare.VERSION, version=1, **everywhere))
    assert holds(store, Compare(target=Compare.VERSION, version=0, key=b"x", range_end=b"\x00"))
    assert not holds(store, Compare(target=Compare.VALUE, key=b"x", range_end=b"\x00", result=Compare.NOT_EQUAL))


def test_rule_17_missing_operand_is_zero_or_empty(store: StoreDriver) -> None:
    """Also if the operand of another target is set. An unknown comparison always holds."""
    store.put(b"a", b"")
    assert holds(store, Compare(key=b"a", target=Compare.VALUE))
    assert not holds(store, Compare(key=b"a", target=Compare.VERSION, value=b"1"))
    assert holds(store, Compare(key=b"a", target=Compare.VERSION, result=Compare.GREATER, value=b"1"))
    assert holds(store, Compare(key=b"a", result=9, version=77))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("result", "value", "outcome"),
    [
        (Compare.EQUAL, b"m", True),
        (Compare.NOT_EQUAL, b"m", False),
        (Compare.GREATER, b"l\xff", True),
        (Compare.GREATER, b"m", False),
        (Compare.LESS, b"m\x00", True),
        (Compare.LESS, b"m", False),
    ],
)
def test_rule_18_values_compare_bytewise(store: StoreDriver, result: Any, value: bytes, outcome: bool) -> None:
    store.put(b"a", b"m")
    assert holds(store, Compare(key=b"a", target=Compare.VALUE, result=result, value=value)) is outcome


def test_rule_18_lease_compare_uses_lease_id(store: StoreDriver) -> None:
    store.grant(7)
    store.put(b"a", lease=7)
    assert holds(store, Compare(key=b"a", target=Compare.LEASE, lease=7))
    assert not holds(store, Compare(key=b"a", target=Compare.LEASE, lease=8))


def test_rule_19_operations_see_earlier_operations(store: StoreDriver) -> None:
    store.put(b"a", b"1")
    store.put(b"z", b"1")
    every = range_op(b"\x00", b"\x00")
    ops = [every, put_op(b"b", b"2"), every, delete_op(b"a", b"b"), every, delete_op(b"a", b"c", prev_kv=True), every]
    responses = store.one(TxnRequest(success=ops)).response.responses
    seen = [
        (answer.response_range.header.revision, [pair.key for pair in answer.response_range.kvs])
        for answer in responses[::2]
    ]
    assert seen == [(3, [b"a", b"z"]), (4, [b"a", b"b", b"z"]), (4, [b"b", b"z"]), (4, [b"z"])]
    assert [answer.response_range.count for answer in responses[::2]] == [2, 3, 2, 1]
    assert [pair.key for pair in responses[5].response_delete_range.prev_kvs] == [b"b"]


def test_rule_19_range_at_old_revision_ignores_changes_of_txn(store: StoreDriver) -> None:
    store.put(b"a", b"1")
    store.put(b"a", b"2")
    old = range_op(b"\x00", b"\x00", revision=2)
    responses = store.one(TxnRequest(success=[put_op(b"a", b"3"), put_op(b"b"), old, delete_op(b"a"), old])).response
    for answer in (responses.responses[2], responses.responses[4]):
        assert [(pair.key, pair.value) for pair in answer.response_range.kvs] == [(b"a", b"1")]
        assert answer.response_range.count == 1


def test_rule_19_nested_compares_see_state_before_txn(store: StoreDriver) -> None:
    nested = TxnRequest(compare=[Compare(key=b"a", version=0)], success=[put_op(b"absent")], failure=[put_op(b"there")])
    answer = store.one(TxnRequest(success=[put_op(b"a"), txn_op(nested)])).response
    assert answer.responses[1].response_txn.succeeded
    assert store.range(b"absent").response.count == 1
    assert store.range(b"there").response.count == 0


def test_rule_20_read_only_txn_is_served_as_read(store: StoreDriver) -> None:
    """The response is the same, without a log entry; this includes nested txns."""
    store.put(b"a", b"1")
    store.put(b"b", b"2")
    nested = TxnRequest(compare=[Compare(key=b"x", version=1)], failure=[range_op(b"b")])
    request = TxnRequest(success=[range_op(b"a"), txn_op(nested), range_op(b"\x00", b"\x00", limit=1)])
    entries = len(store.entries)
    read = store.txn_read(request)
    assert len(store.entries) == entries
    assert read == store.one(request)
    assert read.response.header.revision == 3
    assert store.txn_read(TxnRequest(success=[range_op(b"a", revision=9)])).code == ErrorCode.FUTURE_REVISION
    assert store.txn_read(TxnRequest(success=[put_op(b"a")])).code == ErrorCode.MALFORMED


def test_rule_21_overlapping_deletions_are_allowed(store: StoreDriver) -> None:
    """The second one deletes nothing. The gateway refuses duplicate puts, not the store."""
    store.put(b"a")
    answer = store.one(TxnRequest(success=[delete_op(b"a", b"z"), delete_op(b"a")])).response
    assert [each.response_delete_range.deleted for each in answer.responses] == [1, 0]


def test_rule_21_key_written_twice_has_consistent_history(store: StoreDriver) -> None:
    """The gateway refuses such a txn; without that check, versions, counts and history would still be consistent."""
    store.put(b"a", b"0")
    store.one(TxnRequest(success=[put_op(b"a", b"1"), put_op(b"a", b"2"), delete_op(b"a"), put_op(b"a", b"3")]))
    pair = store.range(b"a").response.kvs[0]
    assert (pair.value, pair.create_revision, pair.version) == (b"3", 3, 1)
    store.put(b"a", b"4")
    assert store.range(b"a", revision=3).response.kvs[0].value == b"3"
    store.compact(4)
    store.finish_compaction()
    assert len(list(store.store.engine.scan(b"r", b"s"))) == 1


def test_rule_21_ignore_value_after_deletion_gives_empty_value(store: StoreDriver) -> None:
    """The check for duplicate keys accepts this txn, because its deletion has no upper bound. etcd crashes here; actd
    makes a new pair.
    """
    store.put(b"a", b"old")
    doomed = RequestOp(request_delete_range=DeleteRangeRequest(key=b"a", range_end=b"\x00"))
    assert store.one(TxnRequest(success=[doomed, put_op(b"a", b"", ignore_value=True)])).code == ErrorCode.OK
    pair = store.range(b"a").response.kvs[0]
    assert (pair.value, pair.create_revision, pair.version) == (b"", 3, 1)


def test_rule_22_empty_operation_is_refused(store: StoreDriver) -> None:
    """The error is that for a missing key, as in etcd."""
    assert store.one(TxnRequest(success=[put_op(b"a"), RequestOp()])).code == ErrorCode.KEY_NOT_FOUND
    assert store.store.revision == 1


@pytest.mark.parametrize(
    ("operation", "code"),
    [
        (put_op(b"a", lease=9), ErrorCode.LEASE_NOT_FOUND),
        (put_op(b"absent", b"", ignore_value=True), ErrorCode.KEY_NOT_FOUND),
        (range_op(b"a", revision=99), ErrorCode.FUTURE_REVISION),
        (range_op(b"a", revision=2), ErrorCode.COMPACTED),
        (range_op(b"a", revision=4), ErrorCode.FUTURE_REVISION),
    ],
)
def test_rule_23_invalid_operation_fails_whole_txn(store: StoreDriver, operation: RequestOp, code: ErrorCode) -> None:
    """All operations of the chosen branches are checked before the first write."""
    store.put(b"a")
    store.put(b"a")
    store.compact(3)
    before = store.hash_kv()
    for request in (
        TxnRequest(success=[put_op(b"new"), operation]),
        TxnRequest(success=[put_op(b"new"), txn_op(TxnRequest(success=[operation]))]),
    ):
        assert store.one(request).code == code
        assert store.store.revision == 3
        assert store.range(b"new").response.count == 0
    assert store.hash_kv().response.hash == before.response.hash


def test_rule_23_puts_are_checked_before_ranges(store: StoreDriver) -> None:
    refused = txn_op(TxnRequest(success=[put_op(b"absent", b"", ignore_value=True)]))
    answer = store.one(TxnRequest(success=[range_op(b"a", revision=99), refused]))
    assert answer.code == ErrorCode.KEY_NOT_FOUND


@pytest.mark.parametrize("writes", [[], [put_op(b"new")]])
def test_rule_23_negative_revision_in_txn_is_compacted(store: StoreDriver, writes: list[RequestOp]) -> None:
    """Outside a txn it means the current revision. In a txn, etcd accepts only -1, and only before the first
    compaction.
    """
    store.put(b"a")
    assert store.range(b"a", revision=-2).response.count == 1
    for revision, code in ((-2, ErrorCode.COMPACTED), (-1, ErrorCode.OK)):
        assert store.one(TxnRequest(success=[*writes, range_op(b"a", revision=revision)])).code == code
    store.compact(store.store.revision)
    assert store.one(TxnRequest(success=[*writes, range_op(b"a", revision=-1)])).code == ErrorCode.COMPACTED


def test_rule_23_other_branch_is_not_checked(store: StoreDriver) -> None:
    answer = store.one(TxnRequest(success=[put_op(b"a")], failure=[put_op(b"b", lease=9)]))
    assert answer.code == ErrorCode.OK


def test_rule_23_response_does_not_depend_on_the_other_commands_of_its_entry(store: StoreDriver) -> None:
    """Those that do not fit into the entry's room are read afterwards."""
    store.store.room_bytes = 50_000
    old, new = b"x" * 20_000, b"y" * 20_000
    store.put(b"big", old)
    txn = TxnRequest(success=[range_op(b"big"), put_op(b"a")])
    putting = PutRequest(key=b"big", value=new, prev_kv=True)
    first, put, second, deleted = store.do(txn, putting, txn, DeleteRangeRequest(key=b"big", prev_kv=True))
    found = [answer.response.responses[0].response_range.kvs[0].value for answer in (first, second)]
    assert found == [put.response.prev_kv.value, deleted.response.prev_kvs[0].value] == [old, new]


def test_postponed_range_counts_the_keys_of_its_own_revision(store: StoreDriver) -> None:
    """The first range takes the room of the entry."""
    store.store.room_bytes = 50_000
    for key in (b"a", b"b", b"c"):
        store.put(key, bytes(60_000))
    page = RequestOp(request_range=RangeRequest(key=b"a", range_end=b"z", limit=1))
    answer, _ = store.do(TxnRequest(success=[page, page, put_op(b"d")]), PutRequest(key=b"e"))
    found = answer.response.responses[1].response_range
    assert (len(found.kvs), found.more, found.count) == (1, True, 3)
