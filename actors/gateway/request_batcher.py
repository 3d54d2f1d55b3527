"""Queues of calls, and the batches in which they travel to raft and the applier.

Calls that fit into one batch travel in the order of their arrival. If more wait, their clients take turns.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from actors.gateway.open_calls import OpenCalls
from actors.gateway.sharing.queue import FairQueue
from protocol.log_entries.command_batch import BATCH_BYTES_MAX, COMMANDS_PER_BATCH_MAX, CommandKind, ReadKind
from protocol.types import Index, Millis, Revision

BATCH_STALL_MS: Final = 50
"""A full batcher sends again when it has received no answer for this time, because its batches may be lost."""
UNANSWERED_BATCHES_MAX: Final = 128
"""A stalled batcher sends no more than this many batches without an answer: the receiver may only be slow."""
RETRY_MS: Final = 20
"""Pause before a refused request is sent again."""

Request = tuple[int, int, bytes]
"""Call id, kind and body."""


class Batch:
    """Calls that are sent in one message. One message answers them all, or says which are answered later."""

    __slots__ = ("applied", "ids", "kinds_and_bodies", "revision", "sent_at")

    def __init__(self, ids: list[int], kinds_and_bodies: list[int | bytes], applied: Index, now: Millis) -> None:
        self.ids = ids
        self.kinds_and_bodies = kinds_and_bodies
        self.applied = applied
        """The newest entry whose effects clients had seen when the batch was sent."""
        self.revision = Revision(0)
        """The store's revision at `applied` if the batch can be answered at commit, else 0 (`early_replies`)."""
        self.sent_at = now

    def request(self, position: int) -> Request:
        """Return one of the calls."""
        kind, body = self.kinds_and_bodies[2 * position], self.kinds_and_bodies[2 * position + 1]
        assert isinstance(kind, int), "kinds and bodies alternate"
        assert isinstance(body, bytes), "kinds and bodies alternate"
        return self.ids[position], kind, body


class RequestBatcher:
    """A queue of calls of one kind, and the batches of it that are in flight.

    The number of batches in flight is limited: meanwhile calls queue up, and the next batch is larger.
    """

    def __init__(
        self,
        name: str,
        inflight_max: int,
        *,
        delays_small_batches: bool = False,
        as_user: int = ReadKind.AS_USER,
    ) -> None:
        """Create an empty queue.

        Args:
            name: for messages of failed checks.
            inflight_max: batches in flight.
            delays_small_batches: send nothing while fewer calls wait than are in flight. Each batch costs every process
                of every node a turn, so fewer and larger ones give more throughput. A single client never waits.
            as_user: the kind that wraps a request with the identity of its user.
        """
        self.name = name
        self.as_user = int(as_user)
        """The kind that wraps a request with the identity of its user; 0 if these requests have none."""
        self.queue: deque[Request] = deque()
        """The calls that have arrived since the last batch."""
        self._backlog: dict[int, Request] = {}
        """The calls that did not fit into the last batch."""
        self._turns: FairQueue[int] = FairQueue()
        """The ids of `_backlog`."""
        self.inflight: dict[int, Batch] = {}
        self.paused_until: Millis | None = None
        """Send nothing before this time, because a batch was refused."""
        self.due: Millis | None = None
        """When to try again to send what waits."""
        self._inflight_max = inflight_max
        self._delays_small_batches = delays_small_batches
        self._unanswered_calls = 0
        self._progress_at = Millis(0)

    @property
    def waiting(self) -> int:
        """The number of calls that wait for a batch."""
        return len(self.queue) + len(self._backlog)

    @property
    def full(self) -> bool:
        """Whether the limit of batches in flight is reached."""
        return len(self.inflight) >= self._inflight_max

    @property
    def is_delaying(self) -> bool:
        """Whether the queue waits for more calls; read once a turn, so that a second batch can follow a full one."""
        return self._delays_small_batches and self.waiting < self._unanswered_calls

    def can_send(self, now: Millis) -> bool:
        """Return whether another batch can be sent now."""
        return not self.full or (len(self.inflight) < UNANSWERED_BATCHES_MAX and self.is_stalled(now))

    def is_stalled(self, now: Millis) -> bool:
        """Return whether no answer has come for `BATCH_STALL_MS`, so that the batches in flight may be lost."""
        return now - self._progress_at >= BATCH_STALL_MS

    def stalls_at(self, now: Millis) -> Millis | None:
        """Return when a full batcher sends again without an answer, or None if it needs an answer first."""
        if len(self.inflight) >= UNANSWERED_BATCHES_MAX:
            return None
        return Millis(max(self._progress_at + BATCH_STALL_MS, now + 1))

    def pause(self, now: Millis) -> None:
        """Send nothing for `RETRY_MS`, because a request was refused."""
        self.paused_until = Millis(now + RETRY_MS)

    def resume(self, now: Millis) -> bool:
        """End a pause that is over; return whether no pause is left."""
        if self.paused_until is None:
            return True
        if now < self.paused_until:
            return False
        self.paused_until = None
        return True

    def wake(self, now: Millis) -> None:
        """Clear timers that are due."""
        self.resume(now)
        if self.due is not None and self.due <= now:
            self.due = None

    def forget_closed(self, is_open: Callable[[int], bool]) -> None:
        """Remove the waiting calls that are closed. Without a leader nothing is sent, and they would accumulate."""
        still_open = [request for request in self.queue if is_open(request[0])]
        self.queue.clear()
        self.queue += still_open
        for call_id in [call_id for call_id in self._backlog if not is_open(call_id)]:
            del self._backlog[call_id]
            self._turns.discard(call_id)

    def take(self, calls: OpenCalls) -> tuple[list[int], list[int | bytes], int]:
        """Take the next batch; return the ids of its calls, their kinds and bodies, and its bytes."""
        ids: list[int] = []
        kinds_and_bodies: list[int | bytes] = []
        size = 0
        queue = self.queue
        if self._backlog or not self._fits_one_batch():
            self._choose_in_turns(calls)
        while queue:
            call_id, kind, body = queue.popleft()
            if calls.is_open(call_id):
                ids.append(call_id)
                kinds_and_bodies.append(kind)
                kinds_and_bodies.append(body)
                size += len(body)
        return ids, kinds_and_bodies, size

    def _fits_one_batch(self) -> bool:
        if len(self.queue) > COMMANDS_PER_BATCH_MAX:
            return False
        size = 0
        for _, _, body in self.queue:
            size += len(body)
        return size <= BATCH_BYTES_MAX

    def _choose_in_turns(self, calls: OpenCalls) -> None:
        """Leave the calls of the next batch in `queue`, and all others in the backlog."""
        queue, backlog, turns = self.queue, self._backlog, self._turns
        while queue:
            request = queue.popleft()
            if calls.is_open(request[0]):
                backlog[request[0]] = request
                turns.append(calls.holder_of(request[0]).path, request[0])
        size = 0
        while backlog and len(queue) < COMMANDS_PER_BATCH_MAX:
            request = backlog[turns.peek()]
            if queue and size + len(request[2]) > BATCH_BYTES_MAX:
                break
            del backlog[turns.popleft()]
            if calls.is_open(request[0]):
                queue.append(request)
                size += len(request[2])

    def hand_over(self, other: "RequestBatcher") -> None:
        """Move the calls that wait for a batch to `other`."""
        other.queue += [*self._backlog.values(), *self.queue]
        self.queue.clear()
        self._backlog, self._turns = {}, FairQueue()

    def calls(self) -> list[int]:
        """Return the ids of all calls that wait or are in flight."""
        in_flight = [call_id for batch in self.inflight.values() for call_id in batch.ids]
        return [*[request[0] for request in self.queue], *self._backlog, *in_flight]

    def sent(self, batch_number: int, batch: Batch) -> None:
        """Add a batch that is being sent."""
        self.inflight[batch_number] = batch
        self._unanswered_calls += len(batch.ids)
        self._progress_at = batch.sent_at

    def answered(self, batch_number: int, now: Millis) -> Batch | None:
        """As `done`, for a batch whose answer has arrived."""
        batch = self.done(batch_number)
        if batch is not None:
            self._progress_at = now
        return batch

    def done(self, batch_number: int) -> Batch | None:
        """Remove and return a batch, or return None if it is not in flight."""
        batch = self.inflight.pop(batch_number, None)
        if batch is not None:
            self._unanswered_calls -= len(batch.ids)
        return batch

    def requeue_all(self, is_open: Callable[[int], bool]) -> None:
        """Put all open calls of all batches back at the head of the queue."""
        for batch_number in list(self.inflight):
            self.requeue(batch_number, is_open)

    def requeue(self, batch_number: int, is_open: Callable[[int], bool]) -> None:
        """Put the open calls of a batch back at the head of the queue."""
        batch = self.done(batch_number)
        if batch is not None:
            requests = [batch.request(position) for position in range(len(batch.ids))]
            self.queue.extendleft([request for request in reversed(requests) if is_open(request[0])])

    def forget_abandoned(self, is_open: Callable[[int], bool]) -> None:
        """Remove batches without an open call: they may be lost, and would count against the limits until a restart."""
        for batch_number in list(self.inflight):
            if not any(map(is_open, self.inflight[batch_number].ids)):
                self.done(batch_number)

    def check(self) -> None:
        """Assert that the counters are right."""
        calls = sum(len(batch.ids) for batch in self.inflight.values())
        assert calls == self._unanswered_calls, (
            f"{self.name}: {self._unanswered_calls} calls counted, {calls} in flight"
        )


def command_batcher() -> RequestBatcher:
    """Return the batcher of writes and other commands, which go to raft."""
    return RequestBatcher("commands", inflight_max=8, delays_small_batches=True, as_user=CommandKind.AS_USER)


def linearizable_read_batcher() -> RequestBatcher:
    """Return the batcher of reads that go to raft for a read index."""
    return RequestBatcher("reads", inflight_max=2)


def serializable_read_batcher() -> RequestBatcher:
    """Return the batcher of reads that go directly to the applier."""
    return RequestBatcher("local_reads", inflight_max=64)


def lease_request_batcher() -> RequestBatcher:
    """Return the batcher of keep-alives and requests for a lease's time to live, which go to the leader."""
    return RequestBatcher("lease_requests", inflight_max=4)


def check_no_call_is_lost(open_calls: list[int], batchers: Iterable[RequestBatcher], held: Iterable[int]) -> None:
    """Assert that each open call is in one of `batchers` or in `held`, and that the batchers' counters are right."""
    placed = dict.fromkeys(held)
    for batcher in batchers:
        batcher.check()
        placed.update(dict.fromkeys(batcher.calls()))
    lost = [call_id for call_id in open_calls if call_id not in placed]
    assert not lost, f"open calls that nothing will answer: {lost[:10]}"
