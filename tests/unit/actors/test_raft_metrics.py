"""Metrics of raft: active peers and snapshot transfers."""

from actors.raft.metrics import Direction, SnapshotTransferMetrics, measure
from actors.runtime.actor import ActorMetrics
from config.cluster import RaftConfig
from protocol.types import MemberId, Millis
from testing.simulator.raft_core.cluster import CoreCluster


def test_silent_follower_is_not_counted_as_active_peer() -> None:
    cluster = CoreCluster(3, config=RaftConfig())
    leader = cluster.elect(1).core
    cluster.advance(2000)
    metrics = ActorMetrics()
    measure(leader, metrics, lambda _member: True)
    active = {member: f'etcd_network_active_peers{{Local="1",Remote="{member}"}}' for member in (2, 3)}
    assert [metrics.gauges[key] for key in active.values()] == [1, 1]

    cluster.isolate(3)
    cluster.advance(3000)
    for _ in range(2):
        measure(leader, metrics, lambda _member: True)

    assert [metrics.gauges[key] for key in active.values()] == [1, 0]
    counters = {name: count for name, count in metrics.counters.items() if "disconnected" in name}
    assert counters == {'etcd_network_disconnected_peers_total{Local="1",Remote="3"}': 1}
    assert metrics.gauges['etcd_network_known_peers{Local="1",Remote="3"}'] == 1


def test_member_without_others_knows_itself() -> None:
    """Its page has the metric of etcd, and no member is counted as disconnected."""
    metrics = ActorMetrics()
    measure(CoreCluster(1, config=RaftConfig()).elect(1).core, metrics, lambda _member: True)
    peers = {name: value for name, value in metrics.gauges.items() if name.startswith("etcd_network")}
    assert peers == {'etcd_network_known_peers{Local="1",Remote="1"}': 1}


def test_snapshot_transfers_are_counted_by_result() -> None:
    metrics = ActorMetrics()
    sent = SnapshotTransferMetrics(Direction.SENT, MemberId(0x1F), Millis(1000), metrics)
    assert metrics.gauges == {'etcd_network_snapshot_send_inflights_total{To="1f"}': 1}
    sent.ended(Millis(3000), succeeded=False)
    SnapshotTransferMetrics(Direction.RECEIVED, MemberId(0x2A), Millis(1000), metrics).ended(
        Millis(3500), succeeded=True
    )

    assert set(metrics.gauges.values()) == {0}
    assert metrics.counters == {
        'etcd_network_snapshot_send_failures{To="1f"}': 1,
        'etcd_network_snapshot_receive_success{From="2a"}': 1,
    }
    assert metrics.sums == {
        'etcd_network_snapshot_receive_total_duration_seconds{From="2a"}': 2.5,
        "etcd_snap_db_save_total_duration_seconds": 2.5,
    }
