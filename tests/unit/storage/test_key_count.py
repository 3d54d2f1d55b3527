"""`KeyCount` returns the same counts as a scan, but scans at most two blocks."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from config.cluster import StorageConfig
from protocol.errors import Corruption
from protocol.protobuf.rpc_pb2 import PutRequest
from protocol.v2 import V2Action, V2Command
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.key_count import BLOCK_KEYS_MAX, KeyCount, compaction_bytes
from storage.mvcc.records import COUNTS_END, COUNTS_KEY
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[RocksEngine]:
    engine = RocksEngine(tmp_path, "store", StorageConfig())
    yield engine
    engine.close()


def insert(engine: RocksEngine, counts: KeyCount, keys: list[bytes]) -> None:
    engine.write([(b"k" + key, b"") for key in keys])
    for key in keys:
        counts.add(key)
    counts.split_large_blocks(engine)


def check_ranges(engine: RocksEngine, counts: KeyCount, keys: list[bytes], rng: random.Random) -> None:
    """Check the counts of random ranges against a list of the keys."""
    for _ in range(30):
        start, end = sorted(rng.choices([*keys, b"", b"\x00", b"zz", rng.randbytes(2)], k=2))
        assert counts.count(engine, start, end) == sum(start <= key < end for key in keys)
        assert counts.count(engine, start, None) == sum(start <= key for key in keys)
        assert counts.count(engine, end, start) == 0


@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
def test_counts_are_right_after_inserts_and_deletions_in_any_order(engine: RocksEngine, order: str) -> None:
    """Blocks are split while they grow."""
    rng = random.Random(5)
    keys = [b"%05d" % number for number in range(5 * BLOCK_KEYS_MAX)]
    if order == "descending":
        keys.reverse()
    if order == "random":
        rng.shuffle(keys)
    counts = KeyCount()
    for first in range(0, len(keys), 700):
        insert(engine, counts, keys[first : first + 700])
        check_ranges(engine, counts, sorted(keys[: first + 700]), rng)
    counts.check(engine)
    gone = rng.sample(keys, len(keys) // 2)
    engine.write([(b"k" + key, None) for key in gone])
    for key in gone:
        counts.discard(key)
    counts.check(engine)
    check_ranges(engine, counts, sorted(set(keys) - set(gone)), rng)


def test_count_scans_at_most_two_blocks(engine: RocksEngine) -> None:
    """The number of scanned keys does not depend on the size of the range."""

    class Watched:
        """Counts the keys that were handed out."""

        walked = 0

        def __init__(self, engine: RocksEngine) -> None:
            self.get = engine.get
            self.scan = engine.scan
            self._engine = engine

        def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
            for key in self._engine.scan_keys(start, end):
                self.walked += 1
                yield key

    counts = KeyCount()
    insert(engine, counts, [b"%06d" % number for number in range(20_000)])
    watched = Watched(engine)
    assert counts.count(watched, b"000003", b"019997") == 19_994
    assert watched.walked <= 2 * BLOCK_KEYS_MAX
    watched.walked = 0
    assert counts.count(watched, b"", None) == 20_000
    assert watched.walked == 0
    for number in range(10_000):
        counts.add(b"one block%04d" % number)
    engine.write([(b"kone block%04d" % number, b"") for number in range(10_000)])
    assert counts.count(watched, b"one block0001", b"one block0003") == 2, "large blocks are split first"
    watched.walked = 0
    assert counts.count(watched, b"one block0001", b"one block9999") == 9998
    assert watched.walked <= 2 * BLOCK_KEYS_MAX


def test_split_does_not_read_past_the_last_key_of_its_block(engine: RocksEngine) -> None:
    """That step would pass the tombstones of all keys that were deleted there, again at each split."""
    keys = [b"%06d" % number for number in range(BLOCK_KEYS_MAX + 1)]

    class Tombstones:
        def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
            yield from engine.scan_keys(start, end)
            raise AssertionError("it has looked for one more")

    counts = KeyCount()
    for key in keys:
        counts.add(key)
    engine.write([(b"k" + key, b"") for key in keys])
    counts.split_large_blocks(Tombstones())
    counts.check(engine)


def test_ranges_with_keys_omit_deleted_blocks(engine: RocksEngine) -> None:
    """Every live key is in one of the ranges, in order. They contain no block without live keys."""
    keys = [b"%05d" % number for number in range(10_000)]
    counts = KeyCount()
    insert(engine, counts, keys)
    gone, live = keys[2000:9000], dict.fromkeys(keys[:2000] + keys[9000:])
    engine.write([(b"k" + key, None) for key in gone])
    for key in gone:
        counts.discard(key)
    for start, end in ((b"", None), (b"00100", b"09100"), (b"03000", b"08000"), (b"5", b"4"), (b"09999", None)):
        spans = counts.ranges_with_keys(start, end)
        found = [key for key in keys for first, last in spans if first <= key and (last is None or key < last)]
        wanted = [key for key in live if start <= key and (end is None or key < end)]
        assert [key for key in found if key in live] == wanted
        assert len(found) <= 3000 + 2 * BLOCK_KEYS_MAX
    assert counts.ranges_with_keys(b"04000", b"08000") == []


def test_saved_counts_have_no_blocks_of_deleted_keys(engine: RocksEngine) -> None:
    """Saved counts do not grow when keys are inserted and deleted again."""
    counts = KeyCount()
    insert(engine, counts, [b"a", b"z"])
    for generation in range(10):
        keys = [b"m%02d/%05d" % (generation, number) for number in range(2000)]
        insert(engine, counts, keys)
        engine.write([(b"k" + key, None) for key in keys])
        for key in keys:
            counts.discard(key)
        counts.rows_to_save(generation)
        counts.check(engine)
    assert len(counts.rows_to_save(10)[COUNTS_KEY]) < 20


def test_save_writes_only_the_first_section_and_changed_ones(engine: RocksEngine) -> None:
    """One row for all blocks had 7 MB in a store with 10^8 keys, and was written at every flush."""
    counts = KeyCount(section_blocks_max=4)
    insert(engine, counts, [b"%05d" % number for number in range(20_000)])
    assert len(counts.rows_to_save(1)) > 30
    assert list(counts.rows_to_save(2)) == [COUNTS_KEY]
    insert(engine, counts, [b"10000+"])
    assert len(counts.rows_to_save(3)) == 2


@pytest.mark.slow
def test_counts_in_sections_are_right_after_changes_saves_and_loads(engine: RocksEngine) -> None:
    """Sections are split while they grow, and their rows are deleted with their keys."""
    rng = random.Random(7)
    counts = KeyCount(section_blocks_max=4)
    live: set[bytes] = set()
    rows_max = 0
    for revision in range(40):
        first = rng.randrange(20_000)
        keys = {b"%05d" % number for number in range(first, first + rng.choice((10, 1500, 6000)))}
        if revision % 3 < 2:
            insert(engine, counts, sorted(keys - live))
            live |= keys
        else:
            engine.write([(b"k" + key, None) for key in keys & live])
            for key in keys & live:
                counts.discard(key)
            live -= keys
        engine.write(counts.rows_to_save(revision).items())
        rows = list(engine.scan(COUNTS_KEY, COUNTS_END))
        rows_max = max(rows_max, len(rows))
        if revision % 2:
            counts = KeyCount(section_blocks_max=4)
            counts.key_bytes = sum(map(len, live))
            assert counts.load(rows) == revision
        counts.check(engine)
        if revision % 8 == 0:
            check_ranges(engine, counts, sorted(live), rng)
    engine.write([(b"k" + key, None) for key in live])
    for key in live:
        counts.discard(key)
    engine.write(counts.rows_to_save(40).items())
    assert rows_max > 10
    assert [key for key, _ in engine.scan(COUNTS_KEY, COUNTS_END)] == [COUNTS_KEY]


def test_rebuild_counts_all_keys(engine: RocksEngine) -> None:
    engine.write([(b"k%05d" % number, b"") for number in range(3000)])
    counts = KeyCount()
    counts.rebuild(engine)
    assert counts.total == 3000
    counts.check(engine)


def test_saved_counts_are_loaded_with_their_revision() -> None:
    counts = KeyCount()
    counts.add(b"a")
    again = KeyCount()
    assert again.load(counts.rows_to_save(17).items()) == 17
    assert again.total == 1
    with pytest.raises(Corruption):
        again.load([(COUNTS_KEY, b"\xc1")])


@pytest.mark.parametrize("saved", ["never", "early", "before a compaction", "on close"])
def test_open_updates_saved_counts_from_log(tmp_path: Path, saved: str) -> None:
    driver = StoreDriver(lambda: RocksEngine(tmp_path, "store", StorageConfig()))
    rng = random.Random(2)
    for step in range(120):
        key = b"%d" % rng.randrange(30)
        if rng.random() < 0.3:
            driver.delete(key)
        else:
            driver.put(key)
        if step == 60 and saved != "never":
            driver.store.save_counts()
        if step == 90 and saved == "before a compaction":
            driver.compact(driver.store.revision - 3)
            driver.finish_compaction(5)
    before = driver.range(b"\x00", b"\x00", count_only=True).response.count
    if saved == "on close":
        driver.restart()
    else:
        driver.store.engine.close()
        driver.restart(crash=True)
    assert (driver.store.engine.get(COUNTS_KEY) is None) == (saved == "never")
    assert driver.range(b"\x00", b"\x00", count_only=True).response.count == before == driver.store.keys.total
    driver.store.keys.check(driver.store.engine)
    driver.store.engine.close()


def test_open_splits_a_block_that_has_grown_since_the_counts_were_saved() -> None:
    engine = SimEngine(SimDisk(random.Random(0)), "store")
    driver = StoreDriver(lambda: engine)
    driver.store.save_counts()
    driver.do(*(PutRequest(key=b"%05d" % number) for number in range(BLOCK_KEYS_MAX + 1)))
    counts = KeyCount()
    counts.restore(engine)
    assert max(counts._counts) <= BLOCK_KEYS_MAX < counts.total


def test_bytes_are_counted_anew_if_an_older_release_has_saved_the_counts() -> None:
    engine = SimEngine(SimDisk(random.Random(0)), "store")
    driver = StoreDriver(lambda: engine)
    driver.store.save_counts()
    driver.put(b"three")
    engine.write(driver.store.keys.rows_to_save(driver.store.revision).items())
    counts = KeyCount()
    counts.restore(engine)
    assert counts.key_bytes == 5


def test_old_versions_keep_headroom_until_their_compaction_also_across_restarts() -> None:
    engine = SimEngine(SimDisk(random.Random(0)), "store")
    driver = StoreDriver(lambda: engine)
    for key in (b"a", b"b", b"c"):
        driver.put(key)
        driver.put(key)
        driver.delete(key)
    for target, left in ((5, 6), (9, 2)):
        driver.compact(target)
        driver.finish_compaction(1)
        counts = KeyCount()
        counts.restore(engine)
        assert counts.headroom_bytes == driver.store.keys.headroom_bytes == left * compaction_bytes(b"a")


def test_directories_of_v2_have_headroom_also_after_a_restart() -> None:
    engine = SimEngine(SimDisk(random.Random(0)), "store")
    driver, counts = StoreDriver(lambda: engine), KeyCount()
    driver.v2(V2Command(V2Action.SET, b"/a/b/c", directory=True))
    counts.restore(engine)
    assert counts.directory_bytes == driver.store.keys.directory_bytes > 0
    driver.v2(V2Command(V2Action.DELETE, b"/a", recursive=True))
    assert not driver.store.keys.directory_bytes
