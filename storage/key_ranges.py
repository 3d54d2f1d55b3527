"""An index of keys and key ranges that finds all those containing some keys; fast with tens of thousands of ranges.

Single keys are in a dict, bounded ranges in interval trees, and ranges without upper bound in a sorted list. `end` is
b"" for a single key and None for everything from `key` on.

Bounded ranges are in a few sorted arrays whose sizes roughly double. Each array is read as a balanced tree in which
every subtree has its largest end. A new range makes an array of one, which is merged with arrays of similar size, so n
additions cost n log² n in total. A lookup searches each array. Removed ranges stay until they outnumber the others.
Invariants: at most one value per (key, end); a lookup never returns a removed value.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final

REMOVED_MIN: Final = 32
"""The trees are not rebuilt for fewer removed ranges."""


KeyRange = tuple[bytes, bytes | None]
"""First key and end; an end of None means no upper bound."""


def merge_ranges(ranges: Iterable[KeyRange]) -> list[KeyRange]:
    """Return the union of the ranges as sorted ranges that neither overlap nor touch."""
    merged: list[KeyRange] = []
    for start, end in sorted(ranges, key=itemgetter(0)):
        if end is not None and end <= start:
            continue
        if merged:
            first, last = merged[-1]
            if last is None:
                break
            if start <= last:
                merged[-1] = first, None if end is None else max(last, end)
                continue
        merged.append((start, end))
    return merged


class _Range[Value]:
    """One bounded range."""

    __slots__ = ("alive", "end", "start", "value")

    def __init__(self, start: bytes, end: bytes, value: Value) -> None:
        self.start = start
        self.end = end
        self.value = value
        self.alive = True


class _Tree[Value]:
    """Ranges sorted by start; never changed after construction."""

    __slots__ = ("ranges", "reach")

    def __init__(self, ranges: list[_Range[Value]]) -> None:
        self.ranges = sorted(ranges, key=lambda key_range: (key_range.start, key_range.end))
        self.reach = [b""] * len(ranges)
        """Largest end in the subtree with its root at the same index."""
        self._fill_reach(0, len(ranges))

    def _fill_reach(self, low: int, high: int) -> bytes:
        if low >= high:
            return b""
        middle = (low + high) // 2
        reach = max(self.ranges[middle].end, self._fill_reach(low, middle), self._fill_reach(middle + 1, high))
        self.reach[middle] = reach
        return reach

    def match(self, keys: list[bytes]) -> Iterator[tuple[Value, int, int]]:
        pending = [(0, len(self.ranges))]
        while pending:
            low, high = pending.pop()
            if low >= high:
                continue
            middle = (low + high) // 2
            first = bisect_left(keys, self.ranges[low].start)
            if first == len(keys) or self.reach[middle] <= keys[first]:
                continue
            pending.append((low, middle))
            pending.append((middle + 1, high))
            key_range = self.ranges[middle]
            first = bisect_left(keys, key_range.start)
            if first < len(keys) and keys[first] < key_range.end and key_range.alive:
                yield key_range.value, first, bisect_left(keys, key_range.end)


class KeyRanges[Value]:
    """Values by key or key range."""

    def __init__(self) -> None:
        self._keys: dict[bytes, Value] = {}
        self._bounded: dict[tuple[bytes, bytes], _Range[Value]] = {}
        self._trees: list[_Tree[Value]] = []
        """Largest first."""
        self._removed_count = 0
        self._open: dict[bytes, Value] = {}
        self._open_starts: list[bytes] = []

    def __len__(self) -> int:
        return len(self._keys) + len(self._bounded) + len(self._open)

    def values(self) -> Iterator[Value]:
        yield from self._keys.values()
        for key_range in self._bounded.values():
            yield key_range.value
        yield from self._open.values()

    def get(self, key: bytes, end: bytes | None) -> Value | None:
        """Return the value of exactly this key or range, or None."""
        if end is None:
            return self._open.get(key)
        if not end:
            return self._keys.get(key)
        key_range = self._bounded.get((key, end))
        return None if key_range is None else key_range.value

    def add(self, key: bytes, end: bytes | None, value: Value) -> None:
        """Add a new key or range; a range must not be empty."""
        assert self.get(key, end) is None, "one value for each range"
        if end is None:
            insort(self._open_starts, key)
            self._open[key] = value
        elif not end:
            self._keys[key] = value
        else:
            assert key < end, "an empty range contains nothing"
            key_range = self._bounded[key, end] = _Range(key, end, value)
            merged = [key_range]
            while self._trees and len(self._trees[-1].ranges) <= len(merged):
                old = self._trees.pop().ranges
                alive = [key_range for key_range in old if key_range.alive]
                self._removed_count -= len(old) - len(alive)
                merged += alive
            self._trees.append(_Tree(merged))

    def remove(self, key: bytes, end: bytes | None) -> None:
        """Remove an existing key or range."""
        if end is None:
            del self._open[key]
            del self._open_starts[bisect_right(self._open_starts, key) - 1]
        elif not end:
            del self._keys[key]
        else:
            self._bounded.pop((key, end)).alive = False
            self._removed_count += 1
            if self._removed_count > max(REMOVED_MIN, len(self._bounded)):
                self._removed_count = 0
                self._trees = [_Tree(list(self._bounded.values()))] if self._bounded else []

    def contains(self, key: bytes) -> bool:
        return key in self._keys or next(self.match([key]), None) is not None

    def match(self, keys: list[bytes]) -> Iterator[tuple[Value, int, int]]:
        """Yield `value, low, high` for each key or range that contains some of the sorted `keys`: `keys[low:high]`.

        The order is deterministic. The index may change meanwhile; what is added may then be left out.
        """
        for position, key in enumerate(keys):
            value = self._keys.get(key)
            if value is not None:
                yield value, position, position + 1
        for tree in self._trees.copy():
            yield from tree.match(keys)
        for start in self._open_starts[: bisect_right(self._open_starts, keys[-1])] if keys else []:
            value = self._open.get(start)
            if value is not None:
                yield value, bisect_left(keys, start), len(keys)


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` of a request for all keys with this prefix."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else b"\x00"
