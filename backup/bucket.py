"""Where an archive is kept: an object store, or a directory. All calls block, and none is conditional."""

import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import unquote

from config.backup import url_problem
from protocol.errors import ActdError, ConfigError, DiskFailed
from storage.engine.disk import PosixDisk

RETRIES_MAX: Final = 3
REASON_CHARACTERS_MAX: Final = 400
SPARED_SHARE: Final = 0.05
SPARED_BYTES_MAX: Final = 2 << 30
"""What a directory leaves free of its file system, which can be that of a member, also because a mount is missing."""


class BucketFailed(ActdError):
    """A request has failed, or its outcome is unknown. It can be repeated."""


class Bucket(Protocol):
    """Files by name. A file appears whole or not at all. Each call can raise `BucketFailed`."""

    def list(self, prefix: str) -> dict[str, int]:
        """Return the sizes of the files in and below the folder `prefix`; of all files if that is empty."""
        ...

    def get(self, name: str) -> bytes:
        """Return the content of a file, or raise `FileNotFoundError`."""
        ...

    def put(self, name: str, data: bytes) -> None:
        """Write a file durably."""
        ...

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""
        ...


def check_url(url: str) -> None:
    """Raise `ConfigError` if `open_bucket` cannot open such a URL."""
    if problem := url_problem(url):
        raise ConfigError(problem if "@" in url or "?" in url else f"{url}: {problem}")


def open_bucket(url: str) -> Bucket:
    """Return the bucket at `url`. Call this in the process that uses it: an object store does not survive a fork."""
    check_url(url)
    return Directory(Path(unquote(url.removeprefix("file://")))) if url.startswith("file:") else ObjectStore(url)


@contextmanager
def _failing(place: object, *, passes: type[Exception] | tuple[()] = ()) -> Iterator[None]:
    try:
        yield
    except passes:
        raise
    except Exception as error:  # obstore's errors have no common base, and a dump after their first paragraph
        reason = " ".join(str(error).partition("\n\n")[0].split())
        reason = re.sub(r"(?<=\S)\?\S+", "", reason)[:REASON_CHARACTERS_MAX]  # a query can have Azure's signature
        reason = reason.replace("builder error", "the endpoint is no URL, or has http:// without AWS_ALLOW_HTTP=true")
        raise BucketFailed(reason if isinstance(error, DiskFailed) else f"{place}: {reason}") from error


class ObjectStore:
    """A prefix in S3, Google Cloud Storage or Azure."""

    def __init__(self, url: str) -> None:
        from obstore.store import from_url  # only here, because it starts threads

        self._url = url
        with _failing(url):
            retries = {"max_retries": RETRIES_MAX, "retry_timeout": timedelta(minutes=2)}
            self._store = from_url(url, retry_config=retries)  # type: ignore[call-overload]  # a TypedDict

    def list(self, prefix: str) -> dict[str, int]:
        with _failing(self._url):
            return {each["path"]: each["size"] for page in self._store.list(prefix or None) for each in page}

    def get(self, name: str) -> bytes:
        with _failing(self._url, passes=FileNotFoundError):
            return bytes(self._store.get(name).bytes())

    def put(self, name: str, data: bytes) -> None:
        with _failing(self._url):
            self._store.put(name, data, use_multipart=False)

    def delete(self, name: str) -> None:
        with _failing(self._url), suppress(FileNotFoundError):
            self._store.delete(name)


class Directory:
    """A directory that only its owner can read. obstore has one too, but does not sync its files."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def list(self, prefix: str) -> dict[str, int]:
        with _failing(self._root):
            return dict(self._sizes(self._root / prefix))

    def _sizes(self, path: Path) -> Iterator[tuple[str, int]]:
        with suppress(FileNotFoundError):
            if not path.is_dir():
                yield str(path.relative_to(self._root)), path.stat().st_size
            elif path.name != "lost+found":
                for each in sorted(path.iterdir()):
                    yield from self._sizes(each)

    def get(self, name: str) -> bytes:
        with _failing(self._root, passes=FileNotFoundError):
            return (self._root / name).read_bytes()

    def put(self, name: str, data: bytes) -> None:
        path = self._root / name
        with _failing(self._root):
            for folder in reversed([each for each in path.parents if not each.exists()]):
                folder.mkdir(mode=0o700, exist_ok=True)
                PosixDisk(folder.parent).sync_dir(".")
            usage = shutil.disk_usage(path.parent)
            if usage.free < min(usage.total * SPARED_SHARE, SPARED_BYTES_MAX):
                raise DiskFailed(f"{self._root}: its file system is nearly full; make room, or keep less")
            descriptor, partial = tempfile.mkstemp(".partial", dir=path.parent)
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.write(data)
                    file.flush()
                    os.fsync(descriptor)
                Path(partial).rename(path)
            finally:
                Path(partial).unlink(missing_ok=True)
            PosixDisk(path.parent).sync_dir(".")

    def delete(self, name: str) -> None:
        with _failing(self._root):
            (self._root / name).unlink(missing_ok=True)
