"""`actdctl history` and `undo`: who has changed what and when, and the way back."""

import asyncio
import contextlib
import os
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from actd import ActdError, AsyncClient, Change, Compacted, KeyValue, PermissionDenied
from actd.calls import FROM_KEY, prefix_range
from actd.ctl.connection import Connection, with_connection
from actd.ctl.failure import Exit, Failure, failure_of
from actd.ctl.keys import counted, moment_option
from actd.ctl.output import Json, Yes, confirm, json_field, note, print_json, print_line, progress
from actd.ctl.server import server_module
from actd.doctor import Doctor
from actd.doctor.reading import CLOCK_SKEW_S
from actd.moments import Moment, moment_text
from actd.undo import Action, Undo
from actd.units import duration_text
from protocol.documents.history import CHANGES_MAX

PLAN_LINES: Final = 10
_UNKNOWN: Final = 0, (0, 0, 0, 0)
"""In place of `_last_written`."""
_COUNTS: Final[dict[Action, str]] = {"restore": "to restore", "revert": "to revert", "delete": "to delete"}
_LEFT: Final[dict[Action, str]] = {
    "changed": "changed meanwhile, and left alone; --overwrite includes such keys",
    "expired": "with an ended lease or a TTL of v2, and left alone; --leased brings such keys back for good",
}


@with_connection
def history(
    connection: Connection,
    name: Annotated[str, typer.Argument(metavar="KEY_OR_PREFIX")] = "",
    prefix: Annotated[bool, typer.Option("--prefix", help="take it as a prefix, even if it is a key")] = False,
    since: Annotated[Any, moment_option(help="only changes after this revision or time")] = 0,
    until: Annotated[Any, moment_option(help="only changes up to this revision or time")] = 0,
    limit: Annotated[int, typer.Option(min=0, help="changes to show; 0 for all")] = 50,
    as_json: Json = False,
) -> None:
    """Show the changes of a key or a prefix, newest first: revision, time, user, change, key and value."""
    key = os.fsencode(name)
    with connection.client() as client:
        may_be_key = not prefix and key[-1:] not in b"/"
        is_key = may_be_key and (client.changes(key, limit=1).changes or client.get(key, serializable=True))
        wanted = (key, b"") if is_key else prefix_range(key)
        last = client.revision_at(until) if isinstance(until, datetime) else until
        try:
            after = client.revision_at(since) if isinstance(since, datetime) else since
        except Compacted:
            after = 0
        before, shown = (last + 1, 0) if last else None, 0
        while True:
            room = min(limit - shown, CHANGES_MAX) if limit else CHANGES_MAX
            page = client.changes(*wanted, first_revision=after + 1, before=before, limit=room)
            for change in page.changes:
                _print_change(change, as_json)
            before, shown = page.following, shown + len(page.changes)
            if before is None or 0 < limit == shown:
                break
    if before is not None:
        note(f"these are the last {shown} changes; --limit 0 shows all")
    elif page.compacted > after + 1:
        note(f"the history before revision {page.compacted} is compacted")


def _print_change(change: Change, as_json: bool) -> None:
    time = change.time and moment_text(change.time)
    if as_json:
        fields = {"revision": change.revision, "time": time, "user": change.user, "change": change.kind}
        print_json(fields | json_field("key", change.key) | {"value_bytes": change.value_bytes})
    else:
        value = [change.preview + b"..." * (change.value_bytes > len(change.preview))] * bool(change.value_bytes)
        user = change.user or ("-" if time else "unknown")
        print_line(change.revision, time or "unknown", user, change.kind, change.key, *value)


@partial(with_connection, checks_clocks=False)  # `Undo` does that, and knows whose history the time is of
def undo(
    connection: Connection,
    prefix: Annotated[str | None, typer.Argument(help='"" for all keys, which is the default of --revision')] = None,
    to: Annotated[Any, moment_option(help="give the keys the values of this revision or time")] = 0,
    revision: Annotated[int, typer.Option(min=0, max=2**62, show_default=False, help="revert only this revision")] = 0,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="also keys that have changed meanwhile")] = False,
    leased: Annotated[bool, typer.Option("--leased", help="also keys whose lease has ended; they get none")] = False,
    backup: Annotated[
        str | None, typer.Option(metavar="URL", help="take the old values from there; else the cluster's, if compacted")
    ] = None,
    identity: Annotated[list[Path] | None, typer.Option(help="the age key of that backup")] = None,
    generation: Annotated[int | None, typer.Option(min=1, help="take them from this one of `actd backup list`")] = None,
    no_rollback: Annotated[
        bool, typer.Option("--no-rollback", help="the disks were not rolled back: go on if nothing can show that")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="only show the plan, with all its keys")] = False,
    yes: Yes = False,
) -> None:
    """Write the old values of keys as new changes, after a plan and a confirmation. It can be stopped and repeated."""
    if bool(to) == bool(revision) or (to and prefix is None):
        raise Failure("give either a PREFIX and --to TIME_OR_REVISION, or --revision NUMBER", Exit.USAGE)
    if isinstance(to, datetime) and to > datetime.now(UTC) + timedelta(seconds=CLOCK_SKEW_S):
        raise Failure(f"{to.isoformat(' ', 'seconds')} has not come yet; give an earlier time", Exit.USAGE)
    if backup == "":
        raise Failure("--backup is empty; give a URL, or leave it out", Exit.USAGE)

    async def make_plan(plan: Undo) -> None:
        with progress("compared") as plan.on_progress:
            await (plan.plan_return(to) if to else plan.plan_revert(revision))

    async def read_backup(moment: Moment, start: bytes, end: bytes) -> Iterable[KeyValue]:
        return await _read_backup(
            client, backup or "", identity or [], generation, moment, start, end, is_trusted=no_rollback
        )

    only_backup = bool(backup or generation)  # it can be of another history, which has the same revisions and times
    # Not one `asyncio.run`, within which Ctrl-C would not end the question.
    with asyncio.Runner() as runner:
        client = connection.async_client()
        try:
            with Undo(
                client, os.fsencode(prefix or ""), overwrite, leased, read_backup, only_backup=only_backup
            ) as plan:
                runner.run(make_plan(plan))
                if isinstance(to, datetime):  # a time of day can mean yesterday
                    age = duration_text((datetime.now(UTC) - to).total_seconds())
                    note(f"back to {to.isoformat(' ', 'seconds')}, which is {age} ago")
                _print_plan(plan, None if dry_run else PLAN_LINES)
                if plan.writes and not dry_run:
                    confirm(f"Change {counted(plan.writes)}?", yes)
                    _apply(runner, plan)
        except PermissionDenied as error:
            raise Failure(f"{error}: give a PREFIX that you may read and write", Exit.DENIED) from error
        finally:
            runner.run(client.close())


async def _read_backup(
    client: AsyncClient,
    url: str,
    identities: list[Path],
    generation: int | None,
    moment: Moment,
    start: bytes,
    end: bytes,
    *,
    is_trusted: bool,
) -> Iterable[KeyValue]:
    """Read it with the user's own access to the bucket: a member that served it would bypass the roles of that time."""
    own_url, timeline = "", 0
    with contextlib.suppress(ActdError):
        status = await client.member_status()
        own_url = status.backup_settings.url if status.backup_settings else ""
        timeline = int(status.timeline.timeline, 16) if status.timeline else 0
    url = url or own_url
    if not url:
        raise Failure("the history does not reach back that far: name a backup with --backup URL", Exit.REFUSED)
    is_own = timeline and url.rstrip("/") == own_url.rstrip("/")
    written = await _last_written(client, is_trusted=is_trusted) if is_own and not generation else _UNKNOWN
    if not client.cluster_id:
        await client.members(linearizable=False)  # a response has it
    note(f"reading the backup at {url}")
    bounds = start, None if end == FROM_KEY else end
    with server_module("backup.reading") as reading:
        _, pairs = reading.read_range(
            url,
            identities,
            client.cluster_id,
            moment,
            *bounds,
            generation,
            timeline,
            *written,
            may_be_rolled_back=not (generation or is_trusted),
        )
    return (KeyValue(**{name: getattr(pair, name) for name in KeyValue.model_fields}) for pair in pairs)


async def _last_written(client: AsyncClient, *, is_trusted: bool) -> tuple[int, tuple[int, ...]]:
    """Return the generation whose files the leader has found to fit its log, and their end."""
    async with Doctor(client) as doctor:
        leader = (await doctor.read(with_clients=False)).leader
    if leader is None or not (began_ms := leader.state.backup.generation):
        problem = "the leader does not answer at its client URL" if leader is None else "the leader has not reached it"
        if is_trusted:
            note(f"nothing shows that these files are not a clone's, because {problem}")
            return _UNKNOWN
        remedy = "unless the disks were rolled back or cloned, use --no-rollback"
        raise Failure(f"the backup can have another history than this cluster, and {problem}; {remedy}", Exit.REFUSED)
    return began_ms, leader.state.backup.end


def _print_plan(plan: Undo, lines: int | None) -> None:
    for step in islice(plan.steps(), lines):
        print_line(step.action, step.key)
    if lines and plan.counts.total() > lines:
        print_line(f"... and {plan.counts.total() - lines:,} more, which --dry-run lists")
    print_line(", ".join(f"{plan.counts[action]:,} {text}" for action, text in _COUNTS.items()))
    for action, text in _LEFT.items():
        if plan.counts[action]:
            print_line(f"{counted(plan.counts[action])} {text}")
    if plan.may_revive and plan.counts["restore"]:
        note("the history does not show whether keys to restore were made and deleted again since; look through them")


def _apply(runner: asyncio.Runner, plan: Undo) -> None:
    def rest() -> str:
        return f"{plan.written:,} of {counted(plan.writes)} are undone: repeat the command for the rest"

    try:
        with progress("written", plan.writes) as plan.on_progress:
            runner.run(plan.apply())
    except KeyboardInterrupt:
        raise Failure(rest(), Exit.INTERRUPTED) from None
    except ActdError as error:
        raise Failure(f"{error}. {rest()}", failure_of(error).code) from error
    if plan.written < plan.writes:
        raise Failure(f"keys or leases have changed since the plan. {rest()}", Exit.REFUSED)
    print_line(f"changed {counted(plan.written)}")
