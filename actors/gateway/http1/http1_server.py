"""HTTP/1.1 on the client port: `Http1Protocol` serves the connections, and uvicorn those that become WebSockets.

The same application serves HTTP/2 requests that are not gRPC. It is built on another thread at the first such request;
`tools.launch` has already imported the libraries.

Invariants: a connection is in `pending` or in the server's list, never in both; nothing is read from a pending one.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from actors.gateway.http.asgi_over_http2 import AsgiApp, AsgiBridge, PageQueue
from actors.gateway.http1.http1_parser_and_keep_alive import DirectApi, Http1Protocol, Http1Server
from actors.gateway.http2.connection import Http2Connection, Http2Handler
from actors.gateway.sharing.holder import Holder
from actors.runtime.connection_errors import report_error

if TYPE_CHECKING:
    from uvicorn.config import Config
    from uvicorn.server import ServerState


class _PendingConnection(asyncio.Protocol):
    """A connection that waits until the libraries are loaded."""

    def __init__(self, stack: "HttpStack", transport: asyncio.Transport, holder: Holder) -> None:
        self.transport = transport
        self.holder = holder
        self.lost = False
        self._stack = stack

    def connection_lost(self, exc: Exception | None) -> None:
        """The client has disconnected."""
        self.lost = True
        self._stack.pending.pop(self, None)


class HttpStack:
    """The HTTP libraries, loaded on demand, and their connections."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, make_app: Callable[[], AsgiApp], direct: DirectApi | None = None
    ) -> None:
        """`make_app` imports and builds the application; it is called once, on another thread."""
        self._loop = loop
        self._make_app = make_app
        self._server = Http1Server(loop, direct)
        self._loading: asyncio.Future[tuple[Config, ServerState]] | None = None
        self._loaded: tuple[Config, ServerState] | None = None
        self._app: AsgiApp | None = None
        self.pending: dict[_PendingConnection, None] = {}
        self._pages = PageQueue(loop)

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self.pending) + len(self._server.connections)

    # --- loading ----------------------------------------------------------------------------------

    def _load(self) -> "tuple[Config, ServerState]":
        """Import the libraries and build the application; runs on another thread."""
        from actors.gateway.http1.websockets import configure_uvicorn

        self._app = app = self._make_app()
        return configure_uvicorn(app, self._server.connections)

    async def app(self) -> AsgiApp:
        """Return the application; load it first if necessary."""
        if self._loaded is None:
            if self._loading is None:
                self._loading = self._loop.run_in_executor(None, self._load)
            self._loaded = await asyncio.shield(self._loading)
        assert self._app is not None, "_load sets it"
        return self._app

    # --- HTTP/1.1 ---------------------------------------------------------------------------------

    def serve_connection(self, transport: asyncio.Transport, holder: Holder) -> None:
        """Take over a connection before anything is read from it."""
        pending = _PendingConnection(self, transport, holder)
        transport.set_protocol(pending)
        self.pending[pending] = None
        if self._loaded is not None:
            self._serve(pending, *self._loaded)
            return
        transport.pause_reading()
        task = self._loop.create_task(self._serve_later(pending))
        task.add_done_callback(partial(self._on_served, transport))

    async def _serve_later(self, pending: _PendingConnection) -> None:
        await self.app()
        assert self._loaded is not None, "app() sets it"
        if not pending.lost and not pending.transport.is_closing():
            self._serve(pending, *self._loaded)
            pending.transport.resume_reading()

    def _on_served(self, transport: asyncio.Transport, task: "asyncio.Task[None]") -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):
            report_error(error, "connection")
            transport.abort()

    def _serve(self, pending: _PendingConnection, config: "Config", state: "ServerState") -> None:
        from actors.gateway.http1.websockets import open_websocket

        self.pending.pop(pending, None)
        transport = pending.transport
        upgrade = partial(open_websocket, config, state, transport, pending.holder)
        protocol = Http1Protocol(self._server, transport, config.loaded_app, pending.holder, upgrade)
        transport.set_protocol(cast("asyncio.Protocol", protocol))

    def has_request(self, protocol: object) -> bool:
        """Return whether the connection of a protocol has received an HTTP/1.1 request or is a WebSocket."""
        if isinstance(protocol, Http1Protocol):
            return protocol.has_request
        return not isinstance(protocol, _PendingConnection)

    def buffered_message_bytes(self, protocol: object) -> int:
        """Return the bytes of requests, or of an incomplete WebSocket message."""
        if isinstance(protocol, Http1Protocol):
            return protocol.buffered_bytes
        buffer = getattr(protocol, "buffer", None)
        return 0 if buffer is None else int(buffer.length)

    def close_if_idle(self, protocol: object, now: int) -> None:
        """Close a connection that has been without a request for too long; WebSockets have pings instead."""
        if isinstance(protocol, Http1Protocol):
            protocol.close_if_idle(now)

    # --- HTTP/2 -----------------------------------------------------------------------------------

    def other_http_requests(
        self, http2: Http2Connection, on_output: Callable[[], None], holder: Holder
    ) -> Http2Handler:
        """Return the handler for the requests of one HTTP/2 connection that are not gRPC."""
        return AsgiBridge(self._pages, self.app, http2, on_output, holder)

    # --- ending -----------------------------------------------------------------------------------

    def drain(self) -> None:
        """Close idle connections now, and the others after their response."""
        for pending in list(self.pending):
            pending.transport.close()
        for protocol in self._protocols():
            # `shutdown` must not be called for a WebSocket that is already closing.
            if not protocol.transport.is_closing():
                protocol.shutdown()

    def stop(self) -> None:
        """Close all connections."""
        for pending in list(self.pending):
            pending.transport.close()
        for protocol in self._protocols():
            protocol.transport.close()

    def _protocols(self) -> list[Any]:
        return list(self._server.connections)
