"""The commands `spare mark` and `spare unmark` (docs/spares.md)."""

from typing import Annotated

import typer

from actd.ctl.connection import Connection, with_connection
from actd.ctl.failure import Exit, Failure
from actd.ctl.members import find_member
from actd.ctl.output import print_line
from protocol.documents.cluster import MARK_SPARE, Spare
from protocol.types import MemberId

app = typer.Typer(help="Choose the learners that replace dead voters.", no_args_is_help=True, rich_markup_mode=None)
Learner = Annotated[str, typer.Argument(metavar="MEMBER", help="name or id of a learner")]


def _request(connection: Connection, name: str, *, is_spare: bool) -> None:
    with connection.client() as client:
        member = find_member(client, name)
        if is_spare and not member.is_learner:
            raise Failure(f"{name} is a voter: only a member that was added as a learner can be a spare", Exit.REFUSED)
        with client.documents(MARK_SPARE, Spare(member=MemberId(member.id), is_spare=is_spare)) as responses:
            next(responses)


@app.command()
@with_connection
def mark(connection: Connection, member: Learner) -> None:
    """Let a learner take the place of a voter that stays dead."""
    _request(connection, member, is_spare=True)
    print_line(f"{member} is a spare.")


@app.command()
@with_connection
def unmark(connection: Connection, member: Learner) -> None:
    """Make a spare an ordinary learner."""
    _request(connection, member, is_spare=False)
    print_line(f"{member} is no spare.")
