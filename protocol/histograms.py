"""Histogram bounds by metric name, shared by the actors that count and the gateway that prints.

Metrics with the same meaning as in etcd have etcd's names.
"""

from typing import Final


def _doubling(first: float, count: int) -> tuple[float, ...]:
    return tuple(first * 2**step for step in range(count))


HISTOGRAM_BOUNDS: Final[dict[str, tuple[float, ...]]] = {
    "etcd_disk_wal_fsync_duration_seconds": _doubling(0.001, 14),
    "etcd_disk_wal_write_duration_seconds": _doubling(0.001, 14),
    "etcd_disk_backend_commit_duration_seconds": _doubling(0.001, 14),
    "etcd_disk_backend_snapshot_duration_seconds": _doubling(0.01, 17),
    "etcd_disk_backend_defrag_duration_seconds": _doubling(0.1, 13),
    "etcd_network_peer_round_trip_time_seconds": _doubling(0.0001, 16),
    "etcd_network_snapshot_send_total_duration_seconds": _doubling(0.1, 10),
    "etcd_network_snapshot_receive_total_duration_seconds": _doubling(0.1, 10),
    "etcd_snap_db_save_total_duration_seconds": _doubling(0.1, 10),
    "etcd_server_apply_duration_seconds": _doubling(0.0001, 20),
    "etcd_server_range_duration_seconds": _doubling(0.0001, 20),
    "etcd_server_request_duration_seconds": _doubling(0.001, 14),
    "grpc_server_handling_seconds": (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10),
    "etcd_mvcc_hash_duration_seconds": _doubling(0.01, 15),
    "etcd_mvcc_hash_rev_duration_seconds": _doubling(0.01, 15),
    "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds": _doubling(1, 13),
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds": _doubling(100, 14),
    "etcd_debugging_lease_ttl_total": _doubling(1, 24),
    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds": _doubling(0.5, 14),
    "etcd_snap_fsync_duration_seconds": _doubling(0.001, 14),
    "etcd_snap_db_fsync_duration_seconds": _doubling(0.001, 14),
    "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds": _doubling(0.001, 14),
    **{
        f"etcd_debugging_{name}_duration_seconds": _doubling(0.001, 14)
        for name in (
            "disk_backend_commit_rebalance",
            "disk_backend_commit_spill",
            "disk_backend_commit_write",
            "server_watch_send_loop_watch_stream",
            "server_watch_send_loop_control_stream",
            "server_watch_send_loop_progress",
            "snap_save_marshalling",
            "snap_save_total",
        )
    },
}
"""Upper bounds, in seconds unless the name has another unit. A last bucket without bound follows."""
