"""What gRPC needs to know about the methods, which the client and the ZeroMQ protocol identify by numbers."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from actd import protobuf
from actd.results import printable
from protocol.documents.history import CHANGES, REVISION_AT

KEYS_SHOWN: Final = 5
KEY_BYTES_SHOWN: Final = 200
_OPERATIONS: Final = ("Range", "Put", "DeleteRange", "Txn")
_PARTS: Final = {
    "Txn": {1: "Compare", 2: "Operation", 3: "Operation"},
    "Operation": dict(enumerate(_OPERATIONS, 1)),
    "Compare": {3: "key"},
    **{name: {1: "key"} for name in _OPERATIONS[:3]},
}
"""The fields of messages that lead to keys."""
_SERVICES: Final = {
    "KV": {1: "Put", 2: "Range", 3: "DeleteRange", 4: "Txn", 5: "Compact", 150: "RangeStream"},
    "Maintenance": {
        6: "Status",
        7: "HashKV",
        45: "MoveLeader",
        60: "Alarm",
        61: "Defragment",
        62: "Hash",
        63: "Downgrade",
        160: "Snapshot",
    },
    "Cluster": {8: "MemberList", 41: "MemberAdd", 42: "MemberRemove", 43: "MemberUpdate", 44: "MemberPromote"},
    "Lease": {9: "LeaseGrant", 10: "LeaseRevoke", 11: "LeaseKeepAlive", 12: "LeaseTimeToLive", 13: "LeaseLeases"},
    "Auth": {
        20: "AuthEnable",
        21: "AuthDisable",
        22: "AuthStatus",
        23: "Authenticate",
        24: "UserAdd",
        25: "UserGet",
        26: "UserList",
        27: "UserDelete",
        28: "UserChangePassword",
        29: "UserGrantRole",
        30: "UserRevokeRole",
        31: "RoleAdd",
        32: "RoleGet",
        33: "RoleList",
        34: "RoleDelete",
        35: "RoleGrantPermission",
        36: "RoleRevokePermission",
    },
    "Watch": {102: "Watch"},
}
GRPC_PATHS: Final = {
    number: f"/etcdserverpb.{service}/{name}" for service, names in _SERVICES.items() for number, name in names.items()
} | {rpc.number: f"/{rpc.service}/{rpc.name}" for rpc in (REVISION_AT, CHANGES)}
"""By number. `actd.documents` adds each stream of actd's own when it is called."""
_RANGE: Final = 2
_LOCAL_METHODS: Final = frozenset({6, 7, 8, 61, 62})
"""Status, HashKV, MemberList, Defragment and Hash."""
_SERIALIZABLE: Final[protobuf.Spec] = {7: protobuf.Field("serializable", "bool")}


def needs_leader(method: int, body: bytes) -> bool:
    """Return whether a member without a leader should refuse a call.

    Otherwise etcd keeps it until it times out, with an unknown outcome, although other members could serve it.
    """
    return not protobuf.decode(_SERIALIZABLE, body) if method == _RANGE else method not in _LOCAL_METHODS


def describe(method: int, body: bytes) -> str:
    """Return the name of a request with its first keys, for an error text. A range shows only its start."""
    name, keys = GRPC_PATHS.get(method, str(method)).rpartition("/")[2], []
    with suppress(protobuf.MalformedMessage):
        keys = [repr(printable(each[:KEY_BYTES_SHOWN])) for each in dict.fromkeys(_keys_in(name, body))]
    return " ".join([name, *keys[:KEYS_SHOWN], *["..."] * (len(keys) > KEYS_SHOWN)])


def _keys_in(kind: str, body: bytes) -> Iterator[bytes]:
    todo = [(kind, body)]
    while todo:
        kind, body = todo.pop()
        if kind == "key":
            yield body
        elif kind in _PARTS:
            spec = {number: protobuf.Field(name, "bytes", repeated=True) for number, name in _PARTS[kind].items()}
            todo += reversed([(name, part) for name, parts in protobuf.decode(spec, body).items() for part in parts])
