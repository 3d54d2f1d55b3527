"""Sends one snapshot to one follower: hashes the files, offers them, streams chunks and repeats lost ones.

This is a process of its own, so that raft and the applier do not wait for files. Invariants: at most `WINDOW_CHUNKS`
chunks are unacknowledged; a chunk is sent again only when a probe has shown that it is lost, never because it is late;
the sender gives up after `PROGRESS_TIMEOUT_MS` without progress.
"""

from bisect import bisect_right
from typing import Final, cast

import google_crc32c

from actors.runtime.actor_interface import Source
from actors.runtime.actor_metrics import ActorMetrics
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt, Log, Send, SendPeer
from protocol import codec
from protocol.errors import DiskFailed
from protocol.message import Message
from protocol.messages import actor_lifecycle, peer, snapshot_transfer
from protocol.node_identity import NodeIdentity
from protocol.types import Index, MemberId, Millis, Term
from storage.engine.disk_interface import Disk
from storage.snapshots.snapshot_directories import snapshot_path

CHUNK_BYTES: Final = 256 * 1024
WINDOW_CHUNKS: Final = 32
PROBE_MS: Final = 500
"""Time without progress after which the follower gets a probe, and the offer again: its receiver may be gone."""
PROGRESS_TIMEOUT_MS: Final = 60_000
"""A transfer continues after a shorter outage of the link."""


class SnapshotSender:
    """The sender of one transfer."""

    name = "snapshot_sender"

    def __init__(self, identity: NodeIdentity, disk: Disk, arguments: dict[str, object]) -> None:
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self._disk = disk
        self._to = cast("MemberId", arguments["to"])
        self._snapshot = str(arguments["name"])
        self._index = cast("Index", arguments["index"])
        self._term = cast("Term", arguments["term"])
        self._configuration = cast("bytes", arguments["configuration"])
        self._transfer = (identity.incarnation << 20) | (self._index & 0xFFFFF)
        self._to_hash: list[str] = []
        self._files: list[tuple[str, int, int]] = []
        self._first_chunks: list[int] = []
        self._chunk_count = 0
        self._acknowledged = 0
        self._sent = 0
        self._accepted = False
        self._progress_at = Millis(0)
        self._probes = 0
        self._sent_before_probe: dict[int, int] = {}
        """The number of chunks that were sent before each unanswered probe."""
        self._ended = False
        self._handlers: Handlers[[Millis], list[Effect]] = Handlers()
        self._handlers.add(actor_lifecycle.StopActor, lambda _message, _now: [Halt("stopped")])
        self._handlers.add(peer.SnapshotProgress, self._on_progress)
        self._handlers.add(peer.ProbeSnapshotReply, self._on_probe_reply)

    def start(self, now: Millis) -> list[Effect]:
        """List the files of the snapshot; `wake` hashes them."""
        self._to_hash = self._disk.list(snapshot_path(self._snapshot))
        self._progress_at = now
        self.deadline = now
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        return self._handlers.of(message)(message, now)

    def _on_progress(self, message: peer.SnapshotProgress, now: Millis) -> list[Effect]:
        if message.transfer != self._transfer:
            return []
        if message.state == "staged":
            return self._end(delivered=True, reason="staged")
        if message.state == "refused":
            return self._end(delivered=False, reason="refused")
        received = min(message.next_chunk, self._chunk_count)
        if self._accepted and received <= self._acknowledged:
            return []
        self._accepted = True
        self._progress_at = now
        self._acknowledged = received
        self._sent = max(self._sent, received)
        self.deadline = Millis(now + PROBE_MS)
        return self._stream_or_end()

    def _on_probe_reply(self, reply: peer.ProbeSnapshotReply, _now: Millis) -> list[Effect]:
        """Go back to the first missing chunk. That is the very first one if the receiver was started again."""
        if reply.transfer != self._transfer or reply.next_chunk >= self._sent_before_probe.pop(reply.number, 0):
            return []
        self._sent_before_probe.clear()  # the other probes would report the same loss
        self._acknowledged = self._sent = reply.next_chunk
        return self._stream_or_end()

    def wake(self, now: Millis) -> list[Effect]:
        """Hash the next file, or send the offer; once that is accepted, with a probe."""
        if self._ended or self.deadline is None or now < self.deadline:
            return []
        if self._to_hash:
            try:
                self._hash_one()
            except DiskFailed as error:
                return self._end(delivered=False, reason=str(error))
            self._progress_at = now
            self.deadline = now
            return []
        if now - self._progress_at >= PROGRESS_TIMEOUT_MS:
            return self._end(delivered=False, reason="no progress")
        self.deadline = Millis(now + PROBE_MS)
        if not self._accepted:
            return [self._offer()]
        self._probes += 1
        self._sent_before_probe[self._probes] = self._sent
        probe = peer.ProbeSnapshot(transfer=self._transfer, number=self._probes)
        return [self._offer(), SendPeer(self._to, codec.encode(probe), bulk=True)]

    def end_turn(self, now: Millis) -> list[Effect]:
        """Do nothing: `handle` and `wake` have returned all effects."""
        return []

    def measure(self) -> None:
        """Do nothing: this actor has no gauges."""

    def check_invariants(self) -> None:
        assert self._acknowledged <= self._sent <= self._acknowledged + WINDOW_CHUNKS, "too many unacknowledged chunks"

    def _hash_one(self) -> None:
        name = self._to_hash.pop(0)
        file = self._disk.open(f"{snapshot_path(self._snapshot)}/{name}")
        size = file.size()
        crc = 0
        for offset in range(0, size, CHUNK_BYTES):
            crc = int(google_crc32c.extend(crc, file.read_at(offset, min(CHUNK_BYTES, size - offset))))
        file.close()
        self._first_chunks.append(self._chunk_count)
        self._files.append((name, size, crc))
        self._chunk_count += max(1, -(-size // CHUNK_BYTES))

    def _offer(self) -> Effect:
        offer = peer.OfferSnapshot(
            transfer=self._transfer,
            name=self._snapshot,
            index=self._index,
            term=self._term,
            configuration=self._configuration,
            files=tuple(self._files),
        )
        return SendPeer(self._to, codec.encode(offer), bulk=True)

    def _stream_or_end(self) -> list[Effect]:
        """Send the next chunks; end the transfer if a file is missing, because raft may have dropped the snapshot."""
        try:
            return self._stream()
        except DiskFailed as error:
            return self._end(delivered=False, reason=str(error))

    def _stream(self) -> list[Effect]:
        effects: list[Effect] = []
        while self._sent < min(self._chunk_count, self._acknowledged + WINDOW_CHUNKS):
            effects.append(self._chunk(self._sent))
            self._sent += 1
        return effects

    def _chunk(self, chunk_number: int) -> Effect:
        number = bisect_right(self._first_chunks, chunk_number) - 1
        name, size, _ = self._files[number]
        offset = (chunk_number - self._first_chunks[number]) * CHUNK_BYTES
        file = self._disk.open(f"{snapshot_path(self._snapshot)}/{name}")
        data = file.read_at(offset, min(CHUNK_BYTES, size - offset))
        file.close()
        chunk = peer.SnapshotChunk(
            transfer=self._transfer, chunk_number=chunk_number, file=number, offset=offset, data=data
        )
        return SendPeer(self._to, codec.encode(chunk), bulk=True, actor="snapshot_receiver")

    def _end(self, *, delivered: bool, reason: str) -> list[Effect]:
        if self._ended:
            return []
        self._ended = True
        self.deadline = None
        ended = snapshot_transfer.SnapshotSendEnded(to=self._to, name=self._snapshot, delivered=delivered)
        return [Log("info", "snapshot_send_ended", {"reason": reason}), Send("raft", ended), Halt("done")]
