"""The socket of an HTTP/1.1 connection: limits what is read and buffered for a client.

It is the protocol of the socket and the transport of the next protocol: that of HTTP/1.1 or of a WebSocket.

Invariants:
* the next protocol gets `PIECE_BYTES` at a time, and the loop serves other sockets in between;
* output is written once per turn of the loop, because some clients expect a short response in one piece;
* nothing is read from a client that does not read;
* a client that reads nothing for `stall_ms_max`, or whose first request takes over `REQUEST_MS_MAX`, is disconnected.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from actors.gateway.core.dispatcher import Flushable, Receiver
from actors.gateway.sharing.holder import Holder
from actors.runtime.connection_errors import run_for

PIECE_BYTES: Final = 2 * 1024
"""Small pieces, because every six bytes can contain a chunk or a WebSocket message."""
WRITE_HIGH_BYTES: Final = 256 * 1024
"""With more unsent bytes, the application waits and the socket is not read."""
WRITE_LOW_BYTES: Final = 64 * 1024
REQUEST_MS_MAX: Final = 60_000
"""The time limit for the first request."""


class Loop(Protocol):
    """The part of `Dispatcher` that this module uses."""

    @property
    def overdue(self) -> bool:
        """See `Dispatcher.overdue`."""
        ...

    def receive_in_pieces(self, connection: Receiver) -> bool:
        """See `Dispatcher.receive_in_pieces`."""
        ...

    def mark_dirty(self, connection: Flushable) -> None:
        """See `Dispatcher.mark_dirty`."""
        ...


class ProtocolInspector(Protocol):
    """Returns information about the next protocols."""

    def has_request(self, protocol: object) -> bool:
        """Return whether the protocol has received a request."""
        ...

    def buffered_message_bytes(self, protocol: object) -> int:
        """Return the bytes of an incomplete message that the protocol buffers."""
        ...

    def close_if_idle(self, protocol: object, now: int) -> None:
        """Close the connection if it has been without a request for too long."""
        ...


class Http1Connection:
    """One connection: an asyncio protocol and transport. It has no base classes, so that it can be compiled."""

    def __init__(
        self,
        loop: Loop,
        raw: asyncio.Transport,
        holder: Holder,
        now: int,
        stall_ms_max: int,
        inspector: ProtocolInspector,
        on_lost: Callable[["Http1Connection"], None],
    ) -> None:
        """`on_lost` is called when the socket is closed."""
        self.holder = holder
        self._loop = loop
        self._raw = raw
        self._progress_at = now
        """When the connection began, or when the number of unsent bytes last decreased."""
        self._stall_ms_max = stall_ms_max
        self._inspector = inspector
        self._on_lost = on_lost
        self._protocol = asyncio.Protocol()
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
        """Pass data on in pieces."""
        if len(data) > PIECE_BYTES or self._unread or self._reading_paused or self._loop.overdue:
            self._unread += data
            self._deliver()
        else:
            self._protocol.data_received(data)

    def _deliver(self) -> None:
        if self._unread and not self._queued and not self._reading_paused:
            self._queued = True
            self._queued = not self._loop.receive_in_pieces(self)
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

    def eof_received(self) -> None:
        """Notify the next protocol that the client sends nothing more."""
        self._protocol.eof_received()

    def pause_writing(self) -> None:
        """Stop reading as well: a client that does not read could otherwise cause an unlimited number of pongs."""
        self._writing_paused = True
        self._protocol.pause_writing()
        self._update_reading()

    def resume_writing(self) -> None:
        """Read again."""
        self._writing_paused = False
        self._protocol.resume_writing()
        self._update_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the next protocol that the connection is closed."""
        self._unread = b""
        self._on_lost(self)
        self._protocol.connection_lost(exc)

    @property
    def peer(self) -> object:
        """The client's address and port; something else for a socket file."""
        return self._raw.get_extra_info("peername")

    # --- for the client port ----------------------------------------------------------------------

    @property
    def has_sent_request(self) -> bool:
        """Whether the client has sent a request."""
        return self._inspector.has_request(self._protocol)

    @property
    def buffered_bytes(self) -> int:
        """The bytes buffered for the client."""
        return (
            len(self._unread)
            + self._raw.get_write_buffer_size()
            + self._inspector.buffered_message_bytes(self._protocol)
        )

    def sweep(self, now: int) -> None:
        """Close the connection if its first request takes too long or its client does not read."""
        unsent = self._raw.get_write_buffer_size()
        if unsent < self._unsent or (not unsent and self.has_sent_request):
            self._progress_at = now
        self._unsent = unsent
        if now - self._progress_at > (self._stall_ms_max if unsent else REQUEST_MS_MAX):
            self.abort()
        elif self.has_sent_request:
            self._inspector.close_if_idle(self._protocol, now)

    def evict(self) -> None:
        """Close the connection to make room for another."""
        self.abort()

    # --- for the next protocol --------------------------------------------------------------------

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the protocol that receives the data."""
        self._protocol = cast("asyncio.Protocol", protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol that receives the data."""
        return self._protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return information about the socket."""
        return self._raw.get_extra_info(name, default)

    def pause_reading(self) -> None:
        """Stop passing data on."""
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
        """Return whether the connection is closed or closing."""
        return self._raw.is_closing()

    def write(self, data: bytes) -> None:
        """Send data at the end of the turn, or now if there is much of it, so that a slow client pauses the writer."""
        self._output.append(data)
        self._output_bytes += len(data)
        if self._output_bytes >= WRITE_LOW_BYTES:
            self._write_output()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.mark_dirty(self)

    def flush(self) -> None:
        """Write the output of this turn."""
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
        """Close immediately."""
        self._raw.abort()
