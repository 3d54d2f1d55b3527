"""Measures the members' time against the bucket's, and notes the result there (`backup.clocks`) and in the log.

The bucket dates a probe between the beginning and the end of its request. So a late upload cannot look like a wrong
clock, and the result is in a name, which a copy of the backup keeps.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from actors.backup.tasks import Task, Tasks
from backup.archive import Archive
from backup.catalog import NOWHERE, History
from backup.clocks import measurements, unmeasured, wrong_clocks
from backup.names import Generation, Measurement, Point
from backup.witnesses import is_needed
from protocol.clocks import CLOCK_ERRORS_MAX, ClockCheck, ClockError, pack_errors, unpack_errors
from protocol.entries import STEP_MS_MAX, Entry, time_of
from protocol.errors import NodeError
from protocol.messages.raft_backup import LogRead, RecordClocks
from storage.mvcc.stamps import JUMP_MS

PROBE_MS_MAX: Final = 1500
"""A slower request is sent twice, and shows only an error that is larger than its duration."""
SLOW_MS_MAX: Final = 10_000
NOISE_MS: Final = 1500
"""A smaller change is not noted. S3 tells whole seconds."""
OFFSET_NOISE_MS: Final = 500
"""The readings of the members' time before and after a probe must agree so well."""
POLL_MS: Final = 50
CONFIRMING_MS: Final = 10_000


class Clock:
    """What one backup actor knows of its clock."""

    def __init__(self, tasks: Tasks, archive: Archive, term: int, retry_ms: int, interval_ms: int) -> None:
        self.leads_since = 0
        """When the actor has started, on the monotonic clock."""
        self._term = term
        self._errors: list[ClockError] = []
        self._steps: list[ClockError] = []
        """The writes before each step of the clock. They are in doubt until the next measurement."""
        self._recorded = self._wanted = b""
        """The errors that the store has, and that it is to have."""
        self._confirmed, self._confirms_until = (0, 0), 0
        self._measured: list[Measurement] = []
        """All that are noted in the generation."""
        self._unnoted: list[Measurement] = []
        """Writes before the first measurement, and of leaders that have not measured. A merge hides their terms."""
        self._inherited: tuple[int, Point] | None = None
        """Of the writes that earlier leaders have not uploaded: the time of the first one or 0, and their end."""
        self._tasks, self._archive, self._retry_ms, self._interval_ms = tasks, archive, retry_ms, interval_ms
        self._offset_ms: int | None = None
        """From the monotonic clock to the members' time, while that is sure."""
        self._reads = self._applied = self._written = 0
        self._last = self._since = NOWHERE
        """Up to where the log is read now, and was at the last measurement."""
        self._noted_ms: int | None = None
        self._vouched_ms: int | None = None
        """The offset at the last measurement. The next one vouches for the writes between them only with the same."""
        self._has_stepped = False

    @property
    def ahead_s(self) -> float | None:
        """The last result, if it is beyond the tolerance."""
        return self._noted_ms / 1000 if self._noted_ms and abs(self._noted_ms) > STEP_MS_MAX else None

    @property
    def is_recorded(self) -> bool:
        """Whether this leader has measured, and the store has all that it knows."""
        return self._noted_ms is not None and self._recorded == self._wanted

    def on_read(self, read: LogRead, entries: Sequence[Entry], last: Point, written: int) -> None:
        """Take raft's answer that leads to `last`. `written` is the index of the last write of a client."""
        before = max(self._last, self._since)
        # The end of a lease counts too. Hash checks wait for the next upload, so they can be old.
        inherited = (each for each in entries if each.term < self._term and time_of(each) and is_needed([each]))
        if read.is_cut and before.term < self._term and last.revision > before.revision:
            self._inherited = 0, last
        elif write := next(inherited, None):
            self._inherited = self._inherited[0] if self._inherited else time_of(write) or 0, last
        self._offset_ms = read.unix_ms - self._tasks.now if read.unix_ms is not None and read.is_sure else None
        if read.unix_ms is not None:
            step_ms = self._step_ms(read.unix_ms - self._tasks.now) * (last.revision > self._since.revision)
            if step_ms and not self._has_stepped:
                step = ClockError(self._since.revision, last.revision, 0, read.unix_ms - min(step_ms, 0))
                self._steps = [*self._steps[-CLOCK_ERRORS_MAX:], step]
            self._has_stepped = bool(step_ms)
        self._reads, self._applied, self._last, self._written = self._reads + 1, read.applied, last, written
        self._recorded = read.clock_errors
        self._merge()

    def _step_ms(self, offset_ms: int) -> int:
        """Return how far the clock was set ahead since the last measurement; 0 for a step within the tolerance."""
        step_ms = 0 if self._vouched_ms is None else offset_ms - self._vouched_ms
        return step_ms if abs(step_ms) > STEP_MS_MAX else 0

    def start(self, history: History, since: Point, is_held: Callable[[], bool]) -> None:
        """Measure for the entries after `since`: at once, and then at the interval if clients have written."""
        self._since, self._unnoted = since, unmeasured(history)
        if since.revision > 1 and all(each.ahead_ms is None for each in measurements(history)):
            self._unnoted = [Measurement(NOWHERE, since, None)]
        self._learn(*measurements(history))
        self._tasks.add("record", self._keep_recording(), self._tasks.now)
        self._tasks.add("clock", self._keep_measuring(history.generation, is_held), self._tasks.now)

    def _learn(self, *measured: Measurement) -> None:
        """As without a backup, the history answers the times from before the generation."""
        self._measured += measured
        wrong = [each for each in wrong_clocks(self._measured) if each.ahead_ms or each.after.revision]
        self._errors = [
            ClockError(each.after.revision, each.last.revision if each.last else 0, each.ahead_ms or 0, each.until_ms)
            for each in wrong
        ]
        self._merge()

    def _merge(self) -> None:
        """The store also has the errors of earlier generations, and of notes that are gone."""
        errors = [each for each in self._errors if max(each[:2]) <= self._last.revision]  # anybody can add a note
        own = {each._replace(last=0) for each in (*errors, *self._steps)}
        others = [each for each in unpack_errors(self._recorded) if each._replace(last=0) not in own]
        self._wanted = pack_errors([*others, *errors, *self._steps[-1:] * self._has_stepped])

    def _keep_recording(self) -> Task[None]:
        """Repeat a confirmation while the doubt lasts, because only the entries after it can end that."""
        while True:
            is_confirming = self._last.is_doubtful and self._tasks.now < self._confirms_until
            if is_confirming or self._wanted != self._recorded:
                check = ClockCheck(self._wanted, *self._confirmed * is_confirming)
                self._tasks.tell_raft(RecordClocks(check=check.pack()))
            yield self._retry_ms

    def _keep_measuring(self, generation: Generation, is_held: Callable[[], bool]) -> Task[None]:
        pause_ms = self._retry_ms
        while True:
            has_changed = self._written > self._since.index or self._last.revision > self._since.revision
            if self._offset_ms is None or is_held() or not (has_changed or self._is_unknown(self._offset_ms)):
                yield self._retry_ms if self._reads else POLL_MS
                continue
            is_measured = False
            with suppress(NodeError):  # the uploads report a bucket that fails
                is_measured = yield from self._measure(generation, self._offset_ms)
            yield self._interval_ms if is_measured else pause_ms
            pause_ms = self._retry_ms if is_measured else min(2 * pause_ms, self._interval_ms // 10 + self._retry_ms)

    def _is_unknown(self, offset_ms: int) -> bool:
        return self._noted_ms is None or bool(self._step_ms(offset_ms))

    def _measure(self, generation: Generation, offset_ms: int) -> Task[bool]:
        began, last = self._tasks.now, self._last
        probe = yield partial(self._archive.write_note, generation, "probe", began + offset_ms)
        took_ms = self._tasks.now - began
        stored_ms = yield partial(self._archive.take_probe, probe)
        least_ms, most_ms = (each + offset_ms - stored_ms for each in (began, self._tasks.now))
        if not stored_ms or (took_ms > PROBE_MS_MAX and most_ms - least_ms > SLOW_MS_MAX):
            return False
        is_quick = took_ms <= PROBE_MS_MAX
        ahead_ms = least_ms + took_ms // 2 if is_quick else min(max(self._noted_ms or 0, least_ms), most_ms)
        step_ms = self._step_ms(offset_ms) if last.revision > self._since.revision else 0
        if step_ms or self._differs(ahead_ms):
            yield from self._catch_up()
            if self._offset_ms is None or abs(self._offset_ms - offset_ms) > OFFSET_NOISE_MS:
                return False  # the clock has jumped, the machine was suspended, or raft's answer has waited
            # Nothing tells how long before the generation the clock was already wrong.
            since = self._since if any(each.ahead_ms is not None for each in self._measured) else NOWHERE
            yield from self._note_unmeasured(generation, self.leads_since + offset_ms, ahead_ms)
            self._confirm(began + offset_ms, ahead_ms)
            if step_ms and self._differs(ahead_ms - step_ms):  # the step can have ended an error, as after a pause
                yield from self._note(generation, Measurement(since, since, ahead_ms - step_ms))
            yield from self._note(generation, Measurement(since, last := self._last, ahead_ms))
        else:  # somebody can have deleted it
            yield partial(self._archive.write_measurement, generation, self._measured[-1])
        self._since, self._vouched_ms, self._has_stepped = last, offset_ms, False
        self._merge()
        return True

    def _confirm(self, unix_ms: int, ahead_ms: int) -> None:
        """A bucket that has seen the clock ahead has one of its own, unlike a folder on this machine."""
        seen = [each for each in self._measured if each.ahead_ms is not None and each.since != each.at]
        was_ahead_ms = max(seen, key=lambda each: each.at).ahead_ms or 0 if seen else 0
        if abs(ahead_ms) <= STEP_MS_MAX < was_ahead_ms:
            self._confirmed, self._confirms_until = (unix_ms, was_ahead_ms), self._tasks.now + CONFIRMING_MS

    def _differs(self, ahead_ms: int) -> bool:
        return self._noted_ms is None or abs(ahead_ms - self._noted_ms) > NOISE_MS

    def _note(self, generation: Generation, measured: Measurement) -> Task[None]:
        yield partial(self._archive.write_measurement, generation, measured)
        self._noted_ms = measured.ahead_ms
        self._learn(measured)

    def _note_unmeasured(self, generation: Generation, began_ms: int, ahead_ms: int) -> Task[None]:
        """This leader has begun at `began_ms` by its own clock, which vouches only for the writes just before that."""
        if self._inherited and began_ms - self._inherited[0] > JUMP_MS:
            self._unnoted.append(Measurement(self._since, self._inherited[1], None))
        self._inherited = None
        while self._unnoted:
            unknown = self._unnoted[0]
            unknown = unknown if unknown.ahead_ms else unknown._replace(until_ms=began_ms - ahead_ms)
            yield partial(self._archive.write_measurement, generation, unknown)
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
