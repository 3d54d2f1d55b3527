"""Inject the faults of a run, and end them.

This module decides what each fault hits and how long it lasts. What is active and how often is decided in
`testing.simulator.faults.plan`; what a fault does to a machine is in
`testing.simulator.cluster.node`. Invariants: each kind has its own random source; after `heal` no
new fault is injected and everything that was broken is repaired.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from testing.simulator.clients.alarms import AlarmClient
from testing.simulator.cluster.cluster import SimCluster
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.watchdog import StallReason

ACTORS: Final = ("raft", "wal", "applier", "gateway")
ENDLESS_US: Final = 1 << 62


class FaultInjector:
    """Injects faults at random times until `heal` is called."""

    def __init__(self, world: SimCluster, add_client: Callable[[AlarmClient], None]) -> None:
        self.world = world
        self._add_client = add_client
        self._rng = world.rng("faults")
        """The random source of the kind that is being injected."""
        self._boot_rng = world.rng("fault:recovery_cut")
        self._active = True
        self._election_timeout_us = world.config.raft.election_timeout_ms * 1000
        self._injectors: dict[str, Callable[[], None]] = {
            "partition": self._partition,
            "one_way": self._one_way,
            "bulk_cut": self._bulk_cut,
            "swizzle": self._swizzle,
            "wrong_frames": lambda: world.peers.send_wrong_frames(
                self._rng, world.nodes, world.is_data_directory_committed
            ),
            "kill_raft": lambda: self._random_node().kill_actor("raft", "fault"),
            "kill_wal": lambda: self._random_node().kill_actor("wal", "fault"),
            "kill_applier": lambda: self._random_node().kill_actor("applier", "fault"),
            "kill_gateway": lambda: self._random_node().kill_gateway("fault"),
            "kill_group": lambda: self._random_node().kill_group("fault"),
            "kill_helpers": self._kill_helpers,
            "kill_everything": self._kill_everything,
            "stop": lambda: self._random_node().stop(),
            "pause": lambda: self._pause(self._random_node(), [self._rng.choice(ACTORS)]),
            "pause_node": lambda: self._pause(self._random_node(), ACTORS),
            "pause_everything": self._pause_everything,
            "little_cpu": self._little_cpu,
            "hang": lambda: self._random_node().pause(self._rng.choice(ACTORS), ENDLESS_US, StallReason.HUNG),
            "slow_entry": self._slow_entry,
            "power_cut": lambda: self._cut_power(self._random_node()),
            "mid_write_cut": self._mid_write_cut,
            "leader_cut": self._leader_cut,
            "cluster_cut": self._cluster_cut,
            "disk_failure": self._disk_failure,
            "disk_full": self._disk_full,
            "wal_rot": lambda: self._rot("wal"),
            "store_rot": lambda: self._rot("store"),
            "impostor": self._impostor,
            "lost_disks": self._lost_disks,
            "clock_jump": self._clock_jump,
            "clock_skew": self._clock_skew,
            "clock_stall": self._clock_stall,
            "no_space": self._no_space,
            "read_bug": self._read_bug,
            "kill_leader": self._kill_leader,
            "false_refusal": self._false_refusal,
        }
        self._alarm_client: AlarmClient | None = None

    def begin(self) -> None:
        """Schedule the first fault of every active kind."""
        for kind, rate in self.world.fault_plan.rates.items():
            self._plan(kind, rate, self.world.rng(f"fault:{kind}"))

    def heal(self) -> None:
        """End all faults: restore the links, repair every machine and switch it on."""
        self._active = False
        if self._alarm_client is not None:
            self._alarm_client.disarm_now()
        self.world.network.heal()
        for node in self.world.nodes:
            node.repair()
            if not node.powered:
                node.boot()

    def on_node_down(self, node: SimNode) -> None:
        """Switch a machine on again after a random delay."""
        delay_us = self._duration(3.0)
        self.world.at(self.world.now_us + delay_us, self._boot, node)

    # --- injection -------------------------------------------------------------------------------

    def _plan(self, kind: str, rate: float, rng: random.Random) -> None:
        delay_us = 1 + int(rng.expovariate(rate) * self._election_timeout_us)
        self.world.at(self.world.now_us + delay_us, self._inject, kind, rate, rng)

    def _inject(self, kind: str, rate: float, rng: random.Random) -> None:
        if not self._active:
            return
        self.world.counts[f"fault_{kind}"] += 1
        self.world.note("-", "fault", kind)
        outer_rng, self._rng = self._rng, rng
        self._injectors[kind]()
        self._rng = outer_rng
        self._plan(kind, rate, rng)

    def _duration(self, timeouts_max: float) -> int:
        """Return a random duration up to `timeouts_max` election timeouts; short ones are more frequent."""
        return 1000 + int(self._rng.random() ** 2 * timeouts_max * self._election_timeout_us)

    def _end_after(self, duration_us: int, end: Callable[[], None]) -> None:
        """End a fault after `duration_us`, unless `heal` has ended it before."""
        self.world.at(self.world.now_us + duration_us, lambda: end() if self._active else None)

    def _random_node(self) -> SimNode:
        return self._rng.choice(self.world.nodes)

    # --- machines --------------------------------------------------------------------------------

    def _boot(self, node: SimNode) -> None:
        if node.powered or node.ended:
            return
        node.boot()
        if self._active and self._boot_rng.random() < self.world.fault_plan.recovery_cut:
            self.world.counts["fault_recovery_cut"] += 1
            node.faulty_disk.cut_power_after(self._boot_rng.randrange(12))

    def _cut_power(self, node: SimNode) -> None:
        if node.powered:
            node.lose_power("fault")

    def _mid_write_cut(self) -> None:
        node = self._random_node()
        if node.powered:
            node.faulty_disk.cut_power_after(self._rng.randrange(20))

    def _cluster_cut(self) -> None:
        for node in self.world.nodes:
            self._cut_power(node)

    def _leader_cut(self) -> None:
        leader = self.world.leader()
        if leader is not None:
            self._cut_power(leader)

    def _kill_leader(self) -> None:
        leader = self.world.leader()
        if leader is not None:
            leader.kill_actor("raft", "fault")

    def _kill_helpers(self) -> None:
        for node in self.world.nodes:
            node.kill_helpers()

    def _kill_everything(self) -> None:
        for node in self.world.nodes:
            node.kill_group("fault")
            node.kill_gateway("fault")

    def _pause(self, node: SimNode, names: Sequence[str]) -> None:
        duration_us = self._duration(3.0)
        for name in names:
            node.pause(name, duration_us)

    def _pause_everything(self) -> None:
        for node in self.world.nodes:
            self._pause(node, ACTORS)

    def _little_cpu(self) -> None:
        """Other programs use the processor: the actors of a node run slowly, or not at all."""
        node = self._random_node()
        names = ACTORS if self._rng.random() < 0.3 else (self._rng.choice(ACTORS),)
        duration_us = self._duration(8.0)
        slowdown_factor = self._rng.choice((10, 30, 100, None))
        if slowdown_factor is None:
            for name in names:
                node.pause(name, duration_us)
        else:
            node.slow_down(names, slowdown_factor)
            self._end_after(duration_us, lambda: node.slow_down(names, 1))

    def _slow_entry(self) -> None:
        """The entry that is committed next takes long to apply, on every member and again after each restart."""
        self.world.slow_entries[self.world.logs.committed.last + 1] = self._duration(12.0)

    def _read_bug(self) -> None:
        self._random_node().read_bug.reads_left = self._rng.randrange(10)

    # --- disks and clocks ------------------------------------------------------------------------

    def _disk_failure(self) -> None:
        node = self._random_node()
        if node.powered:
            node.faulty_disk.fail_next_sync()

    def _disk_full(self) -> None:
        """Leave less than 8 kB of free space for some time."""
        node = self._random_node()
        node.disk.capacity_bytes = node.disk.used_bytes() + self._rng.randrange(8000)
        self._end_after(self._duration(4.0), lambda: setattr(node.disk, "capacity_bytes", None))

    def _rot(self, where: str) -> None:
        node = self._random_node()
        self._cut_power(node)
        node.inject_bit_rot(where)

    def _impostor(self) -> None:
        """Start a member with an empty disk, as after an operator's mistake; insert its own disk again later.

        The cluster detects this only after it has committed which data directory belongs to the member, and only while
        fewer than a majority of the members are affected. So there is one such member at a time.
        """
        node = self._random_node()
        active = any(each.own_disk is not None for each in self.world.nodes)
        if active or len(self.world.nodes) < 3 or not self.world.is_data_directory_committed(node):
            return
        self.world.counts["impostors"] += 1
        self._cut_power(node)
        node.insert_empty_disk()
        self._end_after(self._duration(8.0), lambda: self._end_impostor(node))

    def _lost_disks(self) -> None:
        """A majority, up to all members but one, starts with empty disks and unchanged flags; later with its own."""
        nodes = self.world.nodes
        # A member with an empty disk is not bound to it, so this also waits for the end of the last such fault.
        if len(nodes) < 3 or not all(self.world.is_data_directory_committed(node) for node in nodes):
            return
        duration_us = self._duration(8.0)
        for node in self._rng.sample(nodes, self._rng.randrange(len(nodes) // 2 + 1, len(nodes))):
            self._cut_power(node)
            node.insert_empty_disk(inquires=True)
            self._end_after(duration_us, partial(self._end_impostor, node))

    def _end_impostor(self, node: SimNode) -> None:
        self._cut_power(node)
        node.restore_own_disk()

    def _no_space(self) -> None:
        """Raise a space alarm for some time: every member then refuses puts."""
        if self._alarm_client is None:
            self._alarm_client = AlarmClient(self.world, self.world.rng("watchman"))
            self._add_client(self._alarm_client)
            self._alarm_client.begin()
        self._alarm_client.alarm.raised = True
        self._end_after(self._duration(4.0), self._disarm)

    def _disarm(self) -> None:
        if self._alarm_client is not None:
            self._alarm_client.alarm.raised = False

    def _clock_jump(self) -> None:
        """The clock jumps ahead."""
        self._random_node().clock.jump(self._duration(5.0))

    def _clock_skew(self) -> None:
        """The clock runs at 0.5 to 2 times the normal rate."""
        self._run_clock(self._random_node(), self._rng.choice((500, 800, 1200, 2000)), self._duration(6.0))

    def _clock_stall(self) -> None:
        """The clock nearly stops."""
        self._run_clock(self._random_node(), 1, self._duration(2.0))

    def _run_clock(self, node: SimNode, rate: int, duration_us: int) -> None:
        node.clock.set(rate=rate, unreliable_us=duration_us)
        self._end_after(duration_us, node.clock.set)

    # --- links -----------------------------------------------------------------------------------

    def _network_ends(self) -> list[int]:
        return [node.link for node in self.world.nodes]

    def _cut_links(self, links: Sequence[tuple[int, int, bool]], duration_us: int) -> None:
        for sender, receiver, bulk in links:
            self.world.network.cut(sender, receiver, bulk=bulk)
        self.world.at(self.world.now_us + duration_us, self._restore_links, links)

    def _restore_links(self, links: Sequence[tuple[int, int, bool]]) -> None:
        if not self._active:
            return
        for sender, receiver, bulk in links:
            self.world.network.repair(sender, receiver, bulk=bulk)

    def _partition(self) -> None:
        """Cut all links between two groups of nodes; often the leader is alone in one."""
        ends = self._network_ends()
        leader = self.world.leader()
        if leader is not None and self._rng.random() < 0.4:
            side = [leader.link]
        else:
            side = self._rng.sample(ends, self._rng.randrange(1, len(ends))) if len(ends) > 1 else ends
        rest = [end for end in ends if end not in side]
        pairs = [(one, other) for one in side for other in rest]
        links = [(*pair, bulk) for a, b in pairs for pair in ((a, b), (b, a)) for bulk in (False, True)]
        self._cut_links(links, self._duration(6.0))

    def _false_refusal(self) -> None:
        """A firewall resets the connections between a living leader and one or all followers, and may go on."""
        leader = self.world.leader()
        others = [node for node in self.world.nodes if node is not leader]
        if leader is None or not others:
            return
        deceived = others if self._rng.random() < 0.7 else [self._rng.choice(others)]
        for node in deceived:
            self.world.peers.report_gone(leader, node)
        if self._rng.random() < 0.7:
            pairs = [pair for node in deceived for pair in ((leader.link, node.link), (node.link, leader.link))]
            self._cut_links([(*pair, bulk) for pair in pairs for bulk in (False, True)], self._duration(4.0))

    def _one_way(self) -> None:
        """Cut some directed links, for control and bulk frames."""
        pairs = self._pairs()
        chosen = self._rng.sample(pairs, self._rng.randint(min(1, len(pairs)), len(pairs)))
        self._cut_links([(*pair, bulk) for pair in chosen for bulk in (False, True)], self._duration(6.0))

    def _bulk_cut(self) -> None:
        """Cut some directed links for one kind of frames: mostly bulk (appends and chunks), while heartbeats arrive."""
        pairs = self._pairs()
        chosen = self._rng.sample(pairs, self._rng.randint(min(1, len(pairs)), len(pairs)))
        bulk = self._rng.random() < 0.8
        self._cut_links([(*pair, bulk) for pair in chosen], self._duration(6.0))

    def _swizzle(self) -> None:
        """Cut a random subset of links one after the other, and restore them in another order."""
        links = [(*pair, bulk) for pair in self._pairs() for bulk in (False, True) if self._rng.random() < 0.5]
        self._rng.shuffle(links)
        step_us = self._duration(0.3)
        lengths = [step_us * (len(links) + place) for place in range(len(links))]
        self._rng.shuffle(lengths)
        for place, (link, length) in enumerate(zip(links, lengths, strict=True)):
            self.world.at(self.world.now_us + place * step_us, self._clog, [link], length - place * step_us)

    def _clog(self, links: Sequence[tuple[int, int, bool]], duration_us: int) -> None:
        if self._active:
            self._cut_links(links, max(1, duration_us))

    def _pairs(self) -> list[tuple[int, int]]:
        ends = self._network_ends()
        return [(one, other) for one in ends for other in ends if one != other]
