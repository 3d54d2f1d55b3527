"""The commands `snapshot`, `compact`, `defrag` and `alarm`."""

import asyncio
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from actd import ActdError, CallTimedOut, Unavailable
from actd.ctl.connection import Connection, check_times, with_connection
from actd.ctl.failure import Exit, Failure, failure_of
from actd.ctl.keys import moment_option
from actd.ctl.output import Yes, confirm, note, print_line
from actd.units import size_text
from protocol.files import exists, is_file, is_symlink

WORK_S: Final = 600
"""The time limit of a request that goes through the whole store."""
CORRUPT: Final = 2
KINDS: Final = {1: "NOSPACE", CORRUPT: "CORRUPT"}

alarm = typer.Typer(help="Show and end the alarms that stop writes.", no_args_is_help=True, rich_markup_mode=None)


@with_connection
def snapshot(
    connection: Connection,
    file: Path,
    stale: Annotated[
        bool, typer.Option("--stale", help="also without a quorum; the last writes can be missing")
    ] = False,
    yes: Yes = False,
) -> None:
    """Save the whole store as a file, for `actd restore` or for etcd."""
    if str(file) in ("save", "status", "restore"):
        raise Failure("give only the file: `actdctl snapshot FILE` saves one, and `actd restore` reads it", Exit.USAGE)
    if exists(file):
        if not is_file(file) or is_symlink(file):
            raise Failure(f"{file}: would be replaced, and is no plain file; give another name", Exit.USAGE)
        confirm(f"Replace {file}?", yes)
    with connection.client() as client:
        try:
            saved = client.snapshot(file, serializable=stale)
        except ActdError as error:
            if not stale and failure_of(error).code is not Exit.DENIED:
                note("a member that is behind or has no quorum saves what it has with --stale")
            raise
    print_line(f"saved {size_text(saved.size_bytes)} as {file}")


@partial(with_connection, checks_clocks=False)
def compact(
    connection: Connection,
    to: Annotated[Any, moment_option(help="the oldest moment to keep; by default the present")] = None,
    yes: Yes = False,
) -> None:
    """Delete the history before a moment."""
    if to == 0 or (isinstance(to, datetime) and to > datetime.now(UTC)):
        raise Failure("--to: give a revision from 1 on, or a time in the past", Exit.USAGE)
    if isinstance(to, datetime):
        asyncio.run(check_times(connection, [to], is_for_writing=True))
    with connection.client() as client:
        revision = client.revision_at(to) if isinstance(to, datetime) else to or client.status().revision
        confirm(f"Delete the history before revision {revision}? `history`, `undo` and watches lose it.", yes)
        client.compact(revision, physical=True, timeout_s=max(connection.timeout_s, WORK_S))
    print_line(f"compacted to revision {revision}")


@with_connection
def defrag(connection: Connection) -> None:
    """Return the space that compactions have freed, at one voter after the other. One of etcd pauses meanwhile."""
    with connection.client() as client, ExitStack() as stack:
        clients = {each.id: stack.enter_context(own) for each, own in client.by_member().items()}
        missed = []
        for member in [each for each in client.members(linearizable=False) if not each.is_learner]:
            name = member.name or f"{member.id:x}"
            try:
                clients[member.id].status()  # a member that is down gets only the short time limit
                clients[member.id].defragment(timeout_s=max(connection.timeout_s, WORK_S))
            except KeyError, Unavailable, CallTimedOut:
                missed.append(name)
            else:
                print_line(f"defragmented {name}")
    if missed:
        raise Failure(f"not defragmented: {', '.join(missed)}; see `actdctl doctor`", Exit.UNAVAILABLE)


@alarm.command("list")
@with_connection
def list_alarms(connection: Connection) -> None:
    """Show each alarm with the id of its member."""
    with connection.client() as client:
        for each in client.alarms():
            print_line(KINDS.get(each.kind, each.kind), f"{each.member_id:x}")


@alarm.command()
@with_connection
def disarm(connection: Connection, yes: Yes = False) -> None:
    """End all alarms. NOSPACE returns unless there is room."""
    with connection.client() as client:
        alarms = client.alarms()
        if any(each.kind == CORRUPT for each in alarms):
            confirm(
                "CORRUPT means that stores differ, or that `actd migrate` has fenced this one. Take writes again?", yes
            )
        for each in alarms:
            client.disarm(each)
            print_line(f"disarmed {KINDS.get(each.kind, each.kind)} of {each.member_id:x}")
