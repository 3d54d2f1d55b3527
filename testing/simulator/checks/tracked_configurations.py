"""The configurations in each node's log, and the committed ones, derived from the local messages.

Invariant: the configurations follow all writes in the order in which the WAL actor gets them.
"""

from dataclasses import dataclass

from protocol.entries import Entry, EntryKind, LogMark
from protocol.errors import Corruption
from protocol.messages.raft_wal import CutLog, LogRecovered, PersistEntries
from protocol.types import MemberId
from raft.configuration import Configuration
from testing.simulator.checks.checked_process import CheckedProcess
from testing.simulator.runs.failures import SimulationFailed


@dataclass(frozen=True, slots=True)
class PlacedConfiguration:
    """A configuration and the position of its entry. Index 0: the node's initial configuration."""

    index: int
    term: int
    configuration: Configuration


class Configurations:
    """The configurations of every log, and the committed ones."""

    def __init__(self, members: dict[str, MemberId], founding: Configuration) -> None:
        """Start with the initial members. `members` maps node names to members."""
        self.committed = [PlacedConfiguration(0, 0, founding)]
        self.names = {member: name for name, member in members.items()}
        """Member to node name."""
        self._first: dict[str, PlacedConfiguration] = dict.fromkeys(members, PlacedConfiguration(0, 0, founding))
        self._logs: dict[str, list[PlacedConfiguration]] = {name: [first] for name, first in self._first.items()}
        self._recovering: dict[str, list[PlacedConfiguration]] = {}

    def join(self, name: str, member: MemberId, initial: Configuration) -> None:
        """Add a machine that has joined, with its initial configuration."""
        self.names[member] = name
        self._first[name] = PlacedConfiguration(0, 0, initial)
        self._logs[name] = [self._first[name]]

    def restart(self, name: str) -> None:
        """Reset a node that starts with an empty disk under its old member id."""
        self._logs[name] = [self._first[name]]

    def of(self, name: str) -> list[PlacedConfiguration]:
        """Return the configurations in a node's log. The first may be that of the log's mark."""
        return self._logs[name]

    def latest(self, name: str) -> Configuration:
        """Return the configuration in force at a node: the last one in its log."""
        return self._logs[name][-1].configuration

    def before(self, name: str, index: int) -> PlacedConfiguration:
        """Return the configuration in force at a node before the entry at `index`."""
        placed = self._logs[name]
        return next((each for each in reversed(placed) if each.index < index), placed[0])

    # --- changes of the logs -----------------------------------------------------------------------

    def on_group(self, name: str) -> None:
        """Handle the start of a node's actors: an unfinished recovery is void."""
        self._recovering.pop(name, None)

    def after_write(self, process: CheckedProcess, message: PersistEntries) -> None:
        """Handle entries that were sent to the WAL actor."""
        entries = message.entries
        if not entries:
            return
        placed = self._logs[process.node.name]
        while placed[-1].index >= entries[0].index:
            placed.pop()
        placed += _placed(entries)

    def on_cut(self, process: CheckedProcess, message: CutLog) -> None:
        """Handle a log cut, or a restart of the log after a snapshot."""
        if message.mark.stage:
            name = process.node.name
            self._logs[name] = [self._of_mark(name, message.mark)]

    def on_recovered(self, process: CheckedProcess, message: LogRecovered) -> None:
        """Handle a part of a log that was recovered."""
        name = process.node.name
        found = self._recovering.setdefault(name, [])
        found += _placed(message.entries)
        if message.final:
            self._logs[name] = [self._of_mark(name, message.mark), *self._recovering.pop(name)]

    def _of_mark(self, name: str, mark: LogMark) -> PlacedConfiguration:
        if not mark.configuration:
            return self._first[name]
        return PlacedConfiguration(mark.index, mark.term, Configuration.decode(mark.configuration))

    # --- committed configurations ------------------------------------------------------------------

    def commit(self, entry: Entry) -> None:
        """Handle an entry that is applied for the first time."""
        if entry.kind == EntryKind.CONFIGURATION:
            self.committed += _placed((entry,))


def _placed(entries: tuple[Entry, ...]) -> list[PlacedConfiguration]:
    return [
        PlacedConfiguration(entry.index, entry.term, _decoded(entry))
        for entry in entries
        if entry.kind == EntryKind.CONFIGURATION
    ]


def _decoded(entry: Entry) -> Configuration:
    try:
        return Configuration.decode(entry.data)
    except Corruption as error:
        raise SimulationFailed("persisted is recovered", f"entry {entry.index}/{entry.term}: {error}") from error
