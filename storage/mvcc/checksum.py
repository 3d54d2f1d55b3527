"""The store's checksum: the sum of the CRC-32s of its rows, which each write keeps up to date.

RocksDB's checksums begin when a block is made, so they pass a row that memory or a merge has changed or lost. This one
begins when an entry is applied, and needs no other member to show such a row. A row that is replaced is subtracted as
it is read, so an error stays in the sum after its row is gone: later writes can have been made from it.
It covers the versions of keys with their index and times, leases, authentication, the rows of v2, and the state that
has it. Hash checks compare the rest: the counts of keys, alarms, and the notes about clocks and batches.
"""

from typing import Final
from zlib import crc32

from storage.engine.engine import Engine
from storage.mvcc.records import (
    ATTACHMENT,
    AUTH_KEY,
    KV,
    LEASE,
    LOG,
    OLD,
    PASSWORD_SINCE,
    PUT,
    ROLE,
    STAMP,
    STUB,
    TOMBSTONE,
    USER,
    VALUE,
    log_key_parts,
    main_and_sub,
    old_key,
    pack_old_version,
    record_key,
)
from storage.mvcc.values import stub_of
from storage.v2.records import DIRECTORY, EVENT, EXPIRY

_UNVERSIONED: Final = (ATTACHMENT, LEASE, ROLE, USER, AUTH_KEY, PASSWORD_SINCE, STAMP, DIRECTORY, EVENT, EXPIRY)
_TABLES: Final = frozenset(prefix[0] for prefix in _UNVERSIONED)


def row_checksum(key: bytes, row: bytes) -> int:
    """Return what any row adds. A version counts only under the key that it names, and a large one as its stub."""
    table = key[:1]
    if table == KV:
        return crc32(row) * (key[1:] == record_key(row))
    if table in (LOG, VALUE):
        is_in_place = key == log_key_parts(table, *main_and_sub(row))
        return crc32(row if table == LOG else stub_of(row)) * is_in_place
    return crc32(row, crc32(key)) if table == OLD or key.startswith(_UNVERSIONED) else 0


def version_checksum(row: bytes) -> int:
    """Return what a row of the history adds, with its large value."""
    return crc32(row) * (2 if row[0] == STUB else 1)


def old_version_checksum(key: bytes, main: int, sub: int, superseded_by: int) -> int:
    """Return what the row of a version in the table of old ones adds. Nothing supersedes a tombstone."""
    return crc32(old_key(key, main, sub) + pack_old_version(PUT if superseded_by else TOMBSTONE, superseded_by))


def unversioned_checksum(engine: Engine, changes: dict[bytes, bytes | None]) -> int:
    """Return what `changes` will add, apart from versions of keys: their writer knows what they replace."""
    added = 0
    for key in changes:
        if key[0] in _TABLES and key.startswith(_UNVERSIONED):
            old, new = engine.get(key), changes[key]
            added += (0 if new is None else row_checksum(key, new)) - (0 if old is None else row_checksum(key, old))
    return added
