"""The entry point of the checker: check a history, and return an order that proves it or the shortest contradiction.

The simulator, the chaos runs and `tools.linearize` call this module.
"""

from dataclasses import dataclass, field

from testing.checker.conflict_type import Conflict
from testing.checker.history_file import History
from testing.checker.linearization_search import SearchOutcome, SearchVerdict, find_linearization
from testing.checker.monotonic_revisions import find_revision_decrease, revision_of
from testing.checker.revision_feed import Feed
from testing.checker.search_items import Problem, problem_of
from testing.checker.shortest_contradiction import SEARCHED_ITEMS_MAX, Contradiction, shortest_contradiction
from testing.checker.text_descriptions import describe_answer, describe_conflict, describe_request, related


@dataclass
class CheckResult:
    """The result of a check."""

    history: History
    problem: Problem
    verdict: SearchVerdict
    contradiction: Contradiction | None = None
    related: list[int] = field(default_factory=list)
    """Operations that help to understand the contradiction but are not part of it."""

    @property
    def passed(self) -> bool:
        """Whether the history is proven to be linearizable."""
        return self.verdict.answer == SearchOutcome.LINEARIZABLE

    def text(self) -> str:
        count = len(self.history.operations)
        if self.passed:
            return f"linearizable: {count:,} operations, {self.verdict.steps:,} steps"
        if self.contradiction is None:
            why = describe_conflict(self.verdict.conflict) if self.verdict.conflict else []
            head = f"gave up after {self.verdict.steps:,} steps on {count:,} operations, which counts as a failure"
            return "\n".join([head, *(["the deepest conflict:", *why] if why else [])])
        contradiction, unit = self.contradiction, self.history.unit
        numbers = contradiction.numbers
        quality = "" if contradiction.shortest else " (a shorter contradiction may exist: the search budget is used up)"
        lines = [
            f"not linearizable: {len(numbers)} of {count:,} operations have no valid order{quality}",
            f"contradictory since {contradiction.until} {unit}",
            "",
            *(self.line(number) for number in numbers),
            "",
            *describe_conflict(contradiction.conflict),
        ]
        if self.related:
            lines += ["", "related writes:", *map(self.line, self.related)]
        return "\n".join(lines)

    def line(self, number: int) -> str:
        operation = self.history.operations[number]
        end = "…" if operation.returned is None else str(operation.returned)
        server = f" at {operation.server}" if operation.server else ""
        return (
            f"  #{number} {operation.client}{server} {operation.invoked}–{end} {self.history.unit}: "
            f"{describe_request(operation.call, operation.request)} → {describe_answer(operation)}"
        )


def check_linearizability(
    history: History, *, feed: Feed | None = None, steps_max: int = 0, searched_items_max: int = SEARCHED_ITEMS_MAX
) -> CheckResult:
    """Decide whether a history is linearizable; if it is not, find a short contradiction.

    Args:
        history: a complete history: the store is at revision 1 at its beginning, and has no other clients.
        feed: the changes of every revision, from a log or a watcher of all keys; determines unknown outcomes.
        steps_max: number of steps after which the search gives up; 0 derives it from the size of the history.
        searched_items_max: search budget for shortening a contradiction.
    """
    problem = problem_of(history, feed)
    verdict = find_linearization(problem, steps_max=steps_max)
    check_result = CheckResult(history, problem, verdict)
    back = find_revision_decrease(history.operations) if verdict.answer == SearchOutcome.LINEARIZABLE else None
    if back is not None:
        return _with_revision_decrease(check_result, *back)
    if verdict.answer == SearchOutcome.NOT_LINEARIZABLE:
        found = shortest_contradiction(problem, history.operations, verdict, searched_items_max=searched_items_max)
        check_result.contradiction = found
        check_result.related = [
            number
            for number in related(found.conflict, problem.items, history.operations)
            if number not in found.numbers
        ]
    return check_result


def _with_revision_decrease(check_result: CheckResult, before: int, after: int) -> CheckResult:
    """Return the result for a linearizable history in which one server returned a lower revision than before."""
    operations = check_result.history.operations
    revisions = [revision_of(operations[number]) for number in (before, after)]
    text = (
        f"#{after} was answered at revision {revisions[1]} by {operations[after].server}, which had answered #{before} "
    )
    conflict = Conflict(f"{text}at revision {revisions[0]} before it began", (), revisions[1])
    check_result.verdict = SearchVerdict(SearchOutcome.NOT_LINEARIZABLE, check_result.verdict.steps, conflict=conflict)
    check_result.contradiction = Contradiction([before, after], conflict, operations[after].returned or 0)
    return check_result
