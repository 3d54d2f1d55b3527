"""The metrics of a store, under etcd's names."""

from typing import Final

from actors.applier.lessor import Lessor
from actors.applier.maintenance import Defragmentation
from actors.applier.reads import ReadQueue
from actors.runtime.actor import ActorMetrics
from protocol.documents.status import DoubtfulTimes
from storage.alarms import alarm_name
from storage.engine.engine import APPLY
from storage.mvcc.stamps import OPEN, last_doubt
from storage.mvcc.status import BASE_BYTES
from storage.mvcc.store import MvccStore

SLOW_APPLY_S: Final = 0.1
"""etcd's default of --warning-apply-duration."""
_ALARM: Final = "etcd_debugging_server_alarms{"


def measure_store(
    store: MvccStore, lessor: Lessor, reads: ReadQueue, defragmentation: Defragmentation, metrics: ActorMetrics
) -> None:
    counters, gauges = metrics.counters, metrics.gauges
    for name in ("put", "delete", "txn"):
        counters[f"etcd_mvcc_{name}_total"] = store.counters[name]
    counters["etcd_mvcc_delete_total"] += store.leases.counters["deletes"]
    counters["etcd_debugging_mvcc_db_compaction_keys_total"] = store.counters["compacted_revisions"]
    counters.update(store.v2.counters)
    metrics.status.doubt = None
    if store.doubts and (doubt := last_doubt(store.engine)) is not None:
        until = 0 if doubt.until_ms == OPEN else doubt.until_ms // 1000
        metrics.status.doubt = DoubtfulTimes(first=doubt.first, last=min(doubt.last, store.revision), until_time=until)
    leases = store.leases
    for name, counter in (
        ("lease_granted", "granted"),
        ("lease_revoked", "revoked"),
        ("server_lease_expired", "expired"),
    ):
        counters[f"etcd_debugging_{name}_total"] = leases.counters[counter]
    counters["etcd_debugging_lease_renewed_total"] = lessor.renewed
    for ttl_s in leases.take_ttls():
        metrics.observe("etcd_debugging_lease_ttl_total", ttl_s)
    _measure_work(store, metrics)
    gauges["etcd_server_proposals_applied_total"] = store.applied
    gauges["etcd_debugging_mvcc_current_revision"] = store.revision
    gauges["etcd_debugging_mvcc_compact_revision"] = store.compacted
    gauges["etcd_debugging_mvcc_keys_total"] = store.keys.total
    gauges["etcd_debugging_mvcc_total_put_size_in_bytes"] = store.put_bytes
    gauges["etcd_debugging_auth_revision"] = store.auth.revision
    gauges["etcd_mvcc_db_total_size_in_bytes"] = BASE_BYTES + store.size
    gauges["etcd_mvcc_db_total_size_in_use_in_bytes"] = BASE_BYTES + store.size_in_use
    gauges["etcd_mvcc_db_open_read_transactions"] = reads.in_progress
    gauges["etcd_disk_defrag_inflight"] = int(defragmentation.is_running)


def _measure_work(store: MvccStore, metrics: ActorMetrics) -> None:
    """Update the histograms of durations, and the alarms."""
    for name, seconds, times in store.engine.timings.take():
        metrics.observe(name, seconds, times)
        if name == APPLY and seconds > SLOW_APPLY_S:
            metrics.count("etcd_server_slow_apply_total", times)
    gauges = metrics.gauges
    # A disarmed alarm stays on the page with the value 0, so that a graph shows its end.
    for key in gauges:
        if key.startswith(_ALARM):
            gauges[key] = 0
    for kind, member in store.alarms.raised:
        gauges[f'{_ALARM}server_id="{member:x}",alarm_type="{alarm_name(kind)}"}}'] = 1
