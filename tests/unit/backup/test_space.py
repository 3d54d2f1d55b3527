"""A copy or a verification leaves the member room for its writes."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from actors.backup.space import Space
from backup.bucket import BucketFull, Directory
from config.cluster import StorageConfig
from protocol.errors import DiskFailed
from storage.snapshot_dirs import STORE_DIR
from storage.volumes import UNLIMITED_BYTES, Volumes


@pytest.mark.parametrize(("headroom", "allowed"), [(0, 500), (600, 300), (1200, 500)])
def test_work_ends_before_it_would_raise_the_alarm(headroom: int, allowed: int) -> None:
    space = Space(disk := Mock(free_bytes=lambda: 1000))
    space.spare_bytes, space.headroom_bytes = lambda kept: 1000 - kept, headroom
    check = space.check()
    disk.free_bytes = lambda: 1000 - allowed
    check()
    disk.free_bytes = lambda: 999 - allowed
    with pytest.raises(DiskFailed):
        check()


def test_replay_leaves_room_for_the_files_that_rocksdb_writes_at_once() -> None:
    space = Space(disk := Mock(free_bytes=lambda: 1000))
    space.spare_bytes, space.step_bytes = lambda _kept: 200, 150
    copy, replay = space.check(), space.check(is_replay=True)
    disk.free_bytes = lambda: 940
    copy()
    with pytest.raises(DiskFailed):
        replay()
    space.step_bytes = 201
    with pytest.raises(DiskFailed):
        space.check(is_replay=True)


def test_directory_spares_the_headroom_of_a_member_on_its_volume(tmp_path: Path) -> None:
    (tmp_path / STORE_DIR).mkdir()
    bucket, volumes = Directory(tmp_path), Volumes(tmp_path, StorageConfig())
    bucket.spare_bytes = lambda folder: volumes.spare_bytes(1 << 50, folder)
    with pytest.raises(BucketFull):
        bucket.put("v1/1/1/log/file", b"entries")
    assert volumes.spare_bytes(1 << 50, Path("/proc")) == UNLIMITED_BYTES, "another volume"
