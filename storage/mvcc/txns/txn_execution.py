"""Txns: choice of branches, preconditions, and execution of the chosen operations.

Implements docs/reference/etcd-semantics.md, rules 19 to 23.
Invariants: all compares, also those of nested txns, see the state before the txn; nothing is written unless all chosen
operations can be done.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from protocol.errors import ClientError, ErrorCode, InvariantViolation
from protocol.protobuf.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from storage.mvcc.key_count import KeyCount
from storage.mvcc.key_writer import KeyWriter
from storage.mvcc.puts_and_deletions import check_put_key, check_put_lease, check_put_shape, do_delete, do_put
from storage.mvcc.reads.range_read import Slices, View, check_range_shape, check_revision_in_txn, range_slices
from storage.mvcc.response_encoding import inner_header_bytes, varint
from storage.mvcc.txns.txn_compares import SCANNED_PAIRS_MIN, Compares
from storage.mvcc.unwritten_changes import Reader

RANGES_SECONDS_MAX: Final = 10.0
"""After this time, a txn reads no more ranges. The member that responds can apply nothing else meanwhile, and the
client's request has already timed out.
"""


class TxnPath(NamedTuple):
    """The chosen branch of a txn. `nested` has an item per operation, which is None unless the operation is a txn."""

    succeeded: bool
    operations: Sequence[RequestOp]
    nested: list["TxnPath | None"]


class StoreView(Protocol):
    """What a txn needs of the store besides the writer."""

    revision: int
    compacted: int
    answer_bytes_left: int
    """Remaining bytes for the responses of all commands in the entry."""
    clock: Callable[[], float]
    """Returns seconds. Only responses can depend on it, never changes."""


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
    _check_puts(path, writer)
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


def _check_puts(path: TxnPath, writer: KeyWriter) -> None:
    for operation, nested in zip(path.operations, path.nested, strict=True):
        if nested is not None:
            _check_puts(nested, writer)
        elif operation.WhichOneof("request") == "request_put":
            check_put_key(operation.request_put, writer)
            check_put_lease(operation.request_put, writer)


def _check_ranges(path: TxnPath, store: StoreView) -> None:
    for operation, nested in zip(path.operations, path.nested, strict=True):
        if nested is not None:
            _check_ranges(nested, store)
        elif operation.WhichOneof("request") == "request_range":
            check_revision_in_txn(operation.request_range.revision, store.revision, store.compacted)


class TxnRun:
    """Executes the chosen operations in the writer's open main revision."""

    def __init__(self, writer: KeyWriter, store: StoreView, *, encode: bool) -> None:
        self._writer = writer
        self._store = store
        self._encode = encode
        self.refusal = ErrorCode.OK
        """Why there is no response. The changes remain, because they must not depend on which member responds."""
        self.puts = 0
        self.deletes = 0
        self._budget = store.answer_bytes_left
        self._ranges_began = -1.0
        """When the first range was read; below 0: none was."""

    def run(self, path: TxnPath) -> bytes:
        """Do the operations in order; return `succeeded` and the responses, without header."""
        self._writer.unwritten.on_progress()
        responses = [b"\x10\x01"] if path.succeeded else []
        for operation, nested in zip(path.operations, path.nested, strict=True):
            name = operation.WhichOneof("request")
            if nested is not None:
                # The response of a nested txn has an empty header, as in etcd.
                field, body = b"\x22", b"\x0a\x00" + self.run(nested)
            elif name == "request_put":
                field, body = b"\x12", self._put(operation.request_put)
            elif name == "request_delete_range":
                field, body = b"\x1a", self._delete(operation.request_delete_range)
            else:
                field, body = b"\x0a", self._range(operation.request_range)
            if self._encode:
                framed = field + varint(len(body)) + body
                responses.append(b"\x1a" + varint(len(framed)) + framed)
        return b"".join(responses)

    def _put(self, put: PutRequest) -> bytes:
        self.puts += 1
        previous = do_put(put, self._writer)
        return self._spend(inner_header_bytes(self._revision()) + previous)

    def _delete(self, request: DeleteRangeRequest) -> bytes:
        self.deletes += 1
        body = do_delete(request, self._writer, self._budget if self._encode else -1)
        return self._spend(inner_header_bytes(self._revision()) + body)

    def _range(self, request: RangeRequest) -> bytes:
        if not self._encode or self.refusal or self._ranges_took_too_long():
            return b""
        writer, store = self._writer, self._store
        revision = self._revision()
        view = View(writer.unwritten, writer.keys, revision, store.compacted, self._budget)
        try:
            return self._spend(drain(range_slices(request, view, inner_header_bytes(revision))))
        except ClientError as error:
            if error.code != ErrorCode.RESPONSE_TOO_LARGE:
                raise InvariantViolation(f"an operation failed after its check: {error}") from error
            self.refusal = error.code
            return b""

    def _ranges_took_too_long(self) -> bool:
        now = self._store.clock()
        if self._ranges_began < 0:
            self._ranges_began = now
        if now - self._ranges_began > RANGES_SECONDS_MAX:
            self.refusal = ErrorCode.TIMEOUT
        return bool(self.refusal)

    def _revision(self) -> int:
        return self._store.revision + (self._writer.sub > 0)

    def _spend(self, body: bytes) -> bytes:
        """Subtract a response from the limit and return it, or b"" if the limit is exceeded."""
        self._budget -= len(body)
        if self._budget < 0:
            self.refusal = ErrorCode.RESPONSE_TOO_LARGE
        return b"" if self.refusal or not self._encode else body


def drain(slices: Slices) -> bytes:
    """Run a sliced read to its end without pauses and return the response."""
    gathering = _gather(slices, [])
    while True:
        try:
            next(gathering)
        except StopIteration as stop:
            body: bytes = stop.value
            return body


def _gather(slices: Slices, pieces: list[bytes]) -> Slices:
    """Continue a read and return its complete response, which begins with `pieces`."""
    while True:
        try:
            piece = next(slices)
        except StopIteration as stop:
            pieces.append(stop.value)
            return b"".join(pieces)
        if piece is not None:
            pieces.append(piece)
        yield None


def read_only_slices(request: TxnRequest, view: View, header: bytes) -> Slices:
    """Serve a txn that only reads, in slices (etcd-semantics, rule 20). All its ranges see the state at the first
    slice.

    Raises:
        ClientError: a range is refused, or the response exceeds its limit.
    """
    path = choose(request, view.reader, view.keys)
    started: list[tuple[Slices, list[bytes], bool]] = []
    operations = _flat_ranges(path)
    for operation in operations:
        check_range_shape(operation)
    for operation in operations:
        check_revision_in_txn(operation.revision, view.revision, view.compacted)
    for operation in operations:
        slices = range_slices(operation, view, inner_header_bytes(view.revision))
        pieces: list[bytes] = []
        started.append((slices, pieces, _first_slice(slices, pieces)))
    bodies = []
    size = 0
    for slices, pieces, ended in started:
        whole = b"".join(pieces) if ended else (yield from _gather(slices, pieces))
        size += len(whole)
        if size > view.max_response_bytes:
            raise ClientError(ErrorCode.RESPONSE_TOO_LARGE)
        bodies.append(whole)
    bodies.reverse()
    return header + _assemble(path, bodies)


def _first_slice(slices: Slices, pieces: list[bytes]) -> bool:
    """Run the first slice, which fixes the state that is read, and append its result to `pieces`; return whether it was
    the last.
    """
    try:
        piece = next(slices)
    except StopIteration as stop:
        pieces.append(stop.value)
        return True
    if piece is not None:
        pieces.append(piece)
    return False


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


def _assemble(path: TxnPath, bodies: list[bytes]) -> bytes:
    responses = [b"\x10\x01"] if path.succeeded else []
    for nested in path.nested:
        body = bodies.pop() if nested is None else b"\x0a\x00" + _assemble(nested, bodies)
        framed = (b"\x0a" if nested is None else b"\x22") + varint(len(body)) + body
        responses.append(b"\x1a" + varint(len(framed)) + framed)
    return b"".join(responses)
