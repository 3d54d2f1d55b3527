"""Durable files, their times and mounts, for the client and for all code that has no `storage.engine.disk.Disk`.

`Path.exists`, its relatives and `Path.glob` take every error for absence, so data that cannot be read would count as
lost. Their replacements here raise `OSError` unless the file system says that there is no such file.
"""

import errno
import os
import stat
from pathlib import Path
from struct import Struct
from typing import IO, Any, Final

AT_FDCWD: Final = -100
STATX_BTIME: Final = 0x800
_STATX: Final = Struct("=I76xqI")
_ABSENT: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def _mode(path: Path, *, follow_symlinks: bool = True) -> int:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file has a null byte in its name
        return 0
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return 0


def exists(path: Path) -> bool:
    return _mode(path) != 0


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode(path))


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode(path))


def is_symlink(path: Path) -> bool:
    return stat.S_ISLNK(_mode(path, follow_symlinks=False))


def files_in(folder: Path, suffix: str = "") -> list[Path]:
    """Return the sorted entries of a folder whose names end with `suffix`; none if there is no such folder."""
    try:
        return sorted(each for each in folder.iterdir() if each.name.endswith(suffix))
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return []


def has_file(path: Path) -> bool:
    """Return whether `path` is a file, or has one at any depth."""
    return is_file(path) or any(map(has_file, files_in(path)))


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


def birth_ns(path: Path) -> int:
    """Return when a file was made, or 0 if that is unknown. Python does not have statx(2)."""
    import ctypes

    status, statx = ctypes.create_string_buffer(256), getattr(ctypes.CDLL(None), "statx", None)
    if statx is None or statx(AT_FDCWD, os.fsencode(path), 0, STATX_BTIME, status):
        return 0
    known, seconds, nanoseconds = _STATX.unpack_from(status)
    return int(seconds * 10**9 + nanoseconds) if known & STATX_BTIME else 0


def is_mount(folder: Path) -> bool:
    """Also for a bind mount within one file system: Linux compares the mounts before it refuses to rename `.`."""
    try:
        os.rename(f"{folder}/.", f"{folder.parent}/.")  # noqa: PTH104 - `Path` drops the dot
    except OSError as error:
        return error.errno == errno.EXDEV
    return False
