"""Run one seed with watch clients: the usual run, then a check of all watch responses against the log."""

import random
from collections.abc import Callable, Mapping
from typing import Any, Final

from protocol.protobuf.mvcc_pb2 import Event, KeyValue
from testing.checker.watches import Changes, Place, watch_faults
from testing.simulator.checks.log_replay import Replay, check_history
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.streams import StreamActorFactory, StreamClients
from testing.simulator.clients.watches import WatchClient
from testing.simulator.cluster.settings import NODE_COUNTS, draw_config
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import choose_faults, run_phases
from testing.simulator.runs.report import Report, new_report, reporting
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
    world = World(
        seed, config, choose_faults(seed, config, options), actor_factory, clients_max=options.clients, show=show
    )
    watchers.join(world)
    report = new_report(world, options)
    with reporting(world, report):
        run_phases(world, options, report)
        serve_watchers(world, watchers)
        replay = check_history(world.history, world.logs.committed.entries)
        world.counts["watch_events_checked"] = check_watchers(watchers, replay)
    return report


def serve_watchers(world: World, watchers: StreamClients[Any], is_idle: Callable[[], bool] = lambda: True) -> None:
    """Wait until the cluster `is_idle`, and every client has a watch and has read all its events.

    Raises:
        SimulationFailed: a time limit has passed.
    """
    for number in range(RESTS_MAX):
        # Puts in each round: their events must arrive too, and members need traffic to notice that others are gone.
        probe = SimClient(world, FIRST_PROBE + number, world.rng(f"rest:{number}"))
        probe.probe(world.nodes[number % len(world.nodes)])
        probe.begin()
        world.run_until(world.now_us + REST_US)
        if watchers.settled and is_idle():
            break
    world.run_until(world.now_us + REST_US)  # for the events of the last puts
    if not world.run_until(world.now_us + REST_US, lambda: watchers.settled and is_idle()):
        raise SimulationFailed("every watcher is served", f"clients are served: {watchers.settled}, idle: {is_idle()}")
    for watcher in watchers.clients:
        watcher.mark_complete()


def check_watchers(watchers: StreamClients[Any], replay: Replay) -> int:
    """Check the responses of all watch clients against the log; return the number of their events."""
    changes = Changes(events_of(replay.model.past), lambda _response: replay.model.compacted)
    records = [record for watcher in watchers.clients for record in watcher.records]
    for record in records:
        for rule, text in watch_faults(record, changes):
            raise SimulationFailed(rule, " ".join(f"{record.name} ({record.request}): {text}".split()))
    return sum(len(record.received) for record in records)


def events_of(past: Mapping[int, Mapping[bytes, KeyValue]]) -> dict[Place, Event]:
    """Return the changes between the states in `past`, which has all live pairs after each revision."""
    events = {}
    for revision, after in past.items():
        before = past.get(revision - 1, {})
        for key in before.keys() - after.keys():
            tombstone = KeyValue(key=key, mod_revision=revision)
            events[revision, key] = Event(type=Event.DELETE, kv=tombstone, prev_kv=before[key])
        for key, pair in after.items():
            if pair != before.get(key):
                events[revision, key] = Event(kv=pair, prev_kv=before.get(key))
    return events
