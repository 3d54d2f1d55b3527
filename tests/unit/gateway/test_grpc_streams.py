"""Streaming gRPC calls over a real socket, with the gRPC project's client library."""

import threading
import time
from collections.abc import Callable, Iterator

import grpc
import pytest
from echo_gateway import EchoGateway, echo_gateway
from stream_services import END, FAIL, Echo, Flood

from actors.gateway.core.streams import HIGH_WATER_BYTES, Stream, StreamHandler
from actors.gateway.services.health import HEALTH_WATCH
from protocol.types import Millis

STREAM = "/grpc.health.v1.Health/Watch"
"""An existing streaming method, under whose name the tests serve their own services."""


@pytest.fixture(name="gateway")
def running_gateway() -> Iterator[EchoGateway]:
    """A gateway whose streaming method returns each message twice."""
    with echo_gateway() as gateway:
        yield gateway


@pytest.fixture(name="channel")
def open_channel(gateway: EchoGateway) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(gateway.address, options=[("grpc.max_receive_message_length", -1)]) as channel:
        yield channel


def serve(gateway: EchoGateway, make: Callable[[Stream], StreamHandler]) -> list[StreamHandler]:
    """Serve the streaming method with the handlers that `make` returns; return the list of handlers."""
    made: list[StreamHandler] = []

    def opener(stream: Stream, _now: Millis) -> StreamHandler:
        made.append(make(stream))
        return made[-1]

    gateway.core.streams.serve(HEALTH_WATCH, opener)
    return made


def wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        threading.Event().wait(0.005)


class RequestStream:
    """The client's side of a stream: an iterator to which a test adds messages."""

    def __init__(self, *messages: bytes) -> None:
        self._messages = list(messages)
        self._changed = threading.Condition()
        self._closed = False

    def send(self, message: bytes) -> None:
        with self._changed:
            self._messages.append(message)
            self._changed.notify()

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify()

    def __iter__(self) -> RequestStream:
        return self

    def __next__(self) -> bytes:
        with self._changed:
            assert self._changed.wait_for(lambda: self._messages or self._closed, 20)
            if not self._messages:
                raise StopIteration
            return self._messages.pop(0)


def test_messages_are_exchanged_while_stream_is_open(gateway: EchoGateway, channel: grpc.Channel) -> None:
    serve(gateway, Echo)
    requests = RequestStream(b"a")
    call = channel.stream_stream(STREAM)(requests, timeout=20)

    assert [next(call), next(call)] == [b"a", b"a"]
    requests.send(b"b" * 100_000)
    assert [next(call), next(call)] == [b"b" * 100_000] * 2
    requests.send(END)

    assert list(call) == []
    assert call.code() is grpc.StatusCode.OK
    requests.close()


def test_half_closed_stream_gets_remaining_responses(gateway: EchoGateway, channel: grpc.Channel) -> None:
    serve(gateway, Echo)

    assert list(channel.stream_stream(STREAM)(iter([b"x", b"y"]), timeout=20)) == [b"x", b"x", b"y", b"y"]


def test_service_error_becomes_stream_status(gateway: EchoGateway, channel: grpc.Channel) -> None:
    serve(gateway, Echo)
    for before in ([], [b"m"]):
        requests = RequestStream(*before, FAIL)
        call = channel.stream_stream(STREAM)(requests, timeout=20)
        received = []
        with pytest.raises(grpc.RpcError) as caught:
            received += [next(call), next(call), next(call)]
        requests.close()

        assert caught.value.code() is grpc.StatusCode.OUT_OF_RANGE
        assert caught.value.details() == "etcdserver: mvcc: required revision has been compacted"


def test_client_cancel_reaches_service(gateway: EchoGateway, channel: grpc.Channel) -> None:
    made = serve(gateway, Echo)
    requests = RequestStream(b"x")
    call = channel.stream_stream(STREAM)(requests, timeout=20)
    assert next(call) == b"x"

    call.cancel()
    requests.close()

    wait_for(lambda: bool(made) and "cancel" in made[0].notified)  # type: ignore[attr-defined]
    assert gateway.call(lambda: len(gateway.core.streams)) == 0


def test_lost_connection_cancels_its_streams(gateway: EchoGateway) -> None:
    made = serve(gateway, Echo)
    channel = grpc.insecure_channel(gateway.address)
    requests = RequestStream(b"x")
    call = channel.stream_stream(STREAM)(requests, timeout=20)
    assert next(call) == b"x"

    channel.close()
    requests.close()

    wait_for(lambda: "cancel" in made[0].notified)  # type: ignore[attr-defined]


def test_stream_ends_at_its_deadline(gateway: EchoGateway, channel: grpc.Channel) -> None:
    serve(gateway, Echo)
    requests = RequestStream(b"x")
    call = channel.stream_stream(STREAM)(requests, timeout=0.3)

    with pytest.raises(grpc.RpcError) as caught:
        list(call)
    requests.close()

    assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    wait_for(lambda: gateway.call(lambda: len(gateway.core.streams)) == 0)


def test_fast_service_is_limited_to_high_water_mark(gateway: EchoGateway, channel: grpc.Channel) -> None:
    """All messages arrive in order, and few bytes are unsent at any time."""
    made = serve(gateway, lambda stream: Flood(stream, 400, 50_000))
    call = channel.unary_stream(STREAM)(b"go", timeout=60)

    received = [message[:8] for message in call]

    assert received == [b"%08d" % number for number in range(400)]
    flood = made[0]
    assert isinstance(flood, Flood)
    assert flood.held_max < HIGH_WATER_BYTES + 50_000


def test_client_that_does_not_read_pauses_service(gateway: EchoGateway, channel: grpc.Channel) -> None:
    made = serve(gateway, lambda stream: Flood(stream, 2000, 50_000))
    call = channel.unary_stream(STREAM)(b"go", timeout=60)
    assert next(call)[:8] == b"%08d" % 0
    flood = made[0]
    assert isinstance(flood, Flood)

    other = channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=20)

    assert other == b"\x08\x01"
    assert flood.left > 0
    assert flood.held_max < HIGH_WATER_BYTES + 50_000
    assert sum(1 for _ in call) == 1999


def test_stop_ends_open_streams(gateway: EchoGateway, channel: grpc.Channel) -> None:
    """The streams end immediately, so that clients connect to another member."""
    serve(gateway, Echo)
    requests = RequestStream(b"x")
    call = channel.stream_stream(STREAM)(requests, timeout=20)
    assert next(call) == b"x"

    gateway.asyncio_loop.call_soon_threadsafe(gateway.loop.stop)

    with pytest.raises(grpc.RpcError) as caught:
        list(call)
    requests.close()
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert caught.value.details() == "etcdserver: server stopped"


def test_streams_are_counted(gateway: EchoGateway, channel: grpc.Channel) -> None:
    """The number of open streams is that of started minus that of handled streams, as in dashboards."""
    serve(gateway, Echo)
    requests = RequestStream(b"x")
    call = channel.stream_stream(STREAM)(requests, timeout=20)
    assert next(call) == b"x"
    entry = gateway.shared.methods[HEALTH_WATCH.path]

    assert (entry.started, entry.received, sum(entry.handled)) == (1, 1, 0)
    assert next(call) == b"x"
    requests.send(END)
    assert list(call) == []
    requests.close()

    wait_for(lambda: entry.handled[0] == 1)
    assert (entry.sent, sum(entry.handled)) == (2, 1)


def test_stream_without_request_message_is_refused(gateway: EchoGateway, channel: grpc.Channel) -> None:
    """The error text for a server-streaming call is grpc-go's."""
    serve(gateway, Echo)

    with pytest.raises(grpc.RpcError) as caught:
        list(channel.stream_stream(STREAM)(iter([]), timeout=20))

    assert caught.value.code() is grpc.StatusCode.INTERNAL
    assert "cardinality violation" in caught.value.details()
