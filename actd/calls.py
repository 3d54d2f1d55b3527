"""One function per RPC, which returns a `Call`: the encoded request with the decoder of its response. No IO."""

import math
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Literal, NamedTuple, TypedDict, Unpack

from actd import protobuf
from actd.errors import DoubtfulTime
from actd.moments import Moment, aware
from actd.results import (
    Alarm,
    CompactResult,
    DeleteResult,
    HashResult,
    KeyValue,
    LeaseResult,
    LeaseTimeResult,
    Member,
    PutResult,
    RangeResult,
    StatusResult,
    TxnResult,
    construct_unchecked,
    printable,
)
from actd.units import duration_text
from protocol import rpcs
from protocol.documents import history
from protocol.documents.rpc import decode, encode

Key = str | bytes
FROM_KEY: Final = b"\0"
"""As `range_end`: all keys from `key` on."""

ORDERS: Final = {"none": 0, "ascend": 1, "descend": 2}
TARGETS: Final = {"key": 0, "version": 1, "create": 2, "mod": 3, "value": 4}
Order = Literal["none", "ascend", "descend"]
Target = Literal["key", "version", "create", "mod", "value"]


DOWNGRADE_ACTIONS: Final = {"validate": 0, "enable": 1, "cancel": 2}
DowngradeAction = Literal["validate", "enable", "cancel"]


class Call[R](NamedTuple):
    """A request and the function that decodes its response."""

    method: int
    body: bytes
    read: Callable[[bytes], R]
    repeatable: bool
    """Whether sending it twice does no harm."""
    timeout_s: float | None = None
    """Its time limit; None is that of the client."""
    then: Callable[[bytes], Call[Any]] | None = None
    """Makes a second call from the response. The result is then that of the second call, within the same time limit."""
    is_ordered: bool = False
    """It is a write of a pipeline, which over ZeroMQ must not take effect after a later one."""

    def deadline(self, now: float, default_s: float) -> float:
        """Return when it times out."""
        return now + (default_s if self.timeout_s is None else as_timeout(self.timeout_s))


class LeaseHandle:
    """Base class of `Lease` and `AsyncLease`."""

    id: int


LeaseLike = int | LeaseHandle | LeaseResult
"""A lease, or its id."""


class RangeOptions(TypedDict, total=False):
    """The options of a range.

    Attributes:
        limit: maximum number of pairs; 0 is no limit.
        revision: revision or time to read at; 0 is the current one. In a transaction only a revision.
        order: "none", "ascend" or "descend".
        sort_by: "key", "version", "create", "mod" or "value".
        serializable: read the member's own state, which needs no quorum and may be stale.
        keys_only: omit the values.
        count_only: omit the pairs.
        min_mod_revision: omit pairs that were last written before this revision; the other three likewise.
    """

    limit: int
    revision: Moment
    order: Order
    sort_by: Target
    serializable: bool
    keys_only: bool
    count_only: bool
    min_mod_revision: int
    max_mod_revision: int
    min_create_revision: int
    max_create_revision: int


# --- arguments: each function raises a TypeError or ValueError that names the argument ---------------


def as_bytes(value: Key, name: str = "key") -> bytes:
    """Return text as UTF-8 and bytes as they are."""
    if isinstance(value, str):
        return value.encode()
    if not isinstance(value, bytes | bytearray | memoryview):
        raise TypeError(f"{name} must be str or bytes, not {type(value).__name__}")
    return bytes(value)


def as_int(value: int, name: str) -> int:
    """Return a number that protobuf can carry."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{name} must be an int, not {type(value).__name__}")
    if not -(1 << 63) <= value < 1 << 64:
        raise ValueError(f"{name} has more than 64 bits")
    return value


def as_ttl(seconds: int, name: str) -> int:
    """Return the time to live of a lease."""
    if not 1 <= as_int(seconds, name) < 1 << 63:
        raise ValueError(f"{name} must be at least 1 second, and have at most 63 bits, not {seconds}")
    return seconds


def as_timeout(seconds: float) -> float:
    """Return a time limit. A wrong one would fail on the thread that all calls share."""
    if not isinstance(seconds, int | float):
        raise TypeError(f"timeout_s must be a number of seconds, not {type(seconds).__name__}")
    if math.isnan(seconds):
        raise ValueError("timeout_s must be a number of seconds, not nan")
    return seconds


def as_choice(value: Any, choices: Mapping[str, int], name: str) -> int:
    """Return the number of one of `choices`."""
    if value not in choices:
        raise ValueError(f"{name} must be one of {', '.join(map(repr, choices))}, not {value!r}")
    return choices[value]


def lease_id(lease: LeaseLike) -> int:
    """Return the id of a lease."""
    if isinstance(lease, LeaseHandle):
        if not lease.id:  # the key would stay for ever
            raise ValueError("lease is not granted yet: use it inside `with client.lease(...) as lease`")
        return lease.id
    return lease.lease if isinstance(lease, LeaseResult) else as_int(lease, "lease")


def prefix_end(prefix: bytes) -> bytes:
    """Return the range end that selects all keys with this prefix."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else FROM_KEY


def prefix_range(prefix: Key, range_end: Key | None = None) -> tuple[bytes, bytes]:
    """Return the key and the range end that select all keys with this prefix, or from it up to `range_end`."""
    first = as_bytes(prefix, "prefix")
    if range_end is not None:
        return first, as_bytes(range_end, "range_end")
    return first or FROM_KEY, prefix_end(first)


def describe_range(key: bytes, range_end: bytes) -> str:
    """Return a key, a prefix or a range for people."""
    if range_end == prefix_end(key) or key == range_end == FROM_KEY:
        return f"prefix {printable(key.removeprefix(FROM_KEY))!r}"
    return f"{printable(key)!r} to {printable(range_end)!r}" if range_end else repr(printable(key))


def revision_of(fields: dict[str, Any]) -> int:
    """Return the revision in the header of a decoded response."""
    header: dict[str, int] = fields.get("header", {})
    return header.get("revision", 0)


def without_header(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the other fields of a decoded response."""
    return {name: value for name, value in fields.items() if name != "header"}


# --- requests --------------------------------------------------------------------------------------


def put_body(key: Key, value: Key, lease: LeaseLike, *, prev_kv: bool, ignore_value: bool, ignore_lease: bool) -> bytes:
    """Return a PutRequest."""
    body = protobuf.blob(1, as_bytes(key)) + protobuf.blob(2, as_bytes(value, "value"))
    if lease != 0 or prev_kv or ignore_value or ignore_lease:
        body += protobuf.integer(3, lease_id(lease)) + protobuf.integer(4, prev_kv)
        body += protobuf.integer(5, ignore_value) + protobuf.integer(6, ignore_lease)
    return body


_RANGE_FIELDS: Final = {name: number for number, name in enumerate(RangeOptions.__annotations__, 3)}
"""`RangeOptions` has the order of a RangeRequest."""


def range_body(key: Key, range_end: Key = b"", **options: Unpack[RangeOptions]) -> bytes:
    """Return a RangeRequest."""
    body = protobuf.blob(1, as_bytes(key)) + protobuf.blob(2, as_bytes(range_end, "range_end"))
    value: Any
    for name, value in options.items():
        if name not in _RANGE_FIELDS:
            raise TypeError(f"a range has no option {name!r}, only {', '.join(_RANGE_FIELDS)}")
        if name in ("order", "sort_by"):
            value = as_choice(value, ORDERS if name == "order" else TARGETS, name)
        body += protobuf.integer(_RANGE_FIELDS[name], value if isinstance(value, bool) else as_int(value, name))
    return body


def delete_body(key: Key, range_end: Key = b"", *, prev_kv: bool = False) -> bytes:
    """Return a DeleteRangeRequest."""
    return (
        protobuf.blob(1, as_bytes(key))
        + protobuf.blob(2, as_bytes(range_end, "range_end"))
        + protobuf.integer(3, prev_kv)
    )


# --- responses -------------------------------------------------------------------------------------


_NO_PAIR: Final = {name: field.default for name, field in KeyValue.model_fields.items()}


def _pair(fields: dict[str, Any]) -> KeyValue:
    return construct_unchecked(KeyValue, {**_NO_PAIR, **fields})


def _put(fields: dict[str, Any]) -> PutResult:
    previous = fields.get("prev_kv")
    pair = _pair(previous) if previous is not None else None
    return construct_unchecked(PutResult, {"revision": revision_of(fields), "previous": pair})


def _range(fields: dict[str, Any]) -> RangeResult:
    pairs = tuple([_pair(pair) for pair in fields.get("kvs", ())])
    more, count = fields.get("more", False), fields.get("count", 0)
    return construct_unchecked(
        RangeResult, {"revision": revision_of(fields), "pairs": pairs, "more": more, "count": count}
    )


def _delete(fields: dict[str, Any]) -> DeleteResult:
    previous = tuple([_pair(pair) for pair in fields.get("prev_kvs", ())])
    deleted = fields.get("deleted", 0)
    return construct_unchecked(
        DeleteResult, {"revision": revision_of(fields), "deleted": deleted, "previous": previous}
    )


def _txn(fields: dict[str, Any]) -> TxnResult:
    results = tuple(
        [_READERS[name](inner) for operation in fields.get("responses", ()) for name, inner in operation.items()]
    )
    succeeded = fields.get("succeeded", False)
    return construct_unchecked(TxnResult, {"revision": revision_of(fields), "succeeded": succeeded, "results": results})


_READERS: Final[dict[str, Callable[[dict[str, Any]], PutResult | RangeResult | DeleteResult | TxnResult]]] = {
    "put": _put,
    "range": _range,
    "delete": _delete,
    "txn": _txn,
}


def read_put(body: bytes) -> PutResult:
    """Read a PutResponse."""
    return _put(protobuf.decode(protobuf.PUT, body))


def read_range(body: bytes) -> RangeResult:
    """Read a RangeResponse."""
    return _range(protobuf.decode(protobuf.RANGE, body))


def read_first(body: bytes) -> KeyValue | None:
    """Read a RangeResponse of a single key."""
    pairs = read_range(body).pairs
    return pairs[0] if pairs else None


def read_delete(body: bytes) -> DeleteResult:
    """Read a DeleteRangeResponse."""
    return _delete(protobuf.decode(protobuf.DELETE, body))


def read_txn(body: bytes) -> TxnResult:
    """Read a TxnResponse."""
    return _txn(protobuf.decode(protobuf.TXN, body))


def _read_compact(body: bytes) -> CompactResult:
    return construct_unchecked(CompactResult, {"revision": revision_of(protobuf.decode(protobuf.COMPACT, body))})


# --- calls -----------------------------------------------------------------------------------------


def revision_at(time: datetime, *, timeout_s: float | None = None) -> Call[int]:
    """Return the revision that the store had at a time. A `datetime` without a time zone is local time.

    Raises:
        Compacted: that revision is compacted, or is from before the cluster has recorded times.
        DoubtfulTime: the cluster's clocks were wrong then.
        Unsupported: the server is etcd, which records no times.
        ValueError: it is a local time that occurs twice, or not at all.
    """
    request = history.Time(unix_ms=history.unix_ms_of(aware(time)), now_ms=history.unix_ms_of(datetime.now(UTC)))
    return Call(history.REVISION_AT.number, encode(request), _read_revision, True, timeout_s)


def _read_revision(body: bytes) -> int:
    found = decode(history.RevisionAt, body)
    if found.revision is not None:
        return found.revision
    first, last = found.between or (0, 0)
    if found.is_gap:
        reason = (
            "the log has a gap at that time, as at each start, election, restore or recovery, and before version 0.4"
        )
        remedy = f"unless writes were lost in it, give revision {first}, which is from before it"
        raise DoubtfulTime(first, last, f"{reason}; {remedy}")
    if not found.by_cluster:
        raise DoubtfulTime(first, last)
    reason = "no leader has compared its clock with that of the backup's bucket"
    if found.ahead_ms:
        differs = f"{duration_text(abs(found.ahead_ms) / 1000)} {'ahead of' if found.ahead_ms > 0 else 'behind'}"
        reason = f"the cluster's clock was {differs} that of the backup's bucket"
    remedy = f"give one of the revisions from {first} to {last}. By the cluster's clock it is {found.by_cluster}"
    raise DoubtfulTime(first, last, f"{reason} then; {remedy}")


def expiring(revisions: Iterable[int]) -> Call[history.Revisions]:
    """Return those of up to 1,000 revisions that have written a key which v2 lets expire.

    Raises:
        Unsupported: the server has release 0.3, or is etcd, whose v2 has other keys.
    """
    request = history.Revisions(revisions=tuple(revisions))
    return Call(history.EXPIRING.number, encode(request), partial(decode, history.Revisions), True)


def _at[R](time: datetime, make: Callable[[int], Call[R]]) -> Call[R]:
    """Return the call that `make` gives for the revision of a time."""
    second = make(1)  # refuses invalid arguments now
    first = revision_at(time)
    return second._replace(
        method=first.method, body=first.body, repeatable=True, then=lambda body: make(_read_revision(body))
    )


def changes(
    key: Key,
    range_end: Key = b"",
    *,
    first_revision: int = 0,
    before: history.Position | None = None,
    limit: int = history.CHANGES_MAX,
    timeout_s: float | None = None,
) -> Call[history.Changes]:
    """Return a page of the changes of a key or of `[key, range_end)`, newest first, with their times and users.

    Args:
        key: the key, or the first key if `range_end` is given.
        range_end: end of the range, as in `range`.
        first_revision: omit older changes.
        before: `following` of the previous page, or `(revision, 0)` for the changes before a revision.
        limit: maximum number of changes, up to 1,000.
        timeout_s: time limit in seconds.
    """
    key, range_end = as_bytes(key), as_bytes(range_end, "range_end")
    request = history.ChangesRequest(
        key=key, range_end=range_end, first_revision=first_revision, before=before, limit=limit
    )
    return Call(history.CHANGES.number, encode(request), lambda body: decode(history.Changes, body), True, timeout_s)


def put(
    key: Key,
    value: Key = b"",
    *,
    lease: LeaseLike = 0,
    ttl_s: int | None = None,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
    timeout_s: float | None = None,
) -> Call[PutResult]:
    """Store a key and its value.

    Args:
        key: text or bytes.
        value: text or bytes.
        lease: a lease or its id. The key is deleted when the lease ends.
        ttl_s: delete the key after this many seconds. It gets a lease of its own, which costs one more request.
        prev_kv: return the previous pair.
        ignore_value: keep the value of the existing key.
        ignore_lease: keep the lease of the existing key.
        timeout_s: time limit in seconds.
    """
    body = put_body(key, value, lease, prev_kv=prev_kv, ignore_value=ignore_value, ignore_lease=ignore_lease)
    if ttl_s is None:
        return Call(rpcs.PUT, body, read_put, False, timeout_s)
    if lease or ignore_lease:
        raise ValueError("ttl_s gives the key a new lease, so it cannot be combined with lease or ignore_lease")

    def put_with_lease(granted: bytes) -> Call[PutResult]:
        return Call(rpcs.PUT, body + protobuf.integer(3, _read_lease(granted).lease), read_put, False)

    return Call(rpcs.LEASE_GRANT, lease_grant(as_ttl(ttl_s, "ttl_s")).body, read_put, True, timeout_s, put_with_lease)


def get(
    key: Key, *, revision: Moment = 0, serializable: bool = False, timeout_s: float | None = None
) -> Call[KeyValue | None]:
    """Return the key-value pair of `key`, or None. With `revision`, it is the pair at that revision or time."""
    if isinstance(revision, datetime):
        return _at(revision, lambda number: get(key, revision=number, serializable=serializable, timeout_s=timeout_s))
    return Call(rpcs.RANGE, range_body(key, revision=revision, serializable=serializable), read_first, True, timeout_s)


def range_(
    key: Key, range_end: Key = b"", *, timeout_s: float | None = None, **options: Unpack[RangeOptions]
) -> Call[RangeResult]:
    """Return the pairs in `[key, range_end)`. `RangeOptions` describes the options."""
    if isinstance(time := options.get("revision"), datetime):
        return _at(time, lambda number: range_(key, range_end, timeout_s=timeout_s, **options | {"revision": number}))
    return Call(rpcs.RANGE, range_body(key, range_end, **options), read_range, True, timeout_s)


def get_prefix(prefix: Key, *, timeout_s: float | None = None, **options: Unpack[RangeOptions]) -> Call[RangeResult]:
    """Return the pairs whose keys begin with `prefix`. Options as for `range`."""
    return range_(*prefix_range(prefix), timeout_s=timeout_s, **options)


def delete(
    key: Key, range_end: Key = b"", *, prev_kv: bool = False, timeout_s: float | None = None
) -> Call[DeleteResult]:
    """Delete a key or a range."""
    return Call(rpcs.DELETE_RANGE, delete_body(key, range_end, prev_kv=prev_kv), read_delete, False, timeout_s)


def delete_prefix(prefix: Key, *, prev_kv: bool = False, timeout_s: float | None = None) -> Call[DeleteResult]:
    """Delete every key that begins with `prefix`."""
    return delete(*prefix_range(prefix), prev_kv=prev_kv, timeout_s=timeout_s)


def compact(revision: Moment, *, physical: bool = False, timeout_s: float | None = None) -> Call[CompactResult]:
    """Delete the history before a revision or time. With `physical`, return after its space is free."""
    if isinstance(revision, datetime):
        if revision.timestamp() > datetime.now(UTC).timestamp():
            raise ValueError(f"{revision} is in the future, so all history would be deleted")
        return _at(revision, lambda number: compact(number, physical=physical, timeout_s=timeout_s))
    body = protobuf.integer(1, as_int(revision, "revision")) + protobuf.integer(2, physical)
    return Call(rpcs.COMPACT, body, _read_compact, False, timeout_s)


def _read_lease(body: bytes) -> LeaseResult:
    fields = protobuf.decode(protobuf.LEASE, body)
    return LeaseResult(revision=revision_of(fields), **without_header(fields))


def _read_lease_time(body: bytes) -> LeaseTimeResult:
    fields = protobuf.decode(protobuf.LEASE_TIME_TO_LIVE, body)
    return LeaseTimeResult(revision=revision_of(fields), **without_header(fields))


def _read_leases(body: bytes) -> tuple[int, ...]:
    return tuple(lease.get("lease", 0) for lease in protobuf.decode(protobuf.LEASES, body).get("leases", ()))


def lease_grant(ttl_s: int, lease: int = 0, *, timeout_s: float | None = None) -> Call[LeaseResult]:
    """Grant a lease without keeping it alive. The server chooses the id unless `lease` is given.

    Without an id the grant is repeated after an unknown outcome: at worst, a lease without keys remains for `ttl_s`.
    """
    body = protobuf.integer(1, as_int(ttl_s, "ttl_s")) + protobuf.integer(2, as_int(lease, "lease"))
    return Call(rpcs.LEASE_GRANT, body, _read_lease, not lease, timeout_s)


def lease_revoke(lease: LeaseLike, *, timeout_s: float | None = None) -> Call[int]:
    """Revoke a lease and delete its keys. Return the revision."""
    read = lambda body: revision_of(protobuf.decode(protobuf.COMPACT, body))  # noqa: E731 - the response has only a header
    return Call(rpcs.LEASE_REVOKE, protobuf.integer(1, lease_id(lease)), read, False, timeout_s)


def lease_keep_alive(lease: LeaseLike, *, timeout_s: float | None = None) -> Call[LeaseResult]:
    """Renew a lease. `ttl_s` of the result is 0 if the lease does not exist."""
    return Call(rpcs.LEASE_KEEP_ALIVE, protobuf.integer(1, lease_id(lease)), _read_lease, True, timeout_s)


def lease_time_to_live(
    lease: LeaseLike, *, keys: bool = False, timeout_s: float | None = None
) -> Call[LeaseTimeResult]:
    """Return the remaining time of a lease and, with `keys`, the keys attached to it."""
    return Call(
        rpcs.LEASE_TIME_TO_LIVE,
        protobuf.integer(1, lease_id(lease)) + protobuf.integer(2, keys),
        _read_lease_time,
        True,
        timeout_s,
    )


def leases(*, timeout_s: float | None = None) -> Call[tuple[int, ...]]:
    """Return the ids of all leases."""
    return Call(rpcs.LEASE_LEASES, b"", _read_leases, True, timeout_s)


def _read_status(body: bytes) -> StatusResult:
    fields = protobuf.decode(protobuf.STATUS, body)
    header = fields.pop("header", {})
    fields["errors"] = tuple(fields.get("errors", ()))
    fields["downgrade_target"] = fields.pop("downgrade", {}).get("target", "")
    return StatusResult(revision=header.get("revision", 0), member_id=header.get("member_id", 0), **fields)


def _read_alarms(body: bytes) -> tuple[Alarm, ...]:
    return tuple(Alarm(**alarm) for alarm in protobuf.decode(protobuf.ALARMS, body).get("alarms", ()))


def _read_downgrade(body: bytes) -> str:
    version: str = protobuf.decode(protobuf.DOWNGRADE, body).get("version", "")
    return version


def _read_hash(body: bytes) -> HashResult:
    fields = protobuf.decode(protobuf.HASH_KV, body)
    header = fields.pop("header", {})
    return HashResult(revision=header.get("revision", 0), **fields)


def status(*, timeout_s: float | None = None) -> Call[StatusResult]:
    """Return the status of the connected member."""
    return Call(rpcs.STATUS, b"", _read_status, True, timeout_s)


def hash_kv(revision: Moment = 0, *, timeout_s: float | None = None) -> Call[HashResult]:
    """Return the hash of the connected member's key-value data, now or at a revision or time."""
    if isinstance(revision, datetime):
        return _at(revision, lambda number: hash_kv(number, timeout_s=timeout_s))
    return Call(rpcs.HASH_KV, protobuf.integer(1, as_int(revision, "revision")), _read_hash, True, timeout_s)


def alarms(*, timeout_s: float | None = None) -> Call[tuple[Alarm, ...]]:
    """Return the active alarms of the cluster."""
    return Call(rpcs.ALARM, b"", _read_alarms, True, timeout_s)


def disarm(alarm: Alarm, *, timeout_s: float | None = None) -> Call[tuple[Alarm, ...]]:
    """Clear an alarm. Return it if it was active."""
    body = protobuf.integer(1, 2) + protobuf.integer(2, alarm.member_id) + protobuf.integer(3, alarm.kind)
    return Call(rpcs.ALARM, body, _read_alarms, True, timeout_s)


def arm(alarm: Alarm, *, timeout_s: float | None = None) -> Call[tuple[Alarm, ...]]:
    """Activate an alarm and return it. Members do the same when they are full or corrupt."""
    body = protobuf.integer(1, 1) + protobuf.integer(2, alarm.member_id) + protobuf.integer(3, alarm.kind)
    return Call(rpcs.ALARM, body, _read_alarms, True, timeout_s)


def downgrade(action: DowngradeAction, version: str = "", *, timeout_s: float | None = None) -> Call[str]:
    """Validate, enable or cancel a downgrade of the cluster to `version`. Return the cluster's version.

    Raises:
        RequestRefused: `version` is malformed or not one minor version lower, or a downgrade is in progress.
    """
    body = protobuf.integer(1, as_choice(action, DOWNGRADE_ACTIONS, "action")) + protobuf.blob(2, version.encode())
    return Call(rpcs.DOWNGRADE, body, _read_downgrade, action == "validate", timeout_s)


def defragment(*, timeout_s: float | None = None) -> Call[None]:
    """Release the space that compaction has freed on the connected member. Requests are served meanwhile."""
    return Call(rpcs.DEFRAGMENT, b"", lambda _body: None, True, timeout_s)


def hash_all(*, timeout_s: float | None = None) -> Call[int]:
    """Return the hash of all replicated data of the connected member, leases and users included."""
    return Call(rpcs.HASH, b"", lambda body: _read_hash(body).hash, True, timeout_s)


def move_leader(member: int, *, timeout_s: float | None = None) -> Call[None]:
    """Transfer leadership from the connected member, which must be the leader, to `member`."""
    return Call(rpcs.MOVE_LEADER, protobuf.integer(1, as_int(member, "member")), lambda _body: None, False, timeout_s)


def _read_members(body: bytes) -> tuple[Member, ...]:
    fields = protobuf.decode(protobuf.MEMBERS, body)
    return tuple(Member(**member) for member in fields.get("members", ()))


def _read_added(body: bytes) -> Member:
    return Member(**protobuf.decode(protobuf.MEMBER_ADDED, body).get("member", {}))


def members(*, linearizable: bool = True, timeout_s: float | None = None) -> Call[tuple[Member, ...]]:
    """Return the members of the cluster."""
    return Call(rpcs.MEMBER_LIST, protobuf.integer(1, linearizable), _read_members, True, timeout_s)


def member_add(peer_urls: Iterable[str], *, learner: bool = False, timeout_s: float | None = None) -> Call[Member]:
    """Add a member with its peer URLs and return it. Start its node afterwards."""
    return Call(rpcs.MEMBER_ADD, _texts(1, peer_urls) + protobuf.integer(2, learner), _read_added, False, timeout_s)


def member_remove(member: int, *, timeout_s: float | None = None) -> Call[tuple[Member, ...]]:
    """Remove a member permanently; its node stops. Return the remaining members."""
    return Call(rpcs.MEMBER_REMOVE, protobuf.integer(1, as_int(member, "member")), _read_members, False, timeout_s)


def member_update(member: int, peer_urls: Iterable[str], *, timeout_s: float | None = None) -> Call[tuple[Member, ...]]:
    """Change the peer URLs of a member. Return the members."""
    return Call(
        rpcs.MEMBER_UPDATE,
        protobuf.integer(1, as_int(member, "member")) + _texts(2, peer_urls),
        _read_members,
        False,
        timeout_s,
    )


def member_promote(member: int, *, timeout_s: float | None = None) -> Call[tuple[Member, ...]]:
    """Make a learner a voting member, once its log is up to date. Return the members."""
    return Call(rpcs.MEMBER_PROMOTE, protobuf.integer(1, as_int(member, "member")), _read_members, False, timeout_s)


def _texts(number: int, values: Iterable[str]) -> bytes:
    values = [values] if isinstance(values, str) else values
    return b"".join(protobuf.message(number, value.encode()) for value in values)
