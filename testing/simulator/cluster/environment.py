"""The environment of a simulated run: virtual time, the event queue, the random sources, the network and the record.

It knows no machine. Invariants: time never goes back; events of the same time run in the order in which they were
scheduled; every random source is derived from the seed and a name, so that one part does not change the random numbers
of another.
"""

import random
from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final

from config.cluster import ClusterConfig
from raft.configuration import founding_configuration
from testing.simulator.checks.raft_safety_rules import Checkers
from testing.simulator.cluster.network import PeerNetwork
from testing.simulator.cluster.node_clock import CLOCK_DRIFTS
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.runs.trace import Trace
from testing.simulator.storage.faulty_disk import SYNC_US_MEANS

BEGIN_UNIX_MS: Final = 1_800_000_000_000


class Environment:
    """What all machines of a run share, from one seed."""

    def __init__(self, seed: int, config: ClusterConfig, fault_plan: FaultPlan) -> None:
        self.seed = seed
        self.config = config
        self.fault_plan = fault_plan
        self.now_us = 0
        self.faults_active = True
        self.trace = Trace()
        self.counts: Counter[str] = Counter()
        self.slow_entries: dict[int, int] = {}
        """By index: how many microseconds longer an entry takes to apply, on every member and after each restart."""
        self.cluster = config.cluster_id
        self.initial_members = config.founding().initial_members
        self._links = 0
        self._heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._planned = 0
        rng = self.rng("world")
        self.invariant_check_chance = rng.choice((0.02, 0.02, 0.1, 0.5))
        self.sync_us_mean = rng.choice(SYNC_US_MEANS)
        self.clock_drift = rng.choice(CLOCK_DRIFTS)
        self.background_us_max = rng.choice((500, 20_000, 300_000))
        self.has_wrong_clock = len(self.initial_members) >= 3 and self.rng("wrong clock").random() < 0.7
        """Whether the wall clock of the first machine is wrong by years."""
        self.network = PeerNetwork(self.rng("network"), fault_plan.network)
        members = {each.name: each.member for each in self.initial_members}
        self.logs = Checkers(members, founding_configuration(self.initial_members))

    def rng(self, name: str) -> random.Random:
        """Return a random source that depends on the seed and `name` only."""
        return random.Random(f"{self.seed}/{name}")

    def unix_ms(self) -> int:
        """Return the true time of day."""
        return BEGIN_UNIX_MS + self.now_us // 1000

    def at(self, at_us: int, run: Callable[..., None], *arguments: Any) -> None:
        """Schedule `run(*arguments)`."""
        assert at_us >= self.now_us, f"scheduled for {at_us}, it is {self.now_us}"
        self._planned += 1
        heappush(self._heap, (at_us, self._planned, run, arguments))

    def run_until(self, until_us: int, done: Callable[[], bool] | None = None) -> bool:
        """Run events until `until_us` or until `done()`; return whether `done()` was true."""
        heap = self._heap
        while heap and heap[0][0] <= until_us:
            at_us, _, run, arguments = heappop(heap)
            self.now_us = at_us
            run(*arguments)
            if done is not None and done():
                return True
        self.now_us = max(self.now_us, until_us)
        return False

    def next_link(self) -> int:
        """Return a new number for a machine's end of the network links."""
        self._links += 1
        return self._links

    def note(self, node: str, actor: str, what: str) -> None:
        """Record an event that is no message."""
        self.trace.note(self.now_us, node, actor, what)
