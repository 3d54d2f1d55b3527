"""The WAL actor: writes all `PersistEntries` of a turn as one frame with one sync.

It also scrubs the log, reads spilled entries back, and sends the peer messages that must wait for the sync.

Invariants: the writes up to a ticket are on disk before the messages of that ticket leave; tickets are acknowledged in
order, each within its `answer_within_ms`.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from itertools import accumulate

from actors.runtime.actor import ActorMetrics, Source, earlier
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import DialPeer, Effect, Halt, Log, Send, SendPeer, UpdatePeers, UpdateTimeline
from config.cluster import StorageConfig
from protocol.damage import Damage
from protocol.entries import Entry, HardState
from protocol.errors import Corruption, DiskFailed, StartRefused, UnsupportedVersion
from protocol.message import Message
from protocol.messages import lifecycle, raft_wal
from protocol.node import NodeIdentity
from protocol.types import Index, Millis
from storage.engine.disk import Disk
from storage.engine.engine import ProgressCallback, no_report
from storage.snapshot_dirs import PARTIAL_SUFFIX, STAGE_DIR
from storage.wal.writer import Segment, Wal, WalOwner

RECOVERED_BYTES_MAX = 4 * 1024 * 1024
"""Bytes of entries in one `LogRecovered` or `BacklogRead`, unless one entry is larger."""
DROP_PERIOD_MS = 100
FIRST_SCRUB_MS = 600_000
"""A start reads the log too, but maybe from the page cache."""
RETRY_SCRUB_MS = 30_000
SCRUB_SLICE_PERIOD_MS = 10
"""So a scrub reads 25 MB a second at most."""


class WalActor:
    """The actor that owns the log on disk."""

    name = "wal"

    def __init__(
        self,
        disk: Disk,
        config: StorageConfig,
        identity: NodeIdentity,
        on_progress: ProgressCallback = no_report,
    ) -> None:
        """Create the actor; it calls `on_progress` while it reads the log."""
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self._answer_at: Millis | None = None
        self._scrub_at: Millis | None = None
        self._scrub: Generator[None, None, Segment | None] | None = None
        self.durable_ticket = 0
        """The last ticket whose write is on disk, even if raft has no acknowledgement yet."""
        self.spare_bytes: Callable[[int], int] = lambda for_store: disk.free_bytes() - for_store
        """Returns the room for the log, if so many more bytes are written beside the store; set by the process."""
        self._disk = disk
        self._config = config
        self._on_progress = on_progress
        self._owner = WalOwner(identity.cluster, identity.member, identity.store)
        self._wal: Wal | None = None
        self._pending: list[raft_wal.PersistEntries] = []
        self._delayed_answer: raft_wal.EntriesPersisted | None = None
        """The acknowledgement that raft has not received yet; it must be sent at `_answer_at`."""
        self._unsent_entries: deque[Entry] = deque()
        """Recovered entries that raft has not requested yet, up to `_recovered_to`."""
        self._recovered_to = Index(0)
        self._drop_at: Millis | None = None
        self._handlers: Handlers[[Millis], list[Effect]] = Handlers()
        self._handlers.add(raft_wal.PersistEntries, self._on_persist)
        self._handlers.add(raft_wal.CutLog, self._on_cut)
        self._handlers.add(raft_wal.RecoverLog, lambda _message, _now: self._send_recovered())
        self._handlers.add(raft_wal.ReadBacklog, self._on_read)
        self._handlers.add(raft_wal.MeasureLog, self._on_measure)
        self._handlers.add(raft_wal.PeersChanged, lambda message, _now: [UpdatePeers(dict(message.peers))])
        self._handlers.add(raft_wal.TimelineChanged, lambda message, _now: [UpdateTimeline(message.timeline)])
        self._handlers.add(raft_wal.PeerReached, lambda message, _now: [DialPeer(message.member)])
        self._handlers.add(lifecycle.ActorStarted, lambda _message, _now: [])
        self._handlers.add(lifecycle.StopActor, self._on_stop)

    def start(self, now: Millis) -> list[Effect]:
        """Recover the log; halt with the reason if that fails."""
        try:
            self._wal = Wal.open(self._disk, self._owner, self._config.wal_segment_bytes, self._on_progress)
        except (Corruption, StartRefused) as error:
            damage = None if isinstance(error, UnsupportedVersion) else Damage.LOG
            return [Halt(str(error), failed=True, fatal=True, damage=damage)]
        except DiskFailed as error:
            return [Halt(str(error), failed=True, fatal=True)]
        self._recovered_to = self._wal.mark.index
        self._plan_scrub(now, min(FIRST_SCRUB_MS, self._config.scrub_interval_ms))
        if self._wal.torn_bytes:
            return [Log("warning", "wal_tail_cut", {"bytes": self._wal.torn_bytes, "where": self._wal.torn_at})]
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        return self._handlers.of(message)(message, now)

    def wake(self, now: Millis) -> list[Effect]:
        """Send a delayed acknowledgement, read a slice of the log, and delete segments, when these are due."""
        if self.deadline is None or now < self.deadline:
            return []
        effects = self._answer() if self._answer_at is not None and now >= self._answer_at else []
        if self._scrub_at is not None and now >= self._scrub_at:
            effects += self._halt_on_disk_failure(lambda: self._advance_scrub(now))
        if self._drop_at is not None and now >= self._drop_at:
            effects += self._halt_on_disk_failure(lambda: self._drop_more(now))
        return effects

    def end_turn(self, now: Millis) -> list[Effect]:
        """Write the turn's entries as one frame, sync once, and send the messages that waited."""
        return self._halt_on_disk_failure(lambda: self._write_pending(now)) if self._pending else []

    def measure(self) -> None:
        """Do nothing: this actor has no gauges."""

    def check_invariants(self) -> None:
        tickets = [message.ticket for message in self._pending]
        assert tickets == sorted(tickets), f"tickets are not in order: {tickets}"

    def _on_persist(self, message: raft_wal.PersistEntries, _now: Millis) -> list[Effect]:
        self._pending.append(message)
        return []

    def _on_cut(self, message: raft_wal.CutLog, now: Millis) -> list[Effect]:
        return self._halt_on_disk_failure(
            lambda: [*self._write_pending(now), *self._answer(), *self._cut(message, now)]
        )

    def _on_read(self, message: raft_wal.ReadBacklog, _now: Millis) -> list[Effect]:
        assert self._wal is not None, "the log is open"
        reader, after = message.reader, message.after
        try:
            entries = self._wal.blocks.read(Index(after + 1))[: message.last - after]
        except (Corruption, DiskFailed) as error:
            return [Send("raft", raft_wal.BacklogRead(reader=reader, after=after, failure=str(error)))]
        fitting = bisect_right(list(accumulate([len(entry.data) for entry in entries])), RECOVERED_BYTES_MAX)
        part = tuple(entries[: max(fitting, 1)])
        return [Send("raft", raft_wal.BacklogRead.make(reader=reader, after=after, entries=part, failure=""))]

    def _on_measure(self, message: raft_wal.MeasureLog, _now: Millis) -> list[Effect]:
        assert self._wal is not None, "the log is open"
        spare_bytes = 0
        with suppress(DiskFailed):
            spare_bytes = self.spare_bytes(message.copy_bytes and max(message.copy_bytes - self._received_bytes(), 0))
        return [Send("raft", raft_wal.LogMeasured(size_bytes=self._wal.size_bytes, spare_bytes=spare_bytes))]

    def _received_bytes(self) -> int:
        size = 0
        with suppress(DiskFailed):  # the receiver renames its directory at the end
            for stage in [
                f"{STAGE_DIR}/{name}" for name in self._disk.list(STAGE_DIR) if name.endswith(PARTIAL_SUFFIX)
            ]:
                for name in self._disk.list(stage):
                    with closing(self._disk.open(f"{stage}/{name}")) as file:
                        size += file.size()
        return size

    def _on_stop(self, _message: lifecycle.StopActor, now: Millis) -> list[Effect]:
        effects = self._halt_on_disk_failure(lambda: [*self._write_pending(now), *self._answer()])
        if self._wal is not None:
            self._wal.close()
        return [*effects, Halt("stopped")]

    def _halt_on_disk_failure(self, work: Callable[[], list[Effect]]) -> list[Effect]:
        try:
            return work()
        except DiskFailed as error:
            # No retry: after a failed sync the page cache can contain data that is not on disk.
            self._pending = []
            return [Halt(str(error), failed=True, fatal=True)]

    def _write_pending(self, now: Millis) -> list[Effect]:
        pending, self._pending = self._pending, []
        if not pending:
            return []
        wal = self._wal
        assert wal is not None, "the log is open before the first write"
        hard_state: HardState | None = None
        entries: tuple[Entry, ...] = ()
        for message in pending:
            if message.hard_state is not None:
                hard_state = message.hard_state
            entries = entries + message.entries if entries else message.entries
        if hard_state is not None or entries:
            size = wal.append(hard_state, entries)
            self.metrics.count("etcd_disk_wal_write_bytes_total", size)
        newest = pending[-1]
        self.durable_ticket = newest.ticket
        effects: list[Effect] = [
            SendPeer(held.to, held.body, held.bulk) for message in pending for held in message.outbound
        ]
        self._delayed_answer = raft_wal.EntriesPersisted.make(ticket=newest.ticket, last=newest.last)
        answer_within_ms = min(message.answer_within_ms for message in pending)
        if not answer_within_ms:
            return effects + self._answer()
        due = Millis(now + answer_within_ms)
        self._answer_at, self.deadline = earlier(self._answer_at, due), earlier(self.deadline, due)
        return effects

    def _answer(self) -> list[Effect]:
        answer, self._delayed_answer = self._delayed_answer, None
        self._answer_at, self.deadline = None, earlier(self._scrub_at, self._drop_at)
        return [] if answer is None else [Send("raft", answer)]

    def _plan_scrub(self, now: Millis, wait_ms: int) -> None:
        self._scrub_at = Millis(now + wait_ms) if wait_ms else None
        self.deadline = earlier(self._answer_at, earlier(self._scrub_at, self._drop_at))

    def _plan_drop(self, wal: Wal, now: Millis) -> None:
        self._drop_at = Millis(now + DROP_PERIOD_MS) if wal.has_obsolete_segment else None
        self.deadline = earlier(self._answer_at, earlier(self._scrub_at, self._drop_at))

    def _drop_more(self, now: Millis) -> list[Effect]:
        assert self._wal is not None, "the log is open"
        self._wal.drop_segments()
        self._plan_drop(self._wal, now)
        return []

    def _advance_scrub(self, now: Millis) -> list[Effect]:
        """Damage costs nothing if raft has the entries in memory, and they reach the store before the next start."""
        wal, damaged, effects = self._wal, None, list[Effect]()
        assert wal is not None, "the log is open"
        self._scrub = self._scrub or wal.scrub_slices()
        try:
            next(self._scrub)
        except StopIteration as end:
            damaged = end.value
        except DiskFailed as error:
            effects.append(Log("error", "scrub_failed", {"reason": str(error)}))
        else:
            self._plan_scrub(now, SCRUB_SLICE_PERIOD_MS)
            return []
        self._scrub = self.metrics.status.damaged_log = None
        self._plan_scrub(now, self._config.scrub_interval_ms)
        return effects if damaged is None else self._retire(wal, damaged, now)

    def _retire(self, wal: Wal, damaged: Segment, now: Millis) -> list[Effect]:
        if (until := wal.retire(damaged)) is None:
            self._plan_scrub(now, min(RETRY_SCRUB_MS, self._config.scrub_interval_ms))
            self.metrics.status.damaged_log = damaged.path
            remedy = "make room on the disk, and do not restart this member before the file is deleted"
            return [Log("error", "log_damaged", {"file": damaged.path, "remedy": remedy})]
        log = Log("error", "log_damaged", {"file": damaged.path, "remedy": "check the disk; a cut deletes this file"})
        return [log, Send("raft", raft_wal.LogDamaged(until=until))]

    def _cut(self, message: raft_wal.CutLog, now: Millis) -> list[Effect]:
        wal = self._wal
        assert wal is not None, "the log is open before the first cut"
        self.metrics.count("etcd_disk_wal_write_bytes_total", wal.set_mark(message.mark))
        self._plan_drop(wal, now)
        return [Send("raft", raft_wal.LogCut(ticket=message.ticket))]

    def _send_recovered(self) -> list[Effect]:
        """Send the next part of the log, which can be larger than the memory."""
        wal, unsent = self._wal, self._unsent_entries
        assert wal is not None, "the log is open"
        part: list[Entry] = []
        size = 0
        while unsent or self._recovered_to < wal.last_index:
            if not unsent:
                try:
                    unsent.extend(wal.blocks.read(Index(self._recovered_to + 1)))
                except (Corruption, DiskFailed) as error:
                    damage = Damage.LOG if isinstance(error, Corruption) else None
                    return [Halt(str(error), failed=True, fatal=True, damage=damage)]
                self._recovered_to = unsent[-1].index
            size += len(unsent[0].data)
            if part and size > RECOVERED_BYTES_MAX:
                break
            part.append(unsent.popleft())
        recovered = raft_wal.LogRecovered(
            mark=wal.mark, hard_state=wal.hard_state, entries=tuple(part), final=not unsent
        )
        return [Send("raft", recovered)]
