"""gRPC on one HTTP/2 connection: requests become calls of the loop, their results become frames.

`framing` reads the header fields and the messages. Requests that are not gRPC go to another handler.

Invariants:
* every request gets exactly one response, or its stream is gone;
* a call whose stream is gone is cancelled;
* small messages of one turn are joined, large ones are queued without a copy.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from actors.gateway.apis.rpc import GrpcError, GrpcMethod, GrpcServerState, fault_of, too_large
from actors.gateway.core.admission import DELAY_MS
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import HIGH_WATER_BYTES, Pieces, StreamHead
from actors.gateway.transports.grpc.framing import (
    MESSAGE_PREFIX,
    MESSAGE_PREFIX_BYTES,
    OK_TRAILERS,
    RESPONSE_BLOCK,
    GrpcRequestHead,
    MessageReader,
    decompress_message,
    error_block,
    frame_message,
    read_head,
    trailers_block,
    trailers_only_block,
    truncated,
)
from actors.gateway.transports.http2.connection import Http2Connection, Http2Handler
from actors.gateway.transports.http2.headers import RequestHead
from protocol.errors import WIRE_ERRORS, ErrorCode, GrpcCode
from protocol.types import Millis
from storage.spool import Body

OPEN_REQUEST_BYTES: Final = 1500
"""The approximate memory of a request of which only the head has arrived."""
MESSAGES_PER_STEP_MAX: Final = 64
"""Messages of a stream that are processed before the loop checks the time; one frame can contain thousands."""
SHARED_PIECE_BYTES: Final = 16 * 1024
"""Larger pieces of a message are queued without a copy, because several streams may share their bytes."""
NOTIFY_BELOW_BYTES: Final = HIGH_WATER_BYTES // 4
"""The service may continue to send on a stream when fewer bytes wait for the client."""
_CODE_OF: Final = {int(code): int(error.grpc_code) for code, error in WIRE_ERRORS.items()}
_NAME_OF: Final = {code: code.name for code in ErrorCode}


class _Stream:
    """One streaming call."""

    def __init__(self, entry: GrpcMethod, reader: MessageReader, call_id: int) -> None:
        self.entry = entry
        self.reader = reader
        self.call_id = call_id
        self.head_sent = False
        self.message_received = False
        self.ended = False
        """Whether the client has ended its side; its last messages may not be processed yet."""


class GrpcConnection:
    """The `Http2Handler` of one connection."""

    def __init__(
        self,
        shared: GrpcServerState,
        http2: Http2Connection,
        pages: Http2Handler,
        on_output: Callable[[], None],
        holder: Holder,
    ) -> None:
        """`pages` gets the requests that are not gRPC. `on_output` is called after output outside of `receive`."""
        self.holder = holder
        self._http2 = http2
        self._shared = shared
        self._dispatcher = shared.dispatcher
        self._pages = pages
        self._on_output = on_output
        self._open_calls: dict[int, tuple[int, GrpcMethod, Millis]] = {}
        """Id, method and start of each unary call, by stream id."""
        self._partial_requests: dict[int, tuple[GrpcRequestHead, MessageReader, float]] = {}
        """Each with the time at which it was sent, on the clock of `InputLag`."""
        self._body_waited_ms = 0
        """How long the last of them has waited."""
        self.unprocessed_streams: dict[int, None] = {}
        """Streams with received messages that are not processed: call `process_more` before reading more."""
        self._streams: dict[int, _Stream] = {}

    @property
    def buffered_bytes(self) -> int:
        readers = [reader for _, reader, _ in self._partial_requests.values()]
        readers += [stream.reader for stream in self._streams.values()]
        return len(self._partial_requests) * OPEN_REQUEST_BYTES + sum([reader.buffered_bytes for reader in readers])

    @property
    def open_streams(self) -> tuple[int, ...]:
        return tuple([stream.call_id for stream in self._streams.values()])

    # --- from Http2Connection ---------------------------------------------------------------------

    def on_request(self, stream_id: int, head: RequestHead, body: bytes) -> None:
        """Process a complete request, as nearly every call is."""
        grpc_head = self._parse_head(head)
        if grpc_head.refusal is not None:
            self._refuse(stream_id, grpc_head, grpc_head.refusal)
            return
        if not grpc_head.is_grpc:
            self._pages.on_request(stream_id, head, body)
            return
        if grpc_head.method is not None and grpc_head.method.stream is not None:
            self._receive_stream_data(stream_id, self._start_stream(stream_id, grpc_head), body, ended=True)
            return
        size = len(body) - MESSAGE_PREFIX_BYTES
        try:
            if size < 0:
                raise truncated(len(body))
            flag, length = MESSAGE_PREFIX.unpack_from(body)
            bytes_max = self._shared.message_bytes_max
            if length > bytes_max:
                raise too_large(length, bytes_max)
            if length > size:
                raise truncated(len(body))
            message = body[MESSAGE_PREFIX_BYTES : MESSAGE_PREFIX_BYTES + length]
            if flag:
                message = decompress_message(flag, message, grpc_head.encoding, bytes_max, self._http2.expansion)
        except GrpcError as fault:
            self._refuse(stream_id, grpc_head, fault)
            return
        self._call(stream_id, grpc_head, message, int(self._http2.lag.lag_ms))

    def _parse_head(self, head: RequestHead) -> GrpcRequestHead:
        """Interpret a header block, and cache the result in `head`."""
        if isinstance(head.grpc_head, GrpcRequestHead):
            return head.grpc_head
        if head.untimed is None:
            grpc_head = read_head(head, self._shared, self.holder)
        else:
            grpc_head = self._parse_head(head.untimed).with_timeout(head.timeout)
        head.grpc_head = grpc_head
        return grpc_head

    def on_headers(self, stream_id: int, head: RequestHead) -> None:
        grpc_head = self._parse_head(head)
        if not grpc_head.is_grpc:
            self._pages.on_headers(stream_id, head)
        elif grpc_head.refusal is not None:
            self._refuse(stream_id, grpc_head, grpc_head.refusal)
        elif grpc_head.method is not None and grpc_head.method.stream is not None:
            self._start_stream(stream_id, grpc_head)
        elif self._partial_requests and self._is_late(grpc_head, 2 * self._body_waited_ms, is_head=True):
            # Clients send heads before the bodies that wait, so this one need not be read, and the others are in time.
            self._refuse_call(stream_id, grpc_head, ErrorCode.TOO_MANY_REQUESTS)
        else:
            self._partial_requests[stream_id] = (
                grpc_head,
                MessageReader(grpc_head.encoding, self._shared.message_bytes_max, self._http2.expansion),
                self._http2.lag.clock_ms - self._http2.lag.lag_ms,
            )

    def on_data(self, stream_id: int, data: bytes, *, ended: bool) -> None:
        waiting = self._partial_requests.get(stream_id)
        if waiting is None:
            stream = self._streams.get(stream_id)
            if stream is not None:
                self._receive_stream_data(stream_id, stream, data, ended=ended)
                return
            # Not gRPC, or data after the only message of a unary call: `_pages` ignores streams that it does not know.
            self._pages.on_data(stream_id, data, ended=ended)
            return
        grpc_head, reader, sent_at = waiting
        try:
            message = reader.feed(data)
            if message is None and ended:
                raise truncated(reader.buffered_bytes)
        except GrpcError as fault:
            self._partial_requests.pop(stream_id, None)
            self._refuse(stream_id, grpc_head, fault)
            return
        if message is not None:
            self._partial_requests.pop(stream_id, None)
            self._body_waited_ms = int(self._http2.lag.clock_ms - sent_at)
            self._call(stream_id, grpc_head, message, self._body_waited_ms)

    def on_reset(self, stream_id: int) -> None:
        if stream_id in self._open_calls:
            self._cancel(stream_id)
        self._partial_requests.pop(stream_id, None)
        self._cancel_stream(stream_id, GrpcCode.CANCELED)
        self._pages.on_reset(stream_id)

    def on_drained(self, stream_id: int) -> None:
        if stream_id in self._streams:
            self._dispatcher.stream_held(self._streams[stream_id].call_id, 0)
        self._pages.on_drained(stream_id)

    def on_closed(self) -> None:
        for stream_id in list(self._open_calls):
            self._cancel(stream_id)
        self._partial_requests.clear()
        for stream_id in list(self._streams):
            self._cancel_stream(stream_id, GrpcCode.CANCELED)
        self.unprocessed_streams.clear()
        self._pages.on_closed()

    # --- streaming calls --------------------------------------------------------------------------

    def _start_stream(self, stream_id: int, grpc_head: GrpcRequestHead) -> _Stream:
        entry = grpc_head.method
        assert entry is not None, "without a method the head was refused"
        assert entry.stream is not None, "not a streaming method"
        entry.started += 1
        grpc_head.call_counts.streams += 1
        self._http2.allow_stall(stream_id)
        reader = MessageReader(grpc_head.encoding, self._shared.message_bytes_max, self._http2.expansion)
        head = StreamHead(
            grpc_head.require_leader, grpc_head.deadline(self._dispatcher.now_ms()), grpc_head.credentials
        )
        call_id = self._dispatcher.open_stream(entry.stream, head, partial(self._on_stream, stream_id))
        stream = self._streams[stream_id] = _Stream(entry, reader, call_id)
        return stream

    def _receive_stream_data(self, stream_id: int, stream: _Stream, data: bytes, *, ended: bool) -> None:
        stream.ended = stream.ended or ended
        if stream_id in self.unprocessed_streams:
            stream.reader.append(data)
            return
        try:
            message = stream.reader.feed(data)
            messages_left = MESSAGES_PER_STEP_MAX
            while message is not None:
                self._shared.received_bytes += len(message)
                stream.message_received = True
                stream.entry.received += 1
                self._dispatcher.stream_message(stream.call_id, message)
                messages_left -= 1
                if not messages_left or self._http2.expansion.must_wait:
                    self.unprocessed_streams[stream_id] = None
                    return
                message = stream.reader.feed(b"")
            if stream.ended:
                if stream.reader.buffered_bytes or (
                    not stream.message_received and stream.entry.kind == "server_stream"
                ):
                    raise truncated(stream.reader.buffered_bytes)
                self._dispatcher.stream_half_closed(stream.call_id)
        except GrpcError as fault:
            self._cancel_stream(stream_id, fault.code)
            self._send_status(stream_id, stream, fault)

    def process_more(self) -> None:
        stream_id = next(iter(self.unprocessed_streams))
        del self.unprocessed_streams[stream_id]
        stream = self._streams.get(stream_id)
        if stream is not None:
            self._receive_stream_data(stream_id, stream, b"", ended=False)

    def _on_stream(self, stream_id: int, messages: list[Pieces], outcome: ErrorCode | None) -> int:
        """Send messages of the service; return the bytes that wait for the client, or 0 if they are few."""
        stream = self._streams.get(stream_id)
        if stream is None:
            return 0
        if not stream.head_sent and (messages or outcome == ErrorCode.OK):
            stream.head_sent = True
            self._http2.send_headers(stream_id, RESPONSE_BLOCK)
        stream.entry.sent += len(messages)
        self._send_messages(stream_id, messages)
        if outcome is not None:
            status = fault_of(outcome) if outcome else GrpcError(GrpcCode.OK, "")
            stream.entry.handled[status.code] += 1
            self._send_status(stream_id, stream, status)
            del self._streams[stream_id]
        self._on_output()
        queued = self._http2.queued_bytes(stream_id, NOTIFY_BELOW_BYTES)
        return queued if outcome is None and queued >= NOTIFY_BELOW_BYTES else 0

    def _send_messages(self, stream_id: int, messages: list[Pieces]) -> None:
        small: list[bytes] = []
        total = small_bytes = 0
        for pieces in messages:
            size = sum(map(len, pieces))
            total += size
            small.append(MESSAGE_PREFIX.pack(0, size))
            small_bytes += size
            for piece in pieces:
                if not isinstance(piece, bytes) or len(piece) > SHARED_PIECE_BYTES or small_bytes > SHARED_PIECE_BYTES:
                    self._http2.send_data(stream_id, b"".join(small))
                    small, small_bytes = [], 0
                if not isinstance(piece, bytes) or len(piece) > SHARED_PIECE_BYTES:
                    self._http2.send_data(stream_id, piece)
                else:
                    small.append(piece)
        self._http2.send_data(stream_id, b"".join(small))
        self._shared.sent_bytes += total

    def _send_status(self, stream_id: int, stream: _Stream, status: GrpcError) -> None:
        if stream.head_sent:
            self._http2.end_stream(stream_id, trailers_block(status.code, status.text))
        else:
            self._http2.send_headers(stream_id, trailers_only_block(status.code, status.text), end_stream=True)

    def _cancel_stream(self, stream_id: int, code: GrpcCode) -> None:
        """Cancel the call of a stream that is gone or has an error; count it as `code`."""
        stream = self._streams.pop(stream_id, None)
        if stream is not None:
            stream.entry.handled[code] += 1
            self._dispatcher.cancel(stream.call_id)

    # --- calls ------------------------------------------------------------------------------------

    def _call(self, stream_id: int, grpc_head: GrpcRequestHead, message: bytes, waited_ms: int) -> None:
        entry = grpc_head.method
        assert entry is not None, "without a method the head was refused"
        entry.started += 1
        entry.received += 1
        self._shared.received_bytes += len(message)
        if entry.method is None:  # `HEALTH_CHECK`
            self._check_health(stream_id, entry, message)
            return
        grpc_head.call_counts.unary += 1
        if grpc_head.require_leader and self._dispatcher.core.streams.require_leader.refuses_calls:
            self._refuse_call(stream_id, grpc_head, ErrorCode.NO_LEADER)
            return
        if self._is_late(grpc_head, waited_ms):
            self._refuse_call(stream_id, grpc_head, ErrorCode.TOO_MANY_REQUESTS)
            return
        now = self._dispatcher.now_ms()
        deadline = grpc_head.deadline(now)
        if deadline is not None and waited_ms > DELAY_MS:
            deadline = Millis(deadline - min(waited_ms, (deadline - now) // 2))
        answer = partial(self._answer, stream_id, entry, now)
        call_id = self._dispatcher.submit(entry.method, message, deadline, answer, grpc_head.credentials)
        self._open_calls[stream_id] = (call_id, entry, now)

    def _is_late(self, grpc_head: GrpcRequestHead, waited_ms: int, *, is_head: bool = False) -> bool:
        """Not without a timeout: then the wait is over, and no work is wasted."""
        method = None if grpc_head.method is None else grpc_head.method.method
        if grpc_head.timeout_ms is None or method is None or method.is_release:
            return False
        holder, timeout_ms, now = self.holder, grpc_head.timeout_ms, self._dispatcher.now_ms()
        # The core would decide the same again, but takes several times as long.
        if holder.refused_at == now and holder.refused is method and timeout_ms - waited_ms < holder.needed_ms:
            return True
        return self._http2.lag.refuses(holder, waited_ms, timeout_ms, now, is_head=is_head)

    def _refuse_call(self, stream_id: int, grpc_head: GrpcRequestHead, code: ErrorCode) -> None:
        entry = grpc_head.method
        assert entry is not None, "without a method the head was refused"
        entry.handled[_CODE_OF[code]] += 1
        self._dispatcher.core.streams.meter.refused(self.holder, entry.service, entry.name, _NAME_OF[code])
        self._http2.send_headers(stream_id, error_block(code), end_stream=True)

    def _cancel(self, stream_id: int) -> None:
        call_id, entry, began = self._open_calls.pop(stream_id)
        entry.ended(GrpcCode.CANCELED, self._dispatcher.now_ms() - began)
        self._dispatcher.cancel(call_id)

    def _answer(self, stream_id: int, entry: GrpcMethod, began: Millis, code: int, body: Body) -> None:
        if self._open_calls.pop(stream_id, None) is not None:  # after an exception here, `INTERNAL` follows
            entry.ended(_CODE_OF[code] if code else 0, self._dispatcher.now_ms() - began)
        if unread_bytes := self._http2.unsent_bytes:
            body = self._dispatcher.core.spools.spill(self.holder, body, unread_bytes)
        if code:
            self._http2.send_headers(stream_id, error_block(code), end_stream=True)
        else:
            entry.sent += 1
            self._shared.sent_bytes += len(body)
            prefix = MESSAGE_PREFIX.pack(0, len(body))
            if isinstance(body, bytes):
                self._http2.respond(stream_id, RESPONSE_BLOCK, prefix + body, OK_TRAILERS)
            else:
                self._http2.send_headers(stream_id, RESPONSE_BLOCK)
                self._http2.send_data(stream_id, prefix)
                self._http2.send_data(stream_id, body)
                self._http2.end_stream(stream_id, OK_TRAILERS)
        self._on_output()

    def _refuse(self, stream_id: int, grpc_head: GrpcRequestHead, fault: GrpcError) -> None:
        entry = grpc_head.method
        if entry is not None:
            entry.started += 1
            entry.handled[fault.code] += 1
            self._dispatcher.core.streams.meter.refused(self.holder, entry.service, entry.name, fault.code.name)
        block = trailers_only_block(fault.code, fault.text, fault.http_status)
        self._http2.send_headers(stream_id, block, end_stream=True)

    # --- health -----------------------------------------------------------------------------------

    def _check_health(self, stream_id: int, entry: GrpcMethod, message: bytes) -> None:
        try:
            answer = self._shared.health.check(message)
        except DecodeError:
            self._end_health(stream_id, entry, GrpcCode.INTERNAL, "grpc: failed to unmarshal the received message")
            return
        if answer is None:
            self._end_health(stream_id, entry, GrpcCode.NOT_FOUND, "unknown service")
            return
        entry.sent += 1
        entry.handled[0] += 1
        self._http2.respond(stream_id, RESPONSE_BLOCK, frame_message(answer), OK_TRAILERS)

    def _end_health(self, stream_id: int, entry: GrpcMethod, code: GrpcCode, text: str) -> None:
        entry.handled[code] += 1
        self._http2.send_headers(stream_id, trailers_only_block(code, text), end_stream=True)
