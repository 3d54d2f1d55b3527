"""Watches and caches of the blocking client."""

import threading
import time
from collections.abc import Callable, Iterator

from actd.calls import Key, as_bytes
from actd.errors import CallTimedOut, ClientClosed
from actd.results import KeyValue, WatchEvent
from actd.streams.prefix_cache import CacheState
from actd.streams.stream_readers import Reader, Runner
from actd.streams.watch_events_and_resume import WatchQueue


class Watch(Reader[WatchEvent]):
    """An iterator over events. After a failure it resumes without a gap or a repetition.

    Iterating raises `WatchCompacted` if events to deliver are compacted, and `ClientClosed` if the client is closed. It
    ends after `close`. Only one thread may iterate; any thread may call `close`.
    """

    _queue: WatchQueue

    def __init__(self, runner: Runner, queue: WatchQueue, start_timeout_s: float) -> None:
        """Return once the watch has started, so that later events are not missed.

        Raises:
            CallTimedOut: the watch did not start within `start_timeout_s`.
        """
        super().__init__(runner, queue)
        if not self._wait(lambda: queue.started, start_timeout_s):
            self.close()
            raise CallTimedOut("the watch did not start in time", retryable=True)

    def __iter__(self) -> Iterator[WatchEvent]:
        return self

    def __next__(self) -> WatchEvent:
        event = self.next(None)
        if event is None:
            raise StopIteration
        return event

    def next(self, timeout_s: float | None) -> WatchEvent | None:
        """Return the next event, or None after `timeout_s` or `close`."""
        self._wait_for_item(timeout_s)
        return self._pop()

    @property
    def revision(self) -> int:
        """All events up to this revision were returned or are queued."""
        with self._changed:
            return self._queue.revision


class Cache:
    """A local copy of the keys with a prefix, at `revision`. A watch keeps it up to date; reads never wait."""

    def __init__(self, runner: Runner, prefix: Key, start_timeout_s: float) -> None:
        """Return once the prefix is listed.

        Raises:
            CallTimedOut: the listing took longer than `start_timeout_s`.
        """
        self._runner = runner
        self._changed = threading.Condition()
        self._state = CacheState(prefix, time.monotonic, self._changed, self._changed.notify_all)
        self._closed = False
        runner.run_soon(self._state.start)
        if not self._wait(lambda: self._state.revision > 0, start_timeout_s):
            self.close()
            raise CallTimedOut("the prefix was not listed in time", retryable=True)

    def _wait(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        state = self._state
        with self._changed:
            self._changed.wait_for(lambda: condition() or state.error is not None or self._closed, timeout_s)
            if condition():
                return True
            if state.error is not None:
                raise state.error
            if self._closed:
                raise ClientClosed("the cache is closed")
            return False

    @property
    def revision(self) -> int:
        """The revision of the pairs."""
        with self._changed:
            return self._state.revision

    def wait_for(self, revision: int, timeout_s: float | None = None) -> bool:
        """Wait until the cache shows `revision` or a later one. Return False after `timeout_s`."""
        return self._wait(lambda: self._state.revision >= revision, timeout_s)

    def get(self, key: Key) -> KeyValue | None:
        """Return the pair of `key`, or None."""
        with self._changed:
            return self._state.pairs.get(as_bytes(key))

    def __getitem__(self, key: Key) -> KeyValue:
        with self._changed:
            return self._state.pairs[as_bytes(key)]

    def __contains__(self, key: Key) -> bool:
        return self.get(key) is not None

    def __len__(self) -> int:
        with self._changed:
            return len(self._state.pairs)

    def snapshot(self) -> dict[bytes, KeyValue]:
        """Return all pairs, at one revision and in key order."""
        with self._changed:
            return dict(sorted(self._state.pairs.items()))

    def snapshots(self) -> Iterator[dict[bytes, KeyValue]]:
        """Yield `snapshot()` now and after each change, until `close`.

        Changes that arrive while the caller processes a snapshot are all in the next one.
        """
        seen = 0
        while self._wait_for_change(seen):
            with self._changed:
                seen, pairs = self._state.changes, self.snapshot()
            yield pairs

    def _wait_for_change(self, seen: int) -> bool:
        """Wait until there were more than `seen` changes. Return False after `close`."""
        try:
            return self._wait(lambda: self._state.changes > seen, None)
        except ClientClosed:
            if self._closed:
                return False
            raise

    def close(self) -> None:
        """Stop the updates."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._runner.run_soon(self._state.close)

    def __enter__(self) -> "Cache":
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()
