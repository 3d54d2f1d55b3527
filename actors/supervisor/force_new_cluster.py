"""Makes a stopped member the only one of its cluster, as etcd does with --force-new-cluster."""

from pathlib import Path

import structlog

from actors.supervisor.data_dir import DataDirectory
from config.cluster import ClusterConfig
from protocol.entries import Entry, EntryKind, HardState
from protocol.node import InitialCluster
from protocol.types import Index, MemberId, Term
from raft.configuration import LoggedConfigurations, founding_configuration
from storage.engine.disk import PosixDisk
from storage.wal.writer import Wal, WalOwner


def force_new_cluster(path: Path, config: ClusterConfig, name: str, founding: InitialCluster) -> tuple[MemberId, ...]:
    """Remove all other members in the log of the member at `path`. Return the removed members.

    A configuration is in force as soon as it is in the log (Raft thesis, section 4.1), so this member then elects
    itself. It keeps all its entries: those without a known commit can have been acknowledged to a client.

    Raises:
        StartRefused: the data directory is in use, belongs to another node, or has a newer version.
        Corruption: the log is damaged.
        DiskFailed: the log cannot be written.
    """
    directory = DataDirectory(path, config, name, founding)
    directory.open()
    try:
        owner = WalOwner(directory.founding.cluster, directory.member, directory.store)
        wal = Wal.open(PosixDisk(path), owner, config.storage.wal_segment_bytes)
        first = founding_configuration(directory.founding.initial_members)
        _, latest = LoggedConfigurations(first, wal.mark, wal.recovered).entries[-1]
        # `first` describes the member if it was removed.
        alone = latest.alone(directory.member, (first.members | latest.members)[directory.member])
        if wal.last_index == 0:
            alone = latest  # it has no data, and would serve an empty store
        if alone != latest:
            term = Term(wal.hard_state.term + 1)
            entry = Entry(term, Index(wal.last_index + 1), EntryKind.CONFIGURATION, alone.encode())
            # Committed at once, for the reason in `raft.core.Raft.continue_alone`.
            wal.append(HardState(term, directory.member, entry.index), (entry,))
        wal.close()
        removed = tuple(member for member in latest.all_members() if member not in alone.members)
        structlog.get_logger().warning(
            "this member is now the only one of its cluster; remove the flag before you add members",
            flag="--force-new-cluster",
            removed=[f"{member:x}" for member in removed],
        )
        return removed
    finally:
        directory.close()
