"""How a test gets the runs that it needs without naming a seed.

Every change of the code gives each seed another run. So a test says what must happen, and takes as many seeds as that
needs. `pytest --first-seed N` shows that no test depends on the seeds that it happens to get.
"""

from collections import Counter
from collections.abc import Callable, Collection

import pytest

from testing.simulator.runs.report import Report

SEEDS_MAX = 2000
"""Far more than the rarest event of a test needs. Only a test that fails runs them all."""
Run = Callable[[int], Report]
first = 0
"""The first seed of each test."""


def seeds(count: int = SEEDS_MAX) -> range:
    return range(first, first + count)


def passed(report: Report) -> Report:
    """Return the report of a run that has broken no rule; otherwise fail the test with its last events."""
    assert report.failure is None, "\n".join([*report.last_events, f"seed {report.seed}: {report.failure}"])
    return report


def run_until(run: Run, *, runs_min: int = 1, **counts_min: int) -> Counter[str]:
    """Run seeds, none of which may break a rule, until each event has happened so often. Return the sum of events."""
    counts: Counter[str] = Counter()
    for runs, seed in enumerate(seeds(), 1):
        counts.update(passed(run(seed)).counts)
        if runs >= runs_min and counts >= Counter(counts_min):
            return counts
    pytest.fail(f"after {SEEDS_MAX} seeds these are missing: {dict(Counter(counts_min) - counts)}")


def first_failure(run: Run, rules: Collection[str] = ()) -> Report:
    """Return the report of the first seed that breaks one of these rules, or any rule if none is given."""
    others: Counter[str] = Counter()
    for seed in seeds():
        report = run(seed)
        if report.failure is not None:
            if not rules or report.failure.rule in rules:
                return report
            others[report.failure.rule] += 1
    pytest.fail(f"none of {SEEDS_MAX} seeds breaks {sorted(rules) or 'a rule'}; they break {dict(others)}")
