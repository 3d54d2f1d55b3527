"""The RPC `actd.Member.Status`: all that one member knows about its state. It needs no quorum, store or login.

Invariant: it tells nobody more than /metrics. Each field has a gauge (docs/reference/metrics.md describes them), and
only the client port serves it, because the ZeroMQ port can admit others.

Ids are hexadecimal, and a `*_time` is Unix time. Fields without a `Gauge` are labels, so alerts depend on their names.
"""

from typing import Annotated, Final

from pydantic import AfterValidator, ConfigDict

from protocol.documents.gauges import Gauge
from protocol.documents.rpc import Document

SERVICE: Final = "actd.Member"
METHOD: Final = "Status"
LINE_CHARS_MAX: Final = 300
Line = Annotated[str, AfterValidator(lambda text: " ".join(text[:LINE_CHARS_MAX].split()))]
"""A text from an error or another member, cut to fit a label."""


class Build(Document):
    """The release of actd, and the newest cluster version that it reads."""

    release: str
    commit: str
    newest_version: str


class ClusterVersion(Document):
    """The cluster version of actd, and whether the operator holds it."""

    version: str
    held: bool


class Link(Document):
    """What the pings show of another member."""

    member: str
    silence_s: Annotated[float | None, Gauge("actd_peer_silence_seconds")] = None
    round_trip_s: Annotated[float | None, Gauge("actd_peer_shortest_round_trip_seconds")] = None
    clock_ahead_s: Annotated[float | None, Gauge("actd_peer_clock_offset_seconds")] = None


class Named(Document):
    """A member that need not be in the member list."""

    member: str
    name: Line


class Repair(Document):
    """This member's last repair, which is `catching_up` or `done`, with its former id and the folder of old data."""

    cause: str
    state: str
    replaced: str
    reason: Line
    kept: Line
    time: Annotated[float, Gauge("actd_repair_info")]


class WaitingRepair(Document):
    """A damaged member that has asked this one for a repair."""

    member: str
    cause: Line
    waits_for: Line


class DamagedStore(Document):
    """The damage of this member's store, and what the member still does."""

    cause: str = ""
    reason: Line
    usable: bool
    repairs: bool
    waits_for: Line
    copy_failure: Line = ""
    acknowledges: bool = True


class DisputedHash(Document):
    """The hash of a member's store, and the member whose copy that store is."""

    member: str
    hash: str
    origin: str


class DivergedLog(Document):
    """A member whose log contradicts what this one has committed."""

    member: str
    reason: Line


DISTRUSTED_S: Final = 30
"""For so long `MemberStatus.distrusted_time` counts. Members connect again every few seconds."""


class OwnTimeline(Document):
    """This member's timeline, and its state: `active`, `withdrawn`, `superseded`, `replaced`, `contested`, `copy`."""

    timeline: str
    origin: str
    state: str


UNKNOWN_ORIGIN: Final = "unknown"
"""Of a member that tells nothing of its log."""
SAVING: Final = (
    "that node waits for a repair, or runs etcd or release 0.3. If its data is the right one, stop this cluster, and "
    "start its members on their own data, or restore a snapshot of that member (`actd snapshot --without-log`)"
)


class OtherTimeline(Document):
    """A timeline that this member hears, as `protocol.messages.recovery.RivalView`."""

    timeline: str
    origin: str
    member: Line
    peer_urls: Line
    parted_at: str
    own_writes: str
    their_writes: str
    state: str
    address: str
    foreign_cluster: str


class VanishedTimeline(Document):
    """A timeline with writes of its own that was heard at this address of a member, and no longer is."""

    timeline: str
    peer_url: Line


class DoubtfulTimes(Document):
    """The last revisions without a sure time. `until_time` is 0 while no sure time has followed."""

    first: Annotated[int, Gauge("actd_time_doubtful_revision", end="from")] = 0
    last: Annotated[int, Gauge("actd_time_doubtful_revision", end="to")] = 0
    until_time: Annotated[float, Gauge("actd_time_doubtful_until_timestamp_seconds")]


class Deletion(Document):
    """The last request that has deleted many keys."""

    revision: Annotated[int, Gauge("actd_large_deletion_revision")] = 0
    keys: Annotated[int, Gauge("actd_large_deletion_keys")] = 0
    time: Annotated[float, Gauge("actd_large_deletion_timestamp_seconds")]


class Feeder(Document):
    """The running feeder of this member."""

    lag_s: Annotated[float, Gauge("actd_feeder_lag_seconds")]
    problems: Annotated[int, Gauge("actd_feeder_problems")]


class BackupSettings(Document):
    """The settings that must be equal on all members. None: the member's release does not report it."""

    url: str
    recipients: str | None = None
    keep: str | None = None
    interval: str | None = None
    restore_at_start: bool | None = None


class BackupProgress(Document):
    """What the leader knows of the backup; the others have only `failing`. None: there is no such thing yet."""

    from_revision: Annotated[int | None, Gauge("actd_backup_restorable_revision", end="from")] = None
    from_time: Annotated[float | None, Gauge("actd_backup_restorable_timestamp_seconds", end="from")] = None
    to_revision: Annotated[int | None, Gauge("actd_backup_restorable_revision", end="to")] = None
    to_time: Annotated[float | None, Gauge("actd_backup_restorable_timestamp_seconds", end="to")] = None
    to_term: Annotated[int | None, Gauge("actd_backup_restorable_term")] = None
    to_index: Annotated[int | None, Gauge("actd_backup_restorable_index")] = None
    """The entry at that end. It tells these files from those that a clone has written under the same names."""
    lag_s: Annotated[float | None, Gauge("actd_backup_lag_seconds")] = None
    gap_time: Annotated[float | None, Gauge("actd_backup_gap_timestamp_seconds")] = None
    """The last moment that is restorable before the latest gap, which ends at `from_time`."""
    failing: Annotated[tuple[str, ...], Gauge("actd_backup_failing", "task")] = ()
    verified_time: Annotated[float | None, Gauge("actd_backup_verified_timestamp_seconds")] = None
    has_failed_verification: Annotated[bool | None, Gauge("actd_backup_verification_failed")] = None
    interval_s: Annotated[float | None, Gauge("actd_backup_interval_seconds")] = None
    """Only if it is longer than a second."""
    vanished_time: Annotated[float | None, Gauge("actd_backup_vanished_timestamp_seconds")] = None
    branches: Annotated[int | None, Gauge("actd_backup_branches")] = None
    lacked_generation: Annotated[int | None, Gauge("actd_backup_lacked_generation")] = None
    generation: Annotated[int | None, Gauge("actd_backup_generation")] = None
    pauses_serving: Annotated[bool | None, Gauge("actd_backup_pauses_serving")] = None
    clock_ahead_s: Annotated[float | None, Gauge("actd_backup_clock_offset_seconds")] = None
    clock_revision: Annotated[int | None, Gauge("actd_backup_clock_revision")] = None

    @property
    def end(self) -> tuple[int, int, int, int]:
        """Index, term, revision and Unix ms of the last upload. The time is 0 if it can be that of the first copy."""
        to_time = self.to_time if self.to_time != self.from_time else 0
        return self.to_index or 0, self.to_term or 0, self.to_revision or 0, round((to_time or 0) * 1000)


class Disk(Document):
    """The file system of one of the node's directories."""

    directory: str
    free_bytes: Annotated[float, Gauge("actd_disk_free_bytes")]
    size_bytes: Annotated[float, Gauge("actd_disk_size_bytes")]
    headroom_bytes: Annotated[float, Gauge("actd_disk_headroom_bytes")] = 0

    @property
    def usable_bytes(self) -> float:
        return self.free_bytes - self.headroom_bytes


class ExposedPort(Document):
    """A `client`, `peer` or `zmq` port that other machines reach. Its security is `none`, `encrypted` or `mutual`."""

    port: str
    address: str
    security: str


class Certificate(Document):
    """A file whose use is `certificate` or `ca`."""

    listener: str = ""
    use: str
    file: str
    renews: bool
    expiry_time: Annotated[float, Gauge("actd_tls_certificate_expiry_timestamp_seconds")]


class EtcdStatus(Document):
    """The part that etcd has too. etcd defines these gauges, so here the fields are read from them."""

    id: Annotated[str | None, Gauge("etcd_server_id", "server_id")] = None
    etcd_version: Annotated[str | None, Gauge("etcd_server_version", "server_version")] = None
    etcd_cluster_version: Annotated[str | None, Gauge("etcd_cluster_version", "cluster_version")] = None
    has_leader: Annotated[bool, Gauge("etcd_server_has_leader")] = False
    is_leader: Annotated[bool, Gauge("etcd_server_is_leader")] = False
    is_learner: Annotated[bool, Gauge("etcd_server_is_learner")] = False
    known_peers: Annotated[tuple[str, ...], Gauge("etcd_network_known_peers", "Remote")] = ()
    active_peers: Annotated[tuple[str, ...], Gauge("etcd_network_active_peers", "Remote")] = ()
    alarms: Annotated[tuple[str, ...], Gauge("etcd_debugging_server_alarms", "alarm_type")] = ()
    applied: Annotated[int, Gauge("etcd_server_proposals_applied_total")] = 0
    revision: Annotated[int, Gauge("etcd_debugging_mvcc_current_revision")] = 0
    compacted: Annotated[int, Gauge("etcd_debugging_mvcc_compact_revision")] = 0
    compacted_time: Annotated[float, Gauge("etcd_debugging_mvcc_db_compaction_last")] = 0
    key_count: Annotated[int, Gauge("etcd_debugging_mvcc_keys_total")] = 0
    size_bytes: Annotated[float, Gauge("etcd_mvcc_db_total_size_in_bytes")] = 0
    in_use_bytes: Annotated[float, Gauge("etcd_mvcc_db_total_size_in_use_in_bytes")] = 0
    quota_bytes: Annotated[float, Gauge("etcd_server_quota_backend_bytes")] = 0
    slow_watchers: Annotated[int, Gauge("etcd_debugging_mvcc_slow_watcher_total")] = 0
    start_time: Annotated[float, Gauge("process_start_time_seconds")] = 0
    open_files: Annotated[float, Gauge("process_open_fds")] = 0
    open_files_max: Annotated[float, Gauge("process_max_fds")] = 0
    fsyncs: Annotated[float | None, Gauge("etcd_disk_wal_fsync_duration_seconds_count")] = None
    fsyncs_s: Annotated[float | None, Gauge("etcd_disk_wal_fsync_duration_seconds_sum")] = None
    """With `fsyncs`, what etcd has in place of `recent_fsync_s`."""


class MemberStatus(EtcdStatus):
    """The state of one member. Each actor sets its fields in one of its own, and the gateway joins them."""

    model_config = ConfigDict(frozen=False)

    build: Annotated[Build | None, Gauge("actd_build_info")] = None
    """None at etcd, where all that follows has its default."""
    setup: Annotated[str | None, Gauge("actd_setup_info", "kind")] = None
    """How the node is configured: by `init`, with etcd's `flags`, or in a `cluster_file`."""
    election_timeout_s: Annotated[float, Gauge("actd_election_timeout_seconds")] = 0
    has_auth: Annotated[bool | None, Gauge("actd_auth_enabled")] = None
    has_auto_compaction: Annotated[bool | None, Gauge("actd_auto_compaction_enabled")] = None
    retention: Annotated[str | None, Gauge("actd_auto_compaction_info", "retention")] = None
    has_auto_disarm: Annotated[bool | None, Gauge("actd_auto_disarm_nospace_enabled")] = None
    unlisted_url: Annotated[str | None, Gauge("actd_peer_url_unlisted_info", "url")] = None
    exposed_ports: Annotated[tuple[ExposedPort, ...], Gauge("actd_exposed_port_info")] = ()
    certificates: tuple[Certificate, ...] = ()
    is_renewal_overdue: Annotated[bool, Gauge("actd_tls_certificate_renewal_overdue")] = False
    is_rotating: Annotated[bool | None, Gauge("actd_tls_rotation_unfinished")] = None
    has_damaged_cas: Annotated[bool | None, Gauge("actd_tls_authorities_damaged")] = None
    unrenewed_users: Annotated[tuple[str, ...], Gauge("actd_tls_unrenewed_info", "user")] = ()

    cluster_version: Annotated[ClusterVersion | None, Gauge("actd_cluster_version_info")] = None
    spares: Annotated[tuple[str, ...], Gauge("actd_spare_info", "member")] = ()
    joining: Annotated[tuple[str, ...], Gauge("actd_joining_info", "member")] = ()
    behind_log: Annotated[tuple[str, ...], Gauge("actd_behind_log_info", "member")] = ()
    links: tuple[Link, ...] = ()
    recent_leader_changes: Annotated[int, Gauge("actd_recent_leader_changes")] = 0
    time: Annotated[float | None, Gauge("actd_time_seconds")] = None
    """By the clock of its machine, as it answers."""
    jumped_time: Annotated[float | None, Gauge("actd_time_jumped_timestamp_seconds")] = None
    doubt: DoubtfulTimes | None = None
    deletion: Deletion | None = None

    disks: tuple[Disk, ...] = ()
    recent_fsync_s: Annotated[float | None, Gauge("actd_recent_fsync_seconds")] = None
    scrub_time: Annotated[float | None, Gauge("actd_store_scrub_timestamp_seconds")] = None
    scrub_interval_s: Annotated[float, Gauge("actd_store_scrub_interval_seconds")] = 0
    damage: Annotated[DamagedStore | None, Gauge("actd_store_damaged_info")] = None
    dispute: Annotated[tuple[DisputedHash, ...], Gauge("actd_store_dispute_info")] = ()
    is_store_undecided: Annotated[bool, Gauge("actd_store_undecided")] = False
    damaged_log: Annotated[str | None, Gauge("actd_log_damaged_info", "file")] = None
    deleted_directory: Annotated[str | None, Gauge("actd_log_deleted_info", "directory")] = None
    unshared_folders: Annotated[tuple[str, ...], Gauge("actd_unshared_writes_info", "folder")] = ()

    has_twin: Annotated[bool, Gauge("actd_member_runs_twice")] = False
    is_rolled_back: Annotated[bool, Gauge("actd_rolled_back")] = False
    repair: Repair | None = None
    waiting_repairs: Annotated[tuple[WaitingRepair, ...], Gauge("actd_repair_waiting_info")] = ()
    held_repairs: Annotated[tuple[Named, ...], Gauge("actd_repair_held_info")] = ()
    lost_disks: Annotated[tuple[Named, ...], Gauge("actd_repair_lost_disk_info")] = ()
    awaited: Annotated[tuple[Named, ...], Gauge("actd_repair_awaited_info")] = ()

    timeline: Annotated[OwnTimeline | None, Gauge("actd_timeline_info")] = None
    other_timelines: Annotated[tuple[OtherTimeline, ...], Gauge("actd_timeline_other_info")] = ()
    vanished_timelines: Annotated[tuple[VanishedTimeline, ...], Gauge("actd_timeline_vanished_info")] = ()
    diverged: Annotated[tuple[DivergedLog, ...], Gauge("actd_log_diverged_info")] = ()
    other_cluster_time: Annotated[float | None, Gauge("actd_peer_other_cluster_timestamp_seconds")] = None
    distrusted_time: Annotated[float | None, Gauge("actd_peer_distrusted_timestamp_seconds")] = None

    backup_settings: Annotated[BackupSettings | None, Gauge("actd_backup_info")] = None
    backup: BackupProgress = BackupProgress()
    is_following: Annotated[bool, Gauge("actd_following")] = False
    feeder: Feeder | None = None
