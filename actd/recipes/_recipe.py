"""What all recipes share: their client, transactions that can be repeated, and waiting for other clients.

Invariant: a repeated request does no harm. Writes depend on the create revision of their key; a request that cannot be
protected in this way is sent only once.
"""

import time

from actd._driver import Blocking, Driver
from actd._streams import Reader
from actd.aio import AsyncClient
from actd.calls import Call, Key, as_bytes, range_
from actd.client import Client
from actd.errors import ActdError, CallTimedOut, Unavailable, WatchCompacted
from actd.leases import BaseLease
from actd.results import RangeResult, TxnResult, WatchEvent, printable
from actd.txn import Condition, Operation, TxnParts
from actd.watch import Filter, WatchQueue


class NotHeld(ActdError):
    """The lock or the place in the queue was lost, or never held."""


class Recipe[AnyClient: Client | AsyncClient]:
    """Base class of the recipes."""

    def __init__(self, client: AnyClient, name: Key = b"") -> None:
        if isinstance(self, Blocking) != isinstance(client, Blocking):
            raise TypeError(f"{type(self).__name__} does not work with {type(client).__name__}")
        self._client = client
        self._driver: Driver = client._driver
        self._name = as_bytes(name, "name")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({printable(self._name)!r}{self._state()})"

    def _state(self) -> str:
        """Return what `repr` shows after the name."""
        return ""


async def repeatable_txn(
    driver: Driver, *conditions: Condition, then: tuple[Operation, ...], otherwise: tuple[Operation, ...] = ()
) -> TxnResult:
    """Send a transaction that does no harm when it is executed twice, and return its result."""
    parts = TxnParts()
    parts.add(conditions, then, otherwise)
    return await driver.call(parts.call()._replace(repeatable=True))


async def read(driver: Driver, call: Call[RangeResult]) -> RangeResult:
    """Return what a waiting recipe reads. An outage raises `Unavailable`, and so never looks like the wait's end."""
    try:
        return await driver.call(call)
    except CallTimedOut as error:
        raise Unavailable(str(error), retryable=True) from error


class Waiter:
    """Waits for other clients: for `timeout_s` in all, and while `lease` is held. Calls have their own timeouts."""

    def __init__(self, driver: Driver, timeout_s: float | None, lease: BaseLease | None = None) -> None:
        self._driver = driver
        self._until = None if timeout_s is None else time.monotonic() + timeout_s
        self._lease = lease

    async def event(
        self, key: bytes, range_end: bytes, start_revision: int, without: Filter | None = None
    ) -> WatchEvent | None:
        """Return the first event in a range, or None if events were compacted: the caller reads the current state.

        Raises:
            CallTimedOut: the time is over.
            Unavailable: it is over, and the cluster does not answer, so there may have been events.
            LeaseLost: the lease is lost.
        """
        lease = self._lease
        queue = WatchQueue(key, range_end, start_revision=start_revision, without=without)
        reader = Reader(self._driver, queue, changed=lease._changed if lease else None)
        try:
            left_s = None if self._until is None else max(0.0, self._until - time.monotonic())
            await reader._wait(lambda: queue.items or (lease and lease.lost.is_set()), left_s)
            event = reader._pop()
        except WatchCompacted:
            return None
        finally:
            await reader._exit()
        if event is not None:
            return event
        if lease is not None:
            lease.check()
        await read(self._driver, range_(key, count_only=True))
        raise CallTimedOut("timed out waiting for other clients", retryable=True)
