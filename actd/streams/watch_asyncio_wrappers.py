"""Watches and caches of the asyncio client."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import Self

from actd.calls import Key, as_bytes
from actd.errors import ClientClosed
from actd.results import KeyValue, WatchEvent
from actd.streams.prefix_cache import CacheState
from actd.streams.stream_readers import AsyncReader, Runner
from actd.streams.watch_events_and_resume import WatchQueue


class AsyncWatch(AsyncReader[WatchEvent]):
    """An asynchronous iterator over events; see `Watch`.

    `await started()` returns once the watch has started. Iterating waits for the start too.
    """

    _queue: WatchQueue

    def __init__(self, runner: Runner, queue: WatchQueue) -> None:
        super().__init__(runner, queue)

    async def started(self) -> None:
        """Return once the watch has started, so that later events are not missed.

        Raises:
            ActdError: the watch has failed.
        """
        await self._wait(lambda: self._queue.started)
        if self._queue.error is not None:
            raise self._queue.error

    @property
    def revision(self) -> int:
        """All events up to this revision were returned or are queued."""
        return self._queue.revision

    def __aiter__(self) -> AsyncIterator[WatchEvent]:
        return self

    async def __anext__(self) -> WatchEvent:
        await self._wait_for_item()
        event = self._pop()
        if event is None:
            raise StopAsyncIteration
        return event

    async def __aenter__(self) -> Self:
        await self.started()
        return self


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
