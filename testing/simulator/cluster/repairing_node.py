"""A simulated machine that repairs itself: the production `Repair` on the simulated network and disk.

`SelfRepair` does what the supervisor and `DataDirectory` do around it, and keeps what they keep in the identity file
and in the file of refusals.
"""

from collections import defaultdict
from typing import Final

from actors.links.zmtp import pack_packet
from actors.runtime.bootstrap import Inquiry, JoinedCluster, Reach
from actors.runtime.effects import SendPeer
from actors.supervisor.repair import ASK_INTERVAL_MS, Repair
from protocol.codec import decode
from protocol.damage import Damage, Damaged, Departure, RepairStory, outlasts_restart
from protocol.errors import DiskFailed, StartRefused
from protocol.messages import peer
from protocol.node import InitialCluster, InitialMember, Memory
from protocol.peer_header import ANONYMOUS_HEADER
from protocol.sightings import Sightings
from protocol.timeline import NO_TIMELINE
from protocol.types import COUNT_MAX, NO_MEMBER, NO_STORE, MemberId, StoreId
from raft.configuration import founding_configuration
from storage.kept_data import read_stories
from storage.snapshot_dirs import STORE_DIR
from storage.wal.reader import WAL_DIR
from testing.simulator.checks.tracked_logs import NodeLogs
from testing.simulator.cluster.cluster import SimCluster
from testing.simulator.cluster.node import SimNode
from testing.simulator.runs.failures import PowerCut, SimulationFailed

CUT_CHANCE: Final = 0.2
"""Probability that the power fails while the data is moved aside."""


class SelfRepair:
    """What one machine knows about its damage, across its boots."""

    def __init__(self, world: SimCluster, node: SimNode, damaged_members: set[MemberId]) -> None:
        """`damaged_members` are all ids that a fault has hit; no other one has a reason for a repair."""
        self._world = world
        self._node = node
        self._damaged_members = damaged_members
        self.has_identity = True
        self.has_had_log = False
        self.refusal: Damaged | None = None
        self.departure: Departure | None = None
        self.promises: dict[MemberId, tuple[int, int]] = {}
        """After a rollback: the term that an identity had reached, and the last index of its log."""

    def last_story(self) -> RepairStory | None:
        return next(reversed(read_stories(self._node.disk)), None)

    def begins_at_boot(self) -> bool:
        """Begin a repair, or an inquiry, if the directory is not usable; return whether the actors must wait."""
        node, self.departure = self._node, None
        if not self.has_identity and not node.disk.list(""):
            self._ask(None)
        elif self.refusal is not None:
            self._ask(self.refusal)
        elif not self.has_identity or (self.has_had_log and not node.disk.exists(WAL_DIR)):
            self._ask(Damaged(Damage.LOG, "a part of the data is missing"))
        return node.joining_node is not None

    def on_halt(self, damaged: Damaged, departure: Departure | None, *, is_stopping: bool) -> None:
        node = self._node
        if node.member not in self._damaged_members:
            raise SimulationFailed("only damage is repaired", f"{node.name} is whole, and halts: {damaged}")
        self.departure = departure
        damaged.unshared_after = departure and departure.unshared_after
        if outlasts_restart(damaged.damage, departure, node.memory.timeline):
            self.refusal = damaged
        if is_stopping:
            node.lose_power("halted")
            return
        node.end_actors()
        self._world.on_gateway_down(node)
        self._ask(damaged)

    def is_beyond_repair(self) -> bool:
        """Return whether a fault has hit the member, and an administrator has removed all other voters."""
        node = self._node
        is_alone = self._world.logs.configurations.latest(node.name).voters == (node.member,)
        return is_alone and node.member in self._damaged_members

    def _ask(self, damaged: Damaged | None) -> None:
        self._node.joining_node = RepairingNode(self._world, self._node, self, damaged)
        self._node.joining_node.ask()

    def become(self, joined: JoinedCluster, store: StoreId, logs: NodeLogs) -> None:
        """Go on with this identity and this log."""
        node = self._node
        node.member, node.store, node.initial_members = joined.member, store, joined.founding.initial_members
        node.memory = Memory(joined.timeline)
        self._world.logs.change_log(node.name, node.member, founding_configuration(node.initial_members), logs)
        self._world.on_joined(node)
        self.has_identity, self.has_had_log, self.refusal = True, False, None

    def note_promises(self) -> None:
        """Remember what the member has promised, before its log is rolled back."""
        node = self._node
        log = self._world.logs.logs[node.name].memory
        self.promises[node.member] = max(self.promises.get(node.member, (0, 0)), (log.hard_state.term, log.last))

    def lacks_promises(self) -> bool:
        """Return whether the log is a rolled back one, and no leader has made up for that yet."""
        node = self._node
        term, last = self.promises.get(node.member, (0, 0))
        log = self._world.logs.logs[node.name].durable
        if (log.terms.get(log.last, 0), log.last) >= (term, last):
            self.promises.pop(node.member, None)
        return node.member in self.promises

    def would_break_promise(self, effect: SendPeer) -> bool:
        """Return whether a message is lost, because it is one of those that nobody could know to be wrong.

        A whole directory that was rolled back is consistent in itself. Until a leader has told the member, or has sent
        it the entries again, its votes and its answers to earlier leaders look like those of a slow member.
        """
        if not self.promises or not self.lacks_promises():
            return False
        message = decode(effect.body)
        if isinstance(message, peer.AppendEntriesReply | peer.HeartbeatReply):
            return message.term < self.promises[self._node.member][0]
        return isinstance(message, peer.RequestVote | peer.RequestVoteReply)


class RepairingNode:
    """The questions of one machine until its repair is granted. With an empty disk it first inquires as a founder."""

    def __init__(self, world: SimCluster, node: SimNode, owner: SelfRepair, damaged: Damaged | None) -> None:
        self._node = node
        self._world = world
        self._owner = owner
        machines = tuple(InitialMember(each.member, each.name, each.reachable_peer_urls, ()) for each in world.nodes)
        self._contacts = [each.peer_urls[0] for each in machines if each.name != node.name]
        self._inquiry = Inquiry(InitialCluster(world.cluster, machines), node.member)
        self.repair = self._begin(damaged) if damaged is not None else None

    def _begin(self, damaged: Damaged) -> Repair:
        node = self._node
        self._world.counts[f"repair_for_{damaged.damage}"] += 1
        self._world.note(node.name, "supervisor", f"repair:{damaged.damage}")
        old = (node.member, node.store) if self._owner.has_identity else (NO_MEMBER, NO_STORE)
        store, departure = StoreId(node.rng.getrandbits(62) | 1), self._owner.departure
        timeline = departure.timeline if departure else node.memory.timeline if node.disk.list("") else NO_TIMELINE
        history = self._world.cluster, timeline
        leaves = node.memory.timeline if departure is not None and timeline != node.memory.timeline else None
        urls, awaits_add = node.reachable_peer_urls, departure is not None and departure.awaits_add
        repair = Repair(damaged, old, store, urls, self._contacts, history, leaves=leaves, awaits_add=awaits_add)
        repair.sightings = node.memory.sightings if node.disk.list("") else Sightings()
        repair.on_sightings = lambda: setattr(node, "memory", node.memory._replace(sightings=repair.sightings))
        return repair

    def ask(self) -> None:
        node, world, repair = self._node, self._world, self.repair
        if node.joining_node is not self:
            return
        # Every machine counts as reachable, as for `InquiringNode`.
        if repair is None and self._inquiry.allows_start(0, defaultdict(lambda: Reach.NODE)):
            raise SimulationFailed("no cluster starts empty", f"{node.name} has lost its disk, and starts")
        # An operator keeps the flags current.
        contacts = [each.reachable_peer_urls[0] for each in world.nodes]
        request = self._inquiry.request if repair is None else repair.next_request()
        for url in contacts:
            world.peers.ask_to_join(node, url, (ANONYMOUS_HEADER, request))
        world.at(world.now_us + ASK_INTERVAL_MS * 1000, self.ask)

    def receive(self, head: bytes, body: bytes) -> None:
        """Handle a packet that arrives at the machine's peer port."""
        node = self._node
        try:
            (self.repair or self._inquiry).receive(pack_packet(head, [body]))
        except Damaged as damaged:
            self.repair = self._begin(damaged)
        except StartRefused as refused:
            self._world.note(node.name, "supervisor", f"refused:{refused}")
            node.lose_power("refused")
            return
        if self.repair is not None and self.repair.joined is not None:
            node.joining_node = None
            self._set_aside(self.repair, self.repair.joined)

    def _set_aside(self, repair: Repair, joined: JoinedCluster) -> None:
        node, world = self._node, self._world
        self._owner.has_had_log |= node.disk.exists(WAL_DIR)
        if world.faults_active and node.rng.random() < CUT_CHANCE:
            node.faulty_disk.cut_power_after(node.rng.randrange(25))
        is_marked = repair.unshared(node.disk, 0) is not None and all(map(node.disk.exists, (WAL_DIR, STORE_DIR)))
        kept = repair.memory_after(COUNT_MAX * is_marked)
        node.memory = node.memory._replace(timeline=joined.timeline)
        try:
            repair.note_log(node.faulty_disk, node.faulty_disk)
            repair.set_aside(node.faulty_disk, world.now_us // 1_000_000, supersedes=node.memory.has_caught_up)
        except PowerCut, DiskFailed:
            world.counts["repair_interrupted"] += 1
            node.lose_power("mid_repair")
            return
        world.at(
            world.now_us + 1 + node.faulty_disk.take_waited_us(),
            self._start,
            joined,
            repair.store,
            kept,
            node.boot_count,
        )

    def _start(self, joined: JoinedCluster, store: StoreId, kept: Memory, boot_count: int) -> None:
        """Start the actors after the identity was written to disk."""
        node = self._node
        if node.powered and node.boot_count == boot_count:
            self._world.counts["repair_new_identity"] += 1
            self._owner.become(joined, store, NodeLogs())
            node.memory = kept
            node.start_actors()
