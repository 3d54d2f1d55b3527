"""The union of the key ranges that a user can read or write.

Implements docs/reference/etcd-semantics.md, rule 59. `end` is None for a range without upper bound, as from
`storage.mvcc.record_format.request_bounds`. A single key is the range up to its immediate successor.
"""

from bisect import bisect_right
from collections.abc import Iterable

from storage.key_range_index import KeyRange, merge_ranges


class PermittedRanges:
    """A set of key ranges, merged so that they neither overlap nor touch."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[KeyRange]) -> None:
        merged = merge_ranges(ranges)
        self._starts = [start for start, _ in merged]
        self._ends = [end for _, end in merged]

    def __len__(self) -> int:
        return len(self._starts)

    def range_containing(self, key: bytes) -> KeyRange | None:
        """Return the range that contains `key`, or None."""
        index = bisect_right(self._starts, key) - 1
        if index < 0:
            return None
        end = self._ends[index]
        return (self._starts[index], end) if end is None or key < end else None

    def cover(self, start: bytes, end: bytes | None) -> bool:
        """Return whether the set contains the whole range; for an empty range, whether it contains `start`."""
        index = bisect_right(self._starts, start) - 1
        if index < 0:
            return False
        last = self._ends[index]
        if last is None:
            return True
        return start < last and end is not None and end <= last
