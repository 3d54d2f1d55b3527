"""The interface of an actor: a deterministic state machine that takes messages and the time, and returns effects.

An actor uses no socket, clock, thread or random source. The same objects run in `actors/runtime/loop.py` (real
processes) and in `testing/simulator/` (virtual time).
"""

from bisect import bisect_left
from typing import Final, Protocol

from actors.runtime.effects import Effect
from protocol.documents.status import MemberStatus
from protocol.histograms import HISTOGRAM_BOUNDS
from protocol.message import Message
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis, StoreId

METRICS_INTERVAL_MS: Final = 1000
"""Time between two reports of progress and metrics."""
Distribution = tuple[float, list[int]]
"""Sum and bucket counts of a histogram; the bounds are in `protocol.histograms`."""
Sample = tuple[str, dict[str, str], float | Distribution]
"""Name, labels and value of a metric that is collected at a scrape."""


def earlier(first: Millis | None, second: Millis | None) -> Millis | None:
    """Return the earlier of two deadlines, of which each can be missing."""
    return first if second is None or (first is not None and first < second) else second


class ActorMetrics:
    """Counters, gauges and histograms by Prometheus name, with labels if there are any: `name{To="1f"}`.

    Counters start at 0 in each incarnation; the gateway adds the incarnations, so that its counters never decrease.
    """

    def __init__(self) -> None:
        self.counters: dict[str, float] = {}
        self.gauges: dict[str, float] = {}
        self.status = MemberStatus()
        """The fields that this actor knows. The gateway derives their gauges."""
        self.sums: dict[str, float] = {}
        self.buckets: dict[str, list[int]] = {}

    def count(self, key: str, amount: float = 1) -> None:
        """Add `amount` (not negative) to a counter."""
        self.counters[key] = self.counters.get(key, 0) + amount

    def gauge(self, key: str, value: float) -> None:
        self.gauges[key] = value

    def observe(self, key: str, value: float, times: int = 1) -> None:
        """Add `value` to a histogram, `times` times. Its buckets are defined in `protocol.histograms`."""
        bounds = HISTOGRAM_BOUNDS[key.partition("{")[0]]
        counts = self.buckets.get(key)
        if counts is None:
            counts = self.buckets[key] = [0] * (len(bounds) + 1)
        counts[bisect_left(bounds, value)] += times
        self.sums[key] = self.sums.get(key, 0.0) + value * times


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

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        """Return the effects of one message. `now` never decreases."""
        ...

    def wake(self, now: Millis) -> list[Effect]:
        """Return the effects of due timers. Called when `deadline` has passed; an earlier call does nothing."""
        ...

    def end_turn(self, now: Millis) -> list[Effect]:
        """Return the effects that are batched per turn. Called after all messages of a turn."""
        ...

    def measure(self) -> None:
        """Update the gauges and the status. Called before `metrics` is read."""
        ...

    def check_invariants(self) -> None:
        """Raise `InvariantViolation` if the state is inconsistent. Called after every turn in tests and simulation."""
        ...


class Source:
    """The sender of a message: an actor of this node (`member` is 0) or of another member.

    `store` identifies the data directory of the other member, and `timeline` its history.
    """

    __slots__ = ("actor", "member", "store", "timeline")

    def __init__(self, actor: str, member: MemberId = NO_MEMBER, store: StoreId = NO_STORE, timeline: int = 0) -> None:
        self.actor = actor
        self.member = member
        self.store = store
        self.timeline = timeline

    def __repr__(self) -> str:
        return f"Source({self.actor!r}, {self.member:x})" if self.member else f"Source({self.actor!r})"
