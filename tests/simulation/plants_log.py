"""Planted bugs of the write-ahead log, and of code that must wait for its syncs."""

from typing import Any, cast

import pytest
from plants import FLUSHES, FREQUENT_LOG_CUTS, POWER_CUTS, Nodes, planted, with_busy_clients

from actors.applier.actor import ApplierActor
from actors.runtime.actor import Actor
from actors.runtime.effects import Effect, Send
from actors.snapshot_transfer import SnapshotReceiver
from actors.wal import WalActor
from protocol.entries import HardState
from protocol.messages import raft_wal
from protocol.messages.peer import OfferSnapshot
from protocol.messages.raft_wal import LogRecovered
from protocol.node import NodeIdentity
from protocol.types import NO_MEMBER, MemberId, Millis
from raft.core import Raft
from raft.log import Log
from raft.pending_writes import PendingWrites
from storage.engine.disk import Disk, DiskFile
from storage.wal import reader
from storage.wal.format import FRAME_HEAD_BYTES, RawFrame, frame_head
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.network import NetworkFaults
from testing.simulator.storage.memory_engine import SimEngine

SNAPSHOTS = Nodes(
    "nodes that need snapshots",
    rates={"partition": 0.6, "pause_node": 0.3, "power_cut": 0.5},
    conditions={"chunk_rot": 0.3},
    raft=FREQUENT_LOG_CUTS,
)


class _UnsyncedFile:
    """An open file whose sync does nothing."""

    def __init__(self, file: DiskFile) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def sync(self) -> None:
        """Do nothing."""


class _UnsyncedDisk:
    """A disk whose files are never synced."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name)

    def open(self, path: str, *, create: bool = False) -> _UnsyncedFile:
        """Open a file that is never synced."""
        return _UnsyncedFile(self._disk.open(path, create=create))


class _SyncsNothing(ProductionActorFactory):
    def make_wal(self, node: Machine, identity: NodeIdentity) -> Actor:
        return WalActor(cast("Disk", _UnsyncedDisk(node.faulty_disk)), self._config.storage, identity)


@planted("a sync that does nothing", POWER_CUTS, {"persisted is recovered", "no actor halts"})
def syncs_nothing(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The log's disk does not sync."""
    return _SyncsNothing


class _EarlyConfirmingWal(WalActor):
    """Confirms the requests of a turn immediately, and writes them in the next turn."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._unwritten: list[raft_wal.PersistEntries] = []

    def _write_pending(self, now: Millis) -> list[Effect]:
        pending, self._pending = self._pending, self._unwritten
        self._unwritten = pending
        super()._write_pending(now)
        self._pending = [message.model_copy(update={"hard_state": None, "entries": ()}) for message in pending]
        return super()._write_pending(now)


class _AcknowledgesFirst(ProductionActorFactory):
    def make_wal(self, node: Machine, identity: NodeIdentity) -> Actor:
        return _EarlyConfirmingWal(node.faulty_disk, self._config.storage, identity)


@planted("entries acknowledged before their fsync", POWER_CUTS, {"persisted is recovered", "no actor halts"})
def acknowledges_before_fsync(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """A power cut between the acknowledgement and the write loses acknowledged entries."""
    return _AcknowledgesFirst


@planted("a follower's acknowledgement that does not wait for its fsync", POWER_CUTS, "committed is on a majority")
def acknowledges_without_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages that must follow a write are sent immediately."""
    original = Raft.send

    def send(core: Raft, to: MemberId, message: Any, *, bulk: bool = False, after_sync: bool = False) -> None:
        assert after_sync in (False, True)
        original(core, to, message, bulk=bulk)

    monkeypatch.setattr(Raft, "send", send)


@planted(
    "a leader that counts its own entries before its fsync",
    Nodes(rates={"partition": 0.3}),
    {"committed is on a majority", "apply what is durable here"},
)
def counts_itself_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """Appended entries count as durable."""
    original = Log.append

    def append(log: Log, entries: Any) -> None:
        original(log, entries)
        log.durable = log.last.index

    monkeypatch.setattr(Log, "append", append)


class _VoteLosingWal(WalActor):
    """Recovers the entries, but not the vote."""

    def _send_recovered(self) -> list[Effect]:
        effects = super()._send_recovered()
        changed: list[Effect] = []
        for effect in effects:
            assert isinstance(effect, Send)
            assert isinstance(effect.message, LogRecovered)
            state = effect.message.hard_state._replace(voted_for=NO_MEMBER)
            changed.append(Send(effect.to, effect.message.model_copy(update={"hard_state": state})))
        return changed


class _ForgetsVotes(ProductionActorFactory):
    def make_wal(self, node: Machine, identity: NodeIdentity) -> Actor:
        return _VoteLosingWal(node.faulty_disk, self._config.storage, identity)


@planted("a vote that is not recovered", POWER_CUTS, "persisted is recovered")
def forgets_votes(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """The recovered hard state has no vote."""
    return _ForgetsVotes


@planted(
    "a vote that is not persisted",
    Nodes(rates={"kill_raft": 4.0, "leader_cut": 1.0}, network=NetworkFaults(delay_us_mean=150_000), size=5),
    {"one vote per term", "election safety"},
)
def never_persists_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that restarts during an election votes again."""
    original = PendingWrites._write

    def write(pending_writes: PendingWrites, state: HardState | None, *rest: Any) -> Any:
        return original(pending_writes, None if state is None else state._replace(voted_for=NO_MEMBER), *rest)

    monkeypatch.setattr(PendingWrites, "_write", write)


@planted(
    "a torn write that recovery accepts",
    Nodes(rates={"mid_write_cut": 8.0}, size=1, on_world=with_busy_clients()),
    {"persisted is recovered", "no actor halts", "no actor raises", "state machine safety", "log matching"},
)
def accepts_torn_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Recovery ignores the checksum of a frame's payload."""

    def read_frame(data: bytes, offset: int, head_crc: int) -> RawFrame | None:
        found = frame_head(data, offset, head_crc)
        if found is None:
            return None
        length, chain, crc = found
        start = offset + FRAME_HEAD_BYTES
        return RawFrame(chain, crc, data[start : start + length], start + length + (-length % 8))

    monkeypatch.setattr(reader, "read_frame", read_frame)


class _NeverFlushes(ProductionActorFactory):
    def make_applier(self, node: Machine, identity: NodeIdentity) -> Actor:
        disk = node.faulty_disk
        return ApplierActor(identity, disk, lambda path: _UnflushedEngine(disk, path), self._config)


class _UnflushedEngine(SimEngine):
    """An engine that does not flush."""

    def flush(self) -> None:
        """Do nothing."""


@planted("a log that is cut although the store was not flushed", FLUSHES, "no repair without damage")
def cuts_without_flush(_monkeypatch: pytest.MonkeyPatch) -> type[ProductionActorFactory]:
    """After a power cut the store lacks entries that were cut from the log."""
    return _NeverFlushes


class _AnyChecksum:
    """A checksum that equals every other."""

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = None  # type: ignore[assignment]


@planted("a damaged snapshot chunk that is accepted", SNAPSHOTS, {"no actor halts", "no actor raises"})
def accepts_damaged_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Received files are not compared with their checksums, and their blocks are not read."""
    accept = SnapshotReceiver._accept

    def accept_any_checksum(self: SnapshotReceiver, offer: OfferSnapshot) -> None:
        accept(self, offer)
        self._files = tuple((name, size, cast("int", _AnyChecksum())) for name, size, _ in self._files)

    monkeypatch.setattr(SnapshotReceiver, "_accept", accept_any_checksum)
    monkeypatch.setattr(SnapshotReceiver, "_read", lambda self, _slices, now: self._finish(now))
