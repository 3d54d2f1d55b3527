"""The CRC of a periodic hash check: it covers a part of the history, so that members can compare their stores.

A log entry names the part, with the revision and compacted revision at that entry. So all members hash the same,
regardless of what they have applied or physically compacted since. As in HashKV, all versions above the compacted
revision count, and below it those that a read at the revision finds. For the newest version of a key, the row for
current reads is compared too.
Invariant: successive checks cover the whole history, then start again.
"""

from collections.abc import Generator
from struct import Struct
from typing import Final, NamedTuple

import google_crc32c

from protocol.log_entries.hash_check import INCONSISTENT_STORE
from protocol.types import Index
from storage.engine.engine_interface import Engine
from storage.engine.slice_budget import SliceBudget
from storage.mvcc.record_format import (
    KV,
    META,
    TOMBSTONE,
    Trailer,
    log_key,
    old_key,
    record_key,
    trailer,
    unpack_old_version,
)

LAST_HASH_CHECK_KEY: Final = META + b"checked"
ROWS_PER_SLICE: Final = 128
_U64: Final = Struct(">Q")


class HashCheck(NamedTuple):
    """Hash revisions `first` to `last`, as of `revision` and `compacted`; `number` is the index of the entry."""

    number: Index
    first: int
    last: int
    revision: int
    compacted: int


def next_hash_check(engine: Engine, number: Index, span: int, revision: int, compacted: int) -> tuple[HashCheck, bytes]:
    """Return the check after the last one, and the value to store as `LAST_HASH_CHECK_KEY`."""
    stored = engine.get(LAST_HASH_CHECK_KEY)
    checked = 0 if stored is None else int(_U64.unpack(stored)[0])
    first = checked + 1 if checked < revision else 1
    last = min(first + max(1, span) - 1, revision)
    return HashCheck(number, first, last, revision, compacted), _U64.pack(last)


def hash_check_slices(engine: Engine, check: HashCheck) -> Generator[None, None, int]:
    """Return the hash, or `INCONSISTENT_STORE`. No compaction can write while this runs."""
    crc = 0
    parts: list[bytes] = []
    budget = SliceBudget(ROWS_PER_SLICE)
    for _, record in engine.scan(log_key(check.first, 0), log_key(check.last + 1, 0)):
        version = trailer(record)
        superseded = 0
        counts = version.main > check.compacted
        if version.kind != TOMBSTONE:
            superseded = _superseded_by(engine, record, version)
            counts = counts or not 0 < superseded <= check.revision
        if counts:
            parts.append(record)
            if version.kind != TOMBSTONE and not superseded and engine.get(KV + record_key(record)) != record:
                return INCONSISTENT_STORE
        if budget.is_spent_by(record):
            crc = int(google_crc32c.extend(crc, b"".join(parts)))
            parts.clear()
            yield
    return int(google_crc32c.extend(crc, b"".join(parts)))


def _superseded_by(engine: Engine, record: bytes, version: Trailer) -> int:
    """Return the main revision that has superseded a version, or 0."""
    old = engine.get(old_key(record_key(record), version.main, version.sub))
    return 0 if old is None else unpack_old_version(old).superseded_by
