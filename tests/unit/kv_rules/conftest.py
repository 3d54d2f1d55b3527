"""A store for the tests of docs/reference/etcd-semantics.md."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from config.cluster import StorageConfig
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.store_driver import StoreDriver


@pytest.fixture
def store(tmp_path: Path) -> Iterator[StoreDriver]:
    """An empty store on RocksDB. Every entry is followed by a check of all invariants."""
    driver = StoreDriver(lambda: RocksEngine(tmp_path, "store", StorageConfig()))
    yield driver
    driver.check()
    driver.store.engine.close()
