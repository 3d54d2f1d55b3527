"""The history of a run: every call with its start, its end and its outcome.

Thread-safe. Times are CLOCK_MONOTONIC, which all processes of a machine share.
Invariant: every record in the list has been invoked; a call that never returned has the outcome "unknown".
"""

import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, Literal

from google.protobuf.message import Message

from testing.chaos.clients.requests import kind_of, revision_of

Outcome = Literal["ok", "failed", "unknown"]
FOREVER_US: Final = 1 << 62
"""The return time of calls of unknown outcome: they can take effect at any later time."""


@dataclass(slots=True)
class Record:
    """One call."""

    number: int
    client: str
    transport: str
    workload: str
    request: Message
    note: dict[str, object]
    """Data that the workload needs for its check."""
    invoked_us: int
    returned_us: int = FOREVER_US
    outcome: Outcome = "unknown"
    response: Message | None = None
    error: str = ""

    @property
    def ok(self) -> bool:
        return self.outcome == "ok"

    @property
    def kind(self) -> str:
        return kind_of(self.request)

    @property
    def revision(self) -> int:
        """The revision in the response's header; 0 without a response."""
        return revision_of(self.response) if self.response is not None else 0

    def __str__(self) -> str:
        until = f"{self.returned_us / 1e6:.3f}" if self.returned_us != FOREVER_US else "never"
        asked = " ".join(str(self.request).split())
        said = " ".join(str(self.response).split()) if self.response is not None else self.error
        return (
            f"#{self.number} {self.client} ({self.transport}) {self.invoked_us / 1e6:.3f}..{until} {self.outcome} "
            f"{self.kind} {asked[:300]} -> {said[:300]}"
        )


@dataclass
class History:
    """All calls of one run, in the order of their invocation."""

    records: list[Record] = field(default_factory=list)
    began_us: int = field(default_factory=lambda: now_us())
    newest_revision: int = 0
    """The newest revision in any response."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def invoke(self, client: str, transport: str, workload: str, request: Message, note: dict[str, object]) -> Record:
        with self._lock:
            record = Record(len(self.records), client, transport, workload, request, note, now_us() - self.began_us)
            self.records.append(record)
        return record

    def answered(self, record: Record, response: Message) -> None:
        record.returned_us = now_us() - self.began_us
        record.response = response
        record.outcome = "ok"
        with self._lock:
            self.newest_revision = max(self.newest_revision, record.revision)

    def refused(self, record: Record, outcome: Outcome, error: str) -> None:
        """Record that a call failed now. A call of unknown outcome keeps `FOREVER_US` as its return time."""
        if outcome == "failed":
            record.returned_us = now_us() - self.began_us
        record.outcome = outcome
        record.error = error

    def of(self, workload: str) -> Iterator[Record]:
        return (record for record in self.records if record.workload == workload)

    def __len__(self) -> int:
        return len(self.records)


def now_us() -> int:
    """Return the machine's monotonic clock in microseconds."""
    return time.monotonic_ns() // 1000
