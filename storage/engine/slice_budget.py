"""The size of the slices of long scans, between which the applier serves other requests.

A limit of rows alone is not enough: 500 values of 10 kB took 40 ms, and a value can have 1.5 MB.
"""

from typing import Final

SLICE_ROWS: Final = 500
"""Small rows per slice of a long read or a compaction; about 0.5 ms."""
SLICE_BYTES: Final = 1000 * 1024
"""Bytes of large rows per slice."""
ROW_BYTES: Final = SLICE_BYTES // SLICE_ROWS
"""A row counts as one more for each of this number of bytes."""


def row_cost(size_bytes: int) -> int:
    """Return the number of small rows that take as long to read as one row of this size."""
    return 1 + size_bytes // ROW_BYTES


class SliceBudget:
    """Divides one scan into slices that cost as much as `rows` small rows."""

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._spent = 0

    def is_spent_by(self, row: bytes | None) -> bool:
        """Count a row, which is None if it was skipped. Return whether it ends its slice."""
        self._spent += 1 if row is None else row_cost(len(row))
        if self._spent < self._rows:
            return False
        self._spent = 0
        return True


def further_steps(size_bytes: int) -> list[None]:
    """Return what a generator yields after a row of this size, if its caller counts each item as a small row."""
    return [None] * (size_bytes // ROW_BYTES)
