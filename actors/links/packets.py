"""The format of packets on all links between actors.

A packet is one ZeroMQ frame: a header, then the messages of one turn, each after its length (four bytes, big-endian).
One frame, not one part per message, because handling a part costs more than handling a typical message.
"""

import struct
from typing import Final

from actors.links.zmtp import read_uint32

_pack_size: Final = struct.Struct(">I").pack


def packet_parts(head: bytes, bodies: list[bytes]) -> list[bytes]:
    """Return the parts of the packet with header `head` and messages `bodies`; join them to send it."""
    parts = [head]
    for body in bodies:
        parts.append(_pack_size(len(body)))
        parts.append(body)
    return parts


def total_bytes(parts: list[bytes]) -> int:
    """Return the sum of the lengths; compiled, this loop is faster than `sum`."""
    size = 0
    for part in parts:
        size += len(part)
    return size


def pack_packet(head: bytes, bodies: list[bytes]) -> bytes:
    """Return the packet with header `head` and messages `bodies`."""
    return b"".join(packet_parts(head, bodies))


def unpack_packet(packet: bytes, at: int) -> list[bytes]:
    """Return the messages in `packet` from offset `at` on.

    Raises:
        ValueError: the packet ends inside a message.
    """
    bodies: list[bytes] = []
    end = len(packet)
    while at < end:
        begin = at + 4
        at = begin + read_uint32(packet, at) if begin <= end else begin
        if at > end:
            raise ValueError("a packet ends inside a message")
        bodies.append(packet[begin:at])
    return bodies
