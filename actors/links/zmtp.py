"""The bytes on links: ZeroMQ's wire protocol, ZMTP 3.0, for PUSH and PULL sockets, and our packets in its frames.

The parser takes bytes and returns messages; it uses no socket. It implements https://rfc.zeromq.org/spec/23 with the
mechanism NULL, and answers the heartbeats of ZMTP 3.1, so that the other end of a connection can be libzmq.

A packet is one ZeroMQ frame: a header, then the messages of one turn, each after its length (four bytes, big-endian).
One frame, not one part per message, because handling a part costs more than handling a typical message.

Invariants: memory is allocated only for bytes that have arrived, not for an announced size; a message is one frame.

Example: after the greeting and READY, the message `b"hi"` is `00 02 68 69`.
"""

import struct
from typing import Final

from protocol.errors import PeerFault

GREETING_BYTES: Final = 64
GREETING: Final = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
_MORE: Final = 1
_LONG: Final = 2
_COMMAND: Final = 4
_SHORT_BYTES_MAX: Final = 255
_PING: Final = b"\x04PING"
_PONG: Final = b"\x04PONG"
PING_FRAME: Final = bytes((_COMMAND, len(_PING) + 2)) + _PING + bytes(2)
_TLS_HANDSHAKE: Final = b"\x16"
"""The first byte of a TLS connection."""
_ETCD_REQUESTS: Final = (b"GET /raft", b"POST /raft")
CALL_WITH_TLS: Final = "TLS at an address for plain text: one of the peer URLs must be http instead of https"
CALLER_REFUSES: Final = "a member calls, and refuses the names in this node's certificate"
"""That member sends this text instead of a greeting: after the handshake it can send no alert."""
CALL_OF_ETCD: Final = "a member of etcd calls this address, and actd cannot be in a cluster with etcd"
_PING_TTL_BYTES: Final = 2
_PONG_CONTEXT_BYTES_MAX: Final = 16
_PIECE_BYTES: Final = 64
"""Estimated memory overhead of each received piece of a message."""
_NOTHING: Final[list[bytes]] = []
_SHORT_HEADS: Final = [bytes((0, size)) for size in range(_SHORT_BYTES_MAX + 1)]
_pack_long_head: Final = struct.Struct(">BQ").pack

_pack_size: Final = struct.Struct(">I").pack


def read_uint32(data: bytes, at: int) -> int:
    """Return the big-endian number in four bytes; compiled, this needs no call, unlike `int.from_bytes`."""
    return data[at] << 24 | data[at + 1] << 16 | data[at + 2] << 8 | data[at + 3]


def frame_head(size: int) -> bytes:
    """Return the frame header of a message of `size` bytes."""
    if size <= _SHORT_BYTES_MAX:
        return _SHORT_HEADS[size]
    head: bytes = _pack_long_head(_LONG, size)
    return head


def handshake(socket_type: str) -> bytes:
    """Return the first bytes that a "PUSH" or "PULL" socket sends: the greeting and READY."""
    kind = socket_type.encode()
    ready = b"\x05READY" + b"\x0bSocket-Type" + len(kind).to_bytes(4, "big") + kind
    return GREETING + bytes((_COMMAND, len(ready))) + ready


class ZmtpParser:
    """The parser of the bytes that arrive on one connection.

    Args:
        message_bytes_max: a larger message raises `PeerFault`.
        message_bytes_min: a smaller message raises `PeerFault`; even a tiny message uses hundreds of bytes of memory.
    """

    def __init__(self, message_bytes_max: int, message_bytes_min: int = 0) -> None:
        self.established = False
        """Whether the handshake is complete; messages may follow."""
        self.reply = b""
        """Bytes to send back to the peer. The caller sends and clears them."""
        self.pongs = 0
        self._message_bytes_max = message_bytes_max
        self._message_bytes_min = message_bytes_min
        self._greeted = False
        self.buffered_bytes = 0
        """Memory used by an incomplete message."""
        self._parts: list[bytes] = []
        """The received pieces of an incomplete frame."""
        self._received_bytes = 0
        self._needed_bytes = 0
        """Bytes that must have arrived before parsing continues."""

    @property
    def unfinished(self) -> bool:
        return bool(self._parts)

    def feed(self, data: bytes) -> list[bytes]:
        """Return the messages that `data` completes.

        Raises:
            PeerFault: the peer does not speak this protocol, or a message is too large. Close the connection.
        """
        if self._parts:
            self._parts.append(data)
            self._received_bytes += len(data)
            if self._received_bytes < self._needed_bytes:
                self.buffered_bytes += len(data) + _PIECE_BYTES
                return _NOTHING
            data = b"".join(self._parts)
            self._parts = []
            self.buffered_bytes = 0
        at = 0
        if not self._greeted:
            if len(data) < GREETING_BYTES:
                check_greeting(data)
                self._keep_partial_frame(data, 0, len(data) + 1)
                return _NOTHING
            check_greeting(data[:GREETING_BYTES])
            self._greeted = True
            at = GREETING_BYTES
        return self._frames(data, at)

    def _frames(self, data: bytes, at: int) -> list[bytes]:
        messages: list[bytes] = []
        end = len(data)
        while at < end:
            flags = data[at]
            body = at + (9 if flags & _LONG else 2)
            if body > end:
                self._keep_partial_frame(data, at, body - at)
                break
            size = (read_uint32(data, at + 1) << 32 | read_uint32(data, at + 5)) if flags & _LONG else data[at + 1]
            if size > self._message_bytes_max:
                raise PeerFault(f"a ZeroMQ frame of {size} bytes is over {self._message_bytes_max}")
            following = body + size
            if following > end:
                self._keep_partial_frame(data, at, following - at)
                break
            if not flags & ~_LONG and self.established:
                if size < self._message_bytes_min:
                    raise PeerFault(f"a ZeroMQ message of {size} bytes is under {self._message_bytes_min}")
                messages.append(data[body:following])
            else:
                self._on_command(flags, data[body:following])
            at = following
        return messages

    def _keep_partial_frame(self, data: bytes, at: int, wanted: int) -> None:
        """Keep `data` from offset `at` on until `wanted` bytes have arrived."""
        self._parts = [data[at:]]
        self._received_bytes = len(data) - at
        self.buffered_bytes = self._received_bytes + _PIECE_BYTES
        self._needed_bytes = wanted

    def _on_command(self, flags: int, body: bytes) -> None:
        """Handle a command frame. The first one must be READY."""
        if flags & ~(_LONG | _COMMAND) or not flags & _COMMAND:
            raise PeerFault("a ZeroMQ frame with unknown flags, of several parts, or before the handshake")
        if not self.established:
            if not body.startswith(b"\x05READY"):
                raise PeerFault("a ZeroMQ handshake without READY")
            self.established = True
        elif body.startswith(_PING):
            context = body[len(_PING) + _PING_TTL_BYTES :][:_PONG_CONTEXT_BYTES_MAX]
            # One reply is kept, even after many PINGs: a flood of PINGs uses no memory.
            self.reply = bytes((_COMMAND, len(_PONG) + len(context))) + _PONG + context
        elif body.startswith(_PONG):
            self.pongs += 1


def check_greeting(greeting: bytes) -> None:
    """Check the greeting of a connection, or its first bytes.

    Raises:
        PeerFault: it is not ZeroMQ, an older version than ZMTP 3, or it needs a security mechanism.
    """
    if greeting[:1] == _TLS_HANDSHAKE:
        raise PeerFault(CALL_WITH_TLS)
    if greeting.startswith(CALLER_REFUSES.encode()[:GREETING_BYTES]):
        raise PeerFault(CALLER_REFUSES)
    if greeting.startswith(_ETCD_REQUESTS):
        raise PeerFault(CALL_OF_ETCD)
    if greeting[:1] != b"\xff" or (len(greeting) > 9 and not greeting[9] & 1):
        raise PeerFault("not ZeroMQ")
    if len(greeting) > 10 and greeting[10] < 3:
        raise PeerFault(f"ZMTP {greeting[10]}, this node speaks 3")
    if len(greeting) == GREETING_BYTES and greeting[12:32].rstrip(b"\0") != b"NULL":
        mechanism = greeting[12:32].rstrip(b"\0").decode("ascii", "replace")
        raise PeerFault(f"ZeroMQ with the mechanism {mechanism}: members use TLS or plain text")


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
