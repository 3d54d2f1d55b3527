"""Fuzz target for protobuf: all of actd's own readers; where two of them read the same message, they must agree.

The readers are: request routing, the fast path of puts, the client's decoder, splitting of large responses, compressed
gRPC messages, and command batches.
"""

import contextlib
import gzip
import json
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from actd import protobuf
from actd._streams import ReceiveQueue
from actd.range_stream import RangeQueue
from actd.snapshot import SnapshotQueue
from actd.watch import WatchQueue
from actors.gateway.apis.json.codec import json_codec
from actors.gateway.apis.rpc import GrpcError
from actors.gateway.services.table import METHODS_BY_NUMBER
from actors.gateway.transports.grpc.framing import decompress_message
from actors.gateway.transports.http2.limits import Expansion
from protocol.commands import decode_batch, plain_put
from protocol.errors import ClientError, Corruption
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.client_port.json_gateway import read_message
from testing.fuzz.target_interface import FuzzedData, FuzzTarget, expect

OPERATIONS_MAX: Final = 128
MESSAGE_BYTES_MAX: Final = 1 << 16
METHODS: Final = [METHODS_BY_NUMBER[number] for number in sorted(METHODS_BY_NUMBER)]
SPECS: Final[dict[str, tuple[protobuf.Spec, type[Message]]]] = {
    "range": (protobuf.RANGE, rpc.RangeResponse),
    "txn": (protobuf.TXN, rpc.TxnResponse),
    "watch": (protobuf.WATCH, rpc.WatchResponse),
    "status": (protobuf.STATUS, rpc.StatusResponse),
    "members": (protobuf.MEMBERS, rpc.MemberListResponse),
    "role": (protobuf.ROLE, rpc.AuthRoleGetResponse),
    "leases": (protobuf.LEASES, rpc.LeaseLeasesResponse),
}
READERS: Final = tuple(SPECS)


def _rule(number: int, body: bytes) -> None:
    with contextlib.suppress(ClientError, DecodeError):
        METHODS[number % len(METHODS)].check(body, OPERATIONS_MAX)


def _plain_put(_number: int, body: bytes) -> None:
    found = plain_put(body)
    if found is None:
        return
    request = rpc.PutRequest.FromString(body)
    expect(found[0] == request.key, f"key {found[0]!r}, protobuf reads {request.key!r}")
    expect(request == rpc.PutRequest(key=request.key, value=request.value), "the fast path accepted a put with options")
    expect(found[2].endswith(request.value), "a different value")


def _client(number: int, body: bytes) -> None:
    """Check that the client's decoder accepts any bytes, and decodes valid messages as protobuf does."""
    spec, form = SPECS[READERS[number % len(READERS)]]
    with contextlib.suppress(protobuf.MalformedMessage):
        protobuf.decode(spec, body)
    try:
        message = form.FromString(body)
    except DecodeError:
        return
    _discard_unknown(message)
    _compare(spec, protobuf.decode(spec, message.SerializeToString()), message)


def _discard_unknown(message: Message) -> None:
    """Remove unknown fields at every depth; protobuf's own method stops at a depth of 64."""
    message.DiscardUnknownFields()
    for descriptor, value in message.ListFields():
        if descriptor.message_type is not None:
            for each in [value] if isinstance(value, Message) else value:
                _discard_unknown(each)


def _compare(spec: protobuf.Spec, fields: dict[str, Any], message: Message) -> None:
    """Check that the decoder's fields are equal to those of the message."""
    for number, (name, _, repeated, inner) in spec.items():
        descriptor = message.DESCRIPTOR.fields_by_number[number]
        found, wanted = fields.get(name), getattr(message, descriptor.name)
        if inner is None:
            wanted = list(wanted) if repeated else wanted
            expect((found or wanted) == wanted, f"{name} is {found!r}, protobuf reads {wanted!r}")
        elif repeated:
            expect(len(found or ()) == len(wanted), f"{len(found or ())} of {len(wanted)} {name}")
            for each, other in zip(found or (), wanted, strict=True):
                _compare(inner, each, other)
        elif found is not None:
            _compare(inner, found, wanted)


def _feeds(number: int, body: bytes) -> None:
    feeds: tuple[ReceiveQueue[object], ...] = (
        WatchQueue(b"k"), RangeQueue(b"k", b"", revision=1, limit=3, keys_only=False), SnapshotQueue(),
    )  # type: ignore[assignment]  # fmt: skip
    feed = feeds[number % len(feeds)]
    feed.opening()
    feed.on_messages([body, body[: len(body) // 2]])
    counted = sum(size for _, size, _ in feed.items) + feed.take_empty_bytes()
    expect(counted <= 2 * len(body), "more bytes were counted than received")


def _parts(number: int, body: bytes) -> None:
    """Check that the JSON of a message is the same in parts."""
    try:
        whole = rpc.RangeResponse.FromString(body)
    except DecodeError:
        return
    whole.DiscardUnknownFields()
    codec = json_codec(whole.DESCRIPTOR)
    expect("".join(codec.render_parts([whole.SerializeToString()], 1 + number)) == codec.render(whole), "parts differ")


def _inflate(number: int, body: bytes) -> None:
    try:
        message = decompress_message(
            number & 3, body, (b"gzip", b"", b"identity", b"br")[number >> 6], MESSAGE_BYTES_MAX, Expansion()
        )
    except GrpcError:
        return
    expect(len(message) <= max(MESSAGE_BYTES_MAX, len(body)), f"{len(message)} bytes of {len(body)}")


def _batch(_number: int, body: bytes) -> None:
    try:
        decode_batch(body)
    except Corruption:
        return


KINDS: Final = (_rule, _plain_put, _client, _feeds, _parts, _inflate, _batch)


def run(data: bytes) -> None:
    """Run an input; byte 0 selects the reader, byte 1 is its parameter."""
    fuzzed_data = FuzzedData(data)
    kind, number = fuzzed_data.number(256), fuzzed_data.number(256)
    KINDS[kind % len(KINDS)](number, fuzzed_data.rest())


def _messages() -> list[Message]:
    pair = {"key": "aw==", "value": "dmFs" * 50, "mod_revision": "7", "lease": "-1"}
    inner: list[dict[str, Any]] = [{"request_range": {"key": "YQ==", "limit": -1}}]
    for _ in range(12):
        inner = [{"request_txn": {"success": inner}}]
    compare = {"key": "aw==", "target": "VALUE", "value": "eA==", "range_end": "bA=="}
    failure = [{"request_put": {"key": "aw=="}}, {"request_delete_range": {"key": "YQ==", "range_end": "eg=="}}]
    member = {"ID": str(1 << 63), "peerURLs": ["http://a:1"], "isLearner": True}
    written: list[tuple[type[Message], dict[str, Any]]] = [
        (rpc.PutRequest, {"key": "aw==", "value": "dmFs" * 90, "lease": str(1 << 40), "prev_kv": True}),
        (rpc.RangeRequest, {"key": "YQ==", "range_end": "AA==", "sort_order": "DESCEND", "sort_target": "MOD"}),
        (rpc.TxnRequest, {"compare": [compare], "success": inner, "failure": failure}),
        (rpc.RangeResponse, {"kvs": [pair] * 3, "count": 3, "more": True}),
        (rpc.TxnResponse, {"responses": [{"response_range": {"kvs": [pair]}}, {"response_txn": {"succeeded": True}}]}),
        (rpc.WatchResponse, {"events": [{"type": "DELETE", "kv": pair}], "cancel_reason": "x", "canceled": True}),
        (rpc.MemberListResponse, {"members": [member]}),
        (rpc.MemberAddRequest, {"peerURLs": ["http://127.0.0.1:1", "not a url"], "isLearner": True}),
        (rpc.AuthRoleGrantPermissionRequest, {"name": "r", "perm": {"permType": "WRITE", "key": "YQ=="}}),
        (rpc.LeaseGrantRequest, {"TTL": str(1 << 62), "ID": -5}),
        (rpc.SnapshotResponse, {"blob": "eHh4", "version": "3.7.0"}),
    ]
    return [read_message(form, json.dumps(fields).encode()) for form, fields in written]


def seeds() -> list[bytes]:
    """Messages of every shape for every reader, and nesting that is too deep."""
    bodies = [message.SerializeToString() for message in _messages()]
    deep = b""
    for _ in range(2000):
        deep = protobuf.message(3, protobuf.message(4, deep))
        if len(deep) > 7000:
            break
    bodies += [
        deep,
        gzip.compress(bytes(200_000)),
        b"\x95\x02\x01\x02\x03\x90",
        b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    ]
    found = [bytes((kind, 0)) + body for kind in range(len(KINDS)) for body in bodies]
    found += [bytes((0, number)) + body for number in range(len(METHODS)) for body in bodies[:3]]
    return found + [bytes((2, number)) + body for number in range(len(READERS)) for body in bodies]


PROTOBUF: Final = FuzzTarget(
    "protobuf",
    "messages in protobuf's wire format, to every reader of them",
    run,
    seeds,
    (
        b"\x0a\x01k", b"\x12\x01v", b"\x08\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01", b"\xff" * 9 + b"\x01", b"\x0b",
        b"\x0c", b"\x1a\x00", b"\x22\x02\x1a\x00", b"\x1f\x8b\x08", b"\x09" + bytes(8), b"\x0d" + bytes(4), b"\x28\x01",
    ),
)  # fmt: skip
