"""The number of connections of a client port: at the limit, a connection of the largest holder is closed.

Invariant: there are at most `max_connections` connections.
"""

from typing import Final, Generic, Protocol, TypeVar

from actors.gateway.core.dispatcher import Dispatcher
from actors.gateway.listener.zmq_descriptor_limit import descriptors_max
from actors.gateway.sharing.holder import Holder
from actors.gateway.sharing.limit import SharedLimit
from protocol.types import Millis

UNDETECTED_CONNECTIONS_MAX: Final = 2000
"""Connections that have not shown their protocol. One more evicts the oldest of them."""


class Evictable(Protocol):
    """The part of a connection that `ConnectionTable` uses."""

    def evict(self) -> None:
        """Close the connection to make room for another."""
        ...


C = TypeVar("C", bound=Evictable)


class ConnectionTable(Generic[C]):
    """The connections of one port."""

    def __init__(self, loop: Dispatcher, connections_max: int, undetected_max: int) -> None:
        self.connections: dict[C, Millis] = {}
        """The connections, with the time at which they were registered."""
        self.undetected: dict[C, None] = {}
        """The connections that have not shown their protocol, oldest first."""
        self._loop = loop
        self._limit: SharedLimit[C] = SharedLimit(min(connections_max, descriptors_max() // 2), self._evict)
        self._undetected_max = undetected_max

    def admit(self, connection: C, holder: Holder) -> bool:
        """Register a connection whose protocol is not known; return False if there is no place for it."""
        if len(self.undetected) >= self._undetected_max:
            self._evict(next(iter(self.undetected)))
        if not self.add(connection, holder):
            return False
        self.undetected[connection] = None
        return True

    def _evict(self, connection: C) -> None:
        self._loop.core.metrics.count("actd_idle_connections_evicted_total")
        self.remove(connection)
        connection.evict()

    def add(self, connection: C, holder: Holder) -> bool:
        """Register a connection, also when a new protocol object takes over its socket; False if it has no place."""
        if not self._limit.take(holder, connection):
            return False
        self.connections[connection] = self._loop.now_ms()
        return True

    def remove(self, connection: C) -> None:
        """Remove a connection from the count."""
        self.connections.pop(connection, None)
        self.undetected.pop(connection, None)
        self._limit.release(connection)

    def by_holder(self) -> dict[Holder, C]:
        """Return all connections."""
        return {self._limit.holder_of(connection): connection for connection in self.connections}
