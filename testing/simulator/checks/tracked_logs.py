"""The contents of each node's log, in memory and on disk, derived from the local messages.

Invariant: an image follows all writes in the order in which the WAL actor gets them.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from protocol.entries import Entry, HardState
from protocol.messages.raft_wal import CutLog, LogRecovered, PersistEntries
from protocol.types import NO_MEMBER

NO_HARD_STATE: Final = HardState(0, NO_MEMBER, 0)  # type: ignore[arg-type]


@dataclass
class LogImage:
    """The contents of one log: the terms by index above `base`, and the hard state."""

    base: int = 0
    last: int = 0
    terms: dict[int, int] = field(default_factory=dict)
    hard_state: HardState = NO_HARD_STATE

    def persist(self, message: PersistEntries) -> None:
        """Apply a write: its entries replace all entries from the first one's index on."""
        if message.hard_state is not None:
            self.hard_state = message.hard_state
        for entry in message.entries:
            if entry.index <= self.last:
                for index in range(entry.index, self.last + 1):
                    self.terms.pop(index, None)
            self.terms[entry.index] = entry.term
            self.last = entry.index

    def restart(self, index: int) -> None:
        """Start the log anew after a snapshot at `index`."""
        self.base = self.last = index
        self.terms.clear()

    def follow(self, message: PersistEntries | CutLog) -> None:
        """Apply a message to the WAL actor."""
        if isinstance(message, PersistEntries):
            self.persist(message)
        elif message.mark.stage:
            self.restart(message.mark.index)
        else:
            self.base = max(self.base, message.mark.index)

    def holds(self, index: int, term: int) -> bool:
        """Return whether the entry is in the log, or was cut off at its beginning."""
        return index <= self.base or self.terms.get(index) == term

    def copy(self) -> LogImage:
        return LogImage(self.base, self.last, dict(self.terms), self.hard_state)


@dataclass
class NodeLogs:
    """One node's log: as raft has it in memory, and as it is durable on disk."""

    memory: LogImage = field(default_factory=LogImage)
    durable: LogImage = field(default_factory=LogImage)
    pending: list[PersistEntries | CutLog] = field(default_factory=list)
    """Messages to the WAL actor that it has not confirmed: after a crash any prefix of them may be on disk."""

    def handed(self, message: PersistEntries) -> None:
        """Handle a write that was sent to the WAL actor."""
        self.memory.persist(message)
        self.pending.append(message)

    def cut(self, message: CutLog) -> None:
        """Handle a log cut, or a restart of the log after a snapshot."""
        if message.mark.stage:
            self.memory.restart(message.mark.index)
        self.pending.append(message)

    def persisted(self, ticket: int, kind: type[PersistEntries | CutLog] = PersistEntries) -> None:
        """Handle the confirmation of all messages up to `ticket`. Writes and cuts have separate tickets."""
        done = 0
        for position, message in enumerate(self.pending, 1):
            if isinstance(message, kind) and message.ticket <= ticket:
                done = position
        for message in self.pending[:done]:
            self.durable.follow(message)
        del self.pending[:done]

    def possible(self) -> Iterator[LogImage]:
        """Return the logs that a recovery may find: the durable one with any number of pending messages applied."""
        candidate = self.durable
        yield candidate
        for message in self.pending:
            candidate = candidate.copy()
            candidate.follow(message)
            yield candidate

    def recovered(self, found: LogImage) -> None:
        """Set both images to the recovered log."""
        self.durable, self.memory, self.pending = found, found.copy(), []


def image_of(message: LogRecovered, entries: list[Entry]) -> LogImage:
    """Return the image of a recovered log. `message` is the last part, `entries` are those of all parts."""
    found = LogImage(message.mark.index, message.mark.index, {}, message.hard_state)
    for entry in entries:
        found.terms[entry.index] = entry.term
        found.last = max(found.last, entry.index)
    return found


def same(found: LogImage, expected: LogImage) -> bool:
    """Return whether a recovered log is the expected one, except for entries that an unfinished cut has removed."""
    if found.hard_state != expected.hard_state or found.last != max(expected.last, found.base):
        return False
    if found.base != expected.base:
        return False
    return all(expected.terms.get(index, term) == term for index, term in found.terms.items()) and all(
        index in found.terms for index in expected.terms if index > found.base
    )
