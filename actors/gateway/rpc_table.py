"""The table of RPCs. For each request it decides whether it is refused, and which part of the node handles it.

Invariant: numbers are part of the ZeroMQ protocol and never reused; those of streaming RPCs begin at 101.
"""

from collections.abc import Callable
from enum import Enum
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from actors.gateway.auth.identity_from_credentials import RequiredAccess
from actors.gateway.open_streams import StreamMethod
from actors.gateway.services.cluster_service_encoding import RaftRequestKind
from actors.gateway.validation import request_validation
from protocol.errors import ErrorCode
from protocol.log_entries.command_batch import CommandKind, ReadKind
from protocol.protobuf import election_pb2 as election
from protocol.protobuf import lock_pb2 as lock
from protocol.protobuf import rpc_pb2 as rpc
from protocol.urls import parse_peer_urls
from storage.cluster_state.lease_store import LEASE_TTL_S_MAX
from storage.mvcc.txns.kubernetes_guarded_put import guarded_put


class Route(Enum):
    """What handles a request."""

    COMMAND = "command"
    """The log: the request is proposed to raft."""
    LINEARIZABLE = "linearizable"
    """The applier, once it has applied all that was committed when the request came (a linearizable read)."""
    LOCAL = "local"
    """The applier, immediately (a serializable read)."""
    GRANT = "grant"
    """The log, after the gateway has completed the LeaseGrant, for example with a lease id."""
    LESSOR = "lessor"
    """The applier of the leader, on whichever node that is."""
    RAFT = "raft"
    """Raft: membership changes and leadership transfers."""
    MULTI_STEP = "multi_step"
    """A service of the gateway that makes several requests to the store: locks and elections."""
    MEMBERS = "members"
    """The gateway's member table, after a read index if the request is linearizable."""
    AUTHENTICATION = "authentication"
    """`Authentication`, because a password must be hashed or checked."""
    LARGE_TXN = "large_txn"
    """`LargeTxns`, which checks the txn during several turns before it has another route."""


class RoutingDecision(NamedTuple):
    """The result of checking a request: an error code, or the route and the kind of command or read."""

    code: ErrorCode
    route: Route
    kind: int
    quota: bool = False
    """Whether the request makes the store larger, so that the quota applies."""
    needs_user: bool = False
    """Whether the store always refuses the request without a user; the gateway then refuses it before the log."""


_REFUSED: Final = Route.LOCAL


def _refuse(code: ErrorCode) -> RoutingDecision:
    return RoutingDecision(code, _REFUSED, 0)


def _malformed() -> RoutingDecision:
    return _refuse(ErrorCode.MALFORMED)


_PUT: Final = RoutingDecision(ErrorCode.OK, Route.COMMAND, int(CommandKind.PUT), quota=True, needs_user=True)
_DELETE: Final = RoutingDecision(ErrorCode.OK, Route.COMMAND, int(CommandKind.DELETE_RANGE), needs_user=True)
_COMPACT: Final = RoutingDecision(ErrorCode.OK, Route.COMMAND, int(CommandKind.COMPACT))
_TXN: Final = RoutingDecision(ErrorCode.OK, Route.COMMAND, int(CommandKind.TXN))
_TXN_WRITE: Final = _TXN._replace(needs_user=True)
_TXN_PUT: Final = _TXN_WRITE._replace(quota=True)
_TXN_LARGE: Final = RoutingDecision(ErrorCode.OK, Route.LARGE_TXN, 0)
_TXN_READ: Final = RoutingDecision(ErrorCode.OK, Route.LINEARIZABLE, int(ReadKind.TXN))
_TXN_LOCAL: Final = RoutingDecision(ErrorCode.OK, Route.LOCAL, int(ReadKind.TXN))
_RANGE: Final = RoutingDecision(ErrorCode.OK, Route.LINEARIZABLE, int(ReadKind.RANGE))
_RANGE_LOCAL: Final = RoutingDecision(ErrorCode.OK, Route.LOCAL, int(ReadKind.RANGE))
_RANGE_PAGE: Final = RoutingDecision(ErrorCode.OK, Route.LINEARIZABLE, int(ReadKind.RANGE_PAGE))
_RANGE_PAGE_LOCAL: Final = RoutingDecision(ErrorCode.OK, Route.LOCAL, int(ReadKind.RANGE_PAGE))
_STATUS: Final = RoutingDecision(ErrorCode.OK, Route.LOCAL, int(ReadKind.STATUS))
_HASH_KV: Final = RoutingDecision(ErrorCode.OK, Route.LOCAL, int(ReadKind.HASH_KV))
_GRANT: Final = RoutingDecision(ErrorCode.OK, Route.GRANT, int(CommandKind.LEASE_GRANT), quota=True)
_REVOKE: Final = RoutingDecision(ErrorCode.OK, Route.COMMAND, int(CommandKind.LEASE_REVOKE))
_KEEP_ALIVE: Final = RoutingDecision(ErrorCode.OK, Route.LESSOR, int(ReadKind.LEASE_KEEP_ALIVE))
_TIME_TO_LIVE: Final = RoutingDecision(ErrorCode.OK, Route.LESSOR, int(ReadKind.LEASE_TIME_TO_LIVE))
_LEASES: Final = RoutingDecision(ErrorCode.OK, Route.LINEARIZABLE, int(ReadKind.LEASES))
_ALARM: Final = RoutingDecision(ErrorCode.OK, Route.COMMAND, int(CommandKind.ALARM))
_ALARMS: Final = RoutingDecision(ErrorCode.OK, Route.LINEARIZABLE, int(ReadKind.ALARMS))
_MULTI_STEP: Final = RoutingDecision(ErrorCode.OK, Route.MULTI_STEP, 0)
_DOWNGRADE: Final = RoutingDecision(ErrorCode.OK, Route.COMMAND, int(CommandKind.DOWNGRADE))
_DOWNGRADE_VALIDATE: Final = RoutingDecision(ErrorCode.OK, Route.LINEARIZABLE, int(ReadKind.DOWNGRADE_VALIDATE))
_DEFRAGMENT: Final = RoutingDecision(ErrorCode.OK, Route.LOCAL, int(ReadKind.DEFRAGMENT))
_HASH: Final = RoutingDecision(ErrorCode.OK, Route.LOCAL, int(ReadKind.HASH))
_MEMBERS: Final = RoutingDecision(ErrorCode.OK, Route.MEMBERS, int(ReadKind.BARRIER))
_MEMBERS_LOCAL: Final = RoutingDecision(ErrorCode.OK, Route.MEMBERS, 0)


def _route_put(body: bytes, _operations_max: int) -> RoutingDecision:
    try:
        code = request_validation.check_put(rpc.PutRequest.FromString(body))
    except DecodeError:
        return _malformed()
    return _refuse(code) if code else _PUT


def _route_range(body: bytes, _operations_max: int) -> RoutingDecision:
    try:
        request = rpc.RangeRequest.FromString(body)
    except DecodeError:
        return _malformed()
    code = request_validation.check_range(request)
    if code:
        return _refuse(code)
    return _RANGE_LOCAL if request.serializable else _RANGE


def _route_range_page(body: bytes, _operations_max: int) -> RoutingDecision:
    return _RANGE_PAGE_LOCAL if rpc.RangeRequest.FromString(body).serializable else _RANGE_PAGE


def _route_delete(body: bytes, _operations_max: int) -> RoutingDecision:
    try:
        code = request_validation.check_delete(rpc.DeleteRangeRequest.FromString(body))
    except DecodeError:
        return _malformed()
    return _refuse(code) if code else _DELETE


TXN_BYTES_AT_ONCE_MAX: Final = 64 * 1024
"""A larger txn is checked by `LargeTxns`, because even parsing it would delay other requests."""


def route_txn_in_steps(body: bytes, operations_max: int) -> request_validation.Steps[RoutingDecision]:
    """Check a txn, and yield between steps, so that the caller can interrupt a long check."""
    try:
        request = rpc.TxnRequest.FromString(body)
    except DecodeError:
        return _malformed()
    result = yield from request_validation.txn_steps(request, operations_max)
    if result.code:
        return _refuse(result.code)
    if result.read_only:
        return _TXN_LOCAL if request_validation.is_serializable(request) else _TXN_READ
    if result.has_put:
        return _TXN_PUT
    return _TXN_WRITE if result.has_keys else _TXN


def _route_txn(body: bytes, operations_max: int) -> RoutingDecision:
    """Route a txn that one step of the check decides; leave larger ones to `LargeTxns`."""
    if operations_max and guarded_put(body) is not None:
        return _TXN_PUT
    if len(body) > TXN_BYTES_AT_ONCE_MAX:
        return _TXN_LARGE
    try:
        next(route_txn_in_steps(body, operations_max))
    except StopIteration as end:
        decision: RoutingDecision = end.value
        return decision
    return _TXN_LARGE


def _route_lease_grant(body: bytes, _operations_max: int) -> RoutingDecision:
    try:
        request = rpc.LeaseGrantRequest.FromString(body)
    except DecodeError:
        return _malformed()
    return _refuse(ErrorCode.LEASE_TTL_TOO_LARGE) if request.TTL > LEASE_TTL_S_MAX else _GRANT


def _parsed(request: type[Message], decision: RoutingDecision) -> "RouteRequest":
    def route_request(body: bytes, _operations_max: int) -> RoutingDecision:
        try:
            request.FromString(body)
        except DecodeError:
            return _malformed()
        return decision

    return route_request


def _command(request: type[Message], kind: CommandKind, route: Route = Route.COMMAND) -> "RouteRequest":
    return _parsed(request, RoutingDecision(ErrorCode.OK, route, int(kind)))


def _read(request: type[Message], kind: ReadKind, route: Route = Route.LINEARIZABLE) -> "RouteRequest":
    return _parsed(request, RoutingDecision(ErrorCode.OK, route, int(kind)))


def _route_member_list(body: bytes, _operations_max: int) -> RoutingDecision:
    try:
        request = rpc.MemberListRequest.FromString(body)
    except DecodeError:
        return _malformed()
    return _MEMBERS if request.linearizable else _MEMBERS_LOCAL


def _route_alarm(body: bytes, _operations_max: int) -> RoutingDecision:
    try:
        request = rpc.AlarmRequest.FromString(body)
    except DecodeError:
        return _malformed()
    return _ALARMS if request.action == rpc.AlarmRequest.GET else _ALARM


def _route_downgrade(body: bytes, _operations_max: int) -> RoutingDecision:
    try:
        request = rpc.DowngradeRequest.FromString(body)
    except DecodeError:
        return _malformed()
    if request.action == rpc.DowngradeRequest.VALIDATE:
        return _DOWNGRADE_VALIDATE
    known = request.action in (rpc.DowngradeRequest.ENABLE, rpc.DowngradeRequest.CANCEL)
    return _DOWNGRADE if known else _refuse(ErrorCode.UNKNOWN_DOWNGRADE_ACTION)


RouteRequest = Callable[[bytes, int], RoutingDecision]
PEER_URLS_MAX: Final = 100
"""Limit of peer URLs of one member; etcd has none."""


def _route_member_urls(
    request: type[rpc.MemberAddRequest | rpc.MemberUpdateRequest], kind: RaftRequestKind
) -> RouteRequest:
    def route_request(body: bytes, _operations_max: int) -> RoutingDecision:
        try:
            urls = request.FromString(body).peerURLs
        except DecodeError:
            return _malformed()
        if len(urls) > PEER_URLS_MAX or parse_peer_urls(urls) is None:
            return _refuse(ErrorCode.MEMBER_BAD_URLS)
        return RoutingDecision(ErrorCode.OK, Route.RAFT, int(kind))

    return route_request


def _to_raft(request: type[Message], kind: RaftRequestKind) -> RouteRequest:
    return _parsed(request, RoutingDecision(ErrorCode.OK, Route.RAFT, int(kind)))


class Method(NamedTuple):
    """One unary RPC. `route_request` checks a request's bytes; `number` identifies the RPC in the ZeroMQ protocol.

    `required_access` applies while authentication is enabled. `STORE` means that `storage.auth.permission_checks`
    decides when the request is applied or read. Requests that do not reach the store need another value.
    """

    number: int
    service: str
    name: str
    route_request: RouteRequest
    required_access: RequiredAccess = RequiredAccess.ROOT

    @property
    def path(self) -> bytes:
        """The gRPC path."""
        return f"/{self.service}/{self.name}".encode()


_KV: Final = "etcdserverpb.KV"
_LEASE: Final = "etcdserverpb.Lease"
_CLUSTER: Final = "etcdserverpb.Cluster"
_AUTH: Final = "etcdserverpb.Auth"
_STORE: Final = RequiredAccess.STORE
_ALL: Final = (
    Method(1, _KV, "Put", _route_put, _STORE),
    Method(2, _KV, "Range", _route_range, _STORE),
    Method(3, _KV, "DeleteRange", _route_delete, _STORE),
    Method(4, _KV, "Txn", _route_txn, _STORE),
    Method(5, _KV, "Compact", _parsed(rpc.CompactionRequest, _COMPACT), _STORE),
    Method(6, "etcdserverpb.Maintenance", "Status", _parsed(rpc.StatusRequest, _STATUS), _STORE),
    Method(7, "etcdserverpb.Maintenance", "HashKV", _parsed(rpc.HashKVRequest, _HASH_KV), _STORE),
    Method(8, _CLUSTER, "MemberList", _route_member_list, RequiredAccess.USER),
    Method(9, _LEASE, "LeaseGrant", _route_lease_grant, _STORE),
    Method(10, _LEASE, "LeaseRevoke", _parsed(rpc.LeaseRevokeRequest, _REVOKE), _STORE),
    Method(12, _LEASE, "LeaseTimeToLive", _parsed(rpc.LeaseTimeToLiveRequest, _TIME_TO_LIVE), _STORE),
    Method(13, _LEASE, "LeaseLeases", _parsed(rpc.LeaseLeasesRequest, _LEASES), _STORE),
    Method(41, _CLUSTER, "MemberAdd", _route_member_urls(rpc.MemberAddRequest, RaftRequestKind.ADD)),
    Method(42, _CLUSTER, "MemberRemove", _to_raft(rpc.MemberRemoveRequest, RaftRequestKind.REMOVE)),
    Method(43, _CLUSTER, "MemberUpdate", _route_member_urls(rpc.MemberUpdateRequest, RaftRequestKind.UPDATE)),
    Method(44, _CLUSTER, "MemberPromote", _to_raft(rpc.MemberPromoteRequest, RaftRequestKind.PROMOTE)),
    Method(45, "etcdserverpb.Maintenance", "MoveLeader", _to_raft(rpc.MoveLeaderRequest, RaftRequestKind.MOVE_LEADER)),
    Method(60, "etcdserverpb.Maintenance", "Alarm", _route_alarm, _STORE),
    Method(61, "etcdserverpb.Maintenance", "Defragment", _parsed(rpc.DefragmentRequest, _DEFRAGMENT), _STORE),
    Method(62, "etcdserverpb.Maintenance", "Hash", _parsed(rpc.HashRequest, _HASH), _STORE),
    Method(63, "etcdserverpb.Maintenance", "Downgrade", _route_downgrade, _STORE),
)

_AUTH_METHODS: Final = (
    Method(20, _AUTH, "AuthEnable", _command(rpc.AuthEnableRequest, CommandKind.AUTH_ENABLE), _STORE),
    Method(21, _AUTH, "AuthDisable", _command(rpc.AuthDisableRequest, CommandKind.AUTH_DISABLE), _STORE),
    Method(22, _AUTH, "AuthStatus", _read(rpc.AuthStatusRequest, ReadKind.AUTH_STATUS), _STORE),
    Method(
        23,
        _AUTH,
        "Authenticate",
        _command(rpc.AuthenticateRequest, CommandKind.ASSIGN_TOKEN, Route.AUTHENTICATION),
        RequiredAccess.NOTHING,
    ),
    Method(24, _AUTH, "UserAdd", _command(rpc.AuthUserAddRequest, CommandKind.USER_ADD, Route.AUTHENTICATION), _STORE),
    Method(25, _AUTH, "UserGet", _read(rpc.AuthUserGetRequest, ReadKind.USER_GET), _STORE),
    Method(26, _AUTH, "UserList", _read(rpc.AuthUserListRequest, ReadKind.USER_LIST), _STORE),
    Method(27, _AUTH, "UserDelete", _command(rpc.AuthUserDeleteRequest, CommandKind.USER_DELETE), _STORE),
    Method(
        28,
        _AUTH,
        "UserChangePassword",
        _command(rpc.AuthUserChangePasswordRequest, CommandKind.USER_CHANGE_PASSWORD, Route.AUTHENTICATION),
        _STORE,
    ),
    Method(29, _AUTH, "UserGrantRole", _command(rpc.AuthUserGrantRoleRequest, CommandKind.USER_GRANT_ROLE), _STORE),
    Method(30, _AUTH, "UserRevokeRole", _command(rpc.AuthUserRevokeRoleRequest, CommandKind.USER_REVOKE_ROLE), _STORE),
    Method(31, _AUTH, "RoleAdd", _command(rpc.AuthRoleAddRequest, CommandKind.ROLE_ADD), _STORE),
    Method(32, _AUTH, "RoleGet", _read(rpc.AuthRoleGetRequest, ReadKind.ROLE_GET), _STORE),
    Method(33, _AUTH, "RoleList", _read(rpc.AuthRoleListRequest, ReadKind.ROLE_LIST), _STORE),
    Method(34, _AUTH, "RoleDelete", _command(rpc.AuthRoleDeleteRequest, CommandKind.ROLE_DELETE), _STORE),
    Method(
        35,
        _AUTH,
        "RoleGrantPermission",
        _command(rpc.AuthRoleGrantPermissionRequest, CommandKind.ROLE_GRANT_PERMISSION),
        _STORE,
    ),
    Method(
        36,
        _AUTH,
        "RoleRevokePermission",
        _command(rpc.AuthRoleRevokePermissionRequest, CommandKind.ROLE_REVOKE_PERMISSION),
        _STORE,
    ),
)

_MULTI_STEP_METHODS: Final = (
    Method(80, "v3lockpb.Lock", "Lock", _parsed(lock.LockRequest, _MULTI_STEP), _STORE),
    Method(81, "v3lockpb.Lock", "Unlock", _parsed(lock.UnlockRequest, _MULTI_STEP), _STORE),
    Method(82, "v3electionpb.Election", "Campaign", _parsed(election.CampaignRequest, _MULTI_STEP), _STORE),
    Method(83, "v3electionpb.Election", "Proclaim", _parsed(election.ProclaimRequest, _MULTI_STEP), _STORE),
    Method(84, "v3electionpb.Election", "Leader", _parsed(election.LeaderRequest, _MULTI_STEP), _STORE),
    Method(85, "v3electionpb.Election", "Resign", _parsed(election.ResignRequest, _MULTI_STEP), _STORE),
)

_UNARY: Final = (*_ALL, *_AUTH_METHODS, *_MULTI_STEP_METHODS)

_STREAMS: Final = (
    StreamMethod(101, "grpc.health.v1.Health", "Watch"),
    StreamMethod(102, "etcdserverpb.Watch", "Watch"),
    StreamMethod(103, _LEASE, "LeaseKeepAlive"),
    StreamMethod(120, "v3electionpb.Election", "Observe"),
    StreamMethod(150, _KV, "RangeStream"),
    StreamMethod(160, "etcdserverpb.Maintenance", "Snapshot"),
)

KEEP_ALIVE: Final = Method(11, _LEASE, "LeaseKeepAlive", _parsed(rpc.LeaseKeepAliveRequest, _KEEP_ALIVE), _STORE)
"""One keep-alive as a unary call: ZeroMQ clients use it, and each message of a gRPC keep-alive stream becomes one."""
PERMIT_WATCH: Final = Method(
    0, "", "permit a watch", _read(rpc.RangeRequest, ReadKind.PERMIT_RANGE, Route.LOCAL), _STORE
)
"""Asks the store whether a user is allowed to read a range, before a watch begins; clients cannot call it."""
PERMIT_ROOT: Final = Method(0, "", "permit root", _read(rpc.RangeRequest, ReadKind.PERMIT_ROOT, Route.LOCAL), _STORE)
"""Asks the store whether a user has the role root, before a snapshot begins; clients cannot call it."""
METHODS: Final[dict[bytes, Method]] = {method.path: method for method in _UNARY}
"""Unary RPCs by gRPC path."""
METHODS_BY_NUMBER: Final[dict[int, Method]] = {method.number: method for method in (*_UNARY, KEEP_ALIVE)}
"""Unary RPCs by number in the ZeroMQ protocol."""
STREAM_METHODS: Final[dict[bytes, StreamMethod]] = {method.path: method for method in _STREAMS}
"""Streaming RPCs by gRPC path."""
RAFT_TRACE: Final = StreamMethod(170, "actd.Raft", "Trace")
LIST_CLIENTS: Final = StreamMethod(171, "actd.Clients", "List")
_ONLY_ZMQ: Final = (RAFT_TRACE, LIST_CLIENTS)
"""Only for ZeroMQ clients, because etcd has no such RPCs."""
STREAM_METHODS_BY_NUMBER: Final[dict[int, StreamMethod]] = {method.number: method for method in (*_STREAMS, *_ONLY_ZMQ)}
"""Streaming RPCs by number in the ZeroMQ protocol."""
INTERNAL_METHOD_NUMBER: Final = 0
"""The number of requests that a node makes itself, for example for its health pages; a learner serves them, too."""
RANGE_PAGE: Final = Method(INTERNAL_METHOD_NUMBER, _KV, "RangePage", _route_range_page, _STORE)
"""One page of a RangeStream; clients cannot call it."""
RANGE_STREAM: Final = STREAM_METHODS[b"/etcdserverpb.KV/RangeStream"]
WATCH: Final = STREAM_METHODS[b"/etcdserverpb.Watch/Watch"]
KEEP_ALIVE_STREAM: Final = STREAM_METHODS[b"/etcdserverpb.Lease/LeaseKeepAlive"]
OBSERVE: Final = STREAM_METHODS[b"/v3electionpb.Election/Observe"]
MULTI_STEP_STREAMS: Final[dict[int, StreamMethod]] = {
    method.number: StreamMethod(method.number, method.service, method.name) for method in _MULTI_STEP_METHODS
}
"""The internal streams behind `Route.MULTI_STEP`, by the number of the unary method."""
SNAPSHOT: Final = STREAM_METHODS[b"/etcdserverpb.Maintenance/Snapshot"]
HEALTH_WATCH: Final = STREAM_METHODS[b"/grpc.health.v1.Health/Watch"]
PUT: Final = METHODS[b"/etcdserverpb.KV/Put"]
"""The most frequent method; `GatewayCore.submit` handles it first."""
