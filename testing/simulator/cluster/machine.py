"""A simulated machine without its processes: its identity, its disk, its processor and its clocks."""

import random
from typing import Final

from protocol.node import InitialMember, Memory
from protocol.types import MemberId, StoreId
from protocol.versions import NEWEST
from testing.simulator.cluster.environment import Environment
from testing.simulator.cluster.node_clock import NodeClock
from testing.simulator.cpu import Cpu
from testing.simulator.faults.read_bugs import ReadBug
from testing.simulator.storage.bit_rot import BitRot, flip_log_bit, flip_store_bit
from testing.simulator.storage.faulty_disk import FaultyDisk, sync_duration_us
from testing.simulator.storage.power_cut_disk import SimDisk

CLOCK_MS: Final = (-20_000, -5000, -30, 0, 400, 9000)
WRONG_CLOCK_MS: Final = (-(10**11), 10**11, 10**11)
"""How far a machine's wall clock is ahead: a usual one, and one that is wrong by three years."""


class Machine:
    """What a node keeps when its actors end."""

    def __init__(self, world: Environment, initial_member: InitialMember, contacts: tuple[str, ...] | None) -> None:
        """With `contacts` (peer URLs of members), the machine is no initial member: it joins when it is switched on."""
        self.world = world
        self.rng = rng = world.rng(f"node:{initial_member.name}")
        self.name = initial_member.name
        self.member: MemberId = initial_member.member
        """NO_MEMBER until it has joined."""
        self.initial_members = () if contacts is not None else world.initial_members
        """The initial members, which it uses until its log has a configuration."""
        self.contacts = contacts or ()
        self.peer_urls = initial_member.peer_urls
        """The peer URLs in its configuration file."""
        self.reachable_peer_urls = initial_member.peer_urls
        """All peer URLs at which it can be reached."""
        self.advertised_client_urls: tuple[str, ...] = ()
        """The client URLs that it publishes. Empty: it publishes nothing."""
        self.link = int(initial_member.member) if contacts is None else world.next_link()
        """Its end of the network links."""
        self.ended = False
        """It was removed or decommissioned, and does not start again."""
        self.store = StoreId(rng.getrandbits(63))
        self.memory = Memory()
        self.disk = SimDisk(random.Random(rng.getrandbits(64)))
        self.faulty_disk = FaultyDisk(self.disk, self.sync_latency_us)
        self.powered = False
        self.bit_rot: BitRot | None = None
        """A bit of the disk that was flipped while the machine was off. The actor that reads it must detect it."""
        self.own_disk: tuple[SimDisk, StoreId] | None = None
        """The member's own disk and store id while an empty disk is in its place."""
        self.inquires = False
        """With an empty disk, it asks the other members before it starts."""
        self.newest_version = NEWEST
        """The newest cluster version that its build reads."""
        self.boot_count = 0
        self.slowdown_factor: dict[str, int] = {}
        """By actor: the factor by which its turns are longer, because it gets little processor time."""
        self.cpu = Cpu(lambda: world.now_us)
        self.read_bug = ReadBug(world.counts)
        self.clock = NodeClock(lambda: world.now_us, rng, world.clock_drift)
        errors_ms = WRONG_CLOCK_MS if initial_member == world.initial_members[0] and world.has_wrong_clock else CLOCK_MS
        self.wall_clock_error_ms = world.rng(f"wall clock:{self.name}").choice(errors_ms)

    def unix_ms(self) -> int:
        """Return the machine's wall clock."""
        return self.world.unix_ms() + self.wall_clock_error_ms

    def sync_latency_us(self) -> int:
        fault_plan = self.world.fault_plan
        latency = sync_duration_us(self.rng, self.world.sync_us_mean)
        if self.world.faults_active and fault_plan.disk_stall and self.rng.random() < fault_plan.disk_stall:
            self.world.counts["fault_disk_stall"] += 1
            latency += self.rng.randrange(fault_plan.disk_stall_us_max)
        return latency

    def inject_bit_rot(self, where: str) -> None:
        """Flip a bit of the log or of the store, if the machine is off and has data."""
        if self.powered or self.bit_rot is not None or self.own_disk is not None:
            return
        self.bit_rot = flip_log_bit(self.disk, self.rng) if where == "wal" else flip_store_bit(self.disk, self.rng)
        if self.bit_rot is not None:
            self.world.note(self.name, "disk", f"rot:{self.bit_rot.where}")

    def is_failure_expected(self, actor: str) -> bool:
        """Return whether a fault explains the failure of an actor. Repairs a flipped bit that was detected."""
        if self.bit_rot is not None and self.bit_rot.actor == actor:
            self.world.counts["bit_rot_noticed"] += 1
            self._repair_bit_rot()
            return True
        return self.faulty_disk.failed or (self.own_disk is not None and actor == "raft")

    def insert_empty_disk(self, *, inquires: bool = False) -> None:
        """Replace the disk by an empty one. Unless it `inquires`, the machine starts as if it had reached no member."""
        assert not self.powered, f"{self.name} is on"
        assert self.own_disk is None, f"{self.name} has an empty disk already"
        self._repair_bit_rot()
        self.own_disk = (self.disk, self.store)
        self.inquires, self.memory = inquires, Memory()
        self.disk = SimDisk(random.Random(self.rng.getrandbits(64)))
        self.store = StoreId(self.rng.getrandbits(63))
        self.world.logs.replace_log(self.name)
        self.world.note(self.name, "disk", "empty")

    def restore_own_disk(self) -> None:
        assert not self.powered, f"{self.name} is on"
        if self.own_disk is not None:
            self.disk, self.store = self.own_disk
            self.own_disk, self.memory = None, Memory()
            self.world.logs.restore_log(self.name)
            self.world.note(self.name, "disk", "own")

    def _repair_bit_rot(self) -> None:
        if self.bit_rot is not None:
            self.bit_rot.undo()
            self.bit_rot = None
