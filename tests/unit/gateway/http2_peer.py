"""An HTTP/2 client for tests: creates and reads frames, records the handler's events, and requests pages."""

import socket
from typing import NamedTuple

from hpack import Decoder, Encoder

from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.connection import Http2Connection
from actors.gateway.transports.http2.headers import RequestHead
from actors.gateway.transports.http2.limits import Http2Limits

POST = [
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", b"/etcdserverpb.KV/Put"),
    (b":authority", b"localhost"),
    (b"content-type", b"application/grpc"),
    (b"te", b"trailers"),
]


class Frame(NamedTuple):
    """One frame that the server has sent."""

    kind: int
    flags: int
    stream_id: int
    payload: bytes


def read_frames(data: bytes) -> list[Frame]:
    """Return the frames in `data`, which must be complete."""
    frames = []
    while data:
        word, flags, stream_id = wire.FRAME_HEADER.unpack_from(data)
        end = 9 + (word >> 8)
        assert len(data) >= end, "the server wrote an incomplete frame"
        frames.append(Frame(word & 0xFF, flags, stream_id, data[9:end]))
        data = data[end:]
    return frames


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    return wire.frame_header(len(payload), kind, flags, stream_id) + payload


class Recorder:
    """A handler that records events and sends no responses."""

    def __init__(self) -> None:
        self.events: list[tuple[object, ...]] = []

    def on_request(self, stream_id: int, head: RequestHead, body: bytes) -> None:
        self.events.append(("request", stream_id, head.path, body))

    def on_headers(self, stream_id: int, head: RequestHead) -> None:
        self.events.append(("headers", stream_id, head.path))

    def on_data(self, stream_id: int, data: bytes, *, ended: bool) -> None:
        self.events.append(("data", stream_id, data, ended))

    def on_reset(self, stream_id: int) -> None:
        self.events.append(("reset", stream_id))

    def on_closed(self) -> None:
        self.events.append(("closed",))


class Peer:
    """A client of an `Http2Connection`, without a socket."""

    def __init__(self, limits: Http2Limits | None = None, *, send_preface: bool = True) -> None:
        self.handler = Recorder()
        self.now = 1000
        self.connection = Http2Connection(self.now, limits or Http2Limits())
        self.connection.handler = self.handler
        self.encoder = Encoder()
        self.decoder = Decoder()
        if send_preface:
            self.send(wire.PREFACE + wire.settings(()))
            self.frames()

    def send(self, data: bytes) -> None:
        self.connection.receive(data, self.now)

    def frames(self) -> list[Frame]:
        """Return all frames that the server can send now."""
        output = self.connection.take_output()
        while self.connection.has_more_output:
            output += self.connection.take_output()
        return read_frames(output)

    def block(self, fields: list[tuple[bytes, bytes]] | None = None) -> bytes:
        """Return an HPACK block that uses the dynamic table, as browsers do."""
        return self.encoder.encode(POST if fields is None else fields)

    def headers(
        self,
        stream_id: int,
        fields: list[tuple[bytes, bytes]] | None = None,
        *,
        end_stream: bool = False,
    ) -> bytes:
        flags = wire.END_HEADERS | (wire.END_STREAM if end_stream else 0)
        return frame(wire.HEADERS, flags, stream_id, self.block(fields))

    def request(self, stream_id: int, body: bytes = b"hello") -> bytes:
        """Return a complete request: HEADERS and one DATA frame."""
        return self.headers(stream_id) + frame(wire.DATA, wire.END_STREAM, stream_id, body)

    def fields(self, block: bytes) -> list[tuple[bytes, bytes]]:
        """Return the fields of a block from the server; blocks must be read in order."""
        return [(bytes(field[0]), bytes(field[1])) for field in self.decoder.decode(block, raw=True)]

    @property
    def events(self) -> list[tuple[object, ...]]:
        return self.handler.events

    def goaway(self) -> wire.Http2ErrorCode | None:
        """Return the code with which the server ended the connection, or None."""
        for sent in self.frames():
            if sent.kind == wire.GOAWAY:
                return wire.Http2ErrorCode(int.from_bytes(sent.payload[4:8], "big"))
        return None

    def reset_of(self, stream_id: int) -> wire.Http2ErrorCode | None:
        """Return the code with which the server reset a stream, or None."""
        for sent in self.frames():
            if sent.kind == wire.RST_STREAM and sent.stream_id == stream_id:
                return wire.Http2ErrorCode(int.from_bytes(sent.payload, "big"))
        return None


def get_http2(port: int, request: bytes, peer: Peer) -> tuple[int, str]:
    """Return status and body of one request over HTTP/2 on stream 1."""
    status, body, received = 0, b"", b""
    with socket.create_connection(("127.0.0.1", port), timeout=20) as raw:
        raw.sendall(wire.PREFACE + wire.settings(()) + request)
        while True:
            part = raw.recv(65_536)
            assert part, "the server closed the connection without a response"
            received += part
            while len(received) >= 9 and len(received) >= 9 + int.from_bytes(received[:3]):
                size = 9 + int.from_bytes(received[:3])
                (sent,) = read_frames(received[:size])
                received = received[size:]
                if sent.kind == wire.HEADERS:
                    status = int(dict(peer.fields(sent.payload))[b":status"])
                elif sent.kind == wire.DATA:
                    body += sent.payload
                if sent.stream_id == 1 and sent.flags & wire.END_STREAM and sent.kind in (wire.HEADERS, wire.DATA):
                    return status, body.decode()


def plain(path: bytes, method: bytes = b"GET") -> list[tuple[bytes, bytes]]:
    """Return the fields of a request that is not gRPC."""
    return [(b":method", method), (b":scheme", b"http"), (b":path", path), (b":authority", b"localhost")]
