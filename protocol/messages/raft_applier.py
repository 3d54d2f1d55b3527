"""Messages between raft and applier: committed entries, confirmed reads, what the applier proposes, and snapshots.

The helper processes that send and receive snapshots use some of them too.
"""

from protocol.damage import RepairStory, StoreDamage
from protocol.entries import Entry, LogMark
from protocol.errors import Corruption, RowsChanged
from protocol.message import LocalMessage
from protocol.types import NO_MEMBER, Index, MemberId, Millis, Revision, Term


class OpenStore(LocalMessage):
    """Raft's first message to the applier; answered by `StoreOpened`. `mark` is that of the WAL.

    If the mark names a staged snapshot, the applier first completes its installation. It deletes all other staged
    snapshots. A store that is within the log, which ends at `last`, must be of one of its `timelines`, and not
    beyond the index that goes with it.
    """

    mark: LogMark
    last: Index = Index(0)
    timelines: tuple[tuple[int, Index], ...] = ()


class StoreOpened(LocalMessage):
    """The store is open, and `applied` is the last entry in it. The next `ApplyEntries` starts after that entry."""

    applied: Index
    revision: Revision
    unix_ms: int = 0
    """The time of the last entry in the store that has one."""
    is_copy: bool = False
    """The store is a copy that is not verified yet."""
    damage: StoreDamage | None = None
    """What is wrong with the store. Unless it is usable, it is not open after all, and `applied` is 0."""
    last_to_skip: Index = Index(0)
    """The last entry that `actd skip-entry` has marked."""
    highest_ms: int = 0
    """As `storage.mvcc.stamps.highest_ms`."""
    newest_mark: int | None = 0
    """As in `MarksChanged`; None if the directory cannot be listed."""


class StoreDamageFound(LocalMessage):
    """The store is damaged. If it is not usable, the applier drops all entries until it has installed a snapshot."""

    damage: StoreDamage


class CopyCompared(LocalMessage):
    """A hash check has covered the whole copied store, and no member has contradicted it."""

    missing: tuple[MemberId, ...]
    """The voters that still could. The check counts only if they are silent, and not just slow."""


class MarksChanged(LocalMessage):
    """The number of the newest folder with writes that the cluster lacks (`storage.kept_data`); 0 if there is none."""

    newest_mark: int


class CheckpointDamaged(LocalMessage):
    """To the applier, from a helper that reads a checkpoint: that, and so its store, is damaged."""

    name: str
    """That of the checkpoint. The store from which it was made can have been replaced since."""
    reason: str
    has_changed_rows: bool = False
    """As `RowsChanged`; otherwise a block is unreadable."""

    @classmethod
    def of(cls, name: str, error: Corruption) -> CheckpointDamaged:
        return cls(name=name, reason=str(error), has_changed_rows=isinstance(error, RowsChanged))


class StoreJobFailed(LocalMessage):
    """From the applier's background thread to the applier: a flush or a defragmentation has met damage."""

    reason: str
    is_flush: bool


class ApplyEntries(LocalMessage):
    """Apply these entries in order. They are committed and durable in this node's WAL; `commit` is raft's commit index.

    The gateway itself answers the commands of the entry `answered`, if there is one.
    """

    entries: tuple[Entry, ...]
    commit: Index
    answered: Index | None = None


class ServeReads(LocalMessage):
    """Serve a batch of reads now: everything that it must see was sent before it on this link.

    Linearizable reads come from raft, serializable reads directly from the gateway.
    """

    batch_number: int
    data: bytes


class OwnLeadershipChanged(LocalMessage):
    """This node has become leader of `term`, or has stepped down (`leads` False). The lessor runs only on the
    leader.
    """

    term: Term
    leads: bool


class WritesHeld(LocalMessage):
    """The fence has held all writes for another `held_ms`, and with them the logins that need an entry."""

    held_ms: int


class ServeLeaseRequests(LocalMessage):
    """Answer a batch of lease calls now. Leadership was confirmed at `confirmed_at`.

    Unless the batch `had_round`, that was before its arrival, which is enough only to renew leases. `requester` and
    `context` identify the batch in the answer; with None it is of this node's gateway, and `context` is its number.
    """

    requester: MemberId | None
    context: int
    data: bytes
    confirmed_at: Millis
    had_round: bool


class ConfirmLeaseRequests(LocalMessage):
    """Send this `ServeLeaseRequests` again after a round of heartbeats: not all of its calls renew a lease."""

    requester: MemberId | None
    context: int
    data: bytes


class LeaseRequestsServed(LocalMessage):
    """The lessor's responses to the batch `context` of the follower `requester`, in order; bodies have no header."""

    requester: MemberId
    context: int
    results: tuple[tuple[int, bytes], ...]


class ProposeUpkeep(LocalMessage):
    """Append `data` (`protocol.entries`) to the log if this node leads `term`; never forwarded."""

    term: Term
    data: bytes


class UpkeepRefused(LocalMessage):
    """The upkeep of `term` is in no log and never will be."""

    term: Term


class EntriesApplied(LocalMessage):
    """Everything up to `applied` is applied, so raft can send more entries."""

    applied: Index


class EntriesDelayed(LocalMessage):
    """Entries wait for `behind_ms`: in this member's applier, or if sent to the applier, in that of `member`."""

    behind_ms: int
    member: MemberId = NO_MEMBER


class DirectoryBound(LocalMessage):
    """This member was added or repaired, and the log up to `commit` binds it to its data directory."""

    commit: Index


class ScrubStore(LocalMessage):
    """Read the whole store now. Answered by `StoreDamageFound`, or else by `StoreScrubbed`."""


class RecheckStore(LocalMessage):
    """No voter has a whole store, so read the one that differs, once. Use it again if it passes and `is_acquitted`."""

    is_acquitted: bool


class StoreRechecked(LocalMessage):
    """Its rows differ from its checksum by so much."""

    checksum_error: int


class StoreScrubbed(LocalMessage):
    """The scrub has found no damage. If it `has_failed`, it could not read all."""

    has_failed: bool


class FlushStore(LocalMessage):
    """Make everything that is applied durable, in the background; answered by `StoreFlushed`."""


class StoreFlushed(LocalMessage):
    """Everything up to `durable` survives a power failure."""

    durable: Index | None
    """None: its files open as an older store, so the log must be kept until the store is replaced."""


class BuildSnapshot(LocalMessage):
    """Write a checkpoint of the store to the directory `name` in the node's `snapshots/`."""

    name: str


class CheckpointAttempted(LocalMessage):
    """From the applier's background thread to the applier: an attempt at the checkpoint `name` has ended.

    It has the store at `index`; None if it has failed, or if later writes have got in.
    """

    name: str
    attempt: int
    index: Index | None
    term: Term
    terms: bytes = b""
    failure: str = ""
    is_damaged: bool = False
    store_bytes: int = 0


class WorkFlushed(LocalMessage):
    """From the applier's background thread to the applier: its work so far is durable."""


class SnapshotBuilt(LocalMessage):
    """The checkpoint `name` has everything up to `index`; None if it failed, and the log says why."""

    name: str
    index: Index | None
    term: Term
    terms: bytes = b""
    """As `protocol.terms` has them."""
    store_bytes: int = 0


class DropSnapshot(LocalMessage):
    """Delete the checkpoint `name`; no process reads it any more."""

    name: str


class CheckpointDeleted(LocalMessage):
    """From the applier's background thread to the applier."""


class InstallSnapshot(LocalMessage):
    """Replace the store by the staged snapshot `stage`. The WAL mark that announces this is already durable.

    `is_contradicted`: a leader has had other entries than this member has committed, so the store is kept and marked.
    """

    stage: str
    index: Index
    term: Term
    sender: MemberId = NO_MEMBER
    is_contradicted: bool = False


class SnapshotInstalled(LocalMessage):
    """The store is now the snapshot. The next `ApplyEntries` starts after `index`."""

    index: Index
    revision: Revision
    unix_ms: int = 0
    """The time of the last entry in the store that has one."""
    is_copy: bool = False
    """As in `StoreOpened`. Before cluster version 0.4 a store does not know it."""
    repair: RepairStory | None = None
    """If the old store was damaged."""


class SnapshotReceiveFailed(LocalMessage):
    """The receiver has given up a snapshot. `reason` is for the operator.

    If it `lacks_room`, the applier compares the stores that were only behind, and deletes those that agree.
    """

    reason: str
    lacks_room: bool = False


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
