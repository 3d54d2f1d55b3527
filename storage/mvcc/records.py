"""Keys and records of the store's tables in the engine: one prefix byte per table, one record per version.

Tables (prefix, key -> value):

* ``k`` user key -> record of the newest, live version. A read of the current revision is one lookup.
* ``r`` main revision (8 bytes, big endian), sub-revision (8) -> record of that change: for a put the same bytes as in
  ``k``, for a deletion a tombstone. Watches and compaction scan this table.
* ``B`` main revision (8), sub-revision (8) -> a large record, of which ``k`` and ``r`` then have only a stub; see
  `storage.mvcc.values`. It is the first table, so RocksDB's files of new rows do not overlap those of old values.
* ``v`` escaped user key, inverted (main, sub) -> `OldVersion`, only for versions that are *not* current: tombstones and
  superseded puts. So a new key needs two writes instead of three, and a read at an old revision finds the newest
  version first.
* ``a`` lease id (8), user key -> empty: the keys attached to a lease.
* ``l`` lease id (8) -> `LeaseRecord`: the granted time, and the remaining time that the leader recorded.
* ``u`` user name -> ``authpb.User``; ``p`` role name -> ``authpb.Role`` with its permissions.
* ``w`` main revision (8) -> when it was made, and by whom; see `storage.mvcc.stamps`.
* ``y`` applied index (8), key of a row -> `REPLACED` and its value, or `NEW`: what an incomplete entry has replaced in
  a table without versions; see `storage.mvcc.undo`.
* ``m`` name -> the store's own state: `StoreState`, applied batches, key counts, authentication, cluster version.

A record is an ``mvccpb.KeyValue`` framed as protobuf field 2, then a trailer of `TRAILER_BYTES`: kind, main and
sub-revision of this version, main and sub-revision of the previous live version (0, 0: none).
Range responses, PutResponse.prev_kv and watch events have their KeyValue in field 2, so they can copy these bytes.
The functions that return no value also take a stub.

Example: the first put of key ``a`` = ``x`` in an empty store (revision 2) writes ``k a`` and ``r 00..02 00..00`` with
the same record
``12 0c | 0a 01 61 10 02 18 02 20 01 2a 01 78 | 00 | 00..02 00000000 | 00..00 00000000``.
A second put writes both again, and ``v a 00 01 ff..fd ff..ff`` -> superseded by revision 3.
"""

from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

from protocol.errors import Corruption, StoreDamaged
from protocol.types import Index, LeaseId, Revision, Term
from protocol.varint import read_varint, varint
from protocol.versions import OLDEST, ClusterVersion

FORMAT_VERSION: Final = 3
"""Formats 1 and 2 are still read. Their state lacks `StoreState.unix_ms`, and they have no stamps and no stubs.
Format 1 has all key counts in one row, which is also a valid first section.
"""

VALUE: Final = b"B"
KV: Final = b"k"
LOG: Final = b"r"
OLD: Final = b"v"
ATTACHMENT: Final = b"a"
LEASE: Final = b"l"
META: Final = b"m"
ROLE: Final = b"p"
USER: Final = b"u"
STAMP: Final = b"w"
REPLACED_ROW: Final = b"y"

VALUE_END: Final = b"C"
KV_END: Final = b"l"
LOG_END: Final = b"s"
LEASE_END: Final = b"m"
OLD_END: Final = b"w"
ATTACHMENT_END: Final = b"b"
ROLE_END: Final = b"q"
USER_END: Final = b"v"
STAMP_END: Final = b"x"
REPLACED_ROW_END: Final = b"z"

STATE_KEY: Final = META + b"state"
COUNTS_KEY: Final = META + b"counts"
COUNTS_END: Final = META + b"countt"
KEY_BYTES_KEY: Final = META + b"key bytes"
"""The revision of the saved counts, with their `key_bytes` and `history_bytes`. Release 0.3 does not update it."""
VERSION_KEY: Final = META + b"version"
LINEAGE_KEY: Final = META + b"lineage"
LOST_KEY: Final = META + b"lost"
LOST: Final = Struct(">QQ")
"""For each recovery, the last revision that is sure to be the same on both sides, and the one at which it goes on."""
REVISION_MARGIN: Final = 1_000_000_000
"""For the revisions that clients have seen and a backup or a survivor lacks. Kubernetes advises this for etcd."""
REVISIONS_PER_S: Final = 20_000
"""More than a cluster makes for long, and few enough that v2's indexes stay exact in JavaScript until 2040."""
ORIGIN_KEY: Final = META + b"origin"
"""Members differ in it; see `storage.mvcc.store.MvccStore.origin`."""
LARGE_DELETION_KEY: Final = META + b"large deletion"
LARGE_DELETION: Final = Struct(">QQ")
"""The revision and the number of keys of the last one that this member has logged."""
PASSWORD_SINCE: Final = META + b"password/"
"""With a user's name: the auth revision (8 bytes) at which it got its password, from cluster version 0.4 on."""
PASSWORD_SINCE_END: Final = META + b"password0"
WALKED_KEY: Final = META + b"walked"
"""Exists while a compaction is within the revision of its cursor: the log keys of its target and of its next row."""
AUTH_KEY: Final = META + b"auth"
TERMS_KEY: Final = META + b"terms"
"""See `protocol.terms`; from cluster version 0.4 on. No hash covers it."""
TERM_START_KEY: Final = META + b"term start"
RISE_KEY: Final = META + b"rise"
"""The revision and the time (8 bytes each) of a store that had times when it rose to cluster version 0.4."""
TAKEN_BACK_KEY: Final = META + b"taken back"
HIGHEST_KEY: Final = META + b"highest time"
"""The highest time of the state before it was last set back."""
JUMP_KEY: Final = META + b"jump"
LEAP_KEY: Final = META + b"leap"
"""These three have the sure time before the present term, and its last large steps (`storage.mvcc.stamps`)."""
FLOOR_KEY: Final = META + b"floor"
"""The leaps that have ended a doubt, each from the highest time that this doubt had taken back."""
UNDONE_KEY: Final = META + b"undone"
"""The stretches of time that were given up, because an earlier clock was believed."""
CLOCK_ERRORS_KEY: Final = META + b"clock errors"
CONFIRMED_KEY: Final = META + b"confirmed"
"""These two have the last `protocol.clocks.ClockCheck`; the second only until the doubt ends in which that came."""
DOUBT_PREFIX: Final = META + b"doubt/"
DOUBT_END: Final = META + b"doubt0"
BREAK_PREFIX: Final = META + b"break/"
"""With a revision (8 bytes) and the end of a break after it (8): the time at which that has begun."""
WINDOW_PREFIX: Final = META + b"window/"
WINDOW_END: Final = META + b"window0"

TABLES: Final = (
    (VALUE, VALUE_END),
    (ATTACHMENT, ATTACHMENT_END),
    (KV, KV_END),
    (LEASE, LEASE_END),
    (META, b"n"),
    (LOG, LOG_END),
    (OLD, STAMP_END),
)
"""First key and end of each table that grows with the data; the stamps go with their neighbour."""

VALUE_TAG: Final = 0x2A
LEASE_TAG: Final = 0x30
"""Protobuf tags of fields 5 and 6 of a KeyValue. They differ from the byte after it: a kind, or a stub's padding."""
STUB: Final = 0
"""The first byte of a stub."""
PUT: Final = 0
TOMBSTONE: Final = 1

_LEASE_FORMAT: Final = 1
ORIGIN_FORMAT: Final = 1
CHECKSUM_MASK: Final = (1 << 63) - 1
_U64: Final = 0xFFFFFFFFFFFFFFFF
_LOG_KEY: Final = Struct(">cQQ")
_TWO_U64: Final = Struct(">QQ")
_TRAILER: Final = Struct(">BQIQI")
_OLD_VERSION: Final = Struct(">BQ")
_STATE: Final = Struct(">HQQQqqqQQQQ")
_STATE_BYTES_OLD: Final = (_STATE.size - 16, _STATE.size - 8)
"""Without the time, and as release 0.3 reads it."""
_CHECKSUM: Final = Struct(">Q?")
_LEASE: Final = Struct(">BqQq")
_CLUSTER_VERSION: Final = Struct(">H?")

_pack_two_signed: Final = Struct(">qq").pack
"""`~n` with a sign has the bytes of `_U64 - n`, and needs no long integer."""
_unpack_trailer: Final = _TRAILER.unpack_from

TRAILER_BYTES: Final = _TRAILER.size
REFERENCE: Final = Struct(">xII")
"""What a stub has before its trailer: the size and the CRC-32C of the KeyValue with its value."""
STUB_TAIL_BYTES: Final = REFERENCE.size + TRAILER_BYTES

log_key_parts: Final = _LOG_KEY.pack
"""`log_key_parts(LOG, main, sub)`: key of a revision, for hot loops that avoid a Python call."""
pack_trailer: Final = _TRAILER.pack
"""`pack_trailer(kind, main, sub, previous_main, previous_sub)`."""

pack_old_version: Final = _OLD_VERSION.pack
"""`pack_old_version(kind, superseded_by)`: the stored form of an `OldVersion`."""


class Trailer(NamedTuple):
    """Kind and revision of a version, and the revision of the live version before it."""

    kind: int
    main: Revision
    sub: int
    previous_main: Revision
    previous_sub: int


class OldVersion(NamedTuple):
    """A version that is not current: its kind, and the main revision that superseded it (0 for a tombstone)."""

    kind: int
    superseded_by: Revision


class LeaseRecord(NamedTuple):
    """A lease as all members store it. Only the leader's lessor knows when it expires."""

    ttl_s: int
    """The granted time to live."""
    granted: Index
    """Index of the entry that granted it; distinguishes it from an earlier lease with the same id."""
    remaining_ms: int = -1
    """Remaining time when the leader last recorded it; -1: not recorded, so up to `ttl_s`."""


class StoreState(NamedTuple):
    """The store's state that changes with every entry; written together with the entry."""

    applied: Index = Index(0)
    term: Term = Term(0)
    revision: Revision = Revision(1)
    compacted: Revision = Revision(-1)
    """Reads below this revision are refused; -1 before the first compaction."""
    finished: Revision = Revision(-1)
    """Revision of the last compaction that has freed all its space."""
    cursor: Revision = Revision(0)
    """The revision where the running compaction continues."""
    size: int = 0
    """Logical bytes allocated: the maximum of `size_in_use` since the last defragmentation."""
    size_in_use: int = 0
    """Logical bytes of the stored versions."""
    unix_ms: int = 0
    """The last time of an entry that is not doubtful; 0: there is none."""
    doubts: int = 0
    """How often a stretch of doubtful times has begun or ended, so it is odd within one."""
    checksum: int = 0
    """See `storage.mvcc.checksum`; from cluster version 0.4 on."""
    is_checksum_whole: bool = False
    """Otherwise it lacks the rows that release 0.3 can have written, until a scrub has added them."""


def log_key(main: int, sub: int) -> bytes:
    """Return the key of revision (main, sub) in the `r` table."""
    return _LOG_KEY.pack(LOG, main, sub)


def parse_log_key(key: bytes) -> tuple[int, int]:
    """Return (main, sub) of a key in the `r` table."""
    return _TWO_U64.unpack_from(key, 1)


def next_to_walk(walked: bytes | None, cursor: int, target: int) -> bytes:
    """Return the log key at which the compaction to `target` continues. `walked` is the value of `WALKED_KEY`.

    A new target begins the revision again, because an earlier walk has left the tombstones of its own target.
    """
    return walked[_LOG_KEY.size :] if walked and walked.startswith(log_key(target, 0)) else log_key(max(cursor, 0), 0)


def escape(key: bytes) -> bytes:
    r"""Return `key` in a form that keeps the order of keys if other bytes follow it.

    >>> escape(b"a\x00b")
    b'a\x00\xffb\x00\x01'
    """
    return key.replace(b"\x00", b"\x00\xff") + b"\x00\x01"


def unescape(escaped: bytes) -> bytes:
    """Return the key whose escaped form, with terminator, is `escaped`."""
    return escaped[:-2].replace(b"\x00\xff", b"\x00")


def old_key(key: bytes, main: int, sub: int) -> bytes:
    """Return the key of an old version. The newest version of a user key sorts first."""
    # `escape` is inlined, because this runs for every overwrite.
    escaped = key.replace(b"\x00", b"\x00\xff") if 0 in key else key
    return b"v%b\x00\x01%b" % (escaped, _pack_two_signed(~main, ~sub))


def old_bounds(key: bytes, revision: int) -> tuple[bytes, bytes]:
    """Return the engine bounds of the old versions of `key` up to `revision`."""
    escaped = OLD + escape(key)
    return escaped + _TWO_U64.pack(_U64 - revision, 0), escaped + b"\xff" * 17


def parse_old_key(key: bytes) -> tuple[int, int]:
    """Return (main, sub) of a key in the `v` table."""
    main, sub = _TWO_U64.unpack_from(key, len(key) - 16)
    return _U64 - main, _U64 - sub


def request_bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Return the half-open range of user keys in a request; an end of None means no upper bound.

    See docs/reference/etcd-semantics.md, rule 6.
    """
    if not range_end:
        return key, key + b"\x00"
    return key, None if range_end == b"\x00" else range_end


def kv_bounds(start: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    """Return the engine bounds in the `k` table for a range of user keys."""
    return KV + start, KV_END if end is None else KV + end


def old_range_bounds(start: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    """Return the engine bounds in the `v` table for a range of user keys.

    They lack the terminator of the escaped keys, because `a 00 01` would sort after the escaped `a 00`.
    """
    first = OLD + escape(start)[:-2]
    return first, OLD_END if end is None else OLD + escape(end)[:-2]


def trailer(record: bytes) -> Trailer:
    return Trailer._make(_TRAILER.unpack_from(record, len(record) - TRAILER_BYTES))


def main_and_sub(record: bytes) -> tuple[int, int]:
    """Return the revision of a record, which is faster than `trailer`."""
    _, main, sub, _, _ = _unpack_trailer(record, len(record) - TRAILER_BYTES)
    return main, sub


def frame(record: bytes) -> bytes:
    """Return the KeyValue of a record, framed as field 2."""
    assert record[0] != STUB, "a stub has no value"
    return record[:-TRAILER_BYTES]


def key_value_bytes(record: bytes) -> bytes:
    """Return the serialized `mvccpb.KeyValue` in a record."""
    assert record[0] != STUB, "a stub has no value"
    size, offset = read_varint(record, 1)
    return record[offset : offset + size]


def etcd_version(log_row_key: bytes, record: bytes) -> tuple[bytes, bytes]:
    """Return the key and the value of a version as etcd stores them, for snapshots and hashes."""
    revision = b"%b_%b" % (log_row_key[1:9], log_row_key[9:])
    if record[-TRAILER_BYTES] != TOMBSTONE:
        return revision, key_value_bytes(record)
    key = record_key(record)
    return revision + b"t", b"\x0a" + varint(len(key)) + key


def without_value(record: bytes) -> bytes:
    """Return the KeyValue of a record without its value, framed as field 2. The value is not copied."""
    if record[0] == STUB:
        return b"\x12" + record[1:-STUB_TAIL_BYTES]
    begin = 1
    while record[begin] > 127:
        begin += 1
    begin += 1
    at = _value_at(record)
    if record[at] != VALUE_TAG:
        return record[:-TRAILER_BYTES]
    size, value_start = read_varint(record, at + 1)
    lease = record[value_start + size : -TRAILER_BYTES]
    return b"\x12%b%b%b" % (varint(at - begin + len(lease)), record[begin:at], lease)


def create_revision_and_version(record: bytes) -> tuple[int, int]:
    """Return the create revision and version in a record, without reading its value. The trailer has the mod
    revision.
    """
    _, begin = read_varint(record, 1)
    size, at = read_varint(record, begin + 1)
    create, at = read_varint(record, at + size + 1)
    _, at = read_varint(record, at + 1)
    return create, read_varint(record, at + 1)[0]


def lease_of(record: bytes) -> int:
    """Return the lease of a version, or 0, without reading its value. A tombstone has none."""
    at = _value_at(record)
    if record[at] == VALUE_TAG:
        size, at = read_varint(record, at + 1)
        at += size
    if record[at] != LEASE_TAG:
        return 0
    lease, _ = read_varint(record, at + 1)
    return lease - (1 << 64) if lease >> 63 else lease


def value_of(record: bytes) -> bytes:
    assert record[0] != STUB, "a stub has no value"
    at = _value_at(record)
    if record[at] != VALUE_TAG:
        return b""
    size, at = read_varint(record, at + 1)
    return record[at : at + size]


def _value_at(record: bytes) -> int:
    """Return the offset of a version's value field, or of what follows if it has none.

    It skips the fields in the order in which `key_value_frame` writes them. Calls are inlined because this runs for
    every pair of a range without values.
    """
    at = 1
    while record[at] > 127:
        at += 1
    at += 2
    size = record[at]
    if size < 128:
        at += size + 2
    else:
        size, at = read_varint(record, at)
        at += size + 1
    while record[at] > 127:  # create revision
        at += 1
    at += 2
    while record[at] > 127:  # mod revision
        at += 1
    at += 2
    while record[at] > 127:  # version
        at += 1
    return at + 1


def record_key(record: bytes) -> bytes:
    _, offset = read_varint(record, 1)
    size, offset = read_varint(record, offset + 1)
    return record[offset : offset + size]


def unpack_old_version(data: bytes) -> OldVersion:
    return OldVersion._make(_OLD_VERSION.unpack(data))


def attachment_key(lease: LeaseId | int, key: bytes) -> bytes:
    """Return the key of the row that attaches `key` to `lease`."""
    return ATTACHMENT + (lease & _U64).to_bytes(8, "big") + key


def attached_key(row_key: bytes) -> bytes:
    """Return the user key of a row in the `a` table."""
    return row_key[9:]


def lease_key(lease: LeaseId | int) -> bytes:
    """Return the key of a lease in the `l` table."""
    return LEASE + (lease & _U64).to_bytes(8, "big")


def attachment_bounds(lease: LeaseId | int) -> tuple[bytes, bytes]:
    """Return the engine bounds of the rows that attach keys to `lease`."""
    first = attachment_key(lease, b"")
    following = (lease & _U64) + 1
    return first, ATTACHMENT_END if following > _U64 else attachment_key(following, b"")


def parse_lease_key(key: bytes) -> LeaseId:
    """Return the lease id of a key in the `l` table, signed as in the API."""
    return LeaseId(int.from_bytes(key[1:], "big", signed=True))


def pack_lease(record: LeaseRecord) -> bytes:
    return _LEASE.pack(_LEASE_FORMAT, *record)


def unpack_lease(data: bytes) -> LeaseRecord:
    """Return the lease stored as `data`.

    Raises:
        StoreDamaged: the record has an unknown format.
    """
    if len(data) != _LEASE.size or data[0] != _LEASE_FORMAT:
        raise StoreDamaged(f"lease record of {len(data)} bytes and format {data[:1].hex()}")
    return LeaseRecord._make(_LEASE.unpack(data)[1:])


def pack_cluster_version(version: ClusterVersion) -> bytes:
    return _CLUSTER_VERSION.pack(*version)


def unpack_cluster_version(data: bytes | None) -> ClusterVersion:
    """Return the stored cluster version, or `OLDEST` for a store that has applied no configuration yet."""
    if data is None:
        return ClusterVersion(OLDEST, is_held=False)
    if len(data) != _CLUSTER_VERSION.size:
        raise Corruption(f"cluster version of {len(data)} bytes")
    return ClusterVersion._make(_CLUSTER_VERSION.unpack(data))


def pack_state(state: StoreState) -> bytes:
    packed = _STATE.pack(FORMAT_VERSION, *state[:-2])
    if state.checksum or state.is_checksum_whole:  # it covers this row too
        return packed + _CHECKSUM.pack((state.checksum + crc32(packed)) & CHECKSUM_MASK, state.is_checksum_whole)
    return packed if state.doubts else packed[: _STATE_BYTES_OLD[-1]]


def unpack_state(data: bytes | None) -> StoreState:
    """Return the stored state, or that of an empty store.

    Raises:
        Corruption: the record has an unknown format.
    """
    if data is None:
        return StoreState()
    checksum, is_whole = 0, False
    if len(data) == _STATE.size + _CHECKSUM.size:
        (checksum, is_whole), data = _CHECKSUM.unpack_from(data, _STATE.size), data[: _STATE.size]
        checksum = (checksum - crc32(data)) & CHECKSUM_MASK
    if len(data) in _STATE_BYTES_OLD:
        data = data.ljust(_STATE.size, b"\0")
    if len(data) != _STATE.size:
        raise Corruption(f"store state of {len(data)} bytes, this build writes {_STATE.size}")
    version, *fields = _STATE.unpack(data)
    if not 1 <= version <= FORMAT_VERSION:
        raise Corruption(f"store of format {version}, this build knows {FORMAT_VERSION}")
    return StoreState._make((*fields, checksum, is_whole))
