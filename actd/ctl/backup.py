"""The commands `backup status`, `list`, `verify` and `copy`, for the backup of a running cluster (docs/backup.md)."""

import asyncio
from pathlib import Path
from typing import Annotated, Final

import typer

from actd.ctl.connection import Connection, with_connection
from actd.ctl.failure import Exit, Failure
from actd.ctl.health import examine, print_finding
from actd.ctl.output import Json, print_json, print_line
from actd.ctl.server import server_module
from actd.doctor import Finding, advice
from actd.doctor.backup import BackupState, backup_state
from actd.errors import CallTimedOut, Unavailable

WITHOUT_CLUSTER: Final = "`actd backup` takes a URL, and needs no cluster"
app = typer.Typer(
    help=f"Show and verify the continuous backup. {WITHOUT_CLUSTER}.", no_args_is_help=True, rich_markup_mode=None
)


def _backup_of(connection: Connection) -> tuple[BackupState, list[Finding]]:
    """Return the cluster's backup, and what is wrong with it."""
    try:
        (reading,), findings = asyncio.run(examine(connection, 1))
    except (Unavailable, CallTimedOut) as error:
        raise Failure(f"{error}; {WITHOUT_CLUSTER}", Exit.UNAVAILABLE) from error
    if not reading.answering:
        raise Failure(f"no member tells its status; {WITHOUT_CLUSTER}", Exit.UNAVAILABLE)
    if reading.newest.build is None:
        raise Failure("etcd has no continuous backup: use `actdctl snapshot FILE`", Exit.UNSUPPORTED)
    if (state := backup_state(reading)) is None:
        raise Failure(f"there is no backup: restart the members with {advice.BACKUP.text(reading.newest)}", Exit.NO)
    return state, [each for each in findings if each.kind.startswith("backup_")]


@app.command()
@with_connection
def status(connection: Connection, as_json: Json = False) -> None:
    """Show what the leader has made restorable. The exit code is 1 if that is nothing, or something is wrong."""
    state, findings = _backup_of(connection)
    if as_json:
        print_json(state.model_dump() | {"findings": [each._asdict() for each in findings]})
    else:
        print_line(state.text)
        for finding in findings:
            print_finding(finding)
    raise typer.Exit(Exit.NO if findings or state.to_revision is None else Exit.OK)


@app.command("list")
@with_connection
def list_(connection: Connection, as_json: Json = False) -> None:
    """Show the generations in the bucket, and from when to when each is restorable."""
    state, _ = _backup_of(connection)
    with server_module("commands.backup") as backup:
        backup.list_generations(state.url, as_json=as_json)


@app.command()
@with_connection
def verify(
    connection: Connection,
    identity: Annotated[list[Path] | None, typer.Option(help="file with the key of an encrypted backup")] = None,
    every_copy: Annotated[bool, typer.Option("--all", help="check all full copies, not only the last two")] = False,
) -> None:
    """Restore into a temporary directory in TMPDIR, and compare the hashes with those of the cluster.

    The exit code is 1 if they are right, but `status` has a finding, such as that the backup is late.
    """
    state, findings = _backup_of(connection)
    with server_module("commands.backup") as backup:
        reaches, written = state.to_revision or 0, state.end
        backup.verify_written(state.url, identity, _generation(state), None, reaches, written, every_copy=every_copy)
    for finding in findings:
        print_finding(finding)
    raise typer.Exit(Exit.NO if findings else Exit.OK)


@app.command()
@with_connection
def copy(connection: Connection) -> None:
    """Have the cluster make a full copy, and wait for it. Its leader looks for the request once a minute."""
    state, _ = _backup_of(connection)
    with server_module("commands.backup") as backup:
        backup.copy(state.url, generation=_generation(state))


def _generation(state: BackupState) -> int:
    """Return the one that the leader writes. The latest in the bucket can be that of a drill."""
    if state.generation is None:
        raise Failure(f"no leader names its generation in {state.url}; {WITHOUT_CLUSTER}", Exit.UNAVAILABLE)
    return state.generation
