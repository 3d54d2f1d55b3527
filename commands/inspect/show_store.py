"""`db DIR`: shows the content of a node's store. Opens it read-only.

`DIR` is a node's data directory, or its `store` directory or a checkpoint.
"""

from collections import Counter
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.table import Table

from config.cluster import StorageConfig
from protocol.errors import NodeError, StartRefused
from protocol.files import is_file
from protocol.protobuf.mvcc_pb2 import KeyValue
from storage.dedup import BatchWindow
from storage.engine.engine import Engine
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.records import (
    ATTACHMENT,
    COUNTS_END,
    COUNTS_KEY,
    KV,
    LEASE,
    LOG,
    META,
    OLD,
    ROLE,
    STATE_KEY,
    TOMBSTONE,
    USER,
    VALUE,
    WINDOW_END,
    WINDOW_PREFIX,
    key_value_bytes,
    log_key,
    parse_log_key,
    record_key,
    trailer,
    unpack_state,
)
from storage.mvcc.values import with_value

_TABLES = {
    KV: "live keys",
    LOG: "revisions",
    VALUE: "large values",
    OLD: "old versions",
    ATTACHMENT: "lease attachments",
    LEASE: "leases",
    USER: "users",
    ROLE: "roles",
}
_SHOWN_BYTES_MAX = 40

Rows = Annotated[int, typer.Option(min=0, help="Number of keys or revisions to list.")]


def db(
    directory: Annotated[Path, typer.Argument(help="A node's data directory, or its store directory.")],
    keys: Rows = 20,
    revisions: Rows = 20,
    start_key: Annotated[str, typer.Option(help="First key to list.")] = "",
    start_revision: Annotated[int, typer.Option(min=0, max=(1 << 63) - 1, help="First revision to list.")] = 0,
) -> None:
    """Print the content of the store in DIRECTORY. The store is opened read-only."""
    console = Console(highlight=False)
    try:
        engine = open_read_only(directory)
    except NodeError as error:
        console.print(f"[red]{error}[/red]")
        raise typer.Exit(1) from error
    try:
        console.print(summary(engine))
        console.print(key_table(engine, start_key.encode(), keys))
        console.print(revision_table(engine, start_revision, revisions))
    except NodeError as error:
        console.print(f"[red]damaged: {error}[/red]")
        raise typer.Exit(1) from error
    finally:
        engine.close()


def open_read_only(directory: Path) -> Engine:
    """Open the store in or at `directory` read-only.

    Raises:
        StartRefused: there is no store.
    """
    for root, path in ((directory, "store"), (directory.parent, directory.name)):
        if is_file(root / path / "CURRENT"):
            return RocksEngine(root, path, StorageConfig(), read_only=True)
    raise StartRefused(f"{directory}: no store here; use a node's data directory or its store directory")


def summary(engine: Engine) -> Table:
    """Return a table with the state record, the number of rows per table and the batch windows."""
    state = unpack_state(engine.get(STATE_KEY))
    table = Table("what", "value", title="store")
    for name, value in state._asdict().items():
        table.add_row(name, str(value))
    rows: Counter[bytes] = Counter()
    for key in engine.scan_keys(b"", b"\xff"):
        rows[key[:1]] += 1
    for prefix, name in _TABLES.items():
        table.add_row(name, str(rows.pop(prefix, 0)))
    rows.pop(META, None)
    for prefix, count in sorted(rows.items()):
        table.add_row(f"unknown table {prefix!r}", str(count))
    table.add_row("saved key counts", f"{sum(len(row) for _, row in engine.scan(COUNTS_KEY, COUNTS_END))} bytes")
    for key, data in engine.scan(WINDOW_PREFIX, WINDOW_END):
        window = BatchWindow.unpack(data)
        member = key[len(WINDOW_PREFIX) :].hex()
        table.add_row(f"batches of {member}", f"incarnation {window.incarnation}, up to {window.highest}")
    table.add_row("bytes on disk", str(engine.disk_bytes()))
    return table


def key_table(engine: Engine, start: bytes, rows: int) -> Table:
    """Return a table of the live keys with their newest version."""
    table = Table("key", "create", "mod", "version", "lease", "value", title="live keys")
    for (_, record), _ in zip(engine.scan(KV + start, KV + b"\xff" * 64), range(rows), strict=False):
        pair = KeyValue.FromString(key_value_bytes(with_value(engine, record)))
        table.add_row(
            shown(pair.key),
            str(pair.create_revision),
            str(pair.mod_revision),
            str(pair.version),
            f"{pair.lease:x}",
            shown(pair.value),
        )
    return table


def revision_table(engine: Engine, start: int, rows: int) -> Table:
    """Return a table of the revisions: each change, and the revision that it replaced."""
    table = Table("revision", "what", "key", "replaces", "value", title="revisions")
    for (row_key, record), _ in zip(engine.scan(log_key(start, 0), b"s"), range(rows), strict=False):
        main, sub = parse_log_key(row_key)
        place = trailer(record)
        value = KeyValue.FromString(key_value_bytes(with_value(engine, record))).value
        table.add_row(
            f"{main}/{sub}",
            "delete" if place.kind == TOMBSTONE else "put",
            shown(record_key(record)),
            f"{place.previous_main}/{place.previous_sub}" if place.previous_main else "-",
            shown(value),
        )
    return table


def shown(data: bytes) -> str:
    """Return bytes as text for a terminal: escaped, and truncated after `_SHOWN_BYTES_MAX`."""
    text = repr(data[:_SHOWN_BYTES_MAX])[2:-1]
    return f"{text}… ({len(data)} bytes)" if len(data) > _SHOWN_BYTES_MAX else text
