"""Histories that had writes of their own at a member's address, and are no longer heard.

That is another timeline, or this one on older directories that have gone on.

A directory that leaves its timeline is moved aside and marked. Any other can lie below a mount point, or be the
volume of another cluster, so only those who have heard it can tell a person.
"""

from collections.abc import Collection
from typing import Final

from protocol.damage import Damage
from protocol.messages.peer import RepairRequest, TimelineReport
from protocol.node import Memory, Sighting
from protocol.timeline import TimelineId
from raft.configuration import Configuration

SIGHTINGS_MAX: Final = 16


def after_report(memory: Memory, table: Configuration, report: TimelineReport) -> Memory:
    """Return `memory` after the report of a history that has writes which ours lacks."""
    seen = [
        Sighting(report.timeline, url)
        for record in table.members.values()
        for url in record.peer_urls
        if url in report.peer_urls and report.timeline not in memory.kept
    ]
    return memory._replace(sightings=tuple(dict.fromkeys([*memory.sightings, *seen]))[:SIGHTINGS_MAX])


def after_request(memory: Memory, table: Configuration, request: RepairRequest) -> Memory:
    """Return `memory` after a node has asked for its repair. A directory that a repair has replaced leaves nothing."""
    is_replaced = request.member in table.returning and request.member not in table.awaited()
    left = request.peer_urls if request.damage == Damage.REMOVED.value and not is_replaced else ()
    return memory._replace(sightings=tuple([each for each in memory.sightings if each.peer_url not in left]))


def vanished(memory: Memory, heard: Collection[TimelineId]) -> tuple[Sighting, ...]:
    """Return the sightings of timelines that are not `heard`.

    A member that awaits a choice has none, because the command that ends them would also let it serve.
    """
    return tuple([each for each in memory.sightings if each.timeline not in heard and not memory.awaits_choice])
