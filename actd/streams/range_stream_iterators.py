"""Iterators over a range of any size, at one revision and in bounded memory."""

from collections.abc import AsyncIterator, Iterator

from actd.errors import CallTimedOut
from actd.results import KeyValue
from actd.streams.range_stream_resume import RangeQueue
from actd.streams.stream_readers import AsyncReader, Reader, Runner


def _timeout_error() -> CallTimedOut:
    return CallTimedOut("no more of the range arrived in time", retryable=True)


class RangeStream(Reader[KeyValue]):
    """An iterator over the pairs of a range at `revision`. It resumes at another endpoint after a failure.

    Iterating raises `CallTimedOut` after `timeout_s` without data, and an error if `revision` is compacted. Only one
    thread may iterate; any thread may call `close`.
    """

    def __init__(self, runner: Runner, queue: RangeQueue, timeout_s: float) -> None:
        super().__init__(runner, queue)
        self.revision = queue.revision
        self._timeout_s = timeout_s

    def __iter__(self) -> Iterator[KeyValue]:
        return self

    def __next__(self) -> KeyValue:
        if not self._wait_for_item(self._timeout_s):
            raise _timeout_error()
        pair = self._pop()
        if pair is None:
            raise StopIteration
        return pair


class AsyncRangeStream(AsyncReader[KeyValue]):
    """The same for asyncio: `async for pair in stream`. See `RangeStream`."""

    def __init__(self, runner: Runner, queue: RangeQueue, timeout_s: float) -> None:
        super().__init__(runner, queue)
        self.revision = queue.revision
        self._timeout_s = timeout_s

    def __aiter__(self) -> AsyncIterator[KeyValue]:
        return self

    async def __anext__(self) -> KeyValue:
        if not await self._wait_for_item(self._timeout_s):
            raise _timeout_error()
        pair = self._pop()
        if pair is None:
            raise StopAsyncIteration
        return pair
