"""The effects that an actor can return. The actor loop and the simulator carry them out."""

from collections.abc import Callable
from dataclasses import dataclass, field

from protocol.damage import Damage, Departure
from protocol.message import Message
from protocol.timeline import TimelineId
from protocol.types import NO_MEMBER, MemberId


class Send:
    """Send `message` to the actor `to` of this node. Delivery is lossless and ordered while both run."""

    # Not a frozen dataclass, here and below: its constructor would be the largest cost of sending a message.
    __slots__ = ("message", "to")

    def __init__(self, to: str, message: Message) -> None:
        self.to = to
        self.message = message

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Send) and self.to == other.to and self.message == other.message

    def __hash__(self) -> int:
        return hash((self.to, self.message))

    def __repr__(self) -> str:
        return f"Send({self.to!r}, {self.message!r})"


class SendPeer:
    """Send `body` (an encoded message) to the actor `actor` of member `to`.

    The message can be lost, delayed, duplicated or reordered. Appends and snapshot chunks use the `bulk` link, small
    messages the control link.
    """

    __slots__ = ("actor", "body", "bulk", "to")

    def __init__(self, to: MemberId, body: bytes, bulk: bool = False, actor: str = "raft") -> None:
        self.to = to
        self.body = body
        self.bulk = bulk
        self.actor = actor

    def _all(self) -> tuple[MemberId, bytes, bool, str]:
        return self.to, self.body, self.bulk, self.actor

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SendPeer) and self._all() == other._all()

    def __hash__(self) -> int:
        return hash(self._all())

    def __repr__(self) -> str:
        return f"SendPeer({self.to:x}, {self.body!r}, {self.bulk}, {self.actor!r})"


@dataclass(frozen=True, slots=True)
class UpdatePeers:
    """Replace the members and the peer URLs to try for each."""

    peers: dict[MemberId, tuple[str, ...]]


@dataclass(frozen=True, slots=True)
class UpdateTimeline:
    """Put this timeline into the packets to other members from now on."""

    timeline: TimelineId


@dataclass(frozen=True, slots=True)
class SendToUrl:
    """Send `body` to the raft actor at a peer URL: that of member `to`, or whichever is there.

    It changes no member's address. The first messages to a URL are lost, while the connection is made.
    """

    url: str
    body: bytes
    to: MemberId = NO_MEMBER


@dataclass(frozen=True, slots=True)
class Answer:
    """Send `body` back on the connection of the `SendToUrl` that is being handled, which has named no member.

    So it needs no address of the caller, whose name may not resolve yet.
    """

    body: bytes


@dataclass(frozen=True, slots=True)
class DialPeer:
    """Connect to this member now instead of after the retry pause: a message from it has arrived."""

    member: MemberId


@dataclass(frozen=True, slots=True)
class RunInBackground:
    """Run `job` in a thread. The actor later handles the message that `job` returns.

    The job must not use the actor's state. An exception halts the actor.
    """

    job: Callable[[], Message]
    label: str


@dataclass(frozen=True, slots=True)
class SpawnHelper:
    """Start a helper actor on this node. The requesting actor receives `HelperEnded` when it ends."""

    helper: str
    arguments: dict[str, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class SendOperator:
    """Send a message to the supervisor, which uses it or passes it on to the command that is connected."""

    message: Message


@dataclass(frozen=True, slots=True)
class Log:
    """Write a structured log line: an event name and fields."""

    level: str
    event: str
    fields: dict[str, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Halt:
    """End this actor.

    If it `failed`, the loop logs `reason` and the recent events, and the supervisor restarts the actor. A `fatal`
    failure (corruption, full disk) stops the node, because a restart does not help. With `damage` a repair can, by
    the cluster that `departure` names if there is one.
    """

    reason: str
    failed: bool = False
    fatal: bool = False
    damage: Damage | None = None
    departure: Departure | None = None


PeerEffect = SendPeer | SendToUrl | Answer | UpdatePeers | UpdateTimeline | DialPeer
Effect = Send | PeerEffect | RunInBackground | SpawnHelper | SendOperator | Log | Halt
