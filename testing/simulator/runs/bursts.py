"""Run one seed with bursts of requests whose responses and events are large, and with clients that watch them.

It is meant for the limits of `testing.small_limits`, which these bursts exceed.
"""

import random
from dataclasses import replace
from typing import Final

from config.cluster import ClusterConfig
from testing import bursts
from testing.simulator.checks.large_answers import BurstReplay, check_large_answers
from testing.simulator.checks.log_replay import check_history
from testing.simulator.clients.crowd import Crowd
from testing.simulator.clients.streams import StreamClients
from testing.simulator.clients.v2 import V2ActorFactory
from testing.simulator.clients.watches import WatchClient
from testing.simulator.cluster.settings import draw_config
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import (
    LIVE_WITHIN_TIMEOUTS,
    choose_faults,
    converge,
    heal,
    run_fault_phase,
    time_limit_us,
)
from testing.simulator.runs.report import Report, new_report, reporting
from testing.simulator.runs.status_lines import Show
from testing.simulator.runs.watches import check_watchers, serve_watchers

NODE_COUNTS: Final = (1, 3, 3)
WATCHER_COUNTS: Final = (0, 4, 4, 4)
FAULT_FREE_SHARE: Final = 0.5
"""Share of the seeds without faults and extreme settings, under which most calls of a burst are refused."""


class _Watcher(WatchClient):
    prefix = bursts.PREFIX
    prefix_end = bursts.PREFIX_END
    read_us_choices = (100, 2_000)


def run_burst_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed with bursts and return its report. A broken rule is in the report."""
    options = options or Options()
    rng = random.Random(f"{seed}/setting")
    nodes = rng.choice(NODE_COUNTS)
    if rng.random() < FAULT_FREE_SHARE:
        options = replace(
            options, faults=options.faults or frozenset(), extreme_settings=options.extreme_settings or frozenset()
        )
    config = options.config or _with_room(draw_config(seed, options.nodes or nodes, options.extreme_settings))
    watchers = StreamClients(_Watcher, rng.choice(WATCHER_COUNTS))
    world = World(seed, config, choose_faults(seed, config, options), V2ActorFactory(config, watchers), show=show)
    world.clients = []
    crowd = Crowd(world)
    watchers.join(world)
    report = new_report(world, options)
    with reporting(world, report):
        crowd.act()
        run_fault_phase(world, options)
        heal(world, report)
        if not world.run_until(world.now_us + time_limit_us(world, LIVE_WITHIN_TIMEOUTS), lambda: crowd.is_done):
            raise SimulationFailed("every call is answered", "the bursts have not ended")
        serve_watchers(world, watchers)
        converge(world, report)
        replay = check_history(world.history, world.logs.committed.entries, BurstReplay())
        disks_fail = any(kind.startswith("disk_") for kind in world.fault_plan.rates)
        bugs = world.counts["read_bugs"] - world.counts["failed_by_read_bugs"]
        check_large_answers(world.history, replay, config.limits.max_response_bytes, disks_fail=disks_fail, bugs=bugs)
        world.counts["watch_events_checked"] = check_watchers(watchers, replay)
    return report


def _with_room(config: ClusterConfig) -> ClusterConfig:
    """Return a configuration that admits the largest request of the bursts, and has no quota."""
    settings = config.model_dump()
    settings["limits"]["max_request_bytes"] = bursts.REQUEST_BYTES_MAX
    settings["storage"]["quota_bytes"] = 0
    for name in ("max_unapplied_bytes", "max_uncommitted_bytes"):
        settings["raft"][name] = max(settings["raft"][name], bursts.REQUEST_BYTES_MAX)
    return config.model_copy(
        update={name: type(getattr(config, name))(**settings[name]) for name in ("limits", "storage", "raft")}
    )
