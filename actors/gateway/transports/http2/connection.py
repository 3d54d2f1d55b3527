"""One HTTP/2 connection of a server, without IO (RFC 9113).

`receive` takes bytes and calls the handler, the handler calls `respond` or the `send_` methods, and `take_output`
returns the bytes to write. Errors are exceptions inside this module, and GOAWAY or RST_STREAM on the wire.

Nearly every unary gRPC call is HEADERS and one final DATA frame. It takes the fast path: its head is deferred until the
DATA frame arrives, and no `_Stream` is created. Clients may send the HEADERS of several requests before their DATA. If
the DATA frame of a deferred head is not in the same `receive`, the stream is opened the normal way.

Invariants:
* the handler gets one `on_request` or `on_headers` per stream, then `on_data`, then at most one `on_reset`;
* a stream leaves `streams` when both sides have ended it or when it is reset, and nothing is sent on it afterwards;
* every header block is decoded, also that of a refused stream, because all streams share the HPACK table;
* every DATA byte is charged to the connection's window and given back, also on closed streams;
* DATA never exceeds the client's windows, and no frame exceeds its maximum frame size;
* frames of one stream are sent in order; streams with queued data take turns, one frame each.
"""

from collections import deque
from typing import Final, Protocol

from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.frames import (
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
from actors.gateway.transports.http2.headers import (
    TABLE_SIZE_ZERO,
    HeaderDecoder,
    RequestHead,
    encode_fields,
)
from actors.gateway.transports.http2.lag import InputLag
from actors.gateway.transports.http2.limits import Http2Limits, TokenBucket
from storage.spool import Body, Spooled, SpoolUnreadable

SKIPPED_ID_RANGES_MAX: Final = 16
RESET_STREAMS_KEPT_MAX: Final = 4096
"""Reset streams that are remembered; frames that still arrive on them are ignored."""
SENT_FRAME_BYTES_MAX: Final = 256 * 1024
"""A client can allow larger frames, but they would delay its other streams."""
DRAIN_PING: Final = b"actd bye"
BANDWIDTH_PING: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))
"""grpc-go sends this ping to size its windows: after every response, unless the last one is unanswered."""
BANDWIDTH_PING_DELAY_S: Final = 0.01
"""An immediate answer would cost each request of a single client another turn and write on both sides."""
_HEADERS_TOO_LARGE: Final = encode_fields([(b":status", b"431"), (b"content-length", b"0")])


class Http2Handler(Protocol):
    """Receives the requests of a connection. It may respond within these calls, or later."""

    def on_request(self, stream_id: int, head: RequestHead, body: bytes) -> None: ...

    def on_headers(self, stream_id: int, head: RequestHead) -> None:
        """Receive the head of a request whose body follows."""
        ...

    def on_data(self, stream_id: int, data: bytes, *, ended: bool) -> None:
        """Receive a part of a body; `ended` is True for the last part."""
        ...

    def on_reset(self, stream_id: int) -> None:
        """The stream is gone: cancel its call and send nothing more on it."""
        ...

    def on_drained(self, stream_id: int) -> None:
        """The data queued on the stream has fallen below `notify_below_bytes` of `queued_bytes`."""
        ...

    def on_closed(self) -> None: ...


class _Stream:
    """An open stream, unless its request came in one piece and its response leaves in one."""

    def __init__(self, stream_id: int, send_window: int) -> None:
        self.stream_id = stream_id
        self.remote_open = False
        """Whether more of the request can follow."""
        self.content_length: int | None = None
        self.received_bytes = 0
        self.receive_window = 0
        self.send_window = send_window
        self.queue: deque[memoryview | Body] = deque()
        self.queued_bytes = 0
        self.ended = False
        """Whether the handler has ended the response."""
        self.trailers: bytes | None = None
        """They are sent when the queue is empty."""
        self.blocked_since: int | None = None
        self.stall_allowed = False
        """Whether the client may keep its window closed without a time limit; little is queued on such streams."""
        self.notify_below_bytes = 0
        """When fewer bytes are queued, the handler is notified once."""


class _HeaderBlock:
    """A header block whose CONTINUATION frames are arriving."""

    def __init__(self, stream_id: int, data: bytes, began: int, *, ends_stream: bool) -> None:
        self.stream_id = stream_id
        self.data = bytearray(data)
        self.began = began
        self.ends_stream = ends_stream
        self.frames = 1


class Http2Connection:
    """One connection. Write what `take_output` returns; close the socket once `closed` is set and all is written."""

    def __init__(self, now: int, limits: Http2Limits) -> None:
        assert limits.stream_window_bytes >= FRAME_BYTES_DEFAULT, "one frame always fits a fresh stream"
        self.handler: Http2Handler
        """Set by the owner before the first `receive`, because a handler needs its connection."""
        self.streams: dict[int, _Stream | None] = {}
        """Open streams; those on the fast path have no object."""
        self.closed = False
        self.has_delayed_ping = False
        """Whether the owner must call `answer_delayed_ping` after `BANDWIDTH_PING_DELAY_S`."""
        self.unsent_bytes = 0
        """The queued DATA that is in memory; a spool is read frame by frame."""
        self.lag = InputLag(limits)
        self._limits = limits
        self._started = self._now = now

        self._partial_frame = bytearray()
        self._bytes_needed = len(PREFACE)
        self._preface_seen = False
        self._settings_received = False
        self._decoder = HeaderDecoder(limits.header_list_bytes_max)
        self.expansion = self._decoder.expansion
        self._header_block: _HeaderBlock | None = None
        self._deferred: dict[int, RequestHead] = {}
        """Requests that wait for their only DATA frame; empty whenever `receive` returns."""
        self._receive_window = limits.connection_window_bytes
        self._last_stream_id = 0
        self._skipped_ids: list[tuple[int, int]] = []
        self._reset_streams: dict[int, None] = {}
        self._requests_received = 0
        self._control_frame_tokens = TokenBucket(limits.control_burst_frames, limits.control_frames_per_s, now)
        self._reset_tokens = TokenBucket(limits.reset_burst_streams, limits.reset_streams_per_s, now)

        settings = (
            (wire.MAX_CONCURRENT_STREAMS, limits.max_concurrent_streams),
            (wire.INITIAL_WINDOW_SIZE, limits.stream_window_bytes),
            (wire.MAX_HEADER_LIST_SIZE, limits.header_list_bytes_max),
        )
        window_update = wire.window_update(0, limits.connection_window_bytes - WINDOW_DEFAULT)
        self._out: list[bytes | memoryview] = [wire.settings(settings), window_update]
        self._out_bytes = 0
        """DATA bytes in `_out`; the other frames there are small, and limited by the tokens."""
        self._send_window = self._granted_bytes = self._initial_window = WINDOW_DEFAULT
        self._frame_bytes_max = FRAME_BYTES_DEFAULT
        self._shrink_table = False
        """Whether the next header block must announce the client's smaller HPACK table (RFC 7541, section 4.2)."""
        self._sendable: dict[int, _Stream] = {}
        """Streams with queued data and an open window, the next one first."""
        self._finished: list[_Stream] = []
        """Streams whose last frame is in `_out`."""
        self._goaway_stream_id: int | None = None
        """The last stream that gets a response, once the connection drains."""
        self._drain_acknowledged = False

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
            length: int = word >> 8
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
            if self._header_block is not None or not self._settings_received:
                self._receive_frame(kind, flags, stream_id, payload)
            elif kind == HEADERS and flags == END_HEADERS and self._can_defer(stream_id):
                self._receive_request(stream_id, payload)
            elif kind == DATA and flags == END_STREAM and stream_id in self._deferred:
                self._receive_body(stream_id, payload)
            else:
                self._receive_frame(kind, flags, stream_id, payload)
            if self.closed:
                return size
            if self.expansion.must_wait:
                self._bytes_needed = 0
                return position
        self._bytes_needed = FRAME_HEADER_BYTES
        return position

    def _can_defer(self, stream_id: int) -> bool:
        """Return whether HEADERS on this stream begin a request that has room."""
        return (
            stream_id > self._last_stream_id
            and stream_id & 1 == 1
            and len(self.streams) < self._limits.max_concurrent_streams
            and self._goaway_stream_id is None
        )

    def _receive_request(self, stream_id: int, block: bytes) -> None:
        """Defer a request until its DATA frame comes."""
        head = self._decoder.cache.get(block) or self._decoder.request(block)
        if head.fault or head.oversized:
            self._on_request_head(stream_id, head, ended=False)
            return
        self._count_request(stream_id)
        self.streams[stream_id] = None
        self._deferred[stream_id] = head

    def _receive_body(self, stream_id: int, body: bytes) -> None:
        """Process the only DATA frame of a deferred request."""
        head = self._deferred[stream_id]
        size = len(body)
        if head.content_length is not None and head.content_length != size:
            self._receive_frame(DATA, END_STREAM, stream_id, body)
            return
        del self._deferred[stream_id]
        self._charge(size)
        self.handler.on_request(stream_id, head, body)

    def _open_deferred(self, stream_id: int) -> None:
        """Open the stream of a deferred request whose next frame is not its only DATA frame."""
        self._open(stream_id, self._deferred.pop(stream_id), ended=False)

    def _receive_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Process one frame that is not on the fast path."""
        block = self._header_block
        if block is not None and (kind != CONTINUATION or stream_id != block.stream_id):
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
            self._header_block = _HeaderBlock(stream_id, payload, self._now, ends_stream=ended)
        if depends_on_itself:
            raise Http2StreamError(stream_id, Http2ErrorCode.PROTOCOL_ERROR)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        block = self._header_block
        if block is None:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        block.frames += 1
        block.data += payload
        if block.frames > self._limits.continuation_frames_max or len(block.data) > self._limits.header_block_bytes_max:
            raise Http2ConnectionError(Http2ErrorCode.ENHANCE_YOUR_CALM, "header block too large")
        if flags & END_HEADERS:
            self._header_block = None
            self._on_header_block(stream_id, bytes(block.data), ended=block.ends_stream)

    def _on_header_block(self, stream_id: int, block: bytes, *, ended: bool) -> None:
        """Process a complete header block: a request, or the trailers of an open stream."""
        if stream_id > self._last_stream_id:
            self._on_request_head(stream_id, self._decoder.request(block), ended=ended)
        else:
            self._on_trailers(stream_id, block, ended=ended)

    def _on_request_head(self, stream_id: int, head: RequestHead, *, ended: bool) -> None:
        """Open the stream of a request, or refuse it."""
        self._count_request(stream_id)
        if self._goaway_stream_id is not None or len(self.streams) >= self._limits.max_concurrent_streams:
            self._refuse(stream_id, Http2ErrorCode.REFUSED_STREAM)
        elif head.fault:
            self._refuse(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
        elif head.oversized:
            self.streams[stream_id] = None
            self._stream(stream_id).remote_open = not ended
            self.send_headers(stream_id, _HEADERS_TOO_LARGE, end_stream=True)
            self._remove_finished()
        else:
            self._open(stream_id, head, ended=ended)

    def _open(self, stream_id: int, head: RequestHead, *, ended: bool) -> None:
        """Pass a request to the handler: the whole request if it has no body, otherwise its head."""
        if ended:
            if head.content_length:
                self._refuse(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
                return
            self.streams[stream_id] = None
            self.handler.on_request(stream_id, head, b"")
            return
        stream = self.streams[stream_id] = _Stream(stream_id, self._initial_window)
        stream.remote_open, stream.content_length = True, head.content_length
        stream.receive_window = self._limits.stream_window_bytes
        self.handler.on_headers(stream_id, head)

    def _count_request(self, stream_id: int) -> None:
        """Note a new stream id. Those that the client has skipped are closed, but never carried a request."""
        if stream_id != self._last_stream_id + 2 and len(self._skipped_ids) < SKIPPED_ID_RANGES_MAX:
            self._skipped_ids.append((self._last_stream_id + 1 | 1, stream_id - 2))
        self._last_stream_id = stream_id
        self._requests_received += 1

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

    def _charge(self, size: int) -> None:
        """Charge DATA to the connection's window; send WINDOW_UPDATE when half of it is used."""
        self._receive_window -= size
        if self._receive_window < 0:
            raise Http2ConnectionError(Http2ErrorCode.FLOW_CONTROL_ERROR, "more DATA than the connection window")
        full = self._limits.connection_window_bytes
        if self._receive_window < full >> 1:
            self._out.append(wire.window_update(0, full - self._receive_window))
            self._receive_window = full

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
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
            self._out.append(wire.window_update(stream_id, full - stream.receive_window))
            stream.receive_window = full
        stream.received_bytes += len(data)
        if stream.content_length is not None and stream.content_length < stream.received_bytes:
            raise Http2StreamError(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
        self.handler.on_data(stream_id, data, ended=False)

    def _finish_body(self, stream: _Stream, data: bytes) -> None:
        stream.received_bytes += len(data)
        if stream.content_length is not None and stream.content_length != stream.received_bytes:
            raise Http2StreamError(stream.stream_id, Http2ErrorCode.PROTOCOL_ERROR)
        stream.remote_open = False
        self.handler.on_data(stream.stream_id, data, ended=True)

    # --- control frames ---------------------------------------------------------------------------

    def _on_priority(self, _flags: int, stream_id: int, payload: bytes) -> None:
        self._spend_control()
        if not stream_id:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) == 5 and WORD.unpack_from(payload)[0] & STREAM_ID_MASK != stream_id:
            return
        code = Http2ErrorCode.PROTOCOL_ERROR if len(payload) == 5 else Http2ErrorCode.FRAME_SIZE_ERROR
        if self._is_idle(stream_id):  # RST_STREAM is not allowed there
            raise Http2ConnectionError(code, f"on idle stream {stream_id}")
        raise Http2StreamError(stream_id, code)

    def _on_rst_stream(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM is not 4 bytes")
        if self._is_idle(stream_id):
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"RST_STREAM on stream {stream_id}")
        self._spend_reset()
        if stream_id in self.streams:
            self._drop(stream_id)
            self.handler.on_reset(stream_id)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._spend_control()
        if stream_id:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        if flags & ACK:
            if payload:
                raise Http2ConnectionError(
                    Http2ErrorCode.FRAME_SIZE_ERROR, "acknowledgement of SETTINGS with a payload"
                )
            return
        if len(payload) % wire.SETTING.size:
            raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, "SETTINGS is not a multiple of 6 bytes")
        window = self._initial_window
        for name, value in wire.SETTING.iter_unpack(payload):
            self._apply_setting(name, value)
            if name == wire.INITIAL_WINDOW_SIZE:
                window = value
        if window != self._initial_window:
            # The change affects every open stream, so it costs more; it is applied once even if the frame repeats it.
            self._spend_control(1 + len(self.streams) // 64)
            self._set_initial_window(window)
        self._out.append(wire.SETTINGS_ACK)
        self._settings_received = True

    def _apply_setting(self, name: int, value: int) -> None:
        if name == wire.HEADER_TABLE_SIZE:
            if value < wire.HEADER_TABLE_DEFAULT:
                self._shrink_table = True
        elif name == wire.ENABLE_PUSH:
            if value > 1:
                raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"ENABLE_PUSH {value}")
        elif name == wire.INITIAL_WINDOW_SIZE:
            if value > wire.WINDOW_LIMIT:
                raise Http2ConnectionError(Http2ErrorCode.FLOW_CONTROL_ERROR, f"INITIAL_WINDOW_SIZE {value}")
        elif name == wire.MAX_FRAME_SIZE:
            if not FRAME_BYTES_DEFAULT <= value <= wire.FRAME_BYTES_LIMIT:
                raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"MAX_FRAME_SIZE {value}")
            self._frame_bytes_max = min(value, SENT_FRAME_BYTES_MAX)

    def _set_initial_window(self, value: int) -> None:
        """Apply SETTINGS_INITIAL_WINDOW_SIZE; the windows of open streams change by the difference."""
        change = value - self._initial_window
        self._initial_window = value
        for stream in self.streams.values():
            if stream is None:
                continue
            stream.send_window += change
            if stream.send_window > wire.WINDOW_LIMIT:
                raise Http2ConnectionError(
                    Http2ErrorCode.FLOW_CONTROL_ERROR, "SETTINGS push a stream window over 2^31-1"
                )
            self._update_sendable(stream)

    def _on_push_promise(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE from a client")

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._spend_control()
        if stream_id:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if len(payload) != 8:
            raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, "PING is not 8 bytes")
        if not flags & ACK and payload == BANDWIDTH_PING and not self.has_delayed_ping:
            self.has_delayed_ping = True
        elif not flags & ACK:
            self._out.append(wire.ping(payload, ack=True))
        elif payload == DRAIN_PING and self._goaway_stream_id is not None:
            self._drain_acknowledged = True
        elif self.lag.clock_ms:
            self.lag.on_acknowledged(payload, self._requests_received)

    def note_wait(self, waited_ms: float) -> None:
        """Note that received input has waited for the gateway, and measure the lag from time to time."""
        probe = self.lag.advance(waited_ms, self._requests_received)
        if probe is not None and self._settings_received and not self.closed:
            self._out.append(wire.ping(probe, ack=False))

    def answer_delayed_ping(self) -> None:
        self.has_delayed_ping = False
        if not self.closed:
            self._out.append(wire.ping(BANDWIDTH_PING, ack=True))

    def _on_goaway(self, _flags: int, stream_id: int, payload: bytes) -> None:
        self._spend_control()
        if stream_id:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, "GOAWAY is shorter than 8 bytes")

    def _on_window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        self._spend_control()
        if len(payload) != 4:
            raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE is not 4 bytes")
        increment: int = WORD.unpack(payload)[0] & STREAM_ID_MASK
        if not stream_id:
            if not increment:
                raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with increment 0")
            self._send_window += increment
            self._granted_bytes += increment
            if self._send_window > wire.WINDOW_LIMIT:
                raise Http2ConnectionError(Http2ErrorCode.FLOW_CONTROL_ERROR, "connection window over 2^31-1")
        elif self._is_idle(stream_id):
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"WINDOW_UPDATE on idle stream {stream_id}")
        elif stream_id in self.streams:
            if not increment:
                raise Http2StreamError(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
            stream = self._stream(stream_id)
            stream.send_window += increment
            if stream.send_window > wire.WINDOW_LIMIT:
                raise Http2StreamError(stream_id, Http2ErrorCode.FLOW_CONTROL_ERROR)
            self._update_sendable(stream)

    def _is_idle(self, stream_id: int) -> bool:
        """Return whether the stream has not been opened; even ids are the server's, which opens none."""
        return stream_id > self._last_stream_id or not stream_id & 1

    def _spend_control(self, amount: int = 1) -> None:
        limits = self._limits
        earned = self._requests_received * limits.control_frames_per_request
        earned += (self._granted_bytes - self._send_window) // limits.sent_bytes_per_control_frame
        if not self._control_frame_tokens.spend(self._now, earned, amount):
            raise Http2ConnectionError(Http2ErrorCode.ENHANCE_YOUR_CALM, "too many control frames")

    def _spend_reset(self) -> None:
        if not self._reset_tokens.spend(self._now):
            raise Http2ConnectionError(Http2ErrorCode.ENHANCE_YOUR_CALM, "too many cancelled or refused requests")

    # --- responses; each of these does nothing if its stream is gone ------------------------------

    def respond(self, stream_id: int, block: bytes, data: bytes, trailers: bytes) -> None:
        """Send a whole response to a complete request."""
        if stream_id not in self.streams:
            return
        size = len(data)
        streams = self.streams
        if (
            streams[stream_id] is None
            and size <= self._send_window
            and size <= self._initial_window
            and size <= self._frame_bytes_max
            and self._out_bytes < self._limits.output_bytes_per_turn
            and not self._shrink_table
        ):
            del streams[stream_id]
            self._send_window -= size
            self._out_bytes += size
            pack = FRAME_HEADER.pack
            self._out += (
                pack(len(block) << 8 | HEADERS, END_HEADERS, stream_id),
                block,
                pack(size << 8, 0, stream_id),
                data,
                pack(len(trailers) << 8 | HEADERS, END_HEADERS | END_STREAM, stream_id),
                trailers,
            )
            return
        self.send_headers(stream_id, block)
        self.send_data(stream_id, data)
        self.end_stream(stream_id, trailers)

    def send_headers(self, stream_id: int, block: bytes, *, end_stream: bool = False) -> None:
        """Send the head of a response; `end_stream` completes the response."""
        if stream_id not in self.streams:
            return
        if self._shrink_table:
            self._shrink_table = False
            block = TABLE_SIZE_ZERO + block
        self._out.append(wire.headers(stream_id, block, self._frame_bytes_max, end_stream=end_stream))
        stream = self.streams[stream_id]
        if end_stream and stream is None:
            del self.streams[stream_id]
        elif end_stream and stream is not None:
            stream.ended = True
            self._finished.append(stream)

    def send_data(self, stream_id: int, data: Body) -> None:
        """Queue `data`; it is sent as the windows allow."""
        if not data or stream_id not in self.streams:
            return
        stream = self._stream(stream_id)
        assert not stream.ended, f"data after the end of stream {stream_id}"
        stream.queued_bytes += len(data)
        if isinstance(data, Spooled):
            stream.queue.append(data)
        else:
            stream.queue.append(memoryview(data) if len(data) > self._frame_bytes_max else data)
            self.unsent_bytes += len(data)
        self._update_sendable(stream)

    def end_stream(self, stream_id: int, trailers: bytes | None = None) -> None:
        """End a response after its queued data."""
        if stream_id not in self.streams:
            return
        stream = self._stream(stream_id)
        assert not stream.ended, f"two ends of stream {stream_id}"
        stream.ended, stream.trailers = True, trailers
        if not stream.queue:
            if trailers is None:
                self._out.append(wire.frame_header(0, DATA, END_STREAM, stream_id))
            self._finish(stream)

    def queued_bytes(self, stream_id: int, notify_below_bytes: int) -> int:
        """Return the bytes queued on a stream; if they are `notify_below_bytes` or more, `on_drained` follows later."""
        stream = self.streams.get(stream_id)
        if stream is None:
            return 0
        if stream.queued_bytes >= notify_below_bytes:
            stream.notify_below_bytes = notify_below_bytes
        return stream.queued_bytes

    def allow_stall(self, stream_id: int) -> None:
        """Exempt the stream from the limit on how long the client may keep its window closed."""
        if stream_id in self.streams:
            self._stream(stream_id).stall_allowed = True

    def reset(self, stream_id: int, code: Http2ErrorCode) -> None:
        """Reset a stream without calling `on_reset`."""
        if stream_id in self.streams:
            self._drop(stream_id)
            self._send_reset(stream_id, code)

    def _stream(self, stream_id: int) -> _Stream:
        """Return the object of an open stream, which thereby leaves the fast path."""
        stream = self.streams[stream_id]
        if stream is None:
            stream = self.streams[stream_id] = _Stream(stream_id, self._initial_window)
        return stream

    # --- output -----------------------------------------------------------------------------------

    def take_output(self) -> bytes:
        """Return the bytes to write now; if `has_more_output` is set afterwards, call this again."""
        drained = self._send_queued() if self._sendable else None
        if self._finished:
            self._remove_finished()
        for stream_id in drained or []:
            if stream_id in self.streams:
                self.handler.on_drained(stream_id)
        out, self._out = self._out, []
        self._out_bytes = 0
        if self._drain_acknowledged and not self.streams:
            self.lost()
        return b"".join(out)

    @property
    def has_more_output(self) -> bool:
        """Whether `take_output` would return something now."""
        return bool(self._out) or (bool(self._sendable) and self._send_window > 0)

    @property
    def has_bulk_output(self) -> bool:
        """Whether the stream that is next could send more than one turn allows."""
        if not self._sendable:
            return False
        return next(iter(self._sendable.values())).queued_bytes > self._limits.output_bytes_per_turn

    @property
    def needs_flush(self) -> bool:
        """Whether `take_output` has something to return or to clean up."""
        return self.has_more_output or bool(self._finished) or self.closed or self._drain_acknowledged

    def _update_sendable(self, stream: _Stream) -> None:
        """Add the stream to those that can send, or remove it."""
        if stream.queue and stream.send_window > 0:
            self._sendable[stream.stream_id] = stream
        else:
            self._sendable.pop(stream.stream_id, None)

    def _send_queued(self) -> list[int]:
        """Move queued data to `_out`, up to the windows and the limit per turn; return the drained streams."""
        drained: list[int] = []
        while self._sendable and self._send_window > 0 and self._out_bytes < self._limits.output_bytes_per_turn:
            stream = self._sendable.pop(next(iter(self._sendable)))
            try:
                self._send_frame(stream)
            except SpoolUnreadable:
                self._abort_stream(stream.stream_id, Http2ErrorCode.INTERNAL_ERROR)
                continue
            self._update_sendable(stream)  # last in turn
            if stream.queued_bytes < stream.notify_below_bytes:
                stream.notify_below_bytes = 0
                drained.append(stream.stream_id)
        return drained

    def _send_frame(self, stream: _Stream) -> None:
        room = min(self._send_window, stream.send_window, self._frame_bytes_max)
        piece = stream.queue.popleft()
        if isinstance(piece, Spooled):
            if len(piece) > room:
                stream.queue.appendleft(piece.part(room, len(piece)))
            piece = piece.part(0, room).read()
            self.unsent_bytes += len(piece)
        elif len(piece) > room:
            rest = memoryview(piece)
            stream.queue.appendleft(rest[room:])
            piece = rest[:room]
        size = len(piece)
        is_last = stream.ended and not stream.queue
        flags = END_STREAM if is_last and stream.trailers is None else 0
        self._out += (FRAME_HEADER.pack(size << 8 | DATA, flags, stream.stream_id), piece)
        self._out_bytes += size
        self._send_window -= size
        self.unsent_bytes -= size
        stream.send_window -= size
        stream.queued_bytes -= size
        stream.blocked_since = None
        assert min(self._send_window, stream.send_window, self.unsent_bytes) >= 0, (
            "more was sent than allowed or queued"
        )
        if is_last:
            self._finish(stream)

    def _finish(self, stream: _Stream) -> None:
        if stream.trailers is not None:
            self._out.append(wire.headers(stream.stream_id, stream.trailers, self._frame_bytes_max, end_stream=True))
        self._finished.append(stream)

    # --- the end of streams and of the connection -------------------------------------------------

    def _remove_finished(self) -> None:
        """Remove streams whose response is complete; reset those whose request body is still arriving."""
        finished, self._finished = self._finished, []
        for stream in finished:
            if self.streams.pop(stream.stream_id, None) is not None and stream.remote_open:
                self._send_reset(stream.stream_id, Http2ErrorCode.NO_ERROR)

    def _refuse(self, stream_id: int, code: Http2ErrorCode) -> None:
        """Reset a stream on which the client broke a rule."""
        self._spend_reset()
        if stream_id in self.streams:
            self._abort_stream(stream_id, code)
        else:
            self._send_reset(stream_id, code)

    def _abort_stream(self, stream_id: int, code: Http2ErrorCode) -> None:
        self.reset(stream_id, code)
        self.handler.on_reset(stream_id)

    def _drop(self, stream_id: int) -> None:
        stream = self.streams.pop(stream_id)
        if stream is not None:
            self.unsent_bytes -= sum([len(piece) for piece in stream.queue if not isinstance(piece, Spooled)])
            stream.queue.clear()
            self._sendable.pop(stream_id, None)

    def _send_reset(self, stream_id: int, code: Http2ErrorCode) -> None:
        self._out.append(wire.rst_stream(stream_id, code))
        if len(self._reset_streams) >= RESET_STREAMS_KEPT_MAX:
            del self._reset_streams[next(iter(self._reset_streams))]
        self._reset_streams[stream_id] = None

    def drain(self) -> None:
        """Refuse new requests, and close the connection after the last open one has its response.

        GOAWAY names the last request that gets a response: the client can safely repeat later ones on another
        connection. The client's acknowledgement of the PING shows that it has read everything before it, so that
        closing the socket loses no data.
        """
        if self.closed or self._goaway_stream_id is not None:
            return
        self._goaway_stream_id = self._last_stream_id
        self._out.append(wire.goaway(self._last_stream_id, Http2ErrorCode.NO_ERROR, "the server stops"))
        self._out.append(wire.ping(DRAIN_PING, ack=False))

    def _end_connection(self, code: Http2ErrorCode, text: str) -> None:
        last = self._last_stream_id if self._goaway_stream_id is None else self._goaway_stream_id
        self._out.append(wire.goaway(last, code, text))
        self.lost()

    def lost(self) -> None:
        """Close the connection without telling the client. Safe to call twice."""
        if not self.closed:
            self.closed = True
            self.streams.clear()
            self.handler.on_closed()

    # --- limits -----------------------------------------------------------------------------------

    @property
    def is_interrupted(self) -> bool:
        """Whether `receive` has stopped for the `expansion`; it continues when it is called with no bytes."""
        return not self._bytes_needed and not self.closed

    @property
    def missing_bytes(self) -> int:
        """The number of bytes missing from the incomplete frame; 0 if there is none."""
        return self._bytes_needed - len(self._partial_frame) if self._partial_frame else 0

    @property
    def buffered_bytes(self) -> int:
        """The bytes buffered for the client: unread responses, incomplete frames, header blocks and cached heads."""
        block_bytes = 0 if self._header_block is None else len(self._header_block.data)
        return self.unsent_bytes + len(self._partial_frame) + block_bytes + self._decoder.cached_bytes

    def check_stalls(self, now: int) -> None:
        """Reset streams and end the connection if the client has exceeded a time limit. Call it regularly."""
        if self.closed:
            return
        self._now = now
        limits = self._limits
        if not self._settings_received and now - self._started > limits.preface_ms_max:
            self._end_connection(Http2ErrorCode.SETTINGS_TIMEOUT, "no preface and SETTINGS in time")
        elif self._header_block is not None and now - self._header_block.began > limits.preface_ms_max:
            self._end_connection(Http2ErrorCode.ENHANCE_YOUR_CALM, "a header block was not completed in time")
        elif self.unsent_bytes > limits.unsent_bytes_max:
            self._end_connection(Http2ErrorCode.ENHANCE_YOUR_CALM, "the client does not read its responses")
        else:
            for stream in [stream for stream in self.streams.values() if stream is not None and stream.queue]:
                if stream.stall_allowed:
                    continue
                if stream.blocked_since is None:
                    stream.blocked_since = now
                elif now - stream.blocked_since > limits.stall_ms_max:
                    self._abort_stream(stream.stream_id, Http2ErrorCode.CANCEL)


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
