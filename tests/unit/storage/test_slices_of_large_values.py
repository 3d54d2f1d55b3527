"""Each long scan reads a limited number of bytes before it lets the applier serve other requests."""

from collections.abc import Callable, Iterator
from itertools import pairwise
from random import Random

import pytest

from actors.applier.v2_waits import V2Waits
from actors.runtime.actor import ActorMetrics, Source
from actors.runtime.internal_errors import InternalErrors
from actors.snapshot_export import SnapshotExporter
from protocol.commands import ReadKind
from protocol.messages.gateway_applier import BeginV2Wait, ExportSnapshot
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index, Millis
from protocol.v2 import V2Read, encode_v2_read
from storage.engine.engine import SLICE_ROWS
from storage.hash import CheckWalk, next_hash_check
from storage.mvcc.reads import ReadJob, begin_read
from storage.mvcc.status import StatusFields
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver, inline_values

KEYS = 60
VALUE = bytes(200_000)
SLICE_BYTES_MAX = 3 << 20
"""A quarter of the store."""
Scan = Callable[[StoreDriver], Iterator[object]]
"""Yields between its slices."""


class CountingEngine(SimEngine):
    """Counts the bytes that scans return."""

    scanned_bytes = 0

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return map(self._count, super().scan(start, end, reverse=reverse))

    def _count(self, pair: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        self.scanned_bytes += len(pair[1])
        return pair


def read(kind: ReadKind, body: bytes) -> Scan:
    def slices(driver: StoreDriver) -> Iterator[object]:
        job = begin_read(driver.store, kind, body, b"", StatusFields(0, 0))
        yield
        if isinstance(job, ReadJob):
            yield from job.slices

    return slices


def whole_range(kind: ReadKind = ReadKind.RANGE, **fields: int) -> Scan:
    return read(kind, rpc.RangeRequest(key=b"/", range_end=b"0", **fields).SerializeToString())  # type: ignore[arg-type]


def compaction(driver: StoreDriver) -> Iterator[object]:
    driver.compact(driver.store.revision)
    store = driver.store
    return (store.compact_step(SLICE_ROWS) for _ in iter(lambda: store.compacting, False))


def hash_check(driver: StoreDriver) -> Iterator[object]:
    store = driver.store
    check, _ = next_hash_check(store.engine, Index(1), 10 * KEYS, store.revision, store.compacted)
    return CheckWalk().slices(store.engine, check)


def v2_wait(driver: StoreDriver) -> Iterator[object]:
    """Search the history for a key that it does not have."""
    waits = V2Waits(InternalErrors(ActorMetrics()))
    yield waits.handle(BeginV2Wait(wait_number=1, path=b"/none", recursive=False, first_index=2000), driver.store)
    while waits.has_work(driver.store):
        yield waits.advance(driver.store)


def snapshot_export(driver: StoreDriver) -> Iterator[object]:
    """Write the file for `etcdctl snapshot save`. The watchdog killed the exporter in a slice of 2 GB."""
    exporter = SnapshotExporter(lambda _path: driver.store.engine)
    yield exporter.handle(ExportSnapshot(name="a", pieces=1000), Source("applier"), Millis(0))
    while pieces := exporter.wake(Millis(0)):
        yield pieces


SCANS: dict[str, Scan] = {
    "compaction": compaction,
    "hash check": hash_check,
    "hash": read(ReadKind.HASH_KV, b""),
    "range": whole_range(),
    "keys only": whole_range(keys_only=True),
    "filter": whole_range(min_mod_revision=1000),
    "count at an old revision": whole_range(count_only=True, revision=2),
    "range at an old revision": whole_range(revision=2),
    "page of keys": whole_range(ReadKind.RANGE_PAGE, keys_only=True),
    "v2 directory": read(ReadKind.V2, encode_v2_read(V2Read(b"/", True, 0))),
    "v2 wait": v2_wait,
    "snapshot export": snapshot_export,
}


@pytest.mark.slow
@pytest.mark.parametrize("key", [b"/%d", b"/_hidden/%d", b"/no//path/%d"])
@pytest.mark.parametrize("name", SCANS)
def test_slice_of_large_values_is_short(name: str, key: bytes) -> None:
    """Rows that a scan skips count too. In a store of 20 GB, a get waited 40 ms for each slice of a compaction."""
    engine = CountingEngine(SimDisk(Random(1)), "store")
    driver = StoreDriver(lambda: engine)
    for number in range(KEYS):
        driver.put(key % number, VALUE)
    inline_values(engine)  # the worst case: a scan cannot skip the value in an old row
    slices = SCANS[name](driver)
    engine.scanned_bytes = 0
    marks = [0, *(engine.scanned_bytes for _ in slices), engine.scanned_bytes]
    assert marks[-1] >= (KEYS - 1) * len(VALUE)
    assert max(after - before for before, after in pairwise(marks)) <= SLICE_BYTES_MAX
