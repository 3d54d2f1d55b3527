"""The fault `read_bug`: the engine raises an exception while the applier does something that changes nothing.

Rules: the applier survives, each exception fails at most one request, and no other exception is counted.
"""

from collections import Counter
from typing import Final

from actors.runtime.effects import Log
from storage.mvcc.records import KV, LOG, VALUE
from storage.v2.records import DIRECTORY, EVENT
from testing.injected_error import InjectedError
from testing.simulator.runs.failures import SimulationFailed

READING_KINDS: Final = frozenset({"ServeReads", "ServeLeaseRequests", "SubscribeEvents", "ReadEvents", "BeginV2Wait"})
_TABLES_OF_KEYS: Final = (VALUE, KV, LOG, DIRECTORY, EVENT)
"""Between messages, the applier reads the other tables to expire leases and v2 nodes, which is a change."""


class ReadBug:
    """The bug of one node. Its engine calls `on_read`, and its applier's process `begin` and `end`."""

    def __init__(self, counts: Counter[str]) -> None:
        self.reads_left: int | None = None
        """The number of reads of the engine that still succeed; None: all."""
        self._counts = counts
        self._tables: tuple[bytes, ...] = ()
        """The prefixes of the rows at which the bug can strike now."""

    def begin(self, kind: str, *, is_writing: bool) -> None:
        """Note that the applier handles a message, after which it applies entries if `is_writing`."""
        self._tables = (b"",) if kind in READING_KINDS and not is_writing else ()

    def begin_slices(self, *, is_writing: bool) -> None:
        """Note that the applier continues its long tasks, and ends its turn."""
        self._tables = () if is_writing else _TABLES_OF_KEYS

    def end(self) -> None:
        self._tables = ()

    def on_read(self, key: bytes) -> None:
        """Raise `InjectedError` if this read of a row is the one to fail."""
        if self.reads_left is None or not key.startswith(self._tables):
            return
        self.reads_left -= 1
        if self.reads_left < 0:
            self.reads_left = None
            self._counts["read_bugs"] += 1
            raise InjectedError


def check_log(process: object, line: Log) -> None:
    """Raise `SimulationFailed` if a process logs an internal error that was not injected."""
    if line.event == "internal_error" and line.fields["error"] != InjectedError.__name__:
        raise SimulationFailed("no internal error", f"{process!r}: {line.fields['traceback']}")
    if line.event == "entry_failed":  # the repair would hide the bug
        raise SimulationFailed("no internal error", f"{process!r}: {line.fields}")


def count_failed_request(counts: Counter[str], request: str) -> None:
    """Count a request that has ended with `INTERNAL`; raise `SimulationFailed` if no injected exception explains it."""
    counts["failed_by_read_bugs"] += 1
    if counts["failed_by_read_bugs"] > counts["read_bugs"]:
        text = f"{request} is failure {counts['failed_by_read_bugs']} after {counts['read_bugs']} exceptions"
        raise SimulationFailed("a bug fails one request", text)
