"""Iterators over a range of any size, at one revision and in bounded memory. They resume at another endpoint.

Invariants: pairs come in key order, each once, all at `revision`. Nothing follows an error or the end of the range.
"""

from typing import Final

from actd import protobuf
from actd._streams import AsyncReader, BlockingReader, Reader, ReceiveQueue
from actd.calls import Key, as_bytes, range_body
from actd.errors import ActdError
from actd.results import KeyValue

RANGE_STREAM_METHOD: Final = 150


class RangeQueue(ReceiveQueue[KeyValue]):
    """The pairs of one streamed range."""

    method = RANGE_STREAM_METHOD

    def __init__(self, key: Key, range_end: Key, *, revision: int, limit: int, keys_only: bool) -> None:
        super().__init__()
        self.revision = revision
        self._next = as_bytes(key)
        self._end = as_bytes(range_end)
        self._left = limit
        self._limited = limit > 0
        self._keys_only = keys_only

    def _request(self) -> bytes:
        return range_body(self._next, self._end, revision=self.revision, limit=self._left, keys_only=self._keys_only)

    def _on_message(self, message: bytes) -> None:
        found = protobuf.decode(protobuf.RANGE_STREAM, message).get("range", {}).get("kvs", ())
        pairs = [KeyValue(**fields) for fields in found]
        self._add(pairs, len(message))
        if pairs:
            self._next = pairs[-1].key + b"\0"
        self._left -= len(pairs)
        if self._limited and self._left <= 0:
            self.ended = True

    def on_end(self, error: ActdError | None) -> bool:
        """Process the end of the stream. Without an error the range is complete."""
        if error is None:
            self.ended = True
        return super().on_end(error)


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
