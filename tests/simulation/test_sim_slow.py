"""Slow entries, actors with little processor time, and hung actors."""

import pytest
from seeds import seeds

from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.node import RESTART_GROUP
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.watchdog import WATCHDOG_ELECTION_TIMEOUTS, StallReason
from testing.simulator.cluster.world import World
from testing.simulator.faults.injector import ACTORS, ENDLESS_US
from testing.simulator.faults.plan import NO_FAULTS
from testing.simulator.runs.leases import run_lease_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import run_seed

SECOND_US = 1_000_000
ELECTION_TIMEOUT_US = SECOND_US
"""The default election timeout."""


@pytest.fixture
def world() -> World:
    """Return a cluster of three running nodes with a leader and one slow entry."""
    config = plain_config(3)
    world = World(seeds()[0], config, NO_FAULTS, ProductionActorFactory(config))
    world.slow_entries[2] = 3 * ELECTION_TIMEOUT_US
    for node in world.nodes:
        node.boot()
    assert world.run_until(5 * ELECTION_TIMEOUT_US, lambda: world.logs.committed.last >= 2)
    return world


@pytest.mark.slow
def test_slow_entry_is_slow_on_every_member_and_after_restart(world: World) -> None:
    """All members apply the slow entry at the same time, and again after their stores have lost it."""
    world.run_until(world.now_us + 4 * ELECTION_TIMEOUT_US)
    for starts in (1, 2):
        for node in world.nodes:
            long = [each for each in node.watchdog.stalls if each.reason is StallReason.LONG_ENTRY]
            assert [each.until_us - each.from_us for each in long] == [3 * ELECTION_TIMEOUT_US] * starts
            node.kill_group("test")
        world.run_until(world.now_us + 6 * ELECTION_TIMEOUT_US)


@pytest.mark.parametrize("name", ACTORS)
def test_hung_actor_is_killed_and_paused_actor_is_not(world: World, name: str) -> None:
    """Both actors stall for longer than the watchdog's time-out."""
    paused, hung = world.nodes[:2]
    incarnations = {node: node.processes[name].incarnation for node in (paused, hung)}
    paused.pause(name, 2 * WATCHDOG_ELECTION_TIMEOUTS * ELECTION_TIMEOUT_US)
    hung.pause(name, ENDLESS_US, StallReason.HUNG)
    world.run_until(world.now_us + (WATCHDOG_ELECTION_TIMEOUTS + 1) * ELECTION_TIMEOUT_US)
    assert paused.processes[name].incarnation == incarnations[paused]
    assert hung.processes[name].incarnation > incarnations[hung]
    assert world.counts["killed_by_watchdog"] == 1


def test_slowdown_survives_restart_until_repair(world: World) -> None:
    """The slowdown belongs to the node, not to the process."""
    node = world.nodes[0]
    node.slow_down(RESTART_GROUP, 100)
    node.kill_group("test")
    world.run_until(world.now_us + ELECTION_TIMEOUT_US)
    assert [node.processes[name].slowdown_factor for name in RESTART_GROUP] == [100] * len(RESTART_GROUP)
    node.repair()
    assert [node.processes[name].slowdown_factor for name in RESTART_GROUP] == [1] * len(RESTART_GROUP)


@pytest.mark.parametrize("seed", [1, 4, 8])
def test_lease_does_not_expire_while_leader_is_stalled(seed: int) -> None:
    """The lease's time passed while the leader applied one slow entry, so no client could keep it alive."""
    options = Options(nodes=3, faults=frozenset({"slow_entry", "pause"}))
    report = run_lease_seed(seed, options)
    assert report.failure is None, str(report.failure)


def test_slow_entry_causes_no_leadership_transfer() -> None:
    """The next leader would have to apply the same entry."""
    slow = leaders = 0
    for seed in range(1, 5):
        report = run_seed(
            seed, Options(nodes=3, ticks=60, faults=frozenset({"slow_entry"}), extreme_settings=frozenset())
        )
        assert report.failure is None, str(report.failure)
        slow += report.counts.get("fault_slow_entry", 0)
        leaders += report.counts["leaders"]
    assert slow
    assert leaders == 4
