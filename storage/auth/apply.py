"""Maps auth commands and reads to methods of `AuthStore`.

Checks no permissions; the caller does so with `storage.auth.permissions`.
"""

from collections.abc import Callable
from typing import Final

import msgpack

from protocol.commands import CommandKind, ReadKind
from protocol.protobuf import rpc_pb2 as rpc
from storage.auth.store import AuthStore

AuthCommand = Callable[[AuthStore, bytes], None]
"""Does the command in a request's bytes; raises `ClientError` if it is invalid."""
AuthRead = Callable[[AuthStore, bytes], bytes]
"""Returns a response without its header."""

AUTH_COMMANDS: Final[dict[int, AuthCommand]] = {
    CommandKind.AUTH_ENABLE: lambda auth_store, _: auth_store.enable(),
    CommandKind.AUTH_DISABLE: lambda auth_store, _: auth_store.disable(),
    CommandKind.USER_ADD: lambda auth_store, body: auth_store.add_user(rpc.AuthUserAddRequest.FromString(body)),
    CommandKind.USER_DELETE: lambda auth_store, body: auth_store.delete_user(
        rpc.AuthUserDeleteRequest.FromString(body).name
    ),
    CommandKind.USER_CHANGE_PASSWORD: lambda auth_store, body: auth_store.change_password(
        rpc.AuthUserChangePasswordRequest.FromString(body)
    ),
    CommandKind.USER_GRANT_ROLE: lambda auth_store, body: auth_store.grant_role(
        rpc.AuthUserGrantRoleRequest.FromString(body)
    ),
    CommandKind.USER_REVOKE_ROLE: lambda auth_store, body: auth_store.revoke_role(
        rpc.AuthUserRevokeRoleRequest.FromString(body)
    ),
    CommandKind.ROLE_ADD: lambda auth_store, body: auth_store.add_role(rpc.AuthRoleAddRequest.FromString(body).name),
    CommandKind.ROLE_DELETE: lambda auth_store, body: auth_store.delete_role(
        rpc.AuthRoleDeleteRequest.FromString(body).role
    ),
    CommandKind.ROLE_GRANT_PERMISSION: lambda auth_store, body: auth_store.grant_permission(
        rpc.AuthRoleGrantPermissionRequest.FromString(body)
    ),
    CommandKind.ROLE_REVOKE_PERMISSION: lambda auth_store, body: auth_store.revoke_permission(
        rpc.AuthRoleRevokePermissionRequest.FromString(body)
    ),
}
"""All changes except the assignments of tokens, which also need the index of their entry."""

AUTH_READS: Final[dict[int, AuthRead]] = {
    ReadKind.AUTH_STATUS: lambda auth_store, _: auth_store.status(),
    ReadKind.USER_GET: lambda auth_store, body: auth_store.show_user(rpc.AuthUserGetRequest.FromString(body).name),
    ReadKind.USER_LIST: lambda auth_store, _: auth_store.show_users(),
    ReadKind.ROLE_GET: lambda auth_store, body: auth_store.show_role(rpc.AuthRoleGetRequest.FromString(body).role),
    ReadKind.ROLE_LIST: lambda auth_store, _: auth_store.show_roles(),
}
"""Reads for clients; their responses need a header."""


def users_and_roles(auth_store: AuthStore) -> bytes:
    """Return the response to `USERS_AND_ROLES`: the names of each user's roles, and each role as protobuf."""
    users = {name: list(user.roles) for name, user in auth_store.users.items()}
    packed: bytes = msgpack.packb((users, {name: role.SerializeToString() for name, role in auth_store.roles.items()}))
    return packed


def credentials(auth_store: AuthStore, body: bytes) -> bytes:
    """Return the response to `CREDENTIALS`: the auth revision and the user's password hash."""
    packed: bytes = msgpack.packb((auth_store.revision, auth_store.password_hash(body.decode())))
    return packed
