"""Slow and long links: data uses most of the link, crosses it once, lets heartbeats pass, and outlasts an outage."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, cast

import pytest
from seeds import seeds

from actors import snapshot_transfer
from actors.runtime.actor import Source
from config.cluster import RaftConfig
from protocol.codec import encode
from protocol.damage import Damage, StoreDamage
from protocol.message import Message
from protocol.messages.raft_applier import SnapshotBuilt, StoreDamageFound
from protocol.protobuf.rpc_pb2 import PutRequest
from storage.snapshot_dirs import SNAPSHOT_DIR, snapshot_path
from storage.wal.reader import WAL_DIR
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.kv_workload import write_request
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import MailboxItem, Process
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

    def spilled(self, node: SimNode) -> int:
        log = self.core(node).log
        return int(log.mark.index - log.start.index)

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


def far_behind() -> Cluster:
    """Return a cluster whose follower needs a snapshot that takes as long as several cuts of the leader's log."""
    cluster = Cluster(SMALL_LOG)
    cluster.leave_follower_behind(12, 500_000)
    cluster.slow_down(8, 10)
    return cluster


@pytest.mark.parametrize("event", ["outage", *long("none", "restart")])
def test_follower_catches_up_with_one_snapshot_while_the_log_is_cut(event: str) -> None:
    """The event happens when it has the snapshot, but lacks the entries since. At the end no backlog is left."""
    cluster = far_behind()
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
    assert cluster.core(cluster.leader).log.start == cluster.core(cluster.leader).log.mark


LOW_LIMIT: Final = SMALL_LOG.model_copy(update={"max_unapplied_bytes": 1 << 17})


@pytest.fixture
def short_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Appends queue behind the chunks in flight, which are otherwise the whole store of this test."""
    monkeypatch.setattr(snapshot_transfer, "WINDOW_CHUNKS", 1)


def replacing_store(damage: str) -> tuple[Cluster, SimNode]:
    """Return a cluster whose follower has spilled entries during a slow copy, and the third member, which is down."""
    cluster = Cluster(LOW_LIMIT)
    world, follower = cluster.world, cluster.follower
    for _ in range(20):
        cluster.put(cluster.leader, 400_000)
    world.run_until(world.now_us + SECOND_US)
    cluster.slow_down(8, 10)
    (third,) = set(world.nodes) - {cluster.leader, follower}
    follower.self_repair = SelfRepair(world, follower, {node.member for node in world.nodes})
    if damage == "lost":
        follower.lose_power("damage")
        follower.disk.remove_tree("store")
        follower.boot_if_off()
    else:
        found = StoreDamageFound(damage=StoreDamage(Damage.STORE, "a block", is_usable=True, may_repair=True))
        follower.processes["raft"].deliver(MailboxItem(Source("applier"), encode(found)))
    assert world.run_until(world.now_us + 5 * SECOND_US, lambda: world.counts["snapshot_receiver"] > 0)
    third.decommission()
    assert cluster.write_until(lambda: cluster.spilled(follower) > 16, 15)
    assert not world.counts["log_snapshot_installed"]
    return cluster, third


@pytest.mark.parametrize(
    ("damage", "event"),
    [("usable", "none"), ("lost", "restart")]
    + [pytest.param(*each, marks=pytest.mark.long) for each in (("lost", "none"), ("usable", "restart"))],
)
@pytest.mark.usefixtures("short_window")
def test_member_acknowledges_with_bounded_memory_while_its_store_is_replaced(damage: str, event: str) -> None:
    """Each put needs its acknowledgement. The entries that wait are many times its limit."""
    cluster, _ = replacing_store(damage)
    world, follower = cluster.world, cluster.follower
    if event == "restart":
        follower.lose_power("test")
        follower.boot_if_off()
        assert world.run_until(world.now_us + 5 * SECOND_US, lambda: cluster.core(follower) is not None)
        assert cluster.spilled(follower) > 10
        assert cluster.core(follower).lacks_store == (damage == "lost")
        world.run_until(world.now_us + 3 * SECOND_US)

    def is_done() -> bool:
        assert cluster.core(follower).log.bytes_in_memory <= 2 * LOW_LIMIT.max_log_bytes
        return cluster.follower_is_up_to_date() and not cluster.spilled(follower)

    assert cluster.write_until(is_done, 90)
    assert event == "restart" or world.counts["snapshot_sender"] == 1


@pytest.mark.parametrize("damage", ["lost", *long("usable")])
@pytest.mark.usefixtures("short_window")
def test_member_with_the_only_complete_log_sends_its_spilled_entries(damage: str) -> None:
    cluster, third = replacing_store(damage)
    world, last = cluster.world, cluster.world.logs.committed.last
    cluster.leader.decommission()
    third.ended = False
    third.boot()
    assert world.run_until(world.now_us + 30 * SECOND_US, lambda: world.leader() is third)
    world.run_until(world.now_us + SECOND_US)
    assert cluster.core(third).applied > last
    cluster.put(third, 1)


@pytest.mark.long
@pytest.mark.usefixtures("short_window")
def test_member_with_a_usable_store_and_a_full_disk_gives_the_copy_up() -> None:
    cluster, _ = replacing_store("usable")
    cast("Any", cluster.follower.processes["wal"].actor).spare_bytes = lambda _for_store: 0
    assert cluster.write_until(cluster.follower_is_up_to_date, 5)
    assert not cluster.world.counts["log_snapshot_installed"]


@pytest.mark.usefixtures("short_window")
def test_member_without_a_store_refuses_entries_until_its_disk_has_room() -> None:
    cluster, _ = replacing_store("lost")
    world, follower = cluster.world, cluster.follower
    core, wal = cluster.core(follower), cast("Any", follower.processes["wal"].actor)
    wal.spare_bytes, spare_bytes = lambda _for_store: 0, wal.spare_bytes
    cluster.put(cluster.leader, 4 * LOW_LIMIT.max_unapplied_bytes)
    world.run_until(world.now_us + SECOND_US)
    assert core.follower.apply_lags()
    last = core.log.last
    wal.spare_bytes = spare_bytes
    cluster.put(cluster.leader, 1)
    assert core.log.last > last
    assert core.lacks_store


@pytest.mark.parametrize("event", ["damaged file", *long("new leader", "full disk", "larger than the store")])
def test_follower_gets_another_snapshot_if_the_backlog_is_lost(event: str) -> None:
    cluster = far_behind()
    world, disk = cluster.world, cluster.leader.disk
    assert cluster.write_until(lambda: world.counts["log_log_cut"] > 0 and world.counts["snapshot_receiver"] > 0, 30)
    cluster.write_until(lambda: False, 4)
    assert cluster.spilled(cluster.leader)
    if event == "new leader":
        (other,) = set(world.nodes) - {cluster.leader, cluster.follower}
        assert cluster.core(cluster.leader).transfer.start(other.member)
    elif event == "damaged file":
        disk.open(f"{WAL_DIR}/{disk.list(WAL_DIR)[0]}").write_at(7_000_000, b"damage")
    else:
        if event == "full disk":
            cast("Any", cluster.leader.processes["wal"].actor).spare_bytes = lambda _for_store: 0
        else:
            cast("Any", cluster.leader.processes["raft"].actor).snapshots._backlog._limit_bytes = 0
        assert cluster.write_until(lambda: world.counts["log_backlog_given_up"] > 0, 3)
    assert cluster.catch_up(60)
    assert (world.counts["snapshot_sender"], world.counts["log_backlog_given_up"]) == (2, event != "new leader")
    assert not cluster.spilled(cluster.leader)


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
