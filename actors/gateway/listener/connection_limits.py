"""The number of connections of a client port: which new ones are refused, and which idle ones are closed for them.

Invariant: there are at most `max_connections` connections.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar

from actors.gateway.gateway_loop import GatewayLoop
from actors.gateway.listener.zmq_descriptor_limit import descriptors_max
from protocol.types import Millis

UNDETECTED_CONNECTIONS_MAX: Final = 2000
"""Connections that have not shown their protocol. One more evicts the oldest of them."""
LOCAL_CONNECTIONS_RESERVED: Final = 32
"""Connections reserved for programs on this machine, so that operators and health checks can always connect."""


class Evictable(Protocol):
    """The part of a connection that `ConnectionTable` uses."""

    @property
    def has_sent_request(self) -> bool:
        """Whether the client has sent a request."""
        ...

    def evict(self) -> None:
        """Close the connection to make room for another."""
        ...


C = TypeVar("C", bound=Evictable)


class ConnectionTable(Generic[C]):
    """The connections of one port."""

    def __init__(
        self, loop: GatewayLoop, connections_max: int, undetected_max: int, on_count_changed: Callable[[], None]
    ) -> None:
        self.connections: dict[C, Millis] = {}
        """The connections, with the time at which they were registered."""
        self.undetected: dict[C, None] = {}
        """The connections that have not shown their protocol, oldest first."""
        self._idle: dict[C, None] = {}
        """The connections that had sent no request at the last check, oldest first."""
        self._loop = loop
        self._connections_max = min(connections_max, descriptors_max() // 2)
        self._undetected_max = undetected_max
        self._on_count_changed = on_count_changed

    def admit(self, connection: C, transport: asyncio.BaseTransport) -> bool:
        """Register a connection whose protocol is not known; return False if there is no place for it."""
        if not self._ensure_capacity(transport):
            return False
        if len(self.undetected) >= self._undetected_max:
            self._evict(next(iter(self.undetected)))
        self.add(connection)
        self.undetected[connection] = None
        return True

    def _ensure_capacity(self, transport: asyncio.BaseTransport) -> bool:
        """Return whether there is a place for a connection; close idle connections to make room."""
        places = self._connections_max
        if not _is_local(transport):
            places -= min(LOCAL_CONNECTIONS_RESERVED, places // 10)
        while len(self.connections) >= places:
            if not self._idle:
                return False
            oldest = next(iter(self._idle))
            if oldest.has_sent_request:
                del self._idle[oldest]
            else:
                self._evict(oldest)
        return True

    def _evict(self, connection: C) -> None:
        """Close an idle connection to make room for another."""
        self._loop.core.metrics.count("actd_idle_connections_evicted_total")
        self.remove(connection)
        connection.evict()

    def add(self, connection: C) -> None:
        """Register a connection, also when a new protocol object takes over its socket."""
        self.connections[connection] = self._loop.now_ms()
        self._idle[connection] = None
        self._on_count_changed()

    def remove(self, connection: C) -> None:
        """Remove a connection from the count."""
        self.connections.pop(connection, None)
        self._idle.pop(connection, None)
        self.undetected.pop(connection, None)
        self._on_count_changed()


def _is_local(transport: asyncio.BaseTransport) -> bool:
    """Return whether the client runs on this machine: both ends have the same address, or it is a socket file."""
    peer, own = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
    return not isinstance(peer, tuple) or peer[0] == own[0]
