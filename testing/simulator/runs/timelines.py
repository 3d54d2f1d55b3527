"""Run one seed in which copies, recoveries, restores and empty disks make several clusters.

The cluster is founded at once, or grown from one member. Then a few accidents happen, under a few other faults. When
these have ended, the operator chooses a timeline, and one cluster must have all its voters again.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final

from config.backup import BackupConfig
from config.cluster import ClusterConfig
from protocol.errors import ErrorCode
from storage.wal.reader import WAL_DIR
from testing.simulator.clients.recovery_operator import add_missing, choose, join_by_hand, recover
from testing.simulator.cluster.settings import reachable_node_config
from testing.simulator.cluster.site import Site
from testing.simulator.cluster.timeline_world import TimelineWorld
from testing.simulator.faults.accidents import ACCIDENTS, LONG_ABSENCE_TIMEOUTS, Accidents
from testing.simulator.faults.plan import FAULT_KINDS
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import choose_faults, repair
from testing.simulator.runs.report import Report, new_report, reporting
from testing.simulator.runs.status_lines import Show

SIZES: Final = (3, 3, 3, 3, 2, 5)
GROWN_CHANCE: Final = 0.3
IS_OLD: Final = (False, True, True)
"""Whether the cluster is a day old when the accidents begin: one of minutes gives way to an older one."""
FAULTS: Final = (
    *("partition", "one_way", "loss", "duplicate", "late", "reorder", "pause"),
    *("kill_raft", "kill_group", "kill_everything", "stop", "power_cut", "mid_write_cut", "leader_cut", "cluster_cut"),
)
"""The kinds that a seed draws from: those that separate or restart nodes."""
HEARTBEATS_PER_TIMEOUT: Final = 5
"""Heartbeats are most of the cost of a run."""
NOTICED_WITHIN_TIMEOUTS: Final = 4
"""For so long the clusters are left to themselves after the faults."""
WHOLE_WITHIN_TIMEOUTS: Final = 50


def run_timeline_seed(
    seed: int,
    options: Options | None = None,
    *,
    show: Show | None = None,
    accidents: Sequence[str] = (),
    with_backup: Callable[[TimelineWorld], None] | None = None,
    story: Callable[[TimelineWorld], None] | None = None,
) -> Report:
    """Run one seed, with these kinds of accidents if any are given. A broken rule is in the report.

    `with_backup` gets the world before it runs, whose members then have a backup. A `story` takes the place of the
    accidents and of the checks at the end.
    """
    options = options or Options()
    rng = random.Random(f"{seed}/timelines")
    size, is_grown = rng.choice(SIZES), rng.random() < GROWN_CHANCE
    size = options.nodes or size
    founders = 1 if is_grown or size % 2 == 0 else size
    config = ClusterConfig(nodes=tuple(reachable_node_config(number + 1) for number in range(founders)))
    settings = {
        "heartbeat_interval_ms": config.raft.election_timeout_ms // HEARTBEATS_PER_TIMEOUT,
        "snapshot_count": rng.choice((3, 10)),
        "snapshot_catchup_entries": rng.choice((0, 100, 100)),
        "max_repairs": 100,
    }
    storage = config.storage.model_copy(update={"wal_segment_bytes": 8192})
    config = config.model_copy(update={"raft": config.raft.model_copy(update=settings), "storage": storage})
    config = config.model_copy(update={"backup": with_backup and BackupConfig(url="s3://shared")})
    allowed = rng.sample(FAULTS, rng.choice((0, 4, 8, len(FAULTS))))
    excluded = tuple(kind for kind in FAULT_KINDS if kind not in allowed and options.faults is None)
    world = TimelineWorld(seed, config, choose_faults(seed, config, options, excluded), show)
    if with_backup is not None:
        with_backup(world)
    kinds = accidents or rng.choices(list(ACCIDENTS), k=rng.choice((1, 2, 2, 3)))
    report = new_report(world, options)
    report.nodes = size
    with reporting(world, report):
        world.network.heal()
        _found(world, size)
        world.network.faults = world.fault_plan.network
        if rng.choice(IS_OLD):
            world.skip_day()
        _write(world, world.rng("writer"))
        world.run_until(world.now_us + world.timeout_us)
        world.faults.begin()
        if story is not None:
            story(world)
        else:
            _have_accidents(world, rng, kinds, options.ticks * world.timeout_us // 10)
            healed_us = world.now_us
            _end_faults(world)
            _reunite(world)
            report.live_after_us = world.now_us - healed_us
    return report


def _have_accidents(world: TimelineWorld, rng: random.Random, kinds: Sequence[str], duration_us: int) -> None:
    injector = Accidents(world)
    for kind in kinds:
        world.at(world.now_us + rng.randrange(1 + duration_us // 2), injector.begin, kind)
    longer_us = LONG_ABSENCE_TIMEOUTS * world.timeout_us * ("long_absence" in kinds)
    world.run_until(world.now_us + duration_us * 6 // 5 + longer_us)


def _found(world: TimelineWorld, size: int) -> None:
    """Start the initial members in any order, and add the others one by one."""
    rng = world.rng("founding")
    for node in world.nodes:
        world.at(rng.randrange(world.timeout_us), node.boot)
    for _ in range(WHOLE_WITHIN_TIMEOUTS * 2):
        world.run_until(world.now_us + world.timeout_us // 2)
        if _is_whole(world):
            if len(world.sites) == size:
                return
            site = world.add_site(len(world.sites) + 1, world.sites[-1].flags.initial_members)
            site.node.joins = True
            world.sites.append(site)
            site.node.boot()
        for leader, *_ in world.quorums():
            add_missing(world, leader)
    raise SimulationFailed("a cluster is founded", describe(world))


def _write(world: TimelineWorld, rng: random.Random) -> None:
    world.put(rng.choice([*world.sites, *world.copies]))
    world.at(world.now_us + rng.randrange(world.timeout_us), _write, world, rng)


def _end_faults(world: TimelineWorld) -> None:
    repair(world)
    for site in world.sites:
        site.come_back()


def _reunite(world: TimelineWorld) -> None:
    """Do what an operator does until one cluster has all sites as its voters; then check the ledger."""
    rng, until_us = world.rng("operator"), world.now_us + WHOLE_WITHIN_TIMEOUTS * world.timeout_us
    acts_us = world.now_us + NOTICED_WITHIN_TIMEOUTS * world.timeout_us
    by_hand_us = (world.now_us + until_us) // 2
    until_us += (until_us - world.now_us) * bool(world.counts["fault_force_in_place"])
    while not _is_whole(world):
        if world.now_us > until_us:
            raise SimulationFailed("one cluster has all its voters", describe(world))
        world.run_until(world.now_us + world.timeout_us // 2)
        if world.now_us >= acts_us:
            acts_us = world.now_us + NOTICED_WITHIN_TIMEOUTS * world.timeout_us
            leaders = [quorum[0] for quorum in world.quorums() if set(quorum) & set(world.sites)]
            world.check_newborn()
            if leaders:
                winner = min(leaders, key=lambda site: site.timeline)
                choose(world, winner)
                add_missing(world, winner)
                if world.counts["fault_force_in_place"] and world.now_us > by_hand_us:
                    by_hand_us = world.now_us + 3 * NOTICED_WITHIN_TIMEOUTS * world.timeout_us // 2
                    join_by_hand(world, winner)
            elif withdrawn := [site for site in world.sites if site.node.memory.awaits_choice and site.core]:
                choose(world, withdrawn[0])
            elif running := [site for site in world.sites if site.core is not None and site.core.log.last.index]:
                for pause in recover(world, rng.choice(running)):
                    world.run_until(world.now_us + int(pause * world.timeout_us))
            elif _knows_of_lost_cluster(world):
                world.counts["all_data_lost"] += 1
                return
    acknowledged = set(world.acknowledged)
    # The pause of a process can outlast the faults, and the first put.
    if not any(_is_served(world) for _ in range(3)):
        raise SimulationFailed("serves writes after faults end", describe(world))
    world.check_ledger(world.sites[0], acknowledged)


def _knows_of_lost_cluster(world: TimelineWorld) -> bool:
    """Return whether no site has data, and a copy or a memory of the cluster keeps them from founding a new one."""
    is_remembered = bool(world.copies) or any(site.has_met or site.has_identity for site in world.sites)
    # A repair that was interrupted has moved the log aside.
    return is_remembered and not any(site.timeline and site.node.disk.exists(WAL_DIR) for site in world.sites)


def _is_served(world: TimelineWorld) -> bool:
    core = world.sites[0].core  # it refuses at once while its snapshot is checked
    world.run_until(world.now_us + 3 * world.timeout_us, lambda: core is None or not core.is_unverified)
    call = world.put(world.sites[0])
    world.run_until(world.now_us + 3 * world.timeout_us, lambda: call is not None and call.end is not None)
    return call is not None and call.end is not None and call.code == ErrorCode.OK


def _is_whole(world: TimelineWorld) -> bool:
    """Return whether one cluster has all its voters, and knows their directories. Each site is one."""
    for quorum in world.quorums():
        core = quorum[0].core
        if core is not None and set(quorum) >= set(world.sites) and core.commit == core.log.last.index:
            configuration, stores = core.configuration, {site.node.member: site.node.store for site in quorum}
            voters = {member: configuration.members[member].store for member in configuration.voters}
            return voters == stores and not configuration.joint and bool(quorum[0].node.processes.get("gateway"))
    return False


def describe(world: TimelineWorld) -> str:
    def state(site: Site) -> str:
        core = site.core
        runs = f"does not run ({site.refusal})" if core is None else f"follows {core.leader:x}"
        return f"{site.node.name} is {site.node.member:x} on timeline {site.timeline:x} and {runs}"

    return "; ".join(map(state, (*world.sites, *world.copies)))
