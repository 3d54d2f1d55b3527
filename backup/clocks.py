"""What the leaders of a generation have measured of their clocks against the bucket's (`actors.backup.clock`). No IO.

Entries were made in their order. So a time has found the right one unless that was stamped too early, or the next one
too late, and only the clocks of these two matter.
"""

from typing import NamedTuple

from backup.catalog import NOWHERE, History, Target
from backup.names import Measurement, Point
from protocol.entries import STEP_MS_MAX


class WrongClock(NamedTuple):
    """The entries after `after` and up to `last` can have times that are so far ahead. Without `last`, it lasts."""

    after: Point
    last: Point | None
    ahead_ms: int

    @property
    def text(self) -> str:
        differs = f"{round(abs(self.ahead_ms) / 1000)} s {'ahead of' if self.ahead_ms > 0 else 'behind'}"
        return f"the cluster's clock was {differs} the bucket's then"

    def can_mislead(self, first: Point, last: Point) -> bool:
        """Return whether it matters for a time that the log gives an entry from `first` to `last`."""
        # By revisions, because hash checks and elections can lie between it and that entry.
        return self.after.revision <= last.revision and (self.last is None or first.revision <= self.last.revision)


def measurements(history: History) -> list[Measurement]:
    return [note.measurement for note in history.notes("clock") if note.measurement]


def wrong_clocks(measured: list[Measurement]) -> list[WrongClock]:
    """Between two measurements the clock can have been that of either."""
    ends = sorted(each.at for each in measured)
    return [
        WrongClock(each.since, next((end for end in ends if end.index > each.at.index), None), each.ahead_ms)
        for each in measured
        if abs(each.ahead_ms) > STEP_MS_MAX
    ]


def misleading(history: History, first: Point, last: Point) -> list[WrongClock]:
    return [each for each in wrong_clocks(measurements(history)) if each.can_mislead(first, last)]


def _around(history: History, unix_ms: int) -> tuple[Point, Point]:
    """Return the points of files between which a time lies."""
    before = max((at for at in history.points if not at.is_doubtful and at.unix_ms <= unix_ms), default=NOWHERE)
    return before, min((at for at in history.points if at > before), default=before)


def clock_error_text(history: History, target: Target) -> str:
    """Return which wrong clock can matter for a time, as far as the names tell; "" if none can."""
    found = [] if target.unix_ms is None else misleading(history, *_around(history, target.unix_ms))
    return found[0].text if found else ""


def clock_warning(history: History, target: Target) -> str:
    """Return why nothing confirms the clock at a time; "" if it was measured."""
    if target.unix_ms is None:
        return ""
    terms = {at.term for at in _around(history, target.unix_ms) if at != NOWHERE}
    if terms <= {each.at.term for each in measurements(history)}:
        return ""
    return "no leader has compared its clock with the bucket's then, so --to is right only if that clock was"
