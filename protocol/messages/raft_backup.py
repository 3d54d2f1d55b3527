"""Messages of the backup actor. It has a link only to raft, which passes on what concerns the applier.

A point is the store after an entry: a `backup.names.Point`.
"""

from typing import Final

from protocol.entries import Entry
from protocol.message import LocalMessage
from protocol.messages.raft_applier import SnapshotBuilt
from protocol.timeline import Lineage

PointFields = tuple[int, int, int, int, int]
BACKUP: Final = "backup"
"""The name of the actor, and the beginning of the names of its directories in `snapshots/`."""
VERIFIED_SUFFIX: Final = "-verified"
"""With the name of the actor's checkpoint, the directory of its trial restore."""


class PointApplied(LocalMessage):
    """On a node with a backup, the applier sends this after each `EntriesApplied`."""

    point: PointFields
    highest_ms: int = 0
    """As `storage.mvcc.stamps.highest_ms`."""
    headroom_bytes: int = 0
    """As in `KeyCount`."""
    clock_errors: bytes = b""
    """Those of the store, as in `ClockCheck`."""
    terms: bytes = b""
    """Its `protocol.terms`; only with the first point of a term."""


class ReadLog(LocalMessage):
    """The backup asks for the applied entries after a point; answered by `LogRead`."""

    after: PointFields


class LogRead(LocalMessage):
    """Entries after the point of `ReadLog`. `end` is the point after them; None: there are none, or more follow.

    `is_cut`: the log does not have them any more, and `end` is the newest point. `is_foreign`: the log contradicts the
    point. The generations, `lineage`, `voters` and their `peer_urls` are of the committed configuration, and
    `unix_ms` is the members' time, if it is known; `is_sure` if it is not doubtful. `skipped` is the last entry that
    the store has skipped. `is_finishing`: the node stops. `hold`: as `Fence.hold`. `is_elsewhere`: this is the only
    voter, and runs at another address than its member's, which `peer_urls` then has. `is_copy`: it is the only
    voter, and has started in a copy of the directory that has written `generation`. Either can be a drill.
    """

    entries: tuple[Entry, ...] = ()
    end: PointFields | None = None
    is_cut: bool = False
    is_foreign: bool = False
    applied: int
    commit: int
    lineage: Lineage = ()
    voters: tuple[int, ...] = ()
    peer_urls: tuple[tuple[str, ...], ...] = ()
    generation: int
    left_generation: int = 0
    unix_ms: int | None
    is_sure: bool = True
    skipped: int = 0
    is_finishing: bool = False
    is_elsewhere: bool = False
    is_copy: bool = False
    has_leader: bool = True
    hold: int = 0
    headroom_bytes: int = 0
    clock_errors: bytes = b""


class LogFilled(LocalMessage):
    """The backup is to read at once, or the log could be cut before it does."""


class WriteOwed(LocalMessage):
    """A client's write up to this index is committed, and the uploads are late or about to end.

    `generation` can take a note about it without a listing: that of the log, or a new name. For a fork it is 0,
    because only a listing shows that its URL does not lead to the original's files.
    """

    index: int
    generation: int = 0


class BeginGeneration(LocalMessage):
    """Propose this generation of the backup, if this member can. `LogRead` shows when it is committed."""

    generation: int


class CompareStores(LocalMessage):
    """Through raft to the gateway: propose a complete hash check. The members' hashes follow in the log."""


class RecordClocks(LocalMessage):
    """The leader's gateway is to propose this packed `ClockCheck`. Without a backup, the applier sends it."""

    check: bytes


class BackupCheckpointBuilt(SnapshotBuilt):
    """The answer to a `BuildSnapshot` of the backup."""


class BackupReported(LocalMessage):
    """The backup has everything up to the entry `restorable`. raft reports `progress`, a `BackupProgress`."""

    restorable: int
    progress: dict[str, object]
    has_met_clone: bool = False
    """Another process has written files of this leader's term, so the next actor must not take them for its own."""
    successor: int = 0
    """The generation of a node that has restored at its start, while this only voter was silent."""
    beaten_at: int = 0
    """When the last beat that has reached the bucket began, on the monotonic clock of this machine."""
    uploaded: int = 0
    """No entry up to this one waits for its upload; 0 if that is not known yet."""
    checked: int = 0
    """The last `LogRead.hold` after which none was found."""
    noted_voters: tuple[int, ...] = ()
    """Those that the bucket has, if this actor has written or found them."""
    has_noted_late: bool = False
    """The last check of a follower has missed the leader's files, and could write that to the bucket."""


class BackupJobEnded(LocalMessage):
    """From a background thread of the backup actor to that actor: the blocking call of a task has ended."""

    task: str
