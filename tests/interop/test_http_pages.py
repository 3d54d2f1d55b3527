"""The HTTP pages of a real node for probes and Prometheus, with and without a quorum, and while actors die."""

import http.client
import json
import os
import signal
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import closing
from functools import partial

import psutil
import pytest
from clusters import RESTART_GROUP, Cluster, wait_until
from grpc_endpoint import GrpcEndpoint
from prometheus_client.parser import text_string_to_metric_families

from protocol.protobuf import rpc_pb2 as rpc

pytestmark = [pytest.mark.processes, pytest.mark.slow]
COUNTED = ("counter", "histogram")
METRICS_OF_ETCD = """
etcd_cluster_version etcd_debugging_auth_revision etcd_debugging_disk_backend_commit_rebalance_duration_seconds
etcd_debugging_disk_backend_commit_spill_duration_seconds etcd_debugging_disk_backend_commit_write_duration_seconds
etcd_debugging_lease_granted_total etcd_debugging_lease_renewed_total etcd_debugging_lease_revoked_total
etcd_debugging_lease_ttl_total etcd_debugging_mvcc_compact_revision etcd_debugging_mvcc_current_revision
etcd_debugging_mvcc_db_compaction_keys_total etcd_debugging_mvcc_db_compaction_last
etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds
etcd_debugging_mvcc_db_compaction_total_duration_milliseconds etcd_debugging_mvcc_events_total
etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds etcd_debugging_mvcc_keys_total
etcd_debugging_mvcc_pending_events_total etcd_debugging_mvcc_slow_watcher_total
etcd_debugging_mvcc_total_put_size_in_bytes etcd_debugging_mvcc_watch_stream_total etcd_debugging_mvcc_watcher_total
etcd_debugging_server_lease_expired_total etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds
etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds
etcd_debugging_server_watch_send_loop_control_stream_duration_seconds
etcd_debugging_server_watch_send_loop_progress_duration_seconds etcd_debugging_snap_save_marshalling_duration_seconds
etcd_debugging_snap_save_total_duration_seconds etcd_debugging_store_expires_total
etcd_debugging_store_watch_requests_total etcd_debugging_store_watchers etcd_disk_backend_commit_duration_seconds
etcd_disk_backend_defrag_duration_seconds etcd_disk_backend_snapshot_duration_seconds etcd_disk_defrag_inflight
etcd_disk_wal_fsync_duration_seconds etcd_disk_wal_write_bytes_total etcd_disk_wal_write_duration_seconds
etcd_grpc_proxy_cache_hits_total etcd_grpc_proxy_cache_keys_total etcd_grpc_proxy_cache_misses_total
etcd_grpc_proxy_events_coalescing_total etcd_grpc_proxy_watchers_coalescing_total etcd_mvcc_db_open_read_transactions
etcd_mvcc_db_total_size_in_bytes etcd_mvcc_db_total_size_in_use_in_bytes etcd_mvcc_delete_total
etcd_mvcc_hash_duration_seconds etcd_mvcc_hash_rev_duration_seconds etcd_mvcc_put_total etcd_mvcc_range_total
etcd_mvcc_txn_total etcd_network_client_grpc_received_bytes_total etcd_network_client_grpc_sent_bytes_total
etcd_server_apply_duration_seconds etcd_server_client_requests_total etcd_server_feature_enabled etcd_server_go_version
etcd_server_has_leader etcd_server_health_failures etcd_server_health_success etcd_server_heartbeat_send_failures_total
etcd_server_id etcd_server_is_leader etcd_server_is_learner etcd_server_leader_changes_seen_total
etcd_server_learner_promote_successes etcd_server_proposals_applied_total etcd_server_proposals_committed_total
etcd_server_proposals_failed_total etcd_server_proposals_pending etcd_server_quota_backend_bytes
etcd_server_range_duration_seconds etcd_server_read_indexes_failed_total etcd_server_request_duration_seconds
etcd_server_slow_apply_total etcd_server_slow_read_indexes_total etcd_server_snapshot_apply_in_progress_total
etcd_server_version etcd_snap_db_fsync_duration_seconds etcd_snap_db_save_total_duration_seconds
etcd_snap_fsync_duration_seconds grpc_server_handled_total grpc_server_handling_seconds grpc_server_msg_received_total
grpc_server_msg_sent_total grpc_server_started_total os_fd_limit os_fd_used promhttp_metric_handler_requests_in_flight
promhttp_metric_handler_requests_total
"""
WORK_WITH_DURATIONS = (
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_disk_backend_defrag_duration_seconds",
    "etcd_disk_wal_write_duration_seconds",
    "etcd_mvcc_hash_duration_seconds",
    "etcd_mvcc_hash_rev_duration_seconds",
    "etcd_server_apply_duration_seconds",
    "etcd_server_range_duration_seconds",
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
)
Counters = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def page(cluster: Cluster, path: str, node: str = "n1") -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://{cluster.client_address(node)}{path}", timeout=20) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def counters(cluster: Cluster, node: str = "n1") -> Counters:
    """Return all counters and histogram buckets of a node by name and labels."""
    status, text = page(cluster, "/metrics", node)
    assert status == 200
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        if family.type in COUNTED
        for sample in family.samples
        if not sample.name.endswith("_created")
    }


def put_total(found: Counters) -> float:
    """Return the number of applied puts from a node's metrics."""
    return found["etcd_mvcc_put_total", ()]


def test_pages_of_node_with_quorum_report_health(shared_cluster: Cluster) -> None:
    """The pages have the same contents as etcd's."""
    assert json.loads(page(shared_cluster, "/version")[1]).keys() == {"etcdserver", "etcdcluster", "storage"}
    assert page(shared_cluster, "/health") == (200, '{"health":"true","reason":""}')
    assert page(shared_cluster, "/health?serializable=true") == (200, '{"health":"true","reason":""}')
    assert page(shared_cluster, "/livez") == (200, "ok\n")
    assert page(shared_cluster, "/readyz") == (200, "ok\n")

    def has_applied_all() -> bool:
        raft = json.loads(page(shared_cluster, "/debug/vars")[1])["raft.status"]
        return bool(raft["applied"] == raft["commit"] > 0)

    wait_until(has_applied_all, 30, "all committed entries are applied")
    status, text = page(shared_cluster, "/readyz?verbose")
    assert status == 200
    assert "[+]linearizable_read ok" in text


def test_base_url_with_slash_at_its_end_works(shared_cluster: Cluster) -> None:
    """The client follows the redirection, which also keeps its request."""
    assert page(shared_cluster, "//health") == page(shared_cluster, "/health")
    body = {"key": "YQ=="}
    address = shared_cluster.client_address("n1")
    connection = http.client.HTTPConnection(address, timeout=20)
    connection.request("POST", "//v3/kv/range", json.dumps(body))
    response = connection.getresponse()
    assert (response.status, response.getheader("Location")) == (307, "/v3/kv/range")
    connection.close()


def test_metrics_page_has_all_metrics_of_etcd(make_cluster: Callable[..., Cluster]) -> None:
    """Only the metrics of Go's runtime are missing; the histograms have values after a few requests."""
    cluster = make_cluster(1)
    cluster.start()
    endpoint = GrpcEndpoint(cluster.client_address("n1"))
    for request in (
        *(rpc.PutRequest(key=b"k", value=b"%d" % number) for number in range(3)),
        rpc.RangeRequest(key=b"k"),
        rpc.CompactionRequest(revision=3, physical=True),
        rpc.HashRequest(),
        rpc.HashKVRequest(),
        rpc.DefragmentRequest(),
    ):
        assert endpoint.answer(request)[0] == "OK", request
    endpoint.channel.close()

    def read() -> dict[str, float]:
        text = page(cluster, "/metrics")[1]
        samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
        return {sample.name: sample.value for sample in samples if "le" not in sample.labels}

    shown: dict[str, float] = {}

    def all_have_reported() -> bool:
        """Return whether all actors have reported their metrics, which each one does once a second."""
        shown.update(read())
        applied, committed = (shown.get(f"etcd_server_proposals_{what}_total", 0) for what in ("applied", "committed"))
        return applied == committed > 0 and all(shown.get(f"{name}_count", 0) >= 1 for name in WORK_WITH_DURATIONS)

    wait_until(all_have_reported, 30, "all actors have reported")
    assert not set(METRICS_OF_ETCD.split()) - {name.removesuffix("_count") for name in shown}
    assert shown["etcd_disk_backend_defrag_duration_seconds_count"] == 1
    assert shown["etcd_debugging_mvcc_total_put_size_in_bytes"] > 0


def test_metrics_page_counts_requests_that_were_just_answered(shared_cluster: Cluster) -> None:
    """As in etcd, deletes that find no key and the operations of txns count; so do the keys of a revoked lease."""
    endpoint = GrpcEndpoint(shared_cluster.client_address("n2"))
    put = rpc.PutRequest(key=b"counted", lease=7)
    delete = rpc.DeleteRangeRequest(key=b"none")
    txn = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put), rpc.RequestOp(request_delete_range=delete)])
    before = counters(shared_cluster, "n2")
    for request, puts, deletes in (
        (rpc.LeaseGrantRequest(ID=7, TTL=600), 0, 0),
        (rpc.PutRequest(key=b"k"), 1, 0),
        (put, 1, 0),
        (delete, 0, 1),
        (txn, 1, 1),
        (rpc.LeaseRevokeRequest(ID=7), 0, 1),
    ):
        assert endpoint.answer(request)[0] == "OK"
        after = counters(shared_cluster, "n2")
        counted = [after[name, ()] - before[name, ()] for name in ("etcd_mvcc_put_total", "etcd_mvcc_delete_total")]
        assert counted == [puts, deletes], request
        before = after
    endpoint.channel.close()


def test_pages_of_node_without_quorum_report_failure(make_cluster: Callable[..., Cluster]) -> None:
    """The node is neither healthy nor ready, but alive, and serves serializable reads."""
    cluster = make_cluster()
    cluster.start()
    alone = cluster.names[0]
    for name in cluster.names[1:]:
        pid = cluster.pid("gateway", name)
        assert pid is not None
        # The supervisor is the parent of the actors; they end without it.
        supervisor = psutil.Process(pid).ppid()
        os.kill(supervisor, signal.SIGKILL)
    wait_until(lambda: page(cluster, "/health", alone)[0] == 503, 30, "the node reports the missing quorum")
    assert json.loads(page(cluster, "/health", alone)[1])["health"] == "false"
    assert page(cluster, "/health?serializable=true", alone) == (200, '{"health":"true","reason":""}')
    assert page(cluster, "/livez", alone) == (200, "ok\n")
    status, text = page(cluster, "/readyz", alone)
    assert status == 503
    assert "[-]linearizable_read failed" in text
    assert "[+]serializable_read ok" in text


@pytest.mark.long
def test_counters_do_not_decrease_when_an_actor_dies(make_cluster: Callable[..., Cluster]) -> None:
    """The raft, wal and applier processes die one after another; the counters continue."""
    cluster = make_cluster(1)
    cluster.start()
    written = 0

    def write() -> None:
        nonlocal written
        with cluster.client() as client:
            for _ in range(50):
                client.put("k", "v")
        written += 50

    last: Counters = {}

    def read() -> Counters:
        nonlocal last
        now = counters(cluster)
        decreased = {key: (last[key], now.get(key)) for key in last if now.get(key, -1) < last[key]}
        assert not decreased, f"counters fell: {decreased}"
        last = now
        return now

    write()
    wait_until(lambda: put_total(read()) >= written, 20, "the puts are counted")
    for actor in RESTART_GROUP:
        before = put_total(read())
        dead = cluster.kill(actor, "n1")
        wait_until(lambda dead=dead, actor=actor: read() and cluster.pid(actor, "n1") not in (None, dead), 30)
        cluster.await_serving("n1")
        write()
        wait_until(
            lambda before=before: put_total(read()) >= before + 50, 20, f"puts are counted after {actor}'s death"
        )


@pytest.mark.long
def test_metrics_show_an_outage_and_no_outage_before(make_cluster: Callable[..., Cluster]) -> None:
    """All members see each other. Later, each write that its client gives up is a cancelled call and a failed proposal.

    etcd's alerts are built on these metrics.
    """
    cluster = make_cluster()
    cluster.start_separately()
    alone, *others = sorted(cluster.names, key=cluster.await_leader().__eq__)

    def total(name: str, *labels: str, node: str = alone) -> float:
        lines = [line for line in page(cluster, "/metrics", node)[1].splitlines() if line.startswith(name)]
        return sum(float(line.split()[-1]) for line in lines if all(label in line for label in labels))

    def active_peers() -> list[float]:
        return [total("etcd_network_active_peers", node=name) for name in cluster.names]

    wait_until(lambda: active_peers() == [2, 2, 2], 30, lambda: f"active peers: {active_peers()}")
    failed_before = total("etcd_server_proposals_failed_total")
    for name in others:
        cluster.kill_node(name)
    wait_until(lambda: not total("etcd_network_active_peers"), 30, "the follower has lost both members")
    wait_until(lambda: not total("etcd_server_has_leader"), 30, "the follower has no leader")
    endpoint = GrpcEndpoint(cluster.client_address(alone))
    calls = [endpoint.ask(request) for request in (rpc.PutRequest(key=b"k"), rpc.RangeRequest(key=b"k"))]
    with closing(http.client.HTTPConnection(cluster.client_address(alone))) as connection:
        connection.request("POST", "/v3/kv/deleterange", '{"key":"aw=="}')
        wait_until(lambda: total("grpc_server_started_total", '"DeleteRange"'), 30, "the JSON call has arrived")
    wait_until(lambda: total("grpc_server_started_total", '"Range"'), 30, "the gRPC calls have arrived")
    for call in calls:
        call.cancel()
    for method in ('"Put"', '"Range"', '"DeleteRange"'):
        ended = partial(total, "grpc_server_handling_seconds_count", method)
        wait_until(ended, 30, f"{method} is in the histogram")
        # On a busy machine the member's timeout can come first.
        counts = [total("grpc_server_handled_total", method, code) for code in ('"Canceled"', '"Unavailable"')]
        assert (sum(counts), ended()) == (1, 1)
    assert total("etcd_server_proposals_failed_total") >= failed_before + 2
