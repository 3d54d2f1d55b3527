"""Software transactional memory: all reads are of one revision, and all writes are sent in one transaction at the end.

Invariant: an attempt is committed only if no key that it read has changed since the revision of its reads. With
`serializable_snapshot` the same holds for the keys that it writes.
"""

from collections.abc import Awaitable, Callable
from typing import Final, Literal, TypeVar

from actd import calls
from actd.asyncio_client import AsyncClient
from actd.blocking_client import Client
from actd.calls import Call, Key, as_bytes
from actd.errors import ActdError
from actd.results import KeyValue, RangeResult, TxnResult
from actd.txn import Delete, Operation, Put, TxnParts, mod_revision

T = TypeVar("T")
Isolation = Literal["serializable_snapshot", "serializable"]
"""`serializable`: keys that were read must be unchanged at the commit. `serializable_snapshot`: written keys too."""


class Attempt:
    """One run of the user's function."""

    def __init__(self, isolation: Isolation) -> None:
        self.revision = 0
        """The revision of all reads; 0 before the first read."""
        self._isolation: Final = isolation
        self._read: dict[bytes, KeyValue | None] = {}
        self._writes: dict[bytes, bytes | None] = {}

    def known(self, key: Key) -> tuple[bool, bytes | None]:
        """Return whether the value of `key` is known without a read, and the value."""
        name = as_bytes(key)
        if name in self._writes:
            return True, self._writes[name]
        if name in self._read:
            pair = self._read[name]
            return True, pair.value if pair is not None else None
        return False, None

    def read_call(self, key: Key) -> Call[RangeResult]:
        """Return the call that reads `key` at this attempt's revision."""
        return calls.range_(key, revision=self.revision)

    def record_read(self, key: Key, found: RangeResult) -> bytes | None:
        """Record the result of a read and return the value."""
        if not self.revision:
            self.revision = found.revision
        pair = self._read[as_bytes(key)] = found.pairs[0] if found.pairs else None
        return pair.value if pair is not None else None

    def put(self, key: Key, value: Key) -> None:
        """Write `key` at the commit."""
        self._writes[as_bytes(key)] = as_bytes(value)

    def delete(self, key: Key) -> None:
        """Delete `key` at the commit."""
        self._writes[as_bytes(key)] = None

    def commit_call(self) -> Call[TxnResult]:
        """Return the transaction.

        It is not repeatable: a second copy would fail because of the changes of the first.
        """
        unchanged = [mod_revision(key) == (pair.mod_revision if pair else 0) for key, pair in self._read.items()]
        if self._isolation == "serializable_snapshot" and self.revision:
            unread = [key for key in self._writes if key not in self._read]
            unchanged += [mod_revision(key) < self.revision + 1 for key in unread]
        writes: list[Operation] = [
            Delete(key) if value is None else Put(key, value) for key, value in self._writes.items()
        ]
        parts = TxnParts()
        parts.add(tuple(unchanged), tuple(writes), ())
        call = parts.call()
        return call if writes else call._replace(repeatable=True)


class Memory:
    """The keys that a function passed to `transact` reads and writes."""

    def __init__(self, client: Client, attempt: Attempt) -> None:
        self._client = client
        self._attempt = attempt

    def get(self, key: Key) -> bytes | None:
        """Return the value of `key` in this transaction, or None."""
        known, value = self._attempt.known(key)
        if known:
            return value
        return self._attempt.record_read(key, self._client.submit(self._attempt.read_call(key)).result())

    def put(self, key: Key, value: Key) -> None:
        """Write `key`."""
        self._attempt.put(key, value)

    def delete(self, key: Key) -> None:
        """Delete `key`."""
        self._attempt.delete(key)


def transact(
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
    for _ in range(attempts_max):
        attempt = Attempt(isolation)
        result = function(Memory(client, attempt))
        if client.submit(attempt.commit_call()).result().succeeded:
            return result
    raise ActdError(f"all {attempts_max} attempts had conflicts with other clients", retryable=True)


class AsyncMemory:
    """The keys that a function passed to `transact_async` reads and writes."""

    def __init__(self, client: AsyncClient, attempt: Attempt) -> None:
        self._client = client
        self._attempt = attempt

    async def get(self, key: Key) -> bytes | None:
        """Return the value of `key` in this transaction, or None."""
        known, value = self._attempt.known(key)
        return (
            value if known else self._attempt.record_read(key, await self._client.submit(self._attempt.read_call(key)))
        )

    def put(self, key: Key, value: Key) -> None:
        """Write `key`."""
        self._attempt.put(key, value)

    def delete(self, key: Key) -> None:
        """Delete `key`."""
        self._attempt.delete(key)


async def transact_async(
    client: AsyncClient,
    function: Callable[[AsyncMemory], Awaitable[T]],
    *,
    isolation: Isolation = "serializable_snapshot",
    attempts_max: int = 100,
) -> T:
    """Run `function` as a transaction and return its result. After a conflict, run it again."""
    for _ in range(attempts_max):
        attempt = Attempt(isolation)
        result = await function(AsyncMemory(client, attempt))
        if (await client.submit(attempt.commit_call())).succeeded:
            return result
    raise ActdError(f"all {attempts_max} attempts had conflicts with other clients", retryable=True)
