"""A model of etcd's authentication: the expected response to each command of the log, and the final state.

It shares no code with `storage`: it uses dicts, sets and comparisons.
"""

from typing import Final

from protocol.caller import decode_token_assignment, decode_with_identity
from protocol.commands import CommandKind, decode_batch
from protocol.entries import Entry, EntryKind
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc

_E: Final = ErrorCode
_K: Final = CommandKind


class AuthModel:
    """The auth store, the keys with their values, and the expected response code of each command by its suffix."""

    def __init__(self) -> None:
        self.enabled = False
        self.revision = 1
        self.users: dict[str, set[str]] = {}
        self.password_since: dict[str, int] = {}
        self.roles: dict[str, dict[tuple[bytes, bytes], int]] = {}
        self.pairs: dict[bytes, bytes] = {}
        self.answers: dict[bytes, ErrorCode] = {}
        self.refused_old_revision = 0
        self._seen: set[tuple[int, int, int]] = set()

    def apply(self, entry: Entry) -> None:
        """Apply an entry. A batch that was applied before is skipped."""
        if entry.kind != EntryKind.COMMANDS:
            return
        batch = decode_batch(entry.data)
        origin = (batch.origin.member, batch.origin.incarnation, batch.origin.batch_number)
        if origin in self._seen:
            return
        self._seen.add(origin)
        for bare_kind, bare_body in batch.commands:
            user, revision, kind, body = "", 0, bare_kind, bare_body
            if kind == _K.AS_USER:
                (user, revision), kind, body = decode_with_identity(body)
            if kind != _K.AS_NODE:
                code = self._command(user, revision, kind, body)
                self.refused_old_revision += code == _E.AUTH_OLD_REVISION
                self.answers[_unique_suffix(kind, body)] = code

    def _command(self, user: str, revision: int, kind: int, body: bytes) -> ErrorCode:
        if kind in (_K.ASSIGN_TOKEN, _K.ASSIGN_HASHED_TOKEN):
            return self._token(body)
        if self.enabled and 0 < revision < self.password_since.get(user, 0):
            return _E.AUTH_OLD_REVISION
        if kind == _K.PUT:
            request = rpc.PutRequest.FromString(body)
            code = self._may_write(user, revision, request.key) if self.enabled else _E.OK
            if not code:
                self.pairs[request.key] = request.value
            return code
        if self.enabled:
            if not user:
                return _E.USER_EMPTY
            if user not in self.users:
                return _E.USER_NOT_FOUND
            if "root" not in self.users[user]:
                return _E.PERMISSION_DENIED
        return self._change(kind, body)

    def _may_write(self, user: str, revision: int, key: bytes) -> ErrorCode:
        if not revision:
            return _E.USER_EMPTY
        if revision < self.revision:
            return _E.AUTH_OLD_REVISION
        if user not in self.users:
            return _E.PERMISSION_DENIED
        if "root" in self.users[user]:
            return _E.OK
        for name in self.users[user]:
            for (first, end), kind in self.roles.get(name, {}).items():
                covers = key == first if not end else key >= first and (end == b"\0" or key < end)
                if kind and covers:
                    return _E.OK
        return _E.PERMISSION_DENIED

    def _token(self, body: bytes) -> ErrorCode:
        assignment = decode_token_assignment(body)
        if not self.enabled:
            return _E.AUTH_NOT_ENABLED
        if assignment.revision != self.revision:
            return _E.AUTH_OLD_REVISION
        return _E.OK if assignment.user in self.users else _E.AUTH_FAILED

    def _change(self, kind: int, body: bytes) -> ErrorCode:
        before = self.revision
        self.revision += 1
        code = self._changed(kind, body)
        if code is not None:
            self.revision = before
        elif kind in (_K.USER_ADD, _K.USER_CHANGE_PASSWORD):
            self.password_since[rpc.AuthUserGetRequest.FromString(body).name] = self.revision
        return code or _E.OK

    def _changed(self, kind: int, body: bytes) -> ErrorCode | None:
        """Apply a change; return its response code, or None if the revision increases."""
        if kind == _K.AUTH_ENABLE:
            if "root" not in self.users:
                return _E.ROOT_USER_NOT_EXIST
            self.enabled = True
            return _E.OK
        if kind in (_K.USER_ADD, _K.ROLE_ADD):
            return self._added(kind, body)
        if kind == _K.USER_CHANGE_PASSWORD:
            known = rpc.AuthUserChangePasswordRequest.FromString(body).name in self.users
            return None if known else _E.USER_NOT_FOUND
        if kind in (_K.USER_GRANT_ROLE, _K.USER_REVOKE_ROLE):
            return self._role_of_user(kind, body)
        return self._permission(kind, body)

    def _added(self, kind: int, body: bytes) -> ErrorCode | None:
        name = rpc.AuthUserAddRequest.FromString(body).name
        if kind == _K.USER_ADD:
            if name in self.users:
                return _E.USER_ALREADY_EXISTS
            self.users[name] = set()
        elif name in self.roles:
            return _E.ROLE_ALREADY_EXISTS
        else:
            self.roles[name] = {}
        return None

    def _role_of_user(self, kind: int, body: bytes) -> ErrorCode | None:
        request = rpc.AuthUserGrantRoleRequest.FromString(body)
        roles = self.users.get(request.user)
        if roles is None:
            return _E.USER_NOT_FOUND
        if kind == _K.USER_REVOKE_ROLE:
            if request.role not in roles:
                return _E.ROLE_NOT_GRANTED
            roles.discard(request.role)
            return None
        if request.role != "root" and request.role not in self.roles:
            return _E.ROLE_NOT_FOUND
        if request.role in roles:
            return _E.OK
        roles.add(request.role)
        return None

    def _permission(self, kind: int, body: bytes) -> ErrorCode | None:
        if kind == _K.ROLE_GRANT_PERMISSION:
            granted = rpc.AuthRoleGrantPermissionRequest.FromString(body)
            role = self.roles.get(granted.name)
            if role is None:
                return _E.ROLE_NOT_FOUND
            role[granted.perm.key, granted.perm.range_end] = granted.perm.permType
            return None
        assert kind == _K.ROLE_REVOKE_PERMISSION, f"unexpected command {kind}"
        revoked = rpc.AuthRoleRevokePermissionRequest.FromString(body)
        role = self.roles.get(revoked.role)
        if role is None:
            return _E.ROLE_NOT_FOUND
        return _E.PERMISSION_NOT_GRANTED if role.pop((revoked.key, revoked.range_end), None) is None else None


def _unique_suffix(kind: int, body: bytes) -> bytes:
    """Return the bytes that identify a command: the value of a put, or the suffix of another request."""
    if kind == _K.PUT:
        return rpc.PutRequest.FromString(body).value
    return body[-UNIQUE_SUFFIX_BYTES:]


UNIQUE_SUFFIX_BYTES: Final = 12
"""The length of the suffix at the end of each request."""
