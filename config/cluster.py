"""The settings in `cluster.toml` as immutable models, with defaults, limits and descriptions.

Invariant: every `ClusterConfig` is valid; relations between values are checked too.
"""

import re
from pathlib import Path, PurePath
from typing import Literal, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from config.auth import TokenOptions, parse_token_options
from config.backup import BackupConfig
from config.node import NodeConfig
from protocol.errors import ConfigError
from protocol.node import InitialCluster, InitialMember, cluster_id_of, member_id_of
from protocol.types import KEY_LIMIT_BYTES_MIN, RESPONSE_BYTES_MAX, ClusterId, MemberId
from protocol.urls import Address
from raft.settings import RaftConfig as RaftConfig

_STRICT = ConfigDict(frozen=True, extra="forbid")


class DashboardConfig(BaseModel):
    """Web pages that show the cluster, in a process of their own. Without this section there are none."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    listen: str = Field("127.0.0.1:2382", description="address of the pages")
    host_names: tuple[str, ...] = Field((), description="other names under which browsers reach the pages")
    allow_insecure_listen: bool = Field(
        False, description="allow a non-loopback address: passwords and data would be plain text on the network"
    )
    curve_key: str = Field("", description="the dashboard's `.key_secret` file, if nodes use CURVE")
    curve_servers: str = Field("", description="the nodes' `.key` file, if they use CURVE")
    ca_file: str = Field("", description="CA of the nodes' certificates, if their client ports use TLS")
    cert_file: str = Field("", description="the dashboard's certificate, if the client ports require one")
    key_file: str = Field("", description="the key of that certificate")


class LimitsConfig(BaseModel):
    """Limits for one client, request or node."""

    model_config = _STRICT

    max_request_bytes: int = Field(1_572_864, ge=1024, le=32 << 20, description="one request; etcd's max-request-bytes")
    max_key_bytes: int = Field(
        KEY_LIMIT_BYTES_MIN, ge=KEY_LIMIT_BYTES_MIN, description="a new key; above it: request is too large"
    )
    max_response_bytes: int = Field(
        RESPONSE_BYTES_MAX, ge=1 << 20, le=RESPONSE_BYTES_MAX, description="one response; for larger ranges use `limit`"
    )
    max_spool_bytes: int = Field(
        8 << 30, ge=1 << 20, description="files of large responses that their clients have not read yet"
    )
    max_txn_ops: int = Field(128, ge=0, description="comparisons of a transaction, and operations of each branch")
    max_nested_txn_ops: int = Field(1 << 20, ge=10_000, description="operations of a transaction with all nested ones")
    max_sorted_bytes: int = Field(64 << 20, ge=1 << 20, description="keys or values that one read may sort")
    max_pending_requests: int = Field(
        20_000, ge=1, description="open requests of a gateway; above it: too many requests"
    )
    max_queue_delay_ms: int = Field(
        250, ge=1, description="time for which a request may queue under lasting overload; above it: too many requests"
    )
    max_pending_bytes: int = Field(256 << 20, ge=1 << 20, description="bytes of open requests and responses of a node")
    max_connections: int = Field(10_000, ge=1, description="open client connections of one node")
    max_concurrent_streams: int = Field(10_000, ge=1, description="open HTTP/2 streams of one connection")
    max_open_streams: int = Field(100_000, ge=1, description="open streaming calls of one node, such as watch streams")
    keepalive_idle_ms: int = Field(
        7_200_000,
        ge=0,
        description="idle time after which the kernel sends a TCP keep-alive to a gRPC or HTTP client; 0: never",
    )
    keepalive_timeout_ms: int = Field(20_000, ge=1000, description="time limit for the reply to a TCP keep-alive")


class HttpConfig(BaseModel):
    """Access to the HTTP pages and the JSON gateway of the client port."""

    model_config = _STRICT

    allowed_origins: tuple[str, ...] = Field(
        ("*",), description="origins that browsers accept (CORS); etcd's cors; *: all"
    )
    allowed_hosts: tuple[str, ...] = Field(
        ("*",), description="Host headers accepted without TLS, against DNS rebinding; etcd's host-whitelist; *: all"
    )
    json_gateway: bool = Field(True, description="serve etcd's JSON gateway at /v3/; etcd's enable-grpc-gateway")
    v2_api: bool = Field(True, description="serve the API of etcd 2 at /v2/; etcd's enable-v2")
    v2_key_space: str = Field(
        "",
        pattern=r"^[\w.-]*$",
        description="what v3 keys have before the path of a v2 key, so that the two APIs have separate keys; "
        "if empty, they have the same",
    )


class WatchConfig(BaseModel):
    """Limits and progress notifications of watches."""

    model_config = _STRICT

    progress_notify_interval_ms: int = Field(
        600_000,
        ge=100,
        description="idle time after which a watch with progress_notify gets the revision; random, 1x to 1.1x",
    )
    max_watchers: int = Field(1_000_000, ge=1, description="watchers of one node; above it: too many requests")


class StorageConfig(BaseModel):
    """Sizes on disk and in memory."""

    model_config = _STRICT

    quota_bytes: int = Field(2 << 30, ge=0, description="logical size above which writes are refused; 0: no quota")
    auto_disarm_nospace: bool = Field(
        False,
        description="what a compaction frees is usable without a defragmentation, and NOSPACE ends when there is room",
    )
    hash_check_interval_ms: int = Field(
        60_000, ge=0, description="interval at which members compare the hashes of a part of their stores; 0: never"
    )
    scrub_interval_ms: int = Field(
        86_400_000, ge=0, description="interval at which a member reads its whole store to find damage; 0: never"
    )
    wal_segment_bytes: int = Field(64 << 20, ge=4096, description="size of one preallocated log file")
    block_cache_bytes: int = Field(32 << 20, ge=1 << 20, description="RocksDB block cache; grows with the files")
    max_block_cache_bytes: int = Field(
        0, ge=0, description="size at which it stops growing; 0: by the memory limit of the cgroup, if there is one"
    )
    memtable_bytes: int = Field(32 << 20, ge=1 << 16, description="RocksDB write buffer")


class LeasesConfig(BaseModel):
    """How the leader manages leases."""

    model_config = _STRICT

    checkpoint_interval_ms: int = Field(
        60_000, ge=1000, description="interval at which remaining lease times are replicated, for the next leader"
    )
    max_expiries_per_second: int = Field(
        3000, ge=100, description="leases revoked per second after their expiry; more expired leases wait"
    )


class CompactionConfig(BaseModel):
    """Automatic compaction by the leader."""

    model_config = _STRICT

    auto_mode: Literal["off", "periodic", "revision"] = Field(
        "off", description="`periodic` keeps history by time, `revision` by number of revisions, `off` keeps all"
    )
    auto_retention_ms: int = Field(0, ge=0, description="time of history that `periodic` keeps")
    auto_retention_revisions: int = Field(0, ge=0, description="revisions that `revision` keeps; compacted every 5 min")

    @model_validator(mode="after")
    def _relations(self) -> Self:
        for mode, key, value in (
            ("periodic", "auto_retention_ms", self.auto_retention_ms),
            ("revision", "auto_retention_revisions", self.auto_retention_revisions),
        ):
            if (self.auto_mode == mode) != (value > 0):
                raise ValueError(
                    f"auto_mode is {self.auto_mode!r} and {key} is {value}: {mode!r} needs it, no other mode does"
                )
        return self


class AuthConfig(BaseModel):
    """Tokens and passwords. Whether authentication is enabled is stored in the database."""

    model_config = _STRICT

    token: str = Field(
        "simple", description="etcd's auth-token: `simple`, or `jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…`"
    )
    token_ttl_s: int = Field(300, ge=1, description="idle time after which a simple token expires")
    bcrypt_cost: int = Field(10, ge=4, le=31, description="cost of password hashes; +1 doubles the time")

    @field_validator("token")
    @classmethod
    def _known(cls, value: str) -> str:
        parse_token_options(value)
        # The actors run in the data directory.
        return re.sub(r"(?<=-key=)[^,]+", lambda path: str(Path(path[0]).absolute()), value)

    @property
    def token_options(self) -> TokenOptions:
        return parse_token_options(self.token)


class UsageConfig(BaseModel):
    """The slow log and the audit log."""

    model_config = _STRICT

    slow_request_ms: int = Field(
        300, ge=1, description="a request that takes this long is logged; etcd's warning-unary-request-duration"
    )
    slow_apply_ms: int = Field(
        100, ge=1, description="so is one on which the store works this long; etcd's warning-apply-duration"
    )
    large_request_bytes: int = Field(1 << 20, ge=1, description="so is one that has this size with its response")
    audit_file: str = Field("", description="file of the audit log; empty: there is none")

    @field_validator("audit_file")
    @classmethod
    def _absolute(cls, value: str) -> str:
        return str(Path(value).absolute()) if value else value


class SupervisionConfig(BaseModel):
    """Restarts and time limits of actors."""

    model_config = _STRICT

    max_restarts: int = Field(5, ge=0, description="consecutive failed restarts after which the node stops")
    restart_window_ms: int = Field(
        60_000, ge=1, description="time for which a crash counts for the backoff of later restarts"
    )
    initial_backoff_ms: int = Field(100, ge=1, description="delay of the first restart; doubles with each one")
    max_backoff_ms: int = Field(10_000, ge=1, description="longest delay of a restart")
    watchdog_timeout_ms: int = Field(
        10_000, ge=3000, description="time without progress after which an actor is killed"
    )
    stop_timeout_ms: int = Field(10_000, ge=100, description="time limit for a clean stop of an actor")

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if self.max_backoff_ms < self.initial_backoff_ms:
            raise ValueError(
                f"max_backoff_ms ({self.max_backoff_ms}) is below initial_backoff_ms ({self.initial_backoff_ms}); "
                "raise the first or lower the second"
            )
        return self


class LinksConfig(BaseModel):
    """Links between the processes of one node."""

    model_config = _STRICT

    sockets: Literal["direct", "pyzmq"] = Field(
        "direct",
        description="`direct`: each process speaks ZeroMQ's protocol itself, with less latency; `pyzmq`: libzmq does",
    )


class ClusterConfig(BaseModel):
    """The whole file."""

    model_config = _STRICT

    token: str = Field("actd-cluster", description="distinguishes clusters with the same addresses")
    data_dir: str = Field(
        "data", description="parent of the nodes' data directories, relative to the working directory"
    )
    initial_cluster_state: Literal["new", "existing"] = Field(
        "new", description='"existing": a node without data joins a running cluster, to which it was added as a member'
    )
    nodes: tuple[NodeConfig, ...] = Field(
        min_length=1,
        description='the initial members, an odd number; for an "existing" cluster: this node and another member',
    )
    raft: RaftConfig = RaftConfig()
    limits: LimitsConfig = LimitsConfig()
    http: HttpConfig = HttpConfig()
    watch: WatchConfig = WatchConfig()
    storage: StorageConfig = StorageConfig()
    leases: LeasesConfig = LeasesConfig()
    compaction: CompactionConfig = CompactionConfig()
    auth: AuthConfig = AuthConfig()
    usage: UsageConfig = UsageConfig()
    supervision: SupervisionConfig = SupervisionConfig()
    links: LinksConfig = LinksConfig()
    dashboard: DashboardConfig | None = None
    backup: BackupConfig | None = None

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        names = [node.name for node in self.nodes]
        for name in names:
            if names.count(name) > 1:
                raise ValueError(f"nodes: the name {name!r} is used twice; give each node its own")
        self._check_addresses()
        directories: dict[PurePath, str] = {}
        for node in self.nodes:
            if not node.data_dir and ("/" in node.name or node.name in (".", "..")):
                raise ValueError(f"nodes: {node.name!r} cannot be the name of a data directory; set data_dir")
            directory = self.data_dir_of(node)
            if directory in directories:
                raise ValueError(
                    f"nodes: {node.name} and {directories[directory]} share the data_dir {directory}; give each its own"
                )
            directories[directory] = node.name
        if len(self.nodes) % 2 == 0 and self.initial_cluster_state == "new":
            raise ValueError(
                f"nodes: {len(self.nodes)} members tolerate no more failures than {len(self.nodes) - 1}; "
                "use an odd number"
            )
        self._check_request_fits()
        interval, timeout = self.leases.checkpoint_interval_ms, self.raft.election_timeout_ms
        if interval < 4 * timeout:
            raise ValueError(
                f"leases.checkpoint_interval_ms ({interval}) must be at least 4 x raft.election_timeout_ms "
                f"({timeout}); raise the first or lower the second"
            )
        return self

    def _check_addresses(self) -> None:
        taken: dict[str, tuple[str, Address]] = {}
        for node in self.nodes:
            for key, addresses in node.listeners().items():
                for address in addresses:
                    listens = address.host if address.is_unix else address.zmq_bind()
                    here = f"{node.name}.{key}"
                    there, other = taken.setdefault(listens, (here, address))
                    # The client port serves http and https on one address. Port 0 is a different port each time.
                    with_and_without_tls = key == "client" and there == here and other.secure != address.secure
                    if other is not address and not with_and_without_tls and (address.port or address.is_unix):
                        shown_address = address.text if address.is_unix else address.host_port
                        raise ValueError(f"nodes: {here} and {there} are both {shown_address}; use another port")

    def _check_request_fits(self) -> None:
        """Check that the largest allowed request does not exceed other limits."""
        request = self.limits.max_request_bytes
        for key, room in (
            ("limits.max_pending_bytes", self.limits.max_pending_bytes),
            ("raft.max_uncommitted_bytes", self.raft.max_uncommitted_bytes),
            ("raft.max_unapplied_bytes", self.raft.max_unapplied_bytes),
        ):
            if room < request:
                raise ValueError(
                    f"{key} ({room}) is smaller than limits.max_request_bytes ({request}): the largest request would "
                    "never fit; raise the first or lower the second"
                )

    def data_dir_of(self, node: NodeConfig) -> PurePath:
        """Return the data directory of `node`, unless the command line sets another one."""
        return PurePath(node.data_dir) if node.data_dir else PurePath(self.data_dir, node.name)

    def node(self, name: str) -> NodeConfig:
        """Return the node called `name`.

        Raises:
            ConfigError: there is none.
        """
        for node in self.nodes:
            if node.name == name:
                return node
        raise ConfigError(f"there is no node {name!r}; the nodes are {', '.join([node.name for node in self.nodes])}")

    def member_id(self, name: str) -> MemberId:
        return member_id_of(list(self.node(name).peer_urls), self.token)

    @property
    def cluster_id(self) -> ClusterId:
        return cluster_id_of([self.member_id(node.name) for node in self.nodes])

    def founding(self) -> InitialCluster:
        initial_members = tuple(
            InitialMember(self.member_id(node.name), node.name, node.peer_urls, node.client_urls) for node in self.nodes
        )
        return InitialCluster(self.cluster_id, initial_members)


class FlagsConfig(ClusterConfig):
    """The settings of a node that has etcd's flags in place of a cluster file."""
