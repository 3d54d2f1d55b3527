"""Sends the same watch requests to real etcd and to actd; every watcher must receive equal messages."""

from collections.abc import Callable, Iterator

import grpc
import pytest
from clusters import Cluster, running
from etcd_server import running_etcd
from programs import need
from watch_stream_client import Kv, WatcherMessage, WatchStream

from protocol.protobuf import rpc_pb2 as rpc

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ALL = b"\x00"
Scenario = Callable[[WatchStream, Kv, bytes], None]
"""Sends requests on a stream, with keys of one prefix; both stores begin at the same revision."""


def put(key: bytes, value: bytes = b"v") -> rpc.RequestOp:
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value))


def delete(key: bytes, end: bytes = b"") -> rpc.RequestOp:
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, range_end=end))


def live(stream: WatchStream, kv: Kv, p: bytes) -> None:
    """Watch keys, prefixes and open ranges, with filters and previous pairs, while keys change."""
    stream.watch(p + b"a")
    stream.watch(p, p + b"\xff", prev_kv=True)
    stream.watch(p + b"b", ALL)
    stream.watch(p, p + b"\xff", filters=[rpc.WatchCreateRequest.NOPUT])
    stream.watch(p, p + b"\xff", filters=[rpc.WatchCreateRequest.NODELETE], prev_kv=True)
    for value in (b"1", b"2"):
        kv.put(p + b"a", value)
        kv.put(p + b"b", value)
    kv(rpc.DeleteRangeRequest(key=p + b"a"))
    kv(rpc.DeleteRangeRequest(key=p + b"a"))
    kv.put(p + b"a", b"3")
    kv(rpc.TxnRequest(success=[put(p + b"z"), delete(p + b"a"), put(p + b"c"), put(p + b"b", b"9")]))
    kv(rpc.DeleteRangeRequest(key=p, range_end=p + b"\xff"))


def ids(stream: WatchStream, kv: Kv, p: bytes) -> None:
    """Use automatic, chosen, duplicate, reused and unknown watch ids."""
    for watch_id in (0, 0, 5, 0, 5, 1, 2, 0, 0, 0):
        stream.watch(p + b"k", watch_id=watch_id)
    kv.put(p + b"k")
    stream.wait(
        lambda: all(any(received.what == "put" for received in stream.received[id_]) for id_ in (0, 1, 2, 5)), "events"
    )
    stream.cancel(5)
    stream.cancel(99)
    stream.wait(lambda: stream.received[5][-1].what == "canceled", "canceled")
    stream.watch(p + b"k", watch_id=5)
    kv.put(p + b"k")


def starts(stream: WatchStream, kv: Kv, p: bytes) -> None:
    """Start watches in the past, now, and in the future."""
    first = kv.put(p + b"k", b"1")
    for value in (b"2", b"3", b"4"):
        kv.put(p + b"k", value)
    for start in (first, first + 2, first + 3, first + 4, first + 6, 0):
        stream.watch(p + b"k", start_revision=start, prev_kv=True)
    for value in (b"5", b"6", b"7", b"8"):
        kv.put(p + b"k", value)


def compacted(stream: WatchStream, kv: Kv, p: bytes) -> None:
    """Start below, at and above the compacted revision; not at a deletion, which etcd 3.4 loses (etcd#19179)."""
    first = kv.put(p + b"k", b"1")
    kv(rpc.DeleteRangeRequest(key=p + b"k"))
    at = kv.put(p + b"k", b"2")
    kv.put(p + b"k", b"3")
    kv(rpc.DeleteRangeRequest(key=p + b"k"))
    kv(rpc.CompactionRequest(revision=at, physical=True))
    for start in (first, at - 1, at, at + 1):
        stream.watch(p + b"k", start_revision=start, prev_kv=True)
    kv.put(p + b"k", b"4")


def refused(stream: WatchStream, kv: Kv, p: bytes) -> None:
    """Watch empty ranges and an empty key."""
    stream.watch(p + b"b", p + b"a")
    stream.watch(p + b"b", p + b"b")
    stream.watch(b"", p)
    stream.watch(b"", ALL, start_revision=kv.put(p + b"k"))


def fragmented(stream: WatchStream, kv: Kv, p: bytes) -> None:
    """Change more data in one revision than a message holds, for watchers with and without fragments."""
    stream.watch(p, p + b"\xff", fragment=True, prev_kv=True)
    stream.watch(p, p + b"\xff")
    for value in (b"x" * 300_000, b"y" * 300_000):
        for number in range(8):
            kv.put(p + b"%d" % number, value)
    kv(rpc.DeleteRangeRequest(key=p, range_end=p + b"\xff"))


def half_closed(stream: WatchStream, kv: Kv, p: bytes) -> None:
    """Close the client's side of the stream; events continue."""
    stream.watch(p + b"k")
    stream.half_close()
    kv.put(p + b"k", b"1")
    stream.wait(lambda: stream.received[0][-1].what == "put", "an event after the half-close")


@pytest.fixture(scope="module", autouse=True)
def etcd_is_installed() -> None:
    need("etcd")


@pytest.fixture(scope="module")
def addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    with running(Cluster(tmp_path_factory.mktemp("actd"), nodes=1)) as made:
        made.start()
        with running_etcd(tmp_path_factory.mktemp("etcd")) as etcd:
            yield made.client_address("n1"), etcd


def level(ours: Kv, theirs: Kv) -> None:
    """Write to the store that is behind until both have the same revision."""
    revisions = [kv(rpc.RangeRequest(key=b"level")).header.revision for kv in (ours, theirs)]
    for kv, revision in zip((ours, theirs), revisions, strict=True):
        for _ in range(max(revisions) - revision):
            kv.put(b"level")


def without_progress(stream: WatchStream) -> dict[int, list[WatcherMessage]]:
    """Return the messages of each watcher without responses to progress requests."""
    return {
        watch_id: [received for received in list_ if received.what != "progress"]
        for watch_id, list_ in stream.received.items()
        if any(received.what != "progress" for received in list_)
    }


@pytest.mark.parametrize("scenario", [live, ids, starts, compacted, refused, fragmented, half_closed])
def test_watchers_receive_equal_messages(addresses: tuple[str, str], scenario: Scenario) -> None:
    kvs = [Kv(address) for address in addresses]
    level(*kvs)
    streams = [WatchStream(address) for address in addresses]
    prefix = scenario.__name__.encode() + b"/"
    try:
        for stream, kv in zip(streams, kvs, strict=True):
            scenario(stream, kv, prefix)
        ours, theirs = streams
        if scenario is not half_closed:
            ours.progress(kvs[0](rpc.RangeRequest(key=b"level")).header.revision)
        expected = without_progress(ours)
        count = sum(map(len, expected.values()))
        theirs.wait(lambda: sum(map(len, without_progress(theirs).values())) >= count, "as many messages as from actd")

        assert expected == without_progress(theirs)
        assert count > 1
        if scenario is fragmented:
            assert any(response.fragment for response in ours.responses)
            assert any(response.fragment for response in theirs.responses)
    finally:
        for thing in (*streams, *kvs):
            thing.close()


def test_progress_response_is_equal(addresses: tuple[str, str]) -> None:
    """On a stream without pending events, the response has the current revision and the id -1."""
    for address in addresses:
        kv, stream = Kv(address), WatchStream(address)
        revision = kv.put(b"progress")
        stream.watch(b"progress")
        stream.progress(revision)

        assert stream.received[-1][-1] == WatcherMessage("progress", revision)
        stream.close()
        kv.close()


def test_stream_of_a_cancelled_client_ends(addresses: tuple[str, str]) -> None:
    for address in addresses:
        stream = WatchStream(address)
        stream.watch(b"k")
        stream.close()

        assert stream.failure is not None
        assert stream.failure.code() is grpc.StatusCode.CANCELLED
