"""Permission checks for commands when they are applied, and for reads when they are served.

Implements docs/reference/etcd-semantics.md, rules 58 to 60. Kinds that are not in the tables below need the role root,
so a new kind without an entry is refused to other users.

As in etcd, permissions on keys depend on the request's auth revision: a request older than the store's is refused, also
for root. Requests that need the role root depend on the user's current roles.

A request of the v2 API needs the rights that etcd asks for: on its path, and with `recursive` on everything that begins
with it. Keys belong to v3 as well, so it also needs v3's rights on every other key that it reads or changes.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import msgpack

from protocol.caller import ROOT, Identity
from protocol.commands import CommandKind, ReadKind
from protocol.documents.history import ChangesRequest
from protocol.documents.rpc import decode
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.v2 import V2Action, V2Command, V2Read, decode_v2_command, decode_v2_read
from protocol.versions import V0_4, Version
from storage.auth.store import AuthStore, Grants, PermittedRanges
from storage.key_ranges import KeyRange, prefix_end
from storage.leases import lease_record
from storage.mvcc.records import attached_key, attachment_bounds, attachment_key, request_bounds
from storage.mvcc.write_batch import Reader
from storage.v2.nodes import find_node
from storage.v2.records import range_below

V2_GUEST: Final = "v2-guest"
"""The role of requests to the v2 API without credentials, where it is called `guest`.

Here it has another name: a role `guest` for users of v3 must not give its rights to everybody.
"""


def check_v2_command(auth_store: AuthStore, identity: Identity, command: V2Command, reader: Reader) -> None:
    """Raise `ClientError` unless the user can make this change.

    The response has the previous value, and a condition tests it, so only creating a node needs no right to read.
    """
    grants = _limits(auth_store, identity)
    if grants is None:
        return
    _require(command.action != V2Action.RAISE_INDEX)
    path = command.path
    can_write = grants.write.cover(*_requested(path, recursive=command.recursive))
    if command.action not in (V2Action.CREATE, V2Action.CREATE_IN_ORDER):
        can_write = can_write and grants.read.cover(*_requested(path, recursive=False))
    if can_write and _changes_nodes_below(command, reader):
        can_write = grants.write.cover(*range_below(b"", path))
    _require(can_write)


def check_v2_read(auth_store: AuthStore, identity: Identity, read: V2Read, reader: Reader) -> None:
    """Raise `ClientError` unless the user can read the node, and if it is a directory, the nodes in it."""
    grants = _limits(auth_store, identity)
    if grants is None:
        return
    can_read = grants.read.cover(*_requested(read.path, recursive=read.recursive))
    if can_read and not read.recursive and _is_directory(reader, read.path):
        can_read = grants.read.cover(*range_below(b"", read.path))
    _require(can_read)


def check_v2_wait(auth_store: AuthStore, identity: Identity, read: V2Read) -> None:
    """Raise `ClientError` unless the user can wait for changes. Events have only the changed node."""
    grants = _limits(auth_store, identity)
    _require(grants is None or grants.read.cover(*_requested(read.path, recursive=read.recursive)))


def _limits(auth_store: AuthStore, identity: Identity) -> Grants | None:
    """Return what the user can do, or None for the role root. The gateway has checked the password in this request, so
    its auth revision does not matter.
    """
    if auth_store.has_role(identity.user, ROOT):
        return None
    if identity.user in auth_store.users:
        return auth_store.grants_of(identity.user)
    return auth_store.grants_without_user(V2_GUEST)


def _changes_nodes_below(command: V2Command, reader: Reader) -> bool:
    """Return whether the command creates a node in the directory, or lets it expire with all nodes in it."""
    if command.action == V2Action.CREATE_IN_ORDER:
        return True
    return bool(command.expires_ns) and (command.directory or _is_directory(reader, command.path))


def _is_directory(reader: Reader, path: bytes) -> bool:
    node = find_node(reader, path)
    return node is not None and node.is_directory


def _requested(path: bytes, *, recursive: bool) -> KeyRange:
    return request_bounds(path, prefix_end(path) if recursive else b"")


def _require(holds: bool) -> None:
    if not holds:
        raise ClientError(ErrorCode.PERMISSION_DENIED)


_FEW_RANGES: Final = 16
_SEEK_S: Final = 50e-6


class PermissionChecks:
    """Checks requests against the auth store, while authentication is enabled."""

    def __init__(self, auth_store: AuthStore, cluster_version: Callable[[], Version]) -> None:
        self._auth_store = auth_store
        self._cluster_version = cluster_version
        self._worn_leases: deque[int] = deque(maxlen=256)
        """Those for which the gaps are the faster way. Both ways have the same result, so members can differ."""

    # --- keys --------------------------------------------------------------------------------------

    def require_read(self, identity: Identity, key: bytes, range_end: bytes = b"") -> None:
        """Raise `ClientError` unless the user can read the whole range."""
        if self._has_limits(identity):
            self._require(self._auth_store.grants_of(identity.user).read.cover(*request_bounds(key, range_end)))

    def may_read(self, identity: Identity, key: bytes) -> bool:
        """Return whether the user can read a key, or authentication is off. Raises as `_has_limits`."""
        if not (self._auth_store.enabled and self._has_limits(identity)):
            return True
        return self._auth_store.grants_of(identity.user).read.cover(*request_bounds(key, b""))

    def require_write(self, identity: Identity, key: bytes, range_end: bytes = b"") -> None:
        """Raise `ClientError` unless the user can write the whole range."""
        if self._has_limits(identity):
            self._require(self._auth_store.grants_of(identity.user).write.cover(*request_bounds(key, range_end)))

    def readable_ranges(self, identity: Identity) -> bytes:
        """Return the response to `ReadKind.READABLE_RANGES`."""
        if not self._auth_store.enabled or not self._has_limits(identity):
            return b""
        packed: bytes = msgpack.packb((identity.user, self._auth_store.grants_of(identity.user).read.within(b"", None)))
        return packed

    def _has_limits(self, identity: Identity) -> bool:
        """Return whether the user is subject to permissions; False for users with the role root.

        Raises:
            ClientError: the request has no user, its auth revision is old, or its user does not exist.
        """
        auth_store = self._auth_store
        if not identity.revision:
            raise ClientError(ErrorCode.USER_EMPTY)
        if identity.revision < auth_store.revision:
            raise ClientError(ErrorCode.AUTH_OLD_REVISION)
        self._require(identity.user in auth_store.users)
        return not auth_store.has_role(identity.user, ROOT)

    @staticmethod
    def _require(holds: bool) -> None:
        if not holds:
            raise ClientError(ErrorCode.PERMISSION_DENIED)

    # --- users and roles ---------------------------------------------------------------------------

    def require_user(self, identity: Identity) -> None:
        """Raise `ClientError` if the request has no user."""
        if not identity.revision:
            raise ClientError(ErrorCode.USER_EMPTY)

    def require_existing_user(self, identity: Identity) -> None:
        """As `require_user`, for a request that changes something. etcd lets a deleted user's certificate pass."""
        self.require_user(identity)
        self._require(identity.user in self._auth_store.users or self._cluster_version() < V0_4)

    def require_root(self, identity: Identity) -> None:
        """Raise `ClientError` unless the user has the role root now."""
        if not identity.user:
            raise ClientError(ErrorCode.USER_EMPTY)
        if identity.user not in self._auth_store.users:
            raise ClientError(ErrorCode.USER_NOT_FOUND)
        self._require(self._auth_store.has_role(identity.user, ROOT))

    def _has_root_role(self, identity: Identity) -> bool:
        return self._auth_store.has_role(identity.user, ROOT)

    # --- leases ------------------------------------------------------------------------------------

    def require_write_attached(self, identity: Identity, reader: Reader, lease: int) -> None:
        """Raise `ClientError` unless the user can write all keys attached to the lease, which the request can
        delete.
        """
        if self._has_root_role(identity) or lease_record(reader, lease) is None:
            return
        self._require_attached(identity, reader, lease, write=True)

    def require_read_attached(self, identity: Identity, reader: Reader, lease: int) -> None:
        """Raise `ClientError` unless the user can read all keys attached to the lease."""
        if not self._has_root_role(identity):
            self._require_attached(identity, reader, lease, write=False)

    def _require_attached(self, identity: Identity, reader: Reader, lease: int, *, write: bool) -> None:
        """A lease can have a million keys, or have had them: a scan passes those too. So look only between the
        permitted ranges if they are few, and otherwise at one key per range.
        """
        start, end = attachment_bounds(lease)
        try:
            if not self._has_limits(identity):
                return
        except ClientError:
            if any(reader.scan_keys(start, end)):
                raise
            return
        grants = self._auth_store.grants_of(identity.user)
        permitted = grants.write if write else grants.read
        if len(permitted) <= _FEW_RANGES or lease in self._worn_leases:
            for first, last in permitted.gaps():
                self._require(not any(reader.scan_keys(start + first, end if last is None else start + last)))
            return
        began = reader.timings.clock()
        try:
            self._require_each_range(permitted, reader, lease)
        finally:
            if reader.timings.clock() - began > len(permitted) * _SEEK_S:
                self._worn_leases.append(lease)

    def _require_each_range(self, permitted: PermittedRanges, reader: Reader, lease: int) -> None:
        start, end = attachment_bounds(lease)
        row_key = next(reader.scan_keys(start, end), None)
        while row_key is not None:
            permitted_range = permitted.range_containing(attached_key(row_key))
            if permitted_range is None:
                raise ClientError(ErrorCode.PERMISSION_DENIED)
            if permitted_range[1] is None:
                return
            row_key = next(reader.scan_keys(attachment_key(lease, permitted_range[1]), end), None)

    # --- requests ----------------------------------------------------------------------------------

    def check_command(self, identity: Identity, kind: int, body: bytes, reader: Reader) -> None:
        """Raise `ClientError` unless the user can make this command."""
        # A gateway checks a token when the request arrives, and its member may lag.
        if 0 < identity.revision < self._auth_store.password_since.get(identity.user, 0):
            raise ClientError(ErrorCode.AUTH_OLD_REVISION)
        check = _COMMANDS.get(kind)
        if check is None:
            self.require_root(identity)
        else:
            check(self, identity, body, reader)

    def check_read(self, identity: Identity, kind: int, body: bytes, reader: Reader) -> None:
        """Raise `ClientError` unless the user can make this read."""
        check = _READS.get(kind)
        if check is None:
            self.require_root(identity)
        else:
            check(self, identity, body, reader)

    def put(self, identity: Identity, put: rpc.PutRequest, reader: Reader, checked_leases: set[int]) -> None:
        """Raise `ClientError` unless the user can do the put, including its lease and the pair it returns.

        A lease in `checked_leases` is not checked again. The put's lease is added.
        """
        self.require_write(identity, put.key)
        if put.lease and put.lease not in checked_leases:
            self.require_write_attached(identity, reader, put.lease)
            checked_leases.add(put.lease)
        if put.prev_kv:
            self.require_read(identity, put.key)

    def delete(self, identity: Identity, request: rpc.DeleteRangeRequest) -> None:
        """Raise `ClientError` unless the user can do the deletion."""
        self.require_write(identity, request.key, request.range_end)
        if request.prev_kv:
            self.require_read(identity, request.key, request.range_end)

    def txn(self, identity: Identity, txn: rpc.TxnRequest, reader: Reader, checked_leases: set[int]) -> None:
        """Raise `ClientError` unless the user can do all compares and both branches. `checked_leases`: as for `put`."""
        for compare in txn.compare[:]:
            self.require_read(identity, compare.key, compare.range_end)
        for operation in txn.success[:] + txn.failure[:]:
            which = operation.WhichOneof("request")
            if which == "request_range":
                self.require_read(identity, operation.request_range.key, operation.request_range.range_end)
            elif which == "request_put":
                self.put(identity, operation.request_put, reader, checked_leases)
            elif which == "request_delete_range":
                self.delete(identity, operation.request_delete_range)
            elif which == "request_txn":
                self.txn(identity, operation.request_txn, reader, checked_leases)

    def require_own_user(self, identity: Identity, name: str) -> None:
        """Raise `ClientError` unless the user asks for itself or has the role root."""
        if not identity.user or identity.user != name:
            self.require_root(identity)

    def require_own_role(self, identity: Identity, role: str) -> None:
        """Raise `ClientError` unless the user has this role or the role root."""
        if not self._auth_store.has_role(identity.user, role):
            self.require_root(identity)

    # --- the v2 API --------------------------------------------------------------------------------

    def v2_command(self, identity: Identity, body: bytes, reader: Reader) -> None:
        """Raise `ClientError` unless the user can make this V2 command."""
        check_v2_command(self._auth_store, identity, decode_v2_command(body), reader)

    def v2_read(self, identity: Identity, body: bytes, reader: Reader) -> None:
        """Raise `ClientError` unless the user can make this V2 read."""
        check_v2_read(self._auth_store, identity, decode_v2_read(body), reader)

    def v2_wait(self, identity: Identity, body: bytes, _reader: Reader) -> None:
        """Raise `ClientError` unless the user can wait for changes of the node of this V2 read."""
        check_v2_wait(self._auth_store, identity, decode_v2_read(body))


RequestCheck = Callable[[PermissionChecks, Identity, bytes, Reader], None]


def _anyone(_permissions: PermissionChecks, _identity: Identity, _body: bytes, _reader: Reader) -> None:
    """Accept every request."""


def _any_user(permissions: PermissionChecks, identity: Identity, _body: bytes, _reader: Reader) -> None:
    permissions.require_user(identity)


def _lease_revoke(permissions: PermissionChecks, identity: Identity, body: bytes, reader: Reader) -> None:
    permissions.require_existing_user(identity)
    permissions.require_write_attached(identity, reader, rpc.LeaseRevokeRequest.FromString(body).ID)


def _keep_alive(permissions: PermissionChecks, identity: Identity, body: bytes, reader: Reader) -> None:
    permissions.require_existing_user(identity)
    permissions.require_write_attached(identity, reader, rpc.LeaseKeepAliveRequest.FromString(body).ID)


def _time_to_live(permissions: PermissionChecks, identity: Identity, body: bytes, reader: Reader) -> None:
    permissions.require_user(identity)
    request = rpc.LeaseTimeToLiveRequest.FromString(body)
    if request.keys:
        permissions.require_read_attached(identity, reader, request.ID)


def _range(permissions: PermissionChecks, identity: Identity, body: bytes, _reader: Reader) -> None:
    request = rpc.RangeRequest.FromString(body)
    permissions.require_read(identity, request.key, request.range_end)


def _sizes(permissions: PermissionChecks, identity: Identity, body: bytes, _reader: Reader) -> None:
    start, _, end, *_ = msgpack.unpackb(body)
    permissions.require_read(identity, start, end or b"\0")


def _copied_bytes(permissions: PermissionChecks, identity: Identity, body: bytes, _reader: Reader) -> None:
    copied_keys, long_keys, deleted_ranges, _ = msgpack.unpackb(body)
    for key in copied_keys + long_keys:
        permissions.require_write(identity, key)
    for key, range_end in deleted_ranges:
        permissions.require_write(identity, key, range_end)


def _changes(permissions: PermissionChecks, identity: Identity, body: bytes, _reader: Reader) -> None:
    request = decode(ChangesRequest, body)
    permissions.require_read(identity, request.key, request.range_end)


def _txn(permissions: PermissionChecks, identity: Identity, body: bytes, reader: Reader) -> None:
    permissions.txn(identity, rpc.TxnRequest.FromString(body), reader, set())


_COMMANDS: Final[dict[int, RequestCheck]] = {
    CommandKind.PUT: lambda permissions, identity, body, reader: permissions.put(
        identity, rpc.PutRequest.FromString(body), reader, set()
    ),
    CommandKind.DELETE_RANGE: lambda permissions, identity, body, _: permissions.delete(
        identity, rpc.DeleteRangeRequest.FromString(body)
    ),
    CommandKind.TXN: _txn,
    CommandKind.LEASE_GRANT: lambda permissions, identity, _body, _reader: permissions.require_existing_user(identity),
    CommandKind.LEASE_REVOKE: _lease_revoke,
    CommandKind.ASSIGN_TOKEN: _anyone,
    CommandKind.ASSIGN_HASHED_TOKEN: _anyone,
    CommandKind.V2: PermissionChecks.v2_command,
}
_READS: Final[dict[int, RequestCheck]] = {
    ReadKind.RANGE: _range,
    ReadKind.RANGE_PAGE: _range,
    ReadKind.PERMIT_RANGE: _range,
    ReadKind.SIZES: _sizes,
    ReadKind.COPIED_BYTES: _copied_bytes,
    ReadKind.CHANGES: _changes,
    ReadKind.REVISION_AT: _any_user,
    ReadKind.EXPIRING: _any_user,
    ReadKind.READABLE_RANGES: _any_user,
    ReadKind.TXN: _txn,
    ReadKind.STATUS: _any_user,
    ReadKind.BARRIER: _anyone,
    ReadKind.SOURCE: _anyone,
    ReadKind.EXTENT: _anyone,
    ReadKind.LEASES: _any_user,  # the read itself checks the keys of each lease
    ReadKind.ALARMS: _any_user,
    ReadKind.LEASE_KEEP_ALIVE: _keep_alive,
    ReadKind.LEASE_TIME_TO_LIVE: _time_to_live,
    ReadKind.LEASE_KEYS: lambda permissions, identity, body, reader: permissions.require_read_attached(
        identity, reader, rpc.LeaseTimeToLiveResponse.FromString(body).ID
    ),
    ReadKind.AUTH_STATUS: _anyone,
    ReadKind.CREDENTIALS: _anyone,
    ReadKind.USER_GET: lambda permissions, identity, body, _: permissions.require_own_user(
        identity, rpc.AuthUserGetRequest.FromString(body).name
    ),
    ReadKind.ROLE_GET: lambda permissions, identity, body, _: permissions.require_own_role(
        identity, rpc.AuthRoleGetRequest.FromString(body).role
    ),
    ReadKind.V2: PermissionChecks.v2_read,
    ReadKind.PERMIT_V2_WAIT: PermissionChecks.v2_wait,
    ReadKind.PERMIT_V2_COMMAND: PermissionChecks.v2_command,
}


def needs_root(kind: int) -> bool:
    """Return whether only users with the role root can make a `CommandKind`."""
    return kind not in _COMMANDS
