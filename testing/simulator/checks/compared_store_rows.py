"""The rows of a store that must be equal on all members at the end of a simulation."""

from storage.engine.engine import Engine
from storage.mvcc.records import (
    COUNTS_KEY,
    KEY_BYTES_KEY,
    LARGE_DELETION_KEY,
    ORIGIN_KEY,
    STATE_KEY,
    pack_state,
    unpack_state,
)
from testing.simulator.storage.store_driver import check_checksum


def compared_rows(engine: Engine) -> list[tuple[bytes, bytes]]:
    """Return all rows but a member's own notes, and the key counts and size, which depend on flushes."""
    rows = [
        row
        for row in engine.scan(b"", b"\xff" * 8)
        if not row[0].startswith((COUNTS_KEY, KEY_BYTES_KEY, STATE_KEY, ORIGIN_KEY, LARGE_DELETION_KEY))
    ]
    state = unpack_state(engine.get(STATE_KEY))
    check_checksum(engine)
    return [*rows, (STATE_KEY, pack_state(state._replace(size=0, checksum=0, is_checksum_whole=False)))]
