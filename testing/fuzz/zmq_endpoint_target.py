"""Fuzz target for the ZeroMQ endpoint: frames of several clients, with the real core.

Checks: no frame causes an exception; every response is a valid message of the protocol; the endpoint holds no state of
clients that are gone.
"""

import asyncio
from functools import cache
from typing import Any, Final, cast

import msgpack

from actors.gateway.services.table import METHODS_BY_NUMBER, STREAM_METHODS_BY_NUMBER
from actors.gateway.transports.zmq.endpoint import ZmqEndpoint
from actors.links.zmtp import ZmtpParser, frame_head, handshake
from protocol import codec
from protocol.message import Message
from protocol.messages.client import (
    CallBatch,
    CancelCalls,
    ClientHello,
    EndpointMessage,
    OpenStream,
    RepliesTaken,
    SendToStream,
    StreamTaken,
    UseToken,
)
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.lone_gateway import CLUSTER, CONFIG, IDENTITY, LoneGateway
from testing.fuzz.target_interface import FuzzedData, FuzzTarget, expect

KINDS: Final = (b"ClientHello", b"CallBatch", b"CancelCalls", b"RepliesTaken", b"OpenStream", b"SendToStream",
                b"StreamTaken", b"UseToken")  # fmt: skip


class _Transport:
    """A connection without a socket, which checks what it is sent."""

    def __init__(self, endpoint: ZmqEndpoint) -> None:
        self._parser = ZmtpParser(codec.MESSAGE_BYTES_MAX)
        self._is_closing = False
        self._endpoint = endpoint
        self.protocol: Any = None
        endpoint.serve(cast("asyncio.Transport", self))
        self.receive(handshake("DEALER"))

    def receive(self, data: bytes) -> None:
        if self.is_open:
            self.protocol.data_received(data)

    @property
    def is_open(self) -> bool:
        return self.protocol in self._endpoint.connections

    def write(self, data: bytes) -> None:
        for frame in self._parser.feed(data):
            expect(isinstance(codec.decode(frame), EndpointMessage), "not a message of the endpoint")

    def set_protocol(self, protocol: object) -> None:
        self.protocol = protocol

    def get_extra_info(self, _name: str) -> tuple[str, int]:
        return "127.0.0.1", 1

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._is_closing

    def abort(self) -> None:
        self._is_closing = True

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


@cache
def _lone_gateway() -> LoneGateway:
    return LoneGateway()


def run(data: bytes) -> None:
    """Run an input: messages or plain bytes, each after a byte that selects the client and two with the length."""
    lone_gateway = _lone_gateway()
    lone_gateway.core.reset_store()
    endpoint = ZmqEndpoint(lone_gateway.gateway.dispatcher, IDENTITY, CONFIG, "127.0.0.1:3")
    free = endpoint.budget.free
    transports = [_Transport(endpoint), _Transport(endpoint)]
    fuzzed_data = FuzzedData(data)
    while fuzzed_data:
        choice = fuzzed_data.number(256)
        if not transports[choice & 1].is_open:
            transports[choice & 1] = _Transport(endpoint)
        transport = transports[choice & 1]
        if choice & 0x80:
            hello = codec.encode(ClientHello(protocol_version=2, client="f", cluster=CLUSTER))
            transport.receive(frame_head(len(hello)) + hello)
        body = fuzzed_data.take(fuzzed_data.number(1 << 16))
        transport.receive(body if choice & 4 else frame_head(len(body)) + body)
        if choice & 2:
            lone_gateway.turn()
    lone_gateway.turn()
    endpoint.stop()
    expect(not any(each.protocol.holder.kept_bytes for each in transports), "bytes are kept without a client")
    expect(endpoint.budget.free == free, "calls are counted without a client")
    lone_gateway.check()


def _input(*frames: bytes, first: int = 0x82) -> bytes:
    return b"".join(
        bytes((first if number == 0 else 2,)) + len(frame).to_bytes(2, "big") + frame
        for number, frame in enumerate(frames)
    )


def _raw(kind: str, **fields: Any) -> bytes:
    packed: bytes = msgpack.packb((kind, fields))
    return packed


def seeds() -> list[bytes]:
    """Return every kind of message in its valid form, and with invalid values."""
    put = rpc.PutRequest(key=b"k", value=b"v").SerializeToString()
    watch = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")).SerializeToString()
    calls: list[Message] = [CallBatch(calls=((number, number, 1000, put),)) for number in METHODS_BY_NUMBER]
    streams: list[Message] = [
        OpenStream(call_id=number, method=number, require_leader=True, messages=(watch,))
        for number in STREAM_METHODS_BY_NUMBER
    ]
    talk: list[Message] = [
        OpenStream(call_id=1, method=102, require_leader=False, messages=(watch,)),
        CallBatch(calls=((2, 1, 0, put), (3, 1, 5, put), (3, 1, 5, put))),
        SendToStream(call_id=1, messages=(watch, b"\xff"), ended=True),
        StreamTaken(call_id=1, bytes_taken=9),
        RepliesTaken(bytes_taken=1),
        UseToken(token="t.1"),  # noqa: S106 - not a real token
        CancelCalls(call_ids=(1, 2, 9)),
    ]
    huge = "9" * 60
    odd = [
        _raw("OpenStream", call_id=huge, method=3, require_leader="yes", messages=[]),
        _raw("CallBatch", calls=[[huge, 0, 0, b""], [1, 1, huge, put]]),
        _raw("CallBatch", calls=[[(1 << 64) - 1, 1, (1 << 64) - 1, put], [-(1 << 63), 2, 1 << 62, put]]),
        _raw("CallBatch", calls=[[1, 1, -5, put], [2, 999, 0, put], [3, 1, 1.0, "text"], [4, True, None, put]]),
        _raw("ClientHello", protocol_version=2, client="\udcff".encode("utf-8", "surrogatepass"), cluster=huge),
        _raw("StreamTaken", call_id=-1, bytes_taken=huge),
        _raw("UseToken", token="x" * 3000),
        msgpack.packb(["CallBatch", [[[]] * 100] * 50]),
        b"\x91" * 2000,
        b"\xdd\xff\xff\xff\xff",
        b"",
    ]
    each = [_input(codec.encode(message)) for message in (*calls, *streams)]
    return [*each, _input(*map(codec.encode, talk)), *(_input(frame, frame) for frame in odd), _input(*odd, first=2)]


ZMQ: Final = FuzzTarget(
    "zmq",
    "frames of ZeroMQ clients",
    run,
    seeds,
    (
        *KINDS, b"call_id", b"calls", b"messages", b"bytes_taken", b"\xcf" + b"\xff" * 8, b"\xd3\x80" + bytes(7),
        b"\xa2" + b"99", b"\xd9\x3c" + b"9" * 60, b"\xcb\x7f\xf0" + bytes(6), b"\xc0", b"\xc3", b"\x82", b"\x02",
    ),
)  # fmt: skip
