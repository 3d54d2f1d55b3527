"""One function per RPC of the KV service: it returns the encoded request and the decoder of the response."""

from collections.abc import Callable
from typing import Any, Final, Literal

from actd.calls import protobuf
from actd.calls.call import Call, Key, as_bytes, prefix_range, revision_of
from actd.results import (
    CompactResult,
    DeleteResult,
    KeyValue,
    PutResult,
    RangeResult,
    TxnResult,
    construct_unchecked,
)

ORDERS: Final = {"none": 0, "ascend": 1, "descend": 2}
TARGETS: Final = {"key": 0, "version": 1, "create": 2, "mod": 3, "value": 4}
Order = Literal["none", "ascend", "descend"]
Target = Literal["key", "version", "create", "mod", "value"]


# --- requests --------------------------------------------------------------------------------------


def put_body(key: Key, value: Key, lease: int, *, prev_kv: bool, ignore_value: bool, ignore_lease: bool) -> bytes:
    """Return a PutRequest."""
    body = protobuf.blob(1, as_bytes(key)) + protobuf.blob(2, as_bytes(value))
    if lease or prev_kv or ignore_value or ignore_lease:
        body += protobuf.integer(3, lease) + protobuf.integer(4, prev_kv)
        body += protobuf.integer(5, ignore_value) + protobuf.integer(6, ignore_lease)
    return body


def range_body(
    key: Key,
    range_end: Key = b"",
    *,
    limit: int = 0,
    revision: int = 0,
    order: Order = "none",
    sort_by: Target = "key",
    serializable: bool = False,
    keys_only: bool = False,
    count_only: bool = False,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> bytes:
    """Return a RangeRequest."""
    numbers: tuple[int, ...] = (limit, revision, ORDERS[order], TARGETS[sort_by], serializable, keys_only, count_only)
    numbers += (min_mod_revision, max_mod_revision, min_create_revision, max_create_revision)
    body = protobuf.blob(1, as_bytes(key)) + protobuf.blob(2, as_bytes(range_end))
    return body + b"".join(protobuf.integer(number, value) for number, value in enumerate(numbers, 3) if value)


def delete_body(key: Key, range_end: Key = b"", *, prev_kv: bool = False) -> bytes:
    """Return a DeleteRangeRequest."""
    return protobuf.blob(1, as_bytes(key)) + protobuf.blob(2, as_bytes(range_end)) + protobuf.integer(3, prev_kv)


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


def put(
    key: Key,
    value: Key = b"",
    *,
    lease: int = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
    timeout_s: float | None = None,
) -> Call[PutResult]:
    """Store a key and its value."""
    body = put_body(key, value, lease, prev_kv=prev_kv, ignore_value=ignore_value, ignore_lease=ignore_lease)
    return Call(1, body, read_put, False, timeout_s)


def get(
    key: Key, *, revision: int = 0, serializable: bool = False, timeout_s: float | None = None
) -> Call[KeyValue | None]:
    """Return the key-value pair of `key`, or None."""
    return Call(2, range_body(key, revision=revision, serializable=serializable), read_first, True, timeout_s)


def range_(key: Key, range_end: Key = b"", *, timeout_s: float | None = None, **options: Any) -> Call[RangeResult]:
    """Return the pairs in `[key, range_end)`.

    Options: limit, revision, order, sort_by, serializable, keys_only, count_only, min_mod_revision,
    max_mod_revision, min_create_revision, max_create_revision.
    """
    return Call(2, range_body(key, range_end, **options), read_range, True, timeout_s)


def get_prefix(prefix: Key, *, timeout_s: float | None = None, **options: Any) -> Call[RangeResult]:
    """Return the pairs whose keys begin with `prefix`. Options as for `range`."""
    return range_(*prefix_range(prefix), timeout_s=timeout_s, **options)


def delete(
    key: Key, range_end: Key = b"", *, prev_kv: bool = False, timeout_s: float | None = None
) -> Call[DeleteResult]:
    """Delete a key or a range."""
    return Call(3, delete_body(key, range_end, prev_kv=prev_kv), read_delete, False, timeout_s)


def delete_prefix(prefix: Key, *, prev_kv: bool = False, timeout_s: float | None = None) -> Call[DeleteResult]:
    """Delete every key that begins with `prefix`."""
    return delete(*prefix_range(prefix), prev_kv=prev_kv, timeout_s=timeout_s)


def compact(revision: int, *, physical: bool = False, timeout_s: float | None = None) -> Call[CompactResult]:
    """Delete the history before `revision`. With `physical`, return after its space is free."""
    return Call(5, protobuf.integer(1, revision) + protobuf.integer(2, physical), _read_compact, False, timeout_s)
