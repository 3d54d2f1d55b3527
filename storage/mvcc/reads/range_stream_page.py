"""Pages of a large range, for `RangeStream`: as many pairs as fit into `PAGE_BYTES`, without a count of the whole
range.

`RangeStream` requests page after page at one revision, so the cost of a page depends only on its size. Like
`storage.mvcc.reads.range_read`, this runs in slices.
Invariant: a page is not empty while the range has more pairs, and `more` says whether it has.
"""

from typing import Final

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import RangeRequest
from storage.engine.slice_budget import SLICE_ROWS, SliceBudget
from storage.mvcc.postponed import Slices
from storage.mvcc.reads.range_read import (
    View,
    check_revision,
    current_records,
    range_tail,
    records_at,
    sorted_rows,
)
from storage.mvcc.record_format import TRAILER_BYTES, request_bounds, without_value

PAGE_BYTES: Final = 512 * 1024
"""A page ends with the pair that reaches this size."""


def page_slices(request: RangeRequest, view: View, header: bytes) -> Slices:
    """Return a serialized RangeResponse with the first pairs of a range in key order, without `count`.

    With a sort target, these pairs are sorted by it. Ignores sort order and filters of the request.

    Raises:
        ClientError: the request is refused.
    """
    if not request.key:
        raise ClientError(ErrorCode.EMPTY_KEY)
    check_revision(request.revision, view.revision, view.compacted)
    start, end = request_bounds(request.key, request.range_end)
    if end is not None and end <= start:
        return header
    if 0 < request.revision < view.revision:
        records = records_at(view.reader, start, end, (request.revision + 1, 0))
    else:
        records = current_records(view.reader, start, end)
    rows: list[bytes] = []
    sorts_by_value = request.sort_target == RangeRequest.VALUE
    strip = request.keys_only and not sorts_by_value
    size = 0
    more = False
    budget = SliceBudget(SLICE_ROWS)
    for record in records:
        if budget.is_spent_by(record):
            yield None
        if record is None:
            continue
        if size >= PAGE_BYTES or 0 < request.limit <= len(rows):
            more = True
            break
        rows.append(without_value(record) + record[-TRAILER_BYTES:] if strip else record)
        size += len(rows[-1]) - TRAILER_BYTES
    if request.sort_target != RangeRequest.KEY:
        rows = sorted_rows(rows, request.sort_target, descending=False)
    if request.keys_only and sorts_by_value:
        frames = [without_value(row) for row in rows]
    else:
        frames = [row[:-TRAILER_BYTES] for row in rows]
    return b"%b%b%b" % (header, b"".join(frames), range_tail(more, 0))
