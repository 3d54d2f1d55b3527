"""The client port: gRPC and HTTP on one listening socket.

`protocol_detection` selects HTTP/2 (`actors.gateway.listener.http2_buffers_and_stalls`) or HTTP/1.1
(`actors.gateway.http1.http1_server`). With TLS, `actors.tls.client_port_handshake` does the handshake first.
This module owns the listening socket and the timer of the checks for stalls.
`actors.gateway.listener.connection_limits` limits the number of connections.

Invariant: with TLS, plain-text requests are served only if the port also has an http URL.
"""

import asyncio
import socket
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol, cast

from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.grpc.method_metrics import GrpcServerState
from actors.gateway.http1.http1_buffers_and_stalls import Http1Connection, ProtocolInspector
from actors.gateway.http2.connection import Http2Connection, Http2Handler
from actors.gateway.http2.size_and_flood_limits import Http2Limits
from actors.gateway.listener.connection_limits import UNDETECTED_CONNECTIONS_MAX, ConnectionTable
from actors.gateway.listener.http2_buffers_and_stalls import (
    Http2Protocol,
)
from actors.gateway.listener.protocol_detection import ProtocolDetector
from actors.gateway.services.client_list_service import ClientConnection
from actors.gateway.sharing.holder import Holder, address_of
from actors.links.socket_options import describe_address
from actors.runtime.connection_errors import run_for
from actors.runtime.listening_sockets import BACKLOG_CONNECTIONS, listen, log_free_port, remove_socket_file
from actors.tls.client_port_handshake import Handshakes, TlsConnection
from actors.tls.ssl_contexts import ServerTls
from config.cluster_settings import LimitsConfig

SWEEP_S: Final = 5.0
"""The interval between two checks for stalled connections."""


class Http1Stack(ProtocolInspector, Protocol):
    """Serves HTTP/1.1 connections, and requests on HTTP/2 connections that are not gRPC."""

    def serve_connection(self, transport: asyncio.Transport, holder: Holder) -> None:
        """Take over a connection before anything is read from it."""
        ...

    def other_http_requests(
        self, http2: Http2Connection, on_output: Callable[[], None], holder: Holder
    ) -> Http2Handler:
        """Return the handler for the requests of one HTTP/2 connection that are not gRPC."""
        ...

    @property
    def connections(self) -> int:
        """The number of open connections."""
        ...

    def drain(self) -> None:
        """Close idle connections now, and the others after their response."""
        ...

    def stop(self) -> None:
        """Close all connections."""
        ...


class ClientPort:
    """The listener for gRPC and HTTP."""

    def __init__(
        self,
        loop: Dispatcher,
        address: str,
        shared: GrpcServerState,
        http1: Http1Stack,
        limits: LimitsConfig,
        http2_limits: Http2Limits | None = None,
        tls: ServerTls | None = None,
        undetected_connections_max: int = UNDETECTED_CONNECTIONS_MAX,
        *,
        tls_is_optional: bool = False,
    ) -> None:
        """With `tls`, plain-text connections are refused, unless `tls_is_optional`."""
        self.loop = loop
        self.shared = shared
        self.http1 = http1
        self.http2_limits = http2_limits or Http2Limits(max_concurrent_streams=limits.max_concurrent_streams)
        self.table: ConnectionTable[Connection] = ConnectionTable(
            loop, limits.max_connections, undetected_connections_max
        )
        self.connections = self.table.connections
        self._handshakes = None if tls is None else Handshakes(loop.loop, tls, loop.core.metrics)
        self._tls_is_optional = tls_is_optional
        self._address = address
        self._limits = limits
        self._server: asyncio.Server | None = None
        self._draining = False
        self._sweeper: asyncio.TimerHandle | None = None
        self.port = 0
        """The port in use after `start`; 0 for a socket file."""

    def start(self) -> None:
        """Start to listen."""
        listener = listen(self._address, self._limits)
        name = listener.getsockname()
        self.port = name[1] if isinstance(name, tuple) else 0
        log_free_port(self._address, listener)
        create = (
            self.loop.loop.create_unix_server if listener.family is socket.AF_UNIX else self.loop.loop.create_server
        )
        server = create(self._protocol_factory, sock=listener, backlog=BACKLOG_CONNECTIONS)
        self._server = self.loop.loop.run_until_complete(server)
        self._sweeper = self.loop.loop.call_later(SWEEP_S, self._sweep)

    def drain(self) -> None:
        """Stop listening; close each connection after its last response."""
        self._draining = True
        if self._server is not None:
            self._server.close()
        self.shared.health.stop_serving()
        for connection in list(self.connections):
            if isinstance(connection, Http2Protocol):
                connection.drain()
            elif not isinstance(connection, Http1Connection):
                connection.close()
        self.http1.drain()

    @property
    def idle(self) -> bool:
        """Whether no connection is left."""
        return not self.connections and not self.http1.connections

    def stop(self) -> None:
        """Close all connections immediately."""
        if self._sweeper is not None:
            self._sweeper.cancel()
        if self._server is not None:
            self._server.close()
            remove_socket_file(self._address)
        for connection in list(self.connections):
            connection.close()
        self.http1.stop()

    def client_connections(self) -> Iterator[ClientConnection]:
        """Yield the connections whose protocol is known."""
        now = self.loop.now_ms()
        for connection, since in self.connections.items():
            if isinstance(connection, Http2Protocol):
                grpc = connection.grpc
                protocol, name, streams = "gRPC", grpc.holder.common_name, grpc.open_streams
            elif isinstance(connection, Http1Connection):
                protocol, name, streams = "HTTP", "", ()
            else:
                continue
            address = describe_address(connection.peer)
            yield ClientConnection(protocol, address, name, now - since, 0, streams, connection.buffered_bytes)

    def buffering_connections(self) -> "dict[Holder, Connection]":
        """Return all connections, for `ClientMemory`."""
        return self.table.by_holder()

    def _protocol_factory(self) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        return ProtocolDetector(self) if self._handshakes is None else TlsConnection(self, self._handshakes)

    def admit(self, connection: "ProtocolDetector | TlsConnection", transport: asyncio.BaseTransport) -> bool:
        """Register a connection whose protocol is not known; return False if there is no place for it."""
        if self._draining or not self.table.admit(connection, self._new_holder(transport, "")):
            self.loop.core.metrics.count("actd_connections_refused_total")
            return False
        return True

    def remove(self, connection: "Connection") -> None:
        """Remove a connection from the count."""
        self.table.remove(connection)

    def _new_holder(self, transport: asyncio.BaseTransport, common_name: str) -> Holder:
        return Holder(address_of(transport.get_extra_info("peername")), self.loop.now_ms(), common_name)

    def serve_http2(self, transport: asyncio.Transport, data: bytes, common_name: str) -> None:
        """Serve a connection that has begun with `data` as HTTP/2."""
        holder, other_requests = self._new_holder(transport, common_name), self.http1.other_http_requests
        protocol = Http2Protocol(transport, holder, self.shared, self.http2_limits, other_requests, self.remove)
        self.table.add(protocol, holder)
        transport.set_protocol(cast("asyncio.Protocol", protocol))
        protocol.data_received(data)

    def serve_http1(self, transport: asyncio.Transport, data: bytes, common_name: str) -> None:
        """Serve a connection with HTTP/1.1; `data` are its first bytes."""
        now, stall_ms_max = self.loop.now_ms(), self.http2_limits.stall_ms_max
        holder = self._new_holder(transport, common_name)
        connection = Http1Connection(self.loop, transport, holder, now, stall_ms_max, self.http1, self.remove)
        transport.set_protocol(cast("asyncio.Protocol", connection))
        self.table.add(connection, holder)
        self.http1.serve_connection(cast("asyncio.Transport", connection), holder)
        connection.data_received(data)

    def protocol_after_handshake(self, common_name: str) -> asyncio.Protocol:
        """Return the protocol for a connection after its TLS handshake."""
        return ProtocolDetector(self, common_name)

    def protocol_without_tls(self) -> asyncio.Protocol | None:
        """Return the protocol for a connection that begins without TLS; None if the port requires TLS."""
        return ProtocolDetector(self) if self._tls_is_optional else None

    def _sweep(self) -> None:
        now = self.loop.now_ms()
        for connection in list(self.connections):
            run_for(connection, partial(connection.sweep, now))
        self._sweeper = self.loop.loop.call_later(SWEEP_S, self._sweep)


Connection = ProtocolDetector | TlsConnection | Http2Protocol | Http1Connection
