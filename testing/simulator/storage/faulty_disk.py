"""A disk with faults: slow syncs, a power cut between two operations, no space, and a sync that fails.

Without a fault it behaves like the disk that it wraps.
"""

import random
from collections.abc import Callable
from typing import Final

from protocol.errors import DiskFailed
from storage.engine.disk import Disk, DiskFile
from testing.simulator.runs.failures import PowerCut
from testing.simulator.storage.power_cut_disk import DiskFull

SYNC_US_MEANS: Final = (100, 300, 3000)
"""A seed chooses the mean duration of a sync from these, in addition to the minimum of 100 us."""


def sync_duration_us(rng: random.Random, mean_us: int) -> int:
    """Return the duration of a sync that does not stall."""
    return 100 + int(rng.expovariate(1.0) * mean_us)


class FaultyDisk:
    """Wraps a node's disk from one boot to the next power cut."""

    def __init__(self, disk: Disk, sync_latency_us: Callable[[], int]) -> None:
        self.disk = disk
        self.syncs = 0
        self.failed = False
        """A sync failed or the disk was full: an actor on this disk is allowed to halt."""
        self._sync_latency_us = sync_latency_us
        self._waited_us = 0
        self._operations_left: int | None = None
        self._fail_sync = False

    def cut_power_after(self, operations: int) -> None:
        """Cut the power before the operation that follows the next `operations` ones."""
        self._operations_left = operations

    def fail_next_sync(self) -> None:
        """Make the next sync of a file raise `DiskFailed`. Its data may be lost."""
        self._fail_sync = True

    def repair(self) -> None:
        """Cancel a scheduled power cut and a sync failure."""
        self._operations_left = None
        self._fail_sync = False

    def wait(self, duration_us: int) -> None:
        """Let the current turn or background job take longer."""
        self._waited_us += duration_us

    def take_waited_us(self) -> int:
        """Return the duration of all syncs since the last call."""
        waited, self._waited_us = self._waited_us, 0
        return waited

    def count_operation(self) -> None:
        """Count an operation that changes the disk.

        Raises:
            PowerCut: it is the one before which the power is cut.
        """
        if self._operations_left is not None:
            if self._operations_left == 0:
                raise PowerCut
            self._operations_left -= 1

    def synced(self) -> None:
        """Count one sync and its duration.

        Raises:
            DiskFailed: this sync must fail.
        """
        self.count_operation()
        self.syncs += 1
        self._waited_us += self._sync_latency_us()
        if self._fail_sync:
            self._fail_sync = False
            self.failed = True
            raise DiskFailed("simulated fault: sync failed")

    # --- methods of `storage.engine.disk.Disk` -----------------------------------------

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        if create:
            self.count_operation()
        return _FaultyFile(self, self.disk.open(path, create=create))

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""
        return self.disk.list(path)

    def exists(self, path: str) -> bool:
        return self.disk.exists(path)

    def free_bytes(self) -> int:
        return self.disk.free_bytes()

    def make_dir(self, path: str) -> None:
        self.count_operation()
        self.disk.make_dir(path)

    def rename(self, old: str, new: str) -> None:
        self.count_operation()
        self.disk.rename(old, new)

    def remove(self, path: str) -> None:
        self.count_operation()
        self.disk.remove(path)

    def remove_tree(self, path: str) -> None:
        self.count_operation()
        self.disk.remove_tree(path)

    def sync_dir(self, path: str) -> None:
        """Make the names in a directory durable."""
        self.count_operation()
        self._waited_us += self._sync_latency_us()
        self.disk.sync_dir(path)


class _FaultyFile:
    """One open file of a `FaultyDisk`."""

    def __init__(self, disk: FaultyDisk, file: DiskFile) -> None:
        self._disk = disk
        self._file = file

    def write_at(self, offset: int, data: bytes) -> None:
        self._disk.count_operation()
        try:
            self._file.write_at(offset, data)
        except DiskFull:
            self._disk.failed = True
            raise

    def read_at(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes at `offset`."""
        return self._file.read_at(offset, size)

    def drop_cache(self) -> None:
        self._file.drop_cache()

    def size(self) -> int:
        """Return the length in bytes."""
        return self._file.size()

    def truncate(self, size: int) -> None:
        self._disk.count_operation()
        self._file.truncate(size)

    def allocate(self, size: int) -> None:
        """Extend the file to at least `size` bytes."""
        self._disk.count_operation()
        try:
            self._file.allocate(size)
        except DiskFull:
            self._disk.failed = True
            raise

    def sync(self) -> None:
        """Make the content durable, if no failure was scheduled."""
        self._disk.synced()
        self._file.sync()

    def close(self) -> None:
        self._file.close()
