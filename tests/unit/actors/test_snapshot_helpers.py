"""The snapshot sender and receiver: a complete, checked and durable snapshot is staged, or nothing."""

import errno
import random
from collections.abc import Iterable
from typing import Any
from unittest.mock import Mock

import pytest

from actors.runtime.actor import Source
from actors.runtime.effects import Effect, Halt, Send, SendPeer
from actors.snapshot_transfer import (
    CHUNK_BYTES,
    PROGRESS_TIMEOUT_MS,
    SENDER_TIMEOUT_MS,
    WINDOW_CHUNKS,
    SnapshotReceiver,
    SnapshotSender,
)
from protocol import codec
from protocol.errors import DiskFailed, StoreDamaged
from protocol.message import Message
from protocol.messages import peer, raft_applier
from protocol.node import NodeIdentity
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, StoreId, Term
from raft.configuration import Configuration
from storage.engine.engine import Engine, Timings
from storage.mvcc.records import STATE_KEY
from storage.snapshot_dirs import RECEIVED_FILE, STORE_DIR, partial_path, replace_store, snapshot_path, stage_path
from testing.simulator.storage.power_cut_disk import SimDisk

LEADER, FOLLOWER = MemberId(1), MemberId(2)
CONTENT = {
    "000007.sst": random.Random(7).randbytes(CHUNK_BYTES * WINDOW_CHUNKS + 5),
    "CURRENT": b"MANIFEST-1\n",
    "empty": b"",
    "exact": random.Random(8).randbytes(2 * CHUNK_BYTES),
}
WHO = Configuration((LEADER,)).encode()
CHUNKS = WINDOW_CHUNKS + 1 + 1 + 1 + 2


def identity(member: MemberId) -> NodeIdentity:
    return NodeIdentity(ClusterId(9), member, f"n{member}", StoreId(member), Incarnation(3), ())


class Transfer:
    """A sender and a receiver with their own simulated disks; the test controls the time."""

    def __init__(self, seed: int = 1) -> None:
        self.now = Millis(1000)
        self.from_disk, self.to_disk = SimDisk(random.Random(seed)), SimDisk(random.Random(seed + 1))
        self.from_disk.make_dir(snapshot_path("s"))
        for name, data in {**CONTENT, "000008.sst": b"of a merge that has not ended"}.items():
            file = self.from_disk.open(f"{snapshot_path('s')}/{name}", create=True)
            file.write_at(0, data)
            file.sync()
        arguments = {"to": FOLLOWER, "name": "s", "index": Index(70), "term": Term(4), "configuration": WHO}
        files = [f"{snapshot_path('s')}/{name}" for name in CONTENT]
        self.source, self.copy = (Mock(Engine, files=lambda: files, timings=Timings(lambda: 1.0)) for _ in range(2))
        for engine in (self.source, self.copy):  # an empty store
            engine.scan_for_damage.return_value = engine.scan.return_value = engine.scan_keys.return_value = ()
            engine.get.return_value, engine.classify_error = None, lambda error: error
        self.sender = SnapshotSender(identity(LEADER), self.from_disk, lambda _path: self.source, dict(arguments))
        self.sender.start(self.now)
        self.receiver: SnapshotReceiver | None = None
        self.staged: list[raft_applier.SnapshotStaged] = []
        self.halts: list[Halt] = []

    def offered(self) -> peer.OfferSnapshot:
        """Let the sender hash its files, and return its offer."""
        for _ in range(100):
            for message in messages_to_peer(self.sender.wake(self.now)):
                if isinstance(message, peer.OfferSnapshot):
                    return message
        raise AssertionError("the sender makes no offer")

    def accept(self, offer: peer.OfferSnapshot, *, is_repair: bool = False, **changes: Any) -> list[Message]:
        """Start a receiver for the offer, as raft does; return its messages."""
        offer = offer.model_copy(update=changes)
        self.receiver = SnapshotReceiver(
            identity(FOLLOWER),
            self.to_disk,
            lambda _path: self.copy,
            {**offer.model_dump(), "sender": LEADER, "is_repair": is_repair},
        )
        self.receiver.spare_bytes = lambda: CHUNK_BYTES
        assert self.receiver.start(self.now) == []
        return self._note(self.receiver.handle(offer, Source("raft"), self.now))

    def deliver(self, messages: Iterable[Message]) -> list[Message]:
        """Send messages to the receiver until it halts; return its answers."""
        assert self.receiver is not None, "an offer was accepted"
        answers: list[Message] = []
        for message in messages:
            if self.halts:
                break
            answers += self._note(self.receiver.handle(message, Source("raft", LEADER), self.now))
            self.receiver.check_invariants()
        return answers

    def answer(self, messages: Iterable[Message]) -> list[Message]:
        answers: list[Message] = []
        for message in messages:
            answers += messages_to_peer(self.sender.handle(message, Source("snapshot_receiver", FOLLOWER), self.now))
            self.sender.check_invariants()
        return answers

    def _note(self, effects: list[Effect]) -> list[Message]:
        for effect in effects:
            if isinstance(effect, Send) and isinstance(effect.message, raft_applier.SnapshotStaged):
                self.staged.append(effect.message)
            elif isinstance(effect, Halt):
                self.halts.append(effect)
        return messages_to_peer(effects)

    def stage(self) -> dict[str, bytes]:
        path = stage_path("s")
        return {name: self.to_disk.open(f"{path}/{name}").read_at(0, 1 << 30) for name in self.to_disk.list(path)}


def messages_to_peer(effects: list[Effect]) -> list[Message]:
    """Return the messages to the other side, encoded and decoded."""
    return [codec.decode(bytes(effect.body)) for effect in effects if isinstance(effect, SendPeer)]


def chunks_of(transfer: Transfer) -> list[Message]:
    """Accept the offer and return all chunks in order."""
    progress = transfer.accept(transfer.offered())
    chunks = transfer.answer(progress)
    while len(chunks) < CHUNKS:
        progress_report = peer.SnapshotProgress(transfer=chunks[0].transfer, next_chunk=len(chunks), state="receiving")  # type: ignore[attr-defined]
        chunks += transfer.answer([progress_report])
    return chunks


@pytest.mark.parametrize("seed", range(8))
def test_snapshot_is_staged_despite_lost_duplicated_and_reordered_messages(seed: int) -> None:
    rng = random.Random(seed)
    transfer = Transfer(seed)

    def through_network(messages: list[Message]) -> list[Message]:
        arrived = [message for message in messages for _ in range(rng.choice((0, 1, 1, 1, 2)))]
        rng.shuffle(arrived)
        return arrived

    to_receiver: list[Message] = [transfer.offered()]
    for _ in range(400):
        answers: list[Message] = []
        if transfer.receiver is None and to_receiver:
            answers = transfer.accept(to_receiver[0])  # type: ignore[arg-type]
        elif transfer.receiver is not None:
            answers = transfer.deliver(through_network(to_receiver))
        to_receiver = transfer.answer(through_network(answers))
        if transfer.staged:
            break
        transfer.now = Millis(transfer.now + 600)
        to_receiver += messages_to_peer(transfer.sender.wake(transfer.now))
    assert transfer.staged == [
        raft_applier.SnapshotStaged(stage="s", index=Index(70), term=Term(4), configuration=WHO, sender=LEADER)
    ]
    transfer.to_disk.crash()
    assert transfer.stage() == CONTENT | {RECEIVED_FILE: b""}
    assert not transfer.to_disk.exists(partial_path("s"))


def test_received_snapshot_keeps_its_name_in_a_power_cut_that_loses_all_that_is_not_synced() -> None:
    """The log's mark names the staged snapshot, and raft then relies on the store. etcd 3.7.1 lacked such a sync."""
    transfer = Transfer()
    disk = transfer.to_disk = SimDisk(Mock(random.Random, randint=min, randrange=lambda fates: fates - 1))
    answers = transfer.accept(transfer.offered())
    while not transfer.staged:
        answers = transfer.deliver(transfer.answer(answers))
        assert answers, "the transfer goes on"
    disk.crash()
    assert transfer.stage() == CONTENT | {RECEIVED_FILE: b""}
    replace_store(disk, "s")
    disk.crash()
    assert disk.list(STORE_DIR) == sorted([*CONTENT, RECEIVED_FILE])


def test_sender_waits_after_window_chunks() -> None:
    transfer = Transfer()
    progress = transfer.accept(transfer.offered())
    assert len(transfer.answer(progress)) == WINDOW_CHUNKS
    assert transfer.answer(progress) == []
    progress_report = peer.SnapshotProgress(transfer=progress[0].transfer, next_chunk=2, state="receiving")  # type: ignore[attr-defined]
    assert [chunk.chunk_number for chunk in transfer.answer([progress_report])] == [WINDOW_CHUNKS, WINDOW_CHUNKS + 1]  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    "change",
    [
        {"data": b"MANIFEST-2\n"},
        {"data": b"MANIFEST-1\n and more"},
        {"data": b""},
        {"offset": 1},
        {"file": 2},
    ],
)
def test_damaged_chunk_ends_the_transfer(change: dict[str, Any]) -> None:
    """A chunk with a wrong position, or a file with a wrong checksum, is refused, and nothing is staged."""
    transfer = Transfer()
    chunks = chunks_of(transfer)
    position = WINDOW_CHUNKS + 1
    chunks[position] = chunks[position].model_copy(update=change)
    answers = transfer.deliver(chunks[: position + 1])
    assert answers[-1].state == "refused"  # type: ignore[attr-defined]
    assert transfer.halts
    assert transfer.staged == []
    assert transfer.stage() == {}


@pytest.mark.parametrize("name", ["", "..", "../store", "a/b", "/etc/passwd", ".hidden", "x.partial", "a\0b", "ä"])
def test_names_outside_the_stage_directory_are_refused(name: str) -> None:
    transfer = Transfer()
    offer = transfer.offered()
    answers = transfer.accept(offer, files=((name, 3, 0),))
    assert [answer.state for answer in answers] == ["refused"]  # type: ignore[attr-defined]
    assert transfer.to_disk.list("") == []
    answers = transfer.accept(offer, name=name)
    assert [answer.state for answer in answers] == ["refused"]  # type: ignore[attr-defined]
    assert transfer.to_disk.list("") == []


def test_full_disk_ends_the_transfer_and_names_the_file() -> None:
    """The sender reports the failure to raft, which retries later."""
    transfer = Transfer()
    chunks = chunks_of(transfer)
    transfer.to_disk.capacity_bytes = 3 * CHUNK_BYTES
    answers = transfer.deliver(chunks)
    assert answers[-1].state == "refused"  # type: ignore[attr-defined]
    assert transfer.halts[0].reason.startswith("write stage/s.partial/000007.sst: No space left")
    ended = transfer.sender.handle(answers[-1], Source("snapshot_receiver", FOLLOWER), transfer.now)
    assert Send("raft", raft_applier.SnapshotSendEnded(to=FOLLOWER, name="s", delivered=False)) in ended
    assert transfer.to_disk.list("stage") == []


def test_snapshot_that_does_not_fit_the_disk_is_refused_before_its_first_chunk() -> None:
    transfer = Transfer()
    transfer.to_disk.capacity_bytes = 3 * CHUNK_BYTES
    assert [answer.state for answer in transfer.accept(transfer.offered())] == ["refused"]  # type: ignore[attr-defined]
    assert "make room" in transfer.halts[0].reason


def test_copy_beside_a_damaged_store_leaves_the_room_on_which_the_alarm_rests() -> None:
    transfer = Transfer()
    transfer.accept(transfer.offered(), is_repair=True)
    assert "make room" in transfer.halts[0].reason


def test_receiver_deletes_the_files_of_an_interrupted_transfer() -> None:
    transfer = Transfer()
    offer = transfer.offered()
    transfer.deliver(transfer.answer(transfer.accept(offer))[:3])
    transfer.accept(offer, name="next")
    assert transfer.to_disk.list("stage") == ["next.partial"]


def test_sender_and_receiver_end_after_their_timeouts() -> None:
    """The other side is silent."""
    transfer = Transfer()
    transfer.accept(transfer.offered())
    receiver = transfer.receiver
    assert receiver is not None
    assert receiver.wake(Millis(transfer.now + SENDER_TIMEOUT_MS - 1)) == []
    assert Halt("the sender is silent") in receiver.wake(Millis(transfer.now + SENDER_TIMEOUT_MS))
    ended = transfer.sender.wake(Millis(transfer.now + PROGRESS_TIMEOUT_MS))
    assert Send("raft", raft_applier.SnapshotSendEnded(to=FOLLOWER, name="s", delivered=False)) in ended


def test_sender_ends_without_failure_when_its_snapshot_is_dropped() -> None:
    """Raft cancels a transfer in this way."""
    transfer = Transfer()
    progress = transfer.accept(transfer.offered())
    transfer.from_disk.remove_tree(snapshot_path("s"))
    effects = transfer.sender.handle(progress[0], Source("snapshot_receiver", FOLLOWER), transfer.now)
    assert Halt("done") in effects


@pytest.mark.parametrize("is_row", [True, False])
@pytest.mark.parametrize("is_at_source", [True, False])
def test_damage_is_not_staged_and_the_source_believes_only_its_own_files(is_at_source: bool, is_row: bool) -> None:
    transfer = Transfer()
    for engine in (transfer.copy, transfer.source)[: 1 + is_at_source]:
        if is_row:
            engine.get.return_value = b"no row has this"
        else:
            engine.scan_for_damage.side_effect = StoreDamaged("bad block")
    transfer.answer(transfer.deliver(chunks_of(transfer)))
    assert (transfer.staged, transfer.to_disk.list("stage")) == ([], [])
    told = [type(each.message) for each in transfer.sender.wake(transfer.now) if isinstance(each, Send)]
    assert told == [*[raft_applier.CheckpointDamaged] * is_at_source, raft_applier.SnapshotSendEnded]


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOENT])
def test_source_that_meets_a_bad_sector_looks_for_damage(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    transfer, error = Transfer(), DiskFailed("read")
    error.__cause__ = OSError(number, "")
    transfer.source.scan_for_damage.side_effect = StoreDamaged("bad sector")
    monkeypatch.setattr(transfer.from_disk, "open", Mock(side_effect=error))
    effects = transfer.sender.wake(transfer.now) + transfer.sender.wake(transfer.now)
    told = [type(each.message) for each in effects if isinstance(each, Send)]
    assert told == [*[raft_applier.CheckpointDamaged] * (number == errno.EIO), raft_applier.SnapshotSendEnded]


def test_sender_waits_for_as_long_as_the_receiver_reads() -> None:
    transfer = Transfer()
    transfer.copy.scan_for_damage.return_value = [(STATE_KEY, bytes(1 << 20))] * 100  # the only row that adds nothing
    transfer.answer(transfer.deliver(chunks_of(transfer)))
    for _ in range(200):
        transfer.now = Millis(transfer.now + 1000)
        probes = messages_to_peer(transfer.sender.wake(transfer.now))
        assert probes
        transfer.answer(transfer.deliver(probes))
    assert transfer.receiver is not None
    assert not transfer.staged
    while not transfer.staged:
        transfer._note(transfer.receiver.wake(transfer.now))
