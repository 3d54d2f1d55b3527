"""A snapshot of a member's store, saved as a file.

Format, as written by `etcdctl snapshot save`: the member's bbolt database, then its SHA-256 digest (32 bytes).

Invariants:
- A snapshot comes from one endpoint. It is not resumed at another one, because each member's file is different.
- `path` contains either its previous content or a complete snapshot.
"""

import contextlib
import hashlib
import os
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Final

from actd import calls, protobuf
from actd._driver import Driver
from actd._streams import Reader, ReceiveQueue
from actd.errors import ActdError, Unavailable
from actd.results import SavedSnapshot
from protocol import rpcs
from protocol.files import publish

SNAPSHOT_TIMEOUT_S: Final = 300.0
"""Default of the longest time without data. The member first writes its whole store to a file."""
SNAPSHOT_ATTEMPTS_MAX: Final = 5
"""Attempts that may fail before any data arrives. Each one makes a member write a file."""
DIGEST_BYTES: Final = 32


class SnapshotQueue(ReceiveQueue[bytes]):
    """The received parts of one snapshot."""

    method = rpcs.SNAPSHOT
    subject = "a snapshot"

    def __init__(self) -> None:
        super().__init__()
        self.size_bytes = 0
        """Number of received bytes."""
        self.storage_version = ""

    def _request(self) -> bytes:
        return b""

    def _on_message(self, message: bytes) -> None:
        fields = protobuf.decode(protobuf.SNAPSHOT, message)
        self.storage_version = fields.get("version", "")
        blob: bytes = fields.get("blob", b"")
        self.size_bytes += len(blob)
        self._add((blob,) if blob else (), len(message))

    def on_end(self, error: ActdError | None) -> bool:
        """Process the end of the stream. It is not resumed, because another member can be behind."""
        if error is None:
            self.ended = True
        elif not self.is_finished and (self.size_bytes or error.retryable):
            text = f"the snapshot failed after {self.size_bytes} bytes: {error}"
            self.error = Unavailable(text, code=error.code, retryable=True)
        return super().on_end(error)


class SnapshotFile:
    """Writes the file `path`. Leaving the context before `finish` deletes the temporary file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".part", dir=path.parent)
        self._part = Path(name)
        self._file = os.fdopen(descriptor, "wb")
        self._digest = hashlib.sha256()
        self._tail = b""
        """The last `DIGEST_BYTES` received bytes, which may be the digest."""
        self._size_bytes = 0

    def write(self, blobs: Sequence[bytes]) -> None:
        """Append data."""
        data = b"".join(blobs)
        self._size_bytes += len(data)
        self._file.write(data)
        known = self._tail + data
        self._digest.update(memoryview(known)[:-DIGEST_BYTES])
        self._tail = known[-DIGEST_BYTES:]

    def finish(self, storage_version: str) -> SavedSnapshot:
        """Verify the digest and move the file to its path, synced to disk.

        Raises:
            ActdError: the digest does not match.
        """
        if self._size_bytes <= DIGEST_BYTES or self._digest.digest() != self._tail:
            raise ActdError(f"the digest of a snapshot of {self._size_bytes} bytes does not match", retryable=True)
        publish(self._file, self._part, self._path)
        return SavedSnapshot(
            path=self._path, size_bytes=self._size_bytes, sha256=self._tail, storage_version=storage_version
        )

    def __enter__(self) -> SnapshotFile:
        return self

    def __exit__(self, _kind: type[BaseException] | None, _error: object, _trace: TracebackType | None) -> None:
        with contextlib.suppress(OSError):
            self._file.close()
        self._part.unlink(missing_ok=True)


async def save_snapshot(driver: Driver, path: Path, timeout_s: float, *, serializable: bool) -> SavedSnapshot:
    """Save a snapshot as the file `path`. Raise `CallTimedOut` after `timeout_s` without data."""
    attempts = 0
    while True:
        await driver.call(calls.status())  # fails early if there is no connection or no permission
        if not serializable:
            await driver.call(calls.range_(b"\0", count_only=True))  # the member that answers has caught up
        queue, attempts = SnapshotQueue(), attempts + 1
        try:
            return await _receive(driver, queue, path, timeout_s)
        except Unavailable as error:
            if error is not queue.error or queue.size_bytes or attempts >= SNAPSHOT_ATTEMPTS_MAX:
                raise


async def _receive(driver: Driver, queue: SnapshotQueue, path: Path, timeout_s: float) -> SavedSnapshot:
    reader = Reader(driver, queue, timeout_s)
    try:
        with SnapshotFile(path) as file:
            while blob := await reader._next():
                await driver.run_blocking(partial(file.write, [blob, *iter(reader._pop, None)]))
            return await driver.run_blocking(partial(file.finish, queue.storage_version))
    finally:
        await reader._exit()
