"""Rows of `config.flags.flag_table` for flags that newer versions of etcd have renamed or removed."""

from typing import Final

from config.flags.flag_definition import Flag, FlagSupport, Kind

_S, _I, _R = FlagSupport.SUPPORTED, FlagSupport.IGNORED, FlagSupport.REFUSED
_PROXY: Final = "the proxy of etcd 2 does not exist; clients can connect to any member"
_NOTHING: Final = "etcd has ignored it since its version 2"
IGNORED_BY_ETCD: Final = (
    "cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force", "max-result-buffer",
    "max-retry-attempts", "peer-heartbeat-interval", "peer-election-timeout", "retry-interval", "snapshot", "v", "vv",
    "test.coverprofile", "test.outputdir",
)  # fmt: skip
RENAMED: Final = (
    ("experimental-snapshot-catchup-entries", Kind.COUNT, "snapshot-catchup-entries"),
    ("experimental-corrupt-check-time", Kind.TIME, "corrupt-check-time"),
    ("experimental-compact-hash-check-time", Kind.TIME, "compact-hash-check-time"),
    ("experimental-compaction-batch-limit", Kind.NUMBER, "compaction-batch-limit"),
    ("experimental-compaction-sleep-interval", Kind.TIME, "compaction-sleep-interval"),
    ("experimental-watch-progress-notify-interval", Kind.TIME, "watch-progress-notify-interval"),
    ("experimental-warning-apply-duration", Kind.TIME, "warning-apply-duration"),
    ("experimental-warning-unary-request-duration", Kind.TIME, "warning-unary-request-duration"),
    ("experimental-bootstrap-defrag-threshold-megabytes", Kind.COUNT, "bootstrap-defrag-threshold-megabytes"),
    ("experimental-backend-bbolt-freelist-type", Kind.TEXT, "backend-bbolt-freelist-type"),
    ("experimental-memory-mlock", Kind.BOOLEAN, "memory-mlock"),
    ("experimental-downgrade-check-time", Kind.TIME, "downgrade-check-time"),
    ("experimental-max-learners", Kind.NUMBER, "max-learners"),
    ("experimental-peer-skip-client-san-verification", Kind.BOOLEAN, "peer-skip-client-san-verification"),
    ("experimental-enable-distributed-tracing", Kind.BOOLEAN, "enable-distributed-tracing"),
    ("experimental-distributed-tracing-address", Kind.TEXT, "distributed-tracing-address"),
    ("experimental-distributed-tracing-service-name", Kind.TEXT, "distributed-tracing-service-name"),
    ("experimental-distributed-tracing-instance-id", Kind.TEXT, "distributed-tracing-instance-id"),
    ("experimental-distributed-tracing-sampling-rate", Kind.NUMBER, "distributed-tracing-sampling-rate"),
    ("log-output", Kind.LIST, "log-outputs"),
)
"""Old name, kind and current name."""
GATE_FLAGS: Final = (
    ("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    ("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    ("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    ("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    ("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
    ("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
)
"""Old flag, and the feature gate that replaced it."""

OLD_FLAGS: Final = (
    *(Flag(old, kind, "", _S, f"old name of --{new}", current_name=new) for old, kind, new in RENAMED),
    *(Flag(old, Kind.BOOLEAN, "", _S, f"same as --feature-gates={gate}=...") for old, gate in GATE_FLAGS),
    Flag("debug", Kind.BOOLEAN, "false", _S, "same as --log-level=debug"),
    Flag("log-package-levels", Kind.TEXT, "", _I, "there are no log levels by package; use --log-level"),
    Flag(
        "experimental-enable-v2v3",
        Kind.TEXT,
        "",
        _S,
        "separates the keys of the API of etcd 2 from v3's, by this prefix",
    ),
    Flag(
        "gateways",
        Kind.COUNT,
        "1",
        _R,
        "a node has one gateway, so remove the flag; for more readers and watchers add learners (docs/scaling.md)",
        is_actd_only=True,
    ),
    Flag("next-cluster-version-compatible", Kind.BOOLEAN, "false", _I, "the data format has a version number"),
    Flag(
        "proxy",
        Kind.TEXT,
        "off",
        _R,
        f"{_PROXY}. A new node would store their writes in a cluster of its own; as in etcd, a member ignores the flag",
        choices=("off", "readonly", "on"),
    ),
    Flag("proxy-failure-wait", Kind.COUNT, "5000", _I, _PROXY),
    Flag("proxy-refresh-interval", Kind.COUNT, "30000", _I, _PROXY),
    Flag("proxy-dial-timeout", Kind.COUNT, "1000", _I, _PROXY),
    Flag("proxy-write-timeout", Kind.COUNT, "5000", _I, _PROXY),
    Flag("proxy-read-timeout", Kind.COUNT, "0", _I, _PROXY),
    *(Flag(name, Kind.SWITCH, "", _I, _NOTHING) for name in IGNORED_BY_ETCD),
)
