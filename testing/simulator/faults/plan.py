"""Draw the faults of a run from its seed.

A fault kind is active in a run with probability `FAULT_ACTIVE_CHANCE`; an active kind is injected at random times.
Invariant: every fault kind has its own random source, so that the minimizer can leave one out without a change of the
others.
"""

import random
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from testing.simulator.cluster.network import DELAY_US_MEANS, NO_NETWORK_FAULTS, NetworkFaults

FAULT_ACTIVE_CHANCE: Final = 0.3
"""Probability that a fault kind is active in a run."""

FAULT_RATES: Final[dict[str, float]] = {
    "partition": 0.3,
    "one_way": 0.25,
    "bulk_cut": 0.2,
    "swizzle": 0.1,
    "wrong_frames": 0.5,
    "kill_raft": 0.15,
    "kill_wal": 0.15,
    "kill_applier": 0.15,
    "kill_gateway": 0.2,
    "kill_group": 0.15,
    "kill_helpers": 0.3,
    "kill_everything": 0.08,
    "stop": 0.15,
    "pause": 0.4,
    "pause_node": 0.15,
    "pause_everything": 0.08,
    "little_cpu": 0.15,
    "hang": 0.1,
    "slow_entry": 0.1,
    "power_cut": 0.2,
    "mid_write_cut": 0.25,
    "leader_cut": 0.15,
    "cluster_cut": 0.08,
    "disk_failure": 0.12,
    "disk_full": 0.15,
    "wal_rot": 0.1,
    "store_rot": 0.1,
    "impostor": 0.15,
    "lost_disks": 0.05,
    "clock_jump": 0.2,
    "clock_skew": 0.15,
    "clock_stall": 0.15,
    "no_space": 0.3,
    "read_bug": 2.0,
    "kill_leader": 0.2,
    "false_refusal": 0.3,
}
"""Faults that are injected at random times: the mean number per election timeout while the kind is active."""
PER_OPERATION_FAULTS: Final = (
    "loss",
    "duplicate",
    "late",
    "reorder",
    "disk_stall",
    "recovery_cut",
    "chunk_rot",
    "held_up",
    "bandwidth",
    "distance",
    "skipped_fast_paths",
    "slow_member",
)
"""Faults that are decided for each frame, sync, boot, chunk or local message, or once for the run."""
BYTES_PER_TIMEOUT: Final = (10_000, 30_000, 125_000)
"""What a slow link carries in one election timeout. The last is 1 Mbit/s; simulated requests are small."""
FAULT_KINDS: Final = (*FAULT_RATES, *PER_OPERATION_FAULTS)
"""All fault kinds."""


@dataclass(frozen=True)
class FaultPlan:
    """The faults of one run. `rates` are injections per election timeout, by kind; it has only active kinds."""

    network: NetworkFaults
    rates: dict[str, float]
    disk_stall: float = 0.0
    """Probability that a sync takes up to `disk_stall_us_max` longer."""
    disk_stall_us_max: int = 0
    recovery_cut: float = 0.0
    """Probability that a machine loses power again while it recovers."""
    chunk_rot: float = 0.0
    """Probability that one bit of a snapshot chunk is flipped in transit."""
    held_up: float = 0.0
    """Probability that a local message is delayed while other actors already receive messages of the same turn."""
    skipped_fast_paths: float = 0.0
    """Probability that an actor takes the general path where it has a fast one."""
    slow_member: int = 0
    """The machine on which all work takes ten times as long: from 1, modulo the number of nodes. 0: none."""

    @property
    def kinds(self) -> tuple[str, ...]:
        conditions = [kind for kind in PER_OPERATION_FAULTS if getattr(self, kind, getattr(self.network, kind, False))]
        return (*self.rates, *conditions)


NO_FAULTS: Final = FaultPlan(NO_NETWORK_FAULTS, {})
"""No faults at all."""


class _ActiveKinds:
    """Decides which fault kinds are active."""

    def __init__(self, seed: int, kinds: Collection[str] | None) -> None:
        self._seed = seed
        self._kinds = kinds

    def rng(self, kind: str) -> random.Random | None:
        """Return the random source for the values of `kind` if it is active, else None."""
        rng = random.Random(f"{self._seed}/weather:{kind}")
        coin = rng.random() < FAULT_ACTIVE_CHANCE
        active = coin if self._kinds is None else kind in self._kinds
        return rng if active else None

    def chance(self, kind: str, *chances: float) -> float:
        """Return one of `chances` if `kind` is active, else 0."""
        rng = self.rng(kind)
        return rng.choice(chances) if rng is not None else 0.0


def draw_fault_plan(seed: int, election_timeout_ms: int, kinds: Collection[str] | None = None) -> FaultPlan:
    """Return the faults of a seed. With `kinds`, exactly these kinds are active."""
    coins = _ActiveKinds(seed, kinds)
    election_timeout_us = election_timeout_ms * 1000
    rates = {
        kind: rate * rng.uniform(0.5, 1.5) for kind, rate in FAULT_RATES.items() if (rng := coins.rng(kind)) is not None
    }
    rng = random.Random(f"{seed}/weather")
    network = NetworkFaults(
        delay_us_mean=rng.choice(DELAY_US_MEANS),
        loss=coins.chance("loss", 0.01, 0.05, 0.25),
        duplicate=coins.chance("duplicate", 0.01, 0.05, 0.3),
        late=coins.chance("late", 0.005, 0.02, 0.1),
        late_us_max=rng.choice((20_000, election_timeout_us, 3 * election_timeout_us)),
        reorder=coins.rng("reorder") is not None,
        bandwidth=int(coins.chance("bandwidth", *BYTES_PER_TIMEOUT) * 1000 / election_timeout_ms) or None,
        distance=int(coins.chance("distance", 0.05, 0.15, 0.3) * election_timeout_us),
    )
    return FaultPlan(
        network,
        rates,
        disk_stall=coins.chance("disk_stall", 0.001, 0.01, 0.05),
        disk_stall_us_max=rng.choice((20_000, 2 * election_timeout_us)),
        recovery_cut=coins.chance("recovery_cut", 0.3),
        chunk_rot=coins.chance("chunk_rot", 0.05, 0.3),
        held_up=coins.chance("held_up", 0.05, 0.3),
        skipped_fast_paths=coins.chance("skipped_fast_paths", 0.1, 0.5),
        slow_member=int(coins.chance("slow_member", *range(1, 1 + 3 * 5 * 7))),
    )
