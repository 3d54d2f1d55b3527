"""The sending interface of an HTTP/2 connection, and how its streams and the connection end.

This module owns the table of open streams and the ids of recently reset streams.

Invariants:
* a stream leaves the table when both sides have ended it or when it is reset;
* nothing is sent on a stream that is not in the table.
"""

from typing import Final, Protocol

from actors.gateway.http2 import frames as wire
from actors.gateway.http2.frames import Http2ErrorCode
from actors.gateway.http2.header_validation import RequestHead
from actors.gateway.http2.send_flow_control import Sender, Stream
from actors.gateway.http2.size_and_flood_limits import Http2Limits
from storage.spool import Body

RESET_STREAMS_KEPT_MAX: Final = 4096
"""Reset streams that are remembered; frames that still arrive on them are ignored."""
DRAIN_PING: Final = b"actd bye"


class RequestPartsHandler(Protocol):
    """Receives the requests of a connection in parts. Called from `receive`; may respond immediately or later."""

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

    def on_closed(self) -> None:
        """The connection and all its streams are gone."""
        ...


class Http2Handler(RequestPartsHandler, Protocol):
    """Receives small requests at once, and the others in parts."""

    def on_request(self, stream_id: int, head: RequestHead, body: bytes) -> None:
        """Receive a complete request."""
        ...


class Http2Responses:
    """What a handler calls to respond; `Http2Connection` adds the receiving half."""

    __slots__ = (
        "_drain_acknowledged",
        "_draining",
        "_goaway_stream_id",
        "_handler",
        "_last_stream_id",
        "_limits",
        "_reset_streams",
        "closed",
        "fault",
        "sender",
        "streams",
    )

    def __init__(self, handler: Http2Handler, limits: Http2Limits) -> None:
        self._handler = handler
        self._limits = limits
        self.streams: dict[int, Stream | None] = {}
        """Open streams. None stands for a complete request whose response has not begun."""
        self.sender = Sender(self.streams, limits.output_bytes_per_turn)
        self.closed = False
        self.fault = ""
        """Why we ended the connection; empty if we did not."""
        self._last_stream_id = 0
        self._reset_streams: dict[int, None] = {}
        self._draining = False
        self._drain_acknowledged = False
        self._goaway_stream_id = 0

    # --- sending ----------------------------------------------------------------------------------

    def respond(self, stream_id: int, block: bytes, data: bytes, trailers: bytes) -> None:
        """Send a complete response to a complete request; does nothing if the stream is gone."""
        if stream_id in self.streams:
            self.sender.respond(stream_id, block, data, trailers)

    def send_headers(self, stream_id: int, block: bytes, *, end_stream: bool = False) -> None:
        """Send the head of a response; does nothing if the stream is gone."""
        if stream_id in self.streams:
            self.sender.send_headers(stream_id, block, end_stream=end_stream)

    def send_data(self, stream_id: int, data: Body) -> None:
        """Queue a part of a response; does nothing if the stream is gone."""
        if stream_id in self.streams:
            self.sender.send_data(stream_id, data)

    def send_trailers(self, stream_id: int, block: bytes) -> None:
        """End a response with trailers; does nothing if the stream is gone."""
        if stream_id in self.streams:
            self.sender.send_trailers(stream_id, block)

    def end_stream(self, stream_id: int) -> None:
        """End a response without trailers; does nothing if the stream is gone."""
        if stream_id in self.streams:
            self.sender.end(stream_id)

    def queued_bytes(self, stream_id: int, notify_below_bytes: int) -> int:
        """Return the bytes queued on a stream; if they are `notify_below_bytes` or more, `on_drained` follows later."""
        return self.sender.queued_bytes(stream_id, notify_below_bytes) if stream_id in self.streams else 0

    def allow_stall(self, stream_id: int) -> None:
        """Exempt the stream from the limit on how long the client may keep its window closed."""
        if stream_id in self.streams:
            self.sender.get_or_create_stream(stream_id).stall_allowed = True

    def reset(self, stream_id: int, code: Http2ErrorCode) -> None:
        """Reset a stream without calling `on_reset`."""
        if stream_id in self.streams:
            self._drop(stream_id)
            self._send_reset(stream_id, code)

    def take_output(self) -> bytes:
        """Return the bytes to write now; if `has_more_output` is set afterwards, call this again."""
        sender = self.sender
        sender.send_queued()
        while sender.broken:
            stream_id = sender.broken.pop()
            self.reset(stream_id, Http2ErrorCode.INTERNAL_ERROR)
            self._handler.on_reset(stream_id)
        if sender.finished:
            self._remove_finished()
        if sender.drained:
            drained, sender.drained = sender.drained, []
            for stream_id in drained:
                if stream_id in self.streams:
                    self._handler.on_drained(stream_id)
        out, sender.out = sender.out, []
        sender.out_bytes = 0
        if self._drain_acknowledged and not self.streams and not self.closed:
            self.closed = True
            self._handler.on_closed()
        return b"".join(out)

    @property
    def needs_flush(self) -> bool:
        """Whether `take_output` has something to return or to clean up."""
        sender = self.sender
        return bool(
            sender.out
            or sender.finished
            or sender.drained
            or sender.has_sendable
            or self.closed
            or self._drain_acknowledged
        )

    @property
    def has_more_output(self) -> bool:
        """Whether `take_output` would return more now."""
        return self.sender.has_sendable or bool(self.sender.out)

    def drain(self) -> None:
        """Refuse new requests, and close the connection after the last open one has its response.

        GOAWAY names the last request that gets a response: the client can safely repeat later ones on another
        connection. The client's acknowledgement of the PING shows that it has read everything before it, so that
        closing the socket loses no data.
        """
        if self.closed or self._draining:
            return
        self._draining = True
        self._goaway_stream_id = self._last_stream_id
        self.sender.out.append(wire.goaway(self._goaway_stream_id, Http2ErrorCode.NO_ERROR, "the server stops"))
        self.sender.out.append(wire.ping(DRAIN_PING, ack=False))

    def lost(self) -> None:
        """Close the connection because its socket is gone."""
        if not self.closed:
            self.closed = True
            self.streams.clear()
            self._handler.on_closed()

    # --- ending -----------------------------------------------------------------------------------

    def _remove_finished(self) -> None:
        """Remove streams whose response is complete; reset those whose request body is still arriving."""
        finished, self.sender.finished = self.sender.finished, []
        for stream in finished:
            if self.streams.pop(stream.stream_id, None) is not None and stream.remote_open:
                self._send_reset(stream.stream_id, Http2ErrorCode.NO_ERROR)

    def _drop(self, stream_id: int) -> None:
        stream = self.streams.pop(stream_id)
        if stream is not None:
            self.sender.discard_queued(stream)

    def _send_reset(self, stream_id: int, code: Http2ErrorCode) -> None:
        self.sender.out.append(wire.rst_stream(stream_id, code))
        if len(self._reset_streams) >= RESET_STREAMS_KEPT_MAX:
            del self._reset_streams[next(iter(self._reset_streams))]
        self._reset_streams[stream_id] = None

    def _end_connection(self, code: Http2ErrorCode, text: str) -> None:
        self.closed = True
        self.fault = f"{code.name}: {text}"
        last = self._goaway_stream_id if self._draining else self._last_stream_id
        self.sender.out.append(wire.goaway(last, code, text))
        self.streams.clear()
        self._handler.on_closed()
