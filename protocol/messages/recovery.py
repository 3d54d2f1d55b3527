"""Requests of `actd recover` and `actd timeline` to the raft actor of their node, which the supervisor passes on.

It passes `Circumstances` and `LogState` back.
"""

from typing import Final, NamedTuple

from protocol.entries import LogPosition, validated_by_position
from protocol.message import LocalMessage
from protocol.sightings import Run, Sighting
from protocol.timeline import Lineage, TimelineId
from protocol.types import Count, MemberId


class SurveyMembers(LocalMessage):
    """Have every member that this one reaches answer with `LogState`. `peer_urls` are further addresses, by name."""

    number: Count
    peer_urls: dict[str, tuple[str, ...]]


JOINING: Final = (
    "start this node on its own volume; or, to join that one, move away its directory, which has the writes since, and "
    "start it with --initial-cluster-state=existing and that one's members in --initial-cluster"
)
"""The way into a foreign cluster."""


@validated_by_position
class RivalView(NamedTuple):
    """Another timeline, as an operator and the metrics are shown it."""

    timeline: str
    origin: str
    member: str
    peer_urls: str
    parted_at: str
    """The last entry that both have; empty if they are unrelated."""
    own_writes: str
    their_writes: str
    state: str
    """`serving`, or `waiting` without a leader."""
    address: str
    """`member` if it answers at the address of one of this cluster's members, or else `other`."""
    foreign_cluster: str
    """Its cluster id, if no repair can lead there; otherwise empty."""
    places: tuple[str, ...]
    """The peer URLs at which it would take a member."""


class Circumstances(LocalMessage):
    """What this member knows besides its log; answers `SurveyMembers`.

    `is_copy`: its directory was copied. `is_elsewhere`: it is not at its member's address. `is_replaced`: another log
    has replaced its directory. `is_withdrawn`: it serves nothing until a timeline is chosen. `has_plan`: it uses the
    addresses of a confirmed plan. `listening` are the members at whose addresses a node runs, and `repairs` has the
    cause for each that waits for a repair. `is_contested` is as in `protocol.node.Memory`, and `vanished` as in
    `actors.raft.vanished`. At `later_urls` runs a member with a later log that has first started after this one ends.
    """

    is_copy: bool = False
    is_elsewhere: bool = False
    is_replaced: bool = False
    is_withdrawn: bool = False
    is_contested: bool = False
    has_plan: bool = False
    listening: tuple[MemberId, ...] = ()
    repairs: tuple[tuple[MemberId, str], ...] = ()
    lineage: Lineage = ()
    rivals: tuple[RivalView, ...] = ()
    vanished: tuple[Sighting, ...] = ()
    later_urls: tuple[str, ...] = ()
    runs: tuple[Run, ...] = ()
    """Those of `rivals` and of `vanished`."""


class UseAddresses(LocalMessage):
    """Have these members, which have answered from these URLs, reach each other there.

    If the plan `is_restart`, those that have moved elect nobody.
    """

    peer_urls: tuple[tuple[MemberId, tuple[str, ...]], ...]
    is_restart: bool


class RecoverCluster(LocalMessage):
    """Have `survivor`, which can be this member, `ContinueAlone`."""

    number: Count
    survivor: MemberId
    last: LogPosition


class MoveMember(LocalMessage):
    """Ask the leader, if there is one, to write other peer URLs of a member into the member table."""

    member: MemberId
    peer_urls: tuple[str, ...]


class ChooseTimeline(LocalMessage):
    """Have the other members of this timeline keep it, or leave it for `timeline`; with `here` this member too."""

    timeline: TimelineId
    here: bool
    members: tuple[MemberId, ...] | None = None
    """Tell only these. The name of one that has not answered can lead to the cluster of which this is a drill."""
    ended: tuple[Run, ...] = ()
    """The `Circumstances.runs` of the plan. No other sighting ends, here or at another member."""
