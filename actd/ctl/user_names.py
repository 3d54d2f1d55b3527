"""The names for which `actd user` has made certificates. Those outlive their user, and would work for the next one."""

from contextlib import suppress
from typing import Final

from actd import AlreadyExists, Client, RequestRefused

NAMES_ROLE: Final = "actd:users"
"""Nobody has it. Its keys are the names that were given out, because a user's own role is often deleted with it."""


def _noted(client: Client) -> set[str]:
    noted = client.auth.role_permissions(NAMES_ROLE) if NAMES_ROLE in client.auth.roles() else ()
    return {each.key.decode(errors="replace") for each in noted}


def check_never_deleted(client: Client, name: str) -> None:
    """Raise `RequestRefused` if a deleted user had this name and a certificate."""
    has_trace = name in _noted(client) or f"user:{name}" in client.auth.roles()
    if has_trace and name not in client.auth.users():
        raise RequestRefused(
            f"a user {name} was deleted, and every copy of its credentials would work for the new one; choose another "
            "name, or see docs/security.md: A deleted user"
        )


def note_names(client: Client, *new: str) -> None:
    """Note the `new` names, and those that have only their role as a trace: release 0.3 noted none."""
    earlier = [each.removeprefix("user:") for each in client.auth.roles() if each.startswith("user:")]
    for name in sorted({*new, *earlier} - _noted(client) - {""}):
        with suppress(AlreadyExists):
            client.auth.role_add(NAMES_ROLE)
        client.auth.role_grant(NAMES_ROLE, "read", name)
