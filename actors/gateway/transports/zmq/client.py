"""One client of the ZeroMQ endpoint: its open calls and streams, and the frames that wait for it.

Invariants:
* the replies of one turn are sent in as few frames as their sizes allow;
* the messages of a stream are sent in order, followed by its end;
* calls reach the core in the order in which they were sent, each when the `CallBudget` has room for it;
* a client that does not read has at most `UNREAD_BYTES_MAX` and one frame waiting.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from actors.gateway.apis.rpc import RECEIVE_OVERHEAD_BYTES
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.dispatcher import Dispatcher, OnAnswer
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import Pieces, StreamHead
from actors.gateway.services.clients import ClientConnection
from actors.gateway.services.table import METHODS_BY_NUMBER, STREAM_METHODS_BY_NUMBER
from config.cluster import LimitsConfig
from protocol import codec
from protocol.errors import WIRE_ERRORS, ClientError, ErrorCode
from protocol.message import Message
from protocol.messages.client import (
    CALLS_PER_BATCH_MAX,
    STREAM_TAKEN_STEP_BYTES,
    TAKEN_STEP_BYTES,
    UNREAD_BYTES_MAX,
    CallBatch,
    OpenStream,
    ReplyBatch,
    ReplyPiece,
    StreamEnded,
    StreamMessages,
    StreamTaken,
)
from protocol.types import Millis
from storage.spool import Body, part_of, whole

REPLY_FRAME_BYTES_MAX: Final = 4 * 1024 * 1024
"""Replies, or messages of a stream, in one frame. A larger reply is sent in pieces, a larger message alone."""
ITEMS_PER_STEP: Final = 32
"""Calls or messages of one frame that are processed before the next check of the time."""
SMALL_ITEM_BYTES: Final = 1024
PIECE_BYTES_MAX: Final = 1024 * 1024
"""Larger copies would block the loop."""
PIECES_IN_FLIGHT_BYTES: Final = 4 * 1024 * 1024
"""Pieces are sent while the client has fewer unacknowledged bytes than this."""
STALLED_CLIENT_S: Final = 60.0
"""A client is removed if it has pieces waiting and sends nothing for this time."""
STREAMS_OPEN_MAX: Final = 10_000
SMALL_SHARE: Final = 1000
"""A client with less than this part of the `CallBudget` never waits, whatever the others hold."""
_TEXTS: Final[dict[int, bytes]] = {int(code): error.text.encode() for code, error in WIRE_ERRORS.items()}


def _begins_step(position: int, body: bytes) -> bool:
    """A large request can take long to parse, so it has a step of its own."""
    return position % ITEMS_PER_STEP == 0 or (position > 1 and len(body) > SMALL_ITEM_BYTES)


class ClientTooSlow(Exception):
    """The client has read too little of what was sent to it."""


class CallBudget:
    """The gateway's limit of open calls, as the ZeroMQ clients share it: each may hold as much as is still free.

    So one client gets half of the limit, two get a third each, and some is left for the next (the dynamic threshold of
    Choudhury and Hahne). At the limit itself the core would refuse a call and accept a later one, out of order.
    """

    def __init__(self, limits: LimitsConfig) -> None:
        self._calls_max = limits.max_pending_requests
        self._bytes_max = limits.max_pending_bytes
        self.free = self._calls_max * self._bytes_max
        self._small = self.free // SMALL_SHARE
        self.calls_per_client_max = max(1, self._calls_max // 2)
        self.body_bytes_max = limits.max_request_bytes + RECEIVE_OVERHEAD_BYTES
        """A larger request, or message of a stream, is refused before it is parsed, as over gRPC."""

    def amount_of(self, size: int) -> int:
        """Return what a call counts, as in `Calls`: its part of the calls or of the bytes, whichever is larger."""
        return max(self._bytes_max, size * self._calls_max)

    def has_room(self, held: int, amount: int) -> bool:
        return held + amount <= self.free or held < self._small


class _Stream:
    """One open stream."""

    def __init__(self, call: int) -> None:
        self.call = call
        """The dispatcher's call id."""
        self.sent = 0
        self.taken = 0

    @property
    def buffered_bytes(self) -> int:
        """Unacknowledged bytes beyond the interval in which clients acknowledge."""
        return max(0, self.sent - self.taken - STREAM_TAKEN_STEP_BYTES)


class ZmqClient:
    """One registered client. The call ids here are those that it has chosen."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        budget: CallBudget,
        holder: Holder,
        session: int,
        now: float,
        on_output: Callable[[], None],
    ) -> None:
        """After `on_output`, the connection sends what `take_frames` yields at the end of the turn."""
        self.session = session
        self.name = ""
        """What the client calls itself."""
        self.holder = holder
        self.holder.has_one_queue = True
        self.credentials = Credentials(holder=self.holder)
        self.connected_at = self.last_received_at = now
        self.bytes_sent = 0
        self.outbox_bytes = 0
        """What of the large replies is in memory."""
        self.is_full = False
        """Whether `submit` has yielded because its next call must wait."""
        self._budget = budget
        self._dispatcher = dispatcher
        self._on_output = on_output
        self._calls: dict[int, tuple[int, int]] = {}
        """The dispatcher's call id and the call's amount in the budget."""
        self._held = 0
        self._streams: dict[int, _Stream] = {}
        self._replies: list[tuple[int, int, bytes]] = []
        self._frames: list[bytes] = []
        """Frames of streams, sent after the replies of the turn."""
        self._queued_bytes = 0
        """The size of `_replies` and `_frames`."""
        self._outbox: deque[tuple[int, Body, int]] = deque()
        """Large replies, which are sent in pieces as the client acknowledges them: call id, body, bytes sent."""
        self._bytes_taken = 0

    # --- calls ------------------------------------------------------------------------------------

    def submit(self, batch: CallBatch) -> Iterator[None]:
        """Submit the calls; yield between steps, and while `is_full`. Timeouts run during that wait too."""
        now = self._dispatcher.now_ms()
        calls, budget = self._calls, self._budget
        for position, (call_id, number, wait_ms, body) in enumerate(batch.calls, 1):
            if _begins_step(position, body):
                yield
            method = METHODS_BY_NUMBER.get(number)
            amount = budget.amount_of(len(body) + len(self.credentials.token))
            while not budget.has_room(self._held, amount):
                self.is_full = True
                yield
                self.is_full = False
            if method is None:
                self._reply(call_id, ErrorCode.UNIMPLEMENTED, b"")
            elif len(body) > budget.body_bytes_max:
                self._reply(call_id, ErrorCode.REQUEST_TOO_LARGE, b"")
            elif call_id in calls:
                self._dispatcher.core.streams.meter.refused(
                    self.holder, method.service, method.name, "TOO_MANY_REQUESTS"
                )
                self._reply(call_id, ErrorCode.TOO_MANY_REQUESTS, b"")
            else:
                deadline = Millis(now + wait_ms) if wait_ms > 0 else None
                call = self._dispatcher.submit(method, body, deadline, self._answerer(call_id), self.credentials)
                calls[call_id] = (call, amount)
                self._held += amount
                budget.free -= amount

    def _release(self, call_id: int) -> int:
        """Forget an open call, and return its id in the dispatcher."""
        call, amount = self._calls.pop(call_id)
        self._held -= amount
        self._budget.free += amount
        return call

    def _answerer(self, call_id: int) -> OnAnswer:
        def on_answer(code: int, body: Body) -> None:
            if call_id in self._calls:
                self._reply(call_id, code, body)  # first, because after an exception here `INTERNAL` follows
                self._release(call_id)

        return on_answer

    def _reply(self, call_id: int, code: int, body: Body) -> None:
        self._on_output()
        unread_bytes = self._unread_bytes + self.outbox_bytes + self._queued_bytes
        body = _TEXTS[code] if code else self._dispatcher.core.spools.spill(self.holder, body, unread_bytes)
        if isinstance(body, bytes) and len(body) <= REPLY_FRAME_BYTES_MAX:
            self._replies.append((call_id, code, body))
            self._queued_bytes += len(body)
        else:
            self._outbox.append((call_id, body, 0))
            self.outbox_bytes += len(body) if isinstance(body, bytes) else 0

    def cancel(self, call_ids: Iterable[int]) -> None:
        for call_id in call_ids:
            if call_id in self._calls:
                self._dispatcher.cancel(self._release(call_id))
            if call_id in self._streams:
                self._dispatcher.cancel(self._streams.pop(call_id).call)

    def close(self) -> None:
        """Cancel everything, and drop what is not sent."""
        self.cancel([*self._calls, *self._streams])
        assert self._held == 0, "the open calls are miscounted"
        self._replies, self._frames = [], []
        self._outbox.clear()

    # --- streams ----------------------------------------------------------------------------------

    def open_stream(self, message: OpenStream) -> Iterator[None]:
        """Open a stream and pass on its first messages, or refuse it; yield between steps."""
        call_id = message.call_id
        method = STREAM_METHODS_BY_NUMBER.get(message.method)
        if len(self._streams) >= STREAMS_OPEN_MAX or call_id in self._streams or call_id in self._calls:
            self._queue_end(call_id, ErrorCode.TOO_MANY_REQUESTS)
        elif method is None:
            self._queue_end(call_id, ErrorCode.UNIMPLEMENTED)
        else:
            head = StreamHead(message.require_leader, credentials=self.credentials)
            self._streams[call_id] = _Stream(
                self._dispatcher.open_stream(method, head, partial(self._on_stream, call_id))
            )
            yield from self.send_to_stream(call_id, message.messages, ended=False)

    def send_to_stream(self, call_id: int, messages: tuple[bytes, ...], *, ended: bool) -> Iterator[None]:
        """Pass on messages unless their stream has ended, and yield between steps."""
        stream = self._streams.get(call_id)
        if stream is None:
            return
        for position, body in enumerate(messages, 1):
            if _begins_step(position, body):
                yield
            if len(body) > self._budget.body_bytes_max:
                self._dispatcher.cancel(stream.call)
                self._on_stream(call_id, [], ErrorCode.REQUEST_TOO_LARGE)
                return
            self._dispatcher.stream_message(stream.call, body)
        if ended:
            self._dispatcher.stream_half_closed(stream.call)

    def note_stream_taken(self, message: StreamTaken) -> bool:
        """Record an acknowledgement; return False if its value is impossible."""
        stream = self._streams.get(message.call_id)
        if stream is None:
            return True
        if not stream.taken <= message.bytes_taken <= stream.sent:
            return False
        stream.taken = message.bytes_taken
        self._dispatcher.stream_held(stream.call, stream.buffered_bytes)
        return True

    def _on_stream(self, call_id: int, messages: list[Pieces], outcome: ErrorCode | None) -> int:
        stream = self._streams.get(call_id)
        if stream is None:
            return 0
        bodies: list[bytes] = []
        try:
            for pieces in messages:
                bodies.append(self._joined(pieces))  # noqa: PERF401 - those before an error are sent
        except ClientError as error:
            self._dispatcher.cancel(stream.call)
            outcome = error.code
        sizes = [len(body) for body in bodies]
        stream.sent += sum(sizes)
        for begin, end in _frame_bounds(sizes):
            self._queue_frame(StreamMessages.make(call_id=call_id, messages=tuple(bodies[begin:end])))
        if outcome is not None:
            self._queue_end(call_id, outcome)
            del self._streams[call_id]
        return stream.buffered_bytes

    def _joined(self, pieces: Pieces) -> bytes:
        """Return a message, because a frame holds only whole ones; raise `ClientError` if its spool is too large."""
        room = UNREAD_BYTES_MAX - self._unread_bytes - self._queued_bytes
        if not isinstance(pieces[-1], bytes) and len(pieces[-1]) > room:
            is_ever_possible = len(pieces[-1]) <= UNREAD_BYTES_MAX
            raise ClientError(ErrorCode.TOO_MANY_REQUESTS if is_ever_possible else ErrorCode.RESPONSE_TOO_LARGE)
        return b"".join(map(whole, pieces))

    def _queue_end(self, call_id: int, code: ErrorCode) -> None:
        self._queue_frame(StreamEnded(call_id=call_id, code=int(code), text=WIRE_ERRORS[code].text if code else ""))

    def _queue_frame(self, message: Message) -> None:
        self._on_output()
        frame = codec.encode(message)
        self._frames.append(frame)
        self._queued_bytes += len(frame)

    # --- output -----------------------------------------------------------------------------------

    def take_frames(self) -> Iterator[bytes]:
        """Yield the frames to send now. Further pieces of large replies follow after the next acknowledgement.

        Raises:
            ClientTooSlow, SpoolUnreadable: the client must be removed.
        """
        replies, of_streams = self._replies, self._frames
        self._replies, self._frames, self._queued_bytes = [], [], 0
        for begin, end in _frame_bounds([len(reply[2]) for reply in replies]):
            yield self._counted(codec.encode(ReplyBatch.make(replies=tuple(replies[begin:end]))))
        for frame in of_streams:
            yield self._counted(frame)
        while self._outbox and self._unread_bytes < PIECES_IN_FLIGHT_BYTES:
            call_id, body, sent = self._outbox.popleft()
            piece = part_of(body, sent, sent + PIECE_BYTES_MAX)
            if piece:
                self._outbox.appendleft((call_id, body, sent + len(piece)))
                yield self._counted(codec.encode(ReplyPiece.make(call_id=call_id, piece=piece)))
            else:
                self.outbox_bytes -= len(body) if isinstance(body, bytes) else 0
                yield self._counted(codec.encode(ReplyBatch.make(replies=((call_id, 0, b""),))))

    def _counted(self, frame: bytes) -> bytes:
        if self._unread_bytes > UNREAD_BYTES_MAX:
            raise ClientTooSlow
        self.bytes_sent += len(frame)
        return frame

    def note_taken(self, bytes_taken: int) -> bool:
        """Record how many bytes the client has acknowledged; return False if that is impossible."""
        if not self._bytes_taken <= bytes_taken <= self.bytes_sent:
            return False
        self._bytes_taken = bytes_taken
        if self._outbox:
            self._on_output()
        return True

    @property
    def _unread_bytes(self) -> int:
        return self.bytes_sent - self._bytes_taken

    # --- for the endpoint -------------------------------------------------------------------------

    @property
    def buffered_bytes(self) -> int:
        """Overdue unacknowledged bytes, and those of large replies."""
        return max(0, self._unread_bytes - TAKEN_STEP_BYTES) + self.outbox_bytes

    @property
    def waits_for_reply(self) -> bool:
        return bool(self._calls or self._replies or self._frames or self._outbox)

    def is_stalled(self, now: float) -> bool:
        return bool(self._outbox) and now - self.last_received_at > STALLED_CLIENT_S

    def describe(self, now: float) -> ClientConnection:
        streams = tuple([stream.call for stream in self._streams.values()])
        connected_ms, silent_ms = int(1000 * (now - self.connected_at)), int(1000 * (now - self.last_received_at))
        return ClientConnection("ZeroMQ", self.holder, self.name, connected_ms, silent_ms, streams, self.buffered_bytes)


def _frame_bounds(sizes: list[int]) -> list[tuple[int, int]]:
    """Return begin and end of the items of each frame, within the limits of count and bytes."""
    bounds: list[tuple[int, int]] = []
    begin = frame_bytes = 0
    for position, size in enumerate(sizes):
        if position > begin and (position - begin >= CALLS_PER_BATCH_MAX or frame_bytes + size > REPLY_FRAME_BYTES_MAX):
            bounds.append((begin, position))
            begin, frame_bytes = position, 0
        frame_bytes += size
    return [*bounds, (begin, len(sizes))] if sizes else []
