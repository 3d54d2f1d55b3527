"""The benchmark of watches counts delivered events, and fails if one is repeated or out of order."""

import pytest

from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from tools.bench.clients.grpc_load import DATA, BenchFailed, frame
from tools.bench.clients.watch_connection import WatchConnection
from tools.bench.watches import Watchers


def event_frames(watch_id: int, *revisions: int) -> bytes:
    events = [mvcc.Event(kv=mvcc.KeyValue(key=b"k", mod_revision=revision)) for revision in revisions]
    body = rpc.WatchResponse(watch_id=watch_id, events=events).SerializeToString()
    return frame(DATA, 0, 1, b"\0" + len(body).to_bytes(4, "big") + body)


def received(data: bytes, piece: int, *later: bytes) -> Watchers:
    """Return watches whose first connection received `data` in parts, and later connections received `later`."""
    watchers = Watchers([(b"k", b"")] * 2)
    for part in (data, *later):
        connection = WatchConnection([])
        for at in range(0, len(part), piece):
            connection.data_received(part[at : at + piece])
        watchers.connections[0].append(connection)
    return watchers


@pytest.mark.parametrize("piece", [1, 7, 1000])
def test_events_are_counted_however_they_arrive(piece: int) -> None:
    watchers = received(event_frames(1, 2) + event_frames(2, 2) + event_frames(1, 3, 4) + event_frames(2, 3), piece)
    assert (watchers.received, watchers.check()) == (4, 5)


@pytest.mark.parametrize(
    "data", [event_frames(1, 2) + event_frames(1, 2), event_frames(1, 3) + event_frames(1, 2), event_frames(1, 2, 3, 3)]
)
def test_repeated_or_unordered_event_fails_benchmark(data: bytes) -> None:
    with pytest.raises(BenchFailed, match="twice"):
        received(data, 1000).check()


def test_events_before_disconnect_are_counted() -> None:
    """The next connection must not repeat them."""
    assert received(event_frames(1, 2), 1000, event_frames(1, 3) + event_frames(2, 2)).check() == 3
    with pytest.raises(BenchFailed, match="twice"):
        received(event_frames(1, 2), 1000, event_frames(2, 2) + event_frames(1, 2)).check()
