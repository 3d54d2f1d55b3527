"""The identity of a cluster's history, and how two histories are related (docs/timelines.md, docs/decisions/0054).

As in PostgreSQL, a timeline begins wherever a log may stop being the only continuation of its past. The raft
configuration has the lineage: the cluster's timeline after its ancestors, each of which is the parent of the next.

Members that found, restore or take over a cluster together begin its timeline on several machines, which cannot agree
on a random number. So an id has two halves. The upper one comes from the data that they start with, and the first
leader draws the lower one. Until then that half is zero, and the timeline is *unnamed*.
"""

import zlib
from enum import IntEnum, StrEnum
from typing import Annotated, Final, NamedTuple, NewType

import msgpack
from pydantic import Field

from protocol.entries import LOG_START, LogPosition, validated_by_position
from protocol.errors import Corruption
from protocol.types import Count, Index

TimelineId = NewType("TimelineId", Annotated[int, Field(ge=0, lt=2**64)])
NO_TIMELINE: Final = TimelineId(0)
"""That of a member with an empty log, and of every member that runs release 0.3."""
LINEAGE_MAX: Final = 32
"""Timelines that a cluster remembers, its own among them."""
LINEAGE_FIELD: Final = 12
"""The position of the lineage in an encoded raft configuration."""
_HALF: Final = 1 << 32


class Origin(IntEnum):
    """What has begun a timeline."""

    FOUNDING = 0
    UPGRADE = 1
    """The cluster is older than timelines."""
    RESTORE = 2
    TAKEOVER = 3
    RECOVERY = 4
    FORCE = 5
    FORK = 6


@validated_by_position
class Timeline(NamedTuple):
    """One stretch of a history."""

    id: TimelineId
    origin: Annotated[int, Field(ge=0, le=max(Origin))]
    unix_ms: Count = 0
    """When it was named."""
    branch: LogPosition = LOG_START
    """The last entry that it has of its parent's log; after a restore from a backup, an entry of its own after that."""
    commit: Index = Index(0)
    """Up to here these entries were known to be committed, so every member of the parent has the same."""
    first: Index = Index(0)
    """The index of `branch` in its own log. It differs after a restore from a file, which begins a new log."""
    branch_ms: Count = 0
    """The time of the moment that it has begun with, by its parent's clock; 0 if unknown."""
    highest_ms: Count = 0
    """No entry that it has of its parent has a later time; 0 if that is unknown."""
    commit_ms: Count = 0
    """The time of the last entry up to `commit` that has one, which a rolled-back log cannot repeat; or 0."""
    parents_backup: Count = 0
    """Of a fork: `backup_digest` of its original's backup, if that has one."""
    open_revisions: Count = 0
    """Of a recovery: the most revisions that the entries after `commit` can make."""

    @property
    def is_named(self) -> bool:
        return is_named(self.id)

    @property
    def last_inherited(self) -> Index:
        """The last entry of its parent that it has as a whole. A backup has only committed ones."""
        is_from_backup = self.origin == Origin.RESTORE and self.first == self.branch.index
        return self.commit if is_from_backup else self.branch.index

    def named(self, random_bits: int, unix_ms: int) -> Timeline:
        """Return the timeline with the lower half of its id."""
        return self._replace(id=TimelineId(self.id | random_bits % _HALF | 1), unix_ms=unix_ms)


Lineage = tuple[Timeline, ...]


class Times(NamedTuple):
    """The fields of a `Timeline` with these names."""

    branch_ms: int = 0
    highest_ms: int = 0
    commit_ms: int = 0


NO_TIMES: Final = Times()


def backup_digest(url: str) -> int:
    """Return a number by which a backup's URL is recognized; never 0."""
    return zlib.crc32(url.rstrip("/").encode()) | 1


def unnamed_id(source: bytes) -> TimelineId:
    """Return the id that all members compute who start from the data that `source` identifies."""
    return TimelineId((zlib.crc32(source) | 1) * _HALF)


EMPTY_LINEAGE: Final[Lineage] = (Timeline(unnamed_id(b"no data"), int(Origin.FOUNDING)),)
"""That of a configuration without one."""
BEFORE_UPGRADE: Final = Timeline(TimelineId(EMPTY_LINEAGE[0].id | 2), int(Origin.UPGRADE))
"""What a member reports whose data has cluster version 0.3. No leader gives this id, because theirs are odd."""
UNHEARD: Final = TimelineId(1)
"""Stands for the timeline of a member whose CAs are successors of this one's."""


def branched(
    parent: Lineage, origin: Origin, last: LogPosition, commit: Index, bits: int, unix_ms: int, times: Times = NO_TIMES
) -> Lineage:
    """Return the lineage of one member that goes on alone after the entry `last`. `bits` are 64 random ones."""
    timeline = Timeline(TimelineId(bits | _HALF | 1), int(origin), unix_ms, last, commit, last.index, *times)
    return (*parent, timeline)[-LINEAGE_MAX:]


def is_timeline(number: int) -> bool:
    """Return whether the number in a packet header is the id of a timeline."""
    return number >= _HALF


def is_named(number: int) -> bool:
    """Return whether it is the id of a timeline to which a leader has added its random half."""
    return is_timeline(number) and number % _HALF != 0


def is_forked_from(lineage: Lineage, other: Lineage) -> bool:
    """Return whether a history has left `other` by a fork, and no restore has made an ordinary cluster of it."""
    origins = [each.origin for each in lineage if each not in other and each.origin in (Origin.FORK, Origin.RESTORE)]
    return origins[-1:] == [Origin.FORK]


def has_fork(lineage: Lineage, other: Lineage = ()) -> bool:
    """Return whether a fork lies between `other` and a history. Then it stays out of that one's backup for good."""
    return any(each.origin == Origin.FORK and each not in other for each in lineage)


def have_parted_by_fork(one: Lineage, other: Lineage) -> bool:
    """Return whether one history has left the other by a fork. To a stranger, a fork is an ordinary cluster."""
    return not set(one).isdisjoint(other) and (is_forked_from(one, other) or is_forked_from(other, one))


def may_be_same(one: int, other: int) -> bool:
    """Return whether members with these ids can exchange votes and entries: nothing shows that they differ."""
    if one == other or not is_timeline(one) or not is_timeline(other):
        return True
    return one // _HALF == other // _HALF and (one % _HALF == 0 or other % _HALF == 0)


def timeline_ends(lineage: Lineage, last: Index) -> tuple[tuple[int, Index], ...]:
    """Return each id with the last index at which a store can be of that timeline, for a log that ends at `last`.

    A restored store keeps the timeline of its source for some entries, because no entry begins the new one.
    """
    begun_by_entry = (Origin.RECOVERY, Origin.FORCE, Origin.FORK)
    ends = [each.first if each.origin in begun_by_entry else last for each in lineage[1:]]
    return tuple(zip([each.id for each in lineage], [*ends, last], strict=False))


def timeline_text(timeline: int) -> str:
    return f"{timeline:016x}"


def lineage_of(fields: object) -> Lineage:
    """Return the lineage that msgpack has unpacked as `fields`.

    Raises:
        Corruption: they are none.
    """
    try:
        rows = [(*row[:3], *row[3], *row[4:]) for row in fields]  # type: ignore[attr-defined]  # checked by trying
        if all(type(number) is int and number >= 0 for row in rows for number in row):
            return tuple([Timeline(r[0], int(Origin(r[1])), r[2], LogPosition(r[3], r[4]), r[5], *r[6:]) for r in rows])
    except ValueError, TypeError, IndexError, KeyError:
        pass
    raise Corruption("undecodable timelines")


def packed_lineage_in(configuration: bytes) -> bytes | None:
    """Return the lineage of an encoded raft configuration, as a store and a snapshot keep it; None if it has none."""
    fields = msgpack.unpackb(configuration, strict_map_key=False)[LINEAGE_FIELD : LINEAGE_FIELD + 1]
    return bytes(msgpack.packb(fields[0])) if any(fields) else None


def unpack_lineage(packed: bytes | None) -> Lineage:
    """Return the lineage that `packed_lineage_in` has returned. Raises as `lineage_of`."""
    try:
        return () if packed is None else lineage_of(msgpack.unpackb(packed))
    except (ValueError, msgpack.UnpackException) as error:
        raise Corruption("undecodable timelines") from error


class Relation(StrEnum):
    """How two histories are related."""

    SAME = "same"
    CONTINUES = "continues"
    """The first has all entries of the second, and a later timeline."""
    IS_CONTINUED = "is_continued"
    DIVERGED = "diverged"
    UNRELATED = "unrelated"


class History(NamedTuple):
    """A member's lineage, which is not empty, and the end of its log."""

    lineage: Lineage
    last: LogPosition


class Comparison(NamedTuple):
    """The result of `compare`. `ours` and `theirs` are the timelines of each side after the last common one."""

    relation: Relation
    ours: Lineage = ()
    theirs: Lineage = ()

    @property
    def parting(self) -> Timeline | None:
        """The timeline that was the first to leave the common one."""
        return min((*self.ours[:1], *self.theirs[:1]), key=lambda each: each.last_inherited, default=None)


def compare(ours: History, theirs: History) -> Comparison:
    """Return how our history is related to theirs, and where they have parted."""
    common = [
        (at, their_at)
        for at, one in enumerate(ours.lineage, 1)
        for their_at, other in enumerate(theirs.lineage, 1)
        if may_be_same(one.id, other.id)
    ]
    if not common:
        return Comparison(Relation.UNRELATED)
    our_later, their_later = ours.lineage[common[-1][0] :], theirs.lineage[common[-1][1] :]
    relation = Relation.DIVERGED if our_later or their_later else Relation.SAME
    if our_later and not their_later and covers(our_later[0], theirs.last):
        relation = Relation.CONTINUES
    elif their_later and not our_later and covers(their_later[0], ours.last):
        relation = Relation.IS_CONTINUED
    return Comparison(relation, our_later, their_later)


def is_one_log(later: Lineage) -> bool:
    """Return whether these timelines go on with their parent's indexes. A restore from a file begins a new log."""
    return all(each.first == each.branch.index for each in later)


def covers(child: Timeline, last: LogPosition) -> bool:
    """Whether `child` has all that can be committed in a log of its parent that ends at `last` (thesis, figure 3.2)."""
    return last.index <= child.commit or (last.term == child.branch.term and last.index <= child.last_inherited)
