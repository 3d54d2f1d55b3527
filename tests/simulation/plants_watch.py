"""Planted bugs of watches."""

from typing import Any

import pytest
from plants import WATCHERS, planted

from actors.applier import events as applier_events
from actors.applier.events import EventPublisher
from actors.gateway.core import streams
from actors.gateway.services.watch import delivery, responses
from actors.gateway.services.watch.hub import Watcher, WatchHub
from protocol.messages import gateway_applier
from storage.mvcc import history

RELIABLE = {"watch reliable", "watch resumable", "watch bookmarkable"}


def tighten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set limits that a few events reach: few events are published, streams are full, slices are short."""
    monkeypatch.setattr(applier_events, "TURN_EVENTS_MAX", 1)
    monkeypatch.setattr(streams, "HIGH_WATER_BYTES", 500)
    monkeypatch.setattr(streams, "BURST_BYTES", 500)
    monkeypatch.setattr(history, "HISTORY_ROWS_MAX", 5)


@planted("an event lost on its way to watchers", WATCHERS, RELIABLE | {"watch atomic"})
def loses_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every fifth publication lacks its first event."""
    publications = [0]
    original = WatchHub.on_applied

    def on_applied(hub: WatchHub, message: gateway_applier.EventsApplied) -> None:
        publications[0] += bool(message.records)
        if message.records and publications[0] % 5 == 0:
            message = message.model_copy(update={"records": message.records[1:], "previous": message.previous[1:]})
        original(hub, message)

    monkeypatch.setattr(WatchHub, "on_applied", on_applied)


@planted("unpublished events that are not read from the log", WATCHERS, RELIABLE)
def hides_gaps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The hub skips revisions that were not published (etcd#17529)."""
    tighten(monkeypatch)
    monkeypatch.setattr(WatchHub, "_skip", lambda hub, revision: setattr(hub, "live", max(hub.live, revision)) or ())


@planted("an event sent twice after a pause", WATCHERS, {"watch unique", "watch ordered", "watch atomic"})
def tells_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow watcher reads the log from one revision too early (etcd#15271, etcd#17247)."""
    original = WatchHub._enqueue

    def enqueue(hub: WatchHub, watcher: Watcher) -> None:
        watcher.next = max(1, watcher.next - 1)
        original(hub, watcher)

    monkeypatch.setattr(WatchHub, "_enqueue", enqueue)


@planted("an event lost when a watch is resumed", WATCHERS, RELIABLE)
def resumes_too_late(monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch with an old start revision begins one revision too late."""
    original = WatchHub.add

    def add(hub: WatchHub, watcher: Watcher, start: int) -> None:
        original(hub, watcher, start + 1 if start <= hub.live else start)

    monkeypatch.setattr(WatchHub, "add", add)


@planted("the events of one revision split over two responses", WATCHERS, "watch atomic")
def splits_revisions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each event is sent in its own response."""
    original = responses.split_events

    def split_events(events: Any, variant: int, through: int) -> list[responses.Chunk]:
        return [chunk for event in events for chunk in original([event], variant, through)]

    monkeypatch.setattr(delivery, "split_events", split_events)


@planted("progress reported before the events", WATCHERS, RELIABLE)
def reports_progress_before_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Progress is reported although the log was not read completely (etcd#15220)."""
    tighten(monkeypatch)
    monkeypatch.setattr(WatchHub, "is_up_to_date", lambda _hub, _watcher: True)


@planted("previous pairs of another event", WATCHERS, {"watch prev_kv"})
def mixes_up_pairs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The previous pairs of a publication are in reverse order."""
    original = EventPublisher._applied

    def applied(
        feed: EventPublisher, after: int, through: int, records: Any, previous: Any
    ) -> gateway_applier.EventsApplied:
        return original(feed, after, through, records, list(reversed(previous)))

    monkeypatch.setattr(EventPublisher, "_applied", applied)
