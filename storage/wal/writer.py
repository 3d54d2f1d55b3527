"""The write-ahead log of a member: hard state, entries and mark in segment files under `wal/`.

Invariants: a frame is written only after the sync of the previous one, so only the last frame can be torn. A segment
begins with hard state and mark, so older segments can be deleted. A segment is used only when its name is durable and
the previous segment is sealed. A failed sync is never retried.

Opening: the first segment is created before `wal/` gets its name, so an empty `wal/` is damage. A torn tail is
overwritten with zeros before the next write. The last frame may be only in the kernel's memory, if the process was
killed before its sync; so it is written and synced again before its content is used.

Writing: the first sync that touches preallocated but unwritten blocks costs the file system a journal commit (measured
on ext4, syncs of 40 kB frames: p10 331 us, against 130 us with zeros written before). So a frame that reaches unwritten
blocks is followed by up to `ZEROS_AHEAD_BYTES` of zeros, under the same sync.
"""

from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import google_crc32c

from protocol.entries import Entry, HardState, LogMark
from protocol.errors import Corruption, DiskFailed, StartRefused
from protocol.types import NO_MEMBER, Index
from storage.engine.disk import Disk, DiskFile, read_file
from storage.engine.engine import ProgressCallback, no_report
from storage.snapshot_dirs import STORE_DIR
from storage.wal.blocks import Blocks
from storage.wal.end import END_BYTES, END_FILE, pack_end, unpack_end
from storage.wal.format import HEAD_BYTES, SEAL, Frame, SegmentHead, pack_frame, pack_head, segment_name
from storage.wal.reader import EMPTY_MARK, EMPTY_STATE, WAL_DIR, LogReader, SegmentScan

PARTIAL_DIR: Final = "wal.partial"
"""Directory where the first segment is made; renamed to `wal/` when it is durable."""
ZEROS_AHEAD_BYTES: Final = 256 * 1024
SCRUB_SLICE_BYTES: Final = 256 * 1024
DROPPED_BYTES_MAX = 256 << 20
"""Segments that are deleted at once. Writes wait meanwhile, and a cut can free gigabytes."""
_ZEROS: Final = bytes(ZEROS_AHEAD_BYTES)
_SEAL_BYTES: Final = len(pack_frame(SEAL, 0, 0, 0)[0])


class WalOwner(NamedTuple):
    """The owner of a log. The log of another owner is refused."""

    cluster: int
    member: int
    store: int


@dataclass
class Segment:
    """One file of the log; `last_index` is the largest index of its valid entries (0: none)."""

    segment_number: int
    path: str
    last_index: Index
    size: int
    """The bytes of its head and frames, without the seal, which a start writes again."""
    crc: int
    """Of those bytes."""


class Wal:
    """An open log; created by `Wal.open`."""

    def __init__(self, disk: Disk, owner: WalOwner, segment_bytes: int, on_progress: ProgressCallback) -> None:
        self._disk = disk
        self._owner = owner
        self._segment_bytes = segment_bytes
        self._on_progress = on_progress
        self._segments: list[Segment] = []
        self._file: DiskFile | None = None
        self._end_file: DiskFile | None = None
        self._offset = 0
        self._allocated_bytes = 0
        self._zeros_to = 0
        """Offset up to which the current segment's blocks are written, possibly with zeros."""
        self._chain = 0
        self._head_crc = 0
        self.hard_state = EMPTY_STATE
        self.mark = EMPTY_MARK
        self.last_index = Index(0)
        self.blocks = Blocks(disk)
        self.torn_bytes = 0
        self.torn_at = ""

    @classmethod
    def open(cls, disk: Disk, owner: WalOwner, segment_bytes: int, on_progress: ProgressCallback = no_report) -> Wal:
        """Return the recovered log on `disk`, or a new one; `on_progress` is called with every frame that is read.

        Raises:
            Corruption: the log is damaged; the text names file and offset.
            StartRefused: the log belongs to another cluster, member or data directory.
            DiskFailed: a disk error.
        """
        wal = cls(disk, owner, segment_bytes, on_progress)
        disk.remove_tree(PARTIAL_DIR)
        if disk.exists(WAL_DIR):
            wal._recover()
        elif disk.exists(STORE_DIR):
            raise Corruption(
                f"{WAL_DIR}/ is missing although {STORE_DIR}/ is there, so this member has lost its votes and entries"
            )
        else:
            wal._create()
        is_new = not disk.exists(END_FILE)
        wal._end_file = disk.open(END_FILE, create=True)
        if is_new:
            disk.sync_dir("")
        wal._note_end()
        return wal

    def read_all(self) -> tuple[Entry, ...]:
        """Return all entries after the mark. Raises as `Blocks.read`."""
        entries: list[Entry] = []
        while self.mark.index + len(entries) < self.last_index:
            entries += self.blocks.read(Index(self.mark.index + len(entries) + 1))
        return tuple(entries)

    @property
    def size_bytes(self) -> int:
        return sum(segment.size for segment in self._segments)

    # --- writing -----------------------------------------------------------------------------------

    def append(self, hard_state: HardState | None, entries: tuple[Entry, ...]) -> int:
        """Write and sync one frame; return its size in bytes."""
        if hard_state is not None:
            term, voted_for, _ = self.hard_state
            assert hard_state.term >= term, f"the term would fall from {term} to {hard_state.term}"
            assert hard_state.term > term or voted_for in (NO_MEMBER, hard_state.voted_for), "one vote a term"
        # The last entry need not be the highest: `entries` can combine several writes of raft, and a conflict makes a
        # later one start at a lower index.
        last, lowest, highest = self.last_index, Index(self.last_index + 1), Index(0)
        for entry in entries:
            # The next start would take a gap for deleted segments, and drop an entry that the mark covers.
            assert entry.index <= last + 1, f"a gap between {last} and {entry.index}"
            assert entry.index > self.mark.index, f"entry {entry.index} is not after the mark at {self.mark.index}"
            last = entry.index
            highest = max(highest, last)
            if last < lowest:
                lowest = last
        # Update the state after the write, because a new segment begins with the state that is already durable.
        size = self._write(Frame(False, hard_state, None, entries))
        if hard_state is not None:
            self.hard_state = hard_state
        current = self._segments[-1]
        current.last_index = max(current.last_index, highest)
        if entries:
            self.blocks.add(lowest, current.path, self._head_crc, self._offset - size, self._offset)
        self.last_index = last
        return size

    def set_mark(self, mark: LogMark) -> int:
        """Make `mark` durable, then `drop_segments`. Return the written bytes.

        With `mark.stage` the log restarts empty after the mark.
        """
        assert mark.index >= self.mark.index, f"the entries up to the mark at {self.mark.index} may be deleted"
        restart = bool(mark.stage)
        size = self._write(Frame(restart, self.hard_state, mark, ()))
        self.mark = mark
        if restart:
            self.blocks.clear()
            for segment in self._segments:
                segment.last_index = Index(0)
            self.last_index = mark.index
        self.last_index = max(self.last_index, mark.index)
        self.drop_segments()
        return size

    def scrub_slices(self) -> Generator[None, None, Segment | None]:
        """Read the log from the device, between any writes. Return the newest segment that the next start would refuse.

        Raises:
            DiskFailed: the log's path leads somewhere else now.
        """
        self._check_place()
        for segment in [replace(each) for each in reversed(self._segments)]:
            is_whole = yield from self._read_back(segment)
            if not is_whole and segment.segment_number >= self._segments[0].segment_number:
                return segment
        return None

    def _read_back(self, segment: Segment) -> Generator[None, None, bool]:
        crc = 0
        try:
            with closing(self._disk.open(segment.path)) as file:
                if segment.path == self._segments[-1].path and file.size() < self._allocated_bytes:
                    return False
                file.drop_cache()
                for offset in range(0, segment.size, SCRUB_SLICE_BYTES):
                    crc = google_crc32c.extend(crc, file.read_at(offset, min(SCRUB_SLICE_BYTES, segment.size - offset)))
                    yield
        except DiskFailed:
            return False
        return crc == segment.crc

    def retire(self, segment: Segment) -> Index | None:
        """Write no more to a segment. Return the index of the mark that deletes it; None if no new one can be made."""
        if segment.segment_number == self._segments[-1].segment_number:
            try:
                self._next_segment()
            except DiskFailed:
                if segment.segment_number != self._segments[-1].segment_number:
                    raise
                begun = f"{WAL_DIR}/{segment_name(segment.segment_number + 1, self.last_index + 1)}"
                if self._disk.exists(begun):
                    self._disk.remove(begun)
                    self._disk.sync_dir(WAL_DIR)
                return None
            self._note_end()
        last = max(each.last_index for each in self._segments if each.segment_number <= segment.segment_number)
        self.drop_segments()
        return last

    def close(self) -> None:
        """Close the file. All writes are already synced."""
        if self._file is not None:
            self._file.close()
            self._file = None
        if self._end_file is not None:
            self._end_file.close()
            self._end_file = None

    def _write(self, frame: Frame) -> int:
        data, crc = pack_frame(frame, self._chain, self._head_crc, self._offset)
        if self._offset + len(data) + _SEAL_BYTES > self._segment_bytes:
            self._next_segment()
            data, crc = pack_frame(frame, self._chain, self._head_crc, self._offset)
        file = self._file
        assert file is not None, "the log is open"
        size = len(data)
        end, current = self._offset + size, self._segments[-1]
        current.size, current.crc = end, google_crc32c.extend(current.crc, data)
        if end > self._zeros_to:
            self._zeros_to = max(end, min(end + ZEROS_AHEAD_BYTES, self._segment_bytes))
            data += _ZEROS[: self._zeros_to - end]
        file.write_at(self._offset, data)
        file.sync()
        self._offset = end
        self._chain = crc
        self._note_end()
        return size

    def _note_end(self) -> None:
        assert self._end_file is not None, "the log is open"
        segment_number = self._segments[-1].segment_number
        self._end_file.write_at(0, pack_end(self._owner.store, segment_number, self._offset, self._allocated_bytes))

    def _next_segment(self) -> None:
        """Start a new segment, then seal the old one.

        In the other order, a crash in between would leave a seal without a next segment, which means a lost file.
        """
        old, old_offset, old_chain, old_head_crc = self._file, self._offset, self._chain, self._head_crc
        assert old is not None, "a segment is open"
        self._check_place()
        self._begin_segment(WAL_DIR, self._segments[-1].segment_number + 1)
        self._disk.sync_dir(WAL_DIR)
        old.write_at(old_offset, pack_frame(SEAL, old_chain, old_head_crc, old_offset)[0])
        old.sync()
        old.close()

    def _check_place(self) -> None:
        """Raise `DiskFailed` unless the log's path leads to this log: a link can lead to a volume that came late."""
        assert self._file is not None, "the log is open"
        with closing(self._disk.open(self._segments[-1].path)) as found:
            if found.read_at(0, HEAD_BYTES) != self._file.read_at(0, HEAD_BYTES):
                raise DiskFailed(f"{WAL_DIR}/ was mounted or replaced after this node had started; start it again")

    def _begin_segment(self, directory: str, segment_number: int) -> None:
        """Create a segment whose content is durable but whose name is not.

        It contains hard state and mark, because it can later be the first one.
        """
        name = segment_name(segment_number, self.last_index + 1)
        file = self._disk.open(f"{directory}/{name}", create=True)
        head, head_crc = pack_head(SegmentHead(*self._owner, segment_number, self.last_index, self._chain))
        first, chain = pack_frame(Frame(False, self.hard_state, self.mark, ()), self._chain, head_crc, HEAD_BYTES)
        try:
            file.allocate(self._segment_bytes)
            file.write_at(0, head + first)
            file.sync()
        except DiskFailed:
            file.close()
            raise
        self._file, self._head_crc, self._chain = file, head_crc, chain
        self._allocated_bytes = self._segment_bytes
        self._offset = self._zeros_to = HEAD_BYTES + len(first)
        crc = google_crc32c.value(head + first)
        self._segments.append(Segment(segment_number, f"{WAL_DIR}/{name}", Index(0), self._offset, crc))

    @property
    def has_obsolete_segment(self) -> bool:
        return len(self._segments) > 1 and self._segments[0].last_index <= self.mark.index

    def drop_segments(self) -> None:
        """Delete segments before the mark, up to `DROPPED_BYTES_MAX`."""
        dropped_bytes = 0
        while self.has_obsolete_segment and dropped_bytes < DROPPED_BYTES_MAX:
            self._check_place()
            if self._disk.exists(self._segments[0].path):  # a cleaner of old files does the same on every member
                self._disk.remove(self._segments[0].path)
            self.blocks.forget(self._segments[0].path)
            dropped_bytes += self._segments.pop(0).size
            # Sync after each removal, so that a power failure cannot leave a gap between the files.
            self._disk.sync_dir(WAL_DIR)

    # --- opening -----------------------------------------------------------------------------------

    def _create(self) -> None:
        self._disk.make_dir(PARTIAL_DIR)
        self._begin_segment(PARTIAL_DIR, 1)
        self._disk.sync_dir(PARTIAL_DIR)
        self._disk.rename(PARTIAL_DIR, WAL_DIR)
        self._disk.sync_dir("")

    def _recover(self) -> None:
        reader = LogReader(self._on_progress, keeps=lambda _entry: False)
        names = [name for name in self._disk.list(WAL_DIR) if name.endswith(".wal")]
        if not names:
            raise Corruption(f"{WAL_DIR}/ is empty, so this member has lost its votes and entries")
        crcs: dict[str, int] = {}
        for name in names:
            content = self._content(f"{WAL_DIR}/{name}")
            scan = reader.take(name, content, last=name == names[-1])
            if scan is not None and scan.head is not None:
                self._check_owner(scan.path, scan.head)
                crcs[name] = google_crc32c.value(content[: scan.end])
                self._add_blocks(scan)
            self._raise_first_problem(reader)
        reader.finish()
        self._raise_first_problem(reader)
        if (note := read_file(self._disk, END_FILE)) is not None:
            self._check_end(reader.segments[-1], note)
            if not any(unpack_end(note[:END_BYTES], self._owner.store)):  # a write to a bad sector would read it first
                self._disk.remove(END_FILE)
        self.hard_state = reader.replay.hard_state
        self.mark = reader.replay.mark
        self.last_index = reader.replay.last_index
        for scan, last_index in zip(reader.segments, reader.last_indexes, strict=True):
            assert scan.head is not None, "only segments with a head are kept"
            self._segments.append(Segment(scan.head.segment_number, scan.path, last_index, scan.end, crcs[scan.name]))
        self._repair(reader)

    def _add_blocks(self, scan: SegmentScan) -> None:
        for at, (offset, frame) in enumerate(scan.frames, 1):
            if frame.restart:
                self.blocks.clear()
            if frame.entries:
                end = scan.frames[at][0] if at < len(scan.frames) else scan.end
                self.blocks.add(min(entry.index for entry in frame.entries), scan.path, scan.head_crc, offset, end)

    def _check_end(self, newest: SegmentScan, note: bytes) -> None:
        """Raise `Corruption` if the log has lost its end, or may have. An operator who accepts it removes the note."""
        if problem := newest.lost_end(note, self._owner.store):
            raise Corruption(problem)

    def _content(self, path: str) -> bytes:
        file = self._disk.open(path)
        data = file.read_at(0, file.size())
        file.close()
        return data

    def _raise_first_problem(self, reader: LogReader) -> None:
        if reader.problems:
            raise Corruption(reader.problems[0])

    def _repair(self, reader: LogReader) -> None:
        """Make everything that was read durable, and prepare the next write."""
        if reader.unfinished:
            self._disk.remove(f"{WAL_DIR}/{reader.unfinished}")
        self._disk.sync_dir("")
        self._disk.sync_dir(WAL_DIR)
        for scan in reader.segments[:-1]:
            if not scan.sealed:
                self._seal_again(scan)
        newest = reader.segments[-1]
        assert newest.later_at is None, "a torn tail is erased, but never a valid frame behind damage"
        file = self._disk.open(newest.path)
        self._erase(file, newest)
        self._write_again(file, newest)
        file.sync()
        if newest.stray_bytes:
            self.torn_bytes = newest.stray_bytes
            self.torn_at = f"{newest.path}: offset {newest.end}"
        self._file = file
        self._allocated_bytes = newest.bytes_allocated
        self._offset = self._zeros_to = newest.end
        self._chain = newest.chain
        self._head_crc = newest.head_crc

    def _seal_again(self, scan: SegmentScan) -> None:
        """Seal a segment after a crash between the creation of the next segment and the seal of this one."""
        file = self._disk.open(scan.path)
        self._erase(file, scan)
        file.write_at(scan.end, pack_frame(SEAL, scan.chain, scan.head_crc, scan.end)[0])
        file.sync()
        file.close()

    def _erase(self, file: DiskFile, scan: SegmentScan) -> None:
        if scan.stray_bytes:
            file.write_at(scan.end, bytes(scan.stray_bytes))

    def _write_again(self, file: DiskFile, scan: SegmentScan) -> None:
        """Rewrite the last frame, because a sync alone does nothing for pages whose earlier write failed."""
        begin = scan.frames[-1][0]
        if begin == HEAD_BYTES:
            begin = 0
        file.write_at(begin, file.read_at(begin, scan.end - begin))

    def _check_owner(self, path: str, head: SegmentHead) -> None:
        found = WalOwner(head.cluster, head.member, head.store)
        if found != self._owner:
            raise StartRefused(
                f"{path} belongs to cluster {found.cluster:x}, member {found.member:x}, store {found.store:x}; this "
                f"node is cluster {self._owner.cluster:x}, member {self._owner.member:x}, store "
                f"{self._owner.store:x}. Point the node at its own data directory"
            )
