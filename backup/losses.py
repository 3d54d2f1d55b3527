"""Finds the moments within `keep` that a generation, or an earlier one, has had and lacks now. No IO."""

from backup.catalog import STARTS_MAX, About, Catalog, History
from backup.names import LogFile, Piece


def cut_generations(catalog: Catalog, about: About, now_ms: int) -> list[int]:
    """Return the earlier generations that lack the end which `about` names, although that is still to be kept."""
    reach = {each.generation.began_ms: span.last.index for each in catalog.with_data() for span in each.spans}
    return [began_ms for began_ms, index, until in about.ends if reach.get(began_ms, 0) < index and now_ms < until]


def find_losses(
    catalog: Catalog, history: History, own: About, noted: About, written: int, now_ms: int, *, is_time_sure: bool
) -> tuple[bool, About]:
    """Return whether there are new ones since `noted`, and `own` with what the next call compares.

    `written` is the last entry that was uploaded before the listing.
    """
    line = (*catalog.ancestors(history), history)
    # The retention has never counted from a later time than that of a file.
    latest_ms = now_ms if is_time_sure else max((point.unix_ms for each in line for point in each.points), default=0)

    def is_aged(unix_ms: int, keep_ms: int) -> bool:
        return latest_ms - unix_ms >= keep_ms

    def last_ms(each: History, about: About) -> int:
        """What is left of a generation can be much older than what it has lost."""
        return max(each.end.unix_ms, about.restorable_ms * (about.restorable_ms <= now_ms))

    def has_lost(each: History, about: About, keep_ms: int) -> bool:
        may_have_aged = any(is_aged(span.first.unix_ms, keep_ms) for span in each.spans[:1])
        return each.has_lost_moments(about, may_have_aged=may_have_aged)

    earlier = {each: each.about for each in line[:-1] if each.about}
    kept_ms = {each: max(about.keep_ms, own.keep_ms) for each, about in earlier.items()}
    lossy = tuple(
        each.generation.began_ms
        for each, about in earlier.items()
        if each.generation.began_ms in noted.reported
        or (not is_aged(last_ms(each, about), kept_ms[each]) and has_lost(each, about, kept_ms[each]))
    )
    ends = tuple(
        (each.generation.began_ms, span.last.index, each.ended_ms(span.last, now_ms) + kept_ms[each])
        for each in earlier
        for span in each.spans[-1:]
    )[-STARTS_MAX:]
    # At its beginning, only the note of its parent knows of the generations before that.
    promised = noted if noted.ends or noted.starts else next(reversed(earlier.values()), noted)
    is_cut = bool(cut_generations(catalog, promised, now_ms))
    # Before it was first seen, one with a shorter `keep` can have thinned itself out.
    thinned = {each.generation.began_ms for each, its in earlier.items() if not has_lost(each, its, its.keep_ms)}
    excused = {*noted.reported, *(thinned - {began_ms for began_ms, _, _ in noted.ends})}
    is_lossy = is_cut or has_lost(history, noted, min(noted.keep_ms, own.keep_ms)) or not excused.issuperset(lossy)
    # A copy can be ahead of the log files.
    spans = [span for span in history.spans if span.first.index <= written][-STARTS_MAX:]
    starts, gaps = tuple(span.first.index for span in spans), tuple(span.last.index for span in spans[:-1])
    new_gaps = [at for at in gaps if 0 < noted.copied <= at and at not in noted.gaps]
    is_lossy |= bool(noted.voters) and any(history.is_hole(at, written) for at in new_gaps)  # 0.3 notes no cut
    copied = max((copy.point.index for copy in history.copies if copy.point.index <= written), default=0)
    compared = {"starts": starts, "gaps": gaps, "copied": copied, "reported": lossy, "ends": ends}
    restorable = min(written, spans[-1].last.index) if spans else 0
    compared |= {"restorable": restorable, "restorable_ms": spans[-1].last.unix_ms if spans else 0}
    damaged = [
        file.name for file in history.listed if isinstance(file, LogFile | Piece) and file.name in history.damaged
    ]
    compared |= {"damaged": tuple(damaged[-STARTS_MAX:])}
    return is_lossy, own.model_copy(
        update=compared | {"served": noted.served, "reached": min(written, history.end.index)}
    )
