"""The guarantees of etcd's watches, one function for each.

The simulator knows every change from the log. A chaos run knows those that were acknowledged or received by a watcher.
"""

from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from protocol.protobuf.mvcc_pb2 import Event
from protocol.protobuf.rpc_pb2 import WatchCreateRequest, WatchResponse

Place = tuple[int, bytes]
"""The revision and the key of a change."""


class Changes(NamedTuple):
    """What is known about the store."""

    events: Mapping[Place, Event]
    """The changes as a watcher with `prev_kv` must get them."""
    compacted_by: Callable[[WatchResponse], int]
    """Returns the highest revision that may have been compacted when a response was sent."""
    previous_unknown: Set[Place] = frozenset()
    """The changes of which it is not known what they have replaced."""


class Fault(NamedTuple):
    """A broken guarantee."""

    rule: str
    text: str


@dataclass
class WatchRecord:
    """One watch: its request and all responses, in order. It may have been resumed on further streams."""

    name: str
    request: WatchCreateRequest
    responses: list[WatchResponse] = field(default_factory=list)
    is_complete: bool = False
    """The client has read all responses and the cluster was idle, so no event may be missing."""
    is_verbatim: bool = True
    """False if the responses were made from the single events that a client library or the v2 API returns."""

    @property
    def created(self) -> WatchResponse | None:
        """The response that created the watch, or None."""
        return next((response for response in self.responses if response.created), None)

    @property
    def start(self) -> int:
        """The first revision that the watch covers; 0 if it is not known yet."""
        if self.request.start_revision:
            return int(self.request.start_revision)
        return self.created.header.revision + 1 if self.created is not None else 0

    @property
    def received(self) -> list[Event]:
        return [event for response in self.responses for event in response.events]

    def wants(self, event: Event) -> bool:
        """Return whether the range and the filters of the watch let an event pass."""
        key, first, end = event.kv.key, self.request.key or b"\0", self.request.range_end
        inside = key >= first and (end == b"\0" or key < end) if end else key == first
        unwanted = WatchCreateRequest.NODELETE if event.type == Event.DELETE else WatchCreateRequest.NOPUT
        return inside and unwanted not in self.request.filters


def place_of(event: Event) -> Place:
    return event.kv.mod_revision, event.kv.key


def describe(event: Event) -> str:
    what = "delete" if event.type == Event.DELETE else repr(event.kv.value)
    return f"{event.kv.key!r}={what} at {event.kv.mod_revision}"


def watch_faults(record: WatchRecord, changes: Changes) -> Iterator[Fault]:
    """Yield the guarantees that a watch breaks. Later faults may be consequences of the first."""
    if not record.responses:
        return
    if record.is_verbatim and not record.responses[0].created:
        yield Fault("created first", "a response before it was created")
    start = record.start
    wanted = {place for place, event in changes.events.items() if place[0] >= start and record.wants(event)}
    yield from _ordered_and_unique(record)
    if record.is_verbatim:
        yield from _atomic(record)
    yield from _reliable(record, wanted)
    for response in record.responses:
        for event in response.events:
            if place_of(event) in wanted:
                yield from _true_to_the_store(record, response, event, changes)
            else:
                yield Fault("watch events match the store", f"{describe(event)} is no change that it watches")
    yield from _cancelled(record, changes)


def _ordered_and_unique(record: WatchRecord) -> Iterator[Fault]:
    """Revisions never decrease, beginning with the start, and no event comes twice."""
    seen: set[Place] = set()
    last = record.start
    for event in record.received:
        if event.kv.mod_revision < last:
            yield Fault("watch ordered", f"{describe(event)} after revision {last}")
        if place_of(event) in seen:
            yield Fault("watch unique", f"{describe(event)} twice")
        seen.add(place_of(event))
        last = max(last, event.kv.mod_revision)


def _atomic(record: WatchRecord) -> Iterator[Fault]:
    """The events of a revision come in one response, or in its fragments."""
    done = last = 0
    for response in record.responses:
        if response.events:
            first, last = response.events[0].kv.mod_revision, response.events[-1].kv.mod_revision
            if first <= done:
                yield Fault("watch atomic", f"revision {first} in two responses")
        if not response.fragment:
            done = last


def _reliable(record: WatchRecord, wanted: Set[Place]) -> Iterator[Fault]:
    """No event is missing up to the last one received, up to a progress response, or at all in a complete record."""
    received: set[Place] = set()
    bookmark = 0
    for response in record.responses:
        for event in response.events:
            if event.kv.mod_revision <= bookmark:
                yield Fault("watch bookmarkable", f"{describe(event)} after progress to {bookmark}")
            received.add(place_of(event))
        if not (response.events or response.created or response.canceled):
            bookmark = max(bookmark, response.header.revision)
    last, _ = max(received, default=(0, b""))
    if record.responses[-1].fragment:
        last -= 1  # the stream has ended within this revision
    missing = sorted(wanted - received)
    if skipped := [place for place in missing if place[0] <= last or record.is_complete]:
        yield Fault("watch reliable" if received else "watch resumable", f"missed {skipped[:3]}")
    elif missing and missing[0][0] <= bookmark:
        yield Fault("watch bookmarkable", f"progress to {bookmark} before {missing[0]}")


def _true_to_the_store(record: WatchRecord, response: WatchResponse, event: Event, changes: Changes) -> Iterator[Fault]:
    """An event has the pair of its change, and the previous pair if it was requested and is not compacted."""
    expected = changes.events[place_of(event)]
    if (event.type, event.kv) != (expected.type, expected.kv):
        yield Fault("watch events match the store", f"{describe(event)}: {event.kv}, expected {expected.kv}")
    if place_of(event) in changes.previous_unknown:
        return
    revision, existed = event.kv.mod_revision, expected.HasField("prev_kv")
    if event.kv.create_revision and (event.kv.create_revision == revision) == existed:  # v2 has no create revision
        yield Fault("watch is-create", f"{describe(event)} has the create revision {event.kv.create_revision}")
    if event.HasField("prev_kv"):
        right = record.request.prev_kv and existed and event.prev_kv == expected.prev_kv
    else:
        right = not (record.request.prev_kv and existed) or revision <= changes.compacted_by(response)
    if not right:
        yield Fault("watch prev_kv", f"{describe(event)} has the prev_kv {event.prev_kv}, expected {expected.prev_kv}")


def _cancelled(record: WatchRecord, changes: Changes) -> Iterator[Fault]:
    """A compaction cancels a watch only if it has removed the next event, and no response follows."""
    for response in record.responses:
        if not response.compact_revision:
            continue
        if response.compact_revision > changes.compacted_by(response):
            yield Fault("watch cancelled", f"by {response.compact_revision}, which was never compacted")
        following = max([record.start, *(event.kv.mod_revision + 1 for event in record.received)])
        if following >= response.compact_revision:
            yield Fault("watch cancelled", f"nothing was missed at {following}")
        if response.events or not record.responses[-1].canceled:
            yield Fault("watch cancelled", "a response after the cancellation")
