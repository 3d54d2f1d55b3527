"""Reads the write-ahead log of etcd 3.4 to 3.7 (`member/wal/*.wal`).

A file is a sequence of frames: the length (8 bytes, little endian; the highest byte has the number of padding bytes), a
`WalRecord`, and the padding. Zeros follow the last frame. Each record has the CRC-32C of the data of all records
before it, so a missing record is noticed. The first record of a file repeats the last checksum of the file before it.
Invariant: this reader accepts what etcd accepts. Only the last file can end in a partly written record, which etcd
removes: a part of such a record, up to a sector boundary, is zero.
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple

import google_crc32c
from google.protobuf.message import DecodeError

from protocol.entries import LOG_START, LogPosition
from protocol.errors import Corruption
from protocol.protobuf.etcd_log_pb2 import LogEntry, LogState, SnapshotPosition, WalMetadata, WalRecord
from protocol.types import ClusterId, Index, MemberId, Term

SECTOR_BYTES: Final = 512

_LENGTH: Final = Struct("<Q")
_SIZE_MASK: Final = (1 << 56) - 1
_METADATA, _ENTRY, _STATE, _CRC, _SNAPSHOT = range(1, 6)
"""The types of records."""


class LogFile(NamedTuple):
    """One file of the log."""

    name: str
    data: memoryview


class _Place(NamedTuple):
    """Where the log has an entry."""

    term: int
    file: int
    start: int
    end: int


class EtcdLog:
    """The log of one etcd member. Entries that a later leader replaced are not in it."""

    def __init__(self, files: Sequence[LogFile]) -> None:
        """Read all files, which are in the order of their names.

        Raises:
            Corruption: etcd could not read the log either.
        """
        self._files = files
        self.cluster = ClusterId(0)
        self.member = MemberId(0)
        self.state = LogState()
        """Term, vote and commit index that were written last."""
        self.snapshots: set[LogPosition] = set()
        """The positions of the `.snap` files that are complete."""
        self.first = 1
        """Index of the first entry."""
        self.end = 0
        """Offset in the last file at which etcd continues to write."""
        self._before = LOG_START
        """The position before the first entry."""
        self._places: list[_Place] = []
        self._crc = 0
        for number in range(len(files)):
            self._read(number)
        if not self.member:
            raise Corruption("the log of etcd has no metadata")

    @property
    def last(self) -> LogPosition:
        """The position of the last entry, or of the snapshot before the log."""
        if not self._places:
            return self._before
        return LogPosition(Term(self._places[-1].term), Index(self.first + len(self._places) - 1))

    def term_at(self, index: int) -> Term:
        """Return the term of an entry, or that of the snapshot before the log."""
        at = index - self.first
        return Term(self._places[at].term) if 0 <= at < len(self._places) else self._before.term

    def entries(self, after: int) -> Iterator[LogEntry]:
        """Yield the entries with an index above `after`.

        Raises:
            Corruption: the log does not have all of them.
        """
        if after + 1 < self.first:
            raise Corruption(f"the log of etcd begins at entry {self.first}, and entry {after + 1} is needed")
        for place in self._places[after + 1 - self.first :]:
            record = bytes(self._files[place.file].data[place.start : place.end])
            yield LogEntry.FromString(WalRecord.FromString(record).data)

    def _read(self, number: int) -> None:
        name, data = self._files[number]
        is_last = number + 1 == len(self._files)
        at = 0
        while at + _LENGTH.size <= len(data):
            (frame,) = _LENGTH.unpack_from(data, at)
            if not frame:
                break
            start = at + _LENGTH.size
            end = start + (frame & _SIZE_MASK)
            padded_end = end + (frame >> 56 & 7 if frame >> 63 else 0)
            problem = "is longer than the file" if padded_end > len(data) else self._add(data, number, start, end)
            if problem:
                if is_last and (padded_end > len(data) or _is_partly_written(data, start, padded_end)):
                    break
                raise Corruption(f"{name}: the record at offset {at} {problem}")
            at = padded_end
        self.end = at

    def _add(self, data: memoryview, file: int, start: int, end: int) -> str:
        """Add a record; return what is wrong with it, or an empty string."""
        try:
            record = WalRecord.FromString(bytes(data[start:end]))
            if record.type == _CRC:
                if self._crc and self._crc != record.crc:
                    return "does not follow the file before it"
                self._crc = record.crc
                return ""
            crc = google_crc32c.extend(self._crc, record.data)
            if crc != record.crc:
                return "has a wrong checksum"
            self._crc = crc
            if record.type == _ENTRY:
                entry = LogEntry.FromString(record.data)
                return self._add_entry(entry.index, _Place(entry.term, file, start, end))
            if record.type == _STATE:
                self.state = LogState.FromString(record.data)
            elif record.type == _METADATA:
                metadata = WalMetadata.FromString(record.data)
                self.member, self.cluster = MemberId(metadata.member), ClusterId(metadata.cluster)
            elif record.type == _SNAPSHOT:
                self._add_snapshot(SnapshotPosition.FromString(record.data))
            else:
                return f"has the unknown type {record.type}"
        except DecodeError:
            return "cannot be decoded"
        return ""

    def _add_entry(self, index: int, place: _Place) -> str:
        places = self._places
        if not places or index < self.first:
            places.clear()
            self.first = index
        kept = index - self.first
        if kept > len(places):
            return f"is entry {index}, and entry {self.first + len(places)} is missing"
        del places[kept:]
        places.append(place)
        return ""

    def _add_snapshot(self, snapshot: SnapshotPosition) -> None:
        position = LogPosition(Term(snapshot.term), Index(snapshot.index))
        self.snapshots.add(position)
        if position.index > self.last.index:
            # The leader sent this snapshot, because this member lacked entries. They remain missing.
            self._places.clear()
            self._before, self.first = position, position.index + 1


def _is_partly_written(data: memoryview, start: int, end: int) -> bool:
    """Return whether a sector of a record has only zeros, because it was not written before a crash."""
    while start < end:
        sector_end = min(end, start - start % SECTOR_BYTES + SECTOR_BYTES)
        if not any(data[start:sector_end]):
            return True
        start = sector_end
    return False
