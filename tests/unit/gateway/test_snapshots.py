"""The RPC `Maintenance.Snapshot` at the gateway."""

import hashlib

import pytest
from core_parts import INCARNATION, make_core, mark_caught_up

from actors.gateway.actor import Gateway
from actors.gateway.core.streams import HIGH_WATER_BYTES, StreamHead
from actors.gateway.services.maintenance.snapshot import BLOB_BYTES, SNAPSHOT, STALLED_MS, STREAMS_MAX, WINDOW_PIECES
from actors.runtime.actor import Source
from actors.runtime.effects import Send
from actors.snapshot_export import PIECE_BYTES
from protocol.errors import ErrorCode
from protocol.message import LocalMessage
from protocol.messages import gateway_applier, lifecycle
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis

NOW = Millis(0)


class Saver:
    """A client that reads a snapshot, and the helper that exports it."""

    def __init__(self, gateway: Gateway, call_id: int, file: bytes, *, slow: bool = False) -> None:
        self.gateway = gateway
        self.call_id = call_id
        self.file = file
        self.slow = slow
        self.held = 0
        self.name = ""
        self.exported_bytes = 0
        self.messages: list[rpc.SnapshotResponse] = []
        self.outcome: ErrorCode | None = None
        self.asked: list[str] = []
        gateway.streams.open(call_id, SNAPSHOT, StreamHead(), NOW)
        gateway.streams.message(call_id, b"", NOW)

    def run(self) -> Saver:
        """Run turns until there are no more messages."""
        while True:
            effects = [effect for effect in self.gateway.end_turn(NOW) if isinstance(effect, Send)]
            for effect in effects:
                self._serve(effect.message)
            has_output = bool(self.gateway.streams.dirty)
            self._take()
            self.gateway.check_invariants()
            if not effects and not has_output:
                return self

    def _serve(self, message: object) -> None:
        assert isinstance(message, LocalMessage)
        self.asked.append(message.kind)
        if isinstance(message, gateway_applier.ExportSnapshot | gateway_applier.ContinueExport):
            self.name = message.name
            if not self.file:
                self._tell(gateway_applier.ExportFailed(name=self.name))
            for at in range(self.exported_bytes, len(self.file), PIECE_BYTES)[: message.pieces]:
                data = self.file[at : at + PIECE_BYTES]
                self.exported_bytes += len(data)
                remaining = len(self.file) - self.exported_bytes
                self._tell(gateway_applier.ExportPiece(name=self.name, data=data, remaining_bytes=remaining))

    def _tell(self, message: LocalMessage) -> None:
        self.gateway.handle(message, Source("applier"), NOW)

    def _take(self) -> None:
        streams = self.gateway.streams
        dirty, streams.dirty = streams.dirty, []
        for stream in dirty:
            messages, self.outcome = streams.take(stream)
            taken = [b"".join(pieces) for pieces in messages]
            self.messages += [rpc.SnapshotResponse.FromString(message) for message in taken]
            if self.outcome is None:
                self.held += sum(map(len, taken)) * self.slow
                streams.held(self.call_id, self.held, NOW)

    def catch_up(self) -> None:
        self.held = 0
        self.gateway.streams.held(self.call_id, 0, NOW)


@pytest.fixture
def gateway() -> Gateway:
    return make_core()


@pytest.mark.parametrize("size", [4096, BLOB_BYTES, PIECE_BYTES, PIECE_BYTES + 4096, 3 * HIGH_WATER_BYTES + 8192])
def test_snapshot_is_the_file_followed_by_its_sha256(gateway: Gateway, size: int) -> None:
    """Messages have 32 KiB and the number of remaining bytes; then the checkpoint is deleted."""
    file = bytes(range(256)) * (size // 256)
    saver = Saver(gateway, 1, file).run()
    blobs = [message.blob for message in saver.messages]
    assert b"".join(blobs[:-1]) == file
    assert blobs[-1] == hashlib.sha256(file).digest()
    left = [len(file) - BLOB_BYTES * number for number in range(1, len(blobs))]
    assert [message.remaining_bytes for message in saver.messages] == [max(0, each) for each in left] + [0]
    assert {message.version for message in saver.messages} == {"3.7.0"}
    assert (saver.outcome, saver.asked[-1]) == (ErrorCode.OK, "DropExport")


def test_slow_client_delays_the_next_piece(gateway: Gateway) -> None:
    file = bytes(4 * HIGH_WATER_BYTES)
    saver = Saver(gateway, 1, file, slow=True).run()
    assert saver.outcome is None
    assert saver.exported_bytes <= HIGH_WATER_BYTES + WINDOW_PIECES * PIECE_BYTES < len(file)
    while saver.outcome is None:
        before = len(saver.messages)
        saver.catch_up()
        saver.run()
        assert len(saver.messages) > before
    assert sum(len(message.blob) for message in saver.messages) == len(file) + 32


def test_cancelled_snapshot_drops_its_checkpoint(gateway: Gateway) -> None:
    saver = Saver(gateway, 1, bytes(4 * HIGH_WATER_BYTES), slow=True).run()
    gateway.streams.cancel(1)
    assert saver.run().asked[-1] == "DropExport"


@pytest.mark.parametrize("reads", [False, True])
def test_only_a_stalled_client_loses_its_checkpoint(gateway: Gateway, reads: bool) -> None:
    saver = Saver(gateway, 1, bytes(16 * HIGH_WATER_BYTES), slow=True).run()
    gateway.wake(Millis(STALLED_MS - 1))
    assert saver.run().outcome is None
    if reads:
        saver.catch_up()
    gateway.wake(Millis(STALLED_MS))
    saver.run()
    assert (saver.outcome, "DropExport" in saver.asked) == ((None, False) if reads else (ErrorCode.TIMEOUT, True))


def test_snapshot_over_the_limit_is_refused(gateway: Gateway) -> None:
    savers = [Saver(gateway, call_id, bytes(4 * HIGH_WATER_BYTES), slow=True).run() for call_id in range(STREAMS_MAX)]
    assert Saver(gateway, 99, b"").run().outcome == ErrorCode.TOO_MANY_REQUESTS
    gateway.streams.cancel(0)
    savers[0].run()
    assert Saver(gateway, 100, bytes(4096)).run().outcome == ErrorCode.OK


def test_failed_snapshot_ends_with_an_error_and_without_digest(gateway: Gateway) -> None:
    """The applier restarts before the first piece, or its checkpoint fails."""
    saver = Saver(gateway, 1, bytes(4096))
    gateway.end_turn(NOW)
    gateway.handle(lifecycle.ActorStarted(actor="applier", incarnation=INCARNATION), Source("supervisor"), NOW)
    assert (saver.run().outcome, saver.messages) == (ErrorCode.STOPPED, [])
    mark_caught_up(gateway)
    again = Saver(gateway, 2, b"").run()
    assert (again.outcome, again.messages) == (ErrorCode.STOPPED, [])
