"""Admission control: how much work a gateway has in flight, and which calls it refuses (decision 0057).

Everything is counted in the applier's time. It reports what each batch has taken, and a call is expected to cost what
similar ones have.

The *window* is the work in flight. By Little's law its delay is in proportion to it, so each answer scales the window
to `DELAY_MS`, whoever else uses the applier. All other calls wait in the gateway, where their holders take turns.

A queue that does not empty although answers arrive is *standing*, as in CoDel (RFC 8289). Only then are calls refused:
a new one by the rule of `StandingQueue`, which meets the largest holders first, and a waiting one whose answer would
come after its deadline, or whose turn has come too late although it was admitted.
Invariant: without answers nothing is refused, because silence is no evidence of load.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from actors.gateway.core.calls import LONG_TIMEOUT_MS, TIMEOUT_BASE_MS, Call, Cost, step_timeout_ms
from actors.gateway.core.sharing import FairQueue, Holder
from actors.runtime.scheduler import TURN_S
from config.cluster import ClusterConfig
from protocol.commands import BATCH_BYTES_MAX, COMMANDS_PER_BATCH_MAX
from protocol.types import Millis

DELAY_MS: Final = 50
"""How long a batch should stay in a busy applier."""
SLOW_MS: Final = 2 * DELAY_MS
"""A call that takes longer fills more than the window by itself."""
STANDING_MS: Final = 1000
"""A queue that empties within this time is a burst. Measurements are good for as long."""
TURN_US: Final = TURN_S * 1e6
"""The work of a full batch, which the applier does in one piece, and the smallest window."""
UNKNOWN_COST_US: Final = 1000.0
"""Far more than most calls take, so that only a few of an unknown kind are tried at first."""
READS_PER_UNKNOWN: Final = 32
"""A command with so many reads never counts as less than an unknown one: cheap ones say nothing about the next."""
LARGE_BYTES: Final = 65_536
NOISE_FACTOR: Final = 5
NOISE_US: Final = 100_000.0
"""A cost follows a smaller factor or a shorter time only gradually, because the applier can lose its core."""
COSTS_MAX: Final = 4096


def _shape_of(call: Call) -> Hashable:
    return call.method.name, len(call.body).bit_length(), call.reads.bit_length(), call.possible_reads.bit_length()


def _kind_of(call: Call) -> Hashable:
    holder = call.credentials.holder
    return holder.user, holder.address, _shape_of(call)


def _can_be_slow(call: Call) -> bool:
    if call.method.name == "Txn":
        return max(call.reads, call.possible_reads) >= READS_PER_UNKNOWN or len(call.body) > LARGE_BYTES
    return call.reads > 0


def _weight_us(call: Call, discount: float = 1.0) -> float:
    """Return the part of a full batch that a call takes, by its time, number or size."""
    return max(call.cost.us / discount, TURN_US / COMMANDS_PER_BATCH_MAX, TURN_US * len(call.request) / BATCH_BYTES_MAX)


def is_slow(cost: Cost) -> bool:
    """Return whether the last such call was slow, or the first has so many keys that it can be."""
    return cost.last_us > SLOW_MS * 1000 if cost.last_us else cost.us_min >= DELAY_MS * 1000


def slack_ms(call: Call, now: Millis) -> int:
    """Return how much longer a call can wait, if it then takes half as long again as expected."""
    return call.awaited_until(now) - now - int(1.5 * call.cost.us / 1000)


class StandingQueue:
    """Tells overload from a burst, for a batcher's backlog and for a connection's unread input.

    Most clients do not retry, so a call is refused only after others have waited for a third of its timeout. From then
    on a standing queue is kept short, until `TIMEOUT_BASE_MS` pass without a refusal.
    """

    def __init__(self, delay_ms_max: int, streams_max: int) -> None:
        self.delay_ms_max = delay_ms_max
        self.since: int | None = None
        self.is_standing = False
        self.needed_ms = 0
        """The shortest timeout with which the last refused call would have been admitted."""
        self._refuses_until = self._proven_until = 0
        self._streams_max = streams_max
        self._waited_ms = self._longest_ms = 0
        self._proven_ms = 0
        """The longest wait before the last refusal. A flood that moves between two queues need not repeat it."""

    def note_wait(self, waited_ms: int, now: int) -> None:
        """Note how long the oldest call has waited."""
        self.since = now if self.since is None else self.since
        self.is_standing = now - self.since >= STANDING_MS
        self._waited_ms = waited_ms
        self._longest_ms = max(waited_ms, self._longest_ms if now < self._proven_until else 0)

    def note_empty(self, now: int) -> None:
        """Refuse nothing until the queue has stood again, unless it is empty because of refusals."""
        if now >= self._refuses_until:
            self.since, self.is_standing = None, False

    def forget(self) -> None:
        self.since, self.is_standing, self._refuses_until, self._proven_until = None, False, 0, 0
        self._proven_ms = 0

    def refuses(self, holder: Holder, timeout_ms: int, expected_ms: int, streams: int, now: int) -> bool:
        """Decide about a call that would wait for `expected_ms`, and whose connection has `streams` in the queue."""
        if self.since is None or not self.is_standing:
            return False
        longest_ms = proven_ms = max(self._longest_ms, self._proven_ms if now < holder.floods_until else 0)
        if 2 * streams > self._streams_max and self._waited_ms > DELAY_MS:
            # Without free streams, calls wait in the client, where nothing measures for how long.
            expected_ms = longest_ms = max(longest_ms, now - self.since)
        sure_ms = min(expected_ms, longest_ms)
        self.needed_ms = 3 * longest_ms if sure_ms > self.delay_ms_max else 2 * sure_ms
        if max(0, timeout_ms) >= self.needed_ms:
            return False
        self._refuses_until, self._proven_until = now + STANDING_MS, now + TIMEOUT_BASE_MS
        self._proven_ms, holder.floods_until = proven_ms, self._proven_until
        return True


class Admission:
    """The calls that wait for one batcher, and its window."""

    def __init__(self, config: ClusterConfig) -> None:
        self.backlog: FairQueue[Call] = FairQueue()
        self.arrivals: OrderedDict[Holder, Call] = OrderedDict()
        """The last call of each holder in the backlog, until `take_sparse` finds that it is not small."""
        self.window_us = DELAY_MS * 1000.0
        self.queue = StandingQueue(config.limits.max_queue_delay_ms, config.limits.max_concurrent_streams)
        self.unknown_cost_us = UNKNOWN_COST_US
        self._timeout_ms = step_timeout_ms(config)
        self._round_trip_ms_max = config.raft.election_timeout_ms // 2
        self._way_ms = 0
        """What a batch needs outside of the applier if it is alone. More shows a queue at a disk, link or core."""
        self._costs: dict[Hashable, Cost] = {}
        self._guesses: dict[Hashable, tuple[float, Millis]] = {}
        """By shape: what the last call with a guessed cost has taken, and when."""
        self._backlog_us = 0.0
        self._answered_at = Millis(0)
        self._elapsed_ms = 0.0
        self._worked_us = 1.0
        """With `_elapsed_ms`, the recent rate at which the backlog has moved."""
        self._round_trip_ms = 0
        """The last one, with a margin."""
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
            us_min = self.unknown_cost_us * (1 << call.reads.bit_length()) / READS_PER_UNKNOWN if call.reads else 1.0
            cost = self._costs[key] = Cost(0.0, min(us_min, DELAY_MS * 1000.0))
        elif now - cost.measured_at <= STANDING_MS or cost.waiting:
            return cost
        # In a fleet of rare callers every cost is a guess, so each learns from the one before.
        cost.guessed_as = _shape_of(call)
        guess = self._guesses.get(cost.guessed_as)
        if guess is not None and now - guess[1] <= STANDING_MS:
            cost.us = max(cost.own_us, cost.us_min, min(guess[0], TURN_US) if cost.own_us else guess[0])
            cost.sure_us = cost.sure_us if cost.own_us else cost.us
        else:
            cost.us = max(cost.own_us, cost.us_min, self.unknown_cost_us)
            if call.credentials.holder.excess and not cost.own_us:  # a blind guess causes no first refusal
                cost.sure_us = cost.us
            if not cost.own_us and _can_be_slow(call):
                cost.us = max(cost.us, DELAY_MS * self.unknown_cost_us)  # so one is tried alone
        return cost

    def guess_again(self, call: Call) -> None:
        """Let a waiting call that was to be tried alone learn from one that has been, or a fleet goes one by one."""
        cost = call.cost
        if cost.us > TURN_US and not cost.own_us and (guess := self._guesses.get(cost.guessed_as)):
            us = max(cost.us_min, self.unknown_cost_us, guess[0]) if guess[1] >= call.queued_at else cost.us
            self._backlog_us += (us - cost.us) * cost.waiting
            cost.us = us

    def measure(self, calls: list[Call], took_us: int, now: Millis) -> None:
        """Divide the time of a batch among its calls as was expected.

        Each call lowers its cost only a little, because cheap and costly ones can look alike.
        """
        costs: dict[Cost, int] = {}
        expected_us = 0.0
        for call in calls:
            expected_us += call.cost.us
            costs[call.cost] = costs.get(call.cost, 0) + 1
            if self.queue.is_standing:
                call.cost.note_work(call.cost.us, call.cancelled_after_ms, now)
        for cost, count in costs.items():
            self._learn(cost, count, cost.us * took_us / expected_us, now)

    def _learn(self, cost: Cost, count: int, each_us: float, now: Millis) -> None:
        old_us, cost.last_us = cost.us, each_us
        if cost.guessed_as is not None:
            self._guesses[cost.guessed_as], cost.guessed_as = (each_us, now), None
            old_us = min(old_us, max(each_us, cost.own_us or self.unknown_cost_us))
        usual_us, cost.usual_us = cost.usual_us or old_us, 0.0
        if count * each_us >= NOISE_US:
            cost.usual_us = old_us if now - count * each_us / 1000 > cost.slow_until else 0.0
            cost.slow_until = now + TIMEOUT_BASE_MS
        if each_us * NOISE_FACTOR <= old_us:
            us = max(each_us, usual_us * (1 - 1 / NOISE_FACTOR) ** count)
        elif each_us < NOISE_FACTOR * old_us or count * each_us < NOISE_US:
            us = old_us + (min(each_us, NOISE_FACTOR * old_us) - old_us) / NOISE_FACTOR
        else:
            us = each_us
        us = cost.own_us = max(us, cost.us_min)
        self._backlog_us += (us - cost.us) * cost.waiting
        cost.us, cost.sure_us, cost.measured_at = us, min(old_us, each_us), now

    def on_answer(self, inflight_us: float, took_us: int, waited_ms: int, round_trip_ms: int, now: Millis) -> None:
        """Adapt the window to the delays of a batch, with which `inflight_us` of work were in flight."""
        took_us = max(1, took_us)
        way_ms = max(0, round_trip_ms - waited_ms - took_us // 1000)
        self._way_ms = way_ms if inflight_us <= took_us else min(self._way_ms, way_ms)
        allowed_ms = min(2 * (self._way_ms + DELAY_MS), self._round_trip_ms_max)  # it can miss an fsync
        load = max((waited_ms + took_us / 1000) / DELAY_MS, round_trip_ms / allowed_ms)
        fitting_us = inflight_us / max(load, 0.5)  # it at most doubles in a round trip
        if load < 0.5:  # also if it is full of calls that take far less than was expected
            fitting_us = max(fitting_us, min(2 * self.window_us, DELAY_MS * 1000.0))
        self.window_us = max(fitting_us, TURN_US if load > 1 else self.window_us)
        elapsed_ms, self._answered_at = now - self._answered_at, now
        self._round_trip_ms = round_trip_ms + min(round_trip_ms, 2 * DELAY_MS)
        if not self.backlog:
            self.queue.note_empty(now)
        if self.queue.since is None:
            self._elapsed_ms, self._worked_us = 0.0, 1.0
        else:
            kept = STANDING_MS / (STANDING_MS + elapsed_ms)
            self._elapsed_ms = self._elapsed_ms * kept + min(elapsed_ms, round_trip_ms)
            self._worked_us = self._worked_us * kept + took_us
        if self.backlog:
            stood_ms = 0 if self.queue.since is None else now - self.queue.since  # before, it may have had no leader
            self.queue.note_wait(min(stood_ms, now - next(iter(self.backlog)).queued_at), now)

    # --- refusals ----------------------------------------------------------------------------------

    def timeout_ms(self, call: Call, now: Millis) -> int:
        """Return the time that a new call has, by its deadline or by the server's timeout."""
        return self._timeout_ms if call.deadline is None else min(self._timeout_ms, call.deadline - now)

    def refuses_unchecked(self, call: Call, now: Millis) -> bool:
        """As `refuses`, for a call whose route is not known yet, if similar ones wait here.

        To check a large txn takes a good part of the time to apply it, so a flood of them would saturate the gateway.
        """
        cost = self._costs.get(_kind_of(call))
        return cost is not None and cost.waiting > 0 and self.refuses(call, cost, now)

    def refuses(self, call: Call, cost: Cost, now: Millis) -> bool:
        """Decide whether a new call would wait too long in a standing queue."""
        holder, queue = call.credentials.holder, self.queue
        own, rivals = self.backlog.standing_of(holder.path)
        ahead_us = min((own * cost.us + min(cost.us, self._quantum_us)) * rivals, self._backlog_us)
        # Refusals can keep a flood's own calls so few that one more looks like a share.
        is_modest = not own and now >= holder.floods_until and self._backlog_us + cost.us < DELAY_MS * 1000
        is_small = is_modest or self._is_small(own + 1, rivals, cost)
        expected_ms = 0 if is_small else int(ahead_us * self._elapsed_ms / self._worked_us)
        timeout_ms = self.timeout_ms(call, now)
        if call.deadline is None:
            timeout_ms = min(timeout_ms, cost.timeout_at(now))
        if not queue.refuses(holder, timeout_ms, expected_ms, 0 if call.deadline is None else own, now):
            return False
        if now - holder.refused_at > STANDING_MS:
            holder.excess = 0
        holder.refused, holder.refused_at = call.method, now
        holder.needed_ms = LONG_TIMEOUT_MS if queue.needed_ms > self._timeout_ms else queue.needed_ms
        return True

    def _is_small(self, calls: int, rivals: int, cost: Cost) -> bool:
        """Whether a holder has under half of its share of the backlog, or no more than the next batch takes."""
        return calls * cost.sure_us * rivals < max(self._backlog_us / 2, TURN_US)

    def is_too_late(self, call: Call, now: Millis) -> bool:
        """Whether a call that is sent now would miss its deadline, or was admitted in error.

        That happens when an overload begins, and when the store becomes slower. Old calls give way only if their
        holder has enough new ones. Young calls of a small holder are tried, and so is the last one of each.
        """
        holder, queue = call.credentials.holder, self.queue
        has_waited = call.cost.sure_us > SLOW_MS * 1000 and now - call.queued_at > SLOW_MS
        if has_waited and call.can_be_refused and slack_ms(call, now) < 0:
            return True
        if not queue.is_standing or call.due <= now:
            return call.due <= now
        is_doomed = call.awaited_until(now) < now + self._round_trip_ms
        is_stale = now - call.queued_at > min(queue.delay_ms_max + 2 * DELAY_MS, call.due - now)
        if is_doomed and is_stale:
            return True
        is_refused = holder.refused is call.method and holder.refused_at >= call.queued_at and call.can_be_refused
        if not is_doomed and not (is_refused and is_stale):
            return False
        own, rivals = self.backlog.standing_of(holder.path)
        return own > 1 and (is_doomed or holder.excess > own) and not self._is_small(own, rivals, call.cost)

    # --- the backlog -------------------------------------------------------------------------------

    def hold(self, call: Call) -> None:
        if not self.backlog:
            self.queue.note_empty(call.queued_at)
        self.backlog.append(call.credentials.holder.path, call)
        self.arrivals[call.credentials.holder] = call
        call.credentials.holder.waiting += 1
        call.cost.waiting += 1
        self._backlog_us += call.cost.us

    def take(self, call: Call) -> None:
        """Remove the call that `backlog.peek` has returned. Holders get equal parts of the batches."""
        us, holder = _weight_us(call), call.credentials.holder
        holder.excess = max(0, holder.excess - 1)
        self._taken_us += us
        if self._taken_us + us > self._quantum_us:
            self._taken_us, self._quantum_us = 0.0, max(min(us, TURN_US), self._quantum_us - us)
            self.backlog.popleft()
        self.drop(call)

    def take_sparse(self, room_us: float, discount: float, now: Millis, *, passes_slow: bool) -> list[Call]:
        """Remove the calls of small holders that fit into `room_us`, which pass a full window, as in RFC 8290.

        If other members fill the log, the window is a single batch, and each holder's turn takes a round trip.
        Their time is divided by `discount`.
        """
        taken: list[Call] = []
        while self.arrivals:
            holder, last = next(iter(self.arrivals.items()))
            call = self.backlog.first_beside(last)
            own, rivals = self.backlog.standing_of(holder.path)
            if (
                (rivals == 1 and not passes_slow)
                or _weight_us(call, discount) > TURN_US
                or self.is_too_late(call, now)
                or not self._is_small(own, rivals, call.cost)
            ):
                del self.arrivals[holder]
                continue
            room_us -= _weight_us(call, discount)
            if room_us < 0:
                break
            self.arrivals.move_to_end(holder)
            self.drop(call)
            taken.append(call)
        return [call for call in taken if call.is_open]

    def drop(self, call: Call) -> None:
        if self.arrivals.get(call.credentials.holder) is call:
            del self.arrivals[call.credentials.holder]
        self.backlog.discard(call)
        call.credentials.holder.waiting -= 1
        call.cost.waiting -= 1
        self._backlog_us = self._backlog_us - call.cost.us if self.backlog else 0.0
