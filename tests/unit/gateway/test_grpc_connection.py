"""The gRPC port over a real socket, with the gRPC project's client library."""

import gzip
import socket
import threading
from collections.abc import Iterator

import grpc
import pytest
from echo_gateway import HOLD, EchoGateway, echo_gateway
from http2_peer import POST, Peer, frame, read_frames

from actors.gateway.transports.grpc.framing import frame_message
from actors.gateway.transports.http2 import frames as wire
from config.cluster import LimitsConfig
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf import health_pb2 as health
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import MemberId, Millis

PUT = "/etcdserverpb.KV/Put"
CALL_S = 30
"""Longer than any test machine pauses."""


@pytest.fixture(name="gateway")
def running_gateway() -> Iterator[EchoGateway]:
    """A gateway with a request limit of 64 KiB, to which the receive limit adds 512 KiB."""
    with echo_gateway(LimitsConfig(max_request_bytes=64 * 1024)) as gateway:
        yield gateway


@pytest.fixture(name="channel")
def open_channel(gateway: EchoGateway) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(gateway.address, options=[("grpc.max_receive_message_length", -1)]) as channel:
        yield channel


def put(key: bytes, value: bytes = b"") -> bytes:
    return rpc.PutRequest(key=key, value=value).SerializeToString()


def refused(call: grpc.Call | grpc.RpcError) -> tuple[grpc.StatusCode, str]:
    """Return status and text of a call that failed."""
    return call.code(), call.details()


def test_unary_call_is_answered(channel: grpc.Channel) -> None:
    answer = rpc.PutResponse.FromString(channel.unary_unary(PUT)(put(b"k", b"v"), timeout=CALL_S))

    assert (answer.prev_kv.key, answer.prev_kv.value, answer.header.revision) == (b"k", b"v", 5)


def test_concurrent_calls_get_their_own_responses(channel: grpc.Channel) -> None:
    futures = [channel.unary_unary(PUT).future(put(b"%d" % number), timeout=CALL_S) for number in range(500)]

    keys = [rpc.PutResponse.FromString(future.result()).prev_kv.key for future in futures]

    assert keys == [b"%d" % number for number in range(500)]


def test_large_message_is_transferred_both_ways(channel: grpc.Channel) -> None:
    """A message of many frames that exceeds every window is received and returned completely."""
    value = bytes(range(256)) * 2000

    answer = rpc.PutResponse.FromString(channel.unary_unary(PUT)(put(b"k", value), timeout=CALL_S))

    assert answer.prev_kv.value == value


def test_message_over_the_receive_limit_is_refused(channel: grpc.Channel) -> None:
    """The limit is the request limit and 512 KiB; the error text is grpc-go's."""
    body = put(b"k", bytes(64 * 1024 + 512 * 1024))

    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(PUT)(body, timeout=CALL_S)

    assert refused(caught.value) == (
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        f"grpc: received message larger than max ({len(body)} vs. {64 * 1024 + 512 * 1024})",
    )


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV"),
        ("/nope.Service/Method", "unknown service nope.Service"),
        ("/nope", 'malformed method name: "/nope"'),
    ],
)
def test_unknown_method_is_unimplemented(channel: grpc.Channel, path: str, text: str) -> None:
    """The error texts are grpc-go's."""
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(path)(b"", timeout=CALL_S)

    assert refused(caught.value) == (grpc.StatusCode.UNIMPLEMENTED, text)


@pytest.mark.parametrize("code", [code for code in ErrorCode if code in WIRE_ERRORS and code])
def test_error_codes_have_their_status_and_text(gateway: EchoGateway, channel: grpc.Channel, code: ErrorCode) -> None:
    gateway.core.code = code

    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(PUT)(put(b"k"), timeout=CALL_S)

    status, text = refused(caught.value)
    assert (status.value[0], text) == (WIRE_ERRORS[code].grpc_code, WIRE_ERRORS[code].text)


def test_gzip_request_is_decompressed(channel: grpc.Channel) -> None:
    call = channel.unary_unary(PUT)

    answer = call(put(b"k", b"v" * 5000), timeout=CALL_S, compression=grpc.Compression.Gzip)

    assert rpc.PutResponse.FromString(answer).prev_kv.value == b"v" * 5000


def test_unknown_compression_is_unimplemented(channel: grpc.Channel) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(PUT)(put(b"k", b"v" * 5000), timeout=CALL_S, compression=grpc.Compression.Deflate)

    assert refused(caught.value) == (
        grpc.StatusCode.UNIMPLEMENTED,
        'grpc: Decompressor is not installed for grpc-encoding "deflate"',
    )


def test_call_that_requires_leader_fails_immediately_without_leader(
    gateway: EchoGateway, channel: grpc.Channel
) -> None:
    """With `hasleader` the call fails at once; without it the core decides."""
    gateway.call(gateway.core.streams.require_leader.on_leader_changed, MemberId(0), Millis(0))

    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(PUT)(put(b"k"), timeout=CALL_S, metadata=[("hasleader", "true")])

    assert refused(caught.value) == (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
    assert channel.unary_unary(PUT)(put(b"k"), timeout=CALL_S)


def test_calls_are_counted_by_client_version(gateway: EchoGateway, channel: grpc.Channel) -> None:
    """Calls and streams are counted separately; after 100 versions the others share one counter."""
    for number in range(150):
        channel.unary_unary(PUT)(put(b"k"), timeout=CALL_S, metadata=[("client-api-version", f"{number}")])
    channel.unary_unary(PUT)(put(b"k"), timeout=CALL_S)
    watch = channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", metadata=[("client-api-version", "7")])
    next(watch)
    watch.cancel()

    counted = {
        (labels["client_api_version"], labels["type"]): count
        for name, labels, count in gateway.call(lambda: list(gateway.shared.samples()))
        if name == "etcd_server_client_requests_total"
    }

    assert counted["7", "unary"] == counted["7", "stream"] == 1
    assert counted["others", "unary"] == 51
    assert len(counted) == 102


def test_deadline_reaches_the_core(gateway: EchoGateway, channel: grpc.Channel) -> None:
    before = gateway.call(gateway.loop.dispatcher.now_ms)
    call = channel.unary_unary(PUT).future(put(HOLD), timeout=CALL_S)
    wait_for(lambda: len(gateway.core.held) == 1)

    (due,) = gateway.core.held.values()

    assert due is not None
    rounding_ms = 100  # grpcio rounds its timeout up to three digits, so 30.001 s become 30.1
    assert before - 1 <= due - 1000 * CALL_S <= gateway.call(gateway.loop.dispatcher.now_ms) + 1 + rounding_ms
    call.cancel()


def test_cancel_reaches_the_core(gateway: EchoGateway, channel: grpc.Channel) -> None:
    call = channel.unary_unary(PUT).future(put(HOLD), timeout=CALL_S)
    wait_for(lambda: len(gateway.core.held) == 1)

    call.cancel()

    wait_for(lambda: not gateway.core.held)
    assert gateway.call(len, gateway.core.cancelled) == 1


def test_lost_connection_cancels_its_calls(gateway: EchoGateway) -> None:
    with socket.create_connection(("127.0.0.1", gateway.client_port.port)) as raw:
        peer = Peer(send_preface=False)
        raw.sendall(wire.PREFACE + wire.settings(()))
        raw.sendall(peer.request(1, frame_message(put(HOLD))) + peer.request(3, frame_message(put(HOLD))))
        wait_for(lambda: len(gateway.core.held) == 2)

    wait_for(lambda: not gateway.core.held)


def test_health_check_returns_serving(channel: grpc.Channel) -> None:
    """The health service knows the empty service name only."""
    check = channel.unary_unary("/grpc.health.v1.Health/Check")

    assert (
        health.HealthCheckResponse.FromString(check(b"", timeout=CALL_S)).status == health.HealthCheckResponse.SERVING
    )
    with pytest.raises(grpc.RpcError) as caught:
        check(health.HealthCheckRequest(service="x").SerializeToString(), timeout=CALL_S)
    assert refused(caught.value) == (grpc.StatusCode.NOT_FOUND, "unknown service")


def test_health_watch_reports_stop(gateway: EchoGateway, channel: grpc.Channel) -> None:
    """A watcher gets the status immediately and again when the server stops; then the stream ends."""
    watch = channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", timeout=CALL_S)
    assert health.HealthCheckResponse.FromString(next(watch)).status == health.HealthCheckResponse.SERVING

    gateway.asyncio_loop.call_soon_threadsafe(gateway.loop.stop)

    assert health.HealthCheckResponse.FromString(next(watch)).status == health.HealthCheckResponse.NOT_SERVING
    with pytest.raises(grpc.RpcError) as caught:
        next(watch)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


def test_open_call_is_answered_during_stop(gateway: EchoGateway, channel: grpc.Channel) -> None:
    call = channel.unary_unary(PUT).future(put(HOLD), timeout=CALL_S)
    wait_for(lambda: len(gateway.core.held) == 1)
    gateway.asyncio_loop.call_soon_threadsafe(gateway.loop.stop)
    wait_for(lambda: gateway.loop.stopping)

    gateway.asyncio_loop.call_soon_threadsafe(gateway.answer_held)

    assert call.result() == b""


def test_unfinished_call_fails_when_stop_times_out(gateway: EchoGateway, channel: grpc.Channel) -> None:
    call = channel.unary_unary(PUT).future(put(HOLD), timeout=CALL_S)
    wait_for(lambda: len(gateway.core.held) == 1)

    gateway.asyncio_loop.call_soon_threadsafe(gateway.loop.stop)

    with pytest.raises(grpc.RpcError) as caught:
        call.result()
    assert refused(caught.value) == (grpc.StatusCode.UNAVAILABLE, "etcdserver: server stopped")


def test_calls_messages_and_bytes_are_counted(gateway: EchoGateway, channel: grpc.Channel) -> None:
    """Methods that were never called have counters with the value zero."""
    body = put(b"k")
    answer = channel.unary_unary(PUT)(body, timeout=CALL_S)
    gateway.core.code = ErrorCode.NO_SPACE
    with pytest.raises(grpc.RpcError):
        channel.unary_unary(PUT)(body, timeout=CALL_S)

    page = gateway.call(lambda: b"".join(gateway.view.measured().render())).decode()

    labels = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
    assert f"grpc_server_started_total{{{labels}}} 2.0\n" in page
    assert f"grpc_server_msg_received_total{{{labels}}} 2.0\n" in page
    assert f"grpc_server_msg_sent_total{{{labels}}} 1.0\n" in page
    assert f'grpc_server_handled_total{{grpc_code="OK",{labels}}} 1.0\n' in page
    assert f'grpc_server_handled_total{{grpc_code="ResourceExhausted",{labels}}} 1.0\n' in page
    assert f"etcd_network_client_grpc_received_bytes_total {float(2 * len(body))}\n" in page
    assert f"etcd_network_client_grpc_sent_bytes_total {float(len(answer))}\n" in page
    watch = 'grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"'
    assert f"grpc_server_started_total{{{watch}}} 0.0\n" in page


# --- requests that no gRPC library sends --------------------------------------------------------------


def exchange_frames(gateway: EchoGateway, data: bytes, stream_id: int = 1) -> dict[bytes, bytes]:
    """Send bytes on a new connection; return the fields of all header blocks until the stream ends."""
    peer = Peer(send_preface=False)
    fields: dict[bytes, bytes] = {}
    with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=CALL_S) as raw:
        raw.sendall(wire.PREFACE + wire.settings(()) + data)
        received = b""
        while True:
            part = raw.recv(65_536)
            assert part, "the server closed the connection without a response"
            received += part
            size = 0
            while len(received) >= size + 9 and len(received) >= size + 9 + int.from_bytes(received[size : size + 3]):
                size += 9 + int.from_bytes(received[size : size + 3])
            for sent in read_frames(received[:size]):
                if sent.kind == wire.HEADERS:
                    fields |= dict(peer.fields(sent.payload))
                    if sent.stream_id == stream_id and sent.flags & wire.END_STREAM:
                        return fields
            received = received[size:]


def head(**changes: bytes) -> list[tuple[bytes, bytes]]:
    """Return the fields of `POST` with changes and additions."""
    names = {name.replace("_", "-").encode(): value for name, value in changes.items()}
    fields = [(name, names.pop(name.removeprefix(b":"), value)) for name, value in POST]
    return fields + list(names.items())


@pytest.mark.parametrize(
    ("fields", "status", "code"),
    [
        (head(content_type=b"application/json"), b"415", b"3"),
        (head(content_type=b"application/grpcx"), b"415", b"3"),
        (head(content_type=b"application/grpc+proto"), b"200", b"0"),
        (head(content_type=b"application/grpc;charset=utf-8"), b"200", b"0"),
        (head(method=b"GET"), b"405", b"13"),
        (head(grpc_timeout=b"soon"), b"400", b"13"),
        (head(client_api_version=b"3.7"), b"200", b"0"),
        (head(client_api_version=b"3.\xff"), b"200", b"3"),
    ],
)
def test_request_head_is_checked(
    gateway: EchoGateway, fields: list[tuple[bytes, bytes]], status: bytes, code: bytes
) -> None:
    """Content type, method and timeout are checked as in grpc-go, the client's version as in etcd."""
    peer = Peer(send_preface=False)
    body = frame(wire.DATA, wire.END_STREAM, 1, frame_message(put(b"k")))

    answer = exchange_frames(gateway, peer.headers(1, fields) + body)

    assert (answer[b":status"], answer[b"grpc-status"]) == (status, code)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", b"cardinality violation"),
        (b"\0\0\0", b"unexpected EOF"),
        (b"\0\0\0\0\x09k", b"unexpected EOF"),
        (
            b"\x01" + len(gzip.compress(b"x", mtime=0)).to_bytes(4, "big") + gzip.compress(b"x", mtime=0),
            b"compressed flag set",
        ),
    ],
)
@pytest.mark.parametrize("pieces", [1, 2])
def test_malformed_message_is_refused(gateway: EchoGateway, body: bytes, text: bytes, pieces: int) -> None:
    """Incomplete and wrongly compressed messages get an error status, in one frame or two."""
    peer = Peer(send_preface=False)
    half = len(body) // 2 if pieces == 2 else 0
    parts = frame(wire.DATA, 0, 1, body[:half]) if pieces == 2 else b""

    answer = exchange_frames(gateway, peer.headers(1) + parts + frame(wire.DATA, wire.END_STREAM, 1, body[half:]))

    assert answer[b"grpc-status"] == b"13"
    assert text in answer[b"grpc-message"]


def test_invalid_bytes_close_only_their_own_connection(gateway: EchoGateway, channel: grpc.Channel) -> None:
    for data in (
        bytes(range(256)) * 20,
        wire.PREFACE + bytes(range(255, -1, -1)) * 20,
        b"PRI * HTTP/2.0 not really\r\n",
    ):
        with socket.create_connection(("127.0.0.1", gateway.client_port.port), timeout=CALL_S) as raw:
            raw.sendall(data)
            raw.shutdown(socket.SHUT_WR)
            try:
                while raw.recv(65_536):
                    pass
            except ConnectionResetError:
                pass  # also closed: the server had not read all our bytes

    assert channel.unary_unary(PUT)(put(b"k"), timeout=CALL_S)


def wait_for(condition: object, seconds: float = 60.0) -> None:
    """Wait until another thread makes `condition` true."""
    assert callable(condition)
    tick = threading.Event()
    for _ in range(int(seconds * 200)):
        if condition():
            return
        tick.wait(0.005)
    raise AssertionError("the condition did not become true")
