"""Writes and reads the files of an archive in a bucket (docs/backup.md#format).

Writing needs only public keys, and so does merging, because a merged file is a zip archive of unchanged log files.
Invariants: a manifest is written after its pieces; every file that is read is checked against its name.
"""

import hashlib
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from io import BytesIO
from pathlib import Path
from typing import Any, Final
from zipfile import ZipFile, ZipInfo

import msgpack
import pyrage

from backup import names, plans
from backup.bucket import Bucket
from backup.catalog import ArchiveError, Catalog, Manifest, StoreFile
from backup.names import Copy, Generation, LogFile, Point
from protocol.entries import Entry
from protocol.errors import ConfigError
from storage.engine.disk import Disk, DiskFile

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

PIECE_BYTES: Final = 8 << 20
TABLE_TAIL_BYTES: Final = 64 << 10
"""The end of a table file of RocksDB has its properties, with the random id of the session that has written it."""
ZSTD_LEVEL: Final = 1
DECOMPRESSED_AT_ONCE_BYTES: Final = 256 << 10
"""Larger buffers come fresh from the kernel each time, which takes five times as long as the work."""


class FileDamaged(ArchiveError):
    """A file is missing, or does not match its name. The next catalog does without it."""


def read_identities(files: Sequence[Path]) -> list[Any]:
    """Return the private keys in files that `age-keygen` has written."""
    identities = []
    for file in files:
        try:
            keys = re.findall(r"(?m)^AGE-SECRET-KEY-\w+", file.read_text(errors="replace")) or [""]
            identities += [pyrage.x25519.Identity.from_str(key) for key in keys]
        except pyrage.IdentityError:
            raise ConfigError(f"{file}: has no private key of age; give the file that `age-keygen` wrote") from None
    return identities


class Archive:
    """The archive in one bucket. Calls block, and raise `BucketFailed` if the bucket does.

    `write_log` can run in one thread while another thread makes the other calls.
    """

    def __init__(self, bucket: Bucket, recipients: Sequence[str] = (), identities: Sequence[Any] = ()) -> None:
        """Files are encrypted for `recipients`, if there are any, and decrypted with `identities`."""
        self._bucket = bucket
        self._recipients = [pyrage.x25519.Recipient.from_str(each) for each in recipients]
        self._identities = list(identities)
        self.recipients = sorted(set(recipients))
        """Part of each fingerprint, so that a copy shares no pieces that its recipients cannot read."""
        self._manifests: dict[str, Manifest] = {}
        self.damaged: dict[str, str] = {}
        """What was wrong with files that were listed or read, by name."""

    def catalog(self, cluster: int | None = None) -> Catalog:
        """Return what the archive has now, of one cluster or of all."""
        sizes = self._bucket.list("" if cluster is None else names.cluster_folder(cluster))
        if any(re.match(r"v([2-9]|\d\d+)/[0-9a-f]{16}/", name) for name in sizes):
            raise ArchiveError("a newer release of actd has written this backup; use that release")
        files = [parsed for parsed in map(names.parse, sizes) if parsed is not None]
        self.damaged = {name: reason for name, reason in self.damaged.copy().items() if name in sizes}
        self._manifests = {name: manifest for name, manifest in self._manifests.items() if name in sizes}
        for _, file in files:
            if file.size != sizes[file.name]:
                self.damaged[file.name] = f"has {sizes[file.name]} bytes instead of {file.size}"
            elif isinstance(file, Copy) and file.name not in self._manifests:
                with suppress(FileDamaged):
                    self._manifests[file.name] = Manifest.model_validate_json(self.get(file.name))
        return Catalog(files, self._manifests, self.damaged)

    # --- writing ---------------------------------------------------------------------------------

    def write_log(self, generation: Generation, entries: Sequence[Entry], last: Point) -> LogFile:
        """Write consecutive committed entries as one file. `last` is the store after them."""
        assert entries[0].index + len(entries) - 1 == entries[-1].index == last.index, "the name tells the entries"
        stem = f"{generation.folder}/log/{entries[0].index:012}-{last.text}"
        return _log_file(self._put_encoded(stem, msgpack.packb(entries)))

    def write_copy(
        self,
        catalog: Catalog,
        generation: Generation,
        disk: Disk,
        paths: list[str],
        point: Point,
        hashed: int,
        now_ms: int,
    ) -> Iterator[None]:
        """Write the files of a checkpoint, whose hash is `hashed`; yield after each piece.

        Pieces that `catalog` shows are not sent again, so a call with a new catalog continues one that has failed.
        """
        present: dict[str, str] = {}
        if history := catalog.histories.get(generation):
            newest = history.copies[-1] if history.copies else None
            shared, since = (history.pieces_of(newest), newest.point.index) if newest else (set(), 0)
            pieces = history.pieces.items()
            present = {each.fingerprint: name for name, each in pieces if name in shared or each.copy_index >= since}
        files = []
        for path in paths:
            name = path.rpartition("/")[2]
            with closing(disk.open(path)) as file:
                stored = StoreFile(name=name, size=file.size(), pieces=[])
                for offset in range(0, stored.size, PIECE_BYTES):
                    fingerprint = self._fingerprint(name, file, offset)
                    if fingerprint not in present:
                        stem = f"{generation.folder}/pieces/{point.index:012}-{fingerprint}"
                        written = self._put_encoded(stem, file.read_at(offset, PIECE_BYTES))
                        present[fingerprint] = written.rpartition("/")[2]
                        yield
                    stored.pieces.append(present[fingerprint])
            files.append(stored)
        manifest = Manifest(hash=hashed, recipients=self.recipients, files=files).model_dump_json().encode()
        self._put(f"{generation.folder}/copies/{point.text}-{now_ms}", manifest, names.MANIFEST)

    def _fingerprint(self, name: str, file: DiskFile, offset: int) -> str:
        """Identify a piece by content: members have different files of equal names. A table is not read for that."""
        size = file.size()
        start, length = (max(0, size - TABLE_TAIL_BYTES), TABLE_TAIL_BYTES) if name.endswith(".sst") else (offset, 0)
        digest = hashlib.sha256(f"{' '.join(self.recipients)} {name} {size} {offset} ".encode())
        digest.update(file.read_at(start, length or PIECE_BYTES))
        return digest.hexdigest()[:32]

    def tidy(
        self, catalog: Catalog, own: Generation, now_ms: int, keep_ms: int, files_per_merge: int = plans.FILES_PER_MERGE
    ) -> Iterator[None]:
        """Delete what no moment of the last `keep_ms` needs, and merge small files; yield after each request.

        The parts of a merged file are deleted by the next call, which sees it in its catalog.
        """
        needless = plans.deletions(catalog, own, now_ms, keep_ms)
        for file in needless:
            self._bucket.delete(file.name)
            yield
        for group in plans.merges(catalog.histories[own], files_per_merge) if own in catalog.histories else ():
            if set(group).isdisjoint(needless):
                with suppress(FileDamaged):  # or another member has merged it
                    yield from self._merge(own, group)

    def _merge(self, generation: Generation, group: list[LogFile]) -> Iterator[None]:
        parts: dict[str, bytes] = {}
        for log in group:
            parts |= {part.name.rpartition("/")[2]: data for part, data in self.parts(log)}
            yield
        merged = BytesIO()
        with ZipFile(merged, "w") as zipped:
            for name, data in parts.items():
                zipped.writestr(ZipInfo(name), data)
        stem = f"{generation.folder}/log/{group[0].first:012}-{group[-1].last.text}"
        self._put(stem, merged.getvalue(), names.MERGED[group[0].level])
        yield

    def _put_encoded(self, stem: str, data: bytes) -> str:
        data = zstd.compress(data, ZSTD_LEVEL)
        if self._recipients:
            return self._put(stem, pyrage.encrypt(data, self._recipients), names.ENCRYPTED)
        return self._put(stem, data, names.PLAIN)

    def _put(self, stem: str, data: bytes, suffix: str) -> str:
        name = names.sealed(stem, data, suffix)
        self._bucket.put(name, data)
        self.damaged.pop(name, None)
        return name

    # --- reading ---------------------------------------------------------------------------------

    def get(self, name: str) -> bytes:
        """Return a file as it is stored, or raise `FileDamaged`."""
        try:
            data = self._bucket.get(name)
            if names.is_intact(name, data):
                return data
            self.damaged[name] = "does not match the checksum in its name: it was cut, altered or renamed"
        except FileNotFoundError:
            self.damaged[name] = "is missing"
        raise FileDamaged(f"{name}: {self.damaged[name]}")

    def parts(self, log: LogFile) -> Iterator[tuple[LogFile, bytes]]:
        """Yield the files that were merged into `log`, or else that file itself, each with its stored content."""
        data = self.get(log.name)
        if not log.level:
            yield log, data
            return
        with ZipFile(BytesIO(data)) as zipped:
            for name in zipped.namelist():
                yield _log_file(f"{log.name.rpartition('/')[0]}/{name}"), zipped.read(name)

    def entries(self, part: LogFile, data: bytes) -> list[Entry]:
        return [Entry(*fields) for fields in msgpack.unpackb(b"".join(self.decode(part.name, data)))]

    def decode(self, name: str, data: bytes) -> Iterator[bytes]:
        """Yield the content of a piece or a log file, or raise `ArchiveError` if no identity decrypts it."""
        if name.endswith(names.ENCRYPTED):
            try:
                data = pyrage.decrypt(data, self._identities)
            except pyrage.DecryptError:
                whom = "for another key" if self._identities else "with age"
                raise ArchiveError(f"{name}: is encrypted {whom}; give its private key with --identity FILE") from None
        decompressor = zstd.ZstdDecompressor()
        for at in range(0, len(data), DECOMPRESSED_AT_ONCE_BYTES):
            yield decompressor.decompress(data[at : at + DECOMPRESSED_AT_ONCE_BYTES])


def _log_file(name: str) -> LogFile:
    parsed = names.parse(name)
    assert parsed is not None, f"{name} is no name of the archive"
    assert isinstance(parsed[1], LogFile), f"{name} is no log file"
    return parsed[1]
