"""The RPCs of KV, and the route of each request."""

from typing import Final

from actors.gateway.core.methods import (
    STORE,
    AtLearner,
    Lookup,
    Method,
    Route,
    StreamMethod,
    command,
    linearizable,
    parsed,
    serializable,
    with_key,
)
from actors.gateway.services.kv import validation
from protocol import rpcs
from protocol.commands import CommandKind, ReadKind, plain_put
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import COUNT_MAX
from storage.mvcc.extent import Extent
from storage.mvcc.guarded_put import guarded_put
from storage.mvcc.txn import is_serializable

TXN_BYTES_AT_ONCE_MAX: Final = 64 * 1024
"""A larger txn is left to `LargeTxns`, because even parsing it would delay other requests."""

_PUT: Final = command(CommandKind.PUT, grows_store=True)
_DELETE: Final = command(CommandKind.DELETE_RANGE)
_RANGE: Final = linearizable(ReadKind.RANGE)
_SERIALIZABLE_RANGE: Final = serializable(ReadKind.RANGE)
_TXN_WITH_PUT: Final = command(CommandKind.TXN, grows_store=True)


def _require(code: ErrorCode) -> None:
    if code:
        raise ClientError(code)


def _check_put(body: bytes, _operations_max: int) -> Route:
    if plain_put(body) is not None:
        return _PUT
    request = rpc.PutRequest.FromString(body)
    _require(validation.check_put(request))
    return with_key(_PUT, request.key, is_copied=request.ignore_value)


def _check_range(body: bytes, _operations_max: int) -> Route:
    request = rpc.RangeRequest.FromString(body)
    _require(validation.check_range(request))
    return _SERIALIZABLE_RANGE if request.serializable else _RANGE


def _check_page(body: bytes, _operations_max: int) -> Route:
    return (serializable if rpc.RangeRequest.FromString(body).serializable else linearizable)(ReadKind.RANGE_PAGE)


def _check_delete(body: bytes, _operations_max: int) -> Route:
    request = rpc.DeleteRangeRequest.FromString(body)
    _require(validation.check_delete(request))
    if request.range_end:
        ranges = ((request.key, request.range_end),)
        return _DELETE._replace(lookup=Lookup(deleted_ranges=ranges), extent=Extent(ranges), reads=1)
    return _DELETE


def check_txn_in_steps(body: bytes, operations_max: int, total_max: int = COUNT_MAX) -> validation.Steps[Route]:
    """As a `Check`, but yield between steps, so that the caller can interrupt a long one."""
    request = rpc.TxnRequest.FromString(body)
    result = yield from validation.txn_steps(request, operations_max)
    _require(ErrorCode.TOO_MANY_OPERATIONS if result.operations > total_max else result.code)
    if result.read_only:
        return (serializable if is_serializable(request) else linearizable)(ReadKind.TXN)
    route = command(CommandKind.TXN, grows_store=result.has_put)
    if result.lookup is None and not result.can_scan and result.reads < 2:
        return route
    if result.lookup is not None and result.lookup.deleted_ranges:
        is_certain = result.operations == len(request.success)
        route = route._replace(extent=Extent(result.lookup.deleted_ranges, is_certain=is_certain))
    return route._replace(lookup=result.lookup, can_scan=result.can_scan, reads=result.reads)


def _check_txn(body: bytes, operations_max: int) -> Route | None:
    """Return the route of a txn that one step of the check decides; leave larger ones to `LargeTxns`."""
    guarded = guarded_put(body)
    if operations_max and guarded is not None:
        return with_key(_TXN_WITH_PUT, guarded[0])
    if len(body) > TXN_BYTES_AT_ONCE_MAX:
        return None
    try:
        next(check_txn_in_steps(body, operations_max))
    except StopIteration as end:
        route: Route = end.value
        return route
    return None


_KV: Final = "etcdserverpb.KV"
PUT: Final = Method(rpcs.PUT, _KV, "Put", _check_put, STORE, ("/kv/put",))
RANGE: Final = Method(rpcs.RANGE, _KV, "Range", _check_range, STORE, ("/kv/range",), at_learner=AtLearner.SERIALIZABLE)
DELETE: Final = Method(rpcs.DELETE_RANGE, _KV, "DeleteRange", _check_delete, STORE, ("/kv/deleterange",))
TXN: Final = Method(rpcs.TXN, _KV, "Txn", _check_txn, STORE, ("/kv/txn",))
COMPACT: Final = Method(
    rpcs.COMPACT,
    _KV,
    "Compact",
    parsed(rpc.CompactionRequest, command(CommandKind.COMPACT)),
    STORE,
    ("/kv/compaction",),
    is_release=True,
)
RANGE_STREAM: Final = StreamMethod(rpcs.RANGE_STREAM, _KV, "RangeStream", ("/kv/rangestream",))
RANGE_PAGE: Final = Method(None, _KV, "RangePage", _check_page, STORE)
"""One page of a RangeStream."""
METHODS: Final = (PUT, RANGE, DELETE, TXN, COMPACT, RANGE_STREAM)
