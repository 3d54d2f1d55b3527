"""Clients of the v2 API that wait: each gets the first event that concerns it, from its index on."""

from random import Random
from typing import Any

import pytest

from actors.applier import v2_waits
from actors.applier.v2_waits import V2Waits
from actors.runtime.actor import ActorMetrics
from actors.runtime.internal_errors import InternalErrors
from protocol.messages.gateway_applier import BeginV2Wait, EndV2Wait, V2WaitAnswered
from protocol.protobuf.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from protocol.v2 import V2Action, V2Command
from storage.v2.apply import V2Response, unpack_v2_response
from storage.v2.history import concerns
from storage.v2.json import Event
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import StoreDriver


class WaitingClients:
    """A store, and the waits of a gateway."""

    def __init__(self) -> None:
        disk = SimDisk(Random(1))
        self.driver = StoreDriver(lambda: SimEngine(disk, "store"))
        self.waits = V2Waits(InternalErrors(ActorMetrics()))

    def begin(self, number: int, path: str, first_index: int = 0, *, recursive: bool = False) -> V2Response:
        """Begin a wait; return its first response."""
        message = BeginV2Wait(wait_number=number, path=path.encode(), recursive=recursive, first_index=first_index)
        (answer,) = self._answers(self.waits.handle(message, self.driver.store))
        return answer[1]

    def answered(self) -> list[tuple[int, int]]:
        """Let the waits read all events; return the answered ones with the index of their event."""
        found: list[tuple[int, V2Response]] = []
        store = self.driver.store
        while self.waits.has_work(store):
            found += self._answers(self.waits.advance(store))
        return [(number, response.etcd_index if response.http_status == 200 else 0) for number, response in found]

    @staticmethod
    def _answers(effects: list[Any]) -> list[tuple[int, V2Response]]:
        messages = [effect.message for effect in effects]
        assert all(isinstance(message, V2WaitAnswered) for message in messages)
        return [
            (number, unpack_v2_response(message.response)) for message in messages for number in message.wait_numbers
        ]


@pytest.fixture(params=[1, 1000])
def clients(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> WaitingClients:
    """The waits with slices of one row, and with large ones."""
    monkeypatch.setattr(v2_waits, "SLICE_ROWS", request.param)
    return WaitingClients()


def test_waits_get_the_next_event_that_concerns_them(clients: WaitingClients) -> None:
    """Old events are read from the history; a hidden node does not end a recursive wait."""
    clients.driver.put(b"/a/b")
    clients.driver.put(b"/a/_c")
    assert clients.begin(1, "/a", recursive=True).etcd_index == 3000
    clients.begin(2, "/a")
    clients.begin(3, "/a", 2000, recursive=True)
    clients.begin(4, "/a/_c", 2001)
    clients.begin(5, "/a/b", 6000)
    assert clients.answered() == [(3, 2000), (4, 3000)]
    clients.driver.put(b"/a/_c")
    clients.driver.put(b"/a/b")
    assert clients.answered() == [(1, 5000)]
    clients.driver.v2(V2Command(V2Action.DELETE, b"/a", recursive=True))
    assert sorted(clients.answered()) == [(2, 6000), (5, 6000)]
    assert not clients.waits.has_work(clients.driver.store)


def test_event_for_many_waits_is_one_message(clients: WaitingClients) -> None:
    """An event of 1.5 MB for 10,000 clients would otherwise need 15 GB."""
    for number in range(100):
        clients.begin(number, "/" if number % 2 else "/a", recursive=True)
    assert clients.answered() == []
    clients.driver.put(b"/a")
    (effect,) = clients.waits.advance(clients.driver.store)
    assert sorted(effect.message.wait_numbers) == list(range(100))
    assert not clients.waits.has_work(clients.driver.store)


def test_event_is_compared_with_groups_of_waits(clients: WaitingClients, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten thousand clients that wait for something else would otherwise delay every change of a key."""
    compared: list[bytes] = []

    def count(event: Event, path: bytes, *, recursive: bool) -> bool:
        compared.append(path)
        return concerns(event, path, recursive=recursive)

    for number in range(300):
        clients.begin(number, ("/", "/a", f"/a/{number}")[number % 3])
        clients.begin(1000 + number, "/a", 10_000 + number, recursive=True)
    assert clients.answered() == []
    monkeypatch.setattr(v2_waits, "concerns", count)
    for _ in range(5):
        clients.driver.put(b"/a/b/c")
        assert clients.answered() == []
    assert len(compared) < 50
    clients.driver.v2(V2Command(V2Action.DELETE, b"/a", recursive=True))
    assert {number % 3 for number, _ in clients.answered()} == {1, 2}
    while clients.driver.store.revision < 10:
        clients.driver.put(b"/a/b/c")
    assert [number for number, _ in clients.answered()] == [1000]


def test_event_over_the_limit_for_messages_ends_the_wait(
    clients: WaitingClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway would end if it got such a message."""
    monkeypatch.setattr(v2_waits, "EVENT_BYTES_MAX", 1000)
    clients.begin(1, "/a")
    clients.driver.put(b"/a", b"v" * 2000)
    assert clients.answered() == [(1, 0)]


def test_ended_waits_are_forgotten(clients: WaitingClients) -> None:
    for number in (1, 2, 3):
        clients.begin(number, "/a")
    assert clients.answered() == []
    assert clients.waits.handle(EndV2Wait(wait_number=2), clients.driver.store) == []
    clients.driver.put(b"/a")
    assert clients.answered() == [(1, 2000), (3, 2000)]
    clients.begin(4, "/a")
    clients.waits.gateway_started()
    clients.driver.put(b"/a")
    assert clients.answered() == []


def test_wait_for_compacted_history_is_refused(clients: WaitingClients) -> None:
    """The client reads again, and waits from the index in that response."""
    for _ in range(3):
        clients.driver.put(b"/a")
    clients.begin(1, "/b", 2000)
    clients.driver.compact(4)
    assert clients.answered() == [(1, 0)]
    assert clients.begin(2, "/a", 3000).http_status == 400
    assert clients.begin(3, "/a", 4001).http_status == 200


def test_client_that_follows_single_events_notices_changes_without_an_index(clients: WaitingClients) -> None:
    """A revision has 1,000 indexes. A client that has read the store after it can wait."""
    for at in range(0, 1200, 100):
        puts = [RequestOp(request_put=PutRequest(key=b"/%04d" % number)) for number in range(at, at + 100)]
        clients.driver.one(TxnRequest(success=puts))
    clients.driver.delete(b"/", b"0")
    main = clients.driver.store.revision
    assert clients.begin(1, "/", main * 1000 + 998, recursive=True).etcd_index == main * 1000 + 999
    assert clients.answered() == [(1, main * 1000 + 998)]
    assert clients.begin(2, "/", main * 1000 + 999, recursive=True).http_status == 400
    assert clients.begin(3, "/", (main + 1) * 1000, recursive=True).http_status == 200


def test_waits_from_an_index_of_another_server_end(clients: WaitingClients) -> None:
    """The client can have missed changes of that server. Clients of this one have missed nothing, and wait on."""
    clients.driver.put(b"/a")
    clients.begin(1, "/a")
    clients.begin(2, "/a", 5_000_001)
    assert clients.answered() == []
    for above, raised in ((5_000_000, 5_001_000), (0, 5_002_000)):
        _, answer = clients.driver.apply_v2(V2Command(V2Action.RAISE_INDEX, previous_index=above))
        assert int.from_bytes(answer, "big") == raised
    assert clients.answered() == [(2, 0)]
    clients.driver.put(b"/a")
    assert clients.answered() == [(1, 5_003_000)]
    assert clients.begin(3, "/a", 5_002_000).http_status == 400
    clients.begin(4, "/a", 5_002_001)
    assert clients.answered() == [(4, 5_003_000)]
