"""Makes a stopped member the only one of its cluster, as etcd does with --force-new-cluster, or a fork."""

import secrets
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import structlog

from actors.runtime.actor import ActorMetrics
from actors.runtime.bootstrap import is_called, listening_ms
from actors.supervisor.data_dir import FORCED_FILE, DataDirectory, known_loss, read_store
from actors.supervisor.process import run_in_child_process
from actors.tls.peers import PeerTls
from config.cluster import ClusterConfig, StorageConfig
from protocol.entries import Entry, EntryKind, HardState, LogPosition, highest_time, last_time
from protocol.errors import DiskFailed, StartRefused
from protocol.files import exists, files_in, is_file, is_symlink, replace_file
from protocol.node import InitialCluster, InitialMember, Memory
from protocol.timeline import Origin, Times
from protocol.types import Index, MemberId, Term
from protocol.urls import connect_urls, parse_url
from protocol.versions import V0_4
from raft.configuration import Configuration, LoggedConfigurations, MemberRecord, founding_configuration
from raft.recovery import moved_urls
from storage.engine.disk import PosixDisk
from storage.snapshot_dirs import stage_path
from storage.wal.reader import WAL_DIR
from storage.wal.writer import Wal, WalOwner


def force_new_cluster(path: Path, config: ClusterConfig, name: str, founding: InitialCluster) -> tuple[MemberId, ...]:
    """Remove all other members in the log of the member at `path`. Return the removed members.

    A configuration is in force as soon as it is in the log (Raft thesis, section 4.1), so this member then elects
    itself. It keeps all its entries: those without a known commit can have been acknowledged to a client.
    It begins a timeline, unless an earlier start with the same flag has begun the present one. It does nothing if
    the cluster has grown since then, without a start that lacked the flag (`note_start`): that has been forgotten.

    Raises:
        StartRefused: the data directory is in use, belongs to another node, or has an unsupported version; or its
            store does not belong to its log. No entry was written.
        Corruption: the log or the store is damaged.
        DiskFailed: the log cannot be written.
    """
    directory = DataDirectory(path, config, name, founding)
    with _opened(directory, config.storage, is_forced=True) as (wal, latest, record, highest_ms):
        is_outdated = known_loss(path) is not None
        # New inodes at the same address are a move to another volume, and must not split the cluster.
        is_in_place = moved_urls(record, config.node(name).peer_urls) == record.peer_urls
        is_new_copy = directory.memory.is_copy and not is_in_place
        if exists(path / FORCED_FILE) and len(latest.members) > 1 and not is_new_copy:
            reason = "the last start had --force-new-cluster too, and members were added since"
            remedy = f"remove the flag; or to go on alone once more, delete {path / FORCED_FILE} and restart"
            structlog.get_logger().error("force_ignored", reason=reason, remedy=remedy)
            return ()
        is_repeated = latest.lineage[-1].origin == Origin.FORCE and len(latest.members) == 1 and not is_outdated
        alone = latest  # without data it would serve an empty store
        if wal.last_index and (is_new_copy or not is_repeated):
            alone = _branch(wal, latest.alone(directory.member, record), Origin.FORCE, highest_ms)
            former = [each for each in latest.members.values() if each != record and is_in_place]
            urls = connect_urls(tuple(url for each in former for url in each.peer_urls))
            directory.remember(Memory(alone.lineage[-1].id, former_urls=urls, sightings=directory.memory.sightings))
        if is_outdated and len(alone.members) == 1:
            directory.remember_loss(None)
        replace_file(path / FORCED_FILE, b"", 0o600)
    removed = tuple(member for member in latest.all_members() if member not in alone.members)
    structlog.get_logger().warning(
        "this member is now the only one of its cluster; restart it without the flag before you add members",
        flag="--force-new-cluster",
        removed=[f"{member:x}" for member in removed],
    )
    return removed


def note_start(path: Path, *, is_forced: bool) -> None:
    """Remember whether the node runs with the flag, for the next `force_new_cluster`."""
    with suppress(OSError, DiskFailed):  # the start reports a directory that is not usable
        if not is_forced:
            (path / FORCED_FILE).unlink()
        elif not exists(path / FORCED_FILE):
            replace_file(path / FORCED_FILE, b"", 0o600)


def fork(path: Path, config: ClusterConfig, name: str, founding: InitialCluster, prepare: Callable[[], None]) -> None:
    """Make the copy at `path` the only member of a new timeline, at the node's own addresses, and forget all others.

    `prepare` is called when nothing refuses the fork, and before the data changes. The directory counts as a copy until
    the last step, so an interrupted fork can be repeated.

    Raises:
        StartRefused: it is no copy, or is at an address of its original. And as `force_new_cluster`.
    """
    directory, node = DataDirectory(path, config, name, founding), config.node(name)
    _check_own_log(path / WAL_DIR)  # first, because to open a log repairs its end
    with _opened(directory, config.storage, is_forced=False) as (wal, latest, record, highest_ms):
        if not directory.memory.is_copy:
            what = "a fork already" if directory.is_fork else "the directory in which its member runs"
            raise StartRefused(
                f"{path}: is {what}, or the clone of that whole disk; nothing was changed. For a new fork, copy it "
                "(`cp -aL`)"
            )
        if wal.last_index == 0 or latest.version < V0_4:
            raise StartRefused(f"{path}: has no timeline yet; copy a member of a cluster that has version 0.4 or later")
        _check_own_address(directory, config, name, latest.members.values())
        prepare()
        own = record._replace(peer_urls=node.peer_urls, client_urls=node.client_urls)
        alone = replace(latest.alone(directory.member, own), returning={})
        timeline = _branch(wal, alone, Origin.FORK, highest_ms, directory.last_backup).lineage[-1].id
        urls = [*directory.peers, *(url for each in latest.members.values() for url in each.peer_urls)]
        directory.become_alone(InitialMember(directory.member, name, own.peer_urls, ()), timeline, urls)


@contextmanager
def _opened(
    directory: DataDirectory, config: StorageConfig, *, is_forced: bool
) -> Iterator[tuple[Wal, Configuration, MemberRecord, int]]:
    """Return a context with the member's log, its latest configuration, its own record, and its highest time."""
    with closing(directory):
        directory.open(is_forced=is_forced)
        owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
        with closing(Wal.open(PosixDisk(directory.path), owner, config.wal_segment_bytes)) as wal:
            highest_ms = _check_store(directory.path, wal, config)
            first = founding_configuration(directory.founding.initial_members)
            _, latest = LoggedConfigurations(first, wal.mark, wal.read_all()).entries[-1]
            record = (first.members | latest.members)[directory.member]  # `first` if it was removed
            yield wal, latest, record, highest_ms


def _branch(wal: Wal, alone: Configuration, origin: Origin, highest_ms: int, backup: int = 0) -> Configuration:
    """Begin a timeline with the one member of `alone`, and return the configuration that is logged."""
    entries = wal.read_all()
    last = entries[-1].position if entries else LogPosition(wal.mark.term, wal.mark.index)
    commit = Index(max(wal.hard_state.commit, wal.mark.index))
    committed = [each for each in entries if each.index <= commit]
    times = Times(last_time(entries), highest_ms, last_time(committed))
    alone = alone.branched(origin, last, commit, secrets.randbits(64), time.time_ns() // 1_000_000, times)
    if backup:
        alone = replace(alone, timelines=(*alone.lineage[:-1], alone.lineage[-1]._replace(parents_backup=backup)))
    term, (member,) = Term(wal.hard_state.term + 1), alone.members
    entry = Entry(term, Index(wal.last_index + 1), EntryKind.CONFIGURATION, alone.encode())
    # Committed at once, for the reason in `raft.core.Raft.continue_alone`.
    wal.append(HardState(term, member, entry.index), (entry,))
    return alone


def _check_own_log(log: Path) -> None:
    """Raise `StartRefused` if the original can share the log. In a container it is out of sight."""
    if is_symlink(log) or any(each.stat().st_nlink > 1 for each in files_in(log) if is_file(each)):
        raise StartRefused(f"{log}: has links, so the fork can change its original; copy it with `cp -aL`")


def _check_own_address(
    directory: DataDirectory, config: ClusterConfig, name: str, members: Collection[MemberRecord]
) -> None:
    """Raise `StartRefused` if a fork can get the clients of its original. Another network can have the same names."""
    node, cluster = config.node(name), directory.founding.cluster
    for each in members:
        # Only where its peer port is that of the member, a call can show whether this is the member's network.
        shared = [parse_url(url) for url in each.peer_urls if url in node.peer_urls]
        is_callable = any(
            at.port == to.port and at.is_local <= to.is_local for at in node.peer_listeners for to in shared
        )
        for url in set(each.client_urls).intersection(node.client_urls):
            if not is_callable and parse_url(url).host != "localhost":  # the default
                raise StartRefused(f"{url} is the client URL of a member of its original; give the fork its own URLs")

    def listen() -> bytes:
        tls = PeerTls(node.peer_transport_security, directory.path, ActorMetrics())
        if is_called(cluster, node.peer_listeners, tls, listening_ms(config.raft.election_timeout_ms)):
            raise StartRefused("its original runs, and has a member at this address; give the fork its own URLs")
        return b""

    run_in_child_process(listen, lambda: False)


def _check_store(path: Path, wal: Wal, config: StorageConfig) -> int:
    """Return the highest time of store and log. Refuse a store that the log does not continue: nobody could repair it.

    The check at the node's start comes too late, and the new entry can hide from it that the store is one entry ahead.
    """
    import multiprocessing  # only here, because every node would keep these modules in its memory
    from concurrent.futures import ProcessPoolExecutor

    if wal.mark.stage and exists(path / stage_path(wal.mark.stage)):
        return 0  # the start replaces the store by this snapshot
    # This process forks the actors later, and RocksDB's threads do not survive a fork.
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
        applied, highest_ms = child.submit(read_store, path, config).result()
    if not wal.mark.index <= applied <= wal.last_index:
        raise StartRefused(
            f"{path}: the store has applied entry {applied}, and the log continues only a store from entry "
            f"{wal.mark.index} to {wal.last_index}. Nothing was changed; force the new cluster on another member, or "
            "restore a backup if there is none"
        )
    return highest_time(highest_ms, wal.read_all())
