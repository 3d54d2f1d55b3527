"""Histories that had writes of their own at a member's address, and are no longer heard.

That is another timeline, or this one on older directories that have gone on.

A directory that leaves its timeline is moved aside and marked. Any other can lie below a mount point, or be the
volume of another cluster, and so can the one with such a mark. Then only those who have heard it can tell a person.
They tell the other members too, and a repair keeps what they know, so that only a person ends it.
"""

from collections.abc import Collection
from itertools import pairwise

from protocol.damage import Damage
from protocol.messages.peer import RepairRequest, TimelineReport
from protocol.node import SIGHTINGS_MAX, Memory, Sighting
from protocol.timeline import TimelineId
from protocol.types import MemberId
from protocol.versions import V0_4
from raft.configuration import Configuration


def places_of(report: TimelineReport, table: Configuration, *, is_vouched: bool) -> tuple[str, ...]:
    """Return where a rival is. One that `is_vouched` has got our call at a member's address, whatever URLs it names."""
    records = (table.members | table.awaited()).values()
    if not is_vouched or any(set(each.peer_urls) & set(report.peer_urls) for each in records):
        return report.peer_urls
    named = [each for each in records if each.name == report.name] or records
    return tuple([url for each in named for url in each.peer_urls])


def after_sight(
    memory: Memory, table: Configuration, timeline: TimelineId, urls: tuple[str, ...], commit: int = 0
) -> Memory:
    """Return `memory` after a history at these addresses has shown writes that ours lacks, up to the entry `commit`."""
    is_split = timeline == memory.timeline
    known = [each.peer_url for each in memory.sightings if each.timeline == timeline and not each.keeper]
    seen = [
        Sighting(timeline, url, is_split=is_split, is_hidden=is_split, commit=commit)
        for record in (table.members | table.awaited()).values()
        for url in record.peer_urls
        if url in urls and url not in known and timeline not in memory.kept
    ]
    return _with(memory, seen)


def after_report(memory: Memory, report: TimelineReport, urls: tuple[str, ...], *, is_rolled_back: bool) -> Memory:
    """Return `memory` after a directory of another timeline has spoken. A mount can have changed which one is there.

    `is_rolled_back`: it contradicts our past. Its id shows nothing, because an older copy has the same.
    """
    ends = {parent.id: child.last_inherited for parent, child in pairwise(report.lineage)}
    ends[report.timeline] = report.last.index

    def updated(each: Sighting) -> Sighting:
        is_seen = ends.get(each.timeline, -1) >= each.commit and (is_rolled_back or not each.is_split)
        is_meant = each.peer_url in urls and not each.keeper
        return each._replace(is_hidden=not is_seen, is_leaving=False) if is_meant else each

    return memory._replace(sightings=tuple(map(updated, memory.sightings)))


def after_ping(
    memory: Memory, table: Configuration, member: MemberId, *, has_marks: bool, is_own: bool = False
) -> Memory:
    """Return `memory` after a member has told whether its directory has marked data. Only the others note that."""
    urls = table.members[member].peer_urls if member in table.members else ()
    memory = without(memory, [each for each in memory.sightings if each.is_leaving and each.peer_url in urls])
    if not has_marks:
        return without(memory, [each for each in memory.sightings if each.keeper == member])
    if any(each.keeper == member for each in memory.sightings):
        return memory
    # A repair has given it this id, and has kept what was seen there before.
    kept = [at for at in memory.sightings if at.peer_url in urls and (at.keeper or at.timeline == memory.timeline)]
    return _with(without(memory, kept), [Sighting(memory.timeline, url, member) for url in urls[:1] if not is_own])


def after_hearsay(memory: Memory, told: Collection[Sighting]) -> Memory:
    """Return `memory` after a member has told its sightings."""
    known = {_key(each) for each in (*memory.sightings, *memory.settled)}
    return _with(memory, [each for each in told if _key(each) not in known])


def _key(sighting: Sighting) -> Sighting:
    return Sighting(sighting.timeline, sighting.peer_url, sighting.keeper)


def _with(memory: Memory, seen: list[Sighting]) -> Memory:
    return memory._replace(sightings=tuple(dict.fromkeys([*memory.sightings, *seen]))[:SIGHTINGS_MAX])


def without(memory: Memory, ended: Collection[Sighting]) -> Memory:
    settled = tuple(dict.fromkeys([*map(_key, ended), *memory.settled]))[:SIGHTINGS_MAX]
    return memory._replace(sightings=tuple([each for each in memory.sightings if each not in ended]), settled=settled)


def after_request(memory: Memory, table: Configuration, request: RepairRequest) -> Memory:
    """Return `memory` after a node has asked for its repair. Its disk can still die, so only its successor ends any.

    A directory that a repair has replaced leaves nothing. At cluster version 0.3 no successor tells of marks.
    """
    is_replaced = request.member in table.returning and request.member not in table.awaited()
    is_leaving = request.damage == Damage.REMOVED.value and not is_replaced
    is_lost = request.damage in (Damage.EMPTY.value, Damage.OUTDATED.value)

    def updated(each: Sighting) -> Sighting:
        is_meant = each.keeper == request.member if each.keeper else is_leaving and not each.is_hidden
        is_there = each.peer_url in request.peer_urls
        return each._replace(is_leaving=not is_lost) if is_there and (is_meant or is_lost) else each

    memory = memory._replace(sightings=tuple(map(updated, memory.sightings)))
    return without(memory, [each for each in memory.sightings if each.is_leaving and table.version < V0_4])


def vanished(
    memory: Memory, table: Configuration, heard: Collection[TimelineId], *, are_leavers_heard: bool = False
) -> tuple[Sighting, ...]:
    """Return the sightings of timelines that are not `heard`, and those whose keeper is gone for good.

    A member that awaits a choice has none, because the command that ends them would also let it serve.
    """
    seen, keepers = () if memory.awaits_choice else memory.sightings, table.members | table.awaited()
    seen = tuple([each for each in seen if not (each.is_leaving and are_leavers_heard)])
    return tuple([each for each in seen if (each.keeper not in keepers if each.keeper else each.timeline not in heard)])
