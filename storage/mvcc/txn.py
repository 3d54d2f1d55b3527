"""Txns: choice of branches, preconditions, and execution of the chosen operations.

Implements docs/reference/etcd-semantics.md, rules 19 to 23.
Invariants: all compares, also those of nested txns, see the state before the txn; nothing is written unless all chosen
operations can be done.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import RangeRequest, RequestOp, TxnRequest
from storage.engine.engine import SliceBudget
from storage.mvcc.compare import SCANNED_PAIRS_MIN, Compares
from storage.mvcc.encoding import inner_header_bytes
from storage.mvcc.key_count import KeyCount
from storage.mvcc.postponed import Encoded, Postponed, Room, Slices, framed, joined
from storage.mvcc.range import Position, View, check_range_shape, check_revision_in_txn, range_slices
from storage.mvcc.write_batch import Reader
from storage.mvcc.writer import KeyWriter, check_put_key, check_put_lease, check_put_shape, do_delete, do_put

SEEK_ROWS: Final = 8
"""The start of a range of several keys costs as much as this number of rows."""


class TxnPath(NamedTuple):
    """The chosen branch of a txn. `nested` has an item per operation, which is None unless the operation is a txn."""

    succeeded: bool
    operations: Sequence[RequestOp]
    nested: list["TxnPath | None"]


class StoreView(Protocol):
    """What a txn needs of the store besides the writer."""

    revision: int
    compacted: int


def choose(request: TxnRequest, reader: Reader, keys: KeyCount) -> TxnPath:
    """Evaluate all compares and return the chosen branches, including those of nested txns (etcd-semantics, rule
    19).
    """
    return _choose(request, Compares(request, reader, keys, SCANNED_PAIRS_MIN + keys.total))


def _choose(request: TxnRequest, compares: Compares) -> TxnPath:
    succeeded = compares.hold(request.compare)
    operations = request.success if succeeded else request.failure
    nested = [
        _choose(operation.request_txn, compares) if operation.WhichOneof("request") == "request_txn" else None
        for operation in operations
    ]
    return TxnPath(succeeded, operations, nested)


def check_path(path: TxnPath, writer: KeyWriter, store: StoreView) -> None:
    """Refuse the txn unless all chosen operations can be done (etcd-semantics, rule 23).

    Raises:
        ClientError: for the first invalid put, otherwise for the first invalid range, which is etcd's order.
    """
    _check_shape(path)
    _check_puts(path, writer, set())
    _check_ranges(path, store)


def _check_shape(path: TxnPath) -> None:
    for operation, nested in zip(path.operations, path.nested, strict=True):
        name = operation.WhichOneof("request")
        if name is None:
            raise ClientError(ErrorCode.KEY_NOT_FOUND)
        if nested is not None:
            _check_shape(nested)
        elif name == "request_put":
            check_put_shape(operation.request_put)
        elif name == "request_range":
            check_range_shape(operation.request_range)
        elif not operation.request_delete_range.key:
            raise ClientError(ErrorCode.EMPTY_KEY)


def _check_puts(path: TxnPath, writer: KeyWriter, checked_leases: set[int]) -> None:
    for operation, nested in zip(path.operations, path.nested, strict=True):
        if nested is not None:
            _check_puts(nested, writer, checked_leases)
        elif operation.WhichOneof("request") == "request_put":
            put = operation.request_put
            check_put_key(put, writer)
            if put.lease not in checked_leases:
                check_put_lease(put, writer)
                checked_leases.add(put.lease)


def _check_ranges(path: TxnPath, store: StoreView) -> None:
    for operation, nested in zip(path.operations, path.nested, strict=True):
        if nested is not None:
            _check_ranges(nested, store)
        elif operation.WhichOneof("request") == "request_range":
            check_revision_in_txn(operation.request_range.revision, store.revision, store.compacted)


class TxnRun:
    """Executes the chosen operations in the writer's open main revision."""

    def __init__(self, writer: KeyWriter, store: StoreView, room: Room, *, encode: bool) -> None:
        self._writer = writer
        self._store = store
        self._room = room
        self._encode = encode
        self._changes_made = 0
        self.puts = 0
        self.deletes = 0

    def run(self, path: TxnPath) -> Encoded:
        """Do the operations in order; return `succeeded` and the responses, without header."""
        responses: list[Encoded] = [b"\x10\x01"] if path.succeeded else []
        for operation, nested in zip(path.operations, path.nested, strict=True):
            name = operation.WhichOneof("request")
            if nested is not None:
                # The response of a nested txn has an empty header, as in etcd.
                field, body = b"\x22", joined([b"\x0a\x00", self.run(nested)])
            elif name == "request_put":
                self.puts += 1
                field, body = b"\x12", self._changed(do_put(operation.request_put, self._writer, self._room))
            elif name == "request_delete_range":
                self.deletes += 1
                deleted = do_delete(operation.request_delete_range, self._writer, self._room)
                field, body = b"\x1a", self._changed(deleted)
            else:
                field, body = b"\x0a", self._range(operation.request_range) if self._encode else b""
            if self._encode:
                responses.append(framed(b"\x1a", framed(field, body)))
        return joined(responses)

    def _changed(self, response: Encoded) -> Encoded:
        assert self._writer.main == self._store.revision + 1, "all changes of a txn have the next revision"
        self._changes_made = self._writer.sub
        return joined([inner_header_bytes(self._revision()), response]) if self._encode else b""

    def _range(self, request: RangeRequest) -> Encoded:
        """Return the response if it is short and there is room for it; otherwise postpone it."""
        writer, store, room = self._writer, self._store, self._room
        revision = self._revision()
        header = inner_header_bytes(revision)
        if (room.rows_left > 0 or not request.range_end) and room.take(1):
            budget = SliceBudget(writer.unwritten.timings)
            view = View(writer.unwritten, writer.keys, revision, store.compacted)
            slices = range_slices(request, view, header, None, budget)
            try:
                next(slices)
            except StopIteration as stop:
                response: bytes = stop.value
                room.left -= len(response)
                room.rows_left -= SEEK_ROWS + budget.spent if request.range_end else 0
                return response
            except Exception:  # noqa: BLE001 - the postponed read meets it again, and fails only this response
                room.left = 0
            slices.close()
            room.rows_left = 0
        return Postponed(partial(self._read_later, request, header, (store.revision + 1, self._changes_made)))

    def _read_later(self, request: RangeRequest, header: bytes, before: Position) -> Slices:
        """A generator, because a view is valid only in the turn in which it is made, and the caller may begin later."""
        # The request's revision was checked when the txn ran; a compaction since then waits for this read.
        view = View(self._writer.unwritten.engine, self._writer.keys, self._store.revision, 0)
        return (yield from range_slices(request, view, header, before))

    def _revision(self) -> int:
        return self._store.revision + (self._changes_made > 0)


def read_only_txn(request: TxnRequest, writer: KeyWriter, store: StoreView, room: Room) -> Encoded:
    """Return the response to a txn that only reads, without header (etcd-semantics, rule 20). `writer` is only read.

    Raises:
        ClientError: a range is refused.
    """
    path = choose(request, writer.unwritten.engine, writer.keys)
    operations = _flat_ranges(path)
    for operation in operations:
        check_range_shape(operation)
    for operation in operations:
        check_revision_in_txn(operation.revision, store.revision, store.compacted)
    return TxnRun(writer, store, room, encode=True).run(path)


def _flat_ranges(path: TxnPath) -> list[RangeRequest]:
    ranges = []
    for operation, nested in zip(path.operations, path.nested, strict=True):
        if nested is not None:
            ranges.extend(_flat_ranges(nested))
        elif operation.WhichOneof("request") == "request_range":
            ranges.append(operation.request_range)
        else:
            raise ClientError(ErrorCode.MALFORMED)
    return ranges
