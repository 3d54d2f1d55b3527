"""The commands `user`, `role` and `auth`."""

import os
import sys
from enum import StrEnum
from typing import Annotated

import typer

from actd.calls import FROM_KEY, describe_range, prefix_range
from actd.ctl.connection import Connection, with_connection
from actd.ctl.failure import Exit, Failure
from actd.ctl.keys import Key, Prefix
from actd.ctl.output import Yes, confirm, print_line
from actd.ctl.user_names import NAMES_ROLE, check_never_deleted, note_names

user = typer.Typer(
    help="Manage users. `actd user` makes one with a certificate.", no_args_is_help=True, rich_markup_mode=None
)
role = typer.Typer(help="Manage roles and their permissions.", no_args_is_help=True, rich_markup_mode=None)
auth = typer.Typer(help="Turn authentication on or off.", no_args_is_help=True, rich_markup_mode=None)
End = Annotated[str | None, typer.Option("--end", metavar="END", help="all keys from KEY up to, but without, END")]
FromKey = Annotated[bool, typer.Option("--from-key", help="KEY and all keys after it")]


class Right(StrEnum):
    """What a permission allows."""

    READ = "read"
    WRITE = "write"
    READWRITE = "readwrite"


def _new_password() -> str:
    if sys.stdin.isatty():
        return str(typer.prompt("New password", hide_input=True, confirmation_prompt=True, err=True))
    if not (password := sys.stdin.readline().rstrip("\r\n")):
        raise Failure("give the new password on standard input", Exit.USAGE)
    return password


def _range(key: str, end: str | None, *, is_prefix: bool, is_open: bool) -> tuple[bytes, bytes]:
    first = os.fsencode(key)
    if is_prefix + is_open + (end is not None) > 1 or (end is not None and os.fsencode(end) <= first):
        raise Failure("give only one of --prefix, --from-key, and an --end that is after KEY", Exit.USAGE)
    if not first and not is_prefix:
        raise Failure("KEY is empty; for all keys, give it with --prefix", Exit.USAGE)
    return prefix_range(first) if is_prefix else (first, FROM_KEY if is_open else os.fsencode(end or ""))


@user.command("list")
@with_connection
def list_users(connection: Connection) -> None:
    """Show each user with its roles."""
    with connection.client() as client:
        for name in client.auth.users():
            print_line(name, *client.auth.user_roles(name))


@user.command("add")
@with_connection
def add_user(
    connection: Connection,
    name: str,
    no_password: Annotated[bool, typer.Option("--no-password", help="it has only a certificate")] = False,
) -> None:
    """Add a user without roles. Its password is asked for, or read from standard input."""
    if ":" in name:
        raise Failure("give only the name: the password is asked for", Exit.USAGE)
    with connection.client() as client:
        check_never_deleted(client, name)
        client.auth.user_add(name, "" if no_password else _new_password(), no_password=no_password)


@user.command()
@with_connection
def passwd(connection: Connection, name: str) -> None:
    """Change a user's password, which ends its logins."""
    with connection.client() as client:
        client.auth.user_change_password(name, _new_password())


@user.command("delete")
@with_connection
def delete_user(connection: Connection, name: str, yes: Yes = False) -> None:
    """Delete a user."""
    with connection.client() as client:
        confirm(f"Delete the user {name} (roles: {', '.join(client.auth.user_roles(name)) or 'none'})?", yes)
        client.auth.user_delete(name)


@user.command("grant")
@with_connection
def grant_role(connection: Connection, name: str, role: str) -> None:
    """Give a user a role."""
    with connection.client() as client:
        client.auth.user_grant_role(name, role)


@user.command("revoke")
@with_connection
def revoke_role(connection: Connection, name: str, role: str) -> None:
    """Take a role from a user."""
    with connection.client() as client:
        client.auth.user_revoke_role(name, role)


@role.command("list")
@with_connection
def list_roles(connection: Connection) -> None:
    """Show each role with its permissions."""
    with connection.client() as client:
        for name in client.auth.roles():
            granted = client.auth.role_permissions(name)
            print_line(name, *(f"{each.kind} {describe_range(each.key, each.range_end)}" for each in granted))


@role.command("add")
@with_connection
def add_role(connection: Connection, name: str) -> None:
    """Add a role without permissions."""
    with connection.client() as client:
        client.auth.role_add(name)


@role.command("delete")
@with_connection
def delete_role(connection: Connection, name: str, yes: Yes = False) -> None:
    """Delete a role, and take it from its users."""
    if name == NAMES_ROLE:
        remedy = "to free one, see docs/security.md: A deleted user"
        raise Failure(f"{name} keeps the names of deleted users from being used again; {remedy}", Exit.REFUSED)
    with connection.client() as client:
        users = [each for each in client.auth.users() if name in client.auth.user_roles(each)]
        confirm(f"Delete the role {name} (users: {', '.join(users) or 'none'})?", yes)
        if name.startswith("user:"):
            note_names(client)
        client.auth.role_delete(name)


@role.command("grant")
@with_connection
def grant_permission(
    connection: Connection,
    name: str,
    right: Right,
    key: Key,
    end: End = None,
    from_key: FromKey = False,
    prefix: Prefix = False,
    yes: Yes = False,
) -> None:
    """Give a role a permission."""
    if prefix and not key:
        confirm(f"The prefix is empty. Give the role {name} ALL keys?", yes)
    with connection.client() as client:
        client.auth.role_grant(name, right.value, *_range(key, end, is_prefix=prefix, is_open=from_key))


@role.command("revoke")
@with_connection
def revoke_permission(
    connection: Connection, name: str, key: Key, end: End = None, from_key: FromKey = False, prefix: Prefix = False
) -> None:
    """Take a permission from a role."""
    with connection.client() as client:
        client.auth.role_revoke(name, *_range(key, end, is_prefix=prefix, is_open=from_key))


@auth.command()
@with_connection
def status(connection: Connection) -> None:
    """Show whether it is enabled."""
    with connection.client() as client:
        print_line("enabled" if client.auth.status().enabled else "disabled")


@auth.command()
@with_connection
def enable(connection: Connection, yes: Yes = False) -> None:
    """Demand a user of every client. The user root must have the role root."""
    with connection.client() as client:
        confirm("Refuse all clients without a user?", yes)
        client.auth.enable()


@auth.command()
@with_connection
def disable(connection: Connection, yes: Yes = False) -> None:
    """Check no permissions. Users and roles are kept."""
    with connection.client() as client:
        confirm("Let every client do everything?", yes)
        client.auth.disable()
