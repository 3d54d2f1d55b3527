"""Range reads at the current or an old revision, in slices.

Implements docs/reference/etcd-semantics.md, rules 5 to 12. A long read is a generator that yields after each
slice, so that the caller can do other work. It keeps no more than one slice of its response, unless it has to sort.
`RangeStream` reads page after page at one revision, each with as many pairs as fit into `PAGE_BYTES` and without a
count of the whole range, so the cost of a page depends only on its size.

Invariants: the first step of a generator fixes the state that it reads, so it does not see later writes, and the caller
must not compact beyond that revision; a page is not empty while the range has more pairs, and `more` says whether it
has.
"""

from collections.abc import Callable, Generator, Iterator
from operator import itemgetter
from typing import Final, NamedTuple

from protocol.errors import ClientError, Corruption, ErrorCode
from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.protobuf.rpc_pb2 import RangeRequest
from protocol.varint import varint
from storage.engine.engine import LOOKUP_ROWS, SLICE_ROWS, SliceBudget, further_steps, sorted_in_slices
from storage.mvcc.key_count import BLOCK_KEYS_MAX, KeyCount
from storage.mvcc.listings import Listings
from storage.mvcc.postponed import Slices
from storage.mvcc.records import (
    KV,
    LOG_END,
    PUT,
    TOMBSTONE,
    TRAILER_BYTES,
    Trailer,
    create_revision_and_version,
    frame,
    key_value_bytes,
    kv_bounds,
    log_key,
    main_and_sub,
    old_bounds,
    old_range_bounds,
    parse_old_key,
    record_key,
    request_bounds,
    trailer,
    unescape,
    unpack_old_version,
    without_value,
)
from storage.mvcc.values import with_value
from storage.mvcc.write_batch import Reader

SORTED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Default limit of the memory of a read that must have all its rows to sort them."""
_LOG_COUNT_REVISIONS_MAX: Final = 2_000
"""Up to this many revisions back, a count scans the revisions since then; for older revisions it scans the range."""
_SERIALIZABLE: Final = b"\x38\x01"
_TOP_ROWS_SLACK: Final = SLICE_ROWS // 2
Position = tuple[int, int]
"""The main and sub-revision of the first change that a read does not see."""

PAGE_BYTES: Final = 512 * 1024
"""A page ends with the pair that reaches this size."""


class View(NamedTuple):
    """The present state of the store."""

    reader: Reader
    keys: KeyCount
    revision: int
    compacted: int
    listings: Listings | None = None
    """None within a txn, whose revision is not complete."""
    sorted_bytes_max: int = SORTED_BYTES_MAX


def check_range_shape(request: RangeRequest) -> None:
    """Refuse a range without key or with an unknown order (etcd-semantics, rules 5 and 9)."""
    if not request.key:
        raise ClientError(ErrorCode.EMPTY_KEY)
    if not (0 <= request.sort_order <= 2 and 0 <= request.sort_target <= 4):
        raise ClientError(ErrorCode.INVALID_SORT_OPTION)


def check_revision(wanted: int, current: int, compacted: int) -> None:
    """Refuse a future or compacted revision (etcd-semantics, rule 12)."""
    if wanted > current:
        raise ClientError(ErrorCode.FUTURE_REVISION)
    if 0 < wanted < compacted:
        raise ClientError(ErrorCode.COMPACTED)


def check_revision_in_txn(wanted: int, current: int, compacted: int) -> None:
    """Refuse a future or compacted revision in a txn, where etcd treats negative revisions as compacted."""
    check_revision(wanted, current, compacted)
    if wanted < min(compacted, 0):
        raise ClientError(ErrorCode.COMPACTED)


def range_slices(
    request: RangeRequest, view: View, header: bytes, before: Position | None = None, budget: SliceBudget | None = None
) -> Slices:
    """Return the serialized RangeResponse for `request`, in slices.

    A request without a revision reads the present state, or with `before` the state before that change. A
    caller that gives `budget` can see there what a read of one slice has cost.

    Raises:
        ClientError: the request is refused.
    """
    check_range_shape(request)
    check_revision(request.revision, view.revision, view.compacted)
    start, end = request_bounds(request.key, request.range_end)
    if request.revision > 0:
        before = (request.revision + 1, 0)
    if before is not None and before[0] > view.revision:
        before = None
    if end is not None and end <= start:
        return header
    budget = budget or SliceBudget(view.reader.timings)
    if request.count_only:
        count = yield from _count(view, start, end, before, budget)
        return header + range_tail(False, count)
    plan = _plan(request, is_present=before is None)
    if before is None:
        records = current_records(view.reader, start, end, reverse=plan.reverse)
    else:
        records = records_at(view.reader, start, end, before)
    scan = _Scan(view, request, plan, header, budget)
    for piece in scan.in_key_order(records) if plan.sort_target < 0 else scan.in_sort_order(records):
        if plan.fetch and before is None and scan.count < 0:
            # Count before the first yield, because the current revision can change afterwards.
            count = yield from _count(view, start, end, None, budget)
            scan.count = count
        yield piece
    count = scan.count
    if count < 0:
        count = yield from _count(view, start, end, before, budget)
    if scan.last_row and view.listings is not None and not (plan.filtered or plan.reverse):
        position = before or (view.revision + 1, 0)
        view.listings.add(record_key(scan.last_row) + b"\x00", end, position, count - request.limit)
    scan.frames.append(range_tail(scan.more, count))
    return b"".join(scan.frames)


class _Plan(NamedTuple):
    fetch: int
    """Stop after this number of pairs; 0: fetch all."""
    filtered: bool
    sort_target: int
    """Field to sort by after the fetch, or -1."""
    descending: bool
    reverse: bool
    """Scan backwards: descending keys of the current revision need no sort, and the scan stops at the limit."""


def _plan(request: RangeRequest, *, is_present: bool) -> _Plan:
    """Return what to fetch and how to sort it, exactly as etcd does (etcd-semantics, rules 8 and 9)."""
    filtered = bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )
    order, target, limit = request.sort_order, request.sort_target, max(request.limit, 0)
    if target == RangeRequest.KEY:
        descending = order == RangeRequest.DESCEND
        reverse = descending and is_present
        fetch = limit + 1 if limit and (reverse or not descending) else 0
        return _Plan(fetch, filtered, -1 if reverse or not descending else RangeRequest.KEY, descending, reverse)
    # Without an explicit order, etcd fetches limit + 1 pairs in key order and sorts those; with one, it fetches all.
    fetch = limit + 1 if limit and not filtered and order == RangeRequest.NONE else 0
    return _Plan(fetch, filtered, target, order == RangeRequest.DESCEND, False)


class _Scan:
    """Turns the records of a range into the pieces of its response; each method yields after a slice."""

    def __init__(self, view: View, request: RangeRequest, plan: _Plan, header: bytes, budget: SliceBudget) -> None:
        self.frames = [header]
        """The part of the response that has not been yielded."""
        self.count = -1
        """The number of pairs in the range; below 0: not known."""
        self.more = False
        self.last_row = b""
        """The last one in the response, if more follow in key order."""
        self._budget = budget
        self._reader, self._sorted_bytes_max = view.reader, view.sorted_bytes_max
        self._request = request
        self._plan = plan

    def in_key_order(self, records: Iterator[bytes | None]) -> Iterator[bytes | None]:
        """Encode the records as they come, up to the limit."""
        request, filtered, frames = self._request, self._plan.filtered, self.frames
        keys_only, fetch = request.keys_only, self._plan.fetch
        seen = taken = 0
        last_row = b""
        is_spent = False
        for row in records:
            seen += row is not None
            wanted = row if row is not None and (not filtered or _passes(request, row)) else None
            if wanted is not None and taken + 1 == fetch:
                self.more, self.last_row = True, last_row
                return
            # Only when there is more to do, so that a single large value, or a page of one slice, needs no second turn.
            if is_spent:
                yield self._piece()
            record = row
            if wanted is not None:
                taken += 1
                last_row = wanted
                record = wanted if keys_only else with_value(self._reader, wanted)
                frames.append(without_value(record) if keys_only else record[:-TRAILER_BYTES])
            is_spent = self._budget.is_spent_by(record)
        self.count = seen

    def in_sort_order(self, records: Iterator[bytes | None]) -> Iterator[bytes | None]:
        """Fetch the planned number of records, sort them, and encode them up to the limit.

        Values are left out while the records are sorted by something else, and are read again for the response.

        Raises:
            ClientError: what is sorted exceeds `View.sorted_bytes_max`.
        """
        request, plan = self._request, self._plan
        rows: list[bytes] = []
        strips = plan.sort_target != RangeRequest.VALUE
        yield from self._fetch(records, rows, strips=strips)
        yield from self._sort(rows)
        self.more = 0 < request.limit < len(rows)
        if self.more:
            del rows[request.limit :]
        budget = self._budget
        for row in rows:
            if request.keys_only:
                record = without_value(row)
            else:
                record = frame(with_value(self._reader, _logged(self._reader, *main_and_sub(row))) if strips else row)
            self.frames.append(record)
            if budget.is_spent_by(record, lookups=int(strips and not request.keys_only)):
                yield self._piece()

    def _fetch(self, records: Iterator[bytes | None], rows: list[bytes], *, strips: bool) -> Iterator[None]:
        request, plan = self._request, self._plan
        seen = size = 0
        budget, keep = self._budget, self._kept_rows()
        for row in records:
            record = row if strips or row is None else with_value(self._reader, row)
            if budget.is_spent_by(record):
                yield None
            if record is None:
                continue
            seen += 1
            if plan.filtered and not _passes(request, record):
                continue
            rows.append(without_value(record) + record[-TRAILER_BYTES:] if strips else record)
            size += len(rows[-1]) - TRAILER_BYTES
            if len(rows) == plan.fetch:
                return
            if keep and len(rows) >= 2 * keep + (_TOP_ROWS_SLACK if size <= self._sorted_bytes_max else 0):
                yield from self._sort(rows)
                size = sum(map(len, rows)) - len(rows) * TRAILER_BYTES
            if size > self._sorted_bytes_max:
                raise ClientError(ErrorCode.RESPONSE_TOO_LARGE)
        self.count = seen

    def _kept_rows(self) -> int:
        """Return how many sorted rows the response needs, or 0 for all."""
        return self._request.limit + 1 if self._request.limit > 0 else 0

    def _sort(self, rows: list[bytes]) -> Iterator[None]:
        plan = self._plan
        size = sum(map(len, rows)) // len(rows) if rows and plan.sort_target == RangeRequest.VALUE else 0
        key, keep = _sort_key(plan.sort_target), min(self._kept_rows(), len(rows))
        in_order = yield from sorted_in_slices(rows, key, reverse=plan.descending, limit=keep, item_bytes=size)
        rows[:] = in_order

    def _piece(self) -> bytes:
        piece = b"".join(self.frames)
        self.frames.clear()
        return piece


def range_tail(more: bool, count: int) -> bytes:
    """Return the end of a RangeResponse: `more` and `count`, unless they are zero."""
    return (b"\x18\x01" if more else b"") + (b"\x20" + varint(count) if count else b"")


def _passes(request: RangeRequest, record: bytes) -> bool:
    mod, create = trailer(record).main, create_revision_and_version(record)[0]
    return (
        (not request.min_mod_revision or mod >= request.min_mod_revision)
        and (not request.max_mod_revision or mod <= request.max_mod_revision)
        and (not request.min_create_revision or create >= request.min_create_revision)
        and (not request.max_create_revision or create <= request.max_create_revision)
    )


def _sort_key(target: int) -> Callable[[bytes], int | bytes]:
    """Return the function that reads a `RangeRequest.SortTarget` in a record."""

    def sort_key(record: bytes) -> int | bytes:
        if target == RangeRequest.MOD:
            return main_and_sub(record)[0]
        if target == RangeRequest.KEY:
            return record_key(record)
        if target == RangeRequest.VALUE:
            return KeyValue.FromString(key_value_bytes(record)).value
        create, version = create_revision_and_version(record)
        return version if target == RangeRequest.VERSION else create

    return sort_key


def current_records(
    reader: Reader, start: bytes, end: bytes | None, *, reverse: bool = False
) -> Iterator[bytes | None]:
    """Return the records or stubs of the live keys in `[start, end)`, in key order."""
    if end == start + b"\x00":
        record = reader.get(b"k" + start)
        return iter(() if record is None else (record,))
    return map(itemgetter(1), reader.scan(*kv_bounds(start, end), reverse=reverse))


def record_at(reader: Reader, key: bytes, before: Position) -> bytes | None:
    """Return the record or stub that `key` had before a change, or None if it was not live."""
    record = reader.get(b"k" + key)
    if record is not None and main_and_sub(record) < before:
        return record
    for index_key, value in reader.scan(*old_bounds(key, before[0])):
        version = parse_old_key(index_key)
        if version < before:
            return None if unpack_old_version(value).kind == TOMBSTONE else _logged(reader, *version)
    return None


def records_at(
    reader: Reader, start: bytes, end: bytes | None, before: Position, *, read: bool = True
) -> Iterator[bytes | None]:
    """Yield the records or stubs that were live before a change in key order, and None for each other scanned row.

    With `read` False, records of old versions are not read; `UNREAD` takes their place, for counting.
    """
    if end == start + b"\x00":
        yield record_at(reader, start, before)
        return
    current = reader.scan(*kv_bounds(start, end))
    old = _old_groups(reader, start, end, before)
    yield from _merge_at(reader if read else None, current, old, before)


def _merge_at(
    reader: Reader | None,
    current: Iterator[tuple[bytes, bytes]],
    old: Iterator[tuple[bytes, bytes, bytes] | None],
    before: Position,
) -> Iterator[bytes | None]:
    """Merge live pairs with the newest old version of each key. A live pair that is old enough has precedence."""
    group = _next_group(old)
    while group is None:
        yield None
        group = _next_group(old)
    for row_key, record in current:
        key = row_key[1:]
        while group is None or (group and group[0] < key):
            yield from _old_steps(reader, group)
            group = _next_group(old)
        if main_and_sub(record) < before:
            yield record
        else:
            yield from _old_steps(reader, group if group and group[0] == key else None)
            yield from further_steps(len(record))
        if group and group[0] == key:
            group = _next_group(old)
    while group is None or group:
        yield from _old_steps(reader, group)
        group = _next_group(old)


_END: Final = ()
UNREAD: Final = b""
"""Takes the place of a record that only counts."""


def _next_group(
    old: Iterator[tuple[bytes, bytes, bytes] | None],
) -> tuple[bytes, bytes, bytes] | tuple[()] | None:
    """Return the next group, None for a row without a group, or the empty tuple at the end."""
    return next(old, _END)


def _old_groups(
    reader: Reader, start: bytes, end: bytes | None, before: Position
) -> Iterator[tuple[bytes, bytes, bytes] | None]:
    """Yield (user key, index key, index value) of each key's newest old version before a change."""
    taken = b""
    for index_key, value in reader.scan(*old_range_bounds(start, end)):
        escaped = index_key[1:-16]
        if escaped == taken or parse_old_key(index_key) >= before:
            yield None
            continue
        taken = escaped
        yield unescape(escaped), index_key, value


def _old_steps(reader: Reader | None, group: tuple[bytes, bytes, bytes] | tuple[()] | None) -> list[bytes | None]:
    """Return the record of a group or None, and after a lookup the further steps that it counts as."""
    if not group or unpack_old_version(group[2]).kind == TOMBSTONE:
        return [None]
    if reader is None:
        return [UNREAD]
    return [_logged(reader, *parse_old_key(group[1])), *[None] * LOOKUP_ROWS]


def _logged(reader: Reader, main: int, sub: int) -> bytes:
    record = reader.get(log_key(main, sub))
    if record is None:
        raise Corruption(f"revision {main}/{sub} is in the index but not in the log")
    return record


def _count(
    view: View, start: bytes, end: bytes | None, before: Position | None, budget: SliceBudget
) -> Generator[None, None, int]:
    """Return the number of keys in the range that are live now, without a pause, or were live before a change."""
    if end == start + b"\x00":
        row = view.reader.get(KV + start) if before is None else record_at(view.reader, start, before)
        return int(row is not None)
    known = None if view.listings is None else view.listings.nearest(start, end, before or (view.revision + 1, 0))
    if known is not None and known[0] == start:
        return known[1]
    budget.spent += BLOCK_KEYS_MAX  # about what `KeyCount` scans
    if before is None:
        return view.keys.count(view.reader, start, end)
    if view.revision - before[0] < _LOG_COUNT_REVISIONS_MAX:
        return (yield from _count_by_log(view, start, end, before, budget))
    if known is None:
        return (yield from _count_by_scan(view, start, end, before, budget))
    # The pages between were asked of other members.
    between = yield from _count_by_scan(view, known[0], start, before, budget)
    return known[1] - between


def _count_by_scan(
    view: View, start: bytes, end: bytes | None, before: Position, budget: SliceBudget
) -> Generator[None, None, int]:
    count = 0
    for record in records_at(view.reader, start, end, before, read=False):
        if budget.is_spent_by(record):
            yield
        count += record is not None
    return count


def _count_by_log(
    view: View, start: bytes, end: bytes | None, before: Position, budget: SliceBudget
) -> Generator[None, None, int]:
    """Return the current count minus the creations and plus the deletions from a change on."""
    count = view.keys.count(view.reader, start, end)
    for _, record in view.reader.scan(log_key(*before), LOG_END):
        if budget.is_spent_by(record):
            yield
        version: Trailer = trailer(record)
        if version.kind == PUT and version.previous_main:
            continue
        key = record_key(record)
        if start <= key and (end is None or key < end):
            count += -1 if version.kind == PUT else 1
    return count


def plain_key(body: bytes) -> bytes:
    """Return the key of a RangeRequest for one key of at most 127 bytes without other options than `serializable`, else
    b"".

    This is the most frequent request. To parse it would cost as much as the read.
    """
    size = len(body)
    if size < 3 or body[0] != 0x0A:
        return b""
    length = body[1]
    if length > 127:
        return b""
    if size == length + 2:
        return body[2:]
    return body[2:-2] if size == length + 4 and body[-2:] == _SERIALIZABLE else b""


def single_response(reader: Reader, key: bytes, header: bytes) -> bytes:
    """Return the RangeResponse for one key without options, the most frequent read."""
    row = reader.get(KV + key)
    return header if row is None else header + frame(with_value(reader, row)) + b"\x20\x01"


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
    budget = SliceBudget(view.reader.timings)
    for row in records:
        record = row if strip or row is None else with_value(view.reader, row)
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
        rows = yield from sorted_in_slices(rows, _sort_key(request.sort_target))
    if request.keys_only and sorts_by_value:
        frames = [without_value(row) for row in rows]
    else:
        frames = [row[:-TRAILER_BYTES] for row in rows]
    return b"%b%b%b" % (header, b"".join(frames), range_tail(more, 0))
