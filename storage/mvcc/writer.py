"""Puts and deletions, alone and in a txn: what they check, write and answer.

`KeyWriter` writes their records into all tables. It owns the write side of the layout, a cache of the newest versions,
the logical sizes, and the versions' part of the checksum.

Invariants: the changes of one main revision have sub-revisions 0, 1, 2, ...; the record of a version names the live
version before it; a superseded version has exactly one entry in the `v` table.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final
from zlib import crc32

from protocol.errors import ClientError, ErrorCode
from protocol.protobuf.rpc_pb2 import DeleteRangeRequest, PutRequest
from protocol.types import Revision
from protocol.varint import varint
from storage.engine.engine import Engine, SliceBudget
from storage.mvcc.checksum import old_version_checksum
from storage.mvcc.encoding import key_value_frame, mod_revision_field, tombstone_frame, value_and_lease_fields
from storage.mvcc.history import replaced_pair
from storage.mvcc.key_count import KeyCount, compaction_bytes
from storage.mvcc.postponed import Encoded, Postponed, Room, Slices, joined
from storage.mvcc.records import (
    KV,
    KV_END,
    LOG,
    PUT,
    TOMBSTONE,
    TRAILER_BYTES,
    attachment_key,
    create_revision_and_version,
    frame,
    kv_bounds,
    lease_key,
    lease_of,
    log_key,
    log_key_parts,
    main_and_sub,
    old_key,
    pack_old_version,
    pack_trailer,
    request_bounds,
    value_of,
)
from storage.mvcc.values import LARGE_BYTES, record_bytes, separate, with_checked_value, with_value
from storage.mvcc.write_batch import UnwrittenChanges

CACHE_BYTES_MAX: Final = 5 * 1024 * 1024
"""Limit for the newest versions in one generation of the cache; it has two generations."""
CACHED_VERSION_BYTES: Final = 256
"""Memory of a version in the cache, without its key."""
LOG_KEY_BYTES: Final = 17
PENDING_BYTES_MAX: Final = 4 * 1024 * 1024
"""Limit for the memory of changes that are larger than their request, before they are written.

A small request can delete all keys, or put many large values again with `ignore_value`. Other puts need no limit.
"""
DELETION_BYTES: Final = 600
"""Size of the rows of a deletion, without its key, which five of them contain."""
LARGE_DELETION_KEYS: Final = 1000
LARGE_DELETION_KEYS_MIN: Final = 10
"""Between these two, a deletion is large if it takes a tenth of all keys."""
_OLD_TOMBSTONE: Final = pack_old_version(TOMBSTONE, 0)
Version = tuple[bytes, int, int, int, int, int]
"""What a put needs of the live version that it replaces: create revision (a varint), version, main and sub-revision,
the lease to which it is attached, CRC of its row.

A plain tuple, because every put makes one.
"""


class KeyWriter:
    """Writes versions into `UnwrittenChanges`. `begin` starts a main revision; `put` and `delete` add changes to it."""

    def __init__(self, engine: Engine, write_early: Callable[[], None], pending_bytes_max: int) -> None:
        """`write_early` is called to write the versions made so far when `count_pending` exceeds
        `pending_bytes_max`.
        """
        self.unwritten = UnwrittenChanges(engine)
        self._write_early = write_early
        self._pending_bytes_max = pending_bytes_max
        self._pending_bytes = 0
        """Size of such changes since the last early write.

        It is not reset after an entry, because puts would pay for the reset, and an earlier write does no harm.
        """
        self.writes_stubs = True
        """Whether the cluster version allows them. A new member applies entries before it can refuse an old one."""
        self.keys = KeyCount()
        self.main = 0
        self.mod = b""
        """`main` as a varint, which response headers also need."""
        self._mod_field = b""
        self.sub = 0
        self.size_in_use = 0
        self.checksum = 0
        """See `storage.mvcc.checksum`; not masked."""
        self.put_bytes = 0
        """Size of all versions put since the store was opened."""
        self.large_deletions: dict[int, int] = {}
        """The number of deleted keys by revision, until somebody takes them out. The ends of leases do not count."""
        self._deleted = (0, 0)
        self._size_peak = 0
        self._recent_versions: dict[bytes, Version] = {}
        self._recent_bytes = 0
        """At least the size of `_recent_versions`: each miss counts, and no removal does."""
        self._older_versions: dict[bytes, Version] = {}

    @property
    def size(self) -> int:
        """Logical bytes allocated: the maximum of `size_in_use`, because freed space is used again."""
        return max(self._size_peak, self.size_in_use)

    def restore_sizes(self, size: int, size_in_use: int) -> None:
        self._size_peak, self.size_in_use = size, size_in_use

    def count_freed(self, freed_bytes: int) -> None:
        """Subtract bytes from `size_in_use`; they stay in `size` until `defragmented`."""
        self._size_peak = self.size
        # Earlier builds did not count the rows of v2 when they wrote them.
        self.size_in_use = max(0, self.size_in_use - freed_bytes)

    def defragmented(self) -> None:
        """Reduce `size` to `size_in_use`."""
        self._size_peak = 0

    def begin(self, main: Revision | int) -> None:
        """Start main revision `main`. It exists only if something changes."""
        # Fails if a command was refused after its first write: the next one would overwrite that version.
        assert main > self.main or (main == self.main and not self.sub), f"revision {main} is used again"
        self.main = main
        self.mod = varint(main)
        self._mod_field = mod_revision_field(self.mod)
        self.sub = 0

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        """Make `value` the newest version of `key`."""
        self.put_fields(key, b"\x0a" + varint(len(key)) + key, value_and_lease_fields(value, lease), lease)

    def put_fields(self, key: bytes, key_field: bytes, value_field: bytes, lease: int) -> None:
        """Put a version whose key and value fields are already encoded; the hottest code of the store."""
        changes = self.unwritten.changes
        main = self.main
        sub = self.sub
        known = self._recent_versions.get(key) or self._newest(key)
        if known is None:
            create, version, old_lease, old_crc = self.mod, 1, 0, 0
            packed_trailer = pack_trailer(PUT, main, sub, 0, 0)
            self.keys.add(key)
        else:
            create, version, previous_main, previous_sub, old_lease, old_crc = known
            assert previous_main < main or (previous_main == main and previous_sub < sub), "it replaces an older one"
            version += 1
            self.keys.history_bytes += compaction_bytes(key)
            packed_trailer = pack_trailer(PUT, main, sub, previous_main, previous_sub)
            old = old_key(key, previous_main, previous_sub)
            changes[old] = superseded = pack_old_version(PUT, main)
            old_crc -= crc32(old + superseded)
        record = key_value_frame(key_field, create, self._mod_field, version, value_field) + packed_trailer
        size = len(record)
        row_key = log_key_parts(LOG, main, sub)
        rows = 2
        if size - len(key) >= LARGE_BYTES and self.writes_stubs:  # `is_large`, without parsing
            record, rows = separate(changes, row_key, record), 3
        changes[KV + key] = changes[row_key] = record
        if lease != old_lease:
            self._move(key, old_lease, lease)
        crc = crc32(record)
        self._recent_versions[key] = (create, version, main, sub, lease, crc)
        self.checksum += rows * crc - old_crc  # as `row_checksum`, for all its rows
        self.size_in_use += size + LOG_KEY_BYTES
        self.put_bytes += size
        self.sub = sub + 1

    def delete(self, key: bytes, record: bytes) -> None:
        """Delete `key`, whose live version is `record`."""
        changes = self.unwritten.changes
        assert record[-TRAILER_BYTES] == PUT, "only a live version is deleted"
        main, sub = main_and_sub(record)
        tombstone = tombstone_frame(key, self.mod) + pack_trailer(TOMBSTONE, self.main, self.sub, main, sub)
        changes[KV + key] = None
        changes[log_key_parts(LOG, self.main, self.sub)] = tombstone
        changes[old_key(key, main, sub)] = pack_old_version(PUT, self.main)
        changes[old_key(key, self.main, self.sub)] = _OLD_TOMBSTONE
        self._move(key, self._attached_to(key, record), 0)
        self.forget(key)
        self.keys.discard(key)
        self.size_in_use += len(tombstone) + LOG_KEY_BYTES
        self.checksum += crc32(tombstone) - crc32(record) + old_version_checksum(key, main, sub, self.main)
        self.checksum += old_version_checksum(key, self.main, self.sub, 0)
        self.sub += 1
        self.count_pending(DELETION_BYTES + 5 * len(key))

    def _move(self, key: bytes, old_lease: int, lease: int) -> None:
        """Detach `key` from `old_lease`, and attach it to `lease`; 0 is none."""
        if old_lease:
            row_key = attachment_key(old_lease, key)
            self.unwritten.changes[row_key] = None
            self.checksum -= crc32(row_key)
        if lease:
            row_key = attachment_key(lease, key)
            self.unwritten.changes[row_key] = b""
            self.checksum += crc32(row_key)

    def _attached_to(self, key: bytes, record: bytes) -> int:
        """Return the lease of a live version, or 0. One from a file of etcd can name a lease that was already gone."""
        lease = lease_of(record)
        return lease if lease and self.unwritten.get(attachment_key(lease, key)) is not None else 0

    def count_deleted(self, count: int) -> None:
        """Count the keys of a range that the open revision has deleted."""
        count += self._deleted[1] if self._deleted[0] == self.main else 0
        self._deleted = self.main, count
        if count >= LARGE_DELETION_KEYS_MIN and (count >= LARGE_DELETION_KEYS or 9 * count >= self.keys.total):
            self.large_deletions[self.main] = count

    def count_pending(self, size: int) -> None:
        """Count changes that are larger than their request; write all versions if they exceed the limit."""
        self._pending_bytes += size
        if self._pending_bytes > self._pending_bytes_max:
            self._pending_bytes = 0
            self._write_early()

    def record(self, key: bytes) -> bytes | None:
        """Return the record or the stub of the live version of `key`, or None."""
        return self.unwritten.get(KV + key)

    def forget(self, key: bytes) -> None:
        """Drop `key` from both generations of the cache."""
        self._recent_versions.pop(key, None)
        self._older_versions.pop(key, None)

    def mod_revision(self, key: bytes) -> int:
        """Return the mod revision of the live version of `key`, or 0; a put of the key then finds it in the cache."""
        known = self._recent_versions.get(key) or self._newest(key)
        if known is None:
            return 0
        self._recent_versions[key] = known
        return known[2]

    def lease_exists(self, lease: int) -> bool:
        return self.unwritten.get(lease_key(lease)) is not None

    def trim_cache(self) -> None:
        """Limit the cache of versions; called between entries."""
        if self._recent_bytes > CACHE_BYTES_MAX:
            self._recent_bytes = 0
            self._older_versions = self._recent_versions
            self._recent_versions = {}

    def _newest(self, key: bytes) -> Version | None:
        """Return the live version of `key`, which is not in the new generation of the cache, or None."""
        self._recent_bytes += CACHED_VERSION_BYTES + len(key)
        known = self._older_versions.get(key)
        if known is not None:
            return known
        record = self.unwritten.get(KV + key)
        if record is None:
            return None
        create, version = create_revision_and_version(record)
        main, sub = main_and_sub(record)
        return varint(create), version, main, sub, self._attached_to(key, record), crc32(record)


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
    if previous is not None:
        value = value_of(with_checked_value(writer.unwritten, previous)) if put.ignore_value else value
        lease = lease_of(previous) if put.ignore_lease else lease
    if put.ignore_value or put.ignore_lease:  # the checksum must lose the row as it was read, not as it was written
        writer.forget(put.key)
    writer.put(put.key, value, lease)
    if put.ignore_value:
        writer.count_pending(len(value))
    if not put.prev_kv or previous is None:
        return b""
    if room.take(record_bytes(previous)):
        return frame(with_value(writer.unwritten, previous))
    return _replaced_pairs(writer, b"\x12", writer.sub - 1)


class EmptiedRanges:
    """The ranges that a txn has deleted. A second scan of one would find nothing, but pass all its tombstones again."""

    def __init__(self) -> None:
        self._bounds: list[bytes] = []
        """Starts and ends in turn, as `kv_bounds`."""

    def add(self, start: bytes, end: bytes | None) -> list[tuple[bytes, bytes | None]]:
        """Note a deletion, and return the parts of it that can have keys."""
        low, high = kv_bounds(start, end)
        if low >= high:
            return []
        first, last = bisect_left(self._bounds, low), bisect_right(self._bounds, high)
        begin, finish = [] if first % 2 else [low], [] if last % 2 else [high]
        gaps = begin + self._bounds[first:last] + finish
        self._bounds[first:last] = begin + finish
        parts = zip(gaps[::2], gaps[1::2], strict=True)
        return [(lower[1:], None if upper == KV_END else upper[1:]) for lower, upper in parts if lower < upper]

    def note_put(self, key: bytes) -> None:
        at = bisect_right(self._bounds, KV + key)
        if at % 2:
            self._bounds[at:at] = [KV + key, KV + key + b"\x00"]


def do_delete(
    request: DeleteRangeRequest, writer: KeyWriter, room: Room, emptied: EmptiedRanges | None = None
) -> Encoded:
    """Delete the range; return the response without header (etcd-semantics, rule 15)."""
    start, end = request_bounds(request.key, request.range_end)
    first = writer.sub
    previous: list[bytes] = []
    fits = request.prev_kv
    for row_key, record in _live_pairs(writer, start, end, emptied):
        writer.delete(row_key[1:], record)
        fits = fits and room.take(record_bytes(record))
        if fits:
            previous.append(b"\x1a" + with_value(writer.unwritten, record)[1:-TRAILER_BYTES])
    count = writer.sub - first
    if not count:
        return b""
    writer.count_deleted(count)
    made = b"\x10" + varint(count) + b"".join(previous)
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
    budget = SliceBudget(engine.timings)
    for _, record in engine.scan(*bounds):
        pair = replaced_pair(engine, record)
        fields.append(tag + pair[1:])
        if budget.is_spent_by(pair):
            yield b"".join(fields)
            fields = []
    return b"".join(fields)


def _live_pairs(
    writer: KeyWriter, start: bytes, end: bytes | None, emptied: EmptiedRanges | None
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of a range while the caller deletes them. Blocks without live keys are skipped."""
    if end == start + b"\x00":
        record = writer.record(start)
        if record is not None:
            yield KV + start, record
        return
    for first, last in [(start, end)] if emptied is None else emptied.add(start, end):
        yield from writer.keys.live_pairs(writer.unwritten, first, last, deletes=True)
