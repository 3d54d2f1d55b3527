"""Writes and reads the files of an archive in a bucket (docs/backup.md#format).

Writing needs only public keys, and so does merging, because a merged file is a zip archive of unchanged log files.
Invariants: a manifest is written after its pieces; every file that is read is checked against its name, and
is unpacked only up to a bound.
"""

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from copy import copy
from functools import lru_cache
from io import BytesIO
from itertools import accumulate, filterfalse
from pathlib import Path
from typing import Any, Final, Literal
from zipfile import ZIP_STORED, ZipFile, ZipInfo
from zlib import crc32

import msgpack
import pyrage
from pydantic import ValidationError

from backup import names, plans
from backup.bucket import Bucket, BucketFailed, BucketFull, BucketLate, Directory, Stored
from backup.catalog import (
    ABOUT_COPIES,
    UNREADABLE,
    About,
    ArchiveError,
    Catalog,
    Hashes,
    History,
    Listing,
    Manifest,
    StoreFile,
)
from backup.names import FILE_BYTES_MAX, NOTE, Copy, File, Generation, LogFile, Measurement, Note, Piece, Point
from config.backup import RECIPIENTS_MAX
from protocol.entries import Entry, check_checksums, time_of
from protocol.errors import ConfigError, Corruption, DiskFailed
from storage.engine.disk import Disk, DiskFile

NoteKind = Literal["seen", "wanted", "damaged", "refuted", "cut", "late", "probe", "withdrawn"]
REFUSING: Final = ("late", "cut", "refuted")
"""These notes count by their sealed names, which say all. Otherwise a cut one would end the refusal that it is for."""

PIECE_BYTES: Final = 8 << 20
TABLE_TAIL_BYTES: Final = 64 << 10
"""The end of a table file of RocksDB has its properties, with the random id of the session that has written it."""
JSON_BYTES_MAX: Final = 4 << 20
"""Enough for the manifest of 200 GB. Parsed, it can take twenty times as much."""
THREADS: Final = 32
SMALL_BYTES_MAX: Final = 256 << 10
WITNESSES_MAX: Final = 12
HUNG_CATALOGS_MIN: Final = 8
"""A file that hangs is tried again after so many catalogs, which is more than a restore makes."""
SCRUB_MS: Final = 7 * plans.DAY_MS
"""A leader reads each file once in this time."""
SCRUB_STEP_MS_MAX: Final = plans.DAY_MS
"""A leap of the clock makes no more files due at once."""
AGE_WORDS_MAX: Final = 4 * RECIPIENTS_MAX + 20
AGE_WORD_BYTES: Final = 32
"""The library parses a header in quadratic time. It has four words for each recipient, and a few random ones."""
ZIP_DIRECTORY_BYTES_MAX: Final = 2 << 20
"""That of 3,600 parts has a third of it. Parsed, it takes ten times as much."""
ZSTD_LEVEL: Final = 1
DECOMPRESSED_AT_ONCE_BYTES: Final = 256 << 10
"""Larger buffers come fresh from the kernel each time, which takes five times as long as the work."""


class FileDamaged(ArchiveError):
    """A file is missing, does not match its name, or is invalid. The next catalog does without it."""


class KeyMissing(ArchiveError):
    """A file is encrypted, and no identity fits."""


def read_identities(files: Sequence[Path]) -> list[Any]:
    """Return the private keys in files that `age-keygen` has written."""
    identities = []
    for file in files:
        if "AGE-SECRET-KEY-" in str(file):
            raise ConfigError("this is a private key, and not the name of a file; write it to one, and give that")
        try:
            keys = re.findall(r"(?m)^AGE-SECRET-KEY-\w+", file.read_text(errors="replace")) or [""]
            identities += [pyrage.x25519.Identity.from_str(key) for key in keys]
        except OSError as error:  # its name can be the key itself, in another encoding
            raise ConfigError(f"a file with a private key cannot be read: {error.strerror}; check its path") from None
        except pyrage.IdentityError:
            raise ConfigError(f"{file}: has no private key of age; give the file that `age-keygen` wrote") from None
    return identities


class Archive:
    """The archive in one bucket. Calls block, and raise `BucketFailed` if the bucket does.

    `write_log`, `ends` and `has_intact` can run in one thread while another thread makes the other calls.
    """

    def __init__(
        self, bucket: Bucket, recipients: Sequence[str] = (), identities: Sequence[Any] = (), threads: int = 1
    ) -> None:
        """Files are encrypted for `recipients`, if there are any, and decrypted with `identities`.

        A catalog reads so many small files at once as there are `threads`.
        """
        self._bucket, self._threads = bucket, threads
        self._recipients = [pyrage.x25519.Recipient.from_str(each) for each in recipients]
        self._identities = list(identities)
        self.recipients = sorted(set(recipients))
        """Part of each fingerprint, so that a copy shares no pieces that its recipients cannot read."""
        self._contents: dict[str, Manifest | About] = {}
        self._intact: set[str] = set()
        """The files that were written or read, and match their names."""
        self._written: set[str] = set()
        self._unused: set[str] = set()
        """The pieces that were written since the last manifest."""
        self._unread: set[str] = set()
        """Notes and manifests that were not delivered, and dead links. Each catalog tries them again."""
        self._hung: dict[str, int] = {}
        """The files that have got no answer, each with the number of catalogs since."""
        self._witness: tuple[str, int] | None = None
        """The name and size of a file that has shown that the bucket delivers. It saves a listing for each bad one."""
        self.damaged: dict[str, str] = {}
        """What was wrong with files that were listed or read, by name."""
        self._ever_damaged: set[str] = set()
        self._has_new_damage = False
        self._spared: set[LogFile] = set()
        self._differs: dict[tuple[LogFile, LogFile], bool] = {}
        """The result for each of `History.overlaps` that was compared."""
        self._scrubbed_ms = 0

    def twin(self) -> Archive:
        """Return an archive that knows what this one does, for calls beside those of another thread."""
        twin = copy(self)
        vars(twin).update({name: each.copy() for name, each in vars(self).items() if type(each) in (dict, set)})
        return twin

    def read_key(self, file: str) -> None:
        """Decrypt with what `file` has now, if it is named; raise `KeyMissing` if it lacks a needed key."""
        self._differs = {}
        try:
            self._identities = read_identities([Path(file)]) if file else self._identities
        except ConfigError as error:
            if self.recipients:
                raise KeyMissing(f"the setting identity_file gives no key: {error}") from error

    def forget(self) -> None:
        """Read all files anew, as a restore would."""
        self._contents, self._intact, self._has_new_damage = {}, set(), False

    def catalog(self, cluster: int | None = None, *, is_for_node: bool = False) -> Catalog:
        """Return what the archive has now: all, or a cluster and its relatives, since a restore can change the id.

        Only commands look for later formats. A node does not, because anything can lie beside the folder of this one.
        """
        stored = self._bucket.list("" if cluster is None and not is_for_node else names.FORMAT_DIR)
        files = [parsed for parsed in map(names.parse, stored) if parsed is not None]
        if self._has_new_damage:  # it can have hit the files that were read before, too
            self.forget()
        self._forget_unread(stored)
        self._contents = {name: content for name, content in self._contents.items() if name in stored}
        known = (self._intact, self._written, self._ever_damaged)
        self._intact, self._written, self._ever_damaged = (each.copy().intersection(stored) for each in known)
        self._check_files([file for _, file in files if isinstance(file, Note)], stored)
        listed = {generation for generation, _ in files}
        files = files if cluster is None else self._of_relatives(files, cluster)
        strangers = listed.difference(generation for generation, _ in files)
        self._check_files([file for _, file in files if not isinstance(file, Note)], stored)
        stored_ms = {name: each.unix_ms for name, each in stored.items()}
        self._differs = {key: each for key, each in self._differs.items() if all(log.name in stored for log in key)}
        differing: set[str] = set()
        listing = Listing(self._contents, self.damaged, stored_ms, self._unread | self._hung.keys(), differing)
        later = sorted((each.size, name) for name, each in stored.items() if names.is_of_later_format(name, each.size))
        has_newer = any((data := self._fetch(name)) is None or names.is_intact(name, data) for _, name in later)
        while True:
            catalog = Catalog(files, listing, has_newer=has_newer, strangers=strangers)
            histories = catalog.histories.values()
            if self._are_intact([name for history in histories for name in history.decisive], stored):
                with suppress(FileDamaged):  # it was merged meanwhile
                    if not (found := self._differing([pair for history in histories for pair in history.overlaps])):
                        return catalog
                    differing |= found

    def _differing(self, overlaps: list[tuple[LogFile, LogFile]]) -> set[str]:
        """Return the second name of each pair that differs in its last common entry, as far as the keys allow.

        A clone's file can cover the original's by name, with a later term and time, just as a new leader's does.
        """
        parts = lru_cache(2)(self.parts)

        def stamp(log: LogFile, index: int) -> tuple[int, int | None]:
            part, data = next(each for each in parts(log) if index <= each[0].last.index)
            entry = self.entries(log, part, data)[index - part.first]
            return entry.term, time_of(entry)  # members differ in the secrets that they leave out

        for one, other in filterfalse(self._differs.__contains__, overlaps):
            index = min(one.last.index, other.last.index)
            try:
                self._differs[one, other] = stamp(one, index) != stamp(other, index)
            except KeyMissing:
                self._differs[one, other] = False
        return {other.name for one, other in overlaps if self._differs[one, other]}

    def ends(self, generation: Generation) -> dict[str, Point]:
        """Return the last points of a generation's log files and copies, by their names. It reads no file."""
        files = [file for _, file in filter(None, map(names.parse, self._bucket.list(generation.folder)))]
        logs = {file.name: file.last for file in files if isinstance(file, LogFile)}
        return logs | {file.name: file.point for file in files if isinstance(file, Copy)}

    def find_encrypted(self, catalog: Catalog, own: Generation | None = None) -> str:
        """Return the folder of an encrypted generation, or "". One without copies may show that only in a zip.

        A drill has settings of its own, so the descendants of `own` do not count.
        """
        parent = catalog.histories.get(own) if own else None
        for generation, history in catalog.histories.items():
            if parent and history.timelines_after(parent):
                continue
            if history.is_encrypted:
                return generation.folder
            for log in [] if history.manifests else [log for log in history.logs if log.level][-1:]:
                with suppress(FileDamaged):
                    if any(part.name.endswith(names.ENCRYPTED) for part, _ in self.parts(log)):
                        return generation.folder
        return ""

    def _of_relatives(self, files: list[tuple[Generation, File]], cluster: int) -> list[tuple[Generation, File]]:
        """Return the files of a cluster, and of the generations that have a timeline in common with one of its own."""
        abouts = [(generation, self._contents.get(file.name)) for generation, file in files if isinstance(file, Note)]
        ids = {key: {each.id for each in about.lineage} for key, about in abouts if isinstance(about, About)}
        own = {timeline for generation, each in ids.items() if generation.cluster == cluster for timeline in each}
        related = {generation for generation, each in ids.items() if each & own}
        return [
            (generation, file) for generation, file in files if generation.cluster == cluster or generation in related
        ]

    def _each(self, read: Callable[[str], None], sizes: Mapping[str, int]) -> None:
        """Call `read` for each name. A leader uploads nothing before its first catalog, however many generations."""
        left, late = set(sizes), set()

        def read_once(name: str) -> None:
            try:
                read(name)
            except BucketLate:
                late.add(name)
                raise
            left.remove(name)

        if small := [name for name, size in sizes.items() if size <= SMALL_BYTES_MAX and self._threads > 1]:
            with suppress(BucketFailed), ThreadPoolExecutor(self._threads) as pool:  # it may take fewer at once
                list(pool.map(read_once, small))
        for name in sorted(left):
            with suppress(FileDamaged):
                self._read_alone(read, name, attempts=1 if name in late else 2)

    def _read_alone[Result](self, read: Callable[[str], Result], name: str, attempts: int = 2) -> Result:
        """Raise `FileDamaged` for a file that hangs again and again while others come. Or it would stop all uploads.

        A restore first fetches many pieces at once, which can be late because the link is slow.
        """
        for _ in range(attempts):
            with suppress(BucketLate):
                return read(name)
            self._check_delivery(name)
        self._hung.setdefault(name, 0)
        self.damaged[name] = UNREADABLE
        raise FileDamaged(f"{name}: {UNREADABLE}")

    def _forget_unread(self, stored: Mapping[str, Stored]) -> None:
        """Have the files tried again that were not delivered. One that hangs delays a catalog, so ever more seldom."""
        self._hung = {name: count + 1 for name, count in self._hung.items() if name in stored and name in self.damaged}
        due = {name for name, count in self._hung.items() if count >= HUNG_CATALOGS_MIN and count.bit_count() == 1}
        unread, self._unread = self._unread | due, set()
        self.damaged = {name: why for name, why in self.damaged.copy().items() if name in stored and name not in unread}

    def _check_files(self, files: list[File], stored: Mapping[str, Stored]) -> None:
        wanted = {}
        for file in files:
            if isinstance(file, Note) and file.kind in REFUSING and names.is_intact(file.name, NOTE):
                continue
            if stored[file.name].is_unreadable:
                self.damaged[file.name] = UNREADABLE
                self._unread.add(file.name)
            elif file.size != stored[file.name].size:
                self.damaged[file.name] = f"has {stored[file.name].size} bytes instead of {file.size}"
            elif isinstance(file, Copy | Note) and file.size > JSON_BYTES_MAX:
                self.damaged[file.name] = "is larger than a file of its kind can be"
            elif isinstance(file, Note) and file.kind != "about" and not names.is_intact(file.name, NOTE):
                self.damaged[file.name] = "does not have the checksum of such a note"
            elif isinstance(file, Note) and not file.size:
                self.damaged[file.name] = "has no valid content"
            elif isinstance(file, Copy) or (isinstance(file, Note) and file.kind == "about"):
                wanted[file.name] = file
        new = wanted.keys() - self._contents.keys() - self.damaged.keys()
        self._each(lambda name: self._read_json(wanted[name]), {name: wanted[name].size for name in new})

    def _read_json(self, file: File) -> None:
        model = Manifest if isinstance(file, Copy) else About
        try:
            self._contents[file.name] = model.model_validate_json(self.get(file.name))
        except ValidationError:
            self.damaged[file.name] = "has no valid content"
        except FileDamaged:
            self._unread.add(file.name)

    def _are_intact(self, wanted: Sequence[str], stored: Mapping[str, Stored]) -> bool:
        fetched: dict[str, bytes] = {}

        def fetch(name: str) -> None:
            with suppress(FileDamaged):
                fetched[name] = self.get(name)

        new = {name: stored[name].size for name in wanted if name not in self._intact}
        self._each(fetch, {name: size for name, size in new.items() if size <= SMALL_BYTES_MAX})
        for name in sorted(new.keys() - self.damaged.keys()):  # in turn: a small one can unpack to `FILE_BYTES_MAX`
            with suppress(FileDamaged):
                self._try_content(name, fetched.pop(name) if name in fetched else self.get_alone(name))
        return not any(name in self.damaged for name in wanted)

    # --- writing ---------------------------------------------------------------------------------

    def write_log(self, generation: Generation, entries: Sequence[Entry], last: Point) -> LogFile:
        """Write consecutive committed entries as one file. `last` is the store after them."""
        assert entries[0].index + len(entries) - 1 == entries[-1].index == last.index, "the name tells the entries"
        stem = f"{generation.folder}/log/{entries[0].index:012}-{last.text}"
        return _log_file(self._put_encoded(stem, msgpack.packb(entries)))

    def write_about(self, history: History, about: About) -> None:
        """Replace what a generation says about itself."""
        last = max([0, *(note.number for note in history.notes("about"))])
        for number in range(last + 1, last + 1 + ABOUT_COPIES):
            self._put(f"{history.generation.folder}/about/{number}", about.model_dump_json().encode(), names.MANIFEST)

    def write_note(self, generation: Generation, kind: NoteKind, number: int, *, may_be_old: bool = False) -> str:
        """Write a note without content, and return its name. Its news is its time, unless it `may_be_old`."""
        return self._put(f"{generation.folder}/{kind}/{number}", NOTE, names.MANIFEST, may_be_old=may_be_old)

    def time_of(self, file: File) -> int:
        """Return when the bucket has stored a file, in Unix ms."""
        return self._bucket.time_of(file.name)

    def take_probe(self, name: str) -> int:
        """Return when the bucket has stored a note `probe`, or 0. Delete it, and those of earlier attempts."""
        listed = self._bucket.list(name.rpartition("/")[0])
        with suppress(BucketFailed):
            for each in filter(names.parse, listed):
                self._bucket.delete(each)
        return listed[name].unix_ms if name in listed else 0

    def write_measurement(self, generation: Generation, measured: Measurement) -> None:
        self._put(f"{generation.folder}/clock/{measured.text}", NOTE, names.MANIFEST)

    def move_note(self, generation: Generation, old: int, new: int) -> None:
        """Write a note `seen` with the number `new`, and delete the one with `old`, if there is one."""
        self.write_note(generation, "seen", new)
        self._bucket.delete(names.sealed(f"{generation.folder}/seen/{old}", NOTE, names.MANIFEST))

    def delete(self, file: File) -> None:
        self._bucket.delete(file.name)

    def write_copy(
        self,
        catalog: Catalog,
        generation: Generation,
        disk: Disk,
        paths: list[str],
        point: Point,
        hashed: int,
        now_ms: int,
        *,
        is_lasting: bool = False,
        is_fresh: bool = False,
        taken_back: Sequence[tuple[int, int]] = (),
        skipped: int = 0,
        is_compared: bool = False,
        only_witness: int = 0,
        keys_hash: tuple[int, int] | None = None,
        is_old_version: bool = False,
    ) -> Iterator[None]:
        """Write the files of a checkpoint, whose hash is `hashed`; yield after each piece.

        Pieces that `catalog` shows are not sent again, so a call with a new catalog continues one that has failed.
        A copy that `is_fresh` takes only those of such attempts. Release 0.3 reads one that `is_old_version`.
        A call that finds no room deletes the pieces that it has added, because the log needs that room.
        """
        present: dict[str, str] = {}
        listed: set[str] = set()
        shared: set[str] = set()
        if history := catalog.histories.get(generation):
            listed = {file.name for file in history.listed}  # a fresh copy can write the same name again
            newest = history.copies[-1] if history.copies else None
            shared, since = (history.pieces_of(newest), newest.point.index) if newest else (set(), 0)
            pieces = sorted(history.pieces.items(), key=lambda each: each[0] in shared)  # of two, the one in use
            pieces = [(name, each) for name, each in pieces if not is_fresh or name in self._unused]
            present = {each.fingerprint: name for name, each in pieces if name in shared or each.copy_index >= since}
        files: list[StoreFile] = []
        added: set[str] = set()
        for path in paths:
            name = path.rpartition("/")[2]
            with closing(disk.open(path)) as file, self._deleting_if_full(added):
                stored = StoreFile(name=name, size=file.size(), pieces=[])
                for offset in range(0, stored.size, PIECE_BYTES):
                    fingerprint = self._fingerprint(name, file, offset)
                    if not self._can_share(generation, present.get(fingerprint), shared):
                        stem = f"{generation.folder}/pieces/{point.index:012}-{fingerprint}"
                        data = file.read_at(offset, PIECE_BYTES)
                        if data != file.read_at(offset, PIECE_BYTES):  # its seal would vouch for a flipped bit
                            raise DiskFailed(f"{path}: two reads differ; check the memory and the disk")
                        written = self._put_encoded(stem, data)
                        added |= {written} - listed
                        present[fingerprint] = written.rpartition("/")[2]
                        self._unused.add(present[fingerprint])
                        yield
                    stored.pieces.append(present[fingerprint])
            files.append(stored)
        manifest = Manifest(
            **self._hidden(Hashes(hash=hashed, keys_hash=keys_hash), is_old_version=is_old_version),
            recipients=self.recipients,
            files=files,
            is_lasting=is_lasting,
            taken_back=list(taken_back),
            skipped=skipped,
            is_compared=is_compared,
            only_witness=only_witness,
            has_sure_times=not is_old_version,
        )
        self._put(
            f"{generation.folder}/copies/{point.text}-{now_ms}", manifest.model_dump_json().encode(), names.MANIFEST
        )
        self._unused.clear()

    def _can_share(self, generation: Generation, piece: str | None, shared: set[str]) -> bool:
        """A piece that no manifest names is read first, because anybody can give a name."""
        name = f"{generation.folder}/pieces/{piece}"
        return piece is not None and (piece in shared or name in self._intact or self.has_intact([name]))

    @contextmanager
    def _deleting_if_full(self, added: set[str]) -> Iterator[None]:
        try:
            yield
        except BucketFull:
            with suppress(BucketFailed):
                for name in sorted(added):
                    self._bucket.delete(name)
            raise

    def check_room(self, size: int) -> None:
        """Raise `BucketFull` if a copy of `size` bytes would not fit. Only a directory can tell."""
        if isinstance(self._bucket, Directory):
            self._bucket.check_room(size)

    def _hidden(self, hashes: Hashes, *, is_old_version: bool) -> dict[str, Any]:
        """Return these fields of a manifest. The CRCs of two copies would give away a short value between them."""
        if not self._recipients:
            return dict(hashes)
        encrypted = pyrage.encrypt(hashes.model_dump_json().encode(), self._recipients)
        return {"hash": hashes.hash * is_old_version, "encrypted_hashes": encrypted.hex()}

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
        """Delete what no moment of the last `keep_ms` needs, merge small files, and scrub; yield after each request.

        The parts of a merged file are deleted by the next call, which sees it in its catalog.

        Raises:
            ArchiveError: the `keep` that `own` has promised is unknown.
        """
        history = catalog.histories.get(own) or History(own, [])
        history.check_about("delete the files of that folder")
        needless = plans.deletions(catalog, own, now_ms, keep_ms)
        notes = set(needless).intersection(history.notes("about"))
        for note in sorted(notes):  # first, so that nothing is read for a bucket that refuses deletions
            self.delete(note)
            yield
        try:
            for log in history.logs:
                covered = list(filter(log.covers, history.redundant))
                if not self._spared.issuperset(covered):
                    self._spare(covered, log)
            for name in sorted(plans.substitutes(history, needless)):
                self.get(name)
                yield
        except FileDamaged:  # the next catalog does without it
            return
        first = min((copy.point.index for copy in history.copies if copy not in needless), default=0)
        spared = {each for each in self._spared if each.last.index > first}
        for file in filterfalse((notes | spared).__contains__, needless):
            self.delete(file)
            yield
        # In a merged file, one that covers others by name would stand or fall with its neighbours.
        rivals = {log for log in history.logs if any(map(log.covers, spared))}
        for group in plans.merges(history, files_per_merge):
            if rivals.union(needless).isdisjoint(group):
                with suppress(FileDamaged):  # or another member has merged it
                    yield from self._merge(history, group)
        yield from self._scrub([*catalog.ancestors(history), history], set(needless), now_ms)

    def _scrub(self, line: list[History], deleted: set[File], now_ms: int) -> Iterator[None]:
        """Read the files whose turn has come since the last call. Each copy inherits the pieces that it shares.

        A name gives its file a fixed time within each `SCRUB_MS`, so a new leader needs no state to go on.
        """
        since_ms, self._scrubbed_ms = max(self._scrubbed_ms or now_ms, now_ms - SCRUB_STEP_MS_MAX), now_ms
        files: list[File] = [log for each in line for log in each.logs]
        files += [manifest for each in line for manifest in each.copies]
        for file in files + [piece for each in line for piece in each.pieces.values()]:
            if (crc32(file.name.encode()) * 1000 - since_ms) % SCRUB_MS < now_ms - since_ms and file not in deleted:
                with suppress(FileDamaged):  # the next catalog does without it
                    self.get(file.name)
                yield

    def _spare(self, covered: list[LogFile], log: LogFile) -> None:
        """Keep the files that `log` is not known to have: anybody can give a name, or encrypt for another key."""
        own = self._checked_parts(log)
        own_names = {part.name for part, _ in own}

        def has(file: LogFile, part: LogFile, data: bytes) -> bool:
            near = [each for each in own if each[0].first <= part.last.index and part.first <= each[0].last.index]
            with suppress(KeyMissing):
                entries = {entry for each in near for entry in self.entries(log, *each)}
                return entries.issuperset(at for at in self.entries(file, part, data) if at.index >= file.first)
            return False

        for file in covered:
            parts = [] if file.name in own_names else self.parts(file)
            if not all(part.name in own_names or has(file, part, data) for part, data in parts):
                self._spared.add(file)

    def _checked_parts(self, log: LogFile) -> list[tuple[LogFile, bytes]]:
        """Return the `parts` of a file that is to stand for others, checked as far as the keys allow."""
        parts = self.parts(log)
        for part, data in parts if log.name not in self._written else ():
            with suppress(KeyMissing):
                self.entries(log, part, data)
        return parts

    def _merge(self, history: History, group: list[LogFile]) -> Iterator[None]:
        parts: dict[str, tuple[int, bytes]] = {}
        for log in group:
            for part, data in self._checked_parts(log):
                parts[part.name.rpartition("/")[2]] = part.uploaded_ms or history.stored_ms.get(part.name, 0), data
            yield
        merged = BytesIO()
        with ZipFile(merged, "w") as zipped:
            for name, (uploaded_ms, data) in parts.items():
                info = ZipInfo(name)
                info.comment = b"%d" % max(uploaded_ms, 0)
                zipped.writestr(info, data)
        stem = f"{history.generation.folder}/log/{group[0].first:012}-{group[-1].last.text}"
        self._put(stem, merged.getvalue(), names.MERGED[group[0].level])
        yield

    def _put_encoded(self, stem: str, data: bytes) -> str:
        assert len(data) <= FILE_BYTES_MAX, f"no restore would read {stem}"
        data = zstd.compress(data, ZSTD_LEVEL)
        if self._recipients:
            return self._put(stem, pyrage.encrypt(data, self._recipients), names.ENCRYPTED)
        return self._put(stem, data, names.PLAIN)

    def _put(self, stem: str, data: bytes, suffix: str, *, may_be_old: bool = True) -> str:
        name = names.sealed(stem, data, suffix)
        try:
            self._bucket.put(name, data)
        except BucketFailed:
            # An earlier attempt can have arrived, and some buckets refuse to overwrite.
            if not may_be_old or self._fetch(name) != data:
                raise
        self.damaged.pop(name, None)
        self._intact.add(name)
        self._written.add(name)
        return name

    # --- reading ---------------------------------------------------------------------------------

    def get(self, name: str) -> bytes:
        """Return a file as it is stored, or raise `FileDamaged`."""
        data = self._fetch(name)
        if data is None or not names.is_intact(name, data):
            if data is None or name.rsplit("-", 2)[1] != str(len(data)):  # a proxy's page has another size
                self._check_delivery(name)
            data = self._fetch(name)
        if data is None:
            raise self.damage(name, UNREADABLE)
        if not names.is_intact(name, data):
            raise self.damage(name, "does not match the checksum in its name: it was cut, altered or renamed")
        self._intact.add(name)
        return data

    def get_alone(self, name: str) -> bytes:
        """Return as `get`, while no other request runs. A file that hangs counts as one that may not be read."""
        return self._read_alone(self.get, name)

    def hashes(self, history: History, copy: Copy) -> Hashes:
        """Return those that the cluster has recorded for a copy. Raises as `decode`."""
        manifest = history.manifests[copy]
        if not manifest.encrypted_hashes:
            return manifest
        try:
            return Hashes.model_validate_json(self._decrypt(copy.name, bytes.fromhex(manifest.encrypted_hashes)))
        except ValueError:
            raise self.damage(copy.name, "has no valid content") from None

    def has_intact(self, wanted: Sequence[str]) -> bool:
        """Return whether one of these files is valid, as far as the keys allow: anybody can seal a name."""
        for name in wanted:
            with suppress(FileDamaged):
                self._try_content(name, self.get(name))
                return True
        return False

    def _try_content(self, name: str, data: bytes) -> None:
        """Unpack a file, or its last part. Each catalog does that for each generation, so it must be bounded."""
        _, file = names.parse(name) or (None, None)
        with suppress(KeyMissing):
            if isinstance(file, LogFile):
                self.entries(file, *self._parts_in(file, data)[-1])
            elif isinstance(file, Piece):
                next(self.decode(name, data, PIECE_BYTES, is_encrypted=name.endswith(names.ENCRYPTED)))
            elif not data:
                raise self.damage(name, "has no valid content")

    def _fetch(self, name: str) -> bytes | None:
        try:
            return self._bucket.get(name)
        except FileNotFoundError:
            return None

    def _check_delivery(self, name: str) -> None:
        """Raise `BucketFailed` unless the bucket delivers other files: a proxy without its server answers too."""
        if self._witness and self._witness[0] != name and self._delivers(*self._witness):
            return
        listed = self._bucket.list(names.FORMAT_DIR)
        others = {key: each for key, each in listed.items() if key != name and key not in self.damaged}
        witnesses = _witnesses(others) if name in listed else []
        if not listed or (witnesses and not any(self._delivers(each, listed[each].size) for each in witnesses)):
            raise BucketFailed(f"{name}: was listed, but the bucket delivers no file; check the right to read, or wait")

    def _delivers(self, name: str, size: int) -> bool:
        try:
            data = self._fetch(name)
        except BucketLate:
            return False
        if is_delivered := data is not None and len(data) == size:
            self._witness = (name, size) if size <= SMALL_BYTES_MAX else None
        return is_delivered

    def damage(self, name: str, reason: str) -> FileDamaged:
        """Note that a file is of no use, and return the error that says so."""
        self._has_new_damage |= name not in self._ever_damaged
        self._ever_damaged.add(name)
        self.damaged[name] = reason
        return FileDamaged(f"{name}: {reason}")

    def parts(self, log: LogFile) -> list[tuple[LogFile, bytes]]:
        """Return the files that were merged into `log`, or else that file itself, each with its stored content."""
        return self._parts_in(log, self.get_alone(log.name))

    def check_written(self, history: History, end: Point) -> None:
        """Raise `ArchiveError` unless a file ends where the cluster's last upload has. Its time counts unless it is 0.

        A clone keeps the generation, and that of a running machine the term too.
        """
        points = list(history.points)
        for log in [each for each in history.logs if each.level and each.first <= end.index < each.last.index]:
            try:
                points += [part.last for part, _ in self.parts(log)]
            except FileDamaged:  # it was merged again meanwhile
                points += [end] * (log.last.term >= end.term)
        if end.index and not any(at[:3] == end[:3] and end.unix_ms in (0, at.unix_ms) for at in points):
            raise ArchiveError(
                f"the files here lack entry {end.index} of term {end.term} as the cluster has written it, so they are "
                "a copy or a clone's; run this where the URL leads to the cluster's own files"
            )

    def _parts_in(self, log: LogFile, data: bytes) -> list[tuple[LogFile, bytes]]:
        if not log.level:
            return [(log, data)]
        try:
            with ZipFile(BytesIO(data if _has_small_directory(data) else b"")) as zipped:
                packed = zipped.infolist()
                size = sum(each.compress_size if each.compress_type == ZIP_STORED else len(data) for each in packed)
                folder, usable = log.name.rpartition("/")[0], packed if size < len(data) else []
                parts = [(_part(folder, each), zipped.read(each)) for each in usable]
        except Exception:  # noqa: BLE001 - zipfile has no list of its errors
            parts = []
        ends = [log.first - 1, *(part.last.index for part, _ in parts)]
        is_chain = all(part.first <= end + 1 and not part.level for (part, _), end in zip(parts, ends, strict=False))
        if not parts or not is_chain or parts[-1][0].last != log.last:
            raise self.damage(log.name, "is no zip archive of its log files")
        return [each for each, end in zip(parts, accumulate(ends, max), strict=False) if each[0].last.index > end]

    def entries(self, log: LogFile, part: LogFile, data: bytes) -> list[Entry]:
        """Return the entries of one of the `parts` of `log`. Raises as `decode`."""
        rows = msgpack.Unpacker(max_buffer_size=FILE_BYTES_MAX, max_array_len=0, max_map_len=0)  # no nesting
        count, entries = part.last.index + 1 - part.first, []
        try:
            for piece in self.decode(log.name, data, FILE_BYTES_MAX, is_encrypted=part.name.endswith(names.ENCRYPTED)):
                rows.feed(piece)
            is_counted = rows.read_array_header() == count <= names.FILE_ENTRIES_MAX
            for index in range(part.first, part.first + count) if is_counted else ():
                if rows.read_array_header() != len(Entry._fields):
                    break
                entry = Entry(rows.unpack(), rows.unpack(), rows.unpack(), rows.unpack())
                if list(map(type, entry)) != [int, int, int, bytes] or entry.index != index or entry.term < 0:
                    break
                entries.append(entry)
            check_checksums(entries, Corruption)
        except ValueError, Corruption, msgpack.UnpackException:
            entries = []
        if len(entries) != count or rows.read_bytes(1):
            raise self.damage(log.name, "does not have the entries that its name says")
        return entries

    def decode(self, name: str, data: bytes, bytes_max: int, *, is_encrypted: bool) -> Iterator[bytes]:
        """Yield the content of a piece, or of a part of the log file `name`.

        Raises:
            FileDamaged: it is not compressed data of at most `bytes_max`.
            KeyMissing: no identity decrypts it.
        """
        data = self._decrypt(name, data) if is_encrypted else data
        decompressor = zstd.ZstdDecompressor()
        while not decompressor.eof:
            try:
                piece, data = decompressor.decompress(data, DECOMPRESSED_AT_ONCE_BYTES), b""
            except zstd.ZstdError:
                raise self.damage(name, "is no valid file of zstd") from None
            bytes_max -= len(piece)
            if bytes_max < 0 or (decompressor.needs_input and not decompressor.eof):
                raise self.damage(name, "is cut, or unpacks to more than a file of its kind can have")
            yield piece

    def _decrypt(self, name: str, data: bytes) -> bytes:
        header, end, _ = data[: AGE_WORDS_MAX * AGE_WORD_BYTES].partition(b"\n--- ")
        if not end or len(header.split()) > AGE_WORDS_MAX:
            raise self.damage(name, "is no valid file of age")
        try:
            return bytes(pyrage.decrypt(data, self._identities or [pyrage.x25519.Identity.generate()]))
        except pyrage.DecryptError as error:
            if "matching keys" not in str(error):
                raise self.damage(name, "is no valid file of age") from None
            whom = "for another key" if self._identities else "with age"
            raise KeyMissing(f"{name}: is encrypted {whom}; give its private key with --identity FILE") from None


def _witnesses(listed: Mapping[str, Stored]) -> list[str]:
    """Return the smallest and the oldest file of many folders. Any age can be in a cold class, or under another key."""
    chosen: set[str] = set()
    for rank in (lambda name: listed[name].size, lambda name: listed[name].unix_ms):
        ranked = sorted(filter(names.parse, listed), key=rank, reverse=True)
        chosen.update({name.rpartition("/")[0]: name for name in ranked}.values())
    by_age = sorted(chosen, key=lambda name: (listed[name].unix_ms, name))
    places = {(len(by_age) - 1) * step // (WITNESSES_MAX - 1) for step in range(WITNESSES_MAX)} if by_age else ()
    return sorted((by_age[place] for place in places), key=lambda name: (listed[name].size, name))


def _has_small_directory(zipped: bytes) -> bool:
    """Return whether its last record says so, and has no comment and none of ZIP64 before it (APPNOTE.TXT, 4.3.16)."""
    is_plain = zipped[-22:-18] == b"PK\5\6" and zipped[-2:] == b"\0\0" and zipped[-42:-38] != b"PK\6\7"
    return is_plain and int.from_bytes(zipped[-10:-6], "little") <= ZIP_DIRECTORY_BYTES_MAX


def _part(folder: str, packed: ZipInfo) -> LogFile:
    return _log_file(f"{folder}/{packed.filename}")._replace(uploaded_ms=int(packed.comment[:15] or 0))


def _log_file(name: str) -> LogFile:
    parsed = names.parse(name)
    assert parsed is not None, f"{name} is no name of the archive"
    assert isinstance(parsed[1], LogFile), f"{name} is no log file"
    return parsed[1]


def clusters_of(bucket: Bucket) -> set[int]:
    """Return the ids of the clusters that have data in a bucket; if none has, of those that may have had some.

    Raises:
        BucketFailed: it cannot be read.
    """
    stored = bucket.list(names.FORMAT_DIR)
    files = list(filter(None, map(names.parse, stored)))
    found = {
        key.cluster for key, file in files if not isinstance(file, Note) and stored[file.name].size == file.size > 0
    }
    if found or not files:
        return found
    noted = [each for each in Archive(bucket).catalog().histories.values() if each.stored_ms]
    return {each.generation.cluster for each in noted if each.about is None or each.about.copied}
