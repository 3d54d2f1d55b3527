"""A set with one key for each element: a listing must contain all earlier additions, and no rejected ones."""

from collections.abc import Sequence
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.recording import ChaosClient
from testing.chaos.clients.requests import put, scan
from testing.chaos.verdict.call_records import Record
from testing.chaos.workloads.interface import first_faults

PREFIX: Final = "set/"
ELEMENTS_MAX: Final = 80
"""When a set has this size, clients continue with the next one."""


class SetWorkload:
    """Clients add elements to a set."""

    name = "set"

    def __init__(self) -> None:
        self._number = 0

    def _prefix(self, number: int) -> str:
        return f"{PREFIX}{number:04d}/"

    def prepare(self, client: ChaosClient) -> None:
        """Do nothing: the sets are empty at first."""

    def step(self, client: ChaosClient) -> None:
        """Add an element, or list the set."""
        number = self._number
        prefix = self._prefix(number)
        if client.rng.random() < 0.7:
            element = client.unique()
            client.record(self.name, put(prefix + element, element), set=prefix, element=element)
            return
        listing = client.call(self.name, scan(prefix), rpc.RangeResponse, set=prefix)
        if listing is not None and listing.count >= ELEMENTS_MAX:
            self._number = max(self._number, number + 1)

    def conclude(self, client: ChaosClient) -> None:
        """List every set."""
        for number in range(self._number + 1):
            client.record(self.name, scan(self._prefix(number)), final=True, set=self._prefix(number))

    def check(self, records: Sequence[Record]) -> list[str]:
        """Check that each listing has all elements added before it began, and none that was rejected or added later."""
        faults: list[str] = []
        added: dict[str, dict[bytes, Record]] = {}
        for record in records:
            if "element" in record.note:
                added.setdefault(str(record.note["set"]), {})[str(record.note["element"]).encode()] = record
        for record in records:
            if not isinstance(record.response, rpc.RangeResponse):
                continue
            listed = {pair.value for pair in record.response.kvs}
            elements = added.get(str(record.note["set"]), {})
            due = {each for each, adding in elements.items() if adding.ok and adding.returned_us < record.invoked_us}
            begun = {
                each
                for each, adding in elements.items()
                if adding.outcome != "failed" and adding.invoked_us < record.returned_us
            }
            if due - listed:
                faults.append(f"lacks {sorted(due - listed)[:3]}, added before it began: {record}")
            if listed - begun:
                faults.append(f"has {sorted(listed - begun)[:3]}, never added by then: {record}")
        return first_faults(self.name, faults)
