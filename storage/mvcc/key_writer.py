"""Writes the records of a put or a deletion into all tables.

Owns the write side of the layout, a cache of the newest versions, and the logical sizes.
Invariants: the changes of one main revision have sub-revisions 0, 1, 2, ...; the record of a version names the live
version before it; a superseded version has exactly one entry in the `v` table.
"""

from collections.abc import Callable
from typing import Final

from protocol.protobuf.mvcc_pb2 import KeyValue
from protocol.types import Revision
from protocol.varint import varint
from storage.engine.engine_interface import Engine
from storage.mvcc.key_count import KeyCount
from storage.mvcc.record_format import (
    KV,
    LOG,
    PUT,
    TOMBSTONE,
    attachment_key,
    key_value_bytes,
    lease_key,
    lease_of,
    log_key_parts,
    old_key,
    pack_old_version,
    pack_trailer,
    trailer,
)
from storage.mvcc.response_encoding import key_value_frame, mod_revision_field, tombstone_frame, value_and_lease_fields
from storage.mvcc.unwritten_changes import UnwrittenChanges

CACHED_VERSIONS_MAX: Final = 16_384
"""Limit for the newest versions in one generation of the cache; it has two generations."""
LOG_KEY_BYTES: Final = 17
PENDING_BYTES_MAX: Final = 4 * 1024 * 1024
"""Limit for the memory of changes that are larger than their request, before they are written.

A small request can delete all keys, or put many large values again with `ignore_value`. Other puts need no limit.
"""
DELETION_BYTES: Final = 600
"""Size of the rows of a deletion, without its key, which five of them contain."""

Version = tuple[bytes, int, int, int, int]
"""What a put needs of the live version that it replaces: create revision (a varint), version, main and sub-revision,
lease.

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
        self.keys = KeyCount()
        self.main = 0
        self.mod = b""
        """`main` as a varint, which response headers also need."""
        self._mod_field = b""
        self.sub = 0
        self.size_in_use = 0
        self.put_bytes = 0
        """Size of all versions put since the store was opened."""
        self._size_peak = 0
        self._recent_versions: dict[bytes, Version] = {}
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
            create, version = self.mod, 1
            packed_trailer = pack_trailer(PUT, main, sub, 0, 0)
            self.keys.add(key)
        else:
            create, version, previous_main, previous_sub, old_lease = known
            assert previous_main < main or (previous_main == main and previous_sub < sub), "it replaces an older one"
            version += 1
            packed_trailer = pack_trailer(PUT, main, sub, previous_main, previous_sub)
            changes[old_key(key, previous_main, previous_sub)] = pack_old_version(PUT, main)
            if old_lease and old_lease != lease:
                changes[attachment_key(old_lease, key)] = None
        record = key_value_frame(key_field, create, self._mod_field, version, value_field) + packed_trailer
        changes[KV + key] = changes[log_key_parts(LOG, main, sub)] = record
        if lease:
            changes[attachment_key(lease, key)] = b""
        self._recent_versions[key] = (create, version, main, sub, lease)
        size = len(record)
        self.size_in_use += size + LOG_KEY_BYTES
        self.put_bytes += size
        self.sub = sub + 1

    def delete(self, key: bytes, record: bytes) -> None:
        """Delete `key`, whose live version is `record`."""
        changes = self.unwritten.changes
        version = trailer(record)
        assert version.kind == PUT, "only a live version is deleted"
        lease = lease_of(record)
        tombstone = tombstone_frame(key, self.mod) + pack_trailer(
            TOMBSTONE, self.main, self.sub, version.main, version.sub
        )
        changes[KV + key] = None
        changes[log_key_parts(LOG, self.main, self.sub)] = tombstone
        changes[old_key(key, version.main, version.sub)] = pack_old_version(PUT, self.main)
        changes[old_key(key, self.main, self.sub)] = pack_old_version(TOMBSTONE, 0)
        if lease:
            changes[attachment_key(lease, key)] = None
        self._recent_versions.pop(key, None)
        self._older_versions.pop(key, None)  # a key can be in both, and the older one would bring it back
        self.keys.discard(key)
        self.size_in_use += len(tombstone) + LOG_KEY_BYTES
        self.sub += 1
        self.count_pending(DELETION_BYTES + 5 * len(key))

    def count_pending(self, size: int) -> None:
        """Count changes that are larger than their request; write all versions if they exceed the limit."""
        self._pending_bytes += size
        if self._pending_bytes > self._pending_bytes_max:
            self._pending_bytes = 0
            self._write_early()

    def record(self, key: bytes) -> bytes | None:
        """Return the record of the live version of `key`, or None."""
        return self.unwritten.get(KV + key)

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
        if len(self._recent_versions) > CACHED_VERSIONS_MAX:
            self._older_versions = self._recent_versions
            self._recent_versions = {}

    def _newest(self, key: bytes) -> Version | None:
        """Return the live version of `key`, which is not in the new generation of the cache, or None."""
        known = self._older_versions.get(key)
        if known is not None:
            return known
        record = self.unwritten.get(KV + key)
        if record is None:
            return None
        pair = KeyValue.FromString(key_value_bytes(record))
        version = trailer(record)
        return varint(pair.create_revision), pair.version, version.main, version.sub, pair.lease
