"""Unary calls from their arrival to their answer.

A call is *open* while it waits for a step: a batch, the applier, a thread. Only then does it count in the shared limit
and have a timeout. The answer to the step closes it, and either finishes it or goes to `Call.steps`, which can open it
for another step.

Invariants: a call is finished or cancelled exactly once; the open calls stay within the limits of number and bytes;
an exception in a step fails only its call.
"""

from collections.abc import Callable, Generator, Hashable
from typing import Final, Protocol

from actors.gateway.core.credentials import Credentials
from actors.gateway.core.meter import Activity, Meter
from actors.gateway.core.methods import Method, Route
from actors.gateway.core.sharing import NODE, SharedLimit
from actors.runtime.actor import ActorMetrics
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import Scheduler, Timer
from config.cluster import ClusterConfig
from protocol.caller import NO_IDENTITY
from protocol.errors import ClientError, ErrorCode
from protocol.types import Incarnation, Millis
from storage.spool import Body, whole

TIMEOUT_BASE_MS: Final = 5000
LONG_TIMEOUT_MS: Final = 3_600_000
"""The usual timeout is for a request that does not get through. etcd has none for long work on its response."""
BUCKET_MS: Final = 100
"""Deadlines are grouped in buckets of this width, so a timeout is up to this late."""
SWEEP_MS: Final = 100
"""The queues drop a call within this time after it was cancelled or has expired."""
WASTED_US_MAX: Final = 250_000.0
"""Less work for cancelled calls can be chance."""
_REFUSED: Final = int(ErrorCode.TOO_MANY_REQUESTS)

OnAnswer = Callable[[int, bytes], None]
"""Receives the error code and, if that is OK, the whole response."""
Steps = Generator[None, Body, Body]
"""The steps of a call: it opens the call and yields, gets the answer or a `ClientError`, and returns the response."""


def step_timeout_ms(config: ClusterConfig) -> int:
    """Return how long the server lets a call wait for a step (etcd-semantics, rule 13)."""
    return TIMEOUT_BASE_MS + 2 * config.raft.election_timeout_ms


class Cost:
    """The time that the applier needs for each of some similar calls (`actors.gateway.core.admission`)."""

    def __init__(self, us: float, us_min: float = 1.0) -> None:
        self.us = us
        self.own_us = 0.0
        """`us` after the last measurement."""
        self.last_us = 0.0
        """That measurement itself."""
        self.usual_us = 0.0
        """`us` before the last batch, if that was long. It may be a stall, unless it began before `slow_until`."""
        self.slow_until = 0
        self.guessed_as: Hashable = None
        """While `us` is a guess, because that is too old: the shape of the calls."""
        self.sure_us = us
        """At most the lesser of the last two values: one slow batch narrows the window, but refuses nobody."""
        self.us_min = us_min
        self.measured_at = Millis(0)
        self.waiting = 0
        """How many of them are in a backlog."""
        self._wasted_us = 0.0
        """By how much the recent work for cancelled calls exceeds that for the others."""
        self._timeout_ms = self._has_timeout_until = 0

    def note_work(self, us: float, cancelled_after_ms: int, now: Millis) -> None:
        """Learn the timeout of clients that send none, once most of the work for their queued calls is in vain."""
        self._wasted_us = max(0.0, self._wasted_us + (us if cancelled_after_ms else -us))
        if cancelled_after_ms and self._wasted_us > max(2 * us, WASTED_US_MAX):
            self._wasted_us, self._timeout_ms, self._has_timeout_until = 0.0, cancelled_after_ms, now + TIMEOUT_BASE_MS

    def timeout_at(self, now: Millis) -> int:
        """Return after how many ms the clients give up, as far as their recent cancellations show that."""
        return self._timeout_ms if now < self._has_timeout_until else LONG_TIMEOUT_MS


_NO_COST: Final = Cost(0.0)


class Call:
    """One request, of a client or of the gateway itself."""

    def __init__(
        self,
        call_id: int | None,
        method: Method,
        body: bytes,
        deadline: Millis | None,
        credentials: Credentials,
        on_answer: OnAnswer | None,
        now: Millis,
    ) -> None:
        """A client's call has a `call_id`, for its answer in `Calls.answers`; the gateway's own have `on_answer`."""
        self.id = call_id
        self.method = method
        self.body = body
        self.deadline = deadline
        self.credentials = credentials
        self.on_answer = on_answer
        self.is_new_work = call_id is not None
        """Whether it is a client's call, or a step with which such a call begins."""
        self.identity = NO_IDENTITY
        self.is_open = False
        self.is_finished = False
        self.bucket = 0
        self.due = 0
        """When its current step expires."""
        self.cost = _NO_COST
        self.route: Route | None = None
        """The result of its check. One barrier can let a thousand calls begin again in the same turn."""
        self.reads = 0
        """As in its `Route`, where a scan counts by the size of the store."""
        self.possible_reads = 0
        """Those of its `Extent`, whether or not its conditions hold."""
        self.queued_at = now
        """When it has entered its queue, or has got its place among the long reads."""
        self.steps: Steps | None = None
        """Gets the answer to the current step, instead of the caller."""
        self.begin_again: Callable[[Call], None] | None = None
        """Called if the current step succeeds, when that only precedes the first one."""
        self.leave_line: Callable[[Call], None] | None = None
        """Called at its end, if it has kept a place in the `WriteOrder`."""
        self.kind = 0
        self.request = b""
        """With `kind`, what the current step sends in its batch."""
        self.is_unapplied = False
        """Whether the current step is a command that is not applied yet."""
        self.can_take_effect = False
        """Whether the current step is a change that has left the gateway."""
        self.lost_at: Incarnation | None = None
        """The restart of raft and the applier at which it was open."""
        self.is_timed = True
        """False if it waits for other clients, as a lock does."""
        self.began_at = now
        self.cancelled_after_ms = 0
        self.sent_at: Millis | None = None
        """When its last step has left the gateway."""
        self.store_ms = 0
        """How long the applier has worked on the batches of its steps."""
        self.late_since: Millis | None = None
        """When the applier has said that it answers later (`LateAnswers`)."""

    @property
    def can_be_refused(self) -> bool:
        """Not the gateway's own calls, which clean up or check health, nor those whose retry would overtake others."""
        who = self.credentials
        return self.is_new_work and not (self.method.is_release or who.is_node or who.holder.has_one_queue)

    def awaited_until(self, now: Millis) -> int:
        """Return `due`, or when its client is likely to cancel it."""
        if self.deadline is not None or not self.can_be_refused:
            return self.due
        return min(self.due, self.began_at + self.cost.timeout_at(now))


class WaitingRoom(Protocol):
    """A queue in which open calls wait. Without a sweep, the calls of clients that are gone would accumulate."""

    def waiting_calls(self) -> list[Call]: ...

    def drop_closed(self) -> None: ...


class Calls:
    """The unfinished calls of one gateway."""

    def __init__(self, config: ClusterConfig, scheduler: Scheduler, metrics: ActorMetrics) -> None:
        self.answers: list[tuple[int, int, Body]] = []
        """Id, error code and response of clients' calls; the loop takes them at the end of each turn."""
        self.scheduler = scheduler
        self.errors = InternalErrors(metrics)
        self.meter = Meter(self.errors)
        self.rooms: list[WaitingRoom] = []
        self.config = config
        self._metrics = metrics
        self._timeout_ms = step_timeout_ms(config)
        self._calls_max = config.limits.max_pending_requests
        self._bytes_max = config.limits.max_pending_bytes
        self._limit: SharedLimit[Call] = SharedLimit(self._calls_max * self._bytes_max, self.evict)
        """A call counts with its part of the calls or of the bytes, whichever is larger."""
        self._of_clients: dict[int, Call] = {}
        self._buckets: dict[int, dict[Call, ErrorCode]] = {}
        """The open calls by the time at which they expire, with their error then."""
        self._expiry = Timer(scheduler, self._expire)
        self._sweep = Timer(scheduler, self._drop_closed)

    def add(self, call_id: int, call: Call) -> None:
        self._of_clients[call_id] = call

    def open(self, call: Call, *, is_long: bool = False) -> None:
        """Let a call wait for a step, until its client's deadline or the timeout.

        Raises:
            ClientError: a limit is reached, and the call's client is the largest holder.
        """
        assert not call.is_open, "a call has one step at a time"
        size = len(call.body) + len(call.credentials.token)
        if not self._limit.take(call.credentials.holder, call, max(self._bytes_max, size * self._calls_max)):
            raise ClientError(ErrorCode.TOO_MANY_REQUESTS)
        call.is_open = True
        call.can_take_effect, call.sent_at = False, None
        self._set_timeout(call, LONG_TIMEOUT_MS if is_long else self._timeout_ms)

    def extend(self, call: Call) -> None:
        """Give an open call `LONG_TIMEOUT_MS` from now on."""
        del self._buckets[call.bucket][call]
        self._set_timeout(call, LONG_TIMEOUT_MS)

    def renew(self, call: Call) -> bool:
        """Count the timeout of an unsent, ordered call from its holder's last write; return whether it has time left.

        It is for a request that does not get through, and would leave holes in a long pipeline that does.
        """
        holder = call.credentials.holder
        if not holder.has_one_queue or not call.is_open or call.sent_at is not None:
            return False
        due = holder.written_at + self._timeout_ms
        if due > call.due and self._buckets[call.bucket][call] is ErrorCode.TIMEOUT:
            del self._buckets[call.bucket][call]
            self._set_timeout(call, due - self.scheduler.now)
        return self.scheduler.now < call.due and self._buckets[call.bucket][call] is ErrorCode.TIMEOUT

    def _set_timeout(self, call: Call, timeout_ms: int) -> None:
        now, deadline = self.scheduler.now, call.deadline
        if deadline is not None and deadline < now + timeout_ms:
            # A client can send any deadline; one in the past becomes "now", so that bucket numbers stay in range.
            self._expire_at(call, max(deadline, now), ErrorCode.DEADLINE_EXCEEDED)
        else:
            self._expire_at(call, now + timeout_ms, ErrorCode.TIMEOUT)

    def _expire_at(self, call: Call, due: int, code: ErrorCode) -> None:
        call.due = due
        call.bucket = bucket = -(-due // BUCKET_MS)
        waiting = self._buckets.get(bucket)
        if waiting is None:
            waiting = self._buckets[bucket] = {}
            if self._expiry.due is None or bucket * BUCKET_MS < self._expiry.due:
                self._expiry.set(Millis(bucket * BUCKET_MS))
        waiting[call] = code

    def close(self, call: Call) -> None:
        """End the wait of a call; its step's answer is ignored from now on."""
        if call.is_open:
            call.is_open = False
            self._limit.release(call)
            del self._buckets[call.bucket][call]

    def answer(self, call: Call, code: int, body: Body) -> None:
        """Pass on the answer to a step, if the call still waits for it."""
        if not call.is_open:
            return
        self.close(call)
        steps, begin_again = call.steps, call.begin_again
        if begin_again is not None and not code:
            call.begin_again = None
            begin_again(call)
            return
        if steps is None:
            self.finish(call, code, body)
            return
        try:
            steps.throw(ClientError(ErrorCode(code))) if code else steps.send(body)
        except StopIteration as end:
            self.finish(call, 0, end.value)
        except Exception as error:  # noqa: BLE001 - only this call fails
            self.fail(call, error)

    def run(self, call: Call, steps: Steps) -> None:
        """Begin the steps of a call; their result finishes it. They are closed if it ends before."""
        call.steps = steps
        next(steps)

    def finish(self, call: Call, code: int, body: Body) -> None:
        self._end(call, code, body)
        if call.id is not None:
            self.answers.append((call.id, code, body))
        elif call.on_answer is not None:
            call.on_answer(code, whole(body))

    def fail(self, call: Call, error: Exception) -> None:
        """Finish a call with the code of a `ClientError`; any other exception is our bug."""
        if call.is_finished:
            raise error  # from the `on_answer` of a periodic task, which only a restart begins again
        if not isinstance(error, ClientError):
            self.errors.report(error, "request")
        self.finish(call, error.code if isinstance(error, ClientError) else ErrorCode.INTERNAL, b"")

    def cancel(self, call_id: int) -> None:
        """Forget a call whose client is gone; its command may still be applied."""
        call = self._of_clients.get(call_id)
        if call is not None:
            call.cancelled_after_ms = self.scheduler.now - call.began_at
            self._end(call, ErrorCode.CANCELED, b"")
            self._plan_sweep()

    def abandon(self, call: Call) -> None:
        """As `cancel`, for a read of the gateway's own, which gets `CANCELED` in this turn."""
        if call.is_open:
            call.cancelled_after_ms = self.scheduler.now - call.began_at
            self.close(call)
            self._expire_at(call, 0, ErrorCode.CANCELED)

    def _end(self, call: Call, code: int, response: Body) -> None:
        assert not call.is_finished, "a call ends once"
        holder = call.credentials.holder
        if holder is not NODE and self.meter.count(
            holder, 1, len(call.body), len(response), self.scheduler.now - call.began_at
        ):
            self.meter.report(self._activity(call, code, response))
        if code == _REFUSED and not (call.is_new_work and call.id is None):  # or it would count twice
            self.meter.count_overload(holder)
        self.close(call)
        call.is_finished = True
        if call.can_take_effect and not code:
            holder.written_at = self.scheduler.now
        if call.leave_line is not None:
            call.leave_line(call)
        if call.steps is not None:
            call.steps.close()
        # A batch without an answer keeps the call, but counts only `request`.
        call.body, call.route = b"", None
        if call.credentials.token:
            call.credentials = call.credentials._replace(token="")
        if call.id is not None:
            self._of_clients.pop(call.id, None)
        if call.is_unapplied:
            self._metrics.count("etcd_server_proposals_failed_total")

    def _activity(self, call: Call, code: int, response: Body) -> Activity:
        holder, now = call.credentials.holder, self.scheduler.now
        user = call.identity.user or ("" if call.credentials.token else call.credentials.common_name)
        if not user and code == ErrorCode.PERMISSION_DENIED:
            user = holder.user  # `Authorization.authorize` has just set it, and raised instead of returning it
        activity = Activity(holder, user, call.method.service, call.method.name, ErrorCode(code).name)
        activity.requests, activity.in_bytes, activity.out_bytes = 1, len(call.body), len(response)
        activity.request, activity.response = call.body, response
        activity.is_command = call.is_unapplied or call.can_take_effect
        activity.total_ms = total_ms = now - call.began_at if call.is_timed else 0
        activity.gateway_ms = total_ms if call.sent_at is None else call.sent_at - call.began_at
        store_ms = call.store_ms if call.late_since is None else call.store_ms + now - call.late_since
        activity.store_ms = min(store_ms, total_ms - activity.gateway_ms)
        return activity

    def all_open(self) -> list[Call]:
        return [call for bucket in self._buckets.values() for call in bucket if call.is_open]

    def evict(self, call: Call) -> None:
        """Let a call that has lost its place expire in this turn.

        It is not finished here, because its `on_answer` would run within another client's `open`, or within a batcher.
        """
        self.close(call)
        self._expire_at(call, 0, ErrorCode.TIMEOUT if call.can_take_effect else ErrorCode.TOO_MANY_REQUESTS)

    def refuse(self, call: Call) -> None:
        """As `evict`, for an open call that has not begun. One that must not be repeated gets its timeout."""
        is_refused = call.can_be_refused and self.scheduler.now < call.due
        code = ErrorCode.TOO_MANY_REQUESTS if is_refused else self._buckets[call.bucket][call]
        if not is_refused and call.credentials.holder.has_one_queue:  # nothing else shows its overload
            self.meter.count_overload(call.credentials.holder)
        self.close(call)
        self._expire_at(call, 0, code)

    def refuse_if_late(self, call: Call, needed_ms: int = LONG_TIMEOUT_MS) -> None:
        """Refuse a call whose turn in a queue has come after half of its time, unless it still has `needed_ms`.

        Or under overload each would begin just before its deadline, and none would end.
        """
        now = self.scheduler.now
        if (
            call.is_open
            and not self.renew(call)
            and call.awaited_until(now) - now < min(needed_ms, now - call.began_at)
        ):
            self.refuse(call)

    def _expire(self) -> None:
        now = self.scheduler.now
        for bucket in sorted([bucket for bucket in self._buckets if bucket * BUCKET_MS <= now]):
            waiting = self._buckets[bucket]
            while waiting:  # an `on_answer` can close and add calls
                for call, code in list(waiting.items()):
                    self.renew(call)
                    if call in waiting:
                        self.close(call)
                        waiting.pop(call, None)
                        if not call.is_finished:
                            self.finish(call, code, b"")
                self._plan_sweep()
            del self._buckets[bucket]
        self._expiry.set(Millis(min(self._buckets) * BUCKET_MS) if self._buckets else None)

    def _plan_sweep(self) -> None:
        if self._sweep.due is None:
            self._sweep.set(Millis(self.scheduler.now + SWEEP_MS))

    def _drop_closed(self) -> None:
        for room in self.rooms:
            room.drop_closed()

    def check(self, has_stream: Callable[[int], bool]) -> None:
        """Assert that something will answer each call; `has_stream` tells those that run as a stream."""
        self._limit.check()
        open_calls = self.all_open()
        assert len(self._limit) == len(open_calls), "calls miscounted"
        assert self._expiry.due == (min(self._buckets) * BUCKET_MS if self._buckets else None), "a bucket is forgotten"
        held = {call for room in self.rooms for call in room.waiting_calls()}
        lost = [call.method.name for call in open_calls if call not in held]
        for call_id, call in self._of_clients.items():
            if call not in self._buckets.get(call.bucket, ()) and not has_stream(call_id):
                lost.append(call.method.name)
        assert not lost, f"calls that nothing will answer: {lost[:10]}"
