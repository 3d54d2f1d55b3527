"""The requests of the RPCs that only actd has."""

import pytest
from core_parts import make_core

from actors.gateway.core.streams import StreamHead
from actors.gateway.services.server_stream import REQUEST_BYTES_MAX, Responses, stream_method, with_request
from protocol.documents.rpc import Document, Rpc, decode, encode, wrap
from protocol.errors import ErrorCode
from protocol.protobuf import actd_pb2
from protocol.types import Millis


class Echo(Document):
    """A document with bytes."""

    key: bytes = b""


@pytest.mark.parametrize("key", [b"", b"\xff\x00", b"k" * 300])
def test_document_is_the_protobuf_message_of_the_proto_file(key: bytes) -> None:
    message = actd_pb2.Document.FromString(encode(Echo(key=key)))
    assert decode(Echo, message.SerializeToString()) == Echo.model_validate_json(message.json) == Echo(key=key)


@pytest.mark.parametrize(
    ("request_body", "keys", "status"),
    [
        (encode(Echo(key=b"k")), [b"k"], ErrorCode.OK),
        (b"", [b""], ErrorCode.OK),
        (wrap(b'{"of_a_newer_release": 1}'), [b""], ErrorCode.OK),
        (wrap(b'{"key": 1}'), [], ErrorCode.MALFORMED),
        (wrap(b"[" * 10_000), [], ErrorCode.MALFORMED),
        (b"{}", [], ErrorCode.MALFORMED),
        (b"\x0a\xff", [], ErrorCode.MALFORMED),
        (wrap(b" " * REQUEST_BYTES_MAX), [], ErrorCode.REQUEST_TOO_LARGE),
    ],
    ids=range(8),
)
def test_service_gets_only_valid_requests(request_body: bytes, keys: list[bytes], status: ErrorCode) -> None:
    streams, method = make_core().streams, stream_method(Rpc(999, "actd.Test", "Echo", Echo))
    streams.serve(method, with_request(Echo, lambda stream, request: Responses(stream, [request])))
    streams.open(1, method, StreamHead(), Millis(0))
    streams.message(1, request_body, Millis(0))
    (stream,) = streams.dirty
    messages, _ = streams.take(stream)
    streams.held(1, 0, Millis(0))
    assert ([decode(Echo, body).key for (body,) in messages], stream.outcome) == (keys, status)
