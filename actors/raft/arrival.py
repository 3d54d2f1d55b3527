"""What suggests at the start of an only voter that it is on a wrong volume. None of it is a proof."""

from typing import NamedTuple

from protocol.node import NodeIdentity
from protocol.timeline import Origin
from raft.configuration import Configuration


class Arrival(NamedTuple):
    """All fields are false or empty if nothing does."""

    is_elsewhere: bool = False
    """It is not at the address in its member table."""
    has_strayed: bool = False
    """It has just come here, and no operator has said so."""
    absent_urls: frozenset[str] = frozenset()
    """Those of other members in its settings that its table lacks. A survivor keeps its settings, and has some too."""
    strange_urls: frozenset[str] = frozenset()
    """Those of them with which its directory has not begun."""


def arrival_of(identity: NodeIdentity, table: Configuration, *, is_elsewhere: bool) -> Arrival:
    if table.all_voters() != (identity.member,):
        return Arrival()
    is_forced = table.lineage[-1].origin == Origin.FORCE  # that keeps the member's address, wherever it runs
    absent = frozenset(identity.listed_urls).difference(*[each.peer_urls for each in table.members.values()])
    strange = absent.difference(*[each.peer_urls for each in identity.initial_members])
    return Arrival(is_elsewhere, identity.memory.has_moved and (is_forced or is_elsewhere), absent, strange)
