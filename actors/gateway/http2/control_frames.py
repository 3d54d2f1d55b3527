"""The frames of an HTTP/2 client that are no part of a request, such as SETTINGS, PING and WINDOW_UPDATE.

Limits how many of them, and how many cancelled requests, a client can send.
"""

from typing import Final

from actors.gateway.http2 import frames as wire
from actors.gateway.http2.frames import (
    ACK,
    FRAME_BYTES_DEFAULT,
    STREAM_ID_MASK,
    WORD,
    Http2ConnectionError,
    Http2ErrorCode,
    Http2StreamError,
)
from actors.gateway.http2.responses_and_goaway import DRAIN_PING, Http2Handler, Http2Responses
from actors.gateway.http2.size_and_flood_limits import Http2Limits, TokenBucket

BANDWIDTH_PING: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))
"""grpc-go sends this ping to size its windows: after every response, unless the last one is unanswered."""
BANDWIDTH_PING_DELAY_S: Final = 0.01
"""An immediate answer would cost each request of a single client another turn and write on both sides."""


class Http2ControlFrames(Http2Responses):
    """A method for each type of these frames; `Http2Connection` calls them."""

    __slots__ = (
        "_control_frame_tokens",
        "_fast_path",
        "_now",
        "_requests_received",
        "_reset_tokens",
        "_settings_received",
        "has_delayed_ping",
    )

    def __init__(self, handler: Http2Handler, now: int, limits: Http2Limits) -> None:
        super().__init__(handler, limits)
        self._now = now
        self._control_frame_tokens = TokenBucket(limits.control_burst_frames, limits.control_frames_per_s)
        self._reset_tokens = TokenBucket(limits.reset_burst_streams, limits.reset_streams_per_s)
        self._settings_received = False
        self._fast_path = False
        """Whether requests may take the fast path: SETTINGS have been received and no header block is open."""
        self._requests_received = 0
        self.has_delayed_ping = False
        """Whether the owner must call `answer_delayed_ping` after `BANDWIDTH_PING_DELAY_S`."""

    def answer_delayed_ping(self) -> None:
        """Acknowledge the last `BANDWIDTH_PING`."""
        self.has_delayed_ping = False
        if not self.closed:
            self.sender.out.append(wire.ping(BANDWIDTH_PING, ack=True))

    def _on_priority(self, _flags: int, stream_id: int, payload: bytes) -> None:
        self._spend_control()
        if not stream_id:
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        idle = self._is_idle(stream_id)
        if len(payload) != 5:
            raise self._error_for(stream_id, Http2ErrorCode.FRAME_SIZE_ERROR, idle=idle)
        if WORD.unpack_from(payload)[0] & STREAM_ID_MASK == stream_id:
            raise self._error_for(stream_id, Http2ErrorCode.PROTOCOL_ERROR, idle=idle)

    def _error_for(self, stream_id: int, code: Http2ErrorCode, *, idle: bool) -> Exception:
        """Return a stream error, or a connection error for an idle stream, where RST_STREAM is not allowed."""
        return Http2ConnectionError(code, f"on idle stream {stream_id}") if idle else Http2StreamError(stream_id, code)

    def _on_rst_stream(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2ConnectionError(Http2ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM is not 4 bytes")
        if not stream_id or self._is_idle(stream_id):
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"RST_STREAM on stream {stream_id}")
        self._spend_reset()
        if stream_id in self.streams:
            self._drop(stream_id)
            self._handler.on_reset(stream_id)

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
        window = self.sender.initial_window
        for name, value in wire.SETTING.iter_unpack(payload):
            self._apply_setting(name, value)
            if name == wire.INITIAL_WINDOW_SIZE:
                window = value
        if window != self.sender.initial_window:
            # The change affects every open stream, so it costs more; it is applied once even if the frame repeats it.
            self._spend_control(1 + len(self.streams) // 64)
            self.sender.set_initial_window(window)
        self.sender.out.append(wire.SETTINGS_ACK)
        if not self._settings_received:
            self._settings_received = True
            self._fast_path = True

    def _apply_setting(self, name: int, value: int) -> None:
        if name == wire.HEADER_TABLE_SIZE:
            if value < wire.HEADER_TABLE_DEFAULT:
                self.sender.set_table_lowered()
        elif name == wire.ENABLE_PUSH:
            if value > 1:
                raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"ENABLE_PUSH {value}")
        elif name == wire.INITIAL_WINDOW_SIZE:
            if value > wire.WINDOW_LIMIT:
                raise Http2ConnectionError(Http2ErrorCode.FLOW_CONTROL_ERROR, f"INITIAL_WINDOW_SIZE {value}")
        elif name == wire.MAX_FRAME_SIZE:
            if not FRAME_BYTES_DEFAULT <= value <= wire.FRAME_BYTES_LIMIT:
                raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"MAX_FRAME_SIZE {value}")
            self.sender.set_frame_bytes_max(value)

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
            self.sender.out.append(wire.ping(payload, ack=True))
        elif payload == DRAIN_PING and self._draining:
            self._drain_acknowledged = True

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
            self.sender.open_window(increment)
        elif self._is_idle(stream_id):
            raise Http2ConnectionError(Http2ErrorCode.PROTOCOL_ERROR, f"WINDOW_UPDATE on idle stream {stream_id}")
        elif stream_id in self.streams:
            if not increment:
                raise Http2StreamError(stream_id, Http2ErrorCode.PROTOCOL_ERROR)
            self.sender.open_stream_window(self.sender.get_or_create_stream(stream_id), increment)

    # --- limits -----------------------------------------------------------------------------------

    def _is_idle(self, stream_id: int) -> bool:
        """Return whether the stream has not been opened; even ids are the server's, which opens none."""
        return stream_id > self._last_stream_id or not stream_id & 1

    def _spend_control(self, amount: int = 1) -> None:
        limits = self._limits
        earned = self._requests_received * limits.control_frames_per_request
        earned += self.sender.sent_bytes // limits.sent_bytes_per_control_frame
        if not self._control_frame_tokens.spend(self._now, earned, amount):
            raise Http2ConnectionError(Http2ErrorCode.ENHANCE_YOUR_CALM, "too many control frames")

    def _spend_reset(self) -> None:
        if not self._reset_tokens.spend(self._now):
            raise Http2ConnectionError(Http2ErrorCode.ENHANCE_YOUR_CALM, "too many cancelled or refused requests")

    def _refuse(self, stream_id: int, code: Http2ErrorCode) -> None:
        """Reset a stream on which the client broke a rule; notify the handler if it knows the stream."""
        self._spend_reset()
        known = stream_id in self.streams
        if known:
            self._drop(stream_id)
        self._send_reset(stream_id, code)
        if known:
            self._handler.on_reset(stream_id)
