"""Runs of whole clusters with 100 fixed and 40 random seeds. `tools.check --full` runs 2,000 seeds."""

import os

import pytest

from testing.simulator.runs.phases import run_seed

SEEDS_PER_TEST = 4
RANDOM_SEEDS_FROM = int(os.environ["ACTD_RANDOM_SEEDS_FROM"])
"""Drawn by `tests/conftest.py`; it is in the header of the run and in every failure."""


def _run_without_failure(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        report = run_seed(seed)
        last_events = "\n".join(report.last_events)
        assert report.failure is None, (
            f"{last_events}\n{report.failure}\npython -m tools.simulate --seed {seed} --status"
        )
        assert report.acknowledged > 0, f"seed {seed} tested nothing: no call was answered"


@pytest.mark.parametrize("first", range(1, 101, SEEDS_PER_TEST))
def test_seeds_break_no_rule(first: int) -> None:
    _run_without_failure(first)


@pytest.mark.parametrize("seed", [10209, 15852, 872])
def test_seeds_that_failed_before_break_no_rule(seed: int) -> None:
    """10209, 15852: a follower was cut off again before it had the entries after its snapshot (`docs/bugs-found.md`).

    872: the simulated supervisor waited without end for an actor that was killed while its node stopped.
    """
    report = run_seed(seed)
    assert report.failure is None, f"{report.failure}\npython -m tools.simulate --seed {seed} --status"


@pytest.mark.parametrize("offset", range(0, 40, SEEDS_PER_TEST))
def test_random_seeds_break_no_rule(offset: int) -> None:
    """These seeds differ from run to run."""
    _run_without_failure(RANDOM_SEEDS_FROM + offset)
