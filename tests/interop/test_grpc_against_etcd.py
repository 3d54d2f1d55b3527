"""Compares gRPC behaviour with real etcd: message sizes, unknown methods, malformed messages, metadata.

The intended differences are in docs/compatibility.md and are not tested here.
"""

from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from clusters import Cluster, running
from etcd_server import running_etcd
from grpc_endpoint import GrpcEndpoint
from programs import need

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.response_normalization import Answer

pytestmark = [pytest.mark.processes, pytest.mark.slow]
KV = "/etcdserverpb.KV/"
REQUEST_BYTES_MAX = 1_572_864
MESSAGE_BYTES_MAX = REQUEST_BYTES_MAX + 512 * 1024
TOO_LARGE = ("INVALID_ARGUMENT", "etcdserver: request is too large")
Pair = tuple[GrpcEndpoint, GrpcEndpoint]


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    need("etcd")
    directory = tmp_path_factory.mktemp("against")
    with running_etcd(directory) as address, running(Cluster(directory / "actd", nodes=1)) as cluster:
        cluster.start()
        endpoints = GrpcEndpoint(address), GrpcEndpoint(cluster.client_address("n1"))
        yield endpoints
        for endpoint in endpoints:
            endpoint.channel.close()


def same(theirs: Answer, ours: Answer) -> Answer:
    """Check that both return the same status and error text; return etcd's result."""
    results = [(status, answer if isinstance(answer, str) else "") for status, answer in (theirs, ours)]
    assert results[1] == results[0]
    return theirs


def put(size: int) -> rpc.PutRequest:
    """Return a put whose message has `size` bytes."""
    request = rpc.PutRequest(key=b"k", value=b"x" * (size - 100))
    request.key = b"k" * (1 + size - request.ByteSize())
    assert request.ByteSize() == size
    return request


@pytest.mark.parametrize(
    "size", [REQUEST_BYTES_MAX - 100, REQUEST_BYTES_MAX + 1, MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX + 1]
)
def test_request_size_limits(pair: Pair, size: int) -> None:
    """Requests over 1.5 MiB are refused by the server, and those over 2 MiB by the transport, with grpc-go's text."""
    status, text = same(*(endpoint.answer(put(size)) for endpoint in pair))
    if size <= REQUEST_BYTES_MAX:
        assert status == "OK"
    elif size <= MESSAGE_BYTES_MAX:
        assert (status, text) == TOO_LARGE
    else:
        assert (status, text) == (
            "RESOURCE_EXHAUSTED",
            f"grpc: received message larger than max ({size} vs. {MESSAGE_BYTES_MAX})",
        )


@pytest.mark.parametrize("kind", ["range", "txn of ranges"])
def test_reads_are_limited_by_message_size_only(pair: Pair, kind: str) -> None:
    """The request limit is for log entries; reads are not logged."""
    wanted = rpc.RangeRequest(key=b"x" * (REQUEST_BYTES_MAX + 1))
    txn = rpc.TxnRequest(success=[rpc.RequestOp(request_range=wanted)])
    status, _ = same(*(endpoint.answer(wanted if kind == "range" else txn) for endpoint in pair))
    assert status == "OK"


@pytest.mark.parametrize(
    "path", [KV + "Nope", KV, "/etcdserverpb.Nope/Put", "/a/b/c", "/etcdserverpb.Watch/Nope", "/etcdserverpb.KV/put"]
)
def test_unknown_services_and_methods(pair: Pair, path: str) -> None:
    """The error text is grpc-go's."""
    status, _ = same(*(endpoint.raw(path, b"") for endpoint in pair))
    assert status == "UNIMPLEMENTED"


@pytest.mark.parametrize("method", ["Put", "Range", "DeleteRange", "Txn", "Compact"])
@pytest.mark.parametrize(
    "body", [b"\xff", b"\x0a\x05a", b"\x0a", b"\x0b", b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"]
)
def test_malformed_protobuf_is_an_internal_error(pair: Pair, method: str, body: bytes) -> None:
    """The error texts differ, because they come from the protobuf libraries."""
    assert [endpoint.raw(KV + method, body)[0] for endpoint in pair] == ["INTERNAL", "INTERNAL"]


@pytest.mark.parametrize("body", [b"", b"\xf8\x01\x01", b"\x0a\x01k\xf8\x01\x01", b"\x0a\x01k\x0a\x01l\x12\x01v"])
@pytest.mark.parametrize("method", ["Put", "Range", "DeleteRange"])
def test_unknown_missing_and_repeated_fields(pair: Pair, method: str, body: bytes) -> None:
    """Unknown fields are ignored, missing ones are empty, and the last value of a repeated one counts."""
    same(*(endpoint.raw(KV + method, body) for endpoint in pair))
    found = [endpoint.answer(rpc.RangeRequest(key=b"\x00", range_end=b"\x00", keys_only=True))[1] for endpoint in pair]
    assert [pair.key for pair in found[0].kvs] == [pair.key for pair in found[1].kvs]


@pytest.mark.parametrize(
    "options",
    [
        {"metadata": [("client-api-version", "3.5.0"), ("hasleader", "true")]},
        {"metadata": [("x-long", "y" * 9_000)]},
        {"metadata": [("x-binary-bin", bytes(range(256)))]},
        {"compression": grpc.Compression.Deflate},
    ],
    ids=["etcd's own", "long", "binary", "unknown compression"],
)
def test_metadata_and_unknown_compression(pair: Pair, options: dict[str, Any]) -> None:
    same(*(endpoint.raw(KV + "Put", put(2_000).SerializeToString(), **options) for endpoint in pair))


@pytest.mark.parametrize("service", [b"", b"\x0a\x04nope"])
def test_health_service(pair: Pair, service: bytes) -> None:
    theirs, ours = (endpoint.raw("/grpc.health.v1.Health/Check", service) for endpoint in pair)
    assert ours == theirs
