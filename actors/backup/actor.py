"""The backup actor: archives the applied log every second, and from time to time a checkpoint of the store.

It is a helper of raft, and runs on the leader (docs/decisions/0047). Two tasks run side by side, so that a long copy
never delays the log.

Invariants: it writes only committed entries, and only into the generation that the log has committed, so a second
actor does no harm; no file ends in a later term than its writer has led; it holds one log file and one piece of a copy
in memory.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Final

from actors.backup.beats import PAUSE_MS, Beats
from actors.backup.clock import Clock
from actors.backup.pace import Pace
from actors.backup.space import Space
from actors.backup.tasks import Task, Tasks, call, step_by_step
from actors.runtime.actor import ActorMetrics, Source
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt, Log, Send
from backup.archive import Archive, KeyMissing
from backup.branches import count_rivals, refuse_fork
from backup.catalog import NOWHERE, STARTS_MAX, About, ArchiveError, Catalog, History, Span, Target, start_of
from backup.checkpoint import Checkpoint, check, describe
from backup.entries import last_write
from backup.gaps import Gap, gap_before
from backup.losses import find_losses
from backup.names import Copy, Generation, Point
from backup.plans import DAY_MS, with_keep
from backup.replay import Replay
from backup.succession import BEAT_MS, ceding, replacement_of
from backup.witnesses import awaits_hash, complete_hashes, is_confirmed, is_contradicted, is_needed
from config.backup import BackupConfig
from protocol.clocks import unpack_errors
from protocol.documents.status import BackupProgress
from protocol.entries import INCONSISTENT_STORE, Entry, MemberHash, time_of
from protocol.errors import Corruption, DiskFailed, NodeError, RowsChanged
from protocol.message import Message
from protocol.messages.lifecycle import StopActor
from protocol.messages.raft_applier import BuildSnapshot, CheckpointDamaged, DropSnapshot
from protocol.messages.raft_backup import (
    BACKUP,
    VERIFIED_SUFFIX,
    BackupCheckpointBuilt,
    BackupJobEnded,
    BackupReported,
    BeginGeneration,
    CompareStores,
    LogFilled,
    LogRead,
    ReadLog,
    WriteOwed,
)
from protocol.timeline import Origin
from protocol.types import ClusterId, MemberId, Millis
from storage.engine.disk import Disk
from storage.engine.engine import Engine
from storage.snapshot_dirs import snapshot_path

STOP_MS_MAX: Final = 1500
"""An actor that is to stop archives the last entries for at most this long."""
STOP_WITHOUT_DISK_MS_MAX: Final = 8000
"""The same with `restore_at_start`, where they may be lost otherwise. It is less than the supervisor waits."""
SOON_MS: Final = 50
NAME_JITTER_MS: Final = 251
"""Two drills that start together see no file of each other, and still are to name different generations."""
IDLE_ENTRIES_MAX: Final = 2000
"""Entries that are held back. Fewer than a log keeps by default, so that the next leader has them too."""
HELD_BYTES_MAX: Final = 4 << 20
LISTING_SHARE: Final = 10
"""An idle cluster lists for at most one in so many seconds."""
WITNESS_PATIENCE: Final = 10
"""A busy member can take so many times as long for its hash as this actor, which does nothing else."""
WRONG_STORE: Final = "Unless it is repaired, compare it with a restore; to keep its data, give the backup a new URL"


class BackupActor:
    """One member's turn at the backup."""

    name = BACKUP

    def __init__(
        self,
        cluster: ClusterId,
        member: MemberId,
        config: BackupConfig,
        archive: Archive,
        disk: Disk,
        open_engine: Callable[[str], Engine],
        arguments: dict[str, object],
        pace: Pace = Pace(),  # noqa: B008 - immutable
    ) -> None:
        self.metrics = ActorMetrics()
        self._config, self._pace = config, pace
        self._archive, self._disk, self._open_engine = archive, disk, open_engine
        self._tasks, self.space = Tasks(), Space(disk)
        self._beats = Beats(self._tasks, archive, config.url, pace.log_ms)
        self._checkpoint, self._member = str(arguments["name"]), member
        self._generation = Generation(cluster, int(str(arguments.get("check", 0))))
        self._revision_to_see, self._is_overdue = int(str(arguments.get("revision", 0))), arguments.get("is_overdue")
        self._term, self._known_index = (int(str(arguments.get(key, 0))) for key in ("term", "inherited"))
        self._clock = Clock(self._tasks, archive, self._term, pace.log_ms, pace.tidy_ms)
        self._sent: set[Point] = set()
        """After that index, the ends of all files that this actor has tried to write."""
        self._has_met_clone, self._skipped = False, 0
        self._owed = int(str(arguments.get("index", 0)))
        """The last write of a client that raft has named."""
        self._expected_ms = 0
        """The generation that is to have that write, before this actor has chosen one."""
        self._is_old_version = bool(arguments.get("began_old"))
        """At cluster version 0.3 a deposed leader can write files of its successor's term."""
        self._about = About(keep_ms=config.keep_ms, beats=config.restore_at_start, is_encrypted=any(archive.recipients))
        self._is_relieved = bool(self._generation.began_ms)
        """It owes the archive nothing: it only checks, has written the last entries, or another actor goes on."""
        self._rivals = 0
        """Other generations for which a restore would ask."""
        self._has_listed = self._has_noted_late = self._has_compared = self._is_time_sure = False
        self._has_matched = False
        """The files fit the log, or say that they could not be compared with it."""
        self._end = NOWHERE
        """The point after which the log is archived next."""
        self._last = NOWHERE
        """The point up to which the log is read, or was archived by earlier actors."""
        self._noted = About(keep_ms=0)
        """What it last had to note. That is not written over notes that cannot be read."""
        self._noted_voters: tuple[int, ...] = ()
        """The voters for whom a successor would wait, as far as this actor knows."""
        self._read_index = 0
        """Up to here, the entries after `_end` are only hash checks."""
        self._copied = self._hashes_after = self._needed = 0
        """The index of this actor's last copy, and of the last checkpoints compared with members and with the log."""
        self._is_doubted = self._differs_from_log = False
        """Whether a verification has failed since that copy; whether a comparison with the log has."""
        self._hashes: list[MemberHash] | None = None
        """While a copy awaits its witness: the members' hashes of their whole stores that the log has brought."""
        self._served = 0
        """No client has written after this entry, up to `_last`."""
        self._rest_until = 0
        """All members read their stores for a copy, so the growth of the log makes none due before this time."""
        self._spans: list[Span] = []
        self._gap_before: Gap | None = None
        self._resumed = 0
        """The log files up to `_end` have no gap from this index on."""
        self._quiet_since, self._listed_at, self._listing_ms = Millis(0), Millis(0), 0
        """When a log file was last written or the bucket listed; when it was listed, and how long that took."""
        self._stop_at: Millis | None = None
        self._is_filled = False
        """Raft's log has filled since the last round of reads began."""
        self._clock_offset_ms, self._verified_s, self._has_failed_verification = 0, 0, False
        self._reported: BackupReported | None = None
        self._add_handlers()

    def _add_handlers(self) -> None:
        self._handlers: Handlers[[], None] = Handlers()
        self._handlers.add(LogRead, lambda message: self._tasks.resume("log", message))
        self._handlers.add(BackupCheckpointBuilt, lambda message: self._tasks.resume("upkeep", message))
        self._handlers.add(BackupJobEnded, self._tasks.on_job_ended)
        self._handlers.add(StopActor, self._on_stop)
        self._handlers.add(WriteOwed, self._on_owed)
        self._handlers.add(LogFilled, self._on_filled)

    # --- the actor interface ----------------------------------------------------------------------

    @property
    def deadline(self) -> Millis | None:
        return min([*self._tasks.wake_at.values(), *filter(None, [self._ends_at])], default=None)

    @property
    def _ends_at(self) -> Millis | None:
        """When a stop gives up. Without the note of a new voter, a restore would not know that it lacks writes."""
        is_extended = self._has_new_voters and not self._config.restore_at_start
        return self._stop_at and Millis(self._stop_at + is_extended * (STOP_WITHOUT_DISK_MS_MAX - STOP_MS_MAX))

    def start(self, now: Millis) -> list[Effect]:
        self._clock.leads_since = now
        self._tasks.add("log", self._check() if self._generation.began_ms else self._lead(), now)
        self._tasks.add("silence", self._report_silence("check" if self._generation.began_ms else "log"), now)
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        self._set_time(now)
        self._handlers.of(message)(message)
        return []

    def wake(self, now: Millis) -> list[Effect]:
        self._set_time(now)
        self._tasks.wake()
        return []

    def end_turn(self, now: Millis) -> list[Effect]:
        effects = self._tasks.take_effects()
        report = self._report()
        if report != self._reported:
            self._reported = report
            effects.append(Send("raft", report))
        is_done = "log" not in self._tasks and not (self._clock.is_busy and self._is_relieved)
        has_ended = is_done or (self._ends_at is not None and now >= self._ends_at)
        if has_ended and not self._is_relieved:
            effects.append(Log("error", "backup_left_behind", {"archived": self._restorable.revision}))
        return [*effects, Halt("stopped")] if has_ended else effects

    def measure(self) -> None:
        """Do nothing: raft has the gauges."""

    def check_invariants(self) -> None:
        assert self._resumed <= self._end.index, "the log is archived from where it was resumed"

    def _set_time(self, now: Millis) -> None:
        if 0 < self._now < now - PAUSE_MS:
            self._beats.paused_at = now
        self._tasks.now = now

    @property
    def _now(self) -> Millis:
        return self._tasks.now

    def _on_stop(self, _message: StopActor) -> None:
        wait_ms = STOP_WITHOUT_DISK_MS_MAX if self._config.restore_at_start else STOP_MS_MAX
        self._stop_at = self._stop_at or Millis(self._now + wait_ms)
        self._tasks.hurry("log")

    def _on_filled(self, _message: LogFilled) -> None:
        self._is_filled = True
        if "log" not in self._tasks.failures:  # a bucket that fails keeps its pauses
            self._tasks.hurry("log")

    def _report_silence(self, what: str) -> Task[None]:
        """A mount that hangs fails no call. After the first listing, the lag shows that."""
        yield self._pace.tidy_ms // 2
        if not self._has_listed:
            self._tasks.fail(what, "the bucket does not answer")

    # --- a member that does not lead ---------------------------------------------------------------

    def _check(self) -> Task[None]:
        """Show that this member reaches the leader's files, and no older copy of them; and that it can write there."""
        pause_ms, began = self._pace.log_ms, self._now
        while self._stop_at is None and not (yield from self._tasks.attempt("check", self._see(self._now - began))):
            yield pause_ms
            pause_ms = min(2 * pause_ms, self._pace.tidy_ms)

    def _see(self, waited_ms: int) -> Task[bool]:
        self._has_noted_late = False
        history = self._history((yield self._list))
        if not history.is_in_use:
            raise ArchiveError(f"this member finds no file of generation {self._generation.began_ms} at its URL")
        end = history.end
        is_current = end.revision >= self._revision_to_see and end.term >= self._term and end.index >= self._owed
        is_late = not is_current and waited_ms >= self._config.interval_ms + self._pace.upload_ms
        lacks_first = waited_ms and end.term < self._term  # a leader uploads its first entry at once
        if is_late or lacks_first or (self._is_overdue and not is_current):
            read = yield from self._read(NOWHERE)
            if read.has_leader and read.generation == self._generation.began_ms:  # else nobody could have written them
                yield from self._note_late(max(end.index + 1, self._owed))
                self._has_noted_late = is_late
        if is_late:
            raise ArchiveError(
                f"the files at this member's URL lack revision {self._revision_to_see} or term {self._term}. Unless "
                "the leader is late too, it writes to another place"
            )
        yield partial(self._archive.write_note, self._generation, "seen", self._member)
        return is_current

    def _note_late(self, index: int) -> Task[None]:
        generation = self._generation._replace(began_ms=self._generation.began_ms or self._expected_ms)
        yield partial(self._archive.write_note, generation, "late", index, may_be_old=True)

    # --- the log ---------------------------------------------------------------------------------

    def _lead(self) -> Task[None]:
        yield from self._archive_log()
        if self._beats.successor:  # a request that was on its way can have arrived after that one's restore
            yield from self._tasks.attempt("log", self._note_drills(is_last=True))
        elif "log" in self._tasks.failures and not self._generation.began_ms and self._owed and self._expected_ms:
            yield from self._tasks.attempt("log", self._note_late(self._owed))  # it has stopped before it could begin
        elif self._has_new_voters:
            yield from self._tasks.attempt("log", self._note_new_voters())

    @property
    def _has_new_voters(self) -> bool:
        return bool(self._noted_voters) and not set(self._about.voters).issubset(self._noted_voters)

    def _note_new_voters(self) -> Task[None]:
        """One that has just joined can lead next, and write to another place or to none."""
        own = yield from self._note_drills()
        if own is not None and own.about and not own.unread_about:
            about = own.about.model_copy(update={"voters": self._about.voters, "peer_urls": self._about.peer_urls})
            yield partial(self._archive.write_about, own, about)
            self._noted_voters = about.voters

    def _archive_log(self) -> Task[None]:
        while (catalog := (yield from self._tasks.attempt("log", self._list_before_writing()))) is None:
            if self._stop_at is not None:
                return
            yield self._pace.log_ms
        yield from self._choose_generation(catalog)
        if self._stop_at is not None and not self._generation.began_ms:
            return
        if self._config.restore_at_start:
            self._beats.start(self._generation, self._has_its_place, lambda: self._is_held)
        self._tasks.add("upkeep", self._upkeep(), self._now)
        self._tasks.add("watch", self._keep_watch(), self._now)
        history, line = self._history(catalog), [catalog.of_timeline(each.id) for each in self._about.lineage]
        earlier = [each for found in line for each in found if each is not history]
        self._clock.start(history, earlier, self._end, lambda: self._is_held)
        self._quiet_since = self._listed_at = self._now
        entries: list[Entry] = []
        last, has_writes, write_at = self._end, False, self._now
        while True:
            began, is_last = self._now, self._stop_at is not None  # a read from before the stop can lack entries
            self._is_filled = False
            read, more = yield from self._read_to_point(last)
            yield from self._read_after_hold(last)
            last, is_replaced = Point(*read.end or last), read.is_foreign or self._is_held
            if is_replaced or read.generation != self._generation.began_ms or last.term > self._term > 0:
                self._served = max(self._served, last_write(more))
                self._is_relieved = not self._beats.successor or self._served <= self._end.index
                return  # the next actor chooses anew
            self._last = max(self._last, last)
            if read.is_cut:
                self._tasks.log("warning", "backup_log_resumed", archived=self._end.index, index=last.index)
                entries, self._end, self._resumed = [], last, last.index
                note = partial(self._archive.write_note, self._generation, "cut", last.index, may_be_old=True)
                while not (yield from self._tasks.attempt("log", call(note))):
                    yield self._pace.log_ms
            if read.is_cut or not self._has_matched:
                self._served = self._end.index
            self._has_matched, self._served = True, max(self._served, last_write(more))
            self._clock.on_read(read, more, last, self._served)
            entries += more
            if self._hashes is not None:
                self._hashes += [each for each in complete_hashes(more) if each.number > self._hashes_after]
            has_writes = bool(entries) and (has_writes or is_needed(more))
            is_copied = bool(entries) and entries[0].index <= max(self._copied, self._needed)
            is_large = len(entries) > IDLE_ENTRIES_MAX or sum(len(each.data) for each in entries) >= HELD_BYTES_MAX
            is_doubt_new = bool(entries) and last.doubts != self._end.doubts  # only a file's name shows that
            is_due = has_writes and (began >= write_at or self._stop_at is not None)
            if is_copied or is_large or is_doubt_new or is_due:
                if not (yield from self._write_log(entries, last)):
                    return
                entries, self._end, has_writes, self._quiet_since = [], last, False, self._now
                write_at = Millis(began + self._config.interval_ms - Pace().log_ms)
            self._read_index = self._read_index if has_writes else last.index
            if is_last and last.index >= read.commit and (self._is_sound(read) or self._is_relieved):
                yield from self._take_leave(read)
                if self._is_relieved:
                    return
            is_urgent = last.index < read.applied or self._is_filled or self._stop_at is not None
            yield SOON_MS if is_urgent else max(0, began + self._pace.log_ms - self._now)

    def _write_log(self, entries: list[Entry], last: Point) -> Task[bool]:
        """Write the next file; return False if the generation has ended instead."""
        # The time jumps when a machine resumes with its memory. A file would then spoil those that were written since.
        has_jumped = last.is_doubtful and not self._end.is_doubtful
        is_overtaken: bool | None = False
        while has_jumped and (is_overtaken := (yield from self._tasks.attempt("log", self._is_overtaken()))) is None:
            yield self._pace.log_ms
        if is_overtaken or self._has_met_clone:
            self._is_relieved = True
            return False
        self._sent.add(last)
        write, began = partial(self._archive.write_log, self._generation, entries, last), self._now
        while (file := (yield from self._tasks.attempt("log", call(write)))) is None:
            yield self._pace.log_ms
            if self._config.restore_at_start:
                yield from self._read(self._end)
                yield from self._read_after_hold(self._end)
            if self._is_held:
                return False
        self._clock.after_upload(file, began)
        return True

    def _on_owed(self, message: WriteOwed) -> None:
        self._owed, self._expected_ms = max(self._owed, message.index), self._expected_ms or message.generation
        if "late" not in self._tasks:
            self._tasks.add("late", self._note_owed(), Millis(self._now + STOP_MS_MAX // 3))

    def _note_owed(self) -> Task[None]:
        """A note may pass where a log file or a listing fails or hangs."""
        while self._owed > self._end.index:
            with suppress(NodeError):
                if (self._generation.began_ms or self._expected_ms) and not self._is_held:
                    return (yield from self._note_late(self._owed))
            yield self._pace.log_ms

    def _is_overtaken(self) -> Task[bool]:
        """Look for a clone, and return whether a valid file is of a later term."""
        ends: dict[str, Point] = yield partial(self._archive.ends, self._generation)
        yield from self._look_for_clone(ends)
        later = [name for name, end in ends.items() if end.term > self._term > 0]
        return bool(later and (yield partial(self._archive.has_intact, later)))

    def _has_its_place(self, catalog: Catalog) -> bool:
        """Stop if a listing shows a successor."""
        # raft also remembers what an earlier actor has noted.
        is_alone = self._beats.has_hold or (self._member,) in (self._about.voters, self._noted_voters)
        if not (self._config.restore_at_start and is_alone):
            return True
        if successor := replacement_of(catalog, self._history(catalog), self._about.lineage, self._last.revision):
            self._beats.successor = successor
            self._on_stop(StopActor())
        return successor == 0

    def _read_after_hold(self, after: Point) -> Task[None]:
        while self._is_held and not self._beats.successor:
            yield SOON_MS
            yield from self._read(after)

    @property
    def _is_held(self) -> bool:
        """Then a file could make a branch beside a successor. Late in a stop, that is better than its loss."""
        is_late = self._stop_at is not None and self._stop_at - self._now < STOP_WITHOUT_DISK_MS_MAX // 2
        return self._beats.has_hold and (bool(self._beats.successor) or not is_late)

    def _list(self) -> Catalog:
        catalog, self._has_listed = self._archive.catalog(self._generation.cluster), True
        return catalog

    def _list_before_writing(self) -> Task[Catalog]:
        catalog: Catalog = yield self._list
        read = yield from self._read(NOWHERE)
        has_begun = any(key.began_ms == read.generation and each.is_in_use for key, each in catalog.histories.items())
        refuse_fork(catalog, read.lineage, self._config.url, has_begun=has_begun)
        seen = catalog
        if catalog.strangers and not has_begun and not self._archive.recipients:  # a restore can lose id and lineage
            seen = yield partial(self._archive.catalog, is_for_node=True)
        find_encrypted = partial(
            self._archive.find_encrypted, seen, self._generation._replace(began_ms=read.generation)
        )
        if not self._archive.recipients and (folder := (yield find_encrypted)):
            raise ArchiveError(f"{folder} is encrypted, but this member has no recipients; set them, or another URL")
        for history in [each for key, each in catalog.histories.items() if key.began_ms == read.generation]:
            yield from self._look_for_clone(history.ends)
        return catalog

    def _look_for_clone(self, ends: dict[str, Point]) -> Task[bool]:
        """Note a valid file of this leader's term that is not its own; return whether all files are its own.

        A machine that resumes with its memory repeats a term. A successor can write such a file too, but then this
        leader commits no new generation.
        """
        later = {name: end for name, end in ends.items() if end.index > self._known_index and not self._is_old_version}
        strange = [name for name, end in later.items() if end.term == self._term and end not in self._sent]
        if strange and not self._has_met_clone and (yield partial(self._archive.has_intact, strange)):
            self._has_met_clone = True
            self._tasks.log("warning", "backup_clone_found", term=self._term)
        return not strange

    def _history(self, catalog: Catalog) -> History:
        return catalog.histories.get(self._generation) or History(self._generation, [])

    def _read(self, after: Point) -> Task[LogRead]:
        read: LogRead = yield ReadLog(after=after)
        if read.unix_ms is not None:
            if self._clock_offset_ms and read.unix_ms > self._unix_ms + PAUSE_MS:
                self._beats.paused_at = self._now
            self._clock_offset_ms = read.unix_ms - self._now
        self._beats.on_hold(read.hold)
        self.space.headroom_bytes = read.headroom_bytes
        self._is_time_sure, self._skipped = read.is_sure, read.skipped
        if self._is_old_version:
            self._known_index = max(self._known_index, read.commit)
        self._is_old_version = not read.voters
        lineage = read.lineage if read.lineage and read.lineage[-1].is_named else ()
        errors = tuple(unpack_errors(read.clock_errors))
        self._about = self._about.model_copy(
            update={"lineage": lineage, "voters": read.voters, "peer_urls": read.peer_urls, "clock_errors": errors}
        )
        return read

    def _read_to_point(self, after: Point) -> Task[tuple[LogRead, list[Entry]]]:
        """Return raft's last answer, and the entries from `after` to its point."""
        entries: list[Entry] = []
        while (read := (yield from self._read(after))).entries and read.end is None:
            entries += read.entries
            last = entries[-1]
            after = Point(last.index, last.term, 0, time_of(last) or 0)
        return read, [*entries, *read.entries] if read.entries else []

    @property
    def _unix_ms(self) -> int:
        """The members' time. This machine's own clock could be wrong, and have files deleted that are to be kept."""
        return self._now + self._clock_offset_ms

    def _choose_generation(self, catalog: Catalog) -> Task[None]:
        """Continue the generation that the log names if its files fit, or else begin one."""
        while (read := (yield from self._read(NOWHERE))).unix_ms is None:
            yield SOON_MS
        self._generation = self._generation._replace(began_ms=read.generation)
        history = self._history(catalog)
        is_own = history.about is None or not history.about.lineage or self._about.follows(history.about)
        is_own &= bool(read.generation) and not history.is_forked and not self._has_met_clone
        lacks = history.about.lacks if history.about else ()
        for end in dict.fromkeys((history.end, history.named_end)):
            if is_own and (yield from self._read(end)).is_foreign:
                is_own, lacks = False, (*lacks, read.generation)[-STARTS_MAX:]
        self._about = self._about.model_copy(update={"lacks": lacks})
        self._look_for_former(catalog, self._generation._replace(began_ms=read.generation or read.left_generation))
        has_moved = read.is_elsewhere and history.about is not None and history.about.peer_urls != read.peer_urls
        is_own &= not (has_moved or read.is_copy)  # an only voter that can be a drill
        for log in history.covered():  # a clone's file that the next tidying would delete
            if is_own and (yield from self._read(log.last)).is_foreign:
                is_intact = call(partial(self._archive.has_intact, [log.name]))
                is_own = (yield from self._tasks.attempt("log", is_intact)) is False
        if is_own:
            # A copy can be ahead of the log files.
            self._spans, self._end = history.spans, history.logs[-1].last if history.logs else history.end
            self._resumed, self._last = self._end.index, history.end
            # The next leader may have the old recipients again, and must not trust a log that is for these.
            ask = partial(self._archive.write_note, self._generation, "wanted", self._unix_ms, may_be_old=True)
            is_rekeyed = bool(history.copies) and history.recipients != self._archive.recipients
            while is_rekeyed and not (yield from self._tasks.attempt("log", call(ask))):
                yield self._pace.log_ms
        else:
            yield from self._begin_generation(catalog, read.generation)
        if self._end == NOWHERE:
            self._end = Point(*read.end or NOWHERE)
            self._resumed, self._last = self._end.index, self._end
        self._tasks.log("info", "backup_started", generation=self._generation.began_ms, index=self._end.index)

    def _look_for_former(self, catalog: Catalog, former: Generation) -> None:
        """Report it if the generation that the log names has lost its notes, and keep up the alarm of the last day."""
        history = catalog.histories.get(former) or History(former, [])
        if former.began_ms and history.has_lost_notes:
            self._on_vanished()
        elif history.about and self._unix_ms - history.about.vanished_ms < DAY_MS:
            self._about = self._about.model_copy(update={"vanished_ms": history.about.vanished_ms})

    def _begin_generation(self, catalog: Catalog, former_ms: int) -> Task[None]:
        """Write the first file before the log names the generation, so that every member can expect to find one."""
        jitter_ms = sum(each.id for each in self._about.lineage) % NAME_JITTER_MS
        began_ms = catalog.name_from(max(self._unix_ms, former_ms + 1)) + jitter_ms
        generation = self._generation._replace(began_ms=began_ms)
        if former_ms < self._expected_ms == max([each.began_ms for each in catalog.histories], default=0):
            generation = generation._replace(began_ms=self._expected_ms)  # the notes of this actor
        while generation in catalog.histories and generation.began_ms != self._expected_ms:
            generation = generation._replace(began_ms=generation.began_ms + 1)
        self._generation, self._expected_ms = generation._replace(began_ms=0), generation.began_ms
        history = History(generation, [])
        while self._may_lead and not (yield from self._tasks.attempt("log", call(partial(self._introduce, history)))):
            yield self._pace.log_ms
        while self._may_lead and not self._generation.began_ms:
            self._tasks.tell_raft(BeginGeneration(generation=generation.began_ms))
            yield SOON_MS
            if (yield from self._read(NOWHERE)).generation == generation.began_ms:
                self._generation, self._has_met_clone = generation, False

    @property
    def _may_lead(self) -> bool:
        """After a stop another member may have begun a generation. But an only voter's writes have no other copy."""
        return self._stop_at is None or self._is_only_voter

    @property
    def _is_only_voter(self) -> bool:
        return self._about.voters == (self._member,)

    def _introduce(self, history: History) -> bool:
        """Bring the notes of a generation up to date."""
        about = self._about
        if self._member not in [note.number for note in history.notes("seen")]:
            self._archive.write_note(history.generation, "seen", self._member, may_be_old=True)
        if history.about != about and not history.unread_about:
            self._archive.write_about(history, about)
        if not history.unread_about or about.voters == (self._member,):  # in doubt, a successor waits for nobody
            self._noted_voters = about.voters
        self._noted = about
        return True

    def _on_vanished(self) -> None:
        self._tasks.log("error", "backup_vanished", generation=self._generation.began_ms)
        self._about = self._about.model_copy(update={"vanished_ms": self._unix_ms})

    # --- copies, merging, thinning and verification ----------------------------------------------

    @property
    def _is_whole(self) -> bool:
        """Whether a copy and the log after it lead to `_end`."""
        return bool(self._spans) and self._spans[-1].last.index >= self._resumed

    @property
    def _restorable(self) -> Point:
        last = self._spans[-1].last if self._spans else NOWHERE
        return max(last, self._end) if self._is_whole else last

    def _upkeep(self) -> Task[None]:
        pace, every_ms = self._pace, self._config.verify_every_ms
        verify_at = self._now + min(every_ms or 0, pace.first_verification_ms)
        retry_ms = pace.log_ms
        while True:
            while self._is_held:
                yield SOON_MS
            if not (yield from self._tend()):
                began, failures = self._now, set(self._tasks.failures)
                while self._now - began < retry_ms and self._tasks.failures >= failures:  # or the bucket is back
                    yield pace.log_ms
                retry_ms = min(2 * retry_ms, pace.retry_ms_max)
                continue
            retry_ms, began = pace.log_ms, self._now
            while self._is_whole and self._now - began < pace.tidy_ms:
                if every_ms and self._now >= verify_at:
                    has_result = yield from self._tasks.attempt("verify", self._verify())
                    verify_at = self._now + (every_ms if has_result else min(every_ms, pace.retry_ms_max))
                yield pace.log_ms
                # A node that is to restore at its start must know whom to wait for.
                has_other_voters = len({(each.voters, each.peer_urls) for each in (self._about, self._noted)}) > 1
                if self._is_doubted or has_other_voters or self._now >= self._look_at:
                    break

    @property
    def _look_at(self) -> int:
        """When an idle cluster lists next. A busy one needs no haste: a drill lacks its entries."""
        soon_ms = max(BEAT_MS, LISTING_SHARE * self._listing_ms)
        return self._quiet_since + (soon_ms if self._config.restore_at_start else self._pace.tidy_ms)

    def _keep_watch(self) -> Task[None]:
        """List in place of the upkeep, which can copy or verify for hours."""
        while True:
            yield BEAT_MS
            if self._has_new_voters and self._stop_at is None and not self._is_held:
                with suppress(NodeError):
                    yield from self._note_new_voters()
            due = min(self._look_at, self._listed_at + self._pace.tidy_ms)
            if self._now >= due + BEAT_MS and self._stop_at is None:
                self._quiet_since = self._listed_at = self._now
                with suppress(NodeError):
                    if (yield from self._note_drills()) is None:
                        self._on_overtaken()

    def _is_sound(self, read: LogRead) -> bool:
        """Whether no copy is owed before a stop. A node without a lasting disk has the only good data."""
        return self._is_whole and not (self._is_doubted and read.is_finishing and self._config.restore_at_start)

    def _take_leave(self, read: LogRead) -> Task[None]:
        """List once more, and ask what a restore would, because no leader may follow. The upkeep repairs what fails."""
        is_last = read.is_finishing and not self._is_relieved
        self._is_relieved = not (is_last and self._config.restore_at_start)
        with suppress(NodeError):
            own = yield from self._note_drills(is_fresh=not self._is_relieved, is_last=read.is_finishing)
            self._has_met_clone |= own is None and read.is_finishing and read.voters == (self._member,)
            if own is not None and is_last:
                self._spans, self._resumed = own.spans, self._end.index
                self._is_doubted |= any(note.number not in self._about.served for note in own.notes("damaged"))
                self._is_doubted |= not self._is_whole or own.recipients != self._archive.recipients
                if own.about is None or self._member not in [note.number for note in own.notes("seen")]:
                    yield partial(self._introduce, own)
            self._is_relieved = own is None or not is_last or self._is_sound(read)

    def _note_drills(self, *, is_fresh: bool = False, is_last: bool = False) -> Task[History | None]:
        """Note descendants as branches; if `is_last`, cede. Return this generation; None if another writes it."""
        archive = self._archive.twin()
        if is_fresh:
            archive.forget()
        catalog: Catalog = yield partial(archive.catalog, self._generation.cluster)
        self._has_its_place(catalog)
        history = self._history(catalog)
        if history.is_forked or self._is_behind(history):
            return None
        if is_last and (ceded := ceding(catalog, history, self._beats.successor, self._served)):
            yield partial(archive.write_about, history, ceded)
            return history
        others = [each for each in catalog.histories.values() if not self._has_replaced(each, history)]
        lines = {each.generation.began_ms: each.timelines_after(history) for each in others}
        drills = {key: line[-1].id for key, line in lines.items() if line}
        if self._was_paused:
            drills = {key: timeline for key, timeline in drills.items() if lines[key][0].origin != Origin.RECOVERY}
        if history.about and not set(drills.values()).issubset(history.about.parted):
            branches, parted = {*history.about.branches, *drills}, {*history.about.parted, *drills.values()}
            about = history.about.model_copy(update={"branches": tuple(branches), "parted": tuple(parted)})
            yield partial(archive.write_about, history, about)
        return history

    def _has_replaced(self, other: History, own: History) -> bool:
        """Whether `other` has taken this leader's place during its pause. If it goes on, `other` is a branch."""
        is_next = other.generation.began_ms == self._beats.successor or other.continues(own)
        return self._was_paused and other.about is not None and other.about.is_successor and is_next

    @property
    def _was_paused(self) -> bool:
        """Then it can find the recovery that has replaced it, before it learns that it no longer leads."""
        return self._now < self._beats.paused_at + PAUSE_MS or self._is_held or bool(self._beats.successor)

    def _is_behind(self, history: History) -> bool:
        return history.end.index > self._last.index or history.end.term > self._last.term > 0

    def _on_overtaken(self) -> None:
        """A later leader or a copy writes here. The next actor compares those files, or begins a generation."""
        self._is_relieved = True
        self._on_stop(StopActor())

    def _look(self) -> Task[Catalog]:
        """List the archive, and believe it rather than what was written: somebody may have deleted files."""
        written, restorable, began = self._end.index, self._restorable.index, self._now
        catalog: Catalog = yield self._list
        self._quiet_since, self._listed_at, self._listing_ms = self._now, self._now, self._now - began
        if not self._has_its_place(catalog) and self._beats.successor:
            raise ArchiveError("another node has taken this one's place")
        history = self._history(catalog)
        if max((span.last.index for span in history.spans), default=0) < restorable:
            self._on_vanished()
        self._spans, self._resumed = history.spans, max(self._resumed, written)
        self._gap_before = gap_before(catalog, history)
        self._clock.on_listing(history)
        if (yield from self._look_for_clone(history.ends)):
            self._known_index = max(self._known_index, written)
            self._sent = {end for end in self._sent if end.index > written}
        is_forked = history.is_forked or self._has_met_clone
        if is_forked or self._is_behind(history):
            self._on_overtaken()
        if is_forked:
            raise ArchiveError("a copy of this cluster writes to the same URL; give it another one")
        others = [
            each
            for each in catalog.beside(self._about.lineage)
            if each is not history and not self._has_replaced(each, history)
        ]
        strangers = catalog.strangers[-STARTS_MAX:] if self._config.restore_at_start else []
        branches = tuple(each.began_ms for each in (*(other.generation for other in others), *strangers))
        parted = tuple(last.id for each in others for last in each.timelines_after(history)[-1:])
        vanished_ms = max(self._about.vanished_ms, history.about.vanished_ms if history.about else 0)
        is_successor = self._about.is_successor or bool(history.about and history.about.is_successor)
        self._about = self._about.model_copy(
            update={"branches": branches, "parted": parted, "vanished_ms": vanished_ms, "is_successor": is_successor}
        )
        self._rivals = count_rivals(catalog, history, self._about, restores_at_start=self._config.restore_at_start)
        self._about = with_keep(self._about, history, self._config.keep_ms)
        noted = self._about if self._has_compared else history.about or self._about
        is_lossy, self._about = find_losses(
            catalog, history, self._about, noted, written, self._unix_ms, is_time_sure=self._is_time_sure
        )
        if is_lossy:
            self._on_vanished()
        self._has_compared |= not history.unread_about
        return catalog

    def _tend(self) -> Task[bool]:
        """Make a copy if one is due, then merge and thin out; return whether the backup is whole."""
        catalog = yield from self._tasks.attempt("copy", self._copy_if_due())
        if catalog is None:
            # A full bucket gets room only by this.
            catalog = yield from self._tasks.attempt("tidy", self._look())
        if catalog is not None:
            if self._is_whole:  # an added file can claim to be a later one
                yield from self._tasks.attempt("end", call(partial(self._check_end, self._history(catalog))))
            keep_ms, files = self._about.keep_ms, self._pace.files_per_merge
            steps = self._archive.tidy(catalog, self._generation, self._unix_ms * self._is_time_sure, keep_ms, files)
            damaged = set(self._archive.damaged)
            yield from self._tasks.attempt("tidy", step_by_step(steps))
            if not damaged.issuperset(self._archive.damaged):
                return False  # the next round notes it, before a restart can forget it
            if self._config.url.startswith("file:"):
                yield from self._tasks.attempt("room", self._check_room(self._history(catalog)))
        return self._is_whole and "copy" not in self._tasks.failures

    def _check_end(self, history: History) -> Copy:
        """Return the copy from which the end is restored; raise `ArchiveError` if a restore would refuse that."""
        for note in history.notes("late"):
            if note.number > max(self._last.index, self._owed) and "log" not in self._tasks.failures:
                raise ArchiveError(
                    f"{note.name}: is of a write that this cluster lacks. If that was a clone's, delete it"
                )
        return history.base(Target())

    def _check_room(self, history: History) -> Task[None]:
        """Fail before a copy does. A successor serves only after its own, which shares no piece."""
        last = history.copies[-1:] if self._config.restore_at_start else ()
        yield partial(
            self._archive.check_room, sum(history.copy_bytes(at) + history.log_bytes_after(at) for at in last)
        )

    def _copy_if_due(self) -> Task[Catalog]:
        catalog = yield from self._look()
        history = self._history(catalog)
        # Recipients change because a key was lost or has leaked, so the old copy no longer counts.
        is_sound = self._is_whole and not self._is_doubted and history.recipients == self._archive.recipients
        is_sound &= not (history.hides_doubt or history.has_spoilt_copy)
        if self._pace.has_hash_checks and history.copies:  # its maker may have been outvoted since
            is_sound &= history.manifests[history.copies[-1]].only_witness in (0, self._member)
        is_sound &= history.knows_skip(self._skipped) or self._copied > 0  # raft can have that of a replaced store
        is_leaving = self._stop_at is not None and self._is_whole and not self._is_doubted
        if "log" in self._tasks.failures or self._is_relieved or is_leaving:
            return catalog
        requests = [*history.notes("wanted"), *history.notes("damaged")]
        wanted = [note for note in requests if note.number not in self._about.served]
        if has_failed := any(note.kind == "damaged" for note in wanted):
            self._on_vanished()
        if not (self._was_paused and self._about.parted):
            yield partial(self._introduce, history)
        if is_sound and not wanted and not self._is_copy_old(history):
            return catalog
        path, check_space = snapshot_path(self._checkpoint), self.space.check()
        built: BackupCheckpointBuilt = yield BuildSnapshot(name=self._checkpoint)
        try:
            if built.index is None:
                raise DiskFailed("the store has made no checkpoint")
            point, hashed, files, doubts, skipped, *_ = store = yield from self._examine(path, built.index)
            only = yield from self._compare_with_log(store, history, has_failed, is_sound and not wanted)
            self._last = max(self._last, point)
            self._sent.add(point)
            catalog = yield self._list
            taken_ms = max(self._unix_ms, point.unix_ms)
            arguments = (catalog, self._generation, self._disk, files, point, hashed, taken_ms)
            is_lasting = bool(wanted) or not is_sound
            # Whoever asks for a copy may know of damage, and a verification ends at the first that it finds.
            is_fresh = bool(wanted) or self._is_doubted or not history.may_share(self._about.vanished_ms)
            steps = self._archive.write_copy(
                *arguments,
                is_lasting=is_lasting,
                is_fresh=is_fresh,
                taken_back=doubts,
                skipped=skipped,
                is_compared=store.is_compared,
                keys_hash=store.keys_hash,
                only_witness=only,
                is_old_version=self._is_old_version,
            )
            yield from step_by_step(steps, check_space)
        except RowsChanged as error:
            self._tasks.tell_raft(CheckpointDamaged.of(self._checkpoint, error))
            raise
        finally:
            self._tasks.tell_raft(DropSnapshot(name=self._checkpoint))
        self._tasks.log("info", "backup_copied", index=point.index, revision=point.revision)
        self._copied, self._is_doubted = point.index, False
        served = tuple(dict.fromkeys([*self._about.served[-STARTS_MAX:], *(note.number for note in requests)]))
        self._about = self._about.model_copy(update={"served": served})
        for note in wanted:
            with suppress(NodeError):  # the bucket may refuse deletions
                yield partial(self._archive.delete, note)
        while self._end.index < point.index and "log" not in self._tasks.failures:
            yield SOON_MS  # or a listing would show a gap before the copy
        catalog = yield from self._look()
        yield partial(self._introduce, self._history(catalog))
        return catalog

    def _examine(self, path: str, index: int) -> Task[Checkpoint]:
        """Return what `describe` does, unless another member contradicts this store in a check after `index`.

        Only a copy that closes a gap goes without the word of another member.
        A wrong value with a valid checksum would stay in the backup after the cluster has repaired it.
        """
        if len(self._about.voters) < 2:
            return (yield from call(partial(describe, self._open_engine, path)))
        began, hashes = self._now, list[MemberHash]()
        self._hashes, self._hashes_after = hashes, index
        self._tasks.tell_raft(CompareStores())
        try:
            described = yield from call(partial(describe, self._open_engine, path))
            patience_ms = WITNESS_PATIENCE * (self._now - began)
            self._rest_until = self._now + patience_ms
            while self._now < self._rest_until + self._pace.upload_ms and not is_confirmed(self._member, hashes):
                yield SOON_MS
            until = self._now + WITNESS_PATIENCE * (self._now - began)
            while awaits_hash(self._member, hashes, needs_witness=self._pace.has_hash_checks and self._is_whole):
                if self._now >= until:
                    raise ArchiveError("the members have not compared their stores in time; it is tried again")
                yield SOON_MS
            while self._stop_at is not None:  # it can have been deposed for these very hashes, and repaired since
                yield SOON_MS
        finally:
            self._hashes = None
        if is_confirmed(self._member, hashes):
            return described._replace(is_compared=True)
        if is_contradicted(self._member, hashes):
            raise ArchiveError("this member's store differs from those of the others; a copy follows its repair")
        return described

    def _compare_with_log(self, store: Checkpoint, history: History, has_failed: bool, can_wait: bool) -> Task[int]:
        """Return `Manifest.only_witness`. Raise `ArchiveError` for a store that is wrong, so that it is never copied.

        The last copy and the log are the witness of a store that has no other. If a verification `has_failed`, a
        copy of a wrong store would make the next one pass. A copy that `can_wait` does so until its witness has room.
        """
        is_checked = not store.is_compared and self._is_whole  # otherwise a faulty copy is better than none
        check_store = cache(partial(check, self._open_engine, snapshot_path(self._checkpoint)))
        if is_checked and (yield check_store) == INCONSISTENT_STORE:
            raise ArchiveError(f"the tables of this member's store contradict each other. {WRONG_STORE}")
        has_others = len(self._about.peer_urls) > 1
        alone = self._member if has_others and not store.is_compared and store.point.revision > 1 else 0
        last = history.manifests[history.copies[-1]] if history.copies else None
        is_wanted = bool(self._config.verify_every_ms)
        if store.is_compared:  # but not in its passwords, in which members of etcd 3.4 differ
            is_own = all(each.origin != Origin.TAKEOVER for each in self._about.lineage[-1:])
            is_wanted &= is_own and last is not None and last.is_compared
        else:
            is_wanted |= has_failed or (has_others and self._pace.has_hash_checks)
        if (
            last
            and is_wanted
            and self._is_whole
            and history.knows_skip(store.skipped)
            and (yield from self._equals_log(store, (yield check_store), can_wait))
        ):
            return alone if last.only_witness == self._member else 0
        if self._differs_from_log and (self._is_whole or not self._config.restore_at_start):  # or writes wait for ever
            raise ArchiveError(f"this member's store differs from what the last copy and the log give. {WRONG_STORE}")
        return alone

    def _equals_log(self, store: Checkpoint, checked: int, can_wait: bool) -> Task[bool]:
        """Return False also if that is unknown, which leaves `_differs_from_log` as it is."""
        self._needed, damaged = store.point.index, set(self._archive.damaged)
        while self._end.index < self._needed:
            yield SOON_MS
            if "log" in self._tasks.failures:
                raise ArchiveError("the log is not uploaded yet; the copy is tried again")
        try:
            is_equal = yield partial(self._replay, Replay.confirms, store.point.index, store.hash, checked, store.auth)
        except (ArchiveError, Corruption, DiskFailed) as error:
            if isinstance(error, DiskFailed) and can_wait and self._config.verify_every_ms and not store.is_compared:
                raise
            self._tasks.log("info" if store.is_compared else "warning", "backup_copy_unchecked", reason=str(error))
            return False
        finally:
            self._is_doubted |= not damaged.issuperset(self._archive.damaged)  # so the copy shares no piece
        self._differs_from_log = not is_equal
        return bool(is_equal)

    def _is_copy_old(self, history: History) -> bool:
        is_resting = self._now < self._rest_until
        if is_resting or not history.copies or self._end.revision <= history.copies[-1].point.revision:
            return False
        copy, pace = history.copies[-1], self._pace
        return (
            self._end.unix_ms - history.latest_ms(start_of(copy)) >= min(pace.copy_ms, self._about.keep_ms)
            or self._end.index - copy.point.index >= pace.copy_entries
            or history.log_bytes_after(copy) >= max(history.copy_bytes(copy), pace.copy_bytes_min)
        )

    def _replay[Result](self, method: Callable[..., Result], *arguments: object) -> Result:
        """Call a method of `Replay` for this generation, in a directory that is deleted afterwards."""
        self._archive.read_key(self._config.identity_file)
        replay = Replay(self._archive, self._disk, self._open_engine)
        path, replay.on_progress = snapshot_path(self._checkpoint + VERIFIED_SUFFIX), self.space.check(is_replay=True)
        try:
            return method(replay, self._generation, *arguments, path=path)
        finally:
            self._disk.remove_tree(path)

    def _verify(self) -> Task[bool]:
        """Restore the backup and compare hashes; return False if a new gap or a later leader has got in the way."""
        self._archive.forget()
        try:
            last: Point = yield partial(self._replay, Replay.verify)
        except (ArchiveError, Corruption) as error:
            if not self._is_whole:
                return False
            history = self._history((yield from self._look()))
            if history.end.term > self._end.term or any(cut.number > self._last.index for cut in history.notes("cut")):
                return False
            self._has_failed_verification = True
            self._is_doubted |= not isinstance(error, KeyMissing)  # no copy helps a wrong key
            self._tasks.log("error", "backup_verification_failed", reason=str(error))
        else:
            self._verified_s, self._has_failed_verification = self._unix_ms // 1000, False
            self._tasks.log("info", "backup_verified", index=last.index, revision=last.revision)
        yield from self._look()  # it now knows the damaged files
        return True

    def _report(self) -> BackupReported:
        first, last = self._spans[-1].first if self._spans else None, self._restorable
        gap = self._spans[-2].last if len(self._spans) > 1 else self._gap_before and self._gap_before.after
        progress = BackupProgress(
            from_revision=first.revision if first else None,
            from_time=first.unix_ms / 1000 if first else None,
            to_revision=last.revision if first else None,
            to_time=max(last.unix_ms, first.unix_ms) / 1000 if first else None,
            to_term=last.term if first else None,
            to_index=last.index if first else None,
            gap_time=gap.unix_ms / 1000 if gap and first else None,
            failing=tuple(sorted(self._tasks.failures)),
            verified_time=self._verified_s or None,
            has_failed_verification=self._has_failed_verification or None,
            interval_s=self._config.interval_ms // 1000 if self._config.interval_ms > 1000 else None,
            vanished_time=self._about.vanished_ms // 1000 or None,
            branches=self._rivals or None,
            lacked_generation=max(set(self._about.lacks).intersection(self._about.branches), default=None),
            generation=self._generation.began_ms * self._has_matched or None,
            clock_ahead_s=self._clock.ahead_s,
            clock_revision=self._clock.revision,
        )
        restorable = max(last.index, self._read_index if self._is_whole else 0) if first else 0
        # raft holds an only voter's writes while they are not uploaded, and after a gap no successor could use them.
        has_gap = bool(first or self._about.vanished_ms) and not self._is_whole
        is_useless = has_gap and self._config.restore_at_start and self._is_only_voter
        return BackupReported(
            restorable=restorable,
            progress=progress.model_dump(),
            has_met_clone=self._has_met_clone,
            successor=self._beats.successor,
            beaten_at=self._beats.beaten_at,
            uploaded=restorable if is_useless else max(self._end.index, self._read_index),
            checked=self._beats.checked,
            noted_voters=self._noted_voters,
            has_noted_late=self._has_noted_late,
        )
