"""Iterators over the events of a watch, for the blocking and the asyncio client."""

from actd._driver import Driver, run
from actd.errors import CallTimedOut
from actd.results import WatchEvent
from actd.streams.stream_readers import AsyncReader, BlockingReader, Reader
from actd.streams.watch_events_and_resume import WatchQueue


class _Watch(Reader[WatchEvent]):
    """A watch of either kind of client."""

    _queue: WatchQueue

    async def _start(self, timeout_s: float | None) -> None:
        if not await self._wait(lambda: self._queue.started, timeout_s):
            await self._exit()
            raise CallTimedOut("the watch did not start in time", retryable=True)

    @property
    def revision(self) -> int:
        """All events up to this revision were returned or are queued."""
        with self._changed:
            return self._queue.revision


class Watch(_Watch, BlockingReader[WatchEvent]):
    """An iterator over events. After a failure it resumes without a gap or a repetition.

    Iterating raises `WatchCompacted` if events to deliver are compacted, and `ClientClosed` if the client is closed. It
    ends after `close`. Only one thread may iterate; any thread may call `close`.
    """

    def __init__(self, driver: Driver, queue: WatchQueue, start_timeout_s: float | None) -> None:
        super().__init__(driver, queue)
        run(self._start(driver.timeout_s if start_timeout_s is None else start_timeout_s))

    def next(self, timeout_s: float | None) -> WatchEvent | None:
        """Return the next event, or None after `timeout_s` or `close`."""
        run(self._wait(lambda: self._queue.items, timeout_s))
        return self._pop()


class AsyncWatch(_Watch, AsyncReader[WatchEvent]):
    """`Watch` for `async for`."""

    def __init__(self, driver: Driver, queue: WatchQueue, start_timeout_s: float | None) -> None:
        super().__init__(driver, queue)
        self._start_timeout_s = start_timeout_s

    async def started(self) -> None:
        """Return once the watch has started, so that later events are not missed. Raise its error if it has failed."""
        await self._start(self._start_timeout_s)
        if self._queue.error is not None:
            raise self._queue.error

    async def _enter(self) -> None:
        await self.started()
