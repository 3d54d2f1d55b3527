"""Whether an only voter is on a wrong volume. Neither its start nor a caller shows that alone (decision 54)."""

from typing import NamedTuple

from protocol.node import NodeIdentity
from protocol.timeline import Origin
from raft.configuration import Configuration


class Call(NamedTuple):
    """Another cluster has a member at this node's address."""

    has_leader: bool = False
    has_name: bool = True
    """That member has this node's name. Otherwise it has none yet."""
    is_first: bool = False
    """That member has never run."""
    is_relative: bool = False
    """The two have a timeline in common."""
    is_known: bool = False
    """The caller is at the address of a member that this node has, or can have had."""
    is_newborn: bool = False
    addresses: tuple[str, ...] = ()
    """Those of its members that have run."""


class Arrival(NamedTuple):
    """What does not fit at the start."""

    is_elsewhere: bool = False
    """It is not at the address in its member table."""
    has_strayed: bool = False
    """It has just come here, and no operator has said so."""
    absent_urls: frozenset[str] = frozenset()
    """Those of other members in its settings that its table lacks. A survivor keeps its settings, and has some too."""
    strange_urls: frozenset[str] = frozenset()
    """Those of them with which its directory has not begun."""
    joins: bool = False
    """As in `NodeIdentity`."""
    urls: tuple[str, ...] = ()
    """Its own, by its settings."""

    @property
    def is_doubtful(self) -> bool:
        return self.is_elsewhere or self.has_strayed or bool(self.absent_urls)

    def is_refuted_by(self, call: Call) -> bool:
        """Return whether the node is on a wrong volume."""
        is_away = self.has_strayed or self.is_elsewhere
        if call.is_newborn and not call.is_relative and (call.is_known or not (is_away or self.joins)):
            return False  # those can be its own emptied machines, and then they give way
        is_added = call.is_first and (call.is_relative or not call.is_known)  # else it can be a founder that never came
        if call.has_leader and is_added and self.absent_urls.intersection(call.addresses):
            return True
        if self.strange_urls.intersection(call.addresses) and not call.is_relative:
            return call.has_leader or not call.is_known
        return call.has_name and (is_away if call.has_leader else self.has_strayed and call.is_relative)


def arrival_of(identity: NodeIdentity, table: Configuration, *, is_elsewhere: bool) -> Arrival:
    if table.all_voters() != (identity.member,):
        return Arrival()
    is_forced = table.lineage[-1].origin == Origin.FORCE  # that keeps the member's address, wherever it runs
    absent = frozenset(identity.listed_urls).difference(*[each.peer_urls for each in table.members.values()])
    strange = absent.difference(*[each.peer_urls for each in identity.initial_members])
    has_strayed = identity.memory.has_moved and (is_forced or is_elsewhere)
    joins = identity.joins and table.lineage[-1].origin != Origin.RESTORE  # its flags are older than its data
    return Arrival(is_elsewhere, has_strayed, absent, strange, joins, identity.peer_urls)
