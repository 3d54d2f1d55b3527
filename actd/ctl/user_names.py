"""The names for which `actd user` has made certificates. Those outlive their user, and would work for the next one."""

from typing import Final

from actd import Client, RequestRefused

NAMES_ROLE: Final = "actd:users"
"""Nobody has it. Its keys are the names that were given out, because a user's own role is often deleted with it."""


def noted_names(client: Client) -> set[str]:
    noted = client.auth.role_permissions(NAMES_ROLE) if NAMES_ROLE in client.auth.roles() else ()
    return {each.key.decode(errors="replace") for each in noted}


def check_never_deleted(client: Client, name: str) -> None:
    """Raise `RequestRefused` if a deleted user had this name and a certificate."""
    has_trace = name in noted_names(client) or f"user:{name}" in client.auth.roles()
    if has_trace and name not in client.auth.users():
        raise RequestRefused(
            f"a user {name} was deleted, and every copy of its credentials would work for the new one; choose another "
            "name, or see docs/security.md: A deleted user"
        )
