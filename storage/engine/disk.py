"""The file system operations that actd uses: `Disk` states their durability guarantees, `PosixDisk` implements them.

`PosixDisk` and the simulator's `SimDisk` pass the same contract test. Paths are relative to the node's data directory
and use "/". An `OSError` becomes `DiskFailed` with the path in its text.

Invariant: a file whose sync failed is neither written nor synced again, because the page cache can differ from the
disk.
"""

import errno
import mmap
import os
import shutil
from _thread import start_new_thread
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from time import perf_counter
from typing import Any, Final, Protocol

from protocol.errors import DiskFailed
from protocol.files import exists, is_symlink

_FREED_AT_ONCE_BYTES_MAX: Final = 8 << 20
MEDIUM_ERRORS: Final = (errno.EIO, errno.ENODATA, errno.EILSEQ)
"""What Linux answers to the read of a bad sector."""
DISK_HINTS: Final = {
    errno.ENOSPC: "the disk is full: make room, then start this node again",
    errno.EDQUOT: "the quota of this user is used up: make room, then start this node again",
    errno.EROFS: "the file system is mounted read-only",
}
"""Remedies for disk errors, by errno."""


class DiskFile(Protocol):
    """One open file."""

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data`; durable after `sync`. Raises `DiskFailed`."""
        ...

    def read_at(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes; fewer only at the end of the file."""
        ...

    def drop_cache(self) -> None:
        """Let the next reads of what is synced come from the device."""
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


def read_file(disk: Disk, path: str) -> bytes | None:
    """Return the content of a small file, or None if there is none.

    For a bad sector, which fails twice, it is the text of the error, so that a note stops a member no more than if its
    bytes were wrong. Any other failure raises `DiskFailed`.
    """
    if not disk.exists(path):
        return None
    with closing(disk.open(path)) as file:
        with suppress(DiskFailed):
            return file.read_at(0, file.size())
        try:
            return file.read_at(0, file.size())
        except DiskFailed as error:
            if not is_of_medium(error):
                raise
            return str(error).encode()


def is_of_medium(error: DiskFailed) -> bool:
    """Return whether a read has failed as that of a bad sector does."""
    return isinstance(error.__cause__, OSError) and error.__cause__.errno in MEDIUM_ERRORS


def write_file(disk: Disk, path: str, data: bytes) -> None:
    """Replace a small file atomically and durably."""
    file = disk.open(f"{path}.new", create=True)
    try:
        file.truncate(0)
        file.write_at(0, data)
        file.sync()
    finally:
        file.close()
    disk.rename(f"{path}.new", path)
    disk.sync_dir(path.rpartition("/")[0] or ".")


def _failed(action: str, path: Path, error: OSError) -> DiskFailed:
    text = f"{action} {path}: {error.strerror or error}"
    hint = DISK_HINTS.get(error.errno or 0)
    return DiskFailed(f"{text} ({hint})" if hint else text)


class PosixFile:
    """One open file; see `DiskFile`."""

    def __init__(
        self,
        path: Path,
        descriptor: int,
        observe_sync: Callable[[float], None] | None,
        observe_write: Callable[[float], None] | None = None,
        system: Any = os,
    ) -> None:
        self._system = system
        self._path = path
        self._descriptor = descriptor
        self._observe_sync = observe_sync
        self._observe_write = observe_write
        self._sync_failed = False

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`."""
        self._refuse_after_failed_sync()
        began = perf_counter()
        try:
            written = self._system.pwrite(self._descriptor, data, offset)
            while written < len(data):
                written += self._system.pwrite(self._descriptor, memoryview(data)[written:], offset + written)
        except OSError as error:
            raise _failed("write", self._path, error) from error
        if self._observe_write is not None:
            self._observe_write(perf_counter() - began)

    def read_at(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes at `offset`."""
        try:
            data = os.pread(self._descriptor, size, offset)
            # One call reads at most 2 GiB, and a signal can interrupt it. Only an empty result is the end of the file.
            while len(data) < size and (more := os.pread(self._descriptor, size - len(data), offset + len(data))):
                data += more
        except OSError as error:
            raise _failed("read", self._path, error) from error
        return data

    def drop_cache(self) -> None:
        with suppress(OSError):  # it is only advice
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def size(self) -> int:
        try:
            return os.fstat(self._descriptor).st_size
        except OSError as error:
            raise _failed("stat", self._path, error) from error

    def truncate(self, size: int) -> None:
        try:
            os.ftruncate(self._descriptor, size)
        except OSError as error:
            raise _failed("truncate", self._path, error) from error

    def allocate(self, size: int) -> None:
        try:
            self._system.posix_fallocate(self._descriptor, 0, size)
        except OSError as error:
            raise _failed("allocate", self._path, error) from error

    def sync(self) -> None:
        self._refuse_after_failed_sync()
        began = perf_counter()
        try:
            self._system.fdatasync(self._descriptor)
        except OSError as error:
            self._sync_failed = True
            raise _failed("sync", self._path, error) from error
        if self._observe_sync is not None:
            self._observe_sync(perf_counter() - began)

    def close(self) -> None:
        """Close the file. That frees one without a name, for about 0.1 ms per MB, so a thread closes a large one."""
        status = os.fstat(self._descriptor)
        if status.st_nlink == 0 and status.st_size > _FREED_AT_ONCE_BYTES_MAX:
            # `Thread.start` waits for the thread and takes locks, and the garbage collector can call this anywhere.
            start_new_thread(os.close, (self._descriptor,))
        else:
            os.close(self._descriptor)

    def _refuse_after_failed_sync(self) -> None:
        if self._sync_failed:
            raise DiskFailed(f"sync {self._path}: failed before and is not retried; written data may be lost")


class PosixDisk:
    """A directory tree below `root`; see `Disk`.

    `observe_sync` and `observe_write` are called with the seconds that each sync and each write of a file took.
    `system` has the calls that change files, like module `os`; tests replace it.
    """

    def __init__(
        self,
        root: Path,
        observe_sync: Callable[[float], None] | None = None,
        observe_write: Callable[[float], None] | None = None,
        system: Any = os,
    ) -> None:
        self.root = root
        self._system = system
        self._observe_sync = observe_sync
        self._observe_write = observe_write

    def open(self, path: str, *, create: bool = False) -> PosixFile:
        full = self.root / path
        try:
            descriptor = os.open(full, os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0), 0o600)
        except OSError as error:
            raise _failed("open", full, error) from error
        return PosixFile(full, descriptor, self._observe_sync, self._observe_write, self._system)

    def list(self, path: str) -> list[str]:
        try:
            return sorted(entry.name for entry in (self.root / path).iterdir())
        except FileNotFoundError:
            return []
        except OSError as error:
            raise _failed("list", self.root / path, error) from error

    def exists(self, path: str) -> bool:
        try:
            return exists(self.root / path)
        except OSError as error:
            raise _failed("stat", self.root / path, error) from error

    def free_bytes(self) -> int:
        """Return the free space of the file system, without what it reserves for root."""
        try:
            return shutil.disk_usage(self.root).free
        except OSError as error:
            raise _failed("stat", self.root, error) from error

    def make_dir(self, path: str) -> None:
        try:
            self._target(path).mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise _failed("make directory", self.root / path, error) from error

    def rename(self, old: str, new: str) -> None:
        try:
            self._target(old).rename(self._target(new))
        except OSError as error:
            raise _failed("rename", self.root / old, error) from error

    def remove(self, path: str) -> None:
        try:
            (self.root / path).unlink()
        except OSError as error:
            raise _failed("remove", self.root / path, error) from error

    def remove_tree(self, path: str) -> None:
        try:
            shutil.rmtree(self._target(path))
        except FileNotFoundError:
            return
        except OSError as error:
            raise _failed("remove", self.root / path, error) from error

    def _target(self, path: str) -> Path:
        """Return the path of a directory. It or a parent can be a link to a directory that does not exist yet."""
        full = self.root / path
        has_link = any(is_symlink(self.root / each) for each in (Path(path), *Path(path).parents) if each.name)
        return full.resolve() if has_link else full  # a relative root stays the same directory when it is mounted over

    def sync_dir(self, path: str) -> None:
        """Make the names in a directory durable, and those of the directories to which it has links."""
        full = self.root / path
        try:
            linked = [Path(entry.path).resolve().parent for entry in os.scandir(full) if entry.is_symlink()]
            for directory in (full, *filter(exists, linked)):  # a link can lead to a volume that is lost
                descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    self._system.fsync(descriptor)
                finally:
                    os.close(descriptor)
        except OSError as error:
            raise _failed("sync", full, error) from error


def mapped(path: Path) -> memoryview:
    """Return the content of a file, which is read only where it is used."""
    with path.open("rb") as file:
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
