"""The store's checksum: the sum of the CRC-32s of its rows, which each write keeps up to date.

RocksDB's checksums begin when a block is made, so they pass a row that memory or a merge has changed or lost. This one
begins when an entry is applied, and needs no other member to show such a row. A row that is replaced is subtracted as
it is read, so an error stays in the sum after its row is gone: later writes can have been made from it.

Invariant: between entries it covers every row, whatever its table, so a new table needs no code here. The state has the
sum, and adds its own CRC (`pack_state`). No writer counts the rows of `storage.mvcc.undo`, because none is left then.
So all rows are written by `MvccStore`, by `StoreBuilder` or by `write_rows`: any other write makes the store differ.
"""

from struct import error as StructError  # noqa: N812
from typing import Final
from zlib import crc32

from protocol.errors import Corruption
from storage.engine.engine import Engine
from storage.mvcc.records import (
    ATTACHMENT,
    CHECKSUM_MASK,
    KV,
    LOG,
    OLD,
    PUT,
    STAMP,
    STATE_KEY,
    STUB,
    TOMBSTONE,
    VALUE,
    WINDOW_PREFIX,
    StoreState,
    log_key_parts,
    main_and_sub,
    old_key,
    pack_old_version,
    pack_state,
    record_key,
    unpack_state,
)
from storage.mvcc.values import record_bytes, stub_of

_OF_VERSIONS: Final = frozenset(VALUE + KV + LOG + OLD + ATTACHMENT)
"""The tables whose writers count their rows, because they know what they replace."""
_STAMP: Final = STAMP[0]
_FRAME_TAG: Final = 0x12


def row_checksum(key: bytes, row: bytes) -> int:
    """Return what any row adds.

    A version under the key that it names counts without that key, and a large one as its stub, so a put needs one CRC.
    """
    table = key[:1]
    try:
        if table == KV and key[1:] == record_key(row):
            return crc32(row)
        if table in (LOG, VALUE) and key == log_key_parts(table, *main_and_sub(row)):
            if table == LOG:
                return crc32(row)
            if row[0] == _FRAME_TAG and record_bytes(stub := stub_of(row)) == len(row):
                return crc32(stub)
    except Corruption, IndexError, StructError, ValueError:
        pass  # no writer has counted it
    return 0 if key == STATE_KEY else crc32(row, crc32(key))


def rows_checksum(engine: Engine) -> int:
    """Return the sum of all rows, in one step."""
    return sum(row_checksum(key, row) for key, row in engine.scan(b"", b"\xff")) & CHECKSUM_MASK


def version_checksum(row: bytes) -> int:
    """Return what a row of the history adds, with its large value."""
    return crc32(row) * (2 if row[0] == STUB else 1)


def old_version_checksum(key: bytes, main: int, sub: int, superseded_by: int) -> int:
    """Return what the row of a version in the table of old ones adds. Nothing supersedes a tombstone."""
    return crc32(old_key(key, main, sub) + pack_old_version(PUT if superseded_by else TOMBSTONE, superseded_by))


def unversioned_checksum(engine: Engine, changes: dict[bytes, bytes | None], windows: dict[bytes, int]) -> int:
    """Return what `changes` will add, apart from versions of keys and their attachments to leases.

    `windows` keeps what the windows of batches have added, which saves a lookup for each entry. That hides no error,
    because an open store never reads those rows again.
    """
    added = 0
    for key in changes:
        table = key[0]
        if table in _OF_VERSIONS:
            continue
        row = changes[key]
        new = 0 if row is None else crc32(key + row)
        added += new
        if row is None or table != _STAMP:  # a stamp is of new revisions, so it replaces none
            old = windows.get(key)
            added -= _stored_checksum(engine, key) if old is None else old
            if old is not None or key.startswith(WINDOW_PREFIX):
                windows[key] = new
    return added


def _stored_checksum(engine: Engine, key: bytes) -> int:
    row = engine.get(key)
    return 0 if row is None else row_checksum(key, row)


def write_rows(engine: Engine, changes: dict[bytes, bytes | None], state: StoreState | None = None) -> StoreState:
    """Change a store that no `MvccStore` uses any more, in one write that keeps its checksum. Return its new state.

    `state` replaces the stored one, whose checksum it must have.
    """
    state = state or unpack_state(engine.get(STATE_KEY))
    if state.is_checksum_whole:  # otherwise a scrub finds them, and release 0.3 could not read a state with a sum
        added = sum(row_checksum(key, row) for key, row in changes.items() if row is not None)
        replaced = sum(_stored_checksum(engine, key) for key in changes)
        state = state._replace(checksum=(state.checksum + added - replaced) & CHECKSUM_MASK)
    engine.write([*changes.items(), (STATE_KEY, pack_state(state))])
    return state
