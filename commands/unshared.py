"""Lists, exports and dismisses writes that exist only in data that a repair has moved aside.

A member that joins a cluster with another history keeps its old data in a folder `damaged.N`. If that can have
acknowledged writes that the cluster lacks, `actdctl doctor` names it until it is dismissed or deleted. The member can
run meanwhile. See [repair.md](../repair.md#writes-that-only-the-old-data-has).
"""

import json
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Final

import typer

from actd.ctl.output import json_field, progress
from actd.ctl.transfer import FORMAT
from actd.endpoints import default_directory
from actors.supervisor.data_dir import IDENTITY_FILE, LOCK_FILE
from commands.command import Command
from commands.local_node import DataDir, member_directory
from commands.snapshot import CHANGED_ROWS, contradicts, copy_store, has_changed_rows, whole_log
from config.cluster import StorageConfig
from protocol.documents.history import V2_LEASE
from protocol.entries import Entry, EntryKind, time_of
from protocol.errors import Corruption, NodeError, StartRefused
from protocol.files import exists, is_symlink, sync_file
from protocol.protobuf.auth_pb2 import Permission
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.types import NO_MEMBER, ClusterId
from storage.auth.store import AuthStore
from storage.engine.disk import PosixDisk
from storage.engine.engine import Engine
from storage.engine.errors import classifying
from storage.engine.rocksdb import RocksEngine
from storage.kept_data import KEPT_DIR, MARK_FILE, read_mark, unshared_folders
from storage.mvcc import records
from storage.mvcc.stamps import last_doubt, stamp_of
from storage.mvcc.store import MvccStore
from storage.mvcc.values import with_value
from storage.scratch import scratch_directory
from storage.snapshot_dirs import STORE_DIR
from storage.v2.nodes import expires
from storage.wal.reader import WAL_DIR, Replay

app = Command("unshared", __doc__)
Folder = Annotated[Path, typer.Argument(help="a folder that `actd unshared list` or `actdctl doctor` names")]
_WRITING: Final = (EntryKind.COMMANDS, EntryKind.LEASE_UPKEEP)
_USE_ALL: Final = "With --all you get all its keys, and `actdctl import --dry-run` counts those that differ"


class _NoPair(StartRefused):
    """The store has entries that the log lacks, so the log cannot stand in for it."""


def export_writes(
    folder: Path, file: Path, after: int, *, uses_log: bool = True, skips: bool = False
) -> tuple[int, int, list[str]]:
    """Write the keys that have changed after the index `after` to the new `file`; 0: all keys that exist.

    Entries at the end of the log count, because they can have been acknowledged without this member's knowledge.
    `folder` is not changed. If it `skips` damage, the file has only the keys that can be read.

    Returns:
        The number of keys with a value, that of deleted keys, and the last users and roles in words.

    Raises:
        StartRefused: the answer would not be exact, or `file` exists. The text has the remedy.
        OSError: a file cannot be read or written. `file` does not exist after an error.
    """
    if exists(file):
        raise StartRefused(f"{file}: exists; give a new file")
    if folder.resolve() in file.resolve().parents:
        raise StartRefused(f"{file}: is among the old data; give a file outside {folder}")
    log = whole_log(folder) if uses_log else None
    try:
        return _export(folder, file, after, log, uses_store=True, skips=skips)
    except _NoPair:
        raise
    except (NodeError, OSError) as error:
        # A log that was never cut has everything, whatever is wrong with the store.
        if log is not None and log.entries and log.entries[0].index == 1:
            with suppress(NodeError):
                return _export(folder, file, after, log, uses_store=False, skips=False)
        if not exists(folder / STORE_DIR):
            raise StartRefused(
                f"{folder}: has no store, and no log from its first entry on; `actd inspect wal` shows what is left"
            ) from error
        if not isinstance(error, Corruption):
            raise
        remedy = "`actd inspect db` may show more" if skips else "With --readable you get what can be read, unchecked"
        raise StartRefused(f"{folder}: {error}. {remedy}") from error


def _export(
    folder: Path, file: Path, after: int, log: Replay | None, *, uses_store: bool, skips: bool
) -> tuple[int, int, list[str]]:
    with scratch_directory(f"{file.name}.", file.parent) as temporary:
        work = Path(temporary)
        if uses_store:
            copy_store(folder, log.mark.stage if log is not None else "", work, may_differ=True)
        with closing(RocksEngine(work, STORE_DIR, StorageConfig())) as engine, classifying(engine):
            if skips:  # a store does not open if one of its other tables is damaged
                revision, rights = int(records.unpack_state(engine.get(records.STATE_KEY)).revision), []
                changes = _readable_keys(engine)
            else:
                store = MvccStore(engine, ClusterId(0), NO_MEMBER)
                shared = _replay(store, log, after) if log is not None else 0
                if has_changed_rows(store):
                    raise Corruption(CHANGED_ROWS)
                revision, rights = store.revision, _rights(store.auth)
                changes = _changes(engine, shared) if after else _all_keys(engine)
            counts = _write(work / "export", engine, revision, changes)
        (work / "export").rename(file)
    return *counts, rights


def _replay(store: MvccStore, log: Replay, after: int) -> int:
    """Apply the rest of the log, and return the revision that the store had at the index `after`."""
    first = log.entries[0].index if log.entries else log.last_index + 1
    if contradicts(log, store):
        raise _NoPair(
            f"store and log do not belong together: the log, which ends at entry {log.last_index}, lacks the store's "
            f"entry {store.applied}. With --without-log you get the keys of the store; without that folder, of the log"
        )
    if store.applied < first - 1:
        raise Corruption("store and log do not belong together")
    shared = _earlier_revision(store, log.entries, after) if 0 < after < store.applied else store.revision
    with progress("entries", len(log.entries)) as show:
        for done, entry in enumerate(log.entries, 1):
            if entry.index > store.applied:
                store.apply(entry)  # a compaction frees nothing here, so the history from now on stays
                shared = store.revision if entry.index <= after else shared
            show(done)
    return shared


def _earlier_revision(store: MvccStore, entries: Sequence[Entry], after: int) -> int:
    """Return the revision at an index that the store has passed.

    The store knows the time of each revision, but not its index. Sure times never decrease, so they tell the
    revisions apart if each write after that index is later than all entries up to it.
    """
    if not entries or entries[0].index > after + 1:
        raise StartRefused(f"the old log no longer has the entries after {after}. {_USE_ALL}")
    later_ms = [time_of(each) or 0 for each in entries if after < each.index <= store.applied and each.kind in _WRITING]
    if not later_ms:
        return store.revision
    shared_ms = max((time_of(each) or 0 for each in entries if each.index <= after), default=0)
    doubt, revision = last_doubt(store.engine), int(store.revision)
    while (stamp := stamp_of(store.engine, revision)) is not None and stamp.unix_ms > shared_ms:
        revision = stamp.first - 1
    is_own_gap = doubt is not None and doubt.last < doubt.first and doubt.after_ms <= shared_ms  # that of the recovery
    is_doubtful = doubt is not None and doubt.until_ms >= shared_ms and not is_own_gap
    is_timed = not is_doubtful and 0 < shared_ms < min(later_ms) and shared_ms <= store.unix_ms
    # A restore begins the log, at a revision that has no time.
    oldest = stamp_of(store.engine, revision + 1)
    is_restored = not shared_ms and 0 < later_ms[0] <= (oldest.unix_ms if oldest else store.unix_ms)
    if not (is_timed or is_restored):
        raise StartRefused(f"the old store does not tell which of its revisions follow entry {after}. {_USE_ALL}")
    if revision < store.compacted:
        raise StartRefused(f"the old store has compacted the history after entry {after}. {_USE_ALL}")
    return revision


def _changes(engine: Engine, shared: int) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the keys that have changed after the revision `shared` in order, each with its record; None: deleted."""
    rows = engine.scan(records.log_key(shared + 1, 0), records.LOG_END)
    for key in sorted({records.record_key(record) for _, record in rows}):
        record = engine.get(records.KV + key)
        yield key, None if record is None else with_value(engine, record)


def _all_keys(engine: Engine) -> Iterator[tuple[bytes, bytes | None]]:
    for _, record in engine.scan(records.KV, records.KV_END):
        yield records.record_key(record), with_value(engine, record)


def _readable_keys(engine: Engine) -> Iterator[tuple[bytes, bytes | None]]:
    """No scan passes a damaged block, so a second one comes from the other end. An import needs the keys in order."""
    keys: set[bytes] = set()
    for reverse in (False, True):
        with suppress(Corruption):
            keys.update(key for key, _ in engine.scan(records.KV, records.KV_END, reverse=reverse))
            break
    for key in sorted(keys):
        with suppress(Corruption), classifying(engine):
            if (row := engine.get(key)) is not None:
                yield records.record_key(row), with_value(engine, row)


def _write(path: Path, engine: Engine, revision: int, changes: Iterable[tuple[bytes, bytes | None]]) -> tuple[int, int]:
    """Write the format of `actdctl export`, and return the numbers of keys with and without a value."""
    count = deleted = 0
    path.touch(mode=0o600)
    with path.open("w") as file, progress("keys") as show:
        print(json.dumps({"actd_export": FORMAT, "prefix": "", "revision": revision}), file=file)
        for count, (key, record) in enumerate(changes, 1):
            deleted += record is None
            fields = {"deleted": True} if record is None else _pair_fields(engine, record)
            print(json.dumps({**json_field("key", key), **fields}), file=file)
            show(count)
        print(json.dumps({"keys": count}), file=file)
        sync_file(file)  # the folder may be deleted next
    return count - deleted, deleted


def _pair_fields(engine: Engine, record: bytes) -> dict[str, object]:
    pair = KeyValue.FromString(records.key_value_bytes(record))
    with suppress(Corruption), classifying(engine):  # damage costs only the keys in it
        pair.lease = V2_LEASE if expires(engine, record) else pair.lease
    numbers = {"create_revision": pair.create_revision, "mod_revision": pair.mod_revision, "version": pair.version}
    return {**json_field("value", pair.value), **numbers, **({"lease": f"{pair.lease:x}"} if pair.lease else {})}


def _rights(auth: AuthStore) -> list[str]:
    """Return a line for each user and role; none if there has never been one."""
    lines = [f"authentication is {'enabled' if auth.enabled else 'disabled'}"]
    lines += [f"user {name!r} has the roles {list(user.roles)}" for name, user in sorted(auth.users.items())]
    for name, role in sorted(auth.roles.items()):
        granted = [(Permission.Type.Name(each.permType), each.key, each.range_end) for each in role.keyPermission]
        lines.append(f"role {name!r} has {granted}")
    return lines if auth.revision > 1 else []


def _require_marked(folder: Path) -> None:
    if not exists(folder / MARK_FILE):
        raise StartRefused(f"{folder}: is no folder with unshared writes; `actd unshared list DATA_DIR` names them")


@app.command("list")
def list_(data_dir: DataDir = None) -> None:
    """Name the folders with writes that the cluster lacks, and say why they were moved aside."""
    directory = member_directory(data_dir) or data_dir or default_directory()
    disk = PosixDisk(directory)
    folders = unshared_folders(disk)
    if not folders and not exists(directory / IDENTITY_FILE):
        raise StartRefused(f"{directory}: is not a data directory of actd")
    for folder in folders:
        if (mark := read_mark(disk, folder)) is None:
            typer.echo(f"{directory / folder}: its {MARK_FILE} is damaged")
        else:
            what = f"the writes after entry {mark.after}" if mark.after else "all its data"
            when = f"{datetime.fromtimestamp(mark.unix_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
            typer.echo(f"{directory / folder}: {what}, moved aside at {when}: {mark.reason}")
    if not folders:
        typer.echo("No folder has unshared writes.")


@app.command()
def export(
    folder: Folder,
    file: Annotated[Path, typer.Argument(help="new file; its folder needs room for a copy of the store")],
    all_keys: Annotated[bool, typer.Option("--all", help="all keys of the old data, changed or not")] = False,
    without_log: Annotated[
        bool, typer.Option("--without-log", help="all keys of the store alone, which can lack the last writes")
    ] = False,
    readable: Annotated[
        bool,
        typer.Option("--readable", help="as --without-log, but unchecked, and no keys in or between damaged blocks"),
    ] = False,
) -> None:
    """Save the keys that those writes have put or deleted, with their last values, for `actdctl import`."""
    after, without_log = 0, without_log or readable
    if not (all_keys or without_log):
        _require_marked(folder)
        if (mark := read_mark(PosixDisk(folder), ".")) is None:
            raise StartRefused(f"{folder / MARK_FILE}: is damaged. {_USE_ALL}")
        after, without_log = mark.after, not mark.store and not mark.after and not os.path.lexists(folder / WAL_DIR)
    elif not any(exists(folder / name) for name in (WAL_DIR, STORE_DIR)):
        raise StartRefused(f"{folder}: has neither a log nor a store; `actd unshared list DATA_DIR` names the folders")
    elif exists(folder / LOCK_FILE) and not KEPT_DIR.fullmatch(folder.resolve().name):  # `actd snapshot` leaves one
        raise StartRefused(f"{folder}: is a data directory; give one of its folders damaged.N")
    put, deleted, rights = export_writes(folder, file, after, uses_log=not without_log, skips=readable)
    typer.echo(f"{file}: keys with a value: {put:,}, deleted keys: {deleted:,}")
    if rights:
        typer.echo("No export has users, passwords and roles. Compare the cluster's with these of the old data:")
        typer.echo("\n".join(f"  {each}" for each in rights))
    if without_log:
        typer.echo("That is the store without its log, so the last writes can be missing.")
    if not after:
        which = "its keys, unchecked, except those in or between damaged blocks" if readable else "all its keys"
        typer.echo(
            f"These are {which}, changed or not, and none of its deletions. An import "
            "also brings back the keys that the cluster has deleted since, so choose the lines first."
        )


@app.command()
def dismiss(folder: Folder) -> None:
    """End the finding of `actdctl doctor`. The data stays until you or a later repair delete it."""
    _require_marked(folder)
    link = folder / WAL_DIR
    # A log in --wal-dir has a folder of its own. It comes first, so that a repeated command still finds it.
    for each in (link.resolve().parent, folder) if is_symlink(link) else (folder,):
        if exists(each / MARK_FILE):
            if each == folder and is_symlink(link):
                link.unlink()
            (each / MARK_FILE).unlink()
            PosixDisk(each).sync_dir(".")
    typer.echo(f"{folder}: dismissed. The next repair of this member can delete it.")


if __name__ == "__main__":
    app()
