"""A ring: each key contains the number of the next one. Txns reorder the ring; every read must show one whole ring."""

from collections.abc import Sequence
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.recording import ChaosClient, repeat
from testing.chaos.clients.requests import if_revision, put, scan, txn
from testing.chaos.verdict.call_records import Record
from testing.chaos.workloads.interface import first_faults

PREFIX: Final = "ring/"
MEMBERS: Final = 8
PREPARATIONS_MAX: Final = 20


class RingWorkload:
    """A permutation with one cycle; each txn changes three successors."""

    name = "ring"

    def prepare(self, client: ChaosClient) -> None:
        """Create the ring once."""
        keys = [f"{PREFIX}{number}" for number in range(MEMBERS)]
        puts = [put(key, str((number + 1) % MEMBERS)) for number, key in enumerate(keys)]
        request = txn([if_revision(key, 0) for key in keys], puts)
        repeat(lambda: client.record(self.name, request), PREPARATIONS_MAX)

    def step(self, client: ChaosClient) -> None:
        """Read the ring, and sometimes swap two successive members."""
        seen = client.call(self.name, scan(PREFIX), rpc.RangeResponse)
        if seen is None or len(seen.kvs) != MEMBERS or client.rng.random() < 0.3:
            return
        following = {pair.key.decode().removeprefix(PREFIX): pair.value.decode() for pair in seen.kvs}
        revisions = {pair.key.decode().removeprefix(PREFIX): pair.mod_revision for pair in seen.kvs}
        first = str(client.rng.randrange(MEMBERS))
        second = following[first]
        third = following[second]
        conditions = [if_revision(PREFIX + member, revisions[member]) for member in (first, second, third)]
        moved = {first: third, third: second, second: following[third]}
        client.record(self.name, txn(conditions, [put(PREFIX + member, to) for member, to in moved.items()]))

    def conclude(self, client: ChaosClient) -> None:
        """Read the ring."""
        client.record(self.name, scan(PREFIX), final=True)

    def check(self, records: Sequence[Record]) -> list[str]:
        """Check that every read after the creation shows one ring of all members."""
        faults: list[str] = []
        laid = any(isinstance(record.response, rpc.TxnResponse) and record.response.succeeded for record in records)
        for record in records:
            if not isinstance(record.response, rpc.RangeResponse):
                continue
            following = {pair.key.decode().removeprefix(PREFIX): pair.value.decode() for pair in record.response.kvs}
            if following or (laid and record.note.get("final")):
                problem = ring_problem(following)
                if problem:
                    faults.append(f"{problem}: {record}")
        return first_faults(self.name, faults)


def ring_problem(following: dict[str, str]) -> str:
    """Return why these successors are not one ring of all members; "" if they are."""
    if len(following) != MEMBERS:
        return f"{len(following)} members instead of {MEMBERS}"
    at = "0"
    visited: list[str] = []
    while at not in visited:
        visited.append(at)
        if at not in following:
            return f"{at} is no member"
        at = following[at]
    if at != "0" or len(visited) != MEMBERS:
        return f"starting at 0, {visited} leads back to {at}"
    return ""
