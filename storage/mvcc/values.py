"""Stores a large value once: its record goes to the table ``B``, and the tables ``k`` and ``r`` have a stub of it.

A stub is the record without its value, so whatever needs only keys, revisions, leases or sizes reads no values. It
begins with `STUB` instead of the frame's tag, and before its trailer it has the size and the CRC-32C of the KeyValue.
Each row says itself whether it is a stub, so reading needs no mode. Small values stay in their rows, because a third
row would cost more than their second copy. So do large ones from before release 0.3, until a compaction deletes them.

Invariants: a stub and its record are written and deleted in one write; the rows of a live version in ``k`` and ``r``
are equal.
"""

from typing import Final

import google_crc32c

from protocol.errors import Corruption, StoreDamaged
from protocol.varint import varint
from storage.engine.engine import Rows
from storage.mvcc.records import (
    REFERENCE,
    STUB,
    STUB_TAIL_BYTES,
    TRAILER_BYTES,
    VALUE,
    key_value_bytes,
    log_key_parts,
    main_and_sub,
    record_key,
    without_value,
)

LARGE_BYTES: Final = 512
"""A record is large from this size on, not counting its key."""


def is_large(record: bytes) -> bool:
    return len(record) >= LARGE_BYTES and len(record) - len(record_key(record)) >= LARGE_BYTES


def value_key(log_row_key: bytes) -> bytes:
    """Return the key in the `B` table for a key in the `r` table."""
    return VALUE + log_row_key[1:]


def stub_of(record: bytes) -> bytes:
    pair = key_value_bytes(record)
    reference = REFERENCE.pack(len(pair), google_crc32c.value(pair))
    return b"%c%b%b%b" % (STUB, without_value(record)[1:], reference, record[-TRAILER_BYTES:])


def separate(changes: dict[bytes, bytes | None], log_row_key: bytes, record: bytes) -> bytes:
    """Add a large record to `changes`, and return the stub that takes its place in the other tables."""
    changes[value_key(log_row_key)] = record
    return stub_of(record)


def with_value(reader: Rows, row: bytes) -> bytes:
    """Return the record of a row in `k` or `r`, with its value. No compaction must have walked past its successor.

    Raises:
        Corruption: the value is missing.
    """
    if row[0] != STUB:
        return row
    main, sub = main_and_sub(row)
    record = reader.get(log_key_parts(VALUE, main, sub))
    if record is None:
        raise Corruption(f"the value of revision {main}.{sub} is missing")
    return record


def with_checked_value(reader: Rows, row: bytes) -> bytes:
    """As `with_value`, for a value on which a write depends. A compaction would delete a wrong one unseen."""
    record = with_value(reader, row)
    if record is not row and stub_of(record) != row:
        raise StoreDamaged("the value of revision {}.{} does not fit its checksum".format(*main_and_sub(row)))
    return record


def size_and_crc(stub: bytes) -> tuple[int, int]:
    """Return the size and the CRC-32C of the KeyValue that a stub stands for."""
    size, crc = REFERENCE.unpack_from(stub, len(stub) - STUB_TAIL_BYTES)
    return size, crc


def record_bytes(row: bytes) -> int:
    """Return the size of `with_value(row)` without reading it."""
    if row[0] != STUB:
        return len(row)
    size = size_and_crc(row)[0]
    return 1 + len(varint(size)) + size + TRAILER_BYTES
