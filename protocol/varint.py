"""Protobuf's integers: seven bits in each byte, the lowest first; the top bit says that another byte follows.

Example: `varint(300)` is `ac 02`.
"""

from typing import Final

from protocol.errors import MalformedMessage

_U64: Final = 0xFFFFFFFFFFFFFFFF
_LAST: Final = tuple(bytes([value]) for value in range(128))
_MORE: Final = tuple(bytes([value | 0x80]) for value in range(128))
_TWO: Final = tuple(bytes([value & 127 | 0x80, value >> 7]) for value in range(128, 16384))
"""All two-byte varints. Most lengths and versions have one or two bytes."""


def varint(value: int) -> bytes:
    """Return the varint of `value`; negative values are encoded as 64-bit two's complement."""
    if value < 128:
        return _LAST[value] if value >= 0 else varint(value & _U64)
    if value < 16384:
        return _TWO[value - 128]
    if value < 2097152:
        return _MORE[value & 127] + _TWO[(value >> 7) - 128]
    low = _MORE[value & 127] + _MORE[value >> 7 & 127]
    value >>= 14
    while value >= 128:
        low += _MORE[value & 127]
        value >>= 7
    return low + _LAST[value]


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at offset `at` as an unsigned 64-bit number, and the offset after it.

    Raises:
        MalformedMessage: `data` ends before the varint does, or the varint has more than ten bytes.
    """
    value = shift = 0
    end = len(data)
    while at < end and shift < 64:
        byte = data[at]
        at += 1
        value |= (byte & 127) << shift
        if byte < 128:
            # Only a tenth byte can overflow. To mask every value would make compiled code use long integers.
            return value if shift < 63 else value & _U64, at
        shift += 7
    raise MalformedMessage("unfinished or overlong varint")
