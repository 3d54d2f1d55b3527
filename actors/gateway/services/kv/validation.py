"""Refuses the same invalid requests as etcd's API layer, before they are proposed.

Source: etcd-semantics, rules 5, 9, 14, 21, 22.

A txn must not write a key twice, so the `Writes` of its branches are compared and merged. Each write is a range of
keys; a put is a range with one key. The number of ranges that contain a key is the number of first keys up to it, minus
the number of ends up to it. So some range contains some put if, summed over all puts, there are more first keys than
ends. This needs only three sorted sets: puts, first keys and ends. Comparing and merging two sets takes time in
proportion to the smaller one, so a txn with n operations takes n log² n at any depth of nesting.

Invariant: applying a request does not need these checks again.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable
from itertools import repeat
from typing import Final, NamedTuple

from actors.gateway.core.methods import Lookup
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import KEY_LIMIT_BYTES_MIN

KeyRange = tuple[bytes, bytes]
"""First key and end, in the API's form: an empty end means the first key alone."""

OPERATIONS_PER_STEP: Final = 1000
"""Operations of a txn that are checked in one step, which takes one or two milliseconds."""


class _Keys:
    """A set of keys in a few sorted lists; a new list is merged with those that are not longer."""

    __slots__ = ("count", "lists")

    def __init__(self, keys: Iterable[bytes]) -> None:
        self.lists = [sorted(keys)]
        self.count = len(self.lists[0])

    def add(self, other: _Keys) -> None:
        """Add the keys of another set, which must not be used afterwards."""
        lists = self.lists
        for keys in other.lists:
            while lists and len(lists[-1]) <= len(keys):
                keys += lists.pop()
                keys.sort()  # Timsort merges two sorted halves in linear time
            lists.append(keys)
        self.count += other.count


def _pairs(lower: _Keys, upper: _Keys) -> int:
    """Return the number of pairs of a key in `lower` and one in `upper` that is not smaller."""
    pairs = 0
    if lower.count >= upper.count:
        for keys in lower.lists:
            for fewer in upper.lists:
                pairs += sum(map(bisect_right, repeat(keys), fewer))
        return pairs
    for keys in upper.lists:
        for fewer in lower.lists:
            pairs += len(keys) * len(fewer) - sum(map(bisect_left, repeat(keys), fewer))
    return pairs


class Writes:
    """The puts and deletions of one branch."""

    __slots__ = ("_ends", "_first", "_puts")

    def __init__(self, puts: list[bytes], deleted: Iterable[KeyRange]) -> None:
        """Like etcd, ignore a deletion whose end is not greater than its first key, for example one zero byte."""
        ranges = [(key, end or key + b"\0") for key, end in deleted if key < end or not end]
        self._puts = _Keys(puts)
        self._first = _Keys([*puts, *[first for first, _ in ranges]])
        self._ends = _Keys([*[key + b"\0" for key in puts], *[end for _, end in ranges]])

    def __len__(self) -> int:
        return self._first.count

    def overlap_puts(self, later: Writes) -> bool:
        """Return whether a put in `later` has a key that is written here."""
        return _pairs(self._first, later._puts) > _pairs(self._ends, later._puts)

    def merge(self, other: Writes) -> Writes:
        """Return the union of both; neither must be used afterwards."""
        larger, smaller = (self, other) if self._first.count >= other._first.count else (other, self)
        larger._puts.add(smaller._puts)
        larger._first.add(smaller._first)
        larger._ends.add(smaller._ends)
        return larger


NO_WRITES: Final = Writes([], ())
"""For a branch without writes."""


def check_range(request: rpc.RangeRequest) -> ErrorCode:
    """Return OK, or why a Range is refused."""
    if not request.key:
        return ErrorCode.EMPTY_KEY
    if request.sort_order not in (0, 1, 2) or request.sort_target not in (0, 1, 2, 3, 4):
        return ErrorCode.INVALID_SORT_OPTION
    return ErrorCode.OK


def check_range_stream(request: rpc.RangeRequest) -> ErrorCode:
    """Return OK, or why a RangeStream is refused: it supports only key order, and no filters by revision."""
    code = check_range(request)
    if code:
        return code
    if request.sort_order and (request.sort_order, request.sort_target) != (rpc.RangeRequest.ASCEND, 0):
        return ErrorCode.RANGE_STREAM_SORTED
    filters = request.min_mod_revision, request.max_mod_revision, request.min_create_revision
    return ErrorCode.RANGE_STREAM_FILTERED if any((*filters, request.max_create_revision)) else ErrorCode.OK


def check_put(request: rpc.PutRequest) -> ErrorCode:
    """Return OK, or why a Put is refused."""
    if not request.key:
        return ErrorCode.EMPTY_KEY
    if request.ignore_value and request.value:
        return ErrorCode.VALUE_PROVIDED
    if request.ignore_lease and request.lease:
        return ErrorCode.LEASE_PROVIDED
    return ErrorCode.OK


def check_delete(request: rpc.DeleteRangeRequest) -> ErrorCode:
    """Return OK, or why a DeleteRange is refused."""
    return ErrorCode.OK if request.key else ErrorCode.EMPTY_KEY


class TxnCheckResult(NamedTuple):
    """OK or the reason for a refusal, and what the branches of a txn can do."""

    code: ErrorCode
    read_only: bool = False
    """No branch writes, so the txn needs no log entry (etcd-semantics, rule 20)."""
    has_put: bool = False
    """A branch has a put, so the quota applies."""
    lookup: Lookup | None = None
    can_scan: bool = False
    """It compares a range."""
    reads: int = 0
    """Its ranges, and its compares of values."""
    operations: int = 0
    """Its compares and operations, with those of nested txns."""


type Steps[T] = Generator[None, None, T]
"""A check that pauses after about `OPERATIONS_PER_STEP` operations and returns its result at the end."""


def txn_steps(request: rpc.TxnRequest, operations_max: int) -> Steps[TxnCheckResult]:
    """Check a txn in steps, because the largest requests have hundreds of thousands of operations."""
    check = _TxnCheck()
    try:
        yield from check.txn(request, operations_max, inner=False)
    except ClientError as refused:
        return TxnCheckResult(refused.code)
    if check.writes_twice:
        return TxnCheckResult(ErrorCode.DUPLICATE_KEY)
    lookup = None
    if check.copied_keys or check.long_keys or check.deleted_ranges:
        lookup = Lookup(tuple(check.copied_keys), tuple(check.long_keys), tuple(check.deleted_ranges))
    return TxnCheckResult(
        ErrorCode.OK, not check.writes, check.has_put, lookup, check.can_scan, check.reads, check.total
    )


class _TxnCheck:
    """The check of one txn. Each level of nesting returns what its branches write."""

    __slots__ = (
        "_until_pause",
        "can_scan",
        "copied_keys",
        "deleted_ranges",
        "has_put",
        "long_keys",
        "reads",
        "total",
        "writes",
        "writes_twice",
    )

    def __init__(self) -> None:
        self.copied_keys: dict[bytes, None] = {}
        """Each once, because only one branch can put it."""
        self.long_keys: list[bytes] = []
        self.deleted_ranges: dict[KeyRange, None] = {}
        self.can_scan = False
        self.reads = self.total = 0
        self.has_put = False
        self.writes = False
        """Whether there is any operation but ranges; like etcd, count each nested txn as a write."""
        self.writes_twice = False
        """Whether a branch can write a key twice; etcd checks this last."""
        self._until_pause = OPERATIONS_PER_STEP

    def txn(self, txn: rpc.TxnRequest, operations_max: int, *, inner: bool) -> Steps[tuple[Writes, Writes]]:
        """Return what the two branches write; it can be incomplete for the outermost txn, where it is not needed."""
        compares, success, failure = txn.compare, txn.success, txn.failure
        largest = max(len(compares), len(success), len(failure))
        self.total += len(compares) + len(success) + len(failure)
        if largest > operations_max:
            raise ClientError(ErrorCode.TOO_MANY_OPERATIONS)
        for compare in compares:
            if not compare.key:
                raise ClientError(ErrorCode.EMPTY_KEY)
            self.can_scan |= bool(compare.range_end)
            self.reads += compare.target == rpc.Compare.VALUE
        self._until_pause -= 1 + len(compares)
        if self._until_pause <= 0:
            self._until_pause = OPERATIONS_PER_STEP
            yield
        left = operations_max - largest
        return (
            (yield from self._branch(success, left, inner=inner)) if success else NO_WRITES,
            (yield from self._branch(failure, left, inner=inner)) if failure else NO_WRITES,
        )

    def _branch(self, branch: Iterable[rpc.RequestOp], operations_left: int, *, inner: bool) -> Steps[Writes]:
        puts: list[bytes] = []
        deleted: list[KeyRange] = []
        nested: list[tuple[Writes, Writes]] = []
        for operation in branch:
            request_type = operation.WhichOneof("request")
            code = ErrorCode.OK
            if request_type == "request_range":
                code = check_range(operation.request_range)
                self.reads += 1
            elif request_type == "request_put":
                code = self._put(operation.request_put, puts)
            elif request_type == "request_delete_range":
                code = check_delete(operation.request_delete_range)
                deleted.append((operation.request_delete_range.key, operation.request_delete_range.range_end))
                if deleted[-1][1]:
                    self.deleted_ranges[deleted[-1]] = None
            elif request_type == "request_txn":
                self.writes = True
                branches = yield from self.txn(operation.request_txn, operations_left, inner=True)
                if branches[0] or branches[1]:
                    nested.append(branches)
            else:
                code = ErrorCode.KEY_NOT_FOUND
            if code:
                raise ClientError(code)
            self._until_pause -= 1
        if puts or deleted:
            self.has_put = self.has_put or bool(puts)
            self.writes = True
        self.writes_twice = self.writes_twice or len(set(puts)) < len(puts)
        can_overlap = bool(puts or deleted) if inner else bool(puts and deleted)
        if self.writes_twice or not (nested or can_overlap):
            return NO_WRITES
        return (yield from self._join(puts, deleted, nested))

    def _put(self, put: rpc.PutRequest, puts: list[bytes]) -> ErrorCode:
        key = put.key
        puts.append(key)
        if put.ignore_value:
            self.copied_keys[key] = None
        if len(key) > KEY_LIMIT_BYTES_MIN:
            self.long_keys.append(key)
        return check_put(put)

    def _join(self, puts: list[bytes], deleted: list[KeyRange], nested: list[tuple[Writes, Writes]]) -> Steps[Writes]:
        """Return what a branch writes, and set `writes_twice` by etcd's rules (etcd-semantics, rule 21).

        A branch's own deletions conflict with all puts in it, those of a nested txn only with later puts. The two
        branches of a txn exclude each other, so both can write the same key.
        """
        joined = Writes([], deleted)
        for success, failure in nested:
            for branch in (success, failure):
                if joined and branch:
                    self._until_pause -= 1 + len(branch) // 8
                    if self._until_pause <= 0:
                        self._until_pause = OPERATIONS_PER_STEP
                        yield
                    self.writes_twice = self.writes_twice or joined.overlap_puts(branch)
            joined = joined.merge(success).merge(failure)
        own = Writes(puts, ())
        self.writes_twice = self.writes_twice or joined.overlap_puts(own)
        return joined.merge(own)
