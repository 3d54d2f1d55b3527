"""Makes a stopped member the only one of its cluster, as etcd does with --force-new-cluster."""

from dataclasses import replace
from pathlib import Path

from actors.supervisor.data_dir import DataDirectory
from config.cluster import ClusterConfig
from protocol.entries import Entry, EntryKind, HardState
from protocol.node import InitialCluster
from protocol.types import Index, MemberId, Term
from raft.configuration import Configuration, LoggedConfigurations, founding_configuration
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
        alone = _with_only(latest, directory.member, first)
        if wal.last_index == 0:
            alone = latest  # it has no data, and would serve an empty store
        if alone != latest:
            term = Term(wal.hard_state.term + 1)
            entry = Entry(term, Index(wal.last_index + 1), EntryKind.CONFIGURATION, alone.encode())
            wal.append(HardState(term, directory.member, wal.hard_state.commit), (entry,))
        wal.close()
        return tuple(member for member in latest.all_members() if member not in alone.members)
    finally:
        directory.close()


def _with_only(latest: Configuration, member: MemberId, first: Configuration) -> Configuration:
    """Return the configuration with one voter; `first` describes the member if it was removed."""
    record = latest.members.get(member) or first.members[member]
    members = {member: record._replace(auto_promote=False, spare=False)}
    alone = replace(latest, voters=(member,), outgoing=(), learners=(), learners_next=(), auto_leave=False)
    return replace(alone, members=members, removed=latest.removed_without(members))
