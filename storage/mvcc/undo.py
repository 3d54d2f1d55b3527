"""Undoes the versions of an entry that was not written completely, so that long entries are applied completely or not
at all.

A long entry writes its versions early, in several writes. Its last write has everything else, including the store's new
revision (`storage.mvcc.store`). After a crash before the last write, the log has versions above the store's
revision. They are undone when the store opens, and raft sends the entry again.
This reverses `KeyWriter.put` and `KeyWriter.delete`. The directories and expiries of the v2 API have no versions, so
early writes keep the rows that they replace.
Invariants: versions are undone from the newest to the oldest, each with all its rows in one write, so this can itself
be interrupted. The previous version is still in the log, because compaction deletes only versions superseded at or
below the store's revision.
"""

from typing import Final

from protocol.errors import Corruption
from storage.engine.engine import Engine, delete_rows
from storage.mvcc.records import (
    ATTACHMENT,
    KV,
    LOG,
    LOG_END,
    OLD,
    PUT,
    REPLACED_ROW,
    REPLACED_ROW_END,
    STUB,
    VALUE,
    attachment_key,
    lease_key,
    lease_of,
    log_key,
    old_key,
    record_key,
    trailer,
)
from storage.mvcc.values import value_key
from storage.mvcc.write_batch import scan_in_pieces
from storage.v2.records import DIRECTORY, EXPIRY

ROWS_PER_WRITE: Final = 1000
BYTES_PER_WRITE: Final = 4 * 1024 * 1024
"""Limits for one write: undone versions, and bytes of the restored records."""


_TABLES_WITHOUT_VERSIONS: Final = DIRECTORY + EXPIRY
EARLY_TABLES: Final = VALUE + KV + LOG + OLD + ATTACHMENT + _TABLES_WITHOUT_VERSIONS
"""The tables that `undo_unfinished_entry` can undo."""
_NEW: Final = b"\0"
_REPLACED: Final = b"\1"


class EarlyWrites:
    """Writes changes of an entry before its last write, and keeps the rows of v2 that they replace until then."""

    def __init__(self, engine: Engine) -> None:
        self.has_replaced_rows = False
        """Whether the current entry has written rows that `entry_completed` must delete."""
        self._engine = engine

    def write(self, changes: dict[bytes, bytes | None], applied: int) -> None:
        """Write changes of `EARLY_TABLES`, with what undoes them. `applied`: the index of the entry before this one."""
        for key in [key for key in changes if key[0] in _TABLES_WITHOUT_VERSIONS]:
            row_key = _replaced_row_key(applied) + key
            if self._engine.get(row_key) is None:  # otherwise an earlier write of this entry has replaced the row
                old = self._engine.get(key)
                changes[row_key] = _NEW if old is None else _REPLACED + old
                self.has_replaced_rows = True
        self._engine.write(changes.items())

    def entry_completed(self) -> None:
        """Delete the replaced rows: the entry's last write is done."""
        self.has_replaced_rows = False
        delete_rows(self._engine, REPLACED_ROW, REPLACED_ROW_END)


def _replaced_row_key(applied: int) -> bytes:
    # With the index, because a crash after an entry's last write leaves its rows, and those must not be restored.
    return REPLACED_ROW + applied.to_bytes(8, "big")


def undo_unfinished_entry(engine: Engine, applied: int, revision: int, rows_per_write: int = ROWS_PER_WRITE) -> int:
    """Undo all changes of the entry after `applied`, which was not written completely; return the number of versions.

    `revision` is that before this entry.

    Raises:
        Corruption: the previous version of one of them is missing.
    """
    _restore_rows(engine, _replaced_row_key(applied), rows_per_write)
    changes: dict[bytes, bytes | None] = {}
    undone = rows = size = 0
    for row_key, record in scan_in_pieces(engine, log_key(revision + 1, 0), LOG_END, reverse=True):
        size += _undo(engine, row_key, record, changes)
        rows += 1
        if rows >= rows_per_write or size >= BYTES_PER_WRITE:
            engine.write(changes.items())
            changes = {}
            undone += rows
            rows = size = 0
    if rows:
        engine.write(changes.items())
    return undone + rows


def _restore_rows(engine: Engine, of_entry: bytes, rows_per_write: int) -> None:
    """Restore replaced rows whose keys begin with `of_entry`, and delete all replaced rows."""
    changes: dict[bytes, bytes | None] = {}
    for row_key, data in scan_in_pieces(engine, REPLACED_ROW, REPLACED_ROW_END):
        changes[row_key] = None
        if row_key.startswith(of_entry):
            changes[row_key[len(of_entry) :]] = data[1:] if data[:1] == _REPLACED else None
        if len(changes) >= 2 * rows_per_write:
            engine.write(changes.items())
            changes = {}
    if changes:
        engine.write(changes.items())


def _undo(engine: Engine, row_key: bytes, record: bytes, changes: dict[bytes, bytes | None]) -> int:
    """Add the changes that make the version before `record` the newest to `changes`; return their size."""
    key = record_key(record)
    kind, main, sub, previous_main, previous_sub = trailer(record)
    if kind != PUT:
        changes[old_key(key, main, sub)] = None
    elif lease := lease_of(record):
        changes[attachment_key(lease, key)] = None
    previous = None
    if previous_main:
        previous = engine.get(log_key(previous_main, previous_sub))
        if previous is None:
            raise Corruption(f"revision {previous_main}.{previous_sub} is missing: {main}.{sub} replaced it")
        changes[old_key(key, previous_main, previous_sub)] = None
        # A key from a file of etcd can name a lease that was already gone. Leases are not written early.
        if (lease := lease_of(previous)) and engine.get(lease_key(lease)) is not None:
            changes[attachment_key(lease, key)] = b""
    changes[KV + key] = previous
    changes[row_key] = None
    if record[0] == STUB:
        changes[value_key(row_key)] = None
    return len(record) if previous is None else len(previous)
