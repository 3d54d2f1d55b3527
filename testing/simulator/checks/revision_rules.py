"""Rules about revisions: equal entries lead to equal revisions, and a member never shows an older one than before.

A rule raises `SimulationFailed` at the event that breaks it.
"""

from testing.simulator.checks.checked_process import CheckedProcess
from testing.simulator.runs.failures import SimulationFailed


class SameState:
    """After the same entry all stores have the same revision; the applied index of a store never decreases."""

    def __init__(self) -> None:
        self._revisions: dict[int, tuple[int, str]] = {}
        self._applied: dict[tuple[str, int], int] = {}

    def on_store(self, process: CheckedProcess, applied: int, revision: int) -> None:
        known = self._revisions.setdefault(applied, (revision, repr(process)))
        if known[0] != revision:
            text = f"{process!r} is at revision {revision} after entry {applied}, {known[1]} was at {known[0]}"
            raise SimulationFailed("same entries, same state", text)
        process_key = (process.node.name, process.incarnation)
        before = self._applied.get(process_key, 0)
        if applied < before:
            raise SimulationFailed("applied only grows", f"{process!r} went from {before} to {applied}")
        self._applied[process_key] = applied


class ShownRevisions:
    """A member never shows a smaller revision than it has shown before, also after a restart.

    Responses may overtake each other, so only those count that clients had received when the request reached the
    member.
    """

    def __init__(self) -> None:
        self._highest: dict[str, int] = {}

    def least(self, node: str) -> int:
        """Return the minimum revision that a member is allowed to show to a request that arrives now."""
        return self._highest.get(node, 0)

    def on_shown(self, node: str, revision: int, least: int, where: str) -> None:
        """Check a revision that a client has received. `least` is the result of `least` when the request arrived."""
        if revision < least:
            raise SimulationFailed("revisions never go back", f"{node} shows {revision} {where}, it has shown {least}")
        self._highest[node] = max(self.least(node), revision)
