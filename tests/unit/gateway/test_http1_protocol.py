"""HTTP/1.1 connections: limits, order of responses and upgrades."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from actors.gateway.apis.asgi import Receive, Send, body_pieces, send_body, send_head
from actors.gateway.core.sharing import Holder
from actors.gateway.transports.http1.connection import BODY_BYTES_HIGH, HEAD_BYTES_MAX, KEEP_ALIVE_MS, Http1Connection
from actors.gateway.transports.http1.exchange import encode_failure
from actors.gateway.transports.http1.socket import PIECE_BYTES

HOST = b" HTTP/1.1\r\nhost: a\r\n"
CHUNKED = b"transfer-encoding: chunked\r\n\r\n"
HELD = b"GET /held" + HOST + b"\r\n"
OK = b"HTTP/1.1 200 OK\r\n"
BAD_REQUEST = encode_failure(400)


def echoed(body: bytes) -> bytes:
    """Return the application's response to a request with this body."""
    return OK + CHUNKED + (b"%x\r\n%b\r\n" % (len(body), body) if body else b"") + b"0\r\n\r\n"


class Connection(asyncio.Transport):
    """A protocol with its transport and its application."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.loop = loop
        self.output = b""
        self.is_read = True
        self.closed = False
        self.held: list[asyncio.Future[bytes]] = []
        """The bodies of the responses to `HELD`, which the test sets."""
        self.fields: list[tuple[bytes, bytes]] = []
        self.websockets: list[bytes] = []
        self.protocol = Http1Connection(self, self._app, Holder(), self.websockets.append)

    async def _app(self, scope: Any, receive: Receive, send: Send) -> None:
        """Return the body; `/early` does not read it, `/held` waits for the test, and `/fail` raises an error."""
        self.fields = scope["headers"]
        if scope["path"] == "/fail":
            raise RuntimeError("a fault of the page")
        if scope["path"] == "/held":
            self.held.append(self.loop.create_future())
            body = await self.held[-1]
        else:
            body = b"" if scope["path"] == "/early" else b"".join([piece async for piece in body_pieces(receive)])
        await send_head(send, 200, [])
        await send_body(send, body)

    def send(self, data: bytes) -> bytes:
        """Pass data on as the socket does, while the protocol reads; return the new output."""
        self.run()
        for at in range(0, len(data), PIECE_BYTES):
            if self.is_read and not self.closed:
                self.loop.call_soon(self.protocol.data_received, data[at : at + PIECE_BYTES])
                self.run()
        output, self.output = self.output, b""
        return output

    def run(self) -> None:
        """Let the tasks do what they can."""
        for _ in range(10):
            self.loop.run_until_complete(asyncio.sleep(0))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.output += b"" if self.closed else data

    def close(self) -> None:
        self.closed = True

    def is_closing(self) -> bool:
        return self.closed

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self) -> None:
        self.is_read = True


@pytest.fixture(name="connection")
def new_connection() -> Iterator[Connection]:
    with asyncio.Runner() as runner:
        yield Connection(runner.get_loop())


@pytest.mark.parametrize(
    "data",
    [
        b"GET /" + b"a" * 2 * HEAD_BYTES_MAX,
        b"GET /" + HOST + b"a: " + b"b" * 2 * HEAD_BYTES_MAX,
        b"GET /" + HOST + b"a:\r\n" * HEAD_BYTES_MAX,
        b"PUT /" + HOST + CHUNKED + b"0\r\n" + b"a: b\r\n" * HEAD_BYTES_MAX,
        b"PUT /held" + HOST + CHUNKED + b"1;" + b"a" * 2 * HEAD_BYTES_MAX,
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET /" + HOST + b"host: b\r\n\r\n",
        b"GET /\xff" + HOST + b"\r\n",
        b"PUT /" + HOST + b"content-length: 1\r\n" + CHUNKED,
        b"PUT /" + HOST + b"content-length: 1\r\ncontent-length: 2\r\n\r\n",
        b"PUT /" + HOST + b"transfer-encoding: gzip, chunked\r\n\r\n",
        b"PUT /" + HOST + CHUNKED + b"1\na\r\n0\r\n\r\n",
    ],
    ids=lambda data: repr(data[:70]),
)
def test_invalid_or_endless_request_gets_400(connection: Connection, data: bytes) -> None:
    """The parser itself has no limits, and does not check the host."""
    assert connection.send(data) == BAD_REQUEST
    assert connection.closed


def test_responses_have_the_order_of_their_requests(connection: Connection) -> None:
    """An invalid request ends it after the earlier responses."""
    put = b"PUT /" + HOST + b"content-length: 1\r\n\r\na"
    assert connection.send(HELD + put + HELD + b"\0") == b""
    assert not connection.is_read
    connection.held[0].set_result(b"1")
    assert connection.send(b"") == echoed(b"1") + echoed(b"a")
    connection.held[1].set_result(b"2")
    assert connection.send(b"") == echoed(b"2") + BAD_REQUEST


def test_requests_behind_a_waiting_one_are_not_read(connection: Connection) -> None:
    """The memory of one piece is counted. A disconnect cancels the task."""
    connection.send(HELD * 10_000)
    assert PIECE_BYTES < connection.protocol.buffered_bytes < 50 * PIECE_BYTES
    connection.protocol.connection_lost(None)
    assert [each.cancelled() for each in connection.held] == [True]


def test_body_is_not_read_before_the_application_wants_it(connection: Connection) -> None:
    connection.send(b"PUT /held" + HOST + b"content-length: 999999\r\n\r\n" + bytes(999_999))
    assert BODY_BYTES_HIGH < connection.protocol.buffered_bytes < BODY_BYTES_HIGH + 2 * PIECE_BYTES


def test_nothing_is_served_while_the_client_does_not_read(connection: Connection) -> None:
    """Neither the response, nor the next request."""
    connection.send(HELD * 2)
    connection.protocol.pause_writing()
    connection.held[0].set_result(b"1")
    assert (connection.send(b""), len(connection.held)) == (b"", 1)
    connection.protocol.resume_writing()
    assert (connection.send(b""), len(connection.held)) == (echoed(b"1"), 2)


@pytest.mark.parametrize("body", [b"content-length: 1\r\n\r\na", CHUNKED + b"1\r\na\r\n0\r\nhost: b\r\n\r\n"])
def test_offer_of_http2_is_ignored(connection: Connection, body: bytes) -> None:
    """Java's client sends it with every request. Trailers do not become header fields."""
    request = b"PUT /" + HOST + b"connection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\n" + body
    assert connection.send(request * 2) == echoed(b"a") * 2
    assert (b"host", b"b") not in connection.fields


def test_websocket_begins_after_earlier_responses(connection: Connection) -> None:
    head = b"GET /" + HOST + b"connection: upgrade\r\nupgrade: websocket\r\n\r\n"
    connection.send(HELD + head)
    assert not connection.websockets
    connection.held[0].set_result(b"")
    connection.run()
    assert (connection.websockets, connection.is_read, connection.closed) == ([head], True, False)


def test_http10_gets_no_chunks(connection: Connection) -> None:
    """The end of the connection ends the body."""
    assert connection.send(b"PUT / HTTP/1.0\r\ncontent-length: 1\r\n\r\na") == OK + b"connection: close\r\n\r\na"
    assert connection.closed


def test_continue_is_sent_when_the_application_reads(connection: Connection) -> None:
    """Without it the connection ends, because the client can send its body or not."""
    fields = HOST + b"expect: 100-continue\r\ncontent-length: 1\r\n\r\n"
    assert connection.send(b"PUT /" + fields) == b"HTTP/1.1 100 Continue\r\n\r\n"
    assert connection.send(b"a") == echoed(b"a")
    assert connection.send(b"PUT /early" + fields).startswith(OK)
    assert connection.closed


def test_body_after_its_response_is_dropped(connection: Connection) -> None:
    assert connection.send(b"PUT /early" + HOST + b"content-length: 200001\r\n\r\n" + bytes(200_000)) == echoed(b"")
    assert connection.protocol.buffered_bytes == 0
    assert connection.send(b"\0GET /" + HOST + b"\r\n") == echoed(b"")


def test_error_of_the_application_gets_500(connection: Connection) -> None:
    assert connection.send(b"GET /fail" + HOST + b"\r\n") == encode_failure(500)
    assert connection.closed


def test_connection_is_closed_only_while_it_serves_no_request(connection: Connection) -> None:
    """An incomplete head does not keep it open."""
    connection.send(HELD)
    for now in (0, 2 * KEEP_ALIVE_MS):
        connection.protocol.close_if_idle(now)
    connection.held[0].set_result(b"")
    connection.run()
    for now in (4 * KEEP_ALIVE_MS, 5 * KEEP_ALIVE_MS):
        connection.protocol.close_if_idle(now)
    assert not connection.closed
    connection.send(b"GET /")
    connection.protocol.close_if_idle(5 * KEEP_ALIVE_MS + 1)
    assert connection.closed


def test_waiting_request_before_another_does_not_keep_connection_open(connection: Connection) -> None:
    """The client may be gone: its socket is not read while the second request waits."""
    connection.send(HELD * 2)
    for now in (0, KEEP_ALIVE_MS + 1):
        assert not connection.closed
        connection.protocol.close_if_idle(now)
    assert connection.closed


def test_stopping_gateway_sends_the_current_response(connection: Connection) -> None:
    connection.send(HELD * 2)
    connection.protocol.shutdown()
    connection.held[0].set_result(b"1")
    assert b"connection: close\r\n\r\n1\r\n1\r\n0" in connection.send(b"")
    assert connection.closed
    assert len(connection.held) == 1
