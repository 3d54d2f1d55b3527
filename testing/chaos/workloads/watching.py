"""Watchers of a prefix under change: they lose their node, fall behind, and resume by revision.

The check combines all received events and all successful writes into one history, and compares each watcher with it.
"""

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

from actd.calls import prefix_end
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.recording import ChaosClient
from testing.chaos.clients.requests import attempted_keys, delete, get, put, txn, writes_of
from testing.chaos.clients.transports import CallFailed
from testing.chaos.clients.watch_streams import WatchStream
from testing.chaos.verdict.call_records import Record
from testing.chaos.workloads.interface import first_faults
from testing.checker.watches import Changes, Place, WatchRecord, describe, place_of, watch_faults

PREFIX: Final = "watch/"
END: Final = PREFIX + "end"
KEYS: Final = 8
LISTEN_S: Final = 0.2
CAUGHT_UP_WITHIN_S: Final = 30.0
LIVE_REVISIONS: Final = 100
"""An event this close to the newest revision cannot have lost its `prev_kv` to a compaction."""


class _Listener:
    """A client's watcher; it continues over several streams until a compaction overtakes it."""

    def __init__(self, name: str, following: int) -> None:
        self.name = name
        self.following = following
        """The first revision that it has not received."""
        self.stream: WatchStream | None = None

    def request(self) -> rpc.WatchCreateRequest:
        key = PREFIX.encode()
        return rpc.WatchCreateRequest(
            key=key, range_end=prefix_end(key), start_revision=self.following, prev_kv=True, progress_notify=True
        )

    def close(self) -> None:
        """Close the stream; the next call opens another one."""
        if self.stream is not None:
            self.stream.close()
            self.stream = None


class WatchWorkload:
    """Clients write and watch one prefix."""

    name = "watch"

    def __init__(self) -> None:
        self._listeners: dict[int, tuple[_Listener, ChaosClient]] = {}

    def prepare(self, client: ChaosClient) -> None:
        """Do nothing: there are no keys at first."""

    def step(self, client: ChaosClient) -> None:
        """Write some keys, or read from the client's watcher."""
        rng = client.rng
        key = f"{PREFIX}{rng.randrange(KEYS)}"
        choice = rng.random()
        if choice < 0.3:
            client.record(self.name, put(key, client.unique()))
        elif choice < 0.4:
            client.record(self.name, delete(key))
        elif choice < 0.6:
            keys = [f"{PREFIX}{number}" for number in sorted(rng.sample(range(KEYS), 3))]
            changes = [put(each, client.unique()) for each in keys[:-1]]
            client.record(self.name, txn([], [*changes, delete(keys[-1])]))
        else:
            self._listen(client)

    def _listen(self, client: ChaosClient) -> None:
        found = self._listeners.get(client.index)
        if found is None:
            answer = client.call(self.name, get(END), rpc.RangeResponse)
            if answer is None:
                return
            found = (_Listener(client.unique(), answer.header.revision + 1), client)
            self._listeners[client.index] = found
        listener = found[0]
        self._receive(listener, client)
        if client.rng.random() < 0.05:
            listener.close()

    def _receive(self, listener: _Listener, client: ChaosClient) -> None:
        """Read the received responses; open a new stream if there is none."""
        if listener.stream is None:
            try:
                listener.stream = client.watch(listener.request())
            except CallFailed:
                return
        stream = listener.stream
        responses = stream.take(LISTEN_S)
        if responses:
            client.received(
                self.name, listener.request(), responses, listener=listener.name, whole=stream.whole_revisions
            )
        for response in responses:
            if response.events:
                listener.following = response.events[-1].kv.mod_revision + 1
            if response.compact_revision:
                listener.name = client.unique()
                listener.following = int(response.compact_revision)
        if stream.ended or any(response.canceled for response in responses):
            listener.close()

    def conclude(self, client: ChaosClient) -> None:
        """Write a last key, and wait until every watcher has received it."""
        behind: list[str] = []
        mark = client.record(self.name, put(END, client.unique()), final=True, behind=behind)
        until = time.monotonic() + CAUGHT_UP_WITHIN_S
        for listener, owner in self._listeners.values():
            while mark.ok and listener.following <= mark.revision and time.monotonic() < until:
                self._receive(listener, owner)
            listener.close()
            if mark.ok and listener.following <= mark.revision:
                behind.append(listener.name)

    def check(self, records: Sequence[Record]) -> list[str]:
        """Check every watcher against the combined history."""
        return first_faults(self.name, check_watchers(records))


def check_watchers(records: Sequence[Record]) -> list[str]:
    """Return the faults of all watchers in a history."""
    watchers: dict[str, WatchRecord] = {}
    newest, newest_at = 0, dict[int, int]()
    for record in records:
        newest = max(newest, record.revision)
        if isinstance(record.request, rpc.WatchCreateRequest):
            name = str(record.note["listener"])
            watcher = watchers.setdefault(name, WatchRecord(name, record.request))
            watcher.responses += (responses := _responses(record))
            newest_at |= dict.fromkeys(map(id, responses), newest)
            watcher.is_verbatim &= bool(record.note["whole"])
    acknowledged = {
        (write.revision, write.key): write.value
        for record in records
        if record.ok and record.response is not None
        for write in writes_of(record.request, record.response)
    }
    changes = _known_changes(watchers.values(), acknowledged, partial(_compacted_by, newest_at))
    return [
        *(
            f"{name} had not received {record} after {CAUGHT_UP_WITHIN_S:.0f} s"
            for record in records
            for name in _behind(record)
        ),
        *_not_written(changes, acknowledged, records),
        *(f"{name}: {rule}: {text}" for name, each in watchers.items() for rule, text in watch_faults(each, changes)),
    ]


def _known_changes(
    watchers: Iterable[WatchRecord],
    acknowledged: dict[Place, bytes | None],
    compacted_by: Callable[[rpc.WatchResponse], int],
) -> Changes:
    """Return each change as its first watcher got it. It has replaced what a watcher got for the key just before."""
    events: dict[Place, mvcc.Event] = {}
    previous_known: set[Place] = set()
    for watcher in watchers:
        last: dict[bytes, mvcc.Event] = {}
        for event in watcher.received:
            place, before = place_of(event), last.get(event.kv.key)
            known = events.setdefault(place, mvcc.Event(type=event.type, kv=event.kv))
            if before is not None and place not in previous_known:
                previous_known.add(place)
                if before.type == mvcc.Event.PUT:
                    known.prev_kv.CopyFrom(before.kv)
            last[event.kv.key] = event
    for (revision, key), value in acknowledged.items():
        kind = mvcc.Event.DELETE if value is None else mvcc.Event.PUT
        pair = mvcc.KeyValue(key=key, value=value or b"", mod_revision=revision)
        events.setdefault((revision, key), mvcc.Event(type=kind, kv=pair))
    return Changes(events, compacted_by, events.keys() - previous_known)


def _compacted_by(newest_at: dict[int, int], response: rpc.WatchResponse) -> int:
    """`newest_at` has the newest revision by the id of each response: the header of history is older."""
    if response.canceled or not response.header.revision:
        return sys.maxsize
    return max(response.header.revision, newest_at[id(response)]) - LIVE_REVISIONS


def _not_written(changes: Changes, acknowledged: dict[Place, bytes | None], records: Sequence[Record]) -> Iterator[str]:
    """Yield the received changes that are neither acknowledged nor the effect of a call of unknown outcome."""
    attempted = {
        (key, value)
        for record in records
        if record.outcome == "unknown"
        for key in attempted_keys(record.request)
        for value in _values(record, key)
    }
    for place, event in changes.events.items():
        value = None if event.type == mvcc.Event.DELETE else event.kv.value
        if place in acknowledged:
            if acknowledged[place] != value:
                yield f"a watcher received {describe(event)}, acknowledged was {acknowledged[place]!r}"
        elif (event.kv.key, value) not in attempted:
            yield f"a watcher received {describe(event)}, which no client wrote"


def _behind(record: Record) -> list[str]:
    behind = record.note.get("behind", [])
    assert isinstance(behind, list), "`behind` lists the names of watchers"
    return behind


def _responses(record: Record) -> list[rpc.WatchResponse]:
    responses = record.note["responses"]
    assert isinstance(responses, list), "the record has a list of responses"
    return responses


def _values(record: Record, key: bytes) -> set[bytes | None]:
    """Return the values that a call of unknown outcome may have written to a key."""
    request = record.request
    operations = request.success if isinstance(request, rpc.TxnRequest) else ()
    simple = [getattr(each, str(each.WhichOneof("request"))) for each in operations] or [request]
    return {each.value if isinstance(each, rpc.PutRequest) else None for each in simple if each.key == key}
