"""Reads a log from its segments, and finds missing or damaged parts.

It does no IO and repairs nothing, so `commands.inspect` uses it too.

To distinguish a power failure from damage: a frame is written only after the sync of the previous one, so a power
failure damages only the last frame. If another frame starts after an invalid one, that is damage. A segment is used
only after its head is durable and the previous segment is sealed. So an unreadable head after an unsealed segment is an
unfinished segment; any other unreadable head is damage, and so is a sealed segment without a next one. The mark must
cover all entries before the oldest segment; otherwise, a segment is missing. `storage.wal.end` tells a torn
last frame from a damaged or lost one.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from protocol.entries import LOG_START, Entry, HardState, LogMark, LogPosition
from protocol.errors import Corruption
from protocol.types import NO_MEMBER, Index, Term
from storage.engine.engine import ProgressCallback, no_report
from storage.wal.end import END_BYTES, END_FILE, is_torn, unpack_end
from storage.wal.format import (
    HEAD_BYTES,
    Frame,
    RawFrame,
    SegmentHead,
    find_frame,
    head_crcs,
    read_frame,
    segment_name,
    segment_number_of,
    unpack_frame,
    unpack_head,
)

WAL_DIR: Final = "wal"
_ZERO_BLOCK: Final = bytes(64 * 1024)
EMPTY_STATE: Final = HardState(Term(0), NO_MEMBER, Index(0))
EMPTY_MARK: Final = LogMark(LOG_START.index, LOG_START.term, b"", "")


class Replay:
    """The state of the log after the frames read so far."""

    def __init__(self, keeps: Callable[[Entry], bool] | None = None) -> None:
        """With `keeps`, only the entries that it chooses stay in memory: a log can be as large as its disk."""
        self.hard_state = EMPTY_STATE
        self.mark = EMPTY_MARK
        self.entries: list[Entry] = []
        self.restarted = False
        self._keeps = keeps
        self._first = self._last = Index(0)
        """The indexes of the entries since the last gap; 0: there are none."""

    @property
    def last_index(self) -> Index:
        return max(self._last, self.mark.index)

    def take(self, frame: Frame) -> None:
        if frame.hard_state is not None:
            self.hard_state = frame.hard_state
        if frame.mark is not None:
            self.mark = frame.mark
        if frame.restart:
            self.entries, self._first, self._last = [], Index(0), Index(0)
            self.restarted = True
        for entry in frame.entries:
            if not 0 < self._first <= entry.index <= self._last + 1:
                # Deleted segments leave a gap; `missing` checks that the mark covers it.
                self.entries, self._first = [], entry.index
            while self.entries and self.entries[-1].index >= entry.index:
                self.entries.pop()  # a conflicting entry is replaced (Raft paper, section 5.3)
            self._last = entry.index
            if self._keeps is None or self._keeps(entry):
                self.entries.append(entry)

    def behind_mark(self) -> tuple[Entry, ...]:
        """Return the entries after the mark."""
        return tuple(entry for entry in self.entries if entry.index > self.mark.index)

    def missing(self) -> str:
        """Return a text about missing entries between the mark and the first entry, or ""."""
        if self._first > self.mark.index + 1:
            gap = f"{self.mark.index + 1}..{self._first - 1}"
            return f"entries {gap} are missing after the mark at {self.mark.index}"
        return ""


class SegmentScan(NamedTuple):
    """One segment, read up to its end or to the first invalid frame."""

    name: str
    head: SegmentHead | None
    """None: not written completely, or damaged."""
    head_crc: int
    frames: tuple[tuple[int, Frame], ...]
    """Frames with their offsets, without the seal."""
    end: int
    """Offset after the last valid frame, without the seal."""
    chain: int
    """CRC of the last valid frame, from which the next one continues."""
    sealed: bool
    stray_bytes: int
    """Bytes from `end` to the last byte that is not zero; 0 after a seal."""
    later_at: int | None
    """Offset of a later frame, if one starts after `end`; then the frame at `end` is damaged."""
    bytes_allocated: int
    is_torn: bool = True
    """Whether an interrupted write explains the stray bytes."""

    @property
    def path(self) -> str:
        return f"{WAL_DIR}/{self.name}"

    @property
    def last_index(self) -> Index:
        """The largest index of its entries (0: no entries)."""
        return Index(max((entry.index for _, frame in self.frames for entry in frame.entries), default=0))

    def lost_end(self, note: bytes, store: int) -> str:
        """Return why a log whose newest segment this is has lost its end, or may have; "" if it has not.

        `note` is the content of `END_FILE` in the data directory `store`.
        """
        assert self.head is not None, "only segments with a head are kept"
        segment_number, offset, size_bytes = unpack_end(note[:END_BYTES], store)
        if (self.head.segment_number, self.end) < (segment_number, offset):
            durable = f"{END_FILE} says that it was durable up to offset {offset} of segment {segment_number}"
            return f"{self.path}: offset {self.end}: the log ends here, but {durable}"
        if self.head.segment_number == segment_number and self.bytes_allocated < size_bytes:
            return f"{self.path}: offset {self.bytes_allocated}: the file is cut; it had {size_bytes} bytes"
        return "" if self.is_torn else f"{self.path}: offset {self.end}: the last frame is complete, but damaged"


def scan_segment(name: str, data: bytes, on_progress: ProgressCallback = no_report) -> SegmentScan:
    """Return the content of a segment; `on_progress` is called with every frame.

    Raises:
        Corruption: unknown format; the text begins with the offset.
    """
    found = unpack_head(data)
    if found is None:
        return SegmentScan(name, None, 0, (), 0, 0, False, _stray(data, 0), None, len(data))
    head, head_crc = found
    frames: list[tuple[int, Frame]] = []
    offset, chain, sealed = HEAD_BYTES, head.chain, False
    while (raw := read_frame(data, offset, head_crc)) is not None and raw.chain == chain:
        try:
            frame = unpack_frame(raw.payload)
        except Corruption as error:
            raise Corruption(f"offset {offset}: {error}") from error
        if frame.sealed:
            sealed = True
            break
        frames.append((offset, frame))
        on_progress()
        offset, chain = raw.end, raw.crc
    stray = 0 if sealed else _stray(data, offset)
    later = find_frame(data, offset + 8, head_crc) if stray else None
    torn = is_torn(data, offset, stray, head_crc)
    return SegmentScan(name, head, head_crc, tuple(frames), offset, chain, sealed, stray, later, len(data), torn)


def _stray(data: bytes, offset: int) -> int:
    """Return the number of bytes from `offset` to the last byte that is not zero.

    Compares blocks from the end, which is a hundred times faster than looking at each byte.
    """
    end = len(data)
    while end > offset:
        start = max(end - len(_ZERO_BLOCK), offset)
        block = data[start:end]
        if block != _ZERO_BLOCK[: end - start]:
            return start - offset + len(block.rstrip(b"\0"))
        end = start
    return 0


def salvage(segments: Iterable[bytes]) -> LogPosition:
    """Return the last committed entry that a log shows, however damaged it is.

    A lost frame can have replaced entries, so a commit index counts only in its unbroken chain of frames.
    """
    replays, chain = [Replay()], None
    for raw in (each for data in segments for each in _valid_frames(data)):
        with suppress(Corruption):
            if not (frame := unpack_frame(raw.payload)).sealed:
                replays += [Replay()] * (raw.chain != chain)
                replays[-1].take(frame)
                chain = raw.crc
    committed = [entry.position for each in replays for entry in each.entries if entry.index <= each.hard_state.commit]
    return max([LOG_START, *committed])


def _valid_frames(data: bytes) -> Iterator[RawFrame]:
    for head_crc in head_crcs(data):
        start = HEAD_BYTES
        while (offset := find_frame(data, start, head_crc)) is not None:
            raw = read_frame(data, offset, head_crc)
            start = offset + 8 if raw is None else raw.end
            if raw is not None:
                yield raw


class LogReader:
    """Reads the segments of a log, oldest first, and collects its state and problems."""

    def __init__(self, on_progress: ProgressCallback = no_report, keeps: Callable[[Entry], bool] | None = None) -> None:
        self._on_progress = on_progress
        self.replay = Replay(keeps)
        self.segments: list[SegmentScan] = []
        self.last_indexes: list[Index] = []
        """For each segment the largest index of its valid entries."""
        self.unfinished = ""
        """Name of a newest segment whose creation was not completed."""
        self.problems: list[str] = []

    def take(self, name: str, data: bytes, *, last: bool) -> SegmentScan | None:
        """Read the next segment; `last` marks the newest. Adds damage to `problems`."""
        segment_number = segment_number_of(name)
        if segment_number is None:
            self._report_problem(name, "not the name of a log segment")
            return None
        try:
            scan = scan_segment(name, data, self._on_progress)
        except Corruption as error:
            self._report_problem(name, str(error))
            return None
        before = self.segments[-1] if self.segments else None
        if scan.head is None or not scan.frames:
            if last and before is not None and not before.sealed and self._follows(before, segment_number):
                self.unfinished = name
            else:
                self._report_problem(name, f"offset {scan.end}: the segment's head is damaged")
            return scan
        self._check_continuity(scan, scan.head, segment_number, before)
        self._add(scan)
        if scan.later_at is not None:
            where = f"offset {scan.end}: the frame here is damaged; a valid frame follows at offset {scan.later_at}"
            self._report_problem(name, where)
        return scan

    def finish(self) -> None:
        """Check the log as a whole, after all segments."""
        if not self.segments:
            return
        newest, oldest, mark = self.segments[-1], self.segments[0], self.replay.mark
        if newest.sealed and newest.head is not None:
            following = segment_name(newest.head.segment_number + 1, self.replay.last_index + 1)
            self.problems.append(f"{WAL_DIR}: segment {following} is missing after {newest.path}")
        before = oldest.head.last_index if oldest.head is not None and not self.replay.restarted else 0
        if before > mark.index:
            gap = f"entries {mark.index + 1}..{before} are missing after the mark at {mark.index}"
            self.problems.append(f"{WAL_DIR}: {gap}: the segments before {oldest.name} are missing")
        missing = self.replay.missing()
        if missing and not self.problems:
            self.problems.append(f"{WAL_DIR}: {missing}")

    def _report_problem(self, name: str, text: str) -> None:
        self.problems.append(f"{WAL_DIR}/{name}: {text}")

    def _follows(self, before: SegmentScan, segment_number: int) -> bool:
        return before.head is not None and before.head.segment_number + 1 == segment_number

    def _check_continuity(
        self, scan: SegmentScan, head: SegmentHead, segment_number: int, before: SegmentScan | None
    ) -> None:
        """Add a problem unless the segment continues the previous one."""
        if head.segment_number != segment_number:
            self._report_problem(
                scan.name, f"offset 0: the head says it is segment {head.segment_number}: a file was renamed"
            )
        elif before is not None and not self._follows(before, segment_number):
            assert before.head is not None, "only segments with a head are kept"
            missing = segment_name(before.head.segment_number + 1, self.replay.last_index + 1)
            remedy = "if the files before it are left from an older copy of this directory, move them away"
            self.problems.append(f"{WAL_DIR}: segment {missing} is missing before {scan.path}; {remedy}")
        elif before is not None and head.chain != before.chain:
            # The bytes after the last valid frame were more than an unfinished seal.
            if before.stray_bytes:
                self._report_problem(before.name, f"offset {before.end}: the frame here is damaged; segments follow")
            else:
                self._report_problem(scan.name, "offset 0: does not continue the segment before it")

    def _add(self, scan: SegmentScan) -> None:
        self.segments.append(scan._replace(frames=scan.frames[-1:]))
        last_index = Index(0)
        for _, frame in scan.frames:
            self.replay.take(frame)
            if frame.restart:
                last_index = Index(0)
                self.last_indexes = [Index(0)] * len(self.last_indexes)
            for entry in frame.entries:
                last_index = max(last_index, entry.index)
        self.last_indexes.append(last_index)
