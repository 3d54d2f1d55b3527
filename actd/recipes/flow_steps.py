"""The parts that all recipes share, without threads or an event loop.

A recipe is a generator, called a flow. It yields the next step, `Ask` or `Await`, and receives the outcome.
`blocking_wrappers` and `asyncio_wrappers` run the flows with their clients.

Invariant: a repeated request does no harm. Writes depend on the create revision of their key; a request that cannot be
protected in this way is sent only once.
"""

from collections.abc import Generator
from typing import Any, NamedTuple, TypeVar

from actd.calls import Call
from actd.errors import ActdError, WatchCompacted
from actd.results import TxnResult
from actd.streams.watch_events_and_resume import Filter
from actd.txn import Condition, Operation, TxnParts

T = TypeVar("T")


class Ask(NamedTuple):
    """Send a call. The outcome is its result."""

    call: Call[Any]


class Await(NamedTuple):
    """Wait for an event in a range. The outcome is the event."""

    key: bytes
    range_end: bytes
    start_revision: int
    without: Filter | None = None


Flow = Generator[Ask | Await, Any, T]


class NotHeld(ActdError):
    """The lock or the place in the queue was lost, or never held."""


def ask(call: Call[T]) -> Flow[T]:
    """Send a call and return its result."""
    result: T = yield Ask(call)
    return result


def ask_txn(
    *conditions: Condition, then: tuple[Operation, ...], otherwise: tuple[Operation, ...] = ()
) -> Flow[TxnResult]:
    """Send a transaction that does no harm when it is executed twice, and return its result."""
    parts = TxnParts()
    parts.add(conditions, then, otherwise)
    return (yield from ask(parts.call()._replace(repeatable=True)))


def wait_for_event(key: bytes, range_end: bytes, start_revision: int, without: Filter | None = None) -> Flow[bool]:
    """Wait for an event in a range.

    Return False if events were compacted, so that the caller must read the current state.
    """
    try:
        yield Await(key, range_end, start_revision, without)
    except WatchCompacted:
        return False
    return True
