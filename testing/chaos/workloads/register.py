"""Registers: writes, reads, and compare-and-swap by value. Every written value is unique."""

from collections.abc import Sequence
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.recording import ChaosClient
from testing.chaos.clients.requests import Write, get, if_value, put, ranges_of, txn, writes_of
from testing.chaos.verdict.call_records import Record
from testing.chaos.workloads.interface import first_faults

PREFIX: Final = "register/"
REGISTERS: Final = 5


class RegisterWorkload:
    """Clients compete for a few keys."""

    name = "register"

    def prepare(self, client: ChaosClient) -> None:
        """Do nothing: the keys do not exist at first."""

    def step(self, client: ChaosClient) -> None:
        """Read a register, write it, or read it and swap its value."""
        key = f"{PREFIX}{client.rng.randrange(REGISTERS)}"
        choice = client.rng.random()
        if choice < 0.35:
            client.record(self.name, get(key))
        elif choice < 0.6:
            client.record(self.name, put(key, client.unique()))
        else:
            self._swap(client, key)

    def _swap(self, client: ChaosClient, key: str) -> None:
        held = client.call(self.name, get(key), rpc.RangeResponse)
        if held is None or not held.kvs:
            return
        old = held.kvs[0].value.decode()
        request = txn([if_value(key, old)], [put(key, client.unique())], [get(key)])
        client.record(self.name, request, old=old)

    def conclude(self, client: ChaosClient) -> None:
        """Read every register."""
        for number in range(REGISTERS):
            client.record(self.name, get(f"{PREFIX}{number}"), final=True)

    def check(self, records: Sequence[Record]) -> list[str]:
        """Check that every read value was written, and that a swap directly follows the write it compared with."""
        faults: list[str] = []
        written: dict[bytes, Record] = {}
        acknowledged: dict[bytes, list[Write]] = {}
        for record in records:
            for value in _values_of(record):
                written[value] = record
            if record.ok and record.response is not None:
                for write in writes_of(record.request, record.response):
                    acknowledged.setdefault(write.key, []).append(write)
        at = {write.value: write for writes in acknowledged.values() for write in writes}
        for record in records:
            if not record.ok or record.response is None:
                continue
            faults += _reads_of_nothing(record, written)
            if isinstance(record.response, rpc.TxnResponse) and record.response.succeeded:
                (swap,) = writes_of(record.request, record.response)
                found = at.get(str(record.note["old"]).encode())
                before = found.revision if found is not None else 0
                between = [each for each in acknowledged[swap.key] if before < each.revision < swap.revision]
                if found is not None and (between or before >= swap.revision):
                    faults.append(f"swapped a value that was already replaced (by {between[:1]}): {record}")
        return first_faults(self.name, faults)


def _values_of(record: Record) -> list[bytes]:
    """Return the values that a call would write."""
    if isinstance(record.request, rpc.PutRequest):
        return [record.request.value]
    if isinstance(record.request, rpc.TxnRequest):
        return [each.request_put.value for each in record.request.success if each.HasField("request_put")]
    return []


def _reads_of_nothing(record: Record, written: dict[bytes, Record]) -> list[str]:
    assert record.response is not None, "the caller passes successful calls only"
    faults = []
    for seen in ranges_of(record.request, record.response):
        for pair in seen.response.kvs:
            writer = written.get(pair.value)
            if writer is None:
                faults.append(f"read {pair.value!r}, which no client wrote: {record}")
            elif writer.outcome == "failed":
                faults.append(f"read {pair.value!r}, whose write had failed ({writer}): {record}")
            elif writer.invoked_us > record.returned_us:
                faults.append(f"read {pair.value!r} before it was written ({writer}): {record}")
    return faults
