"""What changed at a member between two readings of its metrics: rates, latencies and sizes."""

from collections.abc import Mapping
from typing import Any, Final

from dashboard.health.metrics_scraping import Labels, Metrics

RATES: Final = {
    "puts": "etcd_mvcc_put_total",
    "deletes": "etcd_mvcc_delete_total",
    "txns": "etcd_mvcc_txn_total",
    "ranges": "etcd_mvcc_range_total",
    "wal_bytes": "etcd_disk_wal_write_bytes_total",
}
"""Counters whose increase per second is shown."""
GAUGES: Final = {
    "size": "etcd_mvcc_db_total_size_in_bytes",
    "in_use": "etcd_mvcc_db_total_size_in_use_in_bytes",
    "quota": "etcd_server_quota_backend_bytes",
    "keys": "etcd_debugging_mvcc_keys_total",
    "is_leader": "etcd_server_is_leader",
    "has_leader": "etcd_server_has_leader",
    "watchers": "etcd_debugging_mvcc_watcher_total",
    "slow_watchers": "etcd_debugging_mvcc_slow_watcher_total",
    "memory": "process_resident_memory_bytes",
    "open_files": "process_open_fds",
    "max_files": "process_max_fds",
}
FSYNC: Final = "etcd_disk_wal_fsync_duration_seconds_bucket"
HANDLING: Final = "grpc_server_handling_seconds_bucket"
HANDLED: Final = "grpc_server_handled_total"
ALARMS: Final = "etcd_debugging_server_alarms"
WANTED: Final = frozenset({*RATES.values(), *GAUGES.values(), FSYNC, HANDLING, HANDLED, ALARMS})

Buckets = Mapping[float, float]
"""The number of observations up to each bound."""


def make_point(before: Metrics, now: Metrics, seconds: float) -> dict[str, Any]:
    """Return the state of a member, as JSON."""
    point: dict[str, Any] = {name: _sum(now.get(metric, {})) for name, metric in GAUGES.items()}
    for name, metric in RATES.items():
        point[name] = round(max(0.0, _sum(now.get(metric, {})) - _sum(before.get(metric, {}))) / seconds, 2)
    fsyncs = _increase(before.get(FSYNC, {}), now.get(FSYNC, {})).get("", {})
    point["fsync_p50"], point["fsync_p99"] = quantile(fsyncs, 0.5), quantile(fsyncs, 0.99)
    point["methods"] = _methods(before, now, seconds)
    point["alarms"] = [dict(labels) for labels in now.get(ALARMS, {})]
    return point


def _sum(series: Mapping[Labels, float]) -> float:
    return sum(series.values())


def _methods(before: Metrics, now: Metrics, seconds: float) -> dict[str, dict[str, float | None]]:
    """Return rate, latencies and failures of the gRPC methods that were called."""
    methods = {}
    for name, buckets in _increase(before.get(HANDLING, {}), now.get(HANDLING, {})).items():
        count = max(buckets.values())
        if count > 0:
            p50, p99 = quantile(buckets, 0.5), quantile(buckets, 0.99)
            methods[name] = {"rate": round(count / seconds, 2), "p50": p50, "p99": p99, "failures": 0.0}
    old = before.get(HANDLED, {})
    for labels, value in now.get(HANDLED, {}).items():
        named = dict(labels)
        method = methods.get(named.get("grpc_method", ""))
        if method is not None and named.get("grpc_code") != "OK":
            method["failures"] = round((method["failures"] or 0) + (value - old.get(labels, 0)) / seconds, 2)
    return methods


def _increase(before: Mapping[Labels, float], now: Mapping[Labels, float]) -> dict[str, dict[float, float]]:
    """Return the new observations of a histogram, by method if it has methods."""
    found: dict[str, dict[float, float]] = {}
    for labels, value in now.items():
        named = dict(labels)
        buckets = found.setdefault(named.get("grpc_method", ""), {})
        bound = float(named["le"])
        buckets[bound] = buckets.get(bound, 0) + max(0.0, value - before.get(labels, 0))
    return found


def quantile(buckets: Buckets, share: float) -> float | None:
    """Return the value that this share of the observations does not exceed, estimated within its bucket.

    None if there are no observations.
    """
    total = max(buckets.values(), default=0)
    if not total:
        return None
    lower = count_below = 0.0
    for bound in sorted(buckets):
        count = buckets[bound]
        if count >= share * total:
            if bound == float("inf"):
                return lower
            part = (share * total - count_below) / (count - count_below)
            return round(lower + (bound - lower) * part, 6)
        lower, count_below = bound, count
    return lower
