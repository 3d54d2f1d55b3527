"""Barriers and queues. No IO.

Invariants: clients pass a double barrier only when all of the round have entered, and leave it only when all have left
or lost their leases. Each element of a queue goes to at most one consumer.
"""

from typing import Any, Final, NamedTuple

from actd import calls
from actd.calls import Key, as_bytes, prefix_end
from actd.errors import ActdError, WatchCompacted
from actd.recipes.flow_steps import Ask, Await, Flow, NotHeld, ask, ask_txn, wait_for_event
from actd.recipes.locks_and_elections import LockQueue
from actd.results import KeyValue, RangeResult
from actd.txn import Delete, Operation, Put, TxnParts, create_revision, mod_revision


class BarrierKey:
    """A barrier: clients wait while the key exists."""

    def __init__(self, name: Key) -> None:
        self.key: Final = as_bytes(name)

    def hold(self, lease: int = 0) -> Flow[bool]:
        """Close the barrier. Return False if it was already closed.

        With a lease, the barrier opens when the lease ends.
        """
        done = yield from ask_txn(create_revision(self.key) == 0, then=(Put(self.key, lease=lease),))
        return done.succeeded

    def release(self) -> Flow[bool]:
        """Open the barrier. Return False if it was already open."""
        gone = yield from ask(calls.delete(self.key)._replace(repeatable=True))
        return bool(gone.deleted)

    def wait(self) -> Flow[int]:
        """Return once the barrier is open, with a revision at which it was open."""
        while True:
            found = yield from ask(calls.range_(self.key))
            if not found.pairs:
                return found.revision
            yield from wait_for_event(self.key, b"", found.revision + 1, "put")


class DoubleBarrierRound:
    """One client's part in a round of `count` clients. The object can be reused for later rounds.

    The key `name/ready` contains the create revision of the last client of the latest complete round. Later clients
    belong to the next round.
    """

    def __init__(self, name: Key, count: int) -> None:
        if count < 1:
            raise ValueError("count must be at least 1")
        self._everything = as_bytes(name) + b"/"
        self._ready = as_bytes(name) + b"/ready"
        self._queue = LockQueue(as_bytes(name) + b"/waiters")
        self._count = count
        self._created = 0
        self._until = 0
        """The create revision of the last client of this round."""
        self._lease = 0

    def enter(self, lease: int) -> Flow[None]:
        """Return once `count` clients have entered.

        Raises:
            NotHeld: the lease ended while waiting.
        """
        self._lease = lease
        self._created = (yield from self._queue.join_queue(lease)).create_revision
        try:
            while not (yield from self._has_met()):
                pass
        except ActdError:
            yield from self._queue.leave(lease, self._created)
            raise

    def _has_met(self) -> Flow[bool]:
        ready, waiting, revision = yield from self._read_state()
        last = int(ready.value) if ready else 0
        if self._created <= last:
            self._until = last
            return True
        ours = [pair.create_revision for pair in waiting if pair.create_revision > last]
        if self._created not in ours:
            raise NotHeld("the lease ended while waiting")
        if len(ours) < self._count:
            yield from wait_for_event(self._everything, prefix_end(self._everything), revision + 1)
            return False
        until = ours[self._count - 1]
        unchanged = mod_revision(self._ready) == (ready.mod_revision if ready else 0)
        yield from ask_txn(unchanged, then=(Put(self._ready, str(until)),))
        return False

    def _read_state(self) -> Flow[tuple[KeyValue | None, tuple[KeyValue, ...], int]]:
        """Return the ready key, the waiting clients in the order of their arrival, and the revision of both."""
        waiters = calls.range_body(
            self._queue.prefix, self._queue.end, keys_only=True, order="ascend", sort_by="create"
        )
        both = Operation(1, calls.range_body(self._ready)), Operation(1, waiters)
        done = yield from ask_txn(then=both)
        ready, waiting = done.results
        assert isinstance(ready, RangeResult), "the first operation reads"
        assert isinstance(waiting, RangeResult), "the second operation reads"
        return (ready.pairs[0] if ready.pairs else None), waiting.pairs, done.revision

    def leave(self) -> Flow[None]:
        """Return once all clients of the round have left or lost their leases."""
        yield from self._queue.leave(self._lease, self._created)
        yield from self._queue.await_free_place(self._until + 1, 1)


class Taken(NamedTuple):
    """An element taken from a queue."""

    value: bytes
    priority: int
    enqueued_at: int
    """The revision at which it was added."""


class Elements:
    """The elements of a queue: the smallest priority first, and the oldest first within a priority."""

    def __init__(self, name: Key) -> None:
        self._prefix: Final = as_bytes(name) + b"/"
        self._end: Final = prefix_end(self._prefix)

    def enqueue(self, value: Key, unique: str, priority: int, lease: int = 0) -> Flow[int]:
        """Add an element with a key that ends with `unique`. Return its revision."""
        if not 0 <= priority <= 0xFFFF:
            raise ValueError("a priority is between 0 and 65535")
        key = self._prefix + f"{priority:04x}/{unique}".encode()
        done = yield from ask_txn(
            create_revision(key) == 0,
            then=(Put(key, value, lease=lease),),
            otherwise=(Operation(1, calls.range_body(key)),),
        )
        if done.succeeded:
            return done.revision
        # An earlier copy of the request has added it. If it was taken meanwhile, its revision is unknown.
        found = done.results[0]
        assert isinstance(found, RangeResult), "the else branch reads"
        return found.pairs[0].create_revision if found.pairs else done.revision

    def try_dequeue(self) -> Flow[Taken | int]:
        """Take the first element. If there is none, return the revision of the empty queue.

        Raises:
            ActdError: with `outcome_unknown`, an element may have been taken and lost.
        """
        while True:
            found = yield from ask(calls.range_(self._prefix, self._end, limit=1))
            if not found.pairs:
                return found.revision
            pair = yield from self._oldest_of(found.pairs[0])
            parts = TxnParts()
            parts.add((mod_revision(pair.key) == pair.mod_revision,), (Delete(pair.key),), ())
            # Sent only once: a second copy could not tell that the first one took the element.
            done: Any = yield Ask(parts.call())
            if done.succeeded:
                priority = int(pair.key[len(self._prefix) : len(self._prefix) + 4], 16)
                return Taken(pair.value, priority, pair.create_revision)

    def _oldest_of(self, pair: KeyValue) -> Flow[KeyValue]:
        """Return the oldest element with the priority of `pair`."""
        rank = pair.key[: len(self._prefix) + 5]
        found = yield from ask(calls.range_(rank, prefix_end(rank), limit=1, order="ascend", sort_by="create"))
        return found.pairs[0] if found.pairs else pair

    def dequeue(self) -> Flow[Taken]:
        """Wait for an element and take it."""
        while True:
            taken = yield from self.try_dequeue()
            if isinstance(taken, Taken):
                return taken
            try:
                yield Await(self._prefix, self._end, taken + 1, "delete")
            except WatchCompacted:
                continue
