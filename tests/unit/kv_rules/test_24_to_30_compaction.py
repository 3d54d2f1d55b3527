"""docs/reference/etcd-semantics.md, rules 24, 25, 27 and 30: compaction, HashKV, Status."""

from pathlib import Path

import pytest

from config.cluster import StorageConfig
from protocol.errors import ErrorCode
from protocol.protobuf.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from storage.engine.engine import row_cost
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import log_key
from testing.simulator.storage.store_driver import StoreDriver

ETCD_HASHES = {
    2: 260576384,
    3: 4272060991,
    4: 2234485468,
    5: 2520451566,
    6: 662976211,
    7: 3956385167,
    8: 620639731,
    9: 3942795983,
}
"""HashKV of etcd 3.4.23 by revision, after the requests of `make_history`."""
ETCD_HASH_AT_9_COMPACTED_AT_7 = 361652433


def revisions(store: StoreDriver) -> list[int]:
    """Return the main revisions that are physically in the log."""
    return [int.from_bytes(key[1:9], "big") for key in store.store.engine.scan_keys(b"r", b"s")]


def old_versions(store: StoreDriver) -> int:
    return len(list(store.store.engine.scan_keys(b"v", b"w")))


def make_history(store: StoreDriver) -> None:
    """Make revisions 2 to 9: put a three times; put and delete b (6); put, delete (8) and put c."""
    for step in (b"a", b"b", b"a", b"c"):
        store.put(step)
    store.delete(b"b")
    store.put(b"a")
    store.delete(b"c")
    store.put(b"c")


@pytest.mark.parametrize("revision", [-1, 0, 5, 9])
def test_rule_24_compaction_needs_higher_revision(store: StoreDriver, revision: int) -> None:
    make_history(store)
    first = store.compact(revision)
    assert first.code == (ErrorCode.COMPACTED if revision < 0 else ErrorCode.OK)
    if revision >= 0:
        assert first.response.header.revision == 9
        assert store.compact(revision).code == ErrorCode.COMPACTED
    assert store.compact(10).code == ErrorCode.FUTURE_REVISION


def test_rule_24_revision_0_can_be_compacted_once(store: StoreDriver) -> None:
    """The compacted revision of a new store is -1."""
    assert store.hash_kv().response.compact_revision == -1
    assert store.compact(0).code == ErrorCode.OK
    assert store.compact(0).code == ErrorCode.COMPACTED
    assert store.finish_compaction() == 1


@pytest.mark.parametrize(
    ("revision", "kept"),
    [
        (2, [2, 3, 4, 5, 6, 7, 8, 9]),
        (4, [3, 4, 5, 6, 7, 8, 9]),
        (5, [3, 4, 5, 6, 7, 8, 9]),
        (6, [4, 5, 6, 7, 8, 9]),
        (7, [5, 7, 8, 9]),
        (8, [7, 8, 9]),
        (9, [7, 9]),
    ],
)
@pytest.mark.parametrize("rows", [1, 2, 100])
def test_rule_24_keeps_the_newest_version_of_each_key(
    store: StoreDriver, revision: int, kept: list[int], rows: int
) -> None:
    """Except for tombstones before the compacted revision; a tombstone exactly there remains."""
    make_history(store)
    store.compact(revision)
    store.finish_compaction(rows)
    assert revisions(store) == kept


def test_rule_24_successive_compactions_equal_a_single_one(store: StoreDriver) -> None:
    """The next compaction deletes a tombstone that the previous one kept, and the index has no old versions."""
    make_history(store)
    for revision in range(2, 10):
        store.compact(revision)
        store.finish_compaction(1)
    assert revisions(store) == [7, 9]
    assert old_versions(store) == 0
    assert store.store.size_in_use == sum(
        len(store.store.engine.get(log_key(revision, 0)) or b"") + 17 for revision in (7, 9)
    )
    assert [pair.mod_revision for pair in store.range(b"\x00", b"\x00").response.kvs] == [7, 9]


def test_rule_24_new_compaction_extends_running_one(store: StoreDriver) -> None:
    make_history(store)
    store.compact(6)
    store.store.compact_step(2)
    store.compact(9)
    store.finish_compaction(2)
    assert revisions(store) == [7, 9]


def test_rule_24_slice_can_end_within_a_txn(store: StoreDriver) -> None:
    keys = [b"%03d" % number for number in range(50)]
    for _ in range(3):
        puts = [RequestOp(request_put=PutRequest(key=key)) for key in keys]
        store.one(TxnRequest(success=puts))
    store.compact(4)
    assert store.finish_compaction(rows=7) >= 150 / 7
    assert revisions(store) == [4] * 50


def test_rule_25_physical_compaction_is_answered_when_finished(store: StoreDriver) -> None:
    """The first result is PENDING; the last step returns the response."""
    make_history(store)
    assert store.compact(6, physical=True).code == ErrorCode.PENDING
    ended = []
    while store.store.compacting:
        ended += store.store.compact_step(2)
    assert [(wait.revision, wait.position) for wait in ended] == [(6, 0)]


def test_rule_25_compaction_continues_after_restart(store: StoreDriver) -> None:
    make_history(store)
    store.compact(8)
    store.store.compact_step(3)
    cursor = store.store.cursor
    assert store.store.compacting
    store.restart()
    assert (store.store.cursor, store.store.compacted, store.store.revision) == (cursor, 8, 9)
    assert store.range(b"a", revision=7).code == ErrorCode.COMPACTED
    store.finish_compaction(1)
    assert revisions(store) == [7, 8, 9]


def test_rule_25_revision_is_kept_if_whole_history_is_compacted(store: StoreDriver) -> None:
    store.put(b"a")
    store.delete(b"a")
    store.put(b"b")
    store.delete(b"b")
    store.compact(5)
    store.finish_compaction()
    store.restart()
    assert store.store.revision == 5
    assert store.put(b"c").response.header.revision == 6


def test_rule_27_hash_depends_only_on_revision_and_compacted_revision(store: StoreDriver, tmp_path: Path) -> None:
    other = StoreDriver(lambda: RocksEngine(tmp_path, "other", StorageConfig()))
    make_history(store)
    make_history(other)
    for revision in (3, 6, 8):
        store.compact(revision)
        other.compact(revision)
        other.finish_compaction(1)
        for hashed in range(revision, 10):
            assert store.hash_kv(hashed) == other.hash_kv(hashed)
    assert revisions(store) != revisions(other)
    other.store.engine.close()


def test_rule_27_hash_of_current_old_and_invalid_revisions(store: StoreDriver) -> None:
    """0 means the current revision. The response has the hashed and the compacted revision."""
    make_history(store)
    store.compact(4)
    answer = store.hash_kv().response
    assert (answer.hash_revision, answer.compact_revision, answer.header.revision) == (9, 4, 9)
    assert store.hash_kv(9).response.hash == answer.hash
    assert store.hash_kv(4).code == ErrorCode.OK
    assert store.hash_kv(3).code == ErrorCode.COMPACTED
    assert store.hash_kv(10).code == ErrorCode.FUTURE_REVISION


def test_rule_27_hash_equals_etcds(store: StoreDriver) -> None:
    """The hashes equal those of etcd 3.4.23, before and after compaction."""
    make_history(store)
    assert [store.hash_kv(revision).response.hash for revision in ETCD_HASHES] == list(ETCD_HASHES.values())
    store.compact(7)
    store.finish_compaction()
    assert store.hash_kv().response.hash == ETCD_HASH_AT_9_COMPACTED_AT_7


@pytest.mark.parametrize("slices", [0, 1, 2, 100])
@pytest.mark.parametrize("compactions", [(7,), (9,), (3, 6), (6, 8), (2, 4, 9)])
def test_rule_27_compaction_keeps_hash_at_its_revision(
    store: StoreDriver, compactions: tuple[int, ...], slices: int
) -> None:
    """Also during the compaction, if the one before it is not finished, and after a restart."""
    make_history(store)
    for revision in compactions:
        before = store.hash_kv(revision).response
        store.compact(revision)
        for _ in range(slices):
            if store.store.compacting:
                store.store.compact_step(2)
        assert store.hash_kv(revision).response == before
        store.restart()
        assert store.hash_kv(revision).response == before
    store.finish_compaction()
    assert store.hash_kv(compactions[-1]).response == before
    assert store.hash_kv().response.compact_revision == compactions[-1], "as in etcd, revision 0 hashes what remains"


def test_rule_27_compaction_does_not_read_unchanged_keys(store: StoreDriver) -> None:
    """The hash does not make a compaction as expensive as the store. Large changes are hashed in slices."""
    store.do(*(PutRequest(key=b"%d" % number) for number in range(100)))
    store.compact(101)
    store.finish_compaction()
    for _ in range(3):
        store.put(b"7", bytes(700_000))
    before = store.hash_kv(104).response
    store.compact(104)
    store.store.engine.timings.clock = lambda: 0.0  # only the rows end this slice
    store.store.compact_step(5 * row_cost(700_000))
    assert not store.store.compacting
    assert store.hash_kv(104).response == before


def test_rule_27_every_change_changes_the_hash(store: StoreDriver) -> None:
    make_history(store)
    hashes = [store.hash_kv(revision).response.hash for revision in range(1, 10)]
    assert len(set(hashes)) == len(hashes)


def test_rule_30_status_before_and_after_compaction(store: StoreDriver) -> None:
    make_history(store)
    before = store.status(commit=30, quota_bytes=1000)
    assert (before.version, before.raftIndex, before.raftAppliedIndex, before.raftTerm) == ("3.7.5", 30, 8, 1)
    assert before.dbSizeQuota == 1000
    assert before.dbSize == before.dbSizeInUse > 0
    store.compact(9)
    store.finish_compaction()
    after = store.status()
    assert after.dbSize == before.dbSize
    assert 0 < after.dbSizeInUse < before.dbSizeInUse
    assert after.raftIndex == after.raftAppliedIndex == 9
