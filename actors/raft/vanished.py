"""Timelines that had writes of their own at a member's address, and are no longer heard.

If that member is back with the directory that the log knows, no repair has moved the other one aside and marked it. It
can lie below a mount point, so only those who have heard it can tell a person.
"""

from collections.abc import Collection
from typing import Final

from protocol.messages.peer import TimelineReport
from protocol.node import Memory, Sighting
from protocol.timeline import TimelineId
from raft.configuration import Configuration

SIGHTINGS_MAX: Final = 8


def with_sighting(memory: Memory, table: Configuration, report: TimelineReport) -> Memory:
    """Return `memory` after the report of a timeline that has writes which ours lacks."""
    urls = set(report.peer_urls).intersection(report.addresses)  # the volume of another machine is not hidden here
    seen = [
        Sighting(report.timeline, member, record.store)
        for member, record in table.members.items()
        if not urls.isdisjoint(record.peer_urls) and report.timeline not in memory.kept
    ]
    standing = [each for each in memory.sightings if _stands(each, table)]
    return memory._replace(sightings=tuple(dict.fromkeys([*standing, *seen]))[:SIGHTINGS_MAX])


def vanished(memory: Memory, table: Configuration, heard: Collection[TimelineId]) -> tuple[tuple[TimelineId, str], ...]:
    """Return each such timeline that is not `heard`, with the name of the member at whose address it was."""
    standing = [each for each in memory.sightings if each.timeline not in heard and _stands(each, table)]
    return tuple([(each.timeline, table.members[each.member].name) for each in standing])


def _stands(sighting: Sighting, table: Configuration) -> bool:
    return sighting.member in table.members and table.members[sighting.member].store == sighting.store
