"""Txns: choice of branches, preconditions, and execution of the chosen operations.

Implements docs/reference/etcd-semantics.md, rules 19 to 23.
Invariants: all compares, also those of nested txns, see the state before the txn; nothing is written unless all chosen
operations can be done.
"""

from functools import partial
from typing import Final, Protocol

from protocol.commands import plain_put
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from storage.engine.engine import SliceBudget
from storage.mvcc.compare import SCANNED_PAIRS_MIN, Compares
from storage.mvcc.encoding import inner_header_bytes
from storage.mvcc.key_count import KeyCount
from storage.mvcc.postponed import Encoded, Postponed, Room, Slices, framed, joined
from storage.mvcc.range import Position, View, check_range_shape, check_revision_in_txn, range_slices
from storage.mvcc.values import LARGE_BYTES
from storage.mvcc.write_batch import Reader
from storage.mvcc.writer import (
    EmptiedRanges,
    KeyWriter,
    check_put_key,
    check_put_lease,
    check_put_shape,
    do_delete,
    do_put,
)

SEEK_ROWS: Final = 8
"""The start of a range costs as much as this number of rows."""
FREE_LOOKUPS: Final = 128
"""Single keys need no rows of the entry's room, until a txn has read so many old versions or large values."""


class TxnPath:
    """The chosen branch of a txn. Its operations are unpacked once, because each access to protobuf makes an object."""

    def __init__(self, *, succeeded: bool) -> None:
        self.succeeded = succeeded
        self.operations: list[object] = []
        """Requests, the `TxnPath` of each nested txn, the tuple of each `plain_put`, and None for an empty one."""

    def flatten(self, into: list[object]) -> list[object]:
        """Add the operations with those of nested txns in their places, and return `into`."""
        for operation in self.operations:
            if isinstance(operation, TxnPath):
                operation.flatten(into)
            else:
                into.append(operation)
        return into


class StoreView(Protocol):
    """What a txn needs of the store besides the writer."""

    revision: int
    compacted: int
    sorted_bytes_max: int

    def is_lost(self, revision: int) -> bool: ...


def choose(request: TxnRequest, reader: Reader, keys: KeyCount) -> TxnPath:
    """Evaluate all compares and return the chosen branches, including those of nested txns (etcd-semantics, rule
    19).
    """
    return _choose(request, Compares(request, reader, keys, SCANNED_PAIRS_MIN + keys.total))


def _choose(request: TxnRequest, compares: Compares) -> TxnPath:
    path = TxnPath(succeeded=compares.hold(request.compare[:]))
    for operation in (request.success if path.succeeded else request.failure)[:]:  # an iterator ends by an exception
        name = operation.WhichOneof("request")
        inner = None if name is None else getattr(operation, name)
        if isinstance(inner, PutRequest):
            inner = plain_put(inner.SerializeToString()) or inner
        path.operations.append(_choose(inner, compares) if isinstance(inner, TxnRequest) else inner)
    return path


def check_path(path: TxnPath, writer: KeyWriter, store: StoreView) -> None:
    """Refuse the txn unless all chosen operations can be done (etcd-semantics, rule 23).

    Raises:
        ClientError: for the first invalid put, otherwise for the first invalid range, which is etcd's order.
    """
    operations = [each for each in path.flatten([]) if not isinstance(each, tuple)]  # nothing refuses a plain put
    for operation in operations:
        if isinstance(operation, PutRequest):
            check_put_shape(operation)
        elif isinstance(operation, RangeRequest):
            check_range_shape(operation)
        elif not isinstance(operation, DeleteRangeRequest):
            raise ClientError(ErrorCode.KEY_NOT_FOUND)
        elif not operation.key:
            raise ClientError(ErrorCode.EMPTY_KEY)
    checked_leases: set[int] = set()
    for operation in operations:
        if isinstance(operation, PutRequest):
            check_put_key(operation, writer)
            if operation.lease not in checked_leases:
                check_put_lease(operation, writer)
                checked_leases.add(operation.lease)
    for operation in operations:
        if isinstance(operation, RangeRequest):
            check_revision_in_txn(operation.revision, store.revision, store.compacted)
            if operation.revision and store.is_lost(operation.revision):
                raise ClientError(ErrorCode.COMPACTED)


class TxnRun:
    """Executes the chosen operations in the writer's open main revision."""

    def __init__(self, writer: KeyWriter, store: StoreView, room: Room, *, encode: bool) -> None:
        self._writer = writer
        self._store = store
        self._room = room
        self._encode = encode
        self._changes_made = self._lookups = 0
        self._emptied = EmptiedRanges()
        self._put_response: Encoded = b""
        self.puts = 0
        self.deletes = 0

    def run(self, path: TxnPath) -> Encoded:
        """Do the operations in order; return `succeeded` and the responses, without header."""
        responses: list[Encoded] = [b"\x10\x01"] if path.succeeded else []
        for operation in path.operations:
            if isinstance(operation, tuple):
                responses.append(self._put_plainly(operation[0], operation[1], operation[2]))
                continue
            if isinstance(operation, TxnPath):
                # The response of a nested txn has an empty header, as in etcd.
                field, body = b"\x22", joined([b"\x0a\x00", self.run(operation)])
            elif isinstance(operation, PutRequest):
                self._count_put(operation.key)
                field, body = b"\x12", self._changed(do_put(operation, self._writer, self._room))
            elif isinstance(operation, DeleteRangeRequest):
                self.deletes += 1
                deleted = do_delete(operation, self._writer, self._room, self._emptied)
                field, body = b"\x1a", self._changed(deleted)
            else:
                assert isinstance(operation, RangeRequest), "the path is checked"
                field, body = b"\x0a", self._range(operation) if self._encode else b""
            if self._encode:
                responses.append(framed(b"\x1a", framed(field, body)))
        return joined(responses)

    def _count_put(self, key: bytes) -> None:
        self.puts += 1
        if self.deletes:
            self._emptied.note_put(key)

    def _put_plainly(self, key: bytes, key_field: bytes, value: bytes) -> Encoded:
        """Return the framed response, which is the same for all plain puts of a txn."""
        self._count_put(key)
        self._writer.put_fields(key, key_field, b"\x2a" + value, 0)
        self._changes_made = self._writer.sub
        if self._encode and not self._put_response:
            self._put_response = framed(b"\x1a", framed(b"\x12", self._changed(b"")))
        return self._put_response

    def _changed(self, response: Encoded) -> Encoded:
        assert self._writer.main == self._store.revision + 1, "all changes of a txn have the next revision"
        self._changes_made = self._writer.sub
        return joined([inner_header_bytes(self._revision()), response]) if self._encode else b""

    def _range(self, request: RangeRequest) -> Encoded:
        """Return the response if it is short and there is room for it; otherwise postpone it."""
        writer, store, room = self._writer, self._store, self._room
        revision = self._revision()
        header = inner_header_bytes(revision)
        is_free = not request.range_end and self._lookups < FREE_LOOKUPS
        if (room.rows_left > 0 or is_free) and room.take(1):
            budget = SliceBudget(writer.unwritten.timings)
            view = View(writer.unwritten, writer.keys, revision, store.compacted)
            slices = range_slices(request, view, header, None, budget)
            try:
                next(slices)
            except StopIteration as stop:
                response: bytes = stop.value
                room.left -= len(response)
                by_value = request.sort_target == RangeRequest.VALUE
                self._lookups += request.revision > 0 or by_value or len(response) >= LARGE_BYTES
                room.rows_left -= 0 if is_free else SEEK_ROWS + budget.spent
                return response
            except Exception:  # noqa: BLE001 - the postponed read meets it again, and fails only this response
                room.left = 0
            slices.close()
            room.rows_left = 0
        body = request.SerializeToString()  # `request` would keep the whole parsed txn, up to thirty times its bytes
        return Postponed(partial(self._read_later, body, header, (store.revision + 1, self._changes_made)))

    def _read_later(self, body: bytes, header: bytes, before: Position) -> Slices:
        """A generator, because a view is valid only in the turn in which it is made, and the caller may begin later."""
        # The request's revision was checked when the txn ran; a compaction since then waits for this read.
        writer, store = self._writer, self._store
        view = View(writer.unwritten.engine, writer.keys, store.revision, 0, None, store.sorted_bytes_max)
        return (yield from range_slices(RangeRequest.FromString(body), view, header, before))

    def _revision(self) -> int:
        return self._store.revision + (self._changes_made > 0)


def read_only_txn(request: TxnRequest, writer: KeyWriter, store: StoreView, room: Room) -> Encoded:
    """Return the response to a txn that only reads, without header (etcd-semantics, rule 20). `writer` is only read.

    Raises:
        ClientError: a range is refused.
    """
    path = choose(request, writer.unwritten.engine, writer.keys)
    if not all(isinstance(operation, RangeRequest) for operation in path.flatten([])):
        raise ClientError(ErrorCode.MALFORMED)
    check_path(path, writer, store)
    return TxnRun(writer, store, room, encode=True).run(path)


def is_serializable(request: TxnRequest) -> bool:
    """Return whether all ranges of a read-only txn are serializable."""
    ranges = [operation.request_range for operation in (*request.success, *request.failure)]
    return bool(ranges) and all(each.serializable for each in ranges)
