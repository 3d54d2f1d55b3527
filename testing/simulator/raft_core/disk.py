"""The simulated disk of a member that has only a raft core."""

from typing import Final

from protocol.entries import Entry, HardState, LogMark, LogPosition
from protocol.types import NO_MEMBER, Index, Term
from raft.pending_writes import PersistBatch

NO_MARK: Final = LogMark(Index(0), Term(0), b"", "")
NO_HARD_STATE: Final = HardState(Term(0), NO_MEMBER, Index(0))


class DiskImage:
    """The contents of a member's log directory after a power cut."""

    def __init__(self) -> None:
        self.mark = NO_MARK
        self.hard_state = NO_HARD_STATE
        self.entries: list[Entry] = []

    def write(self, item: PersistBatch | LogMark) -> None:
        if isinstance(item, LogMark):
            keep = [] if item.stage else [entry for entry in self.entries if entry.index > item.index]
            self.mark, self.entries = item, keep
            return
        if item.hard_state is not None:
            self.hard_state = item.hard_state
        if item.entries:
            first = item.entries[0].index
            self.entries = [entry for entry in self.entries if entry.index < first] + list(item.entries)

    def holds(self, position: LogPosition) -> bool:
        """Return whether the entry at `position` is on disk, or below the mark."""
        if position.index <= self.mark.index:
            return True
        offset = position.index - self.mark.index - 1
        return offset < len(self.entries) and self.entries[offset].term == position.term
