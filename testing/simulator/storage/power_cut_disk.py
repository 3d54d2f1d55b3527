"""A disk in memory that may lose unsynced data in a power cut.

A file's content is durable after its `sync`; before that each write may survive, be lost, or be torn at sector
boundaries. Name changes are journaled: a crash keeps a prefix of the unsynced ones, and `sync_dir` makes all of them
durable up to the last one in that directory. Invariant: what `storage.engine.disk` defines as durable
survives every crash.
"""

import random
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from protocol.errors import DiskFailed

SECTOR_BYTES: Final = 512


class DiskFull(DiskFailed):
    """A write for which there was no space."""


@dataclass(slots=True)
class Inode:
    """One file's content: as processes see it, as it is durable, and the changes between the two."""

    seen: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    unsynced: list[tuple[int, bytes | None]] = field(default_factory=list)
    """Writes as (offset, data), truncations and extensions as (size, None)."""


DIRECTORY: Final = Inode()
"""The inode of all directories, which have no content."""

Names = dict[str, Inode]


@dataclass(slots=True)
class NameChange:
    """One change of names, and the directories whose sync makes it durable."""

    apply: Callable[[Names], None]
    waits_for: set[str]


def _parent(path: str) -> str:
    return path.rpartition("/")[0]


def _write(content: bytearray, offset: int, data: bytes) -> None:
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def _resize(content: bytearray, size: int) -> None:
    if len(content) > size:
        del content[size:]
    else:
        content.extend(bytes(size - len(content)))


class SimFile:
    """One open file; see `storage.engine.disk.DiskFile`."""

    def __init__(self, disk: SimDisk, path: str, inode: Inode) -> None:
        self._disk = disk
        self._path = path
        self._inode = inode

    def write_at(self, offset: int, data: bytes) -> None:
        self._disk.charge(self._path, offset + len(data) - len(self._inode.seen))
        self._inode.unsynced.append((offset, bytes(data)))
        _write(self._inode.seen, offset, data)

    def read_at(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes at `offset`."""
        return bytes(self._inode.seen[offset : offset + size])

    def drop_cache(self) -> None:
        """Do nothing: damage shows in the cache too."""

    def size(self) -> int:
        """Return the length in bytes."""
        return len(self._inode.seen)

    def truncate(self, size: int) -> None:
        self._inode.unsynced.append((size, None))
        _resize(self._inode.seen, size)

    def allocate(self, size: int) -> None:
        """Extend the file to at least `size` bytes."""
        if size > len(self._inode.seen):
            self._disk.charge(self._path, size - len(self._inode.seen))
            self.truncate(size)

    def sync(self) -> None:
        inode = self._inode
        for offset, data in inode.unsynced:
            if data is None:
                _resize(inode.durable, offset)
            else:
                _write(inode.durable, offset, data)
        inode.unsynced.clear()

    def close(self) -> None:
        """Do nothing: there are no resources."""


class SimDisk:
    """A directory tree in memory; see `storage.engine.disk.Disk`."""

    def __init__(self, rng: random.Random, capacity_bytes: int | None = None) -> None:
        self._rng = rng
        self._names: Names = {"": DIRECTORY}
        self._durable: Names = {"": DIRECTORY}
        self._changes: list[NameChange] = []
        self.capacity_bytes = capacity_bytes

    def charge(self, path: str, more_bytes: int) -> None:
        """Raise `DiskFull` if `more_bytes` exceed the capacity."""
        if self.capacity_bytes is None or more_bytes <= 0:
            return
        if self.used_bytes() + more_bytes > self.capacity_bytes:
            raise DiskFull(f"write {path}: No space left on device")

    def used_bytes(self) -> int:
        return sum(len(inode.seen) for inode in self._names.values())

    def free_bytes(self) -> int:
        return sys.maxsize if self.capacity_bytes is None else self.capacity_bytes - self.used_bytes()

    def open(self, path: str, *, create: bool = False) -> SimFile:
        inode = self._names.get(path)
        if inode is None:
            if not create:
                raise DiskFailed(f"open {path}: No such file or directory")
            self._need_directory(_parent(path))
            inode = Inode()
            self._change({_parent(path)}, _adding(path, inode))
        if inode is DIRECTORY:
            raise DiskFailed(f"open {path}: Is a directory")
        return SimFile(self, path, inode)

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""
        return sorted(name.rpartition("/")[2] for name in self._names if name and _parent(name) == path)

    def exists(self, path: str) -> bool:
        return path in self._names

    def make_dir(self, path: str) -> None:
        if path in self._names:
            return
        if _parent(path):
            self.make_dir(_parent(path))
        self._change({_parent(path)}, _adding(path, DIRECTORY))

    def rename(self, old: str, new: str) -> None:
        """Rename a file or a directory atomically."""
        if old not in self._names:
            raise DiskFailed(f"rename {old}: No such file or directory")
        if self._names[old] is DIRECTORY and self.list(new):
            raise DiskFailed(f"rename {old}: Directory not empty")
        self._need_directory(_parent(new))
        self._change({_parent(old), _parent(new)}, _moving(old, new))

    def remove(self, path: str) -> None:
        inode = self._names.get(path)
        if inode is None or inode is DIRECTORY:
            raise DiskFailed(f"remove {path}: No such file or directory")
        self._change({_parent(path)}, _removing(path))

    def remove_tree(self, path: str) -> None:
        """Remove a directory and its contents, one name after the other, as `rmtree` does."""
        inside = sorted((name for name in self._names if name.startswith(f"{path}/")), reverse=True)
        for name in [*inside, path]:
            if name in self._names:
                self._change({_parent(name)}, _removing(name))

    def sync_dir(self, path: str) -> None:
        """Make the names in a directory durable, and all earlier changes in the journal."""
        path = "" if path == "." else path
        self._need_directory(path)
        durable_count = 0
        for position, change in enumerate(self._changes):
            change.waits_for.discard(path)
            if not change.waits_for:
                durable_count = position + 1
        for change in self._changes[:durable_count]:
            change.apply(self._durable)
        del self._changes[:durable_count]

    def crash(self) -> None:
        """Cut the power: unsynced changes survive in part."""
        for change in self._changes[: self._rng.randint(0, len(self._changes))]:
            change.apply(self._durable)
        self._changes.clear()
        for path in sorted(self._durable):
            inode = self._durable[path]
            if inode is not DIRECTORY and inode.unsynced:
                self._lose_unsynced_writes(inode)
        self._names = dict(self._durable)

    def files(self) -> dict[str, bytes | None]:
        """Return a copy of all files by path; None for a directory."""
        return {path: None if inode is DIRECTORY else bytes(inode.seen) for path, inode in self._names.items() if path}

    def replace_files(self, files: dict[str, bytes | None]) -> None:
        """Make the disk have exactly these files, durably. No file may be open."""
        self._names = {"": DIRECTORY}
        for path, data in files.items():
            self._names[path] = DIRECTORY if data is None else Inode(bytearray(data), bytearray(data))
        self._durable = dict(self._names)
        self._changes.clear()

    def flip_bit(self, path: str, offset: int) -> None:
        """Flip a random bit of one byte on the disk."""
        self.flip_bits(path, offset, 1 << self._rng.randrange(8))

    def flip_bits(self, path: str, offset: int, mask: int) -> Callable[[], None]:
        """Flip the bits of `mask` in one byte; return a function that flips them back, unless the file is written."""
        inode = self._names[path]

        def flip() -> None:
            inode.seen[offset] ^= mask
            inode.durable[offset : offset + 1] = inode.seen[offset : offset + 1]

        flip()
        return flip

    def _lose_unsynced_writes(self, inode: Inode) -> None:
        for offset, data in inode.unsynced:
            fate = self._rng.randrange(3)
            if data is None:
                if fate:
                    _resize(inode.durable, offset)
            elif fate == 0:
                _write(inode.durable, offset, data)
            elif fate == 1:
                self._tear(inode.durable, offset, data)
        inode.unsynced.clear()
        inode.seen = bytearray(inode.durable)

    def _tear(self, content: bytearray, offset: int, data: bytes) -> None:
        """Write only some of the sectors that `data` touches."""
        start = 0
        while start < len(data):
            end = min(len(data), start + SECTOR_BYTES - (offset + start) % SECTOR_BYTES)
            if self._rng.randrange(2):
                _write(content, offset + start, data[start:end])
            start = end

    def _need_directory(self, path: str) -> None:
        if self._names.get(path) is not DIRECTORY:
            raise DiskFailed(f"{path}: No such file or directory")

    def _change(self, parents: set[str], apply: Callable[[Names], None]) -> None:
        apply(self._names)
        self._changes.append(NameChange(apply, set(parents)))


def _adding(path: str, inode: Inode) -> Callable[[Names], None]:
    def apply(names: Names) -> None:
        names[path] = inode

    return apply


def _removing(path: str) -> Callable[[Names], None]:
    def apply(names: Names) -> None:
        names.pop(path, None)

    return apply


def _moving(old: str, new: str) -> Callable[[Names], None]:
    def apply(names: Names) -> None:
        for name in [name for name in names if name == old or name.startswith(f"{old}/")]:
            names[new + name.removeprefix(old)] = names.pop(name)

    return apply
