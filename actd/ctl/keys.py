"""The commands for single keys and prefixes: `get`, `put`, `del`, `ls` and `watch`."""

import math
import os
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Annotated, Any, Final

import typer

from actd import Client, KeyValue
from actd.calls import prefix_end, prefix_range
from actd.ctl.connection import Connection, duration_option, with_connection
from actd.ctl.failure import Exit, Failure
from actd.ctl.output import Json, Yes, confirm, escaped, json_field, note, print_json, print_line
from actd.moments import Moment, parse_moment

PAGE_KEYS: Final = 1000
PLAN_KEYS: Final = 5
"""How many keys a plan shows as examples."""


def _number(text: str | int) -> int:
    if not 0 <= int(text) < 1 << 63:
        raise ValueError("it must be a whole number from 0 to 2**63 - 1")
    return int(text)


_NUMBER: Final[dict[str, Any]] = {"parser": _number, "metavar": "NUMBER", "show_default": False}


def _moment(text: object) -> Moment:
    try:
        return parse_moment(str(text))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error


def moment_option(*names: str, **options: Any) -> Any:
    """Return a `typer.Option` whose value is a `Moment`. Its parameter has the type `Any`: typer refuses unions."""
    return typer.Option(*names, parser=_moment, metavar="TIME_OR_REVISION", show_default=False, **options)


At = Annotated[Any, moment_option("--at", "--rev", help='read at a revision, or a time such as "10 minutes ago"')]
Key = Annotated[str, typer.Argument(metavar="KEY")]
Prefix = Annotated[bool, typer.Option("--prefix", help="all keys that begin with KEY")]


def pair_json(pair: KeyValue) -> dict[str, Any]:
    numbers = {"create_revision": pair.create_revision, "mod_revision": pair.mod_revision, "version": pair.version}
    lease = {"lease": f"{pair.lease:x}"} if pair.lease else {}
    return {**json_field("key", pair.key), **json_field("value", pair.value), **numbers, **lease}


@with_connection
def get(
    connection: Connection,
    key: Key,
    prefix: Prefix = False,
    rev: At = 0,
    local: Annotated[bool, typer.Option("--local", help="what the first endpoint has; it needs no quorum")] = False,
    as_json: Json = False,
) -> None:
    """Print the value of a key, or the keys and values of a prefix."""
    wanted = os.fsencode(key)
    with connection.client() as cluster, cluster.at(cluster.endpoints[0]) if local else nullcontext(cluster) as client:
        if prefix:
            own = client.get_prefix(wanted, revision=rev, serializable=True) if local else None
            with client.range_stream(wanted, revision=rev) if own is None else nullcontext(own) as pairs:
                for each in pairs:
                    print_json(pair_json(each)) if as_json else print_line(each.key, each.value)
            return
        pair = client.get(wanted, revision=rev, serializable=local)
    if pair is None:
        raise Failure(f"there is no key {escaped(wanted)}", Exit.NO)
    if as_json:
        print_json(pair_json(pair))
    elif sys.stdout.isatty():
        typer.echo(escaped(pair.value.removesuffix(b"\n"), keep="\n\t"))
    else:
        sys.stdout.buffer.write(pair.value)


@with_connection
def put(
    connection: Connection,
    key: Key,
    value: Annotated[str | None, typer.Argument(help="without it, the value is read from standard input")] = None,
    ttl: Annotated[float | None, duration_option(help="delete the key after this time", show_default=False)] = None,
    as_json: Json = False,
) -> None:
    """Store a key and its value."""
    if ttl == 0:
        raise typer.BadParameter("--ttl must be longer than 0")
    if value is None and sys.stdin.isatty():
        note("type the value, and end it with Ctrl-D")
    data = sys.stdin.buffer.read() if value is None else os.fsencode(value)
    if value is None and not data:  # as when the command before the pipe has failed
        raise Failure('standard input is empty; give "" for an empty value', Exit.USAGE)
    with connection.client() as client:
        done = client.put(os.fsencode(key), data, ttl_s=math.ceil(ttl) if ttl else None)
    print_json({"revision": done.revision}) if as_json else print_line(f"stored at revision {done.revision}")


@with_connection
def delete(connection: Connection, key: Key, prefix: Prefix = False, yes: Yes = False, as_json: Json = False) -> None:
    """Delete a key, or after a confirmation all keys of a prefix."""
    wanted = os.fsencode(key)
    with connection.client() as client:
        if prefix and not yes:
            found = client.get_prefix(wanted, limit=PLAN_KEYS, keys_only=True)
            examples = ", ".join(escaped(pair.key) for pair in found) + (", ..." if found.more else "")
            confirm(f"Delete {counted(found.count)} ({examples})?", yes=not found.count)
            deleted = client.delete_prefix(wanted).deleted if found.count else 0
        else:
            deleted = (client.delete_prefix(wanted) if prefix else client.delete(wanted)).deleted
    print_json({"deleted": deleted}) if as_json else print_line(f"deleted {counted(deleted)}")


def counted(keys: int) -> str:
    return "1 key" if keys == 1 else f"{keys:,} keys"


@with_connection
def ls(
    connection: Connection,
    prefix: Annotated[str, typer.Argument()] = "",
    recursive: Annotated[bool, typer.Option("--recursive", "-r", help="list all keys instead of folders")] = False,
    rev: At = 0,
    as_json: Json = False,
) -> None:
    """List the keys of a prefix. Those with another slash are shown as one folder."""
    with connection.client() as client:
        for name, is_folder in _children(client, os.fsencode(prefix), recursive, rev):
            print_json(json_field("folder" if is_folder else "key", name)) if as_json else print_line(name)


def _children(client: Client, prefix: bytes, recursive: bool, revision: Moment) -> Iterator[tuple[bytes, bool]]:
    """Yield each key or folder at one revision, and whether it is a folder. A large folder costs only one page."""
    start, end = prefix_range(prefix)
    last = b""
    while True:
        page = client.range(start, end, limit=PAGE_KEYS, keys_only=True, revision=revision)
        revision = revision or page.revision
        for pair in page:
            slash = -1 if recursive else pair.key.find(b"/", len(prefix))
            name = pair.key if slash < 0 else pair.key[: slash + 1]
            if name != last:
                yield name, slash >= 0
            last, start = name, name + b"\0" if slash < 0 else prefix_end(name)
        if not page.more:
            return


@with_connection
def watch(
    connection: Connection,
    key: Key,
    prefix: Prefix = False,
    rev: Annotated[Any, moment_option("--rev", "--since", help="begin with this revision, or after this time")] = 0,
    as_json: Json = False,
) -> None:
    """Print the changes of a key or a prefix until Ctrl-C. None is missed if a member fails."""
    first, end = prefix_range(os.fsencode(key)) if prefix else (os.fsencode(key), b"")
    with connection.lasting_client() as client, client.watch(first, end, start_revision=rev) as events:
        for event in events:
            if as_json:
                print_json({"event": event.kind, **pair_json(event.pair)})
            else:
                print_line(event.revision, event.kind, event.key, *([event.value] if event.kind == "put" else []))
            sys.stdout.flush()
