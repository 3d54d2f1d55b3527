"""Responses and events above 64 MiB on every transport of a real member. No process ends or keeps them in memory."""

import contextlib
import json
import queue
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from clusters import STABLE_LEADER, Cluster, running
from google.protobuf import json_format
from grpc_endpoint import GrpcEndpoint, answer_of
from websocket_client import WebSocket

from actd.errors import RequestRefused
from actd.watch import WatchQueue
from protocol.protobuf import rpc_pb2 as rpc

pytestmark = [pytest.mark.processes, pytest.mark.slow]
CALL_S = 120
KEYS, VALUE_BYTES = 70, 1_000_000
RANGE: dict[str, Any] = {"key": b"/large/", "range_end": b"/large0"}
PAIRS = [(b"/large/%02d" % number, b"%02d" % number * (VALUE_BYTES // 2)) for number in range(KEYS)]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One member with 70 MB."""
    limits = {"max_key_bytes": 1_000_000}
    with running(Cluster(tmp_path_factory.mktemp("large"), nodes=1, raft=STABLE_LEADER, limits=limits)) as cluster:
        cluster.start()
        load(cluster)
        yield cluster
        assert "actor_died" not in cluster.log


def load(node: Cluster) -> None:
    endpoint = GrpcEndpoint(node.client_address("n1"))
    for key, value in PAIRS:
        assert endpoint.answer(rpc.PutRequest(key=key, value=value), CALL_S)[0] == "OK"


def pairs(found: Any) -> list[tuple[bytes, bytes]]:
    return [(pair.key, pair.value) for pair in found]


def peak_bytes(node: Cluster) -> int:
    """Return the most memory that the gateway has ever had."""
    status = Path(f"/proc/{node.pid('gateway', 'n1')}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) * 1024


def test_range_arrives_on_every_transport_without_growing_the_gateway(node: Cluster) -> None:
    address, before = node.client_address("n1"), peak_bytes(node)
    assert pairs(GrpcEndpoint(address).answer(rpc.RangeRequest(**RANGE), CALL_S)[1].kvs) == PAIRS
    with node.client(timeout_s=CALL_S) as client:
        assert pairs(client.range(RANGE["key"], RANGE["range_end"]).pairs) == PAIRS
    txn = {"success": [{"request_range": {"key": "L2xhcmdlLw==", "range_end": "L2xhcmdlMA=="}}]}
    with urllib.request.urlopen(f"http://{address}/v3/kv/txn", json.dumps(txn).encode(), CALL_S) as page:
        assert len(json.load(page)["responses"][0]["response_range"]["kvs"]) == KEYS
    with urllib.request.urlopen(f"http://{address}/v2/keys/large", timeout=CALL_S) as page:
        assert [(each["key"].encode(), each["value"].encode()) for each in json.load(page)["node"]["nodes"]] == PAIRS
    assert peak_bytes(node) - before < KEYS * VALUE_BYTES


def test_client_that_reads_slower_than_the_applier_gets_all_its_responses(node: Cluster) -> None:
    """The 400 MB exceed the memory that a connection may have."""
    endpoint, before = GrpcEndpoint(node.client_address("n1")), peak_bytes(node)
    calls = [endpoint.ask(rpc.RangeRequest(key=PAIRS[0][0]), CALL_S) for _ in range(400)]
    while calls:
        assert pairs(answer_of(calls.pop())[1].kvs) == PAIRS[:1]
    with node.client(timeout_s=CALL_S) as client, client.pipeline() as pipeline:
        gets = [pipeline.get(key) for key, _ in PAIRS]
    assert pairs(get.result() for get in gets) == PAIRS
    assert peak_bytes(node) - before < 100 * VALUE_BYTES


def test_concurrent_puts_all_get_their_previous_values(node: Cluster) -> None:
    """The requests are small, so they share an entry."""
    endpoint = GrpcEndpoint(node.client_address("n1"))
    calls = [endpoint.ask(rpc.PutRequest(key=key, ignore_value=True, prev_kv=True), CALL_S) for key, _ in PAIRS * 2]
    assert pairs(answer_of(call)[1].prev_kv for call in calls) == PAIRS * 2


def test_deletion_answers_and_notifies_with_all_previous_values(node: Cluster) -> None:
    """A gRPC watcher gets them live and as one response; the client library catches up, in fragments."""
    endpoint = GrpcEndpoint(node.client_address("n1"))
    requests: queue.SimpleQueue[rpc.WatchRequest | None] = queue.SimpleQueue()
    requests.put(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(**RANGE, prev_kv=True)))
    watch = endpoint.channel.stream_stream(
        "/etcdserverpb.Watch/Watch", rpc.WatchRequest.SerializeToString, rpc.WatchResponse.FromString
    )(iter(requests.get, None), timeout=CALL_S)
    assert next(watch).created
    deleted = endpoint.answer(rpc.DeleteRangeRequest(**RANGE, prev_kv=True), CALL_S)[1]
    assert pairs(deleted.prev_kvs) == PAIRS
    assert pairs(event.prev_kv for event in next(watch).events) == PAIRS
    requests.put(None)
    watch.cancel()
    with (
        node.client(timeout_s=CALL_S) as client,
        client.watch_prefix("/large/", start_revision=deleted.header.revision, prev_kv=True) as events,
    ):
        assert pairs(next(events).previous for _ in PAIRS) == PAIRS
    load(node)


def test_many_watchers_of_a_large_revision_do_not_each_have_it_in_memory(node: Cluster) -> None:
    """JSON streams get it in pieces. A ZeroMQ stream without `fragment` and a WebSocket cannot, and are told so."""
    address, before = node.client_address("n1"), peak_bytes(node)
    part = rpc.DeleteRangeRequest(key=PAIRS[0][0], range_end=PAIRS[40][0])
    revision = GrpcEndpoint(address).answer(part, CALL_S)[1].header.revision
    create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(**RANGE, prev_kv=True, start_revision=revision))
    text = json_format.MessageToJson(create).encode()
    with contextlib.ExitStack() as stack:
        url = f"http://{address}/v3/watch"
        pages = [stack.enter_context(urllib.request.urlopen(url, text, CALL_S)) for _ in range(10)]
        assert json.loads(pages[0].readline())["result"]["created"]
        assert len(json.loads(pages[0].readline())["result"]["events"]) == 40
    with node.client(timeout_s=CALL_S) as client, pytest.MonkeyPatch.context() as patch:
        patch.setattr(WatchQueue, "_request", lambda _: create.SerializeToString())
        with client.watch_prefix("/large/") as events, pytest.raises(RequestRefused, match="over the byte budget"):
            next(events)
    websocket = WebSocket(address, "/v3/watch")
    websocket.send(json.loads(text))
    assert websocket.receive()["result"]["created"]
    assert websocket.receive() is None
    websocket.disconnect()
    assert peak_bytes(node) - before < 250 * VALUE_BYTES, "ten streams have 540 MB"
    load(node)


def test_many_requests_for_the_keys_of_a_lease_are_all_answered(node: Cluster) -> None:
    """Together the responses have 100 MB."""
    endpoint = GrpcEndpoint(node.client_address("n1"))
    key = b"k" * 1_000_000
    lease = endpoint.answer(rpc.LeaseGrantRequest(TTL=600))[1].ID
    assert endpoint.answer(rpc.PutRequest(key=key, lease=lease))[0] == "OK"
    calls = [endpoint.ask(rpc.LeaseTimeToLiveRequest(ID=lease, keys=True), CALL_S) for _ in range(100)]
    assert [(found.grantedTTL, found.keys == [key]) for _, found in map(answer_of, calls)] == [(600, True)] * 100
