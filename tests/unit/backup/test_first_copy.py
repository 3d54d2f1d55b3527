"""The copy that a restore at the start uploads before the node serves."""

import shutil
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from actors.supervisor.data_dir import IDENTITY_FILE
from backup.archive import Archive
from backup.bucket import BucketFailed, Directory, open_bucket
from commands.backup import END, Source
from commands.restore import _holds_at_last, node_of_flags, restore_at_start, restore_from_backup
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


def test_successor_with_a_complete_copy_asks_until_the_bucket_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("commands.restore.time.sleep", Mock())
    assert not _holds_at_last(Mock(holds=Mock(side_effect=[BucketFailed("503"), BucketFailed("503"), False])))


@pytest.mark.slow
@pytest.mark.parametrize("refused", ["v1", "/pieces/", "/copies/"])
def test_restore_at_the_start_waits_after_a_refused_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    """The supervisor calls it again as long as the directory is empty."""
    url = (tmp_path / "bucket").as_uri()
    node = node_of_flags({"name": "n1", "data-dir": tmp_path / "n1", "backup-url": url})
    archive = Archive(open_bucket(url))
    recorder = Recorder(archive, PosixDisk(tmp_path), partial(RocksEngine, tmp_path, config=StorageConfig()))
    recorder.generation = GENERATION._replace(cluster=node.founding.cluster)
    with closing(recorder.store.engine):
        recorder.describe(3_600_000, beats=True)
        recorder.seconds(1)
        recorder.copy()
    method = "list" if refused == "v1" else "put"
    request = getattr(Directory, method)

    def refuse(bucket: Directory, name: str, *more: object) -> object:
        if refused in name:
            raise BucketFailed("403")
        return request(bucket, name, *more)

    monkeypatch.setattr("commands.restore.time.sleep", Mock())
    with patch.object(Directory, method, refuse):
        restore_at_start(node.config, node.name, node.founding, node.data_dir)
    assert not list(node.data_dir.glob("*"))
    restore_at_start(node.config, node.name, node.founding, node.data_dir)
    assert (node.data_dir / IDENTITY_FILE).exists()
    assert [len(each.copies) for each in archive.catalog().with_data()] == [1, 1]
