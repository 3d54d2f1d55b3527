"""Iterators over the events of a watch, for the blocking and the asyncio client."""

from collections.abc import AsyncIterator, Iterator
from typing import Self

from actd.errors import CallTimedOut
from actd.results import WatchEvent
from actd.streams.stream_readers import AsyncReader, Reader, Runner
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
