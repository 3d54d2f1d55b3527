"""What the leaders of a generation have measured of their clocks against the bucket's (`actors.backup.clock`). No IO.

Entries were made in their order. So a time has found the right one unless that was stamped too early, or the next one
too late, and only the clocks of these two matter. One that was not measured can have had any time.
"""

from bisect import bisect_right
from itertools import groupby, pairwise
from typing import NamedTuple

from backup.catalog import NOWHERE, History, Target
from backup.names import Measurement, Point
from protocol.clocks import ClockError
from protocol.entries import STEP_MS_MAX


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
    """Return the files of each epoch that has uploaded writes, and no note. Before the first note, that is 0.3."""
    epochs = {each.at.epoch for each in measurements(history)}
    first = min(epochs, default=(0, 0))
    merged, found = {log.last for log in history.logs if log.level}, []
    for epoch, group in groupby(pairwise(history.points), key=lambda pair: pair[1].epoch):
        pairs = list(group)
        # The writes in a merged file can all be of earlier epochs. Doubtful ones need no note.
        own = [
            (before, at) for before, at in pairs if (before.epoch == epoch or at not in merged) and not at.is_doubtful
        ]
        if epoch > first and epoch not in epochs and any(at.revision > before.revision for before, at in own):
            found.append(Measurement(pairs[0][0], pairs[-1][1], None))
    return found


def wrong_clocks(measured: list[Measurement]) -> list[WrongClock]:
    """Between two measurements the clock can have been that of either."""
    ends = sorted(each.at for each in measured if each.ahead_ms is not None)

    def last_of(each: Measurement) -> Point | None:
        later = bisect_right(ends, each.at.index, key=lambda end: end.index)
        return each.at if each.ahead_ms is None else next(iter(ends[later : later + 1]), None)

    wrong = [each for each in measured if each.ahead_ms is None or abs(each.ahead_ms) > STEP_MS_MAX]
    return [WrongClock(each.since, last_of(each), each.ahead_ms, each.until_ms) for each in wrong]


def errors_of(measured: list[Measurement]) -> list[ClockError]:
    """Return them for a store. As without a backup, that answers the times from before the generation."""
    return [
        ClockError(each.after.revision, each.last.revision if each.last else 0, each.ahead_ms or 0, each.until_ms)
        for each in wrong_clocks(measured)
        if each.ahead_ms or each.after.revision
    ]


def without_note(history: History) -> list[Measurement]:
    """Return a measurement for each error that the generation names, and whose own note is gone."""
    known, points, found = wrong_clocks(measurements(history)), history.points, []
    errors = history.about.clock_errors if history.about and history.spans else ()
    for after, ended, ahead_ms, until_ms in errors:
        last = min(ended or points[-1].revision, points[-1].revision)
        is_known = any(each.after.revision <= after and last <= (each.last or points[-1]).revision for each in known)
        is_known |= (after, ahead_ms) in [(each.after.revision, each.ahead_ms) for each in known]  # it can have ended
        if not is_known and history.spans[0].first.revision < last and after <= last:
            since = max([at for at in points if at.revision <= after], default=NOWHERE)
            found.append(Measurement(since, min(at for at in points if at.revision >= last), None, until_ms))
    return found


def misleading(history: History, unix_ms: int, first: Point, last: Point) -> list[WrongClock]:
    clocks = wrong_clocks(measurements(history) + unmeasured(history) + without_note(history))
    found = [each for each in clocks if each.can_mislead(unix_ms, first, last)]
    return [each._replace(after=first, last=None) if 0 < each.until_ms <= unix_ms else each for each in found]


def future_ms(history: History, others: list[History], now_ms: int) -> int:
    """Return how far its last time, or that of a continuation, is after another clock; 0 within the tolerance.

    That is `now_ms`, or the start of a branch that it has not noted as a drill. An error that the bucket has measured
    does not count, because its bounds are known. The result is only the least error, so it corrects no time.
    """

    def last_ms(each: History) -> int:
        results = sorted((at.at, at.ahead_ms) for at in measurements(each) if at.ahead_ms is not None)
        return each.latest_ms(each.end) - max([0, *(ahead_ms for _, ahead_ms in results[-1:])])

    line = [history, *(each for each in others if each.continues(history) or each.has_moved_from(history))]
    children = [each for each in others if each.timelines_after(history) and not history.has_run_beside(each)]
    errors_ms = [last_ms(each) - now_ms for each in line]
    errors_ms += [last_ms(history) - each.generation.began_ms for each in children if each not in line]
    return max([0, *(error_ms for error_ms in errors_ms if error_ms > STEP_MS_MAX)])


def _around(history: History, unix_ms: int) -> tuple[Point, Point]:
    """Return the points of files between which a time lies."""
    before = max((at for at in history.points if not at.is_doubtful and at.unix_ms <= unix_ms), default=NOWHERE)
    return before, min((at for at in history.points if at > before), default=before)


def clock_error_text(history: History, target: Target) -> str:
    """Return which wrong clock can matter for a time, as far as the names tell; "" if none can."""
    found = [] if target.unix_ms is None else misleading(history, target.unix_ms, *_around(history, target.unix_ms))
    return found[0].text if found else ""
