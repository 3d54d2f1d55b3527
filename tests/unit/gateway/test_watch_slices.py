"""Work that grows with the number of watchers is done in slices, and one client's watchers do not hold up another's."""

import sys
from collections.abc import Callable
from types import FrameType

import pytest
from watch_world import HUB_STEP_S, WatchClient, WatchWorld

from actors.gateway.core.sharing import Holder
from actors.gateway.services.watch import delivery, hub
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis

pytestmark = pytest.mark.sources
WATCHERS = 900
KEYS = 300
CALLS_PER_TURN_MAX = 12_000
"""Function calls in a turn; one for each pair of watcher and event would be 270,000."""
NO_DELETE = [rpc.WatchCreateRequest.NODELETE]


@pytest.fixture(name="world")
def world_with_keys(monkeypatch: pytest.MonkeyPatch) -> WatchWorld:
    """A store with `KEYS` keys from revision 2 on, and turns that are short."""
    monkeypatch.setattr(hub, "JOB_WATCHERS_MAX", 50)
    monkeypatch.setattr(hub, "TURN_S", 20 * HUB_STEP_S)
    monkeypatch.setattr(delivery, "ENCODED_COST_MAX", 2000)
    world = WatchWorld(progress_interval_ms=1000)
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"k%03d" % number)) for number in range(KEYS)]
    world.do(*[rpc.TxnRequest(success=puts[at : at + 100]) for at in range(0, KEYS, 100)])
    return world


def overlapping(world: WatchWorld, **fields: object) -> WatchClient:
    """Return a client whose watchers all have different ranges, most of them with most keys."""
    client = world.connect(Holder("attacker"))
    for number in range(WATCHERS):
        world.watch(client, b"k%03d" % (number // 30), b"k%03d" % (KEYS - number % 30), **fields)
    return client


def calls_of(step: Callable[[], object]) -> int:
    """Return the number of Python functions that `step` calls or resumes."""
    calls = 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    sys.setprofile(count)
    try:
        step()
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["events", "restart", "notifications", "cancellation", "progress requests"])
def test_no_turn_is_long_with_many_overlapping_watchers(
    world: WatchWorld, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    """Each turn stays short until the work is done, also where watchers read the log."""
    client = overlapping(world, filters=NO_DELETE, progress_notify=True)
    world.settle()
    monkeypatch.setattr(world.hub, "check", lambda: None)
    if cause == "restart":
        world.begin_restart()
    if cause in ("events", "restart"):
        world.do(rpc.DeleteRangeRequest(key=b"k", range_end=b"l"))
        world.store_open = True
    first_steps: dict[str, Callable[[], object]] = {
        "notifications": lambda: world.core.wake(Millis(2000)),
        "cancellation": lambda: world.table.cancel(client.call_id),
        "progress requests": lambda: [world.ask_progress(client) for _ in range(20)],
    }
    if cause in first_steps:
        assert calls_of(first_steps[cause]) < WATCHERS
    for _ in range(2000):
        world.applier_turn()
        assert calls_of(world.gateway_turn) < CALLS_PER_TURN_MAX
        if not (world.hub.tasks or world.hub.slow or world.to_applier):
            break

    assert (world.hub.slow, world.hub.watchers) == (0, 0 if cause == "cancellation" else WATCHERS)
    assert len(client.waiting) == {"notifications": WATCHERS, "progress requests": 20}.get(cause, 0)


@pytest.mark.parametrize("start_revision", [0, 2], ids=["synced", "reads the log"])
def test_watcher_gets_its_events_while_those_of_another_client_are_behind(
    world: WatchWorld, start_revision: int
) -> None:
    """It was added after them, and most of them still wait when it has its event."""
    overlapping(world, filters=NO_DELETE)
    world.settle()
    world.do(rpc.DeleteRangeRequest(key=b"k", range_end=b"l"))
    while not world.hub.slow or world.hub.tasks:
        world.applier_turn()
        world.gateway_turn()
    ordinary = world.connect(Holder("ordinary"))
    world.watch(ordinary, b"mine", start_revision=start_revision)
    world.put(b"mine")

    while not ordinary.received.get(0):
        assert world.hub.slow > WATCHERS // 2
        world.applier_turn()
        world.gateway_turn()
        ordinary.read()


def test_watcher_of_the_largest_holder_is_cancelled_for_another_client(world: WatchWorld) -> None:
    """Long keys count as several watchers, because they are kept in memory."""
    world.hub.limit.limit = 10
    greedy, ordinary = world.connect(Holder("greedy")), world.connect(Holder("ordinary"))
    for key in (bytes(2100), b"second", b"third"):
        world.watch(greedy, key)
    world.settle()
    world.watch(ordinary, b"k")
    world.settle()

    assert len(greedy.refused) == 1
    assert greedy.canceled[1].cancel_reason == "etcdserver: too many requests"
    assert (list(greedy.created), list(ordinary.created)) == ([0], [0])
