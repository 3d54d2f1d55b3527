"""The check of a txn equals a simple reference implementation, and its work is linear in the size of the txn."""

import sys
from collections.abc import Callable, Iterable
from types import FrameType

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kv_requests import check_txn

from actors.gateway.services.kv.validation import (
    KeyRange,
    TxnCheckResult,
    check_delete,
    check_put,
    check_range,
    txn_steps,
)
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.expensive_requests import compares, deep_txn, empty_txn, put_and_delete_in_turn, put_or_delete, txn_of

KEYS = st.sampled_from([b"", b"\0", b"a", b"a\0", b"b", b"c", b"d"])
ENDS = st.sampled_from([b"", b"", b"\0", b"a", b"b", b"b\0", b"c", b"z"])
PUTS = st.builds(lambda key: rpc.RequestOp(request_put=rpc.PutRequest(key=key)), KEYS)
DELETIONS = st.builds(
    lambda key, end: rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, range_end=end)), KEYS, ENDS
)
OTHERS = st.sampled_from(
    [rpc.RequestOp(), *(rpc.RequestOp(request_range=rpc.RangeRequest(key=key)) for key in (b"a", b"a", b""))]
)
OPERATIONS_MAX = 6


def txns(depth: int) -> st.SearchStrategy[rpc.TxnRequest]:
    """Return a strategy for txns with up to `depth` nested levels; most of their operations are valid."""
    operation = PUTS | DELETIONS | DELETIONS | OTHERS
    if depth:
        operation |= st.builds(lambda txn: rpc.RequestOp(request_txn=txn), txns(depth - 1))
    branch = st.lists(operation, max_size=3)
    compared = st.lists(st.builds(lambda key: rpc.Compare(key=key), KEYS.filter(bool) | KEYS), max_size=1)
    return st.builds(
        lambda *parts: rpc.TxnRequest(compare=parts[0], success=parts[1], failure=parts[2]), compared, branch, branch
    )


# --- reference implementation ----------------------------------------------------------------------------


def shape(txn: rpc.TxnRequest, operations_max: int) -> ErrorCode:
    """Return the first error of a single operation or of the number of operations."""
    largest = max(len(txn.compare), len(txn.success), len(txn.failure))
    if largest > operations_max:
        return ErrorCode.TOO_MANY_OPERATIONS
    if not all(compare.key for compare in txn.compare):
        return ErrorCode.EMPTY_KEY
    for operation in (*txn.success, *txn.failure):
        rules: dict[str | None, Callable[[], ErrorCode]] = {
            None: lambda: ErrorCode.KEY_NOT_FOUND,
            "request_range": lambda: check_range(operation.request_range),  # noqa: B023 - called in this round
            "request_put": lambda: check_put(operation.request_put),  # noqa: B023
            "request_delete_range": lambda: check_delete(operation.request_delete_range),  # noqa: B023
            "request_txn": lambda: shape(operation.request_txn, operations_max - largest),  # noqa: B023
        }
        if code := rules[operation.WhichOneof("request")]():
            return code
    return ErrorCode.OK


def covered(key: bytes, deleted: Iterable[KeyRange]) -> bool:
    """Return whether a deletion includes `key`; as in etcd, a range end of one zero byte is not special here."""
    return any(first <= key < end if end else key == first for first, end in deleted)


def written(branch: Iterable[rpc.RequestOp]) -> tuple[set[bytes], list[KeyRange]] | None:
    """Return the keys and the deleted ranges of a branch, or None if it can write a key twice."""
    operations = list(branch)
    deletions = [each.request_delete_range for each in operations if each.HasField("request_delete_range")]
    deleted = [(each.key, each.range_end) for each in deletions]
    put: set[bytes] = set()
    for txn in [each.request_txn for each in operations if each.HasField("request_txn")]:
        both = [written(txn.success), written(txn.failure)]
        for one in both:
            if one is None or one[0] & put or any(covered(key, deleted) for key in one[0]):
                return None
        for one in both:
            assert one is not None
            put |= one[0]
            deleted += one[1]
    for key in [each.request_put.key for each in operations if each.HasField("request_put")]:
        if key in put or covered(key, deleted):
            return None
        put.add(key)
    return put, deleted


def operations_of(txn: rpc.TxnRequest) -> list[str | None]:
    kinds: list[str | None] = []
    for operation in (*txn.success, *txn.failure):
        kinds.append(operation.WhichOneof("request"))
        kinds += ["compare"] * len(operation.request_txn.compare)
        kinds += operations_of(operation.request_txn)
    return kinds


def plain_verdict(txn: rpc.TxnRequest) -> TxnCheckResult:
    """Check a txn by comparing every put with every earlier write."""
    code = shape(txn, OPERATIONS_MAX)
    if not code and (written(txn.success) is None or written(txn.failure) is None):
        code = ErrorCode.DUPLICATE_KEY
    if code:
        return TxnCheckResult(code)
    kinds = operations_of(txn)
    return TxnCheckResult(
        code,
        read_only=set(kinds) <= {"request_range"},
        has_put="request_put" in kinds,
    )


@given(txns(3))
def test_check_equals_the_reference_implementation(txn: rpc.TxnRequest) -> None:
    assert check_txn(txn, OPERATIONS_MAX)._replace(lookup=None, reads=0, operations=0) == plain_verdict(txn)


# --- work ----------------------------------------------------------------------------------------------


def calls_of(work: Callable[[], object]) -> int:
    """Return the number of function calls in `work`, including C functions; it does not depend on the machine."""
    calls = 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(before)
    return calls


def largest_txns() -> dict[str, Callable[[int], rpc.TxnRequest]]:
    """Return generators for the most expensive txns of a given size in bytes."""
    leaves = (put_or_delete, put_and_delete_in_turn, empty_txn, compares)
    made = {leaf.__name__: lambda size, leaf=leaf: txn_of(leaf, size) for leaf in leaves}
    return {**made, "deep": lambda size: rpc.TxnRequest.FromString(deep_txn(size))}


@pytest.mark.parametrize("name", largest_txns())
def test_check_is_linear_and_its_steps_are_short(name: str) -> None:
    """A txn of four times the size needs about four times the work in short steps; a quadratic check needs 16 times."""
    make = largest_txns()[name]
    steps, longest = [], []
    for size in (15_000, 60_000):
        txn = make(size)
        running = txn_steps(txn, 128)
        each = []
        while True:
            ended: list[object] = []
            each.append(calls_of(lambda: ended.append(next(running, running))))  # noqa: B023 - called in this round
            if ended == [running]:
                break
        steps.append(sum(each))
        longest.append(max(each))

    assert steps[1] < 6 * steps[0]
    assert longest[1] < 20_000
