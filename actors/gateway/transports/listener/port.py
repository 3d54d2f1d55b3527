"""The client port: gRPC and HTTP on one listening socket.

The first bytes of a connection select HTTP/2 or HTTP/1.1. With TLS, `actors.tls` does the handshake first.

Invariants:
* there are at most `max_connections` connections; at the limit, one of the largest holder is closed;
* with TLS, plain-text requests are served only if the port also has an http URL.
"""

import asyncio
import resource
import socket
from collections.abc import Callable
from functools import partial
from typing import Final, cast

import structlog

from actors.gateway.apis.rpc import GrpcServerState
from actors.gateway.core.sharing import FairQueue, Holder, SharedLimit, address_of
from actors.gateway.services.clients import ClientConnection
from actors.gateway.transports.http1.socket import Http1Socket
from actors.gateway.transports.http2.asgi import PageQueue
from actors.gateway.transports.http2.limits import Http2Limits
from actors.gateway.transports.listener.http2 import Http2Socket
from actors.links.sockets import describe_address
from actors.runtime.connection_errors import run_for
from actors.runtime.scheduler import Task
from actors.runtime.sockets import BACKLOG_CONNECTIONS, listen, log_free_port, remove_socket_file
from actors.tls.contexts import ServerTls
from actors.tls.transport import Handshakes, TlsConnection
from config.cluster import LimitsConfig
from protocol.types import Millis

LISTEN_RETRY_S: Final = 0.05
SWEEP_S: Final = 5.0
"""The interval between two checks for stalled connections."""
UNDETECTED_CONNECTIONS_MAX: Final = 2000
"""Connections that have not shown their protocol. One more evicts the oldest of them."""
HTTP2_START: Final = b"PRI * HTTP/2.0\r\n"
"""The part of the HTTP/2 preface that selects the protocol; `Http2Connection` checks the rest."""
HTTP1_METHODS: Final = tuple(
    method + b" "
    for method in (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH", b"TRACE", b"CONNECT")
)
"""An HTTP/1.1 connection begins with one of these."""
SILENT_SWEEPS_MAX: Final = 12
"""After this many checks for stalled connections a connection that has not shown its protocol is closed."""


class _Undetected(asyncio.Protocol):
    """A connection whose protocol is not known yet."""

    def __init__(self, client_port: ClientPort, common_name: str = "") -> None:
        self._client_port = client_port
        self._common_name = common_name
        self._data = b""
        self._sweeps = 0
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Wait for the first bytes, or close the connection if there is no place for it."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's has no common base
        run_for(self, partial(self._admit, transport))

    def _admit(self, transport: asyncio.BaseTransport) -> None:
        if not self._client_port.admit(self, transport):
            self.abort()

    def data_received(self, data: bytes) -> None:
        """Choose the protocol when there are enough bytes."""
        self._data = data = self._data + data
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        is_http2 = data.startswith(HTTP2_START)
        if is_http2 or data.startswith(HTTP1_METHODS):
            self._client_port.remove(self)
            self._client_port.serve(transport, data, self._common_name, is_http2=is_http2)
        elif not any(start.startswith(data) for start in (HTTP2_START, *HTTP1_METHODS)):
            transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._client_port.remove(self)

    def sweep(self, _now: int) -> None:
        """Close the connection after `SILENT_SWEEPS_MAX` checks."""
        self._sweeps += 1
        if self._sweeps > SILENT_SWEEPS_MAX:
            self.close()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    @property
    def buffered_bytes(self) -> int:
        return len(self._data)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def evict(self) -> None:
        self.abort()


Connection = _Undetected | TlsConnection | Http2Socket | Http1Socket


class ClientPort:
    """The listener for gRPC and HTTP."""

    def __init__(
        self,
        address: str,
        shared: GrpcServerState,
        pages: PageQueue,
        limits: LimitsConfig,
        tls: ServerTls | None = None,
        *,
        tls_is_optional: bool = False,
    ) -> None:
        """With `tls`, plain-text connections are refused, unless `tls_is_optional`."""
        self.port = 0
        """The port in use after `start`; 0 for a socket file."""
        self.http2_limits = Http2Limits(limits.max_concurrent_streams, limits.max_queue_delay_ms)
        self.may_listen: Callable[[], bool] | None = None
        """If set, the port opens only when this is true, and waits for its address to be free."""
        self.undetected_max = UNDETECTED_CONNECTIONS_MAX
        self.connections: dict[Connection, Millis] = {}
        """The connections, with the time at which they were registered."""
        self.undetected: dict[Connection, None] = {}
        """Those that have not shown their protocol, oldest first."""
        connections_max = min(limits.max_connections, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2)
        self._limit: SharedLimit[Connection] = SharedLimit(connections_max, self._evict)
        self._address = address
        self._shared = shared
        self._dispatcher = shared.dispatcher
        self._loop = shared.dispatcher.loop
        self._metrics = shared.dispatcher.core.metrics
        self._pages = pages
        self._limits = limits
        self._handshakes = None if tls is None else Handshakes(self._loop, tls, self._metrics)
        self._shaking: FairQueue[TlsConnection] = FairQueue()
        self._handshake_task = Task(shared.dispatcher.core.scheduler, self._continue_handshake)
        self._tls_is_optional = tls_is_optional
        self._server: asyncio.Server | None = None
        self._sweeper: asyncio.TimerHandle | None = None
        self._draining = False

    # --- for the loop -----------------------------------------------------------------------------

    def start(self) -> None:
        if self.may_listen is None:
            self._loop.run_until_complete(self._listen())
        else:
            self._opening = self._loop.create_task(self._listen_later(self.may_listen))

    async def _listen_later(self, may_listen: Callable[[], bool]) -> None:
        has_failed = False
        while self._server is None and not self._draining:
            try:
                if may_listen():
                    await self._listen()
            except OSError as error:
                if not has_failed:
                    structlog.get_logger().warning("port_awaited", address=self._address, reason=error.strerror)
                has_failed = True
            await asyncio.sleep(LISTEN_RETRY_S)

    async def _listen(self) -> None:
        listener = listen(self._address, self._limits)
        name = listener.getsockname()
        self.port = name[1] if isinstance(name, tuple) else 0
        log_free_port(self._address, listener)
        create = self._loop.create_unix_server if listener.family is socket.AF_UNIX else self._loop.create_server
        self._server = await create(self._protocol_factory, sock=listener, backlog=BACKLOG_CONNECTIONS)
        self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)

    def drain(self) -> None:
        """Stop listening; close each connection after its last response."""
        self._draining = True
        if self._server is not None:
            self._server.close()
        self._shared.health.stop_serving()
        for connection in list(self.connections):
            if isinstance(connection, Http2Socket | Http1Socket):
                connection.drain()
            else:
                connection.close()

    @property
    def idle(self) -> bool:
        return not self.connections

    def stop(self) -> None:
        if self._sweeper is not None:
            self._sweeper.cancel()
        if self._server is not None:
            self._server.close()
            remove_socket_file(self._address)
        for connection in list(self.connections):
            connection.close()

    def _sweep(self) -> None:
        now = self._dispatcher.now_ms()
        for connection in list(self.connections):
            run_for(connection, partial(connection.sweep, now))
        self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)

    def client_connections(self) -> list[ClientConnection]:
        now = self._dispatcher.now_ms()
        return [
            connection.describe(now - since)
            for connection, since in self.connections.items()
            if isinstance(connection, Http2Socket | Http1Socket)
        ]

    def buffering_connections(self) -> dict[Holder, Connection]:
        return {self._limit.holder_of(connection): connection for connection in self.connections}

    # --- the life of a connection -----------------------------------------------------------------

    def _protocol_factory(self) -> asyncio.Protocol:
        return _Undetected(self) if self._handshakes is None else TlsConnection(self, self._handshakes)

    def admit(self, connection: _Undetected | TlsConnection, transport: asyncio.BaseTransport) -> bool:
        """Register a connection whose protocol is not known; return False if there is no place for it."""
        if len(self.undetected) >= self.undetected_max:
            self._evict(next(iter(self.undetected)))
        if self._draining or not self._add(connection, self._new_holder(transport, "")):
            self._metrics.count("actd_connections_refused_total")
            return False
        self.undetected[connection] = None
        return True

    def plan_handshake(self, connection: TlsConnection) -> None:
        self._shaking.append(self._limit.holder_of(connection).path, connection)
        self._handshake_task.plan()
        self._dispatcher.plan_turn()

    def _continue_handshake(self) -> bool:
        if self._shaking:
            connection = self._shaking.popleft()
            run_for(connection, connection.continue_handshake)
        return bool(self._shaking)

    def protocol_after_handshake(self, common_name: str) -> asyncio.Protocol:
        return _Undetected(self, common_name)

    def protocol_without_tls(self) -> asyncio.Protocol | None:
        """Return the protocol for a connection that begins without TLS; None if the port requires TLS."""
        return _Undetected(self) if self._tls_is_optional else None

    def serve(self, transport: asyncio.Transport, data: bytes, common_name: str, *, is_http2: bool) -> None:
        """Serve a connection that has begun with `data`, in the place that its undetected form has just given up."""
        holder, limits = self._new_holder(transport, common_name), self.http2_limits
        connection = (
            Http2Socket(transport, holder, self._shared, limits, self._pages, self.remove)
            if is_http2
            else Http1Socket(self._dispatcher, transport, holder, self._pages.app, limits.stall_ms_max, self.remove)
        )
        self._add(connection, holder)
        transport.set_protocol(cast("asyncio.Protocol", connection))
        connection.data_received(data)

    def _new_holder(self, transport: asyncio.BaseTransport, common_name: str) -> Holder:
        peer = transport.get_extra_info("peername")
        return Holder(address_of(peer), self._dispatcher.now_ms(), common_name, describe_address(peer))

    def _add(self, connection: Connection, holder: Holder) -> bool:
        has_place = self._limit.take(holder, connection)
        if has_place:
            self.connections[connection] = self._dispatcher.now_ms()
        return has_place

    def _evict(self, connection: Connection) -> None:
        self._metrics.count("actd_idle_connections_evicted_total")
        self.remove(connection)
        connection.evict()

    def remove(self, connection: Connection) -> None:
        self.connections.pop(connection, None)
        self.undetected.pop(connection, None)
        self._limit.release(connection)
        if isinstance(connection, TlsConnection):
            self._shaking.discard(connection)
