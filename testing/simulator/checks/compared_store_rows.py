"""The rows of a store that must be equal on all members at the end of a simulation."""

from storage.engine.engine import Engine
from storage.mvcc.records import COUNTS_KEY, KEY_BYTES_KEY, ORIGIN_KEY, STATE_KEY, pack_state, unpack_state


def compared_rows(engine: Engine) -> list[tuple[bytes, bytes]]:
    """Return all rows but the origin, and the key counts and the size, which depend on flushes and compactions."""
    rows = [
        row
        for row in engine.scan(b"", b"\xff" * 8)
        if not row[0].startswith((COUNTS_KEY, KEY_BYTES_KEY, STATE_KEY, ORIGIN_KEY))
    ]
    state = unpack_state(engine.get(STATE_KEY))
    return [*rows, (STATE_KEY, pack_state(state._replace(size=0)))]
