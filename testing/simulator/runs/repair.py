"""Run one seed in which files are damaged and members repair themselves, under load and all other faults.

With a minority damaged, all rules of the other runs hold, and in the end the cluster has all its voters again. In some
seeds an administrator changes the members meanwhile. In others the damage can hit a majority: the cluster may then
stop, but the rules of safety and linearizability still hold. In others again one member has a wrong value, which must
be repaired or raise the alarm CORRUPT.
"""

import random
from dataclasses import replace
from itertools import pairwise
from typing import Final

from protocol.messages.membership import ChangeKind, MemberChange
from protocol.types import NO_MEMBER, NO_STORE
from testing.simulator.checks.linearizability import check_linearizable
from testing.simulator.checks.log_replay import check_history
from testing.simulator.clients.history import History
from testing.simulator.clients.membership_administrator import FIRST_CALL_ID, Administrator, machine_peer_urls
from testing.simulator.clients.operator import request_change
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.settings import draw_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.damage import ALL_KINDS, DamageInjector
from testing.simulator.faults.plan import FAULT_KINDS
from testing.simulator.faults.wrong_value import WrongValue
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.membership import FIRST_NUMBER, finish_changes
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

FOUNDERS: Final = (3, 3, 5)
STORIES: Final = ("minority", "minority", "minority", "members", "members", "majority", "wrong_value")
TICKS: Final = 150
"""Longer than the default: a repair takes about three election timeouts."""
EXCLUDED_FAULTS: Final = ("impostor", "lost_disks", "wal_rot", "store_rot")
"""These undo their damage themselves."""
SPILL_BYTES: Final = (None, None, 400, 400, 1500)
"""With these limits a few entries are too many for the memory, so a member that waits for a store spills them."""
STOPPED_TIMEOUTS: Final = 10
"""For so long a cluster without a quorum is watched after the faults."""


def run_repair_seed(
    seed: int,
    options: Options | None = None,
    *,
    show: Show | None = None,
    story: str | None = None,
    kinds: tuple[str, ...] = ALL_KINDS,
) -> Report:
    """Run one seed with damaged files and return its report. A broken rule is in the report.

    `story` is one of `STORIES`; by default the seed chooses. `kinds` are those of the damage.
    """
    options = options or Options()
    options = replace(options, ticks=TICKS if options.ticks == Options().ticks else options.ticks)
    rng = random.Random(f"{seed}/repair")
    drawn, founders = rng.choice(STORIES), rng.choice(FOUNDERS)
    story = story or drawn
    config = options.config or draw_config(seed, options.nodes or founders, options.extreme_settings)
    settings = {"max_repairs": 100, "snapshot_count": rng.choice((2, 2, config.raft.snapshot_count))}
    settings["disposable_disks"] = random.Random(f"{seed}/disks").random() < 0.5
    if limit := random.Random(f"{seed}/spill").choice(SPILL_BYTES):
        settings |= {"max_unapplied_bytes": limit, "max_log_bytes": limit}
    config = config.model_copy(update={"raft": config.raft.model_copy(update=settings)})
    timeout_ms = config.raft.election_timeout_ms
    intervals = {name: rng.choice((3, 10)) * timeout_ms for name in ("scrub_interval_ms", "hash_check_interval_ms")}
    config = config.model_copy(update={"storage": config.storage.model_copy(update=intervals)})
    # With all of its faults a cluster seldom has a leader for long enough, and repairs would begin only after them.
    spared = rng.sample(FAULT_KINDS, rng.choice((0, len(FAULT_KINDS) // 2, len(FAULT_KINDS) * 3 // 4)))
    fault_plan = choose_faults(seed, config, options, (*EXCLUDED_FAULTS, *(spared if options.faults is None else ())))
    actor_factory = ProductionActorFactory(config)
    world = World(seed, config, fault_plan, actor_factory, clients_max=options.clients or 3, show=show)
    world.think_us *= 2
    administrator = _add_administrator(world) if story == "members" else None
    if not config.raft.disposable_disks:
        _allow_held_repairs(world)
    report = new_report(world, options)
    if story == "wrong_value":
        with reporting(world, report):
            _run_with_wrong_value(world, options)
        return report
    damage = DamageInjector(world, hits_majority=story == "majority", kinds=kinds)
    with reporting(world, report):
        run_fault_phase(world, options)
        repair(world)
        if administrator is not None:
            administrator.finish()
        if _await_repairs(world, damage, must_recover=story == "minority"):
            if administrator is not None:
                finish_changes(world, administrator, [])
            wait_until_live(world, report)
            converge(world, report)
            check_answers(world)
        else:
            world.counts["stopped_without_quorum"] += 1
            check_linearizable(world.history, check_history(world.history, world.logs.committed.entries))
        _check_replacements(world, damage)
    return report


def _allow_held_repairs(world: World) -> None:
    """Be the person for whom a second lost disk waits, and look again after each election timeout."""
    leader = world.leader()
    for committed in world.logs.configurations.committed[-1:]:
        for member in committed.configuration.held():
            if leader is not None:
                world.counts["repair_allowed"] += 1
                request_change(leader, MemberChange(ChangeKind.ALLOW_REPAIR, member))
    world.at(world.now_us + world.config.raft.election_timeout_ms * 1000, _allow_held_repairs, world)


def _run_with_wrong_value(world: World, options: Options) -> None:
    """Clients can read the wrong value, so their answers are not checked."""
    damage = DamageInjector(world, hits_majority=False, kinds=())
    wrong_value = WrongValue(world, damage)
    run_fault_phase(world, options)
    repair(world)
    if not world.run_until(world.now_us + time_limit_us(world, LIVE_WITHIN_TIMEOUTS), wrong_value.is_settled):
        raise SimulationFailed("a wrong value is repaired or reported", "the stores differ, and there is no alarm")
    _check_replacements(world, damage)


def _add_administrator(world: World) -> Administrator:
    for node in world.nodes:
        node.advertised_client_urls = world.config.node(node.name).client_urls
        node.reachable_peer_urls = machine_peer_urls(int(node.name[1:]))
        world.peers.listen(node)
    administrator = Administrator(world, FIRST_NUMBER, world.rng("administrator"), History(FIRST_CALL_ID))
    world.clients = [*world.clients, administrator]
    return administrator


def _await_repairs(world: World, damage: DamageInjector, *, must_recover: bool) -> bool:
    """Wait until every machine is a whole member; return False if the damage has left no quorum.

    Raises:
        SimulationFailed: a time limit has passed.
    """
    began_us, timeout_us = world.now_us, world.config.raft.election_timeout_ms * 1000
    while True:
        last = world.logs.configurations.committed[-1].configuration
        urls = {url for record in last.members.values() for url in record.peer_urls}
        for node in world.nodes:
            if not damage.is_whole(node) and urls.isdisjoint(node.reachable_peer_urls):
                node.decommission()  # the administrator has removed it
        members = [node for node in world.nodes if node.member != NO_MEMBER and not urls.isdisjoint(node.peer_urls)]
        is_whole = all(damage.is_whole(node) for node in world.nodes)
        is_promoted = all(
            node.member in last.members and not last.members[node.member].auto_promote for node in members
        )
        has_all = not must_recover or len(last.voters) == len(world.initial_members)
        if is_whole and is_promoted and has_all and not last.joint and damage.has_quorum():
            return True
        if not must_recover and world.now_us - began_us > STOPPED_TIMEOUTS * timeout_us and not damage.has_quorum():
            return False
        if world.now_us - began_us > time_limit_us(world, LIVE_WITHIN_TIMEOUTS):
            states = {node.name: (f"{node.member:x}", damage.is_whole(node)) for node in world.nodes}
            raise SimulationFailed("full tolerance returns", f"machines {states}, members {last}")
        world.run_until(world.now_us + timeout_us // 2)


def _check_replacements(world: World, damage: DamageInjector) -> None:
    """Check that only damaged members were replaced, each by a learner, and voters one at a time."""
    for earlier, later in pairwise(world.logs.configurations.committed):
        before, after = earlier.configuration, later.configuration
        for old in after.returning.keys() - before.returning.keys():
            # A repair that was interrupted leaves an identity that has never run.
            has_run = old in world.logs.configurations.names or before.is_voter(old)
            if has_run and old not in damage.damaged_members:
                raise SimulationFailed(
                    "only damage is repaired", f"entry {later.index} replaces {old:x}, which is whole"
                )
            catching_up = [each for each in before.members.values() if each.auto_promote and each.store != NO_STORE]
            if before.is_voter(old) and catching_up:
                raise SimulationFailed("one repair at a time", f"entry {later.index} replaces {old:x} after {before}")
