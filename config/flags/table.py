"""Every flag of etcd 3.4 to 3.7 and of actd, with its support in actd.

`--help`, docs/reference/flags.md and the tests use this table. `config.flags.translation` implements it.

Invariant: the table contains every flag of etcd. Each flag that is ignored or refused has a reason.
"""

from enum import Enum
from typing import Final, NamedTuple

_PROXY: Final = "the proxy of etcd 2 does not exist; clients can connect to any member"
_NOTHING: Final = "etcd has ignored it since its version 2"
IGNORED_BY_ETCD: Final = (
    "cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force", "max-result-buffer",
    "max-retry-attempts", "peer-heartbeat-interval", "peer-election-timeout", "retry-interval", "snapshot", "v", "vv",
    "test.coverprofile", "test.outputdir",
)  # fmt: skip
GATE_FLAGS: Final = (
    ("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    ("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    ("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    ("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    ("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
    ("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
)
"""Old flag, and the feature gate that replaced it."""


class Kind(Enum):
    """The format of a value. The texts appear in docs/reference/flags.md and in error messages."""

    TEXT = "text"
    BOOLEAN = "true or false"
    NUMBER = "number"
    COUNT = "non-negative number"
    TIME = "duration such as 100ms or 1h30m"
    URLS = "URLs, separated by commas"
    LIST = "list, separated by commas"
    SWITCH = "no value, or any value after ="


class FlagSupport(Enum):
    """The effect of a value that is not the default."""

    SUPPORTED = "supported"
    IGNORED = "accepted with a warning"
    REFUSED = "refused"


class Flag(NamedTuple):
    """One row of the table."""

    name: str
    kind: Kind
    default: str
    support: FlagSupport
    note: str
    """What the flag does in actd, or why it is ignored or refused."""
    choices: tuple[str, ...] = ()
    """The only valid values; empty: any."""
    same_as_default: tuple[str, ...] = ()
    """Values that actd treats like the default."""
    current_name: str = ""
    """The current name of a renamed flag, or ""."""
    is_actd_only: bool = False
    """Whether the flag does not exist in etcd."""

    @property
    def environment(self) -> str:
        """The name of the flag's environment variable."""
        return ("ACTD_" if self.is_actd_only else "ETCD_") + self.name.upper().replace("-", "_").replace(".", "_")

    def choice(self, value: str) -> str:
        """Return the element of `choices` that `value` means, or else `value`.

        Case does not matter, and an empty value means the default: etcd accepts both for some of these flags.
        """
        if not self.choices:
            return value
        return next((each for each in self.choices if each.lower() == value.lower()), value or self.default)


class FlagGroup(NamedTuple):
    """The flags under one heading of `--help`."""

    title: str
    flags: tuple[Flag, ...]


_S, _I, _R = FlagSupport.SUPPORTED, FlagSupport.IGNORED, FlagSupport.REFUSED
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


SECURITY_FLAGS: Final = (
    Flag("cert-file", Kind.TEXT, "", _S, "certificate of the https client URLs, PEM; reloaded when it changes"),
    Flag("key-file", Kind.TEXT, "", _S, "private key of the certificate, PEM, without a password"),
    Flag(
        "client-cert-file",
        Kind.TEXT,
        "",
        _I,
        "the JSON gateway does not connect to its own node and needs no certificate",
    ),
    Flag(
        "client-key-file",
        Kind.TEXT,
        "",
        _I,
        "the JSON gateway does not connect to its own node and needs no certificate",
    ),
    Flag(
        "client-cert-auth", Kind.BOOLEAN, "false", _S, "client certificates are mandatory; the common name is the user"
    ),
    Flag("client-crl-file", Kind.TEXT, "", _S, "revocation lists for client certificates, PEM or DER"),
    Flag(
        "client-cert-allowed-hostname",
        Kind.LIST,
        "",
        _S,
        "host names; a client certificate must be valid for one of them",
    ),
    Flag("trusted-ca-file", Kind.TEXT, "", _S, "CAs of client certificates, PEM; makes client certificates mandatory"),
    Flag("auto-tls", Kind.BOOLEAN, "false", _S, "create a self-signed certificate for the https client URLs"),
    Flag("self-signed-cert-validity", Kind.COUNT, "1", _S, "validity of the self-signed certificate in years"),
    Flag("cipher-suites", Kind.LIST, "", _S, "cipher suites of TLS 1.2, by their Go names"),
    Flag("tls-min-version", Kind.TEXT, "TLS1.2", _S, "oldest accepted version", choices=("TLS1.2", "TLS1.3")),
    Flag("tls-max-version", Kind.TEXT, "", _S, "newest accepted version", choices=("", "TLS1.2", "TLS1.3")),
    Flag("peer-cert-file", Kind.TEXT, "", _S, "certificate for https URLs of members, PEM; reloaded when it changes"),
    Flag("peer-key-file", Kind.TEXT, "", _S, "private key of the certificate, PEM, without a password"),
    Flag("peer-client-cert-file", Kind.TEXT, "", _S, "another certificate for connections to members, PEM"),
    Flag("peer-client-key-file", Kind.TEXT, "", _S, "private key of that certificate, PEM, without a password"),
    Flag("peer-client-cert-auth", Kind.BOOLEAN, "false", _S, "members that connect must have a certificate"),
    Flag("peer-trusted-ca-file", Kind.TEXT, "", _S, "CAs of members' certificates, PEM; makes these mandatory"),
    Flag("peer-cert-allowed-cn", Kind.LIST, "", _S, "accepted common names of members' certificates"),
    Flag(
        "peer-cert-allowed-hostname",
        Kind.LIST,
        "",
        _S,
        "host names; members' certificates must be valid for one of them",
    ),
    Flag("peer-auto-tls", Kind.BOOLEAN, "false", _S, "create a self-signed certificate for the https URLs of members"),
    Flag("peer-crl-file", Kind.TEXT, "", _S, "revocation lists for members' certificates, PEM or DER"),
    Flag(
        "peer-skip-client-san-verification",
        Kind.BOOLEAN,
        "false",
        _S,
        "accept members whose address is not in their certificate",
    ),
    Flag(
        "curve-secret-key-file",
        Kind.TEXT,
        "",
        _S,
        "CURVE key pair of this node, for ZeroMQ clients (actd keygen curve)",
        is_actd_only=True,
    ),
    Flag(
        "curve-client-keys-dir",
        Kind.TEXT,
        "",
        _S,
        "directory with public keys of accepted ZeroMQ clients; default: only the node's own key",
        is_actd_only=True,
    ),
    Flag(
        "allow-insecure-listen",
        Kind.BOOLEAN,
        "false",
        _S,
        "do not warn about traffic without encryption on other than loopback addresses",
        is_actd_only=True,
    ),
    Flag("cors", Kind.LIST, "*", _S, "origins that browsers accept (CORS); * or empty: all"),
    Flag("host-whitelist", Kind.LIST, "*", _S, "Host headers accepted without TLS; * or empty: all"),
    Flag("auth-token", Kind.TEXT, "simple", _S, "simple, or jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…"),
    Flag("bcrypt-cost", Kind.COUNT, "10", _S, "cost of password hashes, 4 to 31; +1 doubles the time"),
    Flag("auth-token-ttl", Kind.COUNT, "300", _S, "idle time in seconds after which a simple token expires"),
)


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
    Flag(
        "auto-disarm-nospace",
        Kind.BOOLEAN,
        "false",
        _S,
        "what a compaction frees is usable without a defragmentation, and NOSPACE ends when there is room",
        is_actd_only=True,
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
    Flag("max-queue-delay", Kind.TIME, "250ms", _S, "how long requests queue under overload", is_actd_only=True),
    Flag("max-key-bytes", Kind.COUNT, "32768", _S, "size of a new key in bytes; at least 32 KiB", is_actd_only=True),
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
        "inherited-client-urls",
        Kind.URLS,
        "",
        _S,
        "client URLs of an etcd on this machine, to listen on after `actd migrate switch`",
        is_actd_only=True,
    ),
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
        "max-repairs",
        Kind.NUMBER,
        "3",
        _S,
        "how often in an hour a damaged member repairs itself before it stops; 0: never",
        is_actd_only=True,
    ),
    Flag(
        "disposable-disks",
        Kind.BOOLEAN,
        "false",
        _S,
        "disks are replaced on purpose, so a second lost disk within an hour waits for nobody",
        is_actd_only=True,
    ),
    Flag(
        "learners-serve-clients",
        Kind.BOOLEAN,
        "false",
        _S,
        "as a learner, serve clients as a follower does, also watches and linearizable reads",
        is_actd_only=True,
    ),
    Flag(
        "spare-after",
        Kind.TIME,
        "5m0s",
        _S,
        "time without a reply after which a spare takes the place of a voter",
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
    Flag("warning-apply-duration", Kind.TIME, "100ms", _S, "log requests on which the store works this long; 0: 100ms"),
    Flag("warning-unary-request-duration", Kind.TIME, "300ms", _S, "log requests that take this long; 0: 300ms"),
    Flag(
        "warning-request-bytes",
        Kind.COUNT,
        "1048576",
        _S,
        "log requests that have this size with their response; 0: 1 MiB",
        is_actd_only=True,
    ),
    Flag(
        "backup-url",
        Kind.TEXT,
        "",
        _S,
        "place of the continuous backup: s3://BUCKET/PREFIX, gs://, az:// or file:///DIRECTORY",
        is_actd_only=True,
    ),
    Flag("backup-keep", Kind.TEXT, "30d", _S, "for how long every moment stays restorable", is_actd_only=True),
    Flag("backup-interval", Kind.TEXT, "1s", _S, "time between two uploads of the log", is_actd_only=True),
    Flag(
        "backup-restore-at-start",
        Kind.BOOLEAN,
        "false",
        _S,
        "a node without data and without a cluster restores the backup",
        is_actd_only=True,
    ),
    Flag(
        "backup-recipients",
        Kind.LIST,
        "",
        _S,
        "public keys of age, for which the backup is encrypted",
        is_actd_only=True,
    ),
    Flag(
        "backup-verify-every",
        Kind.TEXT,
        "",
        _S,
        "interval at which the leader restores the backup as a test, such as 1d",
        is_actd_only=True,
    ),
    Flag("backup-identity-file", Kind.TEXT, "", _S, "private key of age for that test", is_actd_only=True),
    Flag(
        "audit-log-file",
        Kind.TEXT,
        "",
        _S,
        "file that gets a line of JSON for each write, administrative call and refusal",
        is_actd_only=True,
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
        "scrub-interval",
        Kind.TIME,
        "24h0m0s",
        _S,
        "interval at which a member reads its whole store to find damage; 0: never",
        is_actd_only=True,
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
