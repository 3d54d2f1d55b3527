"""Invalid data at all ports of a running node: random bytes, partial messages, oversized requests."""

import contextlib
import random
import socket
import urllib.request
from collections.abc import Callable, Iterator

import grpc
import pytest
import zmq
from clusters import Cluster, wait_until
from forged_packets import STRANGER, forged
from loads import Load

from actd.errors import RequestRefused
from actors.links.zmtp import pack_packet
from config.loader import load_config
from protocol import codec
from protocol.entries import LogPosition
from protocol.peer_header import PEER_WIRE_VERSION, PeerHeader
from protocol.protobuf import rpc_pb2 as rpc
from protocol.timeline import NO_TIMELINE
from protocol.types import Index, MemberId, StoreId, Term

pytestmark = [pytest.mark.processes, pytest.mark.slow]
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
ZMTP_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01NULL" + bytes(48)
OPENINGS = (b"", PREFACE, PREFACE + bytes(3) + b"\x04" + bytes(5), b"GET /health HTTP/1.1\r\n", b"POST ", ZMTP_GREETING)
"""Valid beginnings of the protocols, so that the random bytes after them are parsed."""
SIZES = (0, 1, 10, 64, 1000, 70_000, 2_000_000)


@pytest.fixture
def unharmed(shared_cluster: Cluster) -> Iterator[Cluster]:
    """Yield a cluster under load; afterwards check that no process has restarted and that the load saw no fault."""
    before = {title: process.pid for title, process in shared_cluster.processes().items()}
    load = Load(shared_cluster)
    with load.running():
        load.await_more(20)
        yield shared_cluster
        load.await_more(20)
    load.check()
    after = {title: process.pid for title, process in shared_cluster.processes().items()}
    assert after == before, "a process has restarted"


def test_random_bytes_at_every_port(unharmed: Cluster) -> None:
    """Random bytes, alone and after the beginning of each protocol, complete and cut off, do not affect the nodes."""
    rng = random.Random(7)
    held: list[socket.socket] = []
    with contextlib.ExitStack() as stack:
        for name in unharmed.names:
            for port in unharmed.ports[name]:
                for handshake in OPENINGS:
                    for size in SIZES:
                        # The node is allowed to close the connection.
                        with contextlib.suppress(ConnectionError, TimeoutError):
                            noise = socket.create_connection(("127.0.0.1", port), timeout=5)
                            stack.enter_context(noise)
                            noise.settimeout(0.2)
                            noise.sendall(handshake + rng.randbytes(size))
                            held.append(noise)
        assert len(held) > 100, "most connections were accepted"


def test_random_zeromq_messages(unharmed: Cluster) -> None:
    """Valid ZeroMQ messages with random contents, also after a valid header, do not affect the nodes."""
    rng = random.Random(8)
    config = load_config(unharmed.file)
    me, peer_id = config.member_id("n1"), config.member_id("n2")
    heads = [
        PeerHeader(PEER_WIRE_VERSION, config.cluster_id, sender, me, StoreId(0), NO_TIMELINE, actor).pack()
        for sender in (peer_id, MemberId(77), me)
        for actor in ("raft", "snapshot_receiver", "wal", "../../etc")
    ]
    with zmq.Context() as context:
        for kind, port in ((zmq.PUSH, unharmed.ports["n1"][1]), (zmq.DEALER, unharmed.ports["n1"][2])):
            with context.socket(kind) as client_socket:
                client_socket.setsockopt(zmq.LINGER, 5000)
                client_socket.setsockopt(zmq.SNDTIMEO, 5000)
                client_socket.connect(f"tcp://127.0.0.1:{port}")
                for _ in range(300):
                    bodies = [rng.randbytes(rng.choice((0, 1, 9, 60, 3000))) for _ in range(rng.randrange(1, 5))]
                    whole = pack_packet(rng.choice(heads), bodies)
                    half = whole[: rng.randrange(len(whole))]
                    client_socket.send_multipart(rng.choice(([whole], [half], bodies, [whole, *bodies])))


def test_forged_peer_messages_are_refused(unharmed: Cluster) -> None:
    """Every member gets the most harmful messages, in the name of an unknown member and of each known one."""
    config = load_config(unharmed.file)
    members = [config.member_id(name) for name in unharmed.names]
    with zmq.Context() as context:
        for name, me in zip(unharmed.names, members, strict=True):
            with unharmed.client(name) as client:
                status = client.status()
            last = LogPosition(Term(status.raft_term), Index(status.raft_index))
            with context.socket(zmq.PUSH) as client_socket:
                client_socket.setsockopt(zmq.LINGER, 5000)
                client_socket.setsockopt(zmq.SNDTIMEO, 5000)
                client_socket.connect(f"tcp://127.0.0.1:{unharmed.ports[name][1]}")
                for sender in (STRANGER, *(member for member in members if member != me)):
                    for store in (StoreId(0), StoreId(5)):
                        head = PeerHeader(PEER_WIRE_VERSION, config.cluster_id, sender, me, store, NO_TIMELINE, "raft")
                        for message in forged(last.term, last, me, ()).values():
                            client_socket.send(pack_packet(head.pack(), [codec.encode(message)]))

    def counted(name: str) -> bool:
        with urllib.request.urlopen(f"http://{unharmed.client_address(name)}/metrics", timeout=10) as page:
            lines = [line for line in page.read().decode().splitlines() if line.startswith("actd_peer_refused_total")]
        return sum(float(line.rpartition(" ")[2]) for line in lines) >= 50

    for name in unharmed.names:
        wait_until(lambda name=name: counted(name), 20, f"{name} has refused the messages")
        with unharmed.client(name) as client:
            assert client.status().raft_term < 2**32


def put_over_grpc(address: str, value: bytes) -> grpc.StatusCode:
    options = [("grpc.max_send_message_length", -1)]
    with grpc.insecure_channel(address, options) as channel:
        request = rpc.PutRequest(key=b"big", value=value).SerializeToString()
        try:
            channel.unary_unary("/etcdserverpb.KV/Put")(request, timeout=30)
        except grpc.RpcError as error:
            code: grpc.StatusCode = error.code()
            return code
        return grpc.StatusCode.OK


def http_answer(address: str, request: bytes) -> bytes:
    """Send bytes to the HTTP port; return the beginning of the response."""
    host, _, port = address.partition(":")
    answer = b""
    with contextlib.suppress(ConnectionError), socket.create_connection((host, int(port)), timeout=20) as connection:
        with contextlib.suppress(ConnectionError):
            connection.sendall(request)
        answer = connection.recv(200)
    return answer


OVERSIZED: dict[str, Callable[[str], bool]] = {
    "a little over the limit": lambda address: (
        put_over_grpc(address, bytes(1_600_000)) is grpc.StatusCode.INVALID_ARGUMENT
    ),
    "over any message": lambda address: put_over_grpc(address, bytes(80 << 20)) is grpc.StatusCode.RESOURCE_EXHAUSTED,
    "a header line without end": lambda address: (
        not http_answer(address, b"GET /health HTTP/1.1\r\nX: " + b"a" * (4 << 20)).startswith(b"HTTP/1.1 2")
    ),
    "a body without end": lambda address: (
        not http_answer(
            address, b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999\r\n\r\n" + bytes(4 << 20)
        ).startswith((b"HTTP/1.1 2", b"HTTP/1.1 5"))
    ),
}


@pytest.mark.parametrize("case", OVERSIZED)
def test_oversized_request_at_the_client_port_is_refused(shared_cluster: Cluster, case: str) -> None:
    assert OVERSIZED[case](shared_cluster.client_address("n1"))


def test_oversized_request_at_the_zeromq_port_is_refused(unharmed: Cluster) -> None:
    """A request over the limit gets etcd's error; a frame over the limit closes the connection."""
    with unharmed.client("n1") as client:
        with pytest.raises(RequestRefused, match="etcdserver: request is too large"):
            client.put("big", bytes(1_600_000))
        assert client.get("big") is None
        client.put("small", b"x")
    with zmq.Context() as context:
        for kind, port in ((zmq.PUSH, unharmed.ports["n1"][1]), (zmq.DEALER, unharmed.ports["n1"][2])):
            with context.socket(kind) as client_socket:
                client_socket.setsockopt(zmq.LINGER, 0)
                client_socket.setsockopt(zmq.RECONNECT_IVL, -1)
                with client_socket.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
                    client_socket.connect(f"tcp://127.0.0.1:{port}")
                    client_socket.send(bytes(300 << 20), copy=False)
                    assert monitor.poll(20_000), "the node closes the connection"
                    client_socket.disable_monitor()
