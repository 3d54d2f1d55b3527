"""Iterators over a range of any size, at one revision and in bounded memory. They resume at another endpoint.

Invariants: pairs come in key order, each once, all at `revision`. Nothing follows an error or the end of the range.

A server without RangeStream (etcd before 3.7) is read in pages, each when the previous one is consumed.
"""

from typing import Any, Final

from actd import protobuf
from actd._streams import AsyncReader, BlockingReader, Reader, ReceiveQueue
from actd.calls import Call, Key, as_bytes, as_int, describe_range, range_body
from actd.errors import ActdError, Unsupported
from actd.results import KeyValue
from protocol import rpcs

PAGE_BYTES: Final = 4 * 1024 * 1024
"""The aim for the size of a page. A range can only be limited in keys, so that limit follows the previous page."""
PAGE_KEYS_MAX: Final = 1000


class RangeQueue(ReceiveQueue[KeyValue]):
    """The pairs of one streamed range."""

    method = rpcs.RANGE_STREAM

    def __init__(self, key: Key, range_end: Key, *, revision: int, limit: int, keys_only: bool) -> None:
        super().__init__()
        self.revision = as_int(revision, "revision")
        self._next = as_bytes(key)
        self._end = as_bytes(range_end)
        self.subject = describe_range(self._next, self._end)
        self._left = as_int(limit, "limit")
        self._limited = limit > 0
        self._keys_only = keys_only
        self._page_keys = 4

    def _request(self) -> bytes:
        return self._range(self._left)

    def _range(self, limit: int) -> bytes:
        return range_body(self._next, self._end, revision=self.revision, limit=limit, keys_only=self._keys_only)

    def next_page(self, timeout_s: float | None) -> Call[bytes]:
        """Return the call whose result `on_page` takes."""
        limit = min(self._page_keys, self._left) if self._limited else self._page_keys
        return Call(rpcs.RANGE, self._range(limit), bytes, True, timeout_s)

    def on_page(self, page: bytes) -> None:
        """Decode a RangeResponse."""
        fields = protobuf.decode(protobuf.RANGE, page)
        self._on_range(fields, 0)
        self.ended = self.ended or not fields.get("more")
        self._page_keys = max(
            1, min(self._page_keys * PAGE_BYTES // max(1, len(page)), 4 * self._page_keys, PAGE_KEYS_MAX)
        )

    def _on_message(self, message: bytes) -> None:
        self._on_range(protobuf.decode(protobuf.RANGE_STREAM, message).get("range", {}), len(message))

    def _on_range(self, fields: dict[str, Any], size: int) -> None:
        pairs = [KeyValue(**pair) for pair in fields.get("kvs", ())]
        self._add(pairs, size)
        if pairs:
            self._next = pairs[-1].key + b"\0"
        self._left -= len(pairs) if self._limited else 0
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
    _is_paged = False

    async def _next(self) -> KeyValue | None:
        queue = self._queue
        if not self._is_paged:
            try:
                return await super()._next()
            except Unsupported:
                self._is_paged, queue.error = True, None
        if not (queue.items or queue.ended or self._closed):
            queue.on_page(await self._driver.call(queue.next_page(self._timeout_s)))
        return self._pop()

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
