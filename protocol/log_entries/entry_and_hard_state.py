"""The parts of the replicated log: entries with their kinds and positions, the hard state, and the mark of a cut."""

from enum import IntEnum
from typing import Final, NamedTuple

from protocol.named_tuples import validated_by_position
from protocol.types import Index, MemberId, Term


@validated_by_position
class LogPosition(NamedTuple):
    """A position in the log. Positions compare as in the Raft paper (section 5.4.1): term first, then index."""

    term: Term
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used


LOG_START: Final = LogPosition(Term(0), Index(0))
"""The position before the first entry."""


class EntryKind(IntEnum):
    """What an entry's data is. An unknown kind halts the node, because members that skip it would differ from the
    others.
    """

    NOOP = 0
    COMMANDS = 1
    CONFIGURATION = 2
    LEASE_UPKEEP = 3
    """Expired leases and remaining times, written by the leader: `protocol.log_entries.lease_upkeep`."""


_KIND_NAMES: Final[dict[int, str]] = {kind.value: kind.name.lower() for kind in EntryKind}


def entry_kind_name(kind: int) -> str:
    """Return the name of an entry's kind for people."""
    return _KIND_NAMES.get(kind, f"kind {kind}")


@validated_by_position
class Entry(NamedTuple):
    """One entry of the replicated log."""

    term: Term
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used
    kind: int
    data: bytes

    @property
    def position(self) -> LogPosition:
        """Term and index of the entry."""
        return LogPosition(self.term, self.index)


@validated_by_position
class HardState(NamedTuple):
    """What a member must have on disk before it replies (Raft thesis, section 3.8)."""

    term: Term
    voted_for: MemberId
    commit: Index


@validated_by_position
class LogMark(NamedTuple):
    """The last entry that was cut from the log, and the configuration at that entry.

    Only `raft/` decodes `configuration`. `stage` names the staged snapshot that is about to be installed; it is empty
    for an ordinary cut.
    """

    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: Term
    configuration: bytes
    stage: str
