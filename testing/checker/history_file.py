"""The recorded operations of clients, and their file format.

Independent of simulator, client library and store. A history file has one JSON object on each line: the first one is a
header, each of the others is an operation, in any order:

    {"history": 1, "unit": "us", "leases": []}
    {"client": "c1", "call": "put", "request": {"key": "a", "value": "1"}, "invoked": 10, "returned": 14,
     "outcome": "ok", "answer": {"header": {"revision": 2}}}
    {"client": "c2", "call": "put", "request": {"key": "a", "value": "2"}, "invoked": 11, "returned": 5011,
     "outcome": "unknown"}
    {"client": "c3", "call": "range", "request": {"key": "a", "revision": 9}, "invoked": 12, "returned": 13,
     "outcome": "failed", "error": "FUTURE_REVISION"}

Requests and responses are etcd's messages in the format of `testing.checker.messages_as_dicts`. Invariants: all times
in a file come from one monotonic clock. An `ok` operation has its complete response. A `failed` one has no effect and
never will. All others are `unknown`: they can take effect at any time after `invoked`, whatever `returned` is.
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, TextIO

from google.protobuf.message import Message

from protocol.errors import WIRE_ERRORS, ErrorCode
from testing.checker.messages_as_dicts import ANSWERS, CALLS, REQUESTS, MessageDict, message_from_dict, message_to_dict

FORMAT_VERSION: Final = 1


class InvalidHistory(ValueError):
    """The history is malformed or contradicts itself."""


class Outcome(StrEnum):
    """The outcome of an operation."""

    OK = "ok"
    FAILED = "failed"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Operation:
    """One call. Times are in the history's unit; `returned` is None if the client did not wait for the end."""

    client: str
    call: str
    request: MessageDict
    invoked: int
    returned: int | None
    outcome: Outcome
    answer: MessageDict = field(default_factory=dict)
    error: str = ""
    """Name of an `ErrorCode`, or any other text, which has no meaning for the checker."""
    server: str = ""
    """The process that responded, for example `n1/3` with a number for each start; its revisions never decrease."""
    tag: str = ""
    """Distinguishes operations with equal requests in a committed log; "" if requests are unique."""

    def to_json(self) -> str:
        """Return the operation as one line without a newline."""
        fields: MessageDict = {
            "client": self.client,
            "call": self.call,
            "request": self.request,
            "invoked": self.invoked,
        }
        fields |= {"returned": self.returned, "outcome": self.outcome.value}
        for name in ("answer", "error", "server", "tag"):
            value = getattr(self, name)
            if value:
                fields[name] = value
        return json.dumps(fields, separators=(",", ":"))

    @classmethod
    def from_plain(cls, fields: MessageDict) -> Operation:
        """Return the operation from the fields of a line.

        Raises:
            InvalidHistory: a field is missing, unknown or invalid.
        """
        try:
            values: dict[str, Any] = {**fields, "outcome": Outcome(fields["outcome"])}
            operation = cls(**values)
            _check_types(operation)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise InvalidHistory(f"not an operation: {error!r} in {str(fields)[:200]}") from error
        _check(operation)
        return operation


@dataclass
class History:
    """Operations with their common properties."""

    operations: list[Operation] = field(default_factory=list)
    unit: str = "us"
    """Unit of all times, for reports: ns, us, ms or steps."""
    leases: frozenset[int] = frozenset()
    """Leases that exist during the whole history; a put with any other lease fails."""


def answered(
    client: str,
    request: Message,
    response: Message,
    invoked: int,
    returned: int,
    *,
    server: str = "",
    tag: str = "",
) -> Operation:
    call = CALLS[type(request)]
    plain, answer = message_to_dict(request), message_to_dict(response)
    return Operation(client, call, plain, invoked, returned, Outcome.OK, answer, server=server, tag=tag)


def refused(
    client: str,
    request: Message,
    code: ErrorCode,
    invoked: int,
    returned: int,
    *,
    server: str = "",
    tag: str = "",
) -> Operation:
    """Return a call that ended with an error; the error code determines whether the outcome is known."""
    outcome = Outcome.UNKNOWN if WIRE_ERRORS[code].outcome_unknown else Outcome.FAILED
    call = CALLS[type(request)]
    return Operation(
        client, call, message_to_dict(request), invoked, returned, outcome, error=code.name, server=server, tag=tag
    )


def lost(
    client: str, request: Message, invoked: int, returned: int | None, *, why: str = "", tag: str = ""
) -> Operation:
    """Return a call without a known outcome; `returned` is the time when the client gave up."""
    call = CALLS[type(request)]
    return Operation(client, call, message_to_dict(request), invoked, returned, Outcome.UNKNOWN, error=why, tag=tag)


def code_of(text: str) -> ErrorCode | None:
    """Return the code for the error text of an etcd or actd server; None for other texts: the outcome is unknown."""
    return _CODES_BY_TEXT.get(text)


_CODES_BY_TEXT: Final = {error.text: code for code, error in reversed(WIRE_ERRORS.items())}


def write_history(file: TextIO, history: History) -> None:
    file.write(header_line(history.unit, history.leases))
    for operation in history.operations:
        file.write(operation.to_json() + "\n")


def header_line(unit: str = "us", leases: Iterable[int] = ()) -> str:
    """Return the first line of a history file with its newline, for programs that append operations."""
    return json.dumps({"history": FORMAT_VERSION, "unit": unit, "leases": sorted(leases)}) + "\n"


def read_history_file(path: Path) -> History:
    """Return the history in a file.

    Raises:
        InvalidHistory: see `read_history`.
        OSError: the file cannot be read.
    """
    with path.open(encoding="utf-8") as lines:
        return read_history(lines)


def read_history(lines: Iterable[str]) -> History:
    """Return the history from the lines of a file.

    Raises:
        InvalidHistory: the lines are not a valid history; the text contains the line number.
    """
    rows = _rows(lines)
    _, head = next(rows, (0, {}))
    if head.get("history") != FORMAT_VERSION:
        raise InvalidHistory(f'line 1: a history begins with {{"history": {FORMAT_VERSION}}}')
    history = History(unit=str(head.get("unit", "us")), leases=frozenset(head.get("leases", ())))
    for number, fields in rows:
        try:
            history.operations.append(Operation.from_plain(fields))
        except InvalidHistory as error:
            raise InvalidHistory(f"line {number}: {error}") from error
    return history


def _rows(lines: Iterable[str]) -> Iterator[tuple[int, MessageDict]]:
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            row: Any = json.loads(line)
        except ValueError as error:
            raise InvalidHistory(f"line {number}: not JSON: {error}") from error
        if not isinstance(row, dict):
            raise InvalidHistory(f"line {number}: not a JSON object")
        yield number, row


def _check_types(operation: Operation) -> None:
    for name in ("client", "call", "error", "server", "tag"):
        if not isinstance(getattr(operation, name), str):
            raise TypeError(f"{name} is not a string")
    if not isinstance(operation.invoked, int) or not isinstance(operation.returned, int | None):
        raise TypeError("a time is not an integer")
    message_from_dict(REQUESTS[operation.call], operation.request)
    message_from_dict(ANSWERS[operation.call], operation.answer)


def _check(operation: Operation) -> None:
    if operation.returned is not None and operation.returned < operation.invoked:
        raise InvalidHistory(f"returned at {operation.returned}, before it was invoked at {operation.invoked}")
    if operation.outcome == Outcome.OK:
        if operation.returned is None:
            raise InvalidHistory("a successful operation needs `returned`")
        if operation.answer.get("header", {}).get("revision", 0) < 1:
            raise InvalidHistory("a successful operation needs a header with a positive revision")
    elif operation.answer:
        raise InvalidHistory(f"the outcome {operation.outcome} does not allow an answer")
