"""Settings of a process for which the defaults do not fit: garbage collection, open files, and freed memory.

The C library keeps the memory that Python and RocksDB free, so a process would stay as large as its peak. Every actor
calls `malloc_trim` shortly after its start and then every `BEATS_BETWEEN_TRIMS` seconds. A call takes 0.25 ms if there
is little to return, and 10 ms for 50 MB.
"""

import ctypes
import gc
import resource
from collections.abc import Callable
from contextlib import suppress
from typing import Final

BEATS_BEFORE_FIRST_TRIM: Final = 3
BEATS_BETWEEN_TRIMS: Final = 30
"""The actor loop calls `beat` once a second."""


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files to the hard limit, for this process and its children.

    Go's runtime, and so etcd, does the same. The default soft limit is often 1024, less than `limits.max_connections`.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # a sandbox can forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def tune_garbage_collection() -> None:
    """Exclude the objects that exist now from later garbage collections, and collect the young ones less often.

    A closed connection or stream is a reference cycle, and old by then. The second and third threshold bound how much
    memory such objects keep.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 1, 1)
    gc.collect()  # the next full one waits for a quarter as many new objects as this one finds: now few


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
