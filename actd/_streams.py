"""Base classes with which users read a stream. A reader waits and controls the flow; its `ReceiveQueue` decodes.

Invariants: nothing follows an error or the end of the stream. The sizes of all items add up to the bytes of all
messages, which the flow control of the stream needs.
"""

import os
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import ClassVar, Self

from actd import protobuf
from actd._driver import AsyncResource, BlockingResource, Driver, Monitor, Resource, check_process, run, timed_out
from actd._session import Session
from actd.errors import ActdError, error_of
from protocol.errors import ErrorCode


class ReceiveQueue[T](ABC):
    """Received items of one stream. A subclass for each RPC decodes the messages."""

    method: int
    """The number of the streaming RPC."""
    requires_leader: ClassVar[bool] = True
    """Whether to continue at another endpoint when the member loses its leader."""
    subject = ""
    """What is read, for people."""
    reader = "this client"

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
            is_denied = error.code == ErrorCode.PERMISSION_DENIED
            self.error = error_of(error.code, f"{error} for {self.reader}: {self.subject}") if is_denied else error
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
        """Queue the items of a message of `size` bytes. The last item in the queue accounts for all of them.

        So it does for the fragments of a revision, which would otherwise arrive without a limit while nobody reads.
        """
        self.items.extend((item, 0, self.epoch) for item in items)
        if self.items and self.items[-1][2] == self.epoch:
            item, earlier, epoch = self.items[-1]
            self.items[-1] = item, earlier + size, epoch
        else:
            self.empty_bytes += size


class Reader[T](Resource):
    """Opens a stream and is its `StreamHandler`. Only one thread may read; any thread may close it."""

    def __init__(
        self, driver: Driver, queue: ReceiveQueue[T], timeout_s: float | None = None, changed: Monitor | None = None
    ) -> None:
        """`timeout_s` is the longest time without data. With `changed`, others can wake the reader too."""
        self.method = queue.method
        self.requires_leader = queue.requires_leader
        self._driver, self._pid = driver, os.getpid()
        self._queue = queue
        self._timeout_s = timeout_s
        self._changed = changed or driver.monitor()
        self._closed = False
        driver.open()
        self._open()

    def _open(self) -> None:
        def add(session: Session) -> None:
            self._queue.reader = session.login.title
            session.streams.add(self)

        self._driver.run_soon(add)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "ended" if self._queue.is_finished else "open"
        return f"{type(self).__name__}({self._queue.subject}; {state})"

    # --- called on the session's thread ------------------------------------------------------------

    def opening(self) -> tuple[bytes, ...]:
        """See `StreamHandler`."""
        with self._changed:
            return self._queue.opening()

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """See `StreamHandler`."""
        with self._changed:
            self._queue.on_messages(messages)
            self._report_consumed(self._queue.take_empty_bytes(), self._queue.epoch)
            self._changed.notify_all()

    def on_end(self, error: ActdError | None) -> bool:
        """See `StreamHandler`."""
        with self._changed:
            self._changed.notify_all()
            return self._queue.on_end(error)

    def _report_consumed(self, size: int, epoch: int) -> None:
        if size:
            self._driver.run_soon(lambda session: session.streams.report_consumed(self, size, epoch))

    # --- called on the user's thread ---------------------------------------------------------------

    async def _wait(self, condition: Callable[[], object], timeout_s: float | None) -> bool:
        """Wait until `condition` is true or the stream has ended. Return False after `timeout_s`."""
        check_process(self._pid)
        return await self._changed.until(
            lambda: bool(condition()) or self._closed or self._queue.is_finished, timeout_s
        )

    def _pop(self) -> T | None:
        """Return the next item, or None if there is none. Raise the error that ended the stream."""
        with self._changed:
            if self._closed:
                return None
            if not self._queue.items:
                if self._queue.error is not None:
                    raise self._queue.error
                return None
            item, size, epoch = self._queue.items.popleft()
            self._report_consumed(size, epoch)
            return item

    async def _next(self) -> T | None:
        """Wait for the next item and return it, or None at the end."""
        if not self._queue.items and not await self._wait(lambda: self._queue.items, self._timeout_s):
            raise timed_out(self._driver, "no more of the response arrived in time")
        return self._pop()

    async def _exit(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._driver.run_soon(lambda session: session.streams.remove(self))


class BlockingReader[T](Reader[T], BlockingResource):
    """A stream as an iterator."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        item = run(self._next())
        if item is None:
            raise StopIteration
        return item

    def close(self) -> None:
        """Close the stream."""
        run(self._exit())


class AsyncReader[T](Reader[T], AsyncResource):
    """A stream as an asynchronous iterator."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        item = await self._next()
        if item is None:
            raise StopAsyncIteration
        return item

    async def aclose(self) -> None:
        """Close the stream."""
        await self._exit()
