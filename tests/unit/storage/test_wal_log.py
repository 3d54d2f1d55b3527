"""The write-ahead log: recovery, cuts, and refusal of damaged logs."""

import random
import struct
from pathlib import Path

import google_crc32c
import pytest

from protocol.entries import Entry, HardState, LogMark
from protocol.errors import Corruption, DiskFailed, StartRefused, UnsupportedVersion
from protocol.types import Index, MemberId, Term
from storage.engine.disk import PosixDisk
from storage.wal import blocks, writer
from storage.wal.end import END_FILE
from storage.wal.format import begins_segment
from storage.wal.reader import salvage, scan_segment
from storage.wal.writer import Wal, WalOwner
from testing.simulator.storage.power_cut_disk import SimDisk

OWNER = WalOwner(1, 2, 3)
SEGMENT_BYTES = 4096


def entry(index: int, term: int = 1, data: bytes = b"x" * 100) -> Entry:
    return Entry(Term(term), Index(index), 1, data)


def mark(index: int, term: int = 1, stage: str = "") -> LogMark:
    """Return a mark whose configuration contains its index."""
    return LogMark(Index(index), Term(term), b"conf%d" % index, stage)


def state(term: int, vote: int = 0, commit: int = 0) -> HardState:
    return HardState(Term(term), MemberId(vote), Index(commit))


def fresh() -> SimDisk:
    return SimDisk(random.Random(7))


def reopen(disk: SimDisk, owner: WalOwner = OWNER) -> Wal:
    """Return the log as a restarted process opens it."""
    return Wal.open(disk, owner, SEGMENT_BYTES)


def test_new_log_is_empty() -> None:
    wal = reopen(fresh())
    assert wal.read_all() == ()
    assert wal.mark.index == 0
    assert wal.hard_state == state(0)


def test_entries_and_hard_state_are_recovered_from_many_segments() -> None:
    disk = fresh()
    for start in range(1, 200, 20):
        wal = reopen(disk)
        for index in range(start, start + 20):
            wal.append(state(index, 5, index - 1), (entry(index),))
        wal.close()
    wal = reopen(disk)
    assert [found.index for found in wal.read_all()] == list(range(1, 201))
    assert wal.hard_state == state(200, 5, 199)
    assert len(disk.list("wal")) > 3


@pytest.mark.parametrize("seed", range(10))
def test_entries_are_read_back_from_any_index_after_conflicts_cuts_and_restarts(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 1000)
    rng, disk = random.Random(seed), fresh()
    wal, expected = reopen(disk), list[Entry]()
    for term in range(1, 150):
        written: list[Entry] = []
        for _ in range(rng.choice((0, 1, 1, 2))):  # a frame can combine writes
            del expected[max(0, len(expected) - rng.choice((0, 0, 0, 0, 0, 0, 1, 12))) :]
            new = [entry(wal.mark.index + len(expected) + 1 + at, term) for at in range(rng.randint(1, 5))]
            written += new
            expected += new
        wal.append(state(term), tuple(written))
        if expected and rng.random() < 0.05:
            cut, stage = rng.randrange(len(expected)), rng.choice(("", "", "stage"))
            wal.set_mark(mark(expected[cut].index, term, stage))
            expected = [] if stage else expected[cut + 1 :]
        wal = reopen(disk) if rng.random() < 0.1 else wal
        assert wal.read_all() == tuple(expected)
        if expected:
            at = rng.randrange(len(expected))
            found = wal.blocks.read(expected[at].index)
            assert [] != found == expected[at : at + len(found)]


def test_cut_deletes_a_long_log_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "DROPPED_BYTES_MAX", 1)
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 100):
        wal.append(None, (entry(index),))
    count = len(disk.list("wal"))
    wal.set_mark(mark(99))
    assert (len(disk.list("wal")), wal.has_obsolete_segment) == (count - 1, True)
    for _ in range(count - 2):
        wal.drop_segments()
    assert (len(disk.list("wal")), wal.has_obsolete_segment) == (1, False)


def test_appended_entries_replace_conflicting_ones() -> None:
    """Entries from an earlier index on replace those in the log (Raft paper, section 5.3)."""
    disk = fresh()
    wal = reopen(disk)
    wal.append(None, tuple(entry(index) for index in range(1, 6)))
    wal.append(None, (entry(3, term=2),))
    found = reopen(disk).read_all()
    assert [(one.term, one.index) for one in found] == [(1, 1), (1, 2), (2, 3)]


def test_mark_deletes_older_segments_and_keeps_later_entries() -> None:
    disk = fresh()
    wal = reopen(disk)
    wal.append(state(3, 9), ())
    for index in range(1, 121):
        wal.append(None, (entry(index),))
    before = len(disk.list("wal"))
    wal.set_mark(mark(100))
    assert len(disk.list("wal")) < before
    again = reopen(disk)
    assert [found.index for found in again.read_all()] == list(range(101, 121))
    assert again.mark == mark(100)
    assert again.hard_state == state(3, 9)


@pytest.mark.parametrize("index", [5, 50, 150])
def test_mark_with_stage_empties_the_log(index: int) -> None:
    """Also the entries after the mark are gone, with their segments, and the next entry follows the mark."""
    disk = fresh()
    wal = reopen(disk)
    for old in range(1, 100):
        wal.append(None, (entry(old),))
    wal.set_mark(mark(index, 4, "stage-1"))
    assert len(disk.list("wal")) == 1
    wal = reopen(disk)
    assert (wal.read_all(), wal.last_index) == ((), index)
    wal.append(None, (entry(index + 1, 4),))
    again = reopen(disk)
    assert (again.mark, again.read_all()) == (mark(index, 4, "stage-1"), (entry(index + 1, 4),))


def test_torn_last_frame_is_erased() -> None:
    """A power failure can leave half a frame at the end. It is overwritten with zeros, and the log continues there."""
    disk = fresh()
    wal = reopen(disk)
    wal.append(None, (entry(1),))
    before = content(disk, last(disk))
    end, note = len(before.rstrip(b"\0")), content(disk, END_FILE)
    wal.append(None, (entry(2, data=b"y" * 500),))
    replace(disk, END_FILE, note)
    torn = content(disk, last(disk))[: end + 100].ljust(SEGMENT_BYTES, b"\0")
    replace(disk, last(disk), torn)
    wal = reopen(disk)
    assert wal.torn_bytes > 90
    assert wal.torn_at.startswith(f"{last(disk)}: offset ")
    assert content(disk, last(disk)) == before
    wal.append(None, (entry(2),))
    assert [found.index for found in reopen(disk).read_all()] == [1, 2]


@pytest.mark.parametrize("lost_bytes", [1, 300, 1500])
def test_log_that_has_lost_its_synced_end_is_refused_until_the_note_is_removed(lost_bytes: int) -> None:
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 5):
        wal.append(None, (entry(index, data=b"y" * 500),))
    replace(disk, last(disk), content(disk, last(disk)).rstrip(b"\0")[:-lost_bytes].ljust(SEGMENT_BYTES, b"\0"))
    with pytest.raises(Corruption, match="the log ends here, but"):
        reopen(disk)
    disk.remove(END_FILE)
    assert len(reopen(disk).read_all()) < 4


def test_last_frame_that_no_torn_write_explains_is_damage_also_if_a_power_cut_took_the_note() -> None:
    """A frame that lacks a sector in its middle is torn; one with a flipped bit is not."""
    disk = fresh()
    reopen(disk).append(None, (entry(1, data=b"y" * 2000),))
    whole = content(disk, last(disk))
    replace(disk, END_FILE, b"")
    disk.flip_bit(last(disk), 1000)
    with pytest.raises(Corruption, match="the last frame is complete, but damaged"):
        reopen(disk)
    replace(disk, last(disk), whole[:512] + bytes(512) + whole[1024:])
    assert reopen(disk).read_all() == ()


def test_file_that_was_cut_is_damage_also_if_a_power_cut_left_an_old_note() -> None:
    disk = fresh()
    wal = reopen(disk)
    note, before = content(disk, END_FILE), content(disk, last(disk))
    wal.append(None, (entry(1, data=b"y" * 500),))
    replace(disk, END_FILE, note)
    disk.open(last(disk)).truncate(len(before.rstrip(b"\0")) + 100)
    with pytest.raises(Corruption, match="the file is cut"):
        reopen(disk)


def content(disk: SimDisk, path: str) -> bytes:
    file = disk.open(path)
    return file.read_at(0, file.size())


def replace(disk: SimDisk, path: str, data: bytes) -> None:
    """Replace the bytes of a file and sync it."""
    file = disk.open(path)
    file.write_at(0, data)
    file.truncate(len(data))
    file.sync()


def last(disk: SimDisk) -> str:
    return f"wal/{disk.list('wal')[-1]}"


def test_damage_before_valid_frame_is_refused_with_file_and_offset() -> None:
    """A flipped bit before a valid frame is not a torn tail, so the log does not open."""
    disk = fresh()
    wal = reopen(disk)
    offsets = []
    for index in range(1, 6):
        offsets.append(-(-len(content(disk, last(disk)).rstrip(b"\0")) // 8) * 8)
        wal.append(None, (entry(index),))
    disk.flip_bit(last(disk), offsets[2] + 20)
    with pytest.raises(Corruption, match=rf"{last(disk)}: offset {offsets[2]}: .* valid frame follows at offset"):
        reopen(disk)


def test_no_flipped_bit_makes_a_replaced_entry_pass_for_committed() -> None:
    disk = fresh()
    wal = reopen(disk)
    wal.append(state(1, commit=0), tuple(entry(index, data=bytes(1500)) for index in (1, 2, 3)))
    wal.append(state(1, commit=1), ())
    wal.append(state(2, commit=1), (entry(2, term=2),))
    wal.append(state(2, commit=2), ())
    wal.append(state(2, commit=3), (entry(3, term=2), entry(4, term=2)))
    segments, found = [content(disk, f"wal/{name}") for name in disk.list("wal")], set()
    assert len(segments) > 1
    assert salvage([b"?" + data[1:] for data in segments]) == (2, 3), "a damaged head hides no frame"
    for at, data in enumerate(segments):
        for offset in range(0, len(data), 8):
            flipped = data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]
            found.add(salvage([*segments[:at], flipped, *segments[at + 1 :]]))
    assert {(2, 2), (2, 3)} <= found <= {(0, 0), (1, 1), (2, 2), (2, 3)}


def test_damage_in_older_segment_is_refused() -> None:
    """Only the newest segment can end in a torn frame."""
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 120):
        wal.append(None, (entry(index),))
    disk.flip_bit(f"wal/{disk.list('wal')[1]}", 700)
    with pytest.raises(Corruption, match=r"wal/0+2-0+\d+\.wal: offset"):
        reopen(disk)


def log_of_three_segments(data: bytes = b"x" * 900) -> SimDisk:
    """Return a disk with a log whose third segment was just begun."""
    disk = fresh()
    wal = reopen(disk)
    while len(disk.list("wal")) < 3:
        wal.append(None, (entry(wal.last_index + 1, data=data),))
    return disk


def test_segment_of_another_history_is_refused() -> None:
    disk, other = log_of_three_segments(), log_of_three_segments(b"y" * 900)
    replace(disk, last(disk), content(other, last(other)))
    with pytest.raises(Corruption, match=f"{last(disk)}: offset 0: does not continue the segment before it"):
        reopen(disk)


@pytest.mark.parametrize("written", [0, 9])
def test_missing_or_torn_seal_is_written_again(written: int) -> None:
    """The process has died between the creation of a segment and the seal of the previous one."""
    disk = log_of_three_segments()
    path = f"wal/{disk.list('wal')[1]}"
    sealed = content(disk, path)
    replace(disk, path, sealed[: scan_segment(path, sealed).end + written].ljust(len(sealed), b"\0"))
    reopen(disk)
    assert content(disk, path) == sealed


def test_damaged_last_frame_of_older_segment_is_refused() -> None:
    disk = log_of_three_segments()
    path = f"wal/{disk.list('wal')[1]}"
    scan = scan_segment(path, content(disk, path))
    replace(disk, path, content(disk, path)[: scan.end - 20].ljust(SEGMENT_BYTES, b"\0"))
    with pytest.raises(Corruption, match=f"{path}: offset {scan.frames[-1][0]}: the frame here is damaged; segments"):
        reopen(disk)


def test_gap_after_the_mark_is_refused() -> None:
    disk = fresh()
    wal = reopen(disk)
    wal.set_mark(mark(3, stage="stage-1"))
    wal.last_index = Index(6)  # or else `append` refuses the gap
    wal.append(None, (entry(7),))
    with pytest.raises(Corruption, match=r"wal: entries 4\.\.6 are missing after the mark at 3"):
        reopen(disk)


def test_segment_of_a_later_format_is_recognised_and_not_taken_for_damage() -> None:
    disk = fresh()
    reopen(disk)
    data = bytearray(content(disk, last(disk)))
    data[8:10] = struct.pack(">H", 77)
    data[60:64] = struct.pack(">I", google_crc32c.value(bytes(data[:60])))
    assert begins_segment(bytes(data))
    assert not begins_segment(bytes(data[:1]) + bytes(63))
    replace(disk, last(disk), bytes(data))
    with pytest.raises(UnsupportedVersion, match="wal/ has format 77"):
        reopen(disk)


def test_frames_fill_no_segment_beyond_its_size() -> None:
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 300):
        wal.append(None, (entry(index, data=bytes(index % 23)),))
    assert {len(content(disk, f"wal/{name}")) for name in disk.list("wal")} == {SEGMENT_BYTES}


@pytest.mark.parametrize("position", [0, 1, 2, -2, -1])
def test_missing_segment_is_refused(position: int) -> None:
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 160):
        wal.append(None, (entry(index),))
    names = disk.list("wal")
    assert len(names) >= 5
    disk.remove(f"wal/{names[position]}")
    text = f"the segments before {names[1]} are missing" if position == 0 else f"segment {names[position]} is missing"
    with pytest.raises(Corruption, match=text):
        reopen(disk)


def test_missing_oldest_segment_is_refused_if_newest_has_no_entries() -> None:
    """The head of the newest segment has the last index before it."""
    disk = fresh()
    wal = reopen(disk)
    index = 0
    while len(disk.list("wal")) == 1:
        index += 1
        wal.append(None, (entry(index, data=b"x" * 900),))
    disk.remove(f"wal/{disk.list('wal')[0]}")
    with pytest.raises(Corruption, match=rf"entries 1\.\.{index - 1} are missing after the mark at 0"):
        reopen(disk)


def test_log_without_segments_is_refused() -> None:
    """An empty directory is not a new log, because the member could vote twice in a term."""
    disk = fresh()
    reopen(disk).append(state(7, 9), ())
    disk.remove(last(disk))
    with pytest.raises(Corruption, match="wal/ is empty"):
        reopen(disk)


def test_missing_log_beside_store_is_refused() -> None:
    """The log is created before the store, so a store without log has lost it."""
    disk = fresh()
    disk.make_dir("store")
    with pytest.raises(Corruption, match="wal/ is missing although store/ is there"):
        reopen(disk)


def test_log_cut_to_newest_segment_opens() -> None:
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 160):
        wal.append(state(index, 1, index - 1), (entry(index),))
    wal.set_mark(mark(159))
    assert len(disk.list("wal")) == 1
    again = reopen(disk)
    assert again.read_all() == ()
    assert (again.mark, again.hard_state, again.last_index) == (mark(159), state(159, 1, 158), 159)
    again.append(None, (entry(160),))
    assert [one.index for one in reopen(disk).read_all()] == [160]


def test_renamed_segment_is_refused() -> None:
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 100):
        wal.append(None, (entry(index),))
    names = disk.list("wal")
    disk.rename(f"wal/{names[1]}", f"wal/{names[1]}.old")
    disk.rename(f"wal/{names[2]}", f"wal/{names[1]}")
    with pytest.raises(Corruption, match=rf"wal/{names[1]}: offset 0: the head says it is segment 3"):
        reopen(disk)


def test_file_with_other_name_is_refused() -> None:
    disk = fresh()
    reopen(disk)
    disk.open("wal/copy.wal", create=True)
    with pytest.raises(Corruption, match=r"wal/copy\.wal: not the name of a log segment"):
        reopen(disk)


def test_damaged_head_of_newest_segment_is_refused_after_seal() -> None:
    """The seal of the previous segment proves that the newest one was in use."""
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 100):
        wal.append(None, (entry(index),))
    newest = last(disk)
    disk.flip_bit(newest, 20)
    with pytest.raises(Corruption, match=rf"{newest}: offset 0: the segment's head is damaged"):
        reopen(disk)


def test_two_damaged_frames_at_the_end_are_refused() -> None:
    """The start of a later frame proves that the first damaged frame was synced."""
    disk = fresh()
    wal = reopen(disk)
    ends = []
    for index in range(1, 6):
        wal.append(None, (entry(index),))
        ends.append(len(content(disk, last(disk)).rstrip(b"\0")))
    disk.flip_bit(last(disk), ends[3] - 20)
    disk.flip_bit(last(disk), ends[4] - 20)
    with pytest.raises(Corruption, match="is damaged; a valid frame follows"):
        reopen(disk)


def test_frames_in_client_data_are_ignored() -> None:
    """A torn entry whose value contains a copy of the log does not add frames to the log."""
    disk = fresh()
    wal = Wal.open(disk, OWNER, 1 << 16)
    wal.append(None, (entry(1),))
    wal.append(None, (entry(2),))
    copied = content(disk, last(disk)).rstrip(b"\0")
    begin = -(-len(copied) // 8) * 8
    wal.append(None, (entry(3, data=b"".join(b"." * shift + copied for shift in range(8))),))
    disk.flip_bit(last(disk), begin + 30)
    disk.remove(END_FILE)
    wal = Wal.open(disk, OWNER, 1 << 16)
    assert wal.torn_bytes > 8 * len(copied)
    assert [one.index for one in wal.read_all()] == [1, 2]


def test_append_after_gap_fails() -> None:
    wal = reopen(fresh())
    wal.append(None, (entry(1),))
    with pytest.raises(AssertionError, match="a gap between 1 and 3"):
        wal.append(None, (entry(3),))


def test_frame_larger_than_segment_is_recovered() -> None:
    disk = fresh()
    wal = reopen(disk)
    large = b"z" * 3 * SEGMENT_BYTES
    for index in range(1, 5):
        wal.append(None, (entry(index, data=large if index % 2 else b"small"),))
    assert [len(one.data) for one in reopen(disk).read_all()] == [len(large), 5, len(large), 5]


def test_log_of_another_owner_is_refused() -> None:
    disk = fresh()
    reopen(disk).append(None, (entry(1),))
    with pytest.raises(StartRefused, match=f"{last(disk)} belongs to cluster 1"):
        reopen(disk, WalOwner(9, 2, 3))


@pytest.mark.parametrize("step", ["next segment", "cut"])
def test_log_changes_no_file_of_another_one_that_has_taken_its_place(step: str, tmp_path: Path) -> None:
    logs = []
    for store in (3, 5):
        logs.append(Wal.open(PosixDisk(tmp_path / str(store)), WalOwner(1, 2, store), SEGMENT_BYTES))
        for index in range(1, 50):
            logs[-1].append(None, (entry(index),))
    (tmp_path / "3/wal").rename(tmp_path / "hidden")
    (tmp_path / "3/wal").symlink_to(tmp_path / "5/wal")
    before = {path: path.read_bytes() for path in (tmp_path / "5/wal").iterdir()}
    with pytest.raises(DiskFailed):
        logs[0].set_mark(mark(49)) if step == "cut" else logs[0].append(None, (entry(50, data=bytes(3500)),))
    assert {path: path.read_bytes() for path in (tmp_path / "5/wal").iterdir()} == before
    for log in logs:
        log.close()


def test_segment_that_is_to_be_deleted_may_be_gone() -> None:
    disk = fresh()
    wal = reopen(disk)
    for index in range(1, 50):
        wal.append(None, (entry(index),))
    disk.remove(f"wal/{disk.list('wal')[0]}")
    wal.set_mark(mark(49))
    assert reopen(disk).mark == mark(49)
