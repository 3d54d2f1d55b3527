"""The decoder of HPACK, the header compression of HTTP/2 (RFC 7541).

A client with deadlines changes the table with every call, so this is on the hot path. The library `hpack` takes as long
for a block as the gateway for a put; it supplies the two constant tables, and tests compare with it.
"""

from typing import Final

from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_EMIT_SYMBOL, HUFFMAN_FAIL, HUFFMAN_TABLE
from hpack.table import HeaderTable

from actors.gateway.transports.http2.frames import HEADER_TABLE_DEFAULT, Http2ConnectionError, Http2ErrorCode

FIELD_OVERHEAD_BYTES: Final = 32
"""What a field counts besides its name and value (section 4.1)."""
_STATIC: Final[list[bytes]] = [part for field in HeaderTable.STATIC_TABLE for part in field]
# A state machine that reads four bits at a time. Each list has 16 transitions for each state.
_NEXT: Final[list[int]] = [-1 if flags & HUFFMAN_FAIL else 16 * state for state, flags, _ in HUFFMAN_TABLE]
_SYMBOL: Final[list[int]] = [symbol if flags & HUFFMAN_EMIT_SYMBOL else -1 for _, flags, symbol in HUFFMAN_TABLE]
_CAN_END: Final[list[bool]] = [bool(flags & HUFFMAN_COMPLETE) for _, flags, _ in HUFFMAN_TABLE]


def _malformed(text: str) -> Http2ConnectionError:
    return Http2ConnectionError(Http2ErrorCode.COMPRESSION_ERROR, f"header block: {text}")


def _decode_huffman(block: bytes, start: int, end: int) -> bytes:
    symbols: list[int] = []
    state = transition = 0
    for half in range(2 * start, 2 * end):
        byte = block[half >> 1]
        transition = state + (byte & 15 if half & 1 else byte >> 4)
        state = _NEXT[transition]
        if state < 0:
            break
        if _SYMBOL[transition] >= 0:
            symbols.append(_SYMBOL[transition])
    if state < 0 or not _CAN_END[transition]:
        raise _malformed("invalid Huffman code")
    return bytes(symbols)


class HpackDecoder:
    """The dynamic table of one connection."""

    def __init__(self, list_bytes_max: int) -> None:
        self.changes = 0
        """Rises whenever an index may have got another meaning."""
        self._list_bytes_max = list_bytes_max
        self._table: list[bytes] = []
        """Names and values in turn, the oldest first."""
        self._table_bytes = 0
        self._table_bytes_max = HEADER_TABLE_DEFAULT
        self._position = 0

    def decode(self, block: bytes) -> list[bytes]:
        """Return the names and values in `block`, in turn.

        Raises:
            Http2ConnectionError: it is malformed or exceeds `list_bytes_max`; later ones cannot be decoded either.
        """
        parts: list[bytes] = []
        room = self._list_bytes_max
        self._position = 0
        while self._position < len(block):
            first = block[self._position]
            if first & 0x80:
                index = self._integer(block, 0x7F)
                name, value = self._part(index, 0), self._part(index, 1)
            elif first & 0xE0 == 0x20:
                self._table_bytes_max = self._integer(block, 0x1F)
                if parts or self._table_bytes_max > HEADER_TABLE_DEFAULT:
                    raise _malformed("table size update behind a field or above the limit")
                self._evict()
                continue
            else:
                index = self._integer(block, 0x3F if first & 0x40 else 0x0F)
                name = self._part(index, 0) if index else self._string(block)
                value = self._string(block)
                if first & 0x40:
                    self._table += [name, value]
                    self._table_bytes += len(name) + len(value) + FIELD_OVERHEAD_BYTES
                    self._evict()
            room -= len(name) + len(value) + FIELD_OVERHEAD_BYTES
            if room < 0:
                raise _malformed("header list expands without end")
            parts.append(name)
            parts.append(value)
        return parts

    def _part(self, index: int, offset: int) -> bytes:
        """Return the name of an entry, or with the `offset` 1 its value."""
        if 0 < 2 * index <= len(_STATIC):
            return _STATIC[2 * index - 2 + offset]
        at = len(self._table) + len(_STATIC) - 2 * index
        if not index or at < 0:
            raise _malformed(f"no entry {index}")
        return self._table[at + offset]

    def _evict(self) -> None:
        self.changes += 1
        while self._table_bytes > self._table_bytes_max:
            self._table_bytes -= len(self._table.pop(0)) + len(self._table.pop(0)) + FIELD_OVERHEAD_BYTES

    def _byte(self, block: bytes) -> int:
        if self._position >= len(block):
            raise _malformed("truncated")
        self._position += 1
        return block[self._position - 1]

    def _integer(self, block: bytes, prefix_mask: int) -> int:
        value = self._byte(block) & prefix_mask
        if value < prefix_mask:
            return value
        for shift in range(0, 35, 7):
            byte = self._byte(block)
            value += (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise _malformed("integer too long")

    def _string(self, block: bytes) -> bytes:
        first = self._position
        length = self._integer(block, 0x7F)
        start = self._position
        end = self._position = start + length
        if end > len(block):
            raise _malformed("truncated")
        return _decode_huffman(block, start, end) if length and block[first] & 0x80 else block[start:end]
