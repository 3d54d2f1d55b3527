"""The configurations in the log: in force when appended, rolled back when truncated (thesis, section 4.1).

Invariant: `entries` has the configuration at the mark and one for each later configuration entry.
"""

from collections.abc import Sequence

from protocol.log_entries.entry_and_hard_state import Entry, EntryKind, LogMark
from protocol.types import Index
from raft.membership.configuration import Configuration


class LoggedConfigurations:
    """Configurations with the index at which each came into force, oldest first."""

    def __init__(self, founding: Configuration, mark: LogMark, entries: Sequence[Entry]) -> None:
        """Read the configurations from the mark and the recovered entries."""
        base = Configuration.decode(mark.configuration) if mark.configuration else founding
        self.entries: list[tuple[Index, Configuration]] = [(mark.index, base)]
        self.appended(entries)

    def appended(self, entries: Sequence[Entry]) -> None:
        """Adopt the configurations in `entries`: they are in force before they are committed."""
        for entry in entries:
            if entry.kind == EntryKind.CONFIGURATION:
                self.entries.append((entry.index, Configuration.decode(entry.data)))

    def truncated(self, first_dropped: Index) -> None:
        """Roll back configurations whose entries are removed."""
        while self.entries[-1][0] >= first_dropped:
            self.entries.pop()
        assert self.entries, "the configuration at the mark stays"

    def at(self, index: Index) -> Configuration:
        """Return the configuration in force at `index`, which must not be before the mark."""
        for at, configuration in reversed(self.entries):
            if at <= index:
                return configuration
        raise AssertionError(f"the configuration at {index} was cut with the log")

    def cut(self, index: Index) -> None:
        """Drop configurations that are not needed after a cut at `index`."""
        base = self.at(index)
        self.entries = [(index, base), *[(at, later) for at, later in self.entries if at > index]]

    def restarted(self, index: Index, configuration: Configuration) -> None:
        """Keep only the configuration of a snapshot that ends at `index`."""
        self.entries = [(index, configuration)]
