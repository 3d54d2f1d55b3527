"""The `/metrics` page: the sum of the metrics that all actors of the node report.

`DESCRIPTIONS` has the kind and the help text of each metric, and `docs/reference/metrics.md` is generated from it.
Names are etcd's where the meaning is the same.

Invariants:
* a counter is the sum over all incarnations of an actor, so that a restart never decreases it;
* reports of earlier incarnations are ignored;
* metrics without labels in `DESCRIPTIONS` are present from the first scrape.
"""

import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from prometheus_client import generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from actors.runtime.actor import ActorMetrics, Distribution, Sample
from protocol.documents.status import MemberStatus
from protocol.histograms import HISTOGRAM_BOUNDS
from protocol.messages.lifecycle import MetricsReported

LABELLED_SERIES_MAX: Final = 10_000
"""The limit of series in one report; a larger report is an error and is ignored."""
PIECE_LINES: Final = 50
"""About 0.5 ms; the whole page takes 20."""
_Series = tuple[dict[str, str], float | Distribution]
_COMPACTED: Final = "etcd_debugging_mvcc_compact_revision"
_KEY: Final = re.compile(r"([a-zA-Z_:][a-zA-Z0-9_:]*)(?:\{(.*)\})?", re.DOTALL)
_LABEL: Final = re.compile(r'([a-zA-Z_][a-zA-Z0-9_]*)="((?:[^"\\]|\\.)*)",?')


class Description(NamedTuple):
    """The description of one metric."""

    kind: str
    """`counter`, `gauge` or `histogram`."""
    help: str
    from_start: bool = True
    """Whether the page shows it as zero before it is first reported; only for metrics without labels."""
    always_zero: bool = False
    """Whether it is always zero because actd has no equivalent; dashboards and tests can expect it."""


_C: Final = "counter"
_G: Final = "gauge"
_H: Final = "histogram"
_ALWAYS_ZERO: Final = (
    (_H, "etcd_debugging_disk_backend_commit_rebalance_duration_seconds"),
    (_H, "etcd_debugging_disk_backend_commit_spill_duration_seconds"),
    (_H, "etcd_debugging_disk_backend_commit_write_duration_seconds"),
    (_H, "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds"),
    (_G, "etcd_debugging_mvcc_pending_events_total"),
    (_H, "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds"),
    (_H, "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds"),
    (_H, "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds"),
    (_H, "etcd_debugging_server_watch_send_loop_progress_duration_seconds"),
    (_H, "etcd_debugging_snap_save_marshalling_duration_seconds"),
    (_H, "etcd_debugging_snap_save_total_duration_seconds"),
    (_H, "etcd_snap_fsync_duration_seconds"),
    (_H, "etcd_snap_db_fsync_duration_seconds"),
    (_G, "etcd_grpc_proxy_cache_hits_total"),
    (_G, "etcd_grpc_proxy_cache_keys_total"),
    (_G, "etcd_grpc_proxy_cache_misses_total"),
    (_C, "etcd_grpc_proxy_events_coalescing_total"),
    (_G, "etcd_grpc_proxy_watchers_coalescing_total"),
)
"""Metrics of bbolt's pages, the index in memory, event queues, files of etcd 2, and etcd's proxy."""
DESCRIPTIONS: Final[dict[str, Description]] = {
    "etcd_server_has_leader": Description(_G, "Whether a leader is known: 1 is yes."),
    "etcd_server_is_leader": Description(_G, "Whether this member leads: 1 is yes."),
    "etcd_server_is_learner": Description(_G, "Whether this member is a learner: 1 is yes."),
    "etcd_server_id": Description(_G, "The member's id, in hex, as a label.", from_start=False),
    "etcd_server_version": Description(_G, "The version of etcd whose API is served.", from_start=False),
    "etcd_cluster_version": Description(_G, "The version that the whole cluster serves.", from_start=False),
    "actd_build_info": Description(
        _G, "Release and commit of this member, and the newest cluster version that it reads.", from_start=False
    ),
    "actd_cluster_version_info": Description(
        _G, "The cluster version of actd, and whether the operator holds it.", from_start=False
    ),
    "actd_spare_info": Description(_G, "The learners that are marked as spares.", from_start=False),
    "actd_behind_log_info": Description(
        _G, "At the leader: members that need entries which it has cut.", from_start=False
    ),
    "actd_joining_info": Description(_G, "Members that are listed as voters, but do not vote yet.", from_start=False),
    "etcd_server_leader_changes_seen_total": Description(_C, "Leader changes this member has seen."),
    "etcd_server_proposals_committed_total": Description(_G, "The last committed raft index."),
    "etcd_server_proposals_applied_total": Description(_G, "The last applied raft index."),
    "etcd_server_proposals_pending": Description(_G, "Proposals waiting to be committed."),
    "etcd_server_proposals_failed_total": Description(
        _C, "Writes that timed out, were cancelled or failed before they were applied."
    ),
    "etcd_server_read_indexes_failed_total": Description(_C, "Read index rounds that failed."),
    "etcd_server_slow_read_indexes_total": Description(_C, "Linearizable reads that waited more than 0.5 s."),
    "etcd_server_slow_apply_total": Description(_C, "Log entries that took more than 0.1 s to apply."),
    "etcd_server_apply_duration_seconds": Description(
        _H, "Time to apply a log entry, which contains many requests.", from_start=False
    ),
    "etcd_server_range_duration_seconds": Description(_H, "Duration of reads from the store.", from_start=False),
    "etcd_server_request_duration_seconds": Description(
        _H, "Duration of gRPC requests, by type and success.", from_start=False
    ),
    "etcd_server_client_requests_total": Description(
        _C, "gRPC calls and streams, by version of the client library.", from_start=False
    ),
    "etcd_server_feature_enabled": Description(_G, "Feature gates of etcd: 1 is enabled.", from_start=False),
    "etcd_server_go_version": Description(_G, "What the server runs on, as a label.", from_start=False),
    "etcd_server_heartbeat_send_failures_total": Description(_C, "Heartbeats that this leader sent late."),
    "etcd_server_learner_promote_successes": Description(_C, "Learners promoted at the request of this member."),
    "etcd_server_learner_promote_failures": Description(_C, "Promotions refused, by reason.", from_start=False),
    "etcd_server_snapshot_apply_in_progress_total": Description(_G, "Whether a snapshot is being installed."),
    "etcd_server_health_success": Description(_C, "Health checks that succeeded."),
    "etcd_server_health_failures": Description(_C, "Health checks that failed."),
    "etcd_server_healthcheck": Description(_G, "Result of the last check of each kind.", from_start=False),
    "etcd_server_healthchecks_total": Description(_C, "Health checks by kind and result.", from_start=False),
    "etcd_server_quota_backend_bytes": Description(_G, "The logical size at which writes are refused."),
    "actd_requests_refused_total": Description(
        _C, "Requests that were refused as too many, by the address of their `client`.", from_start=False
    ),
    "actd_internal_errors_total": Description(
        _C, "Requests and connections that failed because of a bug in actd. The log has the tracebacks."
    ),
    "actd_curve_refused_total": Description(
        _C, "Refused CURVE handshakes of ZeroMQ clients, by reason.", from_start=False
    ),
    "actd_repair_info": Description(
        _G,
        "Unix time of this member's last repair; the labels have its cause, its state and the kept data.",
        from_start=False,
    ),
    "actd_repair_awaited_info": Description(
        _G, "1 for each member that `actd recover` has removed, until it returns or is given up.", from_start=False
    ),
    "actd_repair_lost_disk_info": Description(
        _G, "1 for each voter that was repaired from an empty directory within the last hour.", from_start=False
    ),
    "actd_member_runs_twice": Description(_G, "1 while another node speaks to the cluster as this member."),
    "actd_rolled_back": Description(_G, "1 if this member has started on an older copy of its data directory."),
    "actd_repair_held_info": Description(
        _G, "1 for each member whose repair waits for `actdctl repair allow`. Alert if there is one.", from_start=False
    ),
    "actd_repair_waiting_info": Description(
        _G, "1 for each damaged member that has asked this one for a repair, with what it waits for.", from_start=False
    ),
    "actd_store_damaged_info": Description(
        _G, "1 while this member's store is damaged, with the cause and what its repair waits for.", from_start=False
    ),
    "actd_store_dispute_info": Description(
        _G,
        "1 for each member while it is unknown whose store is right, with its hash and the member whose copy it has.",
        from_start=False,
    ),
    "actd_store_scrub_interval_seconds": Description(_G, "Interval at which the whole store is read; 0: never."),
    "actd_store_scrub_timestamp_seconds": Description(
        _G, "Unix time at which the whole store was last read without damage; 0: not yet."
    ),
    "actd_store_undecided": Description(
        _G, "1 if this member's store has differed from another one and nobody has decided, or its memory was damaged."
    ),
    "actd_log_damaged_info": Description(_G, "1 while a damaged file of the log cannot be replaced. Alert."),
    "actd_log_deleted_info": Description(
        _G, "1 if the log's files are gone from the data directory of this running member. Alert.", from_start=False
    ),
    "actd_unshared_writes_info": Description(
        _G,
        "1 for each folder with old data that can have writes which the cluster lacks. Alert if there is one.",
        from_start=False,
    ),
    "actd_following": Description(_G, "1 while the cluster is a read-only copy: of etcd, or as a standby."),
    "actd_feeder_lag_seconds": Description(
        _G, "By how much the copy is behind its source, at the member whose feeder runs.", from_start=False
    ),
    "actd_feeder_problems": Description(
        _G, "Problems that this member's feeder has found; its log names them. Alert above 0.", from_start=False
    ),
    "actd_timeline_info": Description(
        _G, "1, with this member's timeline, what has begun it, and whether it takes part in it.", from_start=False
    ),
    "actd_timeline_vanished_info": Description(
        _G, "1 for each history that had writes of its own at a member's address, and is no longer heard. Alert on it."
    ),
    "actd_timeline_other_info": Description(
        _G, "1 for each other timeline with this cluster's id that this member hears. Alert on it.", from_start=False
    ),
    "actd_log_diverged_info": Description(
        _G, "1 for each member whose log contradicts what this one has committed. Alert on it.", from_start=False
    ),
    "actd_peer_foreign_total": Description(
        _C, "Messages that were dropped because their senders have another timeline."
    ),
    "actd_peer_distrusted_timestamp_seconds": Description(
        _G, "When a member has last refused this one's CA, because a rotation has replaced it."
    ),
    "actd_peer_other_cluster_timestamp_seconds": Description(
        _G, "Unix time at which a member with other CAs has last called this one; 0 if none has.", from_start=False
    ),
    "actd_peer_tls_failures_total": Description(
        _C, "Failed TLS handshakes with other members, by direction and reason.", from_start=False
    ),
    "actd_tls_certificate_expiry_timestamp_seconds": Description(
        _G, "Unix time at which a certificate or CA of this node ends, by listener, use and file.", from_start=False
    ),
    "actd_tls_certificate_renewal_overdue": Description(
        _G, "Whether a certificate that renews itself is in the last sixth of its life: 1 is yes."
    ),
    "actd_tls_rotation_unfinished": Description(
        _G, "Whether `actd rotate` has begun and not finished at this member: 1 is yes.", from_start=False
    ),
    "actd_tls_authorities_damaged": Description(
        _G, "Whether this member's file with the keys of the CAs is damaged: 1 is yes.", from_start=False
    ),
    "actd_tls_unrenewed_info": Description(_G, "1 for each user's folder that is not renewed.", from_start=False),
    "actd_tls_crl_next_update_timestamp_seconds": Description(
        _G, "Unix time at which a revocation list is past its date, by listener.", from_start=False
    ),
    "actd_tls_handshakes_total": Description(_C, "Successful TLS handshakes of clients."),
    "actd_tls_handshakes_failed_total": Description(
        _C, "Failed TLS handshakes of clients, by reason.", from_start=False
    ),
    "actd_tls_reloads_total": Description(_C, "Reloads of changed certificate files."),
    "actd_tls_reloads_failed_total": Description(_C, "Failed reloads of changed certificate files."),
    "actd_slow_requests_total": Description(_C, "Slow or large requests, also those without a line in the log."),
    "actd_audit_lines_lost_total": Description(_C, "Lines that a slow or failing disk has kept out of the audit log."),
    "actd_connections_refused_total": Description(_C, "Connections refused at `max_connections` or during a stop."),
    "actd_idle_connections_evicted_total": Description(_C, "Connections closed to make room for others."),
    "etcd_mvcc_db_total_size_in_bytes": Description(_G, "Logical size of the store."),
    "etcd_mvcc_db_total_size_in_use_in_bytes": Description(
        _G, "Logical size of the store without old versions that are no longer needed."
    ),
    "etcd_mvcc_range_total": Description(_C, "Ranges served."),
    "etcd_mvcc_put_total": Description(_C, "Puts applied, including those of txns."),
    "etcd_mvcc_delete_total": Description(
        _C, "Deletes applied, including those of txns and leases, and those that found no key."
    ),
    "etcd_mvcc_txn_total": Description(_C, "Transactions applied."),
    "etcd_mvcc_db_open_read_transactions": Description(_G, "Long reads in progress."),
    "etcd_mvcc_hash_duration_seconds": Description(_H, "Duration of hashes of the whole store."),
    "etcd_mvcc_hash_rev_duration_seconds": Description(_H, "Duration of hashes of the history up to a revision."),
    "etcd_debugging_mvcc_current_revision": Description(_G, "The newest revision."),
    "etcd_debugging_mvcc_compact_revision": Description(_G, "The revision up to which history was compacted."),
    "etcd_debugging_mvcc_keys_total": Description(_G, "Live keys."),
    "etcd_debugging_mvcc_total_put_size_in_bytes": Description(_G, "Bytes put since the store was opened."),
    "etcd_debugging_mvcc_events_total": Description(_C, "Events sent to watchers."),
    "etcd_debugging_mvcc_watch_stream_total": Description(_G, "Open watch streams."),
    "etcd_debugging_mvcc_watcher_total": Description(_G, "Watchers."),
    "etcd_debugging_mvcc_slow_watcher_total": Description(_G, "Watchers that have not received all events."),
    "etcd_debugging_mvcc_db_compaction_keys_total": Description(_C, "Revisions removed by compactions."),
    "etcd_debugging_mvcc_db_compaction_last": Description(_G, "Unix time of the last compaction."),
    "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds": Description(
        _H, "How long one step of a compaction delays requests."
    ),
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds": Description(_H, "Duration of compactions."),
    "etcd_debugging_auth_revision": Description(_G, "The revision of users, roles and permissions."),
    "etcd_debugging_server_alarms": Description(_G, "Alarms by member and type: 1 is active.", from_start=False),
    "etcd_debugging_store_reads_total": Description(_C, "Successful reads of the v2 API.", from_start=False),
    "etcd_debugging_store_reads_failed_total": Description(_C, "Failed reads of the v2 API.", from_start=False),
    "etcd_debugging_store_writes_total": Description(_C, "Successful changes of the v2 API.", from_start=False),
    "etcd_debugging_store_writes_failed_total": Description(_C, "Failed changes of the v2 API.", from_start=False),
    "etcd_debugging_store_expires_total": Description(_C, "Nodes of the v2 API whose time to live has ended."),
    "etcd_debugging_store_watch_requests_total": Description(_C, "Requests of the v2 API that wait for changes."),
    "etcd_debugging_store_watchers": Description(_G, "Open requests of the v2 API that wait for changes."),
    "etcd_debugging_lease_granted_total": Description(_C, "Leases granted."),
    "etcd_debugging_lease_revoked_total": Description(_C, "Leases that ended, including expired ones."),
    "etcd_debugging_lease_renewed_total": Description(_C, "Keep-alive requests that this member served as leader."),
    "etcd_debugging_lease_ttl_total": Description(_H, "Time to live of granted leases, in seconds."),
    "etcd_debugging_server_lease_expired_total": Description(_C, "Expired leases."),
    "etcd_disk_wal_fsync_duration_seconds": Description(_H, "Duration of fsync calls of the log."),
    "etcd_disk_wal_write_duration_seconds": Description(_H, "Duration of writes to the log, without fsync."),
    "etcd_disk_wal_write_bytes_total": Description(_C, "Bytes written to the log."),
    "etcd_disk_backend_commit_duration_seconds": Description(_H, "Duration of writes of one log entry to the store."),
    "etcd_disk_backend_snapshot_duration_seconds": Description(_H, "Time to copy the store for a snapshot."),
    "etcd_disk_backend_defrag_duration_seconds": Description(_H, "Duration of defragmentations."),
    "etcd_disk_defrag_inflight": Description(_G, "Whether the store is being defragmented."),
    "etcd_snap_db_save_total_duration_seconds": Description(_H, "Time to receive a snapshot from the leader."),
    "etcd_network_client_grpc_received_bytes_total": Description(_C, "Bytes of gRPC messages from clients."),
    "etcd_network_client_grpc_sent_bytes_total": Description(_C, "Bytes of gRPC messages to clients."),
    "etcd_network_peer_sent_bytes_total": Description(_C, "Bytes sent to each peer.", from_start=False),
    "etcd_network_peer_received_bytes_total": Description(_C, "Bytes received from each peer.", from_start=False),
    "etcd_network_peer_sent_failures_total": Description(_C, "Messages dropped per peer.", from_start=False),
    "etcd_network_peer_round_trip_time_seconds": Description(_H, "Heartbeat round trips.", from_start=False),
    "etcd_network_known_peers": Description(_G, "The members, including this one: always 1.", from_start=False),
    "etcd_network_active_peers": Description(
        _G,
        "Whether there is a connection to a member; on the leader, whether it has replied recently.",
        from_start=False,
    ),
    "etcd_network_disconnected_peers_total": Description(_C, "Disconnections, by member.", from_start=False),
    "etcd_network_snapshot_send_success": Description(_C, "Snapshots sent successfully, by member.", from_start=False),
    "etcd_network_snapshot_send_failures": Description(
        _C, "Snapshots not sent successfully, by member.", from_start=False
    ),
    "etcd_network_snapshot_send_inflights_total": Description(_G, "Snapshots being sent.", from_start=False),
    "etcd_network_snapshot_send_total_duration_seconds": Description(
        _H, "Time to create and send a snapshot.", from_start=False
    ),
    "etcd_network_snapshot_receive_success": Description(_C, "Snapshots received, by member.", from_start=False),
    "etcd_network_snapshot_receive_failures": Description(
        _C, "Snapshots not received completely, by member.", from_start=False
    ),
    "etcd_network_snapshot_receive_inflights_total": Description(_G, "Snapshots being received.", from_start=False),
    "etcd_network_snapshot_receive_total_duration_seconds": Description(
        _H, "Time to receive a snapshot.", from_start=False
    ),
    **{
        name: Description(_G, text, from_start=False)
        for name, text in {
            "actd_peer_silence_seconds": "Time since the last ping or reply of a member; it pings every second.",
            "actd_peer_shortest_round_trip_seconds": "The shortest of the last five round trips of pings to a member.",
            "actd_peer_clock_offset_seconds": "How far a member's clock is ahead, within half of that round trip.",
            "actd_large_deletion_keys": "Keys that the last large deletion has taken (docs/production.md).",
            "actd_large_deletion_revision": "The revision of that deletion.",
            "actd_large_deletion_timestamp_seconds": "Unix time of that deletion.",
            "actd_time_seconds": "Unix time by the clock of this machine.",
            "actd_time_jumped_timestamp_seconds": "Unix time to which the members' time has last jumped.",
            "actd_time_doubtful_revision": "The last revisions whose times are doubtful, `from` and `to`.",
            "actd_time_doubtful_until_timestamp_seconds": "Unix time since which times are sure again; 0: not yet.",
            "actd_recent_leader_changes": "Leader changes in the last ten minutes.",
            "actd_recent_fsync_seconds": "Median of the log's last syncs; absent if ten minutes had hardly any.",
            "actd_election_timeout_seconds": "The election timeout of this member.",
            "actd_auto_compaction_info": "How much history this member keeps while it leads.",
            "actd_peer_url_unlisted_info": "This node's peer URL, if that in the member list does not lead to it.",
            "actd_setup_info": "How the node is configured: `kind` is init, flags or cluster_file.",
            "actd_auth_enabled": "Whether authentication is enabled: 1 is yes.",
            "actd_auto_compaction_enabled": "Whether this member compacts the history when it leads: 1 is yes.",
            "actd_auto_disarm_nospace_enabled": "Whether this member ends its alarm NOSPACE by itself: 1 is yes.",
            "actd_backup_info": "This member's `url`, `keep`, `interval`, `recipients` and `restore_at_start`.",
            "actd_backup_interval_seconds": "The time between two uploads of the log, if it is not 1.",
            "actd_backup_lag_seconds": "For how long an applied entry has been missing in the backup. Alert above 10.",
            "actd_backup_restorable_revision": "The revisions `from` and `to` which every one can be restored.",
            "actd_backup_restorable_timestamp_seconds": "The Unix times of these two revisions.",
            "actd_backup_restorable_index": "The last entry that can be restored.",
            "actd_backup_restorable_term": "The term of that entry.",
            "actd_backup_gap_timestamp_seconds": "Unix time at which the latest gap began; it ends at `from`.",
            "actd_backup_failing": "1 for each failing task: log, copy, end, tidy, room, verify, process, check, beat.",
            "actd_backup_vanished_timestamp_seconds": "Unix time at which a leader found restorable moments gone.",
            "actd_backup_generation": "The generation that the leader writes, once it has compared it with its log.",
            "actd_backup_pauses_serving": "1 while an only voter with restore_at_start waits for the bucket.",
            "actd_backup_clock_offset_seconds": "Lead of the members' time on the bucket's, if over 2 s.",
            "actd_backup_clock_revision": "Up to here, the log has what the bucket shows of the times.",
            "actd_backup_branches": "Other generations of this cluster id, for which a restore would ask.",
            "actd_backup_lacked_generation": "An earlier generation with entries that the cluster has lost.",
            "actd_backup_verified_timestamp_seconds": "Unix time of this leader's last successful verification.",
            "actd_backup_verification_failed": "1 if the last verification has found the backup damaged.",
            "actd_disk_free_bytes": "Free space of the file system, by directory of the node.",
            "actd_disk_headroom_bytes": "Free space that puts cannot use, because deleting the keys takes it.",
            "actd_disk_size_bytes": "Size of the file system, by directory of the node.",
            "actd_exposed_port_info": "Ports that other machines reach. `security` is none, encrypted or mutual.",
        }.items()
    },
    "grpc_server_started_total": Description(_C, "RPCs started on the server.", from_start=False),
    "grpc_server_handled_total": Description(_C, "RPCs completed on the server, by code.", from_start=False),
    "grpc_server_msg_received_total": Description(_C, "Messages received from clients.", from_start=False),
    "grpc_server_msg_sent_total": Description(_C, "Messages sent to clients.", from_start=False),
    "grpc_server_handling_seconds": Description(_H, "Duration of unary gRPC calls.", from_start=False),
    "promhttp_metric_handler_requests_total": Description(_C, "Scrapes of this page, by status.", from_start=False),
    "promhttp_metric_handler_requests_in_flight": Description(_G, "Current scrapes, including this one."),
    "process_cpu_seconds_total": Description(_C, "CPU time of the node's processes together."),
    "process_resident_memory_bytes": Description(_G, "Memory of the node's processes; shared pages count once."),
    "process_virtual_memory_bytes": Description(_G, "Address space of the node's processes together."),
    "process_start_time_seconds": Description(_G, "Unix time of the node's start."),
    "process_open_fds": Description(_G, "Open descriptors of the node's processes together."),
    "process_max_fds": Description(_G, "The limit of open descriptors per process."),
    "os_fd_used": Description(_G, "Open descriptors of the node's processes together."),
    "os_fd_limit": Description(_G, "The limit of open descriptors per process."),
    **{
        name: Description(kind, "Always zero: actd has no equivalent.", always_zero=True) for kind, name in _ALWAYS_ZERO
    },
}


def parse_key(key: str) -> tuple[str, dict[str, str]]:
    """Return name and labels of a key in Prometheus text format; invalid labels are ignored."""
    match = _KEY.fullmatch(key)
    if match is None:
        return re.sub(r"[^a-zA-Z0-9_:]", "_", key) or "_", {}
    labels = {}
    for name, value in _LABEL.findall(match[2] or ""):
        labels[name] = value.replace('\\"', '"').replace("\\n", "\n").replace("\\\\", "\\")
    return match[1], labels


class MetricsPage:
    """Collects the reports of the actors, and renders their sums."""

    def __init__(self, own: ActorMetrics, collect_own: Callable[[], Iterable[Sample]] = list) -> None:
        """`own` are the metrics of the gateway's core; `collect_own` yields those of its ports at each scrape."""
        self._own = own
        self._collect_own = collect_own
        self._latest: dict[str, MetricsReported] = {}
        self._earlier_counters: dict[str, float] = {}
        self._earlier_histograms: dict[str, Distribution] = {}
        """With `_earlier_counters`, the sums of the last reports of all incarnations that have ended."""
        self._compacted_at = 0.0

    def report(self, message: MetricsReported) -> None:
        """Store the report of an actor, unless it is too large or came from an earlier incarnation."""
        last = self._latest.get(message.actor)
        size = len(message.counters) + len(message.gauges) + len(message.histograms)
        if size > LABELLED_SERIES_MAX or (last is not None and message.incarnation < last.incarnation):
            return
        self._latest[message.actor] = message
        if last is None:
            return
        if message.incarnation > last.incarnation:
            _add_counters(self._earlier_counters, last.counters)
            _add_histograms(self._earlier_histograms, last.histograms)
        elif _COMPACTED in last.gauges and last.gauges[_COMPACTED] != message.gauges.get(_COMPACTED):
            self._compacted_at = time.time()

    def counters(self) -> dict[str, float]:
        """Return the sums of the counters, by key in Prometheus text format."""
        total = dict(self._own.counters)
        for counters in (self._earlier_counters, *(report.counters for report in self._latest.values())):
            _add_counters(total, counters)
        return total

    def gauges(self) -> dict[str, float]:
        """Return the newest gauges, as `counters`."""
        latest = self._own.gauges | {"etcd_debugging_mvcc_db_compaction_last": self._compacted_at}
        for actor in sorted(self._latest):
            latest.update(self._latest[actor].gauges)
        return latest

    def status(self) -> MemberStatus:
        """Return a new status with the fields of all actors."""
        fields = self._own.status.model_dump(exclude_defaults=True)
        for actor in sorted(self._latest):
            fields |= self._latest[actor].status
        return MemberStatus.model_validate(fields)

    def histograms(self) -> dict[str, Distribution]:
        """Return the sums of the histograms, as `counters`."""
        total = {key: (self._own.sums[key], list(counts)) for key, counts in self._own.buckets.items()}
        _add_histograms(total, self._earlier_histograms)
        for report in self._latest.values():
            _add_histograms(total, report.histograms)
        return total

    def render(self, more: Iterable[Sample] = ()) -> Iterator[bytes]:
        """Yield the page in Prometheus text format, in pieces of at most about `PIECE_LINES` lines.

        The first step takes all values. `more` are further samples.
        """
        families: dict[str, tuple[str, list[_Series]]] = {}
        for kind, values in (("counter", self.counters()), ("gauge", self.gauges()), ("histogram", self.histograms())):
            for key, value in values.items():
                name, labels = parse_key(key)
                families.setdefault(name, (kind, []))[1].append((labels, value))
        for name, labels, measured in (*self._collect_own(), *more):
            kind = "histogram" if isinstance(measured, tuple) else "gauge"
            families.setdefault(name, (kind, []))[1].append((labels, measured))
        for name, described in DESCRIPTIONS.items():
            if described.from_start and name not in families:
                zero = (0.0, [0] * (len(HISTOGRAM_BOUNDS[name]) + 1)) if described.kind == "histogram" else 0
                families[name] = described.kind, [({}, zero)]
        for name, (kind, series) in families.items():
            count = 1 + PIECE_LINES // (1 + len(HISTOGRAM_BOUNDS.get(name, ())))
            for at in range(0, len(series), count):
                text = generate_latest(_Family(kind, name, series[at : at + count]))
                yield text.split(b"\n", 2)[2] if at else text  # HELP and TYPE come once


def _add_counters(total: dict[str, float], more: Mapping[str, float]) -> None:
    for key, value in more.items():
        total[key] = total.get(key, 0) + value


def _add_histograms(total: dict[str, Distribution], more: Mapping[str, tuple[float, Sequence[int]]]) -> None:
    """Add those of `more` that are known, and have as many buckets as their bounds ask for."""
    for key, (amount, counts) in more.items():
        bounds = HISTOGRAM_BOUNDS.get(key.partition("{")[0])
        if bounds is not None and len(counts) == len(bounds) + 1:
            amount_before, before = total.get(key, (0.0, [0] * len(counts)))
            total[key] = amount_before + amount, [old + new for old, new in zip(before, counts, strict=True)]


class _Family(Collector):
    """Series of one metric, as prometheus-client wants them. The kind in `DESCRIPTIONS` takes precedence."""

    def __init__(self, kind: str, name: str, series: list[_Series]) -> None:
        kind, help_text, *_ = DESCRIPTIONS.get(name) or Description(kind, name.replace("_", " "))
        if kind == "counter" and not name.endswith("_total"):
            kind = "unknown"  # for a counter the library would append _total to etcd's name
        metric = self._metric = Metric(name.removesuffix("_total") if kind == "counter" else name, help_text, kind)
        for labels, value in series:
            if not isinstance(value, tuple):
                metric.add_sample(name, labels, value)
                continue
            total, counts = value
            for bound, running in zip((*HISTOGRAM_BOUNDS[name], float("inf")), accumulate(counts), strict=True):
                le = str(floatToGoString(bound))  # type: ignore[no-untyped-call]
                metric.add_sample(f"{name}_bucket", labels | {"le": le}, running)
            metric.add_sample(f"{name}_count", labels, sum(counts))
            metric.add_sample(f"{name}_sum", labels, total)

    def collect(self) -> Iterable[Metric]:
        return [self._metric]
