"""The copy that a restore at the start uploads before the node serves."""

import shutil
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from backup.archive import Archive
from backup.bucket import open_bucket
from commands.backup import END, Source
from commands.restore import node_of_flags, restore_from_backup
from config.cluster import StorageConfig
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from testing.simulator.storage.recorder import GENERATION, Recorder


def test_successor_starts_on_a_volume_that_takes_only_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    url, usage = (tmp_path / "bucket").as_uri(), shutil.disk_usage(tmp_path)
    archive = Archive(open_bucket(url))
    recorder = Recorder(archive, PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig()))
    with closing(recorder.store.engine):
        recorder.seconds(1)
        recorder.copy()
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage._replace(total=10**10, free=4 * 10**8))
    node = node_of_flags({"name": "n1", "data-dir": tmp_path / "n1", "backup-url": url})
    claim = Mock(next_generation=lambda _unix_ms: GENERATION.began_ms + 1)
    restore_from_backup(Source(url, END, [], None), node, claim=claim)
    assert [len(each.copies) for each in archive.catalog().histories.values()] == [1, 1]
