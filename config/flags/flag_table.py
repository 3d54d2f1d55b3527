"""Every flag of etcd 3.4 to 3.7 and of actd, with its support in actd.

`--help`, docs/reference/flags.md and the tests use this table. `config.flags.node_from_flags` implements it.

Invariant: the table contains every flag of etcd. Each flag that is ignored or refused has a reason.
"""

from typing import Final

from config.flags.flag_definition import Flag, FlagGroup, FlagSupport, Kind
from config.flags.flag_table_deprecated import OLD_FLAGS
from config.flags.flag_table_tls_and_auth import SECURITY_FLAGS

_S, _I, _R = FlagSupport.SUPPORTED, FlagSupport.IGNORED, FlagSupport.REFUSED

MEMBER_FLAGS: Final = (
    Flag("name", Kind.TEXT, "default", _S, "name of this member in --initial-cluster"),
    Flag("data-dir", Kind.TEXT, "${name}.etcd", _S, "data directory of this member"),
    Flag("wal-dir", Kind.TEXT, "", _S, "directory for the log of a new member, for example on another device"),
    Flag(
        "snapshot-count",
        Kind.COUNT,
        "10000",
        _S,
        "raft entries after which the log is compacted; one holds many requests",
    ),
    Flag("snapshot-catchup-entries", Kind.COUNT, "5000", _S, "entries kept after a log compaction, for slow followers"),
    Flag("heartbeat-interval", Kind.COUNT, "100", _S, "milliseconds between heartbeats of an idle leader"),
    Flag("election-timeout", Kind.COUNT, "1000", _S, "milliseconds without a leader after which a follower campaigns"),
    Flag(
        "initial-election-tick-advance",
        Kind.BOOLEAN,
        "true",
        _I,
        "a node waits for at most one election timeout after its start",
    ),
    Flag(
        "listen-peer-urls",
        Kind.URLS,
        "http://localhost:2380",
        _S,
        "URLs to listen on for other members, also unix://FILE",
    ),
    Flag(
        "listen-client-urls",
        Kind.URLS,
        "http://localhost:2379",
        _S,
        "URLs to listen on for gRPC and HTTP clients, also unix://FILE",
    ),
    Flag(
        "listen-client-http-urls",
        Kind.URLS,
        "",
        _S,
        "more URLs to listen on for clients; all client URLs serve both gRPC and HTTP",
    ),
    Flag("max-snapshots", Kind.COUNT, "5", _I, "snapshots are created when a member needs one, and not kept"),
    Flag("max-wals", Kind.COUNT, "5", _I, "log files are deleted after each log compaction"),
    Flag(
        "quota-backend-bytes",
        Kind.NUMBER,
        "0",
        _S,
        "logical size above which writes are refused; 0: 2 GiB; negative: no quota",
    ),
    Flag("backend-bbolt-freelist-type", Kind.TEXT, "map", _I, "the database is RocksDB, which has no free list"),
    Flag(
        "backend-batch-interval",
        Kind.TIME,
        "",
        _I,
        "each log entry is written to the database as one batch",
        same_as_default=("0s",),
    ),
    Flag("backend-batch-limit", Kind.NUMBER, "0", _I, "each log entry is written to the database as one batch"),
    Flag("max-txn-ops", Kind.COUNT, "128", _S, "comparisons of a transaction, and operations of each branch"),
    Flag("max-request-bytes", Kind.COUNT, "1572864", _S, "size of one request in bytes; at most 32 MiB"),
    Flag(
        "max-concurrent-streams",
        Kind.COUNT,
        "4294967295",
        _S,
        "open HTTP/2 streams of one connection; the default in actd is 10000",
    ),
    Flag(
        "grpc-keepalive-min-time",
        Kind.TIME,
        "5s",
        _I,
        "pings are limited by a budget for all frames without requests",
    ),
    Flag(
        "grpc-keepalive-interval",
        Kind.TIME,
        "2h0m0s",
        _S,
        "idle time after which the kernel sends TCP keep-alives to a client; 0: never",
    ),
    Flag("grpc-keepalive-timeout", Kind.TIME, "20s", _S, "time limit for the reply to a TCP keep-alive"),
    Flag("socket-reuse-port", Kind.BOOLEAN, "false", _I, "a new process waits until the port of the old one is free"),
    Flag("socket-reuse-address", Kind.BOOLEAN, "false", _I, "always enabled"),
    Flag("enable-grpc-gateway", Kind.BOOLEAN, "true", _S, "serve the JSON gateway at /v3/ on the client port"),
    Flag("enable-v2", Kind.BOOLEAN, "true", _S, "serve the API of etcd 2 at /v2/ on the client port"),
    Flag("raft-read-timeout", Kind.TIME, "5s", _I, "the limit for links between members is 10 s"),
    Flag("raft-write-timeout", Kind.TIME, "5s", _I, "the limit for links between members is 10 s"),
    Flag("memory-mlock", Kind.BOOLEAN, "false", _I, "memory is not locked; disable swap instead"),
    Flag(
        "listen-zmq-urls",
        Kind.URLS,
        "",
        _S,
        "URL to listen on for ZeroMQ clients: one http:// URL, or 'none'. "
        "Default: http://localhost:2381, or 'none' if another --listen-... flag is given",
        is_actd_only=True,
    ),
)

CLUSTER_FLAGS: Final = (
    Flag(
        "initial-advertise-peer-urls",
        Kind.URLS,
        "http://localhost:2380",
        _S,
        "URLs to which other members connect; the member id is derived from them",
    ),
    Flag(
        "initial-cluster",
        Kind.TEXT,
        "default=http://localhost:2380",
        _S,
        "NAME=PEER-URL of each initial member, separated by commas",
    ),
    Flag(
        "initial-cluster-state",
        Kind.TEXT,
        "new",
        _S,
        "'new' creates a cluster, 'existing' joins one; has no effect if there is data",
        choices=("new", "existing"),
    ),
    Flag("initial-cluster-token", Kind.TEXT, "etcd-cluster", _S, "distinguishes clusters with the same URLs"),
    Flag("advertise-client-urls", Kind.URLS, "http://localhost:2379", _S, "client URLs in the member list"),
    Flag("discovery", Kind.TEXT, "", _S, "URL in the v2 API at which the members of a new cluster find each other"),
    Flag(
        "discovery-endpoints",
        Kind.LIST,
        "",
        _S,
        "etcd or actd cluster in which the members of a new cluster find each other; its JSON gateway is used",
    ),
    Flag("discovery-token", Kind.TEXT, "", _S, "name of the new cluster at --discovery-endpoints"),
    Flag("discovery-dial-timeout", Kind.TIME, "2s", _I, "--discovery-request-timeout includes it"),
    Flag("discovery-request-timeout", Kind.TIME, "5s", _S, "time limit of a request to the discovery service"),
    Flag("discovery-keepalive-time", Kind.TIME, "2s", _I, "each request has its own connection"),
    Flag("discovery-keepalive-timeout", Kind.TIME, "6s", _I, "each request has its own connection"),
    Flag(
        "discovery-insecure-transport",
        Kind.BOOLEAN,
        "true",
        _S,
        "no TLS for --discovery-endpoints without https:// and without certificates",
    ),
    Flag(
        "discovery-insecure-skip-tls-verify",
        Kind.BOOLEAN,
        "false",
        _S,
        "accept any certificate of --discovery-endpoints; only for tests",
    ),
    Flag("discovery-cert", Kind.TEXT, "", _S, "client certificate for --discovery-endpoints, PEM"),
    Flag("discovery-key", Kind.TEXT, "", _S, "private key of --discovery-cert, PEM"),
    Flag("discovery-cacert", Kind.TEXT, "", _S, "CAs of --discovery-endpoints, PEM; default: those of the system"),
    Flag("discovery-user", Kind.TEXT, "", _S, "user at --discovery-endpoints, or USER:PASSWORD"),
    Flag("discovery-password", Kind.TEXT, "", _S, "password of --discovery-user"),
    Flag(
        "discovery-fallback",
        Kind.TEXT,
        "exit",
        _I,
        "the proxy of etcd 2 does not exist; a node that finds no members stops",
        choices=("exit", "proxy"),
    ),
    Flag("discovery-proxy", Kind.TEXT, "", _S, "HTTP proxy for --discovery"),
    Flag("discovery-srv", Kind.TEXT, "", _S, "DNS domain with SRV records of the initial members"),
    Flag("discovery-srv-name", Kind.TEXT, "", _S, "suffix of the service names for --discovery-srv"),
    Flag("strict-reconfig-check", Kind.BOOLEAN, "true", _S, "refuse membership changes that could lose the quorum"),
    Flag("pre-vote", Kind.BOOLEAN, "true", _I, "pre-vote is always enabled"),
    Flag("max-learners", Kind.NUMBER, "1", _S, "maximum number of learners"),
    Flag(
        "learners-serve-clients",
        Kind.BOOLEAN,
        "false",
        _S,
        "as a learner, serve clients as a follower does, also watches and linearizable reads",
        is_actd_only=True,
    ),
    Flag(
        "auto-compaction-retention",
        Kind.TEXT,
        "0",
        _S,
        "history to keep: a duration (without unit: hours) or a number of revisions, by mode; 0: all",
    ),
    Flag(
        "auto-compaction-mode",
        Kind.TEXT,
        "periodic",
        _S,
        "unit of --auto-compaction-retention",
        choices=("periodic", "revision"),
    ),
    Flag(
        "v2-deprecation",
        Kind.TEXT,
        "write-only",
        _I,
        "--enable-v2 alone decides about the API of etcd 2",
        choices=("not-yet", "write-only", "write-only-drop-data", "gone"),
    ),
)

MONITORING_FLAGS: Final = (
    Flag(
        "enable-pprof",
        Kind.BOOLEAN,
        "false",
        _I,
        "Go profiles do not exist; use py-spy dump --pid with an actor's process",
    ),
    Flag("metrics", Kind.TEXT, "basic", _I, "both levels have the same metrics", choices=("basic", "extensive")),
    Flag("listen-metrics-urls", Kind.URLS, "", _S, "additional URLs that serve /metrics and the health pages"),
    Flag("enable-distributed-tracing", Kind.BOOLEAN, "false", _I, "tracing is not supported"),
    Flag("distributed-tracing-address", Kind.TEXT, "localhost:4317", _I, "tracing is not supported"),
    Flag("distributed-tracing-service-name", Kind.TEXT, "etcd", _I, "tracing is not supported"),
    Flag("distributed-tracing-instance-id", Kind.TEXT, "", _I, "tracing is not supported"),
    Flag("distributed-tracing-sampling-rate", Kind.NUMBER, "0", _I, "tracing is not supported"),
)

LOGGING_FLAGS: Final = (
    Flag("logger", Kind.TEXT, "zap", _I, "the log always has zap's format", choices=("zap", "capnslog")),
    Flag("log-outputs", Kind.LIST, "default", _S, "default or stderr, stdout, and files to append to"),
    Flag(
        "log-level",
        Kind.TEXT,
        "info",
        _S,
        "lowest level to log",
        choices=("debug", "info", "warn", "error", "dpanic", "panic", "fatal"),
    ),
    Flag(
        "log-format", Kind.TEXT, "json", _S, "one JSON object per line, or readable text", choices=("json", "console")
    ),
    Flag(
        "enable-log-rotation",
        Kind.BOOLEAN,
        "false",
        _S,
        "rename log files when they are full, and start new ones",
    ),
    Flag(
        "log-rotation-config-json",
        Kind.TEXT,
        '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
        _S,
        "size of a log file in MiB, and days and number of old files that are kept; 0: all",
    ),
    Flag("warning-apply-duration", Kind.TIME, "100ms", _I, "slow requests are counted in the metrics but not logged"),
    Flag(
        "warning-unary-request-duration",
        Kind.TIME,
        "300ms",
        _I,
        "slow requests are counted in the metrics but not logged",
    ),
)

MAINTENANCE_FLAGS: Final = (
    Flag(
        "corrupt-check-time",
        Kind.TIME,
        "0s",
        _S,
        "interval at which members compare the hashes of a part of their stores; 0: one minute",
    ),
    Flag(
        "compact-hash-check-time",
        Kind.TIME,
        "1m0s",
        _I,
        "stores are compared independently of compactions; see --corrupt-check-time",
    ),
    Flag("compaction-batch-limit", Kind.NUMBER, "1000", _I, "compactions run in short time slices between requests"),
    Flag("compaction-sleep-interval", Kind.TIME, "10ms", _I, "compactions run in short time slices between requests"),
    Flag(
        "watch-progress-notify-interval",
        Kind.TIME,
        "10m0s",
        _S,
        "idle time after which a watch with progress_notify gets the revision; at least 100ms; 0: 10 minutes",
    ),
    Flag("downgrade-check-time", Kind.TIME, "5s", _I, "downgrades need no periodic check"),
    Flag("bootstrap-defrag-threshold-megabytes", Kind.COUNT, "0", _I, "RocksDB needs no defragmentation at the start"),
    Flag(
        "feature-gates",
        Kind.TEXT,
        "",
        _S,
        "NAME=true|false, separated by commas; only SetMemberLocalAddr can be changed, other changes cause a warning",
    ),
    Flag(
        "force-new-cluster",
        Kind.BOOLEAN,
        "false",
        _S,
        "remove all other members at the start; for a cluster that has lost its majority permanently",
    ),
    Flag("unsafe-no-fsync", Kind.BOOLEAN, "false", _I, "acknowledged writes are always synced to disk"),
)

FILE_FLAGS: Final = (
    Flag("config-file", Kind.TEXT, "", _S, "YAML or JSON file that replaces all other flags and variables"),
    Flag("version", Kind.BOOLEAN, "false", _S, "print the version and exit"),
)

GROUPS: Final = (
    FlagGroup("Member", MEMBER_FLAGS),
    FlagGroup("Clustering", CLUSTER_FLAGS),
    FlagGroup("Security and auth", SECURITY_FLAGS),
    FlagGroup("Monitoring", MONITORING_FLAGS),
    FlagGroup("Logging", LOGGING_FLAGS),
    FlagGroup("Maintenance, features and unsafe flags", MAINTENANCE_FLAGS),
    FlagGroup("Configuration file and version", FILE_FLAGS),
    FlagGroup("Old names, and flags that etcd has removed", OLD_FLAGS),
)
FLAGS: Final = {flag.name: flag for group in GROUPS for flag in group.flags}
