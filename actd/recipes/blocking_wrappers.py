"""Recipes of the blocking client. `docs/recipes.md` describes what each one guarantees."""

import time
import uuid
from collections.abc import Iterator
from types import TracebackType
from typing import Final, Self, TypeVar

from actd.blocking_client import Client
from actd.calls import Key
from actd.errors import ActdError, CallTimedOut
from actd.leases import Lease
from actd.recipes.barriers_and_queues import BarrierKey, DoubleBarrierRound, Elements, Taken
from actd.recipes.flow_steps import Ask, Await, Flow
from actd.recipes.locks_and_elections import DEFAULT_TTL_S, LeaderObserver, LeasedPlace, QueuePlace
from actd.results import KeyValue, WatchEvent

T = TypeVar("T")
LEASE_CHECK_INTERVAL_S: Final = 0.5
"""Time until a waiting thread notices that its lease is lost."""


def run(client: Client, flow: Flow[T], *, timeout_s: float | None = None, lease: Lease | None = None) -> T:
    """Run a flow and return its result.

    Args:
        client: the client that sends the calls.
        flow: the flow.
        timeout_s: time limit for waiting on other clients, or None. Calls have the client's own timeout.
        lease: stop waiting if this lease is lost.

    Raises:
        CallTimedOut: other clients took longer than `timeout_s`.
        LeaseLost: `lease` was lost while waiting.
    """
    until = None if timeout_s is None else time.monotonic() + timeout_s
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
            outcome = client.submit(step.call).result() if isinstance(step, Ask) else _wait(client, step, until, lease)
        except ActdError as failed:
            error = failed


def _wait(client: Client, step: Await, until: float | None, lease: Lease | None) -> WatchEvent:
    start, without = step.start_revision, step.without
    with client.watch(step.key, step.range_end, start_revision=start, without=without) as watch:
        while True:
            left = LEASE_CHECK_INTERVAL_S if until is None else min(LEASE_CHECK_INTERVAL_S, until - time.monotonic())
            event = watch.next(max(0.0, left))
            if event is not None:
                return event
            if lease is not None:
                lease.check()
            if until is not None and time.monotonic() >= until:
                raise CallTimedOut("timed out waiting for other clients", retryable=True)


class _LeaseHolder(LeasedPlace[Lease]):
    """Base class of recipes that hold something with a lease of their own."""

    def __init__(self, client: Client, place: QueuePlace, ttl_s: int) -> None:
        super().__init__(place)
        self._client = client
        self._ttl_s = ttl_s

    def _acquire(self, value: Key, timeout_s: float | None) -> int:
        if self._lease is not None:
            raise ActdError("already held, or being acquired")
        lease = self._lease = Lease(self._client, self._ttl_s).__enter__()
        try:
            return run(self._client, self._place.acquire(lease.id, value), timeout_s=timeout_s, lease=lease)
        except BaseException:
            self._end_lease()
            raise

    def _release(self) -> bool:
        try:
            return run(self._client, self._place.release())
        finally:
            self._end_lease()

    def _end_lease(self) -> None:
        lease, self._lease = self._lease, None
        if lease is not None:
            lease.__exit__(None, None, None)


class Lock(_LeaseHolder):
    """A lock with one holder at a time: ``with Lock(client, "jobs") as lock: use(lock.token)``."""

    def __init__(self, client: Client, name: Key, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        super().__init__(client, QueuePlace(name), ttl_s)

    def acquire(self, *, timeout_s: float | None = None) -> int:
        """Wait for the lock and return the fencing token.

        Raises:
            CallTimedOut: the lock was not free in time.
            LeaseLost: the lease was lost while waiting.
        """
        return self._acquire(b"", timeout_s)

    def release(self) -> bool:
        """Release the lock. Return False if it was already lost."""
        return self._release()

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.release()


class Semaphore(Lock):
    """A semaphore with at most `limit` holders. All clients must use the same limit."""

    def __init__(self, client: Client, name: Key, limit: int, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        _LeaseHolder.__init__(self, client, QueuePlace(name, limit), ttl_s)


class Election(_LeaseHolder):
    """An election: one leader at a time, whose value all clients can read."""

    def __init__(self, client: Client, name: Key, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        super().__init__(client, QueuePlace(name), ttl_s)
        self._name = name

    def campaign(self, value: Key = b"", *, timeout_s: float | None = None) -> int:
        """Wait to be elected, proclaim `value` and return the fencing token.

        Raises:
            CallTimedOut: other clients led for longer than `timeout_s`.
            LeaseLost: the lease was lost while waiting.
        """
        return self._acquire(value, timeout_s)

    def proclaim(self, value: Key) -> int:
        """Change the leader's value. Return the revision.

        Raises:
            NotHeld: this client is not the leader.
        """
        return run(self._client, self._place.proclaim(value))

    def resign(self) -> bool:
        """Give up leadership. Return False if it was already lost."""
        return self._release()

    def leader(self) -> KeyValue | None:
        """Return the leader's pair, or None."""
        return run(self._client, LeaderObserver(self._name).current())

    def observe(self, *, timeout_s: float | None = None) -> Iterator[KeyValue]:
        """Yield each leader and each value it proclaims. End after `timeout_s` without a change."""
        observation = LeaderObserver(self._name)
        while True:
            try:
                yield run(self._client, observation.next(), timeout_s=timeout_s)
            except CallTimedOut:
                return


class Barrier:
    """A barrier: clients wait while it is closed."""

    def __init__(self, client: Client, name: Key) -> None:
        self._client = client
        self._barrier = BarrierKey(name)

    def hold(self, lease: int = 0) -> bool:
        """Close the barrier. Return False if it was already closed.

        With a lease, the barrier opens when the lease ends.
        """
        return run(self._client, self._barrier.hold(lease))

    def release(self) -> bool:
        """Open the barrier. Return False if it was already open."""
        return run(self._client, self._barrier.release())

    def wait(self, *, timeout_s: float | None = None) -> int:
        """Return once the barrier is open, with a revision at which it was open.

        Raises:
            CallTimedOut: it was not opened in time.
        """
        return run(self._client, self._barrier.wait(), timeout_s=timeout_s)


class DoubleBarrier:
    """Lets `count` clients begin together and end together. Each client uses its own object."""

    def __init__(self, client: Client, name: Key, count: int, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        self._client = client
        self._round = DoubleBarrierRound(name, count)
        self._ttl_s = ttl_s
        self._lease: Lease | None = None

    def enter(self, *, timeout_s: float | None = None) -> None:
        """Return once `count` clients have entered.

        Raises:
            CallTimedOut: too few clients entered in time. This client no longer counts.
        """
        lease = self._lease = Lease(self._client, self._ttl_s).__enter__()
        try:
            run(self._client, self._round.enter(lease.id), timeout_s=timeout_s, lease=lease)
        except BaseException:
            lease.__exit__(None, None, None)
            raise

    def leave(self, *, timeout_s: float | None = None) -> None:
        """Return once all clients have left or lost their leases.

        Raises:
            CallTimedOut: some clients have not left in time.
        """
        if self._lease is None:
            raise ActdError("the barrier was not entered")
        lease, self._lease = self._lease, None
        try:
            run(self._client, self._round.leave(), timeout_s=timeout_s)
        finally:
            lease.__exit__(None, None, None)


class PriorityQueue:
    """A queue that returns the smallest priority first, and the oldest element first within a priority.

    Each element goes to one consumer.
    """

    def __init__(self, client: Client, name: Key) -> None:
        self._client = client
        self._elements = Elements(name)

    def enqueue(self, value: Key, priority: int = 0, *, lease: int = 0) -> int:
        """Add an element and return its revision. With a lease, the element is deleted when the lease ends."""
        return run(self._client, self._elements.enqueue(value, uuid.uuid4().hex, priority, lease))

    def dequeue(self, *, timeout_s: float | None = None) -> Taken:
        """Wait for an element and take it.

        Raises:
            CallTimedOut: the queue stayed empty for `timeout_s`.
            ActdError: with `outcome_unknown`, an element may have been taken and lost.
        """
        return run(self._client, self._elements.dequeue(), timeout_s=timeout_s)

    def try_dequeue(self) -> Taken | None:
        """Take the first element, or return None if there is none."""
        taken = run(self._client, self._elements.try_dequeue())
        return taken if isinstance(taken, Taken) else None


class Queue(PriorityQueue):
    """A queue that returns the oldest element first. Each element goes to one consumer."""

    def enqueue(self, value: Key, priority: int = 0, *, lease: int = 0) -> int:
        """Add an element at the end. Return its revision."""
        if priority:
            raise ValueError("a queue has no priorities")
        return super().enqueue(value, lease=lease)
