"""gRPC over HTTP/2 on the wire: the header fields of requests and their checks, message prefixes, and statuses.

The error texts are those of grpc-go. Example: the message `0a 01` is sent as `00 | 00 00 00 02 | 0a 01` (not
compressed, length 2).
"""

import functools
import re
import zlib
from collections.abc import Mapping
from struct import Struct
from typing import Final

from actors.gateway.apis.rpc import (
    SERVICES,
    CallCounts,
    GrpcError,
    GrpcMethod,
    GrpcServerState,
    parse_timeout,
    too_large,
)
from actors.gateway.core.credentials import NO_CREDENTIALS, read_credentials
from actors.gateway.core.sharing import Holder
from actors.gateway.transports.http2.headers import RequestHead, encode_fields
from actors.gateway.transports.http2.limits import Expansion
from protocol.errors import WIRE_ERRORS, ErrorCode, GrpcCode
from protocol.types import Millis

MESSAGE_PREFIX_BYTES: Final = 5
MESSAGE_PREFIX: Final = Struct(">BI")
ENCODINGS: Final = (b"", b"identity", b"gzip")
"""The values of `grpc-encoding` that `decompress_message` knows."""
CONTENT_TYPE: Final = b"application/grpc"
RESPONSE_BLOCK: Final = encode_fields([(b":status", b"200"), (b"content-type", CONTENT_TYPE)])
"""The head of every response that contains a message."""
OK_TRAILERS: Final = encode_fields([(b"grpc-status", b"0"), (b"grpc-message", b"")])
"""grpc-go also sends an empty grpc-message, and some clients require the field."""

_PLAIN: Final = re.compile(rb"[ -$&-~]*")
_ESCAPES: Final = [chr(byte) if _PLAIN.fullmatch(bytes([byte])) else f"%{byte:02X}" for byte in range(256)]
MESSAGE_CHARS_MAX: Final = 512
"""A refusal can quote a header field, which a client repeats with a few bytes, so its text is cut."""


class GrpcRequestHead:
    """What a header block means to gRPC; cached with the block and shared by all calls that repeat it."""

    def __init__(self) -> None:
        self.is_grpc = False
        self.method: GrpcMethod | None = None
        self.refusal: GrpcError | None = None
        """The response, if the head already decides it."""
        self.timeout_ms: int | None = None
        self.encoding = b""
        self.credentials = NO_CREDENTIALS
        self.require_leader = False
        """Whether the client wants an error instead of a wait when this member knows no leader."""
        self.call_counts = CallCounts()
        """The counters of the client library's version."""

    def with_timeout(self, timeout: bytes) -> GrpcRequestHead:
        if not self.is_grpc or self.refusal is not None:
            return self
        head = GrpcRequestHead()
        head.is_grpc, head.method, head.encoding = True, self.method, self.encoding
        head.credentials, head.call_counts = self.credentials, self.call_counts
        head.require_leader = self.require_leader
        try:
            head.timeout_ms = parse_timeout(timeout)
        except GrpcError as fault:
            head.refusal = fault.with_traceback(None)
        return head

    def deadline(self, now: Millis) -> Millis | None:
        return None if self.timeout_ms is None else Millis(now + self.timeout_ms)


def read_head(head: RequestHead, shared: GrpcServerState, holder: Holder) -> GrpcRequestHead:
    """Return what `head` means to gRPC; never raises."""
    result = GrpcRequestHead()
    content_type = head.field(b"content-type") or b""
    known = shared.methods.get(head.path)
    announced = content_type.startswith(CONTENT_TYPE)
    if not announced and (known is None or head.method != b"POST"):
        return result
    result.is_grpc = True
    result.method = known
    result.encoding = head.field(b"grpc-encoding") or b""
    result.require_leader = head.field(b"hasleader") == b"true"
    result.credentials = read_credentials(head.field, holder.common_name, holder)
    try:
        result.call_counts = shared.call_counts(_version_of(head))
        _check_head(head, content_type, known, result.encoding, shared.methods)
    except GrpcError as fault:
        result.refusal = fault.with_traceback(None)
    timeout = head.field(b"grpc-timeout")
    return result if timeout is None else result.with_timeout(timeout)


def _version_of(head: RequestHead) -> str:
    version = head.field(b"client-api-version")
    try:
        return "unknown" if version is None else version.decode()
    except UnicodeDecodeError:
        raise GrpcError(GrpcCode.INVALID_ARGUMENT, "etcdserver: invalid client api version") from None


def _check_head(
    head: RequestHead,
    content_type: bytes,
    known: GrpcMethod | None,
    encoding: bytes,
    methods: Mapping[bytes, GrpcMethod],
) -> None:
    """Raise `GrpcError` if the head alone decides the response; the texts are grpc-go's."""
    if content_type[len(CONTENT_TYPE) :][:1] not in (b"", b"+", b";") or not content_type.startswith(CONTENT_TYPE):
        text = f'invalid gRPC request content-type "{content_type.decode("latin-1")}"'
        raise GrpcError(GrpcCode.INVALID_ARGUMENT, text, 415)
    if head.method != b"POST":
        method = head.method.decode("latin-1")
        raise GrpcError(GrpcCode.INTERNAL, f"parsed a :method field: {method} which should be POST", 405)
    if known is None:
        raise GrpcError(GrpcCode.UNIMPLEMENTED, _unknown_method(head.path, methods))
    if encoding not in ENCODINGS:
        text = f'grpc: Decompressor is not installed for grpc-encoding "{encoding.decode("latin-1")}"'
        raise GrpcError(GrpcCode.UNIMPLEMENTED, text)


def _unknown_method(path: bytes, table: Mapping[bytes, GrpcMethod]) -> str:
    """Return grpc-go's error text for a path that is not in the table."""
    text = path.decode("utf-8", "backslashreplace")
    service, slash, name = text[1:].rpartition("/")
    if not slash:
        return f"malformed method name: {_quoted(text)}"
    if table and service in SERVICES:
        return f"unknown method {name} for service {service}"
    return f"unknown service {service}"


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def percent_encode(text: str) -> bytes:
    """Return `text` as the value of `grpc-message`: other bytes than printable ASCII become %XX."""
    raw = text[:MESSAGE_CHARS_MAX].encode()
    if _PLAIN.fullmatch(raw):
        return raw
    return raw.decode("latin-1").translate(_ESCAPES).encode()


def trailers_block(code: GrpcCode, text: str) -> bytes:
    return encode_fields([(b"grpc-status", b"%d" % code), (b"grpc-message", percent_encode(text))])


def trailers_only_block(code: GrpcCode, text: str, http_status: int = 200) -> bytes:
    """Return head and trailers in one block, for a response that consists of a status only."""
    return encode_fields(
        [
            (b":status", b"%d" % http_status),
            (b"content-type", CONTENT_TYPE),
            (b"grpc-status", b"%d" % code),
            (b"grpc-message", percent_encode(text)),
            (b"grpc-accept-encoding", b"identity,gzip"),
        ]
    )


@functools.cache
def error_block(code: int) -> bytes:
    """Return the complete response for one of our error codes."""
    error = WIRE_ERRORS[ErrorCode(code)]
    return trailers_only_block(error.grpc_code, error.text)


def frame_message(message: bytes) -> bytes:
    """Return `message` with its prefix, not compressed."""
    return MESSAGE_PREFIX.pack(0, len(message)) + message


def _inflate(data: bytes, bytes_max: int, expansion: Expansion) -> bytes:
    """Return the content of gzip `data`; stop when it exceeds `bytes_max`."""
    inflater = zlib.decompressobj(wbits=31)
    try:
        message = inflater.decompress(data, bytes_max + 1)
    except zlib.error as error:
        expansion.owed_bytes += bytes_max
        raise GrpcError(GrpcCode.INTERNAL, f"grpc: failed to decompress the received message: {error}") from error
    expansion.owed_bytes += len(message)
    if len(message) > bytes_max:
        text = f"grpc: received message after decompression larger than max {bytes_max}"
        raise GrpcError(GrpcCode.RESOURCE_EXHAUSTED, text)
    if not inflater.eof:
        raise GrpcError(GrpcCode.INTERNAL, "grpc: failed to decompress the received message: unexpected EOF")
    return message


def truncated(held: int) -> GrpcError:
    """Return the status of a request that ended inside its message."""
    if held:
        return GrpcError(GrpcCode.INTERNAL, "unexpected EOF")
    return GrpcError(
        GrpcCode.INTERNAL, "cardinality violation: received no request message from non-client-streaming RPC"
    )


def decompress_message(flag: int, data: bytes, encoding: bytes, bytes_max: int, expansion: Expansion) -> bytes:
    """Return a message without its compression.

    Raises:
        GrpcError: the compression is unknown or not announced, or the message is too large.
    """
    if flag == 0:
        return data
    if flag != 1:
        raise GrpcError(GrpcCode.INTERNAL, f"grpc: received unexpected payload format {flag}")
    if encoding in (b"", b"identity"):
        raise GrpcError(GrpcCode.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
    return _inflate(data, bytes_max, expansion)


class MessageReader:
    """Assembles length-prefixed messages from pieces of any size."""

    __slots__ = ("_bytes_max", "_data", "_encoding", "_expansion")

    def __init__(self, encoding: bytes, bytes_max: int, expansion: Expansion) -> None:
        self._expansion = expansion
        self._encoding = encoding
        self._bytes_max = bytes_max
        self._data = bytearray()

    @property
    def buffered_bytes(self) -> int:
        """The bytes of incomplete messages and of messages that have not been read."""
        return len(self._data)

    def append(self, data: bytes) -> None:
        """Add a piece without parsing it."""
        self._data += data

    def feed(self, data: bytes) -> bytes | None:
        """Add a piece; return the next message if it is complete. Use `feed(b"")` for the messages behind it.

        Raises:
            GrpcError: the message is too large or cannot be decompressed.
        """
        buffer = self._data
        buffer += data
        if len(buffer) < MESSAGE_PREFIX_BYTES:
            return None
        flag, length = MESSAGE_PREFIX.unpack_from(buffer)
        if length > self._bytes_max:
            raise too_large(length, self._bytes_max)
        end = MESSAGE_PREFIX_BYTES + length
        if len(buffer) < end:
            return None
        message = decompress_message(
            flag, bytes(memoryview(buffer)[MESSAGE_PREFIX_BYTES:end]), self._encoding, self._bytes_max, self._expansion
        )
        del buffer[:end]
        return message
