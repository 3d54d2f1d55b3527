"""`actdctl top` and `actdctl du`: who loads the cluster, and what fills it."""

import asyncio
import contextlib
import itertools
import sys
from collections.abc import Iterator
from typing import Annotated, Final

import typer

from actd import Unsupported, usage
from actd.ctl.connection import Connection, with_connection
from actd.ctl.failure import Exit, Failure
from actd.ctl.output import Json, note, print_json, print_line, print_table, progress
from actd.units import size_text
from protocol.documents.usage import CHILDREN_MAX, TOP_ROWS_MAX, TOP_SECONDS_MAX, DiskUsage, Load, Top

TABLES: Final = {"user": "users", "address": "connections", "method": "methods", "prefix": "prefixes"}
RESTRICTED: Final = "what this user may not read is left out"
_ENTER_SCREEN, _CLEAR_SCREEN, _LEAVE_SCREEN = "\x1b[?1049h", "\x1b[H\x1b[J", "\x1b[?1049l"


@with_connection
def top(
    connection: Connection,
    prefix: Annotated[str, typer.Argument(help="count only the requests for these keys")] = "",
    seconds: Annotated[int, typer.Option(min=1, max=TOP_SECONDS_MAX, help="the time of one report")] = 2,
    count: Annotated[
        int | None, typer.Option("--count", "-n", min=1, help="reports; default: 1, on a terminal until Ctrl-C")
    ] = None,
    rows: Annotated[int, typer.Option(min=1, max=TOP_ROWS_MAX, help="rows of each table")] = 4,
    as_json: Json = False,
) -> None:
    """Show who loads the cluster: by user, address, method and key prefix."""
    is_live = count is None and sys.stdout.isatty() and not as_json

    async def show() -> None:
        async with connection.async_client() as client, contextlib.AsyncExitStack() as stack:
            members = {each: await stack.enter_async_context(own) for each, own in (await client.by_member()).items()}
            for _ in itertools.count() if is_live else range(count or 1):
                report = await usage.top(client, seconds, prefix, members=members)
                sys.stdout.write(_CLEAR_SCREEN if is_live else "")
                print_json(report.model_dump()) if as_json else _print_top(report, rows)
                sys.stdout.flush()

    try:
        with _whole_screen(f"counting for {seconds} s") if is_live else contextlib.nullcontext():
            asyncio.run(show())
    except Unsupported as error:
        raise Failure("etcd does not count the load of its clients: `top` needs actd", Exit.UNSUPPORTED) from error


@contextlib.contextmanager
def _whole_screen(text: str) -> Iterator[None]:
    try:
        typer.echo(_ENTER_SCREEN + _CLEAR_SCREEN + text)
        yield
    finally:
        typer.echo(_LEAVE_SCREEN, nl=False)


def _print_top(report: Top, rows: int) -> None:
    def row(kind: str, name: str, load: Load) -> list[str]:
        sizes = [size_text(load.in_bytes_per_s), size_text(load.out_bytes_per_s)]
        rates = [
            f"{rate:,.0f}" for rate in (load.time_ms_per_s, load.events_per_s, load.errors_per_s, load.refused_per_s)
        ]
        return [kind, name, f"{load.requests_per_s:,.0f}", *sizes, *rates]

    lines = [row("all", "", report.total)]
    for kind, table in TABLES.items():
        loads = getattr(report, table)[:rows]
        lines += [row("" if at else kind, load.name or "(none)", load) for at, load in enumerate(loads)]
    print_table(("by", "each second", ">requests", ">in", ">out", ">ms", ">events", ">errors", ">refused"), lines)
    remarks = ["the numbers are estimates from a sample"] * report.is_sampled + [RESTRICTED] * report.is_restricted
    for remark in (*remarks, *(f"{name} is left out: {reason}" for name, reason in report.unreachable.items())):
        print_line(f"({remark})")


@with_connection
def du(
    connection: Connection,
    prefix: Annotated[str, typer.Argument()] = "",
    limit: Annotated[int, typer.Option(min=1, max=CHILDREN_MAX, help="children to list")] = 20,
    separator: Annotated[str, typer.Option(help="the end of a child's name")] = "/",
    as_json: Json = False,
) -> None:
    """Show what fills the store: the keys, live bytes and history of each child of a prefix, the largest first."""
    if not 0 < len(separator) <= 4:
        raise typer.BadParameter("the separator has 1 to 4 characters")

    async def measure() -> DiskUsage:
        async with connection.async_client() as client:
            with progress("keys") as show:
                async for sizes in usage.du(client, prefix, separator, limit):
                    show(sizes.total.keys, sizes.keys_expected)
        return sizes

    sizes = asyncio.run(measure())
    if as_json:
        print_json(sizes.model_dump())
    else:
        named = [(child.name, child) for child in sizes.children]
        named += [(f"({sizes.other_children:,} more)", sizes.others)] * bool(sizes.other_children)
        rows = [
            (
                f"{each.keys:,}",
                size_text(each.live_bytes),
                "?" if each.history_bytes is None else size_text(each.history_bytes),
                name,
            )
            for name, each in (*named, ("(all)", sizes.total))
        ]
        print_table((">keys", ">live", ">history", "name"), rows)
    if sizes.total.history_bytes is None:
        note("etcd does not tell the size of the history")
    if sizes.is_restricted:
        note(RESTRICTED)
