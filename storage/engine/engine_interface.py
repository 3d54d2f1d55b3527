"""An ordered key-value store with atomic batches that loses unflushed writes in a crash, as a protocol.

`storage.engine.rocksdb_engine.RocksEngine` and `testing.simulator.storage.memory_engine.SimEngine` pass the same
contract test.
Invariant: after a crash the store has the state after some prefix of the writes, which includes all writes before the
last `flush`.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

from storage.engine.duration_metrics import Timings
from storage.engine.progress_reports import ProgressCallback


class Engine(Protocol):
    """Keys and values are bytes; keys are ordered bytewise."""

    on_progress: ProgressCallback
    """Called by every scan, once per `PROGRESS_ROWS`; set by the owner of the engine."""

    @property
    def timings(self) -> Timings:
        """Durations of the engine's operations, and its clock."""
        ...

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None. Raises the database's own errors; see `classify_error`."""
        ...

    def classify_error(self, error: Exception) -> Exception:
        """Return `Corruption` or `DiskFailed` for an error of a read, or `error` itself if it is not the database's."""
        ...

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Return the pairs with `start <= key < end` as of this call.

        Raises `Corruption` if a part cannot be read, so a result is never silently incomplete. Exhaust or close the
        iterator, because it holds memory.
        """
        ...

    def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        """Return the keys with `start <= key < end` as of this call, in order, without reading their values.

        Raises `Corruption` as `scan` does.
        """
        ...

    def seeker(self, end: bytes) -> Callable[[bytes], tuple[bytes, bytes] | None]:
        """Return a function that returns the first pair from a key on and below `end`, or None, as of this call.

        It raises `Corruption` as `scan` does. Drop it soon, because it holds memory.
        """
        ...

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Apply all changes atomically (None deletes); visible immediately, durable after `flush`."""
        ...

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Delete every key in `[start, end)`; visible immediately, durable after `flush`."""
        ...

    def flush(self) -> None:
        """Make all earlier writes durable. Can be called from another thread."""
        ...

    def checkpoint(self, path: str) -> None:
        """Create `path`, which must not exist, with a complete copy of the flushed store; it can share files."""
        ...

    def compact_range(self, start: bytes | None, end: bytes | None) -> None:
        """Free the space of deleted and overwritten keys. Can be called from another thread."""
        ...

    def disk_bytes(self) -> int:
        """Return the approximate size of the store on disk."""
        ...

    def close(self) -> None:
        """Flush and close. The engine cannot be used afterwards."""
        ...
