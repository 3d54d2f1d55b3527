"""The streaming gRPC calls of one connection: message framing, heads, trailers and flow control.

The messages themselves are processed by `actors.gateway.open_streams`.

Invariants:
* the head is sent before the first message;
* small messages of one turn are joined, large ones are queued without a copy;
* the service may continue to send when less than `NOTIFY_BELOW_BYTES` is queued.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from actors.gateway.gateway_loop import GatewayLoop
from actors.gateway.grpc.grpc_headers_and_framing import (
    MESSAGE_PREFIX,
    OK_TRAILERS,
    RESPONSE_BLOCK,
    MessageReader,
    error_block,
    trailers_block,
)
from actors.gateway.grpc.method_metrics import GrpcMethod
from actors.gateway.http2.responses_and_goaway import Http2Responses
from actors.gateway.open_streams import HIGH_WATER_BYTES, Pieces, StreamHead
from protocol.errors import WIRE_ERRORS, ErrorCode, GrpcCode

NOTIFY_BELOW_BYTES: Final = HIGH_WATER_BYTES // 4
SHARED_PIECE_BYTES: Final = 16 * 1024
"""Larger pieces of a message are queued without a copy, because several streams may share their bytes."""


class StreamCounts(Protocol):
    """Counters that all connections of a port share."""

    sent_bytes: int


class GrpcStream:
    """One streaming call."""

    __slots__ = ("call_id", "ended", "entry", "head_sent", "message_received", "reader")

    def __init__(self, entry: GrpcMethod, reader: MessageReader) -> None:
        self.entry = entry
        self.reader = reader
        self.call_id = 0
        self.head_sent = False
        self.message_received = False
        """Whether the client has sent a message."""
        self.ended = False
        """Whether the client has ended its side; its last messages may not be processed yet."""


class GrpcStreams:
    """The streaming calls of one connection, by HTTP/2 stream id."""

    __slots__ = ("_calls", "_counts", "_on_output", "_responses", "open")

    def __init__(
        self,
        calls: GatewayLoop,
        responses: Callable[[], Http2Responses],
        on_output: Callable[[], None],
        counts: StreamCounts,
    ) -> None:
        """`on_output` is called when there is output outside of `Http2Connection.receive`."""
        self.open: dict[int, GrpcStream] = {}
        self._calls = calls
        self._responses = responses
        self._on_output = on_output
        self._counts = counts

    def start(self, stream_id: int, entry: GrpcMethod, head: StreamHead, reader: MessageReader) -> GrpcStream:
        """Start the call of an HTTP/2 stream."""
        assert entry.stream is not None, "not a streaming method"
        entry.started += 1
        grpc_stream = self.open[stream_id] = GrpcStream(entry, reader)
        self._responses().allow_stall(stream_id)
        grpc_stream.call_id = self._calls.open_stream(entry.stream, head, partial(self._on_stream, stream_id))
        return grpc_stream

    def message(self, grpc_stream: GrpcStream, body: bytes) -> None:
        """Pass a message to the call."""
        grpc_stream.message_received = True
        grpc_stream.entry.received += 1
        self._calls.stream_message(grpc_stream.call_id, body)

    def half_close(self, grpc_stream: GrpcStream) -> None:
        """The client has ended its side of the stream."""
        self._calls.stream_half_closed(grpc_stream.call_id)

    def drained(self, stream_id: int) -> None:
        """Notify the call that less than `NOTIFY_BELOW_BYTES` is queued on its stream."""
        grpc_stream = self.open.get(stream_id)
        if grpc_stream is not None:
            self._calls.stream_held(grpc_stream.call_id, 0)

    def cancel(self, stream_id: int, code: GrpcCode) -> None:
        """Cancel the call of a stream that is gone or has an error; count it as `code`."""
        grpc_stream = self.open.pop(stream_id, None)
        if grpc_stream is not None:
            grpc_stream.entry.handled[code] += 1
            self._calls.cancel(grpc_stream.call_id)

    def _on_stream(self, stream_id: int, messages: list[Pieces], outcome: ErrorCode | None) -> int:
        """Send messages of the service; return the bytes that wait for the client, or 0 if they are few."""
        grpc_stream = self.open.get(stream_id)
        if grpc_stream is None:
            return 0
        responses = self._responses()
        if messages:
            if not grpc_stream.head_sent:
                grpc_stream.head_sent = True
                responses.send_headers(stream_id, RESPONSE_BLOCK)
            grpc_stream.entry.sent += len(messages)
            self._send(responses, stream_id, messages)
        if outcome is not None:
            self._end(responses, stream_id, grpc_stream, outcome)
            self.open.pop(stream_id, None)
        self._on_output()
        if outcome is not None:
            return 0
        queued = responses.queued_bytes(stream_id, NOTIFY_BELOW_BYTES)
        return queued if queued >= NOTIFY_BELOW_BYTES else 0

    def _send(self, responses: Http2Responses, stream_id: int, messages: list[Pieces]) -> None:
        small: list[bytes] = []
        total = small_bytes = 0
        for pieces in messages:
            size = sum(map(len, pieces))
            total += size
            small.append(MESSAGE_PREFIX.pack(0, size))
            small_bytes += size
            for piece in pieces:
                if not isinstance(piece, bytes) or len(piece) > SHARED_PIECE_BYTES or small_bytes > SHARED_PIECE_BYTES:
                    responses.send_data(stream_id, b"".join(small))
                    small, small_bytes = [], 0
                if not isinstance(piece, bytes) or len(piece) > SHARED_PIECE_BYTES:
                    responses.send_data(stream_id, piece)
                else:
                    small.append(piece)
        responses.send_data(stream_id, b"".join(small))
        self._counts.sent_bytes += total

    @staticmethod
    def _end(responses: Http2Responses, stream_id: int, grpc_stream: GrpcStream, outcome: ErrorCode) -> None:
        if not outcome:
            grpc_stream.entry.handled[0] += 1
            if grpc_stream.head_sent:
                responses.send_trailers(stream_id, OK_TRAILERS)
            else:
                responses.send_headers(stream_id, RESPONSE_BLOCK)
                responses.send_trailers(stream_id, OK_TRAILERS)
            return
        error = WIRE_ERRORS[outcome]
        grpc_stream.entry.handled[error.grpc_code] += 1
        if grpc_stream.head_sent:
            responses.send_trailers(stream_id, trailers_block(error.grpc_code, error.text))
        else:
            responses.send_headers(stream_id, error_block(outcome), end_stream=True)
