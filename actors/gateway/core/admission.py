"""Admission control: how much work a gateway has in flight, and which calls it refuses (decision 0057).

Everything is counted in the applier's time. It reports what each batch has taken, and a call is expected to cost what
similar ones have.

The *window* is the work in flight. By Little's law its delay is in proportion to it, so each answer scales the window
to `DELAY_MS`, whoever else uses the applier. All other calls wait in the gateway, where their holders take turns.

A queue that does not empty although answers arrive is *standing*, as in CoDel (RFC 8289). Only then are calls refused:
a new one whose turn would come too late, which happens to the largest holders first, and a waiting one whose answer
would come after its deadline, or whose turn has come too late although it was admitted.
Invariant: without answers nothing is refused, because silence is no evidence of load.
"""

from collections.abc import Hashable
from typing import Final

from actors.gateway.core.calls import LONG_TIMEOUT_MS, TIMEOUT_BASE_MS, Call, Cost
from actors.gateway.core.sharing import FairQueue
from actors.runtime.scheduler import TURN_S
from config.cluster import ClusterConfig
from protocol.commands import BATCH_BYTES_MAX, COMMANDS_PER_BATCH_MAX
from protocol.types import Millis

DELAY_MS: Final = 50
"""How long a batch should stay in a busy applier."""
STANDING_MS: Final = 1000
"""A queue that empties within this time is a burst. Measurements are good for as long."""
TURN_US: Final = TURN_S * 1e6
"""The work of a full batch, which the applier does in one piece, and the smallest window."""
UNKNOWN_COST_US: Final = 1000.0
"""Far more than most calls take, so that only a few of an unknown kind are tried at first."""
NOISE_FACTOR: Final = 5
"""A cost follows smaller differences only gradually, because the applier can lose its core during a batch."""
COSTS_MAX: Final = 4096


def _kind_of(call: Call) -> Hashable:
    holder = call.credentials.holder
    return holder.user, holder.address, call.method.name, len(call.body).bit_length(), call.can_scan


class Admission:
    """The calls that wait for one batcher, and its window."""

    def __init__(self, config: ClusterConfig) -> None:
        self.backlog: FairQueue[Call] = FairQueue()
        self.window_us = DELAY_MS * 1000.0
        self.is_standing = False
        self.unknown_cost_us = UNKNOWN_COST_US
        self._queue_ms_max = config.limits.max_queue_delay_ms
        self._streams_max = config.limits.max_concurrent_streams
        self._round_trip_ms_max = config.raft.election_timeout_ms // 2
        self._way_ms = 0
        """What a batch needs outside of the applier if it is alone. More shows a queue at a disk, link or core."""
        self._costs: dict[Hashable, Cost] = {}
        self._backlog_us = 0.0
        self._queued_since: Millis | None = None
        """The first of the answers in a row that have found a backlog."""
        self._answered_at = Millis(0)
        self._elapsed_ms = 0.0
        self._worked_us = 1.0
        """With `_elapsed_ms`, the recent rate at which the backlog has moved."""
        self._round_trip_ms = 0
        """The last one, with a margin."""
        self._waited_ms = 0
        """The age of the backlog at the last answer."""
        self._refuses_until = 0
        """Until then an empty queue is the effect of refusals, and not the end of the overload."""
        self._refuses_since = 0
        self._quantum_us = 0.0
        """A holder's turn has as much work as the costliest call of the last turns."""
        self._taken_us = 0.0

    # --- costs and the window ----------------------------------------------------------------------

    def cost_of(self, call: Call, now: Millis) -> Cost:
        """Return the cost that a call shares with those of its user, address, method and order of size."""
        key = _kind_of(call)
        cost = self._costs.get(key)
        if cost is None:
            if len(self._costs) >= COSTS_MAX:
                del self._costs[next(iter(self._costs))]
            cost = self._costs[key] = Cost(self.unknown_cost_us, self.unknown_cost_us if call.can_scan else 1.0)
        elif now - cost.measured_at > STANDING_MS and not cost.waiting:
            cost.us = max(cost.us, self.unknown_cost_us)
        return cost

    def measure(self, calls: list[Call], took_us: int, now: Millis) -> None:
        """Divide the time of a batch among its calls as was expected."""
        costs: dict[Cost, None] = {}
        expected_us = 0.0
        for call in calls:
            expected_us += call.cost.us
            costs[call.cost] = None
        ratio = took_us / expected_us
        if 1 / NOISE_FACTOR < ratio < NOISE_FACTOR:
            ratio = 1 + (ratio - 1) / NOISE_FACTOR
        for cost in costs:
            us = max(cost.us_min, cost.us * ratio)
            self._backlog_us += (us - cost.us) * cost.waiting
            cost.us, cost.sure_us, cost.measured_at = us, min(us, cost.us), now

    def on_answer(self, depth: float, took_us: int, waited_ms: int, round_trip_ms: int, now: Millis) -> None:
        """Adapt the window to the delays of a batch, with which `depth` times its work was in flight."""
        took_us = max(1, took_us)
        way_ms = max(0, round_trip_ms - waited_ms - took_us // 1000)
        self._way_ms = way_ms if depth <= 1 else min(self._way_ms, way_ms)
        allowed_ms = min(2 * (self._way_ms + DELAY_MS), self._round_trip_ms_max)  # it can miss an fsync
        load = max((waited_ms + took_us / 1000) / DELAY_MS, round_trip_ms / allowed_ms)
        fitting_us = depth * took_us / max(load, 0.5)  # it at most doubles in a round trip
        self.window_us = max(fitting_us, TURN_US if load > 1 else self.window_us)
        elapsed_ms, self._answered_at = now - self._answered_at, now
        self._round_trip_ms = round_trip_ms + min(round_trip_ms, 2 * DELAY_MS)
        self._note_empty(now)
        self._waited_ms = now - next(iter(self.backlog)).queued_at if self.backlog else 0
        if self._queued_since is not None:
            kept = STANDING_MS / (STANDING_MS + elapsed_ms)
            self._elapsed_ms = self._elapsed_ms * kept + min(elapsed_ms, round_trip_ms)
            self._worked_us = self._worked_us * kept + took_us
            self.is_standing = now - self._queued_since >= STANDING_MS
        elif self.backlog:
            self._queued_since, self._elapsed_ms, self._worked_us = now, 0.0, 1.0

    def _note_empty(self, now: Millis) -> None:
        if not self.backlog and now >= self._refuses_until:
            self.forget_queue()

    def forget_queue(self) -> None:
        """Refuse nothing until the queue has stood again: it was empty, or has waited for a leader."""
        self._queued_since, self.is_standing, self._refuses_until = None, False, 0

    # --- refusals ----------------------------------------------------------------------------------

    def limit_ms(self, call: Call, now: Millis) -> int:
        """Return how long a call may queue."""
        return self._queue_ms_max if call.deadline is None else min(self._queue_ms_max, (call.deadline - now) // 2)

    def refuses_unchecked(self, call: Call, now: Millis) -> bool:
        """As `refuses`, for a call whose route is not known yet, if similar ones wait here.

        To check a large txn takes a good part of the time to apply it, so a flood of them would saturate the gateway.
        """
        cost = self._costs.get(_kind_of(call))
        return cost is not None and cost.waiting > 0 and self.refuses(call, cost, now)

    def refuses(self, call: Call, cost: Cost, now: Millis) -> bool:
        """Decide whether a new call would wait too long in a standing queue."""
        holder = call.credentials.holder
        own, rivals = self.backlog.standing_of(holder.path)
        ahead_us = min((own * cost.us + min(cost.us, self._quantum_us)) * rivals, self._backlog_us)
        is_small = 2 * (own + 1) * cost.sure_us * rivals < self._backlog_us  # it holds under half of its share
        limit_ms = self.limit_ms(call, now)
        # An estimate alone begins nothing. Bulk loaders have no deadline and no retry, but their queue does not grow.
        begins_at_ms = max(limit_ms, TIMEOUT_BASE_MS // 2) if call.deadline is None else limit_ms
        is_proven = now < self._refuses_until or self._waited_ms > begins_at_ms
        queue_ms = int(ahead_us * self._elapsed_ms / self._worked_us) if is_proven and not is_small else 0
        if 2 * own > self._streams_max and call.deadline is not None and self._waited_ms > DELAY_MS:
            queue_ms = LONG_TIMEOUT_MS  # without free streams, calls would wait in the client, for an unknown time
        if queue_ms <= max(0, limit_ms):
            return False
        holder.refused, holder.refused_at, holder.queue_ms = call.method, now, queue_ms
        if now >= self._refuses_until:
            self._refuses_since = now
        self._refuses_until = now + STANDING_MS
        return True

    def is_too_late(self, call: Call, now: Millis) -> bool:
        """Whether a call that is sent now would miss its deadline, or was admitted in error.

        That happens when an overload begins, and when the store becomes slower. A holder's last call is tried.
        """
        if not self.is_standing or call.due <= now:
            return call.due <= now
        holder = call.credentials.holder
        is_flood = holder.refused_at >= max(self._refuses_since + STANDING_MS, call.queued_at) and call.can_be_refused
        is_stale = is_flood and now - call.queued_at > self._queue_ms_max + 2 * DELAY_MS
        return (is_stale or call.due < now + self._round_trip_ms) and self.backlog.standing_of(holder.path)[0] > 1

    # --- the backlog -------------------------------------------------------------------------------

    def hold(self, call: Call) -> None:
        self._note_empty(call.queued_at)
        self.backlog.append(call.credentials.holder.path, call)
        call.cost.waiting += 1
        self._backlog_us += call.cost.us

    def take(self, call: Call) -> None:
        """Remove the call that `backlog.peek` has returned. Holders get equal parts of the batches."""
        us = max(call.cost.us, TURN_US / COMMANDS_PER_BATCH_MAX, TURN_US * len(call.request) / BATCH_BYTES_MAX)
        self._taken_us += us
        if self._taken_us + us > self._quantum_us:
            self._taken_us, self._quantum_us = 0.0, max(min(us, TURN_US), self._quantum_us - us)
            self.backlog.popleft()
        self.drop(call)

    def drop(self, call: Call) -> None:
        self.backlog.discard(call)
        call.cost.waiting -= 1
        self._backlog_us = self._backlog_us - call.cost.us if self.backlog else 0.0
