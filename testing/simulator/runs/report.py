"""The report of a simulated run: its settings, counters, digest and failure, also as JSON."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from testing.simulator.cluster.settings import describe_config, draw_extreme_settings
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options


class Stage(NamedTuple):
    """What a cluster has done under one rate of writes. Rates count attempts, by the time of their answer."""

    load: int
    """The offered writes without their retries, in multiples of the capacity."""
    goodput_per_s: float
    """Writes that have succeeded before their deadline."""
    refused_per_s: float
    late_per_s: float
    """Writes that have failed otherwise, or have succeeded too late."""
    median_ms: float | None
    """The latency of the goodput, if there is any."""
    modest_ms: float
    """The longest call of the modest clients; infinite if one has failed."""
    longest_turn_ms: float
    backlogs_s: dict[str, float]
    """At the end of the stage: the age of the oldest work that is not done, by who has to do it."""


@dataclass
class Report:
    """What happened in a run. `failure` is None if no rule was broken."""

    seed: int
    digest: str = ""
    nodes: int = 0
    clients: int = 0
    tick_us: int = 1
    kinds: list[str] = field(default_factory=list)
    """The fault kinds that were active."""
    extreme_settings: list[str] = field(default_factory=list)
    """The configuration values that were extreme."""
    virtual_us: int = 0
    events: int = 0
    calls: int = 0
    acknowledged: int = 0
    entries: int = 0
    live_after_us: int = 0
    converged_after_us: int = 0
    counts: dict[str, int] = field(default_factory=dict)
    settings: dict[str, object] = field(default_factory=dict)
    cpu_s: float = 0.0
    """Processor time of the run; not part of the digest."""
    failure: SimulationFailed | None = None
    last_events: list[str] = field(default_factory=list)
    workload: str = ""
    """With the next two fields: the results of a run under overload."""
    capacity_per_s: float = 0.0
    stages: list[Stage] = field(default_factory=list)

    def to_json(self) -> str:
        fields = dict(self.__dict__)
        fields["failure"] = None if self.failure is None else [self.failure.rule, self.failure.text]
        return json.dumps(fields)

    @classmethod
    def from_json(cls, line: str) -> Report:
        fields = json.loads(line)
        if fields["failure"] is not None:
            fields["failure"] = SimulationFailed(*fields["failure"])
        fields["stages"] = [Stage(*stage) for stage in fields["stages"]]
        return cls(**fields)


def new_report(world: World, options: Options) -> Report:
    if options.on_world is not None:
        options.on_world(world)
    return Report(
        world.seed,
        nodes=len(world.config.nodes),
        clients=len(world.clients),
        tick_us=world.config.raft.election_timeout_ms * 100,
        kinds=list(world.fault_plan.kinds),
        extreme_settings=list(draw_extreme_settings(world.seed, options.extreme_settings))
        if options.config is None
        else [],
        settings={**describe_config(world.config), **_describe_faults(world.fault_plan)},
    )


@contextmanager
def reporting(world: World, report: Report) -> Iterator[None]:
    """Put the result of the phases in this block into `report`. A broken rule ends the block and is not raised."""
    try:
        yield
    except SimulationFailed as failure:
        report.failure = failure
        report.last_events = world.trace.last_events()
    _fill_report(world, report)


def _describe_faults(fault_plan: FaultPlan) -> dict[str, object]:
    shown: dict[str, object] = {}
    for kind in fault_plan.kinds:
        value = fault_plan.rates.get(kind, getattr(fault_plan, kind, getattr(fault_plan.network, kind, None)))
        shown[f"fault.{kind}"] = round(value, 3) if isinstance(value, float) else value
    return shown


def _fill_report(world: World, report: Report) -> None:
    """Copy digest, times and counters from the world into the report."""
    report.digest = world.trace.digest
    report.virtual_us = world.now_us
    report.events = world.trace.count
    report.calls = len(world.history.calls)
    report.acknowledged = sum(call.code == 0 for call in world.history.calls)
    report.entries = world.logs.committed.last
    for kind, count in world.network.counts.items():
        world.counts[kind] += count
    report.counts = {kind: count for kind, count in sorted(world.counts.items()) if count}
