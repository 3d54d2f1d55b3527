"""Snapshots in etcd's format: the bbolt file, and stores that are exported and restored."""

import contextlib
import random
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.entries import GrantedLease, RemainingTtl
from protocol.errors import Corruption, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Index, LeaseId, Term
from protocol.versions import NEWEST, OLDEST, V0_4, ClusterVersion
from storage.bbolt import PAGE_BYTES, BoltFile, BoltWriter, bytes_needed, fnv_1a
from storage.engine.engine import Engine
from storage.leases import lease_record
from storage.mvcc.records import ATTACHMENT, ATTACHMENT_END, KV, pack_cluster_version
from storage.mvcc.store import MvccStore
from storage.snapshot_file import RestoredStore, StoreBuilder, cluster_version_in, etcd_file
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import CLUSTER, MEMBER, StoreDriver, check_leases, inline_values


def fresh_engine() -> SimEngine:
    return SimEngine(SimDisk(random.Random(0)), "store")


def write(buckets: dict[bytes, dict[bytes, bytes]]) -> bytearray:
    ordered = [(name, sorted(pairs.items())) for name, pairs in sorted(buckets.items())]
    return whole(BoltWriter(ordered, sum(bytes_needed(pairs) for _, pairs in ordered)))


def whole(writer: BoltWriter) -> bytearray:
    data = bytearray(b"".join(writer.pieces()))
    assert len(data) == writer.size
    return data


def saved(engine: Engine) -> BoltFile:
    return BoltFile(memoryview(bytes(whole(etcd_file(engine)))))


# --- bbolt file ------------------------------------------------------------------------------------

names = st.binary(min_size=1, max_size=20)
pairs = st.dictionaries(st.binary(min_size=1, max_size=300), st.binary(max_size=9000), max_size=40)


@given(st.dictionaries(names, pairs, max_size=5))
def test_written_buckets_are_read(buckets: dict[bytes, dict[bytes, bytes]]) -> None:
    """All pairs are read in order, also with empty values and values larger than a page."""
    file = BoltFile(memoryview(bytes(write(buckets))))
    assert list(file.buckets) == sorted(buckets)
    for name, wanted in buckets.items():
        assert list(file.pairs(name)) == sorted(wanted.items())
    assert list(file.pairs(b"no such bucket" * 3)) == []


@pytest.mark.parametrize("leaves", [1, 2, 101, 102, 103, 201, 202, 10_101, 10_202])
def test_large_bucket_is_read_in_order_and_has_no_branch_with_one_child(
    leaves: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each value fills a leaf, and wastes nearly a page."""
    monkeypatch.setattr("storage.bbolt.LEAF_PAGES", 1)
    wanted = [(number.to_bytes(17, "big"), bytes(PAGE_BYTES - 32)) for number in range(leaves)]
    data = whole(BoltWriter([(b"key", wanted)], leaves * (PAGE_BYTES + 1)))
    assert list(BoltFile(memoryview(data)).pairs(b"key")) == wanted
    heads = [struct.unpack_from("<QHH", data, at) for at in range(0, len(data), PAGE_BYTES)]
    assert 1 not in [count for _, flags, count in heads if flags == 1]


def test_pairs_above_their_bound_fail_before_the_file_is_complete() -> None:
    writer = BoltWriter([(b"key", [(b"k", bytes(9 * PAGE_BYTES))])], 0)
    sent: list[bytes] = []
    with pytest.raises(Corruption, match="recorded size"):
        sent.extend(writer.pieces())
    assert sum(map(len, sent)) < writer.size


@settings(max_examples=300)
@given(st.data())
def test_damaged_file_is_read_or_raises_corruption(data: st.DataObject) -> None:
    """Wrong bytes and a truncated file cause no other error and no endless loop."""
    file = write({b"key": {bytes((number,)): b"v" * 100 for number in range(200)}, b"meta": {b"a": b"b"}})
    for _ in range(data.draw(st.integers(1, 4))):
        file[data.draw(st.integers(0, len(file) - 1))] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, len(file)))
    with contextlib.suppress(Corruption):
        read = BoltFile(memoryview(bytes(file[:cut])))
        for bucket in read.buckets:
            list(read.pairs(bucket))


def test_fnv_1a_returns_published_hashes() -> None:
    """Compares with the published test values."""
    assert fnv_1a(b"") == 0xCBF29CE484222325
    assert fnv_1a(b"foobar") == 0x85944171F73967E8


# --- store -----------------------------------------------------------------------------------------


def restored(file: BoltFile, *, bump: int = 0, mark_compacted: bool = False) -> tuple[StoreDriver, RestoredStore]:
    engine = fresh_engine()
    built = StoreBuilder(engine, Term(1), Index(1)).build(file, bump=bump, mark_compacted=mark_compacted)
    driver = StoreDriver(lambda: engine)
    driver.store = MvccStore(engine, CLUSTER, MEMBER)
    driver.check()
    return driver, built


steps = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.sampled_from((b"a", b"b", b"c\x00", b"d")), st.integers(0, 2)),
        st.tuples(st.just("delete"), st.sampled_from((b"a", b"b", b"c\x00", b"d")), st.booleans()),
        st.tuples(st.just("compact"), st.integers(1, 12), st.integers(0, 3)),
        st.tuples(st.just("inline"), st.integers(1, 3), st.none()),
        st.tuples(st.just("revoke"), st.integers(1, 2), st.none()),
    ),
    max_size=25,
)


@given(steps)
def test_restored_store_equals_exported_store(history: list[tuple[str, object, object]]) -> None:
    """Hashes, ranges and leases are equal at every revision, also during a compaction, and with old rows."""
    store = StoreDriver(fresh_engine)
    for step, first, second in history:
        if step == "put":
            lease = int(second)  # type: ignore[call-overload]
            if lease:
                store.grant(lease)
            value = b"v%d" % store.store.revision * (300 if store.store.revision % 3 else 1)
            store.put(first, value, lease=lease)  # type: ignore[arg-type]
        elif step == "delete":
            store.delete(first, b"\x00" if second else b"")  # type: ignore[arg-type]
        elif step == "inline":
            inline_values(store.store.engine, first)  # type: ignore[arg-type]
        elif step == "revoke":
            store.revoke(first)  # type: ignore[arg-type]
        else:
            store.compact(first)  # type: ignore[arg-type]
            for _ in range(second):  # type: ignore[call-overload]
                if store.store.compacting:
                    store.store.compact_step(2)
    again, built = restored(saved(store.store.engine))
    assert (built.revision, built.compacted) == (store.store.revision, store.store.compacted)
    for revision in range(store.store.revision + 2):
        assert again.hash_kv(revision)[0] == store.hash_kv(revision)[0]
        # As in etcd, the file does not have the hash from before the last compaction.
        if store.hash_kv(revision).code == ErrorCode.OK and not 0 < revision == built.compacted:
            assert again.hash_kv(revision).response.hash == store.hash_kv(revision).response.hash
        wanted = store.range(b"\x00", b"\x00", revision=revision)
        got = again.range(b"\x00", b"\x00", revision=revision)
        assert got.code == wanted.code
        if wanted.response is not None:
            assert list(got.response.kvs) == list(wanted.response.kvs)
    assert (built.keys, built.leases) == (store.store.keys.total, len(list(store.store.engine.scan_keys(b"l", b"m"))))
    again.finish_compaction()
    check_leases(again.store.engine)
    assert again.put(b"a").response.header.revision == store.store.revision + 1


@pytest.mark.parametrize(("count", "value_bytes", "overhead"), [(3000, 0, 1.6), (1000, 6000, 1.06)])
def test_snapshot_knows_its_size_without_reading_the_history(
    count: int, value_bytes: int, overhead: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = StoreDriver(fresh_engine)
    store.apply_requests([rpc.PutRequest(key=b"%d" % number, value=bytes(value_bytes)) for number in range(count)])
    engine, scanned = store.store.engine, []
    scan = engine.scan
    monkeypatch.setattr(engine, "scan", lambda start, end: scanned.append(start[:1]) or scan(start, end))
    writer = etcd_file(engine)
    pieces = writer.pieces()
    first = next(pieces)
    assert b"r" not in scanned
    assert len(first) + sum(map(len, pieces)) == writer.size <= overhead * store.store.size_in_use
    assert b"r" in scanned


def test_restored_lease_keeps_its_remaining_time(store_of_leases: StoreDriver) -> None:
    """The time is in seconds, as in etcd's snapshots. A lease without recorded time has its full time."""
    again, built = restored(saved(store_of_leases.store.engine))
    records = [lease_record(again.store.engine, lease) for lease in (7, -8)]
    assert [(record.ttl_s, record.remaining_ms) for record in records if record] == [(60, 20_000), (90, -1)]
    assert built.leases == 2
    names = [GrantedLease(LeaseId(7), records[0].granted)] if records[0] else []
    again.upkeep(names)
    assert again.range(b"k").response.count == 0


@pytest.fixture
def store_of_leases() -> StoreDriver:
    """A store with two leases; one has a key and 20 s left."""
    store = StoreDriver(fresh_engine)
    store.grant(7, 60)
    store.grant(-8, 90)
    store.put(b"k", lease=7)
    record = lease_record(store.store.engine, 7)
    assert record is not None
    store.upkeep([], [RemainingTtl(LeaseId(7), record.granted, 20_900)])
    return store


def test_restored_store_keeps_users_and_roles() -> None:
    """Hashes, permissions and auth revision are kept, and authentication stays enabled."""
    store = StoreDriver(fresh_engine)
    store.do(
        rpc.AuthUserAddRequest(name="root", options={"no_password": True}),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthRoleAddRequest(name="reader"),
        rpc.AuthEnableRequest(),
    )
    again, built = restored(saved(store.store.engine))
    assert again.store.auth.enabled
    assert built.users == 1
    assert (again.store.auth.revision, again.store.auth.root_users) == (store.store.auth.revision, ("root",))
    assert "reader" in again.store.auth.roles
    assert again.put(b"k").code == ErrorCode.USER_EMPTY


def test_restore_with_bump_and_mark_compacted() -> None:
    store = StoreDriver(fresh_engine)
    store.put(b"a", b"1")
    store.put(b"a", b"2")
    again, built = restored(saved(store.store.engine), bump=1000, mark_compacted=True)
    assert (built.revision, built.compacted) == (1003, 1003)
    assert again.range(b"a").response.kvs[0].value == b"2"
    assert restored(saved(again.store.engine))[1].revision == 1003
    assert again.range(b"a", revision=3).code == ErrorCode.COMPACTED
    again.finish_compaction()
    assert again.put(b"a", b"3").response.header.revision == 1004
    twice, built = restored(saved(again.store.engine))
    assert (built.revision, twice.range(b"a").response.kvs[0].version) == (1004, 3)


def test_invalid_snapshot_is_refused() -> None:
    revision = (5).to_bytes(8, "big") + b"_" + bytes(8)
    for buckets, word in (
        ({b"other": {}}, "not a snapshot"),
        ({b"key": {b"short": b""}}, "not an etcd revision"),
        ({b"key": {revision: b"\xff"}}, "cannot be read"),
    ):
        with pytest.raises(Corruption, match=word):
            restored(BoltFile(memoryview(bytes(write(buckets)))))


def test_snapshot_of_an_older_version_gives_one_with_timelines_and_keeps_the_hold() -> None:
    saved = pack_cluster_version(ClusterVersion(OLDEST - 1, is_held=True))
    file = BoltFile(memoryview(bytes(write({b"key": {}, b"cluster": {b"actdVersion": saved}}))))
    assert cluster_version_in(file) == (V0_4, True)
    not_held = pack_cluster_version(ClusterVersion(OLDEST, is_held=False))
    file = BoltFile(memoryview(bytes(write({b"key": {}, b"cluster": {b"actdVersion": not_held}}))))
    assert cluster_version_in(file) == (NEWEST, False)


def test_key_stays_if_its_lease_is_missing() -> None:
    """Etcd starts with such data too. A new lease with this id does not get the key."""
    revision = (5).to_bytes(8, "big") + b"_" + bytes(8)
    engine = fresh_engine()
    file = BoltFile(memoryview(bytes(write({b"key": {revision: b"\x0a\x01a\x30\x07"}}))))
    StoreBuilder(engine, Term(1), Index(1)).build(file)
    assert engine.get(KV + b"a") is not None
    assert list(engine.scan_keys(ATTACHMENT, ATTACHMENT_END)) == []
