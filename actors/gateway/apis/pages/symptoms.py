"""The fields of the status that no actor knows: the recent past, free disk space, and how the node is set up.

A counter shows neither when something has happened nor that it is over, and `doctor` looks for seconds only. So the
node itself remembers the last ten minutes.
"""

import contextlib
import os
import shutil
import statistics
from collections import deque
from pathlib import Path
from typing import Final

from actors.tls.expiry import renews_itself
from config.cluster import ClusterConfig, FlagsConfig
from config.node import NodeConfig
from protocol.documents.status import BackupSettings, Disk, ExposedPort, MemberStatus
from protocol.errors import DiskFailed
from protocol.files import is_dir
from protocol.messages.lifecycle import MetricsReported
from storage.engine.disk import PosixDisk
from storage.kept_data import unshared_folders
from storage.wal.reader import WAL_DIR

RECENT_MS: Final = 600_000
LEADER_CHANGES_MAX: Final = 1000
SYNCS: Final = 15
"""How many of the last syncs the median is of. One report counts for a fifth at most, and a third must be known."""
_FSYNC: Final = "etcd_disk_wal_fsync_duration_seconds"
_LEADER_CHANGES: Final = "etcd_server_leader_changes_seen_total"


class RecentPast:
    """The syncs and the changes of the leader in the last `RECENT_MS`, from the differences between reports."""

    def __init__(self) -> None:
        self._last: dict[str, MetricsReported] = {}
        self._syncs_s: deque[tuple[int, float]] = deque(maxlen=SYNCS)
        self._leader_changes: deque[int] = deque(maxlen=LEADER_CHANGES_MAX)

    def note(self, report: MetricsReported, now_ms: int) -> None:
        last, self._last[report.actor] = self._last.get(report.actor), report
        if last is None or last.incarnation != report.incarnation:
            return
        total_s, counts = report.histograms.get(_FSYNC, (0.0, ()))
        before_s, before = last.histograms.get(_FSYNC, (0.0, ()))
        if (syncs := sum(counts) - sum(before)) > 0:
            self._syncs_s += [(now_ms, (total_s - before_s) / syncs)] * min(syncs, SYNCS // 5)
        # The first leader that a process sees is no change.
        changes = report.counters.get(_LEADER_CHANGES, 0) - max(1, last.counters.get(_LEADER_CHANGES, 0))
        self._leader_changes += [now_ms] * int(changes)

    def measure(self, status: MemberStatus, now_ms: int) -> None:
        since = now_ms - RECENT_MS
        status.recent_leader_changes = sum(at > since for at in self._leader_changes)
        syncs_s = [took_s for at, took_s in self._syncs_s if at > since]
        if len(syncs_s) >= SYNCS // 3:
            status.recent_fsync_s = statistics.median(syncs_s)


def read_setup(
    config: ClusterConfig, node: NodeConfig, data_dir: Path, headroom_bytes: int, status: MemberStatus
) -> None:
    """Set the fields about a node's settings and disks. This can wait for a disk."""
    status.election_timeout_s = config.raft.election_timeout_ms / 1000
    status.setup = "cluster_file"
    if isinstance(config, FlagsConfig):
        status.setup = "init" if renews_itself(node.client_transport_security.cert_file) else "flags"
    status.backup_settings = BackupSettings.model_validate(config.backup.labels) if config.backup else None
    status.has_auto_compaction = config.compaction.auto_mode != "off"
    status.has_auto_disarm = config.storage.auto_disarm_nospace
    kept_s, revisions = config.compaction.auto_retention_ms // 1000, config.compaction.auto_retention_revisions
    kept = {"periodic": f"{kept_s} s", "revision": f"{revisions} revisions"}
    status.retention = kept.get(config.compaction.auto_mode, "all")
    for directory in dict.fromkeys(filter(None, (str(data_dir), node.wal_dir))):
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(directory)
            size, held = usage.used + usage.free, headroom_bytes * (directory == str(data_dir))
            status.disks += (Disk(directory=directory, free_bytes=usage.free, size_bytes=size, headroom_bytes=held),)
    with contextlib.suppress(OSError, DiskFailed):
        if not is_dir(log := data_dir / WAL_DIR) or not any(log.iterdir()) or not data_dir.samefile(os.curdir):
            status.deleted_directory = str(data_dir)
        status.unshared_folders = tuple(str(data_dir / folder) for folder in unshared_folders(PosixDisk(data_dir)))
    for port, tls in (
        ("client", node.client_transport_security),
        ("peer", node.peer_transport_security),
        ("zmq", None),
    ):
        for address in node.listeners()[port]:
            if not address.is_local:
                is_encrypted = node.curve.enabled if tls is None else address.secure
                is_mutual = tls is None or tls.requires_client_certificates
                security = "none" if not is_encrypted else "mutual" if is_mutual else "encrypted"
                status.exposed_ports += (ExposedPort(port=port, address=address.host_port, security=security),)
