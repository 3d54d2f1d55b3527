"""Creates the data directories of a new cluster from a snapshot of actd or etcd (`etcdctl snapshot save`).

`actd restore SNAPSHOT CLUSTER_FILE [--node NAME]`, or for one node with the flags of `etcdutl snapshot restore`, the
variables `ETCD_*` or `--config-file`. They define the new cluster. Give it a new token, so that members of the old
cluster cannot join. Restore every node from the same snapshot with the same options.
Existing files are not changed.
"""

import hashlib
import mmap
import os
import shutil
from collections.abc import Callable, Mapping, Sized
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, NamedTuple, TypeVar

import typer

from actors.supervisor.data_dir import DataDirectory
from config.cluster import ClusterConfig, StorageConfig
from config.flags.sources import read_settings
from config.flags.translation import parse_initial_cluster, plan
from config.loader import load_config
from protocol.entries import HardState, LogMark
from protocol.errors import ConfigError, Corruption, StartRefused
from protocol.node import InitialCluster
from protocol.types import NO_MEMBER, Index, Term
from raft.configuration import founding_configuration
from storage.bbolt import BoltFile
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.hash import hash_slices
from storage.snapshot_dirs import STORE_DIR
from storage.snapshot_file import RestoredStore, StoreBuilder, cluster_version_in
from storage.wal.writer import Wal, WalOwner
from tools.command import Command

FIRST_POSITION: Final = (Term(1), Index(1))
"""The position of the only entry in the log of a restored cluster: the snapshot."""
DIGEST_BYTES: Final = 32
SECTOR_BYTES: Final = 512
SUFFIX: Final = ".restoring"
FLAG: Final = typer.Option(help="instead of a cluster file: as the flag of `actd`")

Result = TypeVar("Result")

app = Command("restore", __doc__)


class Restored(NamedTuple):
    """The result for one node."""

    built: RestoredStore
    hash_kv: int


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
            "--skip-hash-check accepts it"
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


def restore_node(file: BoltFile, node: NewNode, *, bump: int, mark_compacted: bool) -> Restored:
    """Create the data directory of one node. After an error, it does not exist.

    Raises:
        StartRefused: the directory is not empty.
        Corruption: the snapshot is damaged.
        DiskFailed: the directory cannot be written.
    """
    target, config = node.data_dir, node.config
    if target.exists() and any(target.iterdir()):
        raise StartRefused(f"{target}: is not empty; restore into a new directory")
    fresh = target.with_name(target.name + SUFFIX)
    shutil.rmtree(fresh, ignore_errors=True)
    directory = DataDirectory(fresh, config, node.name, node.founding)
    restored = write_restored(file, directory, config.storage, bump=bump, mark_compacted=mark_compacted)
    if target.exists():
        target.rmdir()
    fresh.rename(target)
    PosixDisk(target.parent).sync_dir(".")
    return restored


def write_restored(
    file: BoltFile, directory: DataDirectory, config: StorageConfig, *, bump: int = 0, mark_compacted: bool = False
) -> Restored:
    """Create the files of a node in a new directory, with the content of a snapshot as its store."""
    term, index = FIRST_POSITION
    version = cluster_version_in(file)
    configuration = founding_configuration(directory.founding.initial_members, version.number)
    mark = LogMark(index, term, replace(configuration, is_held=version.is_held).encode(), "")

    def fill(engine: RocksEngine) -> Restored:
        built = StoreBuilder(engine, term, index).build(file, bump=bump, mark_compacted=mark_compacted)
        return Restored(built, _hash(engine, built))

    return write_directory(directory, config, term, mark, fill)


def write_directory(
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
    directory.open()
    try:
        owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
        wal = Wal.open(PosixDisk(directory.path), owner, config.wal_segment_bytes)
        wal.append(HardState(term, NO_MEMBER, mark.index), ())
        wal.set_mark(mark)
        wal.close()
        with closing(RocksEngine(directory.path, STORE_DIR, config)) as engine:
            result = fill(engine)
            engine.flush()
    finally:
        directory.close()
    return result


def _hash(engine: RocksEngine, built: RestoredStore) -> int:
    """Return HashKV at the revision of the snapshot. The members of the old cluster report the same value."""
    slices = hash_slices(engine, built.revision, built.compacted, 1 << 30)
    while True:
        try:
            next(slices)
        except StopIteration as stop:
            value: int = stop.value
            return value


@app.command()
def main(
    snapshot: Annotated[Path, typer.Argument(help="file written by `etcdctl snapshot save`, from actd or etcd")],
    cluster_file: Annotated[Path | None, typer.Argument(help="cluster file of the new cluster")] = None,
    data_dir: Annotated[Path | None, typer.Option(help="the data directory; with a cluster file, their parent")] = None,
    node: Annotated[list[str] | None, typer.Option(help="restore only this node; can be repeated")] = None,
    name: Annotated[str, FLAG] = "",
    initial_cluster: Annotated[str, FLAG] = "",
    initial_cluster_token: Annotated[str, FLAG] = "",
    initial_advertise_peer_urls: Annotated[str, FLAG] = "",
    wal_dir: Annotated[str, FLAG] = "",
    config_file: Annotated[str, FLAG] = "",
    bump_revision: Annotated[
        int,
        typer.Option(
            min=0, help="increase the revision by this number, so that it is higher than any that clients have seen"
        ),
    ] = 0,
    mark_compacted: Annotated[
        bool, typer.Option(help="with --bump-revision: end the watches that started before the restore")
    ] = False,
    skip_hash_check: Annotated[bool, typer.Option(help="accept a file without a SHA-256 digest")] = False,
) -> None:
    """Restore the nodes of a cluster file, or the node that the flags describe, from a snapshot."""
    flags = {"name": name, "wal-dir": wal_dir, "config-file": config_file, "initial-cluster": initial_cluster}
    flags |= {
        "initial-cluster-token": initial_cluster_token,
        "initial-advertise-peer-urls": initial_advertise_peer_urls,
    }
    if any(flags.values()) if cluster_file else node:
        raise ConfigError("give either a cluster file, with --node, or the flags of one node, with --name")
    nodes = (
        nodes_of_file(cluster_file, node, data_dir) if cluster_file else [node_of_flags(flags | {"data-dir": data_dir})]
    )
    with snapshot.open("rb") as opened:
        if not snapshot.stat().st_size:
            raise Corruption(f"{snapshot}: is empty, or a pipe; give a file that `etcdctl snapshot save` has written")
        # The map is not closed: that fails as long as an exception refers to a view of it.
        data = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ)
    file = BoltFile(check_digest(data, skip=skip_hash_check))
    for each in nodes:
        restored = restore_node(file, each, bump=bump_revision, mark_compacted=mark_compacted)
        built = restored.built
        typer.echo(
            f"{each.data_dir}: {each.name} of cluster {each.founding.cluster:x}, revision {built.revision}, compacted "
            f"{max(built.compacted, 0)}, keys {built.keys}, leases {built.leases}, users {built.users}, "
            f"hash {restored.hash_kv:x}"
        )


if __name__ == "__main__":
    app()
