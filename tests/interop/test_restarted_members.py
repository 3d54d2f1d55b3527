"""A killed and restarted member never returns a lower revision than before, whatever the first request is."""

import urllib.request
from collections.abc import Callable, Iterator

import grpc
import pytest
from clusters import START_S, Cluster, wait_until
from google.protobuf.message import Message
from grpc_endpoint import GrpcEndpoint

from protocol.protobuf import rpc_pb2 as rpc

pytestmark = [pytest.mark.processes, pytest.mark.slow]
KEYS = 300
SERIALIZABLE = rpc.RangeRequest(key=b"k/", range_end=b"k0", serializable=True, count_only=True)
READS: tuple[Message, ...] = (
    SERIALIZABLE,
    rpc.TxnRequest(success=[rpc.RequestOp(request_range=SERIALIZABLE)]),
    rpc.StatusRequest(),
    rpc.HashKVRequest(),
)
"""Requests that a member answers from its own store."""
CREATE = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k/", range_end=b"k0"))


def watch_created(endpoint: GrpcEndpoint) -> int:
    """Create a watch without a start revision; return the revision of the response, or 0 if it failed."""
    method = endpoint.channel.stream_stream(
        "/etcdserverpb.Watch/Watch",
        request_serializer=rpc.WatchRequest.SerializeToString,
        response_deserializer=rpc.WatchResponse.FromString,
    )
    stream: Iterator[rpc.WatchResponse] = method(iter([CREATE]), timeout=START_S, wait_for_ready=True)
    try:
        return next(stream).header.revision
    except grpc.RpcError:
        return 0


def write(cluster: Cluster) -> int:
    """Put pairs and wait until every member has applied them; return the newest revision."""
    with cluster.client() as client:
        newest = [client.put(f"k/{number}", "v").revision for number in range(KEYS)][-1]
    endpoints = [GrpcEndpoint(cluster.client_address(name)) for name in cluster.names]
    wait_until(
        lambda: all(response_revision(endpoint, SERIALIZABLE) >= newest for endpoint in endpoints),
        START_S,
        "every member has the pairs",
    )
    return newest


def response_revision(endpoint: GrpcEndpoint, request: Message) -> int:
    """Send a request; return the revision in the response, or 0 if it failed."""
    status, answer = endpoint.answer(request)
    return int(answer.header.revision) if status == "OK" else 0


def first_revisions(endpoint: GrpcEndpoint) -> dict[str, int]:
    """Send all kinds of reads until each one has succeeded; return the first revision of each."""
    found: dict[str, int] = {}

    def all_are_served() -> bool:
        asked = {
            type(request).__name__: endpoint.ask(request) for request in READS if type(request).__name__ not in found
        }
        found.setdefault("watch", 0)
        found["watch"] = found["watch"] or watch_created(endpoint)
        for name, answer in asked.items():
            if answer.exception() is None:
                found[name] = answer.result().header.revision
        return len(found) == len(READS) + 1 and all(found.values())

    wait_until(all_are_served, 2 * START_S, "the member answers all requests")
    return found


def test_restarted_member_without_quorum_is_alive_but_answers_no_reads(
    make_cluster: Callable[..., Cluster],
) -> None:
    """The node cannot know which entries are committed; with the others, it returns the newest revision."""
    cluster = make_cluster()
    cluster.start()
    newest = write(cluster)
    cluster.kill_everything()
    alone, *others = cluster.names
    cluster.launch(alone)
    address = cluster.client_address(alone)

    def page(path: str) -> int:
        try:
            with urllib.request.urlopen(f"http://{address}{path}", timeout=START_S) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code
        except OSError:
            return 0

    wait_until(lambda: page("/livez") == 200, START_S, "the node is alive")
    endpoint = GrpcEndpoint(address)
    asked = [endpoint.ask(request) for request in READS]
    assert [page(path) for path in ("/livez", "/metrics", "/version", "/health")] == [200, 200, 200, 503]
    assert not any(each.done() and each.exception() is None for each in asked)
    cluster.launch(*others)
    assert {name: revision for name, revision in first_revisions(endpoint).items() if revision < newest} == {}
    assert all(each.exception() is not None or each.result().header.revision >= newest for each in asked)
