"""Evaluates many compares of ranges in one pass over the pairs, regardless of how the ranges overlap.

Each field is replaced by its rank among the operands: odd if it equals one of them, even if it lies between two. The
pairs are read in key order. A compare is evaluated when all pairs of its range are read, and fails if the latest pair
that contradicts it is not before the range. Ranks limit the memory: at most three keys are kept per possible rank.

Example: the pairs a=5, b=7, c=5, and the compare "all of [b, d) are less than 6". After c, the latest value that is not
less than 6 is that of b, which is in the range. So the compare fails; for [c, d) it holds.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from protocol.protobuf.rpc_pb2 import Compare
from storage.key_range_index import merge_ranges
from storage.mvcc.key_count import KeyCount
from storage.mvcc.unwritten_changes import Reader

_NO_KEY: Final = b""
"""Before all keys."""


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
        """Add the next pair."""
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
