"""Damaged log files are reported, or lose at most an incomplete last write; the log is never shortened silently."""

import random
from functools import cache

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from protocol.entries import Entry, HardState
from protocol.errors import Corruption
from protocol.types import Index, MemberId, Term
from storage.wal.reader import scan_segment
from storage.wal.writer import Wal, WalOwner
from testing.simulator.storage.power_cut_disk import SimDisk

OWNER = WalOwner(1, 2, 3)
SEGMENT_BYTES = 4096
ENTRIES = 70


def entry(index: int) -> Entry:
    return Entry(Term(1), Index(index), 1, random.Random(index).randbytes(20 + index))


def write_log(count: int) -> SimDisk:
    """Return a disk with a log of `count` entries, each in its own frame."""
    disk = SimDisk(random.Random(count))
    wal = Wal.open(disk, OWNER, SEGMENT_BYTES)
    for index in range(1, count + 1):
        wal.append(HardState(Term(1), MemberId(9), Index(index - 1)), (entry(index),))
    wal.close()
    return disk


@cache
def log_files(count: int) -> tuple[tuple[str, bytes], ...]:
    disk = write_log(count)
    paths = [f"wal/{name}" for name in disk.list("wal")]
    return tuple((path, disk.open(path).read_at(0, 1 << 20)) for path in paths)


def disk_with(files: dict[str, bytes]) -> SimDisk:
    disk = SimDisk(random.Random(0))
    disk.make_dir("wal")
    for path, data in files.items():
        file = disk.open(path, create=True)
        file.write_at(0, data)
        file.sync()
    disk.sync_dir("wal")
    disk.sync_dir("")
    return disk


def last_frame_of(path: str, data: bytes) -> tuple[int, int]:
    """Return the start and the end of the last frame in a segment."""
    scan = scan_segment(path, data)
    return scan.frames[-1][0], scan.end


@settings(max_examples=300, deadline=None)
@given(st.integers(5, ENTRIES), st.data())
def test_changed_bytes_are_reported_or_affect_only_the_last_frame(count: int, data: st.DataObject) -> None:
    """The error names the file and the offset. Without an error, all entries but the last one are intact."""
    files = dict(log_files(count))
    newest = max(files)
    path = data.draw(st.sampled_from(sorted(files)))
    used = len(files[path].rstrip(b"\0"))
    offset = data.draw(st.integers(0, used - 1))
    damaged = bytearray(files[path])
    for place in range(offset, min(used, offset + data.draw(st.integers(1, 9)))):
        damaged[place] ^= data.draw(st.integers(1, 255))
    files[path] = bytes(damaged)
    try:
        wal = Wal.open(disk_with(files), OWNER, SEGMENT_BYTES)
    except Corruption as error:
        message = str(error)
        assert message.startswith(f"{path}: offset "), f"{path} was damaged at {offset}, not: {message}"
        return
    found = wal.read_all()
    assert found == tuple(entry(index) for index in range(1, len(found) + 1))
    if len(found) < count:
        assert path == newest, "damage in an older segment has removed an entry"
        begin, _ = last_frame_of(path, dict(log_files(count))[path])
        assert offset + 9 > begin, "damage before the last frame has removed an entry"
        frames_hit = 1 if offset >= begin else 2  # the changed bytes can begin in the frame before
        assert len(found) >= count - frames_hit, "one damaged frame has removed several entries"


@settings(max_examples=200, deadline=None)
@given(st.integers(1, ENTRIES), st.integers(0, 2**32), st.booleans())
def test_torn_last_frame_removes_only_its_own_entry(count: int, seed: int, noise: bool) -> None:
    """Any part of the last write can be on the disk; all earlier entries are intact, and the log accepts new ones."""
    files = dict(log_files(count))
    path = max(files)
    begin, end = last_frame_of(path, files[path])
    scan = scan_segment(path, files[path])
    assume(scan.frames[-1][1].entries)  # a header frame is durable before the segment is used
    rng = random.Random(seed)
    torn = bytearray(files[path])
    for place in range(begin, end):
        if rng.random() < 0.3:
            torn[place] = rng.randrange(256) if noise else 0
    files[path] = bytes(torn)
    disk = disk_with(files)
    wal = Wal.open(disk, OWNER, SEGMENT_BYTES)
    assert len(wal.read_all()) in (count - 1, count)
    assert wal.read_all() == tuple(entry(index) for index in range(1, len(wal.read_all()) + 1))
    following = len(wal.read_all()) + 1
    wal.append(None, (entry(following),))
    disk.crash()
    again = Wal.open(disk, OWNER, SEGMENT_BYTES).read_all()
    assert again == tuple(entry(index) for index in range(1, following + 1))


@pytest.mark.parametrize("count", [1, 30, ENTRIES])
def test_removed_frame_does_not_reappear(count: int) -> None:
    """Shorter frames overwrite a longer torn one; its remaining bytes are not read as frames."""
    disk = disk_with(dict(log_files(count)))
    path = f"wal/{disk.list('wal')[-1]}"
    file = disk.open(path)
    whole = file.read_at(0, file.size())
    begin, end = last_frame_of(path, whole)
    torn_frame = whole[begin:end]
    file.write_at(begin, torn_frame[:20] + bytes(8) + torn_frame[28:] + torn_frame)
    file.sync()
    wal = Wal.open(disk, OWNER, SEGMENT_BYTES)
    assert len(wal.read_all()) == count - 1
    for index in range(count, count + 8):
        wal.append(None, (Entry(Term(2), Index(index), 1, b""),))
    terms = [one.term for one in Wal.open(disk, OWNER, SEGMENT_BYTES).read_all()]
    assert terms == [1] * (count - 1) + [2] * 8
