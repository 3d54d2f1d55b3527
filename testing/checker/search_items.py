"""Operations as items of the search: each has a role, a time interval and, if known, a revision.

The revision in a response's header is the revision at which the operation took effect. Therefore a successful write is
the only writer of its revision.

Roles:
    WRITER: made the revision `revision`.
    READER: changed nothing; its response is from the revision `revision`.
    COMPACTOR: compacted at the revision `revision`.
    REFUSED: failed with an error that depends on the state of the store.
    UNKNOWN_WRITE: a write of unknown outcome.
    UNKNOWN_COMPACTION: a compaction of unknown outcome.

Operations that certainly had no effect, and reads of unknown outcome, are left out. A serializable read may be stale
but must be correct: it is a READER that can have read at any time before it returned.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from protocol.errors import ErrorCode
from testing.checker.history_file import History, Operation, Outcome
from testing.checker.kv_model import branch_of, operation_of
from testing.checker.messages_as_dicts import MessageDict

BEGINNING: Final = -(1 << 62)
"""Earlier than every time in a history."""
END: Final = 1 << 62
"""Later than every time in a history."""

STATE_ERRORS: Final = {
    code.name: code
    for code in (
        ErrorCode.KEY_NOT_FOUND,
        ErrorCode.LEASE_NOT_FOUND,
        ErrorCode.COMPACTED,
        ErrorCode.FUTURE_REVISION,
    )
}
"""Errors that depend on the store: the model must return the same error between invocation and return."""


class Role(IntEnum):
    """The role of an operation in the search; see the module's docstring."""

    WRITER = 0
    READER = 1
    COMPACTOR = 2
    REFUSED = 3
    UNKNOWN_WRITE = 4
    UNKNOWN_COMPACTION = 5


@dataclass(slots=True)
class Item:
    """One operation with its role. `number` is its index in the history."""

    number: int
    role: Role
    call: str
    request: MessageDict
    invoked: int
    returned: int
    """`END` if a linearization need not contain the operation."""
    revision: int = 0
    answer: MessageDict = field(default_factory=dict)
    """The response without the top-level header."""
    is_answer_known: bool = True
    """Whether the response must match the model; otherwise a writer only has to change something."""
    error: ErrorCode = ErrorCode.OK
    requested_revision: int = 0
    """The revision that a refused range read or a compaction requests."""
    gave_up_at: int = 0
    """For an UNKNOWN_WRITE: the time when the client gave up; the search tries the latest ones first."""

    @property
    def required(self) -> bool:
        """Whether every linearization must contain the item."""
        return self.returned != END


@dataclass
class Problem:
    """The input of a search: items, and what is known about the store."""

    items: list[Item]
    leases: frozenset[int] = frozenset()
    feed: Mapping[int, Mapping[str, str | None]] | None = None
    """The changes of every revision, if known; see `testing.checker.revision_feed`."""


def problem_of(history: History, feed: Mapping[int, Mapping[str, str | None]] | None = None) -> Problem:
    """Return the search problem for a history; `feed` has the changes of every revision, if known."""
    return Problem(list(items_of(history.operations)), history.leases, feed)


def items_of(operations: Iterable[Operation]) -> Iterator[Item]:
    for number, operation in enumerate(operations):
        item = item_of(number, operation)
        if item is not None:
            yield item


def item_of(number: int, operation: Operation) -> Item | None:
    """Return the item for an operation, or None if the operation gives no information."""
    if operation.outcome == Outcome.OK:
        return _answered(number, operation)
    if operation.outcome == Outcome.UNKNOWN:
        return _unknown(number, operation)
    error = STATE_ERRORS.get(operation.error)
    serializable = is_serializable(operation)
    if error is None or (serializable and operation.call == "txn"):
        return None
    assert operation.returned is not None, "a refused operation has `returned`"
    invoked = BEGINNING if serializable else operation.invoked
    item = Item(number, Role.REFUSED, operation.call, operation.request, invoked, operation.returned, error=error)
    item.requested_revision = operation.request.get("revision", 0)
    return item


def _answered(number: int, operation: Operation) -> Item:
    answer = {name: value for name, value in operation.answer.items() if name != "header"}
    invoked = BEGINNING if is_serializable(operation) else operation.invoked
    assert operation.returned is not None, "a successful operation has `returned`"
    revision = operation.answer["header"]["revision"]
    role = Role.READER
    if operation.call == "compact":
        role = Role.COMPACTOR
    elif is_effective(operation.call, answer):
        role = Role.WRITER
    item = Item(number, role, operation.call, operation.request, invoked, operation.returned, revision, answer)
    item.requested_revision = operation.request.get("revision", 0)
    return item


def _unknown(number: int, operation: Operation) -> Item | None:
    if operation.call == "range" or (operation.call == "txn" and not may_write(operation.request)):
        return None
    role = Role.UNKNOWN_COMPACTION if operation.call == "compact" else Role.UNKNOWN_WRITE
    item = Item(number, role, operation.call, operation.request, operation.invoked, END)
    item.requested_revision = operation.request.get("revision", 0)
    item.gave_up_at = operation.invoked if operation.returned is None else operation.returned
    return item


def is_effective(call: str, answer: MessageDict) -> bool:
    """Return whether the response means that the call made a revision."""
    if call == "put":
        return True
    if call == "delete":
        return bool(answer.get("deleted"))
    if call != "txn":
        return False
    for response in answer.get("responses", ()):
        if "response_put" in response or response.get("response_delete_range", {}).get("deleted"):
            return True
        if is_effective("txn", response.get("response_txn", {})):
            return True
    return False


def is_serializable(operation: Operation) -> bool:
    """Return whether a read is serializable; a txn is if all its operations are serializable range reads."""
    if operation.call == "range":
        return bool(operation.request.get("serializable"))
    if operation.call != "txn" or may_write(operation.request):
        return False
    ranges = [inner for name, inner in operations_of(operation.request) if name == "request_range"]
    return all(inner.get("serializable") for inner in ranges)


def may_write(request: MessageDict) -> bool:
    """Return whether any branch of a txn has a put or a delete."""
    return any(name in ("request_put", "request_delete_range") for name, _ in operations_of(request))


def operations_of(request: MessageDict) -> Iterator[tuple[str, MessageDict]]:
    """Yield all operations of both branches of a txn, including those of nested txns."""
    for succeeded in (True, False):
        for operation in branch_of(request, succeeded):
            if operation:
                name, inner = operation_of(operation)
                if name == "request_txn":
                    yield from operations_of(inner)
                else:
                    yield name, inner


def may_put(item: Item, key: str, value: str | None = None) -> bool:
    """Return whether any branch of a write puts `key`, with `value` if it is given."""
    puts = [("request_put", item.request)] if item.call == "put" else []
    if item.call == "txn":
        puts = [(name, inner) for name, inner in operations_of(item.request) if name == "request_put"]
    return any(
        put.get("key") == key and (value is None or put.get("ignore_value") or put.get("value", "") == value)
        for _, put in puts
    )
