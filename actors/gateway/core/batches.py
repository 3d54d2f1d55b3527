"""Queues of calls, and the batches in which they travel to raft and the applier.

Calls that fit into one batch travel in the order of their arrival. If more wait, their clients take turns.

Under overload the writes wait here, not in the log, and those that have lost half of their time are refused. Otherwise
the member would apply only writes whose clients have given up.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from actors.gateway.core.calls import Call, Calls
from actors.gateway.core.sharing import FairQueue
from actors.runtime.effects import SendOperator
from actors.runtime.scheduler import Scheduler, Timer, TurnHook
from protocol.caller import encode_with_identity
from protocol.commands import BATCH_BYTES_MAX, COMMANDS_PER_BATCH_MAX, Origin, encode_batch
from protocol.errors import ErrorCode
from protocol.messages.gateway_raft import BatchRefused
from protocol.messages.lifecycle import IncarnationRaised
from protocol.node import NodeIdentity
from protocol.types import Incarnation, Index, Millis

BATCH_STALL_MS: Final = 50
"""A full batcher sends again when it has received no answer for this time, because its batches may be lost."""
FULL_STALL_MS: Final = 1000
"""The same if it has as much in the log as full batches would hold: more would only time out behind a slow applier."""
UNANSWERED_BATCHES_MAX: Final = 128
"""A stalled batcher sends no more than this many batches without an answer: the receiver may only be slow."""
RETRY_MS: Final = 20
"""Pause before a refused request is sent again."""


class Batch:
    """Calls that are sent in one message. One message answers them all, or says which are answered later."""

    def __init__(self, origin: Origin, calls: list[Call], now: Millis) -> None:
        self.origin = origin
        self.number = origin.batch_number
        self.calls = calls
        self.size = 0
        for call in calls:
            self.size += len(call.request)
            call.sent_at = now
        self.sent_at = now
        self.floor = Index(0)
        """For reads: `Watermark.floor` when they were sent."""
        self.crc = 0
        """For commands: as in `CommandsApplied`."""
        self.is_in_doubt = False
        """For commands: an earlier leader may have put it into the log, so a refusal does not tell its outcome."""

    def note_work(self, took_ms: int) -> None:
        """Note how long the applier has worked on the batch."""
        if took_ms:
            for call in self.calls:
                call.store_ms += took_ms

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

    def skip(self, incarnation: int, number: int) -> None:
        """Go on after a batch of this member in the log. Its disk or its memory can have been set back since."""
        if incarnation > self._incarnation:
            self._incarnation = Incarnation(incarnation + 1)
            self._scheduler.effects.append(SendOperator(IncarnationRaised(incarnation=self._incarnation)))
        elif incarnation == self._incarnation and number > self._last:
            self._last = number

    def new_batch(self, calls: list[Call], now: Millis) -> Batch:
        self._last += 1
        return Batch(Origin(self._member, self._incarnation, self._last), calls, now)


class Batcher:
    """A queue of calls, and its batches that are in flight.

    The number of batches in flight is limited: meanwhile calls queue up, and the next batch is larger.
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
    ) -> None:
        """Create an empty queue.

        Args:
            calls: answers the calls.
            numbers: the same for all batchers.
            send: sends a batch; called at the end of a turn.
            is_ready: returns whether batches can be sent now.
            inflight_max: batches in flight.
            as_user: the kind that wraps a request with the identity of its user, if the receiver checks permissions.
            calls_max: calls in one batch.
            is_for_log: the batches are log entries. Each costs every process of every node a turn, so nothing is sent
                while fewer calls wait than are in flight; a single client never waits. And they can get lost, so those
                without an open call are forgotten.
        """
        self.inflight: dict[int, Batch] = {}
        self.unanswered = 0
        """The calls in `inflight`."""
        self.unanswered_bytes = 0
        self.paused_until = Millis(0)
        self._calls = calls
        self._numbers = numbers
        self._send = send
        self._is_ready = is_ready
        self._inflight_max = inflight_max
        self._as_user = as_user
        self._calls_max = calls_max
        self._is_for_log = is_for_log
        self._queue: deque[Call] = deque()
        """The calls that have arrived since the last batch."""
        self._backlog: FairQueue[Call] = FairQueue()
        """The calls that did not fit into the last batch."""
        self._progress_at = Millis(0)
        self._full_at = Millis(0)
        """When calls last had to wait because too many batches were in flight."""
        self._scheduler = calls.scheduler
        self._hook = TurnHook(calls.scheduler, self._send_batches)
        self._timer = Timer(calls.scheduler)
        calls.rooms.append(self)

    @property
    def waiting(self) -> int:
        return len(self._queue) + len(self._backlog)

    def add(self, call: Call, kind: int, body: bytes) -> None:
        """Queue the next step of an open call."""
        if call.identity.revision and self._as_user is not None:
            kind, body = self._as_user, encode_with_identity(call.identity, kind, body)
        call.kind, call.request = kind, body
        self._queue.append(call)
        self._hook.plan()

    def put_back(self, calls: list[Call]) -> None:
        """Let calls whose batch is done travel again, before all others."""
        self._queue.extendleft([call for call in reversed(calls) if call.is_open])
        self._hook.plan()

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
        if self._is_for_log and self.inflight:
            self.forget_abandoned()
        # Decided once a turn, so that a second batch can follow a full one.
        is_delaying = self._is_for_log and self.waiting < self.unanswered
        while self.waiting and len(self.inflight) < UNANSWERED_BATCHES_MAX:
            stalls_at = Millis(self._progress_at + self._stall_ms())
            is_full = len(self.inflight) >= self._inflight_max
            if now < stalls_at and (is_delaying or is_full):
                self._full_at = now if is_full else self._full_at
                return stalls_at
            calls = self._take()
            if calls:
                batch = self._numbers.new_batch(calls, now)
                self.inflight[batch.number] = batch
                self.unanswered += len(calls)
                self.unanswered_bytes += batch.size
                self._progress_at, is_delaying = now, False
                self._send(batch)
        return None

    def _stall_ms(self) -> int:
        full_batches = max(self.unanswered_bytes // BATCH_BYTES_MAX, self.unanswered // self._calls_max)
        return FULL_STALL_MS if self._is_for_log and full_batches >= self._inflight_max else BATCH_STALL_MS

    def _can_refuse(self, call: Call) -> bool:
        """Not the gateway's own calls, which clean up, nor those whose repetition would overtake later ones."""
        is_unsent_write = self._is_for_log and call.is_open and not call.can_take_effect
        return is_unsent_write and call.id is not None and not call.credentials.holder.has_one_queue

    def _take(self) -> list[Call]:
        arrived: list[Call] = []
        size = 0
        for call in self._queue:
            if call.is_open:
                arrived.append(call)
                size += len(call.request)
        self._queue.clear()
        backlog = self._backlog
        if not backlog and len(arrived) <= self._calls_max and size <= BATCH_BYTES_MAX:
            return arrived
        for call in arrived:
            backlog.append(call.credentials.holder.path, call)
        chosen: list[Call] = []
        size = 0
        while backlog and len(chosen) < self._calls_max:
            if chosen and size + len(backlog.peek().request) > BATCH_BYTES_MAX:
                break
            call = backlog.popleft()
            if call.half_time < self._full_at and self._can_refuse(call):
                self._calls.evict(call)
            if call.is_open:
                chosen.append(call)
                size += len(call.request)
        return chosen

    # --- answers -----------------------------------------------------------------------------------

    def answered(self, batch_number: int) -> Batch | None:
        """As `done`, for a batch whose answer has arrived."""
        batch = self.done(batch_number)
        if batch is not None:
            self._progress_at = self._scheduler.now
        return batch

    def done(self, batch_number: int) -> Batch | None:
        """Remove and return a batch, or return None if it is not in flight."""
        batch = self.inflight.pop(batch_number, None)
        if batch is not None:
            self.unanswered -= len(batch.calls)
            self.unanswered_bytes -= batch.size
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
        unsent = [*self._backlog, *self._queue]
        self.inflight, self.unanswered, self.unanswered_bytes, self._backlog = {}, 0, 0, FairQueue()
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
            self._backlog.discard(call)
        if self._is_for_log:
            self.forget_abandoned()

    def forget_abandoned(self) -> None:
        """Remove the batches without an open call: they may be lost, and would count against the limits for ever."""
        for batch in list(self.inflight.values()):
            if not any(call.is_open for call in batch.calls):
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
