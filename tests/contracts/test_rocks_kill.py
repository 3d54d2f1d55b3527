"""After SIGKILL, a RocksDB store never has an applied index without its data.

A child process writes entries, does one operation on the store, prints the durable index, writes more, and is killed.
The store must then have the exact state after some prefix of the entries. This prefix includes all entries applied
before the last completed flush.
"""

import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from config.cluster import StorageConfig
from storage.engine.engine import Engine
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.store_driver import StoreDriver

MEMTABLE_BYTES: Final = 64 << 10
"""Small, so that RocksDB also flushes without a request."""
ENTRIES: Final = 120

STEPS: Final = ("flush", "checkpoint", "compact_range", "close", "nothing")


def open_engine(root: Path, path: str = "store") -> Engine:
    """Open the store as child and test do."""
    return RocksEngine(root, path, StorageConfig(memtable_bytes=MEMTABLE_BYTES))


def write_entries(driver: StoreDriver, count: int) -> None:
    """Apply entries that change all tables: overwrites, deletions and compactions."""
    for _ in range(count):
        number = driver.store.applied
        if number % 40 == 39:
            driver.compact(driver.store.revision - 10)
            driver.finish_compaction(rows=50)
        elif number % 5 == 4:
            driver.delete(b"key%02d" % (number % 17))
        else:
            driver.put(b"key%02d" % (number % 17), bytes([number % 256]) * 700)


def child(root: Path, step: str) -> None:
    """Run in the child process until it is killed."""
    driver = StoreDriver(lambda: open_engine(root))
    engine = driver.store.engine
    write_entries(driver, ENTRIES)
    durable = 0
    if step == "flush":
        durable = driver.store.applied
        engine.flush()
    elif step == "checkpoint":
        durable = driver.store.applied
        (root / "copy").mkdir()
        assert engine.checkpoint("copy")()
    elif step == "compact_range":
        durable = driver.store.applied
        engine.flush()
        engine.compact_range(None, None)
    elif step == "close":
        durable = driver.store.applied
        engine.close()
        print(durable, flush=True)
        sys.stdin.read()
    write_entries(driver, ENTRIES // 2 + 3)
    print(durable, flush=True)
    sys.stdin.read()


@pytest.mark.processes
@pytest.mark.parametrize("step", STEPS)
def test_killed_store_has_data_of_its_applied_index(tmp_path: Path, step: str) -> None:
    durable = run_and_kill(tmp_path, step)
    assert durable == (0 if step == "nothing" else ENTRIES)
    assert_has_prefix(tmp_path, "store", at_least=durable)
    if step == "checkpoint":
        assert_has_prefix(tmp_path, "copy", at_least=durable)


def run_and_kill(root: Path, step: str) -> int:
    """Run the child until it prints the durable index, then kill it; return that index."""
    repository = Path(__file__).resolve().parents[2]
    program = (
        "import sys; from pathlib import Path; import test_rocks_kill as t; t.child(Path(sys.argv[1]), sys.argv[2])"
    )
    environment = {"PYTHONPATH": f"{repository}:{Path(__file__).parent}", "PATH": "/usr/bin:/bin"}
    process = subprocess.Popen(
        [sys.executable, "-c", program, str(root), step],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=environment,
    )
    assert process.stdout is not None
    assert process.stdin is not None
    line = process.stdout.readline()
    process.send_signal(signal.SIGKILL)
    assert process.wait() == -signal.SIGKILL
    process.stdin.close()
    process.stdout.close()
    return int(line)


def assert_has_prefix(root: Path, path: str, *, at_least: int) -> None:
    """Assert that the store equals one that applied the same prefix of entries and was not killed."""
    survivor = StoreDriver(lambda: open_engine(root, path))
    applied = survivor.store.applied
    assert at_least <= applied <= 2 * ENTRIES
    reference = StoreDriver(lambda: open_engine(root, f"reference-{path}"))
    write_entries(reference, applied)
    survivor.check()
    assert survivor.store.revision == reference.store.revision
    assert survivor.store.compacted == reference.store.compacted
    assert survivor.range(b"\x00", b"\x00") == reference.range(b"\x00", b"\x00")
    assert survivor.hash_kv() == reference.hash_kv()
    survivor.store.engine.close()
    reference.store.engine.close()
