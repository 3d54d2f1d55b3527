"""Creates data directories of actd from those of etcd.

A node takes over its own directory `D` at its start. It writes to `D/etcd-takeover.partial`, renames that to
`D/etcd-takeover` when it is complete, and moves the files up, `identity.json` last. So a takeover that is killed begins
again or is completed at the next start, and `D` never has a part of a node's data with an identity.
If etcd's log is in `D/wal`, where a node has its own, all this happens in `D/actd`.
"""

import json
import shutil
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from actors.runtime.bootstrap import JoinedCluster
from actors.supervisor.data_dir import ENDED_FILE, IDENTITY_FILE, TIMELINE_FILE, DataDirectory
from actors.supervisor.member_note import NESTED_DIR
from commands.restore import check_digest, has_digest, restored_lineage, write_directory, write_restored
from commands.takeover.etcd_directory import (
    DATABASE,
    EtcdDirectory,
    EtcdMember,
    LogEnd,
    find_etcd_data,
    has_etcd_log,
    locked,
    log_end,
    read_member,
)
from config.cluster import ClusterConfig
from protocol.entries import LogMark, LogPosition
from protocol.errors import StartRefused
from protocol.files import exists, is_symlink, sync_file
from protocol.node import InitialCluster
from protocol.timeline import Lineage, Origin, Timeline, unnamed_id
from protocol.types import Index, MemberId, Term
from raft.configuration import REMOVED_REMEMBERED_MAX, founding_configuration
from storage.bbolt import BoltFile
from storage.engine.disk import PosixDisk, mapped
from storage.engine.rocksdb import RocksEngine
from storage.etcd.requests import AppliedRules
from storage.etcd.takeover import V2Takeover, build_store, consistent_index
from storage.mvcc.store import MvccStore
from storage.snapshot_dirs import STORE_DIR
from storage.wal.reader import WAL_DIR

PARTIAL_DIR: Final = "etcd-takeover.partial"
COMPLETE_DIR: Final = "etcd-takeover"
LOG_END_FILE: Final = "etcd-log-end.json"
"""Where etcd's log ended when it was taken over."""


class TakeoverOptions(NamedTuple):
    """What etcd's flags say about a takeover."""

    force_new_cluster: bool = False
    """Take over one member of a larger cluster. The caller removes the others from the new log."""
    with_v2: bool = False
    """Take over the keys of API v2 too. Without `--enable-v2`, etcd does not serve them, so they can be years old, and
    clients of v3 must not see them.
    """


NO_OPTIONS: Final = TakeoverOptions()


def node_directory(directory: Path) -> Path:
    """Return the directory of the node that is started with `directory` as its data directory."""
    nested = directory / NESTED_DIR
    return nested if _has_node(nested) or has_etcd_log(directory / WAL_DIR) else directory


def _has_node(node: Path) -> bool:
    """Data that has lost its identity after a takeover is damaged, and still newer than that of etcd."""
    has_trace = exists(node / LOG_END_FILE) or exists(node / TIMELINE_FILE)
    was_taken_over = has_trace and not exists(node / COMPLETE_DIR)
    return any(exists(node / name) for name in (IDENTITY_FILE, *(WAL_DIR, STORE_DIR) * was_taken_over))


def needs_takeover(directory: Path, wal_dir: str = "", *, force: bool = False) -> bool:
    """Return whether a data directory has data of etcd and none of actd.

    A database without its log can lack the last writes, so it counts only with `force` (--force-new-cluster).

    Raises:
        StartRefused: it has both, and it is not clear which is newer.
    """
    source, node = find_etcd_data(directory, wal_dir), node_directory(directory)
    if source is None:
        return force and exists(directory / DATABASE) and not _has_node(node)
    if not _has_node(node):
        return True
    if not _is_current(source, node / LOG_END_FILE):
        is_known = exists(node / LOG_END_FILE)
        changed = "has changed since actd took it over" if is_known else "actd has not taken over"
        of_etcd = str(directory / "member")
        if not source.log_dir.is_relative_to(of_etcd):
            of_etcd += f" and {source.log_dir}/*.wal"
        raise StartRefused(
            f"{directory}: contains data of actd, and data of etcd that {changed}. Move {of_etcd} away to "
            f"keep actd's data; or move {IDENTITY_FILE}, {WAL_DIR} and {STORE_DIR} in {node} away to take over etcd's"
        )
    return False


def _is_current(source: EtcdDirectory, log_end_file: Path) -> bool:
    """Return whether etcd has not written since its log ended where the file says."""
    try:
        known = LogEnd(**json.loads(log_end_file.read_text()))
        return log_end(source, known.offset) == known
    except OSError, ValueError, TypeError:
        return False


def take_over(directory: Path, config: ClusterConfig, options: TakeoverOptions = NO_OPTIONS) -> None:
    """Add a node's data to a data directory of etcd; complete a takeover that was interrupted.

    Raises:
        StartRefused: the directory cannot be taken over; the text says why and what to do.
        Corruption: the data of etcd is damaged.
        DiskFailed: the directory cannot be written.
    """
    source, node = find_etcd_data(directory, config.nodes[0].wal_dir), node_directory(directory)
    complete = node / COMPLETE_DIR
    with locked(directory):
        if (
            source is not None
            and exists(complete / IDENTITY_FILE)
            and not any(_is_current(source, each / LOG_END_FILE) for each in (complete, node))
        ):
            # etcd ran again after the interruption. What was moved up is part of the old takeover.
            for name in (WAL_DIR, STORE_DIR):
                _remove(node / name)
            _remove(complete)
        if not exists(complete / IDENTITY_FILE):
            _write_complete_directory(source, node, config, options)
        _move_up(node)


def _write_complete_directory(
    source: EtcdDirectory | None, node: Path, config: ClusterConfig, options: TakeoverOptions
) -> None:
    """Without `source`, etcd has left only its database."""
    if foreign := [name for name in (WAL_DIR, STORE_DIR) if exists(node / name)]:
        raise StartRefused(
            f"{node}: contains {' and '.join(foreign)} without {IDENTITY_FILE}; move them away to take over the "
            "data of etcd"
        )
    _remove(node / COMPLETE_DIR)
    partial = node / PARTIAL_DIR
    try:
        if source is None:
            _remove(partial)
            _write_database(node / DATABASE, config, partial)
        else:
            member = _only_member(source, config, options)
            write_node(partial, config, member, config.nodes[0].name, with_v2=options.with_v2)
            write_log_end(partial, member)
    except BaseException:
        _remove(partial)  # the disk can be full, and etcd needs the space if it is started again
        raise
    partial.rename(node / COMPLETE_DIR)


def _only_member(source: EtcdDirectory, config: ClusterConfig, options: TakeoverOptions) -> EtcdMember:
    """Return the content of etcd's directory if no other member can have newer data, or the options say so."""
    member = read_member(source)
    others = len(member.members.members.keys() - {member.log.member})
    if options.force_new_cluster:
        _add_removed_member(member, config)
    elif others and not member.is_restored:
        raise StartRefused(
            f"{source.path}: belongs to one of {others + 1} members of etcd, and others can have newer "
            "data; stop all members and run `actd takeover` with the data directories of most of them, or start with "
            "--force-new-cluster if they are lost"
        )
    return member


def _write_database(database: Path, config: ClusterConfig, target: Path) -> None:
    """Create the directory of a new cluster's only member from etcd's database, or from a backup in its place."""
    data = mapped(database)
    file = BoltFile(check_digest(data, skip=not has_digest(data)))
    write_restored(file, DataDirectory(target, config, config.nodes[0].name), config.storage)


def _add_removed_member(source: EtcdMember, config: ClusterConfig) -> None:
    """Let the member belong to its cluster again if it was removed, as etcd does with --force-new-cluster."""
    member = source.log.member
    source.members.removed.pop(member, None)
    source.members.members.setdefault(member, config.founding().initial_members[0]._replace(member=member))


def write_log_end(target: Path, source: EtcdMember) -> None:
    """Store where etcd's log ends, so that the node detects later changes by etcd."""
    with (target / LOG_END_FILE).open("w") as file:
        json.dump(source.log_end._asdict(), file)
        sync_file(file)


def write_node(
    target: Path,
    config: ClusterConfig,
    source: EtcdMember,
    name: str = "",
    *,
    with_v2: bool = False,
    inspect: Callable[[MvccStore], None] = lambda _: None,
) -> LogPosition:
    """Create the data directory of the member whose directory is `source`. An existing `target` is removed.

    Args:
        target: the new directory.
        config: the configuration of the node `name`.
        source: the content of etcd's directory.
        name: the node's name; default: the one that etcd knows.
        with_v2: as in `TakeoverOptions`.
        inspect: gets the store before the keys of API v2 are added.

    Returns:
        The position of the new store.

    Raises:
        StartRefused: the member was removed, or the keys of API v2 cannot be added.
    """
    _remove(target)
    rules = AppliedRules.of(config)
    log, v2_store = source.log, source.members.v2_store
    with_v2 &= not source.is_restored  # it has no such keys, and all members must make the same log, whatever flags
    v2_keys = V2Takeover(v2_store, log.last, log.member, time.time_ns()) if with_v2 else None
    if v2_store.client_nodes() and not with_v2:
        reason = "etcd serves the keys of API v2 only with --enable-v2; give this flag to take them over"
        structlog.get_logger().warning("v2_keys_not_taken_over", path=str(source.path), reason=reason)

    def fill(engine: RocksEngine) -> None:
        store = build_store(engine, source.database, log, rules)
        inspect(store)
        if v2_keys is not None:
            v2_keys.apply(store)

    last = log.last if v2_keys is None else v2_keys.last
    _write(target, config, source, log.member, name, last, fill)
    return last


def write_other_node(
    target: Path, config: ClusterConfig, source: EtcdMember, member: MemberId, store: Path, last: LogPosition
) -> None:
    """Create the data directory of another member with a copy of the store in `store`, which is at `last`. The copy is
    not synced.
    """
    _remove(target)
    _write(target, config, source, member, "", last, lambda _: None)
    _remove(target / STORE_DIR)
    shutil.copytree(store / STORE_DIR, target / STORE_DIR)


def _write(
    target: Path,
    config: ClusterConfig,
    source: EtcdMember,
    member: MemberId,
    name: str,
    last: LogPosition,
    fill: Callable[[RocksEngine], None],
) -> None:
    members = source.members
    own = members.members.get(member)
    if own is None:
        raise StartRefused(f"{source.path}: belongs to member {member:x}, which was removed from its cluster")
    founding = InitialCluster(source.log.cluster, tuple(members.members[each] for each in sorted(members.members)))
    configuration = replace(
        founding_configuration(founding.initial_members), removed=tuple(members.removed)[-REMOVED_REMEMBERED_MAX:]
    )
    configuration = replace(configuration, timelines=_lineage(source, last.index))
    mark = LogMark(last.index, last.term, configuration.encode(), "")
    directory = DataDirectory(target, config, name or own.name, join=lambda: JoinedCluster(founding, member))
    write_directory(directory, config.storage, Term(max(source.log.state.term, last.term)), mark, fill)


def _lineage(source: EtcdMember, first: Index) -> Lineage:
    """Return one that members share only if they take over the same data. Every restore makes the same log."""
    name = f"etcd {source.log.cluster} {tuple(source.log.last)}"
    if source.is_restored:  # etcdutl keeps the timelines in a snapshot of actd
        return restored_lineage(source.database, name, first)
    # The store also depends on where the replay has begun, so two runs of the command can make different ones.
    name += f" {source.log.member} {consistent_index(source.database)} {first}"
    return (Timeline(unnamed_id(name.encode()), int(Origin.TAKEOVER), first=first),)


def _move_up(directory: Path) -> None:
    """Move a complete node from its subdirectory to the data directory."""
    complete, disk = directory / COMPLETE_DIR, PosixDisk(directory)
    disk.sync_dir(".")
    for name in (WAL_DIR, STORE_DIR, LOG_END_FILE, ENDED_FILE, IDENTITY_FILE):
        if name == IDENTITY_FILE:
            disk.sync_dir(".")
        if exists(complete / name):
            (complete / name).rename(directory / name)
    disk.sync_dir(".")
    _remove(complete)


def _remove(path: Path) -> None:
    """Remove a directory of a node, or a link to one. The log can be elsewhere."""
    for link in (path, path / WAL_DIR):
        if is_symlink(link):
            shutil.rmtree(link.resolve(), ignore_errors=True)
            link.unlink()
    if exists(path):
        shutil.rmtree(path)
