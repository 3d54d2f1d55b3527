"""The interface of a workload: steps that clients run, and a check of the records.

A workload owns the keys with its prefix; no other workload writes there. `check` is pure: it needs only the records, so
it can check a stored history again, and tests can give it a history with a known fault.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from testing.chaos.clients.recording import ChaosClient
from testing.chaos.verdict.call_records import Record

FAULTS_SHOWN_MAX: Final = 5
"""Number of faults in the report; the first ones are sufficient."""


class Workload(Protocol):
    """One pattern of use."""

    name: str

    def prepare(self, client: ChaosClient) -> None: ...

    def step(self, client: ChaosClient) -> None: ...

    def conclude(self, client: ChaosClient) -> None:
        """Read the final state; these records have the note `final=True`."""
        ...

    def check(self, records: Sequence[Record]) -> list[str]: ...


def first_faults(workload: str, faults: Sequence[str]) -> list[str]:
    """Return the first faults, each with the name of the workload in front."""
    lines = [f"{workload}: {fault}" for fault in faults[:FAULTS_SHOWN_MAX]]
    if len(faults) > FAULTS_SHOWN_MAX:
        lines.append(f"{workload}: and {len(faults) - FAULTS_SHOWN_MAX} more")
    return lines
