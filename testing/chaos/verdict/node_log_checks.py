"""Finds the lines in the nodes' logs that fail a run: broken invariants, and processes that ended unexpectedly."""

import re
from typing import Final

from testing.injected_error import InjectedError
from testing.launcher.cluster import Cluster

_INTERNAL_ERROR: Final = rf"\binternal_error\b(?!.*{InjectedError.__name__})"
_BROKEN_INVARIANT: Final = re.compile(rf"InvariantViolation|AssertionError|Corruption|{_INTERNAL_ERROR}")
"""Texts that no injected fault is allowed to cause: they report a bug of actd or changed bytes on the disk."""
ENDED: Final = re.compile(rf"actor_died|actor_silent|node_failed|supervisor_failed|unintelligible|{_INTERNAL_ERROR}")
"""Log events of a supervisor whose actor failed, of a node that stops, and of a request that met a bug."""


def broken_invariants(logs: dict[str, str]) -> list[str]:
    """Return the log lines about broken invariants, at most one for each log."""
    faults = []
    for name, text in logs.items():
        lines = [line for line in text.splitlines() if _BROKEN_INVARIANT.search(line)]
        if lines:
            faults.append(f"{name}: a process reported a broken invariant: {lines[0][:500]}")
    return faults


def ended_processes(target: Cluster) -> list[str]:
    """Return the log lines about unexpected process ends and internal errors, at most one for each log."""
    found = []
    for name, text in target.logs().items():
        lines = [line for line in text.splitlines() if ENDED.search(line)]
        found += [f"{name}: {line[:400]}" for line in lines[:1]]
    return found
