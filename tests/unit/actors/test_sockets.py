"""`PushSocket` and `PullSocket`: with libzmq at the other end, with each other, and with plain sockets."""

import contextlib
import resource
import socket
import threading
import time
from collections.abc import Callable
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import pytest
import zmq
from clusters import free_ports, wait_until
from zmq_sockets import Context

from actors.links import pull as module
from actors.links.poller import SocketPoller
from actors.links.pull import PullSocket
from actors.links.push import PONG_TIMEOUT_S, PushSocket
from actors.links.sockets import connect
from actors.links.zmtp import frame_head, handshake

RETRY_MS = (5, 50)


def serve_until(sockets: SocketPoller, condition: Callable[[], object]) -> None:
    def serve() -> object:
        sockets.wait(5)
        return condition()

    wait_until(serve, 10)


@pytest.fixture(params=["ipc", "tcp"])
def address(request: pytest.FixtureRequest) -> str:
    """A free address of each kind. The one of a file is relative to the node's directory."""
    request.getfixturevalue("node_dir")
    return "ipc://run/reader" if request.param == "ipc" else f"tcp://127.0.0.1:{free_ports(1)[0]}"


def test_libzmq_receives_messages_of_all_sizes_from_push_socket(
    context: Context, sockets: SocketPoller, address: str
) -> None:
    push_socket = PushSocket(sockets, address, None, RETRY_MS)
    messages = [b"", b"x", b"y" * 255, b"z" * 256, b"w" * 3_000_000, b"last"]
    for message in messages:
        assert push_socket.send([message[:1], message[1:]])
    reader = context.socket(zmq.PULL)
    reader.bind(address)
    received: list[bytes] = []

    def all_received() -> bool:
        while reader.poll(0):
            received.append(reader.recv())
        return len(received) == len(messages)

    serve_until(sockets, all_received)
    assert received == messages
    assert not push_socket.unsent


def test_push_socket_answers_libzmqs_heartbeats(context: Context, sockets: SocketPoller, address: str) -> None:
    """Without answers libzmq closes the connection, and a lossless socket ends with it."""
    reader = context.socket(zmq.PULL)
    reader.setsockopt(zmq.HEARTBEAT_IVL, 20)
    reader.setsockopt(zmq.HEARTBEAT_TIMEOUT, 2000)
    reader.bind(address)
    push_socket = PushSocket(sockets, address, None, RETRY_MS)
    until = time.monotonic() + 2.5
    serve_until(sockets, lambda: time.monotonic() > until)
    assert push_socket.send([b"after heartbeats"])
    serve_until(sockets, lambda: reader.poll(0))
    assert reader.recv() == b"after heartbeats"


class PartialSendSocket(socket.socket):
    """A socket that sends 3 bytes per call, as one with an almost full buffer."""

    sends_partly = False

    def send(self, data: Any, flags: int = 0) -> int:
        return super().send(data[:3] if self.sends_partly else data, flags)


@pytest.mark.usefixtures("node_dir")
def test_partly_sent_heartbeat_reply_is_finished_before_the_next_message(sockets: SocketPoller) -> None:
    """Otherwise the reader would receive invalid frames."""
    ours, theirs = socket.socketpair()
    for end in (ours, theirs):
        end.setblocking(False)
    connection = PartialSendSocket(fileno=ours.detach())
    push_socket = PushSocket(sockets, "ipc://run/missing", 4, (10_000, 10_000))
    push_socket.use_connection(connection)
    received = bytearray()

    def read_all() -> int:
        with contextlib.suppress(BlockingIOError):
            received.extend(theirs.recv(1000))
        return len(received)

    with theirs:
        theirs.sendall(handshake("PULL"))
        serve_until(sockets, lambda: read_all() and push_socket.send([b"first"]))
        first_bytes = len(handshake("PUSH")) + len(frame_head(5) + b"first")
        serve_until(sockets, lambda: read_all() == first_bytes)
        connection.sends_partly = True
        theirs.sendall(b"\x04\x09\x04PING\x00\x0aid")
        serve_until(sockets, lambda: read_all() > first_bytes)
        assert push_socket.send([b"second"])
        serve_until(sockets, lambda: read_all() and received.endswith(b"second"))
    assert bytes(received[first_bytes:]) == b"\x04\x07\x04PONGid" + frame_head(6) + b"second"


def test_bounded_push_socket_refuses_messages_without_a_reader_and_reconnects(
    sockets: SocketPoller, address: str
) -> None:
    push_socket = PushSocket(sockets, address, 4, RETRY_MS)
    assert not push_socket.send([b"no reader"])
    for reader_name in (b"first", b"second"):
        pull_socket = PullSocket(sockets, 1000)
        pull_socket.listen(address)
        serve_until(sockets, lambda reader_name=reader_name: push_socket.send([reader_name]))
        serve_until(sockets, lambda pull_socket=pull_socket: pull_socket.arrived)
        assert set(map(bytes, pull_socket.take())) == {reader_name}
        pull_socket.close()
        Path("run/reader").unlink(missing_ok=True)
        serve_until(sockets, lambda: not push_socket.send([b"lost"]))


def test_slow_connection_is_established_while_messages_of_the_other_side_arrive(sockets: SocketPoller) -> None:
    """Each of these messages asks for a new attempt, and it would never succeed if it replaced the current one."""
    address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    pull_socket = PullSocket(sockets, 1000)
    pull_socket.listen(address)
    never = threading.Event()

    def connect_slowly(to: str) -> socket.socket:
        never.wait(0.7)
        return connect(to)

    push_socket = PushSocket(sockets, address, 4, (5, 50), connect_to=connect_slowly)

    def sent() -> bool:
        push_socket.dial_now()
        return push_socket.send([b"hello"])

    serve_until(sockets, sent)


def test_bounded_push_socket_refuses_messages_when_its_queue_is_full(sockets: SocketPoller, address: str) -> None:
    theirs = SocketPoller()
    pull_socket = PullSocket(theirs, 2_000_000)
    pull_socket.listen(address)
    push_socket = PushSocket(sockets, address, 4, RETRY_MS)
    accepted = 0

    def connected() -> bool:
        theirs.wait(5)
        return push_socket.send([b"%08d" % 0])

    serve_until(sockets, connected)
    while push_socket.send([b"%08d" % (accepted + 1), b"x" * 1_000_000]):
        accepted += 1
        sockets.wait(0)
        assert accepted < 200, "the queue has no limit"
    received: list[int] = []

    def all_received() -> bool:
        theirs.wait(5)
        received.extend(int(bytes(message[:8])) for message in pull_socket.take())
        return len(received) > accepted

    serve_until(sockets, all_received)
    assert received == list(range(accepted + 1))
    theirs.close()


def test_lossless_push_socket_closes_when_its_reader_is_gone(sockets: SocketPoller, address: str) -> None:
    """It accepts no more messages, because it cannot know what was read."""
    pull_socket = PullSocket(sockets, 1000)
    pull_socket.listen(address)
    push_socket = PushSocket(sockets, address, None, RETRY_MS)
    assert push_socket.send([b"hello"])
    serve_until(sockets, lambda: pull_socket.arrived)
    pull_socket.close()
    serve_until(sockets, lambda: not push_socket.send([b"no reader"]))
    assert not push_socket.unsent


@pytest.mark.usefixtures("node_dir")
def test_lossless_push_socket_reconnects_to_a_running_reader(sockets: SocketPoller) -> None:
    """The next message arrives, so that the reader can detect the loss."""
    faults: list[str] = []
    pull_socket = PullSocket(sockets, 1000, faults.append)
    pull_socket.listen("ipc://run/reader")
    push_socket = PushSocket(sockets, "ipc://run/reader", None, RETRY_MS)
    push_socket.send([b"1"])
    serve_until(sockets, pull_socket.take)
    push_socket.send([b"2" * 1001])
    serve_until(sockets, lambda: faults)
    serve_until(sockets, lambda: push_socket.send([b"3"]) and pull_socket.arrived)
    assert set(map(bytes, pull_socket.take())) == {b"3"}


def test_close_with_drain_sends_accepted_messages(sockets: SocketPoller, address: str) -> None:
    pull_socket = PullSocket(sockets, 10_000_000)
    pull_socket.listen(address)
    push_socket = PushSocket(sockets, address, None, RETRY_MS)
    push_socket.send([b"f" * 9_000_000])
    push_socket.close(drain=True)
    assert not push_socket.send([b"too late"])
    serve_until(sockets, lambda: pull_socket.arrived)
    assert list(map(len, pull_socket.take())) == [9_000_000]
    serve_until(sockets, lambda: not push_socket.unsent)


@pytest.mark.usefixtures("node_dir")
def test_connection_with_another_protocol_is_closed_with_a_reason(sockets: SocketPoller) -> None:
    faults: list[str] = []
    pull_socket = PullSocket(sockets, 1000, faults.append)
    pull_socket.listen("ipc://run/reader")
    push_socket = PushSocket(sockets, "ipc://run/reader", None, RETRY_MS)
    with socket.socket(socket.AF_UNIX) as other:
        other.connect("run/reader")
        other.sendall(b"GET / HTTP/1.1\r\n\r\n")
        serve_until(sockets, lambda: faults)
        push_socket.send([b"hello"])
        serve_until(sockets, lambda: pull_socket.arrived)
    assert faults == ["not ZeroMQ"]


@pytest.mark.usefixtures("node_dir")
def test_unfinished_messages_of_unknown_senders_and_members_have_separate_limits(sockets: SocketPoller) -> None:
    """Unknown senders with unfinished messages cannot block the messages of a member."""
    limits = (10_000, 100_000)
    pull_socket = PullSocket(
        sockets, 1 << 20, is_trusted=lambda message: message[:1] == b"m", unfinished_bytes_max=limits
    )
    pull_socket.listen("ipc://run/reader")
    opened = handshake("PUSH") + frame_head(1 << 20)
    with contextlib.ExitStack() as stack:

        def connect_and_send(data: bytes) -> socket.socket:
            connection = stack.enter_context(socket.socket(socket.AF_UNIX))
            connection.connect("run/reader")
            connection.sendall(data)
            return connection

        member = connect_and_send(handshake("PUSH") + frame_head(1) + b"m" + frame_head(90_000) + b"x" * 50_000)
        serve_until(sockets, lambda: pull_socket.take())
        unknown_senders = [connect_and_send(opened + b"x" * 3000) for _ in range(20)]
        still_open: set[socket.socket] = set(unknown_senders)

        def most_are_closed() -> bool:
            for sender in list(still_open):
                sender.setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    try:
                        closed = sender.recv(1000) == b""
                    except ConnectionResetError:
                        closed = True
                    if closed:
                        still_open.discard(sender)
            return len(still_open) <= 3

        serve_until(sockets, most_are_closed)
        member.sendall(b"x" * 40_000)
        serve_until(sockets, lambda: pull_socket.arrived)
        assert [len(message) for message in pull_socket.take()] == [90_000]


@pytest.mark.sources
@pytest.mark.usefixtures("node_dir")
def test_new_connection_replaces_the_oldest_unknown_one_at_the_limit(
    sockets: SocketPoller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Idle connections cannot keep a member out."""
    monkeypatch.setattr(module, "CONNECTIONS_MAX", 5)
    pull_socket = PullSocket(sockets, 1000)
    pull_socket.listen("ipc://run/reader")
    idle_connections = [socket.socket(socket.AF_UNIX) for _ in range(8)]
    for other in idle_connections:
        other.connect("run/reader")
    push_socket = PushSocket(sockets, "ipc://run/reader", 4, RETRY_MS)
    serve_until(sockets, lambda: push_socket.send([b"member"]) and pull_socket.arrived)
    for other in idle_connections:
        other.close()


def test_push_socket_does_not_connect_to_itself(sockets: SocketPoller) -> None:
    """TCP can connect a socket to itself if it happens to use the local port that it connects to."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    push_socket = PushSocket(sockets, f"tcp://127.0.0.1:{port}", 4, (1, 1))
    until = time.monotonic() + 1
    serve_until(sockets, lambda: time.monotonic() > until or push_socket.send([b"x"]))
    assert not push_socket.send([b"x"])
    push_socket.close(drain=False)


def test_push_socket_pauses_after_immediate_disconnect(sockets: SocketPoller) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        push_socket = PushSocket(sockets, f"tcp://127.0.0.1:{server.getsockname()[1]}", 4, (100, 100))
        called_at: list[float] = []

        def called_often() -> bool:
            with contextlib.suppress(BlockingIOError):
                connection, _ = server.accept()
                called_at.append(time.monotonic())
                connection.close()
            return len(called_at) == 5

        serve_until(sockets, called_often)
        push_socket.close(drain=False)
    pauses = [after - before for before, after in pairwise(called_at)]
    assert min(pauses) > 0.07, "a quarter less than 100 ms at most"


class ClosingServer:
    """A server that accepts and closes connections, as a proxy does for a dead member."""

    def __init__(self, server: socket.socket) -> None:
        self.address = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        self.calls = 0
        self._server = server
        server.setblocking(False)

    def called(self, times: int) -> bool:
        """Close a new connection; return whether there were `times` connections."""
        with contextlib.suppress(BlockingIOError):
            self._server.accept()[0].close()
            self.calls += 1
        return self.calls >= times


def test_retry_pauses_grow_when_connections_close_before_the_handshake(sockets: SocketPoller) -> None:
    """Such a connection counts as a failed attempt."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = ClosingServer(listener)
        began = time.monotonic()
        push_socket = PushSocket(sockets, server.address, 4, (1, 3_600_000))
        serve_until(sockets, lambda: server.called(11))
        push_socket.close(drain=False)
    assert time.monotonic() - began > 0.75 * (2**10 - 1) / 1000, "1, 2, 4, ... 512 ms, a quarter less at most"


def test_dial_now_ends_the_retry_pause(sockets: SocketPoller) -> None:
    """A member that returns is reached immediately."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = ClosingServer(listener)
        push_socket = PushSocket(sockets, server.address, 4, (3_600_000, 3_600_000))
        serve_until(sockets, lambda: server.called(1))
        until = time.monotonic() + 0.2
        serve_until(sockets, lambda: time.monotonic() > until or server.called(2))
        assert server.calls == 1

        def dialled() -> bool:
            push_socket.dial_now()
            return server.called(2)

        serve_until(sockets, dialled)
        push_socket.close(drain=False)


TCP_RTO_MAX_MS = 44
TCP_REPAIR = 19
"""Linux's socket option for connection repair. A connection closed in this mode sends nothing."""


def vanish(connection: socket.socket) -> None:
    """Close a connection without notice to the other side, as after a power failure."""
    try:
        connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    except PermissionError:
        connection.close()
        pytest.skip("needs root")
    connection.close()


def test_push_socket_reconnects_when_the_server_vanishes_during_the_handshake(sockets: SocketPoller) -> None:
    """Only keepalive detects this, because no sent data is unacknowledged."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        push_socket = PushSocket(sockets, f"tcp://127.0.0.1:{server.getsockname()[1]}", 4, RETRY_MS)
        first = server.accept()[0]
        serve_until(sockets, lambda: first.recv(1))
        vanish(first)
        server.setblocking(False)

        def called_again() -> bool:
            with contextlib.suppress(BlockingIOError):
                server.accept()[0].close()
                return True
            return False

        serve_until(sockets, called_again)
        push_socket.close(drain=False)


@pytest.mark.sources
def test_vanished_connection_is_removed_from_the_pull_socket(
    sockets: SocketPoller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Connections from a lost network do not accumulate up to the limit."""
    monkeypatch.setattr(module, "CONNECTIONS_MAX", 1)
    port = free_ports(1)[0]
    pull_socket = PullSocket(sockets, 1000)
    pull_socket.listen(f"tcp://127.0.0.1:{port}")
    former = socket.create_connection(("127.0.0.1", port))
    former.sendall(handshake("PUSH") + frame_head(2) + b"hi")
    serve_until(sockets, pull_socket.take)
    serve_until(sockets, lambda: former.recv(1000))
    vanish(former)
    push_socket = PushSocket(sockets, f"tcp://127.0.0.1:{port}", 4, RETRY_MS)
    serve_until(sockets, lambda: push_socket.send([b"member"]) and pull_socket.arrived)


@pytest.mark.usefixtures("node_dir")
def test_accept_pauses_without_a_free_descriptor(sockets: SocketPoller) -> None:
    pull_socket = PullSocket(sockets, 1000)
    pull_socket.listen("ipc://run/reader")
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket(socket.AF_UNIX) as waiting:
        with socket.socket() as probe:
            lowest_free = probe.fileno()
        resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, before[1]))
        try:
            waiting.connect("run/reader")
            until = time.monotonic() + 0.5
            turns = 0
            while time.monotonic() < until:
                sockets.wait(500)
                turns += 1
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)
        assert turns < 50
        waiting.setblocking(False)

        def is_accepted() -> bool:
            with contextlib.suppress(BlockingIOError):
                return bool(waiting.recv(1))
            return False

        serve_until(sockets, is_accepted)


@pytest.mark.usefixtures("node_dir")
def test_creating_a_push_socket_does_not_block_on_a_full_listen_queue(sockets: SocketPoller) -> None:
    """A thread connects when the listener accepts again."""
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as first:
        server.bind("run/reader")
        server.listen(0)
        first.connect("run/reader")
        made: list[PushSocket] = []
        maker = threading.Thread(
            target=lambda: made.append(PushSocket(sockets, "ipc://run/reader", None, RETRY_MS)), daemon=True
        )
        maker.start()
        maker.join(60)
        assert made, "the constructor blocks"
        server.accept()[0].close()
        server.settimeout(10)
        server.accept()[0].close()


def test_resolve_returns_the_interface_of_an_ipv6_address() -> None:
    """A link-local address is valid only with its interface."""
    assert module.resolve("tcp://[fe80::1%lo]:2380") == (
        socket.AF_INET6,
        ("fe80::1", 2380, 0, socket.if_nametoindex("lo")),
    )
    assert module.resolve("tcp://10.0.0.1:2380") == (socket.AF_INET, ("10.0.0.1", 2380))
    assert module.resolve("ipc://run/reader") == (socket.AF_UNIX, "run/reader")


def test_tcp_retransmits_at_least_every_second() -> None:
    """The kernel's default doubles the pauses, so a link would stay silent after a short failure."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = connect(f"tcp://127.0.0.1:{server.getsockname()[1]}")
        with connection:
            try:
                longest_ms = connection.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS)
            except OSError:
                pytest.skip("needs Linux 6.15")
    assert longest_ms == 1000


@pytest.mark.usefixtures("node_dir")
def test_threads_with_sockets_of_their_own_do_not_meet() -> None:
    """Each `SocketPoller` has its own receive buffer."""
    damaged: list[bytes] = []

    def exchange(name: bytes) -> None:
        own = SocketPoller()
        pull_socket = PullSocket(own, 1 << 20)
        pull_socket.listen(f"ipc://run/{name.decode()}")
        push_socket = PushSocket(own, f"ipc://run/{name.decode()}", None, RETRY_MS)
        message = name * 100_000
        for _ in range(300):
            push_socket.send([message])
            serve_until(own, lambda: bool(pull_socket.arrived))
            damaged.extend(name for each in pull_socket.take() if each != message)
        own.close()

    threads = [threading.Thread(target=exchange, args=(name,)) for name in (b"a", b"b")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not damaged


def test_invalid_host_name_fails_like_one_that_does_not_resolve() -> None:
    """Links try again after an `OSError`; any other error ends their thread."""
    with pytest.raises(OSError, match="not a valid host name"):
        connect("tcp://c..d:2380")


@pytest.mark.parametrize("is_stalled", [True, False])
def test_link_is_dialled_again_if_its_receiver_waits_for_a_frame_that_never_ends(
    sockets: SocketPoller, address: str, is_stalled: bool
) -> None:
    pull_socket, clock = PullSocket(sockets, 1 << 30), count()
    pull_socket.listen(address)
    connection = connect(address)
    push_socket = PushSocket(sockets, "ipc://run/missing", 4, RETRY_MS)
    push_socket.use_connection(connection)
    serve_until(sockets, lambda: push_socket.is_connected)
    if is_stalled:
        connection.sendall(frame_head(1 << 25))
        assert all(push_socket.ping(next(clock), receiver_runs=False) for _ in range(100))
        while push_socket.send([b"unacknowledged"]) and push_socket.ping(next(clock), receiver_runs=True):
            pass
        assert next(clock) == 101 + PONG_TIMEOUT_S
    for _ in range(0 if is_stalled else 30):
        assert push_socket.ping(next(clock), receiver_runs=True)
        assert push_socket.send([b"after the ping"])
        serve_until(sockets, pull_socket.take)
    assert push_socket.is_connected != is_stalled


def test_link_is_dialled_again_if_no_greeting_comes(sockets: SocketPoller) -> None:
    ours, silent = socket.socketpair()
    with silent:
        push_socket = PushSocket(sockets, "ipc://run/missing", 4, RETRY_MS)
        push_socket.use_connection(ours)
        pings = [push_socket.ping(now, receiver_runs=False) for now in (0, PONG_TIMEOUT_S - 1, PONG_TIMEOUT_S)]
    assert (pings, ours.fileno()) == ([True, True, False], -1)
