"""Flushes of the store, and checkpoints of it: for followers that need a snapshot, and for exports to clients.

Invariant: an index that is reported as durable was applied before the flush began.
"""

from collections.abc import Callable

from actors.applier.snapshot_export_jobs import SnapshotExports, is_export
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Log, RunInBackground, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.errors import DiskFailed
from protocol.message import Message
from protocol.messages.raft_applier import FlushStore, StoreFlushed
from protocol.messages.snapshot_transfer import BuildSnapshot, CheckpointFlushed, DropSnapshot, SnapshotBuilt
from storage.mvcc.mvcc_store import MvccStore
from storage.snapshots.snapshot_directories import SNAPSHOT_DIR, snapshot_path
from storage.spool import SpoolDirectory


class Checkpoints:
    """The flushes in progress. Each checkpoint begins with a flush."""

    def __init__(self, store: Callable[[], MvccStore], spools: SpoolDirectory, errors: InternalErrors) -> None:
        """`store` returns the open store."""
        self.flushing = 0
        """The number of flushes whose result the applier has not got yet."""
        self.exports = SnapshotExports(spools, self._begin, errors)
        self._disk = spools.disk
        self._store = store

    def add_handlers(self, handlers: "Handlers[[], list[Effect]]") -> None:
        handlers.add(FlushStore, lambda _message: self._flush(StoreFlushed(durable=self._store().applied)))
        handlers.add(BuildSnapshot, lambda message: self._begin(message.name))
        handlers.add(DropSnapshot, self._on_drop)
        self.exports.add_handlers(handlers)

    def _begin(self, name: str) -> list[Effect]:
        return self._flush(CheckpointFlushed(name=name), "build_snapshot")

    def _flush(self, result: Message, label: str = "flush_store") -> list[Effect]:
        """Return the job that makes all applied entries durable, and ends with `result`."""
        store = self._store()
        store.save_counts()
        engine = store.engine

        def job() -> Message:
            engine.flush()
            return result

        self.flushing += 1
        return [RunInBackground(job, label)]

    def _on_drop(self, message: DropSnapshot) -> list[Effect]:
        self._disk.remove_tree(snapshot_path(message.name))
        return []

    def make(self, name: str) -> list[Effect]:
        """Make a checkpoint on this thread: after the flush little is left to write."""
        store = self._store()
        path = snapshot_path(name)
        try:
            self._disk.make_dir(SNAPSHOT_DIR)
            self._disk.remove_tree(path)
            store.engine.checkpoint(path)
        except DiskFailed as error:
            if is_export(name):
                return self.exports.checkpointed(name, str(error))
            failed = SnapshotBuilt(name=name, index=None, term=store.term)
            return [Send("raft", failed), Log("error", "snapshot_failed", {"name": name, "reason": str(error)})]
        if is_export(name):
            return self.exports.checkpointed(name, "")
        built = SnapshotBuilt(name=name, index=store.applied, term=store.term)
        return [Send("raft", built), Log("info", "snapshot_built", {"name": name, "index": store.applied})]
