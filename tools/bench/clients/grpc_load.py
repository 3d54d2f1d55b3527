"""A gRPC load generator with a different body for each call, so that keys can vary.

Implements only the part of HTTP/2 that unary calls without TLS need.
"""

import asyncio
import functools
import socket
import struct
import time
from typing import cast

from hpack import Decoder, Encoder, HPACKError

from protocol.errors import NodeError

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1
WINDOW_BYTES = (1 << 31) - 1 - 65535
TIMEOUT_S = 300.0
"""A load that takes longer has lost a response."""

_HEAD = struct.Struct(">IBI")


class BenchFailed(NodeError):
    """The measurement is invalid; the message contains the reason."""


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">I", len(payload))[1:] + bytes((kind, flags)) + struct.pack(">I", stream) + payload


def opening() -> bytes:
    """Return the first bytes of a client: preface, settings and the largest flow-control window."""
    settings = struct.pack(">HIHI", 3, 1 << 20, 4, (1 << 31) - 1)
    return PREFACE + frame(SETTINGS, 0, 0, settings) + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_BYTES))


def header_fields(path: str) -> list[tuple[str, str]]:
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "bench"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ]


def heads(path: str) -> tuple[bytes, bytes]:
    """Return the header block of the first call of a connection, and of all later calls.

    Like gRPC's clients, the first block adds its fields to the dynamic table, and later blocks refer to them.
    """
    fields, encoder = header_fields(path), Encoder()
    return bytes(encoder.encode(fields)), bytes(encoder.encode(fields))


def call(stream: int, block: bytes, body: bytes) -> bytes:
    return fill_template(stream, call_template(block, body))


def call_template(block: bytes, body: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the three byte strings around the two stream ids in the frames of a call.

    They are created before the measurement, because the generator shares the CPUs with the servers.
    """
    message = b"\0" + struct.pack(">I", len(body)) + body
    headers = frame(HEADERS, END_HEADERS, 0, block)
    data = frame(DATA, END_STREAM, 0, message)
    return headers[:5], headers[9:] + data[:5], data[9:]


def fill_template(stream: int, parts: tuple[bytes, bytes, bytes]) -> bytes:
    """Return the frames of a call on `stream`."""
    return stream.to_bytes(4, "big").join(parts)


def frames_in(data: bytearray) -> list[tuple[int, int, int, bytes]]:
    """Remove complete frames from the start of `data` and return them."""
    found = []
    whole, end, at = bytes(data), len(data), 0
    while end - at >= 9:
        size_and_kind, flags, stream = _HEAD.unpack_from(whole, at)
        after = at + 9 + (size_and_kind >> 8)
        if after > end:
            break
        found.append((size_and_kind & 0xFF, flags, stream & 0x7FFFFFFF, whole[at + 9 : after]))
        at = after
    del data[:at]
    return found


def unary(address: str, path: str, body: bytes, timeout_s: float = 5.0) -> bytes:
    """Make one blocking call on its own connection and return the response message.

    Raises:
        BenchFailed: the server returned an error, or closed the connection.
        OSError: the connection failed.
    """
    host, _, port = address.rpartition(":")
    decoder = Decoder()
    message = b""
    with socket.create_connection((host, int(port)), timeout_s) as connection:
        connection.sendall(opening() + call(1, heads(path)[0], body))
        data = bytearray()
        while True:
            chunk = connection.recv(1 << 16)
            if not chunk:
                raise BenchFailed("the connection ended early")
            data += chunk
            for kind, flags, stream, payload in frames_in(data):
                if kind == DATA and stream == 1:
                    message += payload
                elif kind == HEADERS and stream == 1:
                    fields: dict[str, str] = dict(decoder.decode(payload))  # type: ignore[arg-type]  # text by default
                    status = fields.get("grpc-status", "0")
                    if status != "0":
                        raise BenchFailed(f"grpc-status {status}: {fields.get('grpc-message', '')}")
                    if flags & END_STREAM:
                        return message[5:]


def error_in(block: bytes) -> str:
    """Return the error in the last header block of a call, if it can be decoded without the earlier blocks."""
    try:
        fields: dict[str, str] = dict(Decoder().decode(block))  # type: ignore[arg-type]  # text by default
    except HPACKError:
        return "not readable"
    return f"grpc-status {fields.get('grpc-status', 'missing')}: {fields.get('grpc-message', '')}"


class Connection(asyncio.Protocol):
    """One connection with a fixed number of calls in flight."""

    def __init__(
        self, first_call: bytes, calls: list[tuple[bytes, bytes, bytes]], first: int, inflight: int, total: int
    ) -> None:
        """Send `first_call` on stream 1, then `calls` starting at index `first`."""
        self._first_call = first_call
        self._calls = calls
        self._first = first
        self._inflight = inflight
        self._left = total
        self._next = 1
        self._buffer = bytearray()
        self._started: dict[int, float] = {}
        self._got_data: set[int] = set()
        self.latencies: list[float] = []
        self.failed = 0
        self.reason = ""
        """The server's error for the first failed call."""
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the preface and the first calls."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transport does not inherit from it
        self._transport.write(opening() + b"".join(self._more(self._inflight)))

    def _more(self, count: int) -> list[bytes]:
        now = time.perf_counter()
        count = min(count, self._left)
        streams = range(self._next, self._next + 2 * count, 2)
        self._left -= count
        self._next = streams.stop
        self._started.update(dict.fromkeys(streams, now))
        made, first = self._calls, self._first
        calls = [fill_template(stream, made[(first + stream // 2) % len(made)]) for stream in streams]
        if streams.start == 1 and calls:
            calls[0] = self._first_call
        return calls

    def data_received(self, data: bytes) -> None:
        """Count responses and send the same number of new calls. A call without a response message has failed."""
        self._buffer += data
        now = time.perf_counter()
        ended = 0
        out = []
        for kind, flags, stream, payload in frames_in(self._buffer):
            if kind == DATA and len(payload) >= 5:
                self._got_data.add(stream)
            if kind in (DATA, HEADERS) and flags & END_STREAM:
                self.latencies.append(now - self._started.pop(stream))
                if stream in self._got_data:
                    self._got_data.discard(stream)
                else:
                    self.failed += 1
                    self.reason = self.reason or error_in(payload)
                ended += 1
            elif kind in (RST_STREAM, GOAWAY):
                self._fail(f"the server ended stream {stream} by a frame of type {kind}")
                return
            elif kind == SETTINGS and not flags & ACK:
                out.append(frame(SETTINGS, ACK, 0, b""))
            elif kind == PING and not flags & ACK:
                out.append(frame(PING, ACK, 0, payload))
        out += self._more(ended)
        if out:
            self._transport.write(b"".join(out))
        if not self._started and not self._left and not self.done.done():
            self.done.set_result(None)
            self._transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the open calls if the connection ends early."""
        self._fail(str(error or "the connection ended early"))

    def _fail(self, reason: str) -> None:
        if not self.done.done():
            self.done.set_exception(BenchFailed(reason))
        self._transport.close()


async def latencies_of(
    address: str, path: str, bodies: list[bytes], connections: int, inflight: int, total: int
) -> list[float]:
    """Run calls and return the duration of each in seconds. Raise `BenchFailed` if one fails.

    Each connection starts at a different index of `bodies`, so that together they send all of them.
    """
    host, _, port = address.rpartition(":")
    first_block, block = heads(path)
    calls = [call_template(block, body) for body in bodies]
    loop = asyncio.get_running_loop()
    share = total // connections
    opened = []
    for number in range(connections):
        first = number * share
        first_call = call(1, first_block, bodies[first % len(bodies)])
        make = functools.partial(Connection, first_call, calls, first, inflight, share)
        _, connection = await loop.create_connection(make, host, int(port))
        opened.append(connection)
    await asyncio.wait_for(asyncio.gather(*(connection.done for connection in opened)), TIMEOUT_S)
    failed = sum(connection.failed for connection in opened)
    if failed:
        reason = next(connection.reason for connection in opened if connection.failed)
        raise BenchFailed(f"{failed} calls failed; first error: {reason}")
    return [latency for connection in opened for latency in connection.latencies]
