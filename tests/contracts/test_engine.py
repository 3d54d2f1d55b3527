"""The contract of `storage.engine.engine.Engine`, for RocksDB and the simulated engine."""

import gc
import os
import random
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest
from memory_faults import set_bit_after

from config.cluster import StorageConfig
from protocol.errors import DiskFailed, StoreDamaged
from storage.engine.disk import PosixDisk
from storage.engine.engine import PROGRESS_ROWS, Engine, delete_rows
from storage.engine.errors import classifying, is_of_memory
from storage.engine.rocksdb import RocksEngine
from storage.scrub import scrub_slices
from testing.simulator.storage.memory_engine import SimEngine

OpenEngine = Callable[[str], Engine]


@pytest.fixture(params=["rocks", "sim"])
def open_engine(request: pytest.FixtureRequest, tmp_path: Path) -> OpenEngine:
    if request.param == "rocks":
        return lambda path: RocksEngine(tmp_path, path, StorageConfig())
    disk = PosixDisk(tmp_path)
    return lambda path: SimEngine(disk, path)


@pytest.fixture
def engine(open_engine: OpenEngine) -> Iterator[Engine]:
    """An open engine with three keys."""
    engine = open_engine("store")
    engine.write([(b"a", b"1"), (b"b", b"2"), (b"c", b"")])
    yield engine
    engine.close()


def test_get_returns_last_value_or_none(engine: Engine) -> None:
    assert [engine.get(key) for key in (b"a", b"b", b"c", b"d")] == [b"1", b"2", b"", None]


def test_write_applies_all_changes_in_order(engine: Engine) -> None:
    engine.write([(b"a", None), (b"d", b"4"), (b"d", b"5"), (b"b", b"9"), (b"b", None), (b"never", None)])
    assert list(engine.scan(b"", b"\xff")) == [(b"c", b""), (b"d", b"5")]


def test_lookups_seeks_and_writes_report_progress(engine: Engine) -> None:
    reports = []
    engine.on_progress = lambda: reports.append(1)
    seek = engine.seeker(b"z")
    for work in (lambda: engine.get(b"missing"), lambda: seek(b"a"), lambda: engine.write([(b"a", None)])):
        reports.clear()
        work()
        assert reports


def test_scans_report_progress(engine: Engine) -> None:
    engine.write([(b"%05d" % number, b"") for number in range(2 * PROGRESS_ROWS + 1)])
    reports = []
    engine.on_progress = lambda: reports.append(1)
    for scan in (
        lambda: engine.scan(b"", b"b"),
        lambda: engine.scan(b"", b"b", reverse=True),
        lambda: engine.scan_keys(b"", b"b"),
    ):
        reports.clear()
        rows = sum(1 for _ in scan())
        assert rows // len(reports) <= PROGRESS_ROWS
    reports.clear()
    assert next(engine.scan(b"a", b"b")) == (b"a", b"1")
    assert reports


@pytest.mark.parametrize(
    ("start", "end", "keys"),
    [
        (b"a", b"c", [b"a", b"b"]),
        (b"a\x00", b"c\x00", [b"b", b"c"]),
        (b"", b"\xff", [b"a", b"b", b"c"]),
        (b"b", b"b", []),
        (b"c", b"a", []),
        (b"bb", b"bz", []),
    ],
)
def test_scan_is_half_open_in_both_directions(engine: Engine, start: bytes, end: bytes, keys: list[bytes]) -> None:
    assert [key for key, _ in engine.scan(start, end)] == keys
    assert [key for key, _ in engine.scan(start, end, reverse=True)] == keys[::-1]
    assert list(engine.scan_keys(start, end)) == keys


def test_scan_does_not_see_later_writes(engine: Engine) -> None:
    """Not even writes between the call and the first step."""
    forward, backward, keys = (
        engine.scan(b"a", b"z"),
        engine.scan(b"a", b"z", reverse=True),
        engine.scan_keys(b"", b"z"),
    )
    started = engine.scan(b"a", b"z")
    first = next(started)
    engine.write([(b"a", b"new"), (b"b", None), (b"d", b"4")])
    delete_rows(engine, b"c", b"d")
    assert list(forward) == [(b"a", b"1"), (b"b", b"2"), (b"c", b"")]
    assert list(backward) == [(b"c", b""), (b"b", b"2"), (b"a", b"1")]
    assert list(keys) == [b"a", b"b", b"c"]
    assert [first, *started] == [(b"a", b"1"), (b"b", b"2"), (b"c", b"")]


def test_seeker_finds_pairs_as_of_its_creation(engine: Engine) -> None:
    """It returns the first pair from a key on, in any order of calls."""
    first_from = engine.seeker(b"c")
    engine.write([(b"a", b"9"), (b"aa", b""), (b"b", None)])
    assert [first_from(key) for key in (b"", b"a\0", b"a", b"b\0")] == [(b"a", b"1"), (b"b", b"2"), (b"a", b"1"), None]


@pytest.mark.parametrize("is_cursor", [False, True])
def test_snapshot_has_the_rows_of_its_creation(engine: Engine, *, is_cursor: bool) -> None:
    rows = engine.cursor(b"\xff") if is_cursor else engine.snapshot()
    engine.write([(b"a", b"9"), (b"aa", b""), (b"b", None)])
    engine.compact_range(None, None)
    assert [rows.get(key) for key in (b"a", b"aa", b"b")] == [b"1", None, b"2"]


def test_scan_can_be_closed_early(engine: Engine) -> None:
    scan = engine.scan(b"a", b"z")
    next(scan)
    scan.close()  # type: ignore[attr-defined]
    engine.write([(b"a", b"2")])
    assert engine.get(b"a") == b"2"


def test_scan_bounds_are_kept_while_memory_is_reused(engine: Engine) -> None:
    """The binding must not pass pointers to freed memory to RocksDB."""
    rng = random.Random(1)
    keys = sorted({rng.randbytes(rng.randrange(1, 4)) for _ in range(300)})
    engine.write([(key, b"v") for key in keys])
    everything = sorted({*keys, b"a", b"b", b"c"})
    for _ in range(300):
        start, end = sorted((rng.randbytes(2), rng.randbytes(2)))
        scans = [engine.scan(start, end), engine.scan(start, end, reverse=True)]
        junk = [rng.randbytes(rng.randrange(1, 40)) for _ in range(50)]
        wanted = [key for key in everything if start <= key < end]
        assert [key for key, _ in scans[0]] == wanted
        assert [key for key, _ in scans[1]] == wanted[::-1]
        del junk
    gc.collect()


def test_delete_rows_excludes_its_end(engine: Engine) -> None:
    delete_rows(engine, b"a", b"c")
    delete_rows(engine, b"x", b"x")
    assert list(engine.scan(b"", b"\xff")) == [(b"c", b"")]
    assert engine.get(b"a") is None


def test_closed_store_keeps_flushed_and_unflushed_writes(open_engine: OpenEngine) -> None:
    engine = open_engine("store")
    engine.write([(b"a", b"1")])
    engine.flush()
    engine.write([(b"b", b"2")])
    engine.close()
    engine = open_engine("store")
    assert list(engine.scan(b"", b"\xff")) == [(b"a", b"1"), (b"b", b"2")]
    engine.close()


def rows_of_checkpoint(open_engine: OpenEngine) -> list[tuple[bytes, bytes]]:
    with closing(open_engine("copy")) as copy:
        return list(copy.scan(b"", b"\xff"))


def test_checkpoint_has_the_store_as_of_its_beginning(engine: Engine, open_engine: OpenEngine, tmp_path: Path) -> None:
    (tmp_path / "copy").mkdir()
    before = list(engine.scan(b"", b"\xff"))
    complete = engine.checkpoint("copy")
    engine.write([(b"a", b"3")])
    delete_rows(engine, b"b", b"z")
    assert complete()
    engine.compact_range(None, None)
    assert rows_of_checkpoint(open_engine) == before


def test_overtaken_checkpoint_is_begun_again(engine: Engine, open_engine: OpenEngine, tmp_path: Path) -> None:
    (tmp_path / "copy").mkdir()
    complete = engine.checkpoint("copy")
    engine.write([(b"a", b"3")])
    engine.flush()
    assert not complete()
    complete = engine.checkpoint("copy")
    engine.flush()
    assert complete(), "a flush without a write changes nothing"
    assert rows_of_checkpoint(open_engine) == list(engine.scan(b"", b"\xff"))


def test_compact_range_changes_no_data(engine: Engine) -> None:
    engine.write([(bytes([65 + n % 26]), os.urandom(64)) for n in range(500)])
    delete_rows(engine, b"B", b"M")
    before = list(engine.scan(b"", b"\xff"))
    engine.compact_range(b"A", b"C")
    engine.compact_range(None, None)
    assert list(engine.scan(b"", b"\xff")) == before
    assert engine.disk_bytes() > 0


def test_random_writes_match_a_dict(engine: Engine) -> None:
    rng = random.Random(7)
    model = dict(engine.scan(b"", b"\xff"))
    for _ in range(60):
        changes = [(rng.randbytes(1) + b"k", rng.choice([None, rng.randbytes(3)])) for _ in range(10)]
        engine.write(changes)
        for key, value in changes:
            if value is None:
                model.pop(key, None)
            else:
                model[key] = value
        if rng.random() < 0.2:
            start, end = sorted((rng.randbytes(1), rng.randbytes(1)))
            delete_rows(engine, start, end)
            model = {key: value for key, value in model.items() if not start <= key < end}
        if rng.random() < 0.1:
            engine.flush()
        rows = list(engine.scan(b"", b"\xff\xff"))
        assert rows == sorted(model.items())
        assert all(one < other for (one, _), (other, _) in pairwise(rows))


def test_error_of_failed_open_contains_path(tmp_path: Path) -> None:
    (tmp_path / "store").write_text("no directory")
    with pytest.raises(DiskFailed, match=f"{tmp_path / 'store'}: cannot be opened"):
        RocksEngine(tmp_path, "store", StorageConfig())


def test_every_read_of_a_damaged_block_calls_for_a_repair(tmp_path: Path) -> None:
    store = RocksEngine(tmp_path, "store", StorageConfig())
    keys = [b"%04d" % number for number in range(400)]
    store.write([(key, random.Random(key).randbytes(200)) for key in keys])
    store.close()
    [table] = (tmp_path / "store").glob("*.sst")
    data = bytearray(table.read_bytes())
    data[len(data) // 3] ^= 0x55
    table.write_bytes(data)
    store = RocksEngine(tmp_path, "store", StorageConfig())
    damaged = 0
    for key in keys:
        try:
            assert store.get(key) == random.Random(key).randbytes(200)
        except Exception as error:  # noqa: BLE001 - which it is, is the question
            classify_error = store.classify_error(error)
            assert isinstance(classify_error, StoreDamaged), classify_error
            assert table.name in str(classify_error)
            damaged += 1
    assert 2 <= damaged < 100
    for read in (
        lambda: list(store.scan(b"", b"\xff")),
        lambda: list(store.scan(b"", b"\xff", reverse=True)),
        lambda: list(store.scan_keys(b"", b"\xff")),
        lambda: list(map(store.seeker(b"\xff"), keys)),
        lambda: list(map(store.cursor(b"\xff").get, keys)),
    ):
        with pytest.raises(StoreDamaged, match=table.name):
            read()
    ours = ValueError("not RocksDB's")
    assert store.classify_error(ours) is ours
    store.close()


def test_scrub_without_its_options_reports_no_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(RocksEngine(tmp_path, "store", StorageConfig())) as store:
        monkeypatch.setattr("storage.engine.rocksdb._OPTIONS", tmp_path / "missing")
        with pytest.raises(DiskFailed, match="install"):
            store.scan_for_damage()


def test_scrub_finds_a_flipped_bit_wherever_a_table_needs_it(tmp_path: Path) -> None:
    """RocksDB does without the footer's padding, and without the small list of the filter's parts."""
    keys = [b"k%06d" % number for number in range(4500)]
    with closing(RocksEngine(tmp_path, "store", StorageConfig())) as store:
        store.write((key, b"v") for key in keys)
        store.flush()
        store.compact_range(None, None)
    [table] = (tmp_path / "store").glob("*.sst")
    whole, missed = table.read_bytes(), []
    open_engine = partial(RocksEngine, tmp_path, config=StorageConfig(), read_only=True)
    for at in [*range(0, len(whole), 997), *range(len(whole) - 1600, len(whole), 23)]:
        table.write_bytes(whole[:at] + bytes([whole[at] ^ 4]) + whole[at + 1 :])
        try:
            list(scrub_slices(open_engine, "store"))
        except StoreDamaged:
            continue
        missed.append(at - len(whole))
        with closing(open_engine("store")) as store:
            assert {store.get(key) for key in keys} == {b"v"}
    assert len(missed) <= 6, missed


@pytest.mark.slow
def test_index_stays_small_with_long_keys_also_after_a_restart(tmp_path: Path) -> None:
    """RocksDB keeps the index in memory. Neighbours differ only at their end, so it cannot shorten them."""
    keys = [b"k" * 30_000 + b"%04d" % number for number in range(600)]
    for written in (keys, keys[::599]):  # two keys, so that the compaction rewrites all
        with closing(RocksEngine(tmp_path, "store", StorageConfig())) as engine:
            engine.write([(key, b"") for key in written])
            engine.compact_range(None, None)
            tables = engine._db.property_value("rocksdb.aggregated-table-properties") or ""
            assert int(tables.split("top-level index size=")[1].split(";")[0]) < sum(map(len, keys)) / 8


def test_cursor_needs_few_reads_of_the_disk(tmp_path: Path) -> None:
    """Each one can take a millisecond, and the check of a large store has millions of values."""

    def reads() -> int:
        return int(Path("/proc/thread-self/io").read_text().partition("syscr:")[2].split()[0])

    keys = [b"%05d" % number for number in range(1000)]
    with closing(RocksEngine(tmp_path, "store", StorageConfig())) as store:
        store.write([(key, os.urandom(10_000)) for key in keys])
        store.flush()
        rows, before = store.cursor(b"\xff"), reads()
        assert all(map(rows.get, keys[::2]))
        assert reads() - before < 100


@pytest.mark.slow
def test_row_that_changes_in_memory_is_damage_and_reaches_no_file(tmp_path: Path) -> None:
    engine, name = RocksEngine(tmp_path, "store", StorageConfig()), os.urandom(8).hex().encode()
    engine.write([(name, b"balance=100")])
    set_bit_after(name + b".{9}balance=")  # a sequence number and a length lie between
    with pytest.raises(StoreDamaged, match="memtable"), classifying(engine):
        engine.get(name)
    engine.write([(name, b"balance=800")])
    with pytest.raises(StoreDamaged, match="memtable"):
        engine.flush()
    with suppress(StoreDamaged):
        engine.close()


@pytest.mark.slow
def test_row_that_changes_in_the_block_cache_is_a_fault_of_the_memory(tmp_path: Path) -> None:
    name = os.urandom(8).hex().encode()
    with closing(RocksEngine(tmp_path, "store", StorageConfig())) as engine:
        engine.write([(name, b"balance=100")])
        engine.flush()
        assert engine.get(name) == b"balance=100"
        set_bit_after(name + b".{8}balance=")
        with pytest.raises(StoreDamaged) as raised, classifying(engine):
            engine.get(name)
    assert is_of_memory(str(raised.value))
    with closing(RocksEngine(tmp_path, "store", StorageConfig())) as engine:
        assert engine.get(name) == b"balance=100"
