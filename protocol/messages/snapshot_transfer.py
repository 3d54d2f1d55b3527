"""Messages about snapshots between raft, applier and the helper processes that send and receive them."""

from protocol.message import LocalMessage
from protocol.types import Index, MemberId, Revision, Term


class BuildSnapshot(LocalMessage):
    """Flush the store, then write a checkpoint of it to the directory `name` in the node's `snapshots/`."""

    name: str


class CheckpointFlushed(LocalMessage):
    """From the applier's background thread to the applier: the flush before the checkpoint `name` has ended."""

    name: str


class SnapshotBuilt(LocalMessage):
    """The checkpoint `name` has everything up to `index`; None if it failed, and the log says why."""

    name: str
    index: Index | None
    term: Term


class DropSnapshot(LocalMessage):
    """Delete the checkpoint `name`; no process reads it any more."""

    name: str


class InstallSnapshot(LocalMessage):
    """Replace the store by the staged snapshot `stage`. The WAL mark that announces this is already durable."""

    stage: str
    index: Index
    term: Term


class SnapshotInstalled(LocalMessage):
    """The store is now the snapshot. The next `ApplyEntries` starts after `index`."""

    index: Index
    revision: Revision


class SnapshotStaged(LocalMessage):
    """The receiver has the complete snapshot in `stage`, verified and synced."""

    stage: str
    index: Index
    term: Term
    configuration: bytes
    sender: MemberId


class SnapshotSendEnded(LocalMessage):
    """The sender to `to` has ended; `delivered` says whether the follower confirmed the complete snapshot."""

    to: MemberId
    name: str
    delivered: bool
