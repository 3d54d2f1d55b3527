"""Makes the data of a new cluster from a continuous backup, or from a snapshot file of actd or etcd.

`actd restore URL_OR_FILE CLUSTER_FILE [--node NAME]`, or with the flags of `etcdutl snapshot restore`, the variables
`ETCD_*` or `--config-file`. They define the new cluster. Give it a new token, so that members of the old cluster cannot
join. From a URL, restore one node and start it: the others then join it ([backup.md](../backup.md#restore)). From a
file, restore every node with the same options. Existing data is not changed, and a killed restore can be repeated.
"""

import fcntl
import hashlib
import json
import mmap
import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sized
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import msgpack
import structlog
import typer

from actors.supervisor.data_dir import (
    IDENTITY_FILE,
    LOCK_FILE,
    NODE_FILE_NAMES,
    PRIVATE_UMASK,
    RESTORING_DIR,
    TIMELINE_FILE,
    DataDirectory,
)
from actors.supervisor.member_note import MEMBER_PATH
from actors.supervisor.presence import has_presence
from backup.archive import THREADS, Archive
from backup.bucket import BucketFailed, BucketFull, open_bucket
from backup.catalog import UNREADABLE, About, ArchiveError, History
from backup.names import Generation, Point
from backup.reading import open_archive
from backup.replay import finish, store_hash_slices
from backup.succession import BEAT_MS, Claim, await_claim, renewing, withdraw
from commands.backup import END, Chosen, Identities, Source, To, revision_by_clock
from commands.command import Command
from commands.pki.ended import add_ended, committed_ended
from config.cluster import ClusterConfig, StorageConfig
from config.flags.sources import read_settings
from config.flags.translation import parse_initial_cluster, plan
from config.loader import load_config
from protocol.entries import HardState, LogMark, LogPosition
from protocol.errors import ConfigError, Corruption, NodeError, StartRefused
from protocol.files import exists, files_in, is_dir, is_symlink, publish
from protocol.node import InitialCluster
from protocol.timeline import LINEAGE_MAX, Lineage, Origin, Timeline, Times, unnamed_id, unpack_lineage
from protocol.types import NO_MEMBER, Index, StoreId, Term
from protocol.versions import V0_4
from raft.configuration import Configuration, founding_configuration
from storage.bbolt import BoltFile
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.hash import hash_slices
from storage.kept_data import KEPT_DIR
from storage.mvcc.checksum import write_rows
from storage.mvcc.records import (
    LINEAGE_KEY,
    REVISIONS_PER_S,
    STATE_KEY,
    VERSION_KEY,
    unpack_cluster_version,
    unpack_state,
)
from storage.mvcc.stamps import highest_ms
from storage.scratch import scratch_directory
from storage.snapshot_dirs import STORE_DIR
from storage.snapshot_file import (
    Commit,
    RestoredStore,
    StoreBuilder,
    cluster_version_in,
    commit_in,
    compacted_in,
    content_crc,
    etcd_file,
    highest_time_in,
    history_in,
    last_time_in,
)
from storage.volumes import RESERVE_FILE
from storage.wal.reader import WAL_DIR, LogReader
from storage.wal.writer import Wal, WalOwner

SAME_BUMP_S: Final = 3600
"""For so long a number that the command has named is given to further members without a warning."""
FIRST_POSITION: Final = (Term(1), Index(1))
"""The position of the only entry in the log of a restored cluster: the snapshot."""
DIGEST_BYTES: Final = 32
SECTOR_BYTES: Final = 512
LOST_STORE: Final = StoreId(2)
"""Stands for the data directories that are gone. Real ones have odd ids."""
NODE_DATA: Final = (NODE_FILE_NAMES | {MEMBER_PATH}) - {"fixtures", TIMELINE_FILE, LOCK_FILE, RESERVE_FILE}
"""What a node does not write before it has data."""
BEGUN_FILE: Final = "begun"
"""In `RESTORING_DIR`, once this restore writes an identity. Until then any data beside it is somebody else's."""
READ_ATTEMPTS: Final = 4
"""Of a restore at the start. A server answers alike for a file that it has lost, and in a bad moment."""
FLAG: Final = typer.Option(help="instead of a cluster file: as the flag of `actd`")


app = Command("restore", __doc__)


class Restored(NamedTuple):
    """The result for one node."""

    built: RestoredStore
    hash_kv: int
    """At the revision of the snapshot. The members of the old cluster report the same value."""


def has_digest(data: Sized) -> bool:
    """Return whether the size is that of a snapshot with a digest. A database of etcd has none."""
    return len(data) % SECTOR_BYTES == DIGEST_BYTES


def check_digest(data: mmap.mmap | memoryview, *, skip: bool) -> memoryview:
    """Return the snapshot without the SHA-256 digest at its end.

    Raises:
        Corruption: the digest is missing or does not match.
    """
    view = memoryview(data)
    body = view[: len(view) - DIGEST_BYTES] if has_digest(view) else view
    if skip:
        return body
    if not has_digest(view):
        raise Corruption(
            "the snapshot has no SHA-256 digest at its end: it is truncated, or was copied from a data directory; "
            "`actd restore --skip-hash-check` accepts it"
        )
    if hashlib.sha256(body).digest() != bytes(view[-DIGEST_BYTES:]):
        raise Corruption("the SHA-256 digest of the snapshot does not match: the file is damaged")
    return body


class NewNode(NamedTuple):
    """A node whose data directory is to be created."""

    config: ClusterConfig
    name: str
    founding: InitialCluster
    data_dir: Path

    @property
    def title(self) -> str:
        return f"{self.data_dir}: {self.name} of cluster {self.founding.cluster:x}"


def nodes_of_file(cluster_file: Path, names: list[str] | None, parent: Path | None) -> list[NewNode]:
    config = load_config(cluster_file)
    nodes = [config.node(name) for name in dict.fromkeys(names)] if names else config.nodes
    return [
        NewNode(config, node.name, config.founding(), parent / node.name if parent else Path(config.data_dir_of(node)))
        for node in nodes
    ]


def node_of_flags(flags: Mapping[str, object]) -> NewNode:
    """Return the node that `actd` starts with these flags and the variables of this process."""
    arguments = [f"--{flag}={value}" for flag, value in flags.items() if value]
    settings = read_settings(arguments, os.environ, lambda path: Path(path).read_text())
    if not settings.given:
        raise ConfigError("describe the new cluster: give a cluster file, or --name, --data-dir and --initial-cluster")
    # A node ignores flags beside its file. Here they say how the new cluster differs from the one in the file.
    settings.given |= {flag: str(value) for flag, value in flags.items() if value and flag != "config-file"}
    settings.given["initial-cluster-state"] = "new"
    if "initial-cluster" in settings.given and "initial-advertise-peer-urls" not in settings.given:
        own = parse_initial_cluster(settings.text("initial-cluster"), "--initial-cluster").get(settings.text("name"))
        settings.given |= {"initial-advertise-peer-urls": ",".join(own)} if own else {}
    node = plan(settings, lambda _name: frozenset(), has_data=False)
    return NewNode(node.config, node.node.name, node.founding, node.data_dir)


def check_empty(target: Path, *, is_own: bool = False) -> None:
    """Refuse a directory that has more than a new file system has, unless that is from an unfinished restore.

    In its `is_own` directory a node finds what it has written before it had data, and may find files of others.
    """
    names = set(PosixDisk(target).list(".")) - {"lost+found"}
    if is_own:
        names = {name for name in names if name in NODE_DATA or KEPT_DIR.fullmatch(name)}
    if names and not exists(target / RESTORING_DIR):
        raise StartRefused(f"{target}: is not empty, it has {min(names)}; restore into a new directory")
    if names and _has_foreign_data(target):
        raise StartRefused(
            f"{target}: has data that no unfinished restore has written. Delete its folder `{RESTORING_DIR}` to start "
            "that data, or restore into a new directory"
        )


def _has_data(target: Path) -> bool:
    has_log = is_dir(target / WAL_DIR) and not is_symlink(target / WAL_DIR)  # a link is made first
    return has_log or exists(target / STORE_DIR) or exists(target / IDENTITY_FILE)


def _has_foreign_data(target: Path) -> bool:
    """A restore writes its identity before the log and the store, and counts no incarnation."""
    return _has_data(target) and _identity(target).get("incarnation") != 0


def _identity(target: Path) -> dict[str, Any]:
    """Return nothing if it is missing or damaged."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((target / IDENTITY_FILE).read_text()))
    return {}


def _owns_log(target: Path) -> bool:
    """Return whether the log to which a directory links is still its own. Another one can have taken that place."""

    def owner(segment: Path) -> int | None:
        reader = LogReader()
        reader.take(segment.name, segment.read_bytes(), last=True)
        return head.store if reader.segments and (head := reader.segments[0].head) else None

    with suppress(OSError, Corruption, ValueError, LookupError):
        store = int(_identity(target)["store"], 16)
        segments = files_in(target / WAL_DIR, ".wal")
        return bool(segments) and all(owner(segment) == store for segment in segments)
    return False


def _remove_node_files(target: Path) -> None:
    if is_symlink(target / WAL_DIR) and _owns_log(target):  # in --wal-dir
        shutil.rmtree((target / WAL_DIR).resolve(), ignore_errors=True)
    # The identity goes last, because it shows whose files these are.
    names = sorted(NODE_FILE_NAMES - {"lost+found", RESTORING_DIR}, key=lambda name: name == IDENTITY_FILE)
    for path in [*(target / name for name in names), *(target / RESTORING_DIR).iterdir()]:
        if is_dir(path) and not is_symlink(path):
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def _check_held(held: Path, target: Path) -> None:
    if not held.samefile(target):
        raise StartRefused(f"{target}: was mounted or replaced during the restore, which has changed nothing there")


@contextmanager
def restoring(target: Path, *, is_own: bool = False) -> Iterator[Path]:
    """Return a context with the path through which to write the data directory `target`, which can be a mount point.

    That path leads to the directory that was found empty, also if a volume is mounted over it. No node starts there
    before the context has ended. After an error the directory is as it was. `is_own` is as for `check_empty`.
    """
    is_new = not exists(target)
    target.mkdir(parents=True, exist_ok=True, mode=0o700)
    with ExitStack() as stack:
        stack.callback(os.close, descriptor := os.open(target, os.O_RDONLY))
        check_empty(target, is_own=is_own)
        if has_presence(descriptor) and not exists(target / RESTORING_DIR):  # otherwise it is that restore's
            raise StartRefused(f"{target}: a node still runs there, and would overwrite the restored store; stop it")
        held = Path(f"/proc/self/fd/{descriptor}")
        work = held / RESTORING_DIR
        work.mkdir(exist_ok=True, mode=0o700)
        PosixDisk(held).sync_dir(".")
        stack.callback(os.close, lock := os.open(work, os.O_RDONLY))
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StartRefused(f"{target}: another `actd restore` is writing it; wait for that one") from None
        stack.callback(os.umask, os.umask(PRIVATE_UMASK))
        try:
            _remove_node_files(held)
            yield held
            PosixDisk(held).sync_dir(".")
            _check_held(held, target)
        except BaseException as error:
            if exists(work) and os.path.samestat(os.fstat(lock), work.stat()):  # or somebody else has begun anew
                is_moved_in = _has_foreign_data(held) if exists(work / BEGUN_FILE) else _has_data(held)
                if not is_moved_in:
                    _remove_node_files(held)
                shutil.rmtree(work)
            with suppress(OSError):
                if is_new:
                    target.rmdir()
            if isinstance(error, NodeError):
                error.args = tuple(str(each).replace(str(held), str(target)) for each in error.args)
            raise
        shutil.rmtree(work)
        for directory in (held, target.parent):
            PosixDisk(directory).sync_dir(".")


def restore_from_backup(
    source: Source, node: NewNode, bump: int | None = None, *, claim: Claim | None = None
) -> RestoredStore:
    """Create the data directory of the only voter. The other initial members have lost theirs, and may return.

    With the `claim` of a restore at the start, the backup gets a full copy before the node serves, so that it can be
    lost at any moment.
    """
    with restoring(node.data_dir, is_own=claim is not None) as target:
        directory, work = DataDirectory(target, node.config, node.name, node.founding), target / RESTORING_DIR
        directory.check_log_unused()
        restored = source.restore(work, bump)
        with closing(RocksEngine(work, STORE_DIR, node.config.storage)) as engine:
            state, version = unpack_state(engine.get(STATE_KEY)), unpack_cluster_version(engine.get(VERSION_KEY))
            # Or restores that never served would leave it a timeline that no lineage remembers.
            if source.lineage and version.number >= V0_4:
                write_rows(engine, {LINEAGE_KEY: msgpack.packb(source.lineage)})
            times = Times(state.unix_ms, highest_ms(engine, state), source.last_whole_ms)
            parent = unpack_lineage(engine.get(LINEAGE_KEY))
        first = replace(founding_configuration(node.founding.initial_members, version.number), is_held=version.is_held)
        lost = {member: record._replace(store=LOST_STORE) for member, record in first.members.items()}
        del lost[directory.member]
        alone = first.alone(directory.member, first.members[directory.member])
        configuration = alone.with_returning(replace(first, members=first.members | lost), lost)
        last, unix_ms = LogPosition(state.term, state.applied), time.time_ns() // 1_000_000
        configuration = configuration.branched(
            Origin.RESTORE, last, source.last_whole.index, secrets.randbits(64), unix_ms, times
        )
        if configuration.timelines:
            configuration = replace(configuration, timelines=(*parent, configuration.timelines[-1])[-LINEAGE_MAX:])
        if claim is not None:
            configuration = replace(configuration, generation=claim.next_generation(unix_ms))
        mark = LogMark(state.applied, state.term, configuration.encode(), "")
        with with_log(directory, node.config.storage, state.term, mark):
            (work / STORE_DIR).rename(target / STORE_DIR)
        # Last of all: with its beat, the backup shows the data of a volume that comes late as succeeded.
        _check_held(target, node.data_dir)
        if claim is not None:
            _save_first_copy(node, target, configuration, claim)
    return restored


def _save_first_copy(node: NewNode, work: Path, configuration: Configuration, claim: Claim) -> None:
    """Write the restored store in `work` to the configuration's generation of the node's backup."""
    backup, now_ms = node.config.backup, time.time_ns() // 1_000_000
    assert backup is not None, "it has just been restored from that"
    # No log is written before this copy, so room that is kept for one would only stop the start.
    archive = Archive(open_bucket(backup.url, spares_log=False), backup.recipients, threads=THREADS)
    catalog = archive.catalog(node.founding.cluster)
    if not backup.recipients and (folder := archive.find_encrypted(catalog)):
        raise ConfigError(f"{folder} is encrypted, but this node has no recipients; set them")
    generation = Generation(node.founding.cluster, configuration.generation)
    about = About(
        lineage=configuration.timelines,
        is_encrypted=bool(backup.recipients),
        keep_ms=backup.keep_ms,
        voters=configuration.voters,
        peer_urls=configuration.voter_urls(),
        beats=True,
        is_successor=True,
        vanished_ms=claim.history.about.vanished_ms if claim.history.about else 0,
    )
    claim.clear_attempts()
    archive.write_note(generation, "seen", configuration.voters[0])
    archive.write_about(History(generation, []), about)
    with closing(RocksEngine(work, STORE_DIR, node.config.storage, read_only=True)) as engine:
        point, hashed = Point.of(unpack_state(engine.get(STATE_KEY))), finish(store_hash_slices(engine))
        pieces = archive.write_copy(catalog, generation, PosixDisk(work), engine.files(), point, hashed, now_ms)
        is_written = all(claim.holds() for _ in pieces)
    _check_held(work, node.data_dir)  # also after the copy, which can take long
    if not is_written or not _at_last(claim.wins, generation):
        if is_written:
            _at_last(claim.give_up, generation)
        with suppress(BucketFailed):
            withdraw(archive, archive.catalog(generation.cluster).histories.get(generation) or History(generation, []))
        raise StartRefused("its predecessor has returned, and writes to the backup again")


def _at_last[Result](request: Callable[[Generation], Result], generation: Generation) -> Result:
    """Ask until the bucket answers. A beat stops a predecessor, so this node must serve or take that back."""
    while True:
        try:
            return request(generation)
        except BucketFailed as error:
            structlog.get_logger().warning("restore_waits", actor="supervisor", reason=str(error))
            time.sleep(1)


def restore_at_start(config: ClusterConfig, name: str, founding: InitialCluster, data_dir: Path) -> None:
    """Create the directory of a node from the end of its own backup.

    Do nothing if somebody else writes to that, or a request fails; the caller then begins again.
    """
    backup, log = config.backup, structlog.get_logger().bind(node=name, actor="supervisor")
    assert backup is not None, "the setting is one of the backup"

    def pause(seconds: float, reason: str = "a predecessor may still write to the backup") -> None:
        log.warning("restore_waits", reason=reason, seconds=round(seconds))
        time.sleep(seconds)

    asked = [url for member in founding.initial_members for url in member.peer_urls]
    try:
        claim = await_claim(open_archive(backup.url, ()), founding.cluster, asked, pause)
        if claim is None:
            return
        with renewing(claim.renew):
            identities = [Path(backup.identity_file)] if backup.identity_file else []
            for attempts_left in reversed(range(READ_ATTEMPTS)):
                try:
                    source = Source(backup.url, END, identities, None, founding.cluster, known=claim.history)
                    source.print_plan()
                    restored = restore_from_backup(source, NewNode(config, name, founding, data_dir), claim=claim)
                    break
                except ArchiveError as error:
                    if not attempts_left or UNREADABLE not in str(error):
                        raise
                    pause(BEAT_MS / 1000, str(error))
    except BucketFull:  # that takes a person, and each attempt would leave notes there
        raise
    except BucketFailed as error:
        pause(BEAT_MS / 1000, str(error))
        return
    log.warning("restored_from_backup", summary=summary(restored))


def snapshot_from_backup(source: Source, file: Path, bump: int | None) -> RestoredStore:
    with scratch_directory(f"{file.name}.", file.parent) as work:
        restored = source.restore(Path(work), bump)
        with closing(RocksEngine(Path(work), STORE_DIR, StorageConfig())) as engine:
            term, index = source.last_whole  # where a cluster that starts from the file parts from the old one
            state = unpack_state(engine.get(STATE_KEY))._replace(term=term, applied=index)
            write_rows(engine, {}, state)
            write_snapshot(engine, Path(work), file, (index, source.last_whole_ms))
    return restored


def write_snapshot(engine: RocksEngine, work: Path, file: Path, commit: Commit | None = None) -> None:
    """Write a store in etcd's format with its digest: first in the folder `work`, so that `file` appears whole."""
    partial = work / "snapshot.db"
    digest = hashlib.sha256()
    with partial.open("wb") as output:
        for piece in etcd_file(engine, commit).pieces():
            digest.update(piece)
            output.write(piece)
        output.write(digest.digest())
        partial.chmod(0o600)
        publish(output, partial, file)


def write_restored(
    file: BoltFile, directory: DataDirectory, config: StorageConfig, *, bump: int = 0, mark_compacted: bool = False
) -> Restored:
    """Create the files of a node in a new directory, with the content of a snapshot as its store."""
    term, index = FIRST_POSITION
    version = cluster_version_in(file)
    configuration = founding_configuration(directory.founding.initial_members, version.number)
    source = f"{directory.founding.cluster} {bump} {mark_compacted}"
    configuration = replace(configuration, timelines=restored_lineage(file, source, index), is_held=version.is_held)
    mark = LogMark(index, term, configuration.encode(), "")

    def fill(engine: RocksEngine) -> Restored:
        built = StoreBuilder(engine, term, index).build(file, bump=bump, mark_compacted=mark_compacted)
        return Restored(built, finish(hash_slices(engine, built.revision, built.compacted, 1 << 30)))

    return write_directory(directory, config, term, mark, fill)


def restored_lineage(file: BoltFile, source: str, first: Index) -> Lineage:
    """Return the lineage of a cluster whose log begins with a snapshot at the index `first`.

    Its members get the same id only if they have the same file, and name the same `source`.
    """
    parent, last = history_in(file)
    commit, commit_ms = commit_in(file)
    times = Times(last_time_in(file), highest_time_in(file), commit_ms)
    unnamed = unnamed_id(f"{source} {parent} {tuple(last)} {content_crc(file)}".encode())
    return (*parent, Timeline(unnamed, int(Origin.RESTORE), 0, last, commit, first, *times))[-LINEAGE_MAX:]


def write_directory[Result](
    directory: DataDirectory, config: StorageConfig, term: Term, mark: LogMark, fill: Callable[[RocksEngine], Result]
) -> Result:
    """Create the files of a node whose log is empty after `mark`; return the result of `fill`.

    Args:
        directory: a new directory.
        config: the sizes of the files.
        term: the last term in which the cluster can have had a leader.
        mark: the position and the members of the store.
        fill: writes the store.
    """
    with with_log(directory, config, term, mark), closing(RocksEngine(directory.path, STORE_DIR, config)) as engine:
        result = fill(engine)
        engine.flush()
    return result


@contextmanager
def with_log(directory: DataDirectory, config: StorageConfig, term: Term, mark: LogMark) -> Iterator[None]:
    """Return a context with a new directory that lacks only its store. The arguments are as for `write_directory`."""
    if _has_data(directory.path):
        raise StartRefused(f"{directory.path}: has got data meanwhile, which stays as it is; use a new directory")
    with suppress(FileNotFoundError):  # a founding and a takeover have no such folder
        (directory.path / RESTORING_DIR / BEGUN_FILE).touch()
    directory.open(is_restoring=True)
    with closing(directory):
        owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
        wal = Wal.open(PosixDisk(directory.path), owner, config.wal_segment_bytes)
        wal.append(HardState(term, NO_MEMBER, mark.index), ())
        wal.set_mark(mark)
        wal.close()
        yield
        with closing(RocksEngine(directory.path, STORE_DIR, config, read_only=True)) as store:
            add_ended(directory.path, committed_ended(store))


def summary(store: RestoredStore) -> str:
    return (
        f"revision {store.revision}, compacted {max(store.compacted, 0)}, keys {store.keys}, leases {store.leases}, "
        f"users {store.users}"
    )


def restore_from_file(
    snapshot: Path, nodes: list[NewNode], bump: int | None, *, mark_compacted: bool, skip: bool
) -> None:
    """Make the directories of `nodes`. Without a `bump` the revision follows the clock, as from a backup."""
    with snapshot.open("rb") as opened:
        if not snapshot.stat().st_size:
            raise Corruption(f"{snapshot}: is empty, or a pipe; give a file that `actdctl snapshot` has written")
        # The map is not closed: that fails as long as an exception refers to a view of it.
        data = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ)
    file = BoltFile(check_digest(data, skip=skip))
    inherited = compacted_in(file)  # an earlier restore has added the clock already
    began_ms = sum(each.unix_ms for each in history_in(file).lineage[-1:])
    by_clock = revision_by_clock(inherited, began_ms) - inherited
    if bump is None and len(nodes) < len(nodes[0].founding.initial_members):
        raise ConfigError(f"all members need the same revision; give each of them --bump-revision {by_clock}")
    if bump and bump < by_clock - SAME_BUMP_S * REVISIONS_PER_S:
        doubt = "after a later recovery or restore, clients have seen higher revisions"
        typer.echo(f"warning: {doubt}; --bump-revision {by_clock} is above those too", err=True)
    bump = by_clock if bump is None else bump
    for node in nodes:
        with restoring(node.data_dir) as target:
            directory = DataDirectory(target, node.config, node.name, node.founding)
            done = write_restored(file, directory, node.config.storage, bump=bump, mark_compacted=mark_compacted)
        typer.echo(f"{node.title}, {summary(done.built)}, hash {done.hash_kv:x}")


def restore_moment(source: Source, place: NewNode | Path, bump: int | None, *, dry_run: bool) -> None:
    """Make a node's directory or a snapshot file, and say what follows."""
    if isinstance(place, NewNode):
        check_empty(place.data_dir)
    elif exists(place):
        raise StartRefused(f"{place}: exists; give a new file")
    source.print_plan()
    source.check_keys()
    if dry_run:
        typer.echo("Nothing was written. `actd backup verify` also reads the files.")
    elif isinstance(place, NewNode):
        typer.echo(f"{place.title}, {summary(restore_from_backup(source, place, bump))}")
        if others := [each.name for each in place.founding.initial_members if each.name != place.name]:
            typer.echo(f"Start {place.name} first. Then start {', '.join(others)} with empty directories, to join it.")
            typer.echo(f"If they still have their data and a quorum, leave them, and start {place.name} empty instead.")
    else:
        typer.echo(f"{place}: {summary(snapshot_from_backup(source, place, bump))}")
        typer.echo("Copy this one file to every member: those of etcd diverge if each makes its own.")


@app.command()
def main(
    source: Annotated[str, typer.Argument(help="URL of a backup, or a file of `actdctl snapshot`")],
    cluster_file: Annotated[Path | None, typer.Argument(help="cluster file of the new cluster")] = None,
    to: To = END,
    identity: Identities = None,
    generation: Chosen = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="with a URL: only show the plan")] = False,
    snapshot: Annotated[Path | None, typer.Option(help="with a URL: write this file in etcd's format instead")] = None,
    data_dir: Annotated[Path | None, typer.Option(help="the data directory; with a cluster file, their parent")] = None,
    node: Annotated[list[str] | None, typer.Option(help="restore only this node; with a URL, else the first")] = None,
    name: Annotated[str, FLAG] = "",
    initial_cluster: Annotated[str, FLAG] = "",
    initial_cluster_token: Annotated[str, FLAG] = "",
    initial_advertise_peer_urls: Annotated[str, FLAG] = "",
    wal_dir: Annotated[str, FLAG] = "",
    config_file: Annotated[str, FLAG] = "",
    bump_revision: Annotated[
        int | None,
        typer.Option(
            min=0,
            help="increase the revision by this number, so that it is higher than any that clients have seen, and "
            "compact the history. With a URL it is a billion or more; 0 keeps revisions and history",
        ),
    ] = None,
    mark_compacted: Annotated[
        bool, typer.Option(help="with a file: end old watches; without --bump-revision, revisions follow the clock")
    ] = False,
    skip_hash_check: Annotated[
        bool, typer.Option(help="accept a file without a SHA-256 digest, or a backup of a store that has differed")
    ] = False,
) -> None:
    """Restore a node from a continuous backup, or nodes from a snapshot file."""
    flags = {"name": name, "wal-dir": wal_dir, "config-file": config_file, "initial-cluster": initial_cluster}
    flags |= {
        "initial-cluster-token": initial_cluster_token,
        "initial-advertise-peer-urls": initial_advertise_peer_urls,
    }
    is_url = "://" in source
    if not is_url and (to != END or identity or generation or dry_run or snapshot or is_dir(Path(source))):
        raise ConfigError(f"{source}: is no URL of a continuous backup, such as file://{Path(source).absolute()}")
    if snapshot and (cluster_file or data_dir or node or any(flags.values())):
        raise ConfigError("give either --snapshot or the new cluster")
    if any(flags.values()) if cluster_file else node:
        raise ConfigError("give either a cluster file, with --node, or the flags of one node, with --name")
    nodes = nodes_of_file(cluster_file, node, data_dir) if cluster_file else []
    if not cluster_file and not snapshot:
        nodes = [node_of_flags(flags | {"data-dir": data_dir})]
    if not is_url:
        bump = 0 if bump_revision is None and not mark_compacted else bump_revision
        mark_compacted |= bool(bump)  # the lost cluster can have used the skipped revisions
        return restore_from_file(Path(source), nodes, bump, mark_compacted=mark_compacted, skip=skip_hash_check)
    if node and len(nodes) > 1:
        raise ConfigError("from a URL, restore one --node; the others join it")
    moment = Source(source, to, identity, generation)
    if any(each.config.backup and each.config.backup.url.rstrip("/") == source.rstrip("/") for each in nodes):
        typer.echo("With these settings and variables the new cluster WRITES to this backup. Give a drill another URL.")
    moment.checks_revisions = not skip_hash_check
    if skip_hash_check:
        typer.echo("warning: with --skip-hash-check the data can differ from what clients have seen", err=True)
    return restore_moment(moment, snapshot or nodes[0], bump_revision, dry_run=dry_run)


if __name__ == "__main__":
    app()
