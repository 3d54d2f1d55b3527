"""The file system operations that actd uses, as a protocol with their durability guarantees.

`PosixDisk` and `testing.simulator.storage.power_cut_disk.SimDisk` pass the same contract test. Paths are relative to
the node's data directory and use "/".
"""

from typing import Protocol


class DiskFile(Protocol):
    """One open file."""

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data`; durable after `sync`. Raises `DiskFailed`."""
        ...

    def read_at(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes; fewer only at the end of the file."""
        ...

    def size(self) -> int:
        """Return the length of the file in bytes."""
        ...

    def truncate(self, size: int) -> None:
        """Shorten the file, or extend it with zeros; durable after `sync`."""
        ...

    def allocate(self, size: int) -> None:
        """Reserve disk blocks up to `size`, so that later writes need no metadata and do not fail on a full disk."""
        ...

    def sync(self) -> None:
        """Make everything written to this file durable (fdatasync).

        Raises `DiskFailed`. Do not call it on this file again after that, because the page cache can differ from the
        disk.
        """
        ...

    def close(self) -> None:
        """Close the file; does not make it durable."""
        ...


class Disk(Protocol):
    """A directory tree that loses unsynced changes in a power failure."""

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        """Open for reading and writing. The name of a new file is durable after `sync_dir` of its parent."""
        ...

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory; empty if it does not exist."""
        ...

    def exists(self, path: str) -> bool: ...

    def free_bytes(self) -> int:
        """Return how many more bytes can be written."""
        ...

    def make_dir(self, path: str) -> None:
        """Create a directory and its parents; the name is durable after `sync_dir` of the parent."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename atomically; durable after `sync_dir` of both parents."""
        ...

    def remove(self, path: str) -> None:
        """Remove a file; durable after `sync_dir`."""
        ...

    def remove_tree(self, path: str) -> None:
        """Remove a directory with its content, if it exists."""
        ...

    def sync_dir(self, path: str) -> None:
        """Make created, renamed and removed names in `path` durable."""
        ...
