"""`/v2/auth`: users and roles, which both APIs share, and whether authentication is enabled.

A change of a user or role becomes several v3 requests. All are checked before the first, and those that follow the
creation or the new password are in one log entry. So a failure can leave a new user without roles, or a new role
without permissions, but nobody has rights that the request does not give.

The v2 API shows a role as two lists of patterns instead of v3's key ranges. A pattern is a key, or with `*` at its end
a prefix. Keys begin with the name of the v2 key space, which is normally empty; patterns do not have it.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message
from starlette.responses import Response

from actors.gateway.apis.v2.page import Accounts, PageError, PageRequest, invalid_json, json_page, unknown_page
from protocol.caller import ROOT
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import Permission
from storage.auth.permissions import V2_GUEST
from storage.key_ranges import prefix_end

_GUEST: Final = "guest"
_ALL_KEYS: Final = (b"\x00", b"\x00")
_EVERYTHING: Final = "/*"
RequestRange = tuple[bytes, bytes]
"""`key` and `range_end` of a permission."""

_AUTH = "/etcdserverpb.Auth/"


class Patterns(NamedTuple):
    """What a role can read and write."""

    read: frozenset[str] = frozenset()
    write: frozenset[str] = frozenset()

    def as_json(self) -> Any:
        return {"kv": {"read": sorted(self.read), "write": sorted(self.write)}}


def translated(role: str) -> str:
    """Return the name in the other API. `guest` has the name `V2_GUEST` in v3, and the reverse."""
    return {_GUEST: V2_GUEST, V2_GUEST: _GUEST}.get(role, role)


def show_role(name: str, permissions: Iterable[Permission], key_space: bytes) -> Any:
    """Return the JSON value of a role with its v3 name."""
    everything = frozenset((_EVERYTHING,))
    patterns = Patterns(everything, everything) if name == ROOT else patterns_of(permissions, key_space)
    return {"role": translated(name), "permissions": patterns.as_json()}


def patterns_of(permissions: Iterable[Permission], key_space: bytes) -> Patterns:
    read, write = set(), set()
    for permission in permissions:
        pattern = _pattern((permission.key, permission.range_end), key_space)
        if permission.permType in (Permission.READ, Permission.READWRITE):
            read.add(pattern)
        if permission.permType in (Permission.WRITE, Permission.READWRITE):
            write.add(pattern)
    return Patterns(frozenset(read), frozenset(write))


def changes(
    role: str, permissions: Iterable[Permission], wanted: Patterns, key_space: bytes
) -> list[rpc.AuthRoleGrantPermissionRequest | rpc.AuthRoleRevokePermissionRequest]:
    """Return the requests that give a role with these permissions the patterns `wanted`."""
    permissions = list(permissions)
    old = patterns_of(permissions, key_space)
    ranges = {_pattern(each, key_space): each for each in ((known.key, known.range_end) for known in permissions)}
    requests: list[rpc.AuthRoleGrantPermissionRequest | rpc.AuthRoleRevokePermissionRequest] = []
    for pattern in sorted(old.read | old.write | wanted.read | wanted.write):
        reads, writes = pattern in wanted.read, pattern in wanted.write
        if (reads, writes) == (pattern in old.read, pattern in old.write):
            continue
        key, range_end = ranges.get(pattern) or _range(pattern, key_space)
        if reads or writes:
            kind = Permission.READWRITE if reads and writes else Permission.READ if reads else Permission.WRITE
            permission = Permission(permType=kind, key=key, range_end=range_end)
            requests.append(rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission))
        else:
            requests.append(rpc.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=range_end))
    return requests


def _pattern(key_range: RequestRange, key_space: bytes) -> str:
    """Return the pattern of a range. A range that has none, or is not in the key space, is shown as `etcdctl` does."""
    key, range_end = key_range
    if key_range == _ALL_KEYS:
        return "*"
    text = key.removeprefix(key_space).decode("utf-8", "replace")
    if key.startswith(key_space) and range_end in (b"", prefix_end(key)):
        return f"{text}*" if range_end else text
    return f"[{key.decode('utf-8', 'replace')}, {range_end.decode('utf-8', 'replace')})"


def _range(pattern: str, key_space: bytes) -> RequestRange:
    key = key_space + pattern.removesuffix("*").encode()
    if not key:
        return _ALL_KEYS
    return key, prefix_end(key) if pattern.endswith("*") else b""


async def serve_auth(request: PageRequest) -> Response:
    page, *names = request.names[1:] or [""]
    if page == "enable" and not names:
        return await _serve_enable(request)
    if page not in ("users", "roles"):
        return unknown_page()
    if len(names) > 1:
        raise PageError(400, "Invalid path")
    request.allow(*(("GET", "PUT", "DELETE") if names else ("GET",)))
    await request.require_root()
    accounts = await request.read_accounts()
    if page == "users":
        return await _serve_user(request, accounts, names[0]) if names else _list_users(request, accounts)
    if names:
        return await _serve_role(request, accounts, translated(names[0]))
    shown = [_show_role(request, accounts, name) for name in {ROOT, *accounts.roles}]
    return json_page({"roles": sorted(shown, key=lambda role: str(role["role"]))})


async def _serve_enable(request: PageRequest) -> Response:
    request.allow("GET", "PUT", "DELETE")
    request.is_permitted = request.method == "GET"
    if not request.is_permitted:
        await request.require_root()
    status = await request.call(_AUTH + "AuthStatus", rpc.AuthStatusRequest())
    is_enabled = rpc.AuthStatusResponse.FromString(status).enabled
    if request.method == "GET":
        return json_page({"enabled": is_enabled})
    if is_enabled == (request.method == "PUT"):
        raise _error(409, "already enabled" if is_enabled else "already disabled")
    if is_enabled:
        await request.call(_AUTH + "AuthDisable", rpc.AuthDisableRequest())
        return _done()
    accounts = await request.read_accounts()
    if ROOT not in accounts.users:
        raise _error(409, "No root user available, please create one")
    steps: list[tuple[str, Message]] = [(_AUTH + "AuthEnable", rpc.AuthEnableRequest())]
    if V2_GUEST not in accounts.roles:
        steps.insert(0, (_AUTH + "RoleAdd", rpc.AuthRoleAddRequest(name=V2_GUEST)))
    if ROOT not in accounts.users[ROOT]:
        steps.insert(0, _grant(ROOT, ROOT))
    await request.call_all(steps)
    return _done()


# --- users -----------------------------------------------------------------------------------------


def _list_users(request: PageRequest, accounts: Accounts) -> Response:
    roles = {name: _show_role(request, accounts, name) for name in {ROOT, *accounts.roles}}
    users = [_show_user(name, roles, accounts) for name in sorted(accounts.users, key=str.encode)]
    return json_page({"users": users})


async def _serve_user(request: PageRequest, accounts: Accounts, name: str) -> Response:
    if request.method == "PUT":
        return await _put_user(request, accounts, name)
    if request.method == "DELETE":
        errors = {
            ErrorCode.USER_NOT_FOUND: _error(404, f"User {name} does not exist"),
            ErrorCode.INVALID_AUTH_MANAGEMENT: _error(403, "Cannot delete root user while auth is enabled."),
        }
        await request.call(_AUTH + "UserDelete", rpc.AuthUserDeleteRequest(name=name), errors)
        return _done()
    if name not in accounts.users:
        raise _error(404, f"User {name} does not exist.")
    roles = {role: _show_role(request, accounts, role) for role in accounts.users[name]}
    return json_page(_show_user(name, roles, accounts))


def _show_user(name: str, roles: dict[str, Any], accounts: Accounts) -> Any:
    """Return the JSON value of a user, with the JSON values of its roles."""
    shown = [roles[role] for role in accounts.users[name] if role in roles]
    return {"user": name, "roles": shown} if shown else {"user": name}


async def _put_user(request: PageRequest, accounts: Accounts, name: str) -> Response:
    """Create a user, or change its password and roles."""
    body = request.read_json()
    password = _text(body, "password")
    given, granted, revoked = (
        [translated(role) for role in _texts(body, field)] for field in ("roles", "grant", "revoke")
    )
    if _text(body, "user") != name:
        raise PageError(400, "User JSON name does not match the name in the URL")
    if given and (granted or revoked):
        raise PageError(400, "User JSON contains both roles and grant/revoke")
    old = accounts.users.get(name)
    if old is None:
        if granted or revoked:
            raise _error(404, f"User {name} does not exist.")
        if not password:
            raise _error(400, f"Cannot create user {name} with an empty password")
        wanted = {*given, ROOT} if name == ROOT else set(given)
    else:
        if given:
            raise _error(409, f"User {name} already exists.")
        wanted = _merge_roles(name, old, granted, revoked)
        if not password and wanted == set(old):
            raise _error(400, "User not updated. Use grant/revoke/password to update the user.")
    for role in sorted(wanted - {ROOT, *accounts.roles}):
        raise _error(404, f"Role {translated(role)} does not exist.")
    if old is None:
        await request.call(_AUTH + "UserAdd", rpc.AuthUserAddRequest(name=name, password=password))
    elif password:
        change = rpc.AuthUserChangePasswordRequest(name=name, password=password)
        await request.call(_AUTH + "UserChangePassword", change)
    revocations = [rpc.AuthUserRevokeRoleRequest(name=name, role=role) for role in sorted(set(old or ()) - wanted)]
    await request.call_all(
        [(_AUTH + "UserRevokeRole", each) for each in revocations]
        + [_grant(name, role) for role in sorted(wanted - set(old or ()))]
    )
    status = 201 if old is None and not given else 200  # as etcd
    return json_page({"user": name, "roles": sorted(map(translated, wanted))}, status)


def _merge_roles(name: str, old: list[str], granted: list[str], revoked: list[str]) -> set[str]:
    wanted = set(old)
    for role in granted:
        if role in wanted:
            raise _error(409, f"Granting duplicate role {translated(role)} for user {name}")
        wanted.add(role)
    for role in revoked:
        if role not in wanted:
            raise _error(409, f"Revoking ungranted role {translated(role)} for user {name}")
        wanted.remove(role)
    return {*wanted, ROOT} if name == ROOT else wanted


def _grant(user: str, role: str) -> tuple[str, Message]:
    return _AUTH + "UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role=role)


# --- roles -----------------------------------------------------------------------------------------


async def _serve_role(request: PageRequest, accounts: Accounts, name: str) -> Response:
    if request.method == "GET":
        return json_page(_show_role(request, accounts, name))
    if request.method == "PUT":
        return await _put_role(request, accounts, name)
    _refuse_root(name)
    errors = {ErrorCode.ROLE_NOT_FOUND: _error(404, f"Role {translated(name)} doesn't exist.")}
    await request.call(_AUTH + "RoleDelete", rpc.AuthRoleDeleteRequest(role=name), errors)
    return _done()


async def _put_role(request: PageRequest, accounts: Accounts, name: str) -> Response:
    """Create a role, or change its patterns."""
    body = request.read_json()
    given, granted, revoked = (_patterns(body, field) for field in ("permissions", "grant", "revoke"))
    if translated(_text(body, "role")) != name:
        raise PageError(400, "Role JSON name does not match the name in the URL")
    is_new = not any((*granted, *revoked))
    if not is_new and any(given):
        raise PageError(400, "Role JSON contains both permissions and grant/revoke")
    _refuse_root(name)
    if is_new:
        errors = {ErrorCode.ROLE_ALREADY_EXISTS: _error(409, f"Role {translated(name)} already exists.")}
        await request.call(_AUTH + "RoleAdd", rpc.AuthRoleAddRequest(name=name), errors)
        old, wanted = [], given
    else:
        old = _permissions_of(accounts, name)
        shown = patterns_of(old, request.key_space)
        for field, before, added in zip(Patterns._fields, shown, granted, strict=True):
            for pattern in sorted(before & added):
                raise _error(409, f"Granting duplicate {field} permission {pattern}")
        wanted = Patterns((shown.read | granted.read) - revoked.read, (shown.write | granted.write) - revoked.write)
        if wanted == shown:
            raise _error(400, "Role not updated. Use grant/revoke to update the role.")
    steps = []
    for change in changes(name, old, wanted, request.key_space):
        is_grant = isinstance(change, rpc.AuthRoleGrantPermissionRequest)
        steps.append((_AUTH + ("RoleGrantPermission" if is_grant else "RoleRevokePermission"), change))
    await request.call_all(steps)
    return json_page({"role": translated(name), "permissions": wanted.as_json()}, 201 if is_new else 200)


def _refuse_root(role: str) -> None:
    if role == ROOT:
        raise _error(403, f"Cannot modify role {role}: is root role.")


def _show_role(request: PageRequest, accounts: Accounts, name: str) -> Any:
    """Return the JSON value of a role. The role root works also if nobody has created it."""
    return show_role(name, [] if name == ROOT else _permissions_of(accounts, name), request.key_space)


def _permissions_of(accounts: Accounts, role: str) -> list[Permission]:
    if role not in accounts.roles:
        raise _error(404, f"Role {translated(role)} does not exist.")
    return accounts.roles[role]


# --- fields of JSON objects ------------------------------------------------------------------------


def _text(value: dict[str, Any], name: str) -> str:
    text = value.get(name) or ""
    if not isinstance(text, str):
        raise invalid_json()
    return text


def _texts(value: dict[str, Any], name: str) -> list[str]:
    texts = value.get(name) or []
    if not isinstance(texts, list) or not all(isinstance(text, str) and text for text in texts):
        raise invalid_json()
    return texts


def _patterns(value: dict[str, Any], name: str) -> Patterns:
    for field in (name, "kv"):
        value = value.get(field) or {}
        if not isinstance(value, dict):
            raise invalid_json()
    return Patterns(frozenset(_texts(value, "read")), frozenset(_texts(value, "write")))


def _error(status: int, text: str) -> PageError:
    return PageError(status, f"auth: {text}")


def _done() -> Response:
    return Response(media_type="application/json")
