"""Iterators over a range of any size, at one revision and in bounded memory."""

from actd.results import KeyValue
from actd.streams.range_stream_resume import RangeQueue
from actd.streams.stream_readers import AsyncReader, BlockingReader, Reader


class _RangeStream(Reader[KeyValue]):
    """A streamed range of either kind of client."""

    _queue: RangeQueue

    @property
    def revision(self) -> int:
        """The revision of all pairs."""
        return self._queue.revision


class RangeStream(_RangeStream, BlockingReader[KeyValue]):
    """An iterator over the pairs of a range at `revision`. It resumes at another endpoint after a failure.

    Iterating raises `CallTimedOut` after `timeout_s` without data, and an error if `revision` is compacted. Only one
    thread may iterate; any thread may call `close`.
    """


class AsyncRangeStream(_RangeStream, AsyncReader[KeyValue]):
    """`RangeStream` for `async for`."""
