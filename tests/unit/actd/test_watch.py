"""Watches and caches of both clients with a real gateway, including failures."""

import asyncio
import threading
from collections.abc import Iterator

import pytest
from clusters import wait_until
from zmq_node import TIMEOUT_S, RawZmqClient, SingleNode

from actd import AsyncClient, Client, ClientClosed, RequestRefused, WatchCompacted, WatchEvent, calls
from actd.watch import WatchQueue
from actors.gateway.core.streams import HIGH_WATER_BYTES
from protocol import rpcs
from protocol.errors import ErrorCode
from protocol.messages.client import (
    STREAM_TAKEN_STEP_BYTES,
    CancelCalls,
    ClientRefused,
    OpenStream,
    SendToStream,
    StreamEnded,
    StreamMessages,
    StreamTaken,
)
from protocol.protobuf import rpc_pb2 as rpc


@pytest.fixture
def node() -> Iterator[SingleNode]:
    made = SingleNode().start()
    yield made
    made.close()


@pytest.fixture
def client(node: SingleNode) -> Iterator[Client]:
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as made:
        yield made


def fields_of(event: WatchEvent | None) -> tuple[str, bytes, bytes]:
    assert event is not None, "no event arrived in time"
    return event.kind, event.key, event.value


def created(key: bytes = b"k", **fields: int) -> bytes:
    return rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key, **fields)).SerializeToString()


# --- watches -----------------------------------------------------------------------------------


def test_fragments_behind_an_unread_event_do_not_count_as_consumed() -> None:
    queue = WatchQueue("k")
    large, small, *later = (
        rpc.WatchResponse(
            fragment=bool(size), events=[{"kv": {"mod_revision": revision, "value": bytes(size)}}]
        ).SerializeToString()
        for revision in (2, 3)
        for size in (1000, 0)
    )
    queue.on_messages([large, small, *later])
    assert queue.take_empty_bytes() == len(large)
    assert sum(size for _, size, _ in queue.items) == sum(map(len, [small, *later]))


def test_watch_of_prefix_returns_its_events(client: Client) -> None:
    """Puts and deletions come in order. Events of other keys are omitted."""
    with client.watch_prefix("a/") as watch:
        client.put("a/1", "x")
        client.put("b", "elsewhere")
        client.delete("a/1")
        events = []
        for event in watch:
            events.append(fields_of(event))
            if len(events) == 2:
                break

    assert events == [("put", b"a/1", b"x"), ("delete", b"a/1", b"")]


def test_watch_from_revision_returns_history_with_previous_pairs(client: Client) -> None:
    """`range_end=b""` selects a single key."""
    first = client.put("k", "1").revision
    client.put("k", "2")
    client.put("kk", "no")
    with client.watch("k", start_revision=first, prev_kv=True) as watch:
        one, two = watch.next(TIMEOUT_S), watch.next(TIMEOUT_S)

    assert one is not None
    assert two is not None
    assert (one.value, one.previous, one.revision) == (b"1", None, first)
    assert two.previous is not None
    assert (two.value, two.previous.value, two.pair.version) == (b"2", b"1", 2)


def test_filter_omits_one_kind_of_events(client: Client) -> None:
    first = client.put("k", "1").revision
    client.delete("k")
    client.put("k", "2")
    with client.watch("k", start_revision=first, without="delete") as puts:
        assert [fields_of(puts.next(TIMEOUT_S)) for _ in range(2)] == [("put", b"k", b"1"), ("put", b"k", b"2")]
    with client.watch("k", start_revision=first, without="put") as deletions:
        assert fields_of(deletions.next(TIMEOUT_S)) == ("delete", b"k", b"")


def test_watch_of_compacted_revision_raises_watch_compacted(client: Client) -> None:
    first = client.put("k", "1").revision
    client.put("k", "2")
    client.compact(first + 1)
    with client.watch("k", start_revision=first) as watch, pytest.raises(WatchCompacted) as caught:
        next(watch)

    assert caught.value.compact_revision == first + 1


def test_refused_watch_raises_etcds_error(client: Client) -> None:
    """The range is empty."""
    with client.watch("b", b"a") as watch, pytest.raises(RequestRefused, match="mvcc: watcher range is empty"):
        next(watch)


def test_close_ends_iteration_and_stream(client: Client, node: SingleNode) -> None:
    watch = client.watch("k")
    ended = threading.Event()

    def run() -> None:
        for _ in watch:
            raise AssertionError("unexpected event")
        ended.set()

    thread = threading.Thread(target=run)
    thread.start()
    watch.close()
    thread.join(TIMEOUT_S)

    assert ended.is_set()
    wait_until(lambda: node.on_loop(lambda: len(node.core.streams)) == 0, TIMEOUT_S, "the stream is closed")


def test_closed_client_ends_its_watches(node: SingleNode) -> None:
    client = Client(node.endpoint, timeout_s=TIMEOUT_S)
    watch = client.watch("k")
    assert node.on_loop(lambda: len(node.core.streams)) == 1
    client.close()

    with pytest.raises(ClientClosed):
        next(watch)
    wait_until(lambda: node.on_loop(lambda: len(node.core.streams)) == 0, TIMEOUT_S, "the stream is closed")


def test_closed_async_client_ends_its_watches_at_the_server(node: SingleNode) -> None:
    """ZeroMQ does not tell the server that the client has disconnected."""

    async def run() -> None:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client:
            await client.watch("k").__aenter__()
            assert node.on_loop(lambda: len(node.core.streams)) == 1

    asyncio.run(run())
    wait_until(lambda: node.on_loop(lambda: len(node.core.streams)) == 0, TIMEOUT_S, "the stream is closed")


def test_watch_resumes_after_restarts_without_gap_or_repetition(client: Client, node: SingleNode) -> None:
    with client.watch("k") as watch:
        events = []
        for life in range(3):
            client.put("k", f"{life} before")
            events.append(fields_of(watch.next(TIMEOUT_S)))
            node.kill()
            node.start()
            client.get("k")  # unlike a write, it is repeated if it still takes the lost connection
            client.put("k", f"{life} after")
        events += [fields_of(watch.next(TIMEOUT_S)) for _ in range(3)]
        assert watch.next(0.05) is None

    expected = [f"{life} {when}".encode() for life in range(3) for when in ("before", "after")]
    assert [value for _, _, value in events] == expected


def test_slow_reader_gets_all_events_in_bounded_memory(client: Client, node: SingleNode) -> None:
    """Events that are not read wait at the server."""
    with client.watch("k") as watch:
        count = 60
        for number in range(count):
            client.put("k", b"%03d" % number + bytes(100_000))
        wait_until(lambda: node.on_loop(lambda: node.core.watch.hub.slow) == 1, TIMEOUT_S, "the watch is behind")
        waiting = sum(len(event.value) for event, _, _ in watch._queue.items)
        assert waiting < HIGH_WATER_BYTES + STREAM_TAKEN_STEP_BYTES + 300_000

        values = [fields_of(watch.next(TIMEOUT_S))[2][:3] for _ in range(count)]

    assert values == [b"%03d" % number for number in range(count)]


def test_async_watch_resumes_after_restart(node: SingleNode) -> None:
    async def run() -> list[bytes]:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client, client.watch("k") as watch:
            await client.put("k", "1")
            events = [(await anext(watch)).value]
            await asyncio.to_thread(node.kill)
            await asyncio.to_thread(node.start)
            await client.put("k", "2")
            async for event in watch:
                events.append(event.value)
                break
            return events

    assert asyncio.run(asyncio.wait_for(run(), TIMEOUT_S)) == [b"1", b"2"]


def test_async_watch_of_compacted_revision_raises_watch_compacted(node: SingleNode) -> None:
    async def run() -> int:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client:
            first = (await client.put("k", "1")).revision
            await client.put("k", "2")
            await client.compact(first + 1)
            with pytest.raises(WatchCompacted) as caught:
                async with client.watch("k", start_revision=first) as watch:
                    await anext(watch)
            return caught.value.compact_revision - first

    assert asyncio.run(asyncio.wait_for(run(), TIMEOUT_S)) == 1


# --- caches ------------------------------------------------------------------------------------


def test_cache_lists_prefix_and_applies_events(client: Client) -> None:
    client.put("c/a", "1")
    client.put("d", "no")
    with client.cache("c/") as cache:
        assert cache["c/a"].text == "1"
        assert "d" not in cache
        client.put("c/b", "2")
        last = client.delete("c/a").revision
        assert cache.wait_for(last, TIMEOUT_S)

        assert {key: pair.value for key, pair in cache.snapshot().items()} == {b"c/b": b"2"}
        assert len(cache) == 1
        assert cache.get("c/a") is None
        with pytest.raises(KeyError):
            cache["c/a"]


def test_cache_lists_keys_in_pages(client: Client, node: SingleNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Thousands of puts would keep the node silent for so long on a busy machine that the client gives them up."""
    monkeypatch.setattr("actd.cache.PAGE_KEYS", 4)
    keys = [b"c/%d" % number for number in range(10)]
    for key in keys:
        client.put(key, "value")
    with client.cache("c/") as cache:
        assert list(cache.snapshot()) == keys
    assert node.core.asked.count("Range") == 3


def test_cache_lists_again_after_compaction(client: Client, node: SingleNode) -> None:
    """The compaction happens while the server restarts."""
    client.put("c/a", "1")
    client.put("c/b", "1")
    with client.cache("c/") as cache:
        node.kill()
        store = node.store
        other = SingleNode.start(node)
        client.get("c/a")  # unlike a write, it is repeated if it still takes the lost connection
        client.delete("c/a")
        last = client.put("c/b", "2").revision
        client.compact(last)

        assert other.store is store
        assert cache.wait_for(last, TIMEOUT_S)
        assert {key: pair.value for key, pair in cache.snapshot().items()} == {b"c/b": b"2"}


def test_wait_for_closed_cache_raises_client_closed(client: Client) -> None:
    client.put("c/a", "1")
    cache = client.cache("c/")
    cache.close()

    with pytest.raises(ClientClosed):
        cache.wait_for(10**6, TIMEOUT_S)
    assert cache["c/a"].text == "1"


def test_cache_yields_snapshot_after_each_change_until_closed(client: Client) -> None:
    client.put("c/a", "1")
    cache = client.cache("c/")
    snapshots = cache.snapshots()
    assert list(next(snapshots)) == [b"c/a"]
    client.put("d", "no")
    client.put("c/b", "2")
    assert list(next(snapshots)) == [b"c/a", b"c/b"]
    client.delete_prefix("c/")
    assert next(snapshots) == {}
    cache.close()
    assert list(snapshots) == []


def test_snapshots_of_cache_end_with_error_if_client_is_closed(node: SingleNode) -> None:
    """A program must not continue with old values."""
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as client:
        snapshots = client.cache("c/").snapshots()
        assert next(snapshots) == {}
    with pytest.raises(ClientClosed):
        next(snapshots)


def test_async_cache_yields_snapshot_after_each_change_until_closed(node: SingleNode) -> None:
    async def run() -> list[int]:
        sizes = []
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client, client.cache("c/") as cache:
            async for pairs in cache.snapshots():
                sizes.append(len(pairs))
                if len(pairs) == 2:
                    await cache.aclose()
                else:
                    await client.put(f"c/{len(pairs)}", "1")
        return sizes

    assert asyncio.run(asyncio.wait_for(run(), TIMEOUT_S)) == [0, 1, 2]


def test_async_cache_gives_no_answer_before_it_has_listed(node: SingleNode) -> None:
    async def run() -> None:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client:
            cache = client.cache("c/")
            with pytest.raises(RuntimeError, match="async with"):
                cache.get("c/a")
            assert await cache.wait_for()
            assert cache.get("c/a") is None

    asyncio.run(run())


def test_async_cache_lists_prefix_and_applies_events(node: SingleNode) -> None:
    async def run() -> dict[bytes, bytes]:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as client:
            await client.put("c/a", "1")
            async with client.cache("c/") as cache:
                assert cache["c/a"].text == "1"
                assert "c/a" in cache
                await cache.wait_for((await client.put("c/b", "2")).revision)
                return {key: pair.value for key, pair in cache.snapshot().items()}

    assert asyncio.run(asyncio.wait_for(run(), TIMEOUT_S)) == {b"c/a": b"1", b"c/b": b"2"}


# --- messages of a stream ----------------------------------------------------------------------


@pytest.fixture
def peer(node: SingleNode) -> Iterator[RawZmqClient]:
    """A connected socket without the client library."""
    made = RawZmqClient(node.endpoint)
    made.greet()
    yield made
    made.close()


def test_watch_stream_uses_etcds_messages(peer: RawZmqClient, client: Client) -> None:
    peer.send(OpenStream(call_id=5, method=rpcs.WATCH, require_leader=True, messages=(created(),)))
    first = peer.receive()
    assert isinstance(first, StreamMessages)
    assert rpc.WatchResponse.FromString(first.messages[0]).created
    client.put("k", "v")
    second = peer.receive()
    assert isinstance(second, StreamMessages)
    assert second.call_id == 5
    assert rpc.WatchResponse.FromString(second.messages[0]).events[0].kv.value == b"v"
    cancel = rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=0)).SerializeToString()
    peer.send(SendToStream(call_id=5, messages=(cancel,), ended=True))
    third = peer.receive()
    assert isinstance(third, StreamMessages)
    assert rpc.WatchResponse.FromString(third.messages[0]).canceled

    peer.send(CancelCalls(call_ids=(5,)))
    client.put("k", "v")

    assert peer.receive(0.1) is None


def test_invalid_streams_end_immediately(peer: RawZmqClient) -> None:
    """The method is unknown, or the id is in use."""
    peer.send(OpenStream(call_id=1, method=999, require_leader=False, messages=()))
    unknown = peer.receive()
    assert isinstance(unknown, StreamEnded)
    assert unknown.code == ErrorCode.UNIMPLEMENTED
    for _ in range(2):
        peer.send(OpenStream(call_id=2, method=rpcs.WATCH, require_leader=False, messages=()))
    twice = peer.receive()
    assert isinstance(twice, StreamEnded)
    assert twice.code == ErrorCode.TOO_MANY_REQUESTS


def test_report_of_more_bytes_than_sent_is_refused(peer: RawZmqClient) -> None:
    peer.send(OpenStream(call_id=1, method=rpcs.WATCH, require_leader=False, messages=(created(),)))
    assert isinstance(peer.receive(), StreamMessages)
    peer.send(StreamTaken(call_id=1, bytes_taken=10**9))

    refused = peer.receive()
    assert isinstance(refused, ClientRefused)
    assert refused.code == "malformed"


def test_stopping_server_ends_streams(node: SingleNode, peer: RawZmqClient) -> None:
    """Clients must switch to another endpoint."""
    peer.send(OpenStream(call_id=1, method=rpcs.WATCH, require_leader=False, messages=(created(),)))
    assert isinstance(peer.receive(), StreamMessages)
    node.drain()

    refused = peer.receive()
    assert isinstance(refused, ClientRefused)
    assert (refused.code, refused.call_ids) == ("stopping", ())
    ended = peer.receive()
    assert isinstance(ended, StreamEnded)
    assert (ended.call_id, ended.code, ended.text) == (1, ErrorCode.STOPPED, "etcdserver: server stopped")


def test_calls_are_served_while_stream_is_open(client: Client) -> None:
    with client.watch("k"):
        for _ in range(50):
            client.put("other", "v")
        assert client.submit(calls.get("other")).result(TIMEOUT_S) is not None
