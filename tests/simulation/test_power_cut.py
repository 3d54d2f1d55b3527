"""Cut the power at every disk operation: WAL, store and staged snapshot together lose no acknowledged write."""

import contextlib
import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pytest

from actors.applier.actor import ApplierActor
from actors.runtime.actor import Actor, Source
from actors.runtime.effects import Halt, RunInBackground, Send, SendPeer
from actors.snapshot_transfer import SnapshotReceiver, SnapshotSender
from actors.wal import WalActor
from config.cluster import ClusterConfig, StorageConfig
from config.node import NodeConfig
from protocol import codec
from protocol.commands import CommandKind, Origin, encode_batch
from protocol.entries import Entry, EntryKind, GrantedLease, HardState, LeaseUpkeep, LogMark, LogPosition, encode_upkeep
from protocol.message import Message
from protocol.messages import gateway_applier, raft_applier, raft_wal
from protocol.messages.peer import OfferSnapshot
from protocol.node import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, Index, LeaseId, MemberId, Millis, StoreId, Term
from storage.mvcc.records import COUNTS_KEY, KEY_BYTES_KEY
from storage.mvcc.store import MvccStore
from testing.simulator.runs.failures import PowerCut
from testing.simulator.storage.faulty_disk import FaultyDisk
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

CONFIG = ClusterConfig(
    nodes=(NodeConfig(name="n", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3"),),
    storage=StorageConfig(wal_segment_bytes=4096),
)
IDENTITY = NodeIdentity(ClusterId(1), MemberId(2), "n", StoreId(3), Incarnation(1), ())
TERM = Term(1)
DONOR_INDEX = 60


def put_entry(index: int, term: int = 1) -> Entry:
    """Return an entry with one put, whose key and value contain the index."""
    body = rpc.PutRequest(key=b"key%d" % index, value=b"value%d" % index).SerializeToString()
    origin = Origin(MemberId(2), Incarnation(1), index)
    return Entry(Term(term), Index(index), 1, encode_batch(origin, [int(CommandKind.PUT), body]))


def entry_of(index: int, *commands: tuple[CommandKind, Any]) -> Entry:
    flat = [part for kind, request in commands for part in (int(kind), request.SerializeToString())]
    return Entry(TERM, Index(index), EntryKind.COMMANDS, encode_batch(Origin(MemberId(2), Incarnation(1), index), flat))


class Failed(Exception):
    """The node refused to start or halted."""


@dataclass
class Machine:
    """WAL and applier actors of one node with one disk. The methods do what raft does."""

    disk: SimDisk
    engine: type[SimEngine] = SimEngine
    faulty_disk: FaultyDisk = field(init=False)
    wal: WalActor = field(init=False)
    applier: ApplierActor = field(init=False)
    received: list[Message] = field(default_factory=list)
    ticket: int = 0
    entries: dict[int, Entry] = field(default_factory=dict)
    applied: int = 0

    def boot(self, cut_power_after: int | None) -> None:
        """Start both actors and apply the log to its end. Cut the power after `cut_power_after` operations."""
        self.faulty_disk = FaultyDisk(self.disk, lambda: 0)
        if cut_power_after is not None:
            self.faulty_disk.cut_power_after(cut_power_after)
        disk = self.faulty_disk
        self.wal = WalActor(disk, CONFIG.storage, IDENTITY)
        self.applier = ApplierActor(IDENTITY, disk, lambda path: self.engine(disk, path), CONFIG)
        self.received = []
        self.ticket = 0
        self.perform(self.wal, self.wal.start(Millis(0)))
        self.deliver(self.wal, raft_wal.RecoverLog())
        recovered = [message for message in self.received if isinstance(message, raft_wal.LogRecovered)]
        self.entries = {entry.index: entry for part in recovered for entry in part.entries}
        mark = recovered[-1].mark
        self.deliver(self.applier, raft_applier.OpenStore(mark=mark))
        opened = self.last(raft_applier.StoreOpened)
        assert mark.index <= opened.applied, "the store is older than the log's mark"
        last = max(self.entries, default=mark.index)
        assert opened.applied <= last, "the store is ahead of the log"
        self.applied = opened.applied
        self.apply([self.entries[index] for index in sorted(self.entries) if index > opened.applied])

    def perform(self, actor: Actor, effects: list[object]) -> None:
        """Perform effects immediately. Messages to raft and to the gateway are put into `received`."""
        for effect in effects:
            if isinstance(effect, Send):
                self.received.append(codec.decode(codec.encode(effect.message)))
            elif isinstance(effect, RunInBackground):
                self.perform(actor, list(actor.handle(effect.job(), Source(actor.name), Millis(0))))
            elif isinstance(effect, Halt):
                raise Failed(effect.reason)

    def deliver(self, actor: Actor, message: Message) -> None:
        self.perform(actor, list(actor.handle(message, Source("raft"), Millis(0))))
        self.perform(actor, list(actor.end_turn(Millis(0))))

    def last[M: Message](self, kind: type[M]) -> M:
        return next(message for message in reversed(self.received) if isinstance(message, kind))

    def persist(self, entries: list[Entry]) -> None:
        self.ticket += 1
        last = LogPosition(entries[-1].term, entries[-1].index)
        self.deliver(
            self.wal,
            raft_wal.PersistEntries(
                ticket=self.ticket,
                hard_state=HardState(TERM, MemberId(2), Index(entries[0].index - 1)),
                entries=tuple(entries),
                last=last,
                outbound=(),
            ),
        )
        assert self.last(raft_wal.EntriesPersisted).ticket == self.ticket
        for entry in entries:
            self.entries = {index: existing for index, existing in self.entries.items() if index < entry.index}
            self.entries[entry.index] = entry

    def apply(self, entries: list[Entry]) -> None:
        if entries:
            self.deliver(self.applier, raft_applier.ApplyEntries(entries=tuple(entries), commit=entries[-1].index))
            self.applied = entries[-1].index

    def cut(self, behind: int) -> None:
        """Flush the store, then cut the log `behind` entries before the durable index."""
        self.deliver(self.applier, raft_applier.FlushStore())
        durable = self.last(raft_applier.StoreFlushed).durable
        mark = LogMark(Index(durable - behind), TERM, b"configuration", "")
        self.deliver(self.wal, raft_wal.CutLog(ticket=1, mark=mark))

    def value(self, index: int) -> bytes | None:
        store = self.applier.store
        assert store is not None, "the store is open"
        response = rpc.RangeResponse.FromString(self.read(b"key%d" % index))
        return response.kvs[0].value if response.kvs else None

    def read(self, key: bytes) -> bytes:
        body = rpc.RangeRequest(key=key, serializable=True).SerializeToString()
        data = encode_batch(Origin(MemberId(2), Incarnation(1), 1), [101, body])
        before = len(self.received)
        self.deliver(self.applier, raft_applier.ServeReads(batch_number=1, data=data))
        while not any(isinstance(each, gateway_applier.ReadsServed) for each in self.received[before:]):
            assert self.applier.deadline == 0, "it waits for its turn beside the comparison with the old store"
            self.perform(self.applier, [*self.applier.wake(Millis(0)), *self.applier.end_turn(Millis(0))])
        code, answer = self.last(gateway_applier.ReadsServed).results[0]
        assert code == 0, f"the read failed with {code}"
        return answer


def donor_transfer() -> tuple[OfferSnapshot, list[Message]]:
    """Return a snapshot of another member's store at `DONOR_INDEX`, as offer and chunks."""
    donor = Machine(SimDisk(random.Random(99)))
    donor.boot(None)
    for index in range(1, DONOR_INDEX + 1):
        donor.persist([put_entry(index)])
        donor.apply([put_entry(index)])
    donor.deliver(donor.applier, raft_applier.BuildSnapshot(name="given"))
    built = donor.last(raft_applier.SnapshotBuilt)
    assert built.index == DONOR_INDEX
    arguments = {"to": 2, "name": "given", "index": built.index, "term": built.term, "configuration": b"configuration"}
    sender = SnapshotSender(IDENTITY, donor.faulty_disk, lambda path: SimEngine(donor.faulty_disk, path), arguments)
    sender.start(Millis(0))
    sent: list[Message] = []
    offer = None
    for turn in range(1000):
        effects = sender.wake(Millis(turn))
        sent += [codec.decode(effect.body) for effect in effects if isinstance(effect, SendPeer)]
        offer = next((message for message in sent if isinstance(message, OfferSnapshot)), None)
        if offer is not None:
            break
    assert offer is not None, "the sender offers once it has hashed its files"
    progress = codec.decode(codec.encode(_progress(offer.transfer)))
    chunks = [
        codec.decode(effect.body)
        for effect in sender.handle(progress, Source("snapshot_receiver", MemberId(2)), Millis(1001))
        if isinstance(effect, SendPeer)
    ]
    return offer, chunks


def _progress(transfer: int) -> Message:
    from protocol.messages.peer import SnapshotProgress

    return SnapshotProgress(transfer=transfer, next_chunk=0, state="receiving")


OFFER, CHUNKS = donor_transfer()


def workload(machine: Machine, acknowledged: list[Entry]) -> None:
    """Write entries, replace some, cut the log twice, install a snapshot, and write more entries."""

    def write(index: int) -> None:
        machine.persist([put_entry(index)])
        acknowledged.append(put_entry(index))
        machine.apply([put_entry(index)])

    for index in range(1, 13):
        write(index)
    machine.persist([put_entry(13, term=1), put_entry(14, term=1)])  # never acknowledged
    machine.persist([put_entry(13, term=2)])  # replaced by another leader's entry
    machine.cut(0)
    machine.persist([put_entry(13, term=1)])
    acknowledged.append(put_entry(13))
    machine.apply([put_entry(13)])
    for index in range(14, 30):
        write(index)
    machine.cut(2)
    install(machine)
    acknowledged[:] = [put_entry(index) for index in range(1, DONOR_INDEX + 1)]
    for index in range(DONOR_INDEX + 1, DONOR_INDEX + 6):
        write(index)


def install(machine: Machine) -> None:
    """Receive the donor's snapshot and install it, in the same order as raft."""
    receiver = SnapshotReceiver(
        IDENTITY, machine.faulty_disk, partial(machine.engine, machine.faulty_disk), {**OFFER.__dict__, "sender": 9}
    )
    machine.perform(receiver, list(receiver.start(Millis(0))))
    for message in (OFFER, *CHUNKS):
        machine.perform(receiver, list(receiver.handle(message, Source("raft"), Millis(0))))
    staged = machine.last(raft_applier.SnapshotStaged)
    mark = LogMark(staged.index, staged.term, staged.configuration, staged.stage)
    machine.deliver(machine.wal, raft_wal.CutLog(ticket=2, mark=mark))
    machine.last(raft_wal.LogCut)
    machine.entries = {}
    machine.deliver(
        machine.applier, raft_applier.InstallSnapshot(stage=staged.stage, index=staged.index, term=staged.term)
    )
    assert machine.last(raft_applier.SnapshotInstalled).index == DONOR_INDEX
    machine.applied = DONOR_INDEX


def operations_of_the_workload() -> int:
    """Return the number of disk operations of the workload without a power cut."""
    count = 0

    class Counting(FaultyDisk):
        def count_operation(self) -> None:
            nonlocal count
            count += 1
            super().count_operation()

    machine = Machine(SimDisk(random.Random(1)))
    machine.boot(None)
    machine.faulty_disk.__class__ = Counting
    workload(machine, [])
    return count


OPERATIONS = operations_of_the_workload()
CHUNK = 40


def survive(seed: int, cut_at: int, cut_again_at: int | None) -> None:
    """Run the workload with a power cut, recover (with another cut), and check every acknowledged write."""
    machine = Machine(SimDisk(random.Random(seed)))
    machine.boot(None)
    machine.faulty_disk.cut_power_after(cut_at)
    acknowledged: list[Entry] = []
    with contextlib.suppress(PowerCut):
        workload(machine, acknowledged)
    machine.disk.crash()
    if cut_again_at is not None:
        with contextlib.suppress(PowerCut):
            machine.boot(cut_again_at)
        machine.disk.crash()
    machine.boot(None)
    highest = max((entry.index for entry in acknowledged), default=0)
    assert machine.applied >= highest, f"acknowledged up to {highest}, recovered {machine.applied}"
    for entry in acknowledged:
        assert machine.value(entry.index) == b"value%d" % entry.index, f"write {entry.index} is lost"
    # The recovered node must accept another write.
    following = machine.applied + 1
    machine.persist([put_entry(following, term=3)])
    machine.apply([put_entry(following, term=3)])
    assert machine.value(following) == b"value%d" % following


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, OPERATIONS, CHUNK))
def test_power_cut_at_any_operation_keeps_acknowledged_writes(first: int) -> None:
    """Recovery finds every acknowledged write, whatever the disk does with unsynced data."""
    for cut_at in range(first, min(first + CHUNK, OPERATIONS)):
        for seed in (1, 2, 3):
            survive(seed, cut_at, None)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, OPERATIONS, CHUNK))
def test_power_cut_during_recovery_keeps_acknowledged_writes(first: int) -> None:
    """The same with another power cut in the first steps of recovery."""
    for cut_at in range(first, min(first + CHUNK, OPERATIONS), 3):
        for again in range(5):
            survive(4, cut_at, again)


class BusyEngine(SimEngine):
    """An engine that flushes after every write, as RocksDB may do when its write buffer is full."""

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        super().write(changes)
        self.flush()

    def rows(self) -> dict[bytes, bytes]:
        """Return all rows except the saved key counts, which depend on the time of a flush."""
        return {key: value for key, value in self.scan(b"", b"\xff") if key not in (COUNTS_KEY, KEY_BYTES_KEY)}


def long_entries() -> list[Entry]:
    """Return entries that delete many keys: in a range, and with an expired lease."""
    keys = [b"key%d" % number for number in range(6)]
    puts = [(CommandKind.PUT, rpc.PutRequest(key=key, value=key, lease=7)) for key in keys]
    ended = LeaseUpkeep(TERM, (GrantedLease(LeaseId(7), Index(1)),), ())
    return [
        entry_of(1, (CommandKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=60)), *puts),
        entry_of(2, (CommandKind.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"key1", range_end=b"key4")), *puts[:2]),
        Entry(TERM, Index(3), EntryKind.LEASE_UPKEEP, encode_upkeep(ended)),
        put_entry(4),
    ]


def apply_all(machine: Machine) -> dict[bytes, bytes]:
    """Apply the missing entries; return the rows of the store."""
    for entry in long_entries():
        if entry.index not in machine.entries:
            machine.persist([entry])
            machine.apply([entry])
    assert machine.applier.store is not None
    engine = machine.applier.store.engine
    assert isinstance(engine, BusyEngine)
    return engine.rows()


@pytest.mark.sources
def test_power_cut_within_long_entry_is_atomic(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deletions are written one by one here. After a cut between two, the store has the whole entry or nothing."""
    monkeypatch.setattr("storage.mvcc.store.MvccStore", partial(MvccStore, pending_bytes_max=0))
    machine = Machine(SimDisk(random.Random(1)), BusyEngine)
    machine.boot(None)
    wanted = apply_all(machine)
    cut_at = undone = 0
    finished = False
    while not finished:
        machine = Machine(SimDisk(random.Random(cut_at)), BusyEngine)
        machine.boot(None)
        machine.faulty_disk.cut_power_after(cut_at)
        with contextlib.suppress(PowerCut):
            apply_all(machine)
            finished = True
        machine.disk.crash()
        with contextlib.suppress(PowerCut):
            machine.boot(cut_at % 16)
        machine.disk.crash()
        machine.boot(None)
        assert machine.applier.store is not None
        undone += machine.applier.store.rolled_back > 0
        assert apply_all(machine) == wanted
        cut_at += 1
    assert undone > 20
