"""The wal actor: recovery, group commit, delayed answers, cuts and disk failures."""

import random
from unittest import mock

import pytest

from actors.runtime.actor import Source
from actors.runtime.effects import DialPeer, Effect, Halt, Log, Send, SendPeer, UpdatePeers
from actors.wal import FIRST_SCRUB_MS, RECOVERED_BYTES_MAX, WalActor
from config.cluster import StorageConfig
from protocol.entries import Entry, EntryKind, HardState, LogMark, LogPosition
from protocol.errors import DiskFailed
from protocol.message import LocalMessage
from protocol.messages import lifecycle, raft_wal
from protocol.messages.raft_wal import PeerReached
from protocol.node import NodeIdentity
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, StoreId, Term
from testing.simulator.storage.faulty_disk import FaultyDisk
from testing.simulator.storage.power_cut_disk import SimDisk

NOW = Millis(0)
RAFT = Source("raft")
NO_MARK = LogMark(Index(0), Term(0), b"", "")
IDENTITY = NodeIdentity(ClusterId(1), MemberId(2), "n1", StoreId(3), Incarnation(4), ())


def started(disk: SimDisk) -> WalActor:
    """Return a wal actor that has read its disk."""
    wal = WalActor(disk, StorageConfig(wal_segment_bytes=16 << 20), IDENTITY)
    assert wal.start(NOW) == []
    return wal


def recovered(wal: WalActor) -> raft_wal.LogRecovered:
    """Request the next part of the log and return it."""
    (effect,) = wal.handle(raft_wal.RecoverLog(), RAFT, NOW)
    assert isinstance(effect, Send)
    assert effect.to == "raft"
    assert isinstance(effect.message, raft_wal.LogRecovered)
    return effect.message


def written(disk: SimDisk, sizes: list[int]) -> list[Entry]:
    """Write entries of these sizes to the disk and return them."""
    entries = [
        Entry(Term(1), Index(number), EntryKind.COMMANDS, bytes([number]) * size)
        for number, size in enumerate(sizes, start=1)
    ]
    wal = started(disk)
    recovered(wal)
    for ticket, entry in enumerate(entries, start=1):
        persist = raft_wal.PersistEntries(
            ticket=ticket, hard_state=None, entries=(entry,), last=entry.position, outbound=()
        )
        wal.handle(persist, RAFT, NOW)
        wal.end_turn(NOW)
    wal.handle(lifecycle.StopActor(), Source("supervisor"), NOW)
    return entries


@pytest.mark.parametrize(
    ("sizes", "counts"),
    [
        ([], [0]),
        ([10, 10], [2]),
        ([RECOVERED_BYTES_MAX - 10, 10, 10], [2, 1]),
        ([RECOVERED_BYTES_MAX + 1, RECOVERED_BYTES_MAX + 1, 10], [1, 1, 1]),
    ],
)
def test_log_is_recovered_in_parts_of_limited_size(sizes: list[int], counts: list[int]) -> None:
    """Only an entry that is larger than the limit makes a larger part. Only the last part is final."""
    disk = SimDisk(random.Random(1))
    entries = written(disk, sizes)
    wal = started(disk)
    parts = [recovered(wal)]
    while not parts[-1].final:
        parts.append(recovered(wal))
    assert [len(part.entries) for part in parts] == counts
    assert [entry for part in parts for entry in part.entries] == entries


def persist_request(ticket: int, *indexes: int) -> raft_wal.PersistEntries:
    """Return a request with entries, a vote and a message that must wait for the sync."""
    entries = tuple(Entry(Term(2), Index(index), EntryKind.COMMANDS, b"x" * 50) for index in indexes)
    outbound_message = raft_wal.PeerOutbound(to=MemberId(9), bulk=False, body=b"persisted %d" % ticket)
    state = HardState(Term(2), MemberId(2), Index(0))
    last = LogPosition(Term(2), Index(indexes[-1]))
    return raft_wal.PersistEntries(
        ticket=ticket, hard_state=state, entries=entries, last=last, outbound=(outbound_message,)
    )


def test_requests_of_one_turn_share_one_sync() -> None:
    disk = FaultyDisk(SimDisk(random.Random(1)), lambda: 0)
    wal = WalActor(disk, StorageConfig(wal_segment_bytes=1 << 20), IDENTITY)
    wal.start(NOW)
    recovered(wal)
    syncs = disk.syncs
    for ticket in (1, 2, 3):
        assert wal.handle(persist_request(ticket, ticket), RAFT, NOW) == []
    assert disk.syncs == syncs
    effects = wal.end_turn(NOW)
    assert disk.syncs == syncs + 1
    assert [effect.body for effect in effects[:-1] if isinstance(effect, SendPeer)] == [
        b"persisted 1", b"persisted 2", b"persisted 3"
    ]  # fmt: skip
    answer = raft_wal.EntriesPersisted(ticket=3, last=LogPosition(Term(2), Index(3)))
    assert effects[-1] == Send("raft", answer)
    assert wal.end_turn(NOW) == []
    assert disk.syncs == syncs + 1


def delayed_request(ticket: int, answer_within_ms: int) -> raft_wal.PersistEntries:
    """Return a request whose answer can be delayed for this time."""
    return persist_request(ticket, ticket).model_copy(update={"answer_within_ms": answer_within_ms})


def answers(effects: list[Effect]) -> list[int]:
    return [
        effect.message.ticket
        for effect in effects
        if isinstance(effect, Send) and isinstance(effect.message, raft_wal.EntriesPersisted)
    ]


def test_delayed_answers_are_sent_as_one_when_the_first_is_due() -> None:
    wal = started(SimDisk(random.Random(1)))
    recovered(wal)
    for ticket, at in ((1, 0), (2, 4), (3, 9)):
        wal.handle(delayed_request(ticket, 10), RAFT, Millis(NOW + at))
        effects = wal.end_turn(Millis(NOW + at))
        assert [effect.body for effect in effects if isinstance(effect, SendPeer)] == [b"persisted %d" % ticket]
        assert answers(effects) == []
    assert wal.deadline == NOW + 10
    assert wal.wake(Millis(NOW + 9)) == []
    assert answers(wal.wake(Millis(NOW + 10))) == [3]
    assert wal.deadline == FIRST_SCRUB_MS
    assert wal.wake(Millis(NOW + 11)) == []


def test_immediate_answer_includes_the_delayed_ones() -> None:
    wal = started(SimDisk(random.Random(1)))
    recovered(wal)
    wal.handle(delayed_request(1, 10), RAFT, NOW)
    wal.end_turn(NOW)
    wal.handle(delayed_request(2, 10), RAFT, NOW)
    wal.handle(delayed_request(3, 0), RAFT, NOW)
    assert answers(wal.end_turn(NOW)) == [3]
    assert wal.deadline == FIRST_SCRUB_MS


@pytest.mark.parametrize("ending", [lifecycle.StopActor(), raft_wal.CutLog(ticket=2, mark=NO_MARK)])
def test_cut_and_stop_send_delayed_answers_first(ending: LocalMessage) -> None:
    wal = started(SimDisk(random.Random(1)))
    recovered(wal)
    wal.handle(delayed_request(1, 10), RAFT, NOW)
    wal.end_turn(NOW)
    assert answers(wal.handle(ending, RAFT, NOW)) == [1]
    assert wal.deadline == FIRST_SCRUB_MS


def test_reading_reports_progress_for_each_frame() -> None:
    """Otherwise the watchdog could kill the actor on a busy machine."""
    disk = SimDisk(random.Random(1))
    written(disk, [10] * 50)
    reports: list[int] = []
    wal = WalActor(disk, StorageConfig(wal_segment_bytes=16 << 20), IDENTITY, lambda: reports.append(1))
    wal.start(NOW)
    assert len(reports) >= 50


def test_failed_sync_halts_the_node_fatally_and_sends_nothing() -> None:
    disk = FaultyDisk(SimDisk(random.Random(1)), lambda: 0)
    wal = WalActor(disk, StorageConfig(wal_segment_bytes=1 << 20), IDENTITY)
    wal.start(NOW)
    recovered(wal)
    disk.fail_next_sync()
    wal.handle(persist_request(1, 1), RAFT, NOW)
    [halt] = wal.end_turn(NOW)
    assert isinstance(halt, Halt)
    assert (halt.failed, halt.fatal) == (True, True)
    assert halt.reason == "simulated fault: sync failed"
    assert wal.end_turn(NOW) == []


def test_cut_is_written_after_earlier_requests_of_the_turn() -> None:
    disk = SimDisk(random.Random(1))
    wal = started(disk)
    recovered(wal)
    wal.handle(persist_request(1, 1, 2, 3), RAFT, NOW)
    mark = LogMark(Index(2), Term(2), b"configuration", "")
    effects = wal.handle(raft_wal.CutLog(ticket=7, mark=mark), RAFT, NOW)
    kinds = [effect.message.kind for effect in effects if isinstance(effect, Send)]
    assert kinds == ["EntriesPersisted", "LogCut"]
    assert wal.end_turn(NOW) == []
    disk.crash()
    part = recovered(started(disk))
    assert part.mark == mark
    assert [entry.index for entry in part.entries] == [3]


def test_stop_persists_waiting_requests() -> None:
    disk = SimDisk(random.Random(1))
    wal = started(disk)
    recovered(wal)
    wal.handle(persist_request(1, 1), RAFT, NOW)
    effects = wal.handle(lifecycle.StopActor(), Source("supervisor"), NOW)
    assert effects[-1] == Halt("stopped")
    assert isinstance(effects[0], SendPeer)
    disk.crash()
    assert [entry.index for entry in recovered(started(disk)).entries] == [1]


def test_peer_changes_of_raft_update_the_links() -> None:
    """`PeerReached` ends the pause between attempts to connect."""
    wal = started(SimDisk(random.Random(1)))
    moved = raft_wal.PeersChanged(peers=((MemberId(2), ("http://n2:1",)),))
    effects = [
        effect for each in (moved, PeerReached(member=MemberId(2))) for effect in wal.handle(each, RAFT, Millis(1))
    ]
    assert effects == [UpdatePeers({MemberId(2): ("http://n2:1",)}), DialPeer(MemberId(2))]


def test_scrub_waits_for_room_to_leave_a_damaged_segment() -> None:
    def scrub() -> list[Effect]:
        while wal.deadline is not None and not (effects := wal.wake(wal.deadline)):
            pass
        return effects

    disk = SimDisk(random.Random(1))
    written(disk, [100, 100, 100])
    wal, [name] = started(disk), disk.list("wal")
    disk.flip_bit(f"wal/{name}", 200)
    with mock.patch.object(disk, "charge", side_effect=DiskFailed("full")):
        assert [type(each) for each in scrub()] == [Log]
    assert (disk.list("wal"), wal.metrics.status.damaged_log) == ([name], f"wal/{name}")
    assert scrub()[-1] == Send("raft", raft_wal.LogDamaged(until=Index(3)))
    wal.handle(raft_wal.CutLog(ticket=1, mark=LogMark(Index(3), Term(2), b"", "")), RAFT, NOW)
    disk.crash()
    assert recovered(started(disk)).mark.index == 3


def test_damaged_log_halts_the_node_fatally() -> None:
    disk = SimDisk(random.Random(1))
    written(disk, [100, 100, 100])
    [name] = disk.list("wal")
    disk.flip_bit(f"wal/{name}", 200)
    wal = WalActor(disk, StorageConfig(wal_segment_bytes=16 << 20), IDENTITY)
    [halt] = wal.start(NOW)
    assert isinstance(halt, Halt)
    assert (halt.failed, halt.fatal) == (True, True)
    assert halt.reason.startswith(f"wal/{name}: offset ")
