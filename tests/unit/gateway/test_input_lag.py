"""Requests that queue before a gateway which cannot read them as fast as they come."""

import gzip
from collections import Counter, deque
from typing import Any
from unittest import mock

import pytest
from core_parts import method
from hpack import Encoder

from actors.gateway.apis.rpc import GrpcServerState, all_methods
from actors.gateway.core.sharing import Holder
from actors.gateway.services.health import HealthService
from actors.gateway.transports.grpc.connection import GrpcConnection
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.connection import Http2Connection
from actors.gateway.transports.http2.headers import encode_fields
from actors.gateway.transports.http2.lag import InputLag
from actors.gateway.transports.http2.limits import Http2Limits
from actors.gateway.transports.listener.http2 import Http2Socket
from config.cluster import LimitsConfig

pytestmark = pytest.mark.sources
CALL_MS = 20
PUT = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/etcdserverpb.KV/Put")]


def put(number: int, timeout: bytes) -> bytes:
    block = encode_fields([*PUT, (b"content-type", b"application/grpc"), *[(b"grpc-timeout", timeout)] * bool(timeout)])
    head = wire.frame_header(len(block), wire.HEADERS, wire.END_HEADERS, 2 * number + 1) + block
    return head + wire.frame_header(5, wire.DATA, wire.END_STREAM, 2 * number + 1) + bytes(5)


def run(interval_ms: int, count: int, *, has_timeout: bool = True, is_link_slow: bool = False) -> tuple[list[int], int]:
    """Send puts that each take `CALL_MS` to read; return how long the admitted ones have waited, and the refusals."""
    dispatcher: Any = mock.Mock()
    http2 = Http2Connection(0, Http2Limits())
    shared = GrpcServerState(dispatcher, all_methods(), LimitsConfig(), HealthService())
    http2.handler = GrpcConnection(shared, http2, mock.Mock(), lambda: None, Holder())
    queue = deque([(0, wire.PREFACE + wire.settings(()))])
    now, sent, waits_ms, frames = 0, 0, [], Counter[int]()
    while queue or sent < count:
        while sent < count and sent * interval_ms <= now:
            queue.append((now, put(sent, b"3S" * has_timeout)))
            sent += 1
        sent_at, data = queue.popleft() if queue else (now, b"")
        dispatcher.now_ms.return_value = now
        http2.receive(data, now)
        is_admitted = dispatcher.submit.call_count > len(waits_ms)
        waits_ms += [now - sent_at] * is_admitted
        now += CALL_MS if is_admitted else 1
        http2.note_wait(CALL_MS if is_admitted and not is_link_slow else 1)
        output = http2.take_output()
        while output:
            end = wire.FRAME_HEADER_BYTES + int.from_bytes(output[:3])
            frames[output[3]] += 1
            if output[3] == wire.PING:
                queue.append((now, wire.ping(output[wire.FRAME_HEADER_BYTES : end], ack=True)))
            output = output[end:]
    return waits_ms, frames[wire.HEADERS]


def test_lasting_flood_is_refused_as_far_as_keeps_the_others_in_time() -> None:
    waits_ms, refused = run(CALL_MS // 4, 2000)
    assert len(waits_ms) == 2000 - refused > 400
    assert max(waits_ms[-300:]) < 1000


class Socket:
    """A connection whose gateway needs `CALL_MS` for each call that it admits."""

    def __init__(self) -> None:
        self.now_ms = self.calls = 0
        self.dispatcher: Any = mock.Mock(overdue=False, now_ms=lambda: self.now_ms)
        self.dispatcher.core.scheduler.clock = lambda: (self.now_ms + CALL_MS * self.admitted) / 1000
        self.dispatcher.receive_in_pieces = lambda socket: all(iter(socket.receive_piece, False))
        shared = GrpcServerState(self.dispatcher, all_methods(), LimitsConfig(), HealthService())
        self.socket = Http2Socket(mock.Mock(), Holder(), shared, Http2Limits(), mock.Mock(), mock.Mock())
        self.socket.data_received(wire.PREFACE + wire.settings(()))

    @property
    def admitted(self) -> int:
        return self.dispatcher.submit.call_count

    def put(self, count: int = 1, timeout: bytes = b"3S") -> None:
        self.calls += count
        self.socket.data_received(b"".join(put(number, timeout) for number in range(self.calls - count, self.calls)))


def test_lag_ends_with_the_flood() -> None:
    client = Socket()
    client.put(50)
    client.socket.data_received(wire.ping(bytes(8), ack=True))
    for _ in range(50):
        client.now_ms += 100
        client.put()
    assert client.admitted == 100


def test_connection_with_little_input_has_no_lag_however_long_it_waits_for_others() -> None:
    client = Socket()
    client.dispatcher.overdue, client.dispatcher.receive_in_pieces = True, lambda _socket: False
    client.put()
    client.now_ms += 900
    client.socket.receive_piece()
    assert (client.admitted, client.socket._http2.lag.clock_ms) == (1, 0)


def test_refusal_of_the_core_stands_for_its_turn_and_for_calls_that_can_wait_no_longer() -> None:
    client = Socket()
    holder = client.socket.holder
    holder.refused, holder.refused_at, holder.needed_ms = method("Put"), 0, 400
    client.put(timeout=b"300m")
    assert client.admitted == 0
    client.put()
    client.now_ms += 1
    client.put(timeout=b"300m")
    assert client.admitted == 2


def frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    return wire.frame_header(len(payload), kind, flags, stream_id) + payload


@pytest.mark.parametrize("way", ["calls", "messages", "headers"])
def test_compressed_input_gets_the_turns_of_its_full_size(way: str) -> None:
    client, encoder, packed = Socket(), Encoder(), gzip.compress(bytes(28_000 * (way != "headers")))
    message = b"\x01" + len(packed).to_bytes(4) + packed
    fields = [*PUT, (b"content-type", b"application/grpc"), (b"grpc-encoding", b"gzip")]
    data = b""
    if way == "messages":
        fields[2] = (b":path", b"/etcdserverpb.Watch/Watch")
        data = frame(wire.HEADERS, wire.END_HEADERS, 1, encoder.encode(fields)) + frame(wire.DATA, 0, 1, 40 * message)
    for stream_id in () if data else range(1, 81, 2):
        block = encoder.encode(fields + [(b"x", b"v" * 1000)] * 28 * (way == "headers"))
        data += frame(wire.HEADERS, wire.END_HEADERS, stream_id, block)
        data += frame(wire.DATA, wire.END_STREAM, stream_id, message)
    client.dispatcher.receive_in_pieces = lambda _socket: False

    client.socket.data_received(data)

    assert len(list(iter(client.socket.receive_piece, False))) > 40 * 28_000 // wire.FRAME_BYTES_DEFAULT
    assert client.admitted + client.dispatcher.stream_message.call_count == 40


def test_calls_with_a_long_timeout_can_wait_longer_to_be_read() -> None:
    lag = InputLag(Http2Limits())
    assert not any(lag.refuses(Holder("a"), 4000, 30_000, now) for now in range(5000))


def test_lag_of_a_flood_rises_while_no_ping_is_acknowledged() -> None:
    lag = InputLag(Http2Limits())
    assert any(lag.refuses(Holder("a"), 1100, 3000, now) for now in range(2000))
    lag.on_acknowledged(lag.advance(100, 0) or b"", 0)
    assert lag.lag_ms == 0
    lag.advance(1000, 0)
    assert lag.lag_ms > 900


def test_client_that_always_has_more_to_send_gets_some_calls_through() -> None:
    lag = InputLag(Http2Limits())
    admitted = [now for now in range(5000) if not lag.refuses(Holder("a"), 1100, 3000, now)]
    assert 400 < sum(now > 1000 for now in admitted) < 600


def test_calls_that_are_judged_at_their_head_and_their_body_get_through_as_often() -> None:
    lag, holder, admitted = InputLag(Http2Limits()), Holder("a"), 0
    for now in range(0, 5000, 100):
        heads = sum(not lag.refuses(holder, 1100, 3000, now, is_head=True) for _ in range(80))
        admitted = sum(not lag.refuses(holder, 1100, 3000, now) for _ in range(heads))
    assert admitted == 10


@pytest.mark.parametrize("has_gone_on", [False, True])
def test_flood_that_another_queue_has_refused_meanwhile_is_no_burst(*, has_gone_on: bool) -> None:
    lag, other, holder = InputLag(Http2Limits()), InputLag(Http2Limits()), Holder("a")
    for now in range(0, 20_000 if has_gone_on else 3000, 10):
        (lag if now < 3000 else other).refuses(holder, 2000, 10_000, now)
    assert any(lag.refuses(holder, 600, 10_000, now) for now in range(20_000, 22_000)) == has_gone_on


@pytest.mark.parametrize(
    ("interval_ms", "options"), [(0, {}), (10, {"has_timeout": False}), (10, {"is_link_slow": True})]
)
def test_no_refusal_in_a_burst_or_without_a_timeout_or_on_a_slow_link(interval_ms: int, options: Any) -> None:
    waits_ms, refused = run(interval_ms, 400, **options)
    assert (refused, max(waits_ms) > 3000) == (0, True)
