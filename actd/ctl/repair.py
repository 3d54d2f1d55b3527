"""The command `repair allow` (docs/repair.md)."""

import re
from typing import Annotated

import typer

from actd.ctl.connection import Connection, with_connection
from actd.ctl.members import find_member
from actd.ctl.output import print_line
from protocol.documents.cluster import ALLOW_REPAIR, HeldRepair
from protocol.types import MemberId

app = typer.Typer(help="Decide about repairs that wait for a person.", no_args_is_help=True, rich_markup_mode=None)


@app.command()
@with_connection
def allow(
    connection: Connection, member: Annotated[str, typer.Argument(metavar="MEMBER", help="name or id of a member")]
) -> None:
    """Let a member start over on its empty directory, when its repair waits for a person."""
    with connection.client() as client:
        # A member that `actd recover` awaits is in no list, so its id is taken as it is.
        is_id = re.fullmatch("[0-9a-f]{12,16}", member) and all(each.name != member for each in client.members())
        request = HeldRepair(member=MemberId(int(member, 16) if is_id else find_member(client, member).id))
        with client.documents(ALLOW_REPAIR, request) as responses:
            next(responses)
    print_line(f"The repair of {member} goes on. `actdctl status` shows when it has finished.")
