"""Durations of the store's operations, recorded for the metrics of the process.

The engine supplies the clock; that of a simulated engine never advances.
Invariant: at most `OBSERVATIONS_MAX` durations are kept; the oldest are dropped first.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

APPLY: Final = 'etcd_server_apply_duration_seconds{version="v3",op="Entry",success="true"}'
COMMIT: Final = "etcd_disk_backend_commit_duration_seconds"
SNAPSHOT: Final = "etcd_disk_backend_snapshot_duration_seconds"
DEFRAGMENT: Final = "etcd_disk_backend_defrag_duration_seconds"
RANGE: Final = 'etcd_server_range_duration_seconds{success="true"}'
RANGE_REFUSED: Final = 'etcd_server_range_duration_seconds{success="false"}'
HASH: Final = "etcd_mvcc_hash_duration_seconds"
HASH_REVISION: Final = "etcd_mvcc_hash_rev_duration_seconds"
COMPACTION_PAUSE_MS: Final = "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds"
COMPACTION_MS: Final = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds"
OBSERVATIONS_MAX: Final = 10_000


class Timings:
    """Durations recorded for one engine."""

    __slots__ = ("_observations", "clock", "entries")

    def __init__(self, clock: Callable[[], float]) -> None:
        """`clock` returns monotonic seconds."""
        self.clock = clock
        self.entries: deque[float] = deque(maxlen=2 * OBSERVATIONS_MAX)
        """For each log entry two numbers: seconds to apply it, and the part of them spent writing.

        They are plain numbers because tuples would burden the garbage collector: a single put makes an entry.
        """
        self._observations: deque[tuple[str, float, int]] = deque(maxlen=OBSERVATIONS_MAX)

    def note(self, name: str, took: float, count: int = 1) -> None:
        """Record that an operation took `took` seconds, `count` times. Can be called from another thread."""
        self._observations.append((name, took, count))

    def take(self) -> list[tuple[str, float, int]]:
        """Return everything recorded since the last call."""
        taken = [self._observations.popleft() for _ in range(len(self._observations))]
        while self.entries:
            taken.append((APPLY, self.entries.popleft(), 1))
            taken.append((COMMIT, self.entries.popleft(), 1))
        return taken
