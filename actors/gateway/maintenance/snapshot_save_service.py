"""The RPC `Maintenance.Snapshot`: streams the store as a file, followed by its SHA-256 (etcd-semantics, rule 29).

The applier exports the file and reads it in pieces. The next piece is requested when the stream is writable, so a slow
client needs the memory of one piece only.
Invariant: the file of a stream that has ended is deleted.
"""

import hashlib
from typing import Final

from actors.gateway.open_streams import Stream, StreamHandler
from actors.runtime.effects import Effect, Send
from protocol.errors import ErrorCode
from protocol.etcd_version import STORAGE_VERSION
from protocol.gateway_numbers import number_base
from protocol.message import LocalMessage
from protocol.messages import maintenance
from protocol.node_identity import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis

STREAMS_MAX: Final = 4
"""Limit of snapshots at the same time, because each is a copy of the store on disk."""
PIECE_BYTES: Final = 256 * 1024
BLOB_BYTES: Final = 32 * 1024
"""Bytes in one message, as in etcd."""


class SnapshotService:
    """The snapshot streams of one gateway."""

    def __init__(self, identity: NodeIdentity) -> None:
        self.effects: list[Effect] = []
        """Messages to the applier, which the core sends at the end of the turn."""
        self._incarnation = identity.incarnation
        self._streams_max = max(1, STREAMS_MAX // len(identity.gateways))
        self._streams: dict[int, _SnapshotStream] = {}
        self._last = number_base(identity.gateway)

    def open(self, stream: Stream, _now: Millis) -> StreamHandler:
        """Serve one stream."""
        return _SnapshotStream(self, stream)

    def begin(self, stream: "_SnapshotStream") -> int:
        """Request an export; return its number, or 0 if this gateway has its share of `STREAMS_MAX`."""
        if len(self._streams) >= self._streams_max:
            return 0
        self._last += 1
        self._streams[self._last] = stream
        self.send(maintenance.ExportSnapshot(incarnation=self._incarnation, export_number=self._last))
        return self._last

    def end(self, export_number: int) -> None:
        """Delete the file of an export."""
        if self._streams.pop(export_number, None) is not None:
            self.send(maintenance.DropExport(export_number=export_number))

    def send(self, message: LocalMessage) -> None:
        """Send a message to the applier."""
        self.effects.append(Send("applier", message))

    def take(self) -> list[Effect]:
        """Return the messages to the applier, and forget them."""
        effects, self.effects = self.effects, []
        return effects

    def on_local(self, message: object) -> None:
        """Pass a message of the applier to its stream."""
        if isinstance(message, maintenance.SnapshotExported | maintenance.ExportPiece):
            stream = self._streams.get(message.export_number)
            if stream is None:
                return
            if isinstance(message, maintenance.ExportPiece):
                stream.stream.run(stream.on_piece, message)
            elif message.failure:
                stream.fail(ErrorCode.INTERNAL if message.is_bug else ErrorCode.STOPPED)
            else:
                stream.on_exported(message.size)

    def applier_started(self) -> None:
        """Fail all streams, because a restarted applier does not have their files."""
        for stream in list(self._streams.values()):
            stream.fail()


class _SnapshotStream:
    """One `Snapshot` call."""

    def __init__(self, service: SnapshotService, stream: Stream) -> None:
        self._service = service
        self.stream = stream
        self._export_number = 0
        self._size = 0
        self._sent = 0
        self._piece_requested = False
        self._digest = hashlib.sha256()

    def on_message(self, body: bytes, now: Millis) -> None:
        """Request an export; ignore further messages."""
        if self._export_number:
            return
        self._export_number = self._service.begin(self)
        if not self._export_number:
            self.stream.end(ErrorCode.TOO_MANY_REQUESTS)

    def on_half_close(self, now: Millis) -> None:
        """Do nothing: the client has one message only."""

    def on_writable(self, now: Millis) -> None:
        """Request the next piece."""
        self._request_piece()

    def on_cancel(self) -> None:
        """Delete the file."""
        self._service.end(self._export_number)

    def on_exported(self, size: int) -> None:
        """Request the first piece of a file of `size` bytes."""
        self._size = size
        self._request_piece()

    def on_piece(self, piece: maintenance.ExportPiece) -> None:
        """Send a piece in messages of `BLOB_BYTES`, then request the next one or end."""
        assert piece.offset == self._sent, f"piece at {piece.offset}, {self._sent} bytes were sent"
        self._piece_requested = False
        data = piece.data
        if not data:
            self.fail()
            return
        self._digest.update(data)
        for at in range(0, len(data), BLOB_BYTES):
            blob = data[at : at + BLOB_BYTES]
            self._sent += len(blob)
            self._send(blob, self._size - self._sent)
        if self._sent < self._size:
            self._request_piece()
            return
        self._send(self._digest.digest(), 0)
        self._service.end(self._export_number)
        self.stream.end()

    def fail(self, code: ErrorCode = ErrorCode.STOPPED) -> None:
        """End the stream with an error, so that the client does not take the file for complete."""
        self._service.end(self._export_number)
        self.stream.end(code)

    def _request_piece(self) -> None:
        if self._size and not self._piece_requested and self.stream.can_send():
            self._piece_requested = True
            wanted = min(PIECE_BYTES, self._size - self._sent)
            self._service.send(
                maintenance.ReadExport(export_number=self._export_number, offset=self._sent, size=wanted)
            )

    def _send(self, blob: bytes, remaining: int) -> None:
        response = rpc.SnapshotResponse(remaining_bytes=remaining, blob=blob, version=STORAGE_VERSION)
        self.stream.send(response.SerializeToString())
