"""A log file that is renamed when it is full: etcd's --enable-log-rotation.

All processes of a node write to the file. The one that fills it renames it; the others continue in the new file after
their next line. No line is lost or divided.
"""

import os
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from actors.runtime.logs import open_log
from config.flags.translation import LogRotation
from protocol.files import exists

TIME_FORMAT: Final = "%Y-%m-%dT%H-%M-%S.%f"
"""The time in the names of old files, as in etcd's, but with microseconds."""


class RotatingLog:
    """The part of a text file that a logger uses."""

    def __init__(self, path: Path, rotation: LogRotation) -> None:
        """Open the file.

        Raises:
            OSError: it cannot be written.
        """
        self._path = path
        self._rotation = rotation
        self._file = open_log(path)

    def write(self, text: str) -> int:
        return self._file.write(text)

    def flush(self) -> None:
        """End a line. If the file is full or was renamed, open a new one for the next line."""
        self._file.flush()
        with suppress(OSError):  # for example a read-only directory: the old file is used on
            self._open_new_file_if_needed()

    def isatty(self) -> bool:
        return False

    def close(self) -> None:
        self._file.close()

    def _open_new_file_if_needed(self) -> None:
        own = os.fstat(self._file.fileno())
        is_current = exists(self._path) and os.path.samestat(own, self._path.stat())
        if is_current and own.st_size < self._rotation.bytes_max:
            return
        if is_current:
            now = datetime.now().astimezone() if self._rotation.local_time else datetime.now(UTC)
            self._path.rename(self._path.with_stem(f"{self._path.stem}-{now.strftime(TIME_FORMAT)}"))
            self._remove_old_files()
        new_file = open_log(self._path)
        os.fchmod(new_file.fileno(), own.st_mode & 0o777)
        self._file.close()
        self._file = new_file

    def _remove_old_files(self) -> None:
        name = re.compile(rf"{re.escape(self._path.stem)}-\d{{4}}-\d\d-\d\dT[\d.-]+{re.escape(self._path.suffix)}")
        old = sorted(path for path in self._path.parent.iterdir() if name.fullmatch(path.name))
        surplus = old[: -self._rotation.files_max] if self._rotation.files_max else []
        if self._rotation.days_max:
            oldest = (datetime.now(UTC) - timedelta(days=self._rotation.days_max)).timestamp()
            surplus += [path for path in old if path.stat().st_mtime < oldest]
        for path in surplus:
            path.unlink(missing_ok=True)  # another process can remove it too
