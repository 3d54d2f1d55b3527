"""The search finds the same result as brute force on small histories, and accepts correct histories of any size."""

import random
from dataclasses import dataclass

import pytest
from google.protobuf.message import Message
from hypothesis import HealthCheck, assume, example, given, settings
from hypothesis import strategies as st
from kv_requests import admitted, requests
from random_histories import LEASES, HistoryMaker, ask, falsified

from protocol.errors import ErrorCode
from testing.checker.history_file import History, Operation, Outcome
from testing.checker.linearization_search import SearchOutcome, find_linearization
from testing.checker.messages_as_dicts import REQUESTS, message_from_dict, message_to_dict
from testing.checker.search_items import STATE_ERRORS, is_serializable, problem_of
from testing.simulator.checks.store_model import KvModel

INFINITY = 1 << 60


@dataclass
class _Event:
    """An operation for the brute-force search."""

    operation: Operation
    begin: int
    end: int
    request: Message

    def agrees(self, answer: Message | ErrorCode) -> bool:
        """Return whether the model's response is the recorded one."""
        if self.operation.outcome == Outcome.UNKNOWN:
            return True
        if isinstance(answer, ErrorCode):
            return self.operation.error == answer.name
        return self.operation.outcome == Outcome.OK and message_to_dict(answer) == self.operation.answer


def _events(history: History) -> list[_Event]:
    events = []
    for operation in history.operations:
        stale = is_serializable(operation)
        failed = operation.outcome == Outcome.FAILED
        if failed and (operation.error not in STATE_ERRORS or (stale and operation.call == "txn")):
            continue
        unknown = operation.outcome == Outcome.UNKNOWN
        end = INFINITY if unknown or operation.returned is None else operation.returned
        begin = -INFINITY if stale else operation.invoked
        events.append(_Event(operation, begin, end, message_from_dict(REQUESTS[operation.call], operation.request)))
    return events


def _possible(model: KvModel, left: list[_Event]) -> bool:
    """Return whether any order of the remaining operations explains all responses; try all of them."""
    if all(event.end == INFINITY for event in left):
        return True
    soonest = min(event.end for event in left)
    for event in left:
        if event.begin > soonest:
            continue
        after = KvModel(model.revision, model.compacted, model.live, dict(model.past), model.leases)
        if event.agrees(ask(after, event.request)) and _possible(after, [one for one in left if one is not event]):
            return True
    return False


def brute_force(history: History) -> bool:
    """Return whether a history is linearizable, by trying all orders."""
    return _possible(KvModel(leases=dict(LEASES)), _events(history))


small = st.lists(requests.filter(admitted), min_size=1, max_size=7)


def make_history(requests_in_order: list[Message], rng: random.Random, clients: int, lost_share: float) -> History:
    """Return a linearizable history in which clients send these requests in this order."""
    left = requests_in_order[::-1]
    return HistoryMaker(rng, lambda _: left.pop() if left else None, clients).run(lost_share)


@pytest.mark.slow
@settings(deadline=None, max_examples=150, suppress_health_check=[HealthCheck.too_slow])
@given(small, st.integers(0, 1 << 32), st.integers(1, 4), st.sampled_from([0.0, 0.1, 0.4]), st.integers(0, 3))
def test_search_and_brute_force_have_the_same_result(
    requests_in_order: list[Message], seed: int, clients: int, lost_share: float, changes: int
) -> None:
    rng = random.Random(seed)
    history = make_history(requests_in_order, rng, clients, lost_share)
    for _ in range(changes):
        history = falsified(rng, history)
    verdict = find_linearization(problem_of(history))
    assert verdict.answer != SearchOutcome.GAVE_UP
    expected = brute_force(history)
    assert (verdict.answer == SearchOutcome.LINEARIZABLE) == expected, (expected, verdict, history.operations)
    if not changes:
        assert expected


@settings(deadline=None, max_examples=30, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(requests.filter(admitted), min_size=10, max_size=40), st.integers(0, 1 << 32))
@example([], 0)
def test_correct_history_is_accepted(requests_in_order: list[Message], seed: int) -> None:
    """A history of one store is linearizable for any overlap and any number of unknown outcomes."""
    rng = random.Random(seed)
    history = make_history(requests_in_order, rng, rng.randint(1, 8), rng.choice((0.0, 0.02, 0.1, 0.3)))
    verdict = find_linearization(problem_of(history))
    assert verdict.answer == SearchOutcome.LINEARIZABLE, verdict.conflict


@settings(deadline=None, max_examples=30, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(requests.filter(admitted), min_size=5, max_size=40), st.integers(0, 1 << 32))
def test_order_of_the_search_explains_every_response(requests_in_order: list[Message], seed: int) -> None:
    rng = random.Random(seed)
    history = make_history(requests_in_order, rng, 4, 0.1)
    for _ in range(rng.randrange(2)):
        history = falsified(rng, history)
    verdict = find_linearization(problem_of(history))
    assume(verdict.answer == SearchOutcome.LINEARIZABLE)
    events = {id(event.operation): event for event in _events(history)}
    model = KvModel(leases=dict(LEASES))
    order = [events.pop(id(history.operations[number])) for number in verdict.order]
    for place, event in enumerate(order):
        assert event.agrees(ask(model, event.request)), event
        assert all(later.end >= event.begin for later in order[place + 1 :])
    assert all(event.operation.outcome == Outcome.UNKNOWN for event in events.values())
