"""The backlog: the entries since a follower's snapshot, in files, until the follower has caught up.

The transfer of a large store takes minutes, in which the log in memory is cut many times. The files are not synced,
because a restart ends the leadership and its transfers.
Invariants: a backlog has no gap, and ends with the last applied entry; it takes half of `usable_bytes` at most;
an error of the disk ends only the backlog.
"""

from bisect import bisect_right
from collections.abc import Callable
from contextlib import closing
from typing import Final, NamedTuple

from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Log, Send
from actors.runtime.scheduler import Scheduler, Share
from protocol.entries import LOG_START, Entry, LogPosition
from protocol.errors import DiskFailed
from protocol.messages.raft_applier import BacklogRead, DropBacklog, ReadBacklog
from protocol.types import Index, MemberId
from raft.follower import ENTRY_OVERHEAD_BYTES
from storage.engine.disk import Disk
from storage.engine.engine import SLICE_BYTES, SLICE_S
from storage.snapshot_dirs import snapshot_path
from storage.spool import usable_bytes
from storage.wal.format import Frame, pack_frame, read_frame, unpack_frame

BLOCK_BYTES: Final = 1 << 20
READ_BYTES_MAX: Final = 8 << 20
"""Raft receives and sends a read in one turn, for which the clients' writes wait."""
LIMIT_BYTES_MIN: Final = 1 << 30
"""Above this, a backlog is at most as large as the store: a follower that is further behind cannot catch up."""


class Block(NamedTuple):
    """One file, with the entries after `previous` up to `last`."""

    previous: LogPosition
    last: Index
    size_bytes: int


class Backlog:
    """The one backlog of a node, which all followers share."""

    def __init__(self, disk: Disk, delete: Callable[[str], list[Effect]], scheduler: Scheduler) -> None:
        """`delete` removes a directory among the checkpoints."""
        self.name: str | None = None
        """Its directory; None: no entries are kept."""
        self._disk = disk
        self._delete = delete
        self._blocks: list[Block] = []
        self._size_bytes = 0
        self._previous = LOG_START
        self._tail: list[Entry] = []
        """The entries after `_previous`, which are in no file yet."""
        self._tail_bytes = 0
        self._scheduler = scheduler
        self._shares: dict[MemberId, Share] = {}

    def add_handlers(self, handlers: Handlers[[], list[Effect]]) -> None:
        handlers.add(ReadBacklog, self._on_read)
        handlers.add(DropBacklog, lambda _message: self._drop())

    def begin(self, checkpoint: str, applied: LogPosition) -> None:
        """Keep the entries after a checkpoint, unless they are kept already."""
        if self.name is None:
            self.name, self._previous = f"{checkpoint}.backlog", applied

    def add(self, entries: tuple[Entry, ...], store_bytes: int) -> list[Effect]:
        """Append applied entries."""
        try:
            for entry in entries:
                self._tail.append(entry)
                self._tail_bytes += len(entry.data) + ENTRY_OVERHEAD_BYTES
                if self._tail_bytes >= BLOCK_BYTES:
                    self._write_block()
        except DiskFailed as error:
            return self._give_up(str(error))
        if self._size_bytes > max(LIMIT_BYTES_MIN, store_bytes):
            return self._give_up("it is larger than the store, because the writes are faster than the follower's link")
        return []

    def _write_block(self) -> None:
        assert self.name is not None, "entries are kept"
        data, _ = pack_frame(Frame(False, None, None, tuple(self._tail)), 0, 0, 0)
        if usable_bytes(self._disk) - len(data) < self._size_bytes:
            raise DiskFailed("too little of the disk would be free for the log and the store")
        block = Block(self._previous, self._tail[-1].index, len(data))
        self._disk.make_dir(snapshot_path(self.name))
        with closing(self._disk.open(self._path(block), create=True)) as file:
            file.write_at(0, data)
        self._blocks.append(block)
        self._size_bytes += len(data)
        self._previous, self._tail, self._tail_bytes = self._tail[-1].position, [], 0

    def _on_read(self, message: ReadBacklog) -> list[Effect]:
        blocks = self._blocks
        effects: list[Effect] = []
        share = self._shares.setdefault(message.follower, Share(self._scheduler))
        wanted_bytes = min(int(share.take_s() / SLICE_S * SLICE_BYTES), READ_BYTES_MAX)
        try:
            while blocks and blocks[0].last <= message.needed_after:
                self._disk.remove(self._path(blocks[0]))
                self._size_bytes -= blocks.pop(0).size_bytes
            previous, entries = self._blocks_after(message.after, wanted_bytes)
        except DiskFailed as error:
            effects, previous, entries = self._give_up(str(error)), LOG_START, ()
        share.note(is_behind=previous != self._previous)
        kept = entries if previous.index <= message.after else ()
        return [*effects, Send("raft", BacklogRead(follower=message.follower, previous=previous, entries=kept))]

    def _blocks_after(self, index: Index, wanted_bytes: int) -> tuple[LogPosition, tuple[Entry, ...]]:
        first = bisect_right(self._blocks, index, key=lambda block: block.last)
        if first == len(self._blocks):
            return self._previous, tuple(self._tail)
        entries: list[Entry] = []
        size = 0
        for block in self._blocks[first:]:
            with closing(self._disk.open(self._path(block))) as file:
                frame = read_frame(file.read_at(0, block.size_bytes), 0, 0)
            if frame is None:
                raise DiskFailed(f"{self._path(block)} is damaged")
            entries += unpack_frame(frame.payload).entries
            size += block.size_bytes
            if size >= wanted_bytes:
                break
        return self._blocks[first].previous, tuple(entries)

    def _path(self, block: Block) -> str:
        assert self.name is not None, "entries are kept"
        return f"{snapshot_path(self.name)}/{block.last}"

    def _give_up(self, reason: str) -> list[Effect]:
        return [Log("warning", "backlog_given_up", {"bytes": self._size_bytes, "reason": reason}), *self._drop()]

    def _drop(self) -> list[Effect]:
        name, self.name = self.name, None
        self._blocks, self._size_bytes, self._tail, self._tail_bytes = [], 0, [], 0
        self._shares = {}
        return [] if name is None else self._delete(name)
