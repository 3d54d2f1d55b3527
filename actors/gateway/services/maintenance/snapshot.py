"""The RPC `Maintenance.Snapshot`: streams the store as a file, followed by its SHA-256 (etcd-semantics, rule 29).

The applier exports the file as a spool. The next piece is read when the stream is writable, so a slow client needs the
memory of one piece only.
Invariant: the file of a stream that has ended is deleted.
"""

import hashlib
from typing import Final

from actors.gateway.core.methods import AtLearner, StreamMethod
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Stream
from actors.gateway.services.server_stream import ServerStream, root_only
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_applier import DropExport, ExportSnapshot, SnapshotExported
from protocol.messages.lifecycle import ActorStarted
from protocol.node import STORAGE_VERSION
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis
from storage.spool import Spooled, SpoolUnreadable

SNAPSHOT: Final = StreamMethod(
    160, "etcdserverpb.Maintenance", "Snapshot", ("/maintenance/snapshot",), AtLearner.ALWAYS
)
STREAMS_MAX: Final = 4
"""Limit of snapshots at the same time, because each is a copy of the store on disk."""
PIECE_BYTES: Final = 256 * 1024
BLOB_BYTES: Final = 32 * 1024
"""Bytes in one message, as in etcd."""


class SnapshotService:
    """The snapshot streams of one gateway."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._streams: dict[int, _SnapshotStream] = {}
        self._last_number = 0
        core.streams.serve(SNAPSHOT, root_only(core, lambda stream, _now: _SnapshotStream(self, stream)))
        core.handlers.add(SnapshotExported, self._on_exported)
        core.on_restart.append(self._on_restart)

    def begin(self, stream: "_SnapshotStream") -> int | None:
        """Request an export; return its number, or None if there are `STREAMS_MAX` already."""
        if len(self._streams) >= STREAMS_MAX:
            return None
        self._last_number = number = self._last_number + 1
        self._streams[number] = stream
        self._core.watermark.hold(ExportSnapshot(incarnation=self._core.identity.incarnation, export_number=number))
        return number

    def end(self, export_number: int) -> None:
        if self._streams.pop(export_number, None) is not None:
            self._core.watermark.hold(DropExport(export_number=export_number))

    def _on_exported(self, message: SnapshotExported) -> None:
        """Give the file to its stream, or end that with an error."""
        try:
            file = None if message.spool is None else self._core.spools.directory.take(message.spool)
        except ClientError:
            file = None
        stream = self._streams.get(message.export_number)
        if stream is not None and file is not None:
            stream.stream.run(stream.on_exported, file)
        elif stream is not None:
            stream.fail(ErrorCode.INTERNAL if message.is_bug else ErrorCode.STOPPED)

    def _on_restart(self, message: ActorStarted) -> None:
        """Fail the streams that wait for their files, because a restarted applier does not know them."""
        for stream in list(self._streams.values()):
            if message.actor == "applier" and stream.file is None:
                stream.fail()


class _SnapshotStream(ServerStream):
    """One `Snapshot` call."""

    def __init__(self, service: SnapshotService, stream: Stream) -> None:
        self._service = service
        self.stream = stream
        self._export_number: int | None = None
        self.file: Spooled | None = None
        """What is not sent yet, after the export."""
        self._digest = hashlib.sha256()

    def on_message(self, body: bytes, now: Millis) -> None:
        """Request an export; ignore further messages."""
        if self._export_number is not None:
            return
        self._export_number = self._service.begin(self)
        if self._export_number is None:
            self.stream.end(ErrorCode.TOO_MANY_REQUESTS)

    def on_writable(self, now: Millis) -> None:
        self._send_piece()

    def on_cancel(self) -> None:
        """Delete the file."""
        self.file = None
        if self._export_number is not None:
            self._service.end(self._export_number)

    def on_exported(self, file: Spooled) -> None:
        self.file = file
        self._send_piece()

    def fail(self, code: ErrorCode = ErrorCode.STOPPED) -> None:
        """End the stream with an error, so that the client does not take the file for complete."""
        self.on_cancel()
        self.stream.end(code)

    def _send_piece(self) -> None:
        """Send a piece in messages of `BLOB_BYTES`, and the digest after the last."""
        file = self.file
        if file is None or not self.stream.can_send():
            return
        try:
            data = file.part(0, PIECE_BYTES).read()
        except SpoolUnreadable:
            self.fail()
            return
        self._digest.update(data)
        for at in range(0, len(data), BLOB_BYTES):
            self._send(data[at : at + BLOB_BYTES], max(0, len(file) - at - BLOB_BYTES))
        if len(data) < len(file):
            self.file = file.part(len(data), len(file))
            self.stream.pause()
            return
        self._send(self._digest.digest(), 0)
        self.on_cancel()
        self.stream.end()

    def _send(self, blob: bytes, remaining: int) -> None:
        response = rpc.SnapshotResponse(remaining_bytes=remaining, blob=blob, version=STORAGE_VERSION)
        self.stream.send(response.SerializeToString())
