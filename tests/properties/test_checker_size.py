"""The number of search steps grows linearly with the size of a history."""

import random

import pytest
from random_histories import busy_history, falsified

from testing.checker.entry_point import check_linearizability
from testing.checker.history_file import History, Outcome
from testing.checker.linearization_search import SearchOutcome, find_linearization
from testing.checker.search_items import problem_of


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [{}, {"mass_timeout_share": 0.005}, {"lost": 0.05}, {"mass_timeout_share": 0.003, "values": 3, "keys": 3}],
    ids=["quiet", "mass_timeout_share", "lossy", "alike"],
)
def test_ten_thousand_calls_of_ten_clients_need_few_steps(options: dict[str, float]) -> None:
    """Outcomes are lost one by one or all at the same time, and values repeat."""
    history = busy_history(1, 10_000, **options)  # type: ignore[arg-type]
    assert sum(operation.outcome == Outcome.UNKNOWN for operation in history.operations) > 100
    verdict = find_linearization(problem_of(history))
    assert verdict.answer == SearchOutcome.LINEARIZABLE
    assert verdict.steps < 2 * len(history.operations)


@pytest.mark.slow
def test_contradiction_in_a_long_history_is_found_and_shortened() -> None:
    """One response of 3,000 is changed; the contradiction has at most four operations."""
    history = busy_history(2, 3_000, mass_timeout_share=0.001)
    rng = random.Random(5)
    false_history: History = history
    while find_linearization(problem_of(false_history)).answer != SearchOutcome.NOT_LINEARIZABLE:
        false_history = falsified(rng, history)
    check_result = check_linearizability(false_history)
    assert check_result.contradiction is not None
    assert len(check_result.contradiction.numbers) <= 4, check_result.text()
