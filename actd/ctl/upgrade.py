"""The commands `upgrade hold` and `upgrade resume` (docs/upgrades.md)."""

import typer

from actd.ctl.connection import Connection, with_connection
from actd.ctl.output import print_line
from protocol.documents.cluster import HOLD_VERSION, Hold

app = typer.Typer(help="Decide when the cluster version rises.", no_args_is_help=True, rich_markup_mode=None)


def _request(connection: Connection, hold: Hold) -> str:
    with connection.client() as client, client.documents(HOLD_VERSION, hold) as responses:
        return next(responses).cluster_version


@app.command()
@with_connection
def hold(connection: Connection) -> None:
    """Keep the cluster version as it is, so that upgraded members can go back."""
    print_line(f"The cluster version stays {_request(connection, Hold(is_held=True))} until `actdctl upgrade resume`.")


@app.command()
@with_connection
def resume(connection: Connection) -> None:
    """Let the cluster version rise when all members are new. After that, no member can go back."""
    _request(connection, Hold(is_held=False))
    print_line("The cluster version rises as soon as all members run a newer release.")
