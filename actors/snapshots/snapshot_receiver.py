"""Receives one snapshot from the leader: writes chunks in order, checks and syncs every file, and stages the result.

This is a process of its own. Invariants: it writes only to its own stage directory; the directory gets its final name
when all files are checked and on disk; duplicate chunks and chunks out of order do no harm.
"""

from typing import Final, cast

import google_crc32c

from actors.runtime.actor_interface import Source
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt, Log, Send, SendPeer
from protocol import codec
from protocol.errors import DiskFailed, PeerFault
from protocol.message import Message
from protocol.messages import actor_lifecycle, peer, snapshot_transfer
from protocol.node_identity import NodeIdentity
from protocol.types import Index, MemberId, Millis, Term
from storage.engine.disk_interface import Disk, DiskFile
from storage.snapshots.snapshot_directories import STAGE_DIR, partial_path, safe_name, stage_path

SENDER_TIMEOUT_MS: Final = 60_000
LINGER_MS: Final = 2_000
EARLY_CHUNKS_MAX: Final = 32
"""Chunks that are kept if they arrive before the next one; the sender's window is no larger."""
CHUNK_BYTES_MAX: Final = 1 << 20
"""Limit of the data in one chunk: four times the sender's `CHUNK_BYTES`."""


class SnapshotReceiver:
    """The receiver of one transfer."""

    name = "snapshot_receiver"

    def __init__(self, identity: NodeIdentity, disk: Disk, arguments: dict[str, object]) -> None:
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self._disk = disk
        self._sender = cast("MemberId", arguments["sender"])
        self._transfer = cast("int", arguments["transfer"])
        self._snapshot = str(arguments["name"])
        self._index = cast("Index", arguments["index"])
        self._term = cast("Term", arguments["term"])
        self._configuration = cast("bytes", arguments["configuration"])
        files = cast("tuple[tuple[str, int, int], ...]", arguments["files"])
        self._files = [(str(name), int(size), int(crc)) for name, size, crc in files]
        self._next_chunk = 0
        self._file_number = 0
        self._file_offset = 0
        self._crc = 0
        self._open_file: DiskFile | None = None
        self._early_chunks: dict[int, peer.SnapshotChunk] = {}
        self._staged = False
        self._handlers: Handlers[[Millis], list[Effect]] = Handlers()
        self._handlers.add(actor_lifecycle.StopActor, lambda _message, _now: [Halt("stopped")])
        self._handlers.add(peer.OfferSnapshot, self._on_offer)
        self._handlers.add(peer.ProbeSnapshot, self._on_probe)
        self._handlers.add(peer.SnapshotChunk, self._on_chunk)

    def start(self, now: Millis) -> list[Effect]:
        """Create an empty stage directory and accept the offer."""
        try:
            for name, _, _ in self._files:
                safe_name(name)
            self._disk.remove_tree(partial_path(self._snapshot))
            self._disk.remove_tree(stage_path(self._snapshot))
            self._disk.make_dir(partial_path(self._snapshot))
        except (PeerFault, DiskFailed) as error:
            return self._fail(str(error))
        self.deadline = Millis(now + SENDER_TIMEOUT_MS)
        return [self._progress("receiving")]

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        return self._handlers.of(message)(message, now)

    def _on_offer(self, message: peer.OfferSnapshot, _now: Millis) -> list[Effect]:
        return [self._progress("staged" if self._staged else "receiving")] if message.transfer == self._transfer else []

    def _on_probe(self, message: peer.ProbeSnapshot, _now: Millis) -> list[Effect]:
        if message.transfer != self._transfer:
            return []
        reply = peer.ProbeSnapshotReply(transfer=self._transfer, number=message.number, next_chunk=self._next_chunk)
        return [SendPeer(self._sender, codec.encode(reply), actor="snapshot_sender")]

    def _on_chunk(self, message: peer.SnapshotChunk, now: Millis) -> list[Effect]:
        if message.transfer != self._transfer:
            return []
        if self._staged:
            return [self._progress("staged")]
        self.deadline = Millis(now + SENDER_TIMEOUT_MS)
        ahead = message.chunk_number - self._next_chunk
        if 0 <= ahead < EARLY_CHUNKS_MAX and len(message.data) <= CHUNK_BYTES_MAX:
            self._early_chunks[message.chunk_number] = message
        try:
            while (chunk := self._early_chunks.pop(self._next_chunk, None)) is not None:
                self._write(chunk)
                self._next_chunk += 1
            if self._file_number == len(self._files):
                return self._finish(now)
        except (PeerFault, DiskFailed) as error:
            return self._fail(str(error))
        return [self._progress("receiving")]

    def wake(self, now: Millis) -> list[Effect]:
        """Fail if the sender is silent; end `LINGER_MS` after the snapshot is staged."""
        if self.deadline is None or now < self.deadline:
            return []
        if self._staged:
            return [Halt("done")]
        return self._fail("the sender is silent")

    def end_turn(self, now: Millis) -> list[Effect]:
        """Do nothing: `handle` and `wake` have returned all effects."""
        return []

    def measure(self) -> None:
        """Do nothing: this actor has no gauges."""

    def check_invariants(self) -> None:
        assert all(chunk_number >= self._next_chunk for chunk_number in self._early_chunks), "a written chunk is kept"

    def _write(self, chunk: peer.SnapshotChunk) -> None:
        name, size, crc = self._files[self._file_number]
        if (
            chunk.file != self._file_number
            or chunk.offset != self._file_offset
            or chunk.offset + len(chunk.data) > size
        ):
            raise PeerFault(f"chunk {chunk.chunk_number} does not fit {name} at {self._file_offset}")
        if self._open_file is None:
            self._open_file = self._disk.open(f"{partial_path(self._snapshot)}/{name}", create=True)
        self._open_file.write_at(chunk.offset, chunk.data)
        self._crc = int(google_crc32c.extend(self._crc, chunk.data))
        self._file_offset += len(chunk.data)
        if self._file_offset < size:
            if not chunk.data:
                raise PeerFault(f"empty chunk in {name}")
            return
        if self._crc != crc:
            raise PeerFault(f"{name} arrived damaged: CRC {self._crc:08x}, offered {crc:08x}")
        self._open_file.sync()
        self._open_file.close()
        self._open_file = None
        self._file_number += 1
        self._file_offset = 0
        self._crc = 0

    def _finish(self, now: Millis) -> list[Effect]:
        partial = partial_path(self._snapshot)
        self._disk.sync_dir(partial)
        self._disk.rename(partial, stage_path(self._snapshot))
        self._disk.sync_dir(STAGE_DIR)
        self._disk.sync_dir("")
        self._staged = True
        self.deadline = Millis(now + LINGER_MS)
        staged = snapshot_transfer.SnapshotStaged(
            stage=self._snapshot,
            index=self._index,
            term=self._term,
            configuration=self._configuration,
            sender=self._sender,
        )
        return [Send("raft", staged), self._progress("staged")]

    def _progress(self, state: peer.TransferState) -> Effect:
        progress = peer.SnapshotProgress(transfer=self._transfer, next_chunk=self._next_chunk, state=state)
        return SendPeer(self._sender, codec.encode(progress), actor="snapshot_sender")

    def _fail(self, reason: str) -> list[Effect]:
        self.deadline = None
        return [Log("warning", "snapshot_receive_failed", {"reason": reason}), self._progress("refused"), Halt(reason)]
