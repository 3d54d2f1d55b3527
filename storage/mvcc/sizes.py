"""Measures one page of a key range for `du`: keys, live bytes and bytes of history for each child of a prefix.

A version counts as it does for the quota, so the sizes of all keys add up to `MvccStore.size_in_use`. A page can end
within the history of one key, which can have millions of versions.
"""

from collections.abc import Generator
from typing import Final, NamedTuple

import msgpack

from protocol.children import child_name
from storage.engine.engine import SLICE_ROWS, SliceBudget
from storage.mvcc.postponed import Slices
from storage.mvcc.records import log_key, old_range_bounds, parse_old_key, unescape
from storage.mvcc.store import MvccStore
from storage.mvcc.values import record_bytes
from storage.mvcc.writer import LOG_KEY_BYTES

PAGE_SLICES: Final = 2
"""Slices of live keys in a page, and as many of old versions. The gateway adds up a page in one piece."""
_Rows = list[tuple[bytes, int, int]]
"""For each version its key, the number of live keys that it is, and its bytes."""


class SizesRequest(NamedTuple):
    """The body of a read `SIZES`, as msgpack."""

    start: bytes
    old_row: bytes
    """If not empty, `start` is measured up to this row of its old versions."""
    end: bytes | None
    prefix_bytes: int
    separator: bytes


def sizes_slices(store: MvccStore, request: SizesRequest) -> Slices:
    """Return the msgpack of the children with their `Sizes`, and of the next `start` and `old_row` or None."""
    yield None  # so even the first slice waits for its client's turn
    first_live = request.start + b"\0" if request.old_row else request.start
    rows: _Rows = []
    next_key = yield from _live_versions(store, first_live, request.end, rows)
    # Up to the same key only: beyond it there can be millions of RocksDB's tombstones, which each page would skip.
    first_old, old_end = old_range_bounds(request.start, next_key or request.end)
    old_row = yield from _old_versions(store, request.old_row or first_old, old_end, rows)
    position = None if next_key is None else (next_key, b"")
    if old_row is not None:
        position = _key_of(old_row), old_row
    children: dict[bytes, list[int]] = {}
    for key, keys, size in sorted(rows):
        if position is None or key <= position[0]:
            sizes = children.setdefault(child_name(key, request.prefix_bytes, request.separator), [0, 0, 0])
            sizes[0] += keys
            sizes[1 if keys else 2] += size
    packed: bytes = msgpack.packb((list(children.items()), position))
    return packed


def _key_of(old_row: bytes) -> bytes:
    return unescape(old_row[1:-16])


def _live_versions(
    store: MvccStore, start: bytes, end: bytes | None, rows: _Rows
) -> Generator[None, None, bytes | None]:
    """Add a page of live versions to `rows`; return the next key, if there is one."""
    budget, slices = SliceBudget(store.engine.timings, SLICE_ROWS), 0
    for row_key, record in store.keys.live_pairs(store.engine, start, end):
        if slices == PAGE_SLICES:
            return row_key[1:]
        rows.append((row_key[1:], 1, record_bytes(record) + LOG_KEY_BYTES))
        if budget.is_spent_by(record):
            slices += 1
            yield None
    return None


def _old_versions(store: MvccStore, start: bytes, end: bytes, rows: _Rows) -> Generator[None, None, bytes | None]:
    """Add a page of old versions to `rows`; return the next row, if there is one."""
    budget, slices = SliceBudget(store.engine.timings, SLICE_ROWS), 0
    for row_key in store.engine.scan_keys(start, end):
        if slices == 4 * PAGE_SLICES:
            return row_key
        record = store.engine.get(log_key(*parse_old_key(row_key)))
        if record is not None:  # otherwise it was compacted between two slices
            rows.append((_key_of(row_key), 0, record_bytes(record) + LOG_KEY_BYTES))
        if budget.is_spent_by(record, lookups=1):
            slices += 1
            yield None
    return None
