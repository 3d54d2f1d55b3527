"""What a put and a deletion check, write and answer, alone and in a txn."""

from collections.abc import Iterator
from functools import partial

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import DeleteRangeRequest, PutRequest
from protocol.varint import varint
from storage.engine.engine_interface import Engine
from storage.engine.slice_budget import SLICE_ROWS, SliceBudget
from storage.mvcc.key_writer import KeyWriter
from storage.mvcc.postponed import Encoded, Postponed, Room, Slices, joined
from storage.mvcc.record_format import KV, TRAILER_BYTES, frame, key_value_bytes, log_key, request_bounds
from storage.mvcc.watch_event_history import replaced_pair


def check_put_shape(put: PutRequest) -> None:
    """Refuse a put with contradictory fields (etcd-semantics, rules 5 and 14)."""
    if not put.key:
        raise ClientError(ErrorCode.EMPTY_KEY)
    if put.ignore_value and put.value:
        raise ClientError(ErrorCode.VALUE_PROVIDED)
    if put.ignore_lease and put.lease:
        raise ClientError(ErrorCode.LEASE_PROVIDED)


def check_put_key(put: PutRequest, writer: KeyWriter) -> None:
    """Refuse a put that keeps the value or lease of a key that does not exist (etcd-semantics, rule 14)."""
    if (put.ignore_value or put.ignore_lease) and writer.record(put.key) is None:
        raise ClientError(ErrorCode.KEY_NOT_FOUND)


def check_put_lease(put: PutRequest, writer: KeyWriter) -> None:
    """Refuse a put with a lease that does not exist (etcd-semantics, rule 14)."""
    if put.lease and not writer.lease_exists(put.lease):
        raise ClientError(ErrorCode.LEASE_NOT_FOUND)


def do_put(put: PutRequest, writer: KeyWriter, room: Room) -> Encoded:
    """Do a checked put; return the framed previous pair if requested, otherwise b""."""
    value, lease = put.value, put.lease
    previous = writer.record(put.key) if put.prev_kv or put.ignore_value or put.ignore_lease else None
    if previous is not None and (put.ignore_value or put.ignore_lease):
        pair = KeyValue.FromString(key_value_bytes(previous))
        value = pair.value if put.ignore_value else value
        lease = pair.lease if put.ignore_lease else lease
    writer.put(put.key, value, lease)
    if put.ignore_value:
        writer.count_pending(len(value))
    if not put.prev_kv or previous is None:
        return b""
    return frame(previous) if room.take(len(previous)) else _replaced_pairs(writer, b"\x12", writer.sub - 1)


def do_delete(request: DeleteRangeRequest, writer: KeyWriter, room: Room) -> Encoded:
    """Delete the range; return the response without header (etcd-semantics, rule 15)."""
    start, end = request_bounds(request.key, request.range_end)
    first = writer.sub
    previous: list[bytes] = []
    fits = request.prev_kv
    for row_key, record in _live_pairs(writer, start, end):
        writer.delete(row_key[1:], record)
        fits = fits and room.take(len(record))
        if fits:
            previous.append(b"\x1a" + record[1:-TRAILER_BYTES])
    if writer.sub == first:
        return b""
    made = b"\x10" + varint(writer.sub - first) + b"".join(previous)
    if fits or not request.prev_kv:
        return made
    return joined([made, _replaced_pairs(writer, b"\x1a", first + len(previous))])


def _replaced_pairs(writer: KeyWriter, tag: bytes, first: int) -> Postponed:
    """Return the pairs that the open revision has replaced from sub-revision `first` on, as fields with `tag`."""
    assert 0 <= first < writer.sub, "they are changes that the revision has made"
    bounds = log_key(writer.main, first), log_key(writer.main, writer.sub)
    return Postponed(partial(_replaced_pair_slices, writer.unwritten.engine, tag, bounds))


def _replaced_pair_slices(engine: Engine, tag: bytes, bounds: tuple[bytes, bytes]) -> Slices:
    fields: list[bytes] = []
    budget = SliceBudget(SLICE_ROWS)
    for _, record in engine.scan(*bounds):
        pair = replaced_pair(engine, record)
        fields.append(tag + pair[1:])
        if budget.is_spent_by(pair):
            yield b"".join(fields)
            fields = []
    return b"".join(fields)


def _live_pairs(writer: KeyWriter, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of a range while the caller deletes them. Blocks without live keys are skipped."""
    if end == start + b"\x00":
        record = writer.record(start)
        if record is not None:
            yield KV + start, record
        return
    yield from writer.keys.live_pairs(writer.unwritten, start, end)
