"""Entries that no member can apply: how an operator makes a store skip them.

`commands.skip_entry` writes a row for such an entry into the store of a stopped node. When the entry's turn comes, its
only effect is to record its batch as applied, so that a duplicate is skipped too. So members that skip the same entries
stay equal.
Invariants: a row names index and term, so it applies to one entry only; the write that skips the entry deletes the row.
"""

from typing import Final

from protocol.commands import Origin, decode_kinds_and_bodies
from protocol.entries import Entry, EntryKind, entry_kind_name
from protocol.errors import Corruption, DiskFailed, InvariantViolation, StoreDamaged
from protocol.types import Index
from storage.engine.engine import Engine
from storage.mvcc.records import META

SKIP_PREFIX: Final = META + b"skip/"
SKIP_END: Final = META + b"skip0"
ADVICE: Final = (
    "if a newer version of actd has written it, update this member; if others have applied it, this one needs their "
    "store; if all fail at it, stop them and run `actd skip-entry DATA_DIR INDEX` on each (docs/operations.md)"
)


def skip_row(entry: Entry) -> tuple[bytes, bytes]:
    """Return the row that makes the store skip this entry."""
    return SKIP_PREFIX + entry.index.to_bytes(8, "big") + entry.term.to_bytes(8, "big"), b""


def rows_to_skip(engine: Engine) -> set[bytes]:
    """Return the keys of the rows for all entries to skip."""
    return set(engine.scan_keys(SKIP_PREFIX, SKIP_END))


def last_index_of(rows: set[bytes]) -> Index:
    """Return the index of the last entry that these keys from `rows_to_skip` name; 0 if there is none."""
    return Index(max([int.from_bytes(key[-16:-8], "big") for key in rows], default=0))


def origin_of(entry: Entry) -> Origin | None:
    """Return the origin of the batch in an entry, or None if it has no valid one."""
    if entry.kind != EntryKind.COMMANDS:
        return None
    try:
        origin, _ = decode_kinds_and_bodies(entry.data)
    except Corruption:
        return None
    sound = all(isinstance(number, int) and 0 <= number < 1 << 64 for number in origin)
    return origin if sound else None


def apply_error(entry: Entry, error: Exception) -> Exception:
    """Return an error that names the entry and the cause; errors of disk, store and memory keep their kind.

    Those are not caused by the entry, which is applied after a restart or a repair.
    """
    if isinstance(error, StoreDamaged):
        return StoreDamaged(f"entry {entry.index} has met damage: {error}")
    if isinstance(error, DiskFailed | MemoryError):
        return error
    what = f"entry {entry.index} ({entry_kind_name(entry.kind)}, {len(entry.data)} bytes) cannot be applied"
    text = f"{what}: {type(error).__name__}: {error}; {ADVICE}"
    return Corruption(text) if isinstance(error, Corruption) else InvariantViolation(text)
