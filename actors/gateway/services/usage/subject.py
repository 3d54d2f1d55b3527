"""What an activity was about: the name of its method, who it was, its request, and its keys."""

from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import DecodeError, Message

from actors.gateway.core.meter import Activity
from protocol.errors import ClientError
from protocol.protobuf import rpc_pb2 as rpc
from protocol.v2 import decode_v2_command, decode_v2_read
from storage.key_ranges import prefix_end
from storage.mvcc.records import request_bounds

KEY_BYTES_MAX: Final = 256
"""Of a longer key, range end or user name only this much is kept."""
TXN_PARTS_MAX: Final = 512
"""A txn with more operations and conditions counts as one for all keys."""
V2_COMMANDS: Final = ("v2.Write", "v2.Delete", "v2.PermitWrite")
_V2_READS: Final = ("v2.Read", "v2.PermitWait")
_WITH_RANGE_REQUEST: Final = ("KV.RangePage", "Watch.Permit", "Usage.Count")


class Keys(NamedTuple):
    """Key and range end as in a request, for a txn those of its first operation."""

    key: bytes
    range_end: bytes
    bounds: tuple[bytes, bytes | None]
    """A half-open range that contains all keys of the request."""


def method_name(activity: Activity) -> str:
    """Return a name such as `KV.Range`."""
    return f"{activity.service.rpartition('.')[2]}.{activity.name}" if activity.service else activity.name


def user_of(activity: Activity) -> str:
    return activity.user[:KEY_BYTES_MAX]


def host_of(activity: Activity) -> str:
    return activity.holder.peer.rpartition(":")[0] or activity.holder.peer


@cache
def _request_class(service: str, name: str) -> type[Message] | None:
    try:
        method = descriptor_pool.Default().FindMethodByName(f"{service}.{name}")
    except KeyError:
        return None
    return message_factory.GetMessageClass(method.input_type)


def request_of(activity: Activity) -> Message | None:
    """Return the request of a call; None if it is malformed, or not a protobuf message."""
    name = method_name(activity)
    if name == "v2.VerifyPassword":
        request_class: type[Message] | None = rpc.AuthenticateRequest
    elif name in _WITH_RANGE_REQUEST:
        request_class = rpc.RangeRequest
    else:
        request_class = _request_class(activity.service, activity.name)
    if request_class is not None and activity.request is not None:
        with suppress(DecodeError):
            return request_class.FromString(activity.request)
    return None


def keys_of(activity: Activity) -> Keys | None:
    """Return the keys that an activity concerns; if they are long, a range that contains them."""
    parts = [activity.keys] if activity.keys else list(islice(_requested_keys(activity), TXN_PARTS_MAX))
    ranges = [_shortened(key, end) for key, end in parts if key]
    if not ranges:
        return None
    starts, ends = zip(*(request_bounds(*each) for each in ranges), strict=True)
    bounds = (min(starts), None if None in ends else max(ends)) if len(parts) < TXN_PARTS_MAX else (b"", None)
    return Keys(*ranges[0], bounds)


def _shortened(key: bytes, end: bytes) -> tuple[bytes, bytes]:
    return key[:KEY_BYTES_MAX], prefix_end((end or key)[:KEY_BYTES_MAX]) if len(end or key) > KEY_BYTES_MAX else end


def _requested_keys(activity: Activity) -> Iterator[tuple[bytes, bytes]]:
    name = method_name(activity)
    if activity.request is not None and name in V2_COMMANDS + _V2_READS:
        with suppress(ClientError):
            v2 = decode_v2_command(activity.request) if name in V2_COMMANDS else decode_v2_read(activity.request)
            yield v2.path, prefix_end(v2.path) if v2.recursive else b""
    yield from _parts(request_of(activity))


def _parts(request: Any) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys of a request; for each part without any, also for a txn itself, an empty key."""
    # Locks and elections have their prefix in `name`.
    key = getattr(request, "key", None) or getattr(request, "name", None)
    yield (key, getattr(request, "range_end", b"")) if isinstance(key, bytes) else (b"", b"")
    if isinstance(request, rpc.TxnRequest):
        for operation in chain(request.success, request.failure):
            which = operation.WhichOneof("request")
            yield from _parts(which and getattr(operation, which))
        for compare in request.compare:
            yield compare.key, compare.range_end
