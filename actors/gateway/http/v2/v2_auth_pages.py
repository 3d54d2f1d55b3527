"""`/v2/auth`: users and roles, which both APIs share, and whether authentication is enabled.

A change of a user or role becomes several v3 requests. All are checked before the first, and those that follow the
creation or the new password are in one log entry. So a failure can leave a new user without roles, or a new role
without permissions, but nobody has rights that the request does not give.
"""

from typing import Any

from google.protobuf.message import Message
from starlette.responses import Response

from actors.gateway.http.v2.v2_page_helpers import (
    Accounts,
    PageError,
    PageRequest,
    invalid_json,
    json_page,
    unknown_page,
)
from actors.gateway.http.v2.v2_role_patterns import Patterns, changes, patterns_of, show_role, translated
from protocol.errors import ErrorCode
from protocol.log_entries.caller_identity import ROOT
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import Permission
from storage.auth.v2_permissions import V2_GUEST

_AUTH = "/etcdserverpb.Auth/"


async def serve_auth(request: PageRequest) -> Response:
    """Respond to a request for `/v2/auth/...`."""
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
