"""The free space of a node's file systems, and the reserve with which a full member starts.

Freeing space needs space: the compaction is an entry of the log, and RocksDB writes new files before it deletes old
ones. All sizes here are multiples of one *reserve*, which holds a log file and two write buffers.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from config.cluster import StorageConfig
from protocol.files import exists
from storage.snapshot_dirs import STORE_DIR
from storage.wal.reader import WAL_DIR

RESERVE_FILE: Final = "reserve"
RESERVES_PER_VOLUME_MIN: Final = 16
ALARM_RESERVES: Final = 2
"""With less free space the alarm NOSPACE is raised. The rest is for the writes on their way, and for the recovery."""
AMPLE_RESERVES: Final = 32
"""With more free space no file is made, because there is time for that while the volume fills."""
UNLIMITED_BYTES: Final = 1 << 61


def full_reserve_bytes(config: StorageConfig) -> int:
    return config.wal_segment_bytes + 2 * config.memtable_bytes


def margin_bytes(store_bytes: int) -> int:
    """Return the spare room without which the alarm NOSPACE would come, or return, at once."""
    return store_bytes // 20


def volume_bytes(path: Path) -> int:
    """Return the size of the file system on which `path` is or will be."""
    for place in (path, *path.parents):
        with suppress(OSError):
            return shutil.disk_usage(place).total or UNLIMITED_BYTES
    return UNLIMITED_BYTES


def _device(path: Path) -> int | None:
    with suppress(OSError):
        return path.stat().st_dev
    return None


class Volumes:
    """The file systems of a data directory; its log and its store can be links to others."""

    def __init__(self, data_dir: Path, config: StorageConfig) -> None:
        self._places = (data_dir, data_dir / WAL_DIR, data_dir / STORE_DIR)
        self._reserve_bytes = full_reserve_bytes(config)

    def _measure(self) -> list[tuple[Path, int, int]]:
        """Return a directory, the free bytes and the size of the reserve for each file system that has a size."""
        found: dict[int, tuple[Path, int, int]] = {}
        for place in self._places:
            with suppress(OSError):
                device = place.stat().st_dev
                if device not in found and (usage := shutil.disk_usage(place)).total:
                    found[device] = place, usage.free, min(self._reserve_bytes, usage.total // RESERVES_PER_VOLUME_MIN)
        return list(found.values())

    def spare_bytes(self, headroom_bytes: int = 0, at: Path | None = None) -> int:
        """Return how much can be written before the alarm is due; negative if it is.

        `headroom_bytes` stay free on the volume of the store, besides its reserves. With `at`, only that volume counts.
        """
        store = _device(self._places[-1])
        spares = [
            free - ALARM_RESERVES * reserve - (headroom_bytes if _device(place) == store else 0)
            for place, free, reserve in self._measure()
            if at is None or _device(at) == _device(place)
        ]
        return min(spares, default=UNLIMITED_BYTES)

    def has_device(self, device: int) -> bool:
        return device in map(_device, self._places)

    def store_free_bytes(self) -> int:
        with suppress(OSError):
            if (usage := shutil.disk_usage(self._places[-1])).total:
                return usage.free
        return UNLIMITED_BYTES

    def keep_reserve(self, before_write: Callable[[], None] = lambda: None) -> None:
        """Make the file on each volume that can be full soon, unless that would cause the alarm."""
        for place, free, reserve in self._measure():
            if (ALARM_RESERVES + 1) * reserve < free < AMPLE_RESERVES * reserve:
                path = place / RESERVE_FILE
                with suppress(OSError):
                    if not exists(path) or path.stat().st_size < reserve:
                        before_write()
                        with path.open("wb") as file:
                            os.posix_fallocate(file.fileno(), 0, reserve)

    def release_reserve(self) -> bool:
        """Delete the file on each volume that is full; return whether there was one."""
        is_released = False
        for place, free, reserve in self._measure():
            if free < ALARM_RESERVES * reserve:
                with suppress(OSError):
                    (place / RESERVE_FILE).unlink()
                    is_released = True
        return is_released
