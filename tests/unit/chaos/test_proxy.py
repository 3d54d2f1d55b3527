"""The network proxy delays, stalls and cuts real connections."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from testing.launcher.machine import free_ports
from testing.launcher.proxy import Listener, Network

pytestmark = pytest.mark.processes
WAIT_S = 60.0


class Echo:
    """A server that returns all received bytes."""

    def __init__(self, port: int) -> None:
        self._server = socket.create_server(("127.0.0.1", port))
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._server.accept()
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    @staticmethod
    def _serve(connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection:
            while data := connection.recv(65536):
                connection.sendall(data)

    def close(self) -> None:
        self._server.close()


class TwoNodes(Network):
    """Two nodes with the proxy between them; node b is an echo server."""

    def __init__(self, a_is_known_as: str = "127.0.0.1") -> None:
        self.listen, to, back = free_ports(3)
        self.echo = Echo(to)
        super().__init__([Listener("b", self.listen, to), Listener("a", back, to)], {a_is_known_as: "a"})

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.listen), WAIT_S)

    def close(self) -> None:
        """Stop the proxy and the echo server."""
        super().close()
        self.echo.close()


@pytest.fixture
def network() -> Iterator[TwoNodes]:
    with contextlib.closing(TwoNodes()) as made:
        yield made


def echoed(connection: socket.socket, data: bytes, wait_s: float = WAIT_S) -> bytes:
    """Send data, and return the bytes that arrive within `wait_s`."""
    connection.settimeout(wait_s)
    connection.sendall(data)
    answer = b""
    with contextlib.suppress(TimeoutError):
        while len(answer) < len(data) and (more := connection.recv(65536)):
            answer += more
    return answer


def test_bytes_pass_in_order(network: TwoNodes) -> None:
    data = bytes(range(256)) * 4096
    with network.connect() as connection:
        sending = threading.Thread(target=connection.sendall, args=(data,))
        sending.start()
        assert echoed(connection, b"") == b""
        got = b""
        while len(got) < len(data):
            got += connection.recv(1 << 20)
        sending.join()
    assert got == data


@pytest.mark.parametrize(("source", "target"), [("a", "b"), ("b", "a")])
def test_stalled_link_delivers_after_it_opens(network: TwoNodes, source: str, target: str) -> None:
    with network.connect() as connection:
        assert echoed(connection, b"one") == b"one"
        network.shape([(source, target)], mode="stall")
        assert echoed(connection, b"two", 0.3) == b""
        network.shape([(source, target)], mode="open")
        assert echoed(connection, b"") == b""
        connection.settimeout(WAIT_S)
        assert connection.recv(100) == b"two"


def test_cut_link_resets_connections_and_refuses_new_ones(network: TwoNodes) -> None:
    """Both ends see the reset immediately; after the link opens, connections work."""
    with network.connect() as connection:
        assert echoed(connection, b"one") == b"one"
        network.shape([("a", "b")], mode="cut")
        with pytest.raises(ConnectionError):
            connection.recv(100)
    with contextlib.suppress(ConnectionError), network.connect() as refused:
        assert refused.recv(100) == b""
    network.shape([("a", "b")], mode="open")
    with network.connect() as connection:
        assert echoed(connection, b"two") == b"two"


def test_delayed_link_keeps_the_order(network: TwoNodes) -> None:
    network.shape([("a", "b")], delay_ms=300.0, jitter_ms=50.0)
    with network.connect() as connection:
        began = time.monotonic()
        assert echoed(connection, b"one") == b"one"
        assert time.monotonic() - began >= 0.3
        assert echoed(connection, b"0123456789") == b"0123456789"


def test_connection_of_etcd_member_belongs_to_the_link_in_its_header() -> None:
    """All peers of an etcd member use one port, so the proxy reads the sender from the request."""
    network = TwoNodes("http://abc123")
    request = b"GET /raft/stream HTTP/1.1\r\nX-Peerurls: http://abc123\r\n\r\n"
    network.shape([("a", "b")], mode="stall")
    with network.connect() as known, network.connect() as unknown:
        assert echoed(known, request, 0.3) == b""
        assert echoed(unknown, request.replace(b"abc123", b"ffffff")) == request.replace(b"abc123", b"ffffff")
    network.close()
