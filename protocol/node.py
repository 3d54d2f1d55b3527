"""The identity of a running node, the versions that it reports, and what it knows of its cluster without its log."""

import hashlib
from typing import NamedTuple

from protocol.damage import RepairStory
from protocol.entries import validated_by_position
from protocol.sightings import Sightings
from protocol.timeline import BEFORE_UPGRADE, NO_TIMELINE, TimelineId
from protocol.types import ClusterId, Incarnation, MemberId, StoreId
from protocol.versions import NEWEST, Version


class InitialMember(NamedTuple):
    """A member as in the cluster file or the flags. Later changes are in the log."""

    member: MemberId
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool = False
    """True only in the member list that a joining node receives. Initial members of a cluster vote."""
    auto_promote: bool = False
    """The learner becomes a voter when it has caught up."""


class InitialCluster(NamedTuple):
    """A cluster as it was created; the same on all its initial members, and never changed."""

    cluster: ClusterId
    initial_members: tuple[InitialMember, ...]
    is_guess: bool = False
    """No flag has named a peer URL. People drop the initial flags after the first start."""

    def member_id(self, name: str) -> MemberId:
        """Return the id of the initial member with this name.

        Raises:
            StopIteration: there is none.
        """
        return next(initial_member.member for initial_member in self.initial_members if initial_member.name == name)


@validated_by_position
class Memory(NamedTuple):
    """What a data directory says about its history beside the log, which can be damaged or behind."""

    timeline: TimelineId = NO_TIMELINE
    met: tuple[TimelineId, ...] = ()
    """Timelines that had removed this member when it met them, while it had a leader; its own, if that has split."""
    kept: tuple[TimelineId, ...] = ()
    """Timelines against which an operator has kept this one."""
    withdrawn_for: TimelineId = NO_TIMELINE
    """The older timeline because of which this member serves nothing."""
    is_copy: bool = False
    """The directory was copied, and has had no leader since."""
    has_caught_up: bool = False
    """The member has had the cluster's data. Until then its directory is no substitute for what a repair has kept."""
    has_moved: bool = False
    """The node has other peer URLs than when it last had a leader. That is all that shows of the clone of a disk."""
    superseded_by: TimelineId = NO_TIMELINE
    """The later timeline beside which this member does not vote, until it has a leader."""
    former_urls: tuple[str, ...] = ()
    """The peer URLs of the members that this timeline has gone on without: awaited ones, or by a force in place."""
    sightings: Sightings = Sightings()
    """Only these outlast a repair or a force: it can be the only one to know of vanished writes."""
    is_established: bool = False
    """Its founding was once seen to be long ago or in the future, so no clock makes the cluster newborn again."""
    copied_generation: int = 0
    """The backup's generation when this only voter first led in a copied directory. Its original can continue that."""
    has_left: bool = False
    """It was to join `superseded_by` by itself, and still may."""

    @property
    def awaits_choice(self) -> bool:
        return bool(self.withdrawn_for or self.superseded_by)

    @property
    def is_contested(self) -> bool:
        """Whether it was told at cluster version 0.3 that another member has gone on without it."""
        return BEFORE_UPGRADE.id in self.met


class NodeIdentity(NamedTuple):
    """Every actor of a node gets this when it is created."""

    cluster: ClusterId
    member: MemberId
    name: str
    store: StoreId
    incarnation: Incarnation
    """That of this actor's group (raft, wal, applier), or of the gateway."""
    initial_members: tuple[InitialMember, ...]
    """The members while the log is empty: from the cluster file or flags, or as a joining node received them."""
    client_urls: tuple[str, ...] = ()
    """The client URLs that this node publishes in the membership."""
    peer_urls: tuple[str, ...] = ()
    """Where this node is reached according to its own settings. The member table can say something else."""
    newest_version: Version = NEWEST
    """The newest cluster version that this node can read. Only the simulator has nodes of several builds."""
    repair: RepairStory | None = None
    """The last repair of this node."""
    memory: Memory = Memory()
    guesses_peer_urls: bool = False
    """`peer_urls` are only a default; see `InitialCluster.is_guess`."""
    listed_urls: tuple[str, ...] = ()
    """The peer URLs of the other members in its settings, whatever its data says."""
    joins: bool = False
    """Its settings have the initial cluster state `existing`."""


def member_id_of(peer_urls: list[str], token: str) -> MemberId:
    """Return etcd's id of an initial member: SHA-1 of the sorted peer URLs and the cluster token, first 8 bytes."""
    digest = hashlib.sha1("".join(sorted(peer_urls)).encode() + token.encode(), usedforsecurity=False).digest()
    return MemberId(int.from_bytes(digest[:8], "big"))


def cluster_id_of(members: list[MemberId]) -> ClusterId:
    """Return etcd's id of a cluster: SHA-1 of the sorted ids of its initial members, first 8 bytes."""
    joined = b"".join(member.to_bytes(8, "big") for member in sorted(members))
    return ClusterId(int.from_bytes(hashlib.sha1(joined, usedforsecurity=False).digest()[:8], "big"))
