"""The backlog: committed entries that have left the memory, and that the WAL keeps for the applier or a follower.

A member spills entries while they wait for its new store, and a leader keeps those after a follower's snapshot. Each
reader has a window, a `Log` that slides over the WAL. It is the source of ordinary appends or of the applier's entries,
so neither knows of all this.
Invariants: a window has one read and the entries on their way to its reader; the backlog grows only while it leaves as
much of the disk free as it takes.
"""

from dataclasses import dataclass
from typing import Final

from actors.raft.effects import ActorEffects
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Halt, Log, Send
from protocol.messages.raft_wal import BacklogRead, LogMeasured, MeasureLog, ReadBacklog
from protocol.types import NO_MEMBER, Index, MemberId, Millis
from raft import snapshot
from raft.core import Raft
from raft.follower import LAG_FACTOR
from raft.log import Log as RaftLog
from raft.progress import Progress, ProgressState

KEPT_ELECTION_TIMEOUTS: Final = 60
"""The entries for a follower outlast this long its silence, or a relapse after it has caught up."""
REPORT_INTERVAL_MS: Final = 10_000
LIMIT_BYTES_MIN: Final = 1 << 30
"""Above this, a backlog for followers is at most as large as the store: one that is further behind cannot catch up."""


@dataclass(slots=True)
class Need:
    """A follower needs the entries `after` this one."""

    after: Index
    needed_at: Millis


class Backlog:
    """What this member keeps only on its disk, and the reads of it."""

    def __init__(self, actor: ActorEffects) -> None:
        self.lacks_room = False
        """According to the last measurement."""
        self.copy_bytes = 0
        """The size of the last snapshot that was offered, until one has arrived: the next attempt needs that too."""
        self._actor = actor
        self._needs: dict[MemberId, Need] = {}
        self._reading: set[MemberId] = set()
        self._unreadable_after: Index | None = None
        self._limit_bytes: int | None = None
        """None unless a snapshot was sent: a member with a damaged store can send nothing but its entries."""
        self._given_up_until = Index(0)
        self._measure_at: Millis | None = Millis(0)
        """The earliest time for the next measurement; None during one."""
        self._reported_at = Millis(0)

    def add_handlers(self, handlers: Handlers[[Raft, Millis], None]) -> None:
        handlers.add(BacklogRead, self._on_read)
        handlers.add(LogMeasured, self._on_measured)

    @property
    def is_needed(self) -> bool:
        """Whether entries are kept for a follower."""
        return bool(self._needs)

    def keep_for(self, core: Raft, follower: MemberId, after: Index, store_bytes: int) -> None:
        self._needs[follower] = Need(after, core.now)
        self._limit_bytes = core.config.max_log_bytes + max(LIMIT_BYTES_MIN, store_bytes)

    def end(self, follower: MemberId) -> None:
        self._needs.pop(follower, None)

    def needed_after(self) -> Index | None:
        """Return the entry up to which the followers let the WAL be cut; None: any."""
        return min((need.after for need in self._needs.values()), default=None)

    def end_turn(self, core: Raft, sending_to: MemberId | None, *, is_damaged: bool) -> None:
        """Move the windows, and spill what waits for the applier."""
        log = core.log
        if snapshot.should_spill(core):
            self.measure(core)
        if core.applying < log.mark.index and not core.lacks_store:
            window = core.backlog = _window(log, core.backlog, core.applied, core.applying)
            if core.applying == window.last.index and window.bytes_in_memory < core.config.max_unapplied_bytes:
                self._read(core, core.member, window)
        else:
            core.backlog = None
        if core.leading is not None:
            for progress in core.leading.progress.values():
                self._serve(core, progress)
        elif is_damaged and core.leader == NO_MEMBER and log.start.index >= self._given_up_until:
            # This member may have to lead, and can send no snapshot to those that are behind.
            others = [voter for voter in core.configuration.all_voters() if voter != core.member]
            self._needs = {voter: Need(log.start.index, core.now) for voter in others}
        timeout_ms = core.config.election_timeout_ms
        for follower, need in list(self._needs.items()):
            if follower == sending_to:
                need.needed_at = core.now
            is_over = core.now - need.needed_at > KEPT_ELECTION_TIMEOUTS * timeout_ms or need.after < log.start.index
            if is_over or core.leader not in (NO_MEMBER, core.member):
                del self._needs[follower]
        if not self._needs:
            self._limit_bytes = None

    def _serve(self, core: Raft, progress: Progress) -> None:
        log, follower, previous = core.log, progress.member, Index(progress.next_index - 1)
        is_active = progress.replied_since(Millis(core.now - core.config.election_timeout_ms))
        is_reader = log.start.index <= previous < log.mark.index and progress.state is not ProgressState.SNAPSHOT
        if is_reader and (is_active or progress.last_reply_at is None):
            # The entry before the next append stays, because that has its checksum.
            window = progress.backlog = _window(log, progress.backlog, Index(previous - 1), previous)
            unsent_bytes = window.bytes_between(previous, window.last.index)
            if window.last.index < log.mark.index and unsent_bytes <= core.config.max_append_bytes:
                self._read(core, follower, window)
            if is_active and follower not in self._needs and log.start.index >= self._given_up_until:
                self._needs[follower] = Need(log.start.index, core.now)
        else:
            progress.backlog = None
        need = self._needs.get(follower)
        if need is not None:
            need.after = max(need.after, progress.matched)
            if is_active and progress.matched < log.mark.index:
                need.needed_at = core.now

    def _read(self, core: Raft, reader: MemberId, window: RaftLog) -> None:
        if reader not in self._reading and window.last.index != self._unreadable_after:
            self._reading.add(reader)
            read = ReadBacklog(reader=reader, after=window.last.index, last=core.log.mark.index)
            self._actor.emit(Send("wal", read))

    def _on_read(self, message: BacklogRead, core: Raft, now: Millis) -> None:
        self._reading.discard(message.reader)
        progress = None if core.leading is None else core.leading.progress.get(message.reader)
        window = core.backlog if message.reader == core.member else None if progress is None else progress.backlog
        if window is None or window.last.index != message.after or message.after < core.log.start.index:
            return
        if message.failure:
            self._on_failure(message, core)
            return
        window.append(message.entries)
        window.persisted(window.last)
        if now - self._reported_at >= REPORT_INTERVAL_MS:
            self._reported_at = now
            left = core.log.last.index - message.after
            self._actor.log("backlog_being_read", {"for": f"{message.reader:x}", "entries_left": left})

    def _on_failure(self, message: BacklogRead, core: Raft) -> None:
        """Cut the entries, so that the follower gets a snapshot. If no store has them, a start judges the log."""
        if message.after >= core.applied:
            self._actor.halt(Halt(message.failure, failed=True))
        else:
            self._unreadable_after = message.after
            core.damaged_until = max(core.damaged_until, Index(message.after + 1))
            self._give_up(core, message.failure)

    def measure(self, core: Raft) -> None:
        """Ask whether the disk has room for the backlog."""
        if self._measure_at is not None and core.now >= self._measure_at:
            self._measure_at = None
            self._actor.emit(Send("wal", MeasureLog(copy_bytes=self.copy_bytes * core.lacks_store)))

    def _on_measured(self, message: LogMeasured, core: Raft, now: Millis) -> None:
        # After a refusal the log still grows by what the memory holds.
        self.lacks_room = message.spare_bytes < message.size_bytes + LAG_FACTOR * core.config.max_unapplied_bytes
        self._measure_at = Millis(now + core.config.heartbeat_interval_ms * self.lacks_room)
        if not self.lacks_room and snapshot.should_spill(core):
            snapshot.spill(core)
            self._actor.log("log_spilled", {"index": core.log.mark.index, "bytes": message.size_bytes})
        if self._needs and message.spare_bytes < message.size_bytes:
            self._give_up(core, "too little of the disk would be free for the log and the store")
        elif self._limit_bytes is not None and message.size_bytes > self._limit_bytes and not core.waits_for_store:
            self._give_up(core, "it is larger than the store, because the writes are faster than the follower's link")

    def _give_up(self, core: Raft, reason: str) -> None:
        self._needs, self._given_up_until = {}, core.log.mark.index
        self._actor.emit(Log("warning", "backlog_given_up", {"reason": reason}))


def _window(log: RaftLog, window: RaftLog | None, done: Index, previous: Index) -> RaftLog:
    """Return `window` without the entries up to `done`; or a new one, if it lacks `previous`."""
    if window is None or window.term_at(previous) is None:
        return RaftLog(log.position_at(previous))
    if done > window.mark.index:
        window.cut(window.position_at(done))
    return window
