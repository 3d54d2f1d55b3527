"""Selects the protocol of a new connection by its first bytes: HTTP/2, HTTP/1.1, or none."""

import asyncio
from functools import partial
from typing import Final, Protocol, cast

from actors.gateway.http2.frames import PREFACE
from actors.runtime.connection_errors import run_for

DETECTION_BYTES: Final = len(b"PRI * HTTP/2.0\r\n")
"""The part of the HTTP/2 preface that selects the protocol; `Http2Connection` checks the rest."""
HTTP1_METHODS: Final = tuple(
    method + b" "
    for method in (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH", b"TRACE", b"CONNECT")
)
"""An HTTP/1.1 connection begins with one of these. Others are closed without loading the HTTP libraries."""
SILENT_SWEEPS_MAX: Final = 12
"""After this many checks for stalled connections a connection that has not shown its protocol is closed."""


class Port(Protocol):
    """The part of `ClientPort` that `ProtocolDetector` uses."""

    def admit(self, connection: "ProtocolDetector", transport: asyncio.BaseTransport) -> bool:
        """Register a connection whose protocol is not known; return False if there is no place for it."""
        ...

    def remove(self, connection: "ProtocolDetector") -> None:
        """Remove a connection from the count."""
        ...

    def serve_http2(self, transport: asyncio.Transport, data: bytes, common_name: str) -> None:
        """Serve a connection that has begun with `data` as HTTP/2."""
        ...

    def serve_http1(self, transport: asyncio.Transport, data: bytes, common_name: str) -> None:
        """Serve a connection that has begun with `data` as HTTP/1.1."""
        ...


class ProtocolDetector(asyncio.Protocol):
    """A connection whose protocol is not known yet."""

    def __init__(self, client_port: Port, common_name: str = "") -> None:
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
        transport, client_port = self._transport, self._client_port
        if transport is None or transport.is_closing():
            return
        if PREFACE.startswith(data[:DETECTION_BYTES]):
            if len(data) >= DETECTION_BYTES:
                client_port.remove(self)
                client_port.serve_http2(transport, data, self._common_name)
        elif data.startswith(HTTP1_METHODS):
            client_port.remove(self)
            client_port.serve_http1(transport, data, self._common_name)
        elif not any(method.startswith(data) for method in HTTP1_METHODS):
            transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Remove the connection from the count."""
        self._client_port.remove(self)

    def sweep(self, _now: int) -> None:
        """Close the connection after `SILENT_SWEEPS_MAX` checks."""
        self._sweeps += 1
        if self._sweeps > SILENT_SWEEPS_MAX:
            self.close()

    def close(self) -> None:
        """Close the socket."""
        if self._transport is not None:
            self._transport.close()

    @property
    def buffered_bytes(self) -> int:
        """The number of buffered bytes."""
        return len(self._data)

    def abort(self) -> None:
        """Close the socket immediately."""
        if self._transport is not None:
            self._transport.abort()

    def evict(self) -> None:
        """Close the connection to make room for another."""
        self.abort()
