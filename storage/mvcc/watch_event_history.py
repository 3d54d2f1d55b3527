"""Reads events from the revision log, for watches that start at an old revision or are slow.

Invariants: a slice has all events of its ranges between two positions, in order. A replaced pair is omitted only if the
revision before the event is compacted, because a read there would fail (etcd-semantics, rule 36).
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from protocol.errors import Corruption
from storage.engine.engine_interface import Engine
from storage.key_range_index import KeyRanges
from storage.mvcc.record_format import frame, log_key, parse_log_key, record_key, trailer

HISTORY_ROWS_MAX: Final = 1000
"""Limit for the revisions that one slice scans; a few milliseconds."""
HISTORY_BYTES_MAX: Final = 512 * 1024
"""Limit for the records of one slice, unless a single record is larger."""


class HistorySlice(NamedTuple):
    """Matching records, and the position where the next slice starts."""

    records: list[bytes]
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


def read_history(engine: Engine, ranges: KeyRanges[bool], main: int, sub: int, revision: int) -> HistorySlice:
    """Return the records for `ranges` from (main, sub) up to `revision`, at most one slice."""
    records: list[bytes] = []
    size = last_main = 0
    for rows, (row_key, record) in enumerate(engine.scan(log_key(main, sub), log_key(revision + 1, 0))):
        row_main, row_sub = parse_log_key(row_key)
        if rows >= HISTORY_ROWS_MAX or size >= HISTORY_BYTES_MAX:
            return HistorySlice(records, row_main, row_sub if row_main == last_main else 0)
        last_main = row_main
        if ranges.contains(record_key(record)):
            records.append(record)
            size += len(record)
    return HistorySlice(records, max(revision + 1, main), 0)


def replaced_pairs(engine: Engine, records: Sequence[bytes], compacted: int) -> list[bytes]:
    """Return for each record the framed pair that it replaced, or b"" if there was none or it is compacted.

    Raises:
        Corruption: a pair is missing that is not compacted.
    """
    versions = [trailer(record) for record in records]
    wanted = [
        log_key(version.previous_main, version.previous_sub)
        for version in versions
        if version.previous_main and version.main - 1 >= compacted
    ]
    if not wanted:
        return [b""] * len(versions)
    found = iter(engine.get_many(wanted))
    pairs: list[bytes] = []
    for version in versions:
        if not version.previous_main or version.main - 1 < compacted:
            pairs.append(b"")
            continue
        record = next(found)
        if record is None:
            raise Corruption(
                f"revision {version.previous_main}.{version.previous_sub} is missing: {version.main} replaced it"
            )
        pairs.append(frame(record))
    return pairs
