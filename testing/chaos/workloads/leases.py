"""Leases with one key each: clients grant them, keep them alive, abandon them and revoke them.

No lease may end before its TTL, and every abandoned lease must end. Leases use the leader's clock: if it jumps ahead,
a lease may end earlier by the same time, as in etcd. Jumps of other clocks excuse nothing. `record_clock_jump` records
the jumps that count.

The end of a lease deletes its key without a request. For the linearizability checker this is a delete of unknown
outcome, which is recorded together with the put of the key. Each key is written once, so the delete affects no other
put. At the end, a watch from revision 1 reads the revisions of these deletes, and the checker verifies them.
"""

import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from actd.calls import prefix_end
from protocol.protobuf import mvcc_pb2 as mvcc
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.recording import ChaosClient
from testing.chaos.clients.requests import delete, get, scan
from testing.chaos.clients.transports import CallFailed
from testing.chaos.verdict.call_records import History, Record
from testing.chaos.workloads.interface import first_faults

PREFIX: Final = "leases/"
HELD_MAX: Final = 3
"""Maximum number of leases that one client keeps alive."""
TTLS_S: Final = (5, 6, 8)
"""Not below the minimum TTL of a server with the election timeout of chaos runs."""
LISTEN_S: Final = 3.0
"""Silence after which a watch has delivered the whole history."""
LEARNED_WITHIN_S: Final = 20.0
ENDED_WITHIN_S: Final = 60.0
"""Time in which every abandoned lease must end after the faults are over."""


JUMP: Final = "clock_jumped_ms"


def record_clock_jump(history: History, by_ms: int, from_us: int) -> None:
    """Record that the leader's clock has jumped ahead at some time since `from_us` on the monotonic clock."""
    if by_ms:
        record = history.invoke("clock", "", LeaseWorkload.name, rpc.StatusRequest(), {JUMP: by_ms})
        record.invoked_us = from_us - history.began_us
        history.refused(record, "failed", "not a call")


@dataclass(frozen=True)
class _Lease:
    """One lease and its key."""

    number: int
    key: str


class LeaseWorkload:
    """Clients that hold leases."""

    name = "leases"

    def __init__(self) -> None:
        self._held: dict[int, list[_Lease]] = {}
        self._granted: list[int] = []
        self._ends: dict[bytes, Record] = {}
        """The record of the delete by each key's lease."""

    def prepare(self, client: ChaosClient) -> None:
        """Do nothing: there are no leases at first."""

    def step(self, client: ChaosClient) -> None:
        """Grant a lease, keep one alive, read its key, or revoke it."""
        held = self._held.setdefault(client.index, [])
        choice = client.rng.random()
        if not held or (len(held) < HELD_MAX and choice < 0.2):
            self._grant(client, held)
            return
        lease = client.rng.choice(held)
        if choice < 0.6:
            kept = client.call(
                self.name, rpc.LeaseKeepAliveRequest(ID=lease.number), rpc.LeaseKeepAliveResponse, lease=lease.number
            )
            gone = kept is not None and kept.TTL <= 0
        elif choice < 0.97:
            seen = client.call(self.name, get(lease.key), rpc.RangeResponse, lease=lease.number)
            gone = seen is not None and not seen.kvs
        else:
            client.record(self.name, rpc.LeaseRevokeRequest(ID=lease.number), lease=lease.number)
            gone = True
        if gone or client.rng.random() < 0.01:  # abandon it, so that it expires
            held.remove(lease)

    def _grant(self, client: ChaosClient, held: list[_Lease]) -> None:
        number = client.rng.getrandbits(62) | 1
        lease = _Lease(number, PREFIX + client.unique())
        request = rpc.LeaseGrantRequest(TTL=client.rng.choice(TTLS_S), ID=number)
        if client.call(self.name, request, rpc.LeaseGrantResponse, lease=number) is None:
            return
        self._granted.append(number)
        key = lease.key.encode()
        self._ends[key] = client.record_possible_effect(self.name, delete(lease.key))
        put = client.record(self.name, rpc.PutRequest(key=key, value=b"held", lease=number), lease=number)
        if put.ok:
            held.append(lease)

    def conclude(self, client: ChaosClient) -> None:
        """Stop all keep-alives, wait until all leases have ended, and list the remaining keys."""
        left = list(self._granted)
        until = time.monotonic() + ENDED_WITHIN_S
        while left and time.monotonic() < until:
            request = rpc.LeaseTimeToLiveRequest(ID=left[-1])
            answer = client.call(self.name, request, rpc.LeaseTimeToLiveResponse)
            if answer is not None and answer.TTL < 0:
                left.pop()
            else:
                time.sleep(0.2)
        client.record(self.name, scan(PREFIX), final=True, left=len(left))
        self._learn_ends(client)

    def _learn_ends(self, client: ChaosClient) -> None:
        """Read from a watch of the whole history at which revision each key was deleted."""
        key = PREFIX.encode()
        request = rpc.WatchCreateRequest(key=key, range_end=prefix_end(key), start_revision=1)
        until = time.monotonic() + LEARNED_WITHIN_S
        unseen = dict(self._ends)
        while unseen and time.monotonic() < until:
            with contextlib.suppress(CallFailed), contextlib.closing(client.watch(request)) as stream:
                while responses := stream.take(LISTEN_S):
                    for event in (event for response in responses for event in response.events):
                        end = unseen.pop(event.kv.key, None) if event.type == mvcc.Event.DELETE else None
                        if end is not None:
                            header = rpc.ResponseHeader(revision=event.kv.mod_revision)
                            client.record_effect(end, rpc.DeleteRangeResponse(header=header, deleted=1))
                break

    def check(self, records: Sequence[Record]) -> list[str]:
        """Check that no lease ended early, and that all leases ended and deleted their keys."""
        faults = []
        of_lease: dict[int, list[Record]] = {}
        jumps = [record for record in records if JUMP in record.note]
        for record in records:
            if "lease" in record.note:
                of_lease.setdefault(int(str(record.note["lease"])), []).append(record)
            if record.note.get("final"):
                faults += _at_the_end(record)
        for lease, parts in of_lease.items():
            faults += _cut_short(lease, parts, jumps)
        return first_faults(self.name, faults)


def _at_the_end(record: Record) -> list[str]:
    faults = []
    if record.note["left"]:
        faults.append(f"{record.note['left']} leases still existed {ENDED_WITHIN_S:.0f} s after the last keep-alive")
    elif isinstance(record.response, rpc.RangeResponse) and record.response.kvs:
        faults.append(f"keys outlived their leases: {[pair.key for pair in record.response.kvs][:5]}")
    return faults


def _lost_us(jumps: Sequence[Record], since_us: int, until_us: int) -> int:
    """Return how much earlier a lease may end, if its TTL was set at `since_us` and it was gone at `until_us`."""
    return sum(
        1000 * int(str(jump.note[JUMP]))
        for jump in jumps
        if jump.returned_us >= since_us and jump.invoked_us <= until_us
    )


def _cut_short(lease: int, parts: Sequence[Record], jumps: Sequence[Record]) -> list[str]:
    """Return the early ends in the calls of one lease; one client made them one after another."""
    faults = []
    until_us = promised_us = 0
    written = over = False
    for record in parts:
        request, answer = record.request, record.response
        if isinstance(request, rpc.LeaseRevokeRequest):
            over = over or record.outcome != "failed"
        elif isinstance(answer, rpc.LeaseGrantResponse):
            promised_us = record.invoked_us
            until_us = promised_us + answer.TTL * 1_000_000
        elif isinstance(answer, rpc.PutResponse):
            written = True
        elif isinstance(answer, rpc.LeaseKeepAliveResponse) and answer.TTL > 0:
            if over:
                faults.append(f"lease {lease:x} existed again after its end: {record}")
            # The server sets the new TTL when it receives the request, so after this instant.
            promised_us = record.invoked_us
            until_us = max(until_us, promised_us + answer.TTL * 1_000_000)
        elif isinstance(answer, rpc.LeaseKeepAliveResponse | rpc.RangeResponse):
            gone = isinstance(answer, rpc.LeaseKeepAliveResponse) or (written and not answer.kvs)
            early_us = until_us - record.returned_us - _lost_us(jumps, promised_us, record.returned_us)
            if gone and not over and early_us > 0:
                early_ms = early_us // 1000
                faults.append(f"lease {lease:x} ended at least {early_ms} ms early: {record}")
            over = over or gone
    return faults
