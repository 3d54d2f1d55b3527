"""How the blocking and the asyncio client share their code.

Whatever waits is written once, as a coroutine, and waits only through a `Driver`. The driver of the asyncio client
suspends the coroutine. That of the blocking client blocks instead, so the coroutine never suspends, and `run` executes
it from start to end on the caller's thread. An event loop in a second thread would be the usual way, but then Ctrl-C
would not interrupt the code that waits, and its `finally` would not have run when the caller sees the exception.

A public class is a base class with the logic, and `Blocking` or `Asyncio`: `class Barrier(_Barrier, Blocking)`.
"""

import inspect
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate, Protocol, Self, cast, overload

from actd._session import Session
from actd.calls import Call
from actd.errors import CallTimedOut, ClientClosed


class Monitor(Protocol):
    """Guards state that the session changes and the user waits for, like `threading.Condition`."""

    def __enter__(self) -> object: ...

    def __exit__(self, kind: Any, error: Any, trace: Any, /) -> None: ...

    def notify_all(self) -> None:
        """Wake those who wait. The caller has entered the monitor."""

    async def until(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        """Wait until `condition` is true. Return False after `timeout_s`."""


class Driver(Protocol):
    """Runs a client's session and its socket, on a thread or on an event loop."""

    timeout_s: float
    """The time limit of calls that have none of their own."""
    closed: bool

    @property
    def session(self) -> Session | None:
        """The session, once there is one. Only tasks of `run_soon` may change it."""

    def open(self) -> None:
        """Prepare for `run_soon`, or raise `ClientClosed`."""

    def close(self) -> None:
        """End open calls and streams with `ClientClosed`, and close the socket."""

    def run_soon(self, task: Callable[[Session], None]) -> None:
        """Call `task`, which must not block, on the thread that owns the session. Do nothing after `close`."""

    async def call[R](self, call: Call[R]) -> R:
        """Send a call and return its result."""

    async def run_blocking[R](self, function: Callable[[], R]) -> R:
        """Call a function that waits for the disk or the network."""

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Callable[[], Awaitable[None]]:
        """Run a coroutine in the background. Return what waits for its end, after the caller has told it to end."""

    def monitor(self) -> Monitor:
        """Return a new monitor."""


def timed_out(driver: Driver, what: str) -> CallTimedOut:
    """Return the error for a stream that is late, with the last reason of each endpoint."""
    session = driver.session
    return CallTimedOut(f"{what} ({session.endpoints.describe()})" if session else what, retryable=True)


def check_process(owner: int) -> None:
    """Raise `ClientClosed` after a fork, since only the thread of the process `owner` brings the updates."""
    if owner != os.getpid():
        raise ClientClosed("caches, watches and settings get no updates after a fork; open them in each process")


def run[R](coroutine: Coroutine[Any, Any, R]) -> R:
    """Return the result of a coroutine that waits only through the driver of a blocking client."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("R", stop.value)
    raise AssertionError(f"{coroutine} has waited for an event loop")


class Asyncio:
    """Its `shared` methods are coroutines."""


class Blocking:
    """Its `shared` methods return their results."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name, method in inspect.getmembers(cls, inspect.iscoroutinefunction):
            if not name.startswith("_") and method.__module__.startswith("actd."):  # not those of a user's subclass
                setattr(cls, name, _blocking(method))


def _blocking[R](method: Callable[..., Coroutine[Any, Any, R]]) -> Callable[..., R]:
    def blocking(*arguments: Any, **options: Any) -> R:
        return run(method(*arguments, **options))

    # Not `functools.wraps`: `unittest.mock` follows its `__wrapped__`, and would make a mock of this method awaitable.
    blocking.__name__, blocking.__doc__ = method.__name__, method.__doc__
    vars(blocking)["__signature__"] = inspect.signature(method)
    return blocking


class SharedMethod[**P, R](Protocol):
    """What type checkers see of a `shared` method."""

    @overload
    def __get__(self, instance: Blocking, owner: type, /) -> Callable[P, R]: ...
    @overload
    def __get__(self, instance: Asyncio, owner: type, /) -> Callable[P, Coroutine[Any, Any, R]]: ...
    @overload
    def __get__(self, instance: None, owner: type, /) -> Callable[Concatenate[Any, P], Any]: ...


def shared[**P, R](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]) -> SharedMethod[P, R]:
    """Mark a public coroutine method of a base class. Other methods of that class call it through `outcome`."""
    return cast("SharedMethod[P, R]", method)


async def outcome(method: Callable[[], object]) -> None:
    """Call a `shared` method, which may block or be a coroutine, so that a user's subclass can override it."""
    if inspect.isawaitable(result := method()):
        await result


class Resource(ABC):
    """What `with` and `async with` do, written once."""

    async def _enter(self) -> None:  # noqa: B027 - most are ready when they are made
        pass

    @abstractmethod
    async def _exit(self) -> None: ...


class BlockingResource(Resource, Blocking):
    """A resource for `with`. A forked child that leaves the block does not end what its parent holds."""

    _entered_by: int | None = None

    def __enter__(self) -> Self:
        self._entered_by = os.getpid()
        run(self._enter())
        return self

    def __exit__(self, *_exc: object) -> None:
        if self._entered_by in (None, os.getpid()):
            run(self._exit())


class AsyncResource(Resource, Asyncio):
    """A resource for `async with`."""

    async def __aenter__(self) -> Self:
        await self._enter()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self._exit()
