"""The send queues of an HTTP/2 connection, and the windows that the client grants.

Invariants:
* DATA never exceeds the client's windows, and no frame exceeds its maximum frame size;
* frames of one stream are sent in order; streams with queued data take turns, one frame each;
* `unsent_bytes` is the sum of all queued DATA that is in memory; a spool is read frame by frame.
"""

from collections import deque
from struct import Struct
from typing import Final

from actors.gateway.http2.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_DEFAULT,
    FRAME_HEADER,
    HEADERS,
    WINDOW_DEFAULT,
    WINDOW_LIMIT,
    Http2ConnectionError,
    Http2ErrorCode,
    Http2StreamError,
    frame_header,
    headers_and_continuations,
)
from actors.gateway.http2.header_validation import RequestHead
from actors.gateway.http2.hpack import TABLE_SIZE_ZERO
from storage.spool import Body, Spooled, SpoolUnreadable

_DATA_HEAD: Final = Struct(">IBI")


class Stream:
    """An open stream. A complete request whose response is sent in one piece needs no such object."""

    __slots__ = (
        "blocked_since",
        "ended",
        "head",
        "notify_below_bytes",
        "queue",
        "queued_bytes",
        "queued_trailers",
        "receive_window",
        "received",
        "remote_open",
        "send_window",
        "stall_allowed",
        "stream_id",
    )

    def __init__(self, stream_id: int, head: RequestHead | None, *, remote_open: bool, send_window: int) -> None:
        self.stream_id = stream_id
        self.head = head
        self.remote_open = remote_open
        self.received = 0
        """Body bytes received; compared with content-length at the end."""
        self.receive_window = 0
        self.send_window = send_window
        self.queue: deque[memoryview | Body] = deque()
        self.queued_bytes = 0
        self.queued_trailers: bytes | None = None
        """Trailers that are sent when the queue is empty."""
        self.ended = False
        """Whether the handler has ended the response."""
        self.blocked_since = 0
        self.stall_allowed = False
        """Whether the client may keep its window closed without a time limit; little is queued on such streams."""
        self.notify_below_bytes = 0
        """When fewer bytes are queued, the handler is notified once; 0: no notification."""


class Sender:
    """Collects output in `out`, from which the connection takes it.

    `streams` is shared with the connection; None stands for a complete request whose send window is unchanged.
    """

    __slots__ = (
        "_frame_bytes_max",
        "_granted_bytes",
        "_output_bytes_per_turn",
        "_sendable",
        "_shrink_table",
        "broken",
        "drained",
        "finished",
        "initial_window",
        "out",
        "out_bytes",
        "streams",
        "unsent_bytes",
        "window",
    )

    def __init__(self, streams: dict[int, Stream | None], output_bytes_per_turn: int) -> None:
        self.streams = streams
        self.out: list[bytes | memoryview] = []
        self.out_bytes = 0
        """DATA bytes in `out`; the other frames there are small and limited by `TokenBucket`."""
        self.window = WINDOW_DEFAULT
        self.initial_window = WINDOW_DEFAULT
        self.unsent_bytes = 0
        self.finished: list[Stream] = []
        """Streams whose last frame is in `out`; the connection removes them."""
        self.broken: list[int] = []
        """Streams whose spool cannot be read; the connection resets them."""
        self.drained: list[int] = []
        """Streams whose handler is to be notified that their queue is short again."""
        self._frame_bytes_max = FRAME_BYTES_DEFAULT
        self._output_bytes_per_turn = output_bytes_per_turn
        self._sendable: dict[int, Stream] = {}
        self._shrink_table = False
        self._granted_bytes = WINDOW_DEFAULT

    @property
    def sent_bytes(self) -> int:
        """DATA bytes sent since the connection began."""
        return self._granted_bytes - self.window

    # --- from the client ------------------------------------------------------------------------

    def set_frame_bytes_max(self, value: int) -> None:
        """Apply SETTINGS_MAX_FRAME_SIZE, up to 256 KiB: larger frames would delay other streams."""
        self._frame_bytes_max = min(value, 256 * 1024)

    def set_table_lowered(self) -> None:
        """Announce the client's smaller HPACK table in the next header block (RFC 7541, section 4.2)."""
        self._shrink_table = True

    def set_initial_window(self, value: int) -> None:
        """Apply SETTINGS_INITIAL_WINDOW_SIZE; the windows of open streams change by the difference."""
        change = value - self.initial_window
        self.initial_window = value
        for stream in self.streams.values():
            if stream is None:
                continue
            stream.send_window += change
            if stream.send_window > WINDOW_LIMIT:
                raise Http2ConnectionError(
                    Http2ErrorCode.FLOW_CONTROL_ERROR, "SETTINGS push a stream window over 2^31-1"
                )
            self._update_sendable(stream)

    def open_window(self, increment: int) -> None:
        """Apply a WINDOW_UPDATE of the connection."""
        self.window += increment
        self._granted_bytes += increment
        if self.window > WINDOW_LIMIT:
            raise Http2ConnectionError(Http2ErrorCode.FLOW_CONTROL_ERROR, "connection window over 2^31-1")

    def open_stream_window(self, stream: Stream, increment: int) -> None:
        """Apply a WINDOW_UPDATE of a stream."""
        stream.send_window += increment
        if stream.send_window > WINDOW_LIMIT:
            raise Http2StreamError(stream.stream_id, Http2ErrorCode.FLOW_CONTROL_ERROR)
        self._update_sendable(stream)

    def get_or_create_stream(self, stream_id: int) -> Stream:
        """Return the `Stream` of an open stream."""
        stream = self.streams[stream_id]
        if stream is None:
            stream = Stream(stream_id, None, remote_open=False, send_window=self.initial_window)
            self.streams[stream_id] = stream
        return stream

    # --- from the handler -----------------------------------------------------------------------

    def respond(self, stream_id: int, block: bytes, data: bytes, trailers: bytes) -> None:
        """Send a complete response: headers, data, trailers. The stream must be open and have no response yet."""
        size = len(data)
        streams = self.streams
        if (
            streams[stream_id] is None
            and size <= self.window
            and size <= self.initial_window
            and size <= self._frame_bytes_max
            and self.out_bytes < self._output_bytes_per_turn
            and not self._shrink_table
        ):
            del streams[stream_id]
            self.window -= size
            self.out_bytes += size
            pack = FRAME_HEADER.pack
            self.out += (
                pack(len(block) << 8 | HEADERS, END_HEADERS, stream_id),
                block,
                pack(size << 8, 0, stream_id),
                data,
                pack(len(trailers) << 8 | HEADERS, END_HEADERS | END_STREAM, stream_id),
                trailers,
            )
            return
        self.send_headers(stream_id, block, end_stream=False)
        self.send_data(stream_id, data)
        self.send_trailers(stream_id, trailers)

    def send_headers(self, stream_id: int, block: bytes, *, end_stream: bool) -> None:
        """Send the header block of a response; `end_stream` completes the response."""
        if self._shrink_table:
            self._shrink_table = False
            block = TABLE_SIZE_ZERO + block
        frames = headers_and_continuations(
            stream_id, block, end_stream=end_stream, frame_bytes_max=self._frame_bytes_max
        )
        self.out.append(frames)
        if end_stream:
            stream = self.get_or_create_stream(stream_id)
            stream.ended = True
            self.finished.append(stream)

    def send_data(self, stream_id: int, data: Body) -> None:
        """Queue `data`; it is sent as the windows allow."""
        if not data:
            return
        stream = self.get_or_create_stream(stream_id)
        assert not stream.ended, f"data after the end of stream {stream_id}"
        stream.queued_bytes += len(data)
        if isinstance(data, Spooled):
            stream.queue.append(data)
        else:
            stream.queue.append(memoryview(data) if len(data) > self._frame_bytes_max else data)
            self.unsent_bytes += len(data)
        self._update_sendable(stream)

    def send_trailers(self, stream_id: int, block: bytes) -> None:
        """End the response with trailers, after the queued data."""
        stream = self.get_or_create_stream(stream_id)
        assert not stream.ended, f"trailers after the end of stream {stream_id}"
        stream.ended = True
        stream.queued_trailers = block
        if not stream.queue:
            self._close(stream)

    def end(self, stream_id: int) -> None:
        """End the response without trailers, after the queued data."""
        stream = self.get_or_create_stream(stream_id)
        assert not stream.ended, f"two ends of stream {stream_id}"
        stream.ended = True
        if not stream.queue:
            self._close(stream)

    def discard_queued(self, stream: Stream) -> None:
        """Drop the queued data of a stream that was reset."""
        self.unsent_bytes -= sum([len(piece) for piece in stream.queue if not isinstance(piece, Spooled)])
        stream.queue.clear()
        stream.queued_bytes = 0
        self._sendable.pop(stream.stream_id, None)

    def queued_bytes(self, stream_id: int, notify_below_bytes: int) -> int:
        """Return the bytes queued on a stream.

        If they are `notify_below_bytes` or more, `drained` lists the stream once they are fewer.
        """
        stream = self.get_or_create_stream(stream_id)
        if stream.queued_bytes >= notify_below_bytes:
            stream.notify_below_bytes = notify_below_bytes
        return stream.queued_bytes

    # --- queues ---------------------------------------------------------------------------------

    @property
    def has_sendable(self) -> bool:
        """Whether `send_queued` would send something in a new turn."""
        return bool(self._sendable) and self.window > 0

    @property
    def has_queued(self) -> bool:
        """Whether DATA waits for the client, in memory or in a spool."""
        return bool([stream for stream in self.streams.values() if stream is not None and stream.queue])

    def _update_sendable(self, stream: Stream) -> None:
        """Add the stream to those that can send, or remove it."""
        if stream.queue and stream.send_window > 0:
            self._sendable[stream.stream_id] = stream
        else:
            self._sendable.pop(stream.stream_id, None)

    def send_queued(self) -> None:
        """Move queued data to `out`, one frame per stream in turn, up to the windows and the limit per turn."""
        sendable = self._sendable
        while sendable and self.window > 0 and self.out_bytes < self._output_bytes_per_turn:
            stream_id = next(iter(sendable))
            stream = sendable.pop(stream_id)
            try:
                self._send_frame(stream)
            except SpoolUnreadable:
                self.broken.append(stream_id)
                continue
            if not stream.queue:
                if stream.ended:
                    self._close(stream)
            elif stream.send_window > 0:
                sendable[stream_id] = stream  # last in turn

    def _send_frame(self, stream: Stream) -> None:
        """Send one DATA frame from the front of the stream's queue."""
        room = min(self.window, stream.send_window, self._frame_bytes_max)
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
        last = not stream.queue and stream.ended and stream.queued_trailers is None
        self.out += (_DATA_HEAD.pack(size << 8 | DATA, END_STREAM if last else 0, stream.stream_id), piece)
        self.out_bytes += size
        self.window -= size
        self.unsent_bytes -= size
        stream.send_window -= size
        stream.queued_bytes -= size
        stream.blocked_since = 0
        if stream.queued_bytes < stream.notify_below_bytes:
            stream.notify_below_bytes = 0
            self.drained.append(stream.stream_id)
        if last:
            stream.queued_trailers = b""

    def _close(self, stream: Stream) -> None:
        """Send the trailers, or an empty last DATA frame, unless the last DATA frame has ended the stream."""
        block = stream.queued_trailers
        if block is None:
            self.out.append(frame_header(0, DATA, END_STREAM, stream.stream_id))
        elif block:
            self.out.append(
                headers_and_continuations(
                    stream.stream_id, block, end_stream=True, frame_bytes_max=self._frame_bytes_max
                )
            )
        self.finished.append(stream)
