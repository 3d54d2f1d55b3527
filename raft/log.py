"""The log as raft has it in memory: the entries after `mark`, and the terms of those that are only on the disk.

Invariants: the entries are contiguous after `mark.index`; terms never decrease; those up to the mark are committed;
`start.index <= mark.index <= durable <= last.index`.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from protocol.checksum import CHECKSUM_BYTES
from protocol.entries import LOG_START, Entry, LogPosition, check_checksums, time_of
from protocol.errors import InvariantViolation
from protocol.types import Index, Term


def _index_of(position: LogPosition) -> Index:
    return position.index


def _term_of(entry: Entry) -> Term:
    return entry.term


class Log:
    """Contiguous entries after a mark; `durable` is the last index that is on this node's disk."""

    def __init__(self, mark: LogPosition = LOG_START, entries: Sequence[Entry] = ()) -> None:
        self.start = mark
        """The mark of the log on disk. The entries from there up to `mark` are *spilled*: only the WAL has them."""
        self._term_ends: list[LogPosition] = []
        """The last spilled entry of each term."""
        self.mark = mark
        self.last = mark
        """The position of the last entry, durable or not."""
        self._entries: list[Entry] = []
        self._ends: list[int] = []
        """Running total of data bytes at the end of each entry; the size of a range is a difference."""
        self._begin = 0
        self.unix_ms = 0
        """No entry up to the last one has a later time. The owner adds what it knows of those before the mark."""
        self.durable = mark.index
        self.append(entries)
        self.durable = self.last.index

    @property
    def first_index(self) -> Index:
        return Index(self.mark.index + 1)

    @property
    def bytes_in_memory(self) -> int:
        return self._ends[-1] - self._begin if self._ends else 0

    def bytes_between(self, after: Index, last: Index) -> int:
        """Return the data bytes of the entries `after < index <= last` that are in memory; `last` must exist."""
        return self._end(last) - self._end(after) if last > after else 0

    def _end(self, index: Index) -> int:
        offset = index - self.mark.index
        return self._ends[offset - 1] if offset > 0 else self._begin

    def term_at(self, index: Index) -> Term | None:
        """Return the term at `index`; None if the log does not contain it."""
        offset = index - self.mark.index
        if offset == 0:
            return self.mark.term
        if offset > 0:
            return self._entries[offset - 1].term if offset <= len(self._entries) else None
        if index <= self.start.index:
            return self.start.term if index == self.start.index else None
        return self._term_ends[bisect_left(self._term_ends, index, key=_index_of)].term

    def position_at(self, index: Index) -> LogPosition:
        term = self.term_at(index)
        assert term is not None, f"the log holds {self.start.index}..{self.last.index}, not {index}"
        return LogPosition(term, index)

    def time_at(self, index: Index) -> int:
        """Return the time of the last entry up to `index` that has one; 0 if the log has none."""
        for at in range(min(index, self.last.index) - self.first_index, -1, -1):
            if unix_ms := time_of(self._entries[at]):
                return unix_ms
        return 0

    def holds(self, position: LogPosition) -> bool:
        """Whether the log has an entry, or its mark, at `position`."""
        return self.term_at(position.index) == position.term

    def checksum_at(self, position: LogPosition) -> bytes:
        """Return the last bytes of the entry at `position`, where its author's checksum is; none if it lacks that."""
        offset = position.index - self.mark.index
        return self._entries[offset - 1].data[-CHECKSUM_BYTES:] if offset > 0 and self.holds(position) else b""

    def slice(self, first: Index, entries_max: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries from `first` on within both limits, but at least one if there is one.

        Raises:
            InvariantViolation: one has changed in memory. The next start reads it from the disk.
        """
        assert first > self.mark.index, f"entry {first} was cut at {self.mark.index}"
        start = first - self.mark.index - 1
        count = 1
        if start != len(self._entries) - 1:
            begin = self._ends[start - 1] if start else self._begin
            fitting = bisect_right(self._ends, begin + bytes_max, start) - start
            count = min(max(fitting, 1), entries_max)
        entries = tuple(self._entries[start : start + count])
        check_checksums(entries, InvariantViolation)
        return entries

    def between(self, first: Index, last: Index) -> tuple[Entry, ...]:
        """Return the entries `first..last`, both included."""
        assert first >= self.first_index, f"entry {first} was cut at {self.mark.index}"
        return tuple(self._entries[first - self.first_index : last - self.mark.index])

    def append(self, entries: Sequence[Entry]) -> None:
        term, index = self.last
        end = self._ends[-1] if self._ends else self._begin
        for entry in entries:
            assert entry.index == index + 1, f"entry {entry.index} does not follow {index}"
            assert entry.term >= term, f"the term decreases from {term} to {entry.term}"
            term, index = entry.term, entry.index
            end += len(entry.data)
            self._entries.append(entry)
            self._ends.append(end)
        self.last = LogPosition(term, index)
        for entry in reversed(entries):
            unix_ms = time_of(entry)
            if unix_ms is not None:
                self.unix_ms = unix_ms
                break

    def note_time(self, unix_ms: int) -> None:
        self.unix_ms = max(self.unix_ms, unix_ms)

    def truncate(self, first_dropped: Index) -> None:
        """Remove `first_dropped` and all later entries."""
        assert first_dropped > self.mark.index, "entries up to the mark are committed"
        keep = first_dropped - self.first_index
        del self._entries[keep:]
        del self._ends[keep:]
        self.last = self._entries[-1].position if self._entries else self.mark
        self.durable = min(self.durable, self.last.index)

    def persisted(self, last: LogPosition) -> bool:
        """Note that the disk has the log up to `last`; return whether `durable` advanced.

        The term is compared because an index can be rewritten while its first write is in flight. Then the disk
        confirms another entry than the one in memory.
        """
        if last.index <= self.durable or not self.holds(last):
            return False
        self.durable = last.index
        return True

    def spill(self, index: Index) -> None:
        """Drop the committed entries up to `index` from the memory, except for their terms."""
        assert index <= self.durable, "only durable entries can be cut"
        dropped = index - self.mark.index
        if dropped <= 0:
            return
        if self._term_ends and self._term_ends[-1].term == self._entries[0].term:
            self._term_ends.pop()
        end = 0
        while end < dropped:
            end = bisect_right(self._entries, self._entries[end].term, end, dropped, key=_term_of)
            self._term_ends.append(self._entries[end - 1].position)
        self.mark, self._begin = self._term_ends[-1], self._ends[dropped - 1]
        del self._entries[:dropped]
        del self._ends[:dropped]

    def cut(self, mark: LogPosition) -> None:
        """Drop the entries up to and including `mark`, spilled or not."""
        assert self.holds(mark), "the mark is in the log"
        self.spill(mark.index)
        self.start = mark
        del self._term_ends[: bisect_right(self._term_ends, mark.index, key=_index_of)]

    def restart(self, mark: LogPosition) -> None:
        """Replace the log by a snapshot that ends at `mark`."""
        assert mark.index > self.mark.index, "a snapshot only moves a log forward"
        self.start = self.mark = self.last = mark
        self._term_ends.clear()
        self._entries.clear()
        self._ends.clear()
        self._begin = 0
        self.durable = mark.index

    def kept_within(self, last: Index, entries_max: int, bytes_max: int) -> Index:
        """Return the lowest index after which the entries up to `last` are within both limits."""
        end = self._end(last)
        count = bisect_right(self._ends, end - bytes_max - 1) + 1 if end - self._begin > bytes_max else 0
        return Index(max(self.mark.index + count, last - entries_max, self.mark.index))

    def find_conflict_by_term(self, position: LogPosition) -> LogPosition:
        """Return the last position up to `position.index` whose term is not above `position.term`.

        Two logs cannot match after it, so the leader skips the entries in between (thesis, section 3.5).
        """
        offset = min(position.index, self.last.index) - self.mark.index
        while offset > 0:
            entry = self._entries[offset - 1]
            if entry.term <= position.term:
                return entry.position
            offset -= 1
        ends = self._term_ends[: bisect_right(self._term_ends, position.term, key=lambda end: end.term)]
        if not ends or position.index <= self.start.index:
            return self.start
        return self.position_at(min(position.index, ends[-1].index))

    def check(self) -> None:
        assert self.mark == (self._term_ends or [self.start])[-1], "every spilled entry has a term"
        assert self.mark.index <= self.durable, f"durable {self.durable} is below the mark {self.mark.index}"
        assert self.durable <= self.last.index, f"durable {self.durable} exceeds the last index {self.last.index}"
        assert self.last.index == self.mark.index + len(self._entries), "`last` is the last entry"
        assert len(self._ends) == len(self._entries), "every entry has a size"
        expected = self._entries[-1].position if self._entries else self.mark
        assert self.last == expected, f"last {self.last}, but the entries end at {expected}"
