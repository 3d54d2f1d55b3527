"""What an activity was about: the name of its method, who it was, its request, and its keys."""

from contextlib import suppress
from functools import cache
from typing import Any, Final

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import DecodeError, Message

from actors.gateway.core.meter import Activity
from protocol.errors import ClientError
from protocol.protobuf import rpc_pb2 as rpc
from protocol.v2 import decode_v2_command, decode_v2_read
from storage.key_ranges import prefix_end

KEY_BYTES_MAX: Final = 256
"""Of a longer key, range end or user name only this much is kept."""
Keys = tuple[bytes, bytes]
"""Key and range end, as in a request."""
V2_COMMANDS: Final = ("v2.Write", "v2.Delete", "v2.PermitWrite")
_V2_READS: Final = ("v2.Read", "v2.PermitWait")
_WITH_RANGE_REQUEST: Final = ("KV.RangePage", "Watch.Permit", "Usage.Count")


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
    """Return the keys that an activity concerns, for a txn the first; if they are long, a range that contains them."""
    keys = activity.keys or _requested_keys(activity)
    if keys is None:
        return None
    key, end = keys
    if len(end or key) > KEY_BYTES_MAX:
        end = prefix_end((end or key)[:KEY_BYTES_MAX])
    return key[:KEY_BYTES_MAX], end


def _requested_keys(activity: Activity) -> Keys | None:
    name = method_name(activity)
    if activity.request is not None and name in V2_COMMANDS + _V2_READS:
        with suppress(ClientError):
            v2 = decode_v2_command(activity.request) if name in V2_COMMANDS else decode_v2_read(activity.request)
            return v2.path, prefix_end(v2.path) if v2.recursive else b""
    request: Any = request_of(activity)
    while isinstance(request, rpc.TxnRequest):
        operation = next(iter(request.success or request.failure), None)
        which = operation and operation.WhichOneof("request")
        request = getattr(operation, which) if which else next(iter(request.compare), None)
    # Locks and elections have their prefix in `name`.
    key = getattr(request, "key", None) or getattr(request, "name", None)
    return (key, getattr(request, "range_end", b"")) if isinstance(key, bytes) and key else None
