"""Where an archive is kept: an object store, or a directory. All calls block, and none is conditional."""

import errno
import json
import os
import queue
import re
import shutil
import stat
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, MutableSequence, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol
from urllib.parse import unquote

from backup.names import FILE_BYTES_MAX, FOLDER, FORMAT_DIR, NEXT_FORMAT_DIR, NOTE, PROBE, parse
from config.backup import url_problem
from protocol.errors import ConfigError, DiskFailed, NodeError
from protocol.files import exists, is_dir, is_symlink, publish
from storage.engine.disk import PosixDisk
from storage.volumes import UNLIMITED_BYTES

CLOUDS: Final = ("AWS_", "GOOGLE_", "AZURE_")
"""How the names of their variables begin."""
MOUNTS: Final = Path("/proc/self/mountinfo")
RETRIES_MAX: Final = 3
LATE_S: Final = 1.5
SLOW_BYTES_PER_S: Final = 250_000
"""A request is late after `LATE_S` and the time that its bytes take at this speed."""
DEADLINE_FACTOR: Final = 6
"""It fails after so many times as long."""
FAST_BYTES_PER_S: Final = 10_000_000
"""An upload is repeated sooner: by half of this speed, and then of that of the last one of `MEASURED_BYTES_MIN`."""
MEASURED_BYTES_MIN: Final = 500_000
ABANDONED_S: Final = 400
"""After this time the library ends a request, also one for which nobody waits any more. It is enough for 16 MiB."""
PAGE_FILES: Final = 1000
PAGE_BYTES: Final = 500_000
"""About the size of one answer of a listing."""
PATH_BYTES: Final = 2000
"""In a directory each file takes a round trip, which counts as so many bytes."""
REASON_CHARACTERS_MAX: Final = 400
_ODD_NAME: Final = re.compile("empty path segment|illegal character")
_ONE_FILE: Final = re.compile(r"body error|500 Internal|/about/.*status code: 5\d\d")
"""How servers answer for a file that is damaged on their disk. The archive tries whether they deliver others.
Other errors pass more often, and count only for a note, which has a twin and is tried again."""
_QUOTED_FILE: Final = re.compile(r"(?<=invalid type: string)(?!.*\$GOOGLE_SERVICE_ACCOUNT_KEY).*|(?<=file from )\{.*")
"""Credentials that were encoded twice, or given as a path, are quoted whole. Those from that variable are masked."""
_SECRETS: Final = re.compile(r"(?<=\S)\?\S+|(?<=://)[^/\s]*@")
"""The parts of a URL in an error that can have a password, or Azure's signature."""
_WORD: Final = re.compile(r"[A-Za-z0-9]{7,}")
_RANDOM: Final = re.compile(r"(?=[a-z]*[A-Z0-9])(?=[0-9]*[A-Za-z])" + _WORD.pattern)
SPARED_SHARE: Final = 0.05
SPARED_BYTES_MAX: Final = 2 << 30
"""What a directory leaves free of its file system, which can be that of a member, also because a mount is missing."""
_open_requests: Final = threading.Semaphore(1024)
"""Nothing ends a call on a mount that hangs."""


class BucketFailed(NodeError):
    """A request has failed, or its outcome is unknown. It can be repeated."""


class BucketFull(BucketFailed):
    """A directory has no room for a file."""


class BucketLate(BucketFailed):
    """A request has had no answer by its deadline."""


class _OddName(BucketFailed):
    """A name has `//`, `..` or a control character, for which the library fails the whole page of a listing."""


class Stored(NamedTuple):
    """What a listing says of a file. `unix_ms` is when it was written, by the clock of the bucket."""

    size: int
    unix_ms: int
    is_unreadable: bool = False
    """Even the listing shows that: it is a link that leads nowhere."""


class Bucket(Protocol):
    """Files by name. A file appears whole or not at all. Each call can raise `BucketFailed`."""

    def list(self, prefix: str) -> dict[str, Stored]:
        """Return the files in and below the folder `prefix`; those of all formats, or more, if that is empty."""
        ...

    def get(self, name: str) -> bytes:
        """Return the content of a file; one above `FILE_BYTES_MAX` counts as empty.

        Raises:
            FileNotFoundError: it is missing or refused, as in a cold storage class or on a bad sector.
        """
        ...

    def put(self, name: str, data: bytes) -> None:
        """Write a file durably."""
        ...

    def time_of(self, name: str) -> int:
        """Return `Stored.unix_ms` of a file, at the price of a read."""
        ...

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""
        ...


def check_url(url: str) -> None:
    """Raise `ConfigError` if `open_bucket` cannot open such a URL."""
    if problem := url_problem(url):
        raise ConfigError(problem if "@" in url or "?" in url else f"{url}: {problem}")


def open_bucket(
    url: str,
    *,
    probes: bool = False,
    must_exist: bool = False,
    is_pinned: bool = False,
    memory: Path | None = None,
    spares_log: bool = True,
) -> Bucket:
    """Return the bucket at `url`. Call this in the process that uses it: an object store does not survive a fork.

    With `probes` it never lists the archive as empty, but writes a file and must find that: obstore takes any web page
    for an empty listing. With `must_exist` a missing directory is a failure, because its volume may not be mounted.
    If it `is_pinned`, so is another directory than the first one, for which a caller has checked whose files it has.
    So is the folder below a mount that the file `memory` has seen at this URL.
    Unless it `spares_log`, a copy can also take the room that a directory keeps for the log.
    """
    check_url(url)
    if url.startswith("file:"):
        root = Path(unquote(url.removeprefix("file://")))
        return Directory(root, must_exist=must_exist, is_pinned=is_pinned, memory=memory, spares_log=spares_log)
    return ObjectStore(url, probes=probes)


def stale_listing(url: str) -> str:
    """Return why a listing at `url` can lack files that another machine has written; "" if nothing shows that.

    FUSE leaves it to each program for how long it caches a listing: rclone does for five minutes. Each folder
    can be a link into another mount.
    """
    bucket = open_bucket(url) if url.startswith("file:") else None
    if isinstance(bucket, Directory):
        with suppress(OSError):
            folders = [each for below in ("", "/*", "/*/*") for each in bucket.root.glob(FORMAT_DIR + below)]
            numbers = {each.stat().st_dev: each for each in reversed([bucket.root, *folders]) if exists(each)}
            devices = {f"{os.major(number)}:{os.minor(number)}": each for number, each in numbers.items()}
            for line in MOUNTS.read_text(errors="replace").splitlines():
                kind = line.partition(" - ")[2].split()[0]
                is_shared_fuse = kind.partition(".")[0] == "fuse" and not kind.endswith("overlayfs")
                if is_shared_fuse and line.split()[2] in devices:
                    return f"{devices[line.split()[2]]}: is on a {kind} mount, whose listings can be minutes old"
    return ""


@contextmanager
def _failing(place: object, *, passes: type[Exception] | tuple[type[Exception], ...] = ()) -> Iterator[None]:
    try:
        yield
    except passes:
        raise
    except Exception as error:  # noqa: BLE001 - obstore's have no common base, and a dump after their first paragraph
        reason = _masked(" ".join(str(error).partition("\n\n")[0].replace('\r"', '\\r"').replace("\t", "\\t").split()))
        reason = _QUOTED_FILE.sub("", _SECRETS.sub("", reason))[:REASON_CHARACTERS_MAX]
        reason = reason.replace("builder error", "the endpoint is no URL, or has http:// without AWS_ALLOW_HTTP=true")
        if _ODD_NAME.search(str(error)):
            raise _OddName(f"{place}: {reason}; no listing works until that object is deleted") from None
        failure = BucketLate if isinstance(error, TimeoutError) else BucketFailed
        raise failure(reason if isinstance(error, DiskFailed) else f"{place}: {reason}") from None


def _masked(text: str) -> str:
    """Replace the cloud's secrets by their names, and what looks random in its other variables: it can be one too."""
    for name, value in sorted(os.environ.items()):
        pattern = _WORD if name.endswith(("KEY", "KEY_ID", "SECRET", "TOKEN")) else _RANDOM
        for part in pattern.findall(value) if name.startswith(CLOUDS) else ():
            text = re.sub(part, f"${name}", text, flags=re.IGNORECASE)
    return text


def within_deadline[Result](
    request: Callable[[], Result],
    size: int,
    *,
    can_repeat: bool = True,
    bytes_per_s: float = 0,
    on_late: Callable[[], object] = int,
) -> Result:
    """Return the first answer to a request for `size` bytes. If it is late, it is sent again beside the first.

    If the `bytes_per_s` that are usual here are high, it is late sooner, but fails no sooner.
    Source: Dean and Barroso, "The Tail at Scale" (2013).

    Raises:
        TimeoutError: there is no answer; or whatever the first answer raises.
    """
    answers: queue.SimpleQueue[Future[Result]] = queue.SimpleQueue()

    def send() -> None:
        answer: Future[Result] = Future()
        try:
            answer.set_result(request())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            answer.set_exception(error)
        except BaseException:  # noqa: BLE001 - obstore's panic, whose text can have a secret
            answer.set_exception(
                ValueError("its variables are unusable; look for a line break, or a URL without https://")
            )
        _open_requests.release()
        answers.put(answer)

    late_s = LATE_S + size / max(SLOW_BYTES_PER_S, bytes_per_s / 2)
    deadline_s = DEADLINE_FACTOR * (LATE_S + size / SLOW_BYTES_PER_S)
    for wait_s in (late_s, deadline_s - late_s) if can_repeat else (deadline_s,):
        if _open_requests.acquire(blocking=False):
            threading.Thread(target=send, daemon=True).start()
        with suppress(queue.Empty):
            return answers.get(timeout=wait_s).result()
        on_late()
    raise TimeoutError(f"no answer within {deadline_s:.0f} s")


class ObjectStore:
    """A prefix in S3, Google Cloud Storage or Azure. Each request has a deadline that follows from its size."""

    def __init__(self, url: str, *, probes: bool = False) -> None:
        self._url, self._probes = url, probes
        self._bytes_per_s: float = FAST_BYTES_PER_S
        self._renewing = threading.Lock()
        with _failing(url):
            self._store = self._connect()

    def _connect(self) -> Any:
        from obstore.store import from_url  # only here, because it starts threads

        # obstore's own limit is 30 s for any size. Its `client_options` would replace those of the environment.
        for cloud in CLOUDS:
            os.environ.setdefault(f"{cloud}TIMEOUT", f"{ABANDONED_S}s")
        return from_url(self._url, retry_config={"max_retries": RETRIES_MAX})

    def _ask[Result](self, request: Callable[[], Result], size: int, **options: Any) -> Result:
        """As `within_deadline`. A late request ends the use of the open connections: a NAT can have forgotten all."""
        store = self._store

        def renew() -> None:
            with self._renewing:
                if self._store is store:
                    self._store = self._connect()

        return within_deadline(request, size, on_late=renew, **options)

    def list(self, prefix: str) -> dict[str, Stored]:
        try:
            files = self._list(prefix)
        except _OddName:
            if prefix:
                raise
            files = self._list(FORMAT_DIR) | self._list(NEXT_FORMAT_DIR)  # what lies beside them does not matter
        if not files and self._probes and prefix in ("", FORMAT_DIR):
            self.put(PROBE, b"")
            if not (files := self._list(prefix)):
                raise BucketFailed(f"{self._url}: does not list what was written to it, so it may be a web page")
        return files

    def _list(self, prefix: str) -> dict[str, Stored]:
        """A listing has a first name, but no last. So only an odd name that sorts first or lies deeper is avoided."""
        try:
            return self._list_whole(prefix, None)
        except _OddName:
            if not prefix:
                raise
        try:
            return self._list_whole(prefix, f"{prefix}/0")  # those characters sort before every name of an archive
        except _OddName:
            if files := self._list_by_folder(prefix):
                return files
            raise

    def _list_by_folder(self, prefix: str) -> dict[str, Stored]:
        """Return the files without those in folders of no archive; none if an answer can have been a web page."""
        with _failing(self._url):
            top = self._ask(lambda: self._store.list_with_delimiter(prefix), PAGE_BYTES)
        if len(top["objects"]) + len(top["common_prefixes"]) > PAGE_FILES // 2:
            return {}
        files = _by_name(top["objects"])
        for folder in sorted(filter(FOLDER.fullmatch, top["common_prefixes"])):
            if not (below := self._list(folder)):
                return {}
            files |= below
        return dict(sorted(files.items()))

    def _list_whole(self, prefix: str, name: str | None) -> dict[str, Stored]:
        """A web page in place of a later page looks like the end, so a long listing must show its last files again."""
        files = self._list_after(prefix, name)
        known = 0
        while len(files) - known > PAGE_FILES // 2:
            known = len(files)
            if not (last := self._list_after(prefix, sorted(files)[-PAGE_FILES // 10])):
                raise BucketFailed(f"{self._url}: does not list its last files again, so it may be a web page")
            files |= last
        return files

    def _list_after(self, prefix: str, name: str | None) -> dict[str, Stored]:
        """No page can be asked for twice, so beside a late one the listing begins again, up to `RETRIES_MAX` times."""
        files: dict[str, Stored] = {}
        begun: list[Iterator[Any]] = []

        def next_page(idle: list[Iterator[Any]]) -> tuple[Iterator[Any], Any]:
            if idle:
                pages = idle.pop()
            else:
                begun.append(pages := iter(self._store.list(prefix or None, offset=name, chunk_size=PAGE_FILES)))
            return pages, next(pages, None)

        with _failing(self._url):
            pages, page = self._ask(partial(next_page, []), PAGE_BYTES)
            while page:
                files |= _by_name(page)
                pages, page = self._ask(partial(next_page, [pages]), PAGE_BYTES, can_repeat=len(begun) <= RETRIES_MAX)
            return files

    def get(self, name: str) -> bytes:
        try:
            return self._get(name)
        except BucketFailed as error:
            if _ONE_FILE.search(str(error)):
                raise FileNotFoundError(name) from None
            raise

    def _get(self, name: str) -> bytes:
        from obstore.exceptions import PermissionDeniedError

        with _failing(f"{self._url}/{name}", passes=FileNotFoundError):
            try:
                answers = [self._ask(lambda: self._store.get(name), 0)]
            except PermissionDeniedError:
                raise FileNotFoundError(name) from None
            size = answers[0].meta["size"]

            def body() -> bytes:  # if it stalls after its head, a new request fetches it
                answer = answers.pop() if answers else self._store.get(name)
                return bytes(answer.bytes()) if answer.meta["size"] <= FILE_BYTES_MAX else b""

            return self._ask(body, size)

    def put(self, name: str, data: bytes) -> None:
        began = time.monotonic()
        with _failing(self._url):
            self._ask(
                lambda: self._store.put(name, data, use_multipart=False), len(data), bytes_per_s=self._bytes_per_s
            )
        if len(data) >= MEASURED_BYTES_MIN:  # on a slow link, each repeat would take half of it
            self._bytes_per_s = len(data) / (time.monotonic() - began)

    def time_of(self, name: str) -> int:
        with _failing(self._url):
            return int(self._ask(lambda: self._store.head(name), 0)["last_modified"].timestamp() * 1000)

    def delete(self, name: str) -> None:
        with _failing(self._url), suppress(FileNotFoundError):
            self._ask(lambda: self._store.delete(name), 0)


def _by_name(objects: Sequence[Any]) -> dict[str, Stored]:
    return {each["path"]: Stored(each["size"], int(each["last_modified"].timestamp() * 1000)) for each in objects}


class Directory:
    """A directory that only its owner can read. obstore has one too, but does not sync its files."""

    def __init__(
        self,
        root: Path,
        *,
        must_exist: bool = False,
        is_pinned: bool = False,
        memory: Path | None = None,
        spares_log: bool = True,
    ) -> None:
        self.root, self._must_exist, self._is_pinned = root, must_exist or is_pinned, is_pinned
        self._first: os.stat_result | None = None
        self._mount = self._remembered_mount = ""
        self._memory, self._spares_log = memory, spares_log
        self.spare_bytes: Callable[[Path], int] = lambda _folder: UNLIMITED_BYTES
        """What a member on the same volume can spare before its writes stop; set by its process."""

    def _check_root(self) -> None:
        with _failing(self.root):
            if is_dir(self.root):
                self._must_exist = True
            elif self._must_exist:
                raise DiskFailed(f"{self.root}: is no directory; mount its volume, or make it if the URL is new")
            if not self._must_exist:
                return
            has_files = exists(self.root / FORMAT_DIR)  # first, because it triggers an automount
            found, mount = self.root.stat(), _mount_of(self.root)
            self._first, self._mount = self._first or found, self._mount or mount
            is_unmounted = mount != self._mount and not has_files
            if is_unmounted or (self._is_pinned and not os.path.samestat(self._first, found)):
                raise DiskFailed(f"{self.root}: was replaced, unmounted or mounted over; mount its volume again")
            if self._memory and mount != self._remembered_mount:
                _check_mount(self.root.resolve(), self._memory)
                self._remembered_mount = mount

    def _call[Result](self, call: Callable[[], Result], size: int = 0) -> Result:
        with _failing(self.root, passes=(BucketFailed, FileNotFoundError)):
            return within_deadline(call, size)

    def list(self, prefix: str) -> dict[str, Stored]:
        files: dict[str, Stored] = {}
        with _failing(self.root, passes=BucketFailed):
            folders = self._call(partial(self._top_folders, prefix))
            while folders:  # by name, as an object store does: a copy that ends meanwhile must not lack its pieces
                paths = self._call(partial(_children, folders.pop(0)), PAGE_BYTES)
                for name, stored in self._call(partial(self._described, paths), PATH_BYTES * len(paths)).items():
                    if stored is None:
                        folders.append(self.root / name)
                    else:
                        files[name] = stored
        return dict(sorted(files.items()))

    def _top_folders(self, prefix: str) -> MutableSequence[Path]:
        self._check_root()
        # As for a member, a format's folder can be a link, and what is beside it does not matter.
        if is_symlink(self.root / FORMAT_DIR):
            (self.root / FORMAT_DIR).stat()  # its volume may not be mounted
        if prefix:
            return [self.root / prefix]
        return [each for each in _children(self.root) if re.fullmatch(r"v\d+", each.name) and is_dir(each)]

    def _described(self, paths: Sequence[Path]) -> dict[str, Stored | None]:
        """Return the files, and with None the folders. Pipes are left out, and so are folders of no archive."""
        found: dict[str, Stored | None] = {}
        for path in paths:
            name = str(path.relative_to(self.root))
            is_link = is_symlink(path)
            is_linked_folder = is_link and FOLDER.fullmatch(name) is not None
            try:
                status = path.stat()
            except OSError as error:
                if is_linked_folder:
                    raise DiskFailed(f"{path}: is a link that leads nowhere; mount its volume, or remove it") from None
                if not is_link and not isinstance(error, FileNotFoundError):
                    raise
                if is_link and (parsed := parse(name)):
                    with suppress(FileNotFoundError):  # it was deleted meanwhile
                        found[name] = Stored(parsed[1].size, path.lstat().st_mtime_ns // 10**6, is_unreadable=True)
                continue
            if stat.S_ISREG(status.st_mode):
                found[name] = Stored(status.st_size, status.st_mtime_ns // 10**6)
            elif stat.S_ISDIR(status.st_mode) and path.name != "lost+found" and is_linked_folder == is_link:
                is_foreign = name.startswith(f"{FORMAT_DIR}/") and not FOLDER.fullmatch(name)
                found |= {} if is_foreign else {name: None}
        return found

    def get(self, name: str) -> bytes:
        return self._call(
            partial(self._read, name), min(parsed[1].size, FILE_BYTES_MAX) if (parsed := parse(name)) else 0
        )

    def put(self, name: str, data: bytes) -> None:
        self._call(partial(self._write, name, data), len(data))

    def time_of(self, name: str) -> int:
        with _failing(self.root):
            return within_deadline((self.root / name).stat, 0).st_mtime_ns // 10**6

    def check_room(self, size: int) -> None:
        """Raise `BucketFull` if a copy with pieces of `size` bytes would be refused."""
        if (missing := size - self._call(partial(self._room_bytes, self.root, 1))) > 0:
            raise BucketFull(f"{self.root}: lacks about {missing // 10**6 + 1} MB for the next full copy; make room")

    def _read(self, name: str) -> bytes:
        with _failing(self.root, passes=FileNotFoundError):
            try:
                with (self.root / name).open("rb") as file:
                    return file.read() if os.fstat(file.fileno()).st_size <= FILE_BYTES_MAX else b""
            except OSError as error:
                if error.errno in (errno.EACCES, errno.EIO):
                    raise FileNotFoundError(name) from None
                raise

    def _write(self, name: str, data: bytes) -> None:
        self._check_root()
        path = self.root / name
        with _failing(self.root, passes=BucketFull):
            for folder in reversed([each for each in path.parents if not exists(each)]):
                folder.mkdir(mode=0o700, exist_ok=True)
                _inherit_owner(folder)
                PosixDisk(folder.parent).sync_dir(".")
            # A copy stops neither the log nor beats.
            share = 0 if data == NOTE else 1 if "/pieces/" in name and self._spares_log else 0.5
            if share and self._room_bytes(path.parent, share) < share * len(data):
                raise BucketFull(f"{self.root}: its file system is nearly full; make room")
            descriptor, unfinished = tempfile.mkstemp(".partial", dir=path.parent)
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.write(data)
                    _inherit_owner(Path(unfinished))
                    publish(file, Path(unfinished), path)
            finally:
                Path(unfinished).unlink(missing_ok=True)

    def delete(self, name: str) -> None:
        self._call(self._check_root)
        self._call(partial((self.root / name).unlink, missing_ok=True))

    def _room_bytes(self, folder: Path, share: float) -> int:
        """Return what is free beyond this share of the spared room; it can be negative."""
        with _failing(folder):
            usage = shutil.disk_usage(folder)
        free = min(usage.free, self.spare_bytes(folder))
        return int(free - share * min(usage.total * SPARED_SHARE, SPARED_BYTES_MAX))


def _mount_of(folder: Path) -> str:
    """Return the kernel's number of its mount. The device would not show a bind mount."""
    descriptor = os.open(folder, os.O_PATH)
    try:
        return Path(f"/proc/self/fdinfo/{descriptor}").read_text().partition("mnt_id:")[2].partition("\n")[0]
    except OSError:
        return ""
    finally:
        os.close(descriptor)


def _check_mount(folder: Path, memory: Path) -> None:
    """Note on which mount point a folder lies; raise `DiskFailed` if it is another folder, and that mount has gone.

    The same folder can lose a mount, such as the one that systemd makes for `ReadWritePaths`.
    """
    mount, inode = _mount_of(folder), folder.stat().st_ino
    point = [each for each in (folder, *folder.parents) if _mount_of(each) == mount][-1]
    with suppress(OSError, ValueError):
        old_folder, old_point, old_inode = json.loads(memory.read_bytes())
        # In a container the mount stays, and shows a folder that its runtime has made below the host's mount point.
        is_gone = point in Path(old_point).parents or (point == folder and not exists(folder / FORMAT_DIR))
        if old_folder == str(folder) and is_gone and old_inode != inode:
            raise DiskFailed(
                f"{folder}: was on a volume at {old_point}; mount that again. If the backup has left it for good, "
                f"delete the file {memory.name} in the data directory"
            )
        if [old_folder, old_point, old_inode] == [str(folder), str(point), inode]:
            return
    with suppress(OSError):  # a full disk stops no backup
        memory.write_text(json.dumps([str(folder), str(point), inode]))


def _children(folder: Path) -> list[Path]:
    try:
        return sorted(folder.iterdir())
    except FileNotFoundError:
        return []


def _inherit_owner(path: Path) -> None:
    """Give what root has made to the owner of its folder, or the members could not read it."""
    parent = path.parent.stat()
    if os.geteuid() == 0 and parent.st_uid != 0:
        with suppress(OSError):  # the server of a network file system can refuse it
            os.chown(path, parent.st_uid, parent.st_gid, follow_symlinks=False)  # the owner can swap it for one
