"""Remembers how many keys remain after the last page of recent listings.

Kubernetes lists in pages at one revision, and each page has the count of all remaining keys. Once that revision is
some thousand changes old, counting them means scanning them, so the whole listing would take quadratic time.
Invariant: the count of a range at a complete revision never changes, so nothing here becomes wrong.
"""

from collections import deque
from typing import Final

PAGES_MAX: Final = 256
BOUNDS_BYTES_MAX: Final = 4096
"""A range whose start and end are longer together is not remembered."""


class Listings:
    """Counts of key ranges. A position is the main and sub-revision of the first change that a count does not see."""

    def __init__(self) -> None:
        self._counts: deque[tuple[tuple[int, int], bytes | None, bytes, int]] = deque(maxlen=PAGES_MAX)

    def add(self, start: bytes, end: bytes | None, position: tuple[int, int], count: int) -> None:
        if len(start) + len(end or b"") <= BOUNDS_BYTES_MAX:
            self._counts.append((position, end, start, count))

    def nearest(self, start: bytes, end: bytes | None, position: tuple[int, int]) -> tuple[bytes, int] | None:
        """Return start and count of the shortest known range that has this end and includes `start`."""
        known = [
            (first, count)
            for at, last, first, count in self._counts
            if at == position and last == end and first <= start
        ]
        return max(known) if known else None
