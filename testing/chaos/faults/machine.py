"""Faults of one node's disk, which is slow, full or failing, and jumps of its clock."""

import contextlib
import random
from typing import Final

from testing.chaos.cluster.fault_switches import FaultSwitches
from testing.chaos.cluster.target import ActdTarget
from testing.chaos.faults.interface import choose_node, start_stopped_nodes
from testing.launcher.cluster import Cluster

FILLER: Final = "filler"
FSYNC_DELAYS_MS: Final = (20, 200, 1000)
"""The fault `fsync-delay` chooses one of these."""


def _switches(target: Cluster, node: str) -> FaultSwitches:
    assert isinstance(target, ActdTarget), "plans for other targets exclude this fault"
    return target.switches[node]


class DiskFault:
    """One node's disk is slow, full or failing; `end` starts the node again if it stopped."""

    def __init__(self, switch: str, values: tuple[int, ...]) -> None:
        self._switch = switch
        self._values = values
        self._node = ""

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Set the switch."""
        self._node = choose_node(target, rng)
        value = rng.choice(self._values)
        _switches(target, self._node).set(self._switch, value)
        return f"{self._switch}={value} on {self._node}"

    def end(self, target: Cluster) -> None:
        """Reset the switch."""
        _switches(target, self._node).set(self._switch, 0)
        start_stopped_nodes(target, [self._node])


class FullFileSystem:
    """Fill one node's file system to the last byte, for RocksDB too, and empty it again."""

    def __init__(self) -> None:
        self._node = ""

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Fill the file system."""
        self._node = choose_node(target, rng)
        filler = target.data / self._node / FILLER
        with filler.open("wb", buffering=0) as file:
            for size in (1 << 20, 4096):
                with contextlib.suppress(OSError):
                    while file.write(bytes(size)) == size:
                        pass
            written = file.tell()
        return f"file system of {self._node} filled with {written >> 20} MiB"

    def end(self, target: Cluster) -> None:
        """Free the space; start the node if it stopped."""
        (target.data / self._node / FILLER).unlink(missing_ok=True)
        start_stopped_nodes(target, [self._node])


class ClockJump:
    """One node's clock jumps ahead, or back, which stops it for that time; the offset remains."""

    def __init__(self) -> None:
        self.lease_time_lost_ms = 0
        """How much earlier leases are allowed to end; 0 if the node is no leader: leases use the leader's clock."""

    def begin(self, target: Cluster, rng: random.Random) -> str:
        """Change the clock's offset."""
        node = choose_node(target, rng)
        leaders = {target.leader()}
        switches = _switches(target, node)
        by_ms = rng.choice((-4000, -1000, 500, 2000, 10_000, 60_000))
        switches.set("clock_ahead_ms", switches.get("clock_ahead_ms") + by_ms)
        leaders.add(target.leader())
        if leaders & {node, None}:  # None: no node reports to lead, so this one may
            self.lease_time_lost_ms = max(0, by_ms)
        return f"clock of {node} jumps by {by_ms} ms"

    def end(self, target: Cluster) -> None:
        """Do nothing: the offset remains."""
