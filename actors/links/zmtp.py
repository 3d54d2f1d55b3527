"""ZeroMQ's wire protocol, ZMTP 3.0, for links and for the ZeroMQ endpoint, and the packets of links in its frames.

The parser takes bytes and returns messages; it uses no socket. It implements https://rfc.zeromq.org/spec/23 with the
mechanism NULL or a `Cipher`, and answers the heartbeats of ZMTP 3.1, so that the other end can be libzmq.

A packet is one ZeroMQ frame: a header, then the messages of one turn, each after its length (four bytes, big-endian).
One frame, not one part per message, because handling a part costs more than handling a typical message.

Invariants: memory is allocated only for bytes that have arrived, not for an announced size; a message is one frame.

Example: after the greeting and READY, the message `b"hi"` is `00 02 68 69`.
"""

import re
import struct
from typing import Final, Protocol

from protocol.errors import PeerFault
from protocol.types import NO_MEMBER, MemberId

GREETING_BYTES: Final = 64
GREETING: Final = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
CURVE_GREETING: Final = GREETING[:12] + b"CURVE".ljust(20, b"\0") + b"\x01" + bytes(31)
"""The greeting of a server with CURVE."""
HANDSHAKE_BYTES_MAX: Final = 4096
"""Limit of a frame before the handshake is complete."""
COMMANDS_AT_ONCE_MAX: Final = 1000
"""Limit of the commands in one read. A peer sends about one a second, but a megabyte can hold half a million."""
_ENCRYPTED_MESSAGE: Final = b"\x00"
_ENCRYPTED_COMMAND: Final = b"\x02"
_INVALID_FRAME: Final = "a ZeroMQ frame with unknown flags, of several parts, or before the handshake"
_LONG: Final = 2
_COMMAND: Final = 4
_SHORT_BYTES_MAX: Final = 255
_PING: Final = b"\x04PING"
_PONG: Final = b"\x04PONG"
PING: Final = _PING + bytes(2)
PING_FRAME: Final = bytes((_COMMAND, len(PING))) + PING
_TLS_HANDSHAKE: Final = b"\x16"
"""The first byte of a TLS connection."""
_ETCD_REQUESTS: Final = (b"GET /raft", b"POST /raft")
_ETCD_STREAM: Final = re.compile(rb"GET /raft/stream/\w+/([0-9a-f]{1,16}) ")
_CALLER: Final = "; its id is "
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


def metadata(socket_type: str) -> bytes:
    return b"\x0bSocket-Type" + len(socket_type).to_bytes(4, "big") + socket_type.encode()


def _command(body: bytes) -> bytes:
    return bytes((_COMMAND, len(body))) + body


def handshake(socket_type: str) -> bytes:
    """Return the first bytes that a socket, such as "PUSH", sends without a cipher: the greeting and READY."""
    return GREETING + _command(b"\x05READY" + metadata(socket_type))


class Cipher(Protocol):
    """The server's side of CURVE on one connection. Invalid input raises `PeerFault`."""

    is_established: bool
    is_refused: bool

    def handshake(self, command: bytes) -> bytes:
        """Return the answer to a command of the handshake."""
        ...

    def report_failure(self, reason: str) -> None:
        """Count and log that the connection has ended during the handshake."""
        ...

    def decrypt(self, frame: bytes) -> bytes:
        """Return the content of a frame: one byte of flags, and the message or command."""
        ...

    def encrypt(self, content: bytes) -> bytes: ...


class ZmtpParser:
    """The parser of the bytes that arrive on one connection; it also frames what is sent back.

    Args:
        message_bytes_max: a larger message raises `PeerFault`.
        message_bytes_min: a smaller message raises `PeerFault`; even a tiny message uses hundreds of bytes of memory.
        cipher: the peer must use CURVE. Frames must then be sent in the order in which they were made.
    """

    def __init__(self, message_bytes_max: int, message_bytes_min: int = 0, cipher: Cipher | None = None) -> None:
        self.established = False
        """Whether the handshake is complete; messages may follow."""
        self.reply = b""
        """Bytes to send back to the peer. The caller sends and clears them."""
        self.pongs = 0
        self._message_bytes_max = message_bytes_max
        self._message_bytes_min = message_bytes_min
        self._cipher = cipher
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

    @property
    def missing_bytes(self) -> int:
        """What the incomplete frame still needs."""
        return self._needed_bytes - self._received_bytes if self._parts else 0

    def message_frame(self, message: bytes) -> list[bytes]:
        """Return the head and the body of the frame that carries `message`."""
        body = message if self._cipher is None else self._cipher.encrypt(_ENCRYPTED_MESSAGE + message)
        return [frame_head(len(body)), body]

    def command_frame(self, command: bytes) -> bytes:
        if self._cipher is None:
            return _command(command)
        body = self._cipher.encrypt(_ENCRYPTED_COMMAND + command)
        return frame_head(len(body)) + body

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
            check_greeting(data[:GREETING_BYTES], "NULL" if self._cipher is None else "CURVE")
            self._greeted = True
            at = GREETING_BYTES
        return self._frames(data, at)

    def _frames(self, data: bytes, at: int) -> list[bytes]:
        messages: list[bytes] = []
        end, commands = len(data), 0
        while at < end:
            flags = data[at]
            if flags & ~(_LONG | _COMMAND):
                raise PeerFault(_INVALID_FRAME)
            body = at + (9 if flags & _LONG else 2)
            if body > end:
                self._keep_partial_frame(data, at, body - at)
                break
            size = (read_uint32(data, at + 1) << 32 | read_uint32(data, at + 5)) if flags & _LONG else data[at + 1]
            size_max = self._message_bytes_max if self.established else HANDSHAKE_BYTES_MAX
            if size > size_max:
                raise PeerFault(f"a ZeroMQ frame of {size} bytes is over {size_max}")
            following = body + size
            if following > end:
                self._keep_partial_frame(data, at, following - at)
                break
            if self._cipher is not None:
                self._on_encrypted(self._cipher, data[body:following], messages)
            elif not flags & _COMMAND and self.established:
                if size < self._message_bytes_min:
                    raise PeerFault(f"a ZeroMQ message of {size} bytes is under {self._message_bytes_min}")
                messages.append(data[body:following])
            else:
                commands += 1
                if commands > COMMANDS_AT_ONCE_MAX:
                    raise PeerFault(f"over {COMMANDS_AT_ONCE_MAX} ZeroMQ commands at once")
                self._on_command(flags, data[body:following])
            at = following
        return messages

    def _keep_partial_frame(self, data: bytes, at: int, wanted: int) -> None:
        """Keep `data` from offset `at` on until `wanted` bytes have arrived."""
        self._parts = [data[at:]]
        self._received_bytes = len(data) - at
        self.buffered_bytes = self._received_bytes + _PIECE_BYTES
        self._needed_bytes = wanted

    def _on_encrypted(self, cipher: Cipher, frame: bytes, messages: list[bytes]) -> None:
        if not self.established:
            self.reply += _command(cipher.handshake(frame))
            if cipher.is_refused:
                raise PeerFault("a CURVE key that is not allowed")
            self.established = cipher.is_established
            return
        content = cipher.decrypt(frame)
        if content.startswith(_ENCRYPTED_MESSAGE):
            messages.append(content[1:])
        elif content.startswith(_ENCRYPTED_COMMAND):
            self._on_command(_COMMAND, content[1:])
        else:
            raise PeerFault(_INVALID_FRAME)

    def _on_command(self, flags: int, body: bytes) -> None:
        """Handle a command frame. The first one must be READY."""
        if not flags & _COMMAND:
            raise PeerFault(_INVALID_FRAME)
        if not self.established:
            if not body.startswith(b"\x05READY"):
                raise PeerFault("a ZeroMQ handshake without READY")
            self.established = True
        elif body.startswith(_PING):
            context = body[len(_PING) + _PING_TTL_BYTES :][:_PONG_CONTEXT_BYTES_MAX]
            pong = self.command_frame(_PONG + context)
            # One reply answers many PINGs, so that a flood uses no memory. But each encrypted frame has used a nonce.
            self.reply = pong if self._cipher is None else self.reply + pong
        elif body.startswith(_PONG):
            self.pongs += 1


def etcd_caller(fault: str) -> MemberId:
    """Return the member of etcd that the text of a `PeerFault` names; NO_MEMBER for any other text."""
    member = fault.partition(CALL_OF_ETCD + _CALLER)[2] if fault.startswith(CALL_OF_ETCD) else ""
    return MemberId(int(member, 16)) if member else NO_MEMBER


def check_greeting(greeting: bytes, mechanism: str = "NULL") -> None:
    """Check the greeting of a connection, or its first bytes.

    Raises:
        PeerFault: it is not ZeroMQ, an older version than ZMTP 3, or it has another security mechanism.
    """
    if greeting[:1] == _TLS_HANDSHAKE:
        raise PeerFault(CALL_WITH_TLS)
    if greeting.startswith(CALLER_REFUSES.encode()[:GREETING_BYTES]):
        raise PeerFault(CALLER_REFUSES)
    if greeting.startswith(_ETCD_REQUESTS):
        stream = _ETCD_STREAM.match(greeting)
        raise PeerFault(CALL_OF_ETCD + (f"{_CALLER}{stream[1].decode()}" if stream else ""))
    if greeting[:1] != b"\xff" or (len(greeting) > 9 and not greeting[9] & 1):
        raise PeerFault("not ZeroMQ")
    if len(greeting) > 10 and greeting[10] < 3:
        raise PeerFault(f"ZMTP {greeting[10]}, this node speaks 3")
    if len(greeting) == GREETING_BYTES and greeting[12:32].rstrip(b"\0") != mechanism.encode():
        other = greeting[12:32].rstrip(b"\0").decode("ascii", "replace")
        raise PeerFault(f"ZeroMQ with the mechanism {other}, but this port has {mechanism}")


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
