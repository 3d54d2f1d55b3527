"""Checks of revisions, independent of the workload: all writes have one order, and all responses agree with it.

Pure. The check is fast and reports no false faults, but it is incomplete: it does not search for an order as a
linearizability checker does. It requires that workloads delete single keys only.
"""

import bisect
from collections.abc import Sequence
from typing import Final

from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.requests import KINDS, RangeRead, Write, attempted_keys, ranges_of, writes_of
from testing.chaos.verdict.call_records import Record
from testing.chaos.workloads.interface import first_faults

NAME: Final = "revisions"
KINDS_WITHOUT_KV_STATE: Final = (
    "compact",
    "status",
    "hash",
    "watch",
    *(kind for kind in KINDS if kind.startswith("lease_")),
)
"""Calls whose responses do not show the pairs at the time of the call."""


class RevisionChecker:
    """Checks one history."""

    def __init__(self, records: Sequence[Record]) -> None:
        self._records = [record for record in records if record.kind not in KINDS_WITHOUT_KV_STATE]
        self._answered = [record for record in self._records if record.ok]
        self._with_member = [record for record in records if record.ok and _member(record)]
        self._by_key: dict[bytes, list[Write]] = {}
        self._possible_writes: dict[bytes, list[Record]] = {}
        """Writes of unknown outcome, by the keys that they may have changed."""
        for record in self._answered:
            assert record.response is not None, "a successful call has a response"
            for write in writes_of(record.request, record.response):
                self._by_key.setdefault(write.key, []).append(write)
        for record in self._records:
            if record.outcome == "unknown":
                for key in attempted_keys(record.request):
                    self._possible_writes.setdefault(key, []).append(record)
        for writes in self._by_key.values():
            writes.sort(key=lambda write: write.revision)
        self._keys = sorted(self._by_key)

    def check(self) -> list[str]:
        faults = [*self._one_revision_one_write(), *self._time_and_revisions(), *self._one_revision_one_pair()]
        faults += self._members_went_back()
        for record in self._answered:
            assert record.response is not None, "a successful call has a response"
            for seen in ranges_of(record.request, record.response):
                faults += [f"{fault}: {record}" for fault in self._check_range(seen, record)]
        return first_faults(NAME, faults)

    def _one_revision_one_write(self) -> list[str]:
        """Check that no two successful writes have the same revision."""
        faults = []
        writer: dict[int, Record] = {}
        for record in self._answered:
            if self._wrote(record):
                other = writer.setdefault(record.revision, record)
                if other is not record:
                    faults.append(f"two writes at revision {record.revision}: {other} and {record}")
        return faults

    @staticmethod
    def _wrote(record: Record) -> bool:
        return record.response is not None and bool(writes_of(record.request, record.response))

    def _time_and_revisions(self) -> list[str]:
        """Check that a call has at least the revision of every earlier response, and a write a higher one."""
        faults = []
        returned = sorted(self._answered, key=lambda record: record.returned_us)
        at = 0
        latest: Record | None = None
        for record in self._answered:  # in the order of invocation
            if _serializable(record):
                continue
            while at < len(returned) and returned[at].returned_us < record.invoked_us:
                if latest is None or returned[at].revision > latest.revision:
                    latest = returned[at]
                at += 1
            if latest is None:
                continue
            least = latest.revision + (1 if self._wrote(record) else 0)
            if record.revision < least:
                faults.append(f"revision {record.revision} after {latest.revision}: {latest} and then {record}")
        return faults

    def _members_went_back(self) -> list[str]:
        """Check that no member returns a lower revision than before, even for serializable reads and after restarts."""
        faults = []
        returned = sorted(self._with_member, key=lambda record: record.returned_us)
        at = 0
        latest: dict[int, Record] = {}
        for record in self._with_member:
            while at < len(returned) and returned[at].returned_us < record.invoked_us:
                member = _member(returned[at])
                if member not in latest or returned[at].revision > latest[member].revision:
                    latest[member] = returned[at]
                at += 1
            before = latest.get(_member(record))
            if before is not None and 0 < record.revision < before.revision:
                faults.append(f"a member went back from {before.revision} to {record.revision}: {before} and {record}")
        return faults

    def _one_revision_one_pair(self) -> list[str]:
        """Check that all reads of a key at one revision return the same pair, with the value that was written."""
        faults = []
        known: dict[tuple[bytes, int], mvcc.KeyValue] = {}
        for record in self._answered:
            assert record.response is not None, "a successful call has a response"
            for seen in ranges_of(record.request, record.response):
                for pair in seen.response.kvs:
                    before = known.setdefault((pair.key, pair.mod_revision), pair)
                    if before != pair and not seen.request.keys_only:
                        faults.append(f"{before} and then another pair at the same revision: {record}")
        for writes in self._by_key.values():
            for write in writes:
                read = known.get((write.key, write.revision))
                if read is not None and read.value != write.value:
                    faults.append(f"{write} was acknowledged, but read was {read}")
        return faults

    def _check_range(self, seen: RangeRead, record: Record) -> list[str]:
        """Check that a range read shows each key at its last successful write or later."""
        faults = []
        pairs = {pair.key: pair.mod_revision for pair in seen.response.kvs}
        for key, revision in pairs.items():
            if revision > seen.revision:
                faults.append(f"{key!r} of revision {revision} in a listing of revision {seen.revision}")
            last = self._last_write(key, seen.revision)
            if last is not None and last.revision > revision:
                faults.append(f"{key!r} of revision {revision}, although {last}")
        for key in self._keys_within(seen.request) if not seen.response.more else ():
            if key in pairs:
                continue
            last = self._last_write(key, seen.revision)
            if last is not None and last.value is not None and not self._is_possibly_deleted(key, record):
                faults.append(f"{key!r} is missing, although {last}")
        return faults

    def _keys_within(self, request: rpc.RangeRequest) -> list[bytes]:
        first = bisect.bisect_left(self._keys, request.key)
        end = bisect.bisect_left(self._keys, request.range_end or request.key + b"\0")
        return self._keys[first:end]

    def _last_write(self, key: bytes, revision: int) -> Write | None:
        writes = self._by_key.get(key, [])
        at = bisect.bisect_right(writes, revision, key=lambda write: write.revision)
        return writes[at - 1] if at else None

    def _is_possibly_deleted(self, key: bytes, reader: Record) -> bool:
        return any(record.invoked_us < reader.returned_us for record in self._possible_writes.get(key, ()))


def _member(record: Record) -> int:
    """Return the id of the member that responded; 0 for recorded effects that no member reported."""
    assert record.response is not None, "a successful call has a response"
    return int(record.response.header.member_id)  # type: ignore[attr-defined]  # every response of etcd has a header


def _serializable(record: Record) -> bool:
    return isinstance(record.request, rpc.RangeRequest) and record.request.serializable
