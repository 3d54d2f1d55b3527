"""Run one seed with watch clients: the usual run, then a check of all watch responses against the log."""

import random
from dataclasses import replace
from typing import Any, Final

from testing.simulator.checks.log_replay import Replay, check_history
from testing.simulator.checks.watch_guarantees import check_watches
from testing.simulator.clients.calls_and_history import SimClient
from testing.simulator.clients.stream_clients import StreamActorFactory, StreamClients
from testing.simulator.clients.watch_clients import WatchClient
from testing.simulator.cluster.size_and_settings import NODE_COUNTS, draw_config, draw_extreme_settings
from testing.simulator.cluster.world_and_virtual_time import World
from testing.simulator.runs.run_failures import SimulationFailed
from testing.simulator.runs.run_options import Options
from testing.simulator.runs.run_phases import run_seed
from testing.simulator.runs.run_report import Report
from testing.simulator.runs.status_lines import Show

WATCHERS: Final = 6
FIRST_PROBE: Final = 2000
REST_US: Final = 1_000_000
RESTS_MAX: Final = 100
"""Slow readers have `RESTS_MAX` times `REST_US` after convergence to read their remaining responses."""


def run_watch_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed with watch clients and return its report. A broken rule is in the report."""
    options = options or Options()
    nodes = options.nodes or random.Random(f"{seed}/setting").choice(NODE_COUNTS)
    config = options.config or draw_config(seed, nodes, options.extreme_settings)
    watchers = StreamClients(WatchClient, WATCHERS)
    actor_factory = StreamActorFactory(config, watchers)
    report = run_seed(seed, replace(options, nodes=nodes, config=config), actor_factory=actor_factory, show=show)
    report.extreme_settings = (
        list(draw_extreme_settings(seed, options.extreme_settings)) if options.config is None else []
    )
    world = watchers.world
    if report.failure is not None or world is None:
        return report
    try:
        serve_watchers(world, watchers)
        replay = check_history(world.history, world.logs.committed.entries)
        report.counts["watch_events_checked"] = check_watchers(watchers, replay)
    except SimulationFailed as failure:
        report.failure = failure
        report.last_events = world.trace.last_events()
    report.counts |= {kind: count for kind, count in sorted(world.counts.items()) if kind.startswith("watch")}
    return report


def serve_watchers(world: World, watchers: "StreamClients[Any]") -> None:
    """Wait until every watch client has a watch and has read all its events.

    Raises:
        SimulationFailed: a time limit has passed.
    """
    for number in range(RESTS_MAX):
        # Puts in each round: their events must arrive, too.
        probe = SimClient(world, FIRST_PROBE + number, world.rng(f"rest:{number}"))
        probe.probe(world.nodes[number % len(world.nodes)])
        probe.begin()
        world.run_until(world.now_us + REST_US)
        if watchers.settled:
            break
    world.run_until(world.now_us + REST_US)  # for the events of the last puts
    if not world.run_until(world.now_us + REST_US, lambda: watchers.settled):
        raise SimulationFailed("every watcher is served", "a watch client still waits although the cluster is idle")
    for watcher in watchers.clients:
        watcher.mark_complete()


def check_watchers(watchers: "StreamClients[Any]", replay: Replay) -> int:
    """Check the responses of all watch clients against the log; return the number of their events."""
    records = [record for watcher in watchers.clients for record in watcher.records]
    return check_watches(records, replay.model.past, replay.model.compacted)
