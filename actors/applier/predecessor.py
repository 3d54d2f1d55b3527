"""Compares a copy with the store that it has replaced, which can be the only witness against the copy's source.

That is so with two voters, and after a recovery. Two stores do not show who is right, so a difference marks the old
one, and `actdctl doctor` tells a person. Until that is dismissed, a copy without another witness is not verified. A
failure to read the old store only marks it, and only if no other witness has seen the copy. A store that was only
behind is deleted as soon as it is compared: the other witnesses can all have been rolled back within one term. The
last commit of the old log counts too, because a store can lag far behind its log.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Final

from pydantic import TypeAdapter

from actors.applier.damage import UNAGREED_FILE, UNREADABLE_FILE
from actors.runtime.effects import Effect, Log
from actors.runtime.internal_errors import InternalErrors
from protocol.damage import Damage
from protocol.entries import LOG_START, LogPosition
from protocol.errors import Corruption, DiskFailed
from protocol.messages.raft_applier import DirectoryBound
from protocol.terms import contradict
from protocol.timeline import History, Relation, compare, is_one_log, may_be_same, unpack_lineage
from protocol.types import Index
from protocol.versions import V0_4
from storage.auth.store import AuthStore
from storage.engine.disk import Disk, read_file, write_file
from storage.engine.engine import LOOKUP_ROWS, Engine, SliceBudget, row_cost
from storage.engine.errors import classifying, is_of_disk
from storage.hash import rights_crc, superseded_by
from storage.kept_data import (
    BEHIND_FILE,
    COMPARED_FILE,
    LOGGED_FILE,
    Unshared,
    behind_folders,
    delete_behind,
    has_uncompared_store,
    kept_folders,
    read_mark,
    read_stories,
    uncompared_folders,
    unshared_folders,
    write_mark,
)
from storage.mvcc.records import (
    ATTACHMENT,
    ATTACHMENT_END,
    KV,
    KV_END,
    LEASE,
    LEASE_END,
    LINEAGE_KEY,
    LOG,
    LOST,
    LOST_KEY,
    STATE_KEY,
    key_value_bytes,
    log_key,
    main_and_sub,
    parse_lease_key,
    record_key,
    unpack_lease,
    unpack_state,
)
from storage.mvcc.stamps import doubt_of, has_open_gap, stamp_of
from storage.mvcc.store import MvccStore, terms_of
from storage.mvcc.values import record_bytes, with_value
from storage.mvcc.write_batch import UnwrittenChanges
from storage.snapshot_dirs import STORE_DIR
from storage.v2.records import event_key, parse_event_key
from storage.volumes import margin_bytes

ONLY_WITNESS_FILE: Final = "ONLY_WITNESS"
CONTRADICTED: Final = "the copy in its place has"
"""The reason in a mark begins so after a contradiction."""
KEY_BYTES_SHOWN: Final = 200


class Predecessor:
    """The stores in the folders of repairs and snapshots, until they are compared."""

    def __init__(
        self, disk: Disk, open_for_reading: Callable[[str], Engine], unix_ms: Callable[[], int], errors: InternalErrors
    ) -> None:
        self._errors = errors
        self._disk = disk
        self._open_for_reading = open_for_reading
        self._unix_ms = unix_ms
        self._slices: Generator[list[Effect]] | None = None
        self.is_scrubbed: Callable[[], bool] = lambda: True
        """Whether all blocks of the copy are read. At cluster version 0.3 its receiver may not have had the time."""
        self._is_only_witness = self._is_inconsistent = False
        self._is_unchecked = False
        """At cluster version 0.3 no check comes first. So a contradiction holds the copy when the version rises."""
        self._is_early = self._was_early = False
        """It is compared for a dispute, ahead of its turn. That marks the old store, and ends nothing."""
        self._lacks_mark = False
        """The only witness has contradicted the copy, and the disk has not taken that."""
        self._verify: Callable[[], list[Effect]] | None = None
        self._awaited: LogPosition | None = None
        """The comparison rests until the copy has left this term, or has reached this index."""
        self._awaits_binding = False
        self._bound_by: Index | None = None
        """As `DirectoryBound.commit`."""

    def on_bound(self, message: DirectoryBound) -> list[Effect]:
        self._bound_by = message.commit
        return []

    def _is_bound(self, applied: Index) -> bool:
        return self._bound_by is not None and applied >= self._bound_by

    def cancel(self) -> None:
        if self._slices is not None:
            self._slices.close()
        self._slices, self._is_only_witness, self._verify, self._awaited = None, False, None, None
        self._awaits_binding = self._lacks_mark = self._is_early = self._was_early = self._is_inconsistent = False

    def store_opened(self, store: MvccStore, spare_bytes: int) -> None:
        """Plan the comparison with `store`, unless it was made before."""
        if spare_bytes <= margin_bytes(store.state().size):  # the old store goes before the alarm NOSPACE hears of it
            with suppress(DiskFailed, Corruption):  # it can be the copy's, so the planned comparison decides
                folders = filter(self._awaits, behind_folders(self._disk))
                delete_behind(self._disk, [each for each in folders if not self._compare_at_once(each, store.engine)])
        folder = self._folder()
        # At cluster version 0.3 nothing would confirm it before the rise, when several members would refuse at once.
        store.is_unconfirmed = (bool(folder) and (store.is_copy or not self._was_behind(folder))) or self._is_held()
        self._plan(store)
        if folder and (folder, Damage.REMOVED) in [(each.kept, each.damage) for each in read_stories(self._disk)]:
            self.note_only_witness()  # after a recovery all other stores are copies of one

    def make_room(self, store: MvccStore | None) -> list[Effect]:
        """Compare the stores that were only behind now: they would wait for a check, and that for the next snapshot."""
        if store is not None and behind_folders(self._disk):
            self.cancel()
            self.store_opened(store, spare_bytes=0)
        return []

    def _compare_at_once(self, folder: str, copy: Engine) -> bool:
        """Return whether the copy has all of the store in `folder`, or mark that. Nothing is applied meanwhile."""
        with closing(self._open_for_reading(f"{folder}/{STORE_DIR}")) as old, classifying(old):
            if _last_of(copy).index < _last_of(old).index:
                return False
            slices = _first_contradiction(old, copy, is_marked=False)
            try:
                while True:
                    next(slices)
            except StopIteration as stop:
                if stop.value:
                    write_mark(self._disk, folder, Unshared(0, 0, self._unix_ms() // 1000, _contradiction(stop.value)))
                return not stop.value

    def _plan(self, store: MvccStore) -> None:
        """A snapshot or another repair can come before a comparison has ended."""
        if folders := uncompared_folders(self._disk):
            self._slices = self._compare_all(folders[::-1], store.engine)

    def note_dispute(self) -> None:
        """Another member's hash differs from the copy's, and the old store can show a person who is right."""
        self._is_early = self._slices is not None and not self._was_early

    def note_only_witness(self) -> None:
        """Remember that no voter but its source can confirm the copy."""
        self._is_only_witness = True
        for folder in uncompared_folders(self._disk):
            if self._awaits(folder) and not self._has_no_other(folder):
                with suppress(DiskFailed):
                    write_file(self._disk, f"{folder}/{STORE_DIR}/{ONLY_WITNESS_FILE}", b"")

    def note_inconsistent(self) -> None:
        """The copy's tables contradict each other. It is never verified, and the old store can be whole."""
        self._is_inconsistent = True
        self.note_only_witness()

    def confirm(self, store: MvccStore, verify: Callable[[], list[Effect]]) -> list[Effect]:
        """Call `verify` unless an only witness is still being compared, or is marked for a contradiction.

        Witnesses that come later do not end that, because they are copies of the same source.
        """
        if self._slices is not None and self._is_only_witness:
            self._verify = verify
            return []
        store.is_unconfirmed = self._is_held()
        return [] if store.is_unconfirmed else verify()

    def _has_no_other(self, folder: str) -> bool:
        return self._disk.exists(f"{folder}/{STORE_DIR}/{ONLY_WITNESS_FILE}")

    def _was_behind(self, folder: str) -> bool:
        return self._disk.exists(f"{folder}/{BEHIND_FILE}")

    def _is_held(self) -> bool:
        """What cannot be written or read ends no hold."""
        try:
            marks = [read_mark(self._disk, each) for each in filter(self._has_no_other, unshared_folders(self._disk))]
        except DiskFailed:
            return True
        return self._lacks_mark or any(mark is None or mark.reason.startswith(CONTRADICTED) for mark in marks)

    def _folder(self) -> str:
        """Return the folder of the last repair if its store or log is not compared yet; otherwise ""."""
        folder = max(kept_folders(self._disk).items(), default=(0, ""))[1]
        return folder if folder in uncompared_folders(self._disk) else ""

    def _awaits(self, folder: str) -> bool:
        return has_uncompared_store(self._disk, folder)

    def has_work(self, store: MvccStore) -> bool:
        """The check by the other members comes first, because the member's vote waits for it."""
        if self._awaits_binding:
            return self._is_bound(store.applied)
        if (awaited := self._awaited) and store.term == awaited.term and store.applied < awaited.index:
            return self._verify is not None or self._is_bound(store.applied)
        is_due = self._is_only_witness or self._is_early or not store.is_copy
        return (
            self._slices is not None and store.applied > 0 and is_due and (store.version >= V0_4 or self.is_scrubbed())
        )

    def advance(self, store: MvccStore) -> list[Effect]:
        assert self._slices is not None, "it has work"
        self._is_unchecked = store.version < V0_4
        try:
            return next(self._slices)
        except StopIteration:
            pass
        except Exception as error:  # noqa: BLE001 - only the comparison fails, and the next start repeats it
            self._errors.report(error, "comparison with the old store")
        self._slices, verify, self._verify = None, self._verify, None
        if self._is_early:
            self._is_early, self._was_early = False, True
            self._plan(store)
        return self.confirm(store, verify) if verify else []

    def _compare_all(self, folders: list[str], copy: Engine) -> Generator[list[Effect]]:
        for folder in folders:
            yield from self._compare(folder, copy)

    def _compare(self, folder: str, copy: Engine) -> Generator[list[Effect]]:
        is_marked, mark = folder in unshared_folders(self._disk), read_mark(self._disk, folder)
        what, failure, has_store = "", "", self._awaits(folder)
        is_finding = is_marked and not (mark and mark.after)  # with all its data
        is_repeated = is_finding and mark is not None and mark.reason.startswith(CONTRADICTED)  # also for another copy
        if not is_finding or is_repeated or (self._was_behind(folder) and self._has_no_other(folder)):
            try:
                if has_store:
                    what = yield from self._compare_store(folder, copy, is_marked=is_marked and not is_repeated)
            except Exception as error:
                if not (isinstance(error, Corruption | DiskFailed) or is_of_disk(error)):
                    raise
                failure = str(error)
            if not (what or is_marked):
                what = yield from self._compare_log(folder, copy)
        reason = what and _contradiction(what)
        if is_repeated and has_store and not (what or failure):
            reason = "an earlier copy in its place has differed from it; the present one agrees"
        if self._is_inconsistent and has_store and not (reason or is_marked):
            reason = "the tables of the copy in its place contradict each other"
        if failure and self._has_no_other(folder):
            reason = f"the copy in its place may differ: no third store has confirmed it, and this one fails: {failure}"
        with suppress(DiskFailed):  # the next start tries again
            if not (reason or is_marked) and read_file(self._disk, f"{folder}/{UNAGREED_FILE}"):
                reason = "it has differed from another member's store, and no witness has decided who is right"
            if reason:
                after, store = (mark.after, mark.store) if mark else (0, 0)
                reason += "; `export --all` has all its keys" * (after > 0)
                write_mark(self._disk, folder, Unshared(after, store, self._unix_ms() // 1000, reason))
            if (
                what and has_store and (self._is_only_witness or self._is_unchecked)
            ):  # the first attempt can have failed
                write_file(self._disk, f"{folder}/{STORE_DIR}/{ONLY_WITNESS_FILE}", b"")
            if not self._is_early:
                self._finish(folder)
        if what:
            self._lacks_mark |= has_store and self._is_only_witness and not self._is_held()
            yield [Log("error", "copy_contradicted", {"kept": folder, "remedy": "see `actd unshared list`"})]
        elif failure:
            yield [Log("warning", "copy_not_compared", {"kept": folder, "reason": failure})]

    def _finish(self, folder: str) -> None:
        if self._awaits(folder):
            write_file(self._disk, f"{folder}/{COMPARED_FILE}", b"")
        if self._disk.exists(logged := f"{folder}/{LOGGED_FILE}"):
            self._disk.remove(logged)
        delete_behind(self._disk, spared=uncompared_folders(self._disk))

    def _compare_log(self, folder: str, copy: Engine) -> Generator[list[Effect], None, str]:
        """The old log has ended before this directory was bound, so a copy that is that far must have its commits."""
        try:
            logged = TypeAdapter(LogPosition).validate_json(read_file(self._disk, f"{folder}/{LOGGED_FILE}") or b"")
        except ValueError, DiskFailed:
            return ""
        self._awaits_binding = logged.index > 0
        yield []
        self._awaits_binding = False
        return _without(logged) * (_last_of(copy).index < logged.index or _contradicts_entry(copy, logged))

    def _compare_store(self, folder: str, copy: Engine, *, is_marked: bool) -> Generator[list[Effect], None, str]:
        self._check_disk(folder)
        with closing(self._open_for_reading(f"{folder}/{STORE_DIR}")) as old:
            if not is_marked:
                yield from self._await_copy(old, copy)
            return (yield from _first_contradiction(old, copy, is_marked=is_marked))

    def _await_copy(self, old: Engine, copy: Engine) -> Iterator[list[Effect]]:
        with classifying(old):
            while self._verify is None and not self._is_bound(_last_of(copy).index) and _is_on_the_way(old, copy):
                self._awaited = LogPosition(_last_of(copy).term, _last_of(old).index)
                yield []
                self._awaited = None

    def _check_disk(self, folder: str) -> None:
        """Raise `DiskFailed` if the old store is known to have a bad sector."""
        known = DiskFailed((read_file(self._disk, f"{folder}/{UNREADABLE_FILE}") or b"").decode(errors="replace"))
        if is_of_disk(known):
            raise known


def _contradiction(what: str) -> str:
    return f"{CONTRADICTED} {what}, and may differ in more"


@contextmanager
def _past_wrong_checksums(old: Engine) -> Iterator[None]:
    """Return a context that such damage ends in silence. A bad sector takes seconds to fail, so it ends all."""
    try:
        yield
    except Exception as error:
        if is_of_disk(error) or not isinstance(old.classify_error(error), Corruption):
            raise


def _parting(old: Engine, copy: Engine) -> tuple[bool, int]:
    """Return whether `old` can have entries that the copy's history lacks, and a time up to which it has none, or 0."""
    state = unpack_state(old.get(STATE_KEY))
    own, later = (unpack_lineage(each.get(LINEAGE_KEY)) for each in (old, copy))
    if has_open_gap(old):  # a restored store gets its own timeline only with its first entry
        return True, 0
    for parent, child in pairwise(later) if own else ():
        if parent.id == own[-1].id:
            is_inherited = state.term == child.branch.term and state.applied <= child.branch.index  # thesis, 3.5
            return state.applied > child.commit and not is_inherited, child.commit_ms
    return bool(own and later) and not may_be_same(own[-1].id, later[-1].id), 0


def _recovered_at(old: Engine, copy: Engine) -> int:
    """Return the last revision that is sure to be common, if only recoveries lead from `old` to the copy; or 0."""
    own, later = ([each.id for each in unpack_lineage(store.get(LINEAGE_KEY))] for store in (old, copy))
    known, lost = (list(LOST.iter_unpack(store.get(LOST_KEY) or b"")) for store in (old, copy))
    count = len(lost) - len(known)
    return int(lost[-count][0]) if 0 < count < len(later) and own[-1:] == [later[-count - 1]] else 0


def _continues_log(old: Engine, copy: Engine) -> bool:
    found = compare(*(History(unpack_lineage(each.get(LINEAGE_KEY)), LOG_START) for each in (old, copy)))
    return found.relation is not Relation.UNRELATED and not found.ours and is_one_log(found.theirs)


def _last_of(store: Engine) -> LogPosition:
    state = unpack_state(store.get(STATE_KEY))
    return LogPosition(state.term, state.applied)


def _contradicts_entry(store: Engine, entry: LogPosition) -> bool:
    """Return whether a store that has reached the index of `entry` shows it as not of its log."""
    term = _last_of(store).term
    return entry.term > term or contradict(terms_of(store, term), entry)


def _has_other_terms(old: Engine, copy: Engine) -> bool:
    behind, ahead = sorted((old, copy), key=lambda each: _last_of(each).index)
    return _contradicts_entry(ahead, _last_of(behind))


def _without(entry: LogPosition) -> str:
    return f"another history, without the entry {entry.index} of term {entry.term}"


def _is_on_the_way(old: Engine, copy: Engine) -> bool:
    """Return whether the copy is still within the past of `old`, as when it gets the log instead of a snapshot."""
    own, later = (unpack_lineage(each.get(LINEAGE_KEY)) for each in (old, copy))
    is_behind = unpack_state(copy.get(STATE_KEY)).applied < unpack_state(old.get(STATE_KEY)).applied
    is_related = not later or any(may_be_same(each.id, later[-1].id) for each in own)
    return is_behind and is_related and not _has_other_terms(old, copy)


def _first_contradiction(old: Engine, copy: Engine, *, is_marked: bool) -> Generator[list[Effect], None, str]:
    """Return it in words. The old store can have revisions of its own: if it `is_marked`, or by an expired lease."""
    with classifying(old):
        state, (has_parted, shared_ms) = unpack_state(old.get(STATE_KEY)), _parting(old, copy)
    has_parted |= is_marked
    revision, copied = state.revision, unpack_state(copy.get(STATE_KEY))
    if not has_parted and _continues_log(old, copy) and _has_other_terms(old, copy):
        return _without(_last_of(old))
    is_past = not has_parted and revision <= copied.revision
    if not (has_parted or is_past) and state.applied <= copied.applied:
        return f"revision {copied.revision}, although it has applied the entries that have led to {revision} here"
    shared = revision if is_past else min(_recovered_at(old, copy), revision)
    with _past_wrong_checksums(old):
        is_applied = state.applied <= copied.applied if is_past else shared > 0 and not is_marked
        if (is_past or has_parted) and _has_other_rights(old, copy, is_applied=is_applied):
            return "other users or roles"

    def other_value(key: bytes, row: bytes) -> str:
        is_other = _contradicts(old, copy, key, with_value(copy, row), shared, shared_ms)
        return f"another value for {record_key(row)[:KEY_BYTES_SHOWN]!r}" if is_other else ""

    def lost_key(_key: bytes, row: bytes) -> str:
        return f"lost the key {record_key(row)[:KEY_BYTES_SHOWN]!r}" * _is_missing(old, copy, row, revision, shared)

    found = yield from _first_in(copy, KV, KV_END, other_value)
    found = found or (yield from _first_in_old(old, copy, KV, KV_END, lost_key))
    if found or not shared:
        return found
    found = yield from _first_in(copy, LOG, log_key(shared + 1, 0), partial(_other_version, old, copy))
    found = found or (yield from _first_in(copy, LEASE, LEASE_END, partial(_other_ttl, old)))
    found = found or (yield from _first_in(copy, ATTACHMENT, ATTACHMENT_END, partial(_lost_lease, old, copy)))
    return found or (
        yield from _first_in_old(old, copy, event_key(0), event_key(shared + 1), partial(_other_event, copy))
    )


def _first_in(
    copy: Engine, start: bytes, end: bytes, difference: Callable[[bytes, bytes], str]
) -> Generator[list[Effect], None, str]:
    """Return the first `difference` in these rows of the copy, which lead past any damaged block of the old store.

    No iterator of the copy outlasts its slice, or a compaction could delete the values of its rows.
    """
    budget = SliceBudget(copy.timings)
    while True:
        for key, row in copy.scan(start, end):
            if found := difference(key, row):
                return found
            if budget.is_spent_after(
                row_cost(record_bytes(row) if key[:1] in (KV, LOG) else len(row)) + 3 * LOOKUP_ROWS
            ):
                start = key + b"\0"
                break
        else:
            return ""
        yield []


def _has_other_rights(old: Engine, copy: Engine, *, is_applied: bool) -> bool:
    """`is_applied`: the copy has applied all changes of `old`.

    Each one raises their revision, except enabling, and changes one user or role. A deleted role also leaves its users.
    """
    before, now = (AuthStore(each, UnwrittenChanges(each)) for each in (old, copy))
    is_unchanged = now.revision == before.revision
    if is_unchanged and (rights_crc(old) != rights_crc(copy) or (is_applied and before.enabled and not now.enabled)):
        return True
    users = {name: (user, now.users[name]) for name, user in before.users.items() if name in now.users}
    changes = len(before.users.keys() ^ now.users.keys())
    changes += sum(len(set(later.roles) - set(user.roles)) for user, later in users.values())
    changes += sum(before.password_since.get(name) != now.password_since.get(name) for name in users)
    changes += sum(before.roles.get(name) != now.roles.get(name) for name in before.roles.keys() | now.roles.keys())
    kept = [users[name] for name, _ in before.password_since.items() & now.password_since.items() if name in users]
    has_other_password = any(user.password != later.password for user, later in kept)
    return is_applied and (has_other_password or changes > now.revision - before.revision)


def _other_ttl(old: Engine, key: bytes, row: bytes) -> str:
    with _past_wrong_checksums(old):
        own, copied = unpack_lease(old.get(key) or row), unpack_lease(row)
        if own.granted == copied.granted and own.ttl_s != copied.ttl_s:
            return f"another time to live for the lease {parse_lease_key(key):x}"
    return ""


def _lost_lease(old: Engine, copy: Engine, attachment: bytes, _row: bytes) -> str:
    """The end of a lease deletes its keys."""
    key = LEASE + attachment[1:9]
    with _past_wrong_checksums(old):
        if copy.get(key) is None and old.get(key) is not None:
            return f"lost the lease {parse_lease_key(key):x}, and not its keys"
    return ""


def _other_event(copy: Engine, key: bytes, row: bytes) -> str:
    revision, event = parse_event_key(key), copy.get(key)
    is_other = event != row and (event is not None or revision >= unpack_state(copy.get(STATE_KEY)).compacted)
    return f"another time to live or change of v2 at revision {revision}" * is_other


def _first_in_old(
    old: Engine, copy: Engine, after: bytes, end: bytes, difference: Callable[[bytes, bytes], str]
) -> Generator[list[Effect], None, str]:
    """As `_first_in`, for the rows of the old store. The copy's keys lead past a damaged block."""
    budget = SliceBudget(copy.timings)
    while after:
        yield []
        with _past_wrong_checksums(old):
            for key, row in old.scan(after + b"\0", end):
                after = key
                if found := difference(key, row):
                    return found
                if budget.is_spent_by(row, lookups=3):
                    yield []
            return ""
        after = next(copy.scan_keys(after + b"\0", end), b"")
    return ""


def _other_version(old: Engine, copy: Engine, key: bytes, row: bytes) -> str:
    """Return in words that a version of their common history differs. Later writes can have been made from it."""
    with _past_wrong_checksums(old):
        own = old.get(key)  # none if it is compacted
        if own is not None and own != row and with_value(old, own) != with_value(copy, row):
            return f"another value for {record_key(row)[:KEY_BYTES_SHOWN]!r} at revision {main_and_sub(row)[0]}"
    return ""


def _is_missing(old: Engine, copy: Engine, row: bytes, revision: int, shared: int) -> bool:
    version, current = main_and_sub(row), copy.get(KV + record_key(row))
    if current is not None and main_and_sub(current) == version:
        return False
    ended = superseded_by(copy, row)
    if not ended and unpack_state(copy.get(STATE_KEY)).compacted > max(shared, version[0]):
        return False  # a later change can have been compacted
    changed = ended or version[0]
    return changed <= shared or (changed <= revision and _is_common(old, copy, changed))


def _is_common(old: Engine, copy: Engine, revision: int) -> bool:
    """Two histories use a revision at different times, unless both are busy, or a doubtful time stands still."""
    unix_ms = _time_of(old, revision)
    if not unix_ms or unix_ms != _time_of(copy, revision) or doubt_of(old, revision) is not None:
        return False
    own, copied = (set(LOST.iter_unpack(each.get(LOST_KEY) or b"")) for each in (old, copy))
    if any(shared < revision for shared, _ in own ^ copied):
        return False  # the revisions that a recovery skips have the time of its last one
    parting = compare(*(History(unpack_lineage(each.get(LINEAGE_KEY)), LOG_START) for each in (old, copy))).parting
    return parting is None or not 0 < parting.highest_ms < unix_ms


def _time_of(engine: Engine, revision: int) -> int:
    """Return the Unix time in ms; 0 if that is compacted."""
    stamp = stamp_of(engine, revision)
    return stamp.unix_ms if stamp else 0


def _contradicts(old: Engine, copy: Engine, key: bytes, record: bytes, shared: int, shared_ms: int) -> bool:
    """Return whether `old` has other contents in this version of a key, or did not have it at the revision `shared`.

    Up to that, and to the time `shared_ms`, the two histories are known to be one.
    """
    revision = main_and_sub(record)[0]
    with _past_wrong_checksums(old):
        row = old.get(key)
        if row is None or main_and_sub(row) != main_and_sub(record):
            if revision > shared:
                return False
            return (superseded_by(old, record) or unpack_state(old.get(STATE_KEY)).compacted) <= shared
        if key_value_bytes(with_value(old, row)) != key_value_bytes(record):
            own, copied = (_time_of(each, revision) for each in (old, copy))
            is_shared = _is_common(old, copy, revision) if own and copied else not 0 < shared_ms < max(own, copied)
            return revision <= shared or is_shared
    return False
