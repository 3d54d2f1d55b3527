"""Serves reads by their `ReadKind`: immediately if they are short, in slices if they are long.

A read that does not end in its first slice becomes a `ReadJob`, which the caller advances between other work.

Invariant: the first slice fixes the state that a job reads; `compaction_max` says which compactions would damage it.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import msgpack
from google.protobuf.message import DecodeError

from protocol.caller import NO_IDENTITY, Identity, decode_with_identity
from protocol.commands import ReadKind
from protocol.documents.history import ChangesRequest, RevisionAt, Revisions, Time
from protocol.documents.rpc import decode, encode
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    DowngradeRequest,
    HashKVRequest,
    HashRequest,
    LeaseLeasesResponse,
    LeaseStatus,
    LeaseTimeToLiveResponse,
    RangeRequest,
    TxnRequest,
)
from protocol.types import LeaseId
from protocol.varint import varint
from protocol.versions import V0_4
from storage.alarms import READS_REFUSED_IF_CORRUPT
from storage.auth.apply import AUTH_READS, credentials, users_and_roles
from storage.engine.engine import SLICE_ROWS, Engine, SliceBudget, sorted_in_slices
from storage.hash import hash_kv_response_slices, hash_response_slices
from storage.leases import lease_record
from storage.mvcc.apply import Result
from storage.mvcc.changes import changes_slices, expiring_slices
from storage.mvcc.extent import Extent, estimate_reads
from storage.mvcc.key_count import headroom_for
from storage.mvcc.postponed import Slices, joined
from storage.mvcc.range import View, page_slices, plain_key, range_slices, single_response
from storage.mvcc.records import (
    KV,
    LEASE,
    LEASE_END,
    attached_key,
    attachment_bounds,
    kv_bounds,
    parse_lease_key,
    request_bounds,
)
from storage.mvcc.sizes import SizesRequest, sizes_slices
from storage.mvcc.stamps import contradictions, is_in_gap, revisions_at
from storage.mvcc.status import StatusFields, status_body
from storage.mvcc.store import MvccStore
from storage.mvcc.txn import is_serializable
from storage.mvcc.values import record_bytes
from storage.v2.reads import v2_response_slices

ROOM_BYTES_MIN: Final = 1 << 20
"""A small deletion is never refused, because nothing else makes room."""
_ANY_COMPACTION: Final = 1 << 62
NO_COMPACTION: Final = -2
"""Below the compacted revision of a new store, which is -1."""
_PERMISSIONS: Final = (
    ReadKind.PERMIT_ROOT,
    ReadKind.PERMIT_RANGE,
    ReadKind.PERMIT_V2_WAIT,
    ReadKind.PERMIT_V2_COMMAND,
)
"""Reads that only ask for a permission, which is checked before."""


def lease_list_slices(store: MvccStore, header: bytes, identity: Identity) -> Slices:
    """List all leases, on the leader in the order of their expiry, elsewhere by id.

    With authentication, the user must be able to read all keys attached to them.
    """
    found: list[LeaseId] = []
    budget = SliceBudget(store.engine.timings)
    # One scan, so that the list is of one moment although entries are applied between the slices.
    for row_key in store.engine.scan_keys(LEASE, LEASE_END):
        found.append(parse_lease_key(row_key))
        if store.auth.enabled:
            store.permissions.require_read_attached(identity, store.engine, found[-1])
        if budget.is_spent_by(row_key):
            yield None
    found = yield from sorted_in_slices(found, store.leases.order)
    piece = header
    for at in range(0, len(found), SLICE_ROWS):
        if at:
            yield piece
            piece = b""
        statuses = [LeaseStatus(ID=lease) for lease in found[at : at + SLICE_ROWS]]
        piece += LeaseLeasesResponse(leases=statuses).SerializeToString()
    return piece


def lease_key_slices(engine: Engine, times: LeaseTimeToLiveResponse, header: bytes) -> Slices:
    """Complete the leader's answer to a request for a time to live with the keys that are attached to the lease."""
    if lease_record(engine, times.ID) is None:
        return header + LeaseTimeToLiveResponse(ID=times.ID, TTL=-1).SerializeToString()
    fields = [header, times.SerializeToString()]
    budget = SliceBudget(engine.timings)
    for row_key in engine.scan_keys(*attachment_bounds(times.ID)):
        if budget.is_spent_by(row_key):
            yield b"".join(fields)
            fields = []
        key = attached_key(row_key)
        fields.append(b"\x2a" + varint(len(key)) + key)
    return b"".join(fields)


def copied_bytes_slices(
    engine: Engine, copied_keys: list[bytes], long_keys: list[bytes], deleted_ranges: list[list[bytes]], room_bytes: int
) -> Slices:
    """Add up the pairs of `copied_keys`, without their keys.

    Refuse the command if one of `long_keys` would be new, or if its deletions need more headroom than `room_bytes`.
    """
    for key in long_keys:
        if engine.get(KV + key) is None:
            raise ClientError(ErrorCode.REQUEST_TOO_LARGE)
    size = 0
    budget = SliceBudget(engine.timings)
    for key in copied_keys:
        row = engine.get(KV + key)
        size += 0 if row is None else record_bytes(row) - len(key)
        if budget.is_spent_by(row, lookups=1):
            yield None
    for key, range_end in deleted_ranges:
        for row_key in engine.scan_keys(*kv_bounds(*request_bounds(key, range_end))):
            room_bytes -= headroom_for(1, len(row_key) - 1)
            if room_bytes < 0:
                raise ClientError(ErrorCode.NO_SPACE)
            if budget.is_spent_by(row_key):
                yield None
        if budget.is_spent_by(None, lookups=1):
            yield None
    return b"%d" % size


class ReadJob(NamedTuple):
    """A read in progress. No compaction can walk beyond revision `compaction_max` while it runs."""

    slices: Slices
    compaction_max: int
    piece: bytes | None
    """First piece of a large response, if the first slice has yielded one."""
    deferred: bool = False
    """True for a defragmentation, which the applier does and answers."""


def job_of(result: Result) -> ReadJob:
    """Return a job that gives the result of a read which has ended."""
    return ReadJob(_ended(result), _ANY_COMPACTION, None)


def is_short_read(kind: int, body: bytes) -> bool:
    """Return whether a read is known to take a few lookups at most, whatever the store has."""
    if kind == ReadKind.AS_USER:
        _, kind, body = decode_with_identity(body)
    if kind != ReadKind.RANGE:
        return kind in (ReadKind.BARRIER, ReadKind.STATUS, ReadKind.CREDENTIALS) or kind in _PERMISSIONS
    try:
        request = RangeRequest.FromString(body)
    except DecodeError:
        return False
    return not request.range_end and request.revision <= 0


def begin_read(
    store: MvccStore,
    kind: int,
    body: bytes,
    header: bytes,
    status: StatusFields,
    identity: Identity = NO_IDENTITY,
) -> Result | ReadJob:
    """Serve a read, or return a job that continues it. Checks no permissions; see `begin_authorized_read`."""
    if kind == ReadKind.RANGE:
        key = plain_key(body)
        if key:
            return 0, single_response(store.engine, key, header)
    try:
        if kind == ReadKind.BARRIER:
            return 0, b""
        if kind == ReadKind.STATUS:
            return 0, status_body(store, header, status)
        if kind == ReadKind.SOURCE:
            return 0, store.source.state(store.revision, store.compacted).pack()
        if kind == ReadKind.EXTENT:
            return 0, b"%d" % estimate_reads(store, Extent(*msgpack.unpackb(body, use_list=False)))
        if kind == ReadKind.ALARMS:
            alarms = store.alarms.listed(AlarmRequest.FromString(body).alarm)
            return 0, header + AlarmResponse(alarms=alarms).SerializeToString()
        if kind == ReadKind.DOWNGRADE_VALIDATE:
            return 0, header + store.downgrade.validate(DowngradeRequest.FromString(body).version)
        if kind == ReadKind.DEFRAGMENT:
            return ReadJob(_ended((0, b"")), _ANY_COMPACTION, None, deferred=True)
        show = AUTH_READS.get(kind)
        if show is not None:
            return 0, header + show(store.auth, body)
        if kind == ReadKind.CREDENTIALS:
            return 0, credentials(store.auth, body)
        if kind == ReadKind.USERS_AND_ROLES:
            return 0, users_and_roles(store.auth)
        if kind == ReadKind.READABLE_RANGES:
            return 0, store.permissions.readable_ranges(identity)
        if kind == ReadKind.REVISION_AT:
            return 0, encode(_revision_at(store, decode(Time, body)))
        if kind in _PERMISSIONS:
            return 0, b""
        if kind == ReadKind.AS_USER:
            return begin_read(store, *decode_with_identity(body)[1:], header, status)
        if kind == ReadKind.TXN:
            response = joined([header, store.read_txn(TxnRequest.FromString(body))])
            return (0, response) if isinstance(response, bytes) else ReadJob(response.read(), store.compacted, None)
        slices, compaction_max = _slices(store, kind, body, header, identity)
        try:
            piece = next(slices)
        except StopIteration as stop:
            return 0, stop.value
        return ReadJob(slices, compaction_max, piece)
    except ClientError as error:
        return int(error.code), b""
    except DecodeError:
        return int(ErrorCode.MALFORMED), b""


def begin_authorized_read(
    store: MvccStore, kind: int, body: bytes, header: bytes, status: StatusFields
) -> Result | ReadJob:
    """Serve a read like `begin_read`, after a check of the user's current permissions."""
    identity = NO_IDENTITY
    if kind == ReadKind.AS_USER:
        identity, kind, body = decode_with_identity(body)
    try:
        store.permissions.check_read(identity, kind, body, store.engine)
    except ClientError as error:
        return int(error.code), b""
    except DecodeError:
        return int(ErrorCode.MALFORMED), b""
    return begin_read(store, kind, body, header, status, identity)


def begin_corrupt_store_read(
    store: MvccStore, kind: int, body: bytes, header: bytes, status: StatusFields
) -> Result | ReadJob:
    """Serve a read of a store that `is_corrupt`: refuse its pairs. Clients of a doubted one try another member."""
    asked = decode_with_identity(body).kind if kind == ReadKind.AS_USER else kind
    if asked in READS_REFUSED_IF_CORRUPT:
        return int(ErrorCode.UNHEALTHY if store.is_doubted else ErrorCode.CORRUPT), b""
    return choose_begin_read(store, is_corrupt=False)(store, kind, body, header, status)


def begin_following_store_read(
    store: MvccStore, kind: int, body: bytes, header: bytes, status: StatusFields
) -> Result | ReadJob:
    """Serve a read of a store that follows: refuse what promises the newest pairs, which only the source knows."""
    asked, request = kind, body
    if kind == ReadKind.AS_USER:
        _, asked, request = decode_with_identity(body)
    if _needs_newest(asked, request):
        return int(ErrorCode.FOLLOWING), b""
    if store.source.differs and asked in READS_REFUSED_IF_CORRUPT:
        return int(ErrorCode.CORRUPT), b""
    if store.auth.enabled:
        return begin_authorized_read(store, kind, body, header, status)
    return begin_read(store, kind, body, header, status)


def _needs_newest(kind: int, body: bytes) -> bool:
    if kind in (ReadKind.RANGE, ReadKind.RANGE_PAGE):
        request = RangeRequest.FromString(body)
        return not request.serializable and request.revision <= 0
    return kind == ReadKind.V2 or (kind == ReadKind.TXN and not is_serializable(TxnRequest.FromString(body)))


def choose_begin_read(store: MvccStore, *, is_corrupt: bool) -> Callable[..., Result | ReadJob]:
    """Return the function that starts reads in the store's current state."""
    if is_corrupt:
        return begin_corrupt_store_read
    if store.follows:
        return begin_following_store_read
    return begin_authorized_read if store.auth.enabled else begin_read


def _ended(result: Result) -> Slices:
    yield from ()
    if result[0]:
        raise ClientError(ErrorCode(result[0]))
    return result[1]


def advance_read(job: ReadJob) -> Result | bytes | None:
    """Run one more slice; return the next piece of a large response, or the result after the last slice.

    The result's body follows the pieces.
    """
    try:
        return next(job.slices)
    except StopIteration as stop:
        return 0, stop.value
    except ClientError as error:
        return int(error.code), b""


def _revision_at(store: MvccStore, time: Time) -> RevisionAt:
    first, last = revisions_at(store.engine, store.state(), time.unix_ms, time.now_ms)
    if store.version < V0_4:  # it notes no gaps, so each time can be in one
        return RevisionAt(between=(first, last + 1), is_gap=True)
    if store.follows and last == store.revision:  # the source's next writes may be on their way
        last = 0
    errors = [
        each for found in {first, last} for each in contradictions(store.engine, store.state(), time.unix_ms, found)
    ]
    between = min([first, *[each.after for each in errors]]), last and max([last, *[each.last for each in errors]])
    if first != last:
        is_gap = last == first + 1 and not errors and is_in_gap(store.engine, store.state(), first, time.unix_ms)
        return RevisionAt(between=between, is_gap=is_gap)
    return (
        RevisionAt(between=between, by_cluster=last, ahead_ms=errors[0].ahead_ms)
        if errors
        else RevisionAt(revision=last)
    )


def _slices(store: MvccStore, kind: int, body: bytes, header: bytes, identity: Identity) -> tuple[Slices, int]:
    """Return the sliced form of a read and the highest revision to which the store can be compacted while it runs."""
    if kind == ReadKind.HASH:
        return hash_response_slices(store.engine, store.state(), HashRequest.FromString(body), header), NO_COMPACTION
    if kind == ReadKind.HASH_KV:
        return hash_kv_response_slices(
            store.engine, store.state(), HashKVRequest.FromString(body), header
        ), NO_COMPACTION
    if kind == ReadKind.V2:
        return v2_response_slices(store, body), store.revision
    if kind == ReadKind.SIZES:
        return sizes_slices(store, SizesRequest(*msgpack.unpackb(body))), _ANY_COMPACTION
    if kind == ReadKind.COPIED_BYTES:
        copied_keys, long_keys, deleted_ranges, free_bytes = msgpack.unpackb(body)
        room_bytes = max(free_bytes // 2 - 2 * store.keys.history_bytes, ROOM_BYTES_MIN)  # the rest is for merges
        return copied_bytes_slices(store.engine, copied_keys, long_keys, deleted_ranges, room_bytes), _ANY_COMPACTION
    if kind == ReadKind.CHANGES:
        return changes_slices(store, decode(ChangesRequest, body)), store.compacted
    if kind == ReadKind.EXPIRING:
        return expiring_slices(store, decode(Revisions, body), identity), store.compacted
    if kind == ReadKind.LEASES:
        return lease_list_slices(store, header, identity), _ANY_COMPACTION
    if kind == ReadKind.LEASE_KEYS:
        return lease_key_slices(store.engine, LeaseTimeToLiveResponse.FromString(body), header), _ANY_COMPACTION
    if kind in (ReadKind.RANGE, ReadKind.RANGE_PAGE):
        request = RangeRequest.FromString(body)
        if request.revision and store.is_lost(request.revision):
            raise ClientError(ErrorCode.COMPACTED)
        read = range_slices if kind == ReadKind.RANGE else page_slices
        view = View(store.engine, store.keys, store.revision, store.compacted, store.listings, store.sorted_bytes_max)
        slices = read(request, view, header)
        return slices, request.revision if request.revision > 0 else store.revision
    raise ClientError(ErrorCode.UNIMPLEMENTED)
