"""Makes a user with a certificate and rights on a prefix: `actd user NAME --prefix /app/`, on any member.

The credentials are in `DIR/users/NAME/`, where the node keeps them valid; `actd renew` does that for a copy on another
machine. The rights are those of the role `user:NAME`. Run the command again to add more.
"""

import os
import re
from contextlib import suppress
from typing import Annotated, Final

import typer

from actd import AlreadyExists
from protocol.caller import ROOT
from protocol.errors import ConfigError
from tools.command import Command
from tools.pki import console

CALL_S_MAX: Final = 15.0

app = Command("user", __doc__)


@app.command()
def main(
    name: Annotated[str, typer.Argument(help="the user's name")],
    prefix: Annotated[list[str], typer.Option(help="the user can read and write the keys below it; can be repeated")],
    read_only: Annotated[bool, typer.Option("--read-only", help="the user can only read these keys")] = False,
    node_dir: console.Directory = None,
) -> None:
    """Make a user, or give an existing one more rights and new credentials."""
    if name == ROOT or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}", name):
        raise ConfigError(f"{name!r}: give a name other than root, of at most 64 letters, digits and . _ @ -")
    if not all(prefix):
        raise ConfigError("--prefix is empty, which would allow all keys; give one such as /app/")
    node, role = console.open_directory(node_dir), f"user:{name}"
    node.authorities()  # before the cluster is changed
    with node.client(CALL_S_MAX) as client:
        with suppress(AlreadyExists):
            client.auth.user_add(name, no_password=True)
        with suppress(AlreadyExists):
            client.auth.role_add(role)
        for each in prefix:
            client.auth.role_grant_prefix(role, "read" if read_only else "readwrite", os.fsencode(each))
        client.auth.user_grant_role(name, role)
        members = client.members()
    credentials = node.credentials(name)
    credentials.path.mkdir(exist_ok=True, mode=0o700)
    node.renew()
    node.remember(members)
    rights = "read" if read_only else "read and write"
    typer.echo(f"{name} can {rights} the keys below {', '.join(prefix)}. To use actdctl or etcdctl as {name}:\n")
    typer.echo(f"    . {credentials.variables}\n")
    typer.echo("For another machine, copy that directory, and run `actd renew DIRECTORY` there now and once a day.")


if __name__ == "__main__":
    app()
