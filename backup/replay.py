"""Makes the store of a past moment from an archive: a full copy, and the log after it, applied by the store's own code.

It reads no clock, and holds one log file, or one piece for each thread, in memory.
Invariant: the result is the moment that was asked for, or an `ArchiveError`. A damaged file is passed over only if
other files have the same data.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, Final, cast

from backup.archive import PIECE_BYTES, Archive, FileDamaged, KeyMissing
from backup.bucket import BucketFailed, BucketLate
from backup.catalog import ENTRY_PREFIX, NOWHERE, ArchiveError, History, OutOfReach, StoreFile, Target, point_text
from backup.clocks import misleading
from backup.names import ENCRYPTED, Copy, Generation, LogFile, Point
from protocol.commands import CommandKind, Origin, decode_kinds_and_bodies, encode_batch
from protocol.entries import (
    Entry,
    EntryKind,
    MemberHash,
    decode_upkeep,
    encode_upkeep,
    has_doubtful_time,
    time_of,
    with_time_of,
)
from protocol.errors import Corruption, DiskFailed, InvariantViolation
from protocol.feed import Feed
from protocol.types import NO_MEMBER, ClusterId, Incarnation, Index, MemberId, Revision, Term
from protocol.versions import NEWEST, V0_4, require_readable
from storage.alarms import ALARM_END, ALARM_PREFIX
from storage.dedup import window_key
from storage.engine.disk import Disk
from storage.engine.engine import SLICE_ROWS, Engine, deletions
from storage.hash import complete_check_slices, hash_slices, tables_hash_slices
from storage.mvcc.checksum import write_rows
from storage.mvcc.records import (
    AUTH_KEY,
    COUNTS_END,
    COUNTS_KEY,
    STATE_KEY,
    WINDOW_END,
    WINDOW_PREFIX,
    StoreState,
    unpack_state,
)
from storage.mvcc.stamps import ASKER_SKEW_MS, closed_gap, has_open_gap, is_in_gap, last_doubt
from storage.mvcc.store import MvccStore
from storage.skipped_entries import SKIP_END, SKIP_PREFIX
from storage.source import SOURCE_END, SOURCE_PREFIX

NOBODY: Final = MemberId((1 << 64) - 1)
"""The member of a replayed store. It has proposed nothing, so no responses are made."""
WORK_DIR: Final = "verified"


def store_hash_slices(engine: Engine) -> Generator[None, None, int]:
    """Return the hash that a manifest records: that of etcd's `Hash`, with history, leases, users and roles."""
    _, crc = yield from keys_hash_slices(engine)
    return (yield from tables_hash_slices(engine, crc))


def keys_hash_slices(engine: Engine) -> Generator[None, None, tuple[int, int]]:
    """Return `Hashes.keys_hash`."""
    state = unpack_state(engine.get(STATE_KEY))
    return max(state.compacted, 0), (yield from hash_slices(engine, state.revision, state.compacted, SLICE_ROWS))


def finish[Outcome](slices: Generator[None, None, Outcome]) -> Outcome:
    """Run all slices, and return their result."""
    while True:
        try:
            next(slices)
        except StopIteration as stop:
            return cast("Outcome", stop.value)


class _HashDiffers(ArchiveError):
    """A store of sound files is not the one that the cluster has recorded."""


class Replay:
    """Restores stores into directories of `disk`."""

    def __init__(self, archive: Archive, disk: Disk, open_engine: Callable[[str], Engine]) -> None:
        self._archive = archive
        self._disk = disk
        self._open_engine = open_engine
        self.map: Callable[[Any, Any], Iterable[None]] = map
        """Fetches the files of a copy; the `map` of an executor does that in parallel."""
        self.on_progress: Callable[[int], None] = lambda _size: None
        """Gets the stored size of each file that has been used."""
        self.checks_revisions = True
        """Whether a moment is refused at which the leader's store had another revision or copy than the log gives."""
        self.before_partial: Point | None = None
        """If the restored store lacks a part of its last entry, which has further revisions: the point before that."""
        self.known: History | None = None
        """The last listing, at first that of the caller's plan. No later one ends earlier, or has fewer doubts."""

    def restore(self, path: str, generation: Generation, to: Target) -> MvccStore:
        """Return the store of a moment in the directory `path`, which it replaces. The caller closes its engine.

        Raises:
            ArchiveError: the moment is not restorable; the text names the file, and the latest moment before it.
        """
        history = self._history(generation)
        while True:
            copy = history.base(to)
            if to.is_end:
                history.check_seen()
            try:
                store = self._fetch(path, history, copy)
                with ExitStack() as on_failure:
                    on_failure.callback(store.engine.close)
                    self._advance(store, history, to, can_begin_again=True)
                    if self.checks_revisions:
                        history.check_undisputed(copy, store.applied)
                    if to.unix_ms is not None:
                        _check_times(store, copy)
                    if to.revision not in (None, store.revision):
                        raise ArchiveError(
                            f"revision {to.revision} is within one step of the log; use --to {store.revision}"
                        )
                    on_failure.pop_all()
                return store
            except FileDamaged:  # another copy may do
                history = self._history(generation)

    def point_at(self, generation: Generation, to: Target) -> Point:
        """Return the point of a moment, and leave no files. Raises as `restore`."""
        try:
            with closing((store := self.restore(WORK_DIR, generation, to)).engine):
                return Point.of(store.state())
        finally:
            self._disk.remove_tree(WORK_DIR)

    def entries(self, generation: Generation, after: int, last: int) -> Iterator[Entry]:
        """Yield the entries after the index `after` and up to `last`. Raises `ArchiveError` at a gap."""
        history = self._history(generation)
        for log in history.logs_after(after):
            for part, data in self._archive.parts(log) if after < last else ():
                if after < min(part.last.index, last):
                    yield from [at for at in self._archive.entries(log, part, data) if after < at.index <= last]
                    after = part.last.index
        if after < last:
            raise ArchiveError(f"the log has a gap after entry {after}")

    def verify(self, generation: Generation, *, every_copy: bool = False, path: str = WORK_DIR) -> Point:
        """Restore the last two copies, or all, and replay the log from each to the next; return the end of the log.

        A file that is known to be damaged is no error if others have taken its place.

        Raises:
            ArchiveError: a file is damaged, or a store does not have the hash that the cluster has recorded.
        """
        history = self._history(generation)
        history.base(Target())
        copies, done = history.copies if every_copy else history.last_copies(), 0
        while done < len(copies):
            try:
                self._verify_from(path, history, *copies[done : done + 2])
                done += 1
            except ArchiveError:
                # Copies can have been thinned out meanwhile. Whether they had to stay is another check.
                files = self._history(generation).listed
                left = [each for each in copies if each in files]
                if left == copies or copies[-1] not in left:
                    raise
                copies, done = left, max(0, sum(each.point <= copies[done].point for each in left) - 1)
        history.check_undisputed(history.copies[-1], history.end.index)
        return history.end

    def _verify_from(self, path: str, history: History, copy: Copy, following: Copy | None = None) -> None:
        store = self._fetch(path, history, copy)
        with closing(store.engine):
            self._compare(store, history, copy, "its files")
            if following is None:
                self._advance(store, history, Target(index=history.end.index))
            elif history.leads_to(copy.point, Target(index=following.point.index)):
                self._advance(store, history, Target(index=following.point.index))
                try:
                    self._compare(store, history, following, "the copy before it and the log")
                except _HashDiffers:
                    with suppress(BucketFailed):  # so that a restore asks, and no later copy hides it
                        self._archive.write_note(history.generation, "refuted", following.point.index, may_be_old=True)
                    raise
            else:  # the moments up to the gap are restorable too
                self._advance(store, history, Target(index=history.reach(copy.point).index))

    def confirms(
        self, generation: Generation, index: int, hashed: int, checked: int, auth: bytes | None, *, path: str = WORK_DIR
    ) -> bool:
        """Return whether the store at the entry `index` has this hash, this complete check, and this row `AUTH_KEY`.

        The last copy can have the wrong value of the store that is asked about, so the one before it comes first.

        Raises:
            ArchiveError: no sound files tell. A log that contradicts the names of its own files is no witness.
        """
        history, to = self._history(generation), Target(index=index)

        def gives(copy: Copy) -> bool:
            with closing((store := self._fetch(path, history, copy)).engine):
                self._advance(store, history, to)
                hashes = finish(store_hash_slices(store.engine)), finish(complete_check_slices(store.engine))
                if hashes == (hashed, checked) and store.engine.get(AUTH_KEY) == auth:
                    return True
            with closing((store := self._fetch(path, history, copy)).engine):
                self._compare(store, history, copy, "its files")
            return False

        last = history.base(to)
        for earlier in history.last_copies()[:-1]:
            if not history.manifests[last].is_compared and history.leads_to(earlier.point, to):
                with suppress(ArchiveError):
                    return gives(earlier)
        return gives(last)

    def _compare(self, store: MvccStore, history: History, copy: Copy, source: str) -> None:
        actual, recorded = finish(store_hash_slices(store.engine)), self._archive.hashes(history, copy).hash
        if actual != recorded:
            raise _HashDiffers(
                f"{copy.name}: the cluster has recorded the hash {recorded:x}, but {source} give {actual:x}"
            )

    def _history(self, generation: Generation) -> History:
        history = self._archive.catalog(generation.cluster).histories.get(generation) or History(generation, [])
        if self.known is not None and self.known.generation == generation:
            history.remember(self.known)
        self.known = history
        return history

    def _fetch(self, path: str, history: History, copy: Copy) -> MvccStore:
        self._disk.remove_tree(path)
        self._disk.make_dir(path)
        files, failures = history.manifests[copy].files, dict[str, FileDamaged | BucketLate]()
        pieces = [name for file in files for name in file.pieces]
        if len(set(pieces)) < len(pieces) or any(file.size > len(file.pieces) * PIECE_BYTES for file in files):
            raise self._archive.damage(copy.name, "has files that its pieces cannot make")
        if (size := sum(file.size for file in files)) > self._disk.free_bytes():
            self._check_largest_claim(history, copy)
            raise DiskFailed(f"{copy.name}: its {size} bytes do not fit into the free space; make room")
        # All fetches end before a failure is raised, because another copy may then take this directory.
        deque(self.map(partial(self._fetch_file, path, history, copy, failures), files), maxlen=0)
        for name, error in failures.items():
            if isinstance(error, BucketLate):  # if it also hangs alone, another copy may do
                self._archive.get_alone(name)
            raise error
        self._disk.sync_dir(path)
        with ExitStack() as on_failure:
            try:
                engine = on_failure.enter_context(closing(self._open_engine(path)))
                write_rows(engine, deletions(engine, COUNTS_KEY, COUNTS_END))  # no hash covers them, so it counts anew
                store = MvccStore(engine, ClusterId(history.generation.cluster), NOBODY)
                deque(engine.scan(b"", b"\xff"), maxlen=0)  # a block can have been damaged during the upload
            except Corruption as error:
                raise self._archive.damage(copy.name, f"has no store that can be read: {error}") from error
            if Point.of(store.state()) != copy.point:
                raise self._archive.damage(copy.name, f"has the store of entry {store.applied}")
            on_failure.pop_all()
        return store

    def _check_largest_claim(self, history: History, copy: Copy) -> None:
        """Raise `FileDamaged` unless the piece that is to grow most does so. No invalid manifest is to ask for room."""
        claims = [
            (history.pieces[name], min(PIECE_BYTES, file.size - at * PIECE_BYTES))
            for file in history.manifests[copy].files
            for at, name in enumerate(file.pieces)
        ]
        piece, size = max(claims, key=lambda claim: claim[1] / max(claim[0].size, 1))
        data, is_encrypted = self._archive.get(piece.name), piece.name.endswith(ENCRYPTED)
        if sum(map(len, self._archive.decode(piece.name, data, PIECE_BYTES, is_encrypted=is_encrypted))) != size:
            raise self._archive.damage(copy.name, f"has a wrong size for {piece.name}")

    def _fetch_file(
        self, path: str, history: History, copy: Copy, failures: dict[str, FileDamaged | BucketLate], stored: StoreFile
    ) -> None:
        """Write no more than its size, and nothing more once there are `failures`."""
        if failures:
            return
        with closing(self._disk.open(f"{path}/{stored.name}", create=True)) as file:
            size = 0
            for piece in [history.pieces[name] for name in stored.pieces]:
                try:
                    data, is_encrypted = self._archive.get(piece.name), piece.name.endswith(ENCRYPTED)
                    for part in self._archive.decode(piece.name, data, PIECE_BYTES, is_encrypted=is_encrypted):
                        if (size := size + len(part)) <= stored.size:
                            file.write_at(size - len(part), part)
                except (FileDamaged, BucketLate) as error:
                    failures[piece.name] = error
                    return
                self.on_progress(piece.size)
                if size > stored.size:
                    break
            if size != stored.size:
                failures[copy.name] = self._archive.damage(copy.name, f"has a wrong size for {stored.name}")
            file.sync()

    def _advance(self, store: MvccStore, history: History, to: Target, *, can_begin_again: bool = False) -> None:
        """Apply the log up to `to`. The end of the archive is the one that `history` knows.

        If the log is deleted meanwhile and `can_begin_again`, it raises `FileDamaged` if a later copy will do.
        """
        end, stop = history.end.index, _Stop(store, to)
        while store.applied < end and not _has_arrived(store, to):
            require_readable(store.version, NEWEST)
            chain = history.logs_after(store.applied)
            if not chain:
                raise history.refusal(Point.of(store.state()))
            try:
                for log in chain:
                    parts = self._archive.parts(log)
                    later_ms = history.latest_ms(log.last)
                    for at, (part, data) in enumerate(parts):
                        stop.latest_ms = min(later_ms, *(each.last.unix_ms for each, _ in parts[at:]))
                        if part.last.index > store.applied:
                            entries = self._entries(history, log, part, data)
                            if not self._apply(store, history, part, entries, stop):
                                return stop.check_agreed(history)
                            self.on_progress(part.size)
            except FileDamaged:  # or it was merged meanwhile
                history = self._history(history.generation)
                if can_begin_again and not history.logs_after(store.applied) and _has_later_base(history, store, to):
                    raise
        if to.unix_ms is not None:
            raise history.refusal_of(to, Point.of(store.state()))
        return stop.check_agreed(history)

    def _entries(self, history: History, log: LogFile, part: LogFile, data: bytes) -> list[Entry]:
        """A file for another key counts as damaged if others claim its entries too: anybody can encrypt one."""
        try:
            return self._archive.entries(log, part, data)
        except KeyMissing:
            if any(map(part.covers, history.redundant)):
                raise self._archive.damage(log.name, "is for another key, and covers other files") from None
            raise

    def _apply(self, store: MvccStore, history: History, part: LogFile, entries: list[Entry], stop: _Stop) -> bool:
        """Apply the entries of one file; return whether the target is after them."""
        to = stop.to
        if store.applied >= part.first and _differs(entries[store.applied - part.first], stop.last_entry, store):
            raise ArchiveError(
                f"{part.name}: has another entry {store.applied}, so two clusters have written here. Use another "
                f"--generation, or --to {ENTRY_PREFIX}{part.first - 1}"
            )
        stop.last_entry = entries[-1]
        has_revision = to.revision is not None and part.last.revision >= to.revision
        for entry in entries[store.applied + 1 - part.first :]:
            if to.unix_ms is not None and stop.is_before(entry, history):
                return False
            before = Point.of(store.state())
            try:
                steps = _steps(store, entry) if has_revision else iter((entry,))
                for step in steps:
                    store.applied = Index(entry.index - 1)
                    store.apply(step)
                    if _has_arrived(store, to) and (has_revision or entry.index < part.last.index):
                        self.before_partial = None if next(steps, None) is None else before
                        return False
            except (Corruption, InvariantViolation) as error:
                raise history.refusal(before, f"{part.name}: {str(error).partition(';')[0]}") from error
        stop.compare(part, is_trusted=not self.checks_revisions)
        if _has_arrived(store, to):
            return False
        store.leases.take_ttls()
        store.auth.take_token_changes()
        store.auth.take_restrictions()
        while store.compacting:
            store.compact_step(SLICE_ROWS)
        return True


class _Stop:
    """Finds the entry before which the restore of a time ends, and whether a restore may end where it is."""

    def __init__(self, store: MvccStore, to: Target) -> None:
        self._store, self.to = store, to
        self.last_entry: Entry | None = None
        """Of the previous file. The next one can have it too."""
        self._agreed = Point.of(store.state())
        self._differing: LogFile | None = None
        self._was_replaced = False
        """Since that file, a member has got another store."""
        self.latest_ms = 0
        """The earliest time of a point from the present file on. An entry that is later has a wrong time."""
        doubt = last_doubt(store.engine) if store.doubts % 2 else None
        sure = store.revision if doubt is None else min(store.revision, doubt.first - 1)
        self._sure_revision = sure if store.unix_ms <= (to.unix_ms or 0) else 1

    def compare(self, file: LogFile, *, is_trusted: bool) -> None:
        """Compare the store with the name of the file that it has just applied, unless the store `is_trusted`.

        That is the word of one leader, whose own store can have been the wrong one. A later leader decides, if the log
        shows a repair. Without one it can have the same store, whose revisions meet these by chance.
        """
        _, hashes = self._store.take_hash_checks()
        self._was_replaced |= any(is_of_copy(each) for each in hashes)
        if self._store.revision != file.last.revision and not is_trusted:
            self._differing = self._differing or file
        elif self._differing is None or (self._was_replaced and file.last.term > self._differing.last.term):
            self._agreed, self._differing, self._was_replaced = file.last, None, False

    def check_agreed(self, history: History) -> None:
        if self._differing is not None:
            problem = (
                f"{self._differing.name}: leads to another revision, unlike in the cluster (if its leader had a wrong "
                "store, `actd restore --skip-hash-check` replays the log anyway)"
            )
            raise history.refusal(self._agreed, problem)

    def is_before(self, entry: Entry, history: History) -> bool:
        """Return whether the target is before the store's next entry; raise `ArchiveError` if it is not known where."""
        store, wanted_ms, unix_ms = self._store, self.to.unix_ms or 0, time_of(entry) or 0
        is_sure = store.doubts % 2 == 0 and store.unix_ms <= min(wanted_ms, self.latest_ms)
        if is_sure:
            self._sure_revision = store.revision
        if has_doubtful_time(entry) or not wanted_ms < unix_ms <= self.latest_ms:
            return False
        if self.to.now_ms and unix_ms > self.to.now_ms + ASKER_SKEW_MS:
            raise ArchiveError(
                f"the entries after revision {self._sure_revision} have times that have not come yet; give a revision"
            )
        doubt = last_doubt(store.engine) if store.doubts % 2 else None
        is_gap = is_in_gap(store.engine, store.state(), store.revision, wanted_ms)
        # After doubtful writes, the store is no longer the moment before the gap.
        if is_gap and (is_sure or (doubt and doubt.first > store.revision and has_open_gap(store.engine))):
            raise ArchiveError(
                "writes may be missing for that time, which is in a gap of the log, as at each start, election, "
                f"restore or recovery. The last moment before it is --to {ENTRY_PREFIX}{store.applied} (revision "
                f"{store.revision}); `actd backup list` shows whether another --generation has later writes"
            )
        if not is_sure:
            first = self._sure_revision if doubt is None else min(self._sure_revision, doubt.first - 1)
            wrong = misleading(history, wanted_ms, NOWHERE._replace(revision=first), Point.of(store.state()))
            first = max(min([first, *(each.after.revision for each in wrong)]), 1)
            last = max([store.revision, *((each.last or history.end).revision for each in wrong)])
            between = f"It is one from {first} to {last}"
            raise ArchiveError(f"the cluster's time was doubtful then; give a revision. {between}")
        return True


def _check_times(store: MvccStore, copy: Copy) -> None:
    """Raise `ArchiveError` if the times of the log do not tell when a store that began as `copy` was the cluster's."""
    if not store.unix_ms and store.revision != copy.point.revision:
        raise ArchiveError("the log has no times before cluster version 0.3; give a revision")
    if store.follows:
        raise ArchiveError(
            "the cluster was a read-only copy then, whose writes have arrived later than they were made; give a "
            "revision"
        )
    if store.version < V0_4:
        found = Point.of(store.state())
        raise OutOfReach(
            "no time of cluster version 0.3 is sure, because that notes neither a wrong clock nor a gap. If its times "
            f"are right, the moment is {point_text(found)}: use --to ",
            found,
        )


def is_of_copy(found: MemberHash) -> bool:
    return found.origin not in (NO_MEMBER, found.member)


def _differs(entry: Entry, applied: Entry | None, store: MvccStore) -> bool:
    """Return whether `entry` is not the store's last one. That is `applied`, unless the store is still its copy."""
    if applied is not None:
        return (entry.term, time_of(entry)) != (applied.term, time_of(applied))
    is_sure = store.doubts % 2 == 0
    return entry.term != store.state().term or (is_sure and time_of(entry) not in (None, store.unix_ms))


def _has_later_base(history: History, store: MvccStore, to: Target) -> bool:
    try:
        return history.base(to).point.index > store.applied
    except ArchiveError:
        return False


def begin_new_cluster(store: MvccStore, term: int, revision: int | None, now_ms: int) -> StoreState:
    """Make a restored store that of a new cluster, at an entry of its own in `term`. Only its engine stays usable.

    With a `revision`, it continues there, and all before it counts as compacted. `now_ms` is the time of day.
    """
    if store.version >= V0_4:
        store.begin_gap(revision or store.revision)
    else:
        store.write_between_entries(dict([closed_gap(revision or store.revision, store.unix_ms, now_ms)]))
    store.save_counts()
    state = store.state()._replace(applied=Index(store.applied + 1), term=Term(term))
    state = state._replace(size=state.size_in_use)  # the log has no defragmentations, so the old peak would be back
    if revision is not None:
        cursor = Revision(store.cursor if store.compacting else max(store.finished, 0))
        state = state._replace(revision=Revision(revision), compacted=Revision(revision), cursor=cursor)
    # New members can have the ids of old ones, whose windows would make their batches look like duplicates.
    changes: dict[bytes, bytes | None] = {}
    for start, end in ((WINDOW_PREFIX, WINDOW_END), (ALARM_PREFIX, ALARM_END), (SKIP_PREFIX, SKIP_END)):
        changes |= deletions(store.engine, start, end)
    if store.follows:  # the backup of a copy gives an ordinary cluster
        changes |= deletions(store.engine, SOURCE_PREFIX, SOURCE_END)
    return write_rows(store.engine, changes, state)


def _has_arrived(store: MvccStore, to: Target) -> bool:
    return store.applied == to.index or (to.revision is not None and store.revision >= to.revision)


def _steps(store: MvccStore, entry: Entry) -> Iterator[Entry]:
    """Yield an entry as one entry for each command or expiry, so that a restore can end between its revisions."""
    time = with_time_of(entry.data, b"")
    if entry.kind == EntryKind.LEASE_UPKEEP:
        upkeep = decode_upkeep(entry.data)
        yield entry._replace(data=time + encode_upkeep(upkeep._replace(expired=())))
        for lease in upkeep.expired:
            yield entry._replace(data=encode_upkeep(upkeep._replace(expired=(lease,), recorded=())))
    elif entry.kind == EntryKind.COMMANDS:
        origin, commands = decode_kinds_and_bodies(entry.data)
        key = window_key(origin.member, origin.batch_number)
        window = store.engine.get(key)
        yield entry._replace(data=time + encode_batch(origin, []))
        is_duplicate = store.engine.get(key) == window
        pairs = [] if is_duplicate else zip(commands[::2], commands[1::2], strict=True)
        for at, command in enumerate(part for kind, body in pairs for part in _parts(kind, body)):
            yield entry._replace(data=encode_batch(Origin(NO_MEMBER, Incarnation(entry.index), at), command))
    else:
        yield entry


def _parts(kind: int, body: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield a command, or a feed as one for each of its entries."""
    feed = Feed.unpack(body[1:]) if kind == CommandKind.AS_NODE and body[0] == CommandKind.FEED else None
    if feed is not None:
        for entry in feed.entries[:-1]:
            part = feed.model_copy(update={"position": b"", "action": "part", "entries": [entry], "tables": None})
            yield kind, body[:1] + part.pack()
        body = body[:1] + feed.model_copy(update={"entries": feed.entries[-1:]}).pack()
    yield kind, body
