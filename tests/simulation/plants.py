"""Plant bugs into the production code, each with the runs in which it is searched.

A bug is a subclass or a patch that lasts as long as one test. Invariant: a bug is detected by one of its listed rules,
and the seed that detects it passes without the bug.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

import pytest

from testing.simulator.clients.client import SimClient
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.network import NO_NETWORK_FAULTS, NetworkFaults
from testing.simulator.cluster.settings import draw_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.raft_core.random_schedule import RandomSchedule
from testing.simulator.raft_core.run import run_core_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import run_seed
from testing.simulator.runs.report import Report
from testing.simulator.runs.watches import run_watch_seed

TICKS = 60
Make = Callable[[pytest.MonkeyPatch], type[ProductionActorFactory] | None]
"""Plants a bug with patches, or returns an actor factory that has it."""


class Setting(Protocol):
    """The kind of runs in which a bug is searched."""

    @property
    def name(self) -> str: ...

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report: ...


def with_busy_clients(client: type[SimClient] = SimClient) -> Callable[[World], None]:
    """Return an `on_world` that adds clients with 60 calls in an election timeout, for a bug with a short window."""

    def add(world: World) -> None:
        world.think_us = world.config.raft.election_timeout_ms * 100
        world.clients += [client(world, number, world.rng(f"client:{number}")) for number in range(20, 26)]

    return add


@dataclass(frozen=True)
class Nodes:
    """Whole nodes with the given faults, or with `options`."""

    name: str = "nodes"
    rates: dict[str, float] = field(default_factory=dict)
    network: NetworkFaults = NO_NETWORK_FAULTS
    conditions: dict[str, float] = field(default_factory=dict)
    raft: dict[str, int] = field(default_factory=dict)
    """Values of the section `raft` that are not the defaults."""
    size: int = 3
    options: Options | None = None
    on_world: Callable[[World], None] | None = None

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        options = self.options or self._options()
        config = options.config or draw_config(seed, options.nodes or self.size, options.extreme_settings)
        return run_seed(
            seed, replace(options, config=config), actor_factory=(actor_factory or ProductionActorFactory)(config)
        )

    def _options(self) -> Options:
        config = draw_config(0, self.size, frozenset())
        config = config.model_copy(update={"raft": config.raft.model_copy(update=self.raft)})
        fault_plan = replace(FaultPlan(self.network, dict(self.rates)), **self.conditions)  # type: ignore[arg-type]
        return Options(config=config, fault_plan=fault_plan, ticks=TICKS, on_world=self.on_world)


@dataclass(frozen=True)
class Watchers:
    """Whole nodes with watch clients."""

    name: str = "nodes and watch clients"

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "watch runs have their own actor factory"
        return run_watch_seed(seed, Options(nodes=3, ticks=TICKS))


@dataclass(frozen=True)
class Cores:
    """Raft without the other actors, with membership changes."""

    name: str = "raft alone"
    changes: float = 0.0
    """Probability that a step is a membership change; 0: the seed decides."""

    def run(self, seed: int, actor_factory: type[ProductionActorFactory] | None) -> Report:
        assert actor_factory is None, "raft cores have no actor factory"
        schedule = RandomSchedule(seed, changes=True)
        schedule.changes = self.changes or schedule.changes
        return run_core_seed(seed, schedule=schedule)


WITHOUT_FAULTS = Nodes()
POWER_CUTS = Nodes(rates={"power_cut": 0.5, "cluster_cut": 0.3})
PARTITIONS = Nodes(rates={"partition": 0.6})
FREQUENT_LOG_CUTS = {"snapshot_count": 3, "snapshot_catchup_entries": 0}
FLUSHES = Nodes(
    "nodes that flush and cut the log often", rates={"power_cut": 0.5, "kill_group": 0.5}, raft=FREQUENT_LOG_CUTS
)
SLOW_PARTITIONS = Nodes(rates={"partition": 0.6}, network=NetworkFaults(delay_us_mean=20_000))
WATCHERS = Watchers()
CORES = Cores()
CORES_WITH_MANY_CHANGES = Cores("raft alone, with many membership changes", changes=0.2)


class PlantedBug(NamedTuple):
    """One planted bug, and how it is searched."""

    bug: str
    """What the code does wrong with it."""
    make: Make
    setting: Setting
    rules: frozenset[str]
    """The rules that may detect it."""


PLANTED_BUGS: list[PlantedBug] = []


def planted(bug: str, setting: Setting, rules: str | set[str]) -> Callable[[Make], Make]:
    """Register the decorated function, which plants a bug."""

    def register(make: Make) -> Make:
        named = frozenset({rules} if isinstance(rules, str) else rules)
        PLANTED_BUGS.append(PlantedBug(bug, make, setting, named))
        return make

    return register
