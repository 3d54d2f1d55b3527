"""Compaction: which requests are refused, and how the space of compacted revisions is freed in slices.

The walk scans the log once, from the last finished compaction to the new one. Each version names the version that it
superseded, which is deleted; a tombstone below the compacted revision is deleted itself. Below the compacted revision,
only each key's newest version remains (etcd-semantics, rule 24). A tombstone exactly at the compacted revision remains
until the next compaction, so that a watch from there sees it. The walk also hashes the changes for HashKV.
Invariants: each slice is one atomic write that includes the cursor, so a slice repeated after a crash changes nothing.
Results of reads and HashKV do not depend on the progress of the walk.
"""

from typing import Final, NamedTuple

from protocol.commands import Origin
from protocol.errors import ClientError, ErrorCode
from protocol.types import Revision
from storage.engine.engine import Engine, SliceBudget, row_cost
from storage.hash import COMPACTED_CHANGES_KEY, compacted_changes
from storage.mvcc.checksum import old_version_checksum, version_checksum
from storage.mvcc.key_count import compaction_bytes
from storage.mvcc.records import (
    STUB,
    TOMBSTONE,
    WALKED_KEY,
    log_key,
    next_to_walk,
    old_key,
    parse_log_key,
    record_key,
    trailer,
)
from storage.mvcc.stamps import delete_stamps
from storage.mvcc.values import record_bytes, value_key
from storage.mvcc.writer import LOG_KEY_BYTES
from storage.v2.history import delete_events

READER_WAIT_MS_MAX: Final = 300_000
"""How long the walk waits for a read, or for watchers to read events that were not published; then those fail."""
_HASHED_PER_READ_BYTE: Final = 8
"""The walk reads no value of a stub, but its hash takes time in proportion to the value's size."""


class PendingPhysicalCompaction(NamedTuple):
    """A Compact with `physical` set, to be answered when all space up to `revision` is freed."""

    revision: Revision
    origin: Origin
    position: int
    body: bytes


class CompactionSlice(NamedTuple):
    """The result of one slice: changes to write, the new cursor, and the freed space."""

    changes: dict[bytes, bytes | None]
    cursor: int
    """Main revision of the first row not scanned yet; above the target when the walk is complete."""
    freed_bytes: int
    freed_revisions: int
    history_bytes: int
    """As in `KeyCount`, of the versions that it drops."""
    checksum: int
    """What those have added to the store's."""


def check_compaction(target: int, compacted: int, revision: int) -> None:
    """Refuse a compaction to `target` of a store at `revision` that is compacted up to `compacted`."""
    if target <= compacted:
        raise ClientError(ErrorCode.COMPACTED)
    if target > revision:
        raise ClientError(ErrorCode.FUTURE_REVISION)


def compaction_slice(engine: Engine, cursor: int, target: int, rows: int, needed: int) -> CompactionSlice:
    """Scan about `rows` small revisions, or fewer large ones, from main revision `cursor` up to `target`.

    A slice can end within a revision, which can be the deletion of a million keys. The walk of a revision deletes
    only what reads of earlier revisions need, so it stops after `needed`.
    """
    changes: dict[bytes, bytes | None] = {}
    freed_bytes = freed_revisions = history_bytes = checksum = 0
    budget, is_spent = SliceBudget(engine.timings, rows), False
    next_cursor = target + 1
    hashed = compacted_changes(engine, target)
    within = engine.get(WALKED_KEY)
    last_main = 0 if within is None else cursor
    if within is not None:
        changes[WALKED_KEY] = None
    for row_key, record in engine.scan(next_to_walk(within, cursor, target), log_key(target + 1, 0)):
        main, sub = parse_log_key(row_key)
        if is_spent or main > needed:
            next_cursor = main
            if main == last_main:
                changes[WALKED_KEY] = log_key(target, 0) + row_key
            break
        is_spent |= budget.is_spent_after(row_cost(len(record) + record_bytes(record) // _HASHED_PER_READ_BYTE))
        last_main = main
        version = trailer(record)
        if hashed is not None and main > hashed.previous:
            hashed = hashed.extended(record, main, sub)
        is_tombstone = version.kind == TOMBSTONE and main < target
        if not is_tombstone and not version.previous_main:
            continue
        key = record_key(record)
        if version.previous_main:
            dropped = _drop(engine, changes, key, version.previous_main, version.previous_sub)
            if dropped is not None:
                is_spent |= budget.is_spent_by(dropped, lookups=1)
                history_bytes += compaction_bytes(key)
                freed_bytes += record_bytes(dropped) + LOG_KEY_BYTES
                freed_revisions += 1
                checksum += version_checksum(dropped)
                checksum += old_version_checksum(key, version.previous_main, version.previous_sub, main)
        if is_tombstone:
            changes[row_key] = None
            changes[old_key(key, main, sub)] = None
            history_bytes += compaction_bytes(key)
            freed_bytes += len(record) + LOG_KEY_BYTES
            freed_revisions += 1
            checksum += version_checksum(record) + old_version_checksum(key, main, sub, 0)
    if hashed is not None:
        changes[COMPACTED_CHANGES_KEY] = hashed.pack()
    freed_bytes += delete_events(engine, changes, cursor, min(next_cursor, target))
    delete_stamps(engine, changes, cursor, min(next_cursor, target))
    return CompactionSlice(changes, next_cursor, freed_bytes, freed_revisions, history_bytes, checksum)


def _drop(engine: Engine, changes: dict[bytes, bytes | None], key: bytes, main: int, sub: int) -> bytes | None:
    """Delete an old version and return its row, or None if it is already deleted."""
    row_key = log_key(main, sub)
    row = None if row_key in changes else engine.get(row_key)
    if row is not None:
        changes[row_key] = None
        changes[old_key(key, main, sub)] = None
        if row[0] == STUB:
            changes[value_key(row_key)] = None
    return row
