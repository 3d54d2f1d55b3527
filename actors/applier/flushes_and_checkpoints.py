"""Flushes of the store, and checkpoints of it: for followers that need a snapshot, and for exports to clients.

Invariant: an index that is reported as durable was applied before the flush began.
"""

from actors.applier.snapshot_export_jobs import SnapshotExports, is_export
from actors.runtime.effects import Effect, Log, RunInBackground, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import DiskFailed
from protocol.message import Message
from protocol.messages.raft_applier import StoreFlushed
from protocol.messages.snapshot_transfer import BuildSnapshot, SnapshotBuilt
from protocol.types import Index
from storage.engine.disk_interface import Disk
from storage.mvcc.mvcc_store import MvccStore
from storage.snapshots.snapshot_directories import SNAPSHOT_DIR, snapshot_path
from storage.spool import SpoolDirectory


class Checkpoints:
    """The flushes in progress. Each checkpoint begins with a flush."""

    def __init__(self, disk: Disk, spools: SpoolDirectory, errors: InternalErrors) -> None:
        self.flushing = 0
        """The number of flushes in progress."""
        self.exports = SnapshotExports(spools, self._begin, errors)
        self._disk = disk
        self._store: MvccStore | None = None
        self._names: dict[int, str] = {}
        """The checkpoints that wait for a flush, by its ticket. raft's tickets are positive, these are negative."""
        self._last_ticket = 0

    def handle(self, message: Message, store: MvccStore) -> list[Effect]:
        """Process `BuildSnapshot` or a message of `EXPORT_KINDS`."""
        self._store = store
        return self._begin(message.name) if isinstance(message, BuildSnapshot) else self.exports.handle(message)

    def _begin(self, name: str) -> list[Effect]:
        assert self._store is not None, "`handle` has set it"
        self._last_ticket -= 1
        self._names[self._last_ticket] = name
        return [self.flush(self._store, self._last_ticket, "build_snapshot")]

    def flush(self, store: MvccStore, ticket: int, label: str = "flush_store") -> Effect:
        """Return the job that makes all applied entries durable. It ends with `StoreFlushed`."""
        store.save_counts()
        engine, durable = store.engine, store.applied

        def job() -> Message:
            engine.flush()
            return StoreFlushed(ticket=ticket, durable=durable)

        self.flushing += 1
        return RunInBackground(job, label)

    def on_flushed(self, message: StoreFlushed, store: MvccStore) -> list[Effect]:
        """Report the end of a flush to raft, or make the checkpoint that waited for it."""
        self.flushing -= 1
        return [Send("raft", message)] if message.ticket >= 0 else self._make(self._names.pop(message.ticket), store)

    def drop(self, name: str) -> None:
        """Delete a checkpoint that no process reads any more."""
        self._disk.remove_tree(snapshot_path(name))

    def _make(self, name: str, store: MvccStore) -> list[Effect]:
        """Make a checkpoint on this thread: after the flush little is left to write."""
        path = snapshot_path(name)
        try:
            self._disk.make_dir(SNAPSHOT_DIR)
            self._disk.remove_tree(path)
            store.engine.checkpoint(path)
        except DiskFailed as error:
            if is_export(name):
                return self.exports.checkpointed(name, str(error))
            failed = SnapshotBuilt(name=name, index=Index(0), term=store.term)
            return [Send("raft", failed), Log("error", "snapshot_failed", {"name": name, "reason": str(error)})]
        if is_export(name):
            return self.exports.checkpointed(name, "")
        built = SnapshotBuilt(name=name, index=store.applied, term=store.term)
        return [Send("raft", built), Log("info", "snapshot_built", {"name": name, "index": store.applied})]
