"""Members are added and removed under load and faults. `tools.check --full` runs 300 seeds instead of 34."""

import os
from collections import Counter

import pytest

from testing.simulator.runs.membership import run_member_seed
from testing.simulator.runs.report import Report

SEEDS_PER_TEST = 10
RANDOM_SEEDS_FROM = int(os.environ["ACTD_RANDOM_SEEDS_FROM"])
"""Drawn by `tests/conftest.py`; it is in the header of the run and in every failure."""


def _run_without_failure(seed: int) -> Report:
    report = run_member_seed(seed)
    last_events = "\n".join(report.last_events)
    replay = f"python -m tools.simulate --members --seed {seed} --status"
    assert report.failure is None, f"{last_events}\n{report.failure}\n{replay}"
    return report


@pytest.mark.parametrize("first", range(1, 21, SEEDS_PER_TEST))
def test_membership_seeds_break_no_rule(first: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(first, first + SEEDS_PER_TEST):
        report = _run_without_failure(seed)
        counts.update(report.counts)
        assert report.acknowledged > 0, f"seed {seed} tested nothing: no call was answered"
    assert counts["members_member_add"] > 0
    assert counts["members_member_remove"] > 0
    assert counts["joined"] > 0


@pytest.mark.parametrize("seed", [172, 276, 1302, 1330])
def test_seeds_that_failed_before_break_no_rule(seed: int) -> None:
    """Removed or new members did not know the addresses of the others (`docs/bugs-found.md`)."""
    _run_without_failure(seed)


@pytest.mark.parametrize("offset", range(0, 10, SEEDS_PER_TEST))
def test_random_membership_seeds_break_no_rule(offset: int) -> None:
    """These seeds differ from run to run."""
    for seed in range(RANDOM_SEEDS_FROM + offset, RANDOM_SEEDS_FROM + offset + SEEDS_PER_TEST):
        _run_without_failure(seed)


def test_same_seed_has_same_digest() -> None:
    assert run_member_seed(7).digest == run_member_seed(7).digest
