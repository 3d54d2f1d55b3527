"""Run one seed with leases: clients hold leases and locks under faults, then all leases must expire.

At the end the responses must match the log, no rule about lease times may be broken, and the stores must have the same
leases as the log.
"""

import random
from dataclasses import replace
from typing import Any, Final

from config.cluster import ClusterConfig, LeasesConfig
from storage.leases import leases_from
from storage.mvcc.records import KV, key_value_bytes
from storage.mvcc.values import with_value
from testing.simulator.checks.lease_times import LeaseChecker, LogTimes, count_fenced_writes
from testing.simulator.checks.log_replay import Replay, check_history
from testing.simulator.clients.leases import TTL_FACTORS, LeaseClient, ttl_s_min
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.settings import NODE_COUNTS, draw_config, draw_extreme_settings
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import SLACK_US, choose_faults, converge, heal, run_fault_phase
from testing.simulator.runs.report import Report, new_report, reporting
from testing.simulator.runs.status_lines import Show

CLIENTS: Final = 6
TICKS: Final = 120
EXCLUDED_FAULTS: Final = ("clock_skew", "clock_stall", "no_space")
"""A leader with a fast clock ends leases early, and one with a slow clock believes too long that it leads; etcd has
the same limits. Clock jumps are included because the checker knows their length. Members without space refuse puts, so
that little is tested."""


def run_lease_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed with leases and return its report. A broken rule is in the report."""
    options = options or Options()
    ticks = TICKS if options.ticks == Options().ticks else options.ticks
    options = replace(options, ticks=ticks, extreme_settings=_extreme_settings(seed, options.extreme_settings))
    config = options.config or _draw_config(seed, options)
    fault_plan = choose_faults(seed, config, options, EXCLUDED_FAULTS)
    world = World(seed, config, fault_plan, ProductionActorFactory(config), show=show)
    times = LogTimes(world)
    count = min(CLIENTS, options.clients or CLIENTS)
    world.clients = [LeaseClient(world, number, world.rng(f"lease:{number}")) for number in range(count)]
    report = new_report(world, options)
    with reporting(world, report):
        run_fault_phase(world, options)
        heal(world, report)
        _wait_until_leases_expire(world)
        converge(world, report)
        replay = check_history(world.history, world.logs.committed.entries)
        world.counts.update(LeaseChecker(world, times, replay).check())
        world.counts["lease_fenced"] += count_fenced_writes(world.history)
        _check_stores(world, replay)
    return report


def _draw_config(seed: int, options: Options) -> ClusterConfig:
    """Return a drawn configuration with a drawn interval for lease checkpoints."""
    rng = random.Random(f"{seed}/setting")
    config = draw_config(seed, options.nodes or rng.choice(NODE_COUNTS), options.extreme_settings)
    interval = random.Random(f"{seed}/leases").choice((1000, 3000, 60_000))
    return config.model_copy(update={"leases": LeasesConfig(checkpoint_interval_ms=interval)})


def _extreme_settings(seed: int, extreme_settings: frozenset[str] | None) -> frozenset[str]:
    """Return the extreme values, without the heartbeat interval.

    The shortest TTL is a whole second: with very short election timeouts a run ends before leases expire.
    """
    return frozenset(draw_extreme_settings(seed, extreme_settings)) - {"raft.heartbeat_interval_ms"}


def _wait_until_leases_expire(world: World) -> None:
    """Wait without keep-alives until every lease has expired on every member.

    Raises:
        SimulationFailed: a lease still exists after its longest possible time.
    """
    election_timeout_ms = world.config.raft.election_timeout_ms
    length_us = max(TTL_FACTORS) * ttl_s_min(election_timeout_ms) * 1_000_000
    until_us = world.now_us + length_us * 102 // 100 + 2 * election_timeout_ms * 1000 + SLACK_US
    while any(_leases(node) != {} for node in world.nodes):
        if world.now_us >= until_us:
            left = {node.name: _leases(node) for node in world.nodes}
            raise SimulationFailed("every lease ends", f"no client keeps them alive, but these exist: {left}")
        world.run_until(world.now_us + 100_000)


def _leases(node: Any) -> dict[int, int] | None:
    """Return the leases of a node, each with the index of its grant; None if the store is closed."""
    process = node.processes.get("applier")
    store = process.actor.store if process is not None else None
    if store is None:
        return None
    return {lease: record.granted for lease, record in leases_from(store.engine, b"", 1 << 30)[0]}


def _check_stores(world: World, replay: Replay) -> None:
    """Check that all stores have the leases and pairs that the replay of the log has."""
    for node in world.nodes:
        if _leases(node) != replay.model.leases:
            text = f"{node.name} has leases {_leases(node)}, the model has {replay.model.leases}"
            raise SimulationFailed("stores match the model", text)
        store: Any = node.processes["applier"].actor.store  # type: ignore[attr-defined]
        for key, pair in replay.model.live.items():
            record = store.engine.get(KV + key)
            if record is None or key_value_bytes(with_value(store.engine, record)) != pair.SerializeToString():
                raise SimulationFailed("stores match the model", f"{node.name} has another pair for {key!r}")
