"""Barriers and queues.

Invariants: clients pass a double barrier only when all of the round have entered, and leave it only when all have left
or lost their leases. Each element of a queue has at most one claim at a time, and is removed once. A write is
repeated only if no other client can make its condition true again.
"""

import asyncio
import re
import uuid
from contextlib import suppress
from typing import NamedTuple

from actd import calls, txn
from actd._driver import Asyncio, Blocking, shared
from actd.aio import AsyncClient
from actd.calls import Key, LeaseLike, as_int, as_ttl, prefix_end
from actd.client import Client
from actd.errors import ActdError, CallTimedOut, Unavailable
from actd.leases import BaseLease
from actd.recipes._recipe import NotHeld, Recipe, Waiter, read, repeatable_txn
from actd.recipes.locks import DEFAULT_TTL_S, LockQueue
from actd.results import KeyValue, RangeResult, TxnResult
from actd.txn import Condition, Delete, Get, Operation, Put, TxnParts, create_revision, mod_revision


class _Barrier[AnyClient: Client | AsyncClient](Recipe[AnyClient]):
    """A barrier is closed while its key exists."""

    def __init__(self, client: AnyClient, name: Key) -> None:
        super().__init__(client, name)

    @shared
    async def hold(self, lease: LeaseLike = 0) -> bool:
        """Close the barrier. Return False if it was already closed.

        With a lease, the barrier opens when the lease ends.
        """
        parts = TxnParts()
        parts.add((create_revision(self._name) == 0,), (Put(self._name, lease=lease),), ())
        return (await self._driver.call(parts.call())).succeeded

    @shared
    async def release(self) -> bool:
        """Open the barrier. Return False if it was already open."""
        return bool((await self._driver.call(calls.delete(self._name))).deleted)

    @shared
    async def wait(self, *, timeout_s: float | None = None) -> int:
        """Return a revision at which the barrier was open, or raise `CallTimedOut` after `timeout_s`."""
        waiter = Waiter(self._driver, timeout_s)
        while found := await self._driver.call(calls.range_(self._name)):
            await waiter.event(self._name, b"", found.revision + 1, "put")
        return found.revision


class Barrier(_Barrier[Client], Blocking):
    """A barrier: clients wait while it is closed."""


class AsyncBarrier(_Barrier[AsyncClient], Asyncio):
    """`Barrier` for asyncio."""


class _DoubleBarrier[AnyClient: Client | AsyncClient](Recipe[AnyClient]):
    """One client's part in a round of `count` clients. The object can be reused for later rounds.

    The key `name/ready` contains the create revision of the last client of the latest complete round. Later clients
    belong to the next round.
    """

    def __init__(self, client: AnyClient, name: Key, count: int, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        if as_int(count, "count") < 1:
            raise ValueError("count must be at least 1")
        super().__init__(client, name)
        self._prefix = self._name + b"/"
        self._ready = self._prefix + b"ready"
        self._queue = LockQueue(self._driver, self._prefix + b"waiters")
        self._count = count
        self._ttl_s = as_ttl(ttl_s, "ttl_s")
        self._lease: BaseLease | None = None
        self._created = 0
        self._last = 0
        """The create revision of the last client of this round."""

    @shared
    async def enter(self, *, timeout_s: float | None = None) -> None:
        """Return once `count` clients have entered.

        Raises:
            CallTimedOut: too few clients entered in time. This client no longer counts.
        """
        lease = self._client.lease(self._ttl_s)
        await lease._enter()
        self._lease = lease
        try:
            waiter = Waiter(self._driver, timeout_s, lease)
            self._created = await self._queue.join(lease.id)
            try:
                self._last = await self._meet(waiter)
            except ActdError:
                await self._queue.leave(lease.id, self._created)
                raise
        except BaseException:
            await lease._exit()
            raise

    async def _meet(self, waiter: Waiter) -> int:
        """Wait until the round is complete. Return the create revision of its last client."""
        waiters = Get(self._queue.prefix, self._queue.end, keys_only=True, order="ascend", sort_by="create")
        while True:
            state = await repeatable_txn(self._driver, then=(Get(self._ready), waiters))
            ready, waiting = state.results
            assert isinstance(ready, RangeResult), "the first operation reads"
            assert isinstance(waiting, RangeResult), "the second operation reads"
            last, changed_at = (int(ready.pairs[0].value), ready.pairs[0].mod_revision) if ready else (0, 0)
            last = last if last < changed_at else 0  # else it was imported from another cluster
            if self._created <= last:
                return last
            ours = [pair.create_revision for pair in waiting.pairs if pair.create_revision > last]
            if self._created not in ours:
                raise NotHeld("the lease ended while waiting")
            if len(ours) < self._count:
                await waiter.event(self._prefix, prefix_end(self._prefix), state.revision + 1)
            else:
                complete = Put(self._ready, str(ours[self._count - 1]))
                await repeatable_txn(self._driver, mod_revision(self._ready) == changed_at, then=(complete,))

    @shared
    async def leave(self, *, timeout_s: float | None = None) -> None:
        """Return once all clients have left or lost their leases, or raise `CallTimedOut` after `timeout_s`."""
        if self._lease is None:
            raise ActdError("the barrier was not entered")
        lease, self._lease = self._lease, None
        waiter = Waiter(self._driver, timeout_s)
        try:
            await self._queue.leave(lease.id, self._created)
            await self._queue.wait_for_place(self._last + 1, 1, waiter)
        finally:
            await lease._exit()


class DoubleBarrier(_DoubleBarrier[Client], Blocking):
    """Lets `count` clients begin together and end together. Each client uses its own object."""


class AsyncDoubleBarrier(_DoubleBarrier[AsyncClient], Asyncio):
    """`DoubleBarrier` for asyncio."""


class Taken(NamedTuple):
    """An element taken from a queue."""

    value: bytes
    priority: int
    enqueued_at: int
    """The revision at which it was added."""


class Claim(NamedTuple):
    """An element that stays in its queue while a consumer works on it."""

    value: bytes
    priority: int
    enqueued_at: int
    key: bytes
    token: int
    """The fencing token: each later claim has a larger one."""


def _not_empty(error: Unavailable) -> Unavailable:
    """Return the error for a write without an answer. `CallTimedOut` would look like an empty queue."""
    return Unavailable(str(error), code=error.code, outcome_unknown=True)


class _Queue[AnyClient: Client | AsyncClient](Recipe[AnyClient]):
    """The key of an element is `name/priority/unique`, with the priority in four hexadecimal digits.

    That of its claim is `name/~/priority/unique`, and has the consumer's lease. Its value ends with the element's
    revision, because an undo or an import writes both again, and nobody could release that claim.
    """

    _has_priorities = True

    def __init__(self, client: AnyClient, name: Key) -> None:
        super().__init__(client, name)
        self._prefix = self._name + b"/"
        self._claims = self._prefix + b"~/"

    @shared
    async def enqueue(self, value: Key, priority: int = 0, *, lease: LeaseLike = 0) -> int:
        """Add an element and return its revision. With a lease, the element is deleted when the lease ends.

        Raises:
            ActdError: with `outcome_unknown`, it may have been added, and even taken.
        """
        if priority and not self._has_priorities:
            raise ValueError("a queue has no priorities")
        if not 0 <= as_int(priority, "priority") <= 0xFFFF:
            raise ValueError("a priority is between 0 and 65535")
        key = self._prefix + f"{priority:04x}/{uuid.uuid4().hex}".encode()
        try:
            # Sent only once: a second copy could not tell that a consumer has taken the first.
            return (await self._driver.call(calls.put(key, value, lease=lease))).revision
        except ActdError as error:
            with suppress(ActdError):
                if error.outcome_unknown and (found := await self._driver.call(calls.get(key))):
                    return found.create_revision
            raise

    @shared
    async def dequeue(self, *, timeout_s: float | None = None) -> Taken:
        """Wait for an element and take it. It is lost if the caller fails or is cancelled; with `claim` it is not.

        Raises:
            CallTimedOut: the queue stayed empty for `timeout_s`.
            Unavailable: with `outcome_unknown`, an element may have been taken and lost.
        """
        waiter = Waiter(self._driver, timeout_s)
        while not isinstance(taken := await self._take(), Taken):
            await waiter.event(self._prefix, prefix_end(self._prefix), taken + 1)
        return taken

    @shared
    async def try_dequeue(self) -> Taken | None:
        """Take the first element, or return None if there is none."""
        taken = await self._take()
        return taken if isinstance(taken, Taken) else None

    @shared
    async def claim(self, lease: LeaseLike, *, timeout_s: float | None = None) -> Claim:
        """Wait for an element, and hide it from other consumers until `acknowledge`, `release` or the end of `lease`.

        Raises:
            CallTimedOut: no element was free for `timeout_s`.
            LeaseLost | LeaseNotFound: the lease has ended.
            Unavailable: with `outcome_unknown`, end the lease, because it may have a claim.
        """
        if not calls.lease_id(lease):
            raise ValueError("a claim needs a lease, such as that of `with client.lease(10) as lease`")
        waiter = Waiter(self._driver, timeout_s, lease if isinstance(lease, BaseLease) else None)
        while True:
            if isinstance(pair := await self._first_free(), int):
                await waiter.event(self._prefix, prefix_end(self._prefix), pair + 1)
                continue
            key, parts = self._claim_of(pair.key), TxnParts()
            own = b"%s %d" % (uuid.uuid4().hex.encode(), pair.mod_revision)  # by this, a failed call finds its claim
            parts.add(self._is_free(pair), (Put(key, own, lease=lease),), ())
            try:
                # Sent only once: a late copy would claim the element again after its release.
                done = await self._driver.call(parts.call())
            except (Unavailable, asyncio.CancelledError, KeyboardInterrupt) as error:
                with suppress(ActdError):
                    await repeatable_txn(self._driver, txn.value(key) == own, then=(Delete(key),))
                if isinstance(error, Unavailable):
                    raise _not_empty(error) from error
                raise
            if done:
                return Claim(*self._taken(pair), pair.key, done.revision)

    @shared
    async def acknowledge(self, claim: Claim, *results: Operation) -> TxnResult:
        """Do the operations `results` and remove the element, in one transaction. So they happen once.

        Raises:
            NotHeld: the claim has ended, and nothing was done.
            ActdError: with `outcome_unknown`, both may have been done. It is safe to repeat the call.
        """
        key, parts = self._claim_of(claim.key), TxnParts()
        is_held = (create_revision(key) == claim.token, create_revision(claim.key) > 0)
        parts.add(is_held, (*results, Delete(claim.key), Delete(key)), ())
        if not (done := await self._driver.call(parts.call())):
            raise NotHeld("the claim has ended: by its lease, a release, a deletion or an earlier acknowledgement")
        return done

    @shared
    async def release(self, claim: Claim) -> None:
        """Give the element back, at its place. It does nothing if the claim has ended."""
        key = self._claim_of(claim.key)
        await repeatable_txn(self._driver, create_revision(key) == claim.token, then=(Delete(key),))

    async def _take(self) -> Taken | int:
        """Take the first element. If there is none, return as `_first_free`."""
        while not isinstance(pair := await self._first_free(), int):
            parts = TxnParts()
            parts.add(self._is_free(pair), (Delete(pair.key),), ())
            try:
                # Sent only once: a second copy could not tell that the first one took the element.
                if await self._driver.call(parts.call()):
                    return self._taken(pair)
            except CallTimedOut as error:
                raise _not_empty(error) from error
        return pair

    async def _first_free(self) -> KeyValue | int:
        """Return the first element without a claim, or else a revision after which one can appear."""
        while True:
            claims = await read(self._driver, calls.get_prefix(self._claims))
            claimed, limit = {each.key: each for each in claims}, len(claims) + 1
            found = await read(self._driver, calls.range_(self._prefix, self._claims, limit=limit, keys_only=True))
            for each in found:
                claim = claimed.get(self._claim_of(each.key))
                if claim is not None and claim.value.partition(b" ")[2] != b"%d" % each.mod_revision:
                    is_same = mod_revision(claim.key) == claim.mod_revision
                    await repeatable_txn(self._driver, is_same, then=(Delete(claimed.pop(claim.key).key),))
            ranks = [each.key[: len(self._prefix) + 5] for each in found if self._claim_of(each.key) not in claimed]
            if not ranks:
                return claims.revision
            for pair in await read(
                self._driver, calls.get_prefix(ranks[0], limit=limit, order="ascend", sort_by="create")
            ):
                if not re.fullmatch(rb"[0-9a-f]{4}/[0-9a-f]{32}", pair.key.removeprefix(self._prefix)):
                    raise ActdError(f"{pair.key!r} is no element of this queue; keep other keys out of its prefix")
                if self._claim_of(pair.key) not in claimed:
                    return pair

    def _claim_of(self, key: bytes) -> bytes:
        return self._claims + key.removeprefix(self._prefix)

    def _is_free(self, pair: KeyValue) -> tuple[Condition, ...]:
        return mod_revision(pair.key) == pair.mod_revision, create_revision(self._claim_of(pair.key)) == 0

    def _taken(self, pair: KeyValue) -> Taken:
        return Taken(pair.value, int(pair.key.removeprefix(self._prefix)[:4], 16), pair.create_revision)


class PriorityQueue(_Queue[Client], Blocking):
    """A queue that returns the smallest priority first, and the oldest element first within a priority.

    Each element goes to one consumer.
    """


class AsyncPriorityQueue(_Queue[AsyncClient], Asyncio):
    """`PriorityQueue` for asyncio."""


class Queue(PriorityQueue):
    """A queue that returns the oldest element first. Each element goes to one consumer."""

    _has_priorities = False


class AsyncQueue(AsyncPriorityQueue):
    """`Queue` for asyncio."""

    _has_priorities = False
