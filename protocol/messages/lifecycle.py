"""Messages between the supervisor and the actors of its node: start, health, metrics and end."""

from pydantic import Field

from protocol.damage import Damage, Departure
from protocol.message import LocalMessage
from protocol.node import Memory
from protocol.types import Incarnation, MemberId


class ActorStarted(LocalMessage):
    """Another actor of this node has restarted with a new incarnation and has lost all messages that it got before."""

    actor: str
    incarnation: Incarnation


class ActorStalled(LocalMessage):
    """Another actor of this node is stalled, so that a leader transfers its leadership; or it has recovered."""

    actor: str
    stalled: bool


class HelperEnded(LocalMessage):
    """A helper process that this actor requested has ended; `failure` is empty if it succeeded."""

    helper: str
    failure: str


class PeerGone(LocalMessage):
    """The links tell raft that `member` has closed all its connections and refuses a new one, as after its death."""

    member: MemberId


class EtcdCalled(LocalMessage):
    """The links tell raft that a member of etcd with this id has connected to the peer port."""

    member: MemberId


class MetricsRequested(LocalMessage):
    """The gateway requests an actor's metrics of this moment, for a scrape. `number` is not 0."""

    number: int


class MetricsReported(LocalMessage):
    """Metrics of one actor, sent once a second: counters since its start, gauges, and bucket counts of histograms.

    Keys are metric names with their labels in Prometheus' text format, for example `etcd_server_has_leader`. `request`
    is the number of the request that this report answers, or 0. `status` has the actor's fields of `MemberStatus`.
    """

    request: int = 0
    actor: str
    incarnation: Incarnation
    counters: dict[str, float]
    gauges: dict[str, float]
    histograms: dict[str, tuple[float, tuple[int, ...]]]
    status: dict[str, object] = Field(default_factory=dict)


class SpawnRequested(LocalMessage):
    """An actor requests a helper process with these arguments."""

    helper: str
    arguments: dict[str, object]


class ActorHalted(LocalMessage):
    """An actor is about to end for `reason`; `recent_events` has its last log events, the newest last.

    `damage`: the reason is in the node's data, so a repair can help.
    """

    actor: str
    reason: str
    failed: bool
    fatal: bool
    recent_events: tuple[str, ...]
    damage: Damage | None = None
    departure: Departure | None = None


class MembersChanged(LocalMessage):
    """Raft tells its supervisor the peer URLs of the other members, which a repair will have to ask.

    `voters` are the ids of the others that vote.
    """

    peer_urls: tuple[str, ...]
    voters: tuple[int, ...] = ()


class Remember(LocalMessage):
    """Raft gives its supervisor what the next raft actor of this data directory is to start with."""

    memory: Memory


class IncarnationRaised(LocalMessage):
    """The gateway tells its supervisor that its batches now have this incarnation, so that no later start takes it."""

    incarnation: Incarnation


class NodeStopped(LocalMessage):
    """A supervisor's last message to its launcher; `failure` is empty if it was told to stop."""

    node: str
    failure: str


class StopActor(LocalMessage):
    """Stop cleanly: answer pending requests, flush, sync, close and end."""
