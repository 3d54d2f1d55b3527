"""Progress notifications: at intervals, watchers with `progress_notify` that got no events get the current revision."""

import heapq
from collections.abc import Callable
from typing import Final

from actors.gateway.open_streams import Stream
from actors.gateway.watch.delivery_and_catch_up import WATCHER_COST, Task, Watcher, WatchHub
from actors.gateway.watch.watch_responses import watch_id_field
from protocol.types import Millis

PROGRESS: Final = 16
"""The flag of a watcher with `progress_notify`."""
SENT_SINCE_CHECK: Final = 32
"""Set when events are sent, and cleared at each progress notification, which is then left out."""


class ProgressNotifications:
    """The streams that have asked for notifications, and when each one is next."""

    def __init__(self, hub: WatchHub, header: Callable[[int], bytes], interval_ms: int) -> None:
        """`header` returns the encoded response header for a revision."""
        self.due: list[tuple[Millis, int]] = []
        """A heap of times and call ids; it can contain streams that have ended."""
        self._hub = hub
        self._header = header
        self._interval_ms = interval_ms
        self._streams: dict[int, tuple[Stream, dict[int, Watcher]]] = {}

    def add(self, stream: Stream, watchers: dict[int, Watcher], now: Millis) -> None:
        """Notify the watchers of a stream at intervals. The stream keeps `watchers` up to date."""
        if stream.call_id not in self._streams:
            self._streams[stream.call_id] = (stream, watchers)
            self._plan(stream.call_id, now)

    def remove(self, call_id: int) -> None:
        """Forget a stream that has ended."""
        self._streams.pop(call_id, None)
        if len(self.due) > 2 * len(self._streams) + 64:
            self.due = [entry for entry in self.due if entry[1] in self._streams]
            heapq.heapify(self.due)

    def send_due(self, now: Millis) -> None:
        """Send the notifications that are due."""
        while self.due and self.due[0][0] <= now:
            _, call_id = heapq.heappop(self.due)
            if call_id in self._streams:
                stream, watchers = self._streams[call_id]
                self._hub.run(self._notify(stream, watchers, now))

    def _notify(self, stream: Stream, watchers: dict[int, Watcher], now: Millis) -> Task:
        """Send the current revision to each watcher with `progress_notify` that got no events since the last call."""
        hub = self._hub
        for watcher in list(watchers.values()):
            if not stream.is_writable or not hub.live:
                break
            if watcher.flags & SENT_SINCE_CHECK:
                watcher.flags &= ~SENT_SINCE_CHECK
            elif watcher.flags & PROGRESS and hub.is_up_to_date(watcher):
                stream.send(self._header(hub.live) + watch_id_field(watcher.watch_id))
            yield WATCHER_COST
        self._plan(stream.call_id, now)

    def _plan(self, call_id: int, now: Millis) -> None:
        # Up to a tenth more, different for each stream, so that not all notifications are due at the same time.
        jitter = self._interval_ms * (call_id * 37 % 100) // 1000
        heapq.heappush(self.due, (Millis(now + self._interval_ms + jitter), call_id))
