"""Fuzz target for HTTP/2 and gRPC of the client port: any bytes in chunks of any size, with the real core.

Checks: `receive` never raises an exception; the output consists of whole frames; the number of streams stays within its
limit; a closed connection leaves no calls and no buffered bytes.
"""

from functools import cache
from typing import Final

from hpack import Encoder

from actors.gateway.apis.rpc import GrpcServerState, all_methods
from actors.gateway.core.sharing import Holder
from actors.gateway.services.health import HealthService
from actors.gateway.services.table import METHODS, STREAM_METHODS
from actors.gateway.transports.grpc.connection import GrpcConnection
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.connection import Http2Connection
from actors.gateway.transports.http2.headers import RequestHead, encode_fields
from actors.gateway.transports.http2.limits import Http2Limits
from config.cluster import LimitsConfig
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.lone_gateway import LoneGateway
from testing.fuzz.target_interface import FuzzedData, FuzzTarget, expect

TIGHT: Final = Http2Limits(
    control_burst_frames=30,
    reset_burst_streams=10,
    max_concurrent_streams=4,
    header_list_bytes_max=2048,
    header_block_bytes_max=4096,
    unsent_bytes_max=200_000,
)
LIMITS: Final = (Http2Limits(), TIGHT)
NOT_FOUND: Final = encode_fields([(b":status", b"404"), (b"content-length", b"0")])


class _Pages:
    """Answers all requests other than gRPC with 404."""

    def __init__(self, connection: Http2Connection) -> None:
        self.connection = connection

    def on_request(self, stream_id: int, head: RequestHead, body: bytes) -> None:
        self.on_headers(stream_id, head)

    def on_headers(self, stream_id: int, head: RequestHead) -> None:
        self.connection.send_headers(stream_id, NOT_FOUND, end_stream=True)

    def on_data(self, stream_id: int, data: bytes, *, ended: bool) -> None:
        """Ignore the body."""

    def on_reset(self, stream_id: int) -> None:
        """Do nothing: the response is already sent."""

    def on_drained(self, stream_id: int) -> None:
        """Do nothing: the response is already sent."""

    def on_closed(self) -> None:
        """Do nothing: the response is already sent."""


@cache
def _lone_gateway() -> tuple[LoneGateway, GrpcServerState]:
    lone_gateway = LoneGateway()
    methods = all_methods()
    return lone_gateway, GrpcServerState(lone_gateway.gateway.dispatcher, methods, LimitsConfig(), HealthService())


def _check_frames(data: bytes) -> None:
    at = 0
    while at < len(data):
        expect(len(data) - at >= wire.FRAME_HEADER_BYTES, "the output ends inside a frame header")
        word, _, _ = wire.FRAME_HEADER.unpack_from(data, at)
        at += wire.FRAME_HEADER_BYTES + (word >> 8)
    expect(at == len(data), "the output ends inside a frame")


def run(data: bytes) -> None:
    """Run an input; byte 0 selects the limits and whether a preface is added, byte 1 the size of the chunks."""
    fuzzed_data = FuzzedData(data)
    choice = fuzzed_data.number(256)
    piece_bytes = (1, 7, 64, 1 << 16)[fuzzed_data.number(256) % 4]
    lone_gateway, shared = _lone_gateway()
    lone_gateway.core.reset_store()
    limits = LIMITS[choice & 1]
    connection = Http2Connection(1000, limits)
    connection.handler = grpc = GrpcConnection(shared, connection, _Pages(connection), lambda: None, Holder())
    stream = (wire.PREFACE + wire.settings(()) if choice & 2 else b"") + fuzzed_data.rest()
    output = b""
    for at in range(0, len(stream), piece_bytes):
        connection.receive(stream[at : at + piece_bytes], 1000 + at)
        if piece_bytes > 7 or at % 64 == 0:
            lone_gateway.turn()
            output += _output(connection)
        expect(len(connection.streams) <= limits.max_concurrent_streams, "more streams than the limit")
    connection.check_stalls(2000 + len(stream))
    lone_gateway.turn()
    _check_frames(output + _output(connection))
    connection.lost()
    lone_gateway.check()
    expect(not connection.streams, "a closed connection has streams")
    expect(not grpc.buffered_bytes and not grpc.holder.kept_bytes, "a closed connection has left memory")


def _output(connection: Http2Connection) -> bytes:
    output = connection.take_output()
    while connection.has_more_output:
        output += connection.take_output()
    return output


def _frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    return wire.frame_header(len(payload), kind, flags, stream_id) + payload


def _request(encoder: Encoder, stream_id: int, path: bytes, body: bytes, *more: tuple[bytes, bytes]) -> bytes:
    fields = [
        (b":method", b"POST"), (b":scheme", b"http"), (b":path", path), (b":authority", b"localhost"),
        (b"content-type", b"application/grpc"), (b"te", b"trailers"), *more,
    ]  # fmt: skip
    block = encoder.encode(fields)
    message = b"\0" + len(body).to_bytes(4, "big") + body
    return _frame(wire.HEADERS, wire.END_HEADERS, stream_id, block) + _frame(
        wire.DATA, wire.END_STREAM, stream_id, message
    )


def seeds() -> list[bytes]:
    """Return valid connections for every method, and known denial-of-service attacks."""
    put = rpc.PutRequest(key=b"k", value=b"v").SerializeToString()
    watch = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")).SerializeToString()
    calls = []
    for path, method in METHODS.items():
        encoder = Encoder()
        calls.append(_request(encoder, 1, path, put) + _request(encoder, 3, path, b"\xff" * 9))
        expect(method.path == path, "`METHODS` has the paths as keys")
    for path in STREAM_METHODS:
        encoder = Encoder()
        calls.append(_request(encoder, 1, path, watch, (b"hasleader", b"true"), (b"grpc-timeout", b"1S")))
    encoder = Encoder()
    odd = (
        _request(encoder, 1, b"/etcdserverpb.KV/Put", put, (b"grpc-encoding", b"gzip"), (b"authorization", b"t.1"))
        + _request(encoder, 3, b"/nobody/Knows", b"")
        + _frame(wire.RST_STREAM, 0, 1, bytes(4))
        + _frame(wire.PING, 0, 0, bytes(8))
        + _frame(wire.WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff")
        + _frame(wire.GOAWAY, 0, 0, bytes(8))
    )
    block = Encoder().encode([(b":method", b"GET"), (b":path", b"/health"), (b"x", b"y" * 40)])
    split = _frame(wire.HEADERS, wire.END_STREAM, 1, block[:5]) + _frame(
        wire.CONTINUATION, wire.END_HEADERS, 1, block[5:]
    )
    floods = [
        _frame(wire.PING, 0, 0, bytes(8)) * 40,
        wire.settings(()) * 40,
        _frame(wire.CONTINUATION, 0, 1, b"\0") * 40,
        b"".join(
            _frame(wire.HEADERS, 4, 2 * n + 1, b"\x82\x86\x84") + _frame(3, 0, 2 * n + 1, bytes(4)) for n in range(20)
        ),
        _frame(wire.HEADERS, 0x2C, 1, b"\xff" + bytes(5) + b"\x82\x86\x84"),
    ]
    streams = [*calls, odd, split, *floods, wire.PREFACE + wire.settings(()) + calls[0]]
    return [bytes((choice, cut)) + stream for stream in streams for choice, cut in ((2, 3), (3, 1))]


HTTP2: Final = FuzzTarget(
    "http2",
    "bytes of a client's connection, onto HTTP/2 and gRPC",
    run,
    seeds,
    (
        wire.PREFACE, wire.settings(()), b":path", b":method", b"content-type", b"application/grpc", b"grpc-timeout",
        b"grpc-encoding", b"gzip", b"/etcdserverpb.KV/Put", b"/etcdserverpb.Watch/Watch", bytes(4), b"\x82\x86\x84",
        b"\0\0\4\3\0\0\0\0\1", b"\0\0\0\4\1\0\0\0\0", b"\0\0\4\x08\0\0\0\0\0", b"\0\0\0\x09\4\0\0\0\1",
    ),
)  # fmt: skip
