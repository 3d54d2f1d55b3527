"""Reads a whole store, which checks its own checksum and that of every block, and decodes what a start needs."""

from collections.abc import Callable, Generator
from contextlib import closing
from typing import Final, NamedTuple

from protocol.errors import DiskFailed, RowsChanged, StoreDamaged
from protocol.types import NO_MEMBER, ClusterId
from protocol.versions import V0_4
from storage.engine.engine import Engine, SliceBudget
from storage.engine.errors import decoding
from storage.leases import LEASE_COST_BYTES
from storage.mvcc.checksum import row_checksum
from storage.mvcc.records import CHECKSUM_MASK, LEASE, LOG, STATE_KEY, unpack_lease, unpack_state
from storage.mvcc.store import MvccStore
from storage.mvcc.values import record_bytes
from storage.mvcc.writer import LOG_KEY_BYTES
from storage.v2.records import DIRECTORY, EVENT, EXPIRY, row_bytes

_V2_TABLES: Final = (DIRECTORY, EVENT, EXPIRY)


class Recount(NamedTuple):
    """How the state of a store differs from its rows."""

    excess_bytes: int
    """By how much `size_in_use` is too high."""
    missing_checksum: int | None
    """What makes its checksum whole; None if it is, or if the cluster version has none."""
    was_misread: bool = False
    """The first pass has got other rows than the second, which fit the checksum."""


def scrub_slices(open_engine: Callable[[str], Engine], path: str) -> Generator[None, None, Recount]:
    """Read the checkpoint in `path`, in slices; a second time if the rows do not fit its checksum.

    One wrong read must neither stop a member, nor enter a checksum that is made whole, which would stop it later.
    Each pass gets an engine of its own, because the block cache of one in use would answer in place of the files.

    Raises:
        RowsChanged: a row is wrong, lost or added, and both passes agree on that.
        StoreDamaged: a block is damaged, or a row cannot be decoded.
        DiskFailed: a file cannot be read, or each pass has got other wrong rows.
    """
    first = yield from _read(open_engine, path, None)
    if not first.missing_checksum:
        return first
    second = yield from _read(open_engine, path, first.missing_checksum)
    if second.missing_checksum not in (None, first.missing_checksum):
        raise DiskFailed("two reads of the same files have given different rows; suspect the memory or the disk")
    return second._replace(was_misread=second.missing_checksum is None)


def _read(open_engine: Callable[[str], Engine], path: str, missed: int | None) -> Generator[None, None, Recount]:
    """Make one pass. It also returns what a whole checksum lacks, but raises if the pass before has `missed` that."""
    with closing(open_engine(path)) as engine, decoding(engine):
        budget, size, checksum = SliceBudget(engine.timings), 0, 0
        for key, row in engine.scan_for_damage():
            size += logical_bytes(key, row)
            checksum += row_checksum(key, row)
            if budget.is_spent_by(row):
                yield
        state = unpack_state(engine.get(STATE_KEY))
        if checksum and engine.get(STATE_KEY) is None:
            raise StoreDamaged("the store has rows, but no state")
        missing = (checksum - state.checksum) & CHECKSUM_MASK
        if missing and state.is_checksum_whole:
            if missing != missed:
                return Recount(0, missing)
            reason = f"the store's checksum at entry {state.applied} shows that a row has changed or is lost"
            raise RowsChanged(reason, missing)
        store = MvccStore(engine, ClusterId(0), NO_MEMBER)
    return Recount(store.size_in_use - size, None if state.is_checksum_whole or store.version < V0_4 else missing)


def logical_bytes(key: bytes, row: bytes) -> int:
    """Return what a row counts in `MvccStore.size_in_use`. Raises `StoreDamaged` for a lease that is undecodable."""
    table = key[:1]
    if table == LOG:
        return record_bytes(row) + LOG_KEY_BYTES
    if table == LEASE:
        unpack_lease(row)
        return LEASE_COST_BYTES
    return row_bytes(key, row) if table in _V2_TABLES else 0
