"""The compares of a txn: whether each holds for its key, or for every key of its range.

Implements docs/reference/etcd-semantics.md, rules 16 to 18. All compares of a txn, also nested ones, see the state
before it.

Many compares of ranges are evaluated in one pass over the pairs, regardless of how the ranges overlap. Each field is
replaced by its rank among the operands: odd if it equals one of them, even if it lies between two. The pairs are read
in key order. A compare is evaluated when all pairs of its range are read, and fails if the latest pair that contradicts
it is not before the range. Ranks limit the memory: at most three keys are kept per possible rank.

Example: the pairs a=5, b=7, c=5, and the compare "all of [b, d) are less than 6". After c, the latest value that is not
less than 6 is that of b, which is in the range. So the compare fails; for [c, d) it holds.

Invariant: regardless of their number and their ranges, the compares of a txn scan as many pairs as the store has, and
`SCANNED_PAIRS_MIN` more; and then each pair at most once per field.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import Compare, TxnRequest
from storage.key_ranges import merge_ranges
from storage.mvcc.key_count import KeyCount
from storage.mvcc.records import KV, STUB, create_revision_and_version, lease_of, request_bounds, trailer, value_of
from storage.mvcc.values import with_checked_value
from storage.mvcc.write_batch import Reader

_VALUE: Final = int(Compare.VALUE)
_NO_KEY: Final = b""
"""Before all keys."""

SCANNED_PAIRS_MIN: Final = 20_000
"""A txn can scan this number of pairs range by range, even if the store has fewer. Most txns need no more, because a
scan ends at the first pair that decides.
"""
SCAN_COST: Final = 100
"""The start of a scan counts as this number of pairs."""
PAIR_BYTES: Final = 4096
"""So many bytes of a compared value count as one more pair."""
VALUE_LOOKUPS_MAX: Final = 128
"""Then each value is read only once: a small one can share its block with one that is too large for the cache."""


class RangeCompare(NamedTuple):
    """A compare of one field in `[start, end)`; an `end` of None means no upper bound."""

    start: bytes
    end: bytes | None
    result: int
    operand: Any


class _LatestKeys:
    """The latest key for each rank or a lower one."""

    __slots__ = ("_keys", "_ranks")

    def __init__(self) -> None:
        self._ranks: list[int] = []
        self._keys: list[bytes] = []

    def add(self, rank: int, key: bytes) -> None:
        """Add a key after all others. It replaces those whose rank is not lower."""
        ranks, keys = self._ranks, self._keys
        while ranks and ranks[-1] >= rank:
            ranks.pop()
            keys.pop()
        ranks.append(rank)
        keys.append(key)

    def up_to(self, rank: int) -> bytes:
        """Return the latest key with at most this rank."""
        index = bisect_right(self._ranks, rank)
        return self._keys[index - 1] if index else _NO_KEY


class _Pass:
    """The pairs that were read, as far as later compares need them."""

    __slots__ = ("_equal", "_greater", "_less", "_newest", "_operands")

    def __init__(self, operands: set[Any]) -> None:
        self._operands = sorted(operands)
        self._less = _LatestKeys()
        self._greater = _LatestKeys()
        """By negative rank."""
        self._equal: dict[int, bytes] = {}
        self._newest = _NO_KEY

    def _rank(self, field: Any) -> int:
        index = bisect_left(self._operands, field)
        return 2 * index + (index < len(self._operands) and self._operands[index] == field)

    def add(self, key: bytes, field: Any) -> None:
        rank = self._rank(field)
        self._less.add(rank, key)
        self._greater.add(-rank, key)
        self._equal[rank] = key
        self._newest = key

    def holds(self, compare: RangeCompare) -> bool | None:
        """Return whether a compare holds whose range ends here, or None if the range has no pairs."""
        if self._newest < compare.start:
            return None
        rank = self._rank(compare.operand)
        if compare.result == Compare.EQUAL:
            contradiction = max(self._less.up_to(rank - 1), self._greater.up_to(-rank - 1))
        elif compare.result == Compare.NOT_EQUAL:
            contradiction = self._equal.get(rank, _NO_KEY)
        elif compare.result == Compare.GREATER:
            contradiction = self._less.up_to(rank)
        elif compare.result == Compare.LESS:
            contradiction = self._greater.up_to(-rank)
        else:
            return True
        return contradiction < compare.start


def evaluate_together(
    compares: Iterable[RangeCompare], field_of: Callable[[bytes], Any], reader: Reader, keys: KeyCount
) -> dict[RangeCompare, bool | None]:
    """Return whether each compare holds; None if its range has no pairs. Reads every pair at most once."""
    # The last compare is the first to be evaluated. Ranges without upper bound are evaluated at the end.
    waiting = sorted(compares, key=lambda compare: (compare.end is None, compare.end or b""), reverse=True)
    pairs = _Pass({compare.operand for compare in waiting})
    results: dict[RangeCompare, bool | None] = {}
    for start, end in merge_ranges([(compare.start, compare.end) for compare in waiting]):
        for row_key, record in keys.live_pairs(reader, start, end):
            key = row_key[1:]
            while (next_end := waiting[-1].end) is not None and next_end <= key:
                compare = waiting.pop()
                results[compare] = pairs.holds(compare)
            pairs.add(key, field_of(record))
    while waiting:
        compare = waiting.pop()
        results[compare] = pairs.holds(compare)
    return results


class Compares:
    """Evaluates the compares of one txn."""

    def __init__(self, request: TxnRequest, reader: Reader, keys: KeyCount, scanned_pairs_max: int) -> None:
        self._request = request
        self._reader = reader
        self._keys = keys
        self._pairs_left = scanned_pairs_max
        self._lookups = 0
        self._results: dict[int, dict[RangeCompare, bool | None]] = {}
        """By target: the results of all compares of ranges in the txn, evaluated together when `_pairs_left` is used
        up.
        """

    def hold(self, compares: Iterable[Compare]) -> bool:
        """Return whether all compares hold; stop at the first that does not.

        Raises:
            ClientError: a compare has no key.
        """
        for compare in compares:
            if not compare.key:
                raise ClientError(ErrorCode.EMPTY_KEY)
            if not self._holds(compare, _operand(compare)):
                return False
        return True

    def _holds(self, compare: Compare, operand: Any) -> bool:
        field_of = self._value if compare.target == _VALUE else _FIELDS.get(compare.target)
        if field_of is None:
            return _fits(compare.result, 0, operand)
        if not compare.range_end and (compare.target != _VALUE or self._pairs_left > 0):
            record = self._reader.get(KV + compare.key)
            holds = None if record is None else _fits(compare.result, field_of(record), operand)
        elif self._pairs_left > 0:
            holds = self._scan(compare, operand, field_of)
        else:
            holds = self._result(compare, field_of)
        return _holds_for_nothing(compare, operand) if holds is None else holds

    def _value(self, row: bytes) -> bytes:
        value = value_of(with_checked_value(self._reader, row))
        self._lookups += row[0] == STUB
        self._pairs_left = 0 if self._lookups > VALUE_LOOKUPS_MAX else self._pairs_left - len(value) // PAIR_BYTES
        return value

    def _scan(self, compare: Compare, operand: Any, field_of: Callable[[bytes], Any]) -> bool | None:
        """Return whether a compare holds for each key of its range, or None if there are no keys."""
        self._pairs_left -= SCAN_COST
        found = False
        for _, record in self._keys.live_pairs(self._reader, *request_bounds(compare.key, compare.range_end)):
            if self._pairs_left <= 0:
                return self._result(compare, field_of)
            self._pairs_left -= 1
            if not _fits(compare.result, field_of(record), operand):
                return False
            found = True
        return True if found else None

    def _result(self, compare: Compare, field_of: Callable[[bytes], Any]) -> bool | None:
        """Return the same as `_scan`, from one pass for all compares of this field."""
        target = compare.target
        results = self._results.get(target)
        if results is None:
            ranges = {_range_compare(each) for each in _compares_of_ranges(self._request, target)}
            results = self._results[target] = evaluate_together(ranges, field_of, self._reader, self._keys)
        return results[_range_compare(compare)]


def _compares_of_ranges(request: TxnRequest, target: int) -> Iterator[Compare]:
    """Yield the compares of ranges by one field in all branches, also in nested txns. For values, a key is a range."""
    for compare in request.compare:
        if compare.target == target and (compare.range_end or target == _VALUE):
            yield compare
    for operation in (*request.success, *request.failure):
        if operation.WhichOneof("request") == "request_txn":
            yield from _compares_of_ranges(operation.request_txn, target)


def _range_compare(compare: Compare) -> RangeCompare:
    return RangeCompare(*request_bounds(compare.key, compare.range_end), compare.result, _operand(compare))


def _holds_for_nothing(compare: Compare, operand: Any) -> bool:
    """Return whether a compare holds for a key that does not exist: numbers are 0 there, and no compare of its value
    holds.
    """
    return compare.target != Compare.VALUE and _fits(compare.result, 0, operand)


def _fits(result: int, field: Any, operand: Any) -> bool:
    if result == Compare.EQUAL:
        return bool(field == operand)
    if result == Compare.NOT_EQUAL:
        return bool(field != operand)
    if result == Compare.GREATER:
        return bool(field > operand)
    return bool(field < operand) if result == Compare.LESS else True


def _operand(compare: Compare) -> Any:
    """Return the operand of a compare; 0 or empty if it is not set. An unknown target compares 0 with 0, as in etcd."""
    target = compare.target
    if target == Compare.VALUE:
        return compare.value
    if target == Compare.VERSION:
        return compare.version
    if target == Compare.CREATE:
        return compare.create_revision
    if target == Compare.MOD:
        return compare.mod_revision
    return compare.lease if target == Compare.LEASE else 0


def _create_revision(record: bytes) -> int:
    return create_revision_and_version(record)[0]


def _version(record: bytes) -> int:
    return create_revision_and_version(record)[1]


def _mod_revision(record: bytes) -> int:
    return trailer(record).main


_FIELDS: Final[dict[int, Callable[[bytes], Any]]] = {
    Compare.VERSION: _version,
    Compare.CREATE: _create_revision,
    Compare.MOD: _mod_revision,
    Compare.LEASE: lease_of,
}
"""Reads the field of each target that a stub has too."""
