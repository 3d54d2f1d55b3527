"""WebSockets of the JSON gateway over real sockets: unary calls, streams, refusals and access rules."""

import asyncio
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from clusters import wait_until
from echo_gateway import HOLD, EchoGateway, echo_gateway
from stream_services import Echo
from websocket_client import TIMEOUT_S, WebSocket

from actors.gateway.apis.app import with_allowed_origins_and_hosts
from actors.gateway.apis.asgi import HOLDER
from actors.gateway.apis.json.api import BODY_FACTOR
from actors.gateway.core.sharing import Holder
from actors.gateway.services.lease import KEEP_ALIVE_STREAM
from actors.gateway.transports.http1.websocket import with_websockets
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis

Connect = Callable[..., WebSocket]
PUT = {"key": "Zm9v", "value": "YmFy"}


@pytest.fixture(name="gateway")
def running_gateway() -> Iterator[EchoGateway]:
    with echo_gateway() as gateway:
        yield gateway


@pytest.fixture(name="connect")
def connecting(gateway: EchoGateway) -> Iterator[Connect]:
    """Opens WebSockets, and disconnects them at the end of the test."""
    opened: list[WebSocket] = []

    def connect(path: str, *subprotocols: str) -> WebSocket:
        opened.append(WebSocket(gateway.address, path, *subprotocols))
        return opened[-1]

    yield connect
    for each in opened:
        each.disconnect()


def test_unary_call_gets_one_message_and_close(connect: Connect) -> None:
    """The message is the response to a POST, whatever the method of the handshake."""
    websocket = connect("/v3/kv/put?method=DELETE")
    assert websocket.status == 101
    websocket.send(PUT)
    assert websocket.receive() == {"header": {"revision": "5"}, "prev_kv": PUT}
    assert websocket.receive() is None


def test_error_is_sent_as_a_message(connect: Connect) -> None:
    """The request is not a valid message."""
    websocket = connect("/v3/kv/put")
    websocket.send("[]")
    assert websocket.receive()["code"] == 3
    assert websocket.receive() is None


def test_handshake_on_unknown_path_gets_404(connect: Connect) -> None:
    """The handshake on the path of a page gets the page."""
    websocket = connect("/v3/kv/nothing")
    assert (websocket.status, websocket.refusal) == (404, b'{"code":5,"message":"Not Found"}')
    assert connect("/version").status == 200


def test_call_of_closed_websocket_is_cancelled(gateway: EchoGateway, connect: Connect) -> None:
    websocket = connect("/v3/kv/put")
    websocket.send({"key": b64encode(HOLD).decode()})
    wait_until(lambda: bool(gateway.core.held), TIMEOUT_S, "the call is held")
    websocket.send(PUT)  # ignored, and not in the way of the end
    websocket.close()
    wait_until(lambda: bool(gateway.core.cancelled), TIMEOUT_S, "the call is cancelled")


def test_message_over_the_limit_closes_the_websocket(gateway: EchoGateway, connect: Connect) -> None:
    websocket = connect("/v3/kv/put")
    with suppress(ConnectionError):  # the length in its header is enough, so it may be closed while this sends
        websocket.send("x" * (BODY_FACTOR * gateway.shared.message_bytes_max + 1))
        answer = websocket.receive()
        assert answer is None or (answer["code"], websocket.receive()) == (8, None)
    wait_until(lambda: gateway.kept_bytes() == 0, TIMEOUT_S, "the buffer is empty")


class KeepAlives(Echo):
    """Responds to each keep-alive request with a TTL of 9 seconds."""

    def on_message(self, body: bytes, now: Millis) -> None:
        lease = rpc.LeaseKeepAliveRequest.FromString(body).ID
        self.stream.send(rpc.LeaseKeepAliveResponse(ID=lease, TTL=9).SerializeToString())


def test_stream_exchanges_one_message_per_value(gateway: EchoGateway, connect: Connect) -> None:
    """A message of the client can also contain several values."""
    gateway.call(gateway.core.streams.serve, KEEP_ALIVE_STREAM, lambda stream, _now: KeepAlives(stream))
    websocket = connect("/v3/lease/keepalive")
    assert websocket.status == 101
    for lease in ("7", "8", "9"):
        websocket.send({"ID": lease})
        assert websocket.receive() == {"result": {"ID": lease, "TTL": "9"}}
    websocket.send('{"ID":"1"}{"ID":"2"}')
    assert [websocket.receive()["result"]["ID"] for _ in range(2)] == ["1", "2"]
    websocket.close()


def test_token_is_sent_as_subprotocol(connect: Connect) -> None:
    """Browsers cannot set header fields, so they offer the subprotocols `Bearer` and the token."""
    websocket = connect("/v3/kv/put", "Bearer", "t.1")
    assert (websocket.status, websocket.subprotocol) == (101, "Bearer")
    assert connect("/v3/kv/put", "other").subprotocol is None


def scope(**fields: str) -> dict[str, Any]:
    headers = [(name.encode(), value.encode()) for name, value in fields.items()]
    offered = ["Bearer", "t"]
    return {"type": "websocket", "path": "/v3/watch", "scheme": "ws", "headers": headers, "subprotocols": offered}


@pytest.mark.parametrize(
    ("origin", "host", "answer"),
    [
        ("http://a.example", "here", "websocket.accept"),
        ("", "here", "websocket.accept"),
        ("http://b.example", "here", 403),
        ("", "elsewhere", 421),
    ],
)
def test_origin_and_host_are_checked_before_handshake(origin: str, host: str, answer: str | int) -> None:
    """Browsers do not protect WebSockets from pages of other origins."""
    request_fields: list[tuple[bytes, bytes]] = []
    sent: list[Any] = []
    events = iter([{"type": "websocket.connect"}, {"type": "websocket.receive", "text": "{}"}])

    async def app(request: Any, receive: Any, _send: Any) -> None:
        request_fields.extend(request["headers"])
        assert (request["type"], request["method"], request["scheme"]) == ("http", "POST", "http")
        assert (await receive())["body"] == b"{}\n"

    async def receive() -> Any:
        return next(events)

    async def send(event: Any) -> None:
        sent.append(event)

    guarded = with_websockets(with_allowed_origins_and_hosts(app, ["http://a.example"], ["here"]), Holder())
    asyncio.run(guarded(scope(origin=origin, host=host) if origin else scope(host=host), receive, send))
    assert sent[0].get("status", sent[0]["type"]) == answer
    if isinstance(answer, str):
        assert (b"authorization", b"t") in request_fields


def test_request_of_websocket_knows_its_connection(gateway: EchoGateway, connect: Connect) -> None:
    """The access rules for clients with a common name, and the limits of memory, also hold for WebSockets."""
    holders: list[Holder] = []
    app = gateway.pages.app

    async def recorded(*arguments: Any) -> None:
        holders.append(HOLDER.get())
        await app(*arguments)

    gateway.pages.app = recorded
    connect("/v3/kv/put")
    assert holders == list(gateway.call(gateway.client_port.buffering_connections))
