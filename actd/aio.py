"""The asyncio client.

`async with AsyncClient("tcp://127.0.0.1:2381") as client: await client.put("k", "v")`

With ZeroMQ, calls that several tasks start at the same time are sent in one batch.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from actd._base_client import BaseClient
from actd._driver import AsyncResource, Monitor
from actd._session import DoneCallback, Session
from actd._transport import Connector, Transport
from actd.auth import AsyncAuth
from actd.cache import AsyncCache
from actd.calls import Call
from actd.documents import AsyncDocuments
from actd.errors import ActdError, ClientClosed
from actd.leases import AsyncLease
from actd.range_stream import AsyncRangeStream
from actd.results import TxnResult
from actd.watch import AsyncWatch
from protocol.documents.rpc import Document, Rpc


class _LoopMonitor(contextlib.nullcontext[None]):
    """A `Monitor` for the tasks of one event loop, which need no lock."""

    def __init__(self) -> None:
        super().__init__()
        self._changed = asyncio.Event()

    def notify_all(self) -> None:
        self._changed.set()

    async def until(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        if not condition():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while not condition():
                        self._changed.clear()
                        await self._changed.wait()
        return condition()


class _LoopDriver:
    """A `Driver` on the event loop of its first call."""

    def __init__(self, session: Session, connector: Connector, timeout_s: float) -> None:
        self.session = session
        self.timeout_s = timeout_s
        self.closed = False
        self._connector = connector
        self._transport: Transport | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._descriptor = -1
        self._tasks: list[Callable[[Session], None]] = []
        self._is_run_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._pid = os.getpid()

    def open(self) -> None:
        if self.closed:
            raise ClientClosed("the client is closed")
        self._own_loop()

    def _own_loop(self) -> asyncio.AbstractEventLoop:
        if self._pid != os.getpid():
            raise ClientClosed("this client was made before a fork; make one per process")
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        return self._loop

    def close(self) -> None:
        self.closed = True
        last_messages = self.session.close()
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None and self._loop is not None and self._pid == os.getpid():
            self._loop.remove_reader(self._descriptor)
            self._transport.close(last_messages)
            self._transport = None

    def run_soon(self, task: Callable[[Session], None]) -> None:
        if not self.closed:
            self._tasks.append(task)
            self._schedule_run()

    def submit[R](self, call: Call[R]) -> asyncio.Future[R]:
        future: asyncio.Future[R] = self._own_loop().create_future()
        self.session.add(call, call.deadline(time.monotonic(), self.timeout_s), _future_callback(future))
        self._schedule_run()
        return future

    async def call[R](self, call: Call[R]) -> R:
        return await self.submit(call)

    async def run_blocking[R](self, function: Callable[[], R]) -> R:
        return await asyncio.to_thread(function)

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Callable[[], Awaitable[None]]:
        task = asyncio.create_task(coroutine, name=name)

        async def cancel() -> None:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task

        return cancel

    def monitor(self) -> Monitor:
        return _LoopMonitor()

    def _schedule_run(self) -> None:
        if not self._is_run_scheduled and self._loop is not None:
            self._is_run_scheduled = True
            self._loop.call_soon(self._run_once)

    def _run_once(self) -> None:
        self._is_run_scheduled = False
        session = self.session
        if session.closed or self._loop is None:
            return
        now = time.monotonic()
        transport = self._transport
        if transport is None:
            transport = self._transport = self._connector.transport()
        else:
            transport.deliver(session, now)
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task(session)
        session.tick(now)
        if session.needs_reconnect:
            self._reconnect(transport, now)
        for message in session.take_messages(now):
            transport.send(message)
        if transport.readable():
            self._schedule_run()
        if session.needs_endpoint:
            self._schedule_timer(session.deadline(now), now)

    def _reconnect(self, transport: Transport, now: float) -> None:
        assert self._loop is not None, "a loop runs this"
        if self._descriptor >= 0:
            self._loop.remove_reader(self._descriptor)
        self._connector.reconnect(self.session, transport, now)
        self._descriptor = transport.fileno()
        self._loop.add_reader(self._descriptor, self._schedule_run)

    def _schedule_timer(self, due: float, now: float) -> None:
        """Run at `due` at the latest. An earlier timer is enough, because each run sets the next timer."""
        assert self._loop is not None, "a loop runs this"
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        self._timer_due = due
        self._timer = self._loop.call_later(max(0.0, due - now), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._schedule_run()


def _future_callback(future: asyncio.Future[Any]) -> DoneCallback:
    def done(result: Any, error: ActdError | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    return done


class AsyncClient(
    BaseClient[AsyncLease, AsyncWatch, AsyncCache, AsyncRangeStream, Awaitable[TxnResult], "AsyncClient"], AsyncResource
):
    """An asyncio client: await the results of its methods. It belongs to the event loop of its first call."""

    _driver: _LoopDriver
    _lease_class, _watch_class, _cache_class, _range_stream_class = AsyncLease, AsyncWatch, AsyncCache, AsyncRangeStream

    def _set_up(self, make_session: Callable[[], Session], connector: Connector, timeout_s: float) -> None:
        self._driver = _LoopDriver(make_session(), connector, timeout_s)
        self.auth = AsyncAuth(self._driver)
        """Users, roles, permissions."""

    def _send[R](self, call: Call[R]) -> asyncio.Future[R]:
        return self._driver.submit(call)

    def submit[R](self, call: Call[R], timeout_s: float | None = None) -> asyncio.Future[R]:
        """Start a call of `actd.calls` and return its future."""
        return self._send(call if timeout_s is None else call._replace(timeout_s=timeout_s))

    def documents[D: Document](
        self, rpc: Rpc[D], request: Document | None = None, *, timeout_s: float | None = None
    ) -> AsyncDocuments[D]:
        """As `Client.documents`, for `async with` and `async for`."""
        return AsyncDocuments(self._driver, rpc, request, timeout_s)
