"""What clients of the other members see when the leader ends: a short delay, and no error. Times are virtual."""

from collections.abc import Callable

import pytest
from seeds import seeds

from actors.gateway.core.batches import RETRY_MS
from config.cluster import StorageConfig
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf.rpc_pb2 import PutRequest
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.kv_workload import write_request
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import NO_FAULTS
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import check_answers, converge
from testing.simulator.runs.report import new_report

ENDS: dict[str, tuple[Callable[[SimNode], None], int]] = {
    "kill": (lambda node: node.kill_actor("raft", "test"), 40_000),
    "stop": (SimNode.stop, 10_000 + RETRY_MS * 1000),  # the leader refuses batches during the transfer
    "silence": (lambda node: node.lose_power("test"), 2_100_000),
}
"""How a leader ends, and the longest time without an answer in microseconds."""


def busy_cluster(seed: int, size: int) -> tuple[World, SimNode]:
    """Return a cluster with clients at all followers, and its leader."""
    config = plain_config(size).model_copy(update={"storage": StorageConfig(wal_segment_bytes=65_536)})
    world = World(seed, config, NO_FAULTS, ProductionActorFactory(config))
    world.sync_us_mean, world.think_us = 300, 1000
    world.faults.on_node_down = lambda _node: None  # type: ignore[method-assign, assignment]
    for node in world.nodes:
        node.boot()
    world.run_until(1_500_000)
    leader = world.leader()
    assert leader is not None
    world.known_nodes = [node for node in world.nodes if node is not leader]
    world.clients = [SimClient(world, number, world.rng(f"client:{number}")) for number in range(6)]
    for client in world.clients:
        client._timeout_ms = 5000
        client.begin()
    world.run_until(world.now_us + 10_000)
    return world, leader


def stop_clients(world: World) -> None:
    for client in world.clients:
        client.stopped = True
    assert world.run_until(world.now_us + 6_000_000, lambda: not any(client.waiting for client in world.clients))


@pytest.mark.slow
@pytest.mark.parametrize("end", ENDS)
def test_calls_at_surviving_members_get_their_true_outcome(end: str) -> None:
    repeated = 0
    for seed, size in zip(seeds(), (3, 3, 3, 5, 5), strict=False):
        world, leader = busy_cluster(seed, size)
        end_leader, gap_us_max = ENDS[end]
        end_leader(leader)
        assert world.run_until(world.now_us + 3_000_000, lambda: world.counts["leaders"] == 2)  # noqa: B023
        world.run_until(world.now_us + 10_000)
        stop_clients(world)
        calls = world.history.calls
        assert not [
            call for call in calls if call.code is None or (call.code and WIRE_ERRORS[ErrorCode(call.code)].retryable)
        ]
        assert max(call.end_us - call.begin_us for call in calls) < gap_us_max
        world.run_until(world.now_us + 300_000)  # a stop ends with a heartbeat of the next leader
        leader.boot_if_off()
        converge(world, new_report(world, Options()))
        check_answers(world)
        repeated += world.counts["batches_repeated"]
    assert repeated or end == "stop", "no batch was in the log twice"


def test_last_member_fails_its_writes_after_an_election_timeout() -> None:
    """If its gateway hears of the loss first, a write is not proposed, and can wait for a leader."""
    calls = [call for call in map(last_write, seeds()[:5]) if call[0] != ErrorCode.DEADLINE_EXCEEDED]
    assert calls
    assert all(code == ErrorCode.LEADER_CHANGED and 980_000 < took_us < 1_020_000 for code, took_us in calls)


def last_write(seed: int) -> tuple[int | None, int]:
    """Return the code and the microseconds of a write at the last member of three."""
    world, leader = busy_cluster(seed, 3)
    stop_clients(world)
    began_us = world.now_us
    world.endpoints[1].lose_power("test")
    leader.kill_actor("raft", "test")
    leader.lose_power("test")
    client = SimClient(world, 9, world.rng("last"))
    client.probe(world.endpoints[0])
    client._send(write_request("put", PutRequest(key=b"last")))
    call = world.history.calls[-1]
    assert world.run_until(began_us + 10_000_000, lambda: not client.waiting)
    return call.code, call.end_us - began_us
