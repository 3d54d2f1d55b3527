"""The queue of received items that watches, streamed ranges and snapshots share. No IO.

Invariants: nothing follows an error or the end of the stream. The sizes of all items add up to the bytes of all
messages, which the flow control of the stream needs.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import ClassVar, Generic, TypeVar

from actd.calls import protobuf
from actd.errors import ActdError

T = TypeVar("T")


class ReceiveQueue(ABC, Generic[T]):
    """Received items of one stream. A subclass for each RPC decodes the messages."""

    method: ClassVar[int]
    """The number of the streaming RPC."""
    requires_leader: ClassVar[bool] = True
    """Whether to continue at another endpoint when the member loses its leader."""

    def __init__(self) -> None:
        self.items: deque[tuple[T, int, int]] = deque()
        """Items to consume: the item, the message bytes that it accounts for, and the `epoch` in which it came."""
        self.error: ActdError | None = None
        """The error that ended the stream."""
        self.ended = False
        """Whether the stream is complete."""
        self.epoch = 0
        """How often the stream was opened."""
        self.empty_bytes = 0
        """Bytes of messages without items since the last call of `take_empty_bytes`."""

    @property
    def is_finished(self) -> bool:
        """Whether no more items will come."""
        return self.ended or self.error is not None

    def opening(self) -> tuple[bytes, ...]:
        """Return the request that opens the stream, or resumes it."""
        self.epoch += 1
        return (self._request(),)

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """Decode messages of the server."""
        for message in messages:
            if self.is_finished:
                return
            try:
                self._on_message(message)
            except protobuf.MalformedMessage as fault:
                self.error = ActdError(f"unreadable message on stream {self.method}: {fault}")

    def on_end(self, error: ActdError | None) -> bool:
        """Process the end of the stream. Return whether to resume it at another endpoint."""
        if error is not None and not error.retryable and self.error is None:
            self.error = error
        return not self.is_finished

    def take_empty_bytes(self) -> int:
        """Return the bytes of messages without items, and reset their count."""
        size, self.empty_bytes = self.empty_bytes, 0
        return size

    @abstractmethod
    def _request(self) -> bytes:
        """Return the request that opens or resumes the stream."""

    @abstractmethod
    def _on_message(self, message: bytes) -> None:
        """Decode one message. `protobuf.MalformedMessage` ends the stream."""

    def _add(self, items: Sequence[T], size: int) -> None:
        """Queue the items of a message of `size` bytes. The last item accounts for all of them."""
        if not items:
            self.empty_bytes += size
            return
        self.items.extend((item, 0, self.epoch) for item in items[:-1])
        self.items.append((items[-1], size, self.epoch))
