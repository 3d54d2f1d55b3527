"""The compares of a txn: whether each holds for its key, or for every key of its range.

Implements docs/reference/etcd-semantics.md, rules 16 to 18. All compares of a txn, also nested ones, see the state
before it.
Invariant: regardless of their number and their ranges, the compares of a txn scan as many pairs as the store has, and
`SCANNED_PAIRS_MIN` more; and then each pair at most once per field.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import Compare, TxnRequest
from storage.mvcc.key_count import KeyCount
from storage.mvcc.record_format import KV, create_revision_and_version, lease_of, request_bounds, trailer, value_of
from storage.mvcc.txns.compares_in_one_pass import RangeCompare, evaluate_together
from storage.mvcc.unwritten_changes import Reader

SCANNED_PAIRS_MIN: Final = 20_000
"""A txn can scan this number of pairs range by range, even if the store has fewer. Most txns need no more, because a
scan ends at the first pair that decides.
"""
SCAN_COST: Final = 100
"""The start of a scan counts as this number of pairs."""


class Compares:
    """Evaluates the compares of one txn."""

    def __init__(self, request: TxnRequest, reader: Reader, keys: KeyCount, scanned_pairs_max: int) -> None:
        self._request = request
        self._reader = reader
        self._keys = keys
        self._pairs_left = scanned_pairs_max
        self._results: dict[int, dict[RangeCompare, bool | None]] = {}
        """By target: the results of all compares of ranges in the txn, evaluated together when `_pairs_left` is used
        up.
        """

    def hold(self, compares: Iterable[Compare]) -> bool:
        """Return whether all compares hold; stop at the first that does not.

        Raises:
            ClientError: a compare has no key.
        """
        self._reader.on_progress()
        for compare in compares:
            if not compare.key:
                raise ClientError(ErrorCode.EMPTY_KEY)
            if not self._holds(compare, _operand(compare)):
                return False
        return True

    def _holds(self, compare: Compare, operand: Any) -> bool:
        field_of = _FIELDS.get(compare.target)
        if field_of is None:
            return _fits(compare.result, 0, operand)
        if not compare.range_end:
            record = self._reader.get(KV + compare.key)
            holds = None if record is None else _fits(compare.result, field_of(record), operand)
        elif self._pairs_left > 0:
            holds = self._scan(compare, operand, field_of)
        else:
            holds = self._result(compare, field_of)
        return _holds_for_nothing(compare, operand) if holds is None else holds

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
    """Yield the compares of ranges by one field in all branches, also in nested txns."""
    for compare in request.compare:
        if compare.range_end and compare.target == target:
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
    Compare.VALUE: value_of,
    Compare.LEASE: lease_of,
}
"""Reads the field of each target in a record."""
