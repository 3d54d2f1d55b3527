"""A limit on the memory that the gateway uses for its clients: incomplete requests and unread responses.

The limit `limits.max_pending_bytes` holds for all connections of all ports together. When they exceed it, those with
the largest buffers are closed. Requests that are being served have their own limit of the same size.

The buffers are counted only while the process itself is larger than the limit: a count over ten thousand connections
takes some milliseconds.
"""

import asyncio
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, Protocol

import structlog

from actors.runtime.actor_metrics import ActorMetrics

CHECK_S: Final = 0.25
TARGET_FRACTION: Final = 0.75
"""Connections are closed until their buffers are below this part of the limit, so that the next check closes none."""
_STATM: Final = Path("/proc/self/statm")
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class BufferingConnection(Protocol):
    """A connection with buffers."""

    @property
    def buffered_bytes(self) -> int:
        """The size of its buffers."""
        ...

    def abort(self) -> None:
        """Close it immediately and free its buffers."""
        ...


def resident_bytes() -> int:
    """Return the resident memory of this process, or a number above any limit where the system does not report it."""
    try:
        return int(_STATM.read_text().split()[1]) * _PAGE_BYTES
    except OSError:
        return 1 << 62


class ClientMemory:
    """Closes connections when the limit is exceeded."""

    def __init__(self, bytes_max: int, metrics: ActorMetrics, resident: Callable[[], int] = resident_bytes) -> None:
        self.sources: list[Callable[[], Iterable[BufferingConnection]]] = []
        """Functions that return the connections of one port each."""
        self._bytes_max = bytes_max
        self._metrics = metrics
        self._resident = resident

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Check now and every `CHECK_S` seconds."""
        loop.call_later(CHECK_S, self.start, loop)
        self.close_largest_buffers()

    def close_largest_buffers(self) -> None:
        """Close the connections with the largest buffers if all buffers together exceed the limit."""
        if self._resident() <= self._bytes_max:
            return
        buffering_connections = [(each.buffered_bytes, each) for source in self.sources for each in source()]
        total_bytes = sum(buffered_bytes for buffered_bytes, _ in buffering_connections)
        if total_bytes <= self._bytes_max:
            return
        buffering_connections.sort(key=lambda each: -each[0])
        closed = 0
        for buffered_bytes, connection in buffering_connections:
            if total_bytes <= TARGET_FRACTION * self._bytes_max:
                break
            connection.abort()
            total_bytes -= buffered_bytes
            closed += 1
        self._metrics.count("actd_slow_clients_disconnected_total", closed)
        structlog.get_logger().warning(
            "client_buffers_too_large", actor="gateway", closed=closed, largest=buffering_connections[0][0]
        )
