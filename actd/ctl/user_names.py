"""The names for which `actd user` has made certificates. Those outlive their user, and would work for the next one."""

from contextlib import suppress
from typing import Final

from actd import AlreadyExists, Client, RequestRefused

NAMES_ROLE: Final = "actd:users"
"""Nobody has it. Its keys are the names that were given out, because a user's own role is often deleted with it."""


def role_of(name: str) -> str:
    """Return the role that each user with a certificate has. One that is deleted and made again has lost it."""
    return f"user:{name}"


def _noted(client: Client) -> set[str]:
    noted = client.auth.role_permissions(NAMES_ROLE) if NAMES_ROLE in client.auth.roles() else ()
    return {each.key.decode(errors="replace") for each in noted}


def check_never_deleted(client: Client, name: str) -> None:
    """Raise `RequestRefused` if a deleted user had this name and a certificate, and no user has it now."""
    has_trace = name in _noted(client) or role_of(name) in client.auth.roles()
    if has_trace and name not in client.auth.users():
        raise RequestRefused(
            f"a user {name} was deleted, and every copy of its credentials would work for the new one; choose another "
            "name, or see docs/security.md: A deleted user"
        )


def check_not_made_again(client: Client, name: str) -> None:
    """Raise `RequestRefused` if an existing user can be the namesake of one that had a certificate."""
    role = role_of(name)
    has_trace = name in _noted(client) or (role in client.auth.roles() and client.auth.role_permissions(role))
    if has_trace and role not in client.auth.user_roles(name):
        raise RequestRefused(
            f"{name} lacks its role {role}. Unless that was only revoked, the user was deleted and made again, and "
            "every copy of the old credentials works for it; see docs/security.md: A deleted user"
        )


def claim_name(client: Client, name: str) -> None:
    """Note the name of a user that gets a certificate. If that is its first, give it its role before."""
    if name not in _noted(client) and name in client.auth.users():
        with suppress(AlreadyExists):
            client.auth.role_add(role_of(name))
        client.auth.user_grant_role(name, role_of(name))
    note_names(client, name)


def note_names(client: Client, *new: str) -> None:
    """Note the `new` names, and those that have only their role as a trace: release 0.3 noted none."""
    earlier = [each.removeprefix("user:") for each in client.auth.roles() if each.startswith("user:")]
    for name in sorted({*new, *earlier} - _noted(client) - {""}):
        with suppress(AlreadyExists):
            client.auth.role_add(NAMES_ROLE)
        client.auth.role_grant(NAMES_ROLE, "read", name)
