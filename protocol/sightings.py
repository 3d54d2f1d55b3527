"""What a member knows of writes that its cluster lacks, and that can vanish with their directory (docs/timelines.md).

Members merge their sets as in an observed-remove set (Shapiro et al. 2011): a sighting has an id that no other one has,
and only what names that id ends it. That is a person who was shown it, or a directory that has the writes.

Invariant: no address, timeline, member id or silence ends a sighting. When in doubt or out of room, it stays.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from protocol.entries import validated_by_position
from protocol.timeline import TimelineId
from protocol.types import NO_MEMBER, Count, MemberId

SIGHTINGS_MAX: Final = 32


@validated_by_position
class Run(NamedTuple):
    """How far a process or a term has come. An older copy of a directory has its id, but goes on in another run."""

    id: Count = 0
    """As good as random; odd if a directory has named it."""
    extent: Count = 0
    """The index of its last entry; or, for marked data, the number of the newest folder."""

    def covers(self, other: Run) -> bool:
        return self.id == other.id and self.extent >= other.extent


@validated_by_position
class Sighting(NamedTuple):
    """Another history with writes of its own was at this address. It can have the own timeline."""

    timeline: TimelineId
    peer_url: str
    run: Run
    keeper: MemberId = NO_MEMBER
    """The member that has said that it has them in a marked folder."""


@validated_by_position
class Sightings(NamedTuple):
    """Those of one data directory, and the runs with which it ends those of others. Each has `SIGHTINGS_MAX`."""

    seen: tuple[Sighting, ...] = ()
    shown: tuple[Run, ...] = ()
    """Its own runs that another history has met. It has their writes in its log, or in a marked folder."""
    ended: tuple[Run, ...] = ()
    mark: Run = Run()
    """That of its marked folders, if it has some."""

    def with_seen(self, more: Iterable[Sighting]) -> Sightings:
        """Add sightings. Each replaces one of its run and address, unless that has come as far."""
        seen = {(each.run.id, each.peer_url): each for each in self.seen}
        for each in more:
            known = seen.get(key := (each.run.id, each.peer_url))
            is_over = _is_covered(each, (*self.shown, *self.ended, self.mark))
            if not is_over and (known is None or each.run.extent > known.run.extent):
                seen[key] = each
        kept = list(seen.values())
        if len(kept) > SIGHTINGS_MAX:  # the last place stands for the others, and is of no directory
            first, *_ = rest = kept[SIGHTINGS_MAX - 1 :]
            run = Run(first.run.id & ~1, max(each.run.extent for each in rest))
            kept[SIGHTINGS_MAX - 1 :] = [first._replace(run=run, keeper=NO_MEMBER)]
        return self._replace(seen=tuple(kept))

    def without(self, runs: Collection[Run]) -> Sightings:
        """End the sightings that these runs cover. That is kept, for the members that have missed it."""
        used = [run for run in runs if any(run.covers(each.run) for each in self.seen)]
        seen = tuple([each for each in self.seen if not _is_covered(each, used)])
        return self._replace(seen=seen, ended=_with_runs(self.ended, used))

    def with_shown(self, run: Run) -> Sightings:
        return self._replace(shown=_with_runs(self.shown, [run]))

    def with_mark(self, mark: Run) -> Sightings:
        """Replace the run of its marked folders. Only this directory knows that the former one is over."""
        return self._replace(mark=mark, ended=_with_runs(self.ended, [self.mark] if self.mark.id else []))

    def after_repair(self, marked_until: int) -> Sightings:
        """Return what stays when the data is moved aside, and a marked folder has it up to this index."""
        return self._replace(shown=tuple([each for each in self.shown if each.extent <= marked_until]))


def _is_covered(sighting: Sighting, runs: Iterable[Run]) -> bool:
    return any(run.covers(sighting.run) for run in runs)


def _with_runs(runs: tuple[Run, ...], more: Iterable[Run]) -> tuple[Run, ...]:
    extents = dict(runs)
    for run in more:
        extents[run.id] = max(run.extent, extents.get(run.id, 0))
    return tuple([Run(*each) for each in extents.items()])[-SIGHTINGS_MAX:]
