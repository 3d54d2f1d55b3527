"""Hashes of the store, by which members find out whether their data is equal: HashKV, Hash and the periodic check.

HashKV covers everything that a read at a revision can see, and Hash adds the other tables. It is the CRC-32C of the
bucket's name, then of each revision's key and KeyValue as etcd stores them (docs/reference/etcd-semantics.md, rule 27).
A version at or below the compacted revision counts if it is its key's newest at the hashed revision and not a
tombstone, even if it is not physically deleted yet. The hashes equal etcd's, with one exception: if no key is live at
the revision, etcd includes versions that its compaction has not deleted yet.

The hash at the compacted revision itself is the one from before that compaction. The versions up to the previous
compaction that were still live remain in the store. The changes between both compactions do not, so the compaction
hashes them while it walks them (`CompactedChanges`).

A periodic `HashCheck` covers a part of the history. A log entry names the part, with the revision and the compacted
revision at that entry. The same versions count as in HashKV, and for the newest version of a key the row for current
reads is compared too. From cluster version 0.4 on, each check also covers the rows without a history that decide what
an entry does, such as rights and leases. A complete check, which verifies a copied store, covers everything at once.

Invariants: a hash depends only on the revision and the compacted revision, not on what a member has applied or
physically compacted since, or on which rows are stubs; successive checks cover the whole history, then start again.
"""

from collections.abc import Generator, Iterator
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

import google_crc32c

from protocol.entries import INCONSISTENT_STORE
from protocol.protobuf.auth_pb2 import User
from protocol.protobuf.rpc_pb2 import HashKVRequest, HashRequest, HashResponse
from protocol.types import Index
from protocol.varint import varint
from storage.alarms import ALARM_END, ALARM_PREFIX
from storage.engine.engine import HASH, HASH_REVISION, SLICE_ROWS, Engine, Rows, SliceBudget
from storage.mvcc.postponed import Slices
from storage.mvcc.range import check_revision
from storage.mvcc.records import (
    ATTACHMENT,
    ATTACHMENT_END,
    KV,
    KV_END,
    LEASE,
    LEASE_END,
    LINEAGE_KEY,
    LOG,
    LOST_KEY,
    META,
    PASSWORD_SINCE,
    PASSWORD_SINCE_END,
    PUT,
    ROLE,
    ROLE_END,
    STATE_KEY,
    STUB,
    TOMBSTONE,
    TRAILER_BYTES,
    USER,
    USER_END,
    VALUE_END,
    VERSION_KEY,
    WALKED_KEY,
    WINDOW_END,
    WINDOW_PREFIX,
    StoreState,
    attached_key,
    attachment_key,
    etcd_version,
    lease_of,
    log_key,
    main_and_sub,
    next_to_walk,
    old_key,
    pack_old_version,
    parse_log_key,
    record_key,
    trailer,
    unpack_old_version,
    unpack_state,
)
from storage.mvcc.stamps import TIME_KEYS, stamp_bounds
from storage.mvcc.values import size_and_crc, stub_of, with_value
from storage.v2.records import DIRECTORY, DIRECTORY_END, EVENT, EVENT_END, EXPIRY, EXPIRY_END, event_key

COMPACTED_CHANGES_KEY: Final = META + b"compacted"
_BUCKET: Final = b"key"
_REVISION_KEY: Final = Struct(">QcQ")
_COMPACTED_CHANGES: Final = Struct(">qqIQ")
_ZEROS_PER_SLICE: Final = 1 << 20
_COMMON_TABLES: Final = [
    (ATTACHMENT, ATTACHMENT_END),
    (LEASE, LEASE_END),
    (ROLE, ROLE_END),
    (USER, USER_END),
    (ALARM_PREFIX, ALARM_END),
]
"""What Hash covers besides the history."""
_CHECKED_TABLES: Final = [
    *_COMMON_TABLES,
    (DIRECTORY, DIRECTORY_END),
    (EXPIRY, EXPIRY_END),
    (PASSWORD_SINCE, PASSWORD_SINCE_END),
    (WINDOW_PREFIX, WINDOW_END),
    *[(key, key + b"\0") for key in (VERSION_KEY, LINEAGE_KEY, LOST_KEY, *TIME_KEYS)],
]
"""What a check covers besides the history."""
PARTIAL_TABLE_ROWS_MAX: Final = 5000
"""Of each of those tables. Only a complete check has the rest."""

LAST_HASH_CHECK_KEY: Final = META + b"checked"
ROWS_AHEAD_MAX: Final = 2048
_U64: Final = Struct(">Q")
_Pairs = Iterator[tuple[bytes, bytes]]


class CompactedChanges(NamedTuple):
    """The hash of the changes after revision `previous` and up to `compacted`, as far as the compaction has walked."""

    previous: int
    """The compacted revision before this compaction."""
    compacted: int
    crc: int = 0
    size: int = 0
    """Number of bytes in `crc`."""

    def extended(self, row: bytes, main: int, sub: int) -> CompactedChanges:
        """Return the hash with one more change, which is given by its record or its stub."""
        if row[0] != STUB:
            data = b"".join(etcd_version(log_key(main, sub), row))
            crc = google_crc32c.extend(self.crc, data)
            return CompactedChanges(self.previous, self.compacted, crc, self.size + len(data))
        size, of_pair = size_and_crc(row)
        # A CRC is linear: the CRCs of the same bytes from two start values differ as those of as many zeros do.
        zeros = bytes(size)
        crc = google_crc32c.extend(google_crc32c.extend(self.crc, _REVISION_KEY.pack(main, b"_", sub)), zeros)
        crc ^= google_crc32c.value(zeros) ^ of_pair
        return CompactedChanges(self.previous, self.compacted, crc, self.size + _REVISION_KEY.size + size)

    def pack(self) -> bytes:
        """Return the value to store as `COMPACTED_CHANGES_KEY`."""
        return _COMPACTED_CHANGES.pack(*self)


def compacted_changes(engine: Engine, compacted: int) -> CompactedChanges | None:
    """Return the hash that the compaction at `compacted` has stored. A store built from a file of etcd has none."""
    stored = engine.get(COMPACTED_CHANGES_KEY)
    if stored is None:
        return None
    changes = CompactedChanges._make(_COMPACTED_CHANGES.unpack(stored))
    return changes if changes.compacted == compacted else None


def hash_kv_response_slices(engine: Engine, state: StoreState, request: HashKVRequest, header: bytes) -> Slices:
    """Return the serialized HashKVResponse, in slices. No compaction can write while this runs."""
    check_revision(request.revision, state.revision, state.compacted)
    timings = engine.timings
    began = timings.clock()
    revision = request.revision if request.revision > 0 else state.revision
    compacted: int = state.compacted
    changes = compacted_changes(engine, compacted) if 0 < request.revision == compacted else None
    if changes is None:
        crc = yield from hash_slices(engine, revision, compacted, SLICE_ROWS)
    else:
        not_walked = log_key(compacted + 1, 0)
        if state.finished < compacted:
            not_walked = next_to_walk(engine.get(WALKED_KEY), state.cursor, compacted)
        crc = yield from _hash_before_compaction_slices(engine, changes, not_walked, SLICE_ROWS)
        compacted = changes.previous
    timings.note(HASH_REVISION, timings.clock() - began)
    parts = [header]
    for tag, value in ((b"\x10", crc), (b"\x18", compacted), (b"\x20", revision)):
        if value:
            parts.append(tag + varint(value))
    return b"".join(parts)


def hash_response_slices(engine: Engine, state: StoreState, _request: HashRequest, header: bytes) -> Slices:
    """Hash all data that members have in common: history, pairs, leases, users, roles and alarms."""
    timings = engine.timings
    began = timings.clock()
    crc = yield from hash_slices(engine, state.revision, state.compacted, SLICE_ROWS)
    crc = yield from tables_hash_slices(engine, crc)
    timings.note(HASH, timings.clock() - began)
    return header + HashResponse(hash=crc).SerializeToString()


def tables_hash_slices(engine: Engine, crc: int) -> Generator[None, None, int]:
    """Return the result of Hash, given that of HashKV."""
    budget = SliceBudget(engine.timings)
    for start, end in _COMMON_TABLES:
        for key, value in engine.scan(start, end):
            row = key + value
            crc = int(google_crc32c.extend(crc, row))
            if budget.is_spent_by(row):
                yield None
    return crc


def hash_slices(engine: Engine, revision: int, compacted: int, rows: int) -> Generator[None, None, int]:
    """Return the hash at `revision`, in slices of `rows`. No compaction can write while this runs."""
    return _extend(engine, google_crc32c.value(_BUCKET), LOG, revision, revision, compacted, rows)


def _hash_before_compaction_slices(
    engine: Engine, changes: CompactedChanges, not_walked: bytes, rows: int
) -> Generator[None, None, int]:
    """Return the hash that the compacted revision had before its compaction. No compaction can write while this runs.

    `not_walked` is the first key of the log that the compaction has not walked yet.
    """
    previous, revision = changes.previous, changes.compacted
    crc = yield from _extend(engine, google_crc32c.value(_BUCKET), LOG, previous, revision, previous, rows)
    of_zeros = 0  # as in `CompactedChanges.extended`
    for done in range(0, changes.size, _ZEROS_PER_SLICE):
        zeros = bytes(min(_ZEROS_PER_SLICE, changes.size - done))
        crc, of_zeros = google_crc32c.extend(crc, zeros), google_crc32c.extend(of_zeros, zeros)
        yield
    rest = max(not_walked, log_key(previous + 1, 0))
    return (yield from _extend(engine, crc ^ of_zeros ^ changes.crc, rest, revision, revision, previous, rows))


def _extend(
    engine: Engine, crc: int, first: bytes, last: int, revision: int, compacted: int, rows: int
) -> Generator[None, None, int]:
    """Return `crc` extended by what counts for the hash at `revision`, from log key `first` to revision `last`."""
    budget, not_compacted = SliceBudget(engine.timings, rows), log_key(compacted + 1, 0)
    extend, values = google_crc32c.extend, engine.cursor(VALUE_END)
    for row_key, row in engine.scan(first, log_key(last + 1, 0)):
        record, is_compacted = row, row_key < not_compacted
        if not is_compacted or _kept(engine, row, revision):
            record = with_value(values, row)
            key, value = etcd_version(row_key, record)
            crc = extend(crc, key + value)
        if budget.is_spent_by(record, lookups=int(is_compacted)):
            yield
    return crc


def _kept(engine: Engine, record: bytes, revision: int) -> bool:
    """Return whether a read at `revision` finds this version, which is at or below the compacted revision."""
    return record[-TRAILER_BYTES] != TOMBSTONE and not 0 < superseded_by(engine, record) <= revision


class HashCheck(NamedTuple):
    """Hash revisions `first` to `last`, as of `revision` and `compacted`; `number` is the index of the entry."""

    number: Index
    first: int
    last: int
    revision: int
    compacted: int
    is_complete: bool = False
    state: bytes = b""
    """What the store has in memory at the entry. Without it, as at cluster version 0.3, a part is only history."""


def rights_crc(engine: Engine) -> int:
    """Hash all roles, and the users without their passwords."""
    crc = 0
    for key, row in engine.scan(ROLE, ROLE_END):
        crc = int(google_crc32c.extend(crc, key + row))
    for key, row in engine.scan(USER, USER_END):
        crc = int(google_crc32c.extend(crc, key + _without_password(row)))
    return crc


def _without_password(user: bytes) -> bytes:
    """Each member of etcd 3.4 has salts of its own."""
    return User(roles=User.FromString(user).roles).SerializeToString()


def next_hash_check(
    engine: Engine, number: Index, span: int, revision: int, compacted: int, *, starts_again: bool = True
) -> tuple[HashCheck, bytes]:
    """Return the check after the last one, and the value to store as `LAST_HASH_CHECK_KEY`.

    Without `starts_again`, as in cluster version 0.3, checks go back to the first revision only if nobody has written.
    """
    stored = engine.get(LAST_HASH_CHECK_KEY)
    checked = 0 if stored is None else int(_U64.unpack(stored)[0])
    first = checked + 1 if checked < revision else 1
    last = min(first + max(1, span) - 1, revision)
    return HashCheck(number, first, last, revision, compacted), _U64.pack(
        0 if starts_again and last == revision else last
    )


class CheckWalk:
    """Runs the successive hash checks of one store, beside writes and compactions."""

    def __init__(self) -> None:
        self.spans_ahead: tuple[int, ...] = ()
        """After a check: how many revisions the next one needs to cover 1, 2, 4, ... rows. A compacted history is
        sparse, and a restore skips a billion revisions."""
        self._rows = 0
        self._next_key = KV
        self._has_events = False

    def slices(self, engine: Engine, check: HashCheck) -> Generator[None, None, int]:
        """Return the hash, or `INCONSISTENT_STORE`. Call it right after the check's entry."""
        tables = _CHECKED_TABLES if check.is_complete or check.state else []
        rows_max = None if check.is_complete else PARTIAL_TABLE_ROWS_MAX
        scans: list[_Pairs] = [islice(engine.scan(start, end), rows_max) for start, end in tables]
        times = stamp_bounds(max(check.first, check.compacted), check.last) if tables else []
        scans += [engine.scan(start, end) for start, end in times]
        self._has_events = bool(tables) and next(iter(engine.scan_keys(EVENT, EVENT_END)), None) is not None
        history = engine.scan(log_key(check.first, 0), log_key(check.last + 1, 0))
        return self._slices(engine, check, scans, history, engine.snapshot(), engine.cursor(VALUE_END))

    def _slices(
        self, engine: Engine, check: HashCheck, scans: list[_Pairs], history: _Pairs, rows: Rows, values: Rows
    ) -> Generator[None, None, int]:
        self.spans_ahead, self._rows = (), 0
        crc, budget = int(google_crc32c.value(check.state)), SliceBudget(engine.timings)
        while scans:
            for key, row in scans.pop():
                may_be_etcds = key.startswith(USER) and rows.get(PASSWORD_SINCE + key[1:]) is None
                crc = google_crc32c.extend(crc, key + (_without_password(row) if may_be_etcds else row))
                if key.startswith(ATTACHMENT) and _is_stray(engine, key):
                    return INCONSISTENT_STORE
                if budget.is_spent_by(key + row, lookups=1):
                    yield
        crc = yield from self._hash(history, rows, values, check, crc, budget)
        if not (yield from self._are_keys_logged(engine, check)):
            return INCONSISTENT_STORE
        if not check.is_complete:
            yield from self._look_ahead(engine, check.last if check.last < check.revision else 0, check.revision)
        return crc

    def _hash(
        self, history: _Pairs, rows: Rows, values: Rows, check: HashCheck, crc: int, budget: SliceBudget
    ) -> Generator[None, None, int]:
        parts: list[bytes] = []
        for key, row in history:
            self._rows += 1
            version = trailer(row)
            superseded = 0
            counts = version.main > check.compacted
            if counts and check.is_complete and not _is_indexed(rows, key, row):
                return INCONSISTENT_STORE
            if version.kind != TOMBSTONE:
                superseded = superseded_by(rows, row)
                counts = counts or not 0 < superseded <= check.revision
            record = with_value(values, row) if counts else row
            if counts:
                parts.append(record)
                if self._has_events:  # a compaction deletes an event with its version
                    parts.append(rows.get(event_key(version.main)) or b"")
                is_live = version.kind != TOMBSTONE and not superseded
                if (row != record and row != stub_of(record)) or (is_live and rows.get(KV + record_key(row)) != row):
                    return INCONSISTENT_STORE
            if budget.is_spent_by(record, lookups=2):
                crc = int(google_crc32c.extend(crc, b"".join(parts)))
                parts.clear()
                yield
        return int(google_crc32c.extend(crc, b"".join(parts)))

    def _are_keys_logged(self, engine: Engine, check: HashCheck) -> Generator[None, None, bool]:
        """Compare as many current keys as the check had rows: no hash covers a deleted key that is still among them."""
        budget = SliceBudget(engine.timings)
        for count, (key, row) in enumerate(engine.scan(KV if check.is_complete else self._next_key, KV_END)):
            if count >= max(1, self._rows) and not check.is_complete:
                self._next_key = key
                return True
            version = trailer(row)
            is_logged = key == KV + record_key(row) and engine.get(log_key(version.main, version.sub)) == row
            # The scan is of its start, and the key can have changed since.
            if (not is_logged or superseded_by(engine, row)) and engine.get(key) == row:
                return False
            if budget.is_spent_by(row, lookups=2):
                yield
        self._next_key = KV
        return True

    def _look_ahead(self, engine: Engine, checked: int, revision: int) -> Generator[None]:
        budget, spans = SliceBudget(engine.timings), []
        rows = islice(engine.scan(log_key(checked + 1, 0), log_key(revision + 1, 0)), ROWS_AHEAD_MAX)
        count = 0
        for count, (key, row) in enumerate(rows, 1):
            if count.bit_count() == 1:
                spans.append(parse_log_key(key)[0] - checked)
            if budget.is_spent_by(row):
                yield
        self.spans_ahead = (*spans, revision - checked) if count < ROWS_AHEAD_MAX else tuple(spans)


def complete_check_slices(engine: Engine) -> Generator[None, None, int]:
    """Return the hash of all that a complete check covers of a store that is not written, or `INCONSISTENT_STORE`."""
    state = unpack_state(engine.get(STATE_KEY))
    check = HashCheck(state.applied, 1, state.revision, state.revision, state.compacted, is_complete=True)
    return CheckWalk().slices(engine, check)


def _is_indexed(engine: Rows, row_key: bytes, row: bytes) -> bool:
    """Return whether reads of the past find a change that is not compacted, and the version that it has ended."""
    key, (kind, main, sub, previous_main, previous_sub) = record_key(row), trailer(row)
    if kind == TOMBSTONE and engine.get(old_key(key, main, sub)) != pack_old_version(TOMBSTONE, 0):
        return False
    if previous_main and engine.get(old_key(key, previous_main, previous_sub)) != pack_old_version(PUT, main):
        return False
    return row_key == log_key(main, sub)


def _is_stray(engine: Engine, attachment: bytes) -> bool:
    """Return whether this row still exists, although its key does not have its lease. The lease could not end."""
    key = attached_key(attachment)
    row = engine.get(KV + key)
    return (row is None or attachment_key(lease_of(row), key) != attachment) and engine.get(attachment) is not None


def superseded_by(engine: Rows, record: bytes) -> int:
    """Return the main revision that has superseded a version, or 0."""
    main, sub = main_and_sub(record)
    old = engine.get(old_key(record_key(record), main, sub))
    return 0 if old is None else unpack_old_version(old).superseded_by
