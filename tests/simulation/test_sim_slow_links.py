"""Slow and long links: data uses most of the link, crosses it once, lets heartbeats pass, and outlasts an outage."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import pytest
from seeds import seeds

from actors.applier import backlog
from config.cluster import RaftConfig
from protocol.message import Message
from protocol.messages.raft_applier import SnapshotBuilt
from protocol.protobuf.rpc_pb2 import PutRequest
from storage.snapshot_dirs import SNAPSHOT_DIR, snapshot_path
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.kv_workload import write_request
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.network import NO_NETWORK_FAULTS
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.repairing_node import SelfRepair
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import NO_FAULTS

pytestmark = pytest.mark.slow
SECOND_US: Final = 1_000_000
MBIT: Final = 125_000
"""Bytes per second."""
SHORT_LOG: Final = RaftConfig(snapshot_count=5, snapshot_catchup_entries=0)
SMALL_LOG: Final = RaftConfig(max_log_bytes=1 << 20, max_inflight_bytes=1 << 18)


class Cluster:
    """Three running nodes with a leader."""

    def __init__(self, raft: RaftConfig) -> None:
        config = plain_config(3).model_copy(update={"raft": raft})
        self.world = world = World(seeds()[0], config, NO_FAULTS, ProductionActorFactory(config))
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

    def write_until(self, done: Callable[[], bool], within_s: int) -> bool:
        """Write at the leader with about half the speed of a link of 8 Mbit/s; return whether `done` in time."""
        world = self.world
        end_us = world.now_us + within_s * SECOND_US
        while not done() and world.now_us < end_us:
            self.put(self.leader, 100_000)
            world.run_until(world.now_us + 100_000)
            log = self.core(self.leader).log
            assert log.bytes_in_memory <= 1.5 * SMALL_LOG.max_log_bytes
        return done()

    def core(self, node: SimNode) -> Any:
        raft: Any = node.processes["raft"].actor
        return raft.core

    def follower_is_up_to_date(self) -> bool:
        core = self.core(self.follower)
        return core is not None and not core.lacks_store and core.applied >= self.world.logs.committed.last - 1

    @property
    def bytes_to_follower(self) -> int:
        """What the leader has sent to the follower since `slow_down`."""
        return self.world.network.sent_bytes[self.leader.link, self.follower.link]


@pytest.mark.long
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
    cluster.leave_follower_behind(70, 100_000)
    cluster.slow_down(1, 50)
    assert not cluster.catch_up(15)
    cluster.cut_off_follower(cut=True)
    assert not cluster.catch_up(30)
    cluster.cut_off_follower(cut=False)
    assert cluster.catch_up(60)
    assert cluster.bytes_to_follower <= 1.2 * (cluster.snapshot_bytes or 70 * 100_000)


def long(*values: str) -> list[Any]:
    return [pytest.param(value, marks=pytest.mark.long) for value in values]


def far_behind(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return a cluster whose follower needs a snapshot that takes as long as several cuts of the leader's log."""
    monkeypatch.setattr(backlog, "BLOCK_BYTES", 250_000)
    cluster = Cluster(SMALL_LOG)
    cluster.leave_follower_behind(12, 500_000)
    cluster.slow_down(8, 10)
    return cluster


@pytest.mark.parametrize("event", ["outage", *long("none", "restart")])
def test_follower_catches_up_with_one_snapshot_while_the_log_is_cut(
    event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event happens when it has the snapshot, but lacks the entries since. At the end no backlog is left."""
    cluster = far_behind(monkeypatch)
    world, follower = cluster.world, cluster.follower
    assert cluster.write_until(lambda: world.counts["log_snapshot_installed"] > 0, 30)
    assert cluster.core(follower).log.last.index < cluster.core(cluster.leader).log.mark.index
    if event == "outage":
        cluster.cut_off_follower(cut=True)
        assert not cluster.write_until(cluster.follower_is_up_to_date, 3)
        cluster.cut_off_follower(cut=False)
    elif event == "restart":
        follower.lose_power("test")
        follower.boot_if_off()
    assert cluster.write_until(cluster.follower_is_up_to_date, 30)
    assert world.counts["snapshot_sender"] == 1
    world.run_until(world.now_us + 62 * SECOND_US)
    assert cluster.leader.disk.list(SNAPSHOT_DIR) == []


@pytest.mark.long
def test_member_without_its_store_catches_up_with_one_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps its log, and takes entries until too many wait for the store."""
    monkeypatch.setattr(backlog, "BLOCK_BYTES", 250_000)
    cluster = Cluster(SMALL_LOG.model_copy(update={"max_unapplied_bytes": 1 << 19}))
    world, follower = cluster.world, cluster.follower
    for _ in range(20):
        cluster.put(cluster.leader, 400_000)
    cluster.slow_down(8, 10)
    follower.self_repair = SelfRepair(world, follower, {node.member for node in world.nodes})
    follower.lose_power("damage")
    follower.disk.remove_tree("store")
    follower.boot_if_off()
    assert cluster.write_until(lambda: world.counts["log_snapshot_installed"] > 0, 30)
    assert cluster.core(follower).log.last.index < cluster.core(cluster.leader).log.mark.index
    assert cluster.write_until(cluster.follower_is_up_to_date, 30)
    assert world.counts["snapshot_sender"] == 1


@pytest.mark.parametrize("event", ["damaged file", *long("new leader", "full disk", "larger than the store")])
def test_follower_gets_another_snapshot_if_the_backlog_is_lost(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = far_behind(monkeypatch)
    world, disk = cluster.world, cluster.leader.disk
    assert cluster.write_until(lambda: world.counts["log_log_cut"] > 0 and world.counts["snapshot_receiver"] > 0, 30)
    cluster.write_until(lambda: False, 4)
    (name,) = [f"{SNAPSHOT_DIR}/{name}" for name in disk.list(SNAPSHOT_DIR) if name.endswith(".backlog")]
    if event == "new leader":
        (other,) = set(world.nodes) - {cluster.leader, cluster.follower}
        assert cluster.core(cluster.leader).transfer.start(other.member)
    elif event == "damaged file":
        for block in disk.list(name):
            disk.open(f"{name}/{block}").write_at(1000, b"damage")
    else:
        with monkeypatch.context() as patch:
            if event == "full disk":
                patch.setattr(backlog, "usable_bytes", lambda _disk: 0)
            else:
                patch.setattr(backlog, "LIMIT_BYTES_MIN", 0)
                add = backlog.Backlog.add
                patch.setattr(backlog.Backlog, "add", lambda self, entries, _store_bytes: add(self, entries, 0))
            assert cluster.write_until(lambda: world.counts["log_backlog_given_up"] > 0, 2)
    assert cluster.catch_up(60)
    assert (world.counts["snapshot_sender"], world.counts["log_backlog_given_up"]) == (2, event != "new leader")
    assert not disk.exists(name)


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
