"""Transactions: conditions, operations and two branches.

`client.txn().if_(version("k") == 0).then(Put("k", "v")).else_(Get("k")).commit()`
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn, Unpack

from actd import calls, protobuf
from actd.calls import Call, Key, LeaseLike, RangeOptions, as_bytes, as_int, lease_id
from actd.results import TxnResult
from protocol import rpcs
from protocol.varint import varint

_EQUAL, _GREATER, _LESS, _NOT_EQUAL = range(4)
_TARGETS = {"version": (0, 4), "create_revision": (1, 5), "mod_revision": (2, 6), "value": (3, 7), "lease": (4, 8)}


class _Unevaluated:
    """Something that only the server can evaluate.

    Its truth raises `TypeError`. Otherwise `a and b` would be `b`, and a transaction would run without `a`.
    """

    def __bool__(self) -> NoReturn:
        raise TypeError(
            f"a {type(self).__name__} has no truth value: pass conditions as in if_(a, b), and test the result of "
            "commit()"
        )


@dataclass(frozen=True)
class Condition(_Unevaluated):
    """One encoded comparison, for `Txn.if_`. It cannot be used with `and`, `or`, `not` or `if`."""

    body: bytes


@dataclass(frozen=True, eq=False)
class Subject(_Unevaluated):
    """A property of a key, or of all keys in a range. The operators ==, !=, > and < make a `Condition`."""

    target: str
    key: bytes
    range_end: bytes = b""

    def _compare(self, result: int, operand: Any) -> Condition:
        code, number = _TARGETS[self.target]
        body = protobuf.integer(1, result) + protobuf.integer(2, code) + protobuf.blob(3, self.key)
        if self.target == "value":
            body += protobuf.message(number, as_bytes(operand, "the value to compare with"))
        else:
            operand = (
                lease_id(operand) if self.target == "lease" else as_int(operand, f"the {self.target} to compare with")
            )
            body += varint(number << 3) + varint(operand)
        return Condition(body + protobuf.blob(64, self.range_end))

    def __eq__(self, operand: object) -> Condition:  # type: ignore[override]  # returns a condition, not a bool
        return self._compare(_EQUAL, operand)

    def __ne__(self, operand: object) -> Condition:  # type: ignore[override]  # returns a condition, not a bool
        return self._compare(_NOT_EQUAL, operand)

    def __gt__(self, operand: Any) -> Condition:
        return self._compare(_GREATER, operand)

    def __lt__(self, operand: Any) -> Condition:
        return self._compare(_LESS, operand)

    __hash__ = None  # type: ignore[assignment]  # == returns a condition, so hashing is not possible


def value(key: Key, range_end: Key = b"") -> Subject:
    """Return the value of `key`, for comparisons. A missing key matches no comparison."""
    return Subject("value", as_bytes(key), as_bytes(range_end, "range_end"))


def version(key: Key, range_end: Key = b"") -> Subject:
    """Return the version of `key`: the number of writes since its creation; 0 if it does not exist."""
    return Subject("version", as_bytes(key), as_bytes(range_end, "range_end"))


def create_revision(key: Key, range_end: Key = b"") -> Subject:
    """Return the revision that created `key`; 0 if it does not exist."""
    return Subject("create_revision", as_bytes(key), as_bytes(range_end, "range_end"))


def mod_revision(key: Key, range_end: Key = b"") -> Subject:
    """Return the revision of the last write to `key`; 0 if it does not exist."""
    return Subject("mod_revision", as_bytes(key), as_bytes(range_end, "range_end"))


def lease(key: Key, range_end: Key = b"") -> Subject:
    """Return the lease of `key`; 0 if it has none."""
    return Subject("lease", as_bytes(key), as_bytes(range_end, "range_end"))


class Operation:
    """One operation of a branch. `body` is the encoded RequestOp."""

    def __init__(self, number: int, body: bytes) -> None:
        self.body = protobuf.message(number, body)


class Put(Operation):
    """Store a key and its value."""

    def __init__(self, key: Key, value: Key = b"", *, lease: LeaseLike = 0, prev_kv: bool = False) -> None:
        body = calls.put_body(key, value, lease, prev_kv=prev_kv, ignore_value=False, ignore_lease=False)
        super().__init__(2, body)


class Get(Operation):
    """Read a key or a range. Options as for `Client.range`."""

    def __init__(self, key: Key, range_end: Key = b"", **options: Unpack[RangeOptions]) -> None:
        super().__init__(1, calls.range_body(key, range_end, **options))


class Delete(Operation):
    """Delete a key or a range."""

    def __init__(self, key: Key, range_end: Key = b"", *, prev_kv: bool = False) -> None:
        super().__init__(3, calls.delete_body(key, range_end, prev_kv=prev_kv))


class Nested(Operation):
    """A transaction within the transaction."""

    def __init__(self, txn: TxnParts) -> None:
        super().__init__(4, txn.body())


class TxnParts(_Unevaluated):
    """The conditions and the two branches of a transaction."""

    def __init__(self) -> None:
        self._conditions: tuple[Condition, ...] = ()
        self._then: tuple[Operation, ...] = ()
        self._else: tuple[Operation, ...] = ()

    def add(
        self, conditions: tuple[Condition, ...], then: tuple[Operation, ...], otherwise: tuple[Operation, ...]
    ) -> None:
        """Add conditions and operations."""
        self._conditions += conditions
        self._then += then
        self._else += otherwise

    def body(self) -> bytes:
        """Return the encoded TxnRequest."""
        parts = [protobuf.message(1, condition.body) for condition in self._conditions]
        parts += [protobuf.message(2, operation.body) for operation in self._then]
        parts += [protobuf.message(3, operation.body) for operation in self._else]
        return b"".join(parts)

    def call(self, timeout_s: float | None = None) -> Call[TxnResult]:
        """Return the call. It is not repeatable, because a branch may write."""
        return Call(rpcs.TXN, self.body(), calls.read_txn, False, timeout_s)


def _all_of[R](kind: type[R], arguments: tuple[R, ...], expected: str) -> tuple[R, ...]:
    for argument in arguments:
        if not isinstance(argument, kind):
            raise TypeError(f"{expected}, not {type(argument).__name__}")
    return arguments


class Txn[R](TxnParts):
    """A transaction to build; `commit` sends it."""

    def __init__(self, send: Callable[[Call[TxnResult]], R]) -> None:
        super().__init__()
        self._send = send

    def if_(self, *conditions: Condition) -> Txn[R]:
        """Add conditions. The branch `then` runs if all of them are true."""
        self._conditions += _all_of(Condition, conditions, 'if_ takes conditions such as version("k") == 0')
        return self

    def then(self, *operations: Operation) -> Txn[R]:
        """Add operations to run if all conditions are true."""
        self._then += _all_of(Operation, operations, "then takes Put, Get, Delete or Nested")
        return self

    def else_(self, *operations: Operation) -> Txn[R]:
        """Add operations to run if a condition is false."""
        self._else += _all_of(Operation, operations, "else_ takes Put, Get, Delete or Nested")
        return self

    def commit(self, *, timeout_s: float | None = None) -> R:
        """Send the transaction and return its result."""
        return self._send(self.call(timeout_s))
