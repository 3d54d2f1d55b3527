"""What raft does for the backup: it runs that actor while this member leads, and hands it the applied entries.

The backup asks about once a second, so a put does no work for it. raft reports the backup's metrics, because they must
also tell of an actor that has crashed or hangs. On the other members the actor runs for a moment from time to time, to
check that they could take over.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from actors.raft.effects import ActorEffects
from actors.raft.fence import Fence
from actors.raft.handover import is_outvoted
from actors.raft.lag import Lag, unread_share
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Halt, Log, Send, SpawnHelper
from backup.entries import last_write
from backup.names import FILE_ENTRIES_MAX
from protocol.caller import decode_token_assignment, encode_token_assignment, hash_prefix
from protocol.commands import CommandKind, decode_kinds_and_bodies, encode_batch
from protocol.documents.status import BackupProgress
from protocol.entries import Entry, EntryKind, LogPosition, highest_time, time_of, with_time_of
from protocol.messages.lifecycle import StopActor
from protocol.messages.peer import Fitness
from protocol.messages.raft_applier import BuildSnapshot, DropSnapshot
from protocol.messages.raft_backup import (
    BACKUP,
    VERIFIED_SUFFIX,
    BackupCheckpointBuilt,
    BackupReported,
    BeginGeneration,
    CompareStores,
    LogFilled,
    LogRead,
    PointApplied,
    PointFields,
    ReadLog,
    RecordClocks,
    WriteOwed,
)
from protocol.terms import contradict
from protocol.timeline import Origin, has_fork
from protocol.types import NO_MEMBER, NO_STORE, Index, MemberId, Millis, Term
from protocol.versions import V0_4
from raft import membership
from raft.configuration import Configuration
from raft.core import Raft
from raft.log import Log as RaftLog
from raft.recovery import moved_urls

POINT_DISTANCE_BYTES: Final = 4 << 20
"""Entries between two points that are remembered. A file of the backup ends at a point."""
POINT_DISTANCE_BYTES_MAX: Final = 100 << 20
"""A restart forgets the points. More than this would not fit into a file, so it becomes a gap."""
READ_BYTES_MAX: Final = 8 << 20
FILLED_SHARE: Final = 1 / 8
"""With so much of the log unread, the actor does not wait for its next second."""
RESTART_MS: Final = 1000
RESTART_MS_MAX: Final = 60_000
"""The pause before the actor starts again doubles with each crash, until one has run for this long."""
CHECK_MS: Final = 600_000
"""Between two checks that this member sees the backup, if the last one has passed."""
NOTING_MS: Final = 4000
"""For so long a handover waits until the backup names its target. etcdctl gives up after 5 s."""
FAILING_MS: Final = 10_000
"""When a leader's uploads are late by so much, the others check whether theirs would."""


class BackupFeed:
    """The backup actor of this member, and what it reads."""

    def __init__(self, actor: ActorEffects) -> None:
        self.points: deque[PointFields] = deque()
        """Oldest first. Empty on a node without a backup."""
        self.highest: tuple[int, int] = 0, 0
        """An applied index, and the highest time of the store up to there."""
        self._headroom_bytes, self._clock_errors, self._terms = 0, b"", b""
        self._may_wake = False
        """The actor has read since it was last woken."""
        self.skipped = Index(0)
        """An entry that no restore could apply either, so that the backup must go on from a copy."""
        self.fence: Fence | None = None
        self.copied_generation: Callable[[], int] = int
        """Returns `Memory.copied_generation`; set by the actor."""
        self.settings = Fitness()
        self._is_outvoted = self._leader_fails = False
        self.uploads, self._restorable = Lag(), Lag()
        """Up to the end of the log files, and of what a copy before them makes restorable."""
        self.is_finishing = False
        """The node is to stop, and waits only for the last upload."""
        self._is_owed = False
        """This member has led at a time for which no actor has started."""
        self._is_last = False
        """The latest actor was started for the stop."""
        self._actor = actor
        self._name = ""
        """That of the running actor's checkpoint; empty if none runs."""
        self._term: Term | None = None
        """The term in which this member leads."""
        self._last_led = self._archived_term = Term(0)
        self._led_ms = 0
        """The time of its log when it last led. A later one would name a generation after the next leader's."""
        self._began_old = False
        """The last term that it has led began at cluster version 0.3."""
        self._inherited = 0
        """Up to this index, the files of the term that the last actor has archived can be its own."""
        self._spawned = 0
        self._spawned_at = self._spawn_at = self._remind_at = Millis(0)
        self._pause_ms = 0
        self._report = BackupReported(restorable=0, progress={})
        self._is_check = False
        """The running actor only checks."""
        self._checked = self._checked_term = 0
        """The generation and the term of the last check. Each leader can write to another place."""
        self._check_at = Millis(0)
        self._hook = actor.hook("backup", self._end_turn)
        """Planned from the first point on."""

    def add_handlers(self, handlers: Handlers[[Raft, Millis], None]) -> None:
        handlers.add(PointApplied, self._on_point)
        handlers.add(ReadLog, self._on_read)
        handlers.add(BeginGeneration, lambda message, core, _now: membership.begin_generation(core, message.generation))
        handlers.add(BackupReported, self._on_report)
        handlers.add(BackupCheckpointBuilt, self._on_built)
        handlers.add(CompareStores, lambda message, _core, _now: self._actor.emit(Send("gateway", message)))
        handlers.add(RecordClocks, lambda message, _core, _now: self._actor.emit(Send("gateway", message)))
        handlers.add(BuildSnapshot, lambda message, _core, _now: self._actor.emit(Send("applier", message)))
        handlers.add(DropSnapshot, lambda message, _core, _now: self._actor.emit(Send("applier", message)))

    def _end_turn(self, core: Raft, now: Millis) -> bool:
        if self.is_finishing:
            return False
        self._follow_leadership(core, now)
        if self._term is not None:
            self._led_ms = core.log.unix_ms
            self.uploads.on_commit(core.commit, now)
            if now >= self._remind_at and self.uploads.late_ms(now) >= FAILING_MS:
                self._remind_at = Millis(now + FAILING_MS)
                self._remind()
        return True

    def _remind(self) -> None:
        """Let the actor note what it lacks. It cannot know that, because it reads nothing during an upload."""
        if (core := self._actor.core) is not None and self._name and not self._is_check:
            table = core.configuration
            generation = 0 if has_fork(table.lineage) else table.generation or self._led_ms
            self._actor.emit(Send(BACKUP, WriteOwed(index=_last_write(core), generation=generation)))

    def _stop_actor(self) -> None:
        self._remind()
        self._actor.emit(Send(BACKUP, StopActor()))

    def _follow_leadership(self, core: Raft, now: Millis) -> None:
        """Start or stop the actor. It starts when the leader has applied an entry of its own term."""
        term = core.term if core.leading is not None else None
        self._is_owed = self._term is not None and (not self._name or self._is_check)
        self._is_owed &= not self._is_outvoted or self.fence is not None  # without a disk, the writes would be lost
        if term != self._term:
            self._term, self._last_led = term, term or self._last_led
            self.uploads.clear()
            self._restorable.clear()
            self._began_old = self._began_old if term is None else core.version < V0_4
            self._report = BackupReported(restorable=0, progress={})
            core.backup_needs_after = core.log.mark.index
            if self._name:
                self._stop_actor()
        generation = core.configuration.generation
        if self._name:
            if self._is_check and self._checked not in (0, generation):  # it could wait for ever for an ended one
                self._checked = 0
                self._actor.emit(Send(BACKUP, StopActor()))
            return
        if term is None:
            point = self.points[-1]
            if core.member not in core.configuration.members:
                return  # it replays the log from before it has joined, which can be that of a fork's original
            if generation and (generation != self._checked or point[1] != self._checked_term or now >= self._check_at):
                self._checked, self._checked_term = generation, point[1]
                wanted = {"check": generation, "term": point[1], "revision": point[2]}
                wanted["index"] = _last_write(core)  # users and leases raise no revision
                self._spawn(now, {**wanted, "is_overdue": self._leader_fails})
        elif term == self.points[-1][1] and now >= self._spawn_at and not self._is_outvoted:
            self._spawn(now, {})

    def fitness(self, now: Millis) -> Fitness:
        fails = self.uploads.late_ms(now) >= FAILING_MS
        return self.settings._replace(fails_backup=fails, misses_backup=self._report.has_noted_late)

    def lacks_voter(self, core: Raft, member: MemberId) -> bool:
        """Whether this leader has yet to note in the backup that `member` votes."""
        noted = self._report.noted_voters
        return bool(noted) and member not in noted and core.configuration.is_voter(member)

    def is_stuck(self, now: Millis) -> bool:
        """Whether it also gets no further. A slow leader stays, because only it keeps its log for the backup."""
        return min(self.uploads.late_ms(now), now - self.uploads.moved_at) >= FAILING_MS

    def on_fitness(self, core: Raft, others: dict[MemberId, Fitness], now: Millis) -> None:
        """Take what the other voters have said last."""
        self._is_outvoted = is_outvoted(core, self.fitness(now), others)
        self._leader_fails = others.get(core.leader, Fitness()).fails_backup
        if self._leader_fails:
            self._check_at = min(self._check_at, Millis(self._spawned_at + FAILING_MS))

    def finish(self, now: Millis) -> bool:
        """Have the last entries archived, because raft is to stop. Return whether that has ended."""
        if self._name and not self.is_finishing:
            self._stop_actor()
        self.is_finishing = True
        if self._is_owed and not self._name:
            self._spawn(now, {})
        return not self._is_owed and (not self._name or self._is_check)

    def _spawn(self, now: Millis, arguments: dict[str, object]) -> None:
        self._spawned, self._spawned_at, self._is_check = self._spawned + 1, now, bool(arguments)
        self._is_owed, self._is_last = self._is_owed and self._is_check, self.is_finishing
        self._name = f"{BACKUP}-{self._actor.identity.incarnation}-{self._spawned}"
        has_begun = self._actor.core is not None and _may_have_files(self._actor.core.configuration)
        if not self._is_check:
            is_first = self._archived_term != self._last_led
            inherited, began_old = 0 if is_first else self._inherited, is_first and self._began_old
            arguments = {"term": self._last_led, "inherited": inherited, "began_old": began_old}
            self._archived_term = self._last_led
        is_fork = self._actor.core is not None and has_fork(self._actor.core.configuration.lineage)
        common = {"name": self._name, "has_begun": has_begun, "is_fork": is_fork}
        self._actor.emit(SpawnHelper(BACKUP, {**common, **arguments}))

    def on_started(self, core: Raft) -> None:
        is_outdated = (core.leading is None) != self._is_check or (self._is_check and not self._checked)
        self._remind_at = Millis(0)
        if is_outdated or self.is_finishing:  # it had no link yet
            self._stop_actor()

    def on_ended(self, failure: str, now: Millis) -> None:
        """Delete what the actor has left, and plan its next start."""
        name, self._name = self._name, ""
        if self.fence is not None and self.fence.successor:  # as at a start, which then names the remedies
            reason = f"while this node was silent, another has taken its place, with generation {self.fence.successor}"
            self._actor.halt(Halt(f"{reason}; see `actd backup list`", failed=True, fatal=True))
        if self._is_check:
            self._check_at = Millis(now + (RESTART_MS_MAX if failure else CHECK_MS))
            return
        for directory in (name, name + VERIFIED_SUFFIX) if name else ():
            self._actor.emit(Send("applier", DropSnapshot(name=directory)))
        self._inherited = 0 if self._report.has_met_clone else self.points[-1][0]
        # The next one parts from the clone, or a restore would take that for this cluster's end.
        self._is_owed |= self.is_finishing and self._report.has_met_clone and not self._is_last
        is_repeated = failure and now - self._spawned_at < RESTART_MS_MAX and self.fence is None  # or its beats end
        self._pause_ms = min(max(2 * self._pause_ms, RESTART_MS), RESTART_MS_MAX) if is_repeated else 0
        self._spawn_at = Millis(now + max(self._pause_ms, RESTART_MS))
        if failure:
            if self._term is not None:
                failing = BackupProgress.model_validate(self._report.progress).failing
                self._report.progress["failing"] = sorted({*failing, "process"})
            self._actor.emit(Log("error", "backup_failed", {"task": "process", "reason": failure}))

    def _on_point(self, message: PointApplied, core: Raft, _now: Millis) -> None:
        points, log, self.highest = self.points, core.log, (message.point[0], message.highest_ms)
        while points and points[0][0] <= log.mark.index:
            points.popleft()
        before = points[-2][0] if len(points) > 1 else log.mark.index
        is_near = points and log.bytes_between(Index(before), Index(points[-1][0])) < POINT_DISTANCE_BYTES
        if is_near and points[-1][4] == message.point[4]:  # a file ends where the count of doubts changes
            points.pop()
        points.append(message.point)
        self._headroom_bytes, self._clock_errors = message.headroom_bytes, message.clock_errors
        self._terms = message.terms or self._terms
        self._hook.plan()
        if self._may_wake and self._name and self._term is not None and unread_share(core) > FILLED_SHARE:
            self._may_wake = False
            self._actor.emit(Send(BACKUP, LogFilled()))

    def highest_ms(self, log: RaftLog) -> int:
        """Return the highest time that this member's history has had; 0 if that is unknown."""
        if self.highest[0] < log.mark.index:
            return 0
        return highest_time(self.highest[1], log.between(Index(log.mark.index + 1), log.last.index))

    def _on_read(self, message: ReadLog, core: Raft, now: Millis) -> None:
        after, log, self._may_wake = Index(message.after[0]), core.log, not self._is_check
        unix_ms, is_sure = core.wall_clock(now) or (None, False)
        found: dict[str, object] = {}
        end = next((point for point in self.points if point[0] > after), None)
        has_other_term = after < log.mark.index and contradict(self._terms, LogPosition(Term(message.after[1]), after))
        if has_other_term or (after < log.mark.index and _is_later(message.after, log, self.points[-1])):
            found = {"is_foreign": True}
        elif after < max(log.mark.index, self.skipped) or message.after[1] == 0:
            found = {"is_cut": True, "end": self.points[-1]}
        elif _contradicts(log, message.after):
            found = {"is_foreign": True}
        elif end and _is_too_much(log, after, Index(end[0])):
            found = {"is_cut": True, "end": self.points[-1]}
        elif end:
            entries = log.slice(Index(after + 1), end[0] - after, READ_BYTES_MAX)
            entries = tuple(map(_without_secrets, entries))
            if membership.committed_configuration(core).version < V0_4:  # when it rises, those tokens end
                entries = tuple(map(_without_tokens, entries))
            found = {"entries": entries, "end": end if entries[-1].index == end[0] else None}
        if "is_cut" in found and message.after[1] and core.leading is None and not self.is_finishing:
            found = {"is_foreign": True}  # the next leader may have these entries, and a noted gap would stay
        core.backup_needs_after = Index(self.points[-1][0]) if "is_cut" in found else after
        committed = membership.committed_configuration(core)
        urls = listed = committed.voter_urls()
        if is_alone := committed.voters == (core.member,):
            urls = (moved_urls(committed.members[core.member], self._actor.identity.peer_urls),)
        read = LogRead(
            lineage=committed.timelines,
            voters=committed.voters if committed.version >= V0_4 else (),
            peer_urls=urls,
            is_elsewhere=urls != listed,
            is_copy=is_alone and 0 < committed.generation == self.copied_generation(),
            applied=self.points[-1][0],
            commit=core.commit,
            generation=committed.generation,
            left_generation=committed.left_generation,
            unix_ms=unix_ms,
            is_sure=is_sure,
            skipped=self.skipped,
            is_finishing=self.is_finishing,
            hold=self.fence.hold(core, now) if self.fence else 0,
            has_leader=core.leader != NO_MEMBER,
            headroom_bytes=self._headroom_bytes,
            clock_errors=self._clock_errors,
        )
        self._actor.emit(Send(BACKUP, read.model_copy(update=found)))

    def _on_built(self, message: BackupCheckpointBuilt, _core: Raft, _now: Millis) -> None:
        is_awaited = message.name == self._name
        self._actor.emit(Send(BACKUP, message) if is_awaited else Send("applier", DropSnapshot(name=message.name)))

    def _on_report(self, message: BackupReported, core: Raft, now: Millis) -> None:
        if self.fence is not None:
            self.fence.on_report(message, core, now)
        if self._is_check == (self._term is None):  # otherwise it is of the role that has ended
            self._report = message
            self._restorable.on_reached(message.restorable, now)
            if message.uploaded:  # an actor that has just started does not know it
                self.uploads.on_reached(message.uploaded, now)

    def measure(self, core: Raft) -> None:
        lag_s = None
        if self._term is not None:
            self._restorable.on_commit(core.commit, core.now)
            lag_s = self._restorable.late_ms(core.now) // 1000
        pauses = self.fence and (self.fence.was_closed or self.fence.holds_writes(core, core.now))
        own = {"lag_s": lag_s, "pauses_serving": pauses}
        self._actor.metrics.status.backup = BackupProgress.model_validate(self._report.progress | own)


def _last_write(core: Raft) -> int:
    return last_write(core.log.between(Index(core.log.mark.index + 1), core.commit))


def _without_secrets(entry: Entry) -> Entry:
    """Remove the ids of the members' data directories, with which members show each other that they are ones."""
    if entry.kind != EntryKind.CONFIGURATION:
        return entry
    configuration = Configuration.decode(entry.data)
    members = {member: record._replace(store=NO_STORE) for member, record in configuration.members.items()}
    return entry._replace(data=replace(configuration, members=members, returning={}).encode())


def _without_tokens(entry: Entry) -> Entry:
    """Hash the tokens that logins have logged in plain text. No restore needs them."""
    origin, items = decode_kinds_and_bodies(entry.data) if entry.kind == EntryKind.COMMANDS else (None, [])
    logins = [at + 1 for at in range(0, len(items), 2) if items[at] == CommandKind.ASSIGN_TOKEN]
    if origin is None or not logins:
        return entry
    for at in logins:
        login = decode_token_assignment(items[at])
        items[at] = encode_token_assignment(login._replace(prefix=hash_prefix(login.prefix)))
    return entry._replace(data=with_time_of(entry.data, encode_batch(origin, items)))


def _is_too_much(log: RaftLog, after: Index, last: Index) -> bool:
    """Whether one file cannot have these entries, beside those that the actor holds back."""
    return log.bytes_between(after, last) > POINT_DISTANCE_BYTES_MAX or last - after > FILE_ENTRIES_MAX // 2


def _may_have_files(configuration: Configuration) -> bool:
    """Whether the cluster has a generation, or goes on from a timeline that had the same settings."""
    return configuration.generation != 0 or configuration.lineage[-1].origin in (Origin.RECOVERY, Origin.FORCE)


def _is_later(point: PointFields, log: RaftLog, applied: PointFields) -> bool:
    """Whether a point before the log has a later term than its start, or a later time although none was doubtful."""
    if point[1] > log.mark.term:
        return True
    if point[4] != applied[4] or point[4] % 2 or applied[0] <= log.mark.index:
        return False
    first = Index(log.mark.index + 1)
    return point[3] > (time_of(log.between(first, first)[0]) or point[3])


def _contradicts(log: RaftLog, point: PointFields) -> bool:
    """Whether a point is of another history. Disks that were rolled back give the same terms again, but not times."""
    index, term, _, unix_ms, doubts = point
    if log.term_at(Index(index)) != term:
        return True
    return doubts % 2 == 0 and unix_ms != 0 and log.time_at(Index(index)) not in (0, unix_ms)
