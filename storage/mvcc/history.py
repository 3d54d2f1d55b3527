"""Reads events from the revision log, for watches that start at an old revision or are slow.

Invariants: a slice has all events of its ranges between two positions, in order. A replaced pair is omitted only if the
revision before the event is compacted, because a read there would fail (etcd-semantics, rule 36).
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from protocol.errors import Corruption
from storage.engine.engine import SLICE_ROWS, Engine, SliceBudget, row_cost
from storage.key_ranges import KeyRanges
from storage.mvcc.records import frame, log_key, main_and_sub, parse_log_key, record_key, trailer
from storage.mvcc.values import LARGE_BYTES, record_bytes, value_key, with_value

HISTORY_ROWS_MAX: Final = SLICE_ROWS
"""The size of a slice, in small revisions. The pair that an event has replaced counts too."""


class HistorySlice(NamedTuple):
    """Matching records, and the position where the next slice starts."""

    records: list[bytes]
    previous: list[bytes]
    """Empty, or for each record the result of `previous_pair`."""
    next_main: int
    next_sub: int
    """0: the slice ends between two main revisions."""


def ranges_of(pairs: Sequence[tuple[bytes, bytes]]) -> KeyRanges[bool]:
    """Return an index of (key, range end) pairs from requests."""
    ranges: KeyRanges[bool] = KeyRanges()
    for key, range_end in pairs:
        end = None if range_end == b"\x00" else range_end
        if ranges.get(key, end) is None:
            ranges.add(key, end, value=True)
    return ranges


def read_history(
    engine: Engine,
    ranges: KeyRanges[bool],
    begin: tuple[int, int],
    revision: int,
    compacted: int,
    *,
    previous: bool,
    slices: int = 1,
) -> HistorySlice:
    """Return the records for `ranges` from the main and sub-revision `begin` up to `revision`, in at most `slices`."""
    records: list[bytes] = []
    pairs: list[bytes] = []
    budget, is_spent = SliceBudget(engine.timings, slices * HISTORY_ROWS_MAX), False
    last_main = 0
    for row_key, record in engine.scan(log_key(*begin), log_key(revision + 1, 0)):
        row_main, row_sub = parse_log_key(row_key)
        if is_spent:
            return HistorySlice(records, pairs, row_main, row_sub if row_main == last_main else 0)
        last_main, size = row_main, len(record)
        if ranges.contains(record_key(record)):
            records.append(with_value(engine, record))
            size = len(records[-1])
            if previous:
                pairs.append(previous_pair(engine, record, compacted))
                size += len(pairs[-1])
        is_spent = budget.is_spent_after(row_cost(size))
    return HistorySlice(records, pairs, max(revision + 1, begin[0]), 0)


def previous_pair(engine: Engine, record: bytes, compacted: int) -> bytes:
    """Return the `prev_kv` of an event: as `replaced_pair`, but b"" if the revision before it is compacted."""
    return replaced_pair(engine, record) if main_and_sub(record)[0] > compacted else b""


def replaced_pair(engine: Engine, record: bytes) -> bytes:
    """Return the framed pair that a version has replaced, or b"" if there was none.

    Raises:
        Corruption: the pair is missing.
    """
    _, main, _, previous_main, previous_sub = trailer(record)
    if not previous_main:
        return b""
    row_key = log_key(previous_main, previous_sub)
    # A large value has mostly replaced a large one, whose stub then need not be read.
    replaced = engine.get(value_key(row_key)) if record_bytes(record) >= LARGE_BYTES else None
    replaced = replaced or engine.get(row_key)
    if replaced is None:
        raise Corruption(f"revision {previous_main}.{previous_sub} is missing: {main} replaced it")
    return frame(with_value(engine, replaced))
