"""What a put and a deletion check, write and answer, alone and in a txn."""

from collections.abc import Iterator

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import DeleteRangeRequest, PutRequest
from storage.mvcc.key_writer import KeyWriter
from storage.mvcc.record_format import KV, TRAILER_BYTES, frame, key_value_bytes, request_bounds
from storage.mvcc.response_encoding import varint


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


def do_put(put: PutRequest, writer: KeyWriter) -> bytes:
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
    return frame(previous) if put.prev_kv and previous is not None else b""


def do_delete(request: DeleteRangeRequest, writer: KeyWriter, answer_bytes_max: int) -> bytes:
    """Delete the range; return the response without header (etcd-semantics, rule 15).

    A response above `answer_bytes_max` is incomplete, but still exceeds the limit.
    """
    start, end = request_bounds(request.key, request.range_end)
    deleted = size = 0
    previous: list[bytes] = []
    for row_key, record in _live_pairs(writer, start, end):
        writer.delete(row_key[1:], record)
        deleted += 1
        if request.prev_kv and size <= answer_bytes_max:
            previous.append(b"\x1a" + record[1:-TRAILER_BYTES])
            size += len(previous[-1])
    return b"\x10" + varint(deleted) + b"".join(previous) if deleted else b""


def _live_pairs(writer: KeyWriter, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of a range while the caller deletes them. Blocks without live keys are skipped."""
    if end == start + b"\x00":
        record = writer.record(start)
        if record is not None:
            yield KV + start, record
        return
    yield from writer.keys.live_pairs(writer.unwritten, start, end)
