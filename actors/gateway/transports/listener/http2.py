"""The socket of an HTTP/2 connection: limits what is read and buffered for a client.

Invariants: a connection with little output writes once per turn; nothing is read from a client that does not read.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from actors.gateway.apis.rpc import GrpcServerState
from actors.gateway.core.sharing import Holder
from actors.gateway.services.clients import ClientConnection
from actors.gateway.transports.grpc.connection import GrpcConnection
from actors.gateway.transports.http2.asgi import AsgiBridge, PageQueue
from actors.gateway.transports.http2.connection import BANDWIDTH_PING_DELAY_S, Http2Connection
from actors.gateway.transports.http2.frames import FRAME_BYTES_DEFAULT
from actors.gateway.transports.http2.limits import Http2Limits
from actors.runtime.connection_errors import run_for

RECEIVE_PIECE_BYTES: Final = 4 * 1024
"""Bytes processed of one connection before the next check of the time, unless a frame is longer: some 100 requests."""
WRITE_HIGH_BYTES: Final = 1024 * 1024
"""With more unsent bytes in a socket, we neither write to it nor read from it; output waits in the stream queues."""
WRITE_LOW_BYTES: Final = 128 * 1024


class Http2Socket:
    """The asyncio protocol of an `Http2Connection`. It has no base class, so that it can be compiled."""

    def __init__(
        self,
        transport: asyncio.Transport,
        holder: Holder,
        shared: GrpcServerState,
        limits: Http2Limits,
        pages: PageQueue,
        on_lost: Callable[[Http2Socket], None],
    ) -> None:
        """`on_lost` is called when the socket is closed."""
        self.holder = holder
        self._dispatcher = shared.dispatcher
        self._limits = limits
        self._on_lost = on_lost
        self._transport = transport
        self._flush_scheduled = False
        self._paused = False
        self._ping_timer_runs = False
        self._stalled_at = 0
        self._stalled_bytes = 0
        self._unread = b""
        """Received bytes; those before `_read_to` have been processed."""
        self._read_to = 0
        self._queued = False
        """Whether the loop will process more of `_unread`; until then the socket is not read."""
        self._scheduler = shared.dispatcher.core.scheduler
        self._lap_began_s = 0.0
        self._http2 = Http2Connection(self._dispatcher.now_ms(), limits)
        self._http2.expansion.bytes_per_turn = FRAME_BYTES_DEFAULT
        bridge = AsgiBridge(pages, self._http2, self._schedule_flush, holder)
        self._http2.handler = self._grpc = GrpcConnection(shared, self._http2, bridge, self._schedule_flush, holder)
        transport.set_write_buffer_limits(WRITE_HIGH_BYTES, WRITE_LOW_BYTES)

    def data_received(self, data: bytes) -> None:
        """Process `data`; the output is written at the end of the turn."""
        if self._http2.lag.lag_ms and not self._queued:
            self._http2.lag.note_idle(self._lap_ms())
        if len(data) > RECEIVE_PIECE_BYTES or self._queued or self._dispatcher.overdue:
            self._receive_in_pieces(data)
            return
        self._receive(data)
        if self._has_work:
            self._receive_in_pieces(b"")
            return
        # Usually `data` is a request: its response marks this connection later.
        if self._http2.needs_flush:
            self._schedule_flush()

    @property
    def _has_work(self) -> bool:
        """Whether something is left of the pieces so far."""
        return self._http2.is_interrupted or bool(self._grpc.unprocessed_streams)

    def _receive(self, data: bytes) -> None:
        self._http2.receive(data, self._dispatcher.now_ms())
        if self._http2.has_delayed_ping and not self._ping_timer_runs:
            self._ping_timer_runs = True
            self._dispatcher.loop.call_later(BANDWIDTH_PING_DELAY_S, run_for, self, self._answer_ping)

    def _answer_ping(self) -> None:
        self._ping_timer_runs = False
        self._http2.answer_delayed_ping()
        self._schedule_flush()

    def _receive_in_pieces(self, data: bytes) -> None:
        self._unread = self._unread[self._read_to :] + data
        self._read_to = 0
        if self._queued:
            return
        self._lap_ms()
        if not self._dispatcher.receive_in_pieces(self):
            self._queued = True
            self._transport.pause_reading()

    def receive_piece(self) -> bool:
        """Process the next piece; return whether there is more."""
        if self._http2.expansion.must_wait:
            self._http2.expansion.pay()
        elif self._grpc.unprocessed_streams:
            self._grpc.process_more()
        elif self._http2.is_interrupted:
            self._receive(b"")
        else:
            begin = self._read_to
            self._read_to += max(RECEIVE_PIECE_BYTES, self._http2.missing_bytes)
            self._receive(self._unread[begin : self._read_to])
        lap_ms = self._lap_ms()
        if len(self._unread) > RECEIVE_PIECE_BYTES or self._has_work:  # with less, it has only waited for others
            self._http2.note_wait(lap_ms)
        self._schedule_flush()
        if self._read_to < len(self._unread) or self._has_work:
            return True
        self._unread = b""
        self._read_to = 0
        if self._queued:
            self._queued = False
            self._resume_reading()
        return False

    def _lap_ms(self) -> float:
        """Return the time since the last call."""
        began_s, self._lap_began_s = self._lap_began_s, self._scheduler.clock()
        return 1000 * (self._lap_began_s - began_s)

    def _resume_reading(self) -> None:
        if not self._paused and not self._queued and not self._transport.is_closing():
            self._transport.resume_reading()

    def _schedule_flush(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._dispatcher.mark_dirty(self, is_bulk=self._http2.has_bulk_output)

    def flush(self) -> None:
        """Write the pending output, unless the client does not read."""
        self._flush_scheduled = False
        if self._transport.is_closing() or (self._paused and not self._http2.closed):
            return
        output = self._http2.take_output()
        if output:
            self._transport.write(output)
        if self._http2.closed:
            self._transport.close()
        elif self._http2.has_more_output and not self._paused:
            self._schedule_flush()

    def eof_received(self) -> None:
        """Let the transport close."""

    def pause_writing(self) -> None:
        """Stop reading as well, so that a client that does not read cannot make us buffer more for it."""
        self._paused = True
        if not self._queued:
            self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._paused = False
        self._resume_reading()
        self._schedule_flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the open calls of this connection."""
        self._on_lost(self)
        self._unread = b""
        self._http2.lost()

    def describe(self, connected_ms: int) -> ClientConnection:
        streams, name = self._grpc.open_streams, self.holder.common_name
        return ClientConnection("gRPC", self.holder, name, connected_ms, 0, streams, self.buffered_bytes)

    @property
    def buffered_bytes(self) -> int:
        here = len(self._unread) + self._transport.get_write_buffer_size()
        return here + self._http2.buffered_bytes + self._grpc.buffered_bytes

    def abort(self) -> None:
        self._transport.abort()

    def drain(self) -> None:
        """Send GOAWAY and finish the open streams."""
        self._http2.drain()
        self._schedule_flush()

    def evict(self) -> None:
        """Send GOAWAY, so that the client reconnects for its next request, and close the connection."""
        self._http2.drain()
        self._transport.write(self._http2.take_output())
        if self._transport.get_write_buffer_size():
            self._transport.abort()  # a client that does not read would keep the descriptor
        else:
            self._transport.close()

    def close(self) -> None:
        """Close the socket after the pending output is written."""
        self._transport.close()

    def sweep(self, now: int) -> None:
        """End streams and connections whose client makes no progress."""
        if self._http2.closed:
            self._transport.abort()  # the client had one sweep interval to read the last output
            return
        self._http2.check_stalls(now)
        if self._http2.needs_flush:
            self._schedule_flush()
        unsent = self._transport.get_write_buffer_size() if self._paused else 0
        if not unsent or unsent != self._stalled_bytes:
            self._stalled_at = now
            self._stalled_bytes = unsent
        elif now - self._stalled_at > self._limits.stall_ms_max:
            self._transport.abort()
