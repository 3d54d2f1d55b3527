"""What changed at a member between two readings of its metrics: rates, latencies and sizes."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from actd import Metrics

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
    "quota": "etcd_server_quota_backend_bytes",
    "keys": "etcd_debugging_mvcc_keys_total",
    "is_leader": "etcd_server_is_leader",
    "watchers": "etcd_debugging_mvcc_watcher_total",
    "memory": "process_resident_memory_bytes",
}
FSYNC: Final = "etcd_disk_wal_fsync_duration_seconds_bucket"
HANDLING: Final = "grpc_server_handling_seconds_bucket"
HANDLED: Final = "grpc_server_handled_total"

Buckets = Mapping[float, float]
"""The number of observations up to each bound."""


def make_point(before: Metrics, now: Metrics, seconds: float) -> dict[str, Any]:
    """Return the state of a member, as JSON."""
    point: dict[str, Any] = {name: now.value(metric) or 0 for name, metric in GAUGES.items()}
    for name, metric in RATES.items():
        point[name] = round(sum(increase for _, increase in _increases(before, now, metric)) / seconds, 2)
    point["fsync_p99"] = quantile(_buckets(before, now, FSYNC).get("", {}), 0.99)
    point["methods"] = _methods(before, now, seconds)
    return point


def _increases(before: Metrics, now: Metrics, metric: str) -> Iterator[tuple[dict[str, str], float]]:
    """Yield the labels and the increase of each sample of a counter. After a restart it is 0."""
    old = {tuple(sample.labels.items()): sample.value for sample in before.get(metric, ())}
    for sample in now.get(metric, ()):
        yield sample.labels, max(0.0, sample.value - old.get(tuple(sample.labels.items()), 0))


def _methods(before: Metrics, now: Metrics, seconds: float) -> dict[str, dict[str, Any]]:
    """Return rate, failures and latencies of the gRPC methods that were called. etcd has no latencies by default."""
    methods: dict[str, dict[str, Any]] = {}
    latencies = _buckets(before, now, HANDLING)
    for labels, increase in _increases(before, now, HANDLED):
        if increase:
            name = labels.get("grpc_method", "")
            p50, p99 = (quantile(latencies.get(name, {}), share) for share in (0.5, 0.99))
            method = methods.setdefault(name, {"rate": 0.0, "failures": 0.0, "p50": p50, "p99": p99})
            method["rate"] += increase / seconds
            method["failures"] += 0 if labels.get("grpc_code") in ("OK", "Canceled") else increase / seconds
    return methods


def _buckets(before: Metrics, now: Metrics, metric: str) -> dict[str, dict[float, float]]:
    """Return the new observations of a histogram, by method if it has methods."""
    found: dict[str, dict[float, float]] = {}
    for labels, increase in _increases(before, now, metric):
        buckets = found.setdefault(labels.get("grpc_method", ""), {})
        bound = float(labels["le"])
        buckets[bound] = buckets.get(bound, 0) + increase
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
