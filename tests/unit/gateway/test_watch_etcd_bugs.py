"""Regressions for bugs of etcd's watches, with the numbers of etcd's issues."""

import pytest
from watch_world import ALL, WatchClient, WatchWorld

from actors.gateway.core import streams
from actors.gateway.core.sharing import FairQueue
from actors.gateway.services.watch import hub
from protocol import codec
from protocol.messages.gateway_applier import EventsApplied
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from storage.mvcc import history


@pytest.fixture(name="world")
def make_world() -> WatchWorld:
    """Return a world whose store is at revision 1."""
    return WatchWorld()


def mains(client: WatchClient, watch_id: int = 0) -> list[int]:
    return [change.main for change in client.received[watch_id]]


def test_17529_watchers_of_a_slow_stream_lose_no_events(world: WatchWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of 300 watchers gets all events, or is cancelled by the compaction."""
    monkeypatch.setattr(streams, "HIGH_WATER_BYTES", 4000)
    monkeypatch.setattr(streams, "BURST_BYTES", 4000)
    monkeypatch.setattr(history, "HISTORY_ROWS_MAX", 4)
    client, other = world.connect(), world.connect()
    for _ in range(300):
        world.watch(client, b"k", prev_kv=True)
    world.watch(other, b"k", prev_kv=True)
    world.settle()
    for number in range(40):
        world.put(b"k", b"%d" % number * 50)
        world.settle(reading=False)
        other.read()
        client.read(3)
    assert len(mains(other)) == 40, "a slow stream does not delay others"
    world.compact(20)
    world.settle()

    for watch_id in range(300):
        revisions = mains(client, watch_id)
        assert revisions == list(range(2, 2 + len(revisions)))
        cancelled = client.canceled.get(watch_id)
        assert len(revisions) == 40 if cancelled is None else cancelled.compact_revision == 20


@pytest.mark.slow
def test_16839_slow_clients_with_large_values_use_limited_memory(world: WatchWorld) -> None:
    """Only a few messages of 1 MB are queued for each stream."""
    slow = [world.connect() for _ in range(20)]
    for client in slow:
        world.watch(client, b"k")
    world.settle()
    for _ in range(30):
        world.put(b"k", bytes(1_000_000))
        world.settle(reading=False)

    assert world.table.unsent_bytes <= 20 * (streams.HIGH_WATER_BYTES + 1_000_100)
    world.settle()
    assert all(len(mains(client)) == 30 for client in slow)


def test_15220_progress_response_follows_events(world: WatchWorld) -> None:
    """It was requested while events were in flight."""
    client = world.connect()
    world.watch(client, b"k")
    world.settle()
    for step in range(1, 6):
        world.put(b"k")
        world.applier_turn(limit=step % 2)
        world.ask_progress(client)
        world.gateway_turn(limit=step % 3)
        client.read()  # `WatchClient` checks each progress response against the received events
    world.settle()

    assert client.progress
    assert mains(client) == [2, 3, 4, 5, 6]


def test_15271_watch_sends_no_event_again_after_the_store_opens_older(world: WatchWorld) -> None:
    """The store replays the log first."""
    world.put(b"k", b"1")
    world.driver.store.engine.flush()
    client = world.connect()
    world.watch(client, b"k", start_revision=2)
    world.settle()
    for value in (b"2", b"3", b"4"):
        world.put(b"k", value)
        world.settle()
    world.restart_applier()
    late = world.connect()
    world.watch(late, b"k")
    world.put(b"k", b"5")
    world.settle()

    assert mains(client) == [2, 3, 4, 5, 6]
    assert mains(late) == [6]


def test_17247_event_is_not_sent_again_after_a_restart(world: WatchWorld) -> None:
    """A restarted applier publishes it again."""
    client = world.connect()
    world.watch(client, b"", ALL)
    world.settle()
    for number in range(5):
        world.put(b"%d" % number)
    world.applier_turn()
    world.gateway_turn()
    for _ in range(3):
        world.restart_applier()
    world.settle()

    assert mains(client) == [2, 3, 4, 5, 6]


@pytest.mark.parametrize("start", [4, 5])
def test_18089_19179_compaction_keeps_a_deletion_at_its_revision(world: WatchWorld, start: int) -> None:
    """A watch from that revision gets it."""
    world.put(b"a")
    world.put(b"b")
    world.do(rpc.DeleteRangeRequest(key=b"a"))
    world.do(rpc.DeleteRangeRequest(key=b"b"))
    world.compact(4)
    client = world.connect()
    world.watch(client, b"a", b"c", start_revision=start)
    world.settle()

    assert mains(client) == [main for main in (4, 5) if main >= start]
    assert all(not change.put for change in client.received[0])


def test_20221_future_watcher_gets_no_older_events_after_a_gap(
    world: WatchWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The events were not published, as after an installed snapshot."""
    client = world.connect()
    world.watch(client, b"k", start_revision=6)
    world.watch(client, b"k")
    world.settle()
    monkeypatch.setattr(world.feed, "_records", [])
    for number in range(8):
        world.put(b"k")
        world.feed._discard_records()  # as after the installation of a snapshot
        if number % 3 == 2:
            world.settle()
    world.settle()

    assert mains(client) == [6, 7, 8, 9]
    assert mains(client, 1) == list(range(2, 10))


def test_watcher_of_one_key_gets_no_events_of_later_keys(world: WatchWorld) -> None:
    """See GHSA-xg4h-6gfc-h4m8; live events and those from the log."""
    client = world.connect()
    world.watch(client, b"k")
    world.settle()
    for key in (b"j", b"k", b"k\x00", b"ka", b"l"):
        world.put(key)
    world.watch(client, b"k", start_revision=2)
    world.settle()

    assert [change.key for change in (*client.received[0], *client.received[1])] == [b"k", b"k"]


def test_watchers_that_resume_together_share_reads_of_the_log(
    world: WatchWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """1,000 watchers need a few slices, and all get their events."""
    monkeypatch.setattr(history, "HISTORY_ROWS_MAX", 100)
    for number in range(200):
        world.put(b"%d" % (number % 50))
    client = world.connect()
    for number in range(1000):
        world.watch(client, b"%d" % (number % 50), start_revision=2 + number % 2)
    world.settle()

    assert world.hub._last_read_number <= 4 * (1000 // hub.JOB_WATCHERS_MAX + 1)
    assert all(len(mains(client, watch_id)) in (3, 4) for watch_id in range(1000))


@pytest.mark.sources
@pytest.mark.parametrize("others_start", [2, 1], ids=["job is full", "others start earlier"])
def test_job_for_resumed_watchers_does_not_look_at_the_whole_queue(
    world: WatchWorld, monkeypatch: pytest.MonkeyPatch, others_start: int
) -> None:
    """A million watchers need 2,000 jobs, and each job looked at all watchers that still waited."""
    monkeypatch.setattr(hub, "JOB_WATCHERS_MAX", 10)
    monkeypatch.setattr(hub, "JOB_SKIPPED_MAX", 10)
    taken = []

    class CountingQueue(FairQueue[hub.Watcher]):
        def popleft(self) -> hub.Watcher:
            taken.append(super().popleft())
            return taken[-1]

    world.put(b"k")
    client = world.connect()
    for number in range(300):
        world.watch(client, b"k", start_revision=others_start if number else 2)
    world.hub._queue = CountingQueue()
    world.settle()

    assert 300 <= len(taken) <= 400
    assert all(mains(client, watch_id) == [2] for watch_id in range(300))
    assert world.hub.slow == 0


def test_event_of_many_watchers_is_encoded_once(world: WatchWorld) -> None:
    clients = [world.connect() for _ in range(50)]
    for client in clients:
        world.watch(client, b"k")
    world.settle()
    world.put(b"k", bytes(100_000))
    world.applier_turn()
    while world.to_gateway:
        message = codec.decode(world.to_gateway.popleft())
        assert isinstance(message, EventsApplied)
        world.hub.on_applied(message)

    payloads = {id(pieces[-1]) for stream in world.table.dirty for pieces in stream.outbox}
    assert len(world.table.dirty) == 50
    assert len(payloads) == 1
    world.settle()
    assert mvcc.KeyValue.FromString(clients[0].received[0][0].pair).value == bytes(100_000)
