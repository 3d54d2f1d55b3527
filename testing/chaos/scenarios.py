"""The scenarios, the settings of a run, and the plan that a seed makes from them: which fault begins when.

Pure. Refers to faults and workloads by name only.
"""

import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from testing.bursts import REQUEST_BYTES_MAX
from testing.chaos.faults.table import ACTD_ONLY, CHANGE_MEMBERS, FAULTS
from testing.chaos.workloads.table import UNRECORDED_WORKLOADS, WORKLOADS
from testing.launcher.cluster import ROOT


@dataclass(frozen=True)
class Scenario:
    """A combination of faults, workloads and cluster settings.

    Args:
        faults: names of the possible faults, in random order; each occurs once before any of them repeats.
        concurrent_faults: maximum number of overlapping faults.
        fault_duration_s: minimum and maximum duration of a fault.
        pause_between_s: minimum and maximum time between the end of a fault and the start of the next.
    """

    name: str
    faults: tuple[str, ...]
    workloads: tuple[str, ...] = tuple(name for name in WORKLOADS if name != "leases")
    """Leases need a history without compaction: their ends are read from it."""
    concurrent_faults: int = 1
    nodes: int = 3
    fault_duration_s: tuple[float, float] = (2.5, 4.0)
    pause_between_s: tuple[float, float] = (0.5, 1.5)
    small_disks: bool = False
    """Whether each node has its own small file system, which a fault can fill; requires the right to mount."""
    has_compaction: bool = True
    """Whether a client compacts the history repeatedly."""
    settings: dict[str, dict[str, object]] = field(default_factory=dict)
    """Sections of the cluster file that differ from the defaults of chaos runs."""

    @property
    def is_recorded(self) -> bool:
        """Whether the calls are in a history. If not, there is one workload, and faults may end only whole nodes."""
        return self.workloads[0] not in UNRECORDED_WORKLOADS


@dataclass(frozen=True)
class Settings:
    """The parameters of a run.

    Args:
        seconds: duration of the fault injection.
        transport: the transport of all clients but one; "" distributes the clients evenly over all transports.
        calls_per_s: approximate limit for all clients together; 0 means no limit.
        sources: the directory of the release with which the nodes start (`testing.chaos.releases`).
    """

    scenario: Scenario
    seed: int
    seconds: float
    target: str = "actd"
    clients: int = 4
    transport: str = ""
    calls_per_s: float = 0.0
    sources: Path = ROOT


@dataclass(frozen=True)
class PlannedFault:
    """One fault of a plan; times are seconds after the load began."""

    fault: str
    begins_s: float
    ends_s: float
    seed: str


PARTITIONS: Final = ("halves", "leader-alone", "one-way", "ring", "bridge")
EVERYTHING: Final = tuple(
    name for name in FAULTS if name not in ("file-system-full", "kill-other-node", *CHANGE_MEMBERS)
)
"""All faults that need no right to mount, do not change the members, and are no special case of another."""
SCENARIOS: Final[dict[str, Scenario]] = {
    scenario.name: scenario
    for scenario in (
        Scenario("calm", ()),
        Scenario("kill-actors", ("kill-raft", "kill-wal", "kill-applier", "kill-gateway"), fault_duration_s=(1.5, 2.5)),
        Scenario("pause-actors", ("pause-raft", "pause-wal", "pause-applier", "pause-gateway")),
        Scenario("kill-nodes", ("kill-node",)),
        Scenario("kill-all", ("kill-all",), fault_duration_s=(0.5, 1.5), pause_between_s=(4.0, 5.0)),
        Scenario("pause-nodes", ("pause-node", "pause-all")),
        Scenario("halves", ("halves", "leader-alone"), fault_duration_s=(4.0, 6.0)),
        Scenario("one-way", ("one-way",), fault_duration_s=(4.0, 6.0)),
        Scenario("ring-and-bridge", ("ring", "bridge"), fault_duration_s=(3.0, 5.0)),
        Scenario("bad-network", ("delay", "loss")),
        Scenario("slow-disk", ("fsync-delay",)),
        Scenario("broken-disk", ("fsync-error", "disk-full")),
        Scenario(
            "full-disk", ("file-system-full",), small_disks=True, settings={"storage": {"auto_disarm_nospace": True}}
        ),
        Scenario("clock-jumps", ("clock-jump",), fault_duration_s=(0.5, 1.0)),
        Scenario(
            "watchers",
            ("kill-gateway", "kill-applier", "kill-node", "pause-gateway", "halves"),
            workloads=("watch", "objects"),
            concurrent_faults=2,
        ),
        Scenario(
            "leases",
            ("kill-node", "kill-raft", "kill-applier", "pause-node", "leader-alone"),
            workloads=("leases", "objects"),
            concurrent_faults=2,
            has_compaction=False,
        ),
        Scenario(
            "lease-clocks",
            ("clock-jump", "kill-raft", "clock-jump", "leader-alone"),
            workloads=("leases", "objects"),
            concurrent_faults=2,
            has_compaction=False,
            pause_between_s=(1.5, 4.0),
        ),
        Scenario("broken-transfer", ("broken-transfer",), fault_duration_s=(3.0, 5.0)),
        Scenario("kill-in-partition", ("leader-alone", "kill-node", "kill-raft", "halves"), concurrent_faults=2),
        Scenario(
            "bad-day", ("delay", "pause-node", "kill-wal", "fsync-delay", "one-way", "clock-jump"), concurrent_faults=3
        ),
        Scenario("five-nodes", ("ring", "bridge", "halves", "kill-node"), nodes=5, fault_duration_s=(4.0, 6.0)),
        Scenario("members", ("shrink-and-grow",), nodes=5, fault_duration_s=(2.0, 4.0)),
        Scenario("replace-members", CHANGE_MEMBERS[1:], nodes=5, fault_duration_s=(1.0, 4.0)),
        Scenario("combined", EVERYTHING, concurrent_faults=3, fault_duration_s=(2.0, 8.0), pause_between_s=(2.0, 8.0)),
        Scenario(
            "survival",
            ("kill-node",),
            workloads=("survival",),
            fault_duration_s=(0.5, 2.0),
            pause_between_s=(6.0, 12.0),
            settings={"auth": {"bcrypt_cost": 4}, "raft": {"heartbeat_interval_ms": 100, "election_timeout_ms": 1000}},
        ),
        Scenario(
            "bursts",
            (),
            workloads=("bursts",),
            settings={"limits": {"max_request_bytes": REQUEST_BYTES_MAX}, "storage": {"quota_bytes": 0}},
        ),
        Scenario(
            "soak",
            ("kill-other-node",),
            workloads=("soak",),
            fault_duration_s=(0.5, 1.0),
            pause_between_s=(300.0, 300.0),
            # Caches and log files are small, so that they reach their final size in the first half of the run.
            settings={
                "raft": {"snapshot_count": 10_000, "snapshot_catchup_entries": 5_000},
                "storage": {"wal_segment_bytes": 1 << 24, "block_cache_bytes": 1 << 23},
            },
        ),
    )
}
"""Every scenario by its name."""


def plan_faults(scenario: Scenario, kind: str, seed: int, seconds: float) -> list[PlannedFault]:
    """Return the faults for a target of this kind, ordered by start.

    Every fault ends before `seconds`; faults that the target does not support are left out.
    """
    names = [name for name in scenario.faults if kind == "actd" or name not in ACTD_ONLY]
    planned_faults: list[PlannedFault] = []
    for sequence in range(scenario.concurrent_faults if names else 0):
        rng = random.Random(f"{seed} {scenario.name} {sequence}")
        left: list[str] = []
        # Place the first fault early and limit its duration: even the shortest run must have one.
        at = min(0.5 + rng.uniform(*scenario.pause_between_s) * (sequence + 1), seconds / 3)
        length_max = 0.99 * (seconds - at)
        while True:
            left = left or rng.sample(names, len(names))
            length = min(rng.uniform(*scenario.fault_duration_s), length_max)
            length_max = scenario.fault_duration_s[1]
            if at + length > seconds:
                break
            planned_faults.append(PlannedFault(left.pop(), at, at + length, f"{seed} {sequence} {len(planned_faults)}"))
            at += length + rng.uniform(*scenario.pause_between_s)
    return sorted(planned_faults, key=lambda planned_fault: planned_fault.begins_s)
