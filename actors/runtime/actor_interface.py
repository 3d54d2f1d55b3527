"""The interface of an actor: a deterministic state machine that takes messages and the time, and returns effects.

An actor uses no socket, clock, thread or random source. The same objects run in `actors/runtime/actor_loop.py` (real
processes) and in `testing/simulator/` (virtual time).
"""

from typing import Protocol

from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.effects import Effect
from protocol.message import Message
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis, StoreId


class Actor(Protocol):
    """The state machine of one process.

    `name` is its role ("raft", "wal", "applier", "gateway", "snapshot_sender", "snapshot_receiver").
    `metrics` is read by the actor loop once a second and sent to the gateway.
    """

    name: str
    metrics: ActorMetrics

    @property
    def deadline(self) -> Millis | None:
        """The time of the next call of `wake`, or None. The loop reads it before every turn."""
        ...

    def start(self, now: Millis) -> list[Effect]:
        """Return the first effects. Called once, before any message."""
        ...

    def handle(self, message: Message, source: "Source", now: Millis) -> list[Effect]:
        """Return the effects of one message. `now` never decreases."""
        ...

    def wake(self, now: Millis) -> list[Effect]:
        """Return the effects of due timers. Called when `deadline` has passed; an earlier call does nothing."""
        ...

    def end_turn(self, now: Millis) -> list[Effect]:
        """Return the effects that are batched per turn. Called after all messages of a turn."""
        ...

    def measure(self) -> None:
        """Update the gauges. Called before `metrics` is read."""
        ...

    def check_invariants(self) -> None:
        """Raise `InvariantViolation` if the state is inconsistent. Called after every turn in tests and simulation."""
        ...


class Source:
    """The sender of a message: an actor of this node (`member` is 0) or of another member.

    `store` identifies the data directory of the other member.
    """

    __slots__ = ("actor", "member", "store")

    def __init__(self, actor: str, member: MemberId = NO_MEMBER, store: StoreId = NO_STORE) -> None:
        self.actor = actor
        self.member = member
        self.store = store

    def __repr__(self) -> str:
        return f"Source({self.actor!r}, {self.member:x})" if self.member else f"Source({self.actor!r})"
