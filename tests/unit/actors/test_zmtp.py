"""The ZMTP parser: messages, invalid data and heartbeats."""

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.links.zmtp import GREETING, GREETING_BYTES, ZmtpParser, frame_head, handshake
from protocol.errors import PeerFault

READY = handshake("PUSH")[GREETING_BYTES:]


def feed(parser: ZmtpParser, data: bytes, cuts: list[int]) -> list[bytes]:
    """Feed `data`, cut at these positions; return the messages."""
    edges = [0, *sorted(cut % (len(data) + 1) for cut in cuts), len(data)]
    pieces = [data[begin:end] for begin, end in itertools.pairwise(edges) if end > begin]
    return [bytes(message) for piece in pieces for message in parser.feed(piece)]


@settings(deadline=None)
@given(st.lists(st.binary(max_size=700), max_size=12), st.lists(st.integers(0, 10_000), max_size=30))
def test_messages_are_complete_wherever_the_stream_is_cut(messages: list[bytes], cuts: list[int]) -> None:
    parser = ZmtpParser(1000)
    data = handshake("PUSH") + b"".join(frame_head(len(message)) + message for message in messages)
    assert feed(parser, data, cuts) == messages
    assert parser.established
    assert not parser.unfinished


def test_frame_head_has_a_short_and_a_long_form() -> None:
    """The size is one byte up to 255 bytes, and eight bytes above."""
    assert frame_head(2) + b"hi" == bytes.fromhex("00026869")
    assert frame_head(255) == b"\x00\xff"
    assert frame_head(256) == b"\x02" + (256).to_bytes(8, "big")


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"GET / HTTP/1.1\r\n", "not ZeroMQ"),
        (b"\xff" + bytes(8) + b"\x7e", "not ZeroMQ"),
        (b"\xff" + bytes(8) + b"\x7f\x01", "ZMTP 1"),
        (GREETING[:12] + b"CURVE".ljust(20, b"\0") + bytes(32), "mechanism CURVE"),
        (GREETING + frame_head(2) + b"hi", "before the handshake"),
        (GREETING + b"\x04\x06\x05HELLO", "without READY"),
        (handshake("PUSH") + b"\x01\x02hi", "several parts"),
        (handshake("PUSH") + b"\x80\x02hi", "unknown flags"),
        (handshake("PUSH") + b"\x02" + (1001).to_bytes(8, "big"), "1001 bytes is over 1000"),
    ],
)
def test_invalid_data_is_refused_as_early_as_possible(data: bytes, reason: str) -> None:
    """The bytes arrive one by one, and no memory is used for data that will be refused."""
    parser = ZmtpParser(1000)
    with pytest.raises(PeerFault, match=reason):
        feed(parser, data, list(range(len(data))))


def test_ping_is_answered_with_its_context() -> None:
    """ZMTP 3.1 requires this. The message after the PING is returned."""
    parser = ZmtpParser(1000)
    ping = b"\x04PING" + b"\x00\x0a" + b"context"
    data = GREETING + READY + bytes((4, len(ping))) + ping + frame_head(2) + b"hi"
    assert [bytes(message) for message in parser.feed(data)] == [b"hi"]
    assert parser.reply == bytes((4, 12)) + b"\x04PONGcontext"


def test_many_pings_are_answered_once() -> None:
    """Only the last one is answered, so that a flood of PINGs uses no memory."""
    parser = ZmtpParser(1000)
    parser.feed(GREETING + READY)
    parser.feed(b"".join(b"\x04\x08\x04PING\x00\x0a" + bytes((number % 256,)) for number in range(1000)))
    assert parser.reply == b"\x04\x06\x04PONG" + bytes((999 % 256,))


def test_message_under_the_minimum_size_is_refused() -> None:
    """1 MB of empty messages would use 100 MB of memory."""
    parser = ZmtpParser(1000, 3)
    assert parser.feed(GREETING + READY + frame_head(3) + b"yes") == [b"yes"]
    with pytest.raises(PeerFault, match="0 bytes is under 3"):
        parser.feed(frame_head(0) * 500_000)
