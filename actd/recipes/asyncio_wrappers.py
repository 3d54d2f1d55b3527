"""Recipes of the asyncio client. `docs/recipes.md` describes what each one guarantees.

They are those of `actd.recipes.blocking_wrappers` with awaitable methods.
"""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator
from types import TracebackType
from typing import Any, Self, TypeVar

from actd.asyncio_client import AsyncClient
from actd.calls import Key
from actd.errors import ActdError, CallTimedOut
from actd.leases import AsyncLease
from actd.recipes.barriers_and_queues import BarrierKey, DoubleBarrierRound, Elements, Taken
from actd.recipes.flow_steps import Ask, Await, Flow
from actd.recipes.locks_and_elections import DEFAULT_TTL_S, LeaderObserver, LeasedPlace, QueuePlace
from actd.results import KeyValue, WatchEvent

T = TypeVar("T")


async def run(
    client: AsyncClient, flow: Flow[T], *, timeout_s: float | None = None, lease: AsyncLease | None = None
) -> T:
    """Run a flow and return its result. Arguments and errors as for `actd.recipes.blocking_wrappers.run`."""
    loop = asyncio.get_running_loop()
    until = None if timeout_s is None else loop.time() + timeout_s
    outcome: object = None
    error: ActdError | None = None
    while True:
        try:
            step = flow.send(outcome) if error is None else flow.throw(error)
        except StopIteration as stop:
            result: T = stop.value
            return result
        outcome, error = None, None
        try:
            if isinstance(step, Ask):
                outcome = await client.submit(step.call)
            else:
                outcome = await _wait(client, step, None if until is None else until - loop.time(), lease)
        except ActdError as failed:
            error = failed


async def _wait(client: AsyncClient, step: Await, left_s: float | None, lease: AsyncLease | None) -> WatchEvent:
    watch = client.watch(step.key, step.range_end, start_revision=step.start_revision, without=step.without)
    event = asyncio.ensure_future(anext(watch))
    lost = asyncio.ensure_future(lease.lost.wait()) if lease is not None else None
    waited: list[asyncio.Future[Any]] = [event] if lost is None else [event, lost]
    try:
        await asyncio.wait(waited, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        if event.done():
            return event.result()
        if lease is not None:
            lease.check()
        raise CallTimedOut("timed out waiting for other clients", retryable=True)
    finally:
        for future in waited:
            future.cancel()
            with contextlib.suppress(asyncio.CancelledError, ActdError, StopAsyncIteration):
                await future
        await watch.aclose()


class _LeaseHolder(LeasedPlace[AsyncLease]):
    """Base class of recipes that hold something with a lease of their own."""

    def __init__(self, client: AsyncClient, place: QueuePlace, ttl_s: int) -> None:
        super().__init__(place)
        self._client = client
        self._ttl_s = ttl_s

    async def _acquire(self, value: Key, timeout_s: float | None) -> int:
        if self._lease is not None:
            raise ActdError("already held, or being acquired")
        lease = self._lease = AsyncLease(self._client, self._ttl_s)
        try:
            await lease.__aenter__()
        except BaseException:
            self._lease = None
            raise
        try:
            return await run(self._client, self._place.acquire(lease.id, value), timeout_s=timeout_s, lease=lease)
        except BaseException:
            await self._end_lease()
            raise

    async def _release(self) -> bool:
        try:
            return await run(self._client, self._place.release())
        finally:
            await self._end_lease()

    async def _end_lease(self) -> None:
        lease, self._lease = self._lease, None
        if lease is not None:
            await lease.__aexit__(None, None, None)


class AsyncLock(_LeaseHolder):
    """A lock with one holder at a time: ``async with AsyncLock(client, "jobs") as lock: await use(lock.token)``."""

    def __init__(self, client: AsyncClient, name: Key, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        super().__init__(client, QueuePlace(name), ttl_s)

    async def acquire(self, *, timeout_s: float | None = None) -> int:
        """Wait for the lock and return the fencing token."""
        return await self._acquire(b"", timeout_s)

    async def release(self) -> bool:
        """Release the lock. Return False if it was already lost."""
        return await self._release()

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        await self.release()


class AsyncSemaphore(AsyncLock):
    """A semaphore with at most `limit` holders. All clients must use the same limit."""

    def __init__(self, client: AsyncClient, name: Key, limit: int, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        _LeaseHolder.__init__(self, client, QueuePlace(name, limit), ttl_s)


class AsyncElection(_LeaseHolder):
    """An election: one leader at a time, whose value all clients can read."""

    def __init__(self, client: AsyncClient, name: Key, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        super().__init__(client, QueuePlace(name), ttl_s)
        self._name = name

    async def campaign(self, value: Key = b"", *, timeout_s: float | None = None) -> int:
        """Wait to be elected, proclaim `value` and return the fencing token."""
        return await self._acquire(value, timeout_s)

    async def proclaim(self, value: Key) -> int:
        """Change the leader's value. Return the revision."""
        return await run(self._client, self._place.proclaim(value))

    async def resign(self) -> bool:
        """Give up leadership. Return False if it was already lost."""
        return await self._release()

    async def leader(self) -> KeyValue | None:
        """Return the leader's pair, or None."""
        return await run(self._client, LeaderObserver(self._name).current())

    async def observe(self, *, timeout_s: float | None = None) -> AsyncIterator[KeyValue]:
        """Yield each leader and each value it proclaims. End after `timeout_s` without a change."""
        observation = LeaderObserver(self._name)
        while True:
            try:
                yield await run(self._client, observation.next(), timeout_s=timeout_s)
            except CallTimedOut:
                return


class AsyncBarrier:
    """A barrier: clients wait while it is closed."""

    def __init__(self, client: AsyncClient, name: Key) -> None:
        self._client = client
        self._barrier = BarrierKey(name)

    async def hold(self, lease: int = 0) -> bool:
        """Close the barrier. Return False if it was already closed.

        With a lease, the barrier opens when the lease ends.
        """
        return await run(self._client, self._barrier.hold(lease))

    async def release(self) -> bool:
        """Open the barrier. Return False if it was already open."""
        return await run(self._client, self._barrier.release())

    async def wait(self, *, timeout_s: float | None = None) -> int:
        """Return once the barrier is open, with a revision at which it was open."""
        return await run(self._client, self._barrier.wait(), timeout_s=timeout_s)


class AsyncDoubleBarrier:
    """Lets `count` clients begin together and end together. Each client uses its own object."""

    def __init__(self, client: AsyncClient, name: Key, count: int, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        self._client = client
        self._round = DoubleBarrierRound(name, count)
        self._ttl_s = ttl_s
        self._lease: AsyncLease | None = None

    async def enter(self, *, timeout_s: float | None = None) -> None:
        """Return once `count` clients have entered."""
        lease = self._lease = await AsyncLease(self._client, self._ttl_s).__aenter__()
        try:
            await run(self._client, self._round.enter(lease.id), timeout_s=timeout_s, lease=lease)
        except BaseException:
            await lease.__aexit__(None, None, None)
            raise

    async def leave(self, *, timeout_s: float | None = None) -> None:
        """Return once all clients have left or lost their leases."""
        if self._lease is None:
            raise ActdError("the barrier was not entered")
        lease, self._lease = self._lease, None
        try:
            await run(self._client, self._round.leave(), timeout_s=timeout_s)
        finally:
            await lease.__aexit__(None, None, None)


class AsyncPriorityQueue:
    """A queue that returns the smallest priority first, and the oldest element first within a priority.

    Each element goes to one consumer.
    """

    def __init__(self, client: AsyncClient, name: Key) -> None:
        self._client = client
        self._elements = Elements(name)

    async def enqueue(self, value: Key, priority: int = 0, *, lease: int = 0) -> int:
        """Add an element and return its revision. With a lease, the element is deleted when the lease ends."""
        return await run(self._client, self._elements.enqueue(value, uuid.uuid4().hex, priority, lease))

    async def dequeue(self, *, timeout_s: float | None = None) -> Taken:
        """Wait for an element and take it."""
        return await run(self._client, self._elements.dequeue(), timeout_s=timeout_s)

    async def try_dequeue(self) -> Taken | None:
        """Take the first element, or return None if there is none."""
        taken = await run(self._client, self._elements.try_dequeue())
        return taken if isinstance(taken, Taken) else None


class AsyncQueue(AsyncPriorityQueue):
    """A queue that returns the oldest element first. Each element goes to one consumer."""

    async def enqueue(self, value: Key, priority: int = 0, *, lease: int = 0) -> int:
        """Add an element at the end. Return its revision."""
        if priority:
            raise ValueError("a queue has no priorities")
        return await super().enqueue(value, lease=lease)
