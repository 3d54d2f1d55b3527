"""Keeps file descriptors free by closing connections of the ZeroMQ port.

A process has a limited number of file descriptors (`RLIMIT_NOFILE`). libzmq accepts every connection and closes none:
too many ZeroMQ clients would block the other ports. The kernel reports which sockets belong to the ZeroMQ port and how
many bytes each has received.

Invariant: only connections to that port are closed: first those that have sent less than `HELLO_BYTES_MAX`, the oldest
first.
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
