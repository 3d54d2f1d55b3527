"""Lowers the default sizes of caches, queues and files for a node with little memory or a small volume.

Invariants: a setting that differs from its default stays; the largest request fits into each size; no size decides
what applying an entry does, so members can differ in them.
"""

from typing import Final

from config.cluster import ClusterConfig, StorageConfig
from storage.volumes import RESERVES_PER_VOLUME_MIN, UNLIMITED_BYTES, full_reserve_bytes

IDLE_BYTES: Final = 160 << 20
"""The memory that the processes of a node need with the smallest sizes."""
LOADED_BYTES: Final = 1 << 30
"""What they need beyond that under load, with the default sizes."""
_ON_DISK: Final = (
    "storage.wal_segment_bytes",
    "storage.memtable_bytes",
    "raft.max_log_bytes",
    "raft.max_unapplied_bytes",
    "raft.max_uncommitted_bytes",
)
_IN_MEMORY: Final = (
    *_ON_DISK,  # a start reads whole log files
    "storage.block_cache_bytes",
    "raft.max_inflight_bytes",
    "limits.max_pending_bytes",
)
_OF_REQUESTS: Final = {
    "limits.max_nested_txn_ops": (2048, 10_000),
    "limits.max_sorted_bytes": (32, 2 << 20),
    "limits.max_open_streams": (4096, 5000),
    "watch.max_watchers": (2048, 10_000),
}
"""The bytes of memory for each unit of a limit, and its least value. Fourteen sorts can each hold their rows twice."""


def fit(config: ClusterConfig, memory_bytes: int, volume_bytes: int) -> tuple[ClusterConfig, dict[str, int]]:
    """Return the configuration for a node of this size, and the settings that were changed for it."""
    of_memory = (memory_bytes - IDLE_BYTES) / LOADED_BYTES
    of_volume = volume_bytes / (RESERVES_PER_VOLUME_MIN * full_reserve_bytes(StorageConfig()))
    changed: dict[str, int] = {}
    for setting in (*_IN_MEMORY, *_OF_REQUESTS):
        name, key = setting.split(".")
        section = getattr(config, name)
        default = type(section).model_fields[key].default
        if setting in _OF_REQUESTS:
            memory_each, least = _OF_REQUESTS[setting]
            size = max(least, (memory_bytes - IDLE_BYTES) // memory_each)
        else:
            share = min(of_memory, of_volume) if setting in _ON_DISK else of_memory
            size = max(int(default * share) >> 20, (config.limits.max_request_bytes >> 20) + 2) << 20
        if getattr(section, key) == default > size:
            changed[setting] = size
    if memory_bytes < UNLIMITED_BYTES and not config.storage.max_block_cache_bytes:
        changed["storage.max_block_cache_bytes"] = max(1 << 20, (memory_bytes - IDLE_BYTES) // 4)
    for setting, size in changed.items():
        name, key = setting.split(".")
        config = config.model_copy(update={name: getattr(config, name).model_copy(update={key: size})})
    return config, changed
