"""Makes a user with a certificate and rights on a prefix: `actd user NAME --prefix /app/`, on any member.

The credentials are in `DIR/users/NAME/`, where the node keeps them valid; `actd renew` does that for a copy on another
machine. The rights are those of the role `user:NAME`. Run the command again to add more.
Without `--prefix`, an existing user only gets credentials, also in a cluster that follows.
The name of a deleted user is refused, because its old certificates would be valid for the new one.
"""

import os
import re
from typing import Annotated, Final

import typer

from actd import Client
from actd.calls import FROM_KEY, describe_range, prefix_range
from actd.ctl.user_names import check_never_deleted, check_not_made_again, claim_name, role_of
from commands.command import Command
from commands.pki import console
from protocol.caller import ROOT
from protocol.errors import ConfigError
from protocol.files import exists

CALL_S_MAX: Final = 15.0
UNLESS_ROTATED: Final = "unless they have expired, or `actd rotate --grace 0s` has followed its deletion"

app = Command("user", __doc__)


def _check_no_other_write(client: Client, name: str, ranges: list[tuple[bytes, bytes]]) -> None:
    """Raise `ConfigError` if the user could still write there: rights add up, and only an equal one is replaced."""
    for role in client.auth.user_roles(name):
        for each in client.auth.role_permissions(role) if role != ROOT else ():
            end = each.range_end or each.key + b"\0"
            overlaps = any(each.key < last and (end == FROM_KEY or first < end) for first, last in ranges)
            if overlaps and each.kind != "read" and (role != role_of(name) or (each.key, end) not in ranges):
                keys = describe_range(each.key, each.range_end)
                raise ConfigError(f"the role {role} lets {name} write {keys}; change that with `actdctl role` first")
        if role == ROOT:
            raise ConfigError(f"{name} has the role root; take it with `actdctl user revoke` first")


@app.command()
def main(
    name: Annotated[str, typer.Argument(help="the user's name")],
    prefix: Annotated[
        list[str] | None, typer.Option(help="the user can read and write the keys that begin with it; can be repeated")
    ] = None,
    read_only: Annotated[bool, typer.Option("--read-only", help="the user can only read these keys")] = False,
    node_dir: console.Directory = None,
) -> None:
    """Make a user, or give an existing one more rights and new credentials."""
    if name == ROOT or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}", name):
        raise ConfigError(f"{name!r}: give a name other than root, of at most 64 letters, digits and . _ @ -")
    if not all(prefix or ()):
        raise ConfigError("--prefix is empty, which would allow all keys; give one such as /app/")
    if read_only and not prefix:
        raise ConfigError("--read-only needs each --prefix that it is for; `actdctl role list` shows them")
    node, role = console.open_directory(node_dir), role_of(name)
    node.authorities()  # before the cluster is changed
    node.check_renewable()
    with node.client(CALL_S_MAX) as client:
        if not prefix and name not in client.auth.users():
            raise ConfigError(f"there is no user {name}; give --prefix, or make it in the source that this one follows")
        if read_only and name in client.auth.users():
            _check_no_other_write(client, name, [prefix_range(os.fsencode(each)) for each in prefix or ()])
        if is_new := name not in client.auth.users():
            check_never_deleted(client, name)
            client.auth.user_add(name, no_password=True)  # first, so that a trace without it is that of a deleted user
        check_not_made_again(client, name)
        if not prefix and client.member_status().is_following:
            node.unnoted.mkdir(exist_ok=True)
            (node.unnoted / name).touch()
        else:
            claim_name(client, name)
        for each in prefix or ():
            client.auth.role_grant_prefix(role, "read" if read_only else "readwrite", os.fsencode(each))
        members = client.members()
        if not client.auth.status().enabled:
            typer.echo(f"Authentication is OFF, so {name} can do EVERYTHING until it is on; see `actdctl doctor`.")
    credentials = node.credentials(name)
    if node.has_namesake(name) or (is_new and (exists(credentials.certificate) or exists(node.retired / name))):
        credentials.certificate.unlink(missing_ok=True)  # the new user gets a key of its own
        typer.echo(f"An earlier user had this name. Copies of its credentials work again, {UNLESS_ROTATED}.")
    credentials.path.mkdir(exist_ok=True, mode=0o700)
    node.renew()
    if name in node.user_failures:
        raise ConfigError(f"{node.user_failures[name]}; move that folder away, and repeat the command")
    node.remember(members)
    rights = "read" if read_only else "read and write"
    rights = rights if is_new else f"now {rights}"
    granted = f"{name} can {rights} the keys that begin with {', '.join(prefix)}. " if prefix else ""
    typer.echo(f"{granted}To use actdctl or etcdctl as {name}:\n")
    typer.echo(f"    {console.login_line(node, credentials)}\n")
    typer.echo("For another machine, copy that directory, and run `actd renew DIRECTORY` there now and once a day.")


if __name__ == "__main__":
    app()
