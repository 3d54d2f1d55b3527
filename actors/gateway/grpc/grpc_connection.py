"""gRPC on one HTTP/2 connection: requests become calls of the loop, their results become frames.

`grpc_headers_and_framing` reads the header fields and the messages. Requests that are not gRPC go to another handler.

Invariants:
* every request gets exactly one response, or its stream is gone;
* a call whose stream is gone is cancelled.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from actors.gateway.gateway_loop import GatewayLoop
from actors.gateway.grpc.client_version_metrics import (
    STREAM,
    UNARY,
    ClientVersionCounts,
)
from actors.gateway.grpc.grpc_headers_and_framing import (
    MESSAGE_PREFIX,
    MESSAGE_PREFIX_BYTES,
    OK_TRAILERS,
    RECEIVE_OVERHEAD_BYTES,
    RESPONSE_BLOCK,
    GrpcError,
    GrpcRequestHead,
    MessageReader,
    decompress_message,
    error_block,
    frame_message,
    read_head,
    too_large,
    trailers_block,
    trailers_only_block,
    truncated,
)
from actors.gateway.grpc.grpc_streams import GrpcStream, GrpcStreams
from actors.gateway.grpc.health_service import HealthService
from actors.gateway.grpc.method_metrics import GrpcMethod
from actors.gateway.http2.header_validation import RequestHead
from actors.gateway.http2.responses_and_goaway import Http2Responses, RequestPartsHandler
from actors.gateway.open_streams import StreamHead
from actors.gateway.sharing.holder import Holder
from config.cluster_settings import LimitsConfig
from protocol.errors import WIRE_ERRORS, ErrorCode, GrpcCode
from protocol.types import Millis
from storage.spool import Body

OPEN_REQUEST_BYTES: Final = 1500
"""The approximate memory of a request of which only the head has arrived."""
MESSAGES_PER_STEP_MAX: Final = 64
"""Messages of a stream that are processed before the loop checks the time; one frame can contain thousands."""
_CODE_OF: Final = {int(code): int(error.grpc_code) for code, error in WIRE_ERRORS.items()}


class GrpcServerState:
    """What all connections of one port share: methods, limits, counters, health."""

    def __init__(
        self, calls: GatewayLoop, methods: Mapping[bytes, GrpcMethod], limits: LimitsConfig, health: HealthService
    ) -> None:
        self.calls = calls
        self.methods = methods
        self.health = health
        self.client_version_counts = ClientVersionCounts()
        self.message_bytes_max = limits.max_request_bytes + RECEIVE_OVERHEAD_BYTES
        self.received_bytes = 0
        self.sent_bytes = 0


class GrpcConnection:
    """The `Http2Handler` of one connection."""

    __slots__ = (
        "_calls",
        "_http",
        "_on_output",
        "_open_calls",
        "_partial_requests",
        "_shared",
        "_streams",
        "holder",
        "responses",
        "unprocessed_streams",
    )

    def __init__(
        self, shared: GrpcServerState, http: RequestPartsHandler, on_output: Callable[[], None], holder: Holder
    ) -> None:
        """`on_output` is called when there is output outside of `Http2Connection.receive`."""
        self.holder = holder
        self.responses: Http2Responses
        """Set by the creator of the connection, because each of the two objects needs the other."""
        self._shared = shared
        self._calls = shared.calls
        self._http = http
        self._on_output = on_output
        self._open_calls: dict[int, tuple[int, GrpcMethod, Millis]] = {}
        """Id, method and start of each unary call, by stream id."""
        self._partial_requests: dict[int, tuple[GrpcRequestHead, MessageReader]] = {}
        self.unprocessed_streams: dict[int, None] = {}
        """Streams with received messages that are not processed: call `process_more` before reading more."""
        self._streams = GrpcStreams(self._calls, lambda: self.responses, on_output, shared)

    @property
    def buffered_bytes(self) -> int:
        """The bytes of incomplete requests and messages."""
        readers = [reader for _, reader in self._partial_requests.values()] + [
            each.reader for each in self._streams.open.values()
        ]
        return len(self._partial_requests) * OPEN_REQUEST_BYTES + sum([reader.buffered_bytes for reader in readers])

    @property
    def open_streams(self) -> tuple[int, ...]:
        """The call ids of the open streaming calls."""
        return tuple([stream.call_id for stream in self._streams.open.values()])

    # --- from Http2Connection ---------------------------------------------------------------------

    def on_request(self, stream_id: int, head: RequestHead, body: bytes) -> None:
        """Process a complete request, as nearly every call is."""
        grpc_head = head.grpc_head or self._parse_head(head)
        assert type(grpc_head) is GrpcRequestHead, "only this module sets grpc_head"
        if grpc_head.refusal:
            self._refuse(stream_id, grpc_head)
            return
        if not grpc_head.is_grpc:
            self._http.on_headers(stream_id, head)
            self._http.on_data(stream_id, body, ended=True)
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
                message = decompress_message(flag, message, grpc_head.encoding, bytes_max)
        except GrpcError as fault:
            self._send_error(stream_id, grpc_head, fault)
            return
        self._call(stream_id, grpc_head, message)

    def _parse_head(self, head: RequestHead) -> GrpcRequestHead:
        """Interpret a header block, and cache the result in `head`."""
        grpc_head = read_head(head, self._shared.methods, self.holder)
        grpc_head.call_counts = self._shared.client_version_counts.counts_of(grpc_head.version)
        head.grpc_head = grpc_head
        return grpc_head

    def on_headers(self, stream_id: int, head: RequestHead) -> None:
        """Process the head of a request whose body follows."""
        grpc_head = head.grpc_head or self._parse_head(head)
        assert isinstance(grpc_head, GrpcRequestHead), "only this module sets grpc_head"
        if not grpc_head.is_grpc:
            self._http.on_headers(stream_id, head)
        elif grpc_head.refusal:
            self._refuse(stream_id, grpc_head)
        elif grpc_head.method is not None and grpc_head.method.stream is not None:
            self._start_stream(stream_id, grpc_head)
        else:
            self._partial_requests[stream_id] = (
                grpc_head,
                MessageReader(grpc_head.encoding, self._shared.message_bytes_max),
            )

    def on_data(self, stream_id: int, data: bytes, *, ended: bool) -> None:
        """Process a part of a body."""
        waiting = self._partial_requests.get(stream_id)
        if waiting is None:
            grpc_stream = self._streams.open.get(stream_id)
            if grpc_stream is not None:
                self._receive_stream_data(stream_id, grpc_stream, data, ended=ended)
                return
            # Not gRPC, or data after the only message of a unary call: `_http` ignores streams that it does not know.
            self._http.on_data(stream_id, data, ended=ended)
            return
        grpc_head, reader = waiting
        try:
            message = reader.feed(data)
            if message is None and ended:
                raise truncated(reader.buffered_bytes)
        except GrpcError as fault:
            self._partial_requests.pop(stream_id, None)
            self._send_error(stream_id, grpc_head, fault)
            return
        if message is not None:
            self._partial_requests.pop(stream_id, None)
            self._call(stream_id, grpc_head, message)

    def on_reset(self, stream_id: int) -> None:
        """Cancel the call of a stream that the client has reset."""
        if stream_id in self._open_calls:
            self._cancel(stream_id)
        self._partial_requests.pop(stream_id, None)
        self._streams.cancel(stream_id, GrpcCode.CANCELED)
        self._http.on_reset(stream_id)

    def on_drained(self, stream_id: int) -> None:
        """Notify the owner of the stream that its queue is short again."""
        self._streams.drained(stream_id)
        self._http.on_drained(stream_id)

    def on_closed(self) -> None:
        """Cancel all calls: the connection is gone."""
        for stream_id in list(self._open_calls):
            self._cancel(stream_id)
        self._partial_requests.clear()
        for stream_id in list(self._streams.open):
            self._streams.cancel(stream_id, GrpcCode.CANCELED)
        self.unprocessed_streams.clear()
        self._http.on_closed()

    # --- streaming calls --------------------------------------------------------------------------

    def _start_stream(self, stream_id: int, grpc_head: GrpcRequestHead) -> GrpcStream:
        entry = grpc_head.method
        assert entry is not None, "without a method the head was refused"
        grpc_head.call_counts[STREAM] += 1
        deadline = Millis(self._calls.now_ms() + grpc_head.timeout_ms) if grpc_head.timeout_ms >= 0 else None
        reader = MessageReader(grpc_head.encoding, self._shared.message_bytes_max)
        return self._streams.start(
            stream_id, entry, StreamHead(grpc_head.require_leader, deadline, grpc_head.credentials), reader
        )

    def _receive_stream_data(self, stream_id: int, grpc_stream: GrpcStream, data: bytes, *, ended: bool) -> None:
        """Process data that the client sends on a stream."""
        streams = self._streams
        grpc_stream.ended = grpc_stream.ended or ended
        if stream_id in self.unprocessed_streams:
            grpc_stream.reader.append(data)
            return
        try:
            message = grpc_stream.reader.feed(data)
            messages_left = MESSAGES_PER_STEP_MAX
            while message is not None:
                self._shared.received_bytes += len(message)
                streams.message(grpc_stream, message)
                messages_left -= 1
                if not messages_left:
                    self.unprocessed_streams[stream_id] = None
                    return
                message = grpc_stream.reader.feed(b"")
            if grpc_stream.ended:
                if grpc_stream.reader.buffered_bytes or (
                    not grpc_stream.message_received and grpc_stream.entry.kind == "server_stream"
                ):
                    raise truncated(grpc_stream.reader.buffered_bytes)
                streams.half_close(grpc_stream)
        except GrpcError as fault:
            streams.cancel(stream_id, fault.code)
            if grpc_stream.head_sent:
                self.responses.send_trailers(stream_id, trailers_block(fault.code, fault.text))
            else:
                self.responses.send_headers(stream_id, trailers_only_block(fault.code, fault.text), end_stream=True)

    def process_more(self) -> None:
        """Process more messages of one of `unprocessed_streams`."""
        stream_id = next(iter(self.unprocessed_streams))
        del self.unprocessed_streams[stream_id]
        grpc_stream = self._streams.open.get(stream_id)
        if grpc_stream is not None:
            self._receive_stream_data(stream_id, grpc_stream, b"", ended=False)

    # --- calls ------------------------------------------------------------------------------------

    def _call(self, stream_id: int, grpc_head: GrpcRequestHead, message: bytes) -> None:
        entry = grpc_head.method
        assert entry is not None, "without a method the head was refused"
        entry.started += 1
        entry.received += 1
        self._shared.received_bytes += len(message)
        if entry.method is None:
            self._check_health(stream_id, entry, message)
            return
        grpc_head.call_counts[UNARY] += 1
        if grpc_head.require_leader and self._calls.core.streams.require_leader.refuses_calls:
            entry.handled[GrpcCode.UNAVAILABLE] += 1
            self.responses.send_headers(stream_id, error_block(ErrorCode.NO_LEADER), end_stream=True)
            return
        now = self._calls.now_ms()
        deadline = Millis(now + grpc_head.timeout_ms) if grpc_head.timeout_ms >= 0 else None
        answer = partial(self._answer, stream_id, entry, now)
        call_id = self._calls.submit(entry.method, message, deadline, answer, grpc_head.credentials)
        self._open_calls[stream_id] = (call_id, entry, now)

    def _cancel(self, stream_id: int) -> None:
        call_id, entry, began = self._open_calls.pop(stream_id)
        entry.ended(GrpcCode.CANCELED, self._calls.now_ms() - began)
        self._calls.cancel(call_id)

    def _answer(self, stream_id: int, entry: GrpcMethod, began: Millis, code: int, body: Body) -> None:
        if self._open_calls.pop(stream_id, None) is not None:  # after an exception here, `INTERNAL` follows
            entry.ended(_CODE_OF[code] if code else 0, self._calls.now_ms() - began)
        if unread_bytes := self.responses.sender.unsent_bytes:
            body = self._calls.core.spools.spill(self.holder, body, unread_bytes)
        if code:
            self.responses.send_headers(stream_id, error_block(code), end_stream=True)
        elif isinstance(body, bytes):
            size = len(body)
            entry.sent += 1
            self._shared.sent_bytes += size
            self.responses.respond(stream_id, RESPONSE_BLOCK, MESSAGE_PREFIX.pack(0, size) + body, OK_TRAILERS)
        else:
            self._answer_from_spool(stream_id, entry, body)
        self._on_output()

    def _answer_from_spool(self, stream_id: int, entry: GrpcMethod, body: Body) -> None:
        size = len(body)
        entry.sent += 1
        self._shared.sent_bytes += size
        responses = self.responses
        responses.send_headers(stream_id, RESPONSE_BLOCK)
        responses.send_data(stream_id, MESSAGE_PREFIX.pack(0, size))
        responses.send_data(stream_id, body)
        responses.send_trailers(stream_id, OK_TRAILERS)

    def _refuse(self, stream_id: int, grpc_head: GrpcRequestHead) -> None:
        if grpc_head.method is not None:
            grpc_head.method.started += 1
            grpc_head.method.handled[grpc_head.status] += 1
        self.responses.send_headers(stream_id, grpc_head.refusal, end_stream=True)

    def _send_error(self, stream_id: int, grpc_head: GrpcRequestHead, fault: GrpcError) -> None:
        if grpc_head.method is not None:
            grpc_head.method.started += 1
            grpc_head.method.handled[fault.code] += 1
        self.responses.send_headers(stream_id, trailers_only_block(fault.code, fault.text), end_stream=True)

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
        self.responses.respond(stream_id, RESPONSE_BLOCK, frame_message(answer), OK_TRAILERS)

    def _end_health(self, stream_id: int, entry: GrpcMethod, code: GrpcCode, text: str) -> None:
        entry.handled[code] += 1
        self.responses.send_headers(stream_id, trailers_only_block(code, text), end_stream=True)
