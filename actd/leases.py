"""Leases that the client keeps alive and reports as lost.

The client counts the remaining time from the moment at which it *sent* the keep-alive. The server counts from the
moment at which it served the keep-alive, which is later. So the client expects the expiry no later than the server.

A check of `lost` before a write is not enough where a late write does harm: use the fencing token of the lock too.
"""

import asyncio
import contextlib
import threading
import time
from typing import Final, Protocol

from actd import calls
from actd._driver import AsyncResource, Blocking, BlockingResource, Driver, Resource
from actd.errors import ActdError

KEEP_ALIVES_PER_TTL: Final = 3
"""A keep-alive is sent after a third of the TTL, as etcd's clients do."""
RETRY_S_MAX: Final = 1.0
"""Longest pause after a failed keep-alive."""


class _Client(Protocol):
    """What a lease needs of a client."""

    @property
    def _driver(self) -> Driver: ...


class LeaseLost(ActdError):
    """The lease has expired, or may have."""


class KeepAlivePlan:
    """The times of the next keep-alive and of the expiry. No IO: times are arguments, in seconds."""

    def __init__(self, ttl_s: int, sent_at: float) -> None:
        self.lost = False
        self.extended(ttl_s, sent_at)

    def extended(self, ttl_s: int, sent_at: float) -> None:
        """Record the response `ttl_s` to a keep-alive sent at `sent_at`. 0: the lease does not exist."""
        if ttl_s <= 0:
            self.lost = True
            return
        self._ttl_s = ttl_s
        self.expires_at = sent_at + ttl_s
        self.next_keep_alive_at = sent_at + ttl_s / KEEP_ALIVES_PER_TTL

    def failed(self, now: float) -> None:
        """Record a keep-alive that failed at `now`."""
        self.next_keep_alive_at = now + min(RETRY_S_MAX, self._ttl_s / (4 * KEEP_ALIVES_PER_TTL))
        self.check(now)

    def check(self, now: float) -> None:
        """Set `lost` if the lease may have expired."""
        if now >= self.expires_at:
            self.lost = True

    def remaining_s(self, now: float) -> float:
        """Return the time limit for the next keep-alive: the time until the lease may have expired."""
        return max(0.001, self.expires_at - now)


class BaseLease(Resource, calls.LeaseHandle):
    """A lease of either kind of client."""

    def __init__(self, client: _Client, ttl_s: int, lease: int = 0) -> None:
        """Entering the context grants the lease and keeps it alive. Leaving revokes it, unless it is lost.

        Attributes:
            id: the lease id; 0 before the context is entered.
            ttl_s: the granted time; at least the requested one.
            lost: an event that is set once the lease has expired or may have.
        """
        self.id = 0
        self.ttl_s = 0
        self.lost = threading.Event() if isinstance(self, Blocking) else asyncio.Event()
        self._driver = client._driver
        self._grant = calls.lease_grant(calls.as_ttl(ttl_s, "ttl_s"), lease)
        self._changed = self._driver.monitor()
        """Notified when the lease is lost or left."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.id:x}, {self.ttl_s} s, {'lost' if self._is_lost() else 'held'})"

    def _is_lost(self) -> bool:
        """Ask the clock too: what sets `lost` does not run in a blocked event loop, or after a fork."""
        if self.id and not self._is_left:
            self._plan.check(time.monotonic())
        return self.lost.is_set() or (bool(self.id) and self._plan.lost)

    def check(self) -> None:
        """Raise `LeaseLost` if the lease has expired, or may have; and outside of its block."""
        if not self.id or self._is_left or self._is_lost():
            raise LeaseLost(f"lease {self.id:x} is lost")

    async def _enter(self) -> None:
        sent_at = time.monotonic()
        granted = await self._driver.call(self._grant)
        self._plan, self._is_left = KeepAlivePlan(granted.ttl_s, sent_at), False
        self.id, self.ttl_s = granted.lease, granted.ttl_s
        self._join = self._driver.spawn(self._keep_alive(), f"lease {self.id:x}")

    async def _exit(self) -> None:
        with self._changed:
            self._is_left = True
            self._changed.notify_all()
        await self._join()
        if not self.lost.is_set():
            # The lease expires if it cannot be revoked now.
            with contextlib.suppress(ActdError):
                await self._driver.call(calls.lease_revoke(self.id, timeout_s=self._plan.remaining_s(time.monotonic())))

    async def _keep_alive(self) -> None:
        plan = self._plan
        while not plan.lost:
            pause_s = min(plan.next_keep_alive_at, plan.expires_at) - time.monotonic()
            if await self._changed.until(lambda: self._is_left, max(0.0, pause_s)):
                return
            now = time.monotonic()
            try:
                kept = await self._driver.call(calls.lease_keep_alive(self.id, timeout_s=plan.remaining_s(now)))
                plan.extended(kept.ttl_s, now)
            except ActdError:
                plan.failed(time.monotonic())
        with self._changed:
            self.lost.set()
            self._changed.notify_all()


class Lease(BaseLease, BlockingResource):
    """A lease that a thread keeps alive: ``with client.lease(10) as lease: client.put("k", lease=lease)``."""

    lost: threading.Event


class AsyncLease(BaseLease, AsyncResource):
    """A lease that a task keeps alive: ``async with client.lease(10) as lease: ...``."""

    lost: asyncio.Event
