"""A local copy of all keys with a prefix, kept up to date by a watch: `Cache` and `AsyncCache`.

Lists the prefix at one revision and watches from the next one. Lists again if the watch falls behind a compaction.

Invariants: `pairs` is the state of the prefix at `revision`. `revision` never decreases.
"""

import os
import time
from collections.abc import AsyncIterator, Callable, ItemsView, Iterator, KeysView, Mapping, Sequence, ValuesView
from typing import Final, overload

from actd import calls
from actd._driver import (
    AsyncResource,
    BlockingResource,
    Driver,
    Monitor,
    Resource,
    check_process,
    run,
    shared,
    timed_out,
)
from actd._session import Session
from actd.calls import Key, as_bytes, describe_range, prefix_range
from actd.errors import ActdError, ClientClosed, WatchCompacted
from actd.results import KeyValue, RangeResult
from actd.watch import WatchQueue
from protocol import rpcs
from protocol.errors import ErrorCode

PAGE_KEYS: Final = 1000
PAGE_TIMEOUT_S: Final = 30.0


class CacheState:
    """The pairs of a prefix. Call the methods on the thread that owns the session."""

    method = rpcs.WATCH
    requires_leader = True

    def __init__(self, prefix: Key, changed: Monitor) -> None:
        """`changed` guards the attributes."""
        self.pairs: dict[bytes, KeyValue] = {}
        self.revision = 0
        """0: the first listing is not complete."""
        self.changes = 0
        """How often `pairs` has changed; the first listing counts."""
        self.error: ActdError | None = None
        """The error that ended the updates."""
        self._key, self._end = prefix_range(prefix)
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
        self._session.add(call, time.monotonic() + PAGE_TIMEOUT_S, self._on_page)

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
        with self._changed:
            self.pairs = self._listed
            self.changes += 1
            self.revision = max(self.revision, self._listed_revision)
            self._changed.notify_all()
        self._queue = WatchQueue(self._key, self._end, start_revision=self._listed_revision + 1)
        assert self._session is not None, "`start` has set the session"
        self._queue.reader = self._session.login.title
        self._session.streams.add(self)

    def _fail(self, error: ActdError) -> None:
        with self._changed:
            self.error = error
            self._changed.notify_all()

    # --- methods of `StreamHandler` ---------------------------------------------------------------

    def opening(self) -> tuple[bytes, ...]:
        """See `StreamHandler`."""
        assert self._queue is not None, "the watch starts after the listing"
        return self._queue.opening()

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """Apply the events to the pairs."""
        queue, session = self._queue, self._session
        assert queue is not None, "the watch starts after the listing"
        assert session is not None, "the watch starts after the listing"
        queue.on_messages(messages)
        with self._changed:
            self.changes += bool(queue.items)
            for event, _, _ in queue.items:
                if event.kind == "put":
                    self.pairs[event.key] = event.pair
                else:
                    self.pairs.pop(event.key, None)
            self.revision = max(self.revision, queue.revision)
            self._changed.notify_all()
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


class _Cache(Resource, Mapping[bytes, KeyValue]):
    """A cache of either kind of client."""

    def __init__(self, driver: Driver, prefix: Key, start_timeout_s: float | None) -> None:
        self._driver, self._pid = driver, os.getpid()
        self._start_timeout_s = start_timeout_s
        self._changed = driver.monitor()
        self._state = CacheState(prefix, self._changed)
        self._closed = False
        self._subject = describe_range(*prefix_range(prefix))
        driver.open()
        driver.run_soon(self._state.start)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "ended" if self._state.error else "open"
        keys = len(self._state.pairs)
        return f"{type(self).__name__}({self._subject}, {keys} keys at revision {self.revision}; {state})"

    def _pairs(self) -> dict[bytes, KeyValue]:
        """Raise what has ended the updates, unless the user has: the pairs would grow old unnoticed."""
        check_process(self._pid)
        if (error := self._state.error) and not self._closed and not isinstance(error, ClientClosed):
            raise error.with_traceback(None)
        if not self._state.revision:
            raise RuntimeError("the cache has no keys before its `async with` block begins, or `wait_for()` returns")
        return self._state.pairs

    async def _enter(self) -> None:
        if not await self._wait(lambda: self._state.revision > 0, self._start_timeout_s):
            await self._exit()
            raise timed_out(self._driver, "the prefix was not listed in time")

    async def _exit(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._driver.run_soon(self._state.close)

    async def _wait(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        check_process(self._pid)
        state = self._state
        if not await self._changed.until(lambda: condition() or state.error is not None or self._closed, timeout_s):
            return False
        if condition():
            return True
        raise state.error or ClientClosed("the cache is closed")

    @property
    def revision(self) -> int:
        """The revision of the pairs."""
        with self._changed:
            return self._state.revision

    @shared
    async def wait_for(self, revision: int = 1, timeout_s: float | None = None) -> bool:
        """Wait until the cache shows `revision` or a later one. Return False after `timeout_s`.

        Give that of a change under the prefix: the cache hears of others only every few minutes.

        Raises:
            ActdError: the cache is no longer updated.
        """
        return await self._wait(lambda: self._state.revision >= revision, timeout_s)

    @overload
    def get(self, key: Key, /) -> KeyValue | None: ...
    @overload
    def get[T](self, key: Key, /, default: KeyValue | T) -> KeyValue | T: ...
    def get(self, key: Key, /, default: object = None) -> object:
        """Return the pair of `key`, or `default`."""
        with self._changed:
            return self._pairs().get(as_bytes(key), default)

    def __getitem__(self, key: Key) -> KeyValue:
        if (pair := self.get(key)) is None:
            raise KeyError(key)
        return pair

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str | bytes) and self.get(key) is not None

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def keys(self) -> KeysView[bytes]:
        """Return the keys of `snapshot()`. One can be deleted before it is read, so `dict(cache)` can raise."""
        return self.snapshot().keys()

    def values(self) -> ValuesView[KeyValue]:
        """Return the pairs of `snapshot()`."""
        return self.snapshot().values()

    def items(self) -> ItemsView[bytes, KeyValue]:
        """Return the items of `snapshot()`."""
        return self.snapshot().items()

    def __len__(self) -> int:
        with self._changed:
            return len(self._pairs())

    def snapshot(self) -> dict[bytes, KeyValue]:
        """Return all pairs, at one revision and in key order."""
        with self._changed:
            return dict(sorted(self._pairs().items()))

    async def _snapshot_after(self, changes: int) -> tuple[int, dict[bytes, KeyValue]] | None:
        """Wait for more than `changes` changes. Return their number and the pairs, or None once the cache is closed."""
        try:
            await self._wait(lambda: self._state.changes > changes, None)
        except ClientClosed:
            if self._closed:
                return None
            raise
        with self._changed:
            return self._state.changes, self.snapshot()


class Cache(_Cache, BlockingResource):
    """A local copy of the keys with a prefix, at `revision`. A watch keeps it up to date; reads never wait.

    It is a `Mapping` from keys to their pairs. A key can be looked up as text too.
    """

    def __init__(self, driver: Driver, prefix: Key, start_timeout_s: float | None) -> None:
        super().__init__(driver, prefix, driver.timeout_s if start_timeout_s is None else start_timeout_s)
        run(self._enter())

    def snapshots(self) -> Iterator[dict[bytes, KeyValue]]:
        """Yield `snapshot()` now and after each change, until `close`.

        Changes that arrive while the caller processes a snapshot are all in the next one.
        """
        changes = 0
        while found := run(self._snapshot_after(changes)):
            changes, pairs = found
            yield pairs

    def close(self) -> None:
        """Stop the updates."""
        run(self._exit())


class AsyncCache(_Cache, AsyncResource):
    """`Cache` for asyncio. `async with` waits until the prefix is listed."""

    async def snapshots(self) -> AsyncIterator[dict[bytes, KeyValue]]:
        """Yield `snapshot()` now and after each change; see `Cache.snapshots`."""
        changes = 0
        while found := await self._snapshot_after(changes):
            changes, pairs = found
            yield pairs

    async def aclose(self) -> None:
        """Stop the updates."""
        await self._exit()
