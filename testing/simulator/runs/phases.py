"""Run one seed: a phase with faults, then a phase without, in which all nodes must serve writes and converge.

Owns the phases and their time limits. Invariant: the verdict and the digest depend only on the seed and the options.
"""

import random
from typing import Final

from config.cluster import ClusterConfig
from testing.simulator.checks.entry_times import check_times
from testing.simulator.checks.linearizability import check_linearizable
from testing.simulator.checks.log_replay import check_history
from testing.simulator.checks.succession import check_succession
from testing.simulator.clients.client import PROBES, SimClient
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.settings import NODE_COUNTS, draw_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import FaultPlan, draw_fault_plan
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report, new_report, reporting
from testing.simulator.runs.status_lines import Show

LIVE_WITHIN_TIMEOUTS: Final = 60
"""Election timeouts after the end of the faults within which every node must serve writes."""
CONVERGED_WITHIN_TIMEOUTS: Final = 60
"""Election timeouts after the last call within which all stores must be equal."""
SLACK_US: Final = 8_000_000
"""Added to both limits for slow disks, back-offs and background jobs, which do not depend on the election timeout."""
DAMAGING_FAULTS: Final = frozenset({"store_rot", "wal_rot"})


def run_seed(
    seed: int,
    options: Options | None = None,
    *,
    actor_factory: ProductionActorFactory | None = None,
    show: Show | None = None,
) -> Report:
    """Run one seed and return its report. A broken rule does not raise: it is in the report."""
    options = options or Options()
    rng = random.Random(f"{seed}/setting")
    node_count = options.nodes or rng.choice(NODE_COUNTS)
    config = options.config or draw_config(seed, node_count, options.extreme_settings)
    fault_plan = choose_faults(seed, config, options)
    actor_factory = actor_factory or ProductionActorFactory(config)
    world = World(seed, config, fault_plan, actor_factory, clients_max=options.clients, show=show)
    report = new_report(world, options)
    with reporting(world, report):
        run_phases(world, options, report)
    return report


def run_phases(world: World, options: Options, report: Report) -> None:
    """Inject the faults, end them, and check the result. Raises `SimulationFailed` if a rule is broken."""
    run_fault_phase(world, options)
    # A member that repairs itself hides the bug that has cost it its store.
    if world.counts["log_repair_needed"] and DAMAGING_FAULTS.isdisjoint(world.fault_plan.kinds):
        raise SimulationFailed("no repair without damage", "a member has logged repair_needed")
    repair(world)
    if "kill_leader" in world.fault_plan.rates:
        check_succession(world)
    wait_until_live(world, report)
    converge(world, report)
    check_answers(world)


def choose_faults(seed: int, config: ClusterConfig, options: Options, excluded: tuple[str, ...] = ()) -> FaultPlan:
    """Return the faults in the options, or those that the seed draws, without the kinds in `excluded`."""
    if options.fault_plan is not None:
        return options.fault_plan
    election_timeout_ms = config.raft.election_timeout_ms
    drawn = draw_fault_plan(seed, election_timeout_ms, options.faults)
    if not excluded:
        return drawn
    return draw_fault_plan(seed, election_timeout_ms, frozenset(drawn.kinds) - frozenset(excluded))


def run_fault_phase(world: World, options: Options) -> None:
    """Start the nodes and clients, and inject faults. The safety rules are checked all the time."""
    election_timeout_us = world.config.raft.election_timeout_ms * 1000
    rng = world.rng("storm")
    for node in world.nodes:
        world.at(rng.randrange(1 + election_timeout_us // 2), node.boot_if_off)
    for client in world.clients:
        client.begin()
    world.at(rng.randrange(1, 2 * election_timeout_us), world.faults.begin)
    world.run_until(options.ticks * election_timeout_us // 10)


def heal(world: World, report: Report) -> None:
    """End all faults; every node must then serve writes within a time limit."""
    repair(world)
    wait_until_live(world, report)


def repair(world: World) -> None:
    """End all faults and repair what they broke."""
    world.faults_active = False
    world.note("-", "fault", "heal")
    world.faults.heal()


def wait_until_live(world: World, report: Report) -> None:
    """Wait until every node serves writes; then stop the clients and wait until every call is answered.

    Raises:
        SimulationFailed: a time limit has passed.
    """
    healed_us = world.now_us
    bound = time_limit_us(world, LIVE_WITHIN_TIMEOUTS)
    probes = [SimClient(world, 1000 + number, world.rng(f"probe:{number}")) for number in range(len(world.nodes))]
    for probe, node in zip(probes, world.nodes, strict=True):
        probe.probe(node)
        probe.begin()
    live = world.run_until(healed_us + bound, lambda: all(probe.probe_answers >= PROBES for probe in probes))
    if not live:
        answers = {probe.number - 1000: probe.probe_answers for probe in probes}
        raise SimulationFailed(
            "serves writes after faults end", f"after {bound / 1e6:.1f} s the probes were answered {answers} times"
        )
    report.live_after_us = world.now_us - healed_us
    clients = [*world.clients, *probes]
    for client in clients:
        client.stopped = True
    if not world.run_until(world.now_us + bound, lambda: not any(client.waiting for client in clients)):
        raise SimulationFailed("every call is answered", "calls are still open after the faults ended")


def converge(world: World, report: Report) -> None:
    """Wait without load until all nodes have applied the same entries, then compare their stores.

    Raises:
        SimulationFailed: a time limit has passed, or the stores differ.
    """
    began_us = world.now_us
    end_us = began_us + time_limit_us(world, CONVERGED_WITHIN_TIMEOUTS)
    while not _settled(world):
        if world.now_us >= end_us:
            states = {node.name: _state(world, node.name) for node in world.nodes}
            raise SimulationFailed("converges", f"applied and revision after the bound: {states}")
        world.run_until(world.now_us + 20_000)
    report.converged_after_us = world.now_us - began_us
    # Generous, because monotonic clocks jump. Nothing outvotes the wrong clock of the only voter.
    was_alone = any(len(each.configuration.voters) == 1 for each in world.logs.configurations.committed)
    latest_ms = world.unix_ms() + (10**12 if was_alone else 10**7)
    world.counts["entries_with_time"] = check_times(world.logs.committed.entries.values(), latest_ms)
    dumps = {node.name: world.actor_factory.dump(node.processes["applier"].actor) for node in world.nodes}
    first_name, first = next(iter(dumps.items()))
    for name, dump in dumps.items():
        if dump != first:
            place = next((at for at, (a, b) in enumerate(zip(first, dump, strict=False)) if a != b), "the end")
            text = f"{name} and {first_name} applied the same and differ, first at row {place}: {_differ(first, dump)}"
            raise SimulationFailed("equal stores", text)


def check_answers(world: World) -> None:
    """Check all responses and all stores against a replay of the committed log."""
    replay = check_history(world.history, world.logs.committed.entries)
    world.counts["batches_repeated"] += replay.batches_repeated
    world.counts["checked_with_log"] += check_linearizable(world.history, replay)
    for node in world.nodes:
        applied, revision = _state(world, node.name)
        if revision != replay.model.revision:
            text = f"{node.name} is at revision {revision}, the model at {replay.model.revision}"
            raise SimulationFailed("stores match the model", text)
        if applied < world.logs.committed.last:
            raise SimulationFailed("converges", f"{node.name} applied {applied} of {world.logs.committed.last}")
    hashes = {world.actor_factory.hash_kv(node.processes["applier"].actor) for node in world.nodes}
    if len(hashes) != 1:
        raise SimulationFailed("equal hashes", f"HashKV differs between members: {sorted(hashes)}")


def _settled(world: World) -> bool:
    if not all("applier" in node.processes and "raft" in node.processes for node in world.nodes):
        return False
    states = [_state(world, node.name) for node in world.nodes]
    idle = all(world.actor_factory.is_idle(node.processes["applier"].actor) for node in world.nodes)
    return idle and states[0][0] >= world.logs.committed.last and all(state == states[0] for state in states)


def _state(world: World, name: str) -> tuple[int, int]:
    node = next(node for node in world.nodes if node.name == name)
    applier = node.processes.get("applier")
    store = world.actor_factory.applied_and_revision(applier.actor) if applier is not None else None
    return store or (0, 0)


def _differ(one: list[tuple[bytes, bytes]], other: list[tuple[bytes, bytes]]) -> str:
    left, right = dict(one), dict(other)
    names = sorted(key for key in left.keys() | right.keys() if left.get(key) != right.get(key))
    return ", ".join(f"{key!r}: {left.get(key)!r} / {right.get(key)!r}" for key in names[:3])


def time_limit_us(world: World, timeouts: int) -> int:
    """Return the time limit for `timeouts` election timeouts, with all slow entries and `SLACK_US` added."""
    return timeouts * world.config.raft.election_timeout_ms * 1000 + sum(world.slow_entries.values()) + SLACK_US
