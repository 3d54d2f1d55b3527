"""Files that survive a power cut, for the client and for all code that has no `storage.engine.disk.Disk`."""

import os
from pathlib import Path
from typing import IO, Any


def sync_file(file: IO[Any]) -> None:
    """Make all that was written to an open file durable, but not its name."""
    file.flush()
    os.fsync(file.fileno())


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def publish(file: IO[Any], temporary: Path, path: Path) -> None:
    """Close the file at `temporary`, and rename it. After a crash `path` is as before, or has all of it."""
    sync_file(file)
    file.close()  # some network file systems store a file only now
    temporary.replace(path)
    sync_directory(path.parent)


def replace_file(path: Path, data: bytes, mode: int, like: os.stat_result | None = None) -> None:
    """Write `data` to `path` atomically, with the permissions `mode`, and the owner and group of `like`."""
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if like else mode), "wb") as file:
        if like is not None:
            os.fchown(file.fileno(), like.st_uid, like.st_gid)
            os.fchmod(file.fileno(), mode)
        file.write(data)
        publish(file, temporary, path)
