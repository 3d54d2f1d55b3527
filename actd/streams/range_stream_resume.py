"""The progress of a streamed range: received pairs, and the key at which to resume at another endpoint. No IO.

Invariants: pairs come in key order, each once, all at `revision`. Nothing follows an error or the end of the range.
"""

from typing import Final

from actd.calls import Key, as_bytes, protobuf, range_body
from actd.errors import ActdError
from actd.results import KeyValue
from actd.streams.received_queue import ReceiveQueue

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
