"""The RPC `Maintenance.Snapshot`: streams the store as a file, followed by its SHA-256 (etcd-semantics, rule 29).

A helper process reads a checkpoint, and sends a piece whenever this service asks for one. It asks while the stream is
writable, so a slow client needs the memory of `WINDOW_PIECES` pieces.
Invariant: every stream ends, also if its client reads nothing, and its checkpoint is deleted then.
"""

import hashlib
from typing import Final

from actors.gateway.core.methods import AtLearner, StreamMethod
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Stream
from actors.gateway.services.server_stream import ServerStream, root_only
from actors.runtime.scheduler import Timer
from protocol import rpcs
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import ContinueExport, DropExport, ExportFailed, ExportPiece, ExportSnapshot
from protocol.messages.lifecycle import ActorStarted
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis
from protocol.versions import STORAGE_VERSION
from storage.snapshot_dirs import EXPORT_PREFIX

SNAPSHOT: Final = StreamMethod(
    rpcs.SNAPSHOT, "etcdserverpb.Maintenance", "Snapshot", ("/maintenance/snapshot",), AtLearner.ALWAYS
)
STREAMS_MAX: Final = 4
"""Limit of snapshots at the same time, because each keeps files that the store has replaced."""
WINDOW_PIECES: Final = 4
STALLED_MS: Final = 300_000
"""A stream ends if its client has no room for another piece during this time."""
BLOB_BYTES: Final = 32 * 1024
"""Bytes in one message, as in etcd."""


class SnapshotService:
    """The snapshot streams of one gateway, by the names of their checkpoints."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self._streams: dict[str, _SnapshotStream] = {}
        self._last_number = 0
        self._timer = Timer(core.scheduler, self._end_stalled)
        core.streams.serve(SNAPSHOT, root_only(core, lambda stream, _now: _SnapshotStream(self, stream)))
        core.handlers.add(ExportPiece, self._on_piece)
        core.handlers.add(ExportFailed, self._on_failed)
        core.on_restart.append(self._on_restart)

    def begin(self, stream: _SnapshotStream) -> str | None:
        """Request an export; return its name, or None if there are `STREAMS_MAX` already."""
        if len(self._streams) >= STREAMS_MAX:
            return None
        self._last_number += 1
        name = f"{EXPORT_PREFIX}{self.core.identity.incarnation}-{self._last_number}"
        self._streams[name] = stream
        self.core.watermark.hold(ExportSnapshot(name=name, pieces=WINDOW_PIECES))
        return name

    def end(self, name: str) -> None:
        if self._streams.pop(name, None) is not None:
            self.core.watermark.hold(DropExport(name=name))

    def set_timer(self) -> None:
        times = [each.stalled_at for each in self._streams.values() if each.stalled_at is not None]
        self._timer.set(min(times, default=None))

    def _end_stalled(self) -> None:
        for each in list(self._streams.values()):
            if each.stalled_at is not None and each.stalled_at <= self.core.scheduler.now:
                self.core.streams.abort(each.stream, ErrorCode.TIMEOUT)
        self.set_timer()

    def _on_piece(self, piece: ExportPiece) -> None:
        each = self._streams.get(piece.name)
        if each is not None:
            each.stream.run(each.on_piece, piece)

    def _on_failed(self, message: ExportFailed) -> None:
        """End the stream with an error, so that the client does not take the file for complete."""
        if message.is_bug:
            self.core.streams.errors.count()  # a helper has no metrics
        each = self._streams.get(message.name)
        if each is not None:
            lasts = message.is_bug or message.is_damaged  # etcdctl repeats the other error without end
            self.core.streams.abort(each.stream, ErrorCode.INTERNAL if lasts else ErrorCode.STOPPED)

    def _on_restart(self, message: ActorStarted) -> None:
        """Fail the streams, because the helper has ended with the applier."""
        if message.actor == "applier":
            for name in list(self._streams):
                self._on_failed(ExportFailed(name=name))


class _SnapshotStream(ServerStream):
    """One `Snapshot` call."""

    def __init__(self, service: SnapshotService, stream: Stream) -> None:
        self._service = service
        self.stream = stream
        self.stalled_at: Millis | None = None
        """When the stream ends unless it becomes writable."""
        self._name: str | None = None
        self._unrequested = 0
        """Pieces of the window that wait until the stream is writable."""
        self._digest = hashlib.sha256()

    def on_message(self, body: bytes, now: Millis) -> None:
        """Request an export; ignore further messages."""
        if self._name is not None:
            return
        if self._service.core.differs:
            self.stream.end(ErrorCode.CORRUPT)
            return
        self._name = self._service.begin(self)
        if self._name is None:
            self.stream.end(ErrorCode.TOO_MANY_REQUESTS)

    def on_writable(self, now: Millis) -> None:
        if self._name is not None and self._unrequested:
            self._service.core.scheduler.send("applier", ContinueExport(name=self._name, pieces=self._unrequested))
        self._unrequested, self.stalled_at = 0, None

    def on_cancel(self) -> None:
        if self._name is not None:
            self._service.end(self._name)

    def on_piece(self, piece: ExportPiece) -> None:
        """Send a piece in messages of `BLOB_BYTES`, and the digest after the last."""
        data, now = piece.data, self._service.core.scheduler.now
        self._digest.update(data)
        for at in range(0, len(data), BLOB_BYTES):
            self._send(data[at : at + BLOB_BYTES], piece.remaining_bytes + max(0, len(data) - at - BLOB_BYTES))
        self._unrequested += 1
        if not piece.remaining_bytes:
            self._send(self._digest.digest(), 0)
            self.on_cancel()
            self.stream.end()
        elif self.stream.can_send():
            self.on_writable(now)
        else:
            self.stalled_at = Millis(now + STALLED_MS)
            self._service.set_timer()

    def _send(self, blob: bytes, remaining: int) -> None:
        response = rpc.SnapshotResponse(remaining_bytes=remaining, blob=blob, version=STORAGE_VERSION)
        self.stream.send(response.SerializeToString())
