"""What the connections of the ZeroMQ port use, as the kernel reports it: memory in libzmq, and file descriptors.

libzmq does not report its unsent frames and its unread or incomplete messages, and a client's acknowledgements can be
lies. But the kernel counts the bytes of each socket, and the difference to what the endpoint has sent and received is
in libzmq.

libzmq also accepts every connection and closes none, so too many ZeroMQ clients would use all file descriptors
(`RLIMIT_NOFILE`) and block the other ports. `ZmqConnectionLimiter` closes connections before that.

Invariant: only connections to the ZeroMQ port are closed: first those that have sent less than `HELLO_BYTES_MAX`, the
oldest first.
"""

import asyncio
import os
import resource
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from actors.gateway.core.sharing import Holder
from actors.links.sockets import describe_address

CHECK_S: Final = 0.1
USED_FRACTION_MAX: Final = 0.75
"""Connections are closed when this part of the limit is in use."""
ZMQ_FRACTION_MAX: Final = 0.25
"""The part of the limit that remains for connections of the ZeroMQ port then."""
HELLO_BYTES_MAX: Final = 1000
"""A client that has sent less has made no calls: it has sent its greeting at most."""
_DESCRIPTORS: Final = Path("/proc/self/fd")
_BYTES: Final = struct.Struct("120xQQ")
"""The numbers of acknowledged and received bytes in `struct tcp_info`."""

FRAMING_BYTES: Final = 64
"""At least what ZMTP and CURVE add to a frame."""
HEARTBEAT_BYTES_PER_S: Final = 32
"""At least what the heartbeats of both sides add to the received bytes."""


def descriptors_max() -> int:
    """Return the limit of open file descriptors of this process."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


class PortSocket(NamedTuple):
    """A connection that libzmq owns."""

    inode: int
    """Larger for newer sockets."""
    descriptor: int
    acknowledged_bytes: int
    received_bytes: int

    def shut_down(self) -> None:
        """End the connection, unless it is closed; libzmq then frees its descriptor and its queues."""
        with suppress(OSError), _borrow_socket(self.descriptor) as borrowed:
            if os.fstat(self.descriptor).st_ino == self.inode:
                borrowed.shutdown(socket.SHUT_RDWR)


@contextmanager
def _borrow_socket(descriptor: int) -> Iterator[socket.socket]:
    """Use a socket that libzmq owns, and leave it open."""
    borrowed = socket.socket(fileno=descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()


class PortSockets:
    """Finds the connections to one port among the descriptors of this process."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._others: set[int] = set()
        """The inodes of sockets of other ports, which can be ten thousand."""

    def all(self) -> list[PortSocket]:
        """Return the connections. libzmq's threads may close a descriptor at any time, and its number may be reused."""
        found: list[PortSocket] = []
        known, self._others = self._others, set()
        for descriptor in [int(entry.name) for entry in os.scandir(_DESCRIPTORS)]:
            with suppress(OSError):  # no socket, not connected, or closed in the meantime
                inode = os.fstat(descriptor).st_ino
                if inode in known:
                    self._others.add(inode)
                    continue
                with _borrow_socket(descriptor) as borrowed:
                    own = borrowed.getsockname()
                    if os.fstat(descriptor).st_ino != inode:
                        continue
                    if not isinstance(own, tuple) or own[1] != self._port:
                        self._others.add(inode)
                        continue
                    borrowed.getpeername()
                    tcp_info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256).ljust(_BYTES.size, b"\0")
                found.append(PortSocket(inode, descriptor, *_BYTES.unpack_from(tcp_info)))
        return found


class ZmqConnectionLimiter:
    """Closes ZeroMQ connections when file descriptors run out."""

    def __init__(self, port: int, limit: int) -> None:
        """`port` is the port of the ZeroMQ endpoint, `limit` the number of descriptors."""
        self._sockets = PortSockets(port)
        self._limit = limit

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Check now and every `CHECK_S` seconds."""
        loop.call_later(CHECK_S, self.start, loop)
        self.check()

    def check(self) -> int:
        """Close connections if few descriptors are left; return how many were closed."""
        if _lowest_free() < USED_FRACTION_MAX * self._limit:
            return 0
        found = sorted(self._sockets.all(), key=lambda each: (each.received_bytes >= HELLO_BYTES_MAX, each.inode))
        closed = found[: max(0, len(found) - int(ZMQ_FRACTION_MAX * self._limit))]
        for connection in closed:
            connection.shut_down()
        if closed:
            structlog.get_logger().warning(
                "zmq_connections_evicted", actor="gateway", closed=len(closed), kept=len(found)
            )
        return len(closed)


def _lowest_free() -> int:
    """Return the lowest free descriptor number, or 2**31 if none is free."""
    try:
        descriptor = os.dup(0)
    except OSError:
        return 1 << 31
    os.close(descriptor)
    return descriptor


class Traffic:
    """What the endpoint has exchanged with one connection."""

    __slots__ = ("address", "holder", "peer", "received_bytes", "routing_id", "sent_bytes")

    def __init__(self, now: float) -> None:
        self.holder = Holder("", int(1000 * now))
        """Used while the connection has no registered client."""
        self.address = ""
        self.peer = ""
        """The address with its port."""
        self.routing_id: bytes | None = None
        self.received_bytes = HELLO_BYTES_MAX
        self.sent_bytes = 0

    def queued_bytes(self, socket: PortSocket, now: float) -> int:
        """Return the bytes that wait in libzmq, in both directions."""
        heartbeats = int(now - self.holder.second) * HEARTBEAT_BYTES_PER_S
        incoming = socket.received_bytes - self.received_bytes - heartbeats
        return max(0, incoming) + max(0, self.sent_bytes - socket.acknowledged_bytes)


class TrafficTable:
    """The traffic of all connections of the ZeroMQ port."""

    def __init__(self, port: int) -> None:
        self.by_routing_id: dict[bytes, Traffic] = {}
        self._sockets = PortSockets(port)
        self._by_inode: dict[int, Traffic] = {}

    def received(self, frames: list[bytes], descriptor: int, address: str, now: float) -> None:
        """Count one message, whose first frame is the routing id."""
        try:
            inode = os.fstat(descriptor).st_ino
        except OSError:
            return  # the connection is closed
        traffic = self._by_inode.get(inode)
        if traffic is None:
            traffic = self._by_inode[inode] = Traffic(now)
        # A late message of a closed connection can have the descriptor of a new one, so the routing id can change.
        if traffic.routing_id != frames[0]:
            traffic.routing_id, traffic.address = frames[0], address
            self.by_routing_id[frames[0]] = traffic
            with suppress(OSError), _borrow_socket(descriptor) as borrowed:
                traffic.peer = describe_address(borrowed.getpeername())
        for frame in frames:
            traffic.received_bytes += len(frame) + FRAMING_BYTES

    def measure(self, now: float) -> list[tuple[Traffic, PortSocket]]:
        """Return all open connections, and forget the others."""
        found = [(self._by_inode.get(socket.inode) or Traffic(now), socket) for socket in self._sockets.all()]
        self._by_inode = {socket.inode: traffic for traffic, socket in found}
        still_open = set(self._by_inode.values())
        self.by_routing_id = {route: each for route, each in self.by_routing_id.items() if each in still_open}
        return found
