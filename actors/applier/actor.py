"""The applier applies committed entries to the store and serves reads. No other process uses the store.

It owns the open engine, and replaces it by a snapshot. Entries from raft are committed and durable in this node's log.
A damaged block fails the reads that meet it. Damage that a write meets closes the store, until a snapshot replaces it.

Entries, small reads and each kind of bulk work are tasks of the scheduler, so none waits for the backlog of another.

Invariants: entries are applied in order, each in one engine write; the engine is not replaced or closed while a
background job uses it.
"""

import gc
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from traceback import format_exception
from typing import Final
from zlib import crc32

from actors.applier.damage import DIFFERS_FILE, UNREADABLE_FILE, OwnDamage
from actors.applier.events import EventPublisher, EventRequest
from actors.applier.inbox import Inbox
from actors.applier.lessor import LeaseRequests
from actors.applier.maintenance import Checkpoints, Defragmentation, HashChecks
from actors.applier.marks import Marks
from actors.applier.metrics import measure_store
from actors.applier.opener import StoreOpener, check_timeline
from actors.applier.predecessor import Predecessor
from actors.applier.reads import ReadQueue, answered
from actors.applier.recheck import Recheck
from actors.applier.reports import AppliedReports, auth_update, last_deletion
from actors.applier.scrub import Scrub
from actors.applier.throttle import Throttle
from actors.applier.v2_waits import V2Waits
from actors.runtime.actor import ActorMetrics, Source, earlier
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt, Log, Send
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import Scheduler, Share, Task, Timer
from config.cluster import ClusterConfig
from protocol.commands import decode_batch
from protocol.damage import Damage
from protocol.entries import Entry, without_time
from protocol.errors import Corruption, DiskFailed, ErrorCode, InvariantViolation, RowsChanged, StoreDamaged
from protocol.message import LocalMessage, Message
from protocol.messages.gateway_applier import (
    BeginV2Wait,
    CommandsApplied,
    DropCalls,
    EndV2Wait,
    EventsCaughtUp,
    EventsConsumed,
    EventsUnreadable,
    ReadEvents,
    ReadsServed,
    ResumeCall,
    StoreCompared,
    StoreWasWrong,
    SubscribeEvents,
    TableDefragmented,
    UnsubscribeEvents,
)
from protocol.messages.gateway_raft import AwaitEntry
from protocol.messages.lifecycle import ActorStarted, StopActor
from protocol.messages.raft_applier import (
    ApplyEntries,
    CheckpointAttempted,
    CheckpointDamaged,
    CopyCompared,
    DirectoryBound,
    EntriesDelayed,
    FlushStore,
    InstallSnapshot,
    OpenStore,
    OwnLeadershipChanged,
    RecheckStore,
    ScrubStore,
    ServeLeaseRequests,
    ServeReads,
    SnapshotInstalled,
    SnapshotReceiveFailed,
    StoreDamageFound,
    StoreFlushed,
    StoreJobFailed,
    StoreOpened,
    StoreScrubbed,
    UpkeepRefused,
    WorkFlushed,
    WritesHeld,
)
from protocol.node import NodeIdentity
from protocol.protobuf.rpc_pb2 import CORRUPT, NOSPACE
from protocol.types import Incarnation, Index, Millis, Revision, Term
from protocol.versions import V0_4
from storage.engine.disk import Disk
from storage.engine.engine import SLICE_ROWS, SLICE_S, Engine, ProgressCallback, no_report
from storage.engine.errors import decoding, is_of_memory
from storage.mvcc.stamps import is_of_other_history
from storage.mvcc.status import StatusFields
from storage.mvcc.store import MvccStore
from storage.scrub import Recount
from storage.snapshot_dirs import STORE_DIR, stage_path
from storage.spool import SpoolDirectory
from storage.v2.records import next_expiry
from storage.volumes import UNLIMITED_BYTES

SLICES_PER_FLUSH: Final = 5000
"""A start after a crash repeats this much work: a few seconds. Compactions and costly entries may fill no memtable."""

BACKGROUND_KINDS: Final = (StoreFlushed, CheckpointAttempted, WorkFlushed, TableDefragmented, StoreJobFailed)
"""Results of background jobs; other messages may wait for them."""
DROPPED_WITHOUT_STORE: Final = (FlushStore, OwnLeadershipChanged, ScrubStore, ServeLeaseRequests, WritesHeld)
"""Raft sends these until it has heard of the damage."""


class ApplierActor:
    """Applies entries and serves reads. Bulk work runs in `wake`, in slices."""

    def __init__(
        self,
        identity: NodeIdentity,
        disk: Disk,
        open_engine: Callable[[str], Engine],
        config: ClusterConfig,
        on_progress: ProgressCallback = no_report,
        open_checkpoint: Callable[[str], Engine] | None = None,
        unix_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        """`open_checkpoint` opens a directory only for reading, for scrubs; `unix_ms` returns the time of day."""
        self.name = "applier"
        self.metrics = ActorMetrics()
        self.store: MvccStore | None = None
        self.spare_bytes: Callable[[int], int] = lambda _headroom_bytes: UNLIMITED_BYTES
        """As `Volumes.spare_bytes` for the volume of the store; set by the process."""
        self._scheduler = scheduler = Scheduler()
        self._opener = StoreOpener(identity, disk, open_engine, on_progress)
        self._config, self._member = config, identity.member
        self._commit = Index(0)
        self._errors = InternalErrors(self.metrics, self._classify)
        self._leases = LeaseRequests(config, self._errors)
        self._spools = SpoolDirectory(disk, f"applier-{identity.incarnation}")
        self._reads = ReadQueue(self._spools, config.limits.max_response_bytes, self._errors)
        self._held_for_job: deque[tuple[Message, Source]] = deque()
        self._reports = AppliedReports(config)
        self._stopped = False
        self._held_until_applied: deque[tuple[Message, Source]] = deque()
        """Gateway messages that follow an early reply whose entry is not applied yet."""
        self._event_publisher = EventPublisher(Share(scheduler))
        self._v2_waits = V2Waits(self._errors)
        retry = Timer(scheduler, lambda: self._emit([] if self.store is None else self._defragment(self.store)))
        self._defragmentation = Defragmentation(disk, config.storage, retry)
        peek = (lambda _path: None) if open_checkpoint is None else partial(self._opener.peek, open_checkpoint)
        self._checkpoints = Checkpoints(self._require_store, disk, peek)
        self._damage, self._marks = OwnDamage(disk, config.raft.max_repairs, unix_ms), Marks(scheduler, disk)
        self._hash_checks = HashChecks(identity.member, self._errors, self._damage)
        self._damage_effects: list[Effect] = []
        self._errors.on_corruption = lambda error: self._damage_effects.extend(self._on_unreadable(str(error)))
        self._is_store_lost = self._is_store_empty = False
        """A lost store is damaged, and not in use any more."""
        interval_ms = 0 if open_checkpoint is None else config.storage.scrub_interval_ms
        self._unix_ms, self._open_checkpoint = unix_ms, open_checkpoint or open_engine
        self._scrub = Scrub(
            interval_ms, Timer(scheduler, self._advance_scrub), disk, self._checkpoints, self._open_checkpoint, unix_ms
        )
        self._scrub.on_recount = self._on_recount
        self._predecessor = Predecessor(disk, self._open_checkpoint, unix_ms, self._errors)
        self._predecessor.is_scrubbed = lambda: not interval_ms or bool(self._scrub.finished_unix_ms)
        self._hash_checks.on_inconsistent = self._predecessor.note_inconsistent
        self._recheck = Recheck(scheduler, disk, self._open_checkpoint)
        self._inbox = Inbox()
        self._unserved: deque[tuple[ServeReads, Millis]] = deque()
        """Batches of reads, each with the time since which the store has been ready for it."""
        self._applying = Task(scheduler, self._apply_next)
        self._throttle = Throttle(scheduler, self._applying)
        self._serving = Task(scheduler, self._serve_next)
        self._bulk_work: list[tuple[Callable[[MvccStore], bool], Task]] = []
        self._add_all_bulk_work()
        self.slices_per_flush = SLICES_PER_FLUSH
        self._unflushed_slices = 0.0
        self._is_walk_blocked = False
        """The compaction has met a damaged block."""
        self._walk_began: tuple[int, int] | None = None
        """The cursor and the revision at the first slice of the running compaction."""
        self._auth_known_to = Incarnation(0)
        """The incarnation of the gateway that has received the authentication state."""
        self._source = Source("none")
        self._handlers: Handlers[[], list[Effect]] = Handlers()
        self._add_handlers(self._handlers)

    def _add_all_bulk_work(self) -> None:
        self._add_bulk_work(self._reads.has_work, self._advance_reads)
        self._add_bulk_work(self._v2_waits.has_work, self._v2_waits.advance)
        self._add_bulk_work(lambda _store: self._hash_checks.busy, self._hash_checks.advance)
        self._add_bulk_work(self._predecessor.has_work, self._predecessor.advance)
        self._add_bulk_work(self._may_compact, self._advance_compaction, self._is_walk_behind)

    def _add_bulk_work(
        self,
        has_work: Callable[[MvccStore], bool],
        run_slice: Callable[[MvccStore], list[Effect]],
        is_behind: Callable[[MvccStore], bool] = lambda _store: False,
    ) -> None:
        def step() -> bool:
            store = self.store
            if store is not None and not self._stopped and has_work(store):
                began = self._scheduler.clock()
                self._emit(run_slice(store))
                task.note(is_behind=is_behind(store))
                if self._inbox:
                    self._throttle.note_work(self._scheduler.clock() - began)
            return False  # `end_turn` plans it again

        task = Task(self._scheduler, step, is_bulk=True)
        self._throttle.tasks.append(task)
        self._bulk_work.append((has_work, task))

    def _add_handlers(self, handlers: Handlers[[], list[Effect]]) -> None:
        handlers.add(ServeReads, self._on_serve_reads)
        handlers.add(EntriesDelayed, self._throttle.on_delayed)
        handlers.add(AwaitEntry, self._on_await_entry)
        handlers.add(ResumeCall, self._on_resume_call)
        handlers.add(DropCalls, self._on_drop_calls)
        handlers.add(ScrubStore, lambda _message: self._scrub.hurry(self._scheduler.now))
        handlers.add(RecheckStore, self._on_recheck_store)
        handlers.add(DirectoryBound, self._predecessor.on_bound)
        handlers.add(SnapshotReceiveFailed, lambda _message: self._predecessor.make_room(self.store))
        handlers.add(OpenStore, self._on_open_store)
        handlers.add(OwnLeadershipChanged, self._on_own_leadership_changed)
        handlers.add(ServeLeaseRequests, self._on_serve_lease_requests)
        handlers.add(WritesHeld, self._on_writes_held)
        handlers.add(UpkeepRefused, self._on_upkeep_refused)
        handlers.add(StoreFlushed, self._on_store_flushed)
        handlers.add(CheckpointAttempted, self._on_checkpoint_attempted)
        handlers.add(WorkFlushed, self._on_work_flushed)
        handlers.add(TableDefragmented, self._on_table_defragmented)
        handlers.add(InstallSnapshot, self._on_install_snapshot)
        handlers.add(StoreCompared, self._on_store_compared)
        handlers.add(StoreJobFailed, self._on_store_job_failed)
        handlers.add(CheckpointDamaged, self._on_checkpoint_damaged)
        handlers.add(SubscribeEvents, self._on_watch_message)
        handlers.add(UnsubscribeEvents, self._on_watch_message)
        handlers.add(EventsConsumed, self._on_watch_message)
        handlers.add(EventsCaughtUp, self._on_watch_message)
        handlers.add(ReadEvents, self._on_watch_message)
        handlers.add(BeginV2Wait, self._on_v2_wait)
        handlers.add(EndV2Wait, self._on_v2_wait)
        handlers.add(ActorStarted, self._on_actor_started)
        handlers.add(StopActor, self._on_stop_actor)
        self._checkpoints.add_handlers(handlers)

    # --- the actor interface ---------------------------------------------------------------------

    @property
    def deadline(self) -> Millis | None:
        """The time at which `wake` or `end_turn` has work."""
        store = self.store
        if store is None or self._stopped:
            return None if self._stopped else self._scheduler.deadline
        return earlier(earlier(self._reports.deadline(store.applied), self._leases.deadline), self._scheduler.deadline)

    def start(self, now: Millis) -> list[Effect]:
        """Return no effects: raft sends `OpenStore` later."""
        self._scheduler.now = now
        self._reports.start(now)
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        """Return the effects of one message. A failed disk halts the node."""
        if self._stopped:
            return []
        self._scheduler.now = now
        try:
            self._receive(message, source)
            self._scheduler.work()
        except Exception as error:  # noqa: BLE001 - `_fatal_or_raise` raises the others again
            self._emit(self._on_failure(error))
        return self._take_effects()

    def _receive(self, message: Message, source: Source) -> None:
        if self._held_for_job and not isinstance(message, BACKGROUND_KINDS):
            if isinstance(message, ActorStarted) and message.actor == "gateway":
                self._held_for_job = deque([each for each in self._held_for_job if each[1].actor != "gateway"])
            self._held_for_job.append((message, source))
        elif self._held_until_applied and source.actor == "gateway":
            self._held_until_applied.append((message, source))
        elif isinstance(message, ApplyEntries):
            self._commit = max(self._commit, message.commit)
            self._inbox.add(message, source, self._scheduler.now)
            self._applying.plan()
        elif not self._inbox or not _follows_entries(message, source):
            self._dispatch(message, source)
        elif not (isinstance(message, ServeLeaseRequests) and self._renew_ahead(message)):
            self._inbox.add(message, source, self._scheduler.now)

    def _dispatch(self, message: Message, source: Source) -> None:
        self._source = source
        if not (self._stopped or (self._is_store_lost and isinstance(message, DROPPED_WITHOUT_STORE))):
            self._emit(self._handlers.of(message)(message))

    def _emit(self, effects: list[Effect]) -> None:
        self._scheduler.effects += effects

    def _take_effects(self) -> list[Effect]:
        effects, self._scheduler.effects = self._scheduler.effects, []
        return effects

    def wake(self, now: Millis) -> list[Effect]:
        """Run the timers and tasks of this turn."""
        if self._stopped:
            return []
        self._scheduler.now = now
        try:
            if self.store is not None and self._leases.deadline is not None and now >= self._leases.deadline:
                self._emit(self._leases.advance(self.store, now))
            self._scheduler.wake()
        except Exception as error:  # noqa: BLE001 - `_fatal_or_raise` raises the others again
            self._emit(self._on_failure(error))
        return self._take_effects()

    def end_turn(self, now: Millis) -> list[Effect]:
        self._scheduler.now = now
        store, effects = self.store, self._scheduler.end_turn()
        if store is not None and not self._stopped:
            try:
                if self._event_publisher.active:
                    effects += self._publish_events(store)
                self._reports.end_turn(store, now, effects)
                for has_work, task in self._bulk_work:
                    if has_work(store):
                        task.plan()
            except Exception as error:  # noqa: BLE001 - `_fatal_or_raise` raises the others again
                effects += self._on_failure(error)
        if self._errors.logs:
            effects += self._errors.take()
        if self._damage_effects:
            effects += self._damage_effects
            self._damage_effects = []
        return effects

    def check_invariants(self) -> None:
        """Raise `InvariantViolation` if the state is inconsistent."""
        if self.store is None or self._stopped:
            return
        try:
            self._leases.lessor.check()
            self.store.check_invariants()
        except AssertionError as error:
            raise InvariantViolation(str(error)) from error
        if self._reports.raft_knows > self.store.applied:
            raise InvariantViolation(f"reported {self._reports.raft_knows}, applied {self.store.applied}")

    # --- a new store -----------------------------------------------------------------------------

    def _on_open_store(self, message: OpenStore) -> list[Effect]:
        if self.store is not None:
            raise InvariantViolation(f"OpenStore from {self._source!r} while the store is open")
        self._spools.clear()
        stage = message.mark.stage
        if self._opener.is_replacing(stage) and self._opener.peek(self._open_checkpoint) != 0:
            self._damage.keep_after_crash(stage, is_unshared=self._is_unshared(stage))
        self._opener.clean_up(stage)
        difference = self._damage.earlier(DIFFERS_FILE)
        if difference is not None:
            return self._start_without_store(Damage.DIFFERS, difference)
        try:
            if message.mark.index and (applied := self._opener.peek(self._open_checkpoint)) is not None:
                self._check_reaches_log(applied, message)
            store = self._opener.open()
            self._check_reaches_log(store.applied, message)
            check_timeline(store, message)
            next_expiry(store.engine)  # the gateway's update reads it
        except StoreDamaged as error:
            return self._start_without_store(Damage.STORE, str(error))
        self._use(store)
        revision = Revision(store.revision)
        # Raft asks whether there were writes after some time, and doubtful ones can be from any time up to now.
        unix_ms = max(store.unix_ms, self._unix_ms()) if store.doubts % 2 else store.unix_ms
        unreadable = self._damage.earlier(UNREADABLE_FILE)
        damage = None if unreadable is None else self._damage.note(Damage.STORE, unreadable, is_usable=True)
        opened = StoreOpened(
            applied=store.applied,
            revision=revision,
            unix_ms=unix_ms,
            is_copy=store.is_copy,
            damage=damage,
            last_to_skip=store.last_to_skip,
            highest_ms=store.highest_ms,
            newest_mark=self._marks.look(),
        )
        return [
            Send("raft", opened),
            *[Send("gateway", StoreWasWrong())] * self._damage.has_had_memory_fault,  # a halt sends nothing
            self._reports.update_gateway(store, self._scheduler.now, is_first=True),
            auth_update(store),
            Log("info", "store_opened", {**store.state()._asdict(), "rolled_back": store.rolled_back}),
        ]

    def _check_reaches_log(self, applied: Index, log: OpenStore) -> None:
        if applied < log.mark.index:
            self._is_store_empty = applied == 0
            begin = f"the log begins at {log.mark.index + 1}, the store has applied {applied}"
            raise StoreDamaged(f"store and log do not belong together: {begin}")

    def _start_without_store(self, cause: Damage, reason: str) -> list[Effect]:
        self._is_store_lost = True
        damage = self._damage.note(cause, reason, is_usable=False)
        opened = StoreOpened(applied=Index(0), revision=Revision(0), damage=damage, newest_mark=self._marks.look())
        return [Send("raft", opened)]

    def _use(self, store: MvccStore) -> None:
        self.store, self._scheduler.clock = store, store.engine.timings.clock
        store.sorted_bytes_max = self._config.limits.max_sorted_bytes
        store.is_received = self._damage.is_received
        self._is_store_lost = self._is_store_empty = self._is_walk_blocked = False
        self._walk_began = None
        self._checkpoints.of_store.clear()
        self._event_publisher.store_opened(store)
        self._scrub.store_opened(self._scheduler.now)
        self._scrub.begin_for_checksum(store, self._scheduler.now)
        self._predecessor.store_opened(store, self.spare_bytes(store.keys.headroom_bytes))
        self._reports.raft_knows = self._reports.opened_at = store.applied

    def _on_install_snapshot(self, message: InstallSnapshot) -> list[Effect]:
        if self._has_job:
            self._held_for_job.append((message, self._source))
            return []
        self._opener.check_staged(message.stage)
        # While it is unknown who is right, the old store can be the last with the right values.
        is_disputed = self.store is not None and self.store.alarms.has(CORRUPT)
        is_disputed |= self.store is not None and self.store.revision > 1 and self._damage.is_doubted(message.stage)
        is_damaged = self._damage.known is not None
        is_unshared = self.store is not None and not is_damaged and (is_disputed or self._is_unshared(message.stage))
        is_unshared |= self.store is not None and message.is_contradicted
        has_data = self.store is not None and (self.store.revision > 1 or self.store.auth.revision > 1)
        is_witness = has_data and not is_damaged and (is_disputed or not is_unshared)
        effects, self._damage_effects = self._damage_effects, []
        effects += self._reads.end(ErrorCode.LEADER_CHANGED, self.store) + self._scrub.stop()
        self._close()
        self.store = None
        if is_damaged:
            gc.collect()  # an iterator in the traceback of an error keeps RocksDB's lock on the directory's name
        is_worth_keeping = is_damaged and (is_disputed or not self._is_store_empty)
        repair = self._damage.set_aside(
            message.stage, is_worth_keeping=is_worth_keeping, is_unshared=is_unshared, is_witness=is_witness
        )
        try:
            store = self._opener.replace(message.stage, message.index)
        except StoreDamaged as error:  # raft waits for the installation; after a restart it asks for another one
            self._stopped = True
            return [*effects, Halt(f"the installed snapshot is damaged: {error}", failed=True)]
        if store.version >= V0_4:  # see `actors.snapshot_transfer.OLD_SENDER_READING_MS`
            self._scrub.store_received()
        else:
            store.note_source(message.sender)
        self._use(store)
        if store.version < V0_4:
            self._scrub.begin(self._scheduler.now)
        installed = SnapshotInstalled(
            index=store.applied,
            revision=Revision(store.revision),
            unix_ms=store.unix_ms,
            is_copy=store.is_copy,
            repair=repair,
        )
        effects += [
            Send("raft", installed),
            self._reports.update_gateway(store, self._scheduler.now, is_first=True),
            auth_update(store),
            Log("info", "snapshot_installed", {"index": store.applied, "revision": store.revision}),
        ]
        return effects + self._handle_after_entry()

    def _is_unshared(self, stage: str) -> bool:
        """Whether the store has writes that the snapshot lacks, because that is of older copies with a quorum."""
        with suppress(Corruption, DiskFailed), ExitStack() as stack:
            staged = stack.enter_context(closing(self._open_checkpoint(stage_path(stage))))
            own = self.store.engine if self.store else stack.enter_context(closing(self._open_checkpoint(STORE_DIR)))
            with decoding(own):
                return is_of_other_history(own, staged)
        return False

    # --- a damaged store -------------------------------------------------------------------------

    def _on_memory_fault(self, reason: str) -> list[Effect]:
        """RocksDB writes no such row to a file, so a new engine and a replay of the log have the right one."""
        self._stopped = True
        return [self._damage.note_memory_fault(reason), Halt(f"the store is opened again: {reason}", failed=True)]

    def _on_unreadable(self, reason: str) -> list[Effect]:
        if is_of_memory(reason):
            return self._on_memory_fault(reason)
        damage = self._damage.note(Damage.STORE, reason, is_usable=True)
        if damage is None:
            return self._scrub.stop()
        self._damage.remember(UNREADABLE_FILE, reason)
        return [Send("raft", StoreDamageFound(damage=damage)), *self._scrub.stop()]

    def _on_checkpoint_damaged(self, message: CheckpointDamaged) -> list[Effect]:
        if message.name not in self._checkpoints.of_store:
            return []  # it is of an earlier store, or its files were deleted under the reader
        return (self._on_changed_rows if message.has_changed_rows else self._on_unreadable)(message.reason)

    def _on_changed_rows(self, reason: str) -> list[Effect]:
        return [Send("gateway", StoreWasWrong()), *self._lose_store(Damage.DIFFERS, reason)]

    def _lose_store(self, cause: Damage, reason: str, *, is_lasting: bool = True) -> list[Effect]:
        """Stop using the store. It may be in the middle of an entry, so nothing is read from it any more."""
        if is_of_memory(reason):
            return self._on_memory_fault(reason)
        store, self.store, self._is_store_lost = self.store, None, True
        damage = self._damage.note(cause, reason, is_usable=False)
        if store is None or damage is None:
            return []
        if is_lasting:
            self._damage.remember(DIFFERS_FILE if cause is Damage.DIFFERS else UNREADABLE_FILE, reason)
        if cause is Damage.STORE and store.engine.needs_reopening():
            self._stopped = True
            return [Halt(f"the store is opened again, without merging its files: {reason}", failed=True)]
        self._hash_checks.cancel()
        self._leases.on_own_leadership_changed(OwnLeadershipChanged(term=Term(0), leads=False), store)
        effects, self._damage_effects = self._damage_effects, []
        effects += [Send("raft", StoreDamageFound(damage=damage)), *self._scrub.stop()]
        while self._unserved:  # the next store can be older than they need
            effects += self._serve(self._unserved.popleft()[0])
        return effects + self._reads.end(ErrorCode.LEADER_CHANGED, None) + self._handle_after_entry()

    def _on_recheck_store(self, message: RecheckStore) -> list[Effect]:
        if not self._is_store_lost or self._has_job:
            return []  # raft repeats it
        if self._opener.engine is not None:
            self._close()
        self._recheck.begin()
        self._stopped = message.is_acquitted and self._recheck.has_passed
        return [self._recheck.acquit()] if self._stopped else []

    def _on_store_job_failed(self, message: StoreJobFailed) -> list[Effect]:
        if message.is_flush:
            self._checkpoints.flushing -= 1
        else:
            self._defragmentation.end()
        return self._lose_store(Damage.STORE, message.reason) + self._handle_after_background()

    def _on_store_compared(self, message: StoreCompared) -> list[Effect]:
        store = self.store
        if store is None or message.number <= self._reports.opened_at:
            return []  # the hash may be that of an earlier store
        if message.result == "differs":
            reason = f"the store differs from those of the other members in hash check {message.number}"
            return self._lose_store(Damage.DIFFERS, reason)
        if message.result == "doubted":
            self._predecessor.note_dispute()
        if message.result == "agreed" and store.kin and not store.is_copy:
            store.verified()
        if message.result in ("doubted", "decided", "agreed"):
            differs = self._damage.on_compared(message, has_alarm=store.alarms.has(CORRUPT))
            if differs or message.result == "decided":  # its own checksum knows better than a majority
                self._scrub.begin(self._scheduler.now)
            return differs
        if message.witnesses < 2:
            self._predecessor.note_only_witness()
        return self._predecessor.confirm(store, partial(self._on_confirmed, message, store))

    def _on_confirmed(self, message: StoreCompared, store: MvccStore) -> list[Effect]:
        if message.result == "verified":
            store.verified()
            self._damage.note_verified()
        log = Log("info", f"copy_{message.result}", {"check": message.number, "missing": len(message.missing)})
        compared = CopyCompared(missing=message.missing)
        return [Send("raft", compared), self._reports.update_gateway(store, self._scheduler.now), log]

    def _on_recount(self, recount: Recount) -> None:
        store = self._require_store()
        if recount.missing_checksum is not None:
            store.complete_checksum(recount.missing_checksum)
        if recount.was_misread:
            self._emit([Log("warning", "store_misread", {"remedy": "check the memory and the disk of this machine"})])
        if recount.excess_bytes:
            store.correct_size(recount.excess_bytes)
            log = Log("warning", "store_size_corrected", {"excess_bytes": recount.excess_bytes})
            self._emit([log, self._reports.update_gateway(store, self._scheduler.now)])

    def _advance_scrub(self) -> None:
        before = self._scrub.finished_unix_ms
        try:
            self._emit(self._scrub.advance(self._scheduler.now))
            if self._scrub.finished_unix_ms != before and self._require_store().version >= V0_4:
                self._emit([Send("gateway", StoreScrubbed(has_failed=False))])
                self._scrub.begin_for_checksum(self._require_store(), self._scheduler.now)
        except RowsChanged as error:
            self._emit(self._on_changed_rows(str(error)))
        except Corruption as error:
            self._emit(self._on_unreadable(str(error)))

    # --- entries and reads -----------------------------------------------------------------------

    def _apply_next(self) -> bool:
        """Apply one entry, or handle the message of raft that has waited for those before it."""
        inbox = self._inbox
        if not inbox or self._stopped:
            return False
        self._applying.behind_since = inbox.oldest_at
        message, source, entry = inbox.pop(self._scheduler.now)
        if not isinstance(message, ApplyEntries):
            self._dispatch(message, source)
            if self._held_for_job:
                self._held_for_job += inbox.take_all()
        elif entry is not None and not self._is_store_lost:
            self._apply(self._require_store(), entry, is_answered=entry.index == message.answered)
        if not inbox:
            self._throttle.on_caught_up()
        return bool(inbox)

    def _apply(self, store: MvccStore, entry: Entry, *, is_answered: bool) -> None:
        scheduler, reports = self._scheduler, self._reports
        effects, began = scheduler.effects, scheduler.clock()
        reports.unreported_bytes += len(entry.data)
        compacted, followed = store.compacted, store.source.mode
        try:
            applied = store.apply(entry)
        except (Corruption, InvariantViolation) as error:
            if isinstance(error, StoreDamaged) or store.version < V0_4:
                raise
            # Only the other members can show whether the store is at fault or the entry, so each start tries again.
            failed = Log("critical", "entry_failed", _story(error))
            self._emit([failed, *self._lose_store(Damage.STORE, str(error), is_lasting=False)])
            return
        if store.source.mode != followed:
            effects.append(reports.update_gateway(store, scheduler.now))
            # A promotion skips revisions, and no watcher that waits for one of them may be carried over it.
            effects += [Send("gateway", message) for message in self._event_publisher.skip(store)]
        if store.auth.changed:
            effects.append(auth_update(store, is_of_entry=True))
            self._scrub.begin_for_checksum(store, scheduler.now)  # the rise to cluster version 0.4 is such a change
        if reports.has_news(store):
            effects += [reports.update_gateway(store, scheduler.now), *self._defragment(store)]
            self._scrub.note_full(store.alarms.concerns(NOSPACE, self._member), scheduler.now)
        if self._leases.lessor.leader_term is not None:
            self._update_lease_timers(store, entry, effects)
        if self._event_publisher.active:
            with suppress(Exception):  # `_publish_events` meets it again
                self._event_publisher.collect_previous(store)
        took_s = scheduler.clock() - began
        if applied is not None and applied.results and not is_answered:
            answer = CommandsApplied.make(
                incarnation=applied.origin.incarnation,
                batch_number=applied.origin.batch_number,
                results=self._reads.postpone(store, applied, compacted) if applied.postponed else applied.results,
                applied=store.applied,
                revision=Revision(store.revision),
                took_us=int(1e6 * (scheduler.clock() - began)),
                waited_ms=self._applying.behind_ms,
                crc=crc32(without_time(entry.data)),
            )
            effects.append(Send("gateway", answer))
        self._throttle.on_applied(took_s)
        self._note_unflushed(took_s / SLICE_S, effects)
        if store.has_hash_checks:
            effects += self._hash_checks.on_applied(store)
        if self._held_until_applied:
            self._emit(self._handle_after_entry())

    def _on_await_entry(self, message: AwaitEntry) -> list[Effect]:
        """Queue later messages from the gateway until the entry is applied."""
        if self.store is not None and message.index > self.store.applied:
            self._held_until_applied.append((message, self._source))
        return []

    def _handle_after_entry(self) -> list[Effect]:
        waiting, self._held_until_applied = self._held_until_applied, deque()
        return self._handle_waiting(waiting)

    def _on_serve_reads(self, message: ServeReads) -> list[Effect]:
        if self.store is None:
            return self._serve(message)
        self._unserved.append((message, self._scheduler.now))
        self._serving.plan()
        return []

    def _serve_next(self) -> bool:
        if self._unserved and not self._stopped:
            message, self._serving.behind_since = self._unserved.popleft()
            self._emit(self._serve(message))
        return bool(self._unserved) and not self._stopped

    def _serve(self, message: ServeReads) -> list[Effect]:
        origin, commands = decode_batch(message.data)
        store = self.store
        if store is None:
            results = ((int(ErrorCode.UNHEALTHY), b""),) * len(commands)
            nothing = ReadsServed(
                incarnation=origin.incarnation,
                batch_number=message.batch_number,
                results=results,
                applied=Index(0),
                revision=Revision(0),
            )
            return [Send("gateway", nothing)]
        counters = self.metrics.counters
        counters["etcd_mvcc_range_total"] = counters.get("etcd_mvcc_range_total", 0) + len(commands)
        status, waited_ms = self._status_fields(), self._serving.behind_ms
        effects = [self._reads.serve(store, origin.incarnation, message.batch_number, commands, status, waited_ms)]
        if origin.incarnation != self._auth_known_to:
            self._auth_known_to = origin.incarnation
            effects.insert(0, auth_update(store))
        return effects + self._defragment(store)

    def _status_fields(self) -> StatusFields:
        return StatusFields(self._commit, self._config.storage.quota_bytes)

    def _on_resume_call(self, message: ResumeCall) -> list[Effect]:
        if self._is_store_lost:
            return [answered(None, message.ticket, int(ErrorCode.LEADER_CHANGED), b"")]
        self._reads.resume(self._require_store(), message)
        return []

    def _on_drop_calls(self, message: DropCalls) -> list[Effect]:
        self._reads.drop(message.tickets)
        return []

    def _advance_reads(self, store: MvccStore) -> list[Effect]:
        return self._reads.advance(store, self._status_fields()) + self._defragment(store)

    def _oldest_needed(self, store: MvccStore) -> int:
        return min(self._reads.oldest_needed(store), self._event_publisher.oldest_needed(store, self._scheduler.now))

    def _may_compact(self, store: MvccStore) -> bool:
        if not store.compacting or self._is_walk_blocked:
            return False
        needed = self._oldest_needed(store)
        return needed == store.compacted or store.cursor <= needed

    def _is_walk_behind(self, store: MvccStore) -> bool:
        """Return whether the compaction has walked fewer revisions than were written meanwhile: the store grows."""
        began = self._walk_began
        return began is not None and store.cursor - began[0] < store.revision - began[1]

    def _advance_compaction(self, store: MvccStore) -> list[Effect]:
        effects: list[Effect] = []
        if self._walk_began is None:
            self._walk_began = (store.cursor, store.revision)
        try:
            ended = store.compact_step(SLICE_ROWS, self._oldest_needed(store))
        except Exception as error:
            if not isinstance(self._classify(error), StoreDamaged):
                raise
            self._is_walk_blocked = True  # a slice reads before it writes, so the store is still good for the rest
            return self._on_unreadable(str(self._classify(error)))
        if self._config.storage.auto_disarm_nospace and not store.compacting:
            effects += [self._reports.update_gateway(store, self._scheduler.now), *self._defragment(store)]
        for wait in ended:
            ticket = (wait.origin.incarnation, wait.origin.batch_number, wait.position)
            effects.append(answered(store, ticket, int(ErrorCode.OK), wait.body))
        if not store.compacting:
            self._walk_began = None
            effects.append(Log("info", "compaction_finished", {"revision": store.finished}))
        self._note_unflushed(1.0, effects)
        return effects

    def _note_unflushed(self, slices: float, effects: list[Effect]) -> None:
        self._unflushed_slices += slices
        if self._unflushed_slices >= self.slices_per_flush and not (self._held_for_job or self._checkpoints.flushing):
            self._unflushed_slices = 0.0
            effects += self._checkpoints.flush(WorkFlushed())

    def _on_work_flushed(self, _message: WorkFlushed) -> list[Effect]:
        self._checkpoints.flushing -= 1
        return self._handle_after_background()

    # --- defragmentation -------------------------------------------------------------------------

    @property
    def _has_job(self) -> bool:
        return self._checkpoints.flushing > 0 or self._defragmentation.is_running

    def _defragment(self, store: MvccStore) -> list[Effect]:
        """Begin a defragmentation if one is asked for or due, and none runs."""
        is_due = bool(self._reads.defragmentations) or self._defragmentation.is_due(store)
        return [self._defragmentation.begin(store)] if is_due and not self._defragmentation.is_running else []

    def _on_table_defragmented(self, _message: TableDefragmented) -> list[Effect]:
        if self._is_store_lost:
            self._defragmentation.end()
            return self._handle_after_background()
        store, now = self._require_store(), self._scheduler.now
        following = self._defragmentation.next_table(store.engine, now, stop_early=bool(self._held_for_job))
        if following is not None:
            return [following]
        store.defragmented()  # also after a failure: only a write shows that a damaged block was its cause
        if self._defragmentation.has_failed:
            failed = Log("error", "defragmentation_failed", {"remedy": "make room; store/LOG has the cause"})
            return [failed, *self._reads.defragmented(store, ErrorCode.NO_SPACE), *self._handle_after_background()]
        # Report the new size before the answers: a client may write as soon as it has its answer.
        answers = self._reads.defragmented(store, ErrorCode.OK)
        return [self._reports.update_gateway(store, self._scheduler.now), *answers, *self._handle_after_background()]

    def _handle_after_background(self) -> list[Effect]:
        waiting, self._held_for_job = self._held_for_job, deque()
        return self._handle_waiting(waiting)

    def _handle_waiting(self, waiting: deque[tuple[Message, Source]]) -> list[Effect]:
        earlier_effects = self._take_effects()
        for message, source in waiting:
            try:
                self._receive(message, source)
            except Exception as error:  # noqa: BLE001 - `_fatal_or_raise` raises the others again
                self._emit(self._on_failure(error))
        effects, self._scheduler.effects = self._scheduler.effects, earlier_effects
        return effects

    # --- events ----------------------------------------------------------------------------------

    def _publish_events(self, store: MvccStore) -> list[Effect]:
        try:
            messages = self._event_publisher.publish(store)
        except Exception as error:  # noqa: BLE001 - each watcher then meets the bug on its own, or does not
            self._errors.report(error, "watch")
            messages = self._event_publisher.skip(store)
        return [Send("gateway", message) for message in messages]

    def _on_watch_message(self, message: EventRequest) -> list[Effect]:
        store, publisher = self.store, self._event_publisher
        if self._is_store_lost and isinstance(message, ReadEvents):
            return [Send("gateway", EventsUnreadable(read_number=message.read_number, is_damaged=True))]
        answers: list[LocalMessage]
        try:
            answers = publisher.handle(message, store)
        except Exception as error:
            if store is None:
                raise
            is_damaged = self._errors.report(error, "watch") is ErrorCode.UNHEALTHY
            if isinstance(message, ReadEvents):
                answers = [EventsUnreadable(read_number=message.read_number, is_damaged=is_damaged)]
            else:
                answers = publisher.skip(store)
        effects = [auth_update(store)] if isinstance(message, SubscribeEvents) and store is not None else []
        return effects + [Send("gateway", answer) for answer in answers]

    def _on_v2_wait(self, message: BeginV2Wait | EndV2Wait) -> list[Effect]:
        return self._v2_waits.handle(message, self.store)

    # --- leases ----------------------------------------------------------------------------------

    def _update_lease_timers(self, store: MvccStore, entry: Entry, effects: list[Effect]) -> None:
        effect = self._leases.on_applied(store, entry, self._scheduler.now)
        if effect is not None:
            effects.append(effect)

    def _on_own_leadership_changed(self, message: OwnLeadershipChanged) -> list[Effect]:
        self._leases.on_own_leadership_changed(message, self._require_store())
        return []

    def _on_writes_held(self, message: WritesHeld) -> list[Effect]:
        self._leases.on_writes_held(message, self._require_store())
        return []

    def _on_serve_lease_requests(self, message: ServeLeaseRequests) -> list[Effect]:
        return [self._leases.on_serve_calls(message, self._require_store(), self._scheduler.now)]

    def _renew_ahead(self, message: ServeLeaseRequests) -> bool:
        """Renew leases before the entries that wait, or they could expire behind those. Return whether that is all.

        The answer waits if one of them can change it, and so does any answer but a renewal, which has had a round.
        """
        if self.store is None:
            return False
        lessor, renewed = self._leases.lessor, self._leases.lessor.renewed
        effects = self._on_serve_lease_requests(message)
        if message.had_round or self._inbox.can_refuse_renewal(message.data):
            lessor.renewed = renewed
            return False
        self._emit(effects)
        return True

    def _on_upkeep_refused(self, message: UpkeepRefused) -> list[Effect]:
        self._leases.on_upkeep_refused(message, self._scheduler.now)
        return []

    # --- flush and snapshot ----------------------------------------------------------------------

    def _on_store_flushed(self, message: StoreFlushed) -> list[Effect]:
        self._checkpoints.flushing -= 1
        return [Send("raft", message), *self._handle_after_background()]

    def _on_checkpoint_attempted(self, message: CheckpointAttempted) -> list[Effect]:
        effects = self._on_unreadable(message.failure) if message.is_damaged else []
        return effects + self._checkpoints.on_attempted(message) + self._handle_after_background()

    # --- start, stop, metrics --------------------------------------------------------------------

    def _on_actor_started(self, message: ActorStarted) -> list[Effect]:
        effects = self._checkpoints.exports.on_actor_started(message)
        if message.actor != "gateway":
            return effects
        self._held_until_applied.clear()  # requests of the previous gateway
        self._event_publisher.gateway_started(message.incarnation, self.store)
        self._v2_waits.gateway_started()
        if self.store is None:
            return effects
        self._reads.gateway_started()
        progress = self._reports.update_gateway(self.store, self._scheduler.now, is_first=True)
        return [*effects, progress, auth_update(self.store)]

    def _on_stop_actor(self, message: StopActor) -> list[Effect]:
        if self._has_job:
            self._held_for_job.append((message, self._source))
            return []
        effects: list[Effect] = []
        if self.store is not None:
            effects += self._reads.end(ErrorCode.STOPPED, self.store)
            with suppress(StoreDamaged):
                self.store.save_counts()
            self.store = None
        self._close()
        self._stopped = True
        return [*effects, Halt("stopped")]

    def _close(self) -> None:
        self._hash_checks.cancel()
        self._predecessor.cancel()
        self._recheck.cancel()
        if is_of_memory(reason := self._opener.close()):
            self._emit([self._damage.note_memory_fault(reason), Send("gateway", StoreWasWrong())])

    def _require_store(self) -> MvccStore:
        if self.store is None:
            raise (StoreDamaged if self._is_store_lost else InvariantViolation)("the store is not open")
        return self.store

    def measure(self) -> None:
        self.metrics.status.scrub_time = self._scrub.finished_unix_ms // 1000
        self.metrics.status.scrub_interval_s = self._config.storage.scrub_interval_ms / 1000
        if self.store is not None:
            measure_store(self.store, self._leases.lessor, self._reads, self._defragmentation, self.metrics)
            self.metrics.status.is_store_undecided = self._damage.is_undecided
            self.metrics.status.deletion = last_deletion(self.store)

    def _classify(self, error: Exception) -> Exception:
        return error if self.store is None else self.store.engine.classify_error(error)

    def _fatal_or_raise(self, error: Exception) -> Exception:
        """Return the error that ends the node, or the use of the store. Raise any other: a restart may help."""
        error = self._classify(error)
        if not isinstance(error, Corruption | DiskFailed | InvariantViolation):
            raise error
        return error

    def _on_failure(self, error: Exception) -> list[Effect]:
        error = self._fatal_or_raise(error)
        if isinstance(error, StoreDamaged) and self.store is not None:
            self._applying.plan()  # the error may have ended its step
            return self._lose_store(Damage.STORE, str(error))
        self._stopped = True
        story = _story(error)
        return [Log("critical", "store_unusable", story), Halt(str(story["reason"]), failed=True, fatal=True)]


def _story(error: Exception) -> dict[str, object]:
    fields: dict[str, object] = {"reason": f"{type(error).__name__}: {error}"}
    if isinstance(error, InvariantViolation) and error.__cause__ is not None:
        fields["cause"] = "".join(format_exception(error.__cause__))  # a bug: show where
    return fields


def _follows_entries(message: Message, source: Source) -> bool:
    return isinstance(message, StopActor) or (source.actor == "raft" and not isinstance(message, EntriesDelayed))
