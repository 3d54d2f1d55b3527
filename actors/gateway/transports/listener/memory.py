"""A limit on the memory that the gateway uses for its clients: incomplete and kept requests, unread responses.

The limit `limits.max_pending_bytes` holds for all connections of all ports together. When they exceed it, those of
the largest holders are closed. Requests that are being served have their own limit of the same size.

The buffers are counted only while the process itself is larger than the limit: a count over ten thousand connections
takes some milliseconds.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, Protocol

import structlog

from actors.gateway.core.sharing import Holder, losses
from actors.runtime.actor import ActorMetrics

CHECK_S: Final = 0.05
CHECKS_PER_COUNT: Final = 5
"""The buffers are counted at each fifth check, or at once if the process has grown by a quarter of the limit."""
TARGET_FRACTION: Final = 0.75
"""Connections are closed until their buffers are below this part of the limit, so that the next check closes none."""
_STATM: Final = Path("/proc/self/statm")
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class BufferingConnection(Protocol):
    """A connection with buffers."""

    @property
    def buffered_bytes(self) -> int: ...

    def abort(self) -> None: ...


def resident_bytes() -> int:
    """Return the resident memory of this process, or a number above any limit where the system does not report it."""
    try:
        return int(_STATM.read_text().split()[1]) * _PAGE_BYTES
    except OSError:
        return 1 << 62


class ClientMemory:
    """Closes connections when the limit is exceeded."""

    def __init__(self, bytes_max: int, metrics: ActorMetrics, resident: Callable[[], int] = resident_bytes) -> None:
        self.sources: list[Callable[[], Mapping[Holder, BufferingConnection]]] = []
        """Functions that return the connections of one port each."""
        self._bytes_max = bytes_max
        self._metrics = metrics
        self._resident = resident
        self._checks = 0
        self._resident_at_count = 0

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Check now and every `CHECK_S` seconds."""
        loop.call_later(CHECK_S, self.start, loop)
        self._checks += 1
        resident = self._resident()
        if self._checks >= CHECKS_PER_COUNT or resident > self._resident_at_count + self._bytes_max // 4:
            self._checks, self._resident_at_count = 0, resident
            self.close_largest_buffers()

    def close_largest_buffers(self) -> None:
        """Close the connections of the largest holders if all buffers together exceed the limit."""
        if self._resident() <= self._bytes_max:
            return
        connections = {holder: each for source in self.sources for holder, each in source().items()}
        sharers = Counter(id(response) for holder in connections for response in holder.responses.values())
        held = {
            holder: each.buffered_bytes
            + holder.kept_bytes
            + sum(len(response) // sharers[id(response)] for response in holder.responses.values())
            for holder, each in connections.items()
        }
        total_bytes = sum(held.values())
        if total_bytes <= self._bytes_max:
            return
        excess = total_bytes - int(TARGET_FRACTION * self._bytes_max)
        closed = 0
        for holder in losses(held, excess, self._bytes_max):
            if excess <= 0:
                break
            connections[holder].abort()
            excess -= held[holder]
            closed += 1
        self._metrics.count("actd_slow_clients_disconnected_total", closed)
        structlog.get_logger().warning(
            "client_buffers_too_large", actor="gateway", closed=closed, largest=max(held.values())
        )
