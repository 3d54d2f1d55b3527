"""Software transactional memory: all reads are of one revision, and all writes are sent in one transaction at the end.

Invariant: an attempt is committed only if no key that it read has changed since the revision of its reads. With
`serializable_snapshot` no key that it writes has a later value either.
"""

import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Literal, get_args

from actd import calls
from actd._driver import Asyncio, Blocking, run, shared
from actd.aio import AsyncClient
from actd.calls import Key, as_bytes
from actd.client import Client
from actd.errors import ActdError
from actd.recipes._recipe import Recipe
from actd.results import KeyValue
from actd.txn import Delete, Operation, Put, TxnParts, mod_revision

Isolation = Literal["serializable_snapshot", "serializable"]
"""`serializable`: keys that were read must be unchanged at the commit. `serializable_snapshot`: written keys too."""


class _Memory[AnyClient: Client | AsyncClient](Recipe[AnyClient]):
    """The reads and writes of one run of the user's function."""

    def __init__(self, client: AnyClient, isolation: Isolation) -> None:
        super().__init__(client)
        if isolation not in get_args(Isolation):
            raise ValueError(f"isolation must be one of {', '.join(get_args(Isolation))}, not {isolation!r}")
        self._isolation = isolation
        self._revision = 0
        """The revision of all reads; 0 before the first read."""
        self._read: dict[bytes, KeyValue | None] = {}
        self._writes: dict[bytes, bytes | None] = {}

    @shared
    async def get(self, key: Key) -> bytes | None:
        """Return the value of `key` in this transaction, or None."""
        key = as_bytes(key)
        if key in self._writes:
            return self._writes[key]
        while key not in self._read:
            asked = self._revision
            found = await self._driver.call(calls.range_(key, revision=asked))
            self._revision = self._revision or found.revision
            if asked or found.revision == self._revision:  # of concurrent first reads, one fixes the revision
                self._read[key] = found.pairs[0] if found.pairs else None
        pair = self._read[key]
        return pair.value if pair is not None else None

    def put(self, key: Key, value: Key) -> None:
        """Write `key` at the commit."""
        self._writes[as_bytes(key)] = as_bytes(value, "value")

    def delete(self, key: Key) -> None:
        """Delete `key` at the commit."""
        self._writes[as_bytes(key)] = None

    async def _commit(self) -> bool:
        """Return False after a conflict."""
        unchanged = [mod_revision(key) == (pair.mod_revision if pair else 0) for key, pair in self._read.items()]
        if self._isolation == "serializable_snapshot" and self._revision:
            unread = [key for key in self._writes if key not in self._read]
            unchanged += [mod_revision(key) < self._revision + 1 for key in unread]
        writes: list[Operation] = [
            Delete(key) if value is None else Put(key, value) for key, value in self._writes.items()
        ]
        parts = TxnParts()
        parts.add(tuple(unchanged), tuple(writes), ())
        # Writes are not repeatable: a second copy would fail because of the changes of the first.
        return (await self._driver.call(parts.call()._replace(repeatable=not writes))).succeeded


class Memory(_Memory[Client], Blocking):
    """The keys that a function passed to `transact` reads and writes."""


class AsyncMemory(_Memory[AsyncClient], Asyncio):
    """The keys that a function passed to `transact_async` reads and writes."""


class _Stopped(Exception):
    """Carries a `StopIteration` of the user's function, which a coroutine would turn into a `RuntimeError`."""


async def _transact[AnyMemory: "_Memory[Any]", T](
    make_memory: Callable[[], AnyMemory], function: Callable[[AnyMemory], Awaitable[T]], attempts_max: int
) -> T:
    for _ in range(attempts_max):
        memory = make_memory()
        result = await function(memory)
        if await memory._commit():
            return result
    raise ActdError(f"all {attempts_max} attempts had conflicts with other clients", retryable=True)


def transact[T](
    client: Client,
    function: Callable[[Memory], T],
    *,
    isolation: Isolation = "serializable_snapshot",
    attempts_max: int = 100,
) -> T:
    """Run `function` as a transaction and return its result. After a conflict, run it again.

    Raises:
        ActdError: each attempt had a conflict (`retryable`), or the outcome is unknown (`outcome_unknown`).
    """

    if inspect.iscoroutinefunction(function):
        raise TypeError("an async function needs transact_async")

    async def attempt(memory: Memory) -> T:
        try:
            return function(memory)
        except StopIteration as error:
            raise _Stopped(error) from None

    try:
        return run(_transact(lambda: Memory(client, isolation), attempt, attempts_max))
    except _Stopped as stopped:
        (error,) = stopped.args
    raise error


async def transact_async[T](
    client: AsyncClient,
    function: Callable[[AsyncMemory], Awaitable[T]],
    *,
    isolation: Isolation = "serializable_snapshot",
    attempts_max: int = 100,
) -> T:
    """`transact` for asyncio."""
    return await _transact(lambda: AsyncMemory(client, isolation), function, attempts_max)
