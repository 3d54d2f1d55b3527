"""Streamed ranges with a real gateway and store, through both clients and without the client library."""

import asyncio
import itertools
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from zmq_node import TIMEOUT_S, RawZmqClient, SingleNode

from actd import AsyncClient, CallTimedOut, Client, RequestRefused, calls
from actors.gateway.core.streams import BURST_BYTES
from protocol import rpcs
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.client import OpenStream, StreamEnded, StreamMessages, StreamTaken
from protocol.protobuf import rpc_pb2 as rpc
from storage.mvcc import range as mvcc_range

SMALL_PAGE_BYTES = 200


@pytest.fixture(scope="module")
def node() -> Iterator[SingleNode]:
    """A node with pages of a few pairs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mvcc_range, "PAGE_BYTES", SMALL_PAGE_BYTES)
        made = SingleNode().start()
        yield made
        made.close()


@pytest.fixture(scope="module")
def client(node: SingleNode) -> Iterator[Client]:
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as made:
        yield made


class Reader:
    """Reads streams without the client library."""

    def __init__(self, node: SingleNode) -> None:
        self.peer = RawZmqClient(node.endpoint)
        self.peer.greet()
        self._call_ids = itertools.count(1)

    def streamed(self, request: rpc.RangeRequest) -> tuple[list[rpc.RangeResponse], int]:
        """Return all parts of a response, and its final code."""
        call_id = next(self._call_ids)
        opening = (request.SerializeToString(),)
        self.peer.send(OpenStream(call_id=call_id, method=rpcs.RANGE_STREAM, require_leader=False, messages=opening))
        pieces: list[rpc.RangeResponse] = []
        taken = 0
        while True:
            message = self.peer.receive()
            if isinstance(message, StreamEnded):
                return pieces, message.code
            assert isinstance(message, StreamMessages), message
            pieces += [rpc.RangeStreamResponse.FromString(body).range_response for body in message.messages]
            taken += sum(map(len, message.messages))
            self.peer.send(StreamTaken(call_id=call_id, bytes_taken=taken))


@pytest.fixture(scope="module")
def reader(node: SingleNode) -> Iterator[Reader]:
    made = Reader(node)
    yield made
    made.peer.close()


def unary(client: Client, request: rpc.RangeRequest) -> rpc.RangeResponse:
    return client.submit(calls.Call(2, request.SerializeToString(), rpc.RangeResponse.FromString, True)).result()


@pytest.fixture(scope="module")
def revision(client: Client) -> int:
    """Create keys with a history. Return the last revision."""
    for number in range(60):
        client.put(f"a/{number:02}", b"x" * (number % 7) * 20)
    for number in range(0, 60, 3):
        client.put(f"a/{number:02}", b"again")
    client.delete("a/30", "a/35")
    return client.put("b/after", "1").revision


KEYS = [b"\0", b"a/", b"a/05", b"a/29", b"a/31", b"a/59", b"b", b"zz"]


@pytest.mark.slow
@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    key=st.sampled_from(KEYS),
    end=st.sampled_from([b"", b"\0", *KEYS]),
    limit=st.sampled_from([0, 1, 3, 17, 1000, -1]),
    back=st.sampled_from([0, 1, 10, 30, 10_000]),
    keys_only=st.booleans(),
    count_only=st.booleans(),
    order=st.sampled_from([0, 1]),
)
def test_streamed_range_equals_unary_range(
    reader: Reader,
    client: Client,
    revision: int,
    key: bytes,
    end: bytes,
    limit: int,
    back: int,
    keys_only: bool,
    count_only: bool,
    order: int,
) -> None:
    """The merged parts equal the unary response. All parts but the last contain only pairs."""
    request = rpc.RangeRequest(
        key=key,
        range_end=end,
        limit=limit,
        revision=revision - back if 0 < back < revision else 0,
        keys_only=keys_only,
        count_only=count_only,
        sort_order=rpc.RangeRequest.SortOrder.Name(order),
    )
    expected = unary(client, request)

    pieces, code = reader.streamed(request)

    assert code == ErrorCode.OK
    merged = rpc.RangeResponse()
    for piece in pieces:
        merged.MergeFrom(piece)
        assert sum(len(pair.value) for pair in piece.kvs[:-1]) <= SMALL_PAGE_BYTES
    assert merged == expected
    assert all(piece.kvs and not (piece.HasField("header") or piece.count or piece.more) for piece in pieces[:-1])


@pytest.mark.parametrize("keys_only", [False, True])
@pytest.mark.parametrize("target", ["VERSION", "CREATE", "MOD", "VALUE"])
def test_each_message_is_sorted_by_target(reader: Reader, revision: int, target: str, keys_only: bool) -> None:
    request = rpc.RangeRequest(key=b"a/", range_end=b"b", revision=revision)
    plain = [pair for piece in reader.streamed(request)[0] for pair in piece.kvs]
    field = {"VERSION": "version", "CREATE": "create_revision", "MOD": "mod_revision", "VALUE": "value"}[target]
    sort_key = {pair.key: getattr(pair, field) for pair in plain}
    request.sort_target = rpc.RangeRequest.SortTarget.Value(target)
    request.keys_only = keys_only

    pieces, code = reader.streamed(request)

    assert code == ErrorCode.OK
    assert len(pieces) > 3
    for piece in pieces:
        keys = [pair.key for pair in piece.kvs]
        assert keys == sorted(keys, key=lambda key: (sort_key[key], key))
        assert not (keys_only and any(pair.value for pair in piece.kvs))
    assert sorted(pair.key for piece in pieces for pair in piece.kvs) == [pair.key for pair in plain]
    for before, after in itertools.pairwise(pieces):
        assert max(pair.key for pair in before.kvs) < min(pair.key for pair in after.kvs)


def test_later_writes_do_not_change_streamed_range(client: Client) -> None:
    for number in range(40):
        client.put(f"w/{number:02}", b"old" * 30)

    with client.range_stream("w/") as stream:
        first = next(stream)
        before = client.delete("w/", "w0").revision - 1
        rest = list(stream)

    assert stream.revision == before
    assert [pair.key for pair in [first, *rest]] == [b"w/%02d" % number for number in range(40)]
    assert list(client.range_stream("w/")) == []
    assert len(list(client.range_stream("w/", revision=before, limit=11, keys_only=True))) == 11


def test_compaction_of_its_revision_ends_stream_with_error(client: Client) -> None:
    """The reader first gets the pairs that were already sent. The range is larger than what is sent ahead."""
    with client.pipeline() as pipeline:
        for number in range(400):
            pipeline.put(f"c/{number:04}", b"v" * (BURST_BYTES // 200))
    stream = client.range_stream("c/")
    assert next(stream).key == b"c/0000"
    last = client.put("c/0001", "new").revision
    client.compact(last)

    with pytest.raises(RequestRefused, match="required revision has been compacted"):
        list(stream)


@pytest.mark.parametrize(
    ("request_fields", "code"),
    [
        ({}, ErrorCode.EMPTY_KEY),
        ({"key": b"a", "revision": 1 << 40}, ErrorCode.FUTURE_REVISION),
        ({"key": b"a", "sort_order": "DESCEND"}, ErrorCode.RANGE_STREAM_SORTED),
        ({"key": b"a", "sort_order": "ASCEND", "sort_target": "MOD"}, ErrorCode.RANGE_STREAM_SORTED),
        ({"key": b"a", "min_mod_revision": 5}, ErrorCode.RANGE_STREAM_FILTERED),
        ({"key": b"a", "max_create_revision": 5}, ErrorCode.RANGE_STREAM_FILTERED),
    ],
)
def test_unsupported_options_are_refused(reader: Reader, request_fields: dict[str, object], code: ErrorCode) -> None:
    """Sort orders other than by key, and filters, are not supported for streams."""
    assert reader.streamed(rpc.RangeRequest(**request_fields)) == ([], code)  # type: ignore[arg-type]
    assert WIRE_ERRORS[code].text


def test_range_stream_resumes_after_restart() -> None:
    """No pair is lost or repeated. Without data, the reader gets a timeout."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mvcc_range, "PAGE_BYTES", SMALL_PAGE_BYTES)
        node = SingleNode().start()
        try:
            with Client(node.endpoint, timeout_s=TIMEOUT_S) as client:
                with client.pipeline() as pipeline:
                    for number in range(400):
                        pipeline.put(f"k/{number:04}", b"v" * 4000)
                stream = client.range_stream("k/")
                found = [next(stream).key]
                node.kill()
                node.start()
                found += [pair.key for pair in stream]
                node.hold()
                late = client.range_stream("k/", revision=5, timeout_s=0.1)
                with pytest.raises(CallTimedOut):
                    next(late)
        finally:
            node.close()
    assert found == [b"k/%04d" % number for number in range(400)]


def test_asyncio_client_streams_range(node: SingleNode, client: Client) -> None:
    for number in range(30):
        client.put(f"s/{number:02}", b"x" * 50)

    async def read() -> list[bytes]:
        async with AsyncClient(node.endpoint, timeout_s=TIMEOUT_S) as aio, await aio.range_stream("s/") as stream:
            return [pair.key async for pair in stream]

    assert asyncio.run(read()) == [b"s/%02d" % number for number in range(30)]
