"""Reads a whole store, so that the engine checks the checksum of every block, and what a start needs is decoded."""

from collections.abc import Callable, Generator
from contextlib import closing
from typing import Final

from protocol.types import NO_MEMBER, ClusterId
from storage.engine.engine import Engine, SliceBudget
from storage.engine.errors import decoding
from storage.leases import LEASE_COST_BYTES
from storage.mvcc.records import LEASE, LOG, unpack_lease
from storage.mvcc.store import MvccStore
from storage.mvcc.values import record_bytes
from storage.mvcc.writer import LOG_KEY_BYTES
from storage.v2.records import DIRECTORY, EVENT, EXPIRY, row_bytes

_V2_TABLES: Final = (DIRECTORY, EVENT, EXPIRY)


def scrub_slices(open_engine: Callable[[str], Engine], path: str) -> Generator[None, None, int]:
    """Read the checkpoint in `path`, in slices; return by how many bytes its `size_in_use` is too high.

    It gets an engine of its own, because the block cache of one that is in use would answer in place of the files.

    Raises:
        StoreDamaged: a block is damaged, or a row cannot be decoded.
        DiskFailed: a file cannot be read.
    """
    with closing(open_engine(path)) as engine, decoding(engine):
        budget, size = SliceBudget(engine.timings), 0
        for key, row in engine.scan_for_damage():
            size += logical_bytes(key, row)
            if budget.is_spent_by(row):
                yield
        return MvccStore(engine, ClusterId(0), NO_MEMBER).size_in_use - size


def logical_bytes(key: bytes, row: bytes) -> int:
    """Return what a row counts in `MvccStore.size_in_use`. Raises `StoreDamaged` for a lease that is undecodable."""
    table = key[:1]
    if table == LOG:
        return record_bytes(row) + LOG_KEY_BYTES
    if table == LEASE:
        unpack_lease(row)
        return LEASE_COST_BYTES
    return row_bytes(key, row) if table in _V2_TABLES else 0
