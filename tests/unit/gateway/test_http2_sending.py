"""The sending half of an HTTP/2 connection: windows, queues, limits per turn, and the end of streams."""

from http2_peer import Frame, Peer, frame
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.frames import Http2ErrorCode
from actors.gateway.transports.http2.headers import encode_fields
from actors.gateway.transports.http2.limits import Http2Limits

OK = encode_fields([(b":status", b"200")])
DONE = encode_fields([(b"grpc-status", b"0")])


def data_of(frames: list[Frame], stream_id: int) -> bytes:
    return b"".join(sent.payload for sent in frames if sent.kind == wire.DATA and sent.stream_id == stream_id)


def grant(stream_id: int, increment: int) -> bytes:
    return wire.window_update(stream_id, increment)


def test_small_response_is_three_frames() -> None:
    """Headers, data and trailers are sent together, and the stream is removed."""
    peer = Peer()
    peer.send(peer.request(1))

    peer.connection.respond(1, OK, b"body", DONE)

    frames = peer.frames()
    assert [(sent.kind, sent.flags) for sent in frames] == [
        (wire.HEADERS, wire.END_HEADERS),
        (wire.DATA, 0),
        (wire.HEADERS, wire.END_HEADERS | wire.END_STREAM),
    ]
    assert [peer.fields(sent.payload) for sent in frames if sent.kind == wire.HEADERS] == [
        [(b":status", b"200")],
        [(b"grpc-status", b"0")],
    ]
    assert peer.connection.streams == {}


def test_response_waits_for_stream_window() -> None:
    peer = Peer()
    peer.send(wire.settings(((wire.INITIAL_WINDOW_SIZE, 4),)))
    peer.send(peer.request(1))
    peer.connection.respond(1, OK, b"abcdefghij", DONE)
    assert data_of(peer.frames(), 1) == b"abcd"

    peer.send(grant(1, 3))
    assert data_of(peer.frames(), 1) == b"efg"
    peer.send(grant(1, 100))
    frames = peer.frames()

    assert data_of(frames, 1) == b"hij"
    assert frames[-1].kind == wire.HEADERS
    assert frames[-1].flags & wire.END_STREAM
    assert peer.connection.streams == {}


def test_streams_share_connection_window() -> None:
    peer = Peer()
    peer.send(wire.settings(((wire.INITIAL_WINDOW_SIZE, 1 << 20),)))
    peer.send(peer.request(1) + peer.request(3))
    for stream_id in (1, 3):
        peer.connection.respond(stream_id, OK, b"x" * 100_000, DONE)

    first = peer.frames()

    assert len(data_of(first, 1)) + len(data_of(first, 3)) == 65_535
    assert abs(len(data_of(first, 1)) - len(data_of(first, 3))) <= 16_384
    peer.send(grant(0, 1 << 20))
    second = peer.frames()
    assert len(data_of(first + second, 1)) == len(data_of(first + second, 3)) == 100_000


def test_settings_change_windows_of_open_streams() -> None:
    """The windows change by the difference of the initial windows (section 6.9.2)."""
    peer = Peer()
    peer.send(wire.settings(((wire.INITIAL_WINDOW_SIZE, 10),)))
    peer.send(peer.request(1))
    peer.connection.respond(1, OK, b"x" * 30, DONE)
    assert len(data_of(peer.frames(), 1)) == 10

    peer.send(wire.settings(((wire.INITIAL_WINDOW_SIZE, 5),)) + grant(1, 5))
    assert data_of(peer.frames(), 1) == b""  # the window is 0 - 5 + 5
    peer.send(wire.settings(((wire.INITIAL_WINDOW_SIZE, 7),)))

    assert len(data_of(peer.frames(), 1)) == 2


def test_settings_that_overflow_a_window_end_the_connection() -> None:
    """The limit of a window is 2^31-1."""
    peer = Peer()
    peer.send(peer.headers(1) + grant(1, wire.WINDOW_LIMIT - wire.WINDOW_DEFAULT))

    peer.send(wire.settings(((wire.INITIAL_WINDOW_SIZE, wire.WINDOW_DEFAULT + 1),)))

    assert peer.goaway() is Http2ErrorCode.FLOW_CONTROL_ERROR


def test_window_update_that_overflows_resets_the_stream() -> None:
    peer = Peer()
    peer.send(peer.request(1))

    peer.send(grant(1, wire.WINDOW_LIMIT))

    assert peer.reset_of(1) is Http2ErrorCode.FLOW_CONTROL_ERROR


def test_window_update_with_increment_0_resets_the_stream() -> None:
    peer = Peer()
    peer.send(peer.request(1))

    peer.send(frame(wire.WINDOW_UPDATE, 0, 1, b"\0\0\0\0"))

    assert peer.reset_of(1) is Http2ErrorCode.PROTOCOL_ERROR


def test_frame_size_follows_client_settings() -> None:
    """SETTINGS_MAX_FRAME_SIZE is larger than the default here."""
    peer = Peer()
    peer.send(wire.settings(((wire.MAX_FRAME_SIZE, 40_000), (wire.INITIAL_WINDOW_SIZE, 1 << 20))) + grant(0, 1 << 20))
    peer.send(peer.request(1))

    peer.connection.respond(1, OK, b"x" * 90_000, DONE)

    sizes = [len(sent.payload) for sent in peer.frames() if sent.kind == wire.DATA]
    assert sizes == [40_000, 40_000, 10_000]


def test_smaller_header_table_is_announced_in_next_block() -> None:
    """The next header block begins with a table size update (RFC 7541, section 4.2)."""
    peer = Peer()
    peer.send(wire.settings(((wire.HEADER_TABLE_SIZE, 0),)))
    peer.decoder.max_allowed_table_size = 0
    peer.send(peer.request(1) + peer.request(3))

    peer.connection.respond(1, OK, b"", DONE)
    peer.connection.respond(3, OK, b"", DONE)

    blocks = [sent.payload for sent in peer.frames() if sent.kind == wire.HEADERS]
    assert [block[:1] == b"\x20" for block in blocks] == [True, False, False, False]
    assert peer.fields(blocks[0]) == [(b":status", b"200")]


def test_output_per_turn_is_limited() -> None:
    """A large response is sent over several turns, so that other clients are served in between."""
    limits = Http2Limits(output_bytes_per_turn=100_000)
    peer = Peer(limits)
    peer.send(wire.settings(((wire.INITIAL_WINDOW_SIZE, 1 << 30),)) + grant(0, 1 << 30) + peer.request(1))
    peer.frames()

    peer.connection.respond(1, OK, b"x" * 1_000_000, DONE)
    slices = [peer.connection.take_output()]
    while peer.connection.has_more_output:
        slices.append(peer.connection.take_output())

    assert len(slices) >= 9
    assert max(len(part) for part in slices) < 100_000 + 2 * 16_384


def test_reset_drops_queued_data() -> None:
    peer = Peer()
    peer.send(peer.request(1))
    peer.connection.respond(1, OK, b"x" * 1_000_000, DONE)
    assert peer.connection.unsent_bytes > 0

    peer.send(wire.rst_stream(1, Http2ErrorCode.CANCEL))

    assert peer.connection.unsent_bytes == 0
    assert peer.events[-1] == ("reset", 1)
    assert data_of(peer.frames(), 1) == b""


def test_response_before_end_of_request_resets_the_stream() -> None:
    """RST_STREAM(NO_ERROR) tells the client to stop sending the request (section 8.1)."""
    peer = Peer()
    peer.send(peer.headers(1))

    peer.connection.send_headers(1, OK, end_stream=True)

    assert [sent.kind for sent in peer.frames()] == [wire.HEADERS, wire.RST_STREAM]
    peer.send(frame(wire.DATA, wire.END_STREAM, 1, b"late"))
    assert peer.frames() == []


def test_response_without_trailers_ends_with_data() -> None:
    peer = Peer()
    peer.send(peer.request(1) + peer.request(3))
    peer.connection.send_headers(1, OK)
    peer.connection.send_data(1, b"page")
    peer.connection.end_stream(1)
    peer.connection.send_headers(3, OK)
    peer.connection.end_stream(3)

    data = [sent for sent in peer.frames() if sent.kind == wire.DATA]

    assert [(sent.stream_id, sent.flags, sent.payload) for sent in sorted(data, key=lambda sent: sent.stream_id)] == [
        (1, wire.END_STREAM, b"page"),
        (3, wire.END_STREAM, b""),
    ]
    assert peer.connection.streams == {}


def test_drain_finishes_open_streams_and_refuses_new_ones() -> None:
    """GOAWAY names the last request that gets a response; the client can repeat later ones on another connection."""
    peer = Peer()
    peer.send(peer.request(1))

    peer.connection.drain()
    peer.send(peer.request(3))
    frames = peer.frames()

    goaway = next(sent for sent in frames if sent.kind == wire.GOAWAY)
    ping = next(sent for sent in frames if sent.kind == wire.PING)
    assert int.from_bytes(goaway.payload[:4], "big") == 1
    assert frames[-1] == (wire.RST_STREAM, 0, 3, int(Http2ErrorCode.REFUSED_STREAM).to_bytes(4, "big"))
    peer.send(wire.ping(ping.payload, ack=True))
    peer.frames()
    assert not peer.connection.closed
    peer.connection.respond(1, OK, b"answer", DONE)
    assert data_of(peer.frames(), 1) == b"answer"
    assert peer.connection.closed


def test_drain_waits_until_the_client_has_read_everything() -> None:
    """The connection closes when the client has acknowledged the PING that follows GOAWAY."""
    peer = Peer()
    peer.connection.drain()
    ping = next(sent for sent in peer.frames() if sent.kind == wire.PING)
    assert not peer.connection.closed

    peer.send(wire.ping(ping.payload, ack=True))
    peer.frames()

    assert peer.connection.closed


@settings(deadline=None)
@given(
    sizes=st.lists(st.integers(0, 60_000), min_size=1, max_size=6),
    grants=st.lists(st.tuples(st.integers(0, 6), st.integers(1, 30_000)), max_size=40),
    window=st.integers(0, 20_000),
)
def test_data_never_exceeds_windows(sizes: list[int], grants: list[tuple[int, int]], window: int) -> None:
    peer = Peer()
    peer.send(wire.settings(((wire.INITIAL_WINDOW_SIZE, window),)))
    streams = [2 * number + 1 for number in range(len(sizes))]
    allowed = dict.fromkeys(streams, window) | {0: 65_535}
    got = dict.fromkeys(streams, b"")
    bodies = {stream_id: bytes((stream_id,)) * size for stream_id, size in zip(streams, sizes, strict=True)}
    for stream_id in streams:
        peer.send(peer.request(stream_id))
        peer.connection.respond(stream_id, OK, bodies[stream_id], DONE)
    steps = [*grants, *((number, 60_000) for number in range(1, len(sizes) + 1)), (0, 1_000_000)]
    for number, increment in steps:
        stream_id = 2 * number - 1 if number else 0
        if stream_id in allowed:
            peer.send(grant(stream_id, increment))
            allowed[stream_id] += increment
        for sent in peer.frames():
            if sent.kind == wire.DATA:
                got[sent.stream_id] += sent.payload
        assert sum(len(body) for body in got.values()) <= allowed[0]
        assert all(len(got[stream_id]) <= allowed[stream_id] for stream_id in streams)

    assert got == bodies
    assert peer.connection.unsent_bytes == 0
    assert peer.connection.streams == {}
