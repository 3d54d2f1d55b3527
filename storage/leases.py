"""Leases as all members store them: grants, attached keys, and ends.

A log entry ends a lease, so this uses no clock. The leader's lessor decides when a lease expires
(`actors/applier/lessor.py`).

Invariants: a key is attached to a lease exactly if its record names the lease; the end of a lease deletes its keys in
order in one main revision, or makes no revision if it has no keys.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from protocol.entries import GrantedLease
from protocol.errors import ClientError, ErrorCode
from protocol.types import Index, LeaseId
from storage.mvcc.records import (
    LEASE,
    LEASE_END,
    LeaseRecord,
    attached_key,
    attachment_bounds,
    lease_key,
    pack_lease,
    parse_lease_key,
    unpack_lease,
)
from storage.mvcc.write_batch import Reader, scan_in_pieces
from storage.mvcc.writer import KeyWriter
from storage.v2.records import lease_expiry_key

LEASE_TTL_S_MAX: Final = 9_000_000_000
"""etcd's limit for the time to live of a lease."""
LEASE_COST_BYTES: Final = 64
"""Size of a lease in etcd's quota (etcd-semantics, rule 52)."""


class LeaseChange(NamedTuple):
    """A lease that an entry has changed; `record` is None if the lease ended."""

    lease: LeaseId
    record: LeaseRecord | None


def lease_record(reader: Reader, lease: int) -> LeaseRecord | None:
    """Return the lease, or None if it does not exist."""
    data = reader.get(lease_key(lease))
    return None if data is None else unpack_lease(data)


def attached_count(reader: Reader, lease: int, at_most: int) -> int:
    """Return the number of keys attached to `lease`, but at most `at_most`."""
    count = 0
    for _ in reader.scan_keys(*attachment_bounds(lease)):
        if count >= at_most:
            break
        count += 1
    return count


def leases_from(reader: Reader, after: bytes, at_most: int) -> tuple[list[tuple[LeaseId, LeaseRecord]], bytes]:
    """Return up to `at_most` leases after `after`, and the value of `after` for the next call (b"": no more leases).

    Args:
        reader: the store.
        after: b"" for the first call, otherwise the value from the last call.
        at_most: limit for the number of leases.
    """
    found: list[tuple[LeaseId, LeaseRecord]] = []
    for key, data in reader.scan(after + b"\x00" if after else LEASE, LEASE_END):
        if len(found) >= at_most:
            return found, lease_key(found[-1][0])
        found.append((parse_lease_key(key), unpack_lease(data)))
    return found, b""


class LeaseStore:
    """The leases of an open store. It adds its changes to those of the entry being applied."""

    def __init__(self, writer: KeyWriter) -> None:
        self._writer = writer
        self._changes: list[LeaseChange] = []
        self._ttls: list[int] = []
        self.followed = False
        """Whether changes are recorded for `take_changes`."""
        self.order: Callable[[LeaseId], int] = int
        """Sort key for a list of leases: the id, or on the leader the time of expiry."""
        self.counters = {"granted": 0, "revoked": 0, "expired": 0, "deletes": 0}

    def take_changes(self) -> list[LeaseChange]:
        """Return the changes since the last call, in order; none unless `followed`."""
        changes, self._changes = self._changes, []
        return changes

    def take_ttls(self) -> list[int]:
        """Return the times to live, in seconds, of the leases granted since the last call."""
        ttls, self._ttls = self._ttls, []
        return ttls

    def grant(self, lease: int, ttl_s: int, granted: Index) -> None:
        """Grant a lease.

        Raises:
            ClientError: the id is 0 or in use, or the time to live exceeds etcd's limit.
        """
        if not lease:
            raise ClientError(ErrorCode.LEASE_NOT_FOUND)
        if ttl_s > LEASE_TTL_S_MAX:
            raise ClientError(ErrorCode.LEASE_TTL_TOO_LARGE)
        if self._writer.lease_exists(lease):
            raise ClientError(ErrorCode.LEASE_EXISTS)
        self._write(LeaseId(lease), LeaseRecord(ttl_s, granted))
        self._writer.size_in_use += LEASE_COST_BYTES
        self.counters["granted"] += 1
        self._ttls.append(ttl_s)

    def revoke(self, lease: int) -> None:
        """End a lease at a client's request, in the writer's open main revision.

        Raises:
            ClientError: the lease does not exist.
        """
        if not self._writer.lease_exists(lease):
            raise ClientError(ErrorCode.LEASE_NOT_FOUND)
        self._end(lease, self._writer.unwritten)

    def expire(self, grants: Sequence[GrantedLease], revision: int, reader: Reader) -> int:
        """End expired leases, each in its own main revision; return the last revision.

        Leases that were granted again or no longer exist are skipped. `reader` has their attached keys: the engine will
        do if no unwritten change concerns those, and is faster than a merged scan.
        """
        unwritten = self._writer.unwritten
        for lease, granted in grants:
            record = lease_record(unwritten, lease)
            if record is None or record.granted != granted:
                continue
            self._writer.begin(revision + 1)
            self._end(lease, reader)
            if self._writer.sub:
                revision += 1
                unwritten.changes[lease_expiry_key(revision)] = b""
            self.counters["expired"] += 1
        return revision

    def record_remaining(self, lease: int, granted: Index, remaining_ms: int) -> None:
        """Store the remaining time of a lease for the next leader."""
        record = lease_record(self._writer.unwritten, lease)
        if record is not None and record.granted == granted:
            self._write(LeaseId(lease), record._replace(remaining_ms=remaining_ms))

    def all_records(self) -> list[tuple[LeaseId, LeaseRecord]]:
        return [(parse_lease_key(key), unpack_lease(row)) for key, row in self._writer.unwritten.scan(LEASE, LEASE_END)]

    def replace(self, ttls_s: dict[int, int], granted: Index, revision: int) -> int:
        """Keep exactly these leases; return the last revision, which rises only if one of the others has keys."""
        gone = [GrantedLease(lease, record.granted) for lease, record in self.all_records() if lease not in ttls_s]
        for number, ttl_s in ttls_s.items():
            if not self._writer.lease_exists(number):
                self._writer.size_in_use += LEASE_COST_BYTES
            self._write(LeaseId(number), LeaseRecord(ttl_s, granted))
        return self.expire(gone, revision, self._writer.unwritten)

    def _end(self, lease: int, reader: Reader) -> None:
        """End a lease; `reader` has its rows of the `a` table."""
        writer = self._writer
        for row_key, _ in scan_in_pieces(reader, *attachment_bounds(lease)):
            key = attached_key(row_key)
            record = writer.record(key)
            assert record is not None, f"{key!r} is attached to lease {lease:x} and does not exist"
            writer.delete(key, record)
            self.counters["deletes"] += 1
        writer.unwritten.changes[lease_key(lease)] = None
        writer.count_freed(LEASE_COST_BYTES)
        self.counters["revoked"] += 1
        if self.followed:
            self._changes.append(LeaseChange(LeaseId(lease), None))

    def _write(self, lease: LeaseId, record: LeaseRecord) -> None:
        self._writer.unwritten.changes[lease_key(lease)] = pack_lease(record)
        if self.followed:
            self._changes.append(LeaseChange(lease, record))
