"""When revisions were made, and by whom.

The table ``w`` has one row for the revisions that one author has made in one entry: the last of them (8 bytes) -> the
first, the entry's time, whether they are expiries, and the user's name. So a forward seek finds the row of a revision.
Revisions from before cluster version 0.3, from a snapshot file, or from a late feed have no row.

A time is *doubtful* if its leader says so, or if it is earlier than the one before. Its revisions get the last sure
time instead, and a row of their own names each stretch of them. If a time goes back, either clock can be the wrong one,
so the stretch also takes in the revisions with later times, and lasts until the clock has passed those. Only between
times that differ by more than any zones one is believed: the earlier, if the log has leapt over it, and otherwise the
later (docs/decisions/0056). The backup's bucket is a witness of its own: the stretches in which its clock has differed
are kept beside the doubts, and it can tell which of the two clocks was the wrong one (`protocol.clocks`).

A *break* is the time between the last entry before an election or a jump of the clock and the first sure one after it.
Only there can a rollback of the disks or of the memory hide writes, and nothing in the log shows whether one has. So no
time in a break names a revision. Cluster version 0.3 notes none, so all before the rise to 0.4 counts as one.

Invariants: the rows depend only on the log, so nothing is concluded from one that a compaction may have deleted.
Outside of doubtful stretches their times never decrease. Hash checks cover them, but not etcd's hashes and sizes.
"""

from collections.abc import Iterator
from contextlib import suppress
from struct import Struct
from typing import Final, NamedTuple

from protocol.clocks import ClockCheck, ClockError, unpack_errors
from protocol.entries import STEP_MS_MAX, ZONES_MS, Entry, EntryKind, has_doubtful_time, has_jumped_time, time_of
from protocol.errors import ClientError, ErrorCode
from protocol.versions import V0_4
from storage.engine.engine import Engine
from storage.mvcc.records import (
    BREAK_PREFIX,
    CLOCK_ERRORS_KEY,
    CONFIRMED_KEY,
    DOUBT_END,
    DOUBT_PREFIX,
    FLOOR_KEY,
    HIGHEST_KEY,
    JUMP_KEY,
    LEAP_KEY,
    RISE_KEY,
    STAMP,
    STAMP_END,
    STATE_KEY,
    TAKEN_BACK_KEY,
    TERM_START_KEY,
    UNDONE_KEY,
    StoreState,
    unpack_state,
)
from storage.mvcc.write_batch import UnwrittenChanges

USER_CHARACTERS_MAX: Final = 128
"""A longer name is cut, because a name can have the size of a request."""
_KEY: Final = Struct(">cQ")
_HEAD: Final = Struct(">QQ?")
_DOUBT: Final = Struct(">QQQ")
_TAKEN_BACK: Final = Struct(">QQ")
_RISE: Final = Struct(">QQ")
OPEN: Final = (1 << 63) - 1
_GAP: Final = 1
"""This bit in the floor of an open doubt gives it a row also without revisions."""
_NOOP: Final = int(EntryKind.NOOP)
JUMP_MS: Final = 10_000
"""A clock can have become wrong in a longer step that ends a doubt or begins a term. It drifts by less."""
STEPS_MAX: Final = 64
TIME_KEYS: Final = (
    CLOCK_ERRORS_KEY,
    CONFIRMED_KEY,
    FLOOR_KEY,
    HIGHEST_KEY,
    JUMP_KEY,
    LEAP_KEY,
    RISE_KEY,
    TAKEN_BACK_KEY,
    TERM_START_KEY,
    UNDONE_KEY,
)
"""The rows that decide about later times."""
SETTING_MS: Final = 600_000
"""A machine sets its clock within this time after its start."""
ASKER_SKEW_MS: Final = 60_000
"""A time that is so far ahead of the clock of whoever asks has not come yet."""


class Stamp(NamedTuple):
    """The time and the author of the revisions `first` to `last`."""

    first: int
    last: int
    unix_ms: int
    user: str
    """Empty without authentication."""
    is_expiry: bool
    """Whether the cluster itself has made them, because a lease or a node of v2 has expired."""


class Doubt(NamedTuple):
    """The revisions `first` to `last` were made after `after_ms` and before `until_ms`; nobody knows when.

    Until a sure time follows, `last` and `until_ms` are `OPEN`.
    One without revisions is a gap, in which writes may have been lost.
    """

    first: int
    last: int
    after_ms: int
    until_ms: int


class Leap(NamedTuple):
    """The sure time has gone from `from_ms` to `to_ms` in one step, before the revision `first`."""

    first: int
    from_ms: int
    to_ms: int


class StampWriter:
    """Adds the stamps of an entry's revisions to its changes."""

    def __init__(self, unwritten: UnwrittenChanges, state: StoreState) -> None:
        self.unix_ms = state.unix_ms
        self.doubts = state.doubts
        self._highest_ms = highest_ms(unwritten.engine, state)
        self.clock_errors = unwritten.engine.get(CLOCK_ERRORS_KEY) or b""
        self._unwritten = unwritten
        self._written: int = state.revision
        self._last: int = state.revision
        self._user = ""
        self._is_expiry = False
        self.is_muted = False
        """While this is set, revisions get no row, because they were made elsewhere at another time."""

    @property
    def highest_ms(self) -> int:
        """As the function of this name."""
        return max(self._highest_ms, self.unix_ms)

    def _set_back(self, unix_ms: int) -> None:
        self._highest_ms, self.unix_ms = self.highest_ms, unix_ms
        self._unwritten.changes[HIGHEST_KEY] = self._highest_ms.to_bytes(8, "big")

    def begin_entry(self, entry: Entry, version: int, compacted: int) -> None:
        """Take the time of the next entry. Nothing is unwritten yet."""
        unix_ms = time_of(entry)
        if version >= V0_4 and is_break(entry):
            self._begin_break()
        if unix_ms is None or version < V0_4:  # release 0.3 believes every time
            self.unix_ms = unix_ms or self.unix_ms
            return
        is_sure, back_ms = not has_doubtful_time(entry), self.unix_ms - unix_ms
        if back_ms <= ZONES_MS and (starts := self._starts_before_jump(entry)):
            self._take_back(min(unix_ms, *starts), compacted)  # the jump can be what has set the clock
        elif -back_ms > ZONES_MS and is_sure and (starts := self._starts_refuted_by(unix_ms, compacted)):
            self._take_back(min(starts), compacted)  # the clock that was believed then was the wrong one
            self._write_steps(UNDONE_KEY, [each for each in self._steps(UNDONE_KEY) if each.to_ms > unix_ms])
        elif back_ms <= 0 and is_sure:
            if not self.doubts % 2 or unix_ms >= _floor_ms(self._unwritten.engine) or self._is_confirmed(unix_ms):
                self._go_on(unix_ms)
        elif back_ms > STEP_MS_MAX and (back_ms <= ZONES_MS or (is_sure and self._is_confirmed(unix_ms))):
            self._take_back(unix_ms, compacted)
        elif not (back_ms > ZONES_MS and is_sure and self._undo_leap(unix_ms, compacted)) and not self.doubts % 2:
            self.doubts += 1
            self._unwritten.changes[_doubt_key(OPEN)] = _DOUBT.pack(self._written + 1, self.unix_ms, 0)

    def note_rise(self) -> None:
        """Let no time before the first sure one of cluster version 0.4 name a revision."""
        self._begin_break()
        if self.unix_ms:
            self._unwritten.changes[RISE_KEY] = _RISE.pack(self._written, self.unix_ms)

    def _begin_break(self) -> None:
        self._unwritten.changes[TERM_START_KEY] = b"1"

    def record(self, check: ClockCheck) -> None:
        """Keep what the bucket has shown. The next sure times act on a confirmation."""
        self.clock_errors = check.errors
        self._unwritten.changes[CLOCK_ERRORS_KEY] = check.errors or None
        if check.confirmed_ms and self.doubts % 2:
            self._unwritten.changes[CONFIRMED_KEY] = check._replace(errors=b"").pack()

    def _is_confirmed(self, unix_ms: int) -> bool:
        """Return whether the bucket agrees with this clock, and has seen an error that explains all later times."""
        if (packed := self._unwritten.engine.get(CONFIRMED_KEY)) is None:
            return False
        _, confirmed_ms, was_ahead_ms = ClockCheck.unpack(packed)
        latest_ms = max(self.unix_ms, _floor_ms(self._unwritten.engine)) - was_ahead_ms
        return latest_ms - STEP_MS_MAX <= confirmed_ms <= unix_ms + STEP_MS_MAX

    def _starts_before_jump(self, entry: Entry) -> list[int]:
        """If the entry tells of a jump, return the last time before each start of the last minutes."""
        if not has_jumped_time(entry):
            return []
        return [each.from_ms for each in self._steps(JUMP_KEY) if 0 <= self.unix_ms - each.to_ms < SETTING_MS]

    def _starts_refuted_by(self, unix_ms: int, compacted: int) -> list[int]:
        """Return the last time before each doubt whose end a leap to `unix_ms` calls into question.

        That is one which a start has just ended, and however late, one whose given up times the leap passes.
        """
        recent = [each for each in self._steps(JUMP_KEY) if 0 <= self.unix_ms - each.to_ms < SETTING_MS]
        ended = [(each, doubt_of(self._unwritten.engine, each.first)) for each in recent if not self.doubts % 2]
        steps = [each for each, doubt in ended if doubt and doubt.last >= compacted and doubt.until_ms == each.to_ms]
        steps += [each for each in self._steps(UNDONE_KEY) if self.unix_ms < each.to_ms <= unix_ms]
        return [each.from_ms for each in steps]

    def _undo_leap(self, unix_ms: int, compacted: int) -> bool:
        """Doubt all since a leap that explains why the time has gone back so far; return whether there is one."""
        leaps = self._steps(LEAP_KEY) or self._leap_before_rise(unix_ms, compacted)
        for at, leap in enumerate(leaps):
            if leap.from_ms <= unix_ms < leap.to_ms:
                if any(each.to_ms == leap.to_ms and unix_ms < each.from_ms for each in self._steps(FLOOR_KEY)):
                    return False  # without the leap, its doubt would still wait for the clock to pass that time
                self._write_steps(LEAP_KEY, leaps[:at])
                self._write_steps(UNDONE_KEY, [*self._steps(UNDONE_KEY), leap._replace(to_ms=self.unix_ms)])
                self.doubts |= 1
                self._note_taken_back(self.doubts + 1, leap.from_ms)
                self._end_doubt(Doubt(leap.first, OPEN, leap.from_ms, OPEN), unix_ms)
                # The clock that is believed now can be the wrong one, as after each boot without a battery.
                earlier = [each for each in self._steps(JUMP_KEY) if each.to_ms <= leap.from_ms]
                self._write_steps(JUMP_KEY, [*earlier, Leap(leap.first, leap.from_ms, unix_ms)])
                self._set_back(unix_ms)
                return True
        for leap in leaps:
            if self.unix_ms - unix_ms <= leap.to_ms - leap.from_ms:  # it may have been ahead for longer than its error
                self._take_back(min(unix_ms, leap.from_ms), compacted)
                return True
        for start in self._steps(JUMP_KEY)[:1]:
            if 0 <= self.unix_ms - start.to_ms < ZONES_MS == start.to_ms - start.from_ms:  # the first one explains all
                self._take_back(start.from_ms, compacted)
                return True
        return False

    def _leap_before_rise(self, unix_ms: int, compacted: int) -> list[Leap]:
        """Return the leap over `unix_ms` if the store's time is still that of version 0.3, which has noted none."""
        engine, oldest = self._unwritten.engine, max(compacted, 1)
        if (rise := engine.get(RISE_KEY)) is None or self._steps(JUMP_KEY):  # the first sure time notes a step
            return []
        revision, _ = _RISE.unpack(rise)
        self._unwritten.changes[RISE_KEY] = _RISE.pack(revision, unix_ms)
        last = _last_by(engine, unix_ms, oldest - 1, revision)
        from_ms = (_earliest_ms(engine, last) if last >= oldest else 0) or max(unix_ms - ZONES_MS, 1)
        return [Leap(max(last + 1, 2), from_ms, self.unix_ms)]

    def begin_gap(self, revision: int) -> None:
        """Let no time until the next sure one name a revision, because writes after `revision` can be lost."""
        if not self.doubts % 2 and self.unix_ms:
            self.doubts += 1
            self._unwritten.changes[_doubt_key(OPEN)] = _DOUBT.pack(revision + 1, self.unix_ms, _GAP)
        elif self.doubts % 2:
            doubt, floor_ms = self._open_doubt(), _floor_ms(self._unwritten.engine)
            first = doubt.first if doubt.first <= self._written else revision + 1
            self._unwritten.changes[_doubt_key(OPEN)] = _DOUBT.pack(first, doubt.after_ms, floor_ms | _GAP)

    def _go_on(self, unix_ms: int) -> None:
        """Take a sure time, and note the steps at which a clock can have become wrong."""
        first, step_ms, has_doubted = self._written + 1, unix_ms - self.unix_ms, self.doubts % 2 == 1
        day_before_ms = max(unix_ms - ZONES_MS, 1)
        if has_doubted:
            doubt = self._open_doubt()
            if doubt.after_ms > unix_ms:  # the bucket has shown that the last time of a snapshot was ahead
                doubt = doubt._replace(after_ms=day_before_ms)
            first = doubt.first
            self._end_doubt(doubt, unix_ms)
        floor_ms = _floor_ms(self._unwritten.engine) & ~_GAP if has_doubted else 0
        # The first time can be wrong by any amount. But as a leap it would let every earlier time pass for right.
        before_ms = self.unix_ms or floor_ms or day_before_ms
        step = Leap(first, before_ms, unix_ms)
        is_first_of_term = step_ms > 0 and self._unwritten.engine.get(TERM_START_KEY) is not None
        if is_first_of_term and self.unix_ms:
            self._unwritten.changes[_break_key(self._written, unix_ms)] = self.unix_ms.to_bytes(8, "big")
        if not self.unix_ms or (step_ms > JUMP_MS and has_doubted) or is_first_of_term:
            self._unwritten.changes[TERM_START_KEY] = None
            recent = [each for each in self._steps(JUMP_KEY) if self.unix_ms - each.to_ms < ZONES_MS]
            # A snapshot file lacks the starts before it, any of which can explain a later jump.
            start = step if self.unix_ms else step._replace(from_ms=min(before_ms, day_before_ms))
            self._write_steps(JUMP_KEY, [*recent, start])
        if step.to_ms - step.from_ms > ZONES_MS:
            self._write_steps(LEAP_KEY, [*self._steps(LEAP_KEY), step])
            if floor_ms > before_ms:
                self._write_steps(FLOOR_KEY, [*self._steps(FLOOR_KEY), step._replace(from_ms=floor_ms)])
        self.unix_ms = unix_ms

    def _open_doubt(self) -> Doubt:
        doubt = _doubt_from(self._unwritten.engine, OPEN)
        assert doubt is not None, "the state counts an open doubt"
        return doubt

    def _steps(self, key: bytes) -> list[Leap]:
        packed = self._unwritten.engine.get(key) or b""
        return [Leap(first, from_ms, to_ms) for first, from_ms, to_ms in _DOUBT.iter_unpack(packed)]

    def _write_steps(self, key: bytes, steps: list[Leap]) -> None:
        if len(steps) > STEPS_MAX:  # as one, two explain more
            steps[:2] = [Leap(steps[0].first, steps[0].from_ms, max(steps[0].to_ms, steps[1].to_ms))]
        self._unwritten.changes[key] = b"".join([_DOUBT.pack(*each) for each in steps]) or None

    def _take_back(self, unix_ms: int, compacted: int) -> None:
        """Doubt the revisions whose times are after `unix_ms`, and those since a recent jump that explains as much."""
        engine, oldest, after_ms = self._unwritten.engine, max(compacted, 1), unix_ms
        for jump in self._steps(JUMP_KEY):
            if JUMP_MS < self.unix_ms - unix_ms <= jump.to_ms - jump.from_ms and unix_ms - jump.to_ms < ZONES_MS:
                after_ms = min(after_ms, jump.from_ms)
        last = _last_by(engine, after_ms, oldest - 1, self._written)
        earlier = doubt_of(engine, last) if last >= oldest else None
        first = max(last + 1, 2) if earlier is None else earlier.first
        after_ms = (_earliest_ms(engine, last) if last >= oldest else 0) or after_ms
        open_floor_ms = _floor_ms(engine)
        floor_ms = (max(self.unix_ms, open_floor_ms) + 1) & ~_GAP | open_floor_ms & _GAP
        gap = _doubt_from(engine, first - 1)
        # Its end is taken back too.
        if gap is not None and compacted <= gap.last < gap.first == first and gap.until_ms > after_ms:
            self._unwritten.changes[_doubt_key(gap.last)] = None
            after_ms, floor_ms = min(after_ms, gap.after_ms), floor_ms | _GAP
        self._drop_doubts(first)
        self._unwritten.changes[_doubt_key(OPEN)] = _DOUBT.pack(first, after_ms, floor_ms)
        self.doubts += 1 + self.doubts % 2  # a time falls only where this rises
        self._set_back(after_ms)
        self._note_taken_back(self.doubts, after_ms)

    def _note_taken_back(self, doubts: int, after_ms: int) -> None:
        rows = [*taken_back(self._unwritten.engine), (doubts, after_ms)][-STEPS_MAX:]
        self._unwritten.changes[TAKEN_BACK_KEY] = b"".join([_TAKEN_BACK.pack(*row) for row in rows])

    def _drop_doubts(self, first: int) -> None:
        for key in self._unwritten.engine.scan_keys(_doubt_key(first), DOUBT_END):
            self._unwritten.changes[key] = None

    def _end_doubt(self, doubt: Doubt, unix_ms: int) -> None:
        self._drop_doubts(doubt.first)
        self._unwritten.changes[CONFIRMED_KEY] = None
        if doubt.first <= self._written or _floor_ms(self._unwritten.engine) & _GAP:
            first, after_ms = doubt.first, doubt.after_ms
            earlier = _doubt_from(self._unwritten.engine, self._written)
            if earlier is not None and earlier.last == self._written < first:  # it has the same key
                first, after_ms = earlier.first, earlier.after_ms
            self._unwritten.changes[_doubt_key(self._written)] = _DOUBT.pack(first, after_ms, unix_ms)
        self.doubts += 1

    def attribute(self, revision: int, user: str = "", *, is_expiry: bool = False) -> None:
        """Note the author of the revisions after the last call, up to `revision`."""
        if revision > self._last:
            if user != self._user or is_expiry != self._is_expiry:
                self._write()
                self._user, self._is_expiry = user, is_expiry
            self._last = revision

    def end_entry(self, revision: int) -> None:
        self.attribute(revision)
        self._write()

    def _write(self) -> None:
        if self._last > self._written and (self.unix_ms or self.doubts) and not self.is_muted:
            head = _HEAD.pack(self._written + 1, self.unix_ms, self._is_expiry)
            self._unwritten.changes[_KEY.pack(STAMP, self._last)] = head + self._user[:USER_CHARACTERS_MAX].encode()
        self._written = self._last


def is_break(entry: Entry) -> bool:
    """Return whether it shows one. A no-op has no time, so the next entry has the first of its term."""
    return entry.kind == _NOOP or has_jumped_time(entry)


def highest_ms(engine: Engine, state: StoreState) -> int:
    """Return the highest time that a store has ever had. Whatever clocks have done, a later one is not of its past."""
    return max(state.unix_ms, int.from_bytes(engine.get(HIGHEST_KEY) or b"", "big"))


def taken_back(engine: Engine) -> list[tuple[int, int]]:
    """Return the last counts of doubts at which times were taken back, each with how far. No compaction drops them."""
    return [(doubts, after_ms) for doubts, after_ms in _TAKEN_BACK.iter_unpack(engine.get(TAKEN_BACK_KEY) or b"")]


def _stamp_from(engine: Engine, revision: int) -> Stamp | None:
    """Return the stamp of `revision`, or else of the next revision that has one."""
    for key, data in engine.scan(_stamp_key(revision), STAMP_END):
        first, unix_ms, is_expiry = _HEAD.unpack_from(data)
        return Stamp(first, _KEY.unpack(key)[1], unix_ms, data[_HEAD.size :].decode(), is_expiry)
    return None


def has_stamp_after(engine: Engine, revision: int) -> bool:
    """Return whether an entry that was written to its end has made a later revision."""
    return _stamp_from(engine, revision + 1) is not None


def stamp_of(engine: Engine, revision: int) -> Stamp | None:
    """Return the stamp of a revision that is not compacted, or None if its time is unknown."""
    stamp = _stamp_from(engine, revision)
    return stamp if stamp is not None and stamp.first <= revision else None


def _stamp_key(last: int) -> bytes:
    return _KEY.pack(STAMP, last)


def _doubt_key(last: int) -> bytes:
    return DOUBT_PREFIX + last.to_bytes(8, "big")


def _doubt_from(engine: Engine, revision: int) -> Doubt | None:
    for key, data in engine.scan(_doubt_key(revision), DOUBT_END):
        first, after_ms, until_ms = _DOUBT.unpack(data)
        last = int.from_bytes(key[-8:], "big")
        return Doubt(first, last, after_ms, OPEN if last == OPEN else until_ms)  # an open one has its floor there
    return None


def _floor_ms(engine: Engine) -> int:
    """Return the highest time that the open doubt has taken back. No earlier one is sure."""
    return int(_DOUBT.unpack(engine.get(_doubt_key(OPEN)) or bytes(_DOUBT.size))[2])


def has_open_gap(engine: Engine) -> bool:
    """Return whether a restore or a recovery has made the store's revision, and no entry with a sure time follows."""
    return bool(_floor_ms(engine) & _GAP)


def _break_key(revision: int, until_ms: int = 0) -> bytes:
    return BREAK_PREFIX + revision.to_bytes(8, "big") + until_ms.to_bytes(8, "big")


def _is_in_break(engine: Engine, state: StoreState, revision: int, unix_ms: int, error_ms: int = 0) -> bool:
    """Return whether a break after `revision` has this time, or one that is up to `error_ms` from it."""
    first_ms, last_ms = min(max(unix_ms - error_ms, 0), OPEN), unix_ms + error_ms
    if last_ms > state.unix_ms > 0 and revision == state.revision and engine.get(TERM_START_KEY) is not None:
        return True
    if (rise := engine.get(RISE_KEY)) is not None and (revision, first_ms) < _RISE.unpack(rise):
        return True
    later = engine.scan(_break_key(revision, first_ms + 1), _break_key(revision + 1))
    return any(int.from_bytes(after, "big") < last_ms for _, after in later)  # wrong clocks make them overlap


def is_in_gap(engine: Engine, state: StoreState, revision: int, unix_ms: int) -> bool:
    """Return whether a restore, a recovery or a rollback can have lost writes that followed `revision` by this time."""
    if _is_in_break(engine, state, revision, unix_ms):
        return True
    gap = _doubt_from(engine, revision)
    if gap is None or gap.first != revision + 1 or not gap.after_ms < unix_ms < gap.until_ms:
        return False
    return bool(_floor_ms(engine) & _GAP) if gap.last == OPEN else gap.last == revision


def closed_gap(revision: int, after_ms: int, until_ms: int) -> tuple[bytes, bytes]:
    """Return the row of a gap for a store of cluster version 0.3, whose state cannot count an open one."""
    return _doubt_key(revision), _DOUBT.pack(revision + 1, after_ms, until_ms)


def doubt_until(revision: int, unix_ms: int) -> tuple[bytes, bytes]:
    """Return the row of an open gap for a store from a snapshot. No time before the snapshot's last one ends it."""
    return _doubt_key(OPEN), _DOUBT.pack(revision + 1, unix_ms, unix_ms | _GAP)


def doubt_of(engine: Engine, revision: int) -> Doubt | None:
    """Return the stretch in which a revision is, if its time is doubtful."""
    doubt = _doubt_from(engine, revision)
    return doubt if doubt is not None and doubt.first <= revision else None


def last_doubt(engine: Engine) -> Doubt | None:
    for key, _ in engine.scan(DOUBT_PREFIX, DOUBT_END, reverse=True):
        return _doubt_from(engine, int.from_bytes(key[-8:], "big"))
    return None


def _earliest_ms(engine: Engine, revision: int) -> int:
    """Return a time before which a revision was not made; 0 if none is known. These times never decrease."""
    if (doubt := doubt_of(engine, revision)) is not None:
        return doubt.after_ms
    stamp = stamp_of(engine, revision)
    return 0 if stamp is None else stamp.unix_ms


def _last_by(engine: Engine, unix_ms: int, low: int, high: int) -> int:
    """Return the last revision from `low` to `high` that is not known to be later than `unix_ms`, or else `low`."""
    while low < high:
        middle = (low + high + 1) // 2
        if _earliest_ms(engine, middle) > unix_ms:
            high = middle - 1
        else:
            low = middle
    return low


def revisions_at(engine: Engine, state: StoreState, unix_ms: int, now_ms: int = 0) -> tuple[int, int]:
    """Return the first and the last revision that the store can have had at the end of the millisecond `unix_ms`.

    They differ if times are doubtful. `now_ms` is the clock of whoever asks, if that is known: a leader's clock that
    was ahead shows against it before the next write corrects the store.

    Raises:
        ClientError: `COMPACTED`, if that revision is compacted or its time is unknown.
    """
    oldest = max(state.compacted, 1)
    low = _last_by(engine, unix_ms, oldest - 1, state.revision)
    doubt = doubt_of(engine, low) if low >= oldest else None
    # Revision 1 is the empty store, and nothing has changed the current revision since the time of the last entry.
    is_unchanged = low == state.revision and 0 < state.unix_ms <= unix_ms
    is_certain = low == 1 or (is_unchanged and (state.doubts % 2 == 0 or is_in_gap(engine, state, low, unix_ms)))
    if low < oldest or not (is_certain or stamp_of(engine, low)):
        raise ClientError(ErrorCode.COMPACTED)
    first = doubt.first - 1 if doubt is not None and unix_ms < doubt.until_ms else low
    if low == 1 and (doubt := doubt_of(engine, 2)) is not None:  # no sure time shows how early it has begun
        return 1, min(doubt.last, state.revision)
    if now_ms and low < state.revision and _earliest_ms(engine, low + 1) > now_ms + ASKER_SKEW_MS:
        return first, state.revision
    return first, low + (first == low and is_in_gap(engine, state, low, unix_ms))


def contradictions(engine: Engine, state: StoreState, unix_ms: int, found: int) -> Iterator[ClockError]:
    """Yield each error by which the time can mean other revisions than `found`, with the first and last of them."""
    for error in unpack_errors(engine.get(CLOCK_ERRORS_KEY) or b""):
        first, last = max(error.after, 1), min(error.last or state.revision, state.revision)
        if has_ended := 0 < error.until_ms <= unix_ms:  # they were all made by then, whatever their times say
            first, last = found, state.revision if found < last else found
        elif error.ahead_ms and first <= found <= last:
            other = last if error.ahead_ms > 0 else first
            with suppress(ClientError):
                other = min(max(revisions_at(engine, state, unix_ms + error.ahead_ms)[error.ahead_ms > 0], first), last)
            first, last = min(found, other), max(found, other)
        if first <= found == last and not has_ended:
            last += _is_in_break(engine, state, found, unix_ms, abs(error.ahead_ms) or OPEN)
        if first <= found <= last and first != last:
            yield error._replace(after=first, last=last)


def revisions_before(engine: Engine, state: StoreState, step_ms: int, count: int) -> list[int]:
    """Return up to `count` revisions, each at least `step_ms` older than the one before, or than the last entry.

    A longer time without a write is one step too, because it can be a leap of the clock.
    """
    found: list[int] = []
    oldest, revision, unix_ms = max(state.compacted, 1), int(state.revision), state.unix_ms
    while len(found) < count:
        revision = _last_by(engine, unix_ms - step_ms, oldest, revision)
        while revision > oldest and (doubt := doubt_of(engine, revision)) is not None:
            revision = doubt.first - 1
        stamp = stamp_of(engine, revision) if revision > oldest else None
        if stamp is None:
            break
        found.append(revision)
        unix_ms = stamp.unix_ms
    return found


def is_of_other_history(earlier: Engine, later: Engine) -> bool:
    """Return whether the times of two stores show that the later one lacks the last revision of the earlier one."""
    state, later_state = unpack_state(earlier.get(STATE_KEY)), unpack_state(later.get(STATE_KEY))
    revision = state.revision
    ours, theirs = stamp_of(earlier, revision), _stamp_from(later, revision)
    if ours is None or theirs is None:
        return later_state.revision < revision
    if theirs.first <= revision:
        return theirs.unix_ms != ours.unix_ms
    return theirs.unix_ms < ours.unix_ms and state.doubts == later_state.doubts


def stamp_bounds(first: int, last: int) -> list[tuple[bytes, bytes]]:
    """Return the engine bounds of the stamps and breaks of these revisions, and of the doubts from there on."""
    stamps = _stamp_key(first), _stamp_key(last + 1)
    return [stamps, (_doubt_key(first), DOUBT_END), (_break_key(first), _break_key(last + 1))]


def delete_stamps(engine: Engine, changes: dict[bytes, bytes | None], first: int, end: int) -> None:
    """Delete the stamps, doubts and breaks whose last revision is from `first` up to, but not including, `end`."""
    for key_of in (_stamp_key, _doubt_key, _break_key):
        for key in engine.scan_keys(key_of(max(first, 0)), key_of(max(end, 0))):
            changes[key] = None
