"""`client.auth`: users, roles and permissions."""

from typing import Final, Literal

from actd import protobuf
from actd._driver import Asyncio, Blocking, Driver, shared
from actd.calls import Call, Key, as_bytes, prefix_range, revision_of, without_header
from actd.results import AuthStatusResult, Permission, Result
from protocol import rpcs

PermissionKind = Literal["read", "write", "readwrite"]
KINDS: Final[tuple[PermissionKind, ...]] = ("read", "write", "readwrite")
"""By their numbers in etcd's protobuf."""


def _text(number: int, value: str) -> bytes:
    return protobuf.blob(number, value.encode())


def _read_done(body: bytes) -> Result:
    return Result(revision=revision_of(protobuf.decode(protobuf.COMPACT, body)))


def _read_names(body: bytes) -> tuple[str, ...]:
    return tuple(protobuf.decode(protobuf.NAMES, body).get("names", ()))


def _read_status(body: bytes) -> AuthStatusResult:
    fields = protobuf.decode(protobuf.AUTH_STATUS, body)
    return AuthStatusResult(revision=revision_of(fields), **without_header(fields))


def _read_role(body: bytes) -> tuple[Permission, ...]:
    found = protobuf.decode(protobuf.ROLE, body).get("permissions", ())
    return tuple(_permission(**fields) for fields in found)


def _permission(kind: int = 0, key: bytes = b"", range_end: bytes = b"") -> Permission:
    return Permission(kind=KINDS[kind] if kind < len(KINDS) else "read", key=key, range_end=range_end)


def _done(number: int, body: bytes = b"") -> Call[Result]:
    return Call(number, body, _read_done, False)


def _grant(name: str, kind: PermissionKind, key: Key, range_end: Key) -> Call[Result]:
    keys = protobuf.blob(2, as_bytes(key)) + protobuf.blob(3, as_bytes(range_end))
    return _done(
        rpcs.ROLE_GRANT_PERMISSION, _text(1, name) + protobuf.message(2, protobuf.integer(1, KINDS.index(kind)) + keys)
    )


class _Auth:
    """The Auth service. All methods raise `RequestRefused` with etcd's error text."""

    def __init__(self, driver: Driver) -> None:
        self._call = driver.call

    @shared
    async def enable(self) -> Result:
        """Enable authentication. The user `root` must have the role `root`."""
        return await self._call(_done(rpcs.AUTH_ENABLE))

    @shared
    async def disable(self) -> Result:
        """Disable authentication: every client has all permissions."""
        return await self._call(_done(rpcs.AUTH_DISABLE))

    @shared
    async def status(self) -> AuthStatusResult:
        """Return whether authentication is enabled, and the auth revision."""
        return await self._call(Call(rpcs.AUTH_STATUS, b"", _read_status, True))

    @shared
    async def user_add(self, name: str, password: str = "", *, no_password: bool = False) -> Result:
        """Add a user. A user without a password authenticates with a client certificate."""
        options = protobuf.message(3, protobuf.integer(1, 1)) if no_password or not password else b""  # or "" logs in
        return await self._call(_done(rpcs.USER_ADD, _text(1, name) + _text(2, password) + options))

    @shared
    async def user_roles(self, name: str) -> tuple[str, ...]:
        """Return the roles of a user."""
        return await self._call(Call(rpcs.USER_GET, _text(1, name), _read_names, True))

    @shared
    async def users(self) -> tuple[str, ...]:
        """Return the users."""
        return await self._call(Call(rpcs.USER_LIST, b"", _read_names, True))

    @shared
    async def user_delete(self, name: str) -> Result:
        """Delete a user."""
        return await self._call(_done(rpcs.USER_DELETE, _text(1, name)))

    @shared
    async def user_change_password(self, name: str, password: str) -> Result:
        """Change the password of a user. Its tokens become invalid. Raise `ValueError` for an empty one."""
        if not password:
            raise ValueError("the password is empty, so everybody could log in")
        return await self._call(_done(rpcs.USER_CHANGE_PASSWORD, _text(1, name) + _text(2, password)))

    @shared
    async def user_grant_role(self, name: str, role: str) -> Result:
        """Grant a role to a user."""
        return await self._call(_done(rpcs.USER_GRANT_ROLE, _text(1, name) + _text(2, role)))

    @shared
    async def user_revoke_role(self, name: str, role: str) -> Result:
        """Revoke a role from a user."""
        return await self._call(_done(rpcs.USER_REVOKE_ROLE, _text(1, name) + _text(2, role)))

    @shared
    async def role_add(self, name: str) -> Result:
        """Add a role."""
        return await self._call(_done(rpcs.ROLE_ADD, _text(1, name)))

    @shared
    async def role_permissions(self, name: str) -> tuple[Permission, ...]:
        """Return the permissions of a role."""
        return await self._call(Call(rpcs.ROLE_GET, _text(1, name), _read_role, True))

    @shared
    async def roles(self) -> tuple[str, ...]:
        """Return the roles."""
        return await self._call(Call(rpcs.ROLE_LIST, b"", _read_names, True))

    @shared
    async def role_delete(self, name: str) -> Result:
        """Delete a role and revoke it from all users."""
        return await self._call(_done(rpcs.ROLE_DELETE, _text(1, name)))

    @shared
    async def role_grant(self, name: str, kind: PermissionKind, key: Key, range_end: Key = b"") -> Result:
        """Grant a role "read", "write" or "readwrite" permission on a key or on `[key, range_end)`."""
        return await self._call(_grant(name, kind, key, range_end))

    @shared
    async def role_grant_prefix(self, name: str, kind: PermissionKind, prefix: Key) -> Result:
        """Grant a role a permission on all keys that begin with `prefix`."""
        return await self._call(_grant(name, kind, *prefix_range(prefix)))

    @shared
    async def role_revoke(self, name: str, key: Key, range_end: Key = b"") -> Result:
        """Revoke the permission of a role on exactly this key or range."""
        return await self._call(
            _done(
                rpcs.ROLE_REVOKE_PERMISSION,
                _text(1, name) + protobuf.blob(2, as_bytes(key)) + protobuf.blob(3, as_bytes(range_end)),
            )
        )


class Auth(_Auth, Blocking):
    """The Auth service of a blocking client."""


class AsyncAuth(_Auth, Asyncio):
    """The Auth service of an asyncio client."""
