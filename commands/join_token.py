"""Prints the command with which another machine joins, with a new token: `actd token`, on any member.

Until it expires, a token admits any number of machines, and each of them gets all rights.
"""

from typing import Annotated

import typer

from commands.command import Command
from commands.pki import console
from commands.pki.authorities import TOKEN_TTL_S, TOKEN_TTL_S_MAX
from protocol.errors import ConfigError

app = Command("token", __doc__)


@app.command()
def main(
    ttl: Annotated[str, typer.Option(help="how long the token is valid")] = f"{TOKEN_TTL_S}s",
    node_dir: console.Directory = None,
) -> None:
    """Print `actd join HOST - <<< TOKEN`."""
    if (ttl_s := console.seconds("--ttl", ttl, 1)) > TOKEN_TTL_S_MAX:
        raise ConfigError(f"--ttl {ttl}: a token is valid for a week at most")
    typer.echo(console.join_command(console.open_directory(node_dir), ttl_s))


if __name__ == "__main__":
    app()
