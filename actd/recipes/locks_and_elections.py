"""Locks, semaphores and leadership as places in a queue of keys. No IO.

Invariants: at each revision of the store, at most one lease holds a lock or leads an election, and at most `places`
hold a semaphore. The fencing token is the create revision of the holder's key, so each later holder has a larger one.
"""

from typing import Any, Final, Generic, TypeVar

from actd import calls
from actd.calls import Key, as_bytes, prefix_end
from actd.errors import ActdError, WatchCompacted
from actd.leases import AsyncLease, Lease, LeaseLost
from actd.recipes.flow_steps import Await, Flow, NotHeld, ask, ask_txn, wait_for_event
from actd.results import KeyValue, RangeResult, WatchEvent
from actd.txn import Condition, Delete, Operation, Put, create_revision

L = TypeVar("L", Lease, AsyncLease)
DEFAULT_TTL_S: Final = 10


class LockQueue:
    """Keys under a prefix in the order of their creation. Each key is attached to the lease of its owner."""

    def __init__(self, name: Key) -> None:
        self.prefix: Final = as_bytes(name) + b"/"
        self.end: Final = prefix_end(self.prefix)

    def key_of(self, lease: int) -> bytes:
        """Return the key of a lease. The layout is etcd's, so etcd's own recipes use the same queue."""
        return self.prefix + f"{lease:x}".encode()

    def join_queue(self, lease: int, value: Key = b"") -> Flow[KeyValue]:
        """Create the key of `lease`, unless it exists. Return its pair."""
        key = self.key_of(lease)
        get = calls.range_body(key)
        done = yield from ask_txn(
            create_revision(key) == 0,
            then=(Put(key, value, lease=lease), Operation(1, get)),
            otherwise=(Operation(1, get),),
        )
        found = done.results[-1]
        assert isinstance(found, RangeResult), "the last operation of both branches reads"
        return found.pairs[0]

    def first(self) -> Flow[RangeResult]:
        """Return the oldest key, if there is one."""
        return (yield from ask(calls.range_(self.prefix, self.end, limit=1, order="ascend", sort_by="create")))

    def before(self, created: int, *, count_only: bool = False) -> Flow[RangeResult]:
        """Return the newest key created before revision `created`, or with `count_only` all of them, without values."""
        options: dict[str, Any] = {"max_create_revision": created - 1}
        if count_only:
            options |= {"keys_only": True}
        else:
            options |= {"limit": 1, "order": "descend", "sort_by": "create", "keys_only": True}
        return (yield from ask(calls.range_(self.prefix, self.end, **options)))

    def await_turn(self, created: int) -> Flow[None]:
        """Return once no key older than `created` is left.

        Each waiter watches one key, so a deletion wakes one waiter.
        """
        while True:
            found = yield from self.before(created)
            if not found.pairs:
                return
            yield from wait_for_event(found.pairs[0].key, b"", found.revision + 1, "put")

    def await_free_place(self, created: int, places: int) -> Flow[None]:
        """Return once fewer than `places` keys older than `created` are left."""
        while True:
            found = yield from self.before(created, count_only=True)
            if len(found.pairs) < places:
                return
            yield from wait_for_event(self.prefix, self.end, found.revision + 1, "put")

    def confirm(self, lease: int, created: int) -> Flow[KeyValue]:
        """Return the current pair of `lease`.

        Raises:
            NotHeld: the key was deleted since revision `created`.
        """
        pair = yield from ask(calls.get(self.key_of(lease)))
        if pair is None or pair.create_revision != created:
            raise NotHeld("the lease ended while waiting")
        return pair

    def leave(self, lease: int, created: int) -> Flow[bool]:
        """Delete the key of `lease`. Return False if it was already gone."""
        key = self.key_of(lease)
        done = yield from ask_txn(create_revision(key) == created, then=(Delete(key),))
        return done.succeeded


class QueuePlace:
    """A place in a queue. The first `places` places hold the lock or semaphore.

    Attributes:
        token: the fencing token; 0 while nothing is held.
    """

    def __init__(self, name: Key, places: int = 1) -> None:
        if places < 1:
            raise ValueError("places must be at least 1")
        self.queue: Final = LockQueue(name)
        self.token = 0
        self._places = places
        self._lease = 0

    def acquire(self, lease: int, value: Key = b"") -> Flow[int]:
        """Wait for the turn of `lease` and return the fencing token. After an error the key is deleted.

        Raises:
            NotHeld: the lease ended while waiting.
        """
        pair = yield from self.queue.join_queue(lease, value)
        created = pair.create_revision
        try:
            if self._places == 1:
                yield from self.queue.await_turn(created)
            else:
                yield from self.queue.await_free_place(created, self._places)
            yield from self.queue.confirm(lease, created)
        except ActdError:
            yield from self.queue.leave(lease, created)
            raise
        self.token, self._lease = created, lease
        return created

    def release(self) -> Flow[bool]:
        """Give up the place. Return False if it was already lost."""
        if not self.token:
            return False
        token, self.token = self.token, 0
        return (yield from self.queue.leave(self._lease, token))

    @property
    def key(self) -> bytes:
        """The key of the holder."""
        return self.queue.key_of(self._lease)

    def held(self) -> Condition:
        """Return the condition for a transaction that must only succeed while this is held.

        Raises:
            NotHeld: nothing is held.
        """
        if not self.token:
            raise NotHeld("nothing is held")
        return create_revision(self.key) == self.token

    def proclaim(self, value: Key) -> Flow[int]:
        """Change the value of the holder's key. Return the revision.

        Raises:
            NotHeld: the place was lost.
        """
        done = yield from ask_txn(self.held(), then=(Put(self.key, value, lease=self._lease),))
        if not done.succeeded:
            raise NotHeld("it is not held any more")
        return done.revision


class LeaderObserver:
    """Reports each leader of an election and each value it proclaims, in order.

    Compacted changes are skipped; the current state is always reported.
    """

    def __init__(self, name: Key) -> None:
        self._queue = LockQueue(name)
        self._leader: KeyValue | None = None

    def current(self) -> Flow[KeyValue | None]:
        """Return the current leader's pair, or None."""
        found = yield from self._queue.first()
        return found.pairs[0] if found.pairs else None

    def next(self) -> Flow[KeyValue]:
        """Return the pair of the next leader, or the next value of the current one."""
        while True:
            try:
                changed = yield from self._next_value()
            except WatchCompacted:
                changed = None
            if changed is not None:
                self._leader = changed
                return changed
            self._leader = None
            found = yield from self._queue.first()
            if found.pairs:
                self._leader = found.pairs[0]
                return self._leader
            yield from wait_for_event(self._queue.prefix, self._queue.end, found.revision + 1, "delete")

    def _next_value(self) -> Flow[KeyValue | None]:
        """Return the pair with the leader's next value, or None if it no longer leads."""
        if self._leader is None:
            return None
        event: WatchEvent = yield Await(self._leader.key, b"", self._leader.mod_revision + 1)
        return event.pair if event.kind == "put" else None


class LeasedPlace(Generic[L]):
    """A place in a queue that is held with a lease of its own: the state of a lock or a leadership."""

    def __init__(self, place: QueuePlace) -> None:
        self._place = place
        self._lease: L | None = None

    @property
    def token(self) -> int:
        """The fencing token. Each later holder has a larger one; 0 while nothing is held."""
        return self._place.token

    @property
    def key(self) -> bytes:
        """The key of the holder."""
        return self._place.key

    @property
    def lost(self) -> bool:
        """Whether nothing is held, or the lease may have expired."""
        return not self._place.token or self._lease is None or self._lease.lost.is_set()

    @property
    def lease(self) -> L:
        """The lease of the holder. Its event `lost` can be waited for.

        Raises:
            LeaseLost: nothing is held.
        """
        if self._lease is None:
            raise LeaseLost("nothing is held")
        return self._lease

    def check(self) -> None:
        """Raise `LeaseLost` unless it is certainly held.

        Raises:
            LeaseLost: nothing is held, or the lease may have expired.
        """
        self.lease.check()

    def held(self) -> Condition:
        """Return the condition for a transaction that must only succeed while this is held."""
        return self._place.held()
