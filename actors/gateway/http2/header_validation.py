"""The header fields of an HTTP/2 request after decoding, and the rules of RFC 9113, section 8, for them."""

import re
from typing import Final

from actors.gateway.http2.size_and_flood_limits import HEADER_FIELDS_MAX

VALID_VALUE_BYTES_MAX: Final = 256

_NAME: Final = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+")
_VALUE: Final = re.compile(rb"(?:[^\x00\r\n\t ](?:[^\x00\r\n]*[^\x00\r\n\t ])?)?")
_DIGITS: Final = re.compile(rb"[0-9]{1,18}")
_PSEUDO: Final = (b":method", b":scheme", b":authority", b":path")
_CONNECTION_FIELDS: Final = frozenset(
    (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")
)

Fields = tuple[tuple[bytes, bytes], ...]


class RequestHead:
    """The header list of a request, checked once and shared by all requests with the same block.

    `fault` says why the request is malformed (RFC 9113, section 8.1.1), or is empty. `grpc_head` is what the
    handler of gRPC derives from the other fields.
    """

    __slots__ = ("authority", "content_length", "fault", "fields", "grpc_head", "method", "oversized", "path", "scheme")

    def __init__(self) -> None:
        self.method = b""
        self.scheme = b""
        self.authority = b""
        self.path = b""
        self.fields: Fields = ()
        self.content_length: int | None = None
        self.oversized = False
        self.fault = ""
        self.grpc_head: object = None

    def field(self, name: bytes) -> bytes | None:
        """Return the first value of the field `name` (lower case), or None."""
        for key, value in self.fields:
            if key == name:
                return value
        return None


def field_fault(name: bytes, value: bytes) -> str:
    """Return which rule of RFC 9113, section 8.2, a regular field breaks, or an empty string."""
    if _NAME.fullmatch(name) is None:
        return "invalid field name"
    if _VALUE.fullmatch(value) is None:
        return "invalid field value"
    if name in _CONNECTION_FIELDS:
        return "connection-specific field"
    if name == b"te" and value != b"trailers":
        return "te other than trailers"
    return ""


def _content_length(head: RequestHead, value: bytes) -> str:
    if _DIGITS.fullmatch(value) is None:
        return "invalid content-length"
    length = int(value)
    if head.content_length is not None and head.content_length != length:
        return "two different content-lengths"
    head.content_length = length
    return ""


def _pseudo_fault(head: RequestHead, seen: dict[bytes, bytes]) -> str:
    """Set the pseudo-header fields of `head`; return what is wrong with them, or an empty string."""
    head.method = seen.get(b":method", b"")
    head.scheme = seen.get(b":scheme", b"")
    head.authority = seen.get(b":authority", b"")
    head.path = seen.get(b":path", b"")
    if not head.method:
        return "no :method"
    if head.method == b"CONNECT":
        return ":scheme or :path in CONNECT" if head.scheme or head.path else ""
    if not head.scheme:
        return "no :scheme"
    if head.path[:1] != b"/" and not (head.path == b"*" and head.method == b"OPTIONS"):
        return "no usable :path"
    return ""


def request_head(fields: Fields, list_bytes_max: int, valid_fields: set[tuple[bytes, bytes]]) -> RequestHead:
    """Return the checked header list of a request; errors are in its `fault`.

    `valid_fields` are fields that need no check; new valid fields are added.
    """
    head = RequestHead()
    seen: dict[bytes, bytes] = {}
    regular: list[tuple[bytes, bytes]] = []
    size = 0
    fault = ""
    for field in fields:
        name, value = field
        size += len(name) + len(value) + 32  # as RFC 9113, section 10.5.1, counts
        if name[:1] == b":":
            if regular:
                fault = fault or "pseudo-header field after regular field"
            elif name not in _PSEUDO:
                fault = fault or "unknown pseudo-header field"
            elif name in seen:
                fault = fault or "repeated pseudo-header field"
            elif _VALUE.fullmatch(value) is None:
                fault = fault or "invalid field value"
            seen[name] = value
            continue
        if field not in valid_fields:
            broken = field_fault(name, value)
            fault = fault or broken
            if not broken and len(value) <= VALID_VALUE_BYTES_MAX:
                valid_fields.add(field)
        if name == b"content-length":
            fault = fault or _content_length(head, value)
        regular.append(field)
    head.fields = tuple(regular)
    head.fault = fault or _pseudo_fault(head, seen)
    head.oversized = size > list_bytes_max or len(fields) > HEADER_FIELDS_MAX
    return head
