"""Messages of the backup actor. It has a link only to raft, which passes on what concerns the applier.

A point is the store after an entry: its index, term, revision and Unix time in milliseconds.
"""

from typing import Final

from protocol.entries import Entry
from protocol.message import LocalMessage
from protocol.messages.raft_applier import SnapshotBuilt

BACKUP: Final = "backup"
"""The name of the actor, and the beginning of the names of its directories in `snapshots/`."""
VERIFIED_SUFFIX: Final = "-verified"
"""With the name of the actor's checkpoint, the directory of its trial restore."""
FAILING: Final = "actd_backup_failing"


class PointApplied(LocalMessage):
    """On a node with a backup, the applier sends this after each `EntriesApplied`."""

    point: tuple[int, int, int, int]


class ReadLog(LocalMessage):
    """The backup asks for the applied entries after a point; answered by `LogRead`."""

    after: tuple[int, int, int, int]


class LogRead(LocalMessage):
    """Entries after the point of `ReadLog`. `end` is the point after them; None: there are none, or more follow.

    `is_cut`: the log does not have them any more, and `end` is the newest point. `is_foreign`: the log contradicts the
    point. `generation` is that of the committed configuration, and `unix_ms` the members' time, if it is known.
    """

    entries: tuple[Entry, ...] = ()
    end: tuple[int, int, int, int] | None = None
    is_cut: bool = False
    is_foreign: bool = False
    applied: int
    commit: int
    is_fork: bool = False
    generation: int
    unix_ms: int | None


class BeginGeneration(LocalMessage):
    """Propose this generation of the backup, if this member can. `LogRead` shows when it is committed."""

    generation: int


class BackupCheckpointBuilt(SnapshotBuilt):
    """The answer to a `BuildSnapshot` of the backup."""


class BackupReported(LocalMessage):
    """The backup has everything up to the entry `restorable`. raft shows `gauges` as its own while it leads."""

    restorable: int
    gauges: dict[str, float]


class BackupJobEnded(LocalMessage):
    """From a background thread of the backup actor to that actor: the blocking call of a task has ended."""

    task: str
