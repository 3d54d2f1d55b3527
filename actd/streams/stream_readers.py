"""Base classes with which users read a stream: for threads and for asyncio.

Own the waiting and the flow control. A `ReceiveQueue` decodes the messages.
"""

import asyncio
import threading
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Generic, Protocol, Self, TypeVar

from actd.connection.connection_state import Session
from actd.connection.open_streams_and_reopening import StreamHandler
from actd.errors import ActdError
from actd.streams.received_queue import ReceiveQueue

T = TypeVar("T")


class Runner(Protocol):
    """The owner of a client's session: a thread or an event loop."""

    def run_soon(self, task: Callable[[Session], None]) -> None:
        """Call `task` with the session on that thread or loop."""
        ...


class _AnyReader(StreamHandler, Generic[T]):
    """What both readers do with their queue."""

    def __init__(self, runner: Runner, queue: ReceiveQueue[T]) -> None:
        self.method = queue.method
        self.requires_leader = queue.requires_leader
        self._runner = runner
        self._queue = queue
        self._closed = False

    def _report_consumed(self, size: int, epoch: int) -> None:
        if size:
            self._runner.run_soon(lambda session: session.streams.report_consumed(self, size, epoch))

    def _pop(self) -> T | None:
        """Return the next item, or None if there is none. Raise the error that ended the stream."""
        if self._closed:
            return None
        if not self._queue.items:
            if self._queue.error is not None:
                raise self._queue.error
            return None
        item, size, epoch = self._queue.items.popleft()
        self._report_consumed(size, epoch)
        return item


class Reader(_AnyReader[T]):
    """Reads a stream for the blocking client. Only one thread may read; any thread may call `close`."""

    def __init__(self, runner: Runner, queue: ReceiveQueue[T]) -> None:
        super().__init__(runner, queue)
        self._changed = threading.Condition()
        runner.run_soon(lambda session: session.streams.add(self))

    # --- called on the session's thread ------------------------------------------------------------

    def opening(self) -> tuple[bytes, ...]:
        """See `actd.connection.open_streams_and_reopening.StreamHandler`."""
        with self._changed:
            return self._queue.opening()

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """See `actd.connection.open_streams_and_reopening.StreamHandler`."""
        with self._changed:
            self._queue.on_messages(messages)
            empty, epoch = self._queue.take_empty_bytes(), self._queue.epoch
            self._changed.notify_all()
        self._report_consumed(empty, epoch)

    def on_end(self, error: ActdError | None) -> bool:
        """See `actd.connection.open_streams_and_reopening.StreamHandler`."""
        with self._changed:
            again = self._queue.on_end(error)
            self._changed.notify_all()
            return again

    # --- called on the user's thread ---------------------------------------------------------------

    def _wait(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        """Wait until `condition` is true or cannot become true. Return False after `timeout_s`."""
        with self._changed:
            return self._changed.wait_for(lambda: condition() or self._closed or self._queue.is_finished, timeout_s)

    def _wait_for_item(self, timeout_s: float | None) -> bool:
        return self._wait(lambda: bool(self._queue.items), timeout_s)

    def _pop(self) -> T | None:
        with self._changed:
            return super()._pop()

    def close(self) -> None:
        """Close the stream."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._runner.run_soon(lambda session: session.streams.remove(self))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: type[BaseException] | None, _error: object, _trace: TracebackType | None) -> None:
        self.close()


class AsyncReader(_AnyReader[T]):
    """Reads a stream for the asyncio client."""

    def __init__(self, runner: Runner, queue: ReceiveQueue[T]) -> None:
        super().__init__(runner, queue)
        self._changed = asyncio.Event()
        runner.run_soon(lambda session: session.streams.add(self))

    def opening(self) -> tuple[bytes, ...]:
        """See `actd.connection.open_streams_and_reopening.StreamHandler`."""
        return self._queue.opening()

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """See `actd.connection.open_streams_and_reopening.StreamHandler`."""
        self._queue.on_messages(messages)
        self._report_consumed(self._queue.take_empty_bytes(), self._queue.epoch)
        self._changed.set()

    def on_end(self, error: ActdError | None) -> bool:
        """See `actd.connection.open_streams_and_reopening.StreamHandler`."""
        self._changed.set()
        return self._queue.on_end(error)

    async def _wait(self, condition: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Wait until `condition` is true or cannot become true. Return False after `timeout_s`."""
        while not (condition() or self._closed or self._queue.is_finished):
            self._changed.clear()
            try:
                await asyncio.wait_for(self._changed.wait(), timeout_s)
            except TimeoutError:
                return False
        return True

    async def _wait_for_item(self, timeout_s: float | None = None) -> bool:
        return await self._wait(lambda: bool(self._queue.items), timeout_s)

    async def aclose(self) -> None:
        """Close the stream."""
        self._closed = True
        self._changed.set()
        self._runner.run_soon(lambda session: session.streams.remove(self))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: type[BaseException] | None, _error: object, _trace: TracebackType | None) -> None:
        await self.aclose()
