"""What gRPC needs to know about the methods, which the client and the ZeroMQ protocol identify by numbers."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from actd import protobuf
from actd.results import printable
from protocol import rpcs
from protocol.documents.history import CHANGES, EXPIRING, REVISION_AT, ChangesRequest
from protocol.documents.rpc import decode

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
    "KV": {
        rpcs.PUT: "Put",
        rpcs.RANGE: "Range",
        rpcs.DELETE_RANGE: "DeleteRange",
        rpcs.TXN: "Txn",
        rpcs.COMPACT: "Compact",
        rpcs.RANGE_STREAM: "RangeStream",
    },
    "Maintenance": {
        rpcs.STATUS: "Status",
        rpcs.HASH_KV: "HashKV",
        rpcs.MOVE_LEADER: "MoveLeader",
        rpcs.ALARM: "Alarm",
        rpcs.DEFRAGMENT: "Defragment",
        rpcs.HASH: "Hash",
        rpcs.DOWNGRADE: "Downgrade",
        rpcs.SNAPSHOT: "Snapshot",
    },
    "Cluster": {
        rpcs.MEMBER_LIST: "MemberList",
        rpcs.MEMBER_ADD: "MemberAdd",
        rpcs.MEMBER_REMOVE: "MemberRemove",
        rpcs.MEMBER_UPDATE: "MemberUpdate",
        rpcs.MEMBER_PROMOTE: "MemberPromote",
    },
    "Lease": {
        rpcs.LEASE_GRANT: "LeaseGrant",
        rpcs.LEASE_REVOKE: "LeaseRevoke",
        rpcs.LEASE_KEEP_ALIVE: "LeaseKeepAlive",
        rpcs.LEASE_TIME_TO_LIVE: "LeaseTimeToLive",
        rpcs.LEASE_LEASES: "LeaseLeases",
    },
    "Auth": {
        rpcs.AUTH_ENABLE: "AuthEnable",
        rpcs.AUTH_DISABLE: "AuthDisable",
        rpcs.AUTH_STATUS: "AuthStatus",
        rpcs.AUTHENTICATE: "Authenticate",
        rpcs.USER_ADD: "UserAdd",
        rpcs.USER_GET: "UserGet",
        rpcs.USER_LIST: "UserList",
        rpcs.USER_DELETE: "UserDelete",
        rpcs.USER_CHANGE_PASSWORD: "UserChangePassword",
        rpcs.USER_GRANT_ROLE: "UserGrantRole",
        rpcs.USER_REVOKE_ROLE: "UserRevokeRole",
        rpcs.ROLE_ADD: "RoleAdd",
        rpcs.ROLE_GET: "RoleGet",
        rpcs.ROLE_LIST: "RoleList",
        rpcs.ROLE_DELETE: "RoleDelete",
        rpcs.ROLE_GRANT_PERMISSION: "RoleGrantPermission",
        rpcs.ROLE_REVOKE_PERMISSION: "RoleRevokePermission",
    },
    "Watch": {rpcs.WATCH: "Watch"},
}
GRPC_PATHS: Final = {
    number: f"/etcdserverpb.{service}/{name}" for service, names in _SERVICES.items() for number, name in names.items()
} | {rpc.number: f"/{rpc.service}/{rpc.name}" for rpc in (REVISION_AT, CHANGES, EXPIRING)}
"""By number. `actd.documents` adds each stream of actd's own when it is called."""
_LOCAL_METHODS: Final = frozenset({rpcs.STATUS, rpcs.HASH_KV, rpcs.MEMBER_LIST, rpcs.DEFRAGMENT, rpcs.HASH})
_SERIALIZABLE: Final[protobuf.Spec] = {7: protobuf.Field("serializable", "bool")}


def needs_leader(method: int, body: bytes) -> bool:
    """Return whether a member without a leader should refuse a call.

    Otherwise etcd keeps it until it times out, with an unknown outcome, although other members could serve it.
    """
    return not protobuf.decode(_SERIALIZABLE, body) if method == rpcs.RANGE else method not in _LOCAL_METHODS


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
        elif kind == CHANGES.name:
            yield decode(ChangesRequest, body).key
        elif kind in _PARTS:
            spec = {number: protobuf.Field(name, "bytes", repeated=True) for number, name in _PARTS[kind].items()}
            todo += reversed([(name, part) for name, parts in protobuf.decode(spec, body).items() for part in parts])
