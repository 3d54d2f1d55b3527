"""Reads what etcd's API does not tell of changes: their times and authors, and whether they expire by v2."""

from collections.abc import Iterator
from itertools import chain
from typing import Final

from protocol.caller import Identity
from protocol.documents.history import PREVIEW_BYTES, Change, Changes, ChangesRequest, Position, Revisions
from protocol.documents.rpc import encode
from storage.engine.engine import Engine, SliceBudget
from storage.mvcc import records
from storage.mvcc.postponed import Slices
from storage.mvcc.stamps import doubt_of, stamp_of
from storage.mvcc.store import MvccStore
from storage.mvcc.values import with_value
from storage.v2.nodes import expires

PAGE_SLICES: Final = 20
PAGE_KEY_BYTES: Final = 256 * 1024
"""A page ends after so many slices of the log, or with the change whose key reaches this sum."""


def changes_slices(store: MvccStore, request: ChangesRequest) -> Slices:
    """Return one page of `Changes`, encoded. No compaction may pass the store's compacted revision while this runs."""
    engine, compacted = store.engine, max(store.compacted, 0)
    first = (max(request.first_revision, compacted), 0)
    newest = (store.revision + 1, 0)
    before = min(request.before or newest, newest)
    if request.range_end:
        rows = engine.scan(records.log_key(*first), records.log_key(*before), reverse=True)
        versions: Iterator[bytes] = (record for _, record in rows)
    else:
        versions = _versions_of(engine, request.key, first, before)
    start, end = records.request_bounds(request.key, request.range_end)
    changes: list[Change] = []
    following = None
    budget, slices, key_bytes = SliceBudget(engine.timings), 0, 0
    for row in versions:
        key = records.record_key(row)
        is_wanted = start <= key and (end is None or key < end)
        if slices == PAGE_SLICES or (is_wanted and (len(changes) == request.limit or key_bytes >= PAGE_KEY_BYTES)):
            main, sub = records.main_and_sub(row)
            following = (main, sub + 1)
            break
        record = with_value(engine, row) if is_wanted else row
        if is_wanted:
            changes.append(_change(engine, key, record))
            key_bytes += len(key)
        if budget.is_spent_by(record, lookups=int(is_wanted)):
            slices += 1
            yield None
    return encode(Changes(changes=tuple(changes), following=following, compacted=compacted))


def expiring_slices(store: MvccStore, request: Revisions, identity: Identity) -> Slices:
    """Return the encoded answer of `EXPIRING`."""
    engine, found, budget = store.engine, [], SliceBudget(store.engine.timings)
    for main in request.revisions:
        record, key = engine.get(records.log_key(main, 0)), b""
        if record is not None and engine.get(records.log_key(main, 1)) is None:  # v2 writes one key at a time
            key = records.record_key(record)
            found += [main] * (store.permissions.may_read(identity, key) and expires(engine, record))
        if budget.is_spent_by(record, lookups=4 + key.count(b"/")):
            yield None
    return encode(Revisions(revisions=tuple(found)))


def _versions_of(engine: Engine, key: bytes, first: Position, before: Position) -> Iterator[bytes]:
    """Yield the records of one key from its index of versions, so that the changes of other keys cost nothing."""
    live = engine.get(records.KV + key)
    old = map(records.parse_old_key, engine.scan_keys(*records.old_bounds(key, before[0])))
    for position in chain([records.main_and_sub(live)] if live else [], old):
        if position < first:
            return
        if position < before and (record := engine.get(records.log_key(*position))):
            yield record


def _change(engine: Engine, key: bytes, record: bytes) -> Change:
    version = records.trailer(record)
    stamp = stamp_of(engine, version.main)
    is_put = version.kind == records.PUT
    value = records.value_of(record) if is_put else b""
    is_expiry = stamp is not None and stamp.is_expiry
    return Change(
        revision=version.main,
        unix_ms=stamp.unix_ms if stamp and not doubt_of(engine, version.main) else None,
        user=stamp.user if stamp else "",
        kind=("put" if version.previous_main else "create") if is_put else "expire" if is_expiry else "delete",
        key=key,
        preview=value[:PREVIEW_BYTES],
        value_bytes=len(value),
    )
