"""The store's checksum: the sum of the CRC-32s of its rows, which each write keeps up to date.

RocksDB's checksums begin when a block is made, so they pass a row that memory or a merge has changed or lost. This one
begins when an entry is applied, and needs no other member to show such a row. A row that is replaced is subtracted as
it is read, so an error stays in the sum after its row is gone: later writes can have been made from it.
It covers the versions of keys, leases, users, roles and the rows of v2. The other tables are made from those, or have
times and the store's own state; hash checks compare them.
"""

from typing import Final
from zlib import crc32

from storage.engine.engine import Engine
from storage.mvcc.records import ATTACHMENT, KV, LEASE, LOG, ROLE, STUB, USER, VALUE
from storage.mvcc.values import stub_of
from storage.v2.records import DIRECTORY, EVENT, EXPIRY

_UNVERSIONED: Final = frozenset(ATTACHMENT + LEASE + ROLE + USER + DIRECTORY + EVENT + EXPIRY)


def row_checksum(key: bytes, row: bytes) -> int:
    """Return what any row adds. A record has its key and revision, and a large one counts as its stub."""
    table = key[:1]
    if table in (KV, LOG):
        return crc32(row)
    if table == VALUE:
        return crc32(stub_of(row))
    return crc32(row, crc32(key)) if key[0] in _UNVERSIONED else 0


def version_checksum(row: bytes) -> int:
    """Return what a row of the history adds, with its large value."""
    return crc32(row) * (2 if row[0] == STUB else 1)


def unversioned_checksum(engine: Engine, changes: dict[bytes, bytes | None]) -> int:
    """Return what `changes` will add, apart from versions of keys: their writer knows what they replace."""
    added = 0
    for key in changes:
        if key[0] in _UNVERSIONED:
            old, new = engine.get(key), changes[key]
            added += (0 if new is None else row_checksum(key, new)) - (0 if old is None else row_checksum(key, old))
    return added
