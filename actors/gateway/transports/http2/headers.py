"""Header blocks of HTTP/2: a caching decoder, the checks of RFC 9113, section 8, and an encoder without a table.

`HeaderDecoder` owns the HPACK state of one connection.

Invariants:
* a cached block always decodes to the same fields: a block is cached only if it does not change the dynamic table, and
  the cache is cleared when another block changes the table;
* blocks that we send never use the dynamic table, so they are constants.
"""

import re
from collections.abc import Iterable
from typing import Final

from hpack.table import HeaderTable

from actors.gateway.transports.http2.compression import FIELD_OVERHEAD_BYTES, HpackDecoder
from actors.gateway.transports.http2.limits import HEADER_FIELDS_MAX, Expansion

VALID_VALUE_BYTES_MAX: Final = 256
_NAME: Final = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+")
_VALUE: Final = re.compile(rb"(?:[^\x00\r\n\t ](?:[^\x00\r\n]*[^\x00\r\n\t ])?)?")
_DIGITS: Final = re.compile(rb"[0-9]{1,18}")
_PSEUDO: Final = (b":method", b":scheme", b":authority", b":path")
_CONNECTION_FIELDS: Final = frozenset(
    (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")
)
Fields = tuple[tuple[bytes, bytes], ...]

CACHED_BLOCKS_MAX: Final = 64
"""Blocks cached per connection. A client that sends more different blocks gains nothing from a cache."""
CACHED_LISTS_MAX: Final = 16
"""A client has one header list for each method and token, apart from its timeouts."""
CACHED_BLOCK_BYTES_MAX: Final = 1024
CACHED_FIELDS_MAX: Final = 24
"""Fields of a cached block: each takes over 100 bytes, and clients send about 12."""
CACHED_HEAD_BYTES: Final = 4096
"""The approximate upper limit of the memory of one cached block."""
VALID_FIELDS_KEPT_MAX: Final = 64
"""Valid fields that are remembered, so that only new fields are checked when every block of a client differs."""


class RequestHead:
    """The header list of a request, checked once and shared by all requests with the same block.

    `fault` says why the request is malformed (RFC 9113, section 8.1.1), or is empty. `grpc_head` is what the
    handler of gRPC derives from the other fields.
    """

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
        self.untimed: RequestHead | None = None
        """The head that this one repeats with `timeout`, a grpc-timeout that is not among the `fields`."""
        self.timeout = b""

    def with_timeout(self, timeout: bytes) -> RequestHead:
        head = RequestHead()
        head.method, head.scheme, head.authority, head.path = self.method, self.scheme, self.authority, self.path
        head.fields, head.content_length = self.fields, self.content_length
        head.oversized, head.fault = self.oversized, self.fault
        head.untimed, head.timeout = self, timeout
        return head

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
        size += len(name) + len(value) + FIELD_OVERHEAD_BYTES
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


def _take_timeout(parts: list[bytes]) -> bytes:
    """Remove and return a grpc-timeout that breaks no rule of HTTP/2: it is all in which most blocks differ."""
    for at in range(0, len(parts), 2):
        if parts[at] == b"grpc-timeout":
            if not at or parts[at - 2].startswith(b":") or len(parts[at + 1]) > 9 or not parts[at + 1].isalnum():
                break
            parts.pop(at)
            return parts.pop(at)
    return b""


class HeaderDecoder:
    """Decodes the header blocks of one connection, in the order of their arrival.

    `cache` is public so that the frame loop can read it without a method call; only this class writes to it.
    """

    def __init__(self, list_bytes_max: int) -> None:
        self.cache: dict[bytes, RequestHead] = {}
        self.expansion = Expansion()
        self._list_bytes_max = list_bytes_max
        # Beyond the decoder's limit the table is unusable and the connection ends; `list_bytes_max` ends one request.
        self._decoder = HpackDecoder(4 * list_bytes_max)
        self._lists: dict[tuple[bytes, ...], RequestHead] = {}
        """Heads by their names and values, without a timeout."""
        self._valid_fields: set[tuple[bytes, bytes]] = set()
        """Regular fields that are known to be valid; cleared when they exceed `VALID_FIELDS_KEPT_MAX`."""

    @property
    def cached_bytes(self) -> int:
        return (len(self.cache) + len(self._lists)) * CACHED_HEAD_BYTES

    def request(self, block: bytes) -> RequestHead:
        """Return the request head in `block`.

        Raises:
            Http2ConnectionError: the block cannot be decoded, so later blocks cannot be decoded either.
        """
        head = self.cache.get(block)
        if head is not None:
            return head
        changes = self._decoder.changes
        parts = self._decode(block)
        timeout = _take_timeout(parts)
        is_small = len(block) <= CACHED_BLOCK_BYTES_MAX and len(parts) <= 2 * CACHED_FIELDS_MAX
        head = self._lists.get(tuple(parts)) or self._check(parts, is_kept=is_small and bool(timeout))
        if timeout:
            head = head.with_timeout(timeout)
        if is_small and self._decoder.changes == changes:
            if len(self.cache) >= CACHED_BLOCKS_MAX:
                self.cache.clear()
            self.cache[block] = head
        return head

    def _check(self, parts: list[bytes], *, is_kept: bool) -> RequestHead:
        if len(self._valid_fields) > VALID_FIELDS_KEPT_MAX:
            self._valid_fields.clear()
        head = request_head(self._fields_of(parts), self._list_bytes_max, self._valid_fields)
        if is_kept and sum(map(len, parts)) <= CACHED_HEAD_BYTES // 2:
            if len(self._lists) >= CACHED_LISTS_MAX:
                self._lists.clear()
            self._lists[tuple(parts)] = head
        return head

    def trailers(self, block: bytes) -> str:
        """Decode the trailers of a request; return why they are malformed, or an empty string.

        Raises:
            Http2ConnectionError: the block cannot be decoded, so later blocks cannot be decoded either.
        """
        for name, value in self._fields_of(self._decode(block)):
            if name[:1] == b":":
                return "pseudo-header field in trailers"
            fault = field_fault(name, value)
            if fault:
                return fault
        return ""

    def _fields_of(self, parts: list[bytes]) -> Fields:
        """Return the fields for a check, and count its work."""
        self.expansion.owed_bytes += sum(map(len, parts)) + FIELD_OVERHEAD_BYTES * len(parts) // 2
        return tuple(zip(parts[::2], parts[1::2], strict=True))

    def _decode(self, block: bytes) -> list[bytes]:
        changes = self._decoder.changes
        parts = self._decoder.decode(block)
        if self._decoder.changes != changes:
            self.cache.clear()
        return parts


def _integer(value: int, prefix_bits: int, first: int) -> bytes:
    """Return an HPACK integer whose first byte also contains `first`."""
    limit = (1 << prefix_bits) - 1
    if value < limit:
        return bytes((first | value,))
    out = bytearray((first | limit,))
    value -= limit
    while value >= 128:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)


_STATIC_PAIRS: Final = {pair: at for at, pair in reversed(list(enumerate(HeaderTable.STATIC_TABLE, 1)))}
_STATIC_NAMES: Final = {pair[0]: at for at, pair in reversed(list(enumerate(HeaderTable.STATIC_TABLE, 1)))}
TABLE_SIZE_ZERO: Final = b"\x20"
"""Begins the next block after the client has reduced its table size. Our encoder never adds entries to the table."""


def encode_fields(fields: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return a header block with `fields` that is valid in any decoder state and changes no table."""
    parts: list[bytes] = []
    for name, value in fields:
        pair = _STATIC_PAIRS.get((name, value))
        if pair is not None:
            parts.append(_integer(pair, 7, 0x80))
            continue
        static = _STATIC_NAMES.get(name)
        if static is None:
            parts += (b"\x00", _integer(len(name), 7, 0), name)
        else:
            parts.append(_integer(static, 4, 0))
        parts += (_integer(len(value), 7, 0), value)
    return b"".join(parts)
