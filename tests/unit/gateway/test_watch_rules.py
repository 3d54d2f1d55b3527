"""etcd's rules for watches (etcd-semantics, rules 31 to 43)."""

import pytest
from core_parts import view
from watch_world import ALL, WatchClient, WatchWorld

from actors.gateway.core import streams
from actors.gateway.services.watch import responses
from protocol import codec
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import EventsUnreadable, ReadEvents
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import MemberId, Millis
from storage.mvcc import history

ONLY_DELETES = [rpc.WatchCreateRequest.NOPUT]
ONLY_PUTS = [rpc.WatchCreateRequest.NODELETE]


@pytest.fixture(name="world")
def make_world() -> WatchWorld:
    """Return a world whose store is at revision 1."""
    return WatchWorld()


def received(client: WatchClient, watch_id: int = 0) -> list[tuple[int, str, bytes]]:
    """Return a watcher's events: revision, kind, key."""
    return [(change.main, "PUT" if change.put else "DELETE", change.key) for change in client.received[watch_id]]


def watching(world: WatchWorld, key: bytes, range_end: bytes = b"", **fields: object) -> WatchClient:
    client = world.connect()
    world.watch(client, key, range_end, **fields)
    world.settle()
    return client


# --- 31: ids -----------------------------------------------------------------------------------------


def test_watch_ids_count_from_zero_unless_given(world: WatchWorld) -> None:
    client = world.connect()
    for watch_id in (0, 1, 0, 7, 0):
        world.watch(client, b"k", watch_id=watch_id)
    world.settle()

    assert [response.watch_id for response in client.responses] == [0, 1, 2, 7, 3]
    assert all(response.created and not response.canceled for response in client.responses)


def test_watch_id_in_use_is_refused(world: WatchWorld) -> None:
    """The response has `created`, `canceled` and id -1; the first watcher continues."""
    client = world.connect()
    world.watch(client, b"k", watch_id=5)
    world.watch(client, b"other", watch_id=5)
    world.settle()
    world.put(b"k")
    world.settle()

    (refused,) = client.refused
    assert (refused.watch_id, refused.cancel_reason) == (-1, "mvcc: duplicate watch ID provided on the WatchStream")
    assert received(client, 5) == [(2, "PUT", b"k")]


def test_two_streams_can_use_the_same_watch_id(world: WatchWorld) -> None:
    first, second = world.connect(), world.connect()
    world.watch(first, b"a")
    world.watch(second, b"b")
    world.settle()
    world.put(b"a")
    world.put(b"b")
    world.settle()

    assert received(first) == [(2, "PUT", b"a")]
    assert received(second) == [(3, "PUT", b"b")]


def test_event_is_sent_to_each_matching_watcher_of_a_stream(world: WatchWorld) -> None:
    client = world.connect()
    world.watch(client, b"a")
    world.watch(client, b"a", b"c")
    world.watch(client, b"b", ALL)
    world.settle()
    for key in (b"a", b"b", b"c"):
        world.put(key)
    world.settle()

    assert received(client, 0) == [(2, "PUT", b"a")]
    assert received(client, 1) == [(2, "PUT", b"a"), (3, "PUT", b"b")]
    assert received(client, 2) == [(3, "PUT", b"b"), (4, "PUT", b"c")]


# --- 32, 33: the start revision ------------------------------------------------------------------------


def test_first_response_has_created_and_the_current_revision(world: WatchWorld) -> None:
    world.put(b"k")
    client = watching(world, b"k")
    world.put(b"k")
    world.settle()

    assert client.responses[0].created
    assert client.responses[0].header.revision == 2
    assert received(client) == [(3, "PUT", b"k")]


def test_watch_from_an_old_revision_replays_history(world: WatchWorld) -> None:
    for _ in range(3):
        world.put(b"k")
    client = watching(world, b"k", start_revision=3)

    assert received(client) == [(3, "PUT", b"k"), (4, "PUT", b"k")]


def test_watch_from_a_future_revision_gets_no_earlier_events(world: WatchWorld) -> None:
    client = watching(world, b"k", start_revision=4)
    for _ in range(4):
        world.put(b"k")
        world.settle()

    assert received(client) == [(4, "PUT", b"k"), (5, "PUT", b"k")]


def test_start_below_the_compacted_revision_is_cancelled(world: WatchWorld) -> None:
    for _ in range(5):
        world.put(b"k")
    world.compact(4)
    client = watching(world, b"k", start_revision=3)

    created, canceled = client.responses
    assert created.created
    assert not created.canceled
    assert (canceled.canceled, canceled.compact_revision, canceled.cancel_reason) == (True, 4, "")
    assert (canceled.header.revision, len(canceled.events), canceled.watch_id) == (0, 0, 0)


def test_start_at_the_compacted_revision_is_complete(world: WatchWorld) -> None:
    """All events from that revision on are still there."""
    for _ in range(5):
        world.put(b"k")
    world.compact(4)
    client = watching(world, b"k", start_revision=4)

    assert [main for main, _, _ in received(client)] == [4, 5, 6]


def test_negative_start_is_refused(world: WatchWorld) -> None:
    """As in etcd, the reason is a compacted revision."""
    client = watching(world, b"k", start_revision=-1)

    (refused,) = client.refused
    assert (refused.watch_id, refused.cancel_reason) == (-1, "etcdserver: mvcc: required revision has been compacted")


# --- 34: ranges ----------------------------------------------------------------------------------------


def test_empty_key_is_the_smallest_key(world: WatchWorld) -> None:
    """An empty key means one zero byte; with an open end it covers all keys."""
    client = watching(world, b"", ALL)
    world.put(b"\x00")
    world.put(b"\xff")
    world.settle()

    assert received(client) == [(2, "PUT", b"\x00"), (3, "PUT", b"\xff")]


@pytest.mark.parametrize("end", [b"b", b"a"])
def test_range_whose_end_is_not_behind_its_key_is_refused(world: WatchWorld, end: bytes) -> None:
    """The reason is etcd's text."""
    client = watching(world, b"b", end)

    (refused,) = client.refused
    assert (refused.watch_id, refused.cancel_reason) == (-1, "mvcc: watcher range is empty")


# --- 35, 36: events ------------------------------------------------------------------------------------


def test_events_of_a_txn_share_a_response_in_order(world: WatchWorld) -> None:
    world.put(b"gone")
    client = watching(world, b"", ALL)
    operations = [rpc.RequestOp(request_put=rpc.PutRequest(key=key)) for key in (b"z", b"a", b"m")]
    operations.insert(1, rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"gone")))
    world.do(rpc.TxnRequest(success=operations))
    world.settle()

    assert len(client.responses) == 2
    assert received(client) == [(3, "PUT", b"z"), (3, "DELETE", b"gone"), (3, "PUT", b"a"), (3, "PUT", b"m")]


def test_event_of_a_deletion_has_key_and_revision_only(world: WatchWorld) -> None:
    world.put(b"k", b"value")
    client = watching(world, b"k")
    world.do(rpc.DeleteRangeRequest(key=b"k"))
    world.settle()

    (event,) = client.responses[-1].events
    assert event.type == mvcc.Event.DELETE
    assert event.kv == mvcc.KeyValue(key=b"k", mod_revision=3)
    assert not event.HasField("prev_kv")


def test_prev_kv_adds_the_replaced_pair(world: WatchWorld) -> None:
    """The first put replaces none; live events and those from the log are the same."""
    world.put(b"k", b"1")
    live = watching(world, b"k", prev_kv=True)
    world.put(b"k", b"2")
    world.do(rpc.DeleteRangeRequest(key=b"k"))
    world.put(b"k", b"3")
    world.settle()
    late = watching(world, b"k", prev_kv=True, start_revision=2)

    for client, values in ((live, [b"1", b"2", None]), (late, [None, b"1", b"2", None])):
        events = [event for response in client.responses for event in response.events]
        assert [event.prev_kv.value if event.HasField("prev_kv") else None for event in events] == values


def test_replaced_pair_below_the_compacted_revision_is_left_out(world: WatchWorld) -> None:
    """A read could not return it either."""
    for value in (b"1", b"2", b"3"):
        world.put(b"k", value)
    world.compact(3)
    client = watching(world, b"k", prev_kv=True, start_revision=3)

    events = [event for response in client.responses for event in response.events]
    assert [event.HasField("prev_kv") for event in events] == [False, True]


def test_watchers_with_and_without_prev_kv_get_different_responses(world: WatchWorld) -> None:
    world.put(b"k", b"1")
    client = world.connect()
    world.watch(client, b"k")
    world.watch(client, b"k", prev_kv=True)
    world.settle()
    world.put(b"k", b"2")
    world.settle()

    by_id = {response.watch_id: response.events[0] for response in client.responses if response.events}
    assert not by_id[0].HasField("prev_kv")
    assert by_id[1].prev_kv.value == b"1"


# --- 37: filters ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("filters", "kinds"), [(ONLY_PUTS, ["PUT"]), (ONLY_DELETES, ["DELETE"]), ([7, -1], ["PUT", "DELETE"])]
)
def test_filtered_events_are_not_sent(world: WatchWorld, filters: list[int], kinds: list[str]) -> None:
    """There are no empty responses; an unknown filter has no effect."""
    client = watching(world, b"k", filters=filters)
    world.put(b"k")
    world.settle()
    world.do(rpc.DeleteRangeRequest(key=b"k"))
    world.settle()

    assert [kind for _, kind, _ in received(client)] == kinds
    assert len(client.responses) == 1 + len(kinds)


# --- 38, 39: progress ----------------------------------------------------------------------------------


def test_idle_watcher_gets_progress_notifications() -> None:
    """They have the current revision and no events; only watchers with `progress_notify` get them."""
    world = WatchWorld(progress_interval_ms=1000)
    client = world.connect()
    world.watch(client, b"k", progress_notify=True)
    world.watch(client, b"k")
    world.settle()
    world.put(b"other")
    world.settle()
    due = world.core.watch.notifications.due[0][0]
    assert 1000 <= due <= 1100
    world.core.wake(due)
    world.settle()

    told_progress = client.responses[2:]
    assert [(response.watch_id, response.header.revision, len(response.events)) for response in told_progress] == [
        (0, 2, 0)
    ]


def test_event_replaces_the_next_progress_notification() -> None:
    world = WatchWorld(progress_interval_ms=1000)
    client = watching(world, b"k", progress_notify=True)
    world.put(b"k")
    world.settle()
    world.core.wake(Millis(1100))
    world.settle()
    assert len(client.responses) == 2

    world.core.wake(Millis(2300))
    world.settle()

    assert client.responses[-1].header.revision == 2
    assert not client.responses[-1].events


def test_watcher_that_is_behind_gets_no_progress_notification() -> None:
    """It does not have all events."""
    world = WatchWorld(progress_interval_ms=1000)
    client = world.connect()
    world.put(b"k")
    world.watch(client, b"k", progress_notify=True, start_revision=2)
    world.end_gateway_turn()
    world.applier_turn()
    world.gateway_turn()  # the watcher is created; the first slice of the log has not arrived
    world.core.wake(Millis(1100))
    world.end_gateway_turn()
    client.read()

    assert [response.created for response in client.responses] == [True]


def test_progress_request_is_answered_once_for_the_stream(world: WatchWorld) -> None:
    client = world.connect()
    world.watch(client, b"k")
    world.watch(client, b"other")
    world.settle()
    world.put(b"k")
    world.core.watermark.revision = 2  # this gateway has answered the put, but its event is still in flight
    world.ask_progress(client)
    world.settle()

    assert client.progress == [2]


def test_progress_request_without_watchers_is_answered(world: WatchWorld) -> None:
    world.put(b"k")
    client = world.connect()
    world.ask_progress(client)
    world.settle()

    assert client.progress == [2]


def test_progress_response_waits_for_watchers_that_are_behind(world: WatchWorld) -> None:
    for _ in range(3):
        world.put(b"k")
    client = world.connect()
    world.watch(client, b"k", start_revision=2)
    world.ask_progress(client)
    world.applier_turn()
    world.gateway_turn()
    client.read()
    assert client.progress == []
    world.settle()

    assert client.progress == [4]
    assert len(client.received[0]) == 3


def test_progress_response_waits_for_a_future_start(world: WatchWorld) -> None:
    """It comes when the store reaches the revision before the start."""
    client = watching(world, b"k", start_revision=3)
    world.ask_progress(client)
    world.settle()
    assert client.progress == []

    world.put(b"other")
    world.settle()

    assert client.progress == [2]


def test_progress_response_follows_the_cancellation_of_a_watcher_that_is_behind(world: WatchWorld) -> None:
    client = watching(world, b"k")
    world.put(b"k")
    world.begin_restart()
    world.ask_progress(client)
    world.cancel(client, 0)
    world.end_restart()
    world.settle()

    assert [response.canceled for response in client.responses[1:]] == [True, False]
    assert client.progress == [2]


# --- 40: fragments -------------------------------------------------------------------------------------


@pytest.mark.parametrize("fragment", [True, False])
def test_large_revision_is_fragmented_only_on_request(fragment: bool) -> None:
    world = WatchWorld(max_response_bytes=1000)
    client = watching(world, b"", ALL, fragment=fragment)
    operations = [
        rpc.RequestOp(request_put=rpc.PutRequest(key=b"%03d" % number, value=bytes(300))) for number in range(10)
    ]
    world.do(rpc.TxnRequest(success=operations))
    world.settle()

    parts = [response for response in client.responses if response.events]
    if fragment:
        assert [part.fragment for part in parts] == [True] * (len(parts) - 1) + [False]
        assert len(parts) > 3
        assert all(part.ByteSize() <= 1000 for part in parts)
    else:
        assert len(parts) == 1
    assert [key for _, _, key in received(client)] == [b"%03d" % number for number in range(10)]


@pytest.mark.sources
def test_long_history_is_split_between_revisions(world: WatchWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responses, "CHUNK_BYTES", 1000)
    for _ in range(20):
        world.put(b"k", bytes(200))
    client = watching(world, b"k", start_revision=2)

    parts = [response for response in client.responses if response.events]
    assert len(parts) > 3
    assert all(part.ByteSize() < 1600 for part in parts)
    assert len(received(client)) == 20


def test_watcher_gets_an_event_from_a_revision_larger_than_a_slice(
    world: WatchWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first slices have no event for it."""
    monkeypatch.setattr(history, "HISTORY_ROWS_MAX", 2)
    operations = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"%d" % number)) for number in range(9)]
    world.do(rpc.TxnRequest(success=operations))
    client = watching(world, b"7", start_revision=2)

    assert received(client) == [(2, "PUT", b"7")]


def test_new_watcher_with_prev_kv_gets_pairs_after_the_last_one_was_cancelled(world: WatchWorld) -> None:
    """The applier is just being received to leave them out."""
    world.put(b"k", b"1")
    client = watching(world, b"k")
    world.watch(client, b"k", prev_kv=True)
    world.settle()
    world.cancel(client, 1)
    world.end_gateway_turn()  # the applier is about to receive the request without replaced pairs
    world.watch(client, b"k", prev_kv=True)
    world.settle()
    world.put(b"k", b"2")
    world.settle()

    (change,) = client.received[2]
    assert mvcc.KeyValue.FromString(change.previous).value == b"1"


# --- 41: cancellation ----------------------------------------------------------------------------------


def test_cancelled_watcher_gets_one_last_response(world: WatchWorld) -> None:
    """Unknown ids are ignored; the id can be used again."""
    client = watching(world, b"k")
    world.cancel(client, 0)
    world.cancel(client, 0)
    world.cancel(client, 99)
    world.put(b"k")
    world.settle()

    assert len(client.responses) == 2
    answer = client.canceled[0]
    assert (answer.cancel_reason, answer.compact_revision, answer.header.revision) == ("", 0, 1)
    assert received(client) == []
    world.watch(client, b"k", watch_id=7)
    world.cancel(client, 7)
    world.watch(client, b"k", watch_id=7)
    world.settle()
    assert 7 in client.created


def test_half_closed_stream_still_gets_events(world: WatchWorld) -> None:
    """The JSON gateway relies on this."""
    client = watching(world, b"k")
    world.table.half_close(client.call_id, world.now)
    world.put(b"k")
    world.settle()

    assert received(client) == [(2, "PUT", b"k")]


def test_end_of_the_last_stream_stops_publishing(world: WatchWorld) -> None:
    """The applier does not collect events without watchers."""
    client = watching(world, b"k")
    assert world.feed.active
    world.table.cancel(client.call_id)
    world.end_gateway_turn()
    world.applier_turn()

    assert world.hub.watchers == 0
    assert not world.feed.active
    world.put(b"k")
    world.applier_turn()
    assert not world.to_gateway
    assert world.driver.store.on_commit is None


def test_malformed_request_ends_the_stream(world: WatchWorld) -> None:
    client = watching(world, b"k")
    world.table.message(client.call_id, b"\xff\xff", world.now)
    world.settle()

    assert client.outcome is ErrorCode.MALFORMED
    assert world.hub.watchers == 0


def test_watchers_over_the_limit_are_refused(world: WatchWorld) -> None:
    world.hub.limit.limit = 1
    client = watching(world, b"k")
    world.watch(client, b"k")
    world.settle()

    (refused,) = client.refused
    assert refused.cancel_reason == "etcdserver: too many requests"


# --- 42: slow clients ----------------------------------------------------------------------------------


@pytest.mark.sources
def test_slow_client_does_not_delay_others(world: WatchWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "HIGH_WATER_BYTES", 2000)
    monkeypatch.setattr(streams, "BURST_BYTES", 2000)
    slow, quick = watching(world, b"k"), watching(world, b"k")
    for _ in range(50):
        world.put(b"k", bytes(500))
        world.applier_turn()
        world.gateway_turn()
        quick.read()

    assert len(received(quick)) == 50
    assert sum(map(len, slow.waiting)) < 3000
    world.settle()

    assert received(slow) == received(quick)


@pytest.mark.parametrize(("clients", "behind"), [(1, False), (12, True)])
def test_burst_of_events_leaves_watchers_synced_while_there_is_memory(
    world: WatchWorld, clients: int, *, behind: bool
) -> None:
    watchers = [watching(world, b"k") for _ in range(clients)]
    for _ in range(12):
        world.put(b"k", bytes(500_000))
        world.settle(reading=False)
    assert world.hub.slow == (clients if behind else 0)
    world.settle()
    assert [len(received(each)) for each in watchers] == [12] * clients


@pytest.mark.sources
def test_slow_watcher_is_cancelled_if_its_events_are_compacted(
    world: WatchWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "HIGH_WATER_BYTES", 1000)
    monkeypatch.setattr(streams, "BURST_BYTES", 1000)
    slow, quick = watching(world, b"k"), watching(world, b"k")
    for _ in range(30):
        world.put(b"k", bytes(500))
        world.settle(reading=False)
        quick.read()
    world.compact(20)
    world.settle()

    assert slow.canceled[0].compact_revision == 20
    mains = [main for main, _, _ in received(slow)]
    assert mains == list(range(2, 2 + len(mains)))
    assert len(received(quick)) == 30


@pytest.mark.parametrize("ends_applier", [False, True])
def test_catch_up_that_meets_a_bug_cancels_only_its_watcher(world: WatchWorld, ends_applier: bool) -> None:
    """Two watchers share a job. The applier reports a failure, or dies, whenever it must read for one of them."""
    world.put(b"bad")
    world.put(b"good")
    world.driver.store.engine.flush()
    clients = [world.connect(), world.connect()]
    for client, key in zip(clients, (b"bad", b"good"), strict=True):
        world.watch(client, key, start_revision=2)
    failures = 0
    for _ in range(20):
        reads = [each for each in map(codec.decode, world.to_applier) if isinstance(each, ReadEvents)]
        if reads and (b"bad", b"") in reads[0].ranges:
            failures += 1
            if ends_applier:
                world.restart_applier()
            else:
                world.to_applier.clear()
                world.hub.on_unreadable(EventsUnreadable(read_number=reads[0].read_number))
        else:
            world.applier_turn()
        world.gateway_turn()
    for client in clients:
        client.read()
    assert failures == 2
    assert clients[0].canceled[0].cancel_reason.startswith("rpc error: code = Internal desc = actd: ")
    assert received(clients[1]) == [(3, "PUT", b"good")]
    assert [client.outcome for client in clients] == [None, None]


@pytest.mark.parametrize("is_learner", [True, False])
def test_damaged_store_ends_the_stream_if_its_client_can_go_elsewhere(world: WatchWorld, *, is_learner: bool) -> None:
    own = world.core.identity.member
    members = view(own, "own"), view(MemberId(own + 1), "other")._replace(is_learner=is_learner)
    world.put(b"bad")
    client = world.connect()
    world.watch(client, b"bad", start_revision=2)
    for _ in range(5):
        if reads := [each for each in map(codec.decode, world.to_applier) if isinstance(each, ReadEvents)]:
            world.to_applier.clear()
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(world.core, "members", members)
                world.hub.on_unreadable(EventsUnreadable(read_number=reads[0].read_number, is_damaged=True))
        else:
            world.applier_turn()
        world.gateway_turn()
    client.read()
    assert (client.outcome, len(client.canceled)) == ((None, 1) if is_learner else (ErrorCode.UNHEALTHY, 0))
