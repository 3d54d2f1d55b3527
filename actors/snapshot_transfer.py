"""The two helper processes that transfer one snapshot from the leader to a follower.

The sender hashes the files, offers them, streams chunks and repeats lost ones. The receiver writes the chunks in order,
checks and syncs every file, and stages the result. They are processes of their own, so that raft and the applier do not
wait for files.

The checksum of a file shows only that it has arrived as it was sent. So the receiver also reads every block. If one is
damaged, the sender reads its own checkpoint, and tells its member if the damage is there.

Invariants:
- At most `WINDOW_CHUNKS` chunks are unacknowledged. A chunk is sent again only when a probe has shown that it is lost,
  never because it is late. The sender gives up after `PROGRESS_TIMEOUT_MS` without progress.
- The receiver writes only to its own stage directory, which gets its final name when all files are checked and on disk.
  Duplicate chunks and chunks out of order do no harm.
"""

from bisect import bisect_right
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from typing import Final, cast

import google_crc32c

from actors.runtime.actor import ActorMetrics, Source
from actors.runtime.dispatch import Handlers
from actors.runtime.effects import Effect, Halt, Log, Send, SendPeer
from protocol import codec
from protocol.errors import Corruption, DiskFailed, PeerFault
from protocol.message import Message
from protocol.messages import lifecycle, peer, raft_applier
from protocol.node import NodeIdentity
from protocol.types import Index, MemberId, Millis, Term
from protocol.versions import V0_4, cluster_version_of
from storage.engine.disk import Disk, DiskFile, is_of_medium
from storage.engine.engine import Engine
from storage.scrub import Recount, scrub_slices
from storage.snapshot_dirs import (
    DOUBTED_FILE,
    PARTIAL_SUFFIX,
    RECEIVED_FILE,
    STAGE_DIR,
    partial_path,
    safe_name,
    snapshot_path,
    stage_path,
)

CHUNK_BYTES: Final = 256 * 1024
WINDOW_CHUNKS: Final = 32
PROBE_MS: Final = 500
"""Time without progress after which the follower gets a probe, and the offer again: its receiver may be gone."""
PROGRESS_TIMEOUT_MS: Final = 60_000
"""A transfer continues after a shorter outage of the link."""

SENDER_TIMEOUT_MS: Final = 60_000
LINGER_MS: Final = 2_000
EARLY_CHUNKS_MAX: Final = 32
"""Chunks that are kept if they arrive before the next one; the sender's window is no larger."""
CHUNK_BYTES_MAX: Final = 1 << 20
"""Limit of the data in one chunk: four times the sender's `CHUNK_BYTES`."""
REPORT_INTERVAL_MS: Final = 10_000
OLD_SENDER_READING_MS: Final = PROGRESS_TIMEOUT_MS // 2
"""A sender of release 0.3 begins anew if the reading takes too long. The member's first scrub then reads the rest."""


class _ProgressReport:
    """Logs the progress of a transfer that takes longer than `REPORT_INTERVAL_MS`."""

    def __init__(self, event: str, other: MemberId) -> None:
        self._event = event
        self._other = other
        self._reported_at: Millis | None = None

    def reading(self, now: Millis) -> list[Effect]:
        if self._reported_at is not None and now - self._reported_at < REPORT_INTERVAL_MS:
            return []
        self._reported_at = now
        return [Log("info", "snapshot_being_read", {"peer": f"{self._other:x}"})]

    def at(self, chunk_number: int, files: Sequence[tuple[str, int, int]], now: Millis) -> list[Effect]:
        if self._reported_at is None:
            self._reported_at = now
        if now - self._reported_at < REPORT_INTERVAL_MS:
            return []
        self._reported_at = now
        sizes = [size for _, size, _ in files]
        percent = 100 * chunk_number // sum(map(_chunks_of, sizes))
        return [Log("info", self._event, {"peer": f"{self._other:x}", "percent": percent, "bytes": sum(sizes)})]


def _read_more(slices: Generator[None, None, Recount]) -> bool:
    """Read one slice, as all bulk work does in a turn; return whether there are more."""
    return next(slices, True) is None


def _chunks_of(file_bytes: int) -> int:
    return max(1, -(-file_bytes // CHUNK_BYTES))


class SnapshotSender:
    """The sender of one transfer."""

    name = "snapshot_sender"

    def __init__(
        self, identity: NodeIdentity, disk: Disk, open_engine: Callable[[str], Engine], arguments: dict[str, object]
    ) -> None:
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self._disk = disk
        self._open_engine = open_engine
        self._to = cast("MemberId", arguments["to"])
        self._snapshot = str(arguments["name"])
        self._index = cast("Index", arguments["index"])
        self._term = cast("Term", arguments["term"])
        self._terms = cast("bytes", arguments.get("terms", b""))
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
        self._reading: Generator[None, None, Recount] | None = None
        """The search for the damage that the receiver has reported, or at which a read has failed."""
        self._failure = ""
        self._ended = False
        self._report = _ProgressReport("snapshot_being_sent", self._to)
        self._handlers: Handlers[[Millis], list[Effect]] = Handlers()
        self._handlers.add(lifecycle.StopActor, lambda _message, _now: [Halt("stopped")])
        self._handlers.add(peer.SnapshotProgress, self._on_progress)
        self._handlers.add(peer.ProbeSnapshotReply, self._on_probe_reply)

    def start(self, now: Millis) -> list[Effect]:
        """List the files of the snapshot; `wake` hashes them."""
        try:
            with closing(self._open_engine(snapshot_path(self._snapshot))) as engine:
                self._to_hash = engine.files()
            if self._disk.exists(doubted := f"{snapshot_path(self._snapshot)}/{DOUBTED_FILE}"):
                self._to_hash.append(doubted)
        except (DiskFailed, Corruption) as error:
            return self._end_unreadable(error)
        self._progress_at = now
        self.deadline = now
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        if self._reading is not None and not isinstance(message, lifecycle.StopActor):
            return []
        return self._handlers.of(message)(message, now)

    def _on_progress(self, message: peer.SnapshotProgress, now: Millis) -> list[Effect]:
        if message.transfer != self._transfer:
            return []
        if message.state == "staged":
            return self._end(delivered=True, reason="staged")
        if message.state == "refused" and message.next_chunk == self._chunk_count and not self._ended:
            return self._search_damage("damaged at the receiver", now)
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
        return [*self._report.at(received, self._files, now), *self._stream_or_end(now)]

    def _on_probe_reply(self, reply: peer.ProbeSnapshotReply, now: Millis) -> list[Effect]:
        """Go back to the first missing chunk. That is the very first one if the receiver was started again."""
        if reply.transfer == self._transfer and reply.next_chunk == self._chunk_count:
            self._progress_at = now  # the receiver reads the blocks
        if reply.transfer != self._transfer or reply.next_chunk >= self._sent_before_probe.pop(reply.number, 0):
            return []
        self._sent_before_probe.clear()  # the other probes would report the same loss
        self._acknowledged = self._sent = reply.next_chunk
        return self._stream_or_end(now)

    def wake(self, now: Millis) -> list[Effect]:
        """Hash the next file, or send the offer; once that is accepted, with a probe."""
        if self._ended or self.deadline is None or now < self.deadline:
            return []
        if self._reading is not None:
            try:
                return [] if _read_more(self._reading) else self._end(delivered=False, reason=self._failure)
            except (DiskFailed, Corruption) as error:
                return self._end_unreadable(error)
        if self._to_hash:
            try:
                self._hash_one()
            except DiskFailed as error:
                return self._on_read_error(error, now)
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
        path = self._to_hash.pop(0)
        file = self._disk.open(path)
        size = file.size()
        crc = 0
        for offset in range(0, size, CHUNK_BYTES):
            crc = int(google_crc32c.extend(crc, file.read_at(offset, min(CHUNK_BYTES, size - offset))))
        file.close()
        self._first_chunks.append(self._chunk_count)
        self._files.append((path.rpartition("/")[2], size, crc))
        self._chunk_count += _chunks_of(size)

    def _offer(self) -> Effect:
        offer = peer.OfferSnapshot(
            transfer=self._transfer,
            name=self._snapshot,
            index=self._index,
            term=self._term,
            configuration=self._configuration,
            files=tuple(self._files),
        )
        if self._terms:  # only from cluster version 0.4 on
            offer = peer.ChainedOffer(**dict(offer), terms=self._terms)
        return SendPeer(self._to, codec.encode(offer), bulk=True)

    def _search_damage(self, failure: str, now: Millis) -> list[Effect]:
        """Read the snapshot as a scrub does, which tells a bad sector from an outage, and then end with `failure`."""
        self._reading = scrub_slices(self._open_engine, snapshot_path(self._snapshot))
        self._failure, self.deadline = failure, now
        return []

    def _on_read_error(self, error: DiskFailed, now: Millis) -> list[Effect]:
        """A missing file is no damage, because raft may have dropped the snapshot."""
        if is_of_medium(error):
            return self._search_damage(str(error), now)
        return self._end(delivered=False, reason=str(error))

    def _stream_or_end(self, now: Millis) -> list[Effect]:
        try:
            return self._stream()
        except DiskFailed as error:
            return self._on_read_error(error, now)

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

    def _end_unreadable(self, error: DiskFailed | Corruption) -> list[Effect]:
        ended = self._end(delivered=False, reason=str(error))
        if isinstance(error, Corruption):
            return [Send("raft", raft_applier.CheckpointDamaged.of(self._snapshot, error)), *ended]
        return ended

    def _end(self, *, delivered: bool, reason: str) -> list[Effect]:
        if self._ended:
            return []
        self._ended = True
        self.deadline = None
        ended = raft_applier.SnapshotSendEnded(to=self._to, name=self._snapshot, delivered=delivered)
        return [Log("info", "snapshot_send_ended", {"reason": reason}), Send("raft", ended), Halt("done")]


class SnapshotReceiver:
    """The receiver of one transfer."""

    name = "snapshot_receiver"

    def __init__(
        self, identity: NodeIdentity, disk: Disk, open_engine: Callable[[str], Engine], arguments: dict[str, object]
    ) -> None:
        self._open_engine = open_engine
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self._disk = disk
        self.spare_bytes: Callable[[], int] = disk.free_bytes
        """As `Volumes.spare_bytes`; set by the process."""
        self._sender = cast("MemberId", arguments["sender"])
        self._is_repair = bool(arguments.get("is_repair"))
        self._transfer = cast("int", arguments["transfer"])
        self._snapshot = str(arguments["name"])
        self._index = cast("Index", arguments["index"])
        self._term = cast("Term", arguments["term"])
        self._configuration = cast("bytes", arguments["configuration"])
        self._files: tuple[tuple[str, int, int], ...] = ()
        """They come with the offer, because the arguments of a helper are limited to a few thousand names."""
        self._report = _ProgressReport("snapshot_being_received", self._sender)
        self._next_chunk = 0
        self._file_number = 0
        self._file_offset = 0
        self._crc = 0
        self._open_file: DiskFile | None = None
        self._early_chunks: dict[int, peer.SnapshotChunk] = {}
        self._reading: Generator[None, None, Recount] | None = None
        """Set when all files have arrived."""
        self._arrived_at = Millis(0)
        self._staged = self._lacks_room = False
        self._handlers: Handlers[[Millis], list[Effect]] = Handlers()
        self._handlers.add(lifecycle.StopActor, self._on_stop)
        self._handlers.add(peer.OfferSnapshot, self._on_offer)
        self._handlers.add(peer.ProbeSnapshot, self._on_probe)
        self._handlers.add(peer.SnapshotChunk, self._on_chunk)

    def start(self, now: Millis) -> list[Effect]:
        """Wait for the offer, which raft passes on."""
        self.deadline = Millis(now + SENDER_TIMEOUT_MS)
        return []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        return self._handlers.of(message)(message, now)

    def _on_offer(self, offer: peer.OfferSnapshot, _now: Millis) -> list[Effect]:
        if offer.transfer != self._transfer:
            return []
        if not self._files:
            try:
                self._accept(offer)
            except (PeerFault, DiskFailed) as error:
                return self._fail(str(error))
        return [self._progress("staged" if self._staged else "receiving")]

    def _accept(self, offer: peer.OfferSnapshot) -> None:
        """Create an empty stage directory, if the disk has room for the snapshot."""
        self._files = tuple((safe_name(name), size, crc) for name, size, crc in offer.files)
        self._delete_partial()
        self._disk.remove_tree(stage_path(self._snapshot))
        needed, free = sum(size for _, size, _ in self._files), self._disk.free_bytes()
        if self._is_repair:  # the damaged data is kept, so the alarm NOSPACE would follow and last
            free = max(0, min(free, self.spare_bytes()))
        if needed > free:
            self._lacks_room = True
            raise DiskFailed(f"the snapshot has {needed} bytes, and the disk has room for {free}: make room")
        self._disk.make_dir(partial_path(self._snapshot))

    def _on_stop(self, _message: lifecycle.StopActor, _now: Millis) -> list[Effect]:
        with suppress(DiskFailed):  # the next transfer can be hours away
            self._delete_partial()
        return [Halt("stopped")]

    def _delete_partial(self) -> None:
        """Delete what this transfer and interrupted ones have received."""
        for name in self._disk.list(STAGE_DIR):
            if name.endswith(PARTIAL_SUFFIX):
                self._disk.remove_tree(f"{STAGE_DIR}/{name}")

    def _on_probe(self, message: peer.ProbeSnapshot, _now: Millis) -> list[Effect]:
        if message.transfer != self._transfer:
            return []
        reply = peer.ProbeSnapshotReply(transfer=self._transfer, number=message.number, next_chunk=self._next_chunk)
        return [SendPeer(self._sender, codec.encode(reply), actor="snapshot_sender")]

    def _on_chunk(self, message: peer.SnapshotChunk, now: Millis) -> list[Effect]:
        if message.transfer != self._transfer or not self._files:
            return []
        if self._reading is not None:
            return [self._progress("staged" if self._staged else "receiving")]
        self.deadline = Millis(now + SENDER_TIMEOUT_MS)
        ahead = message.chunk_number - self._next_chunk
        if 0 <= ahead < EARLY_CHUNKS_MAX and len(message.data) <= CHUNK_BYTES_MAX:
            self._early_chunks[message.chunk_number] = message
        try:
            while (chunk := self._early_chunks.pop(self._next_chunk, None)) is not None:
                self._write(chunk)
                self._next_chunk += 1
        except (PeerFault, DiskFailed) as error:
            return self._fail(str(error))
        if self._file_number == len(self._files):
            self._reading, self._arrived_at = scrub_slices(self._open_engine, partial_path(self._snapshot)), now
            return [self._progress("receiving"), *self._read(self._reading, now)]
        return [self._progress("receiving"), *self._report.at(self._next_chunk, self._files, now)]

    def wake(self, now: Millis) -> list[Effect]:
        """Read on, or fail if the sender is silent; end `LINGER_MS` after the snapshot is staged."""
        if self.deadline is None or now < self.deadline:
            return []
        if self._staged:
            return [Halt("done")]
        return self._fail("the sender is silent") if self._reading is None else self._read(self._reading, now)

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

    def _read(self, slices: Generator[None, None, Recount], now: Millis) -> list[Effect]:
        """Read the next blocks of the received store, and stage it after the last."""
        self.deadline = now
        is_late = now - self._arrived_at > OLD_SENDER_READING_MS
        try:
            if _read_more(slices) and not (is_late and cluster_version_of(self._configuration).number < V0_4):
                return self._report.reading(now)
            slices.close()
            return self._finish(now)
        except (Corruption, DiskFailed) as error:
            return self._fail(f"the store from member {self._sender:x} cannot be used: {error}")

    def _finish(self, now: Millis) -> list[Effect]:
        partial = partial_path(self._snapshot)
        # Opening has created files, which are not synced.
        for name in sorted(set(self._disk.list(partial)) - {name for name, _, _ in self._files}):
            self._disk.remove(f"{partial}/{name}")
        self._disk.open(f"{partial}/{RECEIVED_FILE}", create=True).close()
        self._disk.sync_dir(partial)
        self._disk.rename(partial, stage_path(self._snapshot))
        self._disk.sync_dir(STAGE_DIR)
        self._disk.sync_dir("")
        self._staged = True
        self.deadline = Millis(now + LINGER_MS)
        staged = raft_applier.SnapshotStaged(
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
        with suppress(DiskFailed):
            self._delete_partial()
        return [
            Log("warning", "snapshot_receive_failed", {"reason": reason}),
            Send("raft", raft_applier.SnapshotReceiveFailed(reason=reason, lacks_room=self._lacks_room)),
            self._progress("refused"),
            Halt(reason),
        ]
