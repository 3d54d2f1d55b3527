"""Lists: read a key, append one element, and write it back by mod_revision. Elements must never move or disappear."""

from collections.abc import Sequence
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.recording import ChaosClient
from testing.chaos.clients.requests import get, if_revision, put, ranges_of, txn, writes_of
from testing.chaos.verdict.call_records import Record
from testing.chaos.workloads.interface import first_faults

PREFIX: Final = "append/"
LISTS: Final = 3
ELEMENTS_MAX: Final = 60
"""When a list has this length, clients continue with the next one."""


class AppendWorkload:
    """Clients append to a few lists."""

    name = "append"

    def __init__(self) -> None:
        self._filled = 0

    def prepare(self, client: ChaosClient) -> None:
        """Do nothing: there are no lists at first."""

    def step(self, client: ChaosClient) -> None:
        """Append to a list, or only read it."""
        key = f"{PREFIX}{self._filled + client.rng.randrange(LISTS)}"
        held = client.call(self.name, get(key), rpc.RangeResponse)
        if held is None or client.rng.random() < 0.2:
            return
        before = held.kvs[0].value.decode().split() if held.kvs else []
        revision = held.kvs[0].mod_revision if held.kvs else 0
        if len(before) >= ELEMENTS_MAX:
            self._filled = max(self._filled, int(key.removeprefix(PREFIX)) + 1)
            return
        element = client.unique()
        after = put(key, " ".join([*before, element]))
        client.record(self.name, txn([if_revision(key, revision)], [after], [get(key)]), element=element, key=key)

    def conclude(self, client: ChaosClient) -> None:
        """Read every list."""
        for number in range(self._filled + LISTS):
            client.record(self.name, get(f"{PREFIX}{number}"), final=True)

    def check(self, records: Sequence[Record]) -> list[str]:
        """Check that each state of a list is a prefix of all later ones, without duplicate or rejected elements."""
        faults: list[str] = []
        states: dict[str, dict[int, list[str]]] = {}
        refused = {
            str(record.note["element"])
            for record in records
            if "element" in record.note and (record.outcome == "failed" or _has_conflict(record))
        }
        for record in records:
            if record.response is None:
                continue
            for write in writes_of(record.request, record.response):
                assert write.value is not None, "lists are never deleted"
                states.setdefault(write.key.decode(), {})[write.revision] = write.value.decode().split()
            for seen in ranges_of(record.request, record.response):
                for pair in seen.response.kvs:
                    elements = pair.value.decode().split()
                    known = states.setdefault(pair.key.decode(), {}).setdefault(pair.mod_revision, elements)
                    if known != elements:
                        faults.append(f"two states at one revision: {known} and {record}")
        for key, by_revision in states.items():
            faults += _broken_order(key, by_revision, refused)
        faults += _missing_at_the_end(records, states)
        return first_faults(self.name, faults)


def _has_conflict(record: Record) -> bool:
    return isinstance(record.response, rpc.TxnResponse) and not record.response.succeeded


def _broken_order(key: str, by_revision: dict[int, list[str]], refused: set[str]) -> list[str]:
    faults = []
    before: list[str] = []
    for revision, elements in sorted(by_revision.items()):
        if elements[: len(before)] != before:
            faults.append(f"{key} at revision {revision} is {elements}, and was {before} before")
        if len(set(elements)) != len(elements):
            faults.append(f"{key} at revision {revision} has an element twice: {elements}")
        before = elements
    if wrong := refused & set(before):
        faults.append(f"{key} has elements of failed writes: {sorted(wrong)}")
    return faults


def _missing_at_the_end(records: Sequence[Record], states: dict[str, dict[int, list[str]]]) -> list[str]:
    faults = []
    last_revision = {key: max(by_revision) for key, by_revision in states.items()}
    for record in records:
        if not record.note.get("final") or not isinstance(record.response, rpc.RangeResponse):
            continue
        assert isinstance(record.request, rpc.RangeRequest), "Range returns a RangeResponse"
        key = record.request.key.decode()
        found = record.response.kvs[0].mod_revision if record.response.kvs else 0
        if found < last_revision.get(key, 0):
            faults.append(f"{key} ends at revision {found}, but had revision {last_revision[key]}")
    return faults
