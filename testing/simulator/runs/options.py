"""The options of a simulated run: its mode, its length, and what is fixed instead of drawn from the seed."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from config.cluster import ClusterConfig
from testing.simulator.faults.plan import FaultPlan


@dataclass(frozen=True)
class Options:
    """Settings of a run. None: the seed decides."""

    core: bool = False
    """Run consensus without the other actors, with membership changes (`testing.simulator.raft_core.run`). Of the
    other options only `member_requests` applies then."""
    member_requests: bool = False
    """With `core`: request the changes as clients do (`testing.simulator.raft_core.random_membership_changes`)."""
    leases: bool = False
    """Clients hold leases (`testing.simulator.runs.leases`). The default of `ticks` is then longer."""
    watches: bool = False
    """Clients also watch (`testing.simulator.runs.watches`)."""
    v2: bool = False
    """Clients of the v2 and the v3 API use the same keys (`testing.simulator.runs.v2`)."""
    auth: bool = False
    """Clients authenticate, and permissions change (`testing.simulator.runs.auth`)."""
    members: bool = False
    """An administrator changes the members (`testing.simulator.runs.membership`). `nodes` is then the initial
    number."""
    bursts: bool = False
    """Bursts of requests have large responses and events (`testing.simulator.runs.bursts`)."""
    upgrades: bool = False
    """Members of two releases run together (`testing.simulator.runs.upgrades`). `nodes` counts only voters."""
    spares: bool = False
    """Spares replace voters (`testing.simulator.runs.spares`). `nodes` counts only voters."""
    repair: bool = False
    """Files are damaged, and members repair themselves (`testing.simulator.runs.repair`)."""
    timelines: bool = False
    """Copies, recoveries and empty disks make several clusters (`testing.simulator.runs.timelines`)."""
    rollbacks: bool = False
    """Most members return from older images (`testing.simulator.runs.rollbacks`)."""
    backup: bool = False
    """The leader writes a backup into a bucket with faults (`testing.simulator.runs.backup`)."""
    shared_backup: bool = False
    """Several clusters write to one bucket, and clocks jump (`testing.simulator.runs.shared_backup`)."""
    overload: bool = False
    """Clients offer up to ten times the capacity (`testing.simulator.runs.overload`). Of the other options only
    `nodes`, `faults` and `config` apply then."""
    on_world: Callable[[Any], None] | None = None
    """Gets the world before its nodes start, so that one mode can add to another."""
    nodes: int | None = None
    ticks: int = 100
    """Length of the fault phase; a tick is a tenth of an election timeout."""
    clients: int | None = None
    """Maximum number of clients."""
    faults: frozenset[str] | None = None
    """The active fault kinds. Empty: no faults."""
    extreme_settings: frozenset[str] | None = None
    """The configuration values that are extreme."""
    fault_plan: FaultPlan | None = None
    """The faults, instead of those that the seed draws."""
    config: ClusterConfig | None = None
    """The cluster configuration, instead of the one that the seed draws. `nodes` is then ignored."""
