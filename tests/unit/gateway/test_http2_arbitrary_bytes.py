"""An HTTP/2 connection with arbitrary input: valid requests in pieces of any size, and invalid bytes."""

from http2_peer import POST, Peer, frame
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.limits import Http2Limits

KINDS = st.integers(0, 10)
FLAGS = st.sampled_from([0, 1, 4, 5, 8, 9, 0x0C, 0x0D, 0x20, 0x24, 0x25, 0x2D, 0xFF])
STREAM_IDS = st.sampled_from([0, 1, 2, 3, 5, 7, 9, 1 << 30, (1 << 31) - 1, (1 << 32) - 1])
PAYLOADS = st.one_of(
    st.binary(max_size=40),
    st.sampled_from([b"", bytes(4), bytes(8), b"\x82\x86\x84", b"\0\0\0\1", b"\x7f\xff\xff\xff"]),
)
SMALL = Http2Limits(control_burst_frames=30, reset_burst_streams=10, max_concurrent_streams=4)


@st.composite
def frames(draw: st.DrawFn) -> bytes:
    """A complete frame with arbitrary content."""
    return frame(draw(KINDS), draw(FLAGS), draw(STREAM_IDS), draw(PAYLOADS))


@st.composite
def client_inputs(draw: st.DrawFn) -> list[bytes]:
    """The output of a client: valid requests, arbitrary frames and arbitrary bytes in any order."""
    client = Peer(send_preface=False)
    parts = [wire.PREFACE, wire.settings(())] if draw(st.booleans()) else []
    stream_id = -1
    for _ in range(draw(st.integers(0, 12))):
        choice = draw(st.integers(0, 9))
        if choice < 5:
            stream_id += 2
            fields = [*POST, (b"x", draw(st.binary(max_size=8)))] if draw(st.booleans()) else POST
            body = draw(st.binary(max_size=50))
            parts.append(client.headers(stream_id, fields) + frame(wire.DATA, wire.END_STREAM, stream_id, body))
        elif choice < 9:
            parts.append(draw(frames()))
        else:
            parts.append(draw(st.binary(max_size=30)))
    return parts


@settings(deadline=None)
@given(client_inputs(), st.data())
def test_arbitrary_input_raises_nothing_and_leaks_no_streams(parts: list[bytes], data: st.DataObject) -> None:
    """Only complete frames are sent, and the handler gets no event after `on_closed`."""
    peer = Peer(SMALL, send_preface=False)
    stream = b"".join(parts)
    position = 0
    while position < len(stream):
        size = data.draw(st.integers(1, 60))
        peer.send(stream[position : position + size])
        position += size
        for event in peer.events[-3:]:
            if event[0] == "request":
                peer.connection.respond(int(str(event[1])), b"\x88", b"answer", b"\x88")
        peer.frames()
    peer.connection.check_stalls(peer.now + 1)
    peer.frames()

    assert peer.events.count(("closed",)) == int(peer.connection.closed)
    if peer.connection.closed:
        assert peer.events[-1] == ("closed",)
        assert peer.connection.streams == {}
    assert len(peer.connection.streams) <= SMALL.max_concurrent_streams
    peer.connection.lost()
    assert peer.events[-1] == ("closed",)


@settings(deadline=None)
@given(st.lists(st.binary(max_size=300), min_size=1, max_size=8), st.data())
def test_requests_do_not_depend_on_how_input_is_split(bodies: list[bytes], data: st.DataObject) -> None:
    peer = Peer()
    stream = b"".join(peer.request(2 * number + 1, body) for number, body in enumerate(bodies))
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=20)))

    for start, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
        peer.send(stream[start:end])

    got: dict[int, bytes] = {}
    for event in peer.events:
        if event[0] == "request":
            assert event[1] not in got
            got[int(str(event[1]))] = bytes(event[3])  # type: ignore[call-overload]
        elif event[0] == "data":
            stream_id = int(str(event[1]))
            got[stream_id] = got.get(stream_id, b"") + bytes(event[2])  # type: ignore[call-overload]
    assert got == {2 * number + 1: body for number, body in enumerate(bodies)}
