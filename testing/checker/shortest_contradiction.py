"""Finds a minimal set of operations that contradict each other.

The first step finds the shortest contradictory beginning of the history: operations that are still running at its end
have an unknown outcome. The operation that returned last is part of the contradiction. The second step weakens all
others to what is known without their responses: a successful write made its revision at any time, with any response; an
unknown write can take effect at any time; operations that changed nothing are removed. The operations whose complete
information is necessary for the contradiction are the result.

Invariant: each step only removes restrictions, so a contradiction that remains was there before. A search that gives up
counts as no contradiction.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from testing.checker.conflict_type import Conflict
from testing.checker.history_file import Operation
from testing.checker.linearization_search import SearchOutcome, SearchVerdict, find_linearization
from testing.checker.search_items import BEGINNING, END, Item, Problem, Role

SEARCHED_ITEMS_MAX: Final = 4_000_000
"""Default budget: the number of items in all searches together; it is used up after some minutes at most."""
_STEPS_PER_ITEM: Final = 3
_STEPS_MIN: Final = 5_000
"""Step limit of one search: most searches need no choice."""


@dataclass
class Contradiction:
    """Operations that contradict each other, by number, ordered by their return; and the reason.

    The history is contradictory from the time `until`. `shortest` means that every operation is necessary for the
    contradiction; it is False if the budget was used up before this was certain.
    """

    numbers: list[int]
    conflict: Conflict
    until: int
    shortest: bool = True


def shortest_contradiction(
    problem: Problem,
    operations: Sequence[Operation],
    verdict: SearchVerdict,
    *,
    searched_items_max: int = SEARCHED_ITEMS_MAX,
) -> Contradiction:
    """Return a minimal contradiction of a problem without a linearization.

    Args:
        problem: the complete problem.
        operations: its history.
        verdict: the result of `find_linearization` for the problem.
        searched_items_max: limit for the number of items in all searches together.
    """
    assert verdict.answer == SearchOutcome.NOT_LINEARIZABLE, "the problem must be contradictory"
    return _Shrinking(problem, operations, searched_items_max).run(verdict)


class _Shrinking:
    def __init__(self, problem: Problem, operations: Sequence[Operation], searched_items_max: int) -> None:
        self._problem = problem
        self._operations = operations
        self._searchable_items_left = searched_items_max
        self._conflict: Conflict | None = None

    def run(self, verdict: SearchVerdict) -> Contradiction:
        """Find the shortest contradictory beginning, and then the operations that are necessary."""
        assert verdict.conflict is not None, "a contradictory problem has a conflict"
        self._conflict = verdict.conflict
        until, items = self._shortest_prefix(verdict.conflict)
        full = [item for item in items if item.required]
        last_returned = [item for item in full if item.returned == until]
        others = self._most_likely_first([item for item in items if item not in last_returned])
        needed = self._needed(items, last_returned, others)
        if len(needed) > 1:
            for item in list(needed):
                fewer = [other for other in needed if other is not item]
                if self._contradictory(self._weakened(items, fewer)):
                    needed = fewer
        numbers = [item.number for item in sorted(needed, key=lambda item: item.returned)]
        assert self._conflict is not None, "a contradictory problem has a conflict"
        return Contradiction(numbers, self._conflict, until, self._searchable_items_left > 0)

    # --- the shortest beginning ------------------------------------------------------------------

    def _shortest_prefix(self, conflict: Conflict) -> tuple[int, list[Item]]:
        """Return the earliest time at which the history is contradictory, and the items until then."""
        instants = sorted({item.returned for item in self._problem.items if item.required})
        hint = max((item.returned for item in conflict.items if item.required), default=instants[-1])
        high = len(instants) - 1
        place = instants.index(hint)
        if place < high and self._contradictory(self._until(hint)):
            high = place
        low, step = high - 1, 1
        while low >= 0 and self._contradictory(self._until(instants[low])):
            high = low
            low -= step
            step *= 2
        low = max(low, -1)
        while high - low > 1:
            middle = (low + high) // 2
            if self._contradictory(self._until(instants[middle])):
                high = middle
            else:
                low = middle
        items = self._until(instants[high])
        self._contradictory(items)
        return instants[high], items

    def _until(self, instant: int) -> list[Item]:
        """Return the items with what is known at a given time."""
        kept = []
        for item in self._problem.items:
            if self._operations[item.number].invoked > instant:
                continue
            if not item.required or item.returned <= instant:
                kept.append(item)
            elif item.role in (Role.WRITER, Role.COMPACTOR):
                role = Role.UNKNOWN_WRITE if item.role == Role.WRITER else Role.UNKNOWN_COMPACTION
                kept.append(replace(item, role=role, revision=0, answer={}, returned=END, gave_up_at=item.returned))
        return kept

    # --- the fewest operations -------------------------------------------------------------------

    def _most_likely_first(self, items: list[Item]) -> list[Item]:
        """Return the items sorted: first those in the conflict, then by descending return time."""
        assert self._conflict is not None, "`run` has set the conflict"
        named = {item.number for item in self._conflict.items}
        return sorted(items, key=lambda item: (item.number not in named, -min(item.returned, END - 1), -item.number))

    def _needed(self, items: list[Item], last_returned: list[Item], others: list[Item]) -> list[Item]:
        """Add operations to the last returned ones until the weakened history is contradictory."""
        needed = list(last_returned)
        while not self._contradictory(self._weakened(items, needed)):
            if self._searchable_items_left <= 0 or not others:
                break
            fewest, enough = 0, 1
            while enough < len(others) and not self._contradictory(self._weakened(items, needed + others[:enough])):
                fewest, enough = enough, enough * 2
            enough = min(enough, len(others))
            while enough - fewest > 1:
                middle = (fewest + enough) // 2
                if self._contradictory(self._weakened(items, needed + others[:middle])):
                    enough = middle
                else:
                    fewest = middle
            needed.append(others[enough - 1])
            others = others[: enough - 1]
        return needed

    def _weakened(self, items: list[Item], full: list[Item]) -> list[Item]:
        """Return the items, with all but those in `full` weakened."""
        numbers = {item.number for item in full}
        weak = (item if item.number in numbers else weakened(item) for item in items)
        return [item for item in weak if item is not None]

    def _contradictory(self, items: list[Item]) -> bool:
        if self._searchable_items_left <= 0:
            return False
        steps_max = max(_STEPS_MIN, _STEPS_PER_ITEM * len(items))
        verdict = find_linearization(Problem(items, self._problem.leases, self._problem.feed), steps_max=steps_max)
        self._searchable_items_left -= len(items) + verdict.steps
        if verdict.answer == SearchOutcome.NOT_LINEARIZABLE:
            self._conflict = verdict.conflict
            return True
        return False


def weakened(item: Item) -> Item | None:
    """Return what is known about an operation without its response; None if nothing is known."""
    if item.role in (Role.READER, Role.REFUSED):
        return None
    if item.role == Role.WRITER:
        return replace(item, invoked=BEGINNING, returned=END, answer={}, is_answer_known=False)
    if item.role == Role.COMPACTOR:
        return replace(item, role=Role.UNKNOWN_COMPACTION, revision=0, answer={}, invoked=BEGINNING, returned=END)
    return replace(item, invoked=BEGINNING)
