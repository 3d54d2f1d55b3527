"""The one way of a response of any size from the applier to the gateway: a file in the directory `spool`.

The applier writes a large response to a file while it reads it, and sends only the file's name. The gateway opens the
file, removes its name, and reads a piece whenever the client has room for one. So neither process has the response in
memory, small responses pass it, and a slow client holds nothing of the store. The files are never synced, and most are
deleted before the kernel writes them to the disk.
Invariants: a spool takes half of `usable_bytes` at most, because of log and store; an error of the disk fails
only the response.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from protocol.errors import ClientError, DiskFailed, ErrorCode
from storage.engine.disk import Disk, DiskFile, PosixDisk
from storage.volumes import ALARM_RESERVES, RESERVES_PER_VOLUME_MIN, UNLIMITED_BYTES, volume_bytes

SPOOL_DIR: Final = "spool"
IN_MEMORY_BYTES_MAX: Final = 2 * 1024 * 1024
"""A response up to this size needs no file. It is above the default size of the largest value."""
_WRITE_BYTES_MIN: Final = 128 * 1024
"""Less than a slice, so that no turn writes what several have read."""
WHOLE_BYTES_MAX: Final = 48 * 1024 * 1024
FREE_BYTES_MIN: Final = 320 * 1024 * 1024
"""Room for the next file of the log above what raises NOSPACE (`storage.volumes`), or reads could stop the writes."""


def usable_bytes(disk: Disk) -> int:
    """Return the room for files that are not essential. A small volume has smaller reserves, and keeps less free."""
    reserve_bytes = (
        volume_bytes(disk.root) if isinstance(disk, PosixDisk) else UNLIMITED_BYTES
    ) // RESERVES_PER_VOLUME_MIN
    return disk.free_bytes() - min(FREE_BYTES_MIN, ALARM_RESERVES * reserve_bytes + reserve_bytes // 2)


class SpoolUnreadable(Exception):
    """A spool cannot be read. It is no `DiskFailed`, which would halt the node, because nothing durable is lost."""


class SpoolFile:
    """An open file without a name. Its space is freed by `close`, or when the last `Spooled` of it is gone."""

    def __init__(self, file: DiskFile) -> None:
        self._file: DiskFile | None = file
        self.on_close: Callable[[], None] | None = None

    def __del__(self) -> None:
        self.close()

    def close(self) -> None:
        """Free the file, also if it is still needed."""
        file, self._file = self._file, None
        if file is not None:
            file.close()
            if self.on_close is not None:
                self.on_close()

    @property
    def file(self) -> DiskFile:
        """The file; raises `SpoolUnreadable` after `close`."""
        if self._file is None:
            raise SpoolUnreadable("the file has lost its place to other clients")
        return self._file


class Spooled:
    """Bytes in a file, which are read when they are needed. Any number of streams can share them."""

    def __init__(self, source: SpoolFile, offset: int, size: int) -> None:
        self.source = source
        self._offset = offset
        self._size = size

    def __len__(self) -> int:
        return self._size

    def part(self, begin: int, end: int) -> Spooled:
        """Return the bytes from `begin` up to `end`, or up to the last, without reading them."""
        end = min(end, self._size)
        return Spooled(self.source, self._offset + begin, max(0, end - begin))

    def read(self) -> bytes:
        """Return all bytes; raise `SpoolUnreadable` if the disk fails."""
        try:
            data = self.source.file.read_at(self._offset, self._size)
        except DiskFailed as error:
            raise SpoolUnreadable(str(error)) from error
        if len(data) < self._size:
            raise SpoolUnreadable(f"{len(data)} of {self._size} bytes are in the file")
        return data


Body = bytes | Spooled
"""A response, or a part of one."""


def whole(body: Body) -> bytes:
    """Return a response in memory, for the few readers that cannot take it in pieces.

    Raises:
        ClientError: it exceeds `WHOLE_BYTES_MAX`, or cannot be read.
    """
    if isinstance(body, bytes):
        return body
    if len(body) > WHOLE_BYTES_MAX:
        raise ClientError(ErrorCode.RESPONSE_TOO_LARGE)
    try:
        return body.read()
    except SpoolUnreadable as error:
        raise ClientError(ErrorCode.SPOOL_FAILED) from error


def slice_of(body: Body, begin: int, end: int) -> Body:
    """Return `body` from `begin` up to `end`, or up to its last byte, without reading a file."""
    return body[begin:end] if isinstance(body, bytes) else body.part(begin, end)


def part_of(body: Body, begin: int, end: int) -> bytes:
    """As `slice_of`, but read the bytes."""
    return body[begin:end] if isinstance(body, bytes) else body.part(begin, end).read()


class SpoolDirectory:
    """The spools of a node, as one process sees them."""

    def __init__(self, disk: Disk, process: str) -> None:
        """`process` is a name that no other process of the node has or had, and makes the names of files unique."""
        self.disk = disk
        self._process = process
        self._files = 0

    def new_path(self) -> str:
        """Return the path for a new file. Raises `DiskFailed`."""
        self.disk.make_dir(SPOOL_DIR)
        self._files += 1
        return f"{SPOOL_DIR}/{self._process}.{self._files}"

    def create(self) -> SpoolFile:
        """Return a new file without a name, for this process. Raises `DiskFailed`."""
        path = self.new_path()
        file = SpoolFile(self.disk.open(path, create=True))
        self.remove(path)
        return file

    def write(self, file: SpoolFile, offset: int, data: bytes) -> None:
        """Write to a file; raise `DiskFailed` also if too little of the disk would remain."""
        if usable_bytes(self.disk) - len(data) < offset + len(data):
            raise DiskFailed(f"{SPOOL_DIR}: too little would be free for the log and the store")
        file.file.write_at(offset, data)

    def take(self, path: str) -> Spooled:
        """Return the content of a file, and remove its name. Raise `ClientError` if that fails."""
        try:
            source = SpoolFile(self.disk.open(path))
            self.remove(path)
            return Spooled(source, 0, source.file.size())
        except DiskFailed as error:
            raise ClientError(ErrorCode.SPOOL_FAILED) from error

    def untaken_bytes(self) -> int:
        """Return the size of the files that are being written, or are on their way to the gateway."""
        size = 0
        with suppress(DiskFailed):
            for name in self.disk.list(SPOOL_DIR):
                with suppress(DiskFailed), closing(self.disk.open(f"{SPOOL_DIR}/{name}")) as file:
                    size += file.size()
        return size

    def remove(self, path: str) -> None:
        with suppress(DiskFailed):
            self.disk.remove(path)

    def clear(self) -> None:
        """Remove all files that the gateway has not taken, after its restart or that of their writer."""
        for name in self.disk.list(SPOOL_DIR):
            self.remove(f"{SPOOL_DIR}/{name}")


class Spool:
    """Collects one response: in memory while it is small, then in a file."""

    def __init__(self, directory: SpoolDirectory, bytes_max: int, *, is_for_gateway: bool = False) -> None:
        """With `is_for_gateway`, the gateway takes the file after `finish`; otherwise this process, with `body`."""
        self.size = 0
        self._directory = directory
        self._is_for_gateway = is_for_gateway
        self._bytes_max = bytes_max
        self._pieces: list[bytes] = []
        self._written = 0
        self._path: str | None = None
        self._file: SpoolFile | None = None

    def write(self, piece: bytes) -> None:
        """Append bytes.

        Raises:
            ClientError: the response exceeds its limit, or the disk has no room for it. Call `discard` then.
        """
        self.size += len(piece)
        if self.size > self._bytes_max:
            raise ClientError(ErrorCode.RESPONSE_TOO_LARGE)
        self._pieces.append(piece)
        if self.size - self._written > (IN_MEMORY_BYTES_MAX if self._file is None else _WRITE_BYTES_MIN):
            self._flush()

    def finish(self) -> bytes | str:
        """Return a small response, or the path of the file of a large one. Raises as `write`."""
        if self._path is None:
            return b"".join(self._pieces)
        self._flush()
        self._file = None
        return self._path

    def body(self) -> Body:
        """Return the response to the process that has written it. Raises as `write`."""
        if self._file is None:
            return b"".join(self._pieces)
        self._flush()
        return Spooled(self._file, 0, self.size)

    def discard(self) -> None:
        """Delete what was written."""
        if self._path is not None:
            self._directory.remove(self._path)  # first, so that the file is freed by its close, which does not block
        self._pieces, self._file = [], None

    def _flush(self) -> None:
        directory = self._directory
        try:
            if self._file is None and self._is_for_gateway:
                self._path = directory.new_path()
                self._file = SpoolFile(directory.disk.open(self._path, create=True))
            elif self._file is None:
                self._file = directory.create()
            directory.write(self._file, self._written, b"".join(self._pieces))
        except DiskFailed as error:
            raise ClientError(ErrorCode.SPOOL_FAILED) from error
        self._pieces, self._written = [], self.size
