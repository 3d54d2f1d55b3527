"""Return freed memory to the operating system.

The C library keeps the memory that Python and RocksDB free, so a process would stay as large as its peak. Every actor
calls `malloc_trim` shortly after its start and then every `BEATS_BETWEEN_TRIMS` seconds. A call takes 0.25 ms if there
is little to return, and 10 ms for 50 MB.
"""

import ctypes
from collections.abc import Callable
from typing import Final

BEATS_BEFORE_FIRST_TRIM: Final = 3
BEATS_BETWEEN_TRIMS: Final = 30
"""The actor loop calls `beat` once a second."""


class MemoryTrimmer:
    """Returns freed memory on some of the calls of `beat`."""

    def __init__(self, trim: Callable[[int], int] | None = None) -> None:
        self._trim: Callable[[int], int] | None = trim or getattr(ctypes.CDLL(None), "malloc_trim", None)
        """None with another C library than glibc."""
        self._beats_left = BEATS_BEFORE_FIRST_TRIM

    def beat(self) -> None:
        """Return freed memory if it is due."""
        self._beats_left -= 1
        if self._beats_left <= 0:
            self._beats_left = BEATS_BETWEEN_TRIMS
            if self._trim is not None:
                self._trim(0)
