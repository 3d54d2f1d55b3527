"""RocksDB's options for stores of many gigabytes."""

import errno
import os
import random
import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from rocksdict import Options, Rdict

from config.cluster import StorageConfig
from protocol.errors import DiskFailed, StoreDamaged
from storage.engine.rocksdb import RocksEngine, _can_read_directly, _failure


@pytest.fixture
def descriptors_of_a_node() -> Iterator[None]:
    """As many file descriptors as a node allows itself. With the usual 1,024, RocksDB closes some of 260 files."""
    _, most = limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.usefixtures("descriptors_of_a_node")
@pytest.mark.slow
def test_table_files_of_a_large_store_stay_open_after_reads(tmp_path: Path) -> None:
    """With a limit of 256 files, or 16 GB, most reads opened a file and loaded its index."""
    engine = RocksEngine(tmp_path, "store", StorageConfig())
    keys = [b"%04d" % number for number in range(260)]
    for key in keys:  # files that do not overlap are not merged
        engine.write([(key, b"v")])
        engine.compact_range(key, key + b"\0")
    engine.close()
    engine = RocksEngine(tmp_path, "store", StorageConfig(), read_only=True)
    assert [engine.get(key) for key in keys] == [b"v"] * len(keys)
    opened = {Path(file.path) for file in psutil.Process().open_files()}
    engine.close()
    files = set((tmp_path / "store").resolve().glob("*.sst"))
    assert len(files) > 256
    assert files <= opened


@pytest.mark.parametrize(
    ("disk_answers", "fails_again", "expected"),
    [(True, True, StoreDamaged), (False, True, DiskFailed), (True, False, DiskFailed)],
)
def test_bad_sector_is_a_damaged_block_and_an_outage_is_not(
    tmp_path: Path, disk_answers: bool, fails_again: bool, expected: type
) -> None:
    for name, answers in (("CURRENT", disk_answers), ("000012.sst", not fails_again)):
        (tmp_path / "whole").write_text("data")
        (tmp_path / name).symlink_to("whole" if answers else "/proc/self/mem")  # whose first page gives EIO
    error = Exception(f"IO error: While pread offset 9 len 7: {tmp_path}/000012.sst: Input/output error")
    assert type(_failure("read failed", error)) is expected


@pytest.mark.parametrize("bad", ["CURRENT", "MANIFEST-000005"])
def test_bad_sector_in_a_file_that_only_a_start_reads_is_damage(tmp_path: Path, bad: str) -> None:
    (tmp_path / "whole").write_text("data")
    for name in ("CURRENT", "IDENTITY", "MANIFEST-000005"):
        (tmp_path / name).symlink_to("/proc/self/mem" if name == bad else "whole")
    error = Exception(f"IO error: While reading file sequentially: {tmp_path}/{bad}: Input/output error")
    assert type(_failure("cannot be opened", error)) is StoreDamaged


@pytest.mark.sources
@pytest.mark.parametrize("number", [errno.EIO, errno.ENODATA])
def test_read_that_fails_for_a_bad_sector_in_its_folio_is_damage(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def read_error(file: Path, offset: int, size: int) -> int | None:
        return number if file.suffix == ".sst" and offset <= 3_000_000 < offset + size else None

    monkeypatch.setattr("storage.engine.rocksdb._read_error", read_error)
    for offset, expected in ((2_900_000, StoreDamaged), (900_000, DiskFailed)):
        error = Exception(f"IO error: While pread offset {offset} len 8000: store/000012.sst: Input/output error")
        assert type(_failure("read failed", error)) is expected


def test_store_that_is_deleted_while_it_is_open_is_damaged(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, "store", StorageConfig())
    engine.write([(b"k", b"v")])
    (tmp_path / "store").rename(tmp_path / "gone")  # at once: RocksDB deletes files in the background
    with pytest.raises(StoreDamaged):
        engine.flush()
    with suppress(StoreDamaged):
        engine.close()


def test_direct_engine_reads_past_the_page_cache(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path, "store", StorageConfig())
    engine.write([(b"k", b"v")])
    engine.close()
    if not _can_read_directly(tmp_path / "store/CURRENT"):
        pytest.skip("this file system has no direct reads")
    engine = RocksEngine(tmp_path, "store", StorageConfig(), read_only=True, direct=True)
    assert list(engine.scan(b"", b"\xff")) == [(b"k", b"v")]
    tables = [file for file in psutil.Process().open_files() if file.path.startswith(f"{tmp_path.resolve()}/store/0")]
    engine.close()
    assert [file.flags & os.O_DIRECT for file in tables if file.path.endswith(".sst")] == [os.O_DIRECT]


def test_values_are_compressed_across_rows_and_readable_with_the_options_of_0_2(tmp_path: Path) -> None:
    """Each value alone is random, and fills a block."""
    rng = random.Random(1)
    common = rng.randbytes(12_000)
    rows = {b"%04d" % number: common + rng.randbytes(1000) for number in range(300)}
    engine = RocksEngine(tmp_path, "store", StorageConfig())
    for _ in range(2):  # RocksDB moves the only file of a store without rewriting it
        engine.write(rows.items())
        engine.flush()
    engine.compact_range(None, None)
    assert engine.disk_bytes() < sum(map(len, rows.values())) / 5
    engine.close()
    plain = Options(raw_mode=True)
    with Rdict(str(tmp_path / "store"), plain, {"default": plain}) as db:
        assert dict(db.items()) == rows


def test_compactions_are_short_and_leave_a_thread_for_level_0(tmp_path: Path) -> None:
    """One thread that compacted 1.5 GB let level 0 fill, and RocksDB slowed down writes to 4 MB/s."""
    RocksEngine(tmp_path, "store", StorageConfig()).close()
    options = dict(re.findall(r"(\w+)=(\d+)\n", max((tmp_path / "store").glob("OPTIONS-*")).read_text()))
    level_0_bytes = int(options["level0_slowdown_writes_trigger"]) * int(options["write_buffer_size"])
    assert int(options["max_compaction_bytes"]) < level_0_bytes / 2
    assert int(options["max_background_jobs"]) >= 3, "one of them is for flushes"


@pytest.mark.parametrize("read_only", [False, True])
def test_reopened_store_has_bloom_filters_and_the_configured_sizes(tmp_path: Path, *, read_only: bool) -> None:
    """After its first restart a store had a cache of 8 MiB, neither wrote nor used filters, and ignored settings."""
    RocksEngine(tmp_path, "store", StorageConfig()).close()
    config = StorageConfig(block_cache_bytes=48 << 20, memtable_bytes=2 << 20)
    engine = RocksEngine(tmp_path, "store", config, read_only=read_only)
    assert engine._db.property_int_value("rocksdb.block-cache-capacity") == 48 << 20
    if not read_only:
        engine.write([(b"%04d" % number, b"v") for number in range(1000)])
        engine.flush()
        tables = engine._db.property_value("rocksdb.aggregated-table-properties")
        assert "# entries for filter=1000;" in str(tables)
        assert f"  write_buffer_size={2 << 20}\n" in max((tmp_path / "store").glob("OPTIONS-*")).read_text()
    engine.close()


def test_cache_grows_with_the_files_of_the_store(tmp_path: Path) -> None:
    config = StorageConfig(block_cache_bytes=1 << 20)
    for _ in range(2):  # after a flush, and after a start
        engine = RocksEngine(tmp_path, "store", config)
        if engine.get(b"00") is None:
            engine.write([(b"%02d" % number, bytes(1 << 20)) for number in range(64)])
            engine.flush()
        assert engine._db.property_int_value("rocksdb.block-cache-capacity") == pytest.approx(2 << 20, rel=0.05)
        engine.close()
