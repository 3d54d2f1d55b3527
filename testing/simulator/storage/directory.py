"""The data directory of a simulated node as a value, and what operators do with one while no node runs on it."""

import random
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Final

from protocol.entries import Entry, EntryKind, HardState, LogMark, LogPosition, last_time
from protocol.node import InitialCluster, InitialMember, Memory
from protocol.timeline import Origin, Times, unpack_lineage
from protocol.types import NO_MEMBER, ClusterId, Index, MemberId, StoreId, Term
from protocol.urls import connect_urls
from raft.configuration import LoggedConfigurations, founding_configuration
from storage.mvcc.records import LINEAGE_KEY, STATE_KEY, unpack_state
from storage.snapshot_dirs import STORE_DIR, stage_path
from storage.wal.writer import Wal, WalOwner
from testing.simulator.storage.memory_engine import IMAGE, SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

SEGMENT_BYTES: Final = 4096
LOST_STORE: Final = StoreId(2)


@dataclass(frozen=True)
class Directory:
    """The files, and what a real directory has in its identity file."""

    files: dict[str, bytes | None]
    cluster: ClusterId
    member: MemberId
    store: StoreId
    initial_members: tuple[InitialMember, ...]
    memory: Memory

    def disk(self) -> SimDisk:
        """Return a new disk with these files."""
        disk = SimDisk(random.Random(0))
        disk.replace_files(self.files)
        return disk

    def open_log(self, disk: SimDisk) -> closing[Wal]:
        return closing(Wal.open(disk, WalOwner(self.cluster, self.member, self.store), SEGMENT_BYTES))

    def contents(self) -> bytes:
        """Return the entries of the log and the rows of the store, to search for a key."""
        with self.open_log(self.disk()) as wal:
            stores = [STORE_DIR, *([stage_path(wal.mark.stage)] if wal.mark.stage else [])]
            images = [self.files.get(f"{store}/{IMAGE}") or b"" for store in stores]
            return b"".join([*images, *(entry.data for entry in wal.read_all())])

    def forced(self, bits: int, unix_ms: int, fork_urls: tuple[str, ...] = (), *, in_place: bool = False) -> Directory:
        """Return the directory after `--force-new-cluster`, or after `actd fork` at these peer URLs."""
        disk = self.disk()
        with self.open_log(disk) as wal:
            first = founding_configuration(self.initial_members)
            _, latest = LoggedConfigurations(first, wal.mark, wal.read_all()).entries[-1]
            record = (first.members | latest.members)[self.member]
            alone = latest.alone(self.member, record._replace(peer_urls=fork_urls or record.peer_urls))
            alone = replace(alone, returning={}) if fork_urls else alone
            last = wal.read_all()[-1].position if wal.read_all() else LogPosition(wal.mark.term, wal.mark.index)
            commit, origin = max(wal.hard_state.commit, wal.mark.index), Origin.FORK if fork_urls else Origin.FORCE
            times = Times(commit_ms=last_time([each for each in wal.read_all() if each.index <= commit]))
            configuration = alone.branched(origin, last, commit, bits, unix_ms, times)
            term = Term(wal.hard_state.term + 1)
            entry = Entry(term, Index(last.index + 1), EntryKind.CONFIGURATION, configuration.encode())
            wal.append(HardState(term, self.member, entry.index), (entry,))
        members = (InitialMember(self.member, record.name, fork_urls, ()),) if fork_urls else self.initial_members
        former = [url for each in latest.members.values() if in_place and each != record for url in each.peer_urls]
        memory = Memory(configuration.lineage[-1].id, former_urls=connect_urls(tuple(former)))
        return replace(self, files=disk.files(), initial_members=members, memory=memory)

    def restored(self, founding: InitialCluster, member: MemberId, bits: int, unix_ms: int) -> Directory | None:
        """Return what `actd restore` makes of a backup of this store; None if it has no timeline on disk yet."""
        engine = SimEngine(self.disk(), STORE_DIR)
        state, parent = unpack_state(engine.get(STATE_KEY)), unpack_lineage(engine.get(LINEAGE_KEY))
        if not parent:
            return None
        first = replace(founding_configuration(founding.initial_members), timelines=parent)
        lost = {each: record._replace(store=LOST_STORE) for each, record in first.members.items() if each != member}
        alone = first.alone(member, first.members[member])
        alone = alone.with_returning(replace(first, members=first.members | lost), lost)
        last = LogPosition(state.term, state.applied)
        configuration = alone.branched(Origin.RESTORE, last, last.index, bits, unix_ms)
        new = Directory({}, founding.cluster, member, StoreId(bits >> 2 | 1), founding.initial_members, Memory())
        disk = new.disk()
        with new.open_log(disk) as wal:
            wal.append(HardState(last.term, NO_MEMBER, last.index), ())
            wal.set_mark(LogMark(last.index, last.term, configuration.encode(), ""))
        image = f"{STORE_DIR}/{IMAGE}"
        return replace(new, files=disk.files() | {STORE_DIR: None, image: self.files[image]})
