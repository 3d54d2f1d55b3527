"""Locks, semaphores and leadership as places in a queue of keys.

Invariants: at each revision of the store, at most one lease holds a lock or leads an election, and at most `limit`
hold a semaphore. The fencing token is the create revision of the holder's key, so each later holder has a larger one.
"""

from collections.abc import AsyncIterator, Iterator
from typing import Any, Final, cast

from actd import calls
from actd._driver import AsyncResource, BlockingResource, Driver, Resource, outcome, run, shared
from actd.aio import AsyncClient
from actd.calls import Key, as_bytes, as_int, as_ttl, prefix_end
from actd.client import Client
from actd.errors import ActdError, CallTimedOut, Compacted
from actd.leases import AsyncLease, Lease, LeaseLost
from actd.recipes._recipe import NotHeld, Recipe, Waiter, read, repeatable_txn
from actd.results import KeyValue, RangeResult
from actd.txn import Condition, Delete, Get, Put, create_revision, mod_revision

DEFAULT_TTL_S: Final = 10


class LockQueue:
    """Keys under a prefix in the order of their creation. Each key is attached to the lease of its owner."""

    def __init__(self, driver: Driver, name: Key) -> None:
        self.prefix: Final = as_bytes(name) + b"/"
        self.end: Final = prefix_end(self.prefix)
        self._driver = driver

    def key_of(self, lease: int) -> bytes:
        """Return the key of a lease. The layout is etcd's, so etcd's own recipes use the same queue."""
        return self.prefix + f"{lease:x}".encode()

    async def join(self, lease: int, value: Key = b"") -> int:
        """Create the key of `lease`, unless it exists. Return its create revision."""
        key = self.key_of(lease)
        done = await repeatable_txn(
            self._driver,
            create_revision(key) == 0,
            then=(Put(key, value, lease=lease), Get(key)),
            otherwise=(Get(key),),
        )
        found = done.results[-1]
        assert isinstance(found, RangeResult), "the last operation of both branches reads"
        return found.pairs[0].create_revision

    async def leave(self, lease: int, created: int) -> bool:
        """Delete the key of `lease`. Return False if it was already gone."""
        key = self.key_of(lease)
        return (await repeatable_txn(self._driver, create_revision(key) == created, then=(Delete(key),))).succeeded

    async def first(self, revision: int = 0) -> RangeResult:
        """Return the oldest key, if there is one: at `revision`, or now."""
        oldest = calls.range_(self.prefix, self.end, limit=1, order="ascend", sort_by="create", revision=revision)
        return await read(self._driver, oldest)

    async def wait_for_place(self, created: int, places: int, waiter: Waiter) -> None:
        """Return once fewer than `places` keys older than revision `created` are left."""
        newest_older = calls.get_prefix(
            self.prefix,
            max_create_revision=created - 1,
            limit=places,
            order="descend",
            sort_by="create",
            keys_only=True,
        )
        while len(found := await self._driver.call(newest_older)) >= places:
            # With one place each waiter watches only the key before its own, so a deletion wakes one waiter.
            key, end = (found.pairs[0].key, b"") if places == 1 else (self.prefix, self.end)
            await waiter.event(key, end, found.revision + 1, "put")


class _Holder[AnyClient: Client | AsyncClient, AnyLease: Lease | AsyncLease](Recipe[AnyClient]):
    """Holds one of the first `_places` places of a queue, with a lease of its own."""

    _places = 1

    def __init__(self, client: AnyClient, name: Key, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        super().__init__(client, name)
        self._queue = LockQueue(self._driver, name)
        self._ttl_s = as_ttl(ttl_s, "ttl_s")
        self._lease: AnyLease | None = None
        self._lease_id = 0
        self._token = 0

    def _state(self) -> str:
        if not self._token:
            return "; not held" if self._lease is None else "; waiting"
        return f"; {'lost' if self.lost else 'held'}, token {self._token}"

    @property
    def token(self) -> int:
        """The fencing token. Each later holder has a larger one; 0 while nothing is held."""
        return self._token

    @property
    def key(self) -> bytes:
        """The key of the holder."""
        return self._queue.key_of(self._lease_id)

    @property
    def lost(self) -> bool:
        """Whether nothing is held, or the lease may have expired."""
        return not self._token or self._lease is None or self._lease._is_lost()

    @property
    def lease(self) -> AnyLease:
        """The lease of the holder, whose event `lost` can be waited for. Raises `LeaseLost` if nothing is held."""
        if self._lease is None:
            raise LeaseLost("nothing is held")
        return self._lease

    def check(self) -> None:
        """Raise `LeaseLost` if nothing is held, or the lease may have expired."""
        self.lease.check()
        if not self._token:
            raise LeaseLost("nothing is held")

    def held(self) -> Condition:
        """Return the condition for a transaction that must only succeed while this is held, or raise `NotHeld`."""
        if not self._token:
            raise NotHeld("nothing is held")
        return create_revision(self.key) == self._token

    async def _acquire(self, value: Key, timeout_s: float | None) -> int:
        if self._lease is not None:
            raise ActdError("already held, or being acquired")
        lease = self._lease = cast("AnyLease", self._client.lease(self._ttl_s))
        try:
            await lease._enter()
        except BaseException:
            self._lease = None
            raise
        try:
            self._token = await self._take_place(lease.id, value, Waiter(self._driver, timeout_s, lease))
        except BaseException:
            await self._end_lease()
            raise
        self._lease_id = lease.id
        return self._token

    async def _take_place(self, lease: int, value: Key, waiter: Waiter) -> int:
        created = await self._queue.join(lease, value)
        try:
            await self._queue.wait_for_place(created, self._places, waiter)
            pair = await self._driver.call(calls.get(self._queue.key_of(lease)))
            if pair is None or pair.create_revision != created:
                raise NotHeld("the lease ended while waiting")
        except ActdError:
            await self._queue.leave(lease, created)
            raise
        return created

    async def _release(self) -> bool:
        token, self._token = self._token, 0
        try:
            return bool(token) and await self._queue.leave(self._lease_id, token)
        finally:
            await self._end_lease()

    async def _end_lease(self) -> None:
        lease, self._lease = self._lease, None
        if lease is not None:
            await lease._exit()


class _Lock[AnyClient: Client | AsyncClient, AnyLease: Lease | AsyncLease](_Holder[AnyClient, AnyLease], Resource):
    """A lock of either kind of client."""

    @shared
    async def acquire(self, *, timeout_s: float | None = None) -> int:
        """Wait for the lock and return the fencing token.

        Raises:
            CallTimedOut: the lock was not free in time.
            LeaseLost: the lease was lost while waiting.
        """
        return await self._acquire(b"", timeout_s)

    @shared
    async def release(self) -> bool:
        """Release the lock. Return False if it was already lost."""
        return await self._release()

    async def _enter(self) -> None:
        await outcome(cast("Any", self).acquire)

    async def _exit(self) -> None:
        await outcome(cast("Any", self).release)


class Lock(_Lock[Client, Lease], BlockingResource):
    """A lock with one holder at a time: ``with Lock(client, "jobs") as lock: use(lock.token)``."""


class AsyncLock(_Lock[AsyncClient, AsyncLease], AsyncResource):
    """`Lock` for asyncio."""


class _Semaphore[AnyClient: Client | AsyncClient, AnyLease: Lease | AsyncLease](_Lock[AnyClient, AnyLease]):
    """A semaphore of either kind of client."""

    def __init__(self, client: AnyClient, name: Key, limit: int, *, ttl_s: int = DEFAULT_TTL_S) -> None:
        if as_int(limit, "limit") < 1:
            raise ValueError("limit must be at least 1")
        super().__init__(client, name, ttl_s=ttl_s)
        self._places = limit


class Semaphore(_Semaphore[Client, Lease], Lock):
    """A semaphore with at most `limit` holders. All clients must use the same limit."""


class AsyncSemaphore(_Semaphore[AsyncClient, AsyncLease], AsyncLock):
    """`Semaphore` for asyncio."""


class _Election[AnyClient: Client | AsyncClient, AnyLease: Lease | AsyncLease](_Holder[AnyClient, AnyLease], Resource):
    """An election of either kind of client."""

    def __init__(self, client: AnyClient, name: Key, value: Key = b"", *, ttl_s: int = DEFAULT_TTL_S) -> None:
        """`value` is what this client proclaims when it is elected, for example its address."""
        super().__init__(client, name, ttl_s=ttl_s)
        self._value = as_bytes(value, "value")

    async def _enter(self) -> None:
        await outcome(cast("Any", self).campaign)

    async def _exit(self) -> None:
        await outcome(cast("Any", self).resign)

    @shared
    async def campaign(self, value: Key | None = None, *, timeout_s: float | None = None) -> int:
        """Wait to be elected, proclaim `value` or that of the constructor, and return the fencing token.

        Raises:
            CallTimedOut: other clients led for longer than `timeout_s`.
            LeaseLost: the lease was lost while waiting.
        """
        return await self._acquire(self._value if value is None else as_bytes(value, "value"), timeout_s)

    @shared
    async def proclaim(self, value: Key) -> int:
        """Change the leader's value and return the revision. Raise `NotHeld` if this client is not the leader."""
        put, is_sent = Put(self.key, value, lease=self._lease_id), False
        while (pair := await self._driver.call(calls.get(self.key))) and pair.create_revision == self._token:
            if is_sent and pair.value == as_bytes(value):
                return pair.mod_revision
            # The put makes this condition false, so a late copy cannot replace a later value.
            if done := await repeatable_txn(self._driver, mod_revision(self.key) == pair.mod_revision, then=(put,)):
                return done.revision
            is_sent = True
        raise NotHeld("it is not held")

    @shared
    async def resign(self) -> bool:
        """Give up leadership. Return False if it was already lost."""
        return await self._release()

    @shared
    async def leader(self) -> KeyValue | None:
        """Return the leader's pair, or None."""
        found = await self._queue.first()
        return found.pairs[0] if found.pairs else None

    async def _leader_after(
        self, known: KeyValue | None, revision: int, timeout_s: float | None
    ) -> tuple[KeyValue, int] | None:
        """Return the value or the leader after the one `known` at `revision`, with its own; None after `timeout_s`."""
        waiter, queue, leader = Waiter(self._driver, timeout_s), self._queue, known
        while leader is None or leader == known:
            key, end = (leader.key, b"") if leader else (queue.prefix, queue.end)
            try:
                event = await waiter.event(key, end, revision + 1) if revision else None
                found = await queue.first(revision := event.pair.mod_revision if event else 0)
            except Compacted:
                revision = 0
            except CallTimedOut:
                return None
            else:
                leader, revision = next(iter(found), None), revision or found.revision
        return leader, revision


class Election(_Election[Client, Lease], BlockingResource):
    """An election: one leader at a time, whose value all clients can read.

    ``with Election(client, "scheduler", "host-a") as election:`` campaigns, and resigns at the end of the block.
    """

    def observe(self, *, timeout_s: float | None = None) -> Iterator[KeyValue]:
        """Yield each leader and each value it proclaims, unless compacted. End after `timeout_s` without a change."""
        leader, revision = None, 0
        while found := run(self._leader_after(leader, revision, timeout_s)):
            leader, revision = found
            yield leader


class AsyncElection(_Election[AsyncClient, AsyncLease], AsyncResource):
    """`Election` for asyncio."""

    async def observe(self, *, timeout_s: float | None = None) -> AsyncIterator[KeyValue]:
        """Yield each leader and each value it proclaims; see `Election.observe`."""
        leader, revision = None, 0
        while found := await self._leader_after(leader, revision, timeout_s):
            leader, revision = found
            yield leader
