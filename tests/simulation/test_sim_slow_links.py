"""Slow and long links: data uses most of the link, crosses it once, lets heartbeats pass, and outlasts an outage."""

import random
from dataclasses import replace
from typing import Any, Final

import pytest

from config.cluster import RaftConfig
from protocol.message import Message
from protocol.messages.raft_applier import SnapshotBuilt
from protocol.protobuf.rpc_pb2 import PutRequest
from storage.snapshot_dirs import snapshot_path
from testing.simulator.clients.history import SimClient
from testing.simulator.clients.kv_workload import write_request
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.network import NO_NETWORK_FAULTS
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import NO_FAULTS

SECOND_US: Final = 1_000_000
MBIT: Final = 125_000
"""Bytes per second."""
SHORT_LOG: Final = RaftConfig(snapshot_count=5, snapshot_catchup_entries=0)


class Cluster:
    """Three running nodes with a leader."""

    def __init__(self, raft: RaftConfig) -> None:
        config = plain_config(3).model_copy(update={"raft": raft})
        self.world = world = World(1, config, NO_FAULTS, ProductionActorFactory(config))
        for node in world.nodes:
            node.boot()
        world.run_until(3 * SECOND_US)
        leader = world.leader()
        assert leader is not None
        self.leader = leader
        self.follower = next(node for node in world.nodes if node is not leader)
        self._rng = random.Random(1)
        self.snapshot_bytes = 0
        """The size of the files of the last snapshot that was built."""
        world.listeners.append(self._note_snapshot)

    def _note_snapshot(self, process: Process, message: Message) -> None:
        if isinstance(message, SnapshotBuilt):
            disk, path = process.node.faulty_disk, snapshot_path(message.name)
            self.snapshot_bytes = sum(disk.open(f"{path}/{name}").size() for name in disk.list(path))

    def put(self, node: SimNode, size_bytes: int) -> None:
        """Write a new key at `node`, and wait for the response."""
        client = SimClient(self.world, 0, self._rng)
        client.probe(node)
        client.stopped = True
        client._timeout_ms = 7000
        request = PutRequest(key=self._rng.randbytes(8), value=self._rng.randbytes(size_bytes))
        client._send(write_request("put", request))
        assert self.world.run_until(self.world.now_us + 8 * SECOND_US, lambda: not client.waiting)
        assert self.world.history.calls[-1].code == 0

    def cut_off_follower(self, *, cut: bool) -> None:
        """Lose everything that is sent to the follower, or end that."""
        network = self.world.network
        for node in self.world.nodes:
            for bulk in (False, True):
                (network.cut if cut else network.repair)(node.link, self.follower.link, bulk=bulk)

    def leave_follower_behind(self, count: int, size_bytes: int) -> None:
        """Write values that the follower does not get."""
        self.cut_off_follower(cut=True)
        self.world.run_until(self.world.now_us + 2 * SECOND_US)
        for size in [size_bytes] * count + [1] * 10:
            self.put(self.leader, size)
        self.world.run_until(self.world.now_us + SECOND_US)
        self.cut_off_follower(cut=False)

    def slow_down(self, mbit: int, round_trip_ms: int) -> None:
        """Limit all links, and count their bytes from now on."""
        self.world.network.faults = replace(NO_NETWORK_FAULTS, bandwidth=mbit * MBIT, distance=round_trip_ms * 500)
        self.world.network.sent_bytes.clear()

    def catch_up(self, within_s: float) -> bool:
        """Run until the follower has applied all that is committed now; return whether it has in time."""
        world, last, applier = self.world, self.world.logs.committed.last, self.follower.processes["applier"].actor
        return world.run_until(
            world.now_us + int(within_s * SECOND_US),
            lambda: (world.actor_factory.applied_and_revision(applier) or (0, 0))[0] >= last,
        )

    @property
    def bytes_to_follower(self) -> int:
        """What the leader has sent to the follower since `slow_down`."""
        return self.world.network.sent_bytes[self.leader.link, self.follower.link]


@pytest.mark.parametrize("raft", [RaftConfig(), SHORT_LOG], ids=["log", "snapshot"])
@pytest.mark.parametrize(
    ("mbit", "round_trip_ms", "count", "size_bytes"),
    [(1, 0, 2, 1_500_000), (1, 600, 30, 100_000), (4, 300, 5, 1_500_000)],
)
def test_follower_catches_up_with_80_percent_of_the_link_and_few_extra_bytes(
    raft: RaftConfig, mbit: int, round_trip_ms: int, count: int, size_bytes: int
) -> None:
    cluster = Cluster(raft)
    cluster.leave_follower_behind(count, size_bytes)
    cluster.slow_down(mbit, round_trip_ms)
    lost_before = cluster.world.counts["log_leader_lost"]
    began_us = cluster.world.now_us
    assert cluster.catch_up(100)
    needed_bytes = cluster.snapshot_bytes or count * size_bytes
    assert needed_bytes >= 0.8 * mbit * MBIT * (cluster.world.now_us - began_us) / SECOND_US
    assert cluster.bytes_to_follower <= 1.2 * needed_bytes
    assert cluster.world.counts["log_leader_lost"] == lost_before
    assert cluster.world.counts["snapshot_sender"] == (raft is SHORT_LOG)


@pytest.mark.parametrize("raft", [RaftConfig(), SHORT_LOG], ids=["log", "snapshot"])
def test_catching_up_continues_after_an_outage(raft: RaftConfig) -> None:
    """What has arrived before the outage is not sent again."""
    cluster = Cluster(raft)
    cluster.leave_follower_behind(40, 100_000)
    cluster.slow_down(1, 50)
    assert not cluster.catch_up(15)
    cluster.cut_off_follower(cut=True)
    assert not cluster.catch_up(30)
    cluster.cut_off_follower(cut=False)
    assert cluster.catch_up(60)
    assert cluster.bytes_to_follower <= 1.2 * (cluster.snapshot_bytes or 40 * 100_000)


def test_former_leader_leaves_the_link_to_the_new_one() -> None:
    """The follower accepts only its leader's snapshot, so the old transfer ends long before its timeout."""
    cluster = Cluster(SHORT_LOG)
    cluster.leave_follower_behind(10, 100_000)
    cluster.slow_down(1, 50)
    assert not cluster.catch_up(3)
    assert "snapshot_sender" in cluster.leader.processes
    (other,) = set(cluster.world.nodes) - {cluster.leader, cluster.follower}
    raft: Any = cluster.leader.processes["raft"].actor
    assert raft.core.transfer.start(other.member)
    assert not cluster.catch_up(3)
    assert "snapshot_sender" not in cluster.leader.processes
    assert cluster.catch_up(30)


@pytest.mark.parametrize("lost", [False, True])
def test_large_forwarded_batch_crosses_a_slow_link_once(lost: bool) -> None:
    """It takes longer than several retry delays. If the link loses it, the follower still sends it again."""
    cluster = Cluster(RaftConfig())
    cluster.slow_down(1, 300)
    world, wire = cluster.world, (cluster.follower.link, cluster.leader.link)
    if lost:
        world.network.cut(*wire, bulk=True)
        world.at(world.now_us + 100_000, lambda: world.network.repair(*wire, bulk=True))
    cluster.put(cluster.follower, 250_000)
    assert world.network.sent_bytes[wire] <= 1.2 * 250_000
    assert cluster.bytes_to_follower <= 1.2 * 250_000
