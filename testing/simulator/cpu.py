"""The processor of a simulated machine: what work costs, and a clock that advances while a turn works.

The costs are those of compiled modules and RocksDB with the store in memory (docs/speed.md): a guarded update takes
about 40 us in the applier and as long in the gateway, and a slice of 500 small rows 0.5 ms.
Invariant: a cost depends only on counts and sizes, so a seed gives the same run on every machine.
"""

from collections.abc import Callable
from typing import Final

from storage.mvcc.records import META

MESSAGE_US: Final = 5
"""To decode and handle a message of another actor."""
REQUEST_US: Final = 25
"""To parse, check and queue a client's request."""
RESPONSE_US: Final = 15
"""To frame and write a response, or a message of a stream."""
BYTE_US: Final = 0.001
"""For each byte of a message, request or response."""
ROW_SCAN_US: Final = 1
ROW_LOOKUP_US: Final = 4
"""A `get`, or the seek with which a scan begins."""
ROW_PUT_US: Final = 8
"""To write a row, with the Python code that makes it."""
ROW_DELETE_US: Final = 2
ROW_BYTE_US: Final = 0.002
"""For each byte that the store reads or writes."""
SLOW_MEMBER_FACTOR: Final = 10


class Cpu:
    """Adds up the work of the turn or background job that runs on a machine. Each of them has a core of its own."""

    __slots__ = ("_factor", "_work_us", "_world_us", "factor", "has_written", "store_factor")

    def __init__(self, world_us: Callable[[], int]) -> None:
        self.factor = 1
        """All work on this machine takes so many times as long."""
        self.store_factor = 1
        """Rows take so many times as long again, as if they were not in memory. The store's own state always is."""
        self.has_written = False
        """Whether the store was written since `begin`."""
        self._world_us = world_us
        self._factor = 1
        self._work_us = 0.0

    def begin(self, factor: int = 1) -> None:
        """Begin a turn or a job that is slowed down by `factor`, or by that of the machine if it is larger."""
        self._factor = max(factor, self.factor)
        self.has_written = False
        self._work_us = 0.0

    def charge(self, cost_us: float, size_bytes: int = 0) -> None:
        self._work_us += cost_us + size_bytes * BYTE_US

    def charge_row(self, cost_us: float, key: bytes, value: bytes | None = None) -> None:
        cost_us += (len(key) + len(value) if value else len(key)) * ROW_BYTE_US
        self._work_us += cost_us if self.store_factor == 1 or key.startswith(META) else cost_us * self.store_factor

    @property
    def spent_us(self) -> int:
        """The time that the work since `begin` has taken."""
        return int(self._work_us * self._factor)

    def clock(self) -> float:
        """Return the seconds since the run began, with the work of this turn. It ends the slices of production code."""
        return (self._world_us() + self._work_us * self._factor) / 1e6


def timeless_cpu() -> Cpu:
    """Return a processor whose clock never advances, for a store that belongs to no simulated machine."""
    cpu = Cpu(lambda: 0)
    cpu.factor = 0
    cpu.begin(0)
    return cpu
