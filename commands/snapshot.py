"""Saves the data of a stopped member as a snapshot: `actd snapshot DATA_DIR FILE`.

The file is like one of `etcdctl snapshot save`, so `actd restore` and `etcdutl snapshot restore` accept it. It has
every entry of the member's log, because the last ones can have been acknowledged without this member's knowledge. The
data directory is not changed. The folder of FILE needs space for the snapshot.
"""

import json
import os
import shutil
from contextlib import closing, suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from actors.applier.damage import DIFFERS_FILE
from actors.supervisor.data_dir import IDENTITY_FILE, stopped_member
from actors.supervisor.last_start import has_run_apart
from actors.supervisor.repair import writers_of
from commands.command import Command
from commands.inspect.show_wal import read_log
from commands.restore import write_snapshot
from commands.takeover.new_directory import node_directory
from config.cluster import StorageConfig
from protocol.entries import is_configuration, last_time
from protocol.errors import Corruption, StartRefused, StoreDamaged
from protocol.files import exists
from protocol.timeline import is_named, may_be_same, timeline_ends
from protocol.types import NO_MEMBER, ClusterId
from raft.configuration import Configuration
from storage.engine.rocksdb import RocksEngine
from storage.mvcc.checksum import rows_checksum
from storage.mvcc.store import MvccStore
from storage.scratch import scratch_directory
from storage.snapshot_dirs import STORE_DIR, stage_path
from storage.wal.end import END_FILE
from storage.wal.reader import WAL_DIR, Replay

CHANGED_ROWS: Final = "the store's checksum shows that a row has changed or is lost"
REMEDY: Final = "Take another member's, or save it as it is with --unchecked"

app = Command("snapshot", __doc__)


def save_snapshot(directory: Path, file: Path, *, uses_log: bool = True, may_differ: bool = False) -> int:
    """Write the snapshot of the stopped member in `directory` to the new `file`; return its revision.

    With `may_differ`, it also saves a store that was outvoted, or whose rows do not fit its checksum.

    Raises:
        StartRefused: the member runs or has no data, its log is not whole, or `file` exists.
        Corruption: the store is damaged.
        DiskFailed, OSError: a file cannot be read or written. `file` does not exist then.
    """
    if exists(file):
        raise StartRefused(f"{file}: exists; give a new file")
    if directory.resolve() in file.parent.resolve().parents:
        raise StartRefused(f"{file}: is among the member's files; give a file outside {directory}")
    with stopped_member(directory), scratch_directory(f"{file.name}.", file.parent) as temporary:
        work = Path(temporary)
        log = whole_log(directory) if uses_log else None
        if log and not log.last_index:
            raise StartRefused(f"{directory}: has no log entries; save another member")
        copy_store(directory, log.mark.stage if log else "", work, may_differ=may_differ)
        with closing(RocksEngine(work, STORE_DIR, StorageConfig())) as engine:
            store = MvccStore(engine, ClusterId(0), NO_MEMBER)
            if log is None and not store.applied:
                raise StartRefused(f"{directory}: its store is empty; save another member")
            if log and (store.applied < log.mark.index or contradicts(log, store)):
                raise Corruption(f"{directory}: store and log do not belong together; save another member")
            commit = None
            if log:
                index = max(store.applied, log.hard_state.commit)
                commit = index, last_time([each for each in log.entries if each.index <= index])
            # The store is flushed rarely: after a crash the latest writes are only in the log.
            for entry in log.behind_mark() if log else ():
                store.apply(entry)
            if not may_differ and has_changed_rows(store):
                raise Corruption(f"{directory}: {CHANGED_ROWS}. {REMEDY}")
            write_snapshot(engine, work, file, commit)
    return store.revision


def has_changed_rows(store: MvccStore) -> bool:
    """Return whether the rows do not fit the store's checksum. What leaves a store would get a new one."""
    state = store.state()
    with suppress(StoreDamaged):  # if the file does not need that block, it can be the only way to save the keys
        return state.is_checksum_whole and rows_checksum(store.engine) != state.checksum
    return False


def whole_log(directory: Path) -> Replay:
    """Return the log in a directory; raise `StartRefused` if it is missing or damaged, or has lost its end."""
    reader, _ = read_log(directory)
    problem = reader.problems[0] if reader.problems else "" if reader.segments else "there is none"
    remedy = "With --without-log you get the store alone, which after a crash can lack all recent writes"
    if not problem and _is_of_another(directory):
        problem, remedy = (
            "it has last run with another directory, or with a copy of this one",
            f"Mount its own. {remedy}",
        )
    if not problem:
        newest, note = reader.segments[-1], directory / END_FILE
        assert newest.head is not None, "only segments with a head are kept"
        problem = newest.lost_end(note.read_bytes() if exists(note) else b"", newest.head.store)
        remedy = f"To take the log up to there, remove {END_FILE}. {remedy}" if newest.is_torn else remedy
    if problem:
        raise StartRefused(f"{directory}: the log is not whole ({problem}). {remedy}")
    return reader.replay


def contradicts(log: Replay, store: MvccStore) -> bool:
    """Return whether the store has an entry or a timeline that the log's history lacks."""
    table = [log.mark.configuration, *(each.data for each in log.entries if is_configuration(each))][-1]
    ends = timeline_ends(Configuration.decode(table).timelines if table else (), log.last_index)
    is_ours = any(may_be_same(store.timeline, timeline) and store.applied <= end for timeline, end in ends)
    is_stranger = is_named(store.timeline) and not is_ours
    is_stranger &= store.applied != log.mark.index  # a restored store gets its timeline with the first entries
    has_other_term = any(each.index == store.applied and each.term != store.term for each in log.entries)
    return store.applied > log.last_index or has_other_term or is_stranger


def _is_of_another(directory: Path) -> bool:
    """A log can have a volume of its own, and indexes and terms do not show whose it is."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        known, log = json.loads((directory / IDENTITY_FILE).read_bytes()), directory / WAL_DIR
        own = int(known["store"], 16)
        is_apart = has_run_apart(log, own, int(known["incarnation"]), known.get("starts", []))
        return is_apart or any(writer != own for writer in writers_of(log))
    return False


def copy_store(directory: Path, stage: str, work: Path, *, may_differ: bool = False) -> None:
    """Copy the store of `directory` into `work`, or the snapshot `stage` if that has not replaced it yet."""
    is_staged = stage and exists(directory / stage_path(stage))
    source = directory / (stage_path(stage) if is_staged else STORE_DIR)
    if not is_staged and not may_differ and exists(directory / DIFFERS_FILE):
        reason = (directory / DIFFERS_FILE).read_text(errors="replace")
        raise Corruption(f"{directory}: {reason}. {REMEDY}")
    shutil.copytree(source, work / STORE_DIR, copy_function=_link_or_copy)


def _link_or_copy(source: str, target: str) -> None:
    """Copy a file of the store. RocksDB never changes a table file, so a link is enough for one."""
    if not source.endswith(".sst"):
        shutil.copyfile(source, target)
        return
    try:
        os.link(source, target)
    except OSError:  # another file system; a copy would fail at a bad sector
        Path(target).symlink_to(Path(source).absolute())


@app.command()
def main(
    data_dir: Annotated[Path, typer.Argument(help="data directory of a stopped member")],
    file: Annotated[Path, typer.Argument(help="new file for the snapshot")],
    without_log: Annotated[
        bool, typer.Option("--without-log", help="the store alone; after a crash it lacks the last writes")
    ] = False,
    unchecked: Annotated[
        bool, typer.Option("--unchecked", help="also a store that is known to have a wrong or lost row")
    ] = False,
) -> None:
    """Save a stopped member."""
    revision = save_snapshot(node_directory(data_dir), file, uses_log=not without_log, may_differ=unchecked)
    typer.echo(f"{file}: revision {revision}, {file.stat().st_size} bytes")


if __name__ == "__main__":
    app()
