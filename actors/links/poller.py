"""`SocketPoller` waits for all sockets of a process, and calls their handlers in the thread that waits."""

import mmap
import os
import select
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from actors.links.sockets import Connection

_IN: Final = int(select.EPOLLIN)
EVENTS_PER_WAIT_MAX: Final = 32
"""Limit of sockets served in one call of `wait`; the next call serves the others."""
RECEIVE_BYTES: Final = 1 << 20
"""Limit of bytes read from one connection in one turn."""
POLL_MS: Final = 1
_NONE: Final[list[int]] = []


class SocketPoller:
    """All sockets of one process, behind one descriptor."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._poll = self._epoll.poll
        self._received = mmap.mmap(-1, RECEIVE_BYTES, flags=mmap.MAP_PRIVATE)
        """The buffer into which all sockets read. Only used pages take memory."""
        self._receive_buffer = memoryview(self._received)
        self._handlers: dict[int, Callable[[int], None]] = {}
        self._open: dict[int, Connection] = {}
        self.dialling: set[threading.Event] = set()
        """The events that end the threads that connect."""
        self._again: list[Callable[[int], None]] = []
        self._polled: list[Callable[[], None]] = []
        self._handed_over: deque[tuple[Callable[[Connection], None], Connection]] = deque()
        self._closed = False
        self._lock = threading.Lock()
        """Prevents `close` from closing the pipe while another thread writes to it."""
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self.register(self._wake_read, _IN, self._on_wake)

    def fileno(self) -> int:
        """Return a descriptor that is readable while a socket is ready."""
        return self._epoll.fileno()

    def watch(self, descriptor: int) -> None:
        """Have `wait` return `descriptor` when it is readable."""
        self._epoll.register(descriptor, _IN)

    def register(self, what: Connection | int, events: int, handler: Callable[[int], None]) -> None:
        """Call `handler` with the events of a socket or a descriptor when it is ready.

        `close` closes the socket, but not a plain descriptor.
        """
        descriptor = what if isinstance(what, int) else what.fileno()
        self._handlers[descriptor] = handler
        self._epoll.register(descriptor, events)
        if not isinstance(what, int):
            self._open[descriptor] = what

    def modify(self, descriptor: int, events: int) -> None:
        self._epoll.modify(descriptor, events)

    def unregister(self, descriptor: int) -> None:
        """Remove a descriptor and its handler. Call this before the descriptor is closed."""
        del self._handlers[descriptor]
        self._open.pop(descriptor, None)
        self._epoll.unregister(descriptor)

    def wait(self, timeout_ms: int) -> list[int]:
        """Call the handlers of the ready sockets, and return the ready descriptors of `watch`.

        Args:
            timeout_ms: how long to wait if none is ready.
        """
        ready = _NONE
        handlers = self._handlers
        if self._polled:
            timeout_ms = min(timeout_ms, POLL_MS)
        for descriptor, events in self._poll(timeout_ms / 1000, EVENTS_PER_WAIT_MAX):
            handler = handlers.get(descriptor)
            if handler is not None:
                handler(events)
            elif ready is _NONE:
                ready = [descriptor]
            else:
                ready.append(descriptor)
        if self._polled:
            polled, self._polled = self._polled, []
            for look in polled:
                look()
        return ready

    def receive(self, connection: Connection) -> bytes:
        """Return up to `RECEIVE_BYTES` that have arrived; nothing after the end. Raises as `socket.recv`."""
        return self._received[: connection.recv_into(self._receive_buffer)]

    def again(self, handler: Callable[[int], None]) -> None:
        """Call `handler` in the next `wait`, even if its descriptor is not ready."""
        self._again.append(handler)
        self._wake()

    def poll(self, look: Callable[[], None]) -> None:
        """End the next `wait` within `POLL_MS`, and call `look` then: it waits for something that has no event."""
        if look not in self._polled:
            self._polled.append(look)

    def hand_over(self, what: Connection, take: Callable[[Connection], None]) -> None:
        """Call `take` with a socket in the next `wait`. Other threads use only this method and `interrupt`."""
        with self._lock:
            if self._closed:
                what.close()
                return
            self._handed_over.append((take, what))
            self._wake()

    def interrupt(self) -> None:
        """End the current or next `wait`."""
        with self._lock:
            if not self._closed:
                self._wake()

    def _wake(self) -> None:
        with suppress(BlockingIOError):  # a full pipe is readable, which is enough
            os.write(self._wake_write, b"x")

    def _on_wake(self, _events: int) -> None:
        os.read(self._wake_read, 4096)
        again, self._again = self._again, []
        for handler in again:
            handler(_IN)
        while self._handed_over:
            take, what = self._handed_over.popleft()
            take(what)

    def close(self) -> None:
        for cancelled in self.dialling:
            cancelled.set()
        for connection in self._open.values():
            connection.close()
        with self._lock:
            self._closed = True
            for _, what in self._handed_over:
                what.close()
            self._epoll.close()
            os.close(self._wake_read)
            os.close(self._wake_write)
