"""The JSON gateway over real sockets: unary calls, streams, errors, slow and disconnected clients."""

import asyncio
import contextlib
import http.client
import json
import re
import socket
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from echo_gateway import HOLD, EchoGateway, echo_gateway
from http2_peer import Peer, frame, get_http2, plain
from stream_services import Echo

from actors.gateway.apis.asgi import HOLDER
from actors.gateway.apis.json.api import PART_BYTES, JsonGateway
from actors.gateway.apis.json.paths import json_routes
from actors.gateway.core.methods import StreamMethod
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import HIGH_WATER_BYTES, Stream, StreamHandler
from actors.gateway.services.lease import KEEP_ALIVE_STREAM
from actors.gateway.services.table import JSON_PATHS
from actors.gateway.services.watch.service import WATCH
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.asgi import CONCURRENT_PAGES_MAX
from config.cluster import LimitsConfig
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import MemberId, Millis
from tools.generate import openapi

PUT = "/v3/kv/put"
STREAM = "/v3/lease/keepalive"


@pytest.fixture(name="gateway")
def running_gateway() -> Iterator[EchoGateway]:
    with echo_gateway() as gateway:
        yield gateway


def wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        threading.Event().wait(0.005)


@contextlib.contextmanager
def posted(gateway: EchoGateway, path: str, body: Any, **fields: str) -> Iterator[http.client.HTTPResponse]:
    """Post a value, or text as it is, and yield the response."""
    text = body if isinstance(body, str) else json.dumps(body)
    connection = http.client.HTTPConnection("127.0.0.1", gateway.client_port.port, timeout=20)
    try:
        connection.request("POST", path, text, {name.replace("_", "-"): value for name, value in fields.items()})
        yield connection.getresponse()
    finally:
        connection.close()


def post(gateway: EchoGateway, path: str, body: Any, **fields: str) -> tuple[int, Any]:
    """Return status and JSON value of the response to a post."""
    with posted(gateway, path, body, **fields) as response:
        return response.status, json.loads(response.read())


def test_unary_call_gets_json_response(gateway: EchoGateway) -> None:
    """Bytes are base64, 64-bit numbers are strings, zero values are left out. gRPC's counters count the call."""
    with posted(gateway, PUT, {"key": "Zm9v", "value": "YmFy"}) as response:
        assert response.status == 200
        assert response.headers["content-type"] == "application/json"
        assert response.headers["grpc-metadata-content-type"] == "application/grpc"
        body = json.loads(response.read())

    assert body == {"header": {"revision": "5"}, "prev_kv": {"key": "Zm9v", "value": "YmFy"}}
    entry = gateway.shared.methods[b"/etcdserverpb.KV/Put"]
    assert (entry.started, entry.received, entry.sent, entry.handled[0]) == (1, 1, 1, 1)
    assert post(gateway, "/v3beta/kv/put", {"key": "YQ=="})[0] == 200


def test_error_has_grpc_code_and_http_status(gateway: EchoGateway) -> None:
    gateway.core.code = ErrorCode.FUTURE_REVISION

    assert post(gateway, "/v3/kv/range", {"key": "YQ=="}) == (
        400,
        {"code": 11, "message": "etcdserver: mvcc: required revision is a future revision"},
    )
    gateway.core.code = ErrorCode.NO_LEADER
    assert post(gateway, "/v3/kv/range", {}) == (503, {"code": 14, "message": "etcdserver: no leader"})


def test_invalid_json_is_an_invalid_argument(gateway: EchoGateway) -> None:
    for body in ("{", "[]", '{"key":"foo bar"}', '{"key":5}'):
        status, answer = post(gateway, PUT, body)
        assert (status, answer["code"]) == (400, 3), body


def test_unknown_path_and_method_are_refused(gateway: EchoGateway) -> None:
    assert post(gateway, "/v3/nothing", {}) == (404, {"code": 5, "message": "Not Found"})
    connection = http.client.HTTPConnection("127.0.0.1", gateway.client_port.port, timeout=20)
    connection.request("GET", PUT)
    response = connection.getresponse()
    assert (response.status, json.loads(response.read())) == (501, {"code": 12, "message": "Method Not Allowed"})
    connection.request("POST", "/v3alpha/kv/put", "{}")
    assert connection.getresponse().status == 404
    connection.close()


def test_openapi_document_matches_served_paths(gateway: EchoGateway) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", gateway.client_port.port, timeout=20)
    connection.request("GET", "/openapi.json")
    response = connection.getresponse()
    served = response.read().decode()
    connection.close()

    assert response.status == 200
    assert served == openapi.text(), "run python -m tools.generate.openapi"
    document = json.loads(served)
    assert document["paths"].keys() == {f"/v3{path}" for path in JSON_PATHS}
    schemas = document["components"]["schemas"]
    assert set(re.findall(r"#/components/schemas/([\w.]+)", served)) <= schemas.keys()


def test_large_message_is_transferred_both_ways(gateway: EchoGateway) -> None:
    """A message of 1 MiB is converted in pieces; one over the limit gets the same error as over gRPC."""
    value = b64encode(bytes(range(256)) * 4096).decode()

    assert post(gateway, PUT, {"key": "YQ==", "value": value})[1]["prev_kv"]["value"] == value
    with echo_gateway(LimitsConfig(max_request_bytes=1024)) as small:
        status, answer = post(small, PUT, {"key": "YQ==", "value": value})
        assert (status, answer["code"]) == (429, 8)
        assert answer["message"].startswith("grpc: received message larger than max")
        assert small.kept_bytes() == 0


def test_rendering_counts_for_the_client_and_ends_when_it_is_gone(gateway: EchoGateway) -> None:
    """Otherwise the parsed parts of closed connections pile up while they wait for their turns."""
    response = rpc.RangeResponse(kvs=[{"value": bytes(PART_BYTES)}] * 9).SerializeToString()
    holder, counted = Holder(), list[int]()

    async def write(_part: bytes) -> None:
        counted.append(holder.kept_bytes)
        if len(counted) == 3:
            raise asyncio.CancelledError

    async def render() -> None:
        HOLDER.set(holder)
        pages = JsonGateway(gateway.shared, lambda: False)
        await pages.render(json_routes(pages.shared.methods)["/kv/range"], (response,), write)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(render())
    assert (len(counted), holder.kept_bytes) == (3, 0)
    assert max(counted) > 3 * PART_BYTES


def test_call_of_disconnected_client_is_cancelled(gateway: EchoGateway) -> None:
    body = json.dumps({"key": b64encode(HOLD).decode()}).encode()
    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
        raw.sendall(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        wait_for(lambda: gateway.call(lambda: len(gateway.core.held)) == 1)

    wait_for(lambda: gateway.call(lambda: len(gateway.core.cancelled)) == 1)


def test_call_ends_at_client_timeout(gateway: EchoGateway) -> None:
    held = {"key": b64encode(HOLD).decode()}

    assert post(gateway, PUT, held, grpc_timeout="50m") == (504, {"code": 4, "message": "context deadline exceeded"})
    assert post(gateway, PUT, held, grpc_timeout="soon") == (400, {"code": 3, "message": "invalid grpc-timeout: soon"})


# --- streams -------------------------------------------------------------------------------------------


class LargeMessages:
    """Sends `count` messages of `size` bytes as fast as the client reads them."""

    def __init__(self, stream: Stream, count: int, size: int) -> None:
        self.stream = stream
        self.left = count
        self.held_max = 0
        self.cancelled = False
        self.message = rpc.WatchResponse(cancel_reason="x" * size).SerializeToString()

    def on_message(self, body: bytes, now: Millis) -> None:
        """Begin to send."""
        self.on_writable(now)

    def on_half_close(self, now: Millis) -> None:
        """Do nothing: the messages continue."""

    def on_writable(self, now: Millis) -> None:
        """Send until the queue is full."""
        while self.left and self.stream.can_send():
            self.stream.send(self.message)
            self.left -= 1
            self.held_max = max(self.held_max, self.stream.unsent_bytes)
        if not self.left:
            self.stream.end()

    def on_cancel(self) -> None:
        self.cancelled = True


def serve(
    gateway: EchoGateway, make: Callable[[Stream], StreamHandler], method: StreamMethod = KEEP_ALIVE_STREAM
) -> list[Any]:
    """Serve a streaming method with the handlers that `make` returns; return the list of handlers."""
    made: list[Any] = []

    def opener(stream: Stream, _now: Millis) -> StreamHandler:
        made.append(make(stream))
        return made[-1]

    gateway.core.streams.serve(method, opener)
    return made


def lines(response: http.client.HTTPResponse) -> list[Any]:
    return [json.loads(line) for line in response.read().splitlines()]


def test_stream_of_objects_gets_one_line_per_result(gateway: EchoGateway) -> None:
    made = serve(gateway, Echo)

    with posted(gateway, STREAM, '{"ID":7} {"ID":"8"}') as response:
        assert response.status == 200
        results = lines(response)

    # `Echo` returns the bytes of a request. Read as a response, they have a number where the header belongs.
    assert len(results) == 4
    assert all("result" in line for line in results)
    assert [event.split()[0] for event in made[0].notified] == ["message", "message", "half_close"]
    entry = gateway.shared.methods[KEEP_ALIVE_STREAM.path]
    assert (entry.started, entry.received, entry.sent, entry.handled[0]) == (1, 2, 4, 1)


def test_responses_arrive_while_request_is_open(gateway: EchoGateway) -> None:
    """A client can add watches to an open request."""
    serve(gateway, Echo)
    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
        raw.sendall(b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        responses = raw.makefile("rb")
        for _ in range(3):
            raw.sendall(b'8\r\n{"ID":7}\r\n')
            while b'"result"' not in responses.readline():
                continue
        raw.sendall(b"0\r\n\r\n")
        while responses.readline() != b"0\r\n":
            continue


def test_stream_error_is_status_before_first_result_and_line_after_it(gateway: EchoGateway) -> None:
    class Failing(Echo):
        """Fails immediately for id 1, otherwise after one result."""

        def on_message(self, body: bytes, now: Millis) -> None:
            if body != b"\x08\x01":
                self.stream.send(b"")
            self.stream.end(ErrorCode.COMPACTED)

    serve(gateway, Failing)
    error = {"error": {"code": 11, "message": "etcdserver: mvcc: required revision has been compacted"}}

    with posted(gateway, STREAM, {"ID": 1}) as response:
        assert (response.status, lines(response)) == (400, [error])
    with posted(gateway, STREAM, {"ID": 2}) as response:
        assert (response.status, lines(response)) == (200, [{"result": {}}, error])
    with posted(gateway, STREAM, '{"ID":"no"}') as response:
        assert response.status == 400
        assert lines(response)[0]["error"]["code"] == 3
    assert gateway.kept_bytes() == 0


def test_call_that_requires_leader_fails_without_leader(gateway: EchoGateway) -> None:
    serve(gateway, Echo)
    gateway.call(gateway.core.streams.require_leader.on_leader_changed, MemberId(0), Millis(0))

    with posted(gateway, STREAM, {"ID": 1}, grpc_metadata_hasleader="true") as response:
        assert (response.status, lines(response)) == (
            503,
            [{"error": {"code": 14, "message": "etcdserver: no leader"}}],
        )
    with posted(gateway, PUT, {"key": "YQ=="}, grpc_metadata_hasleader="true") as response:
        assert (response.status, lines(response)) == (503, [{"code": 14, "message": "etcdserver: no leader"}])


def test_client_that_does_not_read_pauses_service(gateway: EchoGateway) -> None:
    """Few bytes wait for the client, other calls are served, and in the end all messages arrive."""
    made = serve(gateway, lambda stream: LargeMessages(stream, 200, 100_000), WATCH)
    with posted(gateway, "/v3/watch", {}) as response:
        first = response.readline()
        assert post(gateway, PUT, {"key": "YQ=="})[0] == 200
        assert made[0].left > 0
        rest = lines(response)

    assert json.loads(first) == {"result": {"cancel_reason": "x" * 100_000}}
    assert len(rest) == 199
    assert made[0].held_max < HIGH_WATER_BYTES + 100_100


def test_stream_of_disconnected_client_is_cancelled(gateway: EchoGateway) -> None:
    made = serve(gateway, lambda stream: LargeMessages(stream, 1_000_000, 100_000), WATCH)
    with posted(gateway, "/v3/watch", {}) as response:
        response.readline()

    wait_for(lambda: bool(made[0].cancelled))
    wait_for(lambda: gateway.call(lambda: (len(gateway.core.streams), gateway.core.streams.unsent_bytes)) == (0, 0))


# --- over HTTP/2 ---------------------------------------------------------------------------------------


def test_json_gateway_works_over_http2(gateway: EchoGateway) -> None:
    """Unary calls and streams get the same responses, as with `curl --http2-prior-knowledge`."""
    serve(gateway, lambda stream: LargeMessages(stream, 30, 100_000), WATCH)
    peer = Peer(send_preface=False)
    body = frame(wire.DATA, wire.END_STREAM, 1, b'{"key":"YQ=="}')
    windows = frame(wire.WINDOW_UPDATE, 0, 0, (2**30).to_bytes(4)) + frame(
        wire.WINDOW_UPDATE, 0, 1, (2**30).to_bytes(4)
    )

    status, text = get_http2(gateway.client_port.port, peer.headers(1, plain(b"/v3/kv/put", b"POST")) + body, peer)
    assert (status, json.loads(text)["prev_kv"]) == (200, {"key": "YQ=="})

    peer = Peer(send_preface=False)
    request = peer.headers(1, plain(b"/v3/watch", b"POST")) + windows + frame(wire.DATA, wire.END_STREAM, 1, b"{}")
    status, text = get_http2(gateway.client_port.port, request, peer)
    assert status == 200
    assert [len(json.loads(line)["result"]["cancel_reason"]) for line in text.splitlines()] == [100_000] * 30


def test_waiting_calls_do_not_block_pages_over_http2(gateway: EchoGateway) -> None:
    """More calls wait than requests are served at a time, and a page is still served."""
    body = frame(wire.DATA, wire.END_STREAM, 1, json.dumps({"key": b64encode(HOLD).decode()}).encode())
    with contextlib.ExitStack() as open_sockets:
        for _ in range(CONCURRENT_PAGES_MAX + 1):
            raw = open_sockets.enter_context(
                socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20)
            )
            request = Peer(send_preface=False).headers(1, plain(b"/v3/kv/put", b"POST")) + body
            raw.sendall(wire.PREFACE + wire.settings(()) + request)
        wait_for(lambda: gateway.call(lambda: len(gateway.core.held)) == CONCURRENT_PAGES_MAX + 1)
        peer = Peer(send_preface=False)

        assert get_http2(gateway.client_port.port, peer.headers(1, plain(b"/livez"), end_stream=True), peer) == (
            200,
            "ok\n",
        )

    wait_for(lambda: gateway.call(lambda: len(gateway.core.held)) == 0)


def test_waiting_call_over_http2_makes_room_for_another_client(
    gateway: EchoGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their number is limited, because a few connections could otherwise fill the memory."""
    monkeypatch.setattr(gateway.pages._limit, "limit", 100)
    body = json.dumps({"key": b64encode(HOLD).decode()}).encode()

    def page() -> int:
        peer = Peer(send_preface=False)
        return get_http2(gateway.client_port.port, peer.headers(1, plain(b"/livez"), end_stream=True), peer)[0]

    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
        peer = Peer(send_preface=False)
        raw.sendall(wire.PREFACE + wire.settings(()))
        for stream_id in range(1, 201, 2):
            raw.sendall(peer.headers(stream_id, plain(b"/v3/kv/put", b"POST")))
            raw.sendall(frame(wire.DATA, wire.END_STREAM, stream_id, body))
        wait_for(lambda: gateway.call(lambda: len(gateway.core.held)) == 100)
        assert page() == 200
        assert gateway.call(lambda: len(gateway.core.held)) == 99


def test_http2_client_that_does_not_read_pauses_service(gateway: EchoGateway) -> None:
    """The client's windows are closed at first; when they open, all messages arrive."""
    made = serve(gateway, lambda stream: LargeMessages(stream, 100, 100_000), WATCH)
    peer = Peer(send_preface=False)
    request = peer.headers(1, plain(b"/v3/watch", b"POST")) + frame(wire.DATA, wire.END_STREAM, 1, b"{}")
    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=20) as raw:
        raw.sendall(wire.PREFACE + wire.settings(()) + request)
        wait_for(lambda: bool(made) and gateway.call(lambda: bool(gateway.core.streams.paused)))
        assert made[0].left > 0
        raw.sendall(frame(wire.WINDOW_UPDATE, 0, 0, (2**30).to_bytes(4)))
        raw.sendall(frame(wire.WINDOW_UPDATE, 0, 1, (2**30).to_bytes(4)))
        received = 0
        while received < 10_000_000:
            part = raw.recv(65_536)
            assert part, "the server closed the connection before the last message"
            received += len(part)

    assert made[0].held_max < HIGH_WATER_BYTES + 100_100
