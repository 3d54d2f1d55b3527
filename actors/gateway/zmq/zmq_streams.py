"""The streaming calls of one ZeroMQ client.

Invariants: messages of a stream are sent in order, followed by its end; the service may continue to send when the
client has acknowledged enough.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.open_streams import Pieces, StreamHead
from actors.gateway.rpc_table import STREAM_METHODS_BY_NUMBER
from actors.gateway.zmq.zmq_limits_and_timeouts import ITEMS_PER_STEP, STREAM_FRAME_BYTES_MAX
from protocol import codec
from protocol.errors import WIRE_ERRORS, ClientError, ErrorCode
from protocol.messages.zmq_client import (
    CALLS_PER_BATCH_MAX,
    STREAM_TAKEN_STEP_BYTES,
    UNREAD_BYTES_MAX,
    OpenStream,
    SendToStream,
    StreamEnded,
    StreamMessages,
    StreamTaken,
)
from storage.spool import whole


class _Stream:
    """One open stream."""

    __slots__ = ("call", "sent", "taken")

    def __init__(self) -> None:
        self.call = 0
        """The loop's call id."""
        self.sent = 0
        self.taken = 0

    @property
    def buffered_bytes(self) -> int:
        """Unacknowledged bytes beyond the interval in which clients acknowledge."""
        return max(0, self.sent - self.taken - STREAM_TAKEN_STEP_BYTES)


class ClientStreams:
    """The streams of one client, by the client's call ids."""

    __slots__ = ("_calls", "_queue_frame", "_room", "open")

    def __init__(self, calls: Dispatcher, queue_frame: Callable[[bytes], None], room: Callable[[], int]) -> None:
        """`queue_frame` queues a frame for the client; `room` returns how many more bytes it may have unread."""
        self._room = room
        self.open: dict[int, _Stream] = {}
        self._calls = calls
        self._queue_frame = queue_frame

    def start(self, message: OpenStream, streams_max: int, credentials: Credentials) -> Iterator[None] | None:
        """Open a stream, or refuse it; return the steps that process its first messages."""
        call_id = message.call_id
        method = STREAM_METHODS_BY_NUMBER.get(message.method)
        if call_id in self.open or len(self.open) >= streams_max:
            self._queue_end(call_id, ErrorCode.TOO_MANY_REQUESTS)
        elif method is None:
            self._queue_end(call_id, ErrorCode.UNIMPLEMENTED)
        else:
            stream = self.open[call_id] = _Stream()
            head = StreamHead(message.require_leader, credentials=credentials)
            stream.call = self._calls.open_stream(method, head, partial(self._on_stream, call_id))
            return self._hand_in(stream.call, message.messages, ended=False)
        return None

    def receive(self, message: SendToStream) -> Iterator[None] | None:
        """Return the steps that process messages of a client; None if the stream has ended."""
        stream = self.open.get(message.call_id)
        return None if stream is None else self._hand_in(stream.call, message.messages, ended=message.ended)

    def _hand_in(self, call: int, messages: tuple[bytes, ...], *, ended: bool) -> Iterator[None]:
        for position, body in enumerate(messages, 1):
            if position % ITEMS_PER_STEP == 0:
                yield
            self._calls.stream_message(call, body)
        if ended:
            self._calls.stream_half_closed(call)

    def note_taken(self, message: StreamTaken) -> bool:
        """Record an acknowledgement; return False if its value is impossible."""
        stream = self.open.get(message.call_id)
        if stream is None:
            return True
        if not stream.taken <= message.bytes_taken <= stream.sent:
            return False
        stream.taken = message.bytes_taken
        self._calls.stream_held(stream.call, stream.buffered_bytes)
        return True

    def cancel(self, call_ids: Iterable[int]) -> None:
        """Cancel streams; their calls get no more messages."""
        for call_id in call_ids:
            stream = self.open.pop(call_id, None)
            if stream is not None:
                self._calls.cancel(stream.call)

    def _on_stream(self, call_id: int, messages: list[Pieces], outcome: ErrorCode | None) -> int:
        stream = self.open.get(call_id)
        if stream is None:
            return 0
        part: list[bytes] = []
        size = 0
        for pieces in messages:
            try:
                body = self._joined(pieces)
            except ClientError as error:
                self._calls.cancel(stream.call)
                outcome = error.code
                break
            if part and (size + len(body) > STREAM_FRAME_BYTES_MAX or len(part) >= CALLS_PER_BATCH_MAX):
                self._queue_messages(call_id, part)
                part, size = [], 0
            part.append(body)
            size += len(body)
            stream.sent += len(body)
        if part:
            self._queue_messages(call_id, part)
        if outcome is not None:
            self._queue_end(call_id, outcome)
            del self.open[call_id]
        return stream.buffered_bytes

    def _joined(self, pieces: Pieces) -> bytes:
        """Return a message, because a frame holds only whole ones; raise `ClientError` if its spool is too large."""
        if not isinstance(pieces[-1], bytes) and len(pieces[-1]) > self._room():
            is_ever_possible = len(pieces[-1]) <= UNREAD_BYTES_MAX
            raise ClientError(ErrorCode.TOO_MANY_REQUESTS if is_ever_possible else ErrorCode.RESPONSE_TOO_LARGE)
        return b"".join(map(whole, pieces))

    def _queue_messages(self, call_id: int, messages: list[bytes]) -> None:
        self._queue_frame(codec.encode(StreamMessages.make(call_id=call_id, messages=tuple(messages))))

    def _queue_end(self, call_id: int, code: ErrorCode) -> None:
        self._queue_frame(ended(call_id, code))


def ended(call_id: int, code: ErrorCode) -> bytes:
    """Return the frame that ends a stream."""
    text = WIRE_ERRORS[code].text if code else ""
    return codec.encode(StreamEnded(call_id=call_id, code=int(code), text=text))
