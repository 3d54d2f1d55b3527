"""The most expensive requests that clients can send without a token: at least one of each kind, in any size.

`tools.request_costs` measures their cost for a node; tests count the work that they cause. Add the worst case here when
you add a kind of request or a way to send one.
"""

import gzip
import json
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from hpack import Encoder

from actors.gateway.services.table import METHODS_BY_NUMBER
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.headers import encode_fields
from protocol import codec
from protocol.messages.client import CALLS_PER_BATCH_MAX, CLIENT_PROTOCOL_VERSION, CallBatch, ClientHello, OpenStream
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId

REQUEST_BYTES: Final = 1_500_000
"""Approximately the maximum size of a request."""
OPERATIONS_MAX: Final = 128
"""`limits.max_txn_ops`: the limit applies to all levels of a nested txn together."""
_KV: Final = "etcdserverpb.KV"
_PIECE_BYTES: Final = 16_384
_WINDOW: Final = (1 << 30).to_bytes(4, "big")
Pieces = Iterator[bytes]


class ExpensiveRequest(NamedTuple):
    """One kind of request: the bytes that a client sends to a port, at most about `size` in total."""

    name: str
    port: str
    """`http2`, `http1`, `websocket` or `zmq`."""
    make: Callable[[int], Pieces]
    """Returns parts of the stream after HTTP/2's preface, for a WebSocket with the handshake; for ZeroMQ, messages."""


# --- messages ------------------------------------------------------------------------------------------


def txn_of(leaf: Callable[[int], rpc.RequestOp], size: int, width: int = 25) -> rpc.TxnRequest:
    """Return a txn of about `size` bytes, with the operations `leaf(number)` in a few levels of nested txns."""
    each = leaf(10_000).ByteSize() + 2
    count = max(1, size // (each + 1))
    leaves = [leaf(number) for number in range(count)]
    while len(leaves) > width:
        leaves = [
            rpc.RequestOp(request_txn=rpc.TxnRequest(success=leaves[at : at + width]))
            for at in range(0, len(leaves), width)
        ]
    return rpc.TxnRequest(success=leaves)


def put_or_delete(number: int) -> rpc.RequestOp:
    """Return a put or a deletion; each has its own key."""
    if number % 2:
        return rpc.RequestOp(request_put=rpc.PutRequest(key=b"p%06d" % number))
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"d%06d" % number))


def put_and_delete_in_turn(number: int) -> rpc.RequestOp:
    """Return a put, or a deletion of a range between two puts, so that no two ranges can be merged."""
    if number % 2:
        return rpc.RequestOp(request_put=rpc.PutRequest(key=b"%06d" % number))
    key, end = b"%06d" % number, b"%06d+" % number
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, range_end=end))


def empty_txn(_number: int) -> rpc.RequestOp:
    return rpc.RequestOp(request_txn=rpc.TxnRequest())


def compares(number: int) -> rpc.RequestOp:
    """Return a nested txn with comparisons and without operations."""
    return rpc.RequestOp(request_txn=rpc.TxnRequest(compare=[rpc.Compare(key=b"%d" % (number % 10))] * 40))


def deep_txn(size: int, depth: int = 46) -> bytes:
    """Return a txn with the maximum depth that protobuf accepts."""
    txn = txn_of(put_or_delete, size, 20)
    for _ in range(depth - 4):
        txn = rpc.TxnRequest(success=[rpc.RequestOp(request_txn=txn)])
    return txn.SerializeToString()


def _member_add(size: int) -> bytes:
    urls = [f"http://{number % 250}:1" for number in range(size // 16)]
    return rpc.MemberAddRequest(peerURLs=urls).SerializeToString()


# --- HTTP/2 --------------------------------------------------------------------------------------------


def _frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    return wire.frame_header(len(payload), kind, flags, stream_id) + payload


def _fields(path: bytes, *more: tuple[bytes, bytes]) -> list[tuple[bytes, bytes]]:
    return [
        (b":method", b"POST"), (b":scheme", b"http"), (b":path", path), (b":authority", b"x"),
        (b"content-type", b"application/grpc"), *more,
    ]  # fmt: skip


def _message(body: bytes, flag: int = 0) -> bytes:
    return bytes((flag,)) + len(body).to_bytes(4, "big") + body


def _data(stream_id: int, body: bytes, *, ended: bool = True) -> Pieces:
    for at in range(0, len(body), _PIECE_BYTES):
        last = ended and at + _PIECE_BYTES >= len(body)
        yield _frame(wire.DATA, wire.END_STREAM if last else 0, stream_id, body[at : at + _PIECE_BYTES])


def grpc_calls(
    path: bytes, body: bytes, token: str = "", count: int = 1, *, is_compressed: bool = False, is_unread: bool = True
) -> Pieces:
    """Yield `count` equal calls. If `is_unread`, the windows for their responses stay small."""
    if not is_unread:
        yield _frame(wire.SETTINGS, 0, 0, b"\0\4" + _WINDOW) + _frame(wire.WINDOW_UPDATE, 0, 0, _WINDOW)
    fields = _fields(path, *[(b"token", token.encode())] * bool(token), *[(b"grpc-encoding", b"gzip")] * is_compressed)
    message, encoder = _message(gzip.compress(body, mtime=0), 1) if is_compressed else _message(body), Encoder()
    for stream_id in range(1, 2 * count, 2):
        yield _frame(wire.HEADERS, wire.END_HEADERS, stream_id, encoder.encode(fields))
        yield from _data(stream_id, message)


def _call(path: str, body: Callable[[int], bytes]) -> Callable[[int], Pieces]:
    """Return the generator of one unary call with a large message."""
    return lambda size: grpc_calls(path.encode(), body(size))


def _compressed(path: str, body: Callable[[int], bytes]) -> Callable[[int], Pieces]:
    """Return the generator of calls with messages that are much larger after decompression."""

    def make(size: int) -> Pieces:
        packed = _message(gzip.compress(body(min(REQUEST_BYTES, 5 * size))), 1)
        block = encode_fields(_fields(path.encode(), (b"grpc-encoding", b"gzip")))
        for number in range(max(1, min(size // len(packed), 20))):
            yield _frame(wire.HEADERS, wire.END_HEADERS, 2 * number + 1, block)
            yield from _data(2 * number + 1, packed)

    return make


def _stream(path: str, body: bytes) -> Callable[[int], Pieces]:
    """Return the generator of one stream on which the client repeats a message."""

    def make(size: int) -> Pieces:
        yield _frame(wire.HEADERS, wire.END_HEADERS, 1, encode_fields(_fields(path.encode())))
        message = _message(body)
        yield from _data(1, message * (size // len(message)), ended=False)

    return make


def _many(
    fields: Callable[[int], list[tuple[bytes, bytes]]], body: bytes | None, *, reset: bool = False
) -> Callable[[int], Pieces]:
    """Return the generator of many small requests; the dynamic table makes their header blocks as short as possible."""

    def make(size: int) -> Pieces:
        encoder = Encoder()
        sent = number = 0
        while sent < size:
            stream_id = 2 * number + 1
            flags = wire.END_HEADERS | (wire.END_STREAM if body is None else 0)
            piece = _frame(wire.HEADERS, flags, stream_id, encoder.encode(fields(number)))
            if body is not None:
                piece += _frame(wire.DATA, wire.END_STREAM, stream_id, _message(body))
            if reset:
                piece += wire.rst_stream(stream_id, wire.Http2ErrorCode.CANCEL)
            yield piece
            sent += len(piece)
            number += 1

    return make


def _calls(path: str, body: bytes, *, reset: bool = False) -> Callable[[int], Pieces]:
    return _many(lambda _number: _fields(path.encode()), body, reset=reset)


def _page(path: str) -> Callable[[int], Pieces]:
    fields = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", path.encode()), (b":authority", b"x")]
    return _many(lambda _number: fields, None)


def _frames(frame: bytes) -> Callable[[int], Pieces]:
    def make(size: int) -> Pieces:
        for _ in range(max(1, size // _PIECE_BYTES)):
            yield frame * (_PIECE_BYTES // len(frame))

    return make


def _header_blocks(fields: list[tuple[bytes, bytes]], *, huffman: bool) -> Callable[[int], Pieces]:
    """Return the generator of requests with header blocks of the maximum size."""

    def make(size: int) -> Pieces:
        encoder = Encoder()
        encoder.header_table_size = 0
        block = encoder.encode([*_fields(b"/"), *fields], huffman=huffman)[:60_000]
        sent = number = 0
        while sent < size:
            parts = [block[at : at + _PIECE_BYTES] for at in range(0, len(block), _PIECE_BYTES)]
            for at, part in enumerate(parts):
                kind = wire.CONTINUATION if at else wire.HEADERS
                flags = wire.END_HEADERS if at == len(parts) - 1 else 0
                yield _frame(kind, flags if at else flags | wire.END_STREAM, 2 * number + 1, part)
            sent += len(block)
            number += 1

    return make


# --- HTTP/1.1 and JSON ---------------------------------------------------------------------------------


def _post(path: str, body: Callable[[int], bytes]) -> Callable[[int], Pieces]:
    def make(size: int) -> Pieces:
        text = body(size)
        yield b"POST %s HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n" % (path.encode(), len(text))
        yield text

    return make


def _repeated(head: bytes, part: bytes, tail: bytes) -> Callable[[int], bytes]:
    return lambda size: head + part * ((size - len(head) - len(tail)) // len(part)) + tail


def _json_txn(size: int) -> bytes:
    operations = [{"requestPut": {"key": f"YQ{at}"}} for at in range(10, 99)]
    part = json.dumps({"requestTxn": {"success": operations}}, separators=(",", ":"))
    parts = ",".join([part] * max(1, size // len(part)))
    return b'{"failure":[{"requestTxn":{"success":[%s]}}]}' % parts.encode()


def _get(path: str) -> Callable[[int], Pieces]:
    return _frames(b"GET %s HTTP/1.1\r\nhost: x\r\n\r\n" % path.encode())


def _chunks(path: str, part: bytes) -> Callable[[int], Pieces]:
    def make(size: int) -> Pieces:
        yield b"POST %s HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n" % path.encode()
        yield from _frames(part)(size)

    return make


def _websocket(frame: bytes) -> Callable[[int], Pieces]:
    def make(size: int) -> Pieces:
        yield (
            b"GET /v3/watch HTTP/1.1\r\nhost: x\r\nupgrade: websocket\r\nconnection: upgrade\r\n"
            b"sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        )
        yield from _frames(frame)(size)

    return make


# --- ZeroMQ --------------------------------------------------------------------------------------------


def hello() -> bytes:
    """Return the first message of a ZeroMQ client."""
    return codec.encode(ClientHello(protocol_version=CLIENT_PROTOCOL_VERSION, client="x", cluster=ClusterId(0)))


def _batches(name: str, body: Callable[[int], bytes]) -> Callable[[int], Pieces]:
    """Return the generator of batches with the maximum number of calls."""

    def make(size: int) -> Pieces:
        number = next(number for number, method in METHODS_BY_NUMBER.items() if method.name == name)
        yield hello()
        text = body(size // CALLS_PER_BATCH_MAX)
        count = max(1, size // (CALLS_PER_BATCH_MAX * (len(text) + 12)))
        for batch in range(count):
            first = batch * CALLS_PER_BATCH_MAX
            calls = tuple((first + at, number, 0, text) for at in range(CALLS_PER_BATCH_MAX))
            yield codec.encode(CallBatch(calls=calls))

    return make


def _zmq_stream(method: int, message: bytes) -> Callable[[int], Pieces]:
    def make(size: int) -> Pieces:
        yield hello()
        for call_id in range(max(1, size // (CALLS_PER_BATCH_MAX * (len(message) + 2)))):
            messages = (message,) * CALLS_PER_BATCH_MAX
            yield codec.encode(OpenStream(call_id=call_id, method=method, require_leader=False, messages=messages))

    return make


# --- the list ------------------------------------------------------------------------------------------

_RANGE: Final = rpc.RangeRequest(key=b"a").SerializeToString()
_WATCH: Final = "/etcdserverpb.Watch/Watch"
_CREATE: Final = rpc.WatchRequest(create_request=rpc.WatchCreateRequest()).SerializeToString()
_PROGRESS: Final = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()).SerializeToString()
_KEEP_ALIVE: Final = rpc.LeaseKeepAliveRequest(ID=1).SerializeToString()
_LOGIN: Final = rpc.AuthenticateRequest(name="root", password="x").SerializeToString()  # noqa: S106
_LOCK: Final = b"\x0a\x01a"
_SMALL_TXN: Final = rpc.TxnRequest(success=[put_or_delete(1)]).SerializeToString()


def _txn(leaf: Callable[[int], rpc.RequestOp]) -> Callable[[int], bytes]:
    return lambda size: txn_of(leaf, size).SerializeToString()


EXPENSIVE_REQUESTS: Final = (
    ExpensiveRequest("txn of puts and deletions", "http2", _call(f"/{_KV}/Txn", _txn(put_or_delete))),
    ExpensiveRequest("txn of puts between deleted ranges", "http2", _call(f"/{_KV}/Txn", _txn(put_and_delete_in_turn))),
    ExpensiveRequest("txn of empty txns", "http2", _call(f"/{_KV}/Txn", _txn(empty_txn))),
    ExpensiveRequest("txn of compares", "http2", _call(f"/{_KV}/Txn", _txn(compares))),
    ExpensiveRequest("txn as deep as it may be", "http2", _call(f"/{_KV}/Txn", deep_txn)),
    ExpensiveRequest("compressed txns of empty txns", "http2", _compressed(f"/{_KV}/Txn", _txn(empty_txn))),
    ExpensiveRequest("compressed zeros", "http2", _compressed(f"/{_KV}/Put", bytes)),
    ExpensiveRequest("peer URLs of one member", "http2", _call("/etcdserverpb.Cluster/MemberAdd", _member_add)),
    ExpensiveRequest("ranges", "http2", _calls(f"/{_KV}/Range", _RANGE)),
    ExpensiveRequest("small txns", "http2", _calls(f"/{_KV}/Txn", _SMALL_TXN)),
    ExpensiveRequest("member lists", "http2", _calls("/etcdserverpb.Cluster/MemberList", b"")),
    ExpensiveRequest("alarms", "http2", _calls("/etcdserverpb.Maintenance/Alarm", b"")),
    ExpensiveRequest("logins with a wrong password", "http2", _calls("/etcdserverpb.Auth/Authenticate", _LOGIN)),
    ExpensiveRequest("locks", "http2", _calls("/v3lockpb.Lock/Lock", _LOCK)),
    ExpensiveRequest("health checks", "http2", _calls("/grpc.health.v1.Health/Check", b"")),
    ExpensiveRequest("requests cancelled at once", "http2", _calls(f"/{_KV}/Range", _RANGE, reset=True)),
    ExpensiveRequest("watch streams", "http2", _calls(_WATCH, _CREATE)),
    ExpensiveRequest("watch streams cancelled at once", "http2", _calls(_WATCH, _CREATE, reset=True)),
    ExpensiveRequest("watchers on one stream", "http2", _stream(_WATCH, _CREATE)),
    ExpensiveRequest("progress requests on one stream", "http2", _stream(_WATCH, _PROGRESS)),
    ExpensiveRequest("keep-alives on one stream", "http2", _stream("/etcdserverpb.Lease/LeaseKeepAlive", _KEEP_ALIVE)),
    ExpensiveRequest("unknown methods", "http2", _many(lambda number: _fields(b"/a/%d" % number), None)),
    ExpensiveRequest("unknown tokens", "http2", _many(
        lambda number: _fields(b"/etcdserverpb.KV/Range", (b"token", b"abcdefgh.%d" % (10**9 + number))), _RANGE
    )),
    ExpensiveRequest("header blocks in Huffman's code", "http2", _header_blocks([(b"x", b"0" * 90_000)], huffman=True)),
    ExpensiveRequest("header blocks of many fields", "http2", _header_blocks([(b"x", b"")] * 15_000, huffman=False)),
    ExpensiveRequest("pings", "http2", _frames(wire.ping(bytes(8), ack=False))),
    ExpensiveRequest("empty settings", "http2", _frames(wire.settings(()))),
    ExpensiveRequest("page /metrics over HTTP/2", "http2", _page("/metrics")),
    ExpensiveRequest("page /debug/vars over HTTP/2", "http2", _page("/debug/vars")),
    ExpensiveRequest("page /openapi.json over HTTP/2", "http2", _page("/openapi.json")),
    ExpensiveRequest("page /health over HTTP/2", "http2", _page("/health")),
    ExpensiveRequest("page /metrics", "http1", _get("/metrics")),
    ExpensiveRequest("page /health", "http1", _get("/health")),
    ExpensiveRequest("JSON txn", "http1", _post("/v3/kv/txn", _json_txn)),
    ExpensiveRequest("JSON of brackets", "http1", _post("/v3/kv/txn", lambda size: b"[" * size)),
    ExpensiveRequest("JSON of objects", "http1", _post("/v3/kv/txn", _repeated(b'{"x":[', b"{},", b"{}]}"))),
    ExpensiveRequest("JSON of numbers", "http1", _post("/v3/kv/txn", _repeated(b'{"x":[', b"1,", b"1]}"))),
    ExpensiveRequest("JSON of one number", "http1", _post("/v3/kv/txn", _repeated(b'{"x":', b"1", b"}"))),
    ExpensiveRequest("JSON of escapes", "http1", _post("/v3/kv/txn", _repeated(b'{"x":"', b"\\u0041", b'"}'))),
    ExpensiveRequest(
        "JSON watchers on one stream", "http1", _post("/v3/watch", _repeated(b"", b'{"createRequest":{}}', b""))
    ),
    ExpensiveRequest("JSON of empty objects on one stream", "http1", _post("/v3/watch", _repeated(b"", b"{}", b""))),
    ExpensiveRequest("chunks of one byte", "http1", _chunks("/v3/kv/put", b"1\r\n \r\n")),
    ExpensiveRequest("WebSocket messages", "websocket", _websocket(b"\x81\x82" + bytes(4) + b"{}")),
    ExpensiveRequest("WebSocket fragments", "websocket", _websocket(b"\x00\x80" + bytes(4))),
    ExpensiveRequest("WebSocket pings", "websocket", _websocket(b"\x89\x80" + bytes(4))),
    ExpensiveRequest("ZeroMQ ranges", "zmq", _batches("Range", lambda _size: _RANGE)),
    ExpensiveRequest("ZeroMQ txns", "zmq", _batches("Txn", _txn(empty_txn))),
    ExpensiveRequest("ZeroMQ watchers", "zmq", _zmq_stream(102, _CREATE)),
    ExpensiveRequest("ZeroMQ keep-alives", "zmq", _zmq_stream(103, _KEEP_ALIVE)),
)  # fmt: skip
"""All kinds, including those after which the server closes the connection."""
