"""Where a generation can lack writes, as far as the names of its files tell. No IO.

The bounds are the ends of files, so a gap can be much shorter than they are apart. Only a replay finds its entries.
"""

from collections.abc import Iterator
from itertools import groupby, islice, pairwise
from typing import Final, Literal, NamedTuple

from backup.catalog import Catalog, History, point_text
from backup.names import Point
from protocol.timeline import Origin
from storage.mvcc.store import skipped_revisions

Cause = Literal["files", "election", "clock"]

_REASONS: Final = {
    "files": "log files are missing or damaged",
    "election": "a start or an election, at which a rollback can have lost writes",
    "clock": "the clock has jumped or was doubtful",
}


class Gap(NamedTuple):
    """Between these points lie times that a restore refuses. Without `before`, no later time is known."""

    after: Point
    before: Point | None
    cause: Cause

    @property
    def text(self) -> str:
        before = point_text(self.before) if self.before else "the end"
        return f"a gap between {point_text(self.after)} and {before}: {_REASONS[self.cause]}"


def gaps_of(history: History) -> list[Gap]:
    """Return the gaps after its first restorable moment, oldest first. Elections with no time between are one."""
    gaps = [Gap(before.last, after.first, "files") for before, after in pairwise(history.spans)]
    gaps += [Gap(span.last, None, "files") for span in history.spans[-1:] if span.last.index < history.end.index]
    for span in history.spans:
        points = [point for point in history.points if span.first.index <= point.index <= span.last.index]
        for _, same in groupby(_new_epochs(points), lambda gap: (gap.before, gap.cause)):
            gaps.append(next(same))
    return sorted(gaps, key=lambda gap: gap.after)


def gap_before(catalog: Catalog, history: History) -> Gap | None:
    """Return the gap of revisions after the generation before it. Entries would not do: hash checks are held back."""
    moved = [each for each in catalog.earlier(history) if history.has_moved_from(each)]
    earlier = moved[-1] if moved else catalog.parent(history)[0]
    if not (earlier and earlier.spans and history.spans and history.about):
        return None
    last, first, later = earlier.spans[-1].last, history.spans[0].first, history.timelines_after(earlier)
    if history.end.unix_ms - first.unix_ms >= history.about.keep_ms:  # its first copy can have been deleted since
        return None
    steps = [(each, parent) for parent, each in pairwise(history.about.lineage) if each in later]
    skipped = sum(skipped_revisions(each, parent.unix_ms) for each, parent in steps if each.origin == Origin.RECOVERY)
    has_all = any(last.index >= each.last_inherited for each in later[:1])
    return None if has_all or first.revision <= last.revision + skipped else Gap(last, first, "files")


def may_be_unsure(history: History, unix_ms: int) -> bool:
    """Return whether a time can be in a gap or doubtful, so that a replay refuses it."""
    earlier = [point for point in history.points if point.unix_ms <= unix_ms]
    return any(point.is_doubtful for point in earlier[-1:]) or any(
        history.latest_ms(gap.after) <= unix_ms and (gap.before is None or unix_ms < gap.before.unix_ms)
        for gap in gaps_of(history)
    )


def _is_next_time(point: Point, first: Point) -> bool:
    """A sure time is earlier if a leap has been given up."""
    return point.unix_ms > first.unix_ms or (point.unix_ms < first.unix_ms and not point.is_doubtful)


def _new_epochs(points: list[Point]) -> Iterator[Gap]:
    for at, (last, first) in enumerate(pairwise(points), 1):
        if first.term != last.term or first.doubts > last.doubts + last.is_doubtful:
            # The first entry of a term has no time, so the first file can end with the time before the gap.
            later = (each for each in islice(points, at, None) if _is_next_time(each, first))
            yield Gap(last, next(later, None), "election" if first.term != last.term else "clock")
