"""The receiving half of an HTTP/2 server connection, without IO (RFC 9113).

`receive` takes bytes and calls the handler; `take_output` returns the bytes to write. This module checks the preface,
stream states and receive windows; `control_frames` has all frames that are no part of a request.
`responses_and_goaway` and `send_flow_control` are the sending half.

Nearly every unary gRPC call is HEADERS and one final DATA frame. It takes the fast path: its head is deferred until the
DATA frame arrives, no `Stream` is created, and `streams[id]` is None until the response is sent. Clients may send the
HEADERS of several requests before their DATA. If the DATA frame of a deferred head is not in the same `receive`, the
stream is opened the normal way. All other frames have one method per frame type.
Errors are exceptions inside this module and GOAWAY or RST_STREAM on the wire: `receive` never raises.

Invariants:
* the handler gets one `on_request` or `on_headers` per stream, then `on_data`, then at most one `on_reset`;
* after `on_reset` or `on_closed` the handler sends nothing on the stream;
* every header block is decoded, also that of a refused stream, because all streams share the HPACK table;
* every DATA byte is charged to the connection's window and given back, also on closed streams.
"""

from typing import Final

from actors.gateway.http2 import frames as wire
from actors.gateway.http2.control_frames import Http2ControlFrames
from actors.gateway.http2.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_DEFAULT,
    FRAME_HEADER,
    FRAME_HEADER_BYTES,
    HAS_PRIORITY,
    HEADERS,
    PADDED,
    PREFACE,
    STREAM_ID_MASK,
    WINDOW_DEFAULT,
    WORD,
    Http2ConnectionError,
    Http2ErrorCode,
    Http2StreamError,
)
from actors.gateway.http2.header_validation import RequestHead
from actors.gateway.http2.hpack import CACHED_HEAD_BYTES, HeaderDecoder, encode_fields
from actors.gateway.http2.responses_and_goaway import Http2Handler
from actors.gateway.http2.send_flow_control import Stream
from actors.gateway.http2.size_and_flood_limits import DEFAULT_LIMITS, Http2Limits

SKIPPED_ID_RANGES_MAX: Final = 16
_HEADERS_TOO_LARGE: Final = encode_fields([(b":status", b"431"), (b"content-length", b"0")])


class Http2Connection(Http2ControlFrames):
    """One connection. Write what `take_output` returns; close the socket once `closed` is set and all is written."""

    __slots__ = (
        "_bytes_needed",
        "_continuation_stream_id",
        "_decoder",
        "_deferred",
        "_header_block",
        "_header_parts",
        "_header_since",
        "_partial_frame",
        "_preface_seen",
        "_receive_window",
        "_skipped_ids",
        "_started",
    )

    def __init__(self, handler: Http2Handler, now: int, limits: Http2Limits = DEFAULT_LIMITS) -> None:
        super().__init__(handler, now, limits)
        assert limits.stream_window_bytes >= FRAME_BYTES_DEFAULT, "one frame always fits a fresh stream"
        self._started = now
        self._decoder = HeaderDecoder(limits.header_list_bytes_max)
        self._partial_frame = bytearray()
        self._bytes_needed = len(PREFACE)
        self._preface_seen = False
        self._skipped_ids: list[tuple[int, int]] = []
        self._deferred: dict[int, RequestHead] = {}
        """Requests that wait for their only DATA frame; empty whenever `receive` returns."""
        self._receive_window = limits.connection_window_bytes
        self._continuation_stream_id = 0
        self._header_block = bytearray()
        self._header_parts = 0
        self._header_since = 0
        self.sender.out.append(
            wire.settings(
                (
                    (wire.MAX_CONCURRENT_STREAMS, limits.max_concurrent_streams),
                    (wire.INITIAL_WINDOW_SIZE, limits.stream_window_bytes),
                    (wire.MAX_HEADER_LIST_SIZE, limits.header_list_bytes_max),
                )
            )
            + wire.window_update(0, limits.connection_window_bytes - WINDOW_DEFAULT)
        )

    # --- receiving --------------------------------------------------------------------------------

    def receive(self, data: bytes, now: int) -> None:
        """Process received bytes, split anywhere."""
        if self.closed:
            return
        self._now = now
        rest = self._partial_frame
        if rest:
            rest += data
            if len(rest) < self._bytes_needed:
                return
            data = bytes(rest)
            rest.clear()
        try:
            position = self._receive_frames(data) if self._preface_seen else self._receive_preface(data)
        except Http2ConnectionError as fault:
            self._deferred.clear()  # the handler does not know them
            self._end_connection(fault.code, fault.text)
            return
        if self._deferred:
            for stream_id in list(self._deferred):
                self._open_deferred(stream_id)
        if position < len(data) and not self.closed:
            rest += memoryview(data)[position:]

    def _receive_preface(self, data: bytes) -> int:
        if not data.startswith(PREFACE):
            if PREFACE.startswith(data):
                return 0
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "the connection preface is wrong")
        self._preface_seen = True
        self._bytes_needed = FRAME_HEADER_BYTES
        return len(PREFACE) + self._receive_frames(data[len(PREFACE) :])

    def _receive_frames(self, data: bytes) -> int:
        """Process every complete frame in `data`; return the number of bytes processed."""
        size = len(data)
        position = 0
        unpack = FRAME_HEADER.unpack_from
        while size - position >= FRAME_HEADER_BYTES:
            word, flags, stream_id = unpack(data, position)
            length = word >> 8
            if length > FRAME_BYTES_DEFAULT:
                raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, f"frame of {length} bytes")
            start = position + FRAME_HEADER_BYTES
            end = start + length
            if end > size:
                self._bytes_needed = FRAME_HEADER_BYTES + length
                return position
            kind = word & 0xFF
            stream_id &= STREAM_ID_MASK
            payload = data[start:end]
            position = end
            if kind == HEADERS and flags | END_STREAM == END_HEADERS | END_STREAM and self._fast_path:
                self._receive_request(stream_id, payload, ended=flags == END_HEADERS | END_STREAM)
            elif (
                kind == DATA
                and flags == END_STREAM
                and stream_id in self._deferred
                and not self._continuation_stream_id
            ):
                self._receive_body(stream_id, payload)
            else:
                self._receive_frame(kind, flags, stream_id, payload)
            if self.closed:
                return size
        self._bytes_needed = FRAME_HEADER_BYTES
        return position

    def _receive_request(self, stream_id: int, block: bytes, *, ended: bool) -> None:
        """Process a HEADERS frame with a complete header block; defer the request until its DATA frame comes."""
        if (
            stream_id <= self._last_stream_id
            or not stream_id & 1
            or len(self.streams) >= self._limits.max_concurrent_streams
            or self._draining
        ):
            if stream_id in self._deferred:
                self._open_deferred(stream_id)
            self._on_header_block(stream_id, block, ended=ended)
            return
        head = self._decoder.cache.get(block)
        if head is None:
            head = self._decoder.request(block)
        if ended or head.fault or head.oversized:
            self._on_request_head(stream_id, head, ended=ended)
            return
        if stream_id != self._last_stream_id + 2:
            self._note_skipped_ids(stream_id)
        self._last_stream_id = stream_id
        self._requests_received += 1
        self.streams[stream_id] = None
        self._deferred[stream_id] = head

    def _receive_body(self, stream_id: int, body: bytes) -> None:
        """Process the only DATA frame of a deferred request."""
        head = self._deferred[stream_id]
        size = len(body)
        if head.content_length not in (-1, size):
            self._receive_frame(DATA, END_STREAM, stream_id, body)
            return
        del self._deferred[stream_id]
        self._charge(size)
        self._handler.on_request(stream_id, head, body)

    def _open_deferred(self, stream_id: int) -> None:
        """Open the stream of a deferred request whose next frame is not its only DATA frame."""
        self._open(stream_id, self._deferred.pop(stream_id), ended=False)

    def _receive_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Process one frame that is not on the fast path."""
        if self._continuation_stream_id and (kind != CONTINUATION or stream_id != self._continuation_stream_id):
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "a header block was interrupted")
        if not self._settings_received and (kind != wire.SETTINGS or flags & ACK):
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "the preface is not followed by SETTINGS")
        if stream_id in self._deferred:
            self._open_deferred(stream_id)
        method = _RECEIVERS.get(kind)
        try:
            if method is None:
                self._spend_control()
            else:
                method(self, flags, stream_id, payload)
        except Http2StreamError as fault:
            self._refuse(fault.stream_id, fault.code)

    # --- requests ---------------------------------------------------------------------------------

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id & 1:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"HEADERS on stream {stream_id}")
        payload = _unpadded(flags, payload)
        depends_on_itself = False
        if flags & HAS_PRIORITY:
            if len(payload) < 5:
                raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, "HEADERS too short for its priority")
            depends_on_itself = WORD.unpack_from(payload)[0] & STREAM_ID_MASK == stream_id
            payload = payload[5:]
        ended = bool(flags & END_STREAM)
        if flags & END_HEADERS:
            self._on_header_block(stream_id, payload, ended=ended)
        else:
            self._continuation_stream_id = stream_id
            self._header_block = bytearray(payload)
            self._header_parts = -1 if ended else 1
            self._header_since = self._now
            self._fast_path = False
        if depends_on_itself:
            raise Http2StreamError(stream_id, Http2ErrorCode.PROTOCOL_ERROR)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not self._continuation_stream_id:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        ended = self._header_parts < 0
        parts = abs(self._header_parts) + 1
        self._header_parts = -parts if ended else parts
        self._header_block += payload
        limits = self._limits
        if parts > limits.continuation_frames_max or len(self._header_block) > limits.header_block_bytes_max:
            raise Http2ConnectionError(Http2ErrorCode.ENHANCE_YOUR_CALM, "header block too large")
        if flags & END_HEADERS:
            block = bytes(self._header_block)
            self._continuation_stream_id = 0
            self._header_block = bytearray()
            self._fast_path = True
            self._on_header_block(stream_id, block, ended=ended)

    def _on_header_block(self, stream_id: int, block: bytes, *, ended: bool) -> None:
        """Process a complete header block: a request, or the trailers of an open stream."""
        if not stream_id & 1:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"HEADERS on stream {stream_id}")
        try:
            if stream_id <= self._last_stream_id:
                self._on_trailers(stream_id, block, ended=ended)
                return
        except Http2StreamError as fault:
            self._refuse(fault.stream_id, fault.code)
            return
        self._on_request_head(stream_id, self._decoder.request(block), ended=ended)

    def _on_request_head(self, stream_id: int, head: RequestHead, *, ended: bool) -> None:
        """Open the stream of a request, or refuse it."""
        if stream_id != self._last_stream_id + 2:
            self._note_skipped_ids(stream_id)
        self._last_stream_id = stream_id
        self._requests_received += 1
        if self._draining or len(self.streams) >= self._limits.max_concurrent_streams:
            self._refuse(stream_id, Http2ErrorCode.REFUSED_STREAM)
        elif head.fault:
            self._refuse(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
        elif head.oversized:
            self.streams[stream_id] = Stream(stream_id, head, remote_open=not ended, send_window=0)
            self.sender.send_headers(stream_id, _HEADERS_TOO_LARGE, end_stream=True)
            self._remove_finished()
        else:
            self._open(stream_id, head, ended=ended)

    def _open(self, stream_id: int, head: RequestHead, *, ended: bool) -> None:
        """Pass a request to the handler: the whole request if it has no body, otherwise its head."""
        if ended:
            if head.content_length > 0:
                self._refuse(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
                return
            self.streams[stream_id] = None
            self._handler.on_request(stream_id, head, b"")
            return
        stream = Stream(stream_id, head, remote_open=True, send_window=self.sender.initial_window)
        stream.receive_window = self._limits.stream_window_bytes
        self.streams[stream_id] = stream
        self._handler.on_headers(stream_id, head)

    def _note_skipped_ids(self, stream_id: int) -> None:
        """Record the stream ids that the client skipped: they are closed, but never carried a request."""
        if len(self._skipped_ids) < SKIPPED_ID_RANGES_MAX:
            self._skipped_ids.append((self._last_stream_id + 1 | 1, stream_id - 2))

    def _on_trailers(self, stream_id: int, block: bytes, *, ended: bool) -> None:
        fault = self._decoder.trailers(block)
        stream = self.streams.get(stream_id)
        if stream is None and stream_id not in self.streams:
            if stream_id in self._reset_streams:
                self._spend_control()
                return
            skipped = any(first <= stream_id <= last for first, last in self._skipped_ids)
            code = Http2ErrorCode.PROTOCOL_ERROR if skipped else Http2ErrorCode.STREAM_CLOSED
            raise Http2ConnectionError(code, f"HEADERS on closed stream {stream_id}")
        if stream is None or not stream.remote_open:
            raise Http2StreamError(stream_id, Http2ErrorCode.STREAM_CLOSED)
        if fault or not ended:
            raise Http2StreamError(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
        self._finish_body(stream, b"")

    # --- bodies -----------------------------------------------------------------------------------

    def _charge(self, size: int) -> None:
        """Charge DATA to the connection's window; send WINDOW_UPDATE when half of it is used."""
        self._receive_window -= size
        if self._receive_window < 0:
            raise Http2ConnectionError(Http2ErrorCode.FLOW_CONTROL_ERROR, "more DATA than the connection window")
        full = self._limits.connection_window_bytes
        if self._receive_window < full >> 1:
            self.sender.out.append(wire.window_update(0, full - self._receive_window))
            self._receive_window = full

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "DATA on stream 0")
        if self._is_idle(stream_id):
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"DATA on idle stream {stream_id}")
        charged = len(payload)
        self._charge(charged)
        data = _unpadded(flags, payload)
        stream = self.streams.get(stream_id)
        if stream is None or not stream.remote_open:
            self._spend_control()
            if stream_id in self._reset_streams:
                return
            raise Http2StreamError(stream_id, Http2ErrorCode.STREAM_CLOSED)
        stream.receive_window -= charged
        if stream.receive_window < 0:
            raise Http2StreamError(stream_id, Http2ErrorCode.FLOW_CONTROL_ERROR)
        if flags & END_STREAM:
            self._finish_body(stream, data)
            return
        if not data:
            self._spend_control()
        full = self._limits.stream_window_bytes
        if stream.receive_window < full >> 1:
            self.sender.out.append(wire.window_update(stream_id, full - stream.receive_window))
            stream.receive_window = full
        stream.received += len(data)
        head = stream.head
        if head is not None and 0 <= head.content_length < stream.received:
            raise Http2StreamError(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
        self._handler.on_data(stream_id, data, ended=False)

    def _finish_body(self, stream: Stream, data: bytes) -> None:
        """Process the end of a request body."""
        stream.received += len(data)
        head = stream.head
        if head is not None and head.content_length not in (-1, stream.received):
            raise Http2StreamError(stream.stream_id, Http2ErrorCode.PROTOCOL_ERROR)
        stream.remote_open = False
        self._handler.on_data(stream.stream_id, data, ended=True)

    # --- limits -----------------------------------------------------------------------------------

    @property
    def missing_bytes(self) -> int:
        """The number of bytes missing from the incomplete frame; 0 if there is none."""
        return self._bytes_needed - len(self._partial_frame) if self._partial_frame else 0

    @property
    def buffered_bytes(self) -> int:
        """The bytes buffered for the client: unread responses, incomplete frames, header blocks and cached heads."""
        cached = len(self._decoder.cache) * CACHED_HEAD_BYTES
        return self.sender.unsent_bytes + len(self._partial_frame) + len(self._header_block) + cached

    @property
    def needs_stall_check(self) -> bool:
        """Whether the connection waits for frames or a window update from the client."""
        return not self.closed and (
            not self._settings_received or bool(self._continuation_stream_id) or self.sender.has_queued
        )

    def check_stalls(self, now: int) -> None:
        """Reset streams and end the connection if the client has exceeded a time limit. Call it regularly."""
        if self.closed:
            return
        self._now = now
        limits = self._limits
        if not self._settings_received and now - self._started > limits.preface_ms_max:
            self._end_connection(Http2ErrorCode.SETTINGS_TIMEOUT, "no preface and SETTINGS in time")
        elif self._continuation_stream_id and now - self._header_since > limits.preface_ms_max:
            self._end_connection(Http2ErrorCode.ENHANCE_YOUR_CALM, "a header block was not completed in time")
        elif self.sender.unsent_bytes > limits.unsent_bytes_max:
            self._end_connection(Http2ErrorCode.ENHANCE_YOUR_CALM, "the client does not read its responses")
        else:
            for stream in [stream for stream in self.streams.values() if stream is not None and stream.queue]:
                if stream.stall_allowed:
                    continue
                if not stream.blocked_since:
                    stream.blocked_since = now
                elif now - stream.blocked_since > limits.stall_ms_max:
                    self.reset(stream.stream_id, Http2ErrorCode.CANCEL)
                    self._handler.on_reset(stream.stream_id)


def _unpadded(flags: int, payload: bytes) -> bytes:
    """Return the payload of a HEADERS or DATA frame without its padding."""
    if not flags & PADDED:
        return payload
    if not payload:
        raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, "padded frame without its length")
    padding = payload[0]
    if padding >= len(payload):
        raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "more padding than payload")
    return payload[1 : len(payload) - padding]


_RECEIVERS: Final = {
    DATA: Http2Connection._on_data,
    HEADERS: Http2Connection._on_headers,
    wire.PRIORITY: Http2Connection._on_priority,
    wire.RST_STREAM: Http2Connection._on_rst_stream,
    wire.SETTINGS: Http2Connection._on_settings,
    wire.PUSH_PROMISE: Http2Connection._on_push_promise,
    wire.PING: Http2Connection._on_ping,
    wire.GOAWAY: Http2Connection._on_goaway,
    wire.WINDOW_UPDATE: Http2Connection._on_window_update,
    CONTINUATION: Http2Connection._on_continuation,
}
