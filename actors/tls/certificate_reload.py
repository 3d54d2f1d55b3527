"""Loads certificates and revocation lists again when their files change, so that they are renewed without a restart.

Invariants:
* a connection uses the files as they were when its handshake began;
* files that cannot be used never replace ones that can;
* a context never changes after its first use, so that removed CAs and session tickets lose their effect.
"""

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

import structlog

from protocol.errors import ConfigError

Loaded = TypeVar("Loaded")
FileVersions = tuple[tuple[int, int, int, int] | None, ...]
"""Per file: the fields of `stat` that change when it is written or replaced; None if the file is missing."""


class Reloaded(Generic[Loaded]):
    """Something, such as a TLS context, that is replaced when one of its files changes. Threads can share it.

    Args:
        make: returns a new one.
        files: the names of the files that `make` reads; empty names are ignored.
        count: increases a counter by one.
        listener: the name of the port or the links, for the log.

    Raises:
        ConfigError: `make` cannot use a file.
    """

    def __init__(
        self, make: Callable[[], Loaded], files: Iterable[str], count: Callable[[str], None], listener: str
    ) -> None:
        self._make = make
        self._count = count
        self._log = structlog.get_logger().bind(listener=listener)
        self._files = tuple(Path(name) for name in files if name)
        self._lock = threading.Lock()
        self._loaded_versions = self._file_versions()
        self._loaded = make()

    def _file_versions(self) -> FileVersions:
        file_versions: list[tuple[int, int, int, int] | None] = []
        for path in self._files:
            entry = None
            with suppress(OSError):
                status = path.stat()
                entry = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
            file_versions.append(entry)
        return tuple(file_versions)

    def current(self) -> Loaded:
        """Return the one for new connections; reload files that have changed."""
        with self._lock:
            file_versions = self._file_versions()
            if file_versions != self._loaded_versions:
                self._loaded_versions = file_versions
                self._reload()
            return self._loaded

    def _reload(self) -> None:
        try:
            self._loaded = self._make()
        except ConfigError as error:
            # Usually only one file of a pair has been replaced; the next change triggers another reload.
            self._count("actd_tls_reloads_failed_total")
            self._log.warning("tls_reload_failed", reason=str(error))
        else:
            self._count("actd_tls_reloads_total")
            self._log.info("tls_reloaded", files=[str(path) for path in self._files])
