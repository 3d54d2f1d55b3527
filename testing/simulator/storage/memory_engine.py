"""A storage engine in memory that writes an image to the simulated disk.

As in RocksDB without its log, writes are lost in a crash if they were not flushed. The image is replaced by a rename,
so that a power cut leaves the old one or the new one. Every row that is read or written costs virtual time.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from typing import Any
from weakref import WeakSet

import google_crc32c
import msgpack

from protocol.errors import DiskFailed, StoreDamaged
from storage.engine.disk import Disk
from storage.engine.engine import PROGRESS_ROWS, ProgressCallback, Rows, Timings, no_report
from testing.simulator.cpu import ROW_DELETE_US, ROW_LOOKUP_US, ROW_PUT_US, ROW_SCAN_US, Cpu, timeless_cpu

IMAGE = "image"
_PARTIAL = "image.partial"
UNREADABLE = b"\xffdamaged block of "
"""A row that begins so stands for a block with a wrong checksum: it is copied with the files, and its reads fail."""


class SimEngine:
    """A sorted dict with a durable image in the directory `path`."""

    def __init__(
        self, disk: Disk, path: str, on_read: Callable[[bytes], None] = lambda _key: None, cpu: Cpu | None = None
    ) -> None:
        """`on_read` gets the key of each row that `get` or `scan` reads, and can raise. `cpu` is charged the work."""
        cpu = cpu or timeless_cpu()
        self._on_read = on_read
        self._cpu = cpu
        self._charge = cpu.charge_row
        self.timings = Timings(cpu.clock)
        self.on_progress: ProgressCallback = no_report
        self._disk = disk
        self._path = path
        self._closed = False
        self._writes = self._flushed_writes = 0
        self._scans: WeakSet[_Scan] = WeakSet()
        self._values: dict[bytes, bytes] = {}
        if not disk.exists(path):
            disk.make_dir(path)
            disk.sync_dir(_parent(path))
        if disk.exists(f"{path}/{IMAGE}"):
            self._values = _read_image(disk, f"{path}/{IMAGE}")
        self._keys = sorted(self._values)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        assert not self._closed, "the engine is closed"
        self.on_progress()
        self._on_read(key)
        value = self._values.get(key)
        self._charge(ROW_LOOKUP_US, key, value)
        return None if value is None else _checked(key, value)

    @property
    def rows(self) -> Mapping[bytes, bytes]:
        """All rows, for the checkers: to look at them costs no time, and meets no fault."""
        return self._values

    def classify_error(self, error: Exception) -> Exception:
        """Return the error unchanged: this engine has no errors of its own."""
        return error

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Return the pairs of the range as they are now."""
        assert not self._closed, "the engine is closed"
        keys = self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, end)]
        if reverse:
            keys.reverse()
        self._cpu.charge(ROW_LOOKUP_US)
        scan = _Scan(keys, self._values, self.on_progress, self._on_read, self._charge)
        self._scans.add(scan)
        return scan

    def scan_keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        assert not self._closed, "the engine is closed"
        self._cpu.charge(ROW_LOOKUP_US)
        return self._reported(self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, end)])

    def scan_for_damage(self) -> Iterator[tuple[bytes, bytes]]:
        return self.scan(b"", b"\xff")

    def cursor(self, end: bytes) -> Rows:
        return self.snapshot()

    def seeker(self, end: bytes) -> Callable[[bytes], tuple[bytes, bytes] | None]:
        """Return a function that finds pairs as they are now."""
        self.on_progress()
        pairs = [(key, self._values[key]) for key in self._keys[: bisect_left(self._keys, end)]]

        def first_from(key: bytes) -> tuple[bytes, bytes] | None:
            self.on_progress()
            place = bisect_left(pairs, (key, b""))
            pair = pairs[place] if place < len(pairs) else None
            self._charge(ROW_LOOKUP_US, key, pair[1] if pair else None)
            return None if pair is None else (pair[0], _checked(*pair))

        return first_from

    def snapshot(self) -> Rows:
        frozen = copy(self)
        frozen._values = dict(self._values)
        return frozen

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Apply `changes` atomically."""
        assert not self._closed, "the engine is closed"
        self._pin_scans()
        self.on_progress()
        self._writes += 1
        self._cpu.has_written = True
        for key, value in changes:
            if value is None:
                self._charge(ROW_DELETE_US, key)
                if self._values.pop(key, None) is not None:
                    del self._keys[bisect_left(self._keys, key)]
            else:
                self._charge(ROW_PUT_US, key, value)
                if key not in self._values:
                    insort(self._keys, key)
                self._values[key] = value

    def flush(self) -> None:
        """Write the durable image."""
        assert not self._closed, "the engine is closed"
        self._flushed_writes = self._writes
        self._write_image(self._path, self._image())

    def checkpoint(self, path: str) -> Callable[[], bool]:
        """Return the function that writes an image of the current state, or of a later one that was flushed."""
        image, writes = self._image(), self._writes
        self._flushed_writes = writes  # in RocksDB each checkpoint begins a flush

        def complete() -> bool:
            is_exact = self._flushed_writes <= writes
            self._write_image(path, image if is_exact else self._image())
            return is_exact

        return complete

    def files(self) -> list[str]:
        if not self._disk.exists(f"{self._path}/{IMAGE}"):
            raise DiskFailed(f"{self._path} has no image")
        return [f"{self._path}/{IMAGE}"]

    def compact_range(self, start: bytes | None, end: bytes | None) -> bool:
        """Do nothing: deleted keys take no space."""
        assert start is None or end is None or start <= end, "the start is after the end"
        return True

    def needs_reopening(self) -> bool:
        return False  # it merges nothing

    def disk_bytes(self) -> int:
        """Return the size of all keys and values."""
        return sum(len(key) + len(value) for key, value in self._values.items())

    def database_id(self) -> int:
        return 0  # each simulated release notes the source of a copy

    def close(self) -> None:
        """Flush and close."""
        self.flush()
        self._pin_scans()
        self._closed = True

    def _reported(self, keys: list[bytes]) -> Iterator[bytes]:
        for position, key in enumerate(keys):
            if position % PROGRESS_ROWS == 0:
                self.on_progress()
            self._charge(ROW_SCAN_US, key)
            yield key

    def _pin_scans(self) -> None:
        """Copy the remaining values of open scans before a change."""
        for scan in list(self._scans):
            scan.pin()
        self._scans.clear()

    def _image(self) -> bytes:
        body: bytes = msgpack.packb([part for key in self._keys for part in (key, self._values[key])])
        return int(google_crc32c.value(body)).to_bytes(4, "big") + body

    def _write_image(self, path: str, data: bytes) -> None:
        disk = self._disk
        if disk.exists(f"{path}/{_PARTIAL}"):
            disk.remove(f"{path}/{_PARTIAL}")
        file = disk.open(f"{path}/{_PARTIAL}", create=True)
        try:
            file.write_at(0, data)
            file.sync()
        finally:
            file.close()
        disk.rename(f"{path}/{_PARTIAL}", f"{path}/{IMAGE}")
        disk.sync_dir(path)


class _Scan:
    """An iterator over a range. It reads the current values until the store changes, and then its own copy."""

    __slots__ = ("__weakref__", "_charge", "_keys", "_on_progress", "_on_read", "_position", "_values")

    def __init__(
        self,
        keys: list[bytes],
        values: dict[bytes, bytes],
        on_progress: ProgressCallback,
        on_read: Callable[[bytes], None],
        charge: Callable[[float, bytes, bytes], None],
    ) -> None:
        self._charge = charge
        self._on_progress = on_progress
        self._on_read = on_read
        self._keys = keys
        self._values = values
        self._position = 0

    def __iter__(self) -> _Scan:
        return self

    def __next__(self) -> tuple[bytes, bytes]:
        if self._position == len(self._keys):
            raise StopIteration
        if self._position % PROGRESS_ROWS == 0:
            self._on_progress()
        key = self._keys[self._position]
        self._on_read(key)
        self._position += 1
        value = self._values[key]
        self._charge(ROW_SCAN_US, key, value)
        return key, _checked(key, value)

    def pin(self) -> None:
        """Copy the values that are still to be returned."""
        self._values = {key: self._values[key] for key in self._keys[self._position :]}

    def close(self) -> None:
        self._keys = []
        self._values = {}
        self._position = 0


def _checked(key: bytes, value: bytes) -> bytes:
    if value.startswith(UNREADABLE):
        raise StoreDamaged(f"the block with {key!r} has a wrong checksum")
    return value


def _parent(path: str) -> str:
    parent, _, _ = path.rpartition("/")
    return parent or "."


def _read_image(disk: Disk, path: str) -> dict[bytes, bytes]:
    file = disk.open(path)
    try:
        data = file.read_at(0, file.size())
    finally:
        file.close()
    if google_crc32c.value(data[4:]).to_bytes(4, "big") != data[:4]:
        raise StoreDamaged(f"{path}: checksum does not match")
    flat: list[Any] = msgpack.unpackb(data[4:])
    return dict(zip(flat[::2], flat[1::2], strict=True))
