"""What the leaders of a generation have measured of their clocks against the bucket's (`actors.backup.clock`). No IO.

Entries were made in their order. So a time has found the right one unless that was stamped too early, or the next one
too late, and only the clocks of these two matter. One that was not measured can have had any time.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import groupby, pairwise, takewhile
from math import inf
from typing import Final, NamedTuple

from backup.catalog import NOWHERE, History, Target
from backup.names import LogFile, Measurement, Point
from protocol.entries import STEP_MS_MAX

LATE_MS: Final = 2 * STEP_MS_MAX
"""Beyond the interval, an upload can be so late by its request and the tolerance of the clocks."""


class WrongClock(NamedTuple):
    """The entries after `after` and up to `last` can have times that are so far ahead. Without `last`, it lasts."""

    after: Point
    last: Point | None
    ahead_ms: int | None
    """None: it was not measured."""
    until_ms: int = 0
    """As in `Measurement`."""

    @property
    def text(self) -> str:
        if self.ahead_ms is None:
            return "no leader has compared its clock with the bucket's for the writes of that time"
        differs = f"{round(abs(self.ahead_ms) / 1000)} s {'ahead of' if self.ahead_ms > 0 else 'behind'}"
        return f"the cluster's clock was {differs} the bucket's then"

    def can_mislead(self, unix_ms: int, first: Point, last: Point) -> bool:
        """Return whether it matters for a time that the log gives an entry from `first` to `last`."""
        if self.last and 0 < self.until_ms <= unix_ms:  # they were all made by then, whatever their times say
            return first.revision < self.last.revision
        # By revisions, because hash checks and elections can lie between it and that entry.
        return self.after.revision <= last.revision and (self.last is None or first.revision <= self.last.revision)


def measurements(history: History) -> list[Measurement]:
    return [note.measurement for note in history.notes("clock") if note.measurement]


def unmeasured(history: History) -> list[Measurement]:
    """Return the files of each term that has uploaded writes, and no note, and those of `_late_writes`.

    Before the first note, a term is of release 0.3.
    """
    terms = {each.at.term for each in measurements(history)}
    first = min(terms, default=history.end.term)
    merged, found = {log.last for log in history.logs if log.level}, []
    for term, group in groupby(pairwise(history.points), key=lambda pair: pair[1].term):
        pairs = list(group)
        # The writes in a merged file can all be of earlier terms.
        own = [(before, at) for before, at in pairs if before.term == term or at not in merged]
        if term > first and term not in terms and any(at.revision > before.revision for before, at in own):
            found.append(Measurement(pairs[0][0], pairs[-1][1], None))
    return [*found, *_late_writes(history)]


def _late_writes(history: History) -> Iterator[Measurement]:
    """Yield the last writes of each term if they have reached the bucket late, and after the term's last measurement.

    The clock of a paused machine is behind without a step, and the next boot sets it.
    """
    stored_ms, wait_ms = history.stored_ms, history.about.interval_ms if history.about else 0
    notes = sorted(history.notes("clock"), key=lambda note: stored_ms[note.name])  # each measurement renews one
    measured_ms = {note.measurement.at.term: stored_ms[note.name] for note in notes if note.measurement}
    first_ms = min(stored_ms.values(), default=0)  # in a backup that was copied, all files are late

    def ahead_ms(log: LogFile) -> int:
        return log.last.unix_ms - stored_ms[log.name]

    def is_late(log: LogFile) -> bool:
        is_unmeasured = stored_ms[log.name] > measured_ms.get(log.last.term, inf) and not log.level
        return is_unmeasured and first_ms <= log.last.unix_ms and 0 < wait_ms < -ahead_ms(log) - LATE_MS

    pairs = [(before.last, log) for before, log in pairwise(history.logs) if before.last.term == log.last.term]
    writes = [(before, log) for before, log in pairs if before.revision < log.last.revision]
    for _, of_term in groupby(reversed(writes), key=lambda pair: pair[0].term):
        if late := list(takewhile(lambda pair: is_late(pair[1]) and not pair[1].last.is_doubtful, of_term)):
            yield Measurement(late[-1][0], late[0][1].last, min(ahead_ms(log) for _, log in late))


def wrong_clocks(measured: list[Measurement]) -> list[WrongClock]:
    """Between two measurements the clock can have been that of either."""
    ends = sorted(each.at for each in measured if each.ahead_ms is not None)

    def last_of(each: Measurement) -> Point | None:
        later = bisect_right(ends, each.at.index, key=lambda end: end.index)
        return each.at if each.ahead_ms is None else next(iter(ends[later : later + 1]), None)

    wrong = [each for each in measured if each.ahead_ms is None or abs(each.ahead_ms) > STEP_MS_MAX]
    return [WrongClock(each.since, last_of(each), each.ahead_ms, each.until_ms) for each in wrong]


def misleading(history: History, unix_ms: int, first: Point, last: Point) -> list[WrongClock]:
    clocks = wrong_clocks(measurements(history) + unmeasured(history))
    found = [each for each in clocks if each.can_mislead(unix_ms, first, last)]
    return [each._replace(after=first, last=None) if 0 < each.until_ms <= unix_ms else each for each in found]


def _around(history: History, unix_ms: int) -> tuple[Point, Point]:
    """Return the points of files between which a time lies."""
    before = max((at for at in history.points if not at.is_doubtful and at.unix_ms <= unix_ms), default=NOWHERE)
    return before, min((at for at in history.points if at > before), default=before)


def clock_error_text(history: History, target: Target) -> str:
    """Return which wrong clock can matter for a time, as far as the names tell; "" if none can."""
    found = [] if target.unix_ms is None else misleading(history, target.unix_ms, *_around(history, target.unix_ms))
    return found[0].text if found else ""


def clock_warning(history: History, target: Target) -> str:
    """Return why nothing confirms the clock at a time, as in a backup of release 0.3; "" if a leader has measured."""
    if target.unix_ms is None:
        return ""
    terms = [at.term for at in _around(history, target.unix_ms) if at != NOWHERE]
    if any(each.at.term <= max(terms, default=each.at.term) for each in measurements(history)):
        return ""
    return "no leader has compared its clock with the bucket's then, so --to is right only if that clock was"
