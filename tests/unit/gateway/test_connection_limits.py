"""Clients that connect without a request do not block others, and can still make requests later."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest
from certificate_files import CertificateFiles
from echo_gateway import EchoGateway, echo_gateway
from http2_peer import Frame, Peer, read_frames

from actors.gateway.core.sharing import Holder
from actors.gateway.transports.grpc.framing import frame_message
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.listener import port as listener_port
from config.cluster import LimitsConfig
from protocol.protobuf import rpc_pb2 as rpc

PUT = "/etcdserverpb.KV/Put"
BODY = rpc.PutRequest(key=b"k").SerializeToString()
PREFACE = wire.PREFACE + wire.settings(())
CONNECTIONS_MAX = 10
TIMEOUT_S = 20.0
Connect = Callable[..., socket.socket]


@pytest.fixture(name="gateway")
def small_gateway(monkeypatch: pytest.MonkeyPatch) -> Iterator[EchoGateway]:
    """A gateway with `CONNECTIONS_MAX` places, whose connections all count as opened in the same second."""
    monkeypatch.setattr(listener_port, "Holder", lambda address, _at_ms, *names: Holder(address, 0, *names))
    with echo_gateway(LimitsConfig(max_connections=CONNECTIONS_MAX)) as gateway:
        yield gateway


@pytest.fixture(name="connect")
def connecting() -> Iterator[Connect]:
    """Opens connections; by default they send the HTTP/2 preface and wait for the server's."""
    with ExitStack() as opened:

        def connect(gateway: EchoGateway, data: bytes = PREFACE) -> socket.socket:
            connection = socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=TIMEOUT_S)
            opened.enter_context(connection)
            connection.sendall(data)
            if data == PREFACE:
                read_until(connection, lambda _sent: True)
            return connection

        yield connect


def read_until(connection: socket.socket, is_last: Callable[[Frame], bool]) -> bool:
    """Read frames until `is_last` is true for one; return False if the connection is closed before."""
    received = b""
    try:
        while data := connection.recv(65_536):
            received += data
            while len(received) >= 9 and len(received) >= (size := 9 + int.from_bytes(received[:3])):
                (sent,) = read_frames(received[:size])
                received = received[size:]
                if is_last(sent):
                    return True
    except ConnectionError:
        pass
    return False


def put_succeeds(connection: socket.socket) -> bool:
    """Return whether the first put on a connection gets a response."""
    try:
        connection.sendall(Peer(send_preface=False).request(1, frame_message(BODY)))
    except ConnectionError:
        return False
    return read_until(connection, lambda sent: sent.stream_id == 1 and bool(sent.flags & wire.END_STREAM))


def test_oldest_idle_connection_is_closed_for_a_new_one(gateway: EchoGateway, connect: Connect) -> None:
    """With three times as many idle connections as places, a new client is still served."""
    idle = [connect(gateway) for _ in range(3 * CONNECTIONS_MAX)]

    assert put_succeeds(connect(gateway))
    assert gateway.call(lambda: len(gateway.client_port.connections)) == CONNECTIONS_MAX
    assert not put_succeeds(idle[0])
    assert put_succeeds(idle[-1])


def test_connections_with_requests_are_not_closed_for_others(gateway: EchoGateway, connect: Connect) -> None:
    """Only idle connections are closed; if there are none, new clients are refused."""
    busy = [connect(gateway) for _ in range(CONNECTIONS_MAX - 1)]
    assert all(map(put_succeeds, busy))
    idle = [connect(gateway) for _ in range(3)]
    assert [put_succeeds(connection) for connection in idle] == [False, False, True]

    assert not put_succeeds(connect(gateway))
    assert gateway.call(lambda: len(gateway.client_port.connections)) == CONNECTIONS_MAX
    assert gateway.counters()["actd_connections_refused_total"] == 1


@pytest.mark.parametrize("data", [b"GET /version HTTP/1.1\r\nhost: x\r\n", b"PRI", b""])
def test_connection_with_incomplete_request_is_idle(gateway: EchoGateway, connect: Connect, data: bytes) -> None:
    for _ in range(2 * CONNECTIONS_MAX):
        connect(gateway, data)

    assert put_succeeds(connect(gateway))


def test_grpc_client_reconnects_after_its_idle_connection_was_closed(gateway: EchoGateway, connect: Connect) -> None:
    with grpc.insecure_channel(gateway.address) as channel:
        grpc.channel_ready_future(channel).result(TIMEOUT_S)
        for _ in range(2 * CONNECTIONS_MAX):
            connect(gateway)

        assert channel.unary_unary(PUT)(BODY, timeout=TIMEOUT_S)


def test_idle_tls_connections_are_closed_for_new_ones(tmp_path: Path) -> None:
    """The limit also holds for connections that have done a TLS handshake."""
    files = CertificateFiles(tmp_path)
    context = files.context(alpn=("h2",))
    with (
        echo_gateway(LimitsConfig(max_connections=CONNECTIONS_MAX), tls=files.config()) as gateway,
        ExitStack() as opened,
    ):
        for _ in range(2 * CONNECTIONS_MAX):
            raw = socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=TIMEOUT_S)
            connection = opened.enter_context(context.wrap_socket(raw, server_hostname="localhost"))
            connection.sendall(PREFACE)
            assert read_until(connection, lambda _sent: True)

        assert put_succeeds(connection)
        assert gateway.call(lambda: len(gateway.client_port.connections)) <= CONNECTIONS_MAX
