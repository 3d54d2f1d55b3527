"""Counts the writes of clients in a part of the log, a slice at a time."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from protocol.commands import CommandKind, decode_kinds_and_bodies
from protocol.entries import Entry, EntryKind, LogPosition, decode_upkeep, time_of
from protocol.errors import Corruption
from protocol.types import Index
from raft.log import Log

SLICE_ENTRIES: Final = 2000
SLICE_BYTES: Final = 1 << 20


class WriteCount:
    """The commands of clients after one index. It includes refused ones, and those that are not committed yet."""

    def __init__(self, after: Index) -> None:
        self.after = after
        self.count = 0
        self.last_unix_ms = 0
        """The time of the last one."""
        self.is_exact = False
        """False: there can be more, in entries that were cut or are not counted yet."""
        self.cut = 0
        """The entries that were cut before they could be counted."""
        self._end: LogPosition | None = None

    @property
    def may_have_some(self) -> bool:
        return self.count > 0 or not self.is_exact

    def advance(self, log: Log) -> None:
        """Count the next slice."""
        if self._end is not None and self._end.index >= log.mark.index and not log.holds(self._end):
            self.count, self.cut, self._end = 0, 0, None  # a leader has replaced entries
        counted = self.after if self._end is None else self._end.index
        if counted < log.mark.index:
            counted, self.cut = log.mark.index, self.cut + log.mark.index - counted
            self._end = log.mark
        entries = log.slice(Index(counted + 1), SLICE_ENTRIES, SLICE_BYTES) if counted < log.last.index else ()
        for entry in entries:
            self._end, counted = entry.position, entry.index
            if writes := _writes_in(entry):
                self.count += writes
                self.last_unix_ms = time_of(entry) or self.last_unix_ms
        self.is_exact = counted >= log.last.index and not self.cut
        if not self.is_exact:
            self.last_unix_ms = log.unix_ms


def open_revisions(log: Log, commit: Index) -> int:
    """Return the most revisions that the entries after `commit` can make: one for each command and expiry."""
    entries = log.between(Index(commit + 1), log.last.index) if commit < log.last.index else ()
    return sum(len(_kinds_in(entry)) + _expiries_in(entry) for entry in entries)


def _writes_in(entry: Entry) -> int:
    kinds = _kinds_in(entry)
    return len(kinds) - kinds.count(int(CommandKind.AS_NODE))


def _kinds_in(entry: Entry) -> Sequence[object]:
    """Raft takes an entry unread, and no store applies one that is undecodable. So that has none."""
    with suppress(Corruption):
        return decode_kinds_and_bodies(entry.data)[1][::2] if entry.kind == EntryKind.COMMANDS else ()
    return ()


def _expiries_in(entry: Entry) -> int:
    with suppress(Corruption):
        return len(decode_upkeep(entry.data).expired) if entry.kind == EntryKind.LEASE_UPKEEP else 0
    return 0
