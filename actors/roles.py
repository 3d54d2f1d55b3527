"""The entry points of a node's processes: each builds the actor of its role, and runs it until it halts.

The gateway's entry point is in `actors.gateway`, which this module does not import.
"""

import os
import random
from contextlib import suppress
from functools import partial

import structlog

from actors.links.peers import PeerLinks
from actors.raft.fence import Fence
from actors.raft.handover import settings_of
from actors.runtime.process import CHECKPOINT_CACHE_BYTES, LOCKED_DIR, ProcessContext, Role, run_actor_loop
from storage.volumes import Volumes, full_reserve_bytes
from storage.wal.reader import WAL_DIR


def run_raft(context: ProcessContext) -> int:
    from actors.raft.actor import RaftActor

    rng = random.Random(os.urandom(16))
    actor = RaftActor(context.identity, context.config.raft, rng, context.supervisor_link.progress.started)
    actor.probes.start(context.unix_ms, context.clock())
    if (backup := context.config.backup) is not None:
        actor.backup.settings, actor.backup.uploads.interval_ms = settings_of(backup), backup.interval_ms
        if backup.restore_at_start:
            actor.fence = actor.backup.fence = Fence(actor, context.unix_ms, actor.backup.uploads)
    return run_actor_loop(
        context,
        actor,
        connects_to_peers=True,
        listens_to_peers=True,
        is_known_member=actor.is_known_member,
        may_be_replaced=actor.may_be_replaced,
        on_peer_links=lambda links: setattr(actor, "is_connected", links.is_connected),
    )


def run_wal(context: ProcessContext) -> int:
    from actors.wal import WalActor

    disk = context.disk(
        lambda seconds: actor.metrics.observe(FSYNC_SECONDS, seconds),
        lambda seconds: actor.metrics.observe(WRITE_SECONDS, seconds),
    )
    actor = WalActor(disk, context.config.storage, context.identity, context.supervisor_link.progress.step)
    actor.spare_bytes = partial(Volumes(disk.root, context.config.storage).spare_bytes, at=disk.root / WAL_DIR)
    return run_actor_loop(context, actor, connects_to_peers=True, listens_to_peers=False)


FSYNC_SECONDS = "etcd_disk_wal_fsync_duration_seconds"
WRITE_SECONDS = "etcd_disk_wal_write_duration_seconds"


def run_applier(context: ProcessContext) -> int:
    from actors.applier.actor import ApplierActor

    on_progress = context.supervisor_link.progress.step
    actor = ApplierActor(
        context.identity,
        context.disk(),
        context.open_store,
        context.config,
        on_progress,
        partial(context.open_checkpoint, direct=True),  # the page cache would hide damage from a scrub
        context.unix_ms,
    )
    root = context.disk().root
    actor.spare_bytes = partial(Volumes(root, context.config.storage).spare_bytes, at=root)
    return run_actor_loop(context, actor, connects_to_peers=False, listens_to_peers=False)


def run_snapshot_sender(context: ProcessContext) -> int:
    from actors.snapshot_transfer import SnapshotSender

    actor = SnapshotSender(context.identity, context.disk(), context.open_checkpoint, context.arguments)
    # In a slow proxy a ping would wait behind a whole window of chunks. A stalled transfer ends by its own timeout.
    return run_actor_loop(
        context, actor, connects_to_peers=True, listens_to_peers=False, on_peer_links=PeerLinks.stop_pinging
    )


def run_snapshot_receiver(context: ProcessContext) -> int:
    from actors.snapshot_transfer import SnapshotReceiver

    actor = SnapshotReceiver(context.identity, context.disk(), context.open_checkpoint, context.arguments)
    actor.spare_bytes = Volumes(context.disk().root, context.config.storage).spare_bytes
    return run_actor_loop(context, actor, connects_to_peers=True, listens_to_peers=False)


def run_snapshot_exporter(context: ProcessContext) -> int:
    """Stream snapshots to clients, at low CPU priority."""
    from actors.snapshot_export import SnapshotExporter

    with suppress(PermissionError):  # a sandbox can forbid it
        os.nice(EXPORTER_NICENESS)
    # Once it has freed a large block, glibc reuses the memory of pieces instead of mapping each anew (mallopt(3)).
    bytes(CHECKPOINT_CACHE_BYTES)
    actor = SnapshotExporter(context.open_checkpoint)
    return run_actor_loop(context, actor, connects_to_peers=False, listens_to_peers=False)


def run_backup(context: ProcessContext) -> int:
    from actors.backup.actor import BackupActor
    from actors.backup.pace import Pace
    from actors.supervisor.data_dir import BACKUP_MOUNT_FILE
    from backup.archive import THREADS, Archive, KeyMissing
    from backup.bucket import Directory, open_bucket
    from protocol.messages.raft_backup import VERIFIED_SUFFIX
    from storage.engine.rocksdb import RocksEngine

    def open_engine(path: str) -> RocksEngine:
        return RocksEngine(LOCKED_DIR, path, context.config.storage, read_only=not path.endswith(VERIFIED_SUFFIX))

    config = context.config.backup
    assert config is not None, "raft starts this actor only on a node with a backup"
    # A fork looks for the files of its original only at this start, and their volume can come later.
    has_begun, is_fork = bool(context.arguments["has_begun"]), bool(context.arguments["is_fork"])
    memory = LOCKED_DIR / BACKUP_MOUNT_FILE
    bucket = open_bucket(config.url, probes=True, must_exist=has_begun, is_pinned=is_fork, memory=memory)
    archive = Archive(bucket, config.recipients, threads=THREADS)
    try:
        archive.read_key(config.identity_file)
    except KeyMissing as error:  # as with a wrong key, only what reads the backup fails
        structlog.get_logger().error("backup_failed", task="verify", reason=str(error))
    cluster, member = context.identity.cluster, context.identity.member
    pace = Pace(has_hash_checks=context.config.storage.hash_check_interval_ms > 0)
    actor = BackupActor(cluster, member, config, archive, context.disk(), open_engine, context.arguments, pace)
    root = context.disk().root
    volumes = Volumes(root, context.config.storage)
    actor.space.spare_bytes = partial(volumes.spare_bytes, at=root)
    actor.space.step_bytes = full_reserve_bytes(context.config.storage)
    if isinstance(bucket, Directory):
        bucket.spare_bytes = lambda folder: volumes.spare_bytes(actor.space.headroom_bytes, folder)
    return run_actor_loop(context, actor, connects_to_peers=False, listens_to_peers=False)


def run_feeder(context: ProcessContext) -> int:
    from actors.feeder.main import run

    return run(context)


EXPORTER_NICENESS = 10
ROLES: dict[str, Role] = {
    "raft": run_raft,
    "wal": run_wal,
    "applier": run_applier,
    "snapshot_sender": run_snapshot_sender,
    "snapshot_receiver": run_snapshot_receiver,
    "snapshot_exporter": run_snapshot_exporter,
    "backup": run_backup,
    "feeder": run_feeder,
}
