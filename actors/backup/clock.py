"""Measures the members' time against the bucket's, and notes the result there (`backup.clocks`) and in the log.

The bucket dates a file between the beginning and the end of its request. So a late upload cannot look like a wrong
clock, and the result is in a name, which a copy of the backup keeps. Each upload of writes is measured so, and a probe
stands in where there is none, or its answer says too little.

Invariant: a measurement vouches for the writes since the one before, unless the time has jumped between them.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from actors.backup.tasks import Task, Tasks
from backup.archive import Archive
from backup.catalog import NOWHERE, History
from backup.clocks import errors_of, measurements, unmeasured
from backup.entries import last_write
from backup.names import Generation, LogFile, Measurement, Point
from backup.witnesses import is_needed
from protocol.clocks import ClockCheck, ClockError, ended, pack_errors, unpack_errors
from protocol.entries import STEP_MS_MAX, Entry, has_jumped_time, time_of
from protocol.errors import NodeError
from protocol.messages.raft_backup import LogRead, RecordClocks
from protocol.types import ClusterId
from storage.mvcc.stamps import JUMP_MS

PROBE_MS_MAX: Final = 1500
"""A slower request is sent twice, and shows only an error that is larger than its duration."""
SLOW_MS_MAX: Final = 10_000
NOISE_MS: Final = 1500
"""A smaller change is noted only if it leaves the tolerance. S3 tells whole seconds."""
OFFSET_NOISE_MS: Final = 500
"""The readings of the members' time before and after a probe must agree so well."""
POLL_MS: Final = 50
CONFIRMING_MS: Final = 10_000
LOOKS_PER_INTERVAL: Final = 10


class _Upload(NamedTuple):
    file: LogFile
    began: int
    ended: int
    offset_ms: int
    unknown: Measurement | None


class Clock:
    """What one backup actor knows of its clock."""

    def __init__(self, tasks: Tasks, archive: Archive, term: int, retry_ms: int, interval_ms: int) -> None:
        self.leads_since = 0
        """When the actor has started, on the monotonic clock."""
        self._term, self._generation = term, Generation(ClusterId(0), 0)
        self._errors: list[ClockError] = []
        """Those of the notes."""
        self._before_jump: Measurement | None = None
        """Writes that wait for their upload. The clock of a paused machine is behind until a jump sets it."""
        self._uploads: list[_Upload] = []
        self._missing: list[Measurement] = []
        """The notes that the bucket lacks."""
        self._recorded = self._wanted = b""
        """The errors that the store has, and that it is to have."""
        self._confirmed, self._confirms_until = (0, 0), 0
        self._measured: list[Measurement] = []
        """All that are noted in the generation."""
        self._ahead_ms: list[int] = []
        """The results that this bucket has given since the clock was last right, also in earlier generations."""
        self._unnoted: list[Measurement] = []
        """Writes before the first measurement, and of leaders that have not measured. A merge hides their terms."""
        self._inherited: tuple[int, Point] | None = None
        """Of the writes that earlier leaders have not uploaded: the time of the first one, and their end.

        That is 0 if it is unknown, or if nobody has measured in the epoch of one of them."""
        self._tasks, self._archive, self._retry_ms, self._interval_ms = tasks, archive, retry_ms, interval_ms
        self._offset_ms: int | None = None
        """From the monotonic clock to the members' time, while that is sure."""
        self._reads = self._applied = self._written = 0
        self._last = self._since = NOWHERE
        """Up to where the log is read now, and was at the last measurement."""
        self._noted_ms: int | None = None
        self._vouched_ms: int | None = None
        """The offset at the last probe."""
        self._looks_wrong = False
        """An upload since then has shown the clock out of the tolerance, so the next probe comes sooner."""

    @property
    def ahead_s(self) -> float | None:
        """The last result, if it is beyond the tolerance."""
        return self._noted_ms / 1000 if self._noted_ms and abs(self._noted_ms) > STEP_MS_MAX else None

    @property
    def revision(self) -> int | None:
        """Up to which the store has all that the bucket shows of the times; None until this leader has measured."""
        return self._since.revision if self._noted_ms is not None and self._recorded == self._wanted else None

    def on_read(self, read: LogRead, entries: Sequence[Entry], last: Point, written: int) -> None:
        """Take raft's answer that leads to `last`. `written` is the index of the last write of a client."""
        before = max(self._last, self._since)
        # The end of a lease counts too. Hash checks wait for the next upload, so they can be old.
        inherited = [each for each in entries if each.term < self._term and time_of(each) and is_needed([each])]
        if read.is_cut and before.term < self._term and last.revision > before.revision:
            self._inherited = 0, last
        elif inherited:
            is_measured = all(self._has_note((term, last.doubts)) for term in {each.term for each in inherited})
            first_ms = self._inherited[0] if self._inherited else time_of(inherited[0]) or 0
            self._inherited = first_ms * is_measured, last
        self._offset_ms = read.unix_ms - self._tasks.now if read.unix_ms is not None and read.is_sure else None
        for at in [at for at, each in enumerate(entries) if has_jumped_time(each)][-1:]:
            if max(self._written, last_write(entries[:at])) > self._since.index:
                self._before_jump = Measurement(self._since, last, None)
        self._reads, self._applied, self._last, self._written = self._reads + 1, read.applied, last, written
        self._recorded = read.clock_errors
        self._merge()

    def on_listing(self, history: History) -> None:
        """Have the notes written again that somebody has deleted."""
        listed, kept = set(measurements(history)), history.spans[0].first.index if history.spans else 0
        needed = [each for each in self._measured[:-1] if kept <= each.at.index <= self._last.index]
        self._missing = [each for each in (*needed, *self._measured[-1:]) if each not in listed]

    def start(self, history: History, earlier: list[History], since: Point, is_held: Callable[[], bool]) -> None:
        """Measure for the entries after `since`: at once, and then at the interval if clients have written.

        `earlier` are the generations that lead to `history`, oldest first.
        """
        for each in (*earlier, history):
            for measured in sorted(measurements(each), key=lambda noted: noted.at):
                self._add_result(measured.ahead_ms)
        self._generation, self._since, self._unnoted = history.generation, since, unmeasured(history)
        if since.revision > 1 and all(each.ahead_ms is None for each in measurements(history)):
            self._unnoted = [Measurement(NOWHERE, since, None)]
        self._learn(*measurements(history))
        self._tasks.add("record", self._keep_recording(), self._tasks.now)
        self._tasks.add("clock", self._keep_measuring(is_held), self._tasks.now)

    def _add_result(self, ahead_ms: int | None) -> None:
        if ahead_ms is not None:
            self._ahead_ms = [*self._ahead_ms, ahead_ms] if abs(ahead_ms) > STEP_MS_MAX else []

    def _learn(self, *measured: Measurement) -> None:
        self._measured += measured
        self._errors = errors_of(self._measured)
        self._merge()

    def _merge(self) -> None:
        """The store also has the errors of earlier generations, and of notes that are gone."""
        errors = [each for each in self._errors if max(each[:2]) <= self._last.revision]  # anybody can add a note
        own = {each._replace(last=0) for each in errors}
        others = [each for each in unpack_errors(self._recorded) if each._replace(last=0) not in own]
        self._wanted = pack_errors(
            [*(others if self._noted_ms is None else ended(others, self._last.revision)), *errors]
        )

    def _keep_recording(self) -> Task[None]:
        """Repeat a confirmation while the doubt lasts, because only the entries after it can end that."""
        while True:
            is_confirming = self._last.is_doubtful and self._tasks.now < self._confirms_until
            if self._reads and (is_confirming or self._wanted != self._recorded):  # it replaces all that the store has
                check = ClockCheck(self._wanted, *self._confirmed * is_confirming)
                self._tasks.tell_raft(RecordClocks(check=check.pack()))
            if self._missing:
                yield from self._write(self._missing.pop())
            yield self._retry_ms

    @property
    def is_busy(self) -> bool:
        """Whether an upload is still to be measured. A stop waits for that, when all is uploaded."""
        return bool(self._uploads)

    def after_upload(self, file: LogFile, began: int) -> None:
        """Measure by a file whose first request has begun at this time. A later one stands for those that wait."""
        unknown, self._before_jump = self._before_jump, None
        offset_ms = self._offset_ms if self._has_writes and not self._needs_probe else None
        if unknown or offset_ms:
            self._uploads[1:] = [each for each in self._uploads[1:] if each.unknown]
            self._uploads.append(_Upload(file, began, self._tasks.now, offset_ms or 0, unknown))
            if "uploads" not in self._tasks:
                self._tasks.add("uploads", self._measure_uploads(), self._tasks.now)

    def _measure_uploads(self) -> Task[None]:
        """Note only a clock that has fallen behind, as in a pause. Other changes wait for a probe, which is surer."""
        while self._uploads:
            (file, began, ended, offset_ms, unknown), stored_ms = self._uploads[0], 0
            with suppress(NodeError):
                stored_ms = yield partial(self._archive.time_of, file)
            is_quick = ended - began <= PROBE_MS_MAX  # a slower one was sent twice, and can have arrived after its end
            ahead_ms = self._nearest_ms(offset_ms - stored_ms, began, ended if is_quick else self._tasks.now)
            if unknown:
                self._since = max(self._since, unknown.at)
                yield from self._note(unknown._replace(until_ms=stored_ms and stored_ms + NOISE_MS))
            elif stored_ms and file.last > self._since and ahead_ms < (self._noted_ms or 0) - NOISE_MS:
                since, self._since = self._since, file.last
                yield from self._note(Measurement(since, file.last, ahead_ms))
            elif stored_ms and is_quick and not self._differs(ahead_ms):
                self._since = max(self._since, file.last)
            self._looks_wrong |= (
                bool(stored_ms) and is_quick and abs(self._noted_ms or 0) <= STEP_MS_MAX < abs(ahead_ms)
            )
            del self._uploads[0]

    @property
    def _needs_probe(self) -> bool:
        """Whether the clock has stepped, or raft's last answer has waited."""
        has_stepped = self._vouched_ms is None or abs((self._offset_ms or 0) - self._vouched_ms) > STEP_MS_MAX
        return has_stepped or self._lacks_note

    @property
    def _lacks_note(self) -> bool:
        """Each epoch gets one, also with the same result, or its writes count as `unmeasured`."""
        return not (self._last.is_doubtful or self._has_note(self._last.epoch))

    def _has_note(self, epoch: tuple[int, int]) -> bool:
        return any(each.at.epoch == epoch and each.ahead_ms is not None for each in reversed(self._measured))

    @property
    def _has_writes(self) -> bool:
        return self._written > self._since.index or self._last.revision > self._since.revision

    def _keep_measuring(self, is_held: Callable[[], bool]) -> Task[None]:
        pause_ms = self._retry_ms
        while True:
            if self._offset_ms is None or is_held() or not (self._needs_probe or self._has_writes):
                yield self._retry_ms if self._reads else POLL_MS
                continue
            is_measured = False
            with suppress(NodeError):  # the uploads report a bucket that fails
                is_measured = yield from self._measure(self._offset_ms)
            self._looks_wrong = False
            for _ in range(LOOKS_PER_INTERVAL if is_measured else 1):
                yield self._interval_ms // LOOKS_PER_INTERVAL if is_measured else pause_ms
                if self._looks_wrong or (self._offset_ms is not None and self._needs_probe):
                    break
            pause_ms = self._retry_ms if is_measured else min(2 * pause_ms, self._interval_ms // 10 + self._retry_ms)

    def _measure(self, offset_ms: int) -> Task[bool]:
        began, last = self._tasks.now, self._last
        probe = yield partial(self._archive.write_note, self._generation, "probe", began + offset_ms)
        took_ms = self._tasks.now - began
        stored_ms = yield partial(self._archive.take_probe, probe)
        if not stored_ms or (took_ms > PROBE_MS_MAX and self._tasks.now - began > SLOW_MS_MAX):
            return False
        middle_ms = began + took_ms // 2 + offset_ms - stored_ms
        ahead_ms = (
            middle_ms if took_ms <= PROBE_MS_MAX else self._nearest_ms(offset_ms - stored_ms, began, self._tasks.now)
        )
        if self._differs(ahead_ms) or self._lacks_note:
            yield from self._catch_up()
            if self._offset_ms is None or abs(self._offset_ms - offset_ms) > OFFSET_NOISE_MS:
                return False  # the clock has jumped, the machine was suspended, or raft's answer has waited
            # Nothing tells how long before the generation the clock was already wrong.
            since = self._since if any(each.ahead_ms is not None for each in self._measured) else NOWHERE
            yield from self._note_unmeasured(self.leads_since + offset_ms, ahead_ms)
            yield from self._note(Measurement(since, last := self._last, ahead_ms))
        self._since, self._vouched_ms = max(self._since, last), offset_ms
        return True

    def _nearest_ms(self, difference_ms: int, began: int, ended: int) -> int:
        """Return the possible result that is nearest to the last. The difference is the offset less the stored time."""
        return min(max(self._noted_ms or 0, began + difference_ms), ended + difference_ms)

    def _differs(self, ahead_ms: int) -> bool:
        noted_ms = self._noted_ms
        return noted_ms is None or abs(ahead_ms - noted_ms) > NOISE_MS or abs(noted_ms) <= STEP_MS_MAX < abs(ahead_ms)

    def _note(self, measured: Measurement) -> Task[None]:
        """A bucket that has seen the clock ahead has one of its own, unlike a folder on this machine."""
        if measured.ahead_ms is not None:
            was_ahead_ms = max(self._ahead_ms, default=0)
            if self._offset_ms is not None and abs(measured.ahead_ms) <= STEP_MS_MAX < was_ahead_ms:
                self._confirmed = self._tasks.now + self._offset_ms, was_ahead_ms
                self._confirms_until = self._tasks.now + CONFIRMING_MS
            self._noted_ms = measured.ahead_ms
        self._add_result(measured.ahead_ms)
        self._learn(measured)
        yield from self._write(measured)

    def _write(self, measured: Measurement) -> Task[None]:
        try:
            yield partial(self._archive.write_measurement, self._generation, measured)
        except NodeError:
            self._missing.append(measured)

    def _note_unmeasured(self, began_ms: int, ahead_ms: int) -> Task[None]:
        """This leader has begun at `began_ms` by its own clock, which vouches only for the writes just before that."""
        if self._inherited and abs(began_ms - self._inherited[0]) > JUMP_MS:
            self._unnoted.append(Measurement(self._since, self._inherited[1], None))
        self._inherited = None
        while self._unnoted:
            unknown = self._unnoted[0]._replace(until_ms=began_ms - ahead_ms)
            yield partial(self._archive.write_measurement, self._generation, unknown)
            del self._unnoted[0]
            self._learn(unknown)

    def _catch_up(self) -> Task[None]:
        """Wait until all entries from before now are read, which an earlier clock can have stamped."""
        reads = self._reads
        while self._reads == reads:
            yield POLL_MS
        applied = self._applied
        while self._last.index < applied or self._last.term < self._term:  # the note stands for its term
            yield POLL_MS
