"""A revision whose events exceed every message reaches its watchers whole, through spools."""

import pytest
from watch_world import WatchWorld

from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import STREAM_UNSENT_BYTES_MAX
from actors.gateway.services.watch.delivery import RESPONSES_MAX
from protocol.protobuf import rpc_pb2 as rpc
from storage.mvcc.compaction import READER_WAIT_MS_MAX
from storage.spool import FREE_BYTES_MIN

VALUE_BYTES = 500_000
DELETION = rpc.DeleteRangeRequest(key=b"k", range_end=b"l")


def loaded(count: int) -> WatchWorld:
    """Return a world with `count` large values in one revision."""
    world = WatchWorld()
    puts = [rpc.PutRequest(key=b"k%03d" % number, value=bytes([number]) * VALUE_BYTES) for number in range(count)]
    world.do(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts]))
    return world


@pytest.mark.slow
@pytest.mark.parametrize("fragment", [False, True])
@pytest.mark.parametrize("is_live", [False, True])
def test_deletion_with_previous_values_is_one_response_and_no_message_is_large(is_live: bool, fragment: bool) -> None:
    """The client may send requests while it waits for its 20 MB, and later events follow it."""
    world = loaded(STREAM_UNSENT_BYTES_MAX // VALUE_BYTES + 7)
    client = world.connect()
    if not is_live:
        world.do(DELETION)
    world.watch(client, b"k", b"l", prev_kv=True, fragment=fragment, start_revision=3)
    world.settle(reading=False)
    if is_live:
        world.do(DELETION)
    world.put(b"kept")
    for _ in range(100):
        world.applier_turn()
        assert max(map(len, world.to_gateway), default=0) < 3 * VALUE_BYTES
        world.gateway_turn()
    world.ask_progress(client)
    world.settle()
    client.check_complete(0, 4)
    assert (client.outcome, client.progress) == (None, [4])
    assert any(response.fragment for response in client.responses) == fragment


def test_more_different_watchers_than_one_pass_serves_all_get_the_revision() -> None:
    """Small watchers and those without previous values are among them."""
    world = loaded(12)
    world.do(DELETION)
    clients = [world.connect() for _ in range(RESPONSES_MAX + 4)]
    for number, client in enumerate(clients):
        world.watch(client, b"k%03d" % number, b"l", prev_kv=number != 2, start_revision=3)
    world.settle()
    assert [len(client.received[0]) for client in clients] == list(range(12, 0, -1))


def test_other_watchers_catch_up_between_the_slices_of_a_large_revision() -> None:
    world = loaded(30)
    world.do(DELETION)
    world.put(b"small")
    bulk, other = world.connect(Holder("10.0.0.1")), world.connect(Holder("10.0.0.2"))
    world.watch(bulk, b"k", b"l", prev_kv=True, start_revision=3)
    for turn in range(10):
        if turn == 4:
            world.watch(other, b"small", start_revision=4)
        world.applier_turn()
        world.gateway_turn()
    bulk.read()
    other.read()
    assert (len(bulk.received[0]), len(other.received[0])) == (0, 1)
    world.settle()
    bulk.check_complete(0, 4)


@pytest.mark.parametrize("is_in_time", [True, False])
def test_compaction_after_a_large_revision_waits_for_the_watchers_that_were_synced(is_in_time: bool) -> None:
    """A new watcher of that history is refused as usual, and a gateway that does not read is not awaited for ever."""
    world = loaded(12)
    client = world.connect()
    world.watch(client, b"k", b"l", prev_kv=True)
    world.watch(client, b"idle")
    world.settle()
    world.do(DELETION)
    world.put(b"idle")
    world.put(b"other")
    world.compact(5)
    world.applier_turn()
    assert world.driver.store.compacting
    world.now += 0 if is_in_time else READER_WAIT_MS_MAX + 1
    world.applier_turn()
    world.gateway_turn()
    world.watch(client, b"idle", start_revision=3)
    world.settle()
    assert not world.driver.store.compacting
    assert sorted(client.canceled) == ([2] if is_in_time else [0, 1, 2])
    assert [bool(change.previous) for change in client.received[0]] == [True] * 12 * is_in_time
    assert len(client.received[1]) == is_in_time


def test_full_disk_cancels_only_the_watcher_that_needs_a_spool() -> None:
    world = loaded(12)
    world.spools.directory.disk.capacity_bytes = FREE_BYTES_MIN
    world.do(DELETION)
    client = world.connect()
    world.watch(client, b"k", b"l", prev_kv=True, start_revision=3)
    world.watch(client, b"k", b"l", start_revision=3)
    world.settle()
    assert "no room" in client.canceled[0].cancel_reason
    assert len(client.received[1]) == 12
