"""Beside a flood that reaches a shared limit, an ordinary client's keep-alives, watches and puts all succeed.

Flood and client come from the same address. The limits are low, so that small floods reach them.
"""

import contextlib
import queue
import socket
import urllib.request
from base64 import b64encode
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from clusters import Cluster, running, wait_until

from actors.gateway.transports.grpc.framing import frame_message
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.headers import encode_fields
from protocol import codec
from protocol.messages.client import CLIENT_PROTOCOL_VERSION, CallBatch, ClientHello, UseToken
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]
TIMEOUT_S = 60
PLACES = 200
"""The limit of connections, streams, calls and watchers."""
MEMORY_BYTES = 16 << 20


class GrpcClient:
    """One connection of a user whose password is its name."""

    def __init__(self, address: str, user: str) -> None:
        self.channel = grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)])
        self.token: list[tuple[str, str]] = []
        if user:
            login = self.call("Auth/Authenticate", rpc.AuthenticateRequest(name=user, password=user))
            self.token = [("token", rpc.AuthenticateResponse.FromString(login).token)]

    def call(self, path: str, request: Any) -> bytes:
        method = self.channel.unary_unary(f"/etcdserverpb.{path}")
        return method(request.SerializeToString(), timeout=TIMEOUT_S, metadata=self.token)  # type: ignore[no-any-return]

    def stream(self, path: str, requests: queue.SimpleQueue[bytes | None]) -> Any:
        """Open a stream that sends `requests` up to a None."""
        method = self.channel.stream_stream(f"/etcdserverpb.{path}")
        return method(iter(requests.get, None), timeout=4 * TIMEOUT_S, metadata=self.token)


@contextlib.contextmanager
def ordinary_client(address: str) -> Iterator[Callable[[], None]]:
    """Log in, and open a watch and a keep-alive stream; yield a function that uses both, and puts and lists."""
    client = GrpcClient(address, "root")
    watches: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    renewals: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    try:
        lease = rpc.LeaseGrantResponse.FromString(client.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=600))).ID
        key = b"/ordinary/%d" % lease
        events, renewed = client.stream("Watch/Watch", watches), client.stream("Lease/LeaseKeepAlive", renewals)
        watches.put(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key)).SerializeToString())
        assert not rpc.WatchResponse.FromString(next(events)).canceled

        def work() -> None:
            renewals.put(rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString())
            assert rpc.LeaseKeepAliveResponse.FromString(next(renewed)).TTL == 600
            client.call("KV/Put", rpc.PutRequest(key=key, value=bytes(100_000)))
            assert len(rpc.WatchResponse.FromString(next(events)).events) == 1
            assert client.call("KV/Range", rpc.RangeRequest(key=key, range_end=key + b"0"))

        work()
        yield work
    finally:
        watches.put(None)
        renewals.put(None)
        client.channel.close()


@pytest.fixture(name="cluster", scope="module")
def node_with_low_limits(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with the users root and app; `/big` has 2 MB in the JSON of the v2 API, too little for a spool."""
    limits = dict.fromkeys(("max_connections", "max_open_streams", "max_pending_requests"), PLACES)
    sections: dict[str, Any] = {
        "limits": limits | {"max_pending_bytes": MEMORY_BYTES},
        "watch": {"max_watchers": PLACES},
        "auth": {"bcrypt_cost": 6},
    }
    with running(Cluster(tmp_path_factory.mktemp("floods"), 1, **sections)) as cluster:
        cluster.start()
        setup = GrpcClient(cluster.client_address("n1"), "")
        with setup.channel:
            setup.call("KV/Put", rpc.PutRequest(key=b"/big", value=b"\1" * 330_000))
            setup.call("Auth/RoleAdd", rpc.AuthRoleAddRequest(name="root"))
            for user in ("root", "app"):
                setup.call("Auth/UserAdd", rpc.AuthUserAddRequest(name=user, password=user))
                setup.call("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role="root"))
            setup.call("Auth/AuthEnable", rpc.AuthEnableRequest())
        yield cluster
        assert "actor_died" not in cluster.log


def http2(
    path: bytes, streams: int, message: Any = None, token: bytes = b"", *, repeated: int = 1, ends: bool = False
) -> bytes:
    """Return the bytes of a connection with `streams` requests; a `message` of bytes is sent without framing."""
    fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", path), (b":authority", b"a")]
    if path.startswith(b"/etcdserverpb"):
        fields += [(b"content-type", b"application/grpc"), (b"te", b"trailers")]
    head = encode_fields(fields + [(b"authorization", token)] * bool(token))
    body = message or b"" if not hasattr(message, "SerializeToString") else frame_message(message.SerializeToString())
    body *= repeated
    frames = [wire.PREFACE, wire.settings(())]
    for stream_id in range(1, 2 * streams, 2):
        frames += [wire.frame_header(len(head), wire.HEADERS, wire.END_HEADERS, stream_id), head]
        for part in (body[at : at + 16_000] for at in range(0, len(body), 16_000)):
            frames += [wire.frame_header(len(part), wire.DATA, 0, stream_id), part]
        frames += [wire.frame_header(0, wire.DATA, wire.END_STREAM, stream_id)] * ends
    return b"".join(frames)


def http1(target: bytes, authorization: bytes, body: bytes = b"") -> bytes:
    """Return a GET, or a POST if there is a body."""
    fields = b"Host: a\r\nAuthorization: %b\r\nContent-Length: %d\r\n" % (authorization, len(body))
    return b"%b %b HTTP/1.1\r\n%b\r\n%b" % (b"POST" if body else b"GET", target, fields, body)


def zmtp_handshake(connection: socket.socket) -> None:
    ready = b"\5READY\x0bSocket-Type\0\0\0\6DEALER"
    connection.sendall(b"\xff" + bytes(8) + b"\x7f\3\0" + b"NULL".ljust(52, b"\0") + bytes((4, len(ready))) + ready)
    assert b"READY" in b"".join(connection.recv(1) for _ in range(64 + 8))


def zmtp(*frames: bytes) -> bytes:
    """Return the bytes of ZeroMQ messages."""
    return b"".join(b"\2" + len(frame).to_bytes(8) + frame for frame in frames)


def zmq_gets(token: bytes) -> bytes:
    """Return the bytes of a ZeroMQ client that gets `/big` several times."""
    hello = ClientHello(protocol_version=CLIENT_PROTOCOL_VERSION, client="flood", cluster=ClusterId(0))
    gets = CallBatch(calls=tuple((n, 2, 0, rpc.RangeRequest(key=b"/big").SerializeToString()) for n in range(1, 25)))
    return zmtp(*map(codec.encode, (hello, UseToken(token=token.decode()), gets)))


APP = b"Basic " + b64encode(b"app:app")
BIG = b'{"key":"%b"}' % b64encode(b"/big")
SIX_GETS = b'{"success":[%b]}' % b",".join([b'{"request_range":%b}' % BIG] * 6)
BIG_EVENTS = b'{"create_request":{"key":"%b","start_revision":1}}' % b64encode(b"/big")
KEEP_ALIVE, WATCH = b"/etcdserverpb.Lease/LeaseKeepAlive", b"/etcdserverpb.Watch/Watch"
WATCHER = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"/", range_end=b"0"))
WRONG_PASSWORD = rpc.AuthenticateRequest(name="root", password="wrong")
LISTING = rpc.RangeRequest(key=b"/", range_end=b"0", count_only=True)
FLOODS: dict[str, tuple[int, Callable[[bytes], bytes]]] = {
    "connections": (2 * PLACES, lambda _token: b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n"),
    "connections of a user": (2 * PLACES, lambda token: http2(WATCH, 1, WATCHER, token)),
    "idle streams": (20, lambda _token: http2(KEEP_ALIVE, PLACES)),
    "idle streams of a user": (PLACES // 2, lambda token: http2(KEEP_ALIVE, 3, token=token)),
    "watchers": (5, lambda token: http2(WATCH, 1, WATCHER, token, repeated=PLACES)),
    "logins": (2, lambda _token: http2(b"/etcdserverpb.Auth/Authenticate", 2 * PLACES, WRONG_PASSWORD)),
    "listings": (10, lambda token: http2(b"/etcdserverpb.KV/Range", PLACES, LISTING, token)),
    "memory: incomplete messages": (
        30,
        lambda _token: http2(b"/etcdserverpb.KV/Put", 1, b"\0\0\x10\0\0" + bytes(10**6)),
    ),
    "memory: incomplete bodies": (30, lambda _token: http2(b"/v3/kv/put", 1, bytes(10**6))),
    "memory: v2 responses": (15, lambda _token: http1(b"/v2/keys/big", APP) * 4),
    "memory: v2 events": (15, lambda _token: http1(b"/v2/keys/big?wait=true&waitIndex=2000", APP) * 4),
    "memory: JSON responses": (15, lambda token: http1(b"/v3/kv/txn", token, SIX_GETS) * 4),
    "memory: JSON events": (25, lambda token: http2(b"/v3/watch", 1, BIG_EVENTS * 7, token, ends=True)),
    "memory: ZeroMQ replies": (10, zmq_gets),
    "memory: ZeroMQ incomplete messages": (10, lambda _token: zmtp(bytes(4_000_000))[:-1]),
}
"""The number of connections, and what each one sends, given a token of the user app. None of them reads."""


def page(address: str, path: str) -> str:
    """Return an HTTP page; raise an error unless its status is 200."""
    with urllib.request.urlopen(f"http://{address}{path}", timeout=TIMEOUT_S) as response:
        return str(response.read().decode())


def closed_for_memory(cluster: Cluster) -> int:
    """Return how often the gateway has closed connections because of their memory."""
    return cluster.log.count("client_buffers_too_large")


@pytest.mark.parametrize("flood", FLOODS)
def test_ordinary_clients_work_beside_a_flood(cluster: Cluster, flood: str) -> None:
    """One was there before the flood, one logs in during it; memory that the flood pins is taken back."""
    address = cluster.client_address("n1")
    connections, make = FLOODS[flood]
    app = GrpcClient(address, "app")
    app.channel.close()
    data, closed_before = make(app.token[0][1].encode()), closed_for_memory(cluster)
    with ordinary_client(address) as work, contextlib.ExitStack() as sockets:
        for _ in range(connections):
            connection = sockets.enter_context(socket.socket())
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.settimeout(TIMEOUT_S)
            with contextlib.suppress(ConnectionError):
                connection.connect(("127.0.0.1", cluster.ports["n1"][2 if "ZeroMQ" in flood else 0]))
                if "ZeroMQ" in flood:
                    zmtp_handshake(connection)
                connection.sendall(data)
        work()
        if flood == "watchers":
            wait_until(lambda: f"mvcc_watcher_total {PLACES}" in page(address, "/metrics"), TIMEOUT_S, "all are taken")
        if flood.startswith("memory"):
            wait_until(lambda: closed_for_memory(cluster) > closed_before, TIMEOUT_S, "connections are closed")
        with ordinary_client(address):
            assert page(address, "/livez") == "ok\n"
        work()
