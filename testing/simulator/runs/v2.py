"""Run one seed with clients of both APIs on the same keys, and v2 clients that wait for changes.

At the end, every time to live must have ended, the responses must match the log, and the stores must be equal,
including the tables of the v2 API.
"""

import random
from collections.abc import Callable
from typing import Final

from storage.v2.records import next_expiry
from testing.simulator.checks.log_replay import check_history
from testing.simulator.checks.v2_replay import V2Replay, check_waits
from testing.simulator.clients.streams import StreamClients
from testing.simulator.clients.v2 import NestedKeysClient, V2ActorFactory, V2Client, V2WaitClient, V3Client
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import NODE_COUNTS, draw_config
from testing.simulator.cluster.world import World
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import choose_faults, converge, heal, run_fault_phase
from testing.simulator.runs.report import Report, new_report, reporting
from testing.simulator.runs.watches import serve_watchers

WAIT_CLIENTS: Final = 6


def run_v2_seed(seed: int, options: Options | None = None, *, show: Callable[[str], None] | None = None) -> Report:
    """Run one seed with clients of both APIs and return its report. A broken rule is in the report."""
    options = options or Options()
    nodes = options.nodes or random.Random(f"{seed}/setting").choice(NODE_COUNTS)
    config = options.config or draw_config(seed, nodes, options.extreme_settings)
    waiting = StreamClients(V2WaitClient, WAIT_CLIENTS)
    world = World(
        seed,
        config,
        choose_faults(seed, config, options),
        V2ActorFactory(config, waiting),
        clients_max=options.clients,
        show=show,
    )
    kinds = (V2Client, V3Client, NestedKeysClient, V2Client)
    world.clients = [
        kinds[number % len(kinds)](world, number, world.rng(f"client:{number}")) for number in range(len(world.clients))
    ]
    waiting.join(world)
    report = new_report(world, options)
    with reporting(world, report):
        run_fault_phase(world, options)
        heal(world, report)
        serve_watchers(world, waiting, lambda: not any(_next_expiry(node) for node in world.nodes))
        converge(world, report)
        replay = V2Replay(calls=world.history.calls)
        check_history(world.history, world.logs.committed.entries, replay)
        records = [record for client in waiting.clients for record in client.records]
        world.counts["v2_events_received"] += check_waits(records, replay)
        world.counts["v2_nodes_expired"] += replay.expired
    return report


def _next_expiry(node: SimNode) -> int:
    """Return when the next key expires; 0: no key has a time to live, -1: the store is closed."""
    applier = node.processes.get("applier")
    store = applier.actor.store if applier is not None else None  # type: ignore[attr-defined]
    return -1 if store is None else next_expiry(store.engine)
