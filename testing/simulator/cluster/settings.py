"""Draw the numbers of nodes and clients, the rate of calls and the configuration of a run from its seed.

Invariant: every configuration value has its own random source, so that the minimizer can leave one out without a change
of the others.
"""

import random
from collections.abc import Collection
from typing import Any, Final

from pydantic import BaseModel

from config.cluster import ClusterConfig, LimitsConfig, RaftConfig, StorageConfig
from config.node import NodeConfig

EXTREME_VALUE_CHANCE: Final = 0.3
"""Probability that a configuration value is extreme."""
REQUEST_BYTES_MAX: Final = min(3000, LimitsConfig().max_request_bytes)
"""Simulated requests are small, so that limits which must admit the largest request can be small, too."""
_RAFT: Final = RaftConfig()
_LIMITS: Final = LimitsConfig()
SETTING_VALUES: Final[dict[str, tuple[int, tuple[int, ...]]]] = {
    "raft.heartbeat_interval_ms": (100, (10, 30, 500)),
    "raft.election_timeout_ms": (10, (5, 7)),
    "raft.lazy_replication_delay_ms": (20, (0, 200)),
    "raft.snapshot_count": (20, (1, 5, 50, 10_000)),
    "raft.snapshot_catchup_entries": (5, (0, 1, 20, 5_000)),
    "raft.max_append_bytes": (_RAFT.max_append_bytes, (1, 300)),
    "raft.max_append_entries": (_RAFT.max_append_entries, (1, 2)),
    "raft.max_inflight_appends": (_RAFT.max_inflight_appends, (1, 2)),
    "raft.max_inflight_bytes": (_RAFT.max_inflight_bytes, (1, 1000)),
    "raft.max_unapplied_entries": (_RAFT.max_unapplied_entries, (1, 3)),
    "raft.max_unapplied_bytes": (_RAFT.max_unapplied_bytes, (REQUEST_BYTES_MAX, 2 * REQUEST_BYTES_MAX)),
    "raft.max_uncommitted_bytes": (_RAFT.max_uncommitted_bytes, (REQUEST_BYTES_MAX, 2 * REQUEST_BYTES_MAX)),
    "limits.max_pending_requests": (_LIMITS.max_pending_requests, (1, 3)),
    "limits.max_txn_ops": (_LIMITS.max_txn_ops, (3,)),
    "storage.wal_segment_bytes": (65_536, (4096, 8192)),
}
"""By name: the default value and the extreme values. The election timeout is in heartbeat intervals."""
NODE_COUNTS: Final = (1, 3, 3, 3, 3, 3, 3, 5, 5, 7)
"""A seed chooses its number of nodes from these."""
CALLS_PER_TIMEOUT: Final = (4, 8, 8, 16, 30)
"""Calls of all clients together in one election timeout. Few calls make a run cheap, with many faults per call."""


def draw_config(seed: int, node_count: int, extreme_settings: Collection[str] | None = None) -> ClusterConfig:
    """Return the cluster configuration of a seed. With `extreme_settings`, exactly these values are extreme."""
    drawn = {name: _draw_setting(seed, name, extreme_settings) for name in SETTING_VALUES}
    drawn["raft.election_timeout_ms"] *= drawn["raft.heartbeat_interval_ms"]

    def section(name: str) -> dict[str, int]:
        return {key.partition(".")[2]: value for key, value in drawn.items() if key.startswith(f"{name}.")}

    return ClusterConfig(
        nodes=_nodes(node_count),
        raft=RaftConfig(**section("raft")),
        limits=LimitsConfig(max_request_bytes=REQUEST_BYTES_MAX, **section("limits")),
        storage=StorageConfig(**section("storage")),
    )


def _draw_setting(seed: int, name: str, extreme_settings: Collection[str] | None) -> int:
    default, extreme = SETTING_VALUES[name]
    rng = random.Random(f"{seed}/knob:{name}")
    coin = rng.random() < EXTREME_VALUE_CHANCE
    chosen = coin if extreme_settings is None else name in extreme_settings
    return rng.choice(extreme) if chosen else default


def draw_extreme_settings(seed: int, extreme_settings: Collection[str] | None = None) -> tuple[str, ...]:
    """Return the names of the configuration values that are extreme in the run of `seed`."""
    return tuple(
        name for name, (default, _) in SETTING_VALUES.items() if _draw_setting(seed, name, extreme_settings) != default
    )


def draw_load(rng: random.Random, config: ClusterConfig) -> tuple[int, int]:
    """Return the number of clients, and the mean time between two calls of one client in microseconds."""
    count = rng.randint(2, 8)
    return count, int(count * config.raft.election_timeout_ms * 1000 / rng.choice(CALLS_PER_TIMEOUT))


def plain_config(node_count: int) -> ClusterConfig:
    return ClusterConfig(nodes=_nodes(node_count))


def _nodes(count: int) -> tuple[NodeConfig, ...]:
    return tuple(node_config(number) for number in range(1, count + 1))


def node_config(number: int) -> NodeConfig:
    host = f"127.0.0.{number}"
    return NodeConfig(name=f"n{number}", client=f"{host}:2379", peer=f"{host}:2380", zmq=f"{host}:2381")


def reachable_node_config(number: int) -> NodeConfig:
    """Return that of a node which other clusters can call. One on loopback does not listen for them at its start."""
    client, peer, zmq = f"10.0.0.{number}:2379", f"10.0.0.{number}:2380", f"127.0.0.{number}:2381"
    return NodeConfig(name=f"n{number}", client=client, peer=peer, zmq=zmq, allow_insecure_listen=True)


def describe_config(config: ClusterConfig) -> dict[str, Any]:
    """Return the values of a configuration that are not the defaults, by dotted name."""
    plain: dict[str, BaseModel] = {"raft": RaftConfig(), "limits": LimitsConfig(), "storage": StorageConfig()}
    drawn: dict[str, BaseModel] = {"raft": config.raft, "limits": config.limits, "storage": config.storage}
    return {
        f"{section}.{key}": value
        for section, model in drawn.items()
        for key, value in model.model_dump().items()
        if value != getattr(plain[section], key)
    }
