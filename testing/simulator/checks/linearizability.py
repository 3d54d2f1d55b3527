"""Check linearizability of the clients' history with `testing.checker`, which does not know the log.

`testing.simulator.checks.log_replay` checks the same history with the order of the log. With many unknown outcomes the
search may take too long. Then it is repeated with the outcomes of these writes from the log, but without their order.
Invariant: a run passes only if its history was proven linearizable.
"""

from typing import Final

from protocol.errors import WIRE_ERRORS, ErrorCode
from testing.checker import history_file as record
from testing.checker.linearization_search import SearchOutcome, SearchVerdict, find_linearization
from testing.checker.search_items import problem_of
from testing.simulator.checks.log_replay import Replay
from testing.simulator.clients.history import Call, History
from testing.simulator.clients.method_table import RESPONSES
from testing.simulator.runs.failures import SimulationFailed

STEPS_WITHOUT_LOG_MAX: Final = 2_000
"""Maximum number of search steps before the outcomes from the log are used."""


def check_linearizable(history: History, replay: Replay) -> bool:
    """Check all calls of a run; return whether outcomes from the log were needed.

    Args:
        history: the calls of all clients.
        replay: the model's response to each committed command.

    Raises:
        SimulationFailed: no order of the calls explains their responses.
    """
    calls = [call for call in history.calls if call.request.method not in ("alarm", "status")]
    operations = [operation_of(call) for call in calls]
    verdict = _decide(operations, STEPS_WITHOUT_LOG_MAX)
    resolved = verdict.answer == SearchOutcome.GAVE_UP
    if resolved:
        last = 1 + max(call.end or call.begin for call in calls)
        known = [_resolved(call, replay, last) for call in calls]
        operations = [each for each in known if each is not None]
        verdict = _decide(operations, 0)
    if verdict.answer != SearchOutcome.LINEARIZABLE:
        raise SimulationFailed("linearizable", f"{verdict.answer}: {_explain(verdict, operations)}")
    return resolved


def _decide(operations: list[record.Operation], steps_max: int) -> SearchVerdict:
    return find_linearization(problem_of(record.History(operations, unit="steps")), steps_max=steps_max)


def _explain(verdict: SearchVerdict, operations: list[record.Operation]) -> str:
    """Return why the search failed, and for which calls."""
    conflict = verdict.conflict
    if conflict is None:
        return f"after {verdict.steps} steps"
    calls = [operations[item.number] for item in conflict.items]
    about = "; ".join(f"call {each.tag} ({each.call} {each.request} got {each.answer})" for each in calls)
    return f"{conflict.text}: {about}"


def operation_of(call: Call) -> record.Operation:
    """Return a call in the checker's format. Its times are the history's counter, which orders all events."""
    client, request, tag = f"c{call.client}", call.request.message, str(call.id)
    name, incarnation = call.gateway
    server = f"{name}/{incarnation}" if name else ""
    if call.end is None or call.code is None:
        return record.lost(client, request, call.begin, call.end, tag=tag)
    if call.code != ErrorCode.OK:
        return record.refused(client, request, ErrorCode(call.code), call.begin, call.end, server=server, tag=tag)
    response = RESPONSES[call.request.method].FromString(call.body)
    return record.answered(client, request, response, call.begin, call.end, server=server, tag=tag)


def _resolved(call: Call, replay: Replay, last: int) -> record.Operation | None:
    """Return a call with its outcome from the log; None for a write that is not in the log."""
    unknown = call.code is None or (call.code != ErrorCode.OK and WIRE_ERRORS[ErrorCode(call.code)].outcome_unknown)
    if not unknown or not call.request.writes:
        return operation_of(call)
    outcomes = replay.outcomes.get(call.request.body)
    if not outcomes:
        return None
    client, request, outcome = f"c{call.client}", call.request.message, outcomes[0]
    if outcome.response is None:
        return record.refused(client, request, ErrorCode(outcome.code), call.begin, last, tag=str(call.id))
    return record.answered(client, request, outcome.response, call.begin, last, tag=str(call.id))
