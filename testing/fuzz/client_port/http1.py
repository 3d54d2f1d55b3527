"""Fuzz target for HTTP/1.1 of the client port: any bytes in pieces of any size, with the real core and store.

Checks: neither the connection nor the application raises an exception; a closed connection leaves no calls, tasks and
buffered bytes.
"""

import asyncio
from functools import cache
from typing import Any, Final

from actors.gateway.apis.app import with_allowed_origins_and_hosts, with_clean_paths
from actors.gateway.apis.asgi import Receive, Send, body_pieces, send_body, send_head
from actors.gateway.apis.rpc import GrpcServerState
from actors.gateway.apis.v2.calls import V2Calls
from actors.gateway.apis.v2.keys import V2KeysApi
from actors.gateway.core.sharing import Holder
from actors.gateway.services.health import HealthService
from actors.gateway.transports.http1.socket import Http1Socket
from config.cluster import LimitsConfig
from testing.fuzz.lone_gateway import CLUSTER, LoneGateway
from testing.fuzz.target_interface import FuzzTarget, expect

NOW_NS: Final = 1_800_000_000_000_000_000
ORIGINS: Final = ("http://a",)
HOSTS: Final = ("a",)
QUIET_TURNS: Final = 5
"""After this many calls of `turn` without output, no response follows."""


class _Socket(asyncio.Transport):
    """Collects the output of a connection."""

    def __init__(self) -> None:
        super().__init__()
        self.output = b""
        self.is_read = True
        self._closed = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.output += data

    def close(self) -> None:
        self._closed = True

    abort = close

    def is_closing(self) -> bool:
        return self._closed

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self) -> None:
        self.is_read = True

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits: the client reads everything."""


class _Port:
    """A port that serves `/v2/keys/`, and returns the body of all other requests."""

    def __init__(self) -> None:
        self._gateway = gateway = LoneGateway()
        self._shared = GrpcServerState(gateway.gateway.dispatcher, {}, LimitsConfig(), HealthService())
        calls = V2Calls(self._shared, lambda: False)
        self._keys = V2KeysApi(calls, CLUSTER, lambda: NOW_NS)
        self._errors: list[Exception] = []
        self._guarded = with_allowed_origins_and_hosts(with_clean_paths(self._app), ORIGINS, HOSTS)

    async def _app(self, scope: Any, receive: Receive, send: Send) -> None:
        try:
            if scope["path"].startswith("/v2/keys/"):
                await self._keys(scope, receive, send)
            else:
                body = b"".join([piece async for piece in body_pieces(receive)])
                await send_head(send, 200, [])
                await send_body(send, body.hex().encode())
        except Exception as error:  # noqa: BLE001 - the connection would only log it
            self._errors.append(error)

    def exchange(self, pieces: list[bytes]) -> None:
        gateway, raw = self._gateway, _Socket()
        gateway.core.reset_store()
        holder = Holder()
        connection = Http1Socket(gateway.gateway.dispatcher, raw, holder, self._guarded, 1000, lambda _socket: None)
        try:
            quiet_turns = 0
            while quiet_turns < QUIET_TURNS and not raw.is_closing():
                size, can_send = len(raw.output), bool(pieces) and raw.is_read
                if can_send:
                    gateway.loop.call_soon(connection.data_received, pieces.pop(0))
                gateway.turn()
                quiet_turns = 0 if can_send or len(raw.output) > size else quiet_turns + 1
        finally:
            raw.close()
            connection.connection_lost(None)
            for _ in range(QUIET_TURNS):
                gateway.turn()
        errors, self._errors = self._errors, []
        for error in errors:
            raise error
        gateway.check()
        expect(not asyncio.all_tasks(gateway.loop) and not holder.kept_bytes, "a closed connection has left state")


@cache
def _port() -> _Port:
    return _Port()


def run(data: bytes) -> None:
    """Run an input; byte 0 selects the size of the pieces."""
    size = (1 << 16, 64, 7)[sum(data[:1]) % 3]
    pieces = [data[at : at + size] for at in range(1, len(data), size)]
    _port().exchange(pieces)


def seeds() -> list[bytes]:
    """Return connections with each kind of body, with upgrades, and with several requests."""
    host = b" HTTP/1.1\r\nHost: a\r\n"
    form = host + b"Content-Type: application/x-www-form-urlencoded\r\n"
    put = b"PUT /v2/keys/a?ttl=5" + form + b"Content-Length: 7\r\n\r\nvalue=1"
    chunks = b"Transfer-Encoding: chunked\r\n\r\n6;a=b\r\nvalue=\r\n1\r\n2\r\n0\r\nHost: b\r\n\r\n"
    websocket = b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    websocket += b"Sec-WebSocket-Protocol: Bearer, t\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    connections = [
        put + b"GET /v2/keys/a" + host + b"Origin: http://a\r\n\r\nHEAD /v2/keys/?recursive=true" + host + b"\r\n",
        b"POST /v2/keys/d%0a?noValueOnSuccess=true" + form + chunks + b"DELETE /v2/keys/d" + host + b"\r\n",
        put + b"GET /v2/keys/a?wait=true&waitIndex=1&stream=true" + host + b"\r\n" + put,
        b"PUT /v2/keys/a" + form + b"Connection: Upgrade\r\nUpgrade: h2c\r\n" + chunks + put,
        b"POST /echo" + host + b"Expect: 100-continue\r\n" + chunks + b"GET /v2/keys/a HTTP/1.0\r\n\r\n",
        b"GET /v2/keys//a/%2e%2e" + host + b"\r\nGET http://a/v2/keys/a HTTP/1.1\r\nHost: b\r\n\r\n",
        b"OPTIONS *" + host + b"\r\nGET /v2/keys/a HTTP/1.1\r\nHost: b\r\n\r\nCONNECT a:1" + host + b"\r\n",
        b"GET /echo HTTP/1.1\r\nHost: \xff\r\n" + websocket,
        put + b"GET /echo" + host + websocket + b"\x89\x80\0\0\0\0" * 12 + b"\x81\x81\0\0\0\0a",
    ]
    return [bytes((size,)) + connection for connection in connections for size in (0, 1)]


HTTP1: Final = FuzzTarget(
    "http1",
    "bytes of an HTTP/1.1 connection: the parser, pipelining, upgrades and v2 requests",
    run,
    seeds,
    (
        b"\r\n", b"\n", b"Host: a\r\n", b"Content-Length: 1\r\n", b"Transfer-Encoding: chunked\r\n", b"0\r\n\r\n",
        b"Connection: close\r\n", b"Connection: upgrade\r\n", b"Upgrade: websocket\r\n", b"Authorization: a\r\n",
        b"Sec-WebSocket-Extensions: ", b"HTTP/1.0", b"HEAD ", b"/v2/keys/", b"%2f", b"%ff", b"xn--", b"\xff", b"?",
    ),
)  # fmt: skip
