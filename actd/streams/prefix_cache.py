"""A local copy of all keys with a prefix, kept up to date by a watch: `Cache` and `AsyncCache`.

Lists the prefix at one revision and watches from the next one. Lists again if the watch falls behind a compaction.

Invariants: `pairs` is the state of the prefix at `revision`. `revision` never decreases.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final

from actd import calls
from actd.calls import Key, as_bytes
from actd.calls.call import prefix_range
from actd.connection.connection_state import Session
from actd.errors import ActdError, CallTimedOut, ClientClosed, WatchCompacted
from actd.results import KeyValue, RangeResult
from actd.streams.stream_readers import Runner
from actd.streams.watch_events_and_resume import WATCH_METHOD, WatchQueue
from protocol.errors import ErrorCode

PAGE_KEYS: Final = 1000
PAGE_TIMEOUT_S: Final = 30.0


class CacheState:
    """The pairs of a prefix. Call the methods on the thread that owns the session."""

    method = WATCH_METHOD
    requires_leader = True

    def __init__(
        self, prefix: Key, clock: Callable[[], float], lock: AbstractContextManager[object], changed: Callable[[], None]
    ) -> None:
        """`lock` is held while the attributes change. `changed` is called with the lock held."""
        self.pairs: dict[bytes, KeyValue] = {}
        self.revision = 0
        """0: the first listing is not complete."""
        self.changes = 0
        """How often `pairs` has changed; the first listing counts."""
        self.error: ActdError | None = None
        """The error that ended the updates."""
        self._key, self._end = prefix_range(prefix)
        self._clock = clock
        self._lock = lock
        self._changed = changed
        self._session: Session | None = None
        self._listed: dict[bytes, KeyValue] = {}
        self._listed_revision = 0
        self._queue: WatchQueue | None = None
        self._closed = False

    def start(self, session: Session) -> None:
        """List the prefix, then watch it."""
        self._session = session
        self._list()

    def close(self, session: Session) -> None:
        """Stop the updates."""
        self._closed = True
        session.streams.remove(self)

    def _list(self) -> None:
        self._listed = {}
        self._listed_revision = 0
        self._page(self._key)

    def _page(self, key: bytes) -> None:
        if self._closed or self._session is None:
            return
        call = calls.range_(key, self._end, limit=PAGE_KEYS, revision=self._listed_revision)
        self._session.add(call, self._clock() + PAGE_TIMEOUT_S, self._on_page)

    def _on_page(self, result: RangeResult | None, error: ActdError | None) -> None:
        if self._closed:
            return
        if error is not None:
            if error.retryable or error.code == ErrorCode.COMPACTED:
                self._list()
            else:
                self._fail(error)
            return
        assert result is not None, "a response has a result or an error"
        self._listed_revision = self._listed_revision or result.revision
        self._listed.update((pair.key, pair) for pair in result.pairs)
        if result.more:
            self._page(result.pairs[-1].key + b"\0")
            return
        with self._lock:
            self.pairs = self._listed
            self.changes += 1
            self.revision = max(self.revision, self._listed_revision)
            self._changed()
        self._queue = WatchQueue(self._key, self._end, start_revision=self._listed_revision + 1)
        assert self._session is not None, "`start` has set the session"
        self._session.streams.add(self)

    def _fail(self, error: ActdError) -> None:
        with self._lock:
            self.error = error
            self._changed()

    # --- methods of `StreamHandler` ---------------------------------------------------------------

    def opening(self) -> tuple[bytes, ...]:
        """See `actd.connection.open_streams_and_reopening.StreamHandler`."""
        assert self._queue is not None, "the watch starts after the listing"
        return self._queue.opening()

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """Apply the events to the pairs."""
        queue, session = self._queue, self._session
        assert queue is not None, "the watch starts after the listing"
        assert session is not None, "the watch starts after the listing"
        queue.on_messages(messages)
        with self._lock:
            self.changes += bool(queue.items)
            for event, _, _ in queue.items:
                if event.kind == "put":
                    self.pairs[event.key] = event.pair
                else:
                    self.pairs.pop(event.key, None)
            self.revision = max(self.revision, queue.revision)
            self._changed()
        queue.items.clear()
        session.streams.report_consumed(self, sum(map(len, messages)), queue.epoch)
        if queue.error is not None:
            session.streams.remove(self)
            if isinstance(queue.error, WatchCompacted):
                self._list()
            else:
                self._fail(queue.error)

    def on_end(self, error: ActdError | None) -> bool:
        """Continue at another endpoint, unless the error is permanent."""
        assert self._queue is not None, "the watch starts after the listing"
        again = self._queue.on_end(error)
        if not again and error is not None:
            self._fail(error)
        return again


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


class AsyncCache:
    """A local copy of the keys with a prefix; see `Cache`. `async with` waits until the prefix is listed."""

    def __init__(self, runner: Runner, prefix: Key) -> None:
        self._runner = runner
        self._changed = asyncio.Event()
        self._closed = False
        self._state = CacheState(prefix, time.monotonic, contextlib.nullcontext(), self._changed.set)
        runner.run_soon(self._state.start)

    async def wait_for(self, revision: int = 1) -> None:
        """Wait until the cache shows `revision` or a later one. By default, wait for the first listing.

        Raises:
            ActdError: the cache is no longer updated.
        """
        await self._wait(lambda: self._state.revision >= revision)

    async def _wait(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if self._state.error is not None:
                raise self._state.error
            if self._closed:
                raise ClientClosed("the cache is closed")
            self._changed.clear()
            await self._changed.wait()

    @property
    def revision(self) -> int:
        """The revision of the pairs."""
        return self._state.revision

    def get(self, key: Key) -> KeyValue | None:
        """Return the pair of `key`, or None."""
        return self._state.pairs.get(as_bytes(key))

    def __getitem__(self, key: Key) -> KeyValue:
        return self._state.pairs[as_bytes(key)]

    def __contains__(self, key: Key) -> bool:
        return as_bytes(key) in self._state.pairs

    def __len__(self) -> int:
        return len(self._state.pairs)

    def snapshot(self) -> dict[bytes, KeyValue]:
        """Return all pairs, at one revision and in key order."""
        return dict(sorted(self._state.pairs.items()))

    async def snapshots(self) -> AsyncIterator[dict[bytes, KeyValue]]:
        """Yield `snapshot()` now and after each change; see `Cache.snapshots`."""
        seen = 0
        while await self._wait_for_change(seen):
            seen = self._state.changes
            yield self.snapshot()

    async def _wait_for_change(self, seen: int) -> bool:
        """Wait until there were more than `seen` changes. Return False after `aclose`."""
        try:
            await self._wait(lambda: self._state.changes > seen)
        except ClientClosed:
            if self._closed:
                return False
            raise
        return True

    async def aclose(self) -> None:
        """Stop the updates."""
        self._closed = True
        self._changed.set()
        self._runner.run_soon(self._state.close)

    async def __aenter__(self) -> "AsyncCache":
        await self.wait_for()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.aclose()
