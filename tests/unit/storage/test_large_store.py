"""RocksDB's options for stores of many gigabytes."""

import re
from pathlib import Path

import psutil

from config.settings import StorageConfig
from storage.engine.rocksdb_engine import RocksEngine


def test_table_files_of_a_large_store_stay_open_after_reads(tmp_path: Path) -> None:
    """With a limit of 256 files, or 16 GB, most reads opened a file and loaded its index."""
    engine = RocksEngine(tmp_path, "store", StorageConfig())
    keys = [b"%04d" % number for number in range(260)]
    for key in keys:  # files that do not overlap are moved to the last level, and not merged
        engine.write([(key, b"v")])
        engine.flush()
    engine.close()
    engine = RocksEngine(tmp_path, "store", StorageConfig(), read_only=True)
    assert [engine.get(key) for key in keys] == [b"v"] * len(keys)
    opened = {Path(file.path) for file in psutil.Process().open_files()}
    engine.close()
    files = set((tmp_path / "store").resolve().glob("*.sst"))
    assert len(files) > 256
    assert files <= opened


def test_compactions_are_short_and_leave_a_thread_for_level_0(tmp_path: Path) -> None:
    """One thread that compacted 1.5 GB let level 0 fill, and RocksDB slowed down writes to 4 MB/s."""
    RocksEngine(tmp_path, "store", StorageConfig()).close()
    options = dict(re.findall(r"(\w+)=(\d+)\n", max((tmp_path / "store").glob("OPTIONS-*")).read_text()))
    level_0_bytes = int(options["level0_slowdown_writes_trigger"]) * int(options["write_buffer_size"])
    assert int(options["max_compaction_bytes"]) < level_0_bytes / 2
    assert int(options["max_background_jobs"]) >= 3, "one of them is for flushes"
