"""The rule about the gap: when the leader's process dies in a healthy cluster, the next leader needs no timeout."""

from typing import Any, Final

from raft.roles import Role
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed

HEALTHY_WITHIN_TIMEOUTS: Final = 10
"""A cluster that has not recovered from its faults by then is left to the rules about liveness."""
BUSY_US_MAX: Final = 20_000
"""In a healthy cluster no turn and no frame takes longer."""
GAP_HEARTBEATS: Final = 3
"""One for the turns of all voters, and two for split votes."""
GAP_SYNCS: Final = 50
"""Added to that, in mean durations of a sync. An election needs two syncs, but single ones are much slower."""


def check_succession(world: World) -> None:
    """Wait until the cluster is healthy, kill its leader's raft while the clients go on, and wait for the next leader.

    Raises:
        SimulationFailed: that takes too long.
    """
    config, rng = world.config.raft, world.rng("succession")
    heartbeat_us = config.heartbeat_interval_ms * 1000
    give_up_us = world.now_us + HEALTHY_WITHIN_TIMEOUTS * config.election_timeout_ms * 1000
    leader = None
    # Twice the same, because the effects of the last faults may be on their way.
    while (found := _healthy_leader(world)) is None or found is not leader:
        if world.now_us > give_up_us or len(world.nodes) < 3:
            return
        leader = found
        world.run_until(world.now_us + heartbeat_us + rng.randrange(heartbeat_us))
    world.counts["successions"] += 1
    leaders, gap_us_max = world.counts["leaders"], GAP_HEARTBEATS * heartbeat_us + GAP_SYNCS * world.sync_us_mean
    found.kill_actor("raft", "succession")
    if not world.run_until(world.now_us + gap_us_max, lambda: world.counts["leaders"] > leaders):
        raise SimulationFailed("a new leader at once", f"none within {gap_us_max} us after the death of {found.name}")


def _healthy_leader(world: World) -> SimNode | None:
    """Return the leader if all machines run, follow it and could lead, and nothing is slow."""
    leader, soon_us = world.leader(), world.now_us + BUSY_US_MAX
    if leader is None or world.network.empty_at_us() > soon_us:
        return None
    for node in world.nodes:
        running = {name for name, each in node.processes.items() if each.alive and each.free_us() <= soon_us}
        if node.is_stopping or not running >= {"raft", "wal", "applier", "gateway"}:
            return None
        actor: Any = node.processes["raft"].actor
        core = actor.core
        if core is None or core.leader != leader.member or (core.role is Role.LEADER) != (node is leader):
            return None
        if core.waits_for_store or core.disk_stuck or core.elections.abstains or core.elections.avoids_leadership:
            return None
    return leader
