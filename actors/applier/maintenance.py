"""The applier's work between requests: flushes, checkpoints, defragmentation and hash checks.

Checkpoints are for followers that need a snapshot, for exports, backups and scrubs. Defragmentation rewrites
the engine's tables in background jobs. A hash check hashes the part of the store that a log entry names, one slice at a
time, and each member's gateway compares the hashes of the members.

Invariants: an index that is reported as durable was applied before the flush began; one job rewrites one table, so
other work waits for one table at most; one hash check runs at a time.
"""

from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from typing import Final

from actors.applier.damage import UNAGREED_FILE, OwnDamage
from actors.applier.exports import SnapshotExports
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Log, RunInBackground, Send
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import Timer
from config.cluster import StorageConfig
from protocol.entries import INCONSISTENT_STORE, MemberHash
from protocol.errors import DiskFailed, StoreDamaged
from protocol.message import Message
from protocol.messages.gateway_applier import HashComputed, HashFailed, MemberHashLogged, TableDefragmented
from protocol.messages.raft_applier import (
    BuildSnapshot,
    CheckpointAttempted,
    CheckpointDeleted,
    DropSnapshot,
    FlushStore,
    SnapshotBuilt,
    StoreFlushed,
    StoreJobFailed,
)
from protocol.messages.raft_backup import BACKUP, BackupCheckpointBuilt
from protocol.protobuf.rpc_pb2 import AlarmType
from protocol.types import Index, MemberId, Millis, Term
from protocol.versions import V0_4
from storage.engine.disk import Disk, read_file, write_file
from storage.engine.engine import DEFRAGMENT, Engine
from storage.engine.errors import decoding
from storage.hash import CheckWalk, HashCheck
from storage.mvcc.records import TABLES
from storage.mvcc.store import MvccStore, terms_of
from storage.snapshot_dirs import DOUBTED_FILE, EXPORT_PREFIX, SCRUB_PREFIX, snapshot_path

BACKGROUND_ATTEMPTS: Final = 4
"""A checkpoint is begun again if later writes are flushed before it is complete. After so many, the writes wait."""
RETRY_PAUSES_MS: Final = (5000, 15_000, 60_000)
"""Before an automatic defragmentation is repeated. A merge from before the compaction can have filled the volume."""


class Defragmentation:
    """The progress of a defragmentation."""

    def __init__(self, disk: Disk, config: StorageConfig, retry: Timer) -> None:
        """`retry` asks `is_due`."""
        self._disk, self._retry = disk, retry
        self._failures = 0
        self._is_automatic = config.auto_disarm_nospace
        self._compacted = 0
        """The last compaction that had finished when a defragmentation began."""
        self._tables_left: list[tuple[bytes, bytes]] = []
        self._started_at = 0.0
        self.has_failed = False
        """The last table was not rewritten."""

    @property
    def is_running(self) -> bool:
        return bool(self._tables_left)

    def is_due(self, store: MvccStore) -> bool:
        """Return whether one can end NOSPACE: without writes, RocksDB keeps the files of a compacted history.

        All new files must fit beside the old ones: a checkpoint can hold those, and nothing bounds one merge.
        """
        is_wanted = self._is_automatic and store.finished > self._compacted and store.alarms.has(AlarmType.NOSPACE)
        is_wanted |= self._failures > 0 and self._retry.due is None
        return is_wanted and not store.compacting and 3 * store.size_in_use < self._disk.free_bytes()

    def begin(self, store: MvccStore) -> RunInBackground:
        """Return the job that rewrites the first table."""
        self._tables_left, self._compacted = list(TABLES), store.finished
        self._started_at = store.engine.timings.clock()
        return self._rewrite(store.engine)

    def end(self) -> None:
        self._tables_left.clear()

    def next_table(self, engine: Engine, now: Millis, *, stop_early: bool) -> RunInBackground | None:
        """Return the job for the next table; None after the last. With `stop_early`, skip the remaining tables."""
        del self._tables_left[0]
        if stop_early or self.has_failed:
            self._tables_left.clear()
        if self._tables_left:
            return self._rewrite(engine)
        is_repeated = self._is_automatic and self.has_failed and self._failures < len(RETRY_PAUSES_MS)
        self._retry.set(Millis(now + RETRY_PAUSES_MS[self._failures]) if is_repeated else None)
        self._failures = self._failures + 1 if is_repeated else 0
        engine.timings.note(DEFRAGMENT, engine.timings.clock() - self._started_at)
        return None

    def _rewrite(self, engine: Engine) -> RunInBackground:
        start, end = self._tables_left[0]

        def job() -> Message:
            try:
                self.has_failed = not engine.compact_range(start, end)
            except StoreDamaged as error:
                return StoreJobFailed(reason=str(error), is_flush=False)
            return TableDefragmented()

        return RunInBackground(job, "defragment")


class Checkpoints:
    """The flushes and checkpoints in progress."""

    def __init__(self, store: Callable[[], MvccStore], disk: Disk, peek: Callable[[str], Index | None]) -> None:
        """`store` returns the open store, or raises `StoreDamaged`. `peek` is as `StoreOpener.peek`."""
        self._peek = peek
        self._undurable: MvccStore | None = None
        """The store whose files were found to open at an earlier entry."""
        self.on_scrub_checkpoint: Callable[[str, bool], list[Effect]] = lambda name, _has_failed: self.delete(name)
        self.flushing = 0
        """The number of flushes and checkpoints whose result the applier has not got yet."""
        self.of_store: set[str] = set()
        """The checkpoints of the present store that are not deleted; cleared by whoever replaces it."""
        self.exports = SnapshotExports(self.begin, self.delete)
        self._disk = disk
        self._store = store

    def add_handlers(self, handlers: Handlers[[], list[Effect]]) -> None:
        handlers.add(FlushStore, self._on_flush)
        handlers.add(BuildSnapshot, lambda message: self.begin(message.name))
        handlers.add(DropSnapshot, lambda message: self.delete(message.name))
        handlers.add(CheckpointDeleted, lambda _message: [])
        self.exports.add_handlers(handlers)

    def _on_flush(self, _message: FlushStore) -> list[Effect]:
        store = self._store()
        return self.flush(StoreFlushed(durable=None if store is self._undurable else store.applied))

    def flush(self, result: Message) -> list[Effect]:
        """Return the job that makes all applied entries durable, and ends with `result`."""
        store = self._store()
        store.save_counts()
        engine = store.engine

        def job() -> Message:
            try:
                engine.flush()
            except StoreDamaged as error:
                return StoreJobFailed(reason=str(error), is_flush=True)
            return result

        self.flushing += 1
        return [RunInBackground(job, "flush_store")]

    def delete(self, name: str) -> list[Effect]:
        """Return the job that deletes a checkpoint: it can have the last links to gigabytes."""
        disk = self._disk
        self.of_store.discard(name)

        def job() -> Message:
            with suppress(DiskFailed):  # the next start deletes what is left
                disk.remove_tree(snapshot_path(name))
            return CheckpointDeleted()

        return [RunInBackground(job, "delete_checkpoint")]

    def begin(self, name: str, attempt: int = 1) -> list[Effect]:
        """Begin a checkpoint at the applied entry, and return the job that completes it."""
        disk, path = self._disk, snapshot_path(name)
        try:
            store = self._store()
            self.of_store.add(name)
            store.save_counts()
            with decoding(store.engine):
                terms = terms_of(store.engine, store.term)
            complete = store.engine.checkpoint(path)
        except StoreDamaged as error:  # the next entry meets it too
            self.flushing += 1
            return self.on_attempted(
                CheckpointAttempted(name=name, attempt=attempt, index=None, term=Term(0), failure=str(error))
            )
        is_doubted = store.version >= V0_4 and bool(read_file(disk, UNAGREED_FILE))
        applied, attempted = store.applied, partial(CheckpointAttempted, name=name, attempt=attempt, term=store.term)
        store_bytes = store.size_in_use

        def job() -> CheckpointAttempted:
            try:
                if attempt == 1:
                    disk.remove_tree(path)
                    disk.make_dir(path)
                if is_doubted:
                    write_file(disk, f"{path}/{DOUBTED_FILE}", b"\n")
                is_exact = complete()
            except (DiskFailed, StoreDamaged) as error:
                return attempted(index=None, failure=str(error), is_damaged=isinstance(error, StoreDamaged))
            # RocksDB takes a damaged record of its manifest for a torn end, and opens an older store.
            if is_exact and (found := self._peek(path)) not in (None, applied):
                failure = f"the files of the store end at entry {found} instead of {applied}"
                return attempted(index=None, failure=failure, is_damaged=True)
            return attempted(index=applied if is_exact else None, terms=terms, store_bytes=store_bytes)

        self.flushing += 1
        return [RunInBackground(job, "build_snapshot")] if attempt <= BACKGROUND_ATTEMPTS else self.on_attempted(job())

    def on_attempted(self, message: CheckpointAttempted) -> list[Effect]:
        """Begin the checkpoint again, or answer the one who has asked for it."""
        self.flushing -= 1
        name, index = message.name, message.index
        if message.is_damaged:
            with suppress(StoreDamaged):
                self._undurable = self._store()
        if index is None and not message.failure:
            return self.begin(name, message.attempt + 1)
        if index is None:
            log = Log("error", "snapshot_failed", {"name": name, "reason": message.failure})
        else:
            log = Log("info", "snapshot_built", {"name": name, "index": index, "attempts": message.attempt})
        if name.startswith(SCRUB_PREFIX):
            return [*self.on_scrub_checkpoint(name, index is None), *([log] if index is None else [])]
        if name.startswith(EXPORT_PREFIX):
            return [*self.exports.checkpointed(name, has_failed=index is None, is_damaged=message.is_damaged), log]
        answer = BackupCheckpointBuilt if name.startswith(BACKUP) else SnapshotBuilt
        built = answer(name=name, index=index, term=message.term, terms=message.terms, store_bytes=message.store_bytes)
        return [Send("raft", built), log]


def _after_recount(
    recount: Generator[None, None, bool], rest: Generator[None, None, int]
) -> Generator[None, None, int]:
    """Members divide their keys into different blocks, so each must check its own counts."""
    if not (yield from recount):
        return INCONSISTENT_STORE
    return (yield from rest)


class HashChecks:
    """The hash check in progress."""

    def __init__(self, member: MemberId, errors: InternalErrors, damage: OwnDamage) -> None:
        self.on_inconsistent: Callable[[], None] = lambda: None
        self._damage = damage
        self._member = member
        self._errors = errors
        self._walk = CheckWalk()
        self._check: HashCheck | None = None
        self._slices: Generator[None, None, int] | None = None

    @property
    def busy(self) -> bool:
        return self._slices is not None

    def cancel(self) -> None:
        if self._slices is not None:
            self._slices.close()
        self._check = self._slices = None

    def on_applied(self, store: MvccStore) -> list[Effect]:
        """Start the check that the applied entries request, and return the hashes in the log."""
        check, member_hashes = store.take_hash_checks()
        # A complete check can take longer than the interval of the others, so it would never end if they replaced it.
        if check is not None and not (self.busy and self._check is not None and self._check.is_complete):
            self.cancel()
            self._check, self._slices = check, self._walk.slices(store.engine, check)
            if check.is_complete:
                self._damage.note_comparison(has_agreed=False)
                self._slices = _after_recount(store.keys.are_right(store.engine), self._slices)
        return [Send("gateway", MemberHashLogged(hash=each)) for each in member_hashes]

    def advance(self, store: MvccStore) -> list[Effect]:
        """Hash one slice; after the last, return the message with the hash."""
        assert self._slices is not None, "no check is in progress"
        assert self._check is not None, "a check in progress has a request"
        try:
            next(self._slices)
        except StopIteration as stop:
            number, is_complete = self._check.number, self._check.is_complete
            found = MemberHash(number, self._member, stop.value, store.origin, is_complete, store.kin)
            is_unagreed = self._damage.is_unagreed or (store.kin > 0 and store.version >= V0_4)
            computed = HashComputed(hash=found, is_unagreed=is_unagreed, spans_ahead=self._walk.spans_ahead)
            self._slices = None
            if found.crc == INCONSISTENT_STORE:
                self.on_inconsistent()
            return [Send("gateway", computed)]
        except Exception as error:  # noqa: BLE001 - this member takes no part in this check
            self._errors.report(error, "hash check")
            self._slices = None
            return [Send("gateway", HashFailed())]
        return []
