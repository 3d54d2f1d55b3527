"""Makes a stopped member skip a log entry that no member can apply: `actd skip-entry DATA_DIR INDEX`.

The last resort if every member fails with `entry INDEX (...) cannot be applied`, also with the newest version of actd.
The changes of the entry are lost, even if they were acknowledged. Run the command on every member with the same index;
otherwise their stores differ.
"""

import os
from collections import Counter
from pathlib import Path
from typing import Annotated, Final

import typer

from actors.supervisor.data_dir import stopped_member
from commands.command import Command
from commands.inspect.show_wal import read_log
from config.cluster import StorageConfig
from protocol.commands import CommandKind, decode_batch
from protocol.entries import Entry, EntryKind, entry_kind_name
from protocol.errors import Corruption, StartRefused
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.checksum import write_rows
from storage.mvcc.records import STATE_KEY, unpack_state
from storage.skipped_entries import skip_row
from storage.snapshot_dirs import STORE_DIR, is_installing

KNOWN_COMMANDS: Final = {kind.value: kind.name.lower() for kind in CommandKind}

app = Command("skip-entry", __doc__)


def skip_entry(directory: Path, index: int) -> str:
    """Make the member in `directory` skip entry `index`. Return a description of the entry.

    Raises:
        StartRefused: the directory is in use, or the entry is not waiting to be applied.
        Corruption: the log or the store is damaged.
    """
    with stopped_member(directory):
        owner = directory.stat().st_uid
        if owner != os.geteuid():
            raise StartRefused(
                f"{directory}: belongs to user {owner}, who could not read the new files; run this command as that user"
            )
        reader, _ = read_log(directory)
        if reader.problems:
            raise Corruption(reader.problems[0])
        entries = {int(entry.index): entry for entry in reader.replay.behind_mark()}
        if is_installing(PosixDisk(directory), reader.replay.mark.stage):
            raise StartRefused(f"{directory}: was stopped while it installed a snapshot; start it once")
        engine = RocksEngine(directory, STORE_DIR, StorageConfig())
        try:
            applied = unpack_state(engine.get(STATE_KEY)).applied
            if index <= applied:
                raise StartRefused(f"{directory}: has applied entry {index}; the next one is {applied + 1}")
            entry = entries.get(index)
            if entry is None:
                raise StartRefused(f"{directory}: has no entry {index}; its log ends at {reader.replay.last_index}")
            write_rows(engine, dict([skip_row(entry)]))
        finally:
            engine.close()
    return describe(entry)


def describe(entry: Entry) -> str:
    text = f"entry {entry.index} of term {entry.term} ({entry_kind_name(entry.kind)}, {len(entry.data)} bytes)"
    if entry.kind != EntryKind.COMMANDS:
        return text
    try:
        kinds = Counter(
            KNOWN_COMMANDS.get(command.kind, f"kind {command.kind}") for command in decode_batch(entry.data)[1]
        )
    except Corruption as error:
        return f"{text}: {error}"
    return f"{text}: {', '.join(f'{count} x {kind}' for kind, count in kinds.items())}"


@app.command()
def main(
    data_dir: Annotated[Path, typer.Argument(help="data directory of a stopped member")],
    index: Annotated[int, typer.Argument(min=1, help="index of the entry in the member's error message")],
) -> None:
    """Skip one entry."""
    passed = skip_entry(data_dir, index)
    typer.echo(
        f"{data_dir}: skips {passed}. Run the same command on every other member; otherwise their stores differ."
    )


if __name__ == "__main__":
    app()
