"""The format of packets on all links between actors.

A packet is one ZeroMQ frame: a header, then the messages of one turn, each after its length (four bytes, big-endian).
One frame, not one part per message, because handling a part costs more than handling a typical message.
"""

import struct
from collections.abc import Sequence
from typing import Final

_SIZE: Final = struct.Struct(">I")


def packet_parts(head: bytes, bodies: Sequence[bytes | memoryview]) -> list[bytes | memoryview]:
    """Return the parts of the packet with header `head` and messages `bodies`; join them to send it."""
    parts: list[bytes | memoryview] = [head]
    for body in bodies:
        parts.append(_SIZE.pack(len(body)))
        parts.append(body)
    return parts


def pack_packet(head: bytes, bodies: Sequence[bytes | memoryview]) -> bytes:
    """Return the packet with header `head` and messages `bodies`."""
    return b"".join(packet_parts(head, bodies))


def unpack_packet(packet: bytes | memoryview, at: int) -> list[memoryview]:
    """Return the messages in `packet` from offset `at` on.

    Raises:
        ValueError: the packet ends inside a message.
    """
    bodies: list[memoryview] = []
    view = memoryview(packet)
    end = len(packet)
    while at < end:
        begin = at + 4
        at = begin + int.from_bytes(view[at:begin], "big")
        if at > end:
            raise ValueError("a packet ends inside a message")
        bodies.append(view[begin:at])
    return bodies
