"""Flip bits on a disk where the file formats must detect it.

A damaged log frame with another one after it can be distinguished from a torn write, and a store's image has a
checksum. The last frame is not changed: there the formats cannot distinguish a flipped bit from a torn write.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from storage.snapshot_dirs import STORE_DIR
from storage.wal.format import FRAME_HEAD_BYTES, frame_head
from storage.wal.reader import WAL_DIR, scan_segment
from testing.simulator.storage.memory_engine import IMAGE
from testing.simulator.storage.power_cut_disk import SimDisk

TAIL_FRAMES: Final = 1


@dataclass(frozen=True)
class BitRot:
    """One flipped bit: the actor that reads it first, its place, and a function that flips it back."""

    actor: str
    where: str
    undo: Callable[[], None]


def flip_log_bit(disk: SimDisk, rng: random.Random) -> BitRot | None:
    """Flip a bit in a log frame that is not the last one; return None if there is no such frame."""
    places: list[tuple[str, int, int]] = []
    for name in disk.list(WAL_DIR) if disk.exists(WAL_DIR) else []:
        path = f"{WAL_DIR}/{name}"
        file = disk.open(path)
        data = file.read_at(0, file.size())
        scan = scan_segment(name, data)
        for offset, _ in scan.frames[:-TAIL_FRAMES]:
            head = frame_head(data, offset, scan.head_crc)
            assert head is not None, f"{path}: a frame was read at {offset}"
            places.append((path, offset, FRAME_HEAD_BYTES + head[0]))
    return _flip(disk, rng, "wal", places)


def flip_store_bit(disk: SimDisk, rng: random.Random) -> BitRot | None:
    """Flip a bit in the store's image; return None if there is no image."""
    path = f"{STORE_DIR}/{IMAGE}"
    places = [(path, 0, disk.open(path).size())] if disk.exists(path) else []
    return _flip(disk, rng, "applier", places)


def _flip(disk: SimDisk, rng: random.Random, actor: str, places: list[tuple[str, int, int]]) -> BitRot | None:
    if not places:
        return None
    path, start, size = rng.choice(places)
    offset = start + rng.randrange(size)
    return BitRot(actor, f"{path}:{offset}", disk.flip_bits(path, offset, 1 << rng.randrange(8)))
