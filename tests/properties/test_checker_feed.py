"""The feed makes the check of histories with many unknown outcomes fast, and never accepts more than without it."""

import random
from dataclasses import replace

import pytest
from random_histories import BusyClients, HistoryMaker, falsified

from testing.checker.entry_point import check_linearizability
from testing.checker.history_file import History, Outcome
from testing.checker.linearization_search import SearchOutcome, find_linearization
from testing.checker.revision_feed import Feed
from testing.checker.search_items import problem_of


def recorded(seed: int, total: int, lost: float, *, values: int = 0, keys: int = 20) -> tuple[History, Feed]:
    """Return a history of ten clients and the changes of every revision."""
    rng = random.Random(seed)
    busy = BusyClients(rng, total, keys=keys, values=values)
    busy.maker = HistoryMaker(rng, busy.next, 10)
    history = busy.maker.run(lost)
    past = busy.maker.model.past
    feed: dict[int, dict[str, str | None]] = {}
    for revision in sorted(past)[1:]:
        before, after = past[revision - 1], past[revision]
        put = {key.decode(): pair.value.decode() for key, pair in after.items() if pair.mod_revision == revision}
        feed[revision] = {**put, **{key.decode(): None for key in before.keys() - after.keys()}}
    return history, feed


def unknowns(history: History) -> int:
    return sum(operation.outcome == Outcome.UNKNOWN for operation in history.operations)


def assert_few_steps(history: History, feed: Feed) -> None:
    """Check that the history is accepted with less than two steps for each operation."""
    verdict = find_linearization(problem_of(history, feed))
    assert verdict.answer == SearchOutcome.LINEARIZABLE
    assert verdict.steps < 2 * len(history.operations)


@pytest.mark.long
@pytest.mark.parametrize("lost", [0.1, 0.3])
def test_ten_thousand_calls_with_many_unknown_outcomes_need_few_steps(lost: float) -> None:
    """Up to a third of all calls have no response."""
    history, feed = recorded(3, 10_000, lost)
    assert unknowns(history) > 10_000 * lost / 2
    assert_few_steps(history, feed)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("lost", [0.01, 0.3])
def test_fifty_thousand_calls_need_few_steps(lost: float) -> None:
    history, feed = recorded(4, 50_000, lost)
    assert_few_steps(history, feed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_correct_history_is_accepted_with_and_without_the_feed(seed: int) -> None:
    """The histories have up to a thousand calls, some with repeated values."""
    history, feed = recorded(seed, 50 + 50 * seed, 0.05, values=seed % 3 * 3, keys=3 + seed)
    assert find_linearization(problem_of(history)).answer == SearchOutcome.LINEARIZABLE
    assert find_linearization(problem_of(history, feed)).answer == SearchOutcome.LINEARIZABLE


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_falsified_history_is_rejected_with_the_feed_too(seed: int) -> None:
    """This applies to every history that is rejected without the feed."""
    history, feed = recorded(seed, 120, 0.1, keys=4)
    false_history = falsified(random.Random(seed), history)
    without = find_linearization(problem_of(false_history)).answer
    assert without != SearchOutcome.GAVE_UP
    if without == SearchOutcome.NOT_LINEARIZABLE:
        assert find_linearization(problem_of(false_history, feed)).answer == SearchOutcome.NOT_LINEARIZABLE


def test_feed_that_contradicts_the_history_is_rejected() -> None:
    """The feed lacks a write whose effect was read."""
    history, feed = recorded(5, 200, 0.0)
    unknown = [at for at, each in enumerate(history.operations) if each.call == "put" and each.outcome == Outcome.OK]
    place = unknown[len(unknown) // 2]
    revision = history.operations[place].answer["header"]["revision"]
    history.operations[place] = replace(history.operations[place], outcome=Outcome.UNKNOWN, answer={}, returned=None)
    assert check_linearizability(history, feed=feed).passed
    assert not check_linearizability(history, feed={**feed, revision: {"k/none": "never"}}).passed
