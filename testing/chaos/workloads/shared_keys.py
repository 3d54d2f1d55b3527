"""Clients of both APIs write and read the same keys, and v2 clients follow their events one by one.

Each event has an index. The client continues with the next one, every time at another node. The check is that of
watchers: events in order, without duplicates or gaps, with the values that were written.
"""

from collections.abc import Sequence
from typing import Final

from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from storage.v2.records import INDEXES_PER_REVISION
from testing.chaos.clients.recording import ChaosClient, repeat
from testing.chaos.clients.requests import delete, get, put, txn
from testing.chaos.clients.v2_calls import v2_create, v2_delete, v2_get, v2_set, v2_swap, watch_event
from testing.chaos.verdict.call_records import Record
from testing.chaos.workloads.interface import first_faults
from testing.chaos.workloads.watching import check_watchers

PREFIX: Final = "/shared"
END: Final = PREFIX + "/end"
KEYS: Final = 6
WAIT_S: Final = 0.3
LAST_WAIT_S: Final = 5.0
EMPTY_WAITS_MAX: Final = 10
"""At the end, a client has missed an event if this number of waits of `LAST_WAIT_S` in a row return none."""
EVENTS_PER_STEP: Final = 20


class _Follower:
    """A v2 client that waits for one event after the other, until a compaction overtakes it."""

    def __init__(self, name: str, index: int) -> None:
        self.name = name
        self.start = index // INDEXES_PER_REVISION + 1
        self.next_index = index + 1
        self.unrecorded: list[mvcc.Event] = []
        """Events of the newest revision, which can have more: the check needs whole revisions."""

    def add(self, event: mvcc.Event) -> list[mvcc.Event]:
        """Add an event; return those of the previous revision if it is complete."""
        complete: list[mvcc.Event] = []
        if self.unrecorded and self.unrecorded[0].kv.mod_revision < event.kv.mod_revision:
            complete, self.unrecorded = self.unrecorded, []
        self.unrecorded.append(event)
        return complete


class SharedKeysWorkload:
    """Files of v2 that are keys of v3."""

    name = "v2"

    def __init__(self) -> None:
        self._followers: dict[int, tuple[_Follower, ChaosClient]] = {}

    def prepare(self, client: ChaosClient) -> None:
        """Do nothing: there are no keys at first."""

    def step(self, client: ChaosClient) -> None:
        """Write or read with one of the APIs, or follow the events."""
        rng = client.rng
        key = f"{PREFIX}/{rng.randrange(KEYS)}"
        choice = rng.random()
        if choice < 0.15:
            client.record(self.name, put(key, client.unique()))
        elif choice < 0.2:
            client.record(self.name, delete(key))
        elif choice < 0.3:
            keys = [f"{PREFIX}/{number}" for number in sorted(rng.sample(range(KEYS), 3))]
            client.record(self.name, txn([], [*(put(each, client.unique()) for each in keys[:-1]), delete(keys[-1])]))
        elif choice < 0.4:
            client.record(self.name, get(key))
        elif choice < 0.6:
            client.record_v2(self.name, v2_set(key, client.unique()))
        elif choice < 0.65:
            client.record_v2(self.name, v2_create(key, client.unique()))
        elif choice < 0.7:
            client.record_v2(self.name, v2_delete(key))
        elif choice < 0.85:
            found = client.record_v2(self.name, v2_get(key))
            if found is not None and found.status == 200:
                client.record_v2(self.name, v2_swap(key, found.body["node"]["value"], client.unique()))
        else:
            self._follow(client)

    def _follow(self, client: ChaosClient) -> None:
        if client.index not in self._followers:
            found = client.record_v2(self.name, v2_get(END))
            if found is not None:
                self._followers[client.index] = _Follower(client.unique(), found.etcd_index), client
            return
        for _ in range(EVENTS_PER_STEP):
            if not self._receive(client, WAIT_S):
                break

    def _receive(self, client: ChaosClient, timeout_s: float) -> bool:
        """Wait for the next event; return whether there may be more."""
        follower, _ = self._followers[client.index]
        answer = client.v2.wait(PREFIX, follower.next_index, timeout_s)
        if answer is None:
            return False
        if answer.status != 200:
            # It must read everything again.
            del self._followers[client.index]
            return False
        event = watch_event(answer.body)
        follower.next_index = answer.body["node"]["modifiedIndex"] + 1
        self._record(client, follower, follower.add(event))
        return True

    def _record(self, client: ChaosClient, follower: _Follower, events: Sequence[mvcc.Event]) -> None:
        if events:
            key = PREFIX.encode()
            request = rpc.WatchCreateRequest(
                key=key + b"/", range_end=key + b"0", start_revision=follower.start, prev_kv=True
            )
            response = rpc.WatchResponse(events=events)
            client.received(self.name, request, [response], listener=follower.name, whole=False)

    def conclude(self, client: ChaosClient) -> None:
        """Write a last key, and wait until every client has received it."""
        behind: list[str] = []
        mark = repeat(lambda: client.record(self.name, put(END, client.unique()), final=True, behind=behind), 5)
        for number, (follower, owner) in list(self._followers.items()):
            last_index = mark.revision * INDEXES_PER_REVISION
            empty_waits = 0
            while number in self._followers and follower.next_index <= last_index and empty_waits < EMPTY_WAITS_MAX:
                empty_waits = 0 if self._receive(owner, LAST_WAIT_S) else empty_waits + 1
            if number in self._followers:
                self._record(owner, follower, follower.unrecorded)
                if follower.next_index <= last_index:
                    behind.append(follower.name)

    def check(self, records: Sequence[Record]) -> list[str]:
        """Check the events of every client against the writes of both APIs."""
        return first_faults(self.name, check_watchers(records))
