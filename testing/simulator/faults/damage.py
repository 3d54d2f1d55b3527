"""Damage the data of machines: flip, cut, remove or roll back one file, or wipe or roll back the whole directory.

A block of a running store can also become unreadable, which its member notices only when it reads that block.

A log that loses its end before the kernel has written `wal.end` can equal one that a power cut leaves, byte for byte.
No member can see such damage, so it counts as a rollback.

Invariant: unless the run is one for a majority, the voters without damage are a quorum when a fault hits. Only
a leader's store and a follower's disk are hit together, if all logs are complete.
"""

import copy
import random
from typing import Any, Final, NamedTuple

from actors.runtime.bootstrap import JoinedCluster
from protocol.codec import encode
from protocol.damage import Damaged
from protocol.errors import Corruption, StartRefused
from protocol.messages.peer import RepairRequest
from protocol.node import InitialCluster
from protocol.peer_header import ANONYMOUS_HEADER
from protocol.types import NO_MEMBER, MemberId, StoreId
from raft.configuration import founding_configuration
from raft.quorum import majority
from storage.mvcc.records import KV, LOG, OLD
from storage.snapshot_dirs import STORE_DIR
from storage.wal.end import END_FILE
from storage.wal.reader import WAL_DIR
from storage.wal.writer import Wal, WalOwner
from testing.simulator.checks.tracked_logs import LogImage, NodeLogs, same
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.repairing_node import SelfRepair
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.storage.memory_engine import UNREADABLE
from testing.simulator.storage.power_cut_disk import SimDisk

OF_FILES: Final = ("flip", "flip", "flip", "zero_end", "truncate", "remove", "old_file")
CUTS: Final = ("zero_end", "truncate", "old_file")
"""These can take the end of the log, and leave no other trace."""
KINDS: Final = (*OF_FILES, "wipe", "wipe", "no_log", "no_store", "no_store", "no_identity", "rollback", "rollback")
OF_BLOCKS: Final = ("block", "block", "block_of_source", "block_of_source")
ALL_KINDS: Final = (*KINDS, *OF_BLOCKS)
PAUSES_TIMEOUTS: Final = (1.5, 3.0, 6.0)
"""A seed chooses the mean time between two faults from these."""

Files = dict[str, bytes | None]


class Backup(NamedTuple):
    """A copy of a machine's directory."""

    files: Files
    identity: JoinedCluster
    store: StoreId
    logs: NodeLogs
    refusal: Damaged | None


class DamageInjector:
    """Damages machines at random times while faults are active, and knows which have not recovered yet."""

    def __init__(self, world: World, *, hits_majority: bool, kinds: tuple[str, ...] = ALL_KINDS) -> None:
        self._kinds = kinds
        self._world = world
        self._rng = world.rng("damage")
        self._hits_majority = hits_majority
        self._pause_us = self._rng.choice(PAUSES_TIMEOUTS) * world.config.raft.election_timeout_ms * 1000
        self.damaged_members: set[MemberId] = set()
        self._impaired: dict[str, str] = {}
        """The machines that have not run with whole data since their damage, each with its last damaged file."""
        self._repairs: dict[str, SelfRepair] = {}
        self._backups: dict[str, Backup] = {}
        self._bound: set[str] = set()
        """The machines whose first directory every member knows. Before that, an empty one looks like a late start."""
        self._schedule()

    def _schedule(self) -> None:
        self._world.at(self._world.now_us + 1 + int(self._rng.expovariate(2 / self._pause_us)), self._act)

    def _act(self) -> None:
        world, rng = self._world, self._rng
        if not world.faults_active:
            return
        self._schedule()
        members = [node for node in world.nodes if node.member != NO_MEMBER]
        for node in members:
            if node.name not in self._repairs:
                node.self_repair = self._repairs[node.name] = SelfRepair(world, node, self.damaged_members)
            if node.name not in self._bound and world.is_data_directory_committed(node):
                self._bound.add(node.name)
            if rng.random() < 0.3:
                self._back_up(node)
        self._check_copies()
        self._forge_request(rng.choice(members))
        impaired = [node for node in members if not self.is_whole(node)]
        leader = world.leader()
        node = rng.choice([*members, *impaired, *([leader] if leader in members else [])])
        if self._kinds and rng.random() < 0.5 and (self._hits_majority or self.has_quorum(without=node)):
            kind = rng.choice(self._kinds)
            if kind == "block_of_source" and leader is not None and self.can_lose_two():
                self._damage_block(leader)
                self.wipe_another(leader)
            elif kind in OF_BLOCKS:
                self._damage_block(node)
            else:
                self._damage(node, kind)

    def _check_copies(self) -> None:
        for node in self._world.nodes:
            for source in sorted(_damaged_blocks(node) - {node.name}):
                raise SimulationFailed("damage is never copied", f"{node.name} has a damaged block of {source}")

    # --- who is whole ----------------------------------------------------------------------------

    def is_whole(self, node: SimNode) -> bool:
        """Return whether the machine has all that its member has promised, and a store."""
        if node.name in self._impaired and "raft" in node.processes:
            actor: Any = node.processes["raft"].actor
            has_store = actor.core is not None and actor.store_repair.damage is None and store_of(node) is not None
            if has_store and not _damaged_blocks(node) and not self._repairs[node.name].lacks_promises():
                del self._impaired[node.name]
        return node.name not in self._impaired

    def has_quorum(self, without: SimNode | None = None) -> bool:
        """Return whether the whole voters are a quorum in each configuration that is, or may come, in force."""
        world = self._world
        whole = [node for node in world.nodes if node.member != NO_MEMBER and self.is_whole(node)]
        members = {node.member for node in whole if node is not without}
        committed = world.logs.configurations.committed[-1].configuration
        latest = [world.logs.configurations.latest(node.name) for node in whole if node.member in committed.members]
        halves = [half for each in (committed, *latest) for half in (each.voters, each.outgoing) if half]
        return all(len(members.intersection(half)) >= majority(len(half)) for half in halves)

    def can_lose_two(self) -> bool:
        """Return whether one store and another machine's disk can be lost, and a third machine has everything."""
        world = self._world
        last = world.logs.configurations.committed[-1].configuration
        is_plain = not last.joint and set(last.voters) == {node.member for node in world.nodes} and len(last.voters) > 2
        return is_plain and all(
            node.name in self._bound
            and self.is_whole(node)
            and world.logs.configurations.latest(node.name) == last
            and world.logs.logs[node.name].durable.last >= world.logs.committed.last
            for node in world.nodes
        )

    # --- faults ----------------------------------------------------------------------------------

    def wipe_another(self, spared: SimNode) -> None:
        self._damage(self._rng.choice([node for node in self._world.nodes if node is not spared]), "wipe")

    def _damage_block(self, node: SimNode) -> None:
        store = store_of(node)
        keys = [] if store is None else sorted(key for key in store.engine.rows if key.startswith((KV, LOG, OLD)))
        if keys:
            store.engine.write([(self._rng.choice(keys), UNREADABLE + node.name.encode())])
            self.damaged_members.add(node.member)
            self._impaired.setdefault(node.name, "")
            self._world.counts["damage_block"] += 1
            self._world.note(node.name, "disk", "damage:block")

    def _forge_request(self, victim: SimNode) -> None:
        """Ask for the place of a member, as a copy of it on another machine does: it never sees the answers."""
        store = StoreId(self._rng.getrandbits(62) | 1)
        request = RepairRequest(peer_urls=victim.peer_urls, member=victim.member, damage="log", store=store, ticket=b"")
        for node in self._world.nodes:
            if node.joining_node is None:
                self._world.peers.receive(node, ANONYMOUS_HEADER, encode(request))

    def _back_up(self, node: SimNode) -> None:
        world = self._world
        # A copy from a time when the member was the only voter would elect itself.
        if self.is_whole(node) and len(world.logs.configurations.latest(node.name).voters) > 1:
            identity = JoinedCluster(
                InitialCluster(world.cluster, node.initial_members), node.member, node.memory.timeline
            )
            logs = world.logs.logs[node.name]
            logs = NodeLogs(logs.memory.copy(), logs.durable.copy(), copy.copy(logs.pending))
            self._backups[node.name] = Backup(
                node.disk.files(), identity, node.store, logs, self._repairs[node.name].refusal
            )

    def _damage(self, node: SimNode, kind: str) -> None:
        world, repair = self._world, self._repairs[node.name]
        backup = self._backups.get(node.name)
        if not self._can_hit(node, kind, backup):
            return
        can_hide = kind in CUTS and self._may_roll_back(node)
        if kind in CUTS and "wal" in node.processes and node.disk.exists(END_FILE):
            if not can_hide or self._rng.random() < 0.5:
                node.disk.open(END_FILE).sync()
                can_hide = False
        elif kind in CUTS and not can_hide:
            kind = "flip"
        if node.powered:
            node.lose_power("damage")
        files, path = node.disk.files(), ""
        repair.has_had_log |= WAL_DIR in files
        self.damaged_members.add(node.member)
        if kind in OF_FILES:
            path = self._damage_file(files, kind, backup, may_hit_note=node.name not in self._impaired)
            if can_hide:
                self._note_hidden_loss(node, repair, files)
        elif kind == "rollback":
            assert backup is not None, "a rollback has a copy"
            files = backup.files
            self._roll_back(node, repair, backup)
        else:
            lost = {"wipe": "", "no_log": WAL_DIR, "no_store": STORE_DIR}.get(kind)
            files = {name: data for name, data in files.items() if lost not in ("", name.partition("/")[0])}
            repair.has_identity &= kind not in ("wipe", "no_identity")
        node.disk.replace_files(files)
        self._impaired[node.name] = path
        world.counts[f"damage_{kind}"] += 1
        world.note(node.name, "disk", f"damage:{kind}:{path}")

    def _can_hit(self, node: SimNode, kind: str, backup: Backup | None) -> bool:
        if self._impaired.get(node.name) == END_FILE:
            return False  # without the note, a lost end of the log looks like a torn write
        if kind in ("wipe", "no_identity", "rollback") and node.name not in self._bound:
            return False
        if kind == "wipe":
            return any(
                self.is_whole(each) for each in self._world.nodes if each is not node and each.name in self._bound
            )
        return kind not in ("rollback", "old_file") or (backup is not None and not self._hits_majority)

    def _may_roll_back(self, node: SimNode) -> bool:
        """A majority that is rolled back forgets silently, and so does a member that was the only voter."""
        configurations = self._world.logs.configurations
        was_alone = any(each.configuration.voters == (node.member,) for each in configurations.committed)
        return not self._hits_majority and node.name in self._bound and not was_alone

    def _note_hidden_loss(self, node: SimNode, repair: SelfRepair, files: Files) -> None:
        """Treat the damage as a rollback if the log in `files` looks whole, although it lacks a persisted write."""
        world, disk = self._world, SimDisk(random.Random(0))
        disk.replace_files(files)
        try:
            wal = Wal.open(
                disk, WalOwner(world.cluster, node.member, node.store), world.config.storage.wal_segment_bytes
            )
        except Corruption, StartRefused:
            return
        found = LogImage(
            wal.mark.index, wal.last_index, {each.index: each.term for each in wal.read_all()}, wal.hard_state
        )
        if not any(same(found, candidate) for candidate in world.logs.logs[node.name].possible()):
            world.counts["damage_looks_like_rollback"] += 1
            repair.note_promises()
            founding = founding_configuration(node.initial_members)
            world.logs.change_log(node.name, node.member, founding, NodeLogs(found.copy(), found))

    def _roll_back(self, node: SimNode, repair: SelfRepair, backup: Backup) -> None:
        repair.note_promises()
        if backup.identity.member != node.member:
            repair.promises[backup.identity.member] = (1 << 62, 0)  # no leader sends anything to a replaced member
        self.damaged_members.add(backup.identity.member)
        repair.become(backup.identity, backup.store, backup.logs)
        repair.refusal = backup.refusal
        del self._backups[node.name]

    def _damage_file(self, files: Files, kind: str, backup: Backup | None, *, may_hit_note: bool) -> str:
        """Change one of `files`, and return its path."""
        rng = self._rng
        paths = sorted(path for path, data in files.items() if data and (may_hit_note or path != END_FILE))
        if not paths:
            return ""
        newest = [path for path in paths if path.startswith(f"{WAL_DIR}/")][-1:]
        path = newest[0] if newest and rng.random() < 0.4 else rng.choice(paths)
        data = bytearray(files[path] or b"")
        used = max(1, len(data.rstrip(b"\0")))
        near_end = used - 1 - _small(rng, used)
        if kind == "flip":
            data[rng.choice((near_end, rng.randrange(used)))] ^= 1 << rng.randrange(8)
        elif kind == "zero_end":
            data[near_end:] = bytes(len(data) - near_end)
        elif kind == "truncate":
            del data[near_end:]
        files[path] = bytes(data)
        if kind == "old_file" and backup is not None and path in backup.files:
            files[path] = backup.files[path]
        elif kind in ("remove", "old_file"):
            del files[path]
        return path


def store_of(node: SimNode) -> Any:
    """Return the machine's open `MvccStore`, whose engine is a `SimEngine`; None if it has none."""
    applier: Any = node.processes["applier"].actor if "applier" in node.processes else None
    return None if applier is None else applier.store


def _damaged_blocks(node: SimNode) -> set[str]:
    """Return the machines at which the damaged blocks in this one's open store have come about."""
    store = store_of(node)
    rows = () if store is None else store.engine.rows.values()
    return {row.removeprefix(UNREADABLE).decode() for row in rows if row.startswith(UNREADABLE)}


def _small(rng: random.Random, limit: int) -> int:
    """Return a number below `limit`; small ones are more frequent."""
    return int(rng.random() ** 4 * limit)
