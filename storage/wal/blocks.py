"""Where the entries of a log are in its segments, so that they can be read back a block at a time.

Segments also contain entries that a later leader has replaced. A block counts only up to the first index of the next
one, and is forgotten when its own first entry is replaced.
Invariant: the first indexes of the blocks increase.
"""

from bisect import bisect_right
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from protocol.entries import Entry
from protocol.errors import Corruption
from protocol.types import Index
from storage.engine.disk import Disk
from storage.wal.format import read_frame, unpack_frame
from storage.wal.reader import Replay

BLOCK_BYTES: Final = 1 << 20
"""A write waits for one read. Only a single frame makes a larger block."""


@dataclass(slots=True)
class Block:
    """Consecutive frames of one segment; `first` is the lowest index in them."""

    first: Index
    path: str
    head_crc: int
    begin: int
    end: int


class Blocks:
    """The blocks of one log, oldest first."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._blocks: list[Block] = []

    def add(self, lowest: Index, path: str, head_crc: int, begin: int, end: int) -> None:
        """Note a frame with entries, which replace all from the index `lowest` on."""
        blocks = self._blocks
        if blocks and (last := blocks[-1]).first < lowest and last.path == path and end - last.begin <= BLOCK_BYTES:
            last.end = end
            return
        while blocks and blocks[-1].first >= lowest:
            blocks.pop()
        blocks.append(Block(lowest, path, head_crc, begin, end))

    def clear(self) -> None:
        self._blocks.clear()

    def forget(self, path: str) -> None:
        self._blocks = [block for block in self._blocks if block.path != path]

    def read(self, first: Index) -> list[Entry]:
        """Return the entries from `first` to the end of its block.

        Raises:
            Corruption: the block is damaged, or there is no such entry.
            DiskFailed: a disk error.
        """
        at = bisect_right(self._blocks, first, key=lambda block: block.first)
        entries = self._entries_in(self._blocks[at - 1]) if at else []
        if at < len(self._blocks):
            entries = [entry for entry in entries if entry.index < self._blocks[at].first]
        if not entries or not entries[0].index <= first <= entries[-1].index:
            raise Corruption(f"entry {first} is not in the log")
        return entries[first - entries[0].index :]

    def _entries_in(self, block: Block) -> list[Entry]:
        with closing(self._disk.open(block.path)) as file:
            data = file.read_at(block.begin, block.end - block.begin)
        replay, offset = Replay(), 0
        while offset < block.end - block.begin:
            raw = read_frame(data, offset, block.head_crc, block.begin)
            if raw is None:
                raise Corruption(f"{block.path}: offset {block.begin + offset}: the frame here is damaged")
            replay.take(unpack_frame(raw.payload))
            offset = raw.end
        return replay.entries
