"""Measures the memory that libzmq keeps for each connection: unsent frames, and unread or incomplete messages.

libzmq does not report it, and a client's acknowledgements can be lies. But the kernel counts the bytes of each socket,
and the difference to what the endpoint has sent and received is in libzmq.
"""

import os
from typing import Final

from actors.gateway.listener.zmq_descriptor_limit import HELLO_BYTES_MAX, PortSocket, PortSockets
from actors.gateway.sharing.holder import Holder

FRAMING_BYTES: Final = 64
"""At least what ZMTP and CURVE add to a frame."""
HEARTBEAT_BYTES_PER_S: Final = 32
"""At least what the heartbeats of both sides add to the received bytes."""


class Traffic:
    """What the endpoint has exchanged with one connection."""

    __slots__ = ("address", "holder", "received_bytes", "routing_id", "sent_bytes")

    def __init__(self, now: float) -> None:
        self.holder = Holder("", int(1000 * now))
        """Used while the connection has no registered client."""
        self.address = ""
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
        for frame in frames:
            traffic.received_bytes += len(frame) + FRAMING_BYTES

    def measure(self, now: float) -> list[tuple[Traffic, PortSocket]]:
        """Return all open connections, and forget the others."""
        found = [(self._by_inode.get(socket.inode) or Traffic(now), socket) for socket in self._sockets.all()]
        self._by_inode = {socket.inode: traffic for traffic, socket in found}
        still_open = set(self._by_inode.values())
        self.by_routing_id = {route: each for route, each in self.by_routing_id.items() if each in still_open}
        return found
