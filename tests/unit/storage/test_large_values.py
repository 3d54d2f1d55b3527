"""A large value is stored once, only reads that return it fetch it, and old rows give the same answers."""

from collections.abc import Iterator
from random import Random

import msgpack
import pytest

from protocol.commands import ReadKind
from protocol.documents.history import ChangesRequest
from protocol.documents.rpc import encode
from protocol.entries import INCONSISTENT_STORE, EntryKind
from protocol.errors import Corruption
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index
from protocol.v2 import V2Read, encode_v2_read
from protocol.versions import Version
from raft.configuration import Configuration
from storage.engine.engine import SLICE_BYTES
from storage.hash import CheckWalk, HashCheck
from storage.mvcc.history import ranges_of, read_history
from storage.mvcc.reads import ReadJob, begin_read
from storage.mvcc.records import KV, KV_END, STUB_TAIL_BYTES, VALUE, VALUE_END, log_key
from storage.mvcc.sizes import SizesRequest
from storage.mvcc.status import StatusFields
from storage.mvcc.values import value_key
from storage.snapshot_file import etcd_buckets
from storage.v2.history import read_events
from testing.simulator.checks.compared_store_rows import compared_rows
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver, finish_read, inline_values

KEYS = 5
VALUE_BYTES = SLICE_BYTES
"""So each value ends a slice."""


class CountingEngine(SimEngine):
    """Counts the large rows that it returns."""

    values_read = 0

    def get(self, key: bytes) -> bytes | None:
        row = super().get(key)
        self.values_read += len(row or b"") > VALUE_BYTES
        return row

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return map(self._count, super().scan(start, end, reverse=reverse))

    def _count(self, pair: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        self.values_read += len(pair[1]) > VALUE_BYTES
        return pair


def filled(value_bytes: int = VALUE_BYTES) -> tuple[StoreDriver, CountingEngine]:
    """Return a store in which each key has two large versions, and the first key is deleted."""
    engine = CountingEngine(SimDisk(Random(1)), "store")
    driver = StoreDriver(lambda: engine)
    driver.grant(7)
    values = [bytes([99 - number]) * value_bytes for number in range(2 * KEYS)]
    driver.do(*(rpc.PutRequest(key=b"/%d" % (n % KEYS), value=v, lease=n % 2 * 7) for n, v in enumerate(values)))
    driver.delete(b"/0")
    engine.values_read = 0
    return driver, engine


def everything(**fields: int) -> bytes:
    return rpc.RangeRequest(key=b"/", range_end=b"0", **fields).SerializeToString()  # type: ignore[arg-type]


def compare(target: int, **operand: object) -> bytes:
    each = rpc.Compare(key=b"/", range_end=b"0", target=target, result=rpc.Compare.GREATER, **operand)  # type: ignore[arg-type]
    return rpc.TxnRequest(compare=[each]).SerializeToString()


WITHOUT_VALUES = {
    "keys": (ReadKind.RANGE, everything(keys_only=True)),
    "old keys": (ReadKind.RANGE, everything(keys_only=True, revision=4)),
    "sorted keys": (ReadKind.RANGE, everything(keys_only=True, sort_target=3, sort_order=2, min_mod_revision=9)),
    "page of keys": (ReadKind.RANGE_PAGE, everything(keys_only=True)),
    "count": (ReadKind.RANGE, everything(count_only=True)),
    "old count": (ReadKind.RANGE, everything(count_only=True, revision=4)),
    "compare": (ReadKind.TXN, compare(rpc.Compare.MOD, mod_revision=1)),
    "du": (ReadKind.SIZES, msgpack.packb(SizesRequest(b"/", b"", None, 1, b"/"))),
}
WITH_VALUES = {
    "range": (ReadKind.RANGE, everything()),
    "old range": (ReadKind.RANGE, everything(revision=8)),
    "sorted": (ReadKind.RANGE, everything(sort_target=3, sort_order=2)),
    "keys sorted by value": (ReadKind.RANGE, everything(sort_target=4, sort_order=1, keys_only=True)),
    "page sorted by value": (ReadKind.RANGE_PAGE, everything(sort_target=4, keys_only=True)),
    "hash": (ReadKind.HASH_KV, b""),
    "changes": (ReadKind.CHANGES, encode(ChangesRequest(key=b"/", range_end=b"0"))),
    "v2": (ReadKind.V2, encode_v2_read(V2Read(b"/", True, 0))),
}


def begin(driver: StoreDriver, kind: ReadKind, body: bytes) -> ReadJob | tuple[int, bytes]:
    return begin_read(driver.store, kind, body, b"", StatusFields(0, 0))


def read(driver: StoreDriver, kind: ReadKind, body: bytes) -> bytes:
    job = begin(driver, kind, body)
    code, response = finish_read(job) if isinstance(job, ReadJob) else job
    assert code == 0
    return response


def checked(driver: StoreDriver, walk: CheckWalk | None = None, last: int = 0) -> int:
    """Return the result of a hash check up to the revision `last`, or of the whole store."""
    revision = driver.store.revision
    slices = (walk or CheckWalk()).slices(driver.store.engine, HashCheck(Index(1), 1, last or revision, revision, -1))
    try:
        while True:
            next(slices)
    except StopIteration as stop:
        return int(stop.value)


def answers(driver: StoreDriver) -> list[object]:
    engine, revision = driver.store.engine, driver.store.revision
    return [
        *(read(driver, *each) for each in (*WITHOUT_VALUES.values(), *WITH_VALUES.values())),
        read(driver, ReadKind.RANGE, rpc.RangeRequest(key=b"/1").SerializeToString()),
        read(driver, ReadKind.TXN, compare(rpc.Compare.VALUE, value=b"A")),
        read_history(engine, ranges_of([(b"/", b"0")]), (1, 0), revision, -1, previous=True),
        [event.node.value for _, _, event in read_events(engine, 1, 0, revision) if event],
        [pair for name, pairs in etcd_buckets(engine) if name == b"key" for pair in pairs],
        checked(driver),
        driver.store.size_in_use,
    ]


def test_replaced_pair_is_found_whichever_of_the_two_values_is_large() -> None:
    driver, engine = filled()
    values = [b"small", b"1" * 600, b"2" * 600, b"small again"]
    for value in values:
        driver.put(b"k", value)
    revision = driver.store.revision
    found = read_history(engine, ranges_of([(b"k", b"")]), (revision - 2, 0), revision, -1, previous=True)
    assert [rpc.PutResponse.FromString(pair).prev_kv.value for pair in found.previous] == values[:-1]


def test_live_value_is_stored_once() -> None:
    driver, engine = filled()
    driver.compact(driver.store.revision)
    driver.finish_compaction()
    assert sum(len(row) for _, row in engine.scan(b"", b"\xff")) // VALUE_BYTES == KEYS - 1


def test_keys_counts_compares_sizes_writes_and_compaction_read_no_value() -> None:
    driver, engine = filled()
    driver.check = lambda: None  # type: ignore[method-assign]
    for name, each in WITHOUT_VALUES.items():
        read(driver, *each)
        assert engine.values_read == 0, name
    driver.restart(crash=True)  # opens the same engine again
    driver.do(rpc.PutRequest(key=b"/1"), rpc.LeaseRevokeRequest(ID=7), rpc.DeleteRangeRequest(key=b"/", range_end=b"0"))
    driver.compact(driver.store.revision)
    driver.finish_compaction()
    assert engine.values_read == 0


@pytest.mark.parametrize("name", WITH_VALUES)
def test_fetched_value_counts_for_its_slice(name: str) -> None:
    driver, engine = filled()
    job = begin(driver, *WITH_VALUES[name])
    assert isinstance(job, ReadJob)
    for _ in job.slices:
        assert engine.values_read <= 2
        engine.values_read = 0
    assert engine.values_read <= 2


@pytest.mark.parametrize("first", [0, KEYS + 3], ids=["all", "newer"])
def test_large_values_in_their_rows_give_the_same_answers_and_are_compacted(first: int) -> None:
    """Release 0.3.0 has replaced those of earlier releases by stubs, oldest first, and may not have finished."""
    (old, engine), (new, _) = filled(600), filled(600)
    inline_values(engine, first)
    assert len(list(engine.scan_keys(VALUE, VALUE_END))) == max(0, first - 2)
    assert answers(old) == answers(new)
    for driver in (old, new):
        driver.do(*(rpc.PutRequest(key=b"/%d" % number, value=bytes(600)) for number in range(KEYS)))
    assert answers(old) == answers(new)
    for driver in (old, new):
        driver.compact(driver.store.revision)
        driver.finish_compaction()
    assert compared_rows(engine) == compared_rows(new.store.engine)


def test_new_member_writes_no_stubs_while_the_log_has_an_older_cluster_version() -> None:
    """It refuses such a cluster only at the entry that adds it, and release 0.2 may get its directory later."""
    driver, engine = filled(10)
    for version, stubs in ((2, 0), (3, 1)):
        driver.apply(EntryKind.CONFIGURATION, Configuration((), version=Version(version)).encode())
        driver.put(b"before a restart", bytes(600))
        driver.store = driver._open()
        driver.put(b"after it", bytes(600))
        assert len(list(engine.scan_keys(VALUE, VALUE_END))) == 2 * stubs


@pytest.mark.parametrize("row_key", [KV + b"/1", log_key(3, 0), value_key(log_key(3, 0))])
def test_hash_check_finds_a_stub_that_differs_from_its_record(row_key: bytes) -> None:
    driver, engine = filled(600)
    row = bytearray(engine.get(row_key) or b"")
    row[-STUB_TAIL_BYTES + 6] ^= 1
    engine.write([(row_key, bytes(row))])
    assert checked(driver) == INCONSISTENT_STORE


@pytest.mark.parametrize("is_compacted", [False, True])
def test_successive_checks_find_a_deleted_key_among_the_current_ones(is_compacted: bool) -> None:
    (driver, engine), walk = filled(10), CheckWalk()
    driver.put(b"zz", b"deleted")
    row = engine.get(KV + b"zz")
    driver.delete(b"zz")
    if is_compacted:
        engine.write([(log_key(driver.store.revision - 1, 0), None)])
    engine.write([(KV + b"zz", row)])
    found = [checked(driver, walk, last=1) == INCONSISTENT_STORE for _ in engine.scan_keys(KV, KV_END)]
    assert found == [False] * (len(found) - 1) + [True]


def test_missing_value_is_corruption() -> None:
    driver, engine = filled(600)
    engine.write([(key, None) for key in engine.scan_keys(VALUE, VALUE_END)])
    with pytest.raises(Corruption, match=r"the value of revision 8\.0 is missing"):
        driver.range(b"/1")
