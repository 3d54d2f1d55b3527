"""The limit on client buffers, and how connections measure and limit their own buffers."""

import asyncio
import socket
from contextlib import ExitStack
from typing import Any
from unittest import mock

import pytest
from clusters import wait_until
from core_parts import make_core, tell
from echo_gateway import EchoGateway, echo_gateway
from http2_peer import Peer, frame

from actors.gateway.apis.asgi import not_found
from actors.gateway.apis.pages.routes import OPENAPI, debug_routes
from actors.gateway.core.sharing import Holder
from actors.gateway.services.v2 import V2_WAIT
from actors.gateway.transports.grpc.connection import OPEN_REQUEST_BYTES
from actors.gateway.transports.http1.connection import KEEP_ALIVE_MS
from actors.gateway.transports.http1.socket import PIECE_BYTES, WRITE_HIGH_BYTES, Http1Socket
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.listener.memory import ClientMemory
from actors.runtime.actor import ActorMetrics
from protocol.messages.gateway_applier import V2WaitAnswered
from storage.v2.apply import V2Response

TIMEOUT_S = 20


class BufferingConnection:
    """A connection with buffers."""

    def __init__(self, buffered_bytes: int) -> None:
        self.buffered_bytes = buffered_bytes
        self.closed = False

    def abort(self) -> None:
        self.closed = True


def test_connections_with_largest_buffers_are_closed_over_the_limit() -> None:
    http = [BufferingConnection(size) for size in (10, 400, 5)]
    zmq = [BufferingConnection(300), BufferingConnection(350)]
    memory = ClientMemory(1000, ActorMetrics(), resident=lambda: 2000)
    memory.sources += [lambda: {Holder(): each for each in http}, lambda: {Holder(): each for each in zmq}]

    memory.close_largest_buffers()

    assert [connection.closed for connection in (*http, *zmq)] == [False, True, False, False, False]


@pytest.mark.parametrize(("buffered_bytes", "resident"), [(1000, 5000), (5000, 1000)])
def test_no_connection_is_closed_below_the_limit(buffered_bytes: int, resident: int) -> None:
    connection = BufferingConnection(buffered_bytes)
    memory = ClientMemory(1000, ActorMetrics(), resident=lambda: resident)
    memory.sources.append(lambda: {Holder(): connection})

    memory.close_largest_buffers()

    assert not connection.closed


def test_buffered_bytes_include_incomplete_requests() -> None:
    heads, begun = 50, 100_000
    with echo_gateway() as gateway, socket.create_connection(("127.0.0.1", gateway.client_port.port)) as connection:
        peer = Peer(send_preface=False)
        connection.sendall(wire.PREFACE + wire.settings(()))
        connection.sendall(b"".join([peer.headers(2 * number + 1) for number in range(heads)]))
        message = b"\0" + begun.to_bytes(4, "big") + bytes(begun // 2)
        for at in range(0, len(message), 10_000):
            connection.sendall(frame(wire.DATA, 0, 1, message[at : at + 10_000]))
        connection.sendall(wire.frame_header(9000, wire.DATA, 0, 1) + bytes(8000))
        expected = heads * OPEN_REQUEST_BYTES + begun // 2 + 8000

        def buffered_bytes() -> int:
            return sum(each.buffered_bytes for each in gateway.client_port.buffering_connections().values())

        wait_until(lambda: gateway.call(buffered_bytes) >= expected, TIMEOUT_S, "everything is counted")
        assert gateway.call(buffered_bytes) < 1.2 * expected


def test_event_for_waiting_clients_needs_little_memory_until_they_read() -> None:
    """All clients of the v2 API can wait for the same large value."""
    clients, core = 10, make_core()
    event_text = b"v" * 8_000_000

    def answer(gateway: EchoGateway, text: bytes) -> None:
        response = V2Response(200, 1, 1, 1, text).pack()
        tell(core, "applier", V2WaitAnswered(wait_numbers=tuple(range(1000)), response=response))
        gateway.loop.dispatcher.mark_dirty(gateway)

    def unsent_bytes(gateway: EchoGateway) -> list[int]:
        return [each.buffered_bytes for each in gateway.client_port.buffering_connections().values()]

    with echo_gateway() as gateway, ExitStack() as sockets:
        gateway.call(gateway.core.streams.serve, V2_WAIT, core.streams._openers[V2_WAIT])
        for _ in range(clients):
            connection = sockets.enter_context(socket.socket())
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.connect(("127.0.0.1", gateway.client_port.port))
            connection.sendall(b"GET /v2/keys/a?wait=true HTTP/1.1\r\nHost: a\r\n\r\n")
        wait_until(lambda: gateway.call(lambda: len(gateway.core.streams)) == clients, TIMEOUT_S, "all clients wait")
        gateway.call(answer, gateway, b"")
        gateway.call(answer, gateway, event_text)
        wait_until(lambda: all(gateway.call(unsent_bytes, gateway)), TIMEOUT_S, "all sockets are full")
        assert max(gateway.call(unsent_bytes, gateway)) < 2 * WRITE_HIGH_BYTES


class Socket:
    """A transport that records whether it is read."""

    def __init__(self) -> None:
        self.reading = True
        self.closing = False

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def is_closing(self) -> bool:
        return self.closing

    def abort(self) -> None:
        self.closing = True

    close = abort

    def get_write_buffer_size(self) -> int:
        """Return 0: the client has read everything."""
        return 0

    def set_write_buffer_limits(self, high: int, low: int) -> None:
        """Do nothing."""


class NextProtocol(asyncio.Protocol):
    """Replaces the protocol of HTTP/1.1."""

    def __init__(self) -> None:
        self.received: list[bytes] = []
        self.writes_paused = False

    def data_received(self, data: bytes) -> None:
        self.received.append(data)

    def pause_writing(self) -> None:
        self.writes_paused = True

    def resume_writing(self) -> None:
        self.writes_paused = False


class Loop:
    """Processes one piece at each call of `process_piece`."""

    overdue = False

    def __init__(self) -> None:
        self.waiting: list[Any] = []

    def now_ms(self) -> int:
        return 0

    def receive_in_pieces(self, connection: Any) -> bool:
        self.waiting.append(connection)
        return False

    def process_piece(self) -> None:
        connection = self.waiting.pop(0)
        if connection.receive_piece():
            self.waiting.append(connection)


def http1_connection() -> tuple[Http1Socket, Socket, NextProtocol, Loop]:
    loop, raw, protocol = Loop(), Socket(), NextProtocol()
    connection = Http1Socket(loop, raw, Holder(), not_found, 1000, lambda _connection: None)
    connection._protocol = protocol
    return connection, raw, protocol, loop


def test_http1_socket_is_not_read_until_received_data_is_passed_on() -> None:
    """The next protocol gets the data in pieces, and at most one read of the socket is buffered."""
    connection, raw, protocol, loop = http1_connection()

    connection.data_received(bytes(2 * PIECE_BYTES + 1))

    assert not raw.reading
    for _ in range(3):
        loop.process_piece()
    assert [len(piece) for piece in protocol.received] == [PIECE_BYTES, PIECE_BYTES, 1]
    assert raw.reading
    assert not loop.waiting


def test_http1_connection_stops_reading_while_client_does_not_read() -> None:
    """Otherwise the pongs for a WebSocket's pings could fill the memory."""
    connection, raw, protocol, _ = http1_connection()

    connection.pause_writing()
    assert (raw.reading, protocol.writes_paused) == (False, True)
    connection.pause_reading()
    connection.resume_writing()
    assert (raw.reading, protocol.writes_paused) == (False, False)
    connection.resume_reading()
    assert raw.reading


def test_http1_connection_without_complete_request_is_closed() -> None:
    """A client that sends its header byte by byte is closed as well."""
    raw = Socket()
    connection = Http1Socket(Loop(), raw, Holder(), not_found, 1000, lambda _connection: None)

    for now, byte in ((0, b"G"), (KEEP_ALIVE_MS, b"E"), (KEEP_ALIVE_MS + 1, b"T")):
        assert not raw.closing
        connection.data_received(byte)
        connection.sweep(now)
    assert raw.closing


def test_unread_responses_share_the_bytes_of_a_page() -> None:
    page, send = debug_routes(mock.Mock())["/openapi.json"], mock.AsyncMock()
    for _ in range(3):
        asyncio.run(page({"method": "GET", "path": "/openapi.json", "query_string": b""}, mock.AsyncMock(), send))
    queued = [bytes(each.args[0].get("body", b"")) for each in send.call_args_list]  # as `AsgiBridge` does
    assert b"".join(queued) == 3 * OPENAPI.read_bytes()
    assert sum({id(body): len(body) for body in queued}.values()) == OPENAPI.stat().st_size
