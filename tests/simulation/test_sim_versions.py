"""Members of two releases, and spares, under load and faults. `tools.check --full` runs 300 seeds of each."""

from collections import Counter
from collections.abc import Callable

import pytest

from testing.simulator.runs.report import Report
from testing.simulator.runs.spares import run_spare_seed
from testing.simulator.runs.upgrades import run_upgrade_seed


@pytest.mark.parametrize(
    ("run", "events"),
    [
        (run_upgrade_seed, ("went_back", "answer_cluster_version_too_old", "new_commands")),
        (run_spare_seed, ("replaced_under_faults",)),
    ],
)
def test_seeds_break_no_rule(run: Callable[[int], Report], events: tuple[str, ...]) -> None:
    counts: Counter[str] = Counter()
    for seed in range(1, 6):
        report = run(seed)
        assert report.failure is None, "\n".join([*report.last_events, f"seed {seed}: {report.failure}"])
        counts.update(report.counts)
    assert all(counts[event] > 0 for event in events), counts
