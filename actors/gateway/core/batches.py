"""Queues of calls, and the batches in which they travel to raft and the applier.

Calls that fit into one batch travel in the order of their arrival. If more wait, their clients take turns.

Under overload calls wait here, where they can still be refused, and not in the log (`actors.gateway.core.admission`).

A batch of commands that is repeated or slow can be overtaken. So a connection that keeps its order has only one on its
way. If that gets no answer, the next one has a number after which the store no longer takes it (`storage.dedup`).
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from actors.gateway.core.admission import STANDING_MS, TURN_US, Admission, is_slow
from actors.gateway.core.calls import TIMEOUT_BASE_MS, Call, Calls, Cost
from actors.gateway.core.sharing import Holder
from actors.runtime.effects import SendOperator
from actors.runtime.scheduler import Scheduler, Timer, TurnHook
from protocol.caller import encode_with_identity
from protocol.commands import BATCH_BYTES_MAX, COMMANDS_PER_BATCH_MAX, Origin, encode_batch
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_raft import BatchRefused
from protocol.messages.lifecycle import IncarnationRaised
from protocol.node import NodeIdentity
from protocol.types import Incarnation, Index, Millis
from storage.dedup import WINDOW_BITS

BATCH_STALL_MS: Final = 50
"""A small batch waits for an answer to the others for at most this time, because they may be lost."""
GATEWAYS_MAX: Final = 8
"""So many gateways together stay within raft's limits of bytes, at which it refuses batches whoever is in them."""
UNANSWERED_BATCHES_MAX: Final = 128
"""A stalled batcher sends no more than this many batches without an answer: the receiver may only be slow."""
URGENT_US: Final = 50.0
RETRY_MS: Final = 20
"""Pause before a refused request is sent again."""


class Batch:
    """Calls that are sent in one message. One message answers them all, or says which are answered later."""

    def __init__(self, origin: Origin, calls: list[Call], now: Millis) -> None:
        self.origin = origin
        self.number = origin.batch_number
        self.calls = calls
        self.size = 0
        self.cost_us = 0.0
        self.due = 0
        """When the last of its calls expires."""
        for call in calls:
            self.due = max(self.due, call.due)
            self.size += len(call.request)
            self.cost_us += call.cost.us
            call.sent_at = now
        self.ordered: set[Holder] = set()
        """For commands: the connections in it whose writes keep their order."""
        self.is_slow = False
        """For commands: it has one call, which waits at the leader for others like it (`raft.slow_batches`)."""
        self.sent_at = now
        self.ahead_us = 0.0
        """The work that was in flight when it was sent."""
        self.sparse_us = 0.0
        """Instead of `cost_us`, if it has passed a full window."""
        self.floor = Index(0)
        """For reads: `Watermark.floor` when they were sent."""
        self.crc = 0
        """For commands: as in `CommandsApplied`."""
        self.is_in_doubt = False
        """For commands: an earlier leader may have put it into the log, so a refusal does not tell its outcome."""

    @property
    def is_abandoned(self) -> bool:
        return not any(call.is_open for call in self.calls)

    def kinds_and_bodies(self) -> list[int | bytes]:
        flat: list[int | bytes] = []
        for call in self.calls:
            flat.append(call.kind)
            flat.append(call.request)
        return flat

    def encode(self) -> bytes:
        return encode_batch(self.origin, self.kinds_and_bodies())


class BatchNumbers:
    """Numbers the batches of all batchers, so that the number in an answer is unambiguous."""

    def __init__(self, identity: NodeIdentity, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._member, self._incarnation = identity.member, identity.incarnation
        self._last = 0
        self.fenced_at = 0
        """The last number before a `fence`. The store must get the other batches up to it before new ones."""

    def skip(self, incarnation: int, number: int) -> None:
        """Go on after a batch of this member in the log. Its disk or its memory can have been set back since."""
        if incarnation > self._incarnation:
            self._incarnation = Incarnation(incarnation + 1)
            self._scheduler.effects.append(SendOperator(IncarnationRaised(incarnation=self._incarnation)))
        elif incarnation == self._incarnation and number > self._last:
            self._last = number

    def would_outdate(self, batch: Batch) -> bool:
        """Whether the store takes `batch` for a duplicate if the next one comes first."""
        return self._last + 1 - batch.number >= WINDOW_BITS

    def fence(self, batch: Batch) -> None:
        """Let the ordered connections of a batch go on: it takes effect before all new ones, or never."""
        if batch.ordered:
            self.fenced_at = self._last
            self._last, batch.ordered = max(self._last, batch.number + WINDOW_BITS), set()

    def new_batch(self, calls: list[Call], now: Millis) -> Batch:
        self._last += 1
        return Batch(Origin(self._member, self._incarnation, self._last), calls, now)


class Batcher:
    """A queue of calls, and its batches that are in flight.

    The window limits the work in flight. Within it, few small batches are in flight, so that the next one is larger.
    """

    def __init__(
        self,
        calls: Calls,
        numbers: BatchNumbers,
        send: Callable[[Batch], None],
        *,
        is_ready: Callable[[], bool],
        inflight_max: int,
        as_user: int | None,
        calls_max: int = COMMANDS_PER_BATCH_MAX,
        is_for_log: bool = False,
        is_urgent: bool = False,
    ) -> None:
        """Create an empty queue.

        Args:
            calls: answers the calls.
            numbers: the same for all batchers.
            send: sends a batch; called at the end of a turn.
            is_ready: returns whether batches can be sent now.
            inflight_max: with so many batches in flight, only full ones are sent.
            as_user: the kind that wraps a request with the identity of its user, if the receiver checks permissions.
            calls_max: calls in one batch.
            is_for_log: the batches are log entries. Each costs every process of every node a turn, so nothing is sent
                while fewer calls wait than are in flight; a single client never waits. And they can get lost.
            is_urgent: the calls are never refused for load. Nobody measures them, so each counts as `URGENT_US`.
        """
        self.inflight: dict[int, Batch] = {}
        self.unanswered = 0
        """The calls in `inflight`."""
        self.unanswered_bytes = 0
        self.paused_until = Millis(0)
        self.is_alone: Callable[[], bool] = lambda: True
        """Whether there is no other member, so that no batch is lost."""
        self._blocked: set[Holder] = set()
        """The ordered connections that wait for a batch."""
        self._has_only_blocked = False
        """Whether the last batch has left only their calls."""
        self._calls = calls
        self._numbers = numbers
        self._send = send
        self._is_ready = is_ready
        self._inflight_max = inflight_max
        self._as_user = as_user
        self._calls_max = calls_max
        self._is_for_log = is_for_log
        self._fixed_cost = Cost(URGENT_US) if is_urgent else None
        self._inflight_us = 0.0
        raft = calls.config.raft
        self._bytes_max = min(raft.max_uncommitted_bytes, raft.max_unapplied_bytes) // GATEWAYS_MAX
        self._queue: deque[Call] = deque()
        """The calls that have arrived since the last batch."""
        self._queue_us = 0.0
        self.admission = Admission(calls.config)
        self._backlog = self.admission.backlog
        """The calls that did not fit into the last batch."""
        self._progress_at = Millis(0)
        self._behind_ms = self._behind_until = 0
        self._scheduler = calls.scheduler
        self._hook = TurnHook(calls.scheduler, self._send_batches)
        self._timer = Timer(calls.scheduler)
        calls.rooms.append(self)

    @property
    def waiting(self) -> int:
        return len(self._queue) + len(self._backlog)

    def add(self, call: Call, kind: int, body: bytes) -> None:
        """Queue the next step of an open call, or refuse it. Raise `ClientError` if this member is too far behind."""
        now = call.queued_at = self._scheduler.now
        call.cost = self._fixed_cost or self.admission.cost_of(call, now)
        if self.admission.queue.is_standing and call.can_be_refused and self.admission.refuses(call, call.cost, now):
            self._calls.refuse(call)
            return
        if now < self._behind_until and call.can_be_refused and self._behind_ms > call.due - now:
            self._calls.meter.count_overload(call.credentials.holder)
            raise ClientError(ErrorCode.UNHEALTHY)  # after which clients try another member
        if call.identity.revision and self._as_user is not None:
            kind, body = self._as_user, encode_with_identity(call.identity, kind, body)
        call.kind, call.request = kind, body
        if self._backlog and not self._queue:
            self.admission.hold(call)
        else:
            self._queue.append(call)
        self._queue_us += call.cost.us
        self._hook.plan()

    def put_back(self, calls: list[Call]) -> None:
        """Let calls whose batch is done travel again, before all others."""
        self._queue.extendleft(self._release_backlog()[::-1])
        self._queue.extendleft([call for call in reversed(calls) if call.is_open])
        self._hook.plan()

    def _release_backlog(self) -> list[Call]:
        calls = list(self._backlog)
        for call in calls:
            self.admission.drop(call)
        return calls

    def leader_changed(self) -> None:
        """Send as soon as there is a leader, and refuse nothing for the wait."""
        self.paused_until = Millis(0)
        self.admission.queue.forget()

    def note_behind(self, behind_ms: int) -> None:
        """Note how long entries wait in this member's applier. The others fill the log, so no window shortens that."""
        self._behind_ms, self._behind_until = behind_ms, self._scheduler.now + STANDING_MS

    def pause(self) -> None:
        """Send nothing for `RETRY_MS`, because a batch was refused."""
        self.paused_until = Millis(self._scheduler.now + RETRY_MS)

    # --- sending -----------------------------------------------------------------------------------

    def _send_batches(self) -> bool:
        due = self._try_to_send(self._scheduler.now) if self.waiting and self._is_ready() else None
        self._timer.set(due)
        return self.waiting > 0

    def _try_to_send(self, now: Millis) -> Millis | None:
        """Send what can be sent; return when to try again without an answer."""
        if now < self.paused_until:
            return self.paused_until
        # Decided once a turn, so that a second batch can follow a full one.
        is_delaying = self._is_for_log and self.waiting < self.unanswered
        if self._is_for_log and len(self.inflight) >= UNANSWERED_BATCHES_MAX:
            self.forget_abandoned()
        while self.waiting and len(self.inflight) < UNANSWERED_BATCHES_MAX and self._is_ready():
            if self._is_for_log:
                self._find_blocked(now)
                if self._must_await_slow():
                    return Millis(now + BATCH_STALL_MS)
            is_full = self._inflight_us >= self.admission.window_us or self.unanswered_bytes > self._bytes_max
            can_grow = (self._has_only_blocked or not self._backlog) and self._queue_us < TURN_US
            stall_ms = STANDING_MS + min(int(self._inflight_us / 1000), TIMEOUT_BASE_MS) if is_full else BATCH_STALL_MS
            stalls_at = Millis(self._progress_at + stall_ms)
            if now < stalls_at and (
                is_full or (can_grow and (is_delaying or len(self.inflight) >= self._inflight_max))
            ):
                if is_full:
                    self._send_sparse(now)
                return stalls_at
            calls = self._take(now)
            if calls:
                self._progress_at, is_delaying = now, False
                batch = self._numbers.new_batch(calls, now)
                # Past a full window: the others may be lost, or take seconds, and then so can this one.
                if batch.cost_us > TURN_US and (calls[0].can_be_refused or calls[0].credentials.holder.has_one_queue):
                    batch.is_slow = is_full or is_slow(calls[0].cost)
                self._launch(batch)
            if self._has_only_blocked:
                return Millis(now + BATCH_STALL_MS)
        return None

    def _find_blocked(self, now: Millis) -> None:
        self._blocked.clear()
        for batch in self.inflight.values():
            if batch.ordered and (batch.is_slow or not self.is_alone()):
                if now - batch.sent_at >= STANDING_MS and batch.is_abandoned:
                    self._numbers.fence(batch)
                self._blocked |= batch.ordered

    def _is_blocked(self, call: Call) -> bool:
        return call.credentials.holder in self._blocked

    def _must_await_slow(self) -> bool:
        for batch in self.inflight.values():
            if not self._numbers.would_outdate(batch):
                break
            if (batch.is_slow or batch.ordered or batch.number <= self._numbers.fenced_at) and not batch.is_abandoned:
                return True
        return False

    def _send_sparse(self, now: Millis) -> None:
        """Such batches together have the work of a full one, or a tenth of the work in flight if that is more.

        Each counts as a tenth of that at least, for its messages.
        """
        self._hold_arrived()
        if not self.admission.arrivals or self.unanswered_bytes > self._bytes_max:
            return
        room_us, has_slow = TURN_US, False
        for batch in self.inflight.values():
            room_us -= batch.sparse_us
            has_slow |= batch.is_slow
        for holder in self._blocked:
            self.admission.arrivals.pop(holder, None)
        room_us = min(room_us, TURN_US * self._calls_max / COMMANDS_PER_BATCH_MAX)
        discount = max(1.0, self._inflight_us / 10 / TURN_US)
        if calls := self.admission.take_sparse(room_us, discount, now, passes_slow=has_slow):
            batch = self._numbers.new_batch(calls, now)
            batch.cost_us, batch.sparse_us = 0.0, max(batch.cost_us / discount, TURN_US / 10)
            self._launch(batch)

    def _launch(self, batch: Batch) -> None:
        self.inflight[batch.number] = batch
        self.unanswered += len(batch.calls)
        self.unanswered_bytes += batch.size
        batch.ahead_us = self._inflight_us
        self._inflight_us += batch.cost_us
        self._send(batch)

    def _hold_arrived(self) -> None:
        for call in self._queue:
            if call.is_open:
                self.admission.hold(call)
        self._queue.clear()

    def _take(self, now: Millis) -> list[Call]:
        admission, backlog = self.admission, self._backlog
        chosen = [call for call in self._queue if call.is_open]
        size, cost_us, can_go = 0, 0.0, True
        self._queue_us, self._has_only_blocked = 0.0, False
        for call in chosen:
            size += len(call.request)
            cost_us += call.cost.us
            can_go = can_go and now < call.due and call.credentials.holder not in self._blocked
        fits = len(chosen) <= self._calls_max and size <= BATCH_BYTES_MAX and cost_us <= TURN_US
        if fits and can_go and not backlog:
            self._queue.clear()
            return chosen
        self._hold_arrived()
        chosen, size, cost_us = [], 0, 0.0
        while backlog and len(chosen) < self._calls_max:
            if self._blocked and not backlog.skip_while(self._is_blocked):
                self._has_only_blocked = True
                break
            call = backlog.peek()
            self._calls.renew(call)
            admission.guess_again(call)
            if not call.is_open or admission.is_too_late(call, now):
                admission.drop(call)
                if call.is_open:
                    self._calls.refuse(call)
                continue
            size += len(call.request)
            cost_us += call.cost.us
            if chosen and (size > BATCH_BYTES_MAX or cost_us > TURN_US):
                break
            admission.take(call)
            chosen.append(call)
        return chosen

    # --- answers -----------------------------------------------------------------------------------

    def measure(self, batch: Batch, took_us: int, waited_ms: int) -> None:
        """Note what the applier reports about a batch, before its calls are answered."""
        now = self._scheduler.now
        for call in batch.calls if took_us >= 1000 else ():
            call.store_ms += took_us // 1000
        self.admission.measure(batch.calls, took_us, now)
        if not batch.is_in_doubt and not batch.sparse_us:
            # A batch that took long says little about the others: it can be tiny, and have lost the core.
            inflight_us = took_us + batch.ahead_us * min(1.0, took_us / max(batch.cost_us, 1.0))
            self.admission.on_answer(inflight_us, took_us, waited_ms, now - batch.sent_at, now)

    def answered(self, batch_number: int) -> Batch | None:
        """As `done`, for a batch whose answer has arrived."""
        batch = self.done(batch_number, is_answered=True)
        if batch is not None:
            self._progress_at = self._scheduler.now
            if self._is_for_log and self.inflight:
                self._forget_overtaken(batch_number)
        return batch

    def done(self, batch_number: int, *, is_answered: bool = False) -> Batch | None:
        """Remove and return a batch, or return None if it is not in flight."""
        batch = self.inflight.pop(batch_number, None)
        if batch is not None:
            self._has_only_blocked &= not batch.ordered
            if not is_answered:
                self._numbers.fence(batch)
            self.unanswered -= len(batch.calls)
            self.unanswered_bytes -= batch.size
            self._inflight_us = self._inflight_us - batch.cost_us if self.inflight else 0.0
        return batch

    def fail(self, batch_number: int, code: int) -> None:
        """Answer the calls of a batch with an error, if it is in flight."""
        batch = self.done(batch_number)
        if batch is not None:
            for call in batch.calls:
                self._calls.answer(call, code, b"")

    def retry(self, batch_number: int) -> None:
        """Let the calls of a batch that has had no effect travel again after a pause, if it is in flight."""
        batch = self.done(batch_number)
        if batch is not None:
            self.put_back(batch.calls)
            self.pause()

    def on_refused(self, message: BatchRefused) -> None:
        """Retry a batch that changes nothing; fail its calls if the node is too busy."""
        if message.code == ErrorCode.TOO_MANY_REQUESTS:
            self.fail(message.batch_number, message.code)
        else:
            self.retry(message.batch_number)

    def take_lost(self, restart: Incarnation, twice: ErrorCode) -> list[Call]:
        """Remove all calls after a restart of their receiver; return those for `put_back`, as `survivors` does."""
        sent = [call for batch in self.inflight.values() for call in batch.calls]
        unsent = [*self._release_backlog(), *self._queue]
        self.inflight, self.unanswered, self.unanswered_bytes, self._inflight_us = {}, 0, 0, 0.0
        self._queue.clear()
        calls = self._calls
        return survivors(calls, sent, restart, twice) + survivors(calls, unsent, restart, ErrorCode.UNHEALTHY)

    def waiting_calls(self) -> list[Call]:
        sent = [call for batch in self.inflight.values() for call in batch.calls]
        assert len(sent) == self.unanswered, f"{self.unanswered} calls counted, {len(sent)} in flight"
        assert self._hook.is_planned or not self.waiting, "calls wait, but no turn sends them"
        return [*self._queue, *self._backlog, *sent]

    def drop_closed(self) -> None:
        self._queue = deque([call for call in self._queue if call.is_open])
        for call in [call for call in self._backlog if not call.is_open]:
            self.admission.drop(call)

    def forget_abandoned(self) -> None:
        """Remove the batches without an open call, when they are probably lost.

        Until then they count, because they take the applier's time: clients that give up early would fill the log.
        """
        for batch in list(self.inflight.values()):
            if batch.is_abandoned:
                self.done(batch.number)

    def _forget_overtaken(self, answered: int) -> None:
        for batch in [batch for batch in self.inflight.values() if batch.number < answered]:
            if not batch.is_slow:
                self._inflight_us -= batch.cost_us
                batch.cost_us = 0.0
            if batch.is_abandoned:
                self.done(batch.number)


def survivors(calls: Calls, lost: list[Call], restart: Incarnation, twice: ErrorCode) -> list[Call]:
    """Return the calls that can be sent again after a restart of raft and the applier.

    Those that were open at the previous restart too are answered with `twice`, because one of them may be its cause.
    """
    for call in lost:
        if call.lost_at is None:
            call.lost_at = restart
        elif call.lost_at != restart:
            calls.answer(call, ErrorCode.UNHEALTHY if call.id is None else twice, b"")
    return [call for call in lost if call.is_open]
