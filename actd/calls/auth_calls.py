"""One function per RPC of the Auth service, as in `actd.calls.kv_calls`. `client.auth` has a method for each."""

from typing import Any, Final, Literal

from actd.calls import protobuf
from actd.calls.call import FROM_KEY, Call, Key, as_bytes, prefix_end
from actd.results import AuthStatusResult, Permission, Result

PermissionKind = Literal["read", "write", "readwrite"]
KINDS: Final[tuple[PermissionKind, ...]] = ("read", "write", "readwrite")
"""By their numbers in etcd's protobuf."""


def _text(number: int, value: str) -> bytes:
    return protobuf.blob(number, value.encode())


def _read_done(body: bytes) -> Result:
    return Result(revision=protobuf.decode(protobuf.COMPACT, body).get("header", {}).get("revision", 0))


def _read_token(body: bytes) -> str:
    token: str = protobuf.decode(protobuf.AUTHENTICATED, body).get("token", "")
    return token


def _read_names(body: bytes) -> tuple[str, ...]:
    return tuple(protobuf.decode(protobuf.NAMES, body).get("names", ()))


def _read_status(body: bytes) -> AuthStatusResult:
    fields = protobuf.decode(protobuf.AUTH_STATUS, body)
    header = fields.pop("header", {})
    return AuthStatusResult(revision=header.get("revision", 0), **fields)


def _read_role(body: bytes) -> tuple[Permission, ...]:
    found = protobuf.decode(protobuf.ROLE, body).get("permissions", ())
    return tuple(_permission(**fields) for fields in found)


def _permission(kind: int = 0, key: bytes = b"", range_end: bytes = b"") -> Permission:
    return Permission(kind=KINDS[kind] if kind < len(KINDS) else "read", key=key, range_end=range_end)


def _done(number: int, body: bytes = b"") -> Call[Result]:
    return Call(number, body, _read_done, False)


def authenticate(user: str, password: str) -> Call[str]:
    """Log in. The response is a token. Not repeatable: `Login` starts a new attempt instead."""
    return Call(23, _text(1, user) + _text(2, password), _read_token, False)


def enable() -> Call[Result]:
    """Enable authentication. The user `root` must have the role `root`."""
    return _done(20)


def disable() -> Call[Result]:
    """Disable authentication: every client has all permissions."""
    return _done(21)


def status() -> Call[AuthStatusResult]:
    """Return whether authentication is enabled, and the auth revision."""
    return Call(22, b"", _read_status, True)


def user_add(name: str, password: str = "", *, no_password: bool = False) -> Call[Result]:
    """Add a user. A user without a password authenticates with a client certificate."""
    options = protobuf.message(3, protobuf.integer(1, 1)) if no_password else b""
    return _done(24, _text(1, name) + _text(2, password) + options)


def user_roles(name: str) -> Call[tuple[str, ...]]:
    """Return the roles of a user."""
    return Call(25, _text(1, name), _read_names, True)


def users() -> Call[tuple[str, ...]]:
    """Return the users."""
    return Call(26, b"", _read_names, True)


def user_delete(name: str) -> Call[Result]:
    """Delete a user."""
    return _done(27, _text(1, name))


def user_change_password(name: str, password: str) -> Call[Result]:
    """Change the password of a user. Its tokens become invalid."""
    return _done(28, _text(1, name) + _text(2, password))


def user_grant_role(name: str, role: str) -> Call[Result]:
    """Grant a role to a user."""
    return _done(29, _text(1, name) + _text(2, role))


def user_revoke_role(name: str, role: str) -> Call[Result]:
    """Revoke a role from a user."""
    return _done(30, _text(1, name) + _text(2, role))


def role_add(name: str) -> Call[Result]:
    """Add a role."""
    return _done(31, _text(1, name))


def role_permissions(name: str) -> Call[tuple[Permission, ...]]:
    """Return the permissions of a role."""
    return Call(32, _text(1, name), _read_role, True)


def roles() -> Call[tuple[str, ...]]:
    """Return the roles."""
    return Call(33, b"", _read_names, True)


def role_delete(name: str) -> Call[Result]:
    """Delete a role and revoke it from all users."""
    return _done(34, _text(1, name))


def role_grant(name: str, kind: PermissionKind, key: Key, range_end: Key = b"") -> Call[Result]:
    """Grant a role "read", "write" or "readwrite" permission on a key or on `[key, range_end)`."""
    permission: Any = (
        protobuf.integer(1, KINDS.index(kind)) + protobuf.blob(2, as_bytes(key)) + protobuf.blob(3, as_bytes(range_end))
    )
    return _done(35, _text(1, name) + protobuf.message(2, permission))


def role_grant_prefix(name: str, kind: PermissionKind, prefix: Key) -> Call[Result]:
    """Grant a role a permission on all keys that begin with `prefix`."""
    first = as_bytes(prefix)
    return role_grant(name, kind, first or FROM_KEY, prefix_end(first))


def role_revoke(name: str, key: Key, range_end: Key = b"") -> Call[Result]:
    """Revoke the permission of a role on exactly this key or range."""
    return _done(36, _text(1, name) + protobuf.blob(2, as_bytes(key)) + protobuf.blob(3, as_bytes(range_end)))
