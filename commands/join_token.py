"""Prints the command with which another machine joins, with a new token: `actd token`, on any member.

Until it expires, a token admits any number of machines, and each of them gets all rights.
"""

import statistics
from typing import Annotated

import typer

from commands.command import Command
from commands.pki import console
from commands.pki.authorities import CLOCK_DIFFERENCE_S_MAX, TOKEN_TTL_S, TOKEN_TTL_S_MAX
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
    node = console.open_directory(node_dir)
    if (ahead_s := -statistics.median_low(node.clocks_ahead_s() or [0])) > CLOCK_DIFFERENCE_S_MAX:
        raise ConfigError(
            f"this clock is {ahead_s:.0f} s ahead of other members, where the token would last that much longer; run "
            "this on one of them"
        )
    typer.echo(console.join_command(node, ttl_s))


if __name__ == "__main__":
    app()
