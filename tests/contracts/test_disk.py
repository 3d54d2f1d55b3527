"""The contract of `storage.engine.disk.Disk`, for PosixDisk and SimDisk."""

import os
import random
from pathlib import Path
from queue import SimpleQueue
from threading import get_ident

import pytest

from protocol.errors import DiskFailed
from storage.engine.disk import Disk, PosixDisk, PosixFile
from testing.simulator.storage.power_cut_disk import SimDisk


@pytest.fixture(params=["posix", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    return PosixDisk(tmp_path) if request.param == "posix" else SimDisk(random.Random(1))


def test_written_bytes_are_read(disk: Disk) -> None:
    """Unwritten bytes before the end are zeros; a read beyond the end returns fewer bytes."""
    file = disk.open("f", create=True)
    file.write_at(0, b"hello")
    file.write_at(8, b"world")
    assert file.size() == 13
    assert file.read_at(0, 100) == b"hello\0\0\0world"
    assert file.read_at(13, 5) == b""
    file.close()


def test_open_of_missing_file_fails_with_its_path(disk: Disk) -> None:
    with pytest.raises(DiskFailed, match="nowhere"):
        disk.open("nowhere")


@pytest.mark.parametrize("path", ["link", "link/below"])
def test_directory_is_made_behind_link_whose_target_is_missing(tmp_path: Path, path: str) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "elsewhere")
    PosixDisk(tmp_path).make_dir(path)
    assert (tmp_path / path).is_dir()


def test_allocation_extends_with_zeros_and_keeps_content(disk: Disk) -> None:
    file = disk.open("f", create=True)
    file.write_at(0, b"abc")
    file.allocate(4096)
    assert file.size() == 4096
    assert file.read_at(0, 4) == b"abc\0"
    file.close()


def test_truncated_bytes_are_zeros_after_extension(disk: Disk) -> None:
    """Bytes after the new end are lost, also if the file is extended again."""
    file = disk.open("f", create=True)
    file.write_at(0, b"abcdef")
    file.truncate(3)
    file.truncate(6)
    assert file.read_at(0, 6) == b"abc\0\0\0"
    file.close()


def test_names_are_sorted_and_directory_is_renamed_with_its_files(disk: Disk) -> None:
    disk.make_dir("a/b")
    for name in ("2", "1"):
        disk.open(f"a/b/{name}", create=True).close()
    assert disk.list("a/b") == ["1", "2"]
    disk.rename("a/b", "c")
    assert disk.list("c") == ["1", "2"]
    assert not disk.exists("a/b")
    disk.remove("c/1")
    assert disk.list("c") == ["2"]
    disk.remove_tree("c")
    assert disk.list("c") == []
    disk.remove_tree("c")


def test_rename_to_nonempty_directory_fails(disk: Disk) -> None:
    disk.make_dir("old")
    disk.make_dir("new")
    disk.open("new/keep", create=True).close()
    with pytest.raises(DiskFailed):
        disk.rename("old", "new")
    assert disk.exists("new/keep")


def test_missing_path_is_in_the_error(disk: Disk) -> None:
    """Only `list`, `exists` and `remove_tree` accept a missing path."""
    disk.make_dir("d")
    for act in (
        lambda: disk.remove("d/nothing"),
        lambda: disk.rename("d/nothing", "d/other"),
        lambda: disk.open("d/nothing/file", create=True),
        lambda: disk.sync_dir("d/nothing"),
    ):
        with pytest.raises(DiskFailed, match="d/nothing"):
            act()
    with pytest.raises(DiskFailed, match="d: Is a directory"):
        disk.open("d")
    assert disk.list("d/nothing") == []
    assert not disk.exists("d/nothing")
    disk.remove_tree("d/nothing")


def test_make_dir_creates_parents_and_accepts_existing_directory(disk: Disk) -> None:
    disk.make_dir("a/b/c")
    disk.open("a/b/c/f", create=True).close()
    disk.make_dir("a/b/c")
    assert disk.list("a/b/c") == ["f"]
    assert disk.exists("a/b")
    assert disk.list("") == ["a"]
    for path in ("", "a", "a/b", "a/b/c"):
        disk.sync_dir(path)


def test_open_with_create_keeps_existing_content(disk: Disk) -> None:
    first = disk.open("f", create=True)
    first.write_at(0, b"abc")
    second = disk.open("f", create=True)
    assert second.read_at(0, 3) == b"abc"
    second.write_at(1, b"B")
    assert first.read_at(0, 3) == b"aBc"
    first.close()
    second.close()


def test_rename_replaces_file_and_keeps_it_open(disk: Disk) -> None:
    for name in ("old", "new"):
        file = disk.open(name, create=True)
        file.write_at(0, name.encode())
        file.close()
    file = disk.open("old")
    disk.rename("old", "new")
    file.write_at(3, b"!")
    file.sync()
    file.close()
    assert disk.list("") == ["new"]
    moved = disk.open("new")
    assert moved.read_at(0, 10) == b"old!"
    moved.close()


def test_large_writes_and_reads_are_complete(disk: Disk) -> None:
    data = random.Random(3).randbytes(3_000_001)
    file = disk.open("f", create=True)
    file.write_at(7, data)
    file.sync()
    assert file.read_at(7, 10_000_000) == data
    assert file.size() == len(data) + 7
    file.close()


def test_each_file_sync_is_measured(tmp_path: Path) -> None:
    seconds: list[float] = []
    file = PosixDisk(tmp_path, seconds.append).open("f", create=True)
    file.write_at(0, b"x")
    file.sync()
    file.sync()
    file.close()
    assert len(seconds) == 2
    assert all(0 < one < 60 for one in seconds)


def test_error_of_full_device_contains_path_and_remedy() -> None:
    """Uses `/dev/full`."""
    file = PosixDisk(Path("/dev")).open("full")
    with pytest.raises(DiskFailed, match=r"write /dev/full: No space left on device \(the disk is full: make room"):
        file.write_at(0, b"x")
    file.close()


def test_file_is_not_written_or_synced_after_failed_sync() -> None:
    """The page cache can then differ from the disk."""
    read_end, write_end = os.pipe()
    file = PosixFile(Path("wal/1"), write_end, None)
    with pytest.raises(DiskFailed, match="sync wal/1: Invalid argument"):
        file.sync()
    for act in (file.sync, lambda: file.write_at(0, b"x")):
        with pytest.raises(DiskFailed, match="wal/1: failed before"):
            act()
    file.close()
    os.close(read_end)


def test_crash_keeps_synced_content_and_can_lose_other_content() -> None:
    lost = 0
    for seed in range(60):
        disk = SimDisk(random.Random(seed))
        file = disk.open("f", create=True)
        file.write_at(0, b"a" * 600)
        file.sync()
        disk.sync_dir("")
        file.write_at(600, b"b" * 600)
        disk.open("g", create=True)
        disk.crash()
        content = disk.open("f").read_at(0, 2000)
        assert content[:600] == b"a" * 600
        lost += content != b"a" * 600 + b"b" * 600
    assert 0 < lost < 60


def test_crash_can_keep_any_sectors_of_unsynced_writes() -> None:
    """Each sector is old or new. A later write can survive without an earlier one."""
    torn = reordered = 0
    for seed in range(80):
        disk = SimDisk(random.Random(seed))
        file = disk.open("f", create=True)
        file.allocate(4096)
        file.sync()
        disk.sync_dir("")
        file.write_at(0, b"a" * 2048)
        file.write_at(2048, b"b" * 100)
        disk.crash()
        found = disk.open("f").read_at(0, 4096)
        sectors = [found[place : place + 512] for place in range(0, 2048, 512)]
        assert all(sector in (b"a" * 512, bytes(512)) for sector in sectors)
        torn += 0 < sectors.count(b"a" * 512) < 4
        reordered += found[2048:2148] == b"b" * 100 and found[:2048] == bytes(2048)
    assert torn > 10
    assert reordered > 5


def test_crash_keeps_synced_names_and_can_lose_other_changes() -> None:
    """Created, renamed and removed names are durable after `sync_dir`."""
    outcomes: set[tuple[str, ...]] = set()
    for seed in range(60):
        disk = SimDisk(random.Random(seed))
        disk.make_dir("d")
        for name in ("d/kept", "d/removed", "d/old"):
            disk.open(name, create=True)
        disk.sync_dir("d")
        disk.sync_dir("")
        disk.remove("d/removed")
        disk.rename("d/old", "d/new")
        disk.crash()
        names = tuple(disk.list("d"))
        assert "kept" in names
        assert ("old" in names) != ("new" in names), "a rename is atomic"
        outcomes.add(names)
    assert outcomes == {("kept", "old", "removed"), ("kept", "old"), ("kept", "new")}


def test_crash_is_deterministic() -> None:
    def left(seed: int) -> list[tuple[str, bytes]]:
        disk = SimDisk(random.Random(seed))
        for number in range(20):
            file = disk.open(f"f{number}", create=True)
            file.write_at(0, bytes([number]) * 3000)
            if number % 3 == 0:
                disk.sync_dir("")
        disk.crash()
        return [(name, disk.open(name).read_at(0, 9999)) for name in disk.list("")]

    assert left(5) == left(5)
    assert left(5) != left(6)


def test_write_to_full_disk_fails() -> None:
    """The error is that of ENOSPC. Existing bytes can be overwritten."""
    disk = SimDisk(random.Random(1), capacity_bytes=1000)
    file = disk.open("f", create=True)
    file.write_at(0, b"x" * 900)
    with pytest.raises(DiskFailed, match="f: No space"):
        file.write_at(900, b"x" * 200)
    with pytest.raises(DiskFailed, match="g: No space"):
        disk.open("g", create=True).allocate(101)
    file.write_at(0, b"y" * 900)


def test_removed_and_truncated_files_free_their_space() -> None:
    disk = SimDisk(random.Random(1), capacity_bytes=1000)
    disk.make_dir("d")
    for take, give in (
        ("d/f", lambda: disk.remove("d/f")),
        ("d/f", lambda: disk.remove_tree("d")),
        ("f", lambda: disk.open("f").truncate(0)),
    ):
        disk.open(take, create=True).write_at(0, b"x" * 900)
        with pytest.raises(DiskFailed):
            disk.open("g", create=True).write_at(0, b"x" * 900)
        give()
        disk.open("g", create=True).write_at(0, b"x" * 900)
        disk.remove("g")
        disk.make_dir("d")


@pytest.mark.parametrize(("size", "is_removed"), [(1 << 30, True), (1 << 30, False), (1000, True)])
def test_only_a_large_file_without_a_name_is_closed_by_another_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, is_removed: bool
) -> None:
    """The gateway stood still for 15 ms when a client had read a spool of 120 MB."""
    disk = PosixDisk(tmp_path)
    file = disk.open("f", create=True)
    file.truncate(size)
    if is_removed:
        disk.remove("f")
    closers: SimpleQueue[int] = SimpleQueue()
    close = os.close

    def noted_close(descriptor: int) -> None:
        close(descriptor)
        closers.put(get_ident())

    with monkeypatch.context() as patch:
        patch.setattr(os, "close", noted_close)
        file.close()
    assert (closers.get(timeout=60) != get_ident()) == (is_removed and size > 1000)
