"""The socket of an HTTP/1.1 connection: limits what is read and buffered for a client.

It is the protocol of the socket, and the transport of the next protocol: `Http1Connection` or `WebSocketConnection`.

Invariants:
* the next protocol gets `PIECE_BYTES` at a time, and the loop serves other sockets in between;
* output is written once per turn of the loop, because some clients expect a short response in one piece;
* nothing is read from a client that does not read;
* a client that reads nothing for `stall_ms_max` is disconnected.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, cast

from actors.gateway.apis.asgi import AsgiApp
from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.core.sharing import Holder
from actors.gateway.services.clients import ClientConnection
from actors.gateway.transports.http1.connection import Http1Connection
from actors.gateway.transports.http1.websocket import WebSocketConnection
from actors.runtime.connection_errors import run_for

PIECE_BYTES: Final = 2 * 1024
"""Small pieces, because every six bytes can contain a chunk or a WebSocket message."""
WRITE_HIGH_BYTES: Final = 256 * 1024
"""With more unsent bytes, the application waits and the socket is not read."""
WRITE_LOW_BYTES: Final = 64 * 1024


class Http1Socket:
    """As much of an asyncio protocol and transport as the socket and the next protocol use."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        raw: asyncio.Transport,
        holder: Holder,
        app: AsgiApp,
        stall_ms_max: int,
        on_lost: Callable[[Http1Socket], None],
    ) -> None:
        """`on_lost` is called when the socket is closed."""
        self.holder = holder
        self._dispatcher = dispatcher
        self._raw = raw
        self._app = app
        self._stall_ms_max = stall_ms_max
        self._on_lost = on_lost
        self._protocol: Http1Connection | WebSocketConnection
        self._protocol = Http1Connection(cast("asyncio.Transport", self), app, holder, self._open_websocket)
        self._progress_at: int = dispatcher.now_ms()
        """When no bytes were unsent, or their number last decreased."""
        self._unread = b""
        self._queued = False
        """Whether the loop will call `receive_piece`."""
        self._reading_paused = False
        """Whether the next protocol has paused reading."""
        self._writing_paused = False
        """Whether the client does not read."""
        self._unsent = 0
        self._output: list[bytes] = []
        """Output of this turn."""
        self._output_bytes = 0
        self._flush_scheduled = False
        raw.set_write_buffer_limits(WRITE_HIGH_BYTES, WRITE_LOW_BYTES)

    # --- from the socket --------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if len(data) > PIECE_BYTES or self._unread or self._reading_paused or self._dispatcher.overdue:
            self._unread += data
            self._deliver()
        else:
            self._protocol.data_received(data)

    def _deliver(self) -> None:
        if self._unread and not self._queued and not self._reading_paused:
            self._queued = True
            self._queued = not self._dispatcher.receive_in_pieces(self)
        self._update_reading()

    def receive_piece(self) -> bool:
        """Pass the next piece on; return whether another can follow."""
        data, self._unread = self._unread[:PIECE_BYTES], self._unread[PIECE_BYTES:]
        if data and not self._raw.is_closing():
            self._protocol.data_received(data)
        if self._unread and not self._reading_paused:
            return True
        self._queued = False
        self._update_reading()
        return False

    def _update_reading(self) -> None:
        """Read from the socket only if `_unread` is empty, the next protocol wants more and the client reads."""
        if self._raw.is_closing():
            return
        if self._unread or self._reading_paused or self._writing_paused:
            self._raw.pause_reading()
        else:
            self._raw.resume_reading()

    def _open_websocket(self, head: bytes) -> None:
        websocket = WebSocketConnection(self._app, self.holder)
        websocket.connection_made(cast("asyncio.Transport", self))
        self._protocol = websocket
        websocket.data_received(head)

    def eof_received(self) -> None:
        """Let the transport close."""

    def pause_writing(self) -> None:
        """Stop reading as well: a client that does not read could otherwise cause an unlimited number of pongs."""
        self._writing_paused = True
        self._protocol.pause_writing()
        self._update_reading()

    def resume_writing(self) -> None:
        self._writing_paused = False
        self._protocol.resume_writing()
        self._update_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._unread = b""
        self._on_lost(self)
        self._protocol.connection_lost(exc)

    # --- for the client port ----------------------------------------------------------------------

    @property
    def buffered_bytes(self) -> int:
        return len(self._unread) + self._raw.get_write_buffer_size() + self._protocol.buffered_bytes

    def describe(self, connected_ms: int) -> ClientConnection:
        return ClientConnection("HTTP", self.holder, self.holder.common_name, connected_ms, 0, (), self.buffered_bytes)

    def sweep(self, now: int) -> None:
        """Close the connection if its client does not read, or sends no request."""
        unsent = self._raw.get_write_buffer_size()
        if unsent < self._unsent or not unsent:
            self._progress_at = now
        self._unsent = unsent
        if now - self._progress_at > self._stall_ms_max:
            self.abort()
        else:
            self._protocol.close_if_idle(now)

    def drain(self) -> None:
        """Close the connection now if it is idle, else after its response."""
        if not self.is_closing():  # uvicorn cannot shut down a WebSocket twice
            self._protocol.shutdown()

    def evict(self) -> None:
        self.abort()

    # --- for the next protocol --------------------------------------------------------------------

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._raw.get_extra_info(name, default)

    def pause_reading(self) -> None:
        self._reading_paused = True
        self._update_reading()

    def resume_reading(self) -> None:
        """Pass data on again, but only after this call, because the caller may still be processing data."""
        if self._reading_paused:
            self._reading_paused = False
            if self._unread:
                asyncio.get_running_loop().call_soon(run_for, self, self._deliver)
            else:
                self._update_reading()

    def is_closing(self) -> bool:
        return self._raw.is_closing()

    def write(self, data: bytes) -> None:
        """Send data at the end of the turn, or now if there is much of it, so that a slow client pauses the writer."""
        if len(data) >= WRITE_LOW_BYTES:
            self._write_output()  # joined with its head, a page that thousands share would be copied for each
        self._output.append(data)
        self._output_bytes += len(data)
        if self._output_bytes >= WRITE_LOW_BYTES:
            self._write_output()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self._dispatcher.mark_dirty(self)

    def flush(self) -> None:
        self._flush_scheduled = False
        self._write_output()

    def _write_output(self) -> None:
        output, self._output = self._output, []
        self._output_bytes = 0
        if output and not self._raw.is_closing():
            self._raw.write(b"".join(output))

    def close(self) -> None:
        """Close after the pending output."""
        self._write_output()
        self._raw.close()

    def abort(self) -> None:
        self._raw.abort()
