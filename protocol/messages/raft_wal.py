"""Messages between raft and wal: log entries to persist, and the messages to peers that wait for them."""

from typing import NamedTuple

from protocol.entries import Entry, HardState, LogMark, LogPosition, validated_by_position
from protocol.message import LocalMessage
from protocol.timeline import TimelineId
from protocol.types import Index, MemberId


@validated_by_position
class PeerOutbound(NamedTuple):
    """An encoded peer message that must not be sent before the write with it is synced."""

    to: MemberId
    bulk: bool
    body: bytes


class PersistEntries(LocalMessage):
    """Write and sync; then send `outbound` and answer `EntriesPersisted(ticket, last)`.

    The log is first truncated at the index of the first entry (a follower's conflict).
    `last` is the last position of the log after this write. Tickets grow by one per message.
    `outbound` is sent immediately after the sync. The answer can wait up to `answer_within_ms`, so that several writes
    share one.
    """

    ticket: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]
    last: LogPosition
    outbound: tuple[PeerOutbound, ...]
    answer_within_ms: int = 0


class PeersChanged(LocalMessage):
    """Members or peer URLs have changed: `peers` has the URL to connect to for each member that has one."""

    peers: tuple[tuple[MemberId, tuple[str, ...]], ...]


class TimelineChanged(LocalMessage):
    """The timeline for the packets that the WAL actor sends from now on."""

    timeline: TimelineId


class EntriesPersisted(LocalMessage):
    """Everything up to `ticket` is on disk; the log ended at `last` after that write.

    It has both, because an index can be rewritten before its first write is finished.
    """

    ticket: int
    last: LogPosition


class CutLog(LocalMessage):
    """Make `mark` durable, then delete the log files before it.

    With `mark.stage` set, the log restarts empty after the mark, because a snapshot is about to be installed.
    """

    ticket: int
    mark: LogMark


class LogCut(LocalMessage):
    """The mark of `ticket` is durable, and the log files before it are being deleted."""

    ticket: int


class LogDamaged(LocalMessage):
    """The next start would refuse the log on disk, unless it is cut up to `until` before."""

    until: Index


class RecoverLog(LocalMessage):
    """Raft requests the next part of the log: at its start, and after each `LogRecovered` that is not `final`."""


class LogRecovered(LocalMessage):
    """The next part of the log on disk: entries in order, at most 4 MiB unless one entry is larger."""

    mark: LogMark
    hard_state: HardState
    entries: tuple[Entry, ...]
    final: bool


class ReadBacklog(LocalMessage):
    """Read committed entries that follow `after`, at most up to `last`; `reader` is a follower, or this member."""

    reader: MemberId
    after: Index
    last: Index


class BacklogRead(LocalMessage):
    """At least one entry that follows `after`, or the `failure` of the read."""

    reader: MemberId
    after: Index
    entries: tuple[Entry, ...] = ()
    failure: str = ""


class MeasureLog(LocalMessage):
    """Answer with `LogMeasured`; `copy_bytes` is the size of a snapshot that is being received."""

    copy_bytes: int


class LogMeasured(LocalMessage):
    """The size of the log, and by how much it can grow, beside that snapshot, before the alarm NOSPACE is due."""

    size_bytes: int
    spare_bytes: int


class PeerReached(LocalMessage):
    """Raft received a message from this member, so the wal reconnects to it without further delay."""

    member: MemberId
