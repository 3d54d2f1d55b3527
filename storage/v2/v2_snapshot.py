"""The tables of v2 as a bucket of a snapshot file, so that a restored store has its directories and times to live.

etcd ignores the bucket. Its keys are numbers, because a path can be longer than a key of bbolt. A value has the length
of a row's key in 4 bytes, this key, and the row's value.
"""

from collections.abc import Iterator
from typing import Final

from protocol.errors import Corruption
from storage.mvcc.record_format import log_key
from storage.mvcc.unwritten_changes import Reader
from storage.v2.v2_record_format import (
    DIRECTORY,
    EVENT,
    EXPIRY,
    parse_event_key,
    unpack_directory,
    unpack_event,
)

V2_BUCKET: Final = b"v2"
_TABLES: Final = DIRECTORY + EVENT + EXPIRY
_KEY_WITH_NUMBER_BYTES: Final = 9


def v2_pairs(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    """Yield the pairs of the bucket."""
    rows = (row for table in _TABLES for row in reader.scan(bytes((table,)), bytes((table + 1,))))
    for number, (key, value) in enumerate(rows):
        yield number.to_bytes(8, "big"), len(key).to_bytes(4, "big") + key + value


def restored_row(reader: Reader, data: bytes) -> tuple[bytes, bytes] | None:
    """Return the row in a value of the bucket; None for the event of a version that the store `reader` does not have.

    Raises:
        Corruption: it is no row of v2.
    """
    end = 4 + int.from_bytes(data[:4], "big")
    key, value = data[4:end], data[end:]
    table = key[:1]
    if not key or end > len(data) or table not in _TABLES or (table != DIRECTORY and len(key) < _KEY_WITH_NUMBER_BYTES):
        raise Corruption(f"{key[:20]!r} is no row of the v2 API")
    if table == DIRECTORY:
        unpack_directory(value)
    elif table == EVENT and not unpack_event(value).directory:
        main = parse_event_key(key)
        if main and reader.get(log_key(main, 0)) is None:
            return None
    return key, value
