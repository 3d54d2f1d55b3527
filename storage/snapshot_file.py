"""Converts a store to the buckets of an etcd snapshot, and builds a store from them.

`storage.bbolt` reads and writes the file. Both directions keep the history from the compacted revision on, leases with
their remaining time, users and roles, and the tables of v2. Members and alarms belong to the saved cluster and are
omitted; only a store that continues the same cluster keeps its alarms.

The tables of v2 are one more bucket, so that a restored store has its directories and times to live. etcd ignores the
bucket. Its keys are numbers, because a path can be longer than a key of bbolt. A value has the length of a row's key in
4 bytes, this key, and the row's value. etcd also ignores actd's cluster version, a key of the bucket `cluster`.

Invariant: a store that is exported and built again has the same revision, leases and users, and the same HashKV at
every revision above the compacted one.
"""

import zlib
from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from protocol.caller import FIRST_AUTH_REVISION, ROOT
from protocol.entries import LogPosition
from protocol.errors import Corruption
from protocol.protobuf.auth_pb2 import Role, User, UserAddOptions
from protocol.protobuf.lease_pb2 import Lease
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import AlarmMember
from protocol.timeline import History, unpack_lineage
from protocol.types import COUNT_MAX, Index, LeaseId, MemberId, Revision, Term
from protocol.varint import varint
from protocol.versions import NEWEST, V0_4, ClusterVersion, require_readable
from storage.alarms import alarm_key
from storage.auth.store import auth_state_of
from storage.bbolt import BoltFile, BoltWriter, Bucket, bytes_needed
from storage.engine.engine import Engine
from storage.leases import LEASE_COST_BYTES
from storage.mvcc.checksum import old_version_checksum, row_checksum, unversioned_checksum, version_checksum
from storage.mvcc.encoding import tombstone_frame
from storage.mvcc.records import (
    ATTACHMENT,
    ATTACHMENT_END,
    AUTH_KEY,
    CHECKSUM_MASK,
    KV,
    LEASE,
    LEASE_END,
    LINEAGE_KEY,
    LOG,
    LOG_END,
    PUT,
    ROLE,
    ROLE_END,
    STATE_KEY,
    TOMBSTONE,
    USER,
    USER_END,
    VALUE_END,
    VERSION_KEY,
    LeaseRecord,
    StoreState,
    attachment_key,
    etcd_version,
    lease_key,
    lease_of,
    log_key,
    old_key,
    pack_cluster_version,
    pack_lease,
    pack_old_version,
    pack_state,
    pack_trailer,
    parse_lease_key,
    parse_log_key,
    record_key,
    trailer,
    unpack_cluster_version,
    unpack_lease,
    unpack_old_version,
    unpack_state,
)
from storage.mvcc.stamps import doubt_until, highest_ms
from storage.mvcc.values import is_large, separate, with_value
from storage.mvcc.write_batch import Reader, UnwrittenChanges
from storage.mvcc.writer import LOG_KEY_BYTES
from storage.v2.records import DIRECTORY, EVENT, EXPIRY, parse_event_key, row_bytes, unpack_directory, unpack_event

V2_BUCKET: Final = b"v2"
_ACTD_COMMIT: Final = b"actdCommit"
_ACTD_COMMIT_TIME: Final = b"actdCommitTime"
_ACTD_LINEAGE: Final = b"actdTimelines"
_ACTD_HIGHEST: Final = b"actdHighestTime"
_ACTD_TIME: Final = b"actdTime"
_ACTD_VERSION: Final = b"actdVersion"
_TABLES: Final = DIRECTORY + EVENT + EXPIRY
_KEY_WITH_NUMBER_BYTES: Final = 9

ROWS_PER_WRITE: Final = 10_000
BYTES_PER_WRITE: Final = 8 << 20
"""Limits of one write while a store is built."""
_REVISION: Final = Struct(">QcQ")
_U64: Final = Struct(">Q")
_AUTH_STATE: Final = Struct(">BBQ")
_AUTH_FORMAT: Final = 1
_STORAGE_VERSION: Final = b"3.6.0"
"""The schema of 3.7 is that of 3.6. etcd 3.7 raises this version at its start, while 3.6 refuses a newer one."""


def v2_pairs(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    """Yield the pairs of the bucket."""
    rows = (row for table in _TABLES for row in reader.scan(bytes((table,)), bytes((table + 1,))))
    for number, (key, value) in enumerate(rows):
        yield number.to_bytes(8, "big"), len(key).to_bytes(4, "big") + key + value


def restored_row(reader: Reader, data: bytes) -> tuple[bytes, bytes] | None:
    """Return the row in a value of the bucket; None for the event of a version that the store `reader` does not have.

    Raises:
        Corruption: it is no row of v2.
    """
    end = 4 + int.from_bytes(data[:4], "big")
    key, value = data[4:end], data[end:]
    table = key[:1]
    if not key or end > len(data) or table not in _TABLES or (table != DIRECTORY and len(key) < _KEY_WITH_NUMBER_BYTES):
        raise Corruption(f"{key[:20]!r} is no row of the v2 API")
    if table == DIRECTORY:
        unpack_directory(value)
    elif table == EVENT and not unpack_event(value).directory:
        main = parse_event_key(key)
        if main and reader.get(log_key(main, 0)) is None:
            return None
    return key, value


# --- store to snapshot -----------------------------------------------------------------------------


Commit = tuple[Index, int]
"""As `Timeline.commit` and `Timeline.commit_ms`."""


def etcd_file(engine: Engine, commit: Commit | None = None) -> BoltWriter:
    """Return the snapshot of a store that does not change, without reading its history.

    `commit` is the last entry that is known to be committed, if the store has applied others too.

    Each version and each lease counts more in `size_in_use` than it needs in the file. The empty record of a bumped
    revision fits the spare pages of its bucket.
    """
    buckets = etcd_buckets(engine, commit)
    uncounted = sum(bytes_needed(pairs) for name, pairs in buckets if name not in (b"key", b"lease"))
    size_in_use = unpack_state(engine.get(STATE_KEY)).size_in_use
    return BoltWriter(list(etcd_buckets(engine, commit)), size_in_use + uncounted)


def etcd_buckets(engine: Engine, commit: Commit | None = None) -> Iterator[Bucket]:
    """Yield name and pairs of each bucket, in the order of the file."""
    state = unpack_state(engine.get(STATE_KEY))
    yield b"alarm", iter(())
    enabled, revision = auth_state_of(engine)
    yield b"auth", iter(((b"authEnabled", bytes((enabled,))), (b"authRevision", _U64.pack(revision))))
    yield b"authRoles", ((key[1:], data) for key, data in engine.scan(ROLE, ROLE_END))
    yield b"authUsers", ((key[1:], data) for key, data in engine.scan(USER, USER_END))
    lineage = engine.get(LINEAGE_KEY)
    last_time = _U64.pack(state.unix_ms) if lineage and state.unix_ms else None
    rows = ((_ACTD_TIME, last_time), (_ACTD_LINEAGE, lineage), (_ACTD_VERSION, engine.get(VERSION_KEY)))
    own = list(zip((_ACTD_COMMIT, _ACTD_COMMIT_TIME), map(_U64.pack, commit or ()), strict=False))
    if lineage and (highest := highest_ms(engine, state)) > state.unix_ms:
        own.append((_ACTD_HIGHEST, _U64.pack(highest)))
    own += [(key, value) for key, value in rows if value is not None]
    yield b"cluster", iter([*own, (b"clusterVersion", _STORAGE_VERSION)])
    yield b"key", _revisions(engine, state)
    yield b"lease", _leases(engine)
    yield b"members", iter(())
    yield b"members_removed", iter(())
    yield b"meta", iter(sorted(_meta(state).items()))
    if next(v2_pairs(engine), None) is not None:
        yield V2_BUCKET, v2_pairs(engine)


def _revisions(engine: Engine, state: StoreState) -> Iterator[tuple[bytes, bytes]]:
    """Yield the readable history, without versions that compaction has not physically deleted yet."""
    compacted, is_compacting = state.compacted, state.finished < state.compacted
    last_compacted, row_key = log_key(max(0, compacted), (1 << 64) - 1), log_key(0, 0)
    values = engine.cursor(VALUE_END)
    for row_key, record in engine.scan(LOG, LOG_END):
        if not is_compacting or row_key > last_compacted or _survives(engine, record, compacted):
            yield etcd_version(row_key, with_value(values, record))
    if max(1, compacted, parse_log_key(row_key)[0]) < state.revision:
        # A restore with a bumped revision left no record at the current one. etcd marks it with an empty record too.
        yield _REVISION.pack(state.revision, b"_", 0), b""


def _survives(engine: Engine, record: bytes, compacted: int) -> bool:
    """Return whether the compaction keeps this version, which is not newer than the compacted revision."""
    kind, main, sub, _, _ = trailer(record)
    if kind == TOMBSTONE:
        return main == compacted
    superseded = engine.get(old_key(record_key(record), main, sub))
    return superseded is None or unpack_old_version(superseded).superseded_by > compacted


def _leases(engine: Engine) -> Iterator[tuple[bytes, bytes]]:
    for key, data in engine.scan(LEASE, LEASE_END):
        record = unpack_lease(data)
        remaining_s = 0 if record.remaining_ms < 0 else max(1, record.remaining_ms // 1000)
        lease = Lease(ID=parse_lease_key(key), TTL=record.ttl_s, RemainingTTL=remaining_s)
        yield key[1:], lease.SerializeToString()


def _meta(state: StoreState) -> dict[bytes, bytes]:
    meta = {
        b"consistent_index": _U64.pack(state.applied),
        b"storageVersion": _STORAGE_VERSION,
        b"term": _U64.pack(state.term),
    }
    if state.compacted > 0:
        revision = _REVISION.pack(state.compacted, b"_", 0)
        meta |= {b"finishedCompactRev": revision, b"scheduledCompactRev": revision}
    return meta


# --- snapshot to store -----------------------------------------------------------------------------


class RestoredStore(NamedTuple):
    """Revisions and numbers of records in a restored store."""

    revision: int
    compacted: int
    keys: int
    leases: int
    users: int


def history_in(file: BoltFile) -> History:
    """Return the lineage of a snapshot, which is empty if etcd or release 0.3 has saved it, and its last entry."""
    term, index = (int.from_bytes(file.value(b"meta", key) or b"", "big") for key in (b"term", b"consistent_index"))
    last = LogPosition(Term(min(term, COUNT_MAX)), Index(min(index, COUNT_MAX)))
    return History(unpack_lineage(file.value(b"cluster", _ACTD_LINEAGE)), last)


def content_crc(file: BoltFile) -> int:
    """Return a checksum of keys, revisions, leases and the state of authentication. It reads all of them."""
    crc = zlib.crc32(file.value(b"meta", b"scheduledCompactRev") or b"")
    for bucket in (b"key", b"lease", b"auth"):
        for key, value in file.pairs(bucket):
            crc = zlib.crc32(value, zlib.crc32(key, crc))
    return crc


def auth_state_in(file: BoltFile) -> tuple[bool, int]:
    """Return whether authentication is enabled in a snapshot, and its auth revision."""
    revision = file.value(b"auth", b"authRevision")
    number = _U64.unpack(revision)[0] if revision is not None and len(revision) == _U64.size else 1
    return file.value(b"auth", b"authEnabled") == b"\x01", max(1, number)


def compacted_in(file: BoltFile) -> int:
    """Return the compacted revision of a snapshot, or -1."""
    known = [file.value(b"meta", name) for name in (b"finishedCompactRev", b"scheduledCompactRev")]
    return max((_REVISION.unpack_from(value)[0] for value in known if value and len(value) >= 17), default=-1)


def commit_in(file: BoltFile) -> Commit:
    """Return the last entry of a snapshot that is known to be committed. `actd snapshot` saves later ones too."""
    packed, last = file.value(b"cluster", _ACTD_COMMIT), history_in(file).last.index
    if packed is None:
        return last, last_time_in(file)
    packed_ms = file.value(b"cluster", _ACTD_COMMIT_TIME) or b""
    return Index(min(int.from_bytes(packed, "big"), last)), int.from_bytes(packed_ms[-7:], "big")


def last_time_in(file: BoltFile) -> int:
    """Return the last sure time of a snapshot in Unix milliseconds; 0 if etcd or release 0.3 has saved it."""
    packed = file.value(b"cluster", _ACTD_TIME)
    return int.from_bytes((packed or b"")[-7:], "big")


def highest_time_in(file: BoltFile) -> int:
    """Return the highest time that the store of a snapshot has had; 0 as for `last_time_in`."""
    return int.from_bytes((file.value(b"cluster", _ACTD_HIGHEST) or b"")[-7:], "big") or last_time_in(file)


def cluster_version_in(file: BoltFile) -> ClusterVersion:
    """Return the version of a cluster that starts from a snapshot: the saved one if it was held, else the newest.

    It is at least 0.4: without a timeline its members could not tell that they are from different files.

    Raises:
        UnsupportedVersion: this build cannot read the snapshot.
    """
    saved = file.value(b"cluster", _ACTD_VERSION)
    version = ClusterVersion(NEWEST, is_held=False) if saved is None else unpack_cluster_version(saved)
    require_readable(version.number, NEWEST)
    return version._replace(number=max(version.number, V0_4) if version.is_held else NEWEST)


class StoreBuilder:
    """Fills an empty engine from a snapshot, with (`term`, `index`) as its applied entry."""

    def __init__(self, engine: Engine, term: Term, index: Index) -> None:
        self._unwritten = UnwrittenChanges(engine)
        self._term = term
        self._index = index
        self._revision = 1
        self._keys = 0
        self.has_met_bump = False
        self.built_bytes = self._written_bytes = self._checksum = 0

    def build(
        self, file: BoltFile, *, bump: int = 0, mark_compacted: bool = False, keep_alarms: bool = False
    ) -> RestoredStore:
        """Fill the engine.

        Args:
            file: the snapshot.
            bump: added to the current revision, so that it exceeds all revisions that clients have seen.
            mark_compacted: mark all revisions before the new current one as compacted, so that watchers start again.
            keep_alarms: the store continues the same cluster.

        Raises:
            Corruption: the file is damaged, or is not a snapshot of etcd or actd.
        """
        if b"key" not in file.buckets:
            raise Corruption("this bbolt file has no bucket `key`: it is not a snapshot")
        self._unwritten.changes[VERSION_KEY] = pack_cluster_version(cluster_version_in(file))
        try:
            for key, value in file.pairs(b"key"):
                self._add_revision(key, value)
            leases = sum(1 for _, value in file.pairs(b"lease") if self._add_lease(Lease.FromString(value)))
            users = self._add_auth(file)
            for _, value in file.pairs(V2_BUCKET):
                self._add_v2_row(value)
            if keep_alarms:
                for key, _ in file.pairs(b"alarm"):
                    alarm = AlarmMember.FromString(key)
                    self._unwritten.changes[alarm_key((alarm.alarm, MemberId(alarm.memberID)))] = b""
        except DecodeError as error:
            raise Corruption(f"a record of the snapshot cannot be read: {error}") from error
        self._remove_lost_attachments()
        compacted = compacted_in(file)
        self._revision = max(self._revision, compacted) + bump
        if mark_compacted:
            compacted = self._revision
        self._finish(compacted, last_time_in(file))
        return RestoredStore(self._revision, compacted, self._keys, leases, users)

    def build_with_root(self) -> None:
        """Make a store without keys, in which authentication is enabled, and root logs in only by a certificate."""
        root, changes = ROOT.encode(), self._unwritten.changes
        user = User(name=root, roles=[ROOT], options=UserAddOptions(no_password=True))
        changes[USER + root] = user.SerializeToString()
        changes[ROLE + root] = Role(name=root).SerializeToString()
        changes[AUTH_KEY] = _AUTH_STATE.pack(_AUTH_FORMAT, True, FIRST_AUTH_REVISION)
        self._finish(-1)

    def _add_revision(self, revision: bytes, value: bytes) -> None:
        if len(revision) not in (_REVISION.size, _REVISION.size + 1) or revision[8:9] != b"_":
            raise Corruption(f"{revision.hex()} is not an etcd revision")
        main, _, sub = _REVISION.unpack_from(revision)
        self._revision = main
        if not value and len(revision) == _REVISION.size:
            self.has_met_bump = True
            return  # a restore with a bumped revision leaves an empty record for the current revision
        pair = KeyValue.FromString(value)
        changes = self._unwritten.changes
        before = self._unwritten.get(KV + pair.key)
        previous_main = previous_sub = old_lease = 0
        if before is not None:
            self._checksum -= row_checksum(KV + pair.key, before)
            version = trailer(before)
            previous_main, previous_sub = version.main, version.sub
            old_lease = lease_of(before)
            changes[old_key(pair.key, previous_main, previous_sub)] = pack_old_version(PUT, main)
            self._checksum += old_version_checksum(pair.key, previous_main, previous_sub, main)
            if old_lease:
                self._set_attached(attachment_key(old_lease, pair.key), is_attached=False)
        is_tombstone = len(revision) > _REVISION.size
        if is_tombstone:
            frame = tombstone_frame(pair.key, varint(main))
            record = frame + pack_trailer(TOMBSTONE, main, sub, previous_main, previous_sub)
            changes[old_key(pair.key, main, sub)] = pack_old_version(TOMBSTONE, 0)
            self._checksum += old_version_checksum(pair.key, main, sub, 0)
            self._keys -= before is not None
        else:
            record = b"\x12" + varint(len(value)) + value + pack_trailer(PUT, main, sub, previous_main, previous_sub)
            self._keys += before is None
            if pair.lease:
                self._set_attached(attachment_key(pair.lease, pair.key), is_attached=True)
        row_key = log_key(main, sub)
        row = separate(changes, row_key, record) if is_large(record) else record
        changes[row_key] = row
        changes[KV + pair.key] = None if is_tombstone else row
        self.built_bytes += len(record) + LOG_KEY_BYTES
        self._checksum += version_checksum(row) + (0 if is_tombstone else row_checksum(KV + pair.key, row))
        self._write_some()

    def _set_attached(self, row_key: bytes, *, is_attached: bool) -> None:
        self._unwritten.changes[row_key] = b"" if is_attached else None
        self._checksum += row_checksum(row_key, b"") * (1 if is_attached else -1)

    def _add_lease(self, lease: Lease) -> bool:
        remaining_ms = lease.RemainingTTL * 1000 if lease.RemainingTTL > 0 else -1
        record = LeaseRecord(lease.TTL, self._index, remaining_ms)
        self._unwritten.changes[lease_key(LeaseId(lease.ID))] = pack_lease(record)
        self.built_bytes += LEASE_COST_BYTES
        self._write_some()
        return True

    def _add_v2_row(self, data: bytes) -> None:
        row = restored_row(self._unwritten, data)
        if row is not None:
            key, value = row
            self._unwritten.changes[key] = value
            self.built_bytes += row_bytes(key, value)
            self._write_some()

    def _add_auth(self, file: BoltFile) -> int:
        changes = self._unwritten.changes
        for key, _ in [*file.pairs(b"authRoles"), *file.pairs(b"authUsers")]:
            if key.decode(errors="replace").encode() != key:
                raise Corruption(f"the name {key!r} is not UTF-8; delete that user or role in etcd")
        for key, value in file.pairs(b"authRoles"):
            Role.FromString(value)
            changes[ROLE + key] = value
        users = 0
        for key, value in file.pairs(b"authUsers"):
            User.FromString(value)
            changes[USER + key] = value
            users += 1
        changes[AUTH_KEY] = _AUTH_STATE.pack(_AUTH_FORMAT, *auth_state_in(file))
        return users

    def _remove_lost_attachments(self) -> None:
        """Detach keys from leases that do not exist. As in etcd, such a key stays and names its lease."""
        self._write()
        for row_key in self._unwritten.scan_keys(ATTACHMENT, ATTACHMENT_END):
            if self._unwritten.get(LEASE + row_key[1:9]) is None:
                self._set_attached(row_key, is_attached=False)

    def _finish(self, compacted: int, last_ms: int = 0) -> None:
        if last_ms:
            self._unwritten.changes.update([doubt_until(self._revision, last_ms)])
        self._write()
        state = StoreState(
            applied=self._index,
            term=self._term,
            revision=Revision(self._revision),
            compacted=Revision(compacted),
            cursor=Revision(0),
            size=self.built_bytes,
            size_in_use=self.built_bytes,
            doubts=int(last_ms > 0),
            checksum=self._checksum & CHECKSUM_MASK,
            is_checksum_whole=True,
        )
        self._unwritten.engine.write([(STATE_KEY, pack_state(state))])

    def _write_some(self) -> None:
        if len(self._unwritten.changes) >= ROWS_PER_WRITE or self.built_bytes >= self._written_bytes + BYTES_PER_WRITE:
            self._write()

    def _write(self) -> None:
        self._checksum += unversioned_checksum(self._unwritten.engine, self._unwritten.changes, {})
        self._unwritten.engine.write(self._unwritten.changes.items())
        self._unwritten.clear()
        self._written_bytes = self.built_bytes
