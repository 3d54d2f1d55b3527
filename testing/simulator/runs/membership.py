"""Run one seed with membership changes: an administrator adds and removes members under load and faults.

At the end the responses about members must match the log, all members must agree on the configuration, and every
removed machine must have stopped. In some seeds learners serve clients; they then stay longer, and clients also watch.
"""

import random
from dataclasses import replace
from typing import Any, Final

from config.cluster import ClusterConfig
from protocol.types import NO_MEMBER, NO_STORE
from raft import membership
from raft.configuration import Configuration
from raft.quorum import majority
from testing.simulator.checks.log_replay import check_history
from testing.simulator.checks.member_lists import WrittenTimes, check_members
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.history import History
from testing.simulator.clients.membership_administrator import (
    FIRST_CALL_ID,
    Administrator,
    MemberListClient,
    machine_peer_urls,
)
from testing.simulator.clients.streams import StreamActorFactory, StreamClients
from testing.simulator.clients.watches import WatchClient
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import draw_config
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import (
    LIVE_WITHIN_TIMEOUTS,
    check_answers,
    choose_faults,
    converge,
    repair,
    run_fault_phase,
    time_limit_us,
    wait_until_live,
)
from testing.simulator.runs.report import Report, new_report, reporting
from testing.simulator.runs.status_lines import Show
from testing.simulator.runs.watches import WATCHERS, check_watchers, serve_watchers

FOUNDERS: Final = (1, 1, 3, 3, 3, 5)
"""A seed chooses its initial number of nodes from these."""
MEMBER_LIST_CLIENTS: Final = 2
FIRST_NUMBER: Final = 500
"""Number of the administrator; the member list clients have the next ones."""
TICKS: Final = 120
"""Longer than the default: a membership change takes several election timeouts."""
EXCLUDED_FAULTS: Final = ("impostor", "lost_disks")
"""Members with an empty data directory are tested by the other runs."""


def run_member_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed with membership changes and return its report. A broken rule is in the report."""
    options = options or Options()
    options = replace(options, ticks=TICKS if options.ticks == Options().ticks else options.ticks)
    config = options.config or _draw_config(seed, options)
    fault_plan = choose_faults(seed, config, options, EXCLUDED_FAULTS)
    watchers = StreamClients(WatchClient, WATCHERS if config.raft.learners_serve_clients else 0)
    actor_factory = StreamActorFactory(config, watchers)
    world = World(seed, config, fault_plan, actor_factory, clients_max=options.clients, show=show)
    for node in world.nodes:
        node.advertised_client_urls = config.node(node.name).client_urls
        node.reachable_peer_urls = machine_peer_urls(int(node.name[1:]))
        world.peers.listen(node)
    history, written = History(FIRST_CALL_ID), WrittenTimes(world)
    administrator = Administrator(world, FIRST_NUMBER, world.rng("administrator"), history)
    member_list_clients = [
        MemberListClient(world, FIRST_NUMBER + number, world.rng(f"observer:{number}"), history)
        for number in range(1, MEMBER_LIST_CLIENTS + 1)
    ]
    watchers.join(world)
    report = new_report(world, options)
    world.clients = [*world.clients, administrator, *member_list_clients]
    with reporting(world, report):
        run_fault_phase(world, options)
        repair(world)
        healed_us = world.now_us
        finish_changes(world, administrator, member_list_clients)
        wait_until_live(world, report)
        report.live_after_us = world.now_us - healed_us
        converge(world, report)
        check_answers(world)
        world.counts.update(check_members(history, world.logs.configurations.committed, written.by_entry))
        _check_agreement(world)
        if watchers.clients:
            serve_watchers(world, watchers)
            replay = check_history(world.history, world.logs.committed.entries)
            world.counts["watch_events_checked"] = check_watchers(watchers, replay)
    return report


def _draw_config(seed: int, options: Options) -> ClusterConfig:
    """Return a drawn configuration, with drawn values for the settings about members."""
    rng = random.Random(f"{seed}/members")
    initial_members = rng.choice(FOUNDERS)
    config = draw_config(seed, options.nodes or initial_members, options.extreme_settings)
    rules = {"strict_reconfig_check": rng.random() < 0.6, "max_learners": rng.choice((1, 1, 3))}
    rules["learners_serve_clients"] = rng.random() < 0.3
    return config.model_copy(update={"raft": config.raft.model_copy(update=rules)})


def finish_changes(world: World, administrator: Administrator, member_list_clients: list[MemberListClient]) -> None:
    """Wait until the administrator has finished its changes and every removed machine has stopped.

    Raises:
        SimulationFailed: a time limit has passed.
    """
    administrator.finish()
    end_us = world.now_us + 2 * time_limit_us(world, LIVE_WITHIN_TIMEOUTS)
    if not world.run_until(end_us, lambda: administrator.done):
        raise SimulationFailed(
            "membership changes finish", "the administrator has not finished although there are no faults"
        )
    if not world.run_until(end_us, lambda: _at_rest(world, end_us)):
        states = {node.name: (f"{node.member:x}", node.powered) for node in world.nodes}
        last = world.logs.configurations.committed[-1].configuration
        raise SimulationFailed("removed member stops", f"machines {states}, members {last}")
    for client in (administrator, *member_list_clients):
        client.stopped = True
    waiting: list[SimClient] = [administrator, *member_list_clients]
    if not world.run_until(end_us, lambda: not any(client.waiting for client in waiting)):
        raise SimulationFailed("every call is answered", "calls about members are still open after the faults ended")


def _at_rest(world: World, end_us: int) -> bool:
    """Return whether exactly the members run, and no learner waits for its automatic promotion.

    A removed member stops when a majority of the other voters that it knows confirm its removal. They answer only if it
    knows the ids of their directories, which come with the log. If too few of them are left that it can ask, the
    operator decommissions it after `LIVE_WITHIN_TIMEOUTS`.
    """
    last = world.logs.configurations.committed[-1].configuration
    if last.joint or any(record.auto_promote for record in last.members.values()):
        return False
    if end_us - world.now_us < time_limit_us(world, LIVE_WITHIN_TIMEOUTS):
        for node in world.nodes:
            if node.member == NO_MEMBER:
                continue
            known = world.logs.configurations.latest(node.name)
            others = [voter for voter in known.all_voters() if voter != node.member]
            left = [voter for voter in others if voter in last.members and known.members[voter].store != NO_STORE]
            if node.member not in last.members and others and len(left) < majority(len(others)):
                world.counts["removal_confirmed_by_too_few"] += 1
                node.decommission()
    return {node.member for node in world.nodes} == set(last.members)


def _check_agreement(world: World) -> None:
    """Check that every member has the last committed configuration, and that all removed machines have stopped."""
    committed = world.logs.configurations.committed[-1].configuration
    for node in world.nodes:
        known = _committed_configuration(node)
        if known != committed:
            raise SimulationFailed(
                "members agree on the configuration", f"{node.name} has {known}, the log has {committed}"
            )
    running = [node.name for node in world.ended if node.powered]
    if running:
        raise SimulationFailed("removed member stops", f"{', '.join(running)} are still running")


def _committed_configuration(node: SimNode) -> Configuration:
    actor: Any = node.processes["raft"].actor
    return membership.committed_configuration(actor.core)
