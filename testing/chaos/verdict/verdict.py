"""The verdict of a chaos run, and the checks that its history must pass."""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from testing.chaos.scenarios import Settings
from testing.chaos.verdict.call_records import History
from testing.chaos.verdict.linearizability_checks import checker_history, cross_check, linearizability
from testing.chaos.verdict.revision_checks import RevisionChecker
from testing.chaos.verdict.trends import Measurements, trends
from testing.chaos.workloads.interface import Workload
from testing.checker.entry_point import CheckResult
from testing.checker.revision_feed import Feed

TOO_SHORT: Final = "the run is too short for a trend, and proves nothing; give it --minutes 60"
OK_CALLS_MIN: Final = 50
"""A run with fewer successful calls fails: it proves nothing."""


@dataclass(frozen=True)
class Event:
    """An event of the run, on the history's clock."""

    at_us: int
    text: str
    kind: str
    """"begin" and "end" of a fault, else "note"."""
    fault: str = ""


@dataclass
class RunVerdict:
    """The result of a run."""

    settings: Settings
    history: History
    events: list[Event] = field(default_factory=list)
    safety: list[str] = field(default_factory=list)
    liveness: list[str] = field(default_factory=list)
    host_pauses: list[tuple[float, float]] = field(default_factory=list)
    logs: dict[str, str] = field(default_factory=dict)
    faults: Counter[str] = field(default_factory=Counter)
    check_result: CheckResult | None = None
    """The result of the linearizability check."""
    check_duration_s: float = 0.0
    feed: Feed | None = None
    """The changes of every revision, from a watcher of all keys; None if the watcher missed a revision."""
    feed_status: str = "none"
    """The state of that watcher, as text for the report."""
    answers: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The calls that are not in the history, by kind and status."""
    measurements: Measurements = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        return not self.safety and not self.liveness

    def outcomes(self) -> Counter[str]:
        """Count the calls by transport and outcome, for example `grpc ok`; those without a history by status."""
        if not self.settings.scenario.is_recorded:
            return Counter(status for _, status in self.answers.elements())
        return Counter(f"{record.transport} {record.outcome}" for record in self.history.records)


def check_history(verdict: RunVerdict, workloads: Sequence[Workload]) -> None:
    """Run every check on the recorded history, and add the faults to the verdict."""
    history = verdict.history
    for workload in workloads:
        verdict.safety += workload.check(list(history.of(workload.name)))
    verdict.safety += RevisionChecker(history.records).check()
    began = time.monotonic()
    verdict.check_result = linearizability(history, verdict.feed)
    verdict.check_duration_s = time.monotonic() - began
    if not verdict.check_result.passed:
        verdict.safety.append(f"linearizability: {verdict.check_result.text()}")
    if verdict.feed is not None:
        differs = cross_check(checker_history(history), verdict.feed)
        verdict.safety += [f"feed: {differs}"] if differs else []
    _check_calls(verdict, sum(record.ok for record in history.records))


def check_unrecorded(verdict: RunVerdict) -> None:
    """Add the faults to the verdict that the counted calls and the measurements show."""
    found = trends(verdict.measurements)
    if found and not any(found.values()):
        verdict.liveness.append(TOO_SHORT)
    for name, trend in found.items():
        if trend is not None and not trend.flat:
            verdict.safety.append(f"{name} {trend}")
    _check_calls(verdict, verdict.outcomes()["OK"])


def _check_calls(verdict: RunVerdict, good: int) -> None:
    if good < OK_CALLS_MIN:
        verdict.liveness.append(f"only {good} calls succeeded: the run proves nothing")
