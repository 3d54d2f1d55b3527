"""Users, roles and permissions, and whether a user may do something."""

import asyncio
from typing import Any, Final

from actd import AsyncClient, Permission
from dashboard.keys.text import range_text
from protocol.documents.usage import key_text

ROOT: Final = "root"
"""The role that is allowed to do everything."""
FROM_KEY: Final = b"\0"


async def read_access(client: AsyncClient) -> dict[str, Any]:
    status = await client.auth.status()
    users, roles = await client.auth.users(), await client.auth.roles()
    roles_of_users = await asyncio.gather(*(client.auth.user_roles(user) for user in users))
    permissions = await asyncio.gather(*(client.auth.role_permissions(role) for role in roles))
    return {
        "is_enabled": status.enabled,
        "users": [{"name": user, "roles": found} for user, found in zip(users, roles_of_users, strict=True)],
        "roles": [
            {"name": role, "permissions": [described(permission) for permission in found]}
            for role, found in zip(roles, permissions, strict=True)
        ],
    }


def described(permission: Permission) -> dict[str, str]:
    return {"kind": permission.kind, "range": range_text(permission.key, permission.range_end)}


def covers(permission: Permission, action: str, key: bytes) -> bool:
    """Return whether a permission allows to "read" or "write" a key."""
    if permission.kind not in (action, "readwrite"):
        return False
    if not permission.range_end:
        return key == permission.key
    return permission.key <= key and (permission.range_end == FROM_KEY or key < permission.range_end)


async def check(client: AsyncClient, user: str, action: str, key: bytes) -> tuple[bool, str]:
    """Return whether a user may "read" or "write" a key, and why."""
    if not (await client.auth.status()).enabled:
        return True, "Authentication is disabled, so everybody may do everything."
    roles = await client.auth.user_roles(user)
    if ROOT in roles:
        return True, f"{user} has the role root."
    for role in roles:
        for permission in await client.auth.role_permissions(role):
            if covers(permission, action, key):
                text = range_text(permission.key, permission.range_end)
                return True, f"The role {role} has the permission {permission.kind} on {text}."
    return False, f"No role of {user} allows to {action} {key_text(key)}."
