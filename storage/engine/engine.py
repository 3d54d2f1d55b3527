"""`Engine`, an ordered key-value store with atomic batches that loses unflushed writes in a crash.

`RocksEngine` and the simulator's `SimEngine` pass the same contract test. The engine also supplies the clock for
`Timings`, the durations of the store's operations; that of a simulated engine advances with its work.

The engine reports its own work as progress, because a process without reports is considered stalled. No caller does.

Long scans run in slices, between which the applier serves other requests. `SliceBudget` ends a slice by its rows and
bytes, which limits its memory and is the same in every run, and by the clock, because a row that is not in memory takes
a hundred times as long.

Invariant: after a crash the store has the state after some prefix of the writes, which includes all writes before the
last `flush`.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import Any, Final, Protocol

ProgressCallback = Callable[[], None]
"""Called while work makes progress."""
UNREADABLE: Final = "UNREADABLE"
"""A file in the directory of a store with a damaged block. It is opened without merges, which would meet that block."""
PROGRESS_ROWS: Final = 64
"""A scan reports progress at its start and after each of this number of rows. One can take milliseconds."""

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


SLICE_ROWS: Final = 500
"""Small rows per slice of a long read or a compaction; about 0.5 ms."""
SLICE_BYTES: Final = 250 * 1024
"""Bytes of large rows per slice."""
SLICE_S: Final = 0.001
"""A slice of slower rows ends after this time."""
SLICE_ROWS_MIN: Final = 32
"""Fewer are one slice at any speed, or a small read would become a long one whenever the process loses its core."""
ROW_BYTES: Final = max(1, SLICE_BYTES // SLICE_ROWS)
"""A row counts as one more for each of this number of bytes."""
LOOKUP_ROWS: Final = 4
"""A row for which another one is looked up or deleted counts as this many more."""


def no_report() -> None:
    """Do nothing."""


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


class Rows(Protocol):
    """Lookups in a store."""

    def get(self, key: bytes) -> bytes | None: ...


class Engine(Protocol):
    """Keys and values are bytes; keys are ordered bytewise."""

    on_progress: ProgressCallback
    """Called by every lookup, seek and write, and by scans once per `PROGRESS_ROWS`; set by the engine's owner."""

    @property
    def timings(self) -> Timings: ...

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

    def scan_for_damage(self) -> Iterator[tuple[bytes, bytes]]:
        """Return all pairs of a checkpoint, and raise as `scan` also for blocks that only a lookup would read."""
        ...

    def cursor(self, end: bytes) -> Rows:
        """Return lookups below `end` as of this call, for many keys in ascending order: it reads ahead.

        A scan would also read all deleted rows between two keys, in one step. It raises `Corruption` as `scan` does.
        """
        ...

    def seeker(self, end: bytes) -> Callable[[bytes], tuple[bytes, bytes] | None]:
        """Return a function that returns the first pair from a key on and below `end`, or None, as of this call.

        It raises `Corruption` as `scan` does. Drop it soon, because it holds memory.
        """
        ...

    def snapshot(self) -> Rows:
        """Return the rows as of this call. Those that change stay on the disk until it is dropped."""
        ...

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Apply all changes atomically (None deletes); visible immediately, durable after `flush`."""
        ...

    def flush(self) -> None:
        """Make all earlier writes durable. Can be called from another thread."""
        ...

    def checkpoint(self, path: str) -> Callable[[], bool]:
        """Begin a copy of the store as of this call, and return the function that completes it, in any thread.

        That function needs the directory `path`, empty or left by an earlier attempt, and raises `DiskFailed`. It
        returns False if later writes may be in the copy, which needs a write and a flush since this call. The copy is
        not durable, and shares files with the store: open it only for reading, and pass on only its `files`.
        """
        ...

    def files(self) -> list[str]:
        """Return the paths of the files of which a checkpoint consists; its directory can have others."""
        ...

    def compact_range(self, start: bytes | None, end: bytes | None) -> bool:
        """Free the space of deleted and overwritten keys, or return False. Can be called from another thread."""
        ...

    def needs_reopening(self) -> bool:
        """Return whether a merge has failed, after which no write works, and `UNREADABLE` would prevent the next."""
        ...

    def disk_bytes(self) -> int:
        """Return the approximate size of the store on disk."""
        ...

    def database_id(self) -> int:
        """Return a random number below 2**63 that a store shares with all its copies; 0 if it has none."""
        ...

    def close(self) -> None:
        """Flush and close. The engine cannot be used afterwards."""
        ...


def deletions(engine: Engine, start: bytes, end: bytes) -> dict[bytes, bytes | None]:
    """Return the changes that delete the few keys in `[start, end)`."""
    return dict.fromkeys(engine.scan_keys(start, end))


def delete_rows(engine: Engine, start: bytes, end: bytes) -> None:
    """Delete every key in `[start, end)`, in several writes if there are many."""
    keys = engine.scan_keys(start, end)
    while changes := [(key, None) for key in islice(keys, SLICE_ROWS)]:
        engine.write(changes)


def row_cost(size_bytes: int) -> int:
    """Return the number of small rows that take as long to read as one row of this size."""
    return 1 + size_bytes // ROW_BYTES


class SliceBudget:
    """Divides one scan into slices that cost as much as `rows` small rows, and take as long as those may."""

    def __init__(self, timings: Timings, rows: int = SLICE_ROWS) -> None:
        self._clock = timings.clock
        self._rows = rows
        self._ends_at = 0.0
        """0: the slice has had no row yet. Its time begins with the first, because others run between the slices."""
        self.spent = 0
        """What the current slice has cost so far, in small rows."""

    def is_spent_by(self, row: bytes | None, lookups: int = 0) -> bool:
        """Count a row, which is None if it was skipped, and its lookups. Return whether it ends its slice."""
        return self.is_spent_after((1 if row is None else row_cost(len(row))) + lookups * LOOKUP_ROWS)

    def is_spent_after(self, rows: int) -> bool:
        """Count work that costs as much as `rows` small rows. Return whether it ends its slice."""
        self.spent += rows
        now = self._clock()
        if not self._ends_at:
            self._ends_at = now + SLICE_S * max(1.0, self._rows / SLICE_ROWS)
        if self.spent < self._rows and (now < self._ends_at or self.spent < SLICE_ROWS_MIN):
            return False
        self.spent, self._ends_at = 0, 0.0
        return True


def further_steps(size_bytes: int) -> list[None]:
    """Return what a generator yields after a row of this size, if its caller counts each item as a small row."""
    return [None] * (size_bytes // ROW_BYTES)


def sorted_in_slices[T](
    items: list[T], key: Callable[[T], Any], *, reverse: bool = False, limit: int = 0, item_bytes: int = 0
) -> Generator[None, None, list[T]]:
    """Return what `sorted` returns, or its first `limit` items. `key` reads about `item_bytes` of each."""
    count = max(1, SLICE_ROWS // row_cost(item_bytes))
    limit = limit or len(items)
    runs: list[list[T]] = []
    for at in range(0, len(items), count):
        runs.append(sorted(items[at : at + count], key=key, reverse=reverse)[:limit])
        if count >= len(items):
            return runs[0]
        yield
    merged: list[T] = []
    in_order = islice(merge(*runs, key=key, reverse=reverse), limit)
    while part := list(islice(in_order, 1 + count // 2)):
        merged += part
        yield
    return merged
