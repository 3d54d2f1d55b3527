"""The limit on the files of large responses that their clients have not read yet (`storage.spool`).

Invariant: they take at most half of the disk's spare room, also when the store grows, so readers cannot fill the disk.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import ReferenceType, ref

from actors.gateway.core.sharing import Holder, SharedLimit
from protocol.errors import ClientError, DiskFailed, ErrorCode
from protocol.node import NodeIdentity
from storage.engine.disk import Disk
from storage.spool import (
    WHOLE_BYTES_MAX,
    Body,
    Spool,
    SpoolDirectory,
    Spooled,
    SpoolFile,
    SpoolUnreadable,
    usable_bytes,
)

SPOOL_FILES_MAX: Final = 1000
"""Each file needs a descriptor, so it counts at least as this part of the limit."""
UNREAD_IN_MEMORY_BYTES_MAX: Final = 4 * 1024 * 1024
"""Responses that one connection keeps in memory; the applier can be much faster than a client that does read."""
SPILLED_BYTES_MIN: Final = 4096
SPILL_FILE_BYTES: Final = 16 * 1024 * 1024
"""Its further responses share files of about this size."""


class ClientSpools:
    """Counts a file for its client until the last reference to it is gone, wherever in a transport that is."""

    def __init__(self, directory: SpoolDirectory, bytes_max: int) -> None:
        self.directory = directory
        self.headroom_bytes = 0
        """What must stay free for deletions, or NOSPACE is raised."""
        self._bytes_max = bytes_max
        self._limit: SharedLimit[int] = SharedLimit(bytes_max, self._evict)
        self._files: dict[int, ReferenceType[SpoolFile]] = {}
        self._last_number = 0
        self._closed: list[int] = []
        """Files that still count. The garbage collector can close one at any time, also while `_limit` is changed."""

    @staticmethod
    def of(gateway: NodeIdentity, disk: Disk, bytes_max: int) -> ClientSpools:
        """Return the spools of a gateway whose data directory is `disk`."""
        return ClientSpools(SpoolDirectory(disk, f"gateway-{gateway.incarnation}"), bytes_max)

    def new_spool(self) -> Spool:
        """Return a spool for a response that the gateway makes itself; `admit` must follow when it is complete."""
        return Spool(self.directory, self._bytes_max)

    def admit(self, holder: Holder, body: Body) -> None:
        """Count the file of a response, if it has one. At the limit, files of larger holders become unreadable.

        Raises:
            ClientError: the limit is reached, and `holder` is the one to lose.
        """
        if not isinstance(body, bytes):
            self._count(holder, body.source, len(body))

    def spill(self, holder: Holder, body: Body, unread_bytes: int) -> Body:
        """Return `body`, in a file if its connection has too many `unread_bytes` in memory and there is room."""
        if unread_bytes < UNREAD_IN_MEMORY_BYTES_MAX or not isinstance(body, bytes) or len(body) < SPILLED_BYTES_MIN:
            return body
        last, holder.spill = holder.spill, None
        file, offset = (None, 0) if last is None else (last[0](), last[1])
        try:
            if file is None:
                file, offset = self.directory.create(), 0
                self._count(holder, file, SPILL_FILE_BYTES)
            self.directory.write(file, offset, body)
        except ClientError, DiskFailed, SpoolUnreadable:
            return body  # then the limit of memory decides
        if offset + len(body) < SPILL_FILE_BYTES:
            holder.spill = ref(file), offset + len(body)
        return Spooled(file, offset, len(body))

    def fit_to_disk(self, uncounted_bytes: int = 0) -> None:
        """Lower or raise the limit with the free space; `uncounted_bytes` are those of a new file."""
        while self._closed:
            number = self._closed.pop()
            self._limit.release(number)
            del self._files[number]
        if self._files or uncounted_bytes:
            with suppress(DiskFailed):
                spare = usable_bytes(self.directory.disk) + self._limit.total + uncounted_bytes
                spare = max(spare - self.headroom_bytes, min(spare, 2 * WHOLE_BYTES_MAX))  # lists precede deletions
                self._limit.change(max(0, min(self._bytes_max, spare // 2)))

    def spare_bytes(self, of_volume: Callable[[int], int], headroom_bytes: int) -> int:
        """As `Volumes.spare_bytes`. Responses give way as the disk fills, so they may borrow from the headroom."""
        spare_bytes = of_volume(headroom_bytes)
        if spare_bytes > headroom_bytes:
            return spare_bytes
        self.fit_to_disk()
        return of_volume(max(0, headroom_bytes - self._limit.total - self.directory.untaken_bytes()))

    def _count(self, holder: Holder, file: SpoolFile, size: int) -> None:
        self.fit_to_disk(size)
        self._last_number += 1
        if not self._limit.take(holder, self._last_number, max(size, self._limit.limit // SPOOL_FILES_MAX)):
            raise ClientError(ErrorCode.TOO_MANY_REQUESTS)
        self._files[self._last_number] = ref(file)
        file.on_close = partial(self._closed.append, self._last_number)

    def _evict(self, number: int) -> None:
        file = self._files[number]()
        if file is not None:
            file.close()
