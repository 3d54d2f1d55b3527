"""The blocking client: safe to share between threads, and usable after a fork.

`with Client() as client: client.put("k", "v")`

With ZeroMQ, calls that several threads start at the same time are sent in one batch.

After its first call a client has a thread, so `os.fork` gives a `DeprecationWarning`. The child makes
a thread, a socket and locks of its own, and uses none of the parent's. grpcio can abort a child if the parent had a
call, a cache or a watch open.
"""

import contextlib
import math
import os
import select
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from typing import Any, Concatenate, Final, cast

from actd import calls
from actd._base_client import BaseClient, call_method
from actd._driver import BlockingResource, Monitor, run
from actd._session import DoneCallback, Session
from actd._transport import Connector, Transport
from actd.auth import Auth
from actd.cache import Cache
from actd.calls import Call
from actd.documents import Documents
from actd.errors import ActdError, ClientClosed
from actd.leases import Lease
from actd.range_stream import RangeStream
from actd.results import TxnResult
from actd.watch import Watch
from protocol.documents.rpc import Document, Rpc

PIPELINE_CALLS_MAX: Final = 10_000


class _Worker:
    """One background thread that owns the socket and the session. It belongs to one process."""

    def __init__(self, session: Session, connector: Connector) -> None:
        self.pid = os.getpid()
        self._connector = connector
        self.session = session
        self._lock = threading.Lock()
        self._new_calls: list[tuple[Call[Any], float, Future[Any]]] = []
        self._tasks: list[Callable[[Session], None]] = []
        self._is_woken = False
        self._closing = False
        self._wake_read_fd, self._wake_write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._thread = threading.Thread(target=self._run, name="actd client", daemon=True)
        self._thread.start()

    def submit[R](self, call: Call[R], until: float) -> Future[R]:
        """Queue a call and return its future."""
        future: Future[R] = Future()
        with self._lock:
            if self._closing:
                raise ClientClosed("the client is closed")
            self._new_calls.append((call, until, future))
            if not self._is_woken:
                self._wake()
        return future

    def run_soon(self, task: Callable[[Session], None]) -> None:
        """Call `task` with the session on the thread that owns it. The task must not block."""
        with self._lock:
            if self._closing:
                return
            self._tasks.append(task)
            if not self._is_woken:
                self._wake()

    def _wake(self) -> None:
        """Wake the thread. The caller holds the lock, so the pipe is open."""
        self._is_woken = True
        os.write(self._wake_write_fd, b"x")

    def close(self) -> None:
        """End all calls and stop the thread. A callback of one of its calls does not wait for the thread to end."""
        with self._lock:
            if not self._closing:
                self._closing = True
                self._wake()
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def _run(self) -> None:
        transport = self._connector.transport()
        try:
            self._run_until_closed(transport)
        finally:
            # Also after an exception: otherwise callers would wait for a thread that has ended.
            with self._lock:
                self._closing = True
                os.close(self._wake_write_fd)
            self._take_new_work()
            os.close(self._wake_read_fd)
            transport.close(self.session.close())

    def _run_until_closed(self, transport: Transport) -> None:
        poller = self._poller()
        session = self.session
        while self._take_new_work():
            now = time.monotonic()
            session.tick(now)
            if session.needs_reconnect:
                self._connector.reconnect(session, transport, now)
                poller = self._poller(transport.fileno())
            for message in session.take_messages(now):
                transport.send(message)
            if not transport.readable():
                poller.poll(max(0, math.ceil((session.deadline(now) - time.monotonic()) * 1000)))
            transport.deliver(session, time.monotonic())

    def _poller(self, *descriptors: int) -> select.poll:
        poller = select.poll()
        for descriptor in (self._wake_read_fd, *descriptors):
            poller.register(descriptor, select.POLLIN)
        return poller

    def _take_new_work(self) -> bool:
        """Pass new calls to the session. Return False once the client is being closed."""
        with self._lock:
            new_calls, self._new_calls = self._new_calls, []
            tasks, self._tasks = self._tasks, []
            closing = self._closing
            if self._is_woken:
                self._is_woken = False
                with contextlib.suppress(BlockingIOError):
                    os.read(self._wake_read_fd, 64)
        for call, until, future in new_calls:
            self.session.add(call, until, _future_callback(future))
        for task in tasks:
            task(self.session)
        return not closing


def _future_callback(future: Future[Any]) -> DoneCallback:
    def done(result: Any, error: ActdError | None) -> None:
        if not future.set_running_or_notify_cancel():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    return done


class _ThreadMonitor(threading.Condition):
    """A `Monitor` that blocks."""

    async def until(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        with self:
            return self.wait_for(condition, timeout_s)


class _ThreadDriver:
    """A `Driver` that blocks. It starts one worker in each process that uses it."""

    def __init__(self, make_session: Callable[[], Session], connector: Connector, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.closed = False
        self._make_session = make_session
        self._connector = connector
        self._worker: _Worker | None = None
        self._lock = threading.Lock()
        self._pid = os.getpid()

    @property
    def session(self) -> Session | None:
        worker = self._worker
        return None if worker is None else worker.session

    def open(self) -> None:
        self._current_worker()

    def _current_worker(self) -> _Worker:
        if self.closed:
            raise ClientClosed("the client is closed")
        pid = os.getpid()
        if self._pid != pid:
            # After a fork the parent's socket and thread are unusable, and its lock may be held: start with new ones.
            self._lock = threading.Lock()
            self._worker = None
            self._pid = pid
        worker = self._worker
        if worker is None:
            with self._lock:
                worker = self._worker
                if worker is None:
                    worker = self._worker = _Worker(self._make_session(), self._connector)
        return worker

    def close(self) -> None:
        self.closed = True
        worker, self._worker = self._worker, None
        if worker is not None and worker.pid == os.getpid():
            worker.close()

    def run_soon(self, task: Callable[[Session], None]) -> None:
        worker = self._worker
        if worker is not None and worker.pid == os.getpid():
            worker.run_soon(task)

    def submit[R](self, call: Call[R]) -> Future[R]:
        return self._current_worker().submit(call, call.deadline(time.monotonic(), self.timeout_s))

    async def call[R](self, call: Call[R]) -> R:
        return self.submit(call).result()

    async def run_blocking[R](self, function: Callable[[], R]) -> R:
        return function()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Callable[[], Awaitable[None]]:
        thread = threading.Thread(target=run, args=(coroutine,), name=name, daemon=True)
        thread.start()
        return lambda: self.run_blocking(thread.join)

    def monitor(self) -> Monitor:
        return _ThreadMonitor()


class Client(BaseClient[Lease, Watch, Cache, RangeStream, TxnResult, "Client"], BlockingResource):
    """A blocking client."""

    _driver: _ThreadDriver
    _lease_class, _watch_class, _cache_class, _range_stream_class = Lease, Watch, Cache, RangeStream

    def _set_up(self, make_session: Callable[[], Session], connector: Connector, timeout_s: float) -> None:
        self._driver = _ThreadDriver(make_session, connector, timeout_s)
        self.auth = Auth(self._driver)
        """Users, roles, permissions."""

    def _send[R](self, call: Call[R]) -> R:
        return self._driver.submit(call).result()

    def submit[R](self, call: Call[R], timeout_s: float | None = None) -> Future[R]:
        """Start a call of `actd.calls` and return its future. Calls started together are sent in one batch.

        A cancelled call can still take effect.
        """
        return self._driver.submit(call if timeout_s is None else call._replace(timeout_s=timeout_s))

    @contextlib.contextmanager
    def pipeline(self, *, max_open_calls: int = PIPELINE_CALLS_MAX) -> Iterator[Pipeline]:
        """Start many calls without waiting. At the end of the block, wait for all and raise the first error.

        Args:
            max_open_calls: maximum number of open calls, which bounds memory. The next one waits for the oldest.
        """
        pipeline = Pipeline(self, max_open_calls)
        yield pipeline
        pipeline.wait()

    def documents[D: Document](
        self, rpc: Rpc[D], request: Document | None = None, *, timeout_s: float | None = None
    ) -> Documents[D]:
        """Call an RPC that only actd has, at the member that this client uses, and return its responses.

        Iterating raises `Unsupported` with etcd, and `CallTimedOut` after `timeout_s` without a response. By default
        that is the client's timeout, and there is none for an endless stream.
        """
        return Documents(self._driver, rpc, request, timeout_s)


def _started[**P, R](make: Callable[P, Call[R]]) -> Callable[Concatenate[Pipeline, P], Future[R]]:
    """Return the method that starts the call of `make`."""
    return cast("Callable[Concatenate[Pipeline, P], Future[R]]", call_method(make))


class Pipeline:
    """Calls that are sent in batches. Each method takes the arguments of the client's, and returns a future."""

    def __init__(self, client: Client, max_open_calls: int) -> None:
        self._client = client
        self._max_open_calls = max_open_calls
        self._futures: deque[Future[Any]] = deque()
        self._failed: BaseException | None = None

    def _send[R](self, call: Call[R]) -> Future[R]:
        while len(self._futures) >= self._max_open_calls:
            self._wait_for_oldest()
        if call.then is not None:  # or later writes would pass its second step
            first = self._client.submit(Call(call.method, call.body, bytes, call.repeatable, call.timeout_s))
            call = call.then(first.result())._replace(timeout_s=call.timeout_s)
        future = self._client.submit(call._replace(is_ordered=not call.repeatable))
        self._futures.append(future)
        return future

    def _wait_for_oldest(self) -> None:
        error = self._futures.popleft().exception()
        if self._failed is None:
            self._failed = error

    put = _started(calls.put)
    get = _started(calls.get)
    delete = _started(calls.delete)

    def wait(self) -> None:
        """Wait for all calls. Raise the first error."""
        while self._futures:
            self._wait_for_oldest()
        failed, self._failed = self._failed, None
        if failed is not None:
            raise failed
