"""Decides whether a history is linearizable: searches for an order of its operations that the KV model allows.

This is the algorithm of Wing and Gong with Lowe's cache of visited states. A state is a store and the set of operations
placed so far. An operation may be placed when all operations that returned before its invocation are placed. Revisions
remove most choices:

* A response contains its revision. Each revision has one writer; if a successful write has revision r + 1, it is next.
* An operation that changes nothing is placed as soon as its response matches: any linearization allows this position.
* A revision without a successful write comes from a write of unknown outcome. The search tries each candidate, except
  those that contradict a later response (`testing.checker.search_pruning`). It never visits a failed state again.

A compaction of unknown outcome is placed only directly before a refusal that needs it: at any earlier position it only
adds restrictions.

Invariant: `LINEARIZABLE` comes with an order (`SearchVerdict.order`) that the model allows.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, NamedTuple

from protocol.errors import ClientError, ErrorCode
from testing.checker import quick_contradictions, unknown_writes
from testing.checker.conflict_type import Conflict
from testing.checker.kv_model import Store, Undo, fingerprint_of
from testing.checker.messages_as_dicts import MessageDict
from testing.checker.revision_feed import resolve_by_feed
from testing.checker.search_items import BEGINNING, END, Item, Problem, Role, may_put
from testing.checker.search_pruning import Observations

STEPS_PER_ITEM: Final = 200
STEPS_MIN: Final = 200_000
"""Default step limit: `STEPS_PER_ITEM` for each item, but at least `STEPS_MIN`."""


class SearchOutcome(StrEnum):
    """The result of a search."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    GAVE_UP = "gave up"
    """The search reached its step limit. Callers must not treat this as success."""


@dataclass
class SearchVerdict:
    """The result of a search. `order` is a linearization, as item numbers; `conflict` is the deepest failure."""

    answer: SearchOutcome
    steps: int
    order: list[int] = field(default_factory=list)
    conflict: Conflict | None = None


def find_linearization(problem: Problem, *, steps_max: int = 0) -> SearchVerdict:
    """Search for a linearization. A step tries one operation; `steps_max=0` means the default limit."""
    limit = steps_max or max(STEPS_MIN, STEPS_PER_ITEM * len(problem.items))
    items = problem.items
    conflict = quick_contradictions.revision_order(items)
    if conflict is None:
        items = unknown_writes.resolve(items if problem.feed is None else resolve_by_feed(items, problem.feed))
        seen = Observations(items)
        conflict = quick_contradictions.revision_order(items) or quick_contradictions.observed_pairs(items, seen)
        if conflict is None:
            return _Search(items, problem.leases, seen, limit).run()
    return SearchVerdict(SearchOutcome.NOT_LINEARIZABLE, 0, conflict=conflict)


class _Step(NamedTuple):
    """One possible next operation."""

    item: Item
    place: int


class _Choice(NamedTuple):
    """A point to backtrack to: the length of the undo log, the untried steps, and the state."""

    mark: int
    next_steps: list[_Step]
    state: tuple[int, int, int, int]


class _Search:
    def __init__(self, items: list[Item], leases: frozenset[int], seen: Observations, steps_max: int) -> None:
        self._items = items
        self._steps_max = steps_max
        self._steps = 0
        self._store = Store(leases, _requested_revisions(items))
        self._observations = seen
        self._index(items)
        self._done = bytearray(len(items))
        self._placed = 0
        self._placed_fingerprint = 0
        self._place_fingerprints: list[int] = [0] * len(items)
        self._first_unplaced = 0
        self._first_refused = 0
        self._first_stale = 0
        self._earliest_return = self._returns[0] if self._returns else END
        self._undo_log: list[tuple[str, Any]] = []
        self._dead_ends: set[tuple[int, int, int, int]] = set()
        self._compacted_at_entry = -1
        self._furthest = (-1, -1)
        self._conflict: Conflict | None = None

    def _index(self, items: list[Item]) -> None:
        places = range(len(items))
        self._by_return = sorted((p for p in places if items[p].required), key=lambda p: items[p].returned)
        self._returns = [items[place].returned for place in self._by_return]
        self._position = {place: position for position, place in enumerate(self._by_return)}
        self._writers = {items[p].revision: p for p in places if items[p].role == Role.WRITER}
        self._at: dict[int, list[int]] = {}
        for place in sorted(places, key=lambda p: items[p].invoked):
            if items[place].role in (Role.READER, Role.COMPACTOR):
                self._at.setdefault(items[place].revision, []).append(place)
        refused = [p for p in places if items[p].role == Role.REFUSED]
        # A stale read refused with COMPACTED depends on compactions only; a separate list keeps the other one short.
        stale = {p for p in refused if items[p].invoked == BEGINNING and items[p].error == ErrorCode.COMPACTED}
        self._stale = sorted(stale, key=lambda p: items[p].requested_revision)
        self._refused = sorted((p for p in refused if p not in stale), key=lambda p: items[p].invoked)
        self._refused_at = {place: at for at, place in enumerate(self._refused)}
        self._unknown_writes = sorted(
            (p for p in places if items[p].role == Role.UNKNOWN_WRITE), key=lambda p: items[p].invoked
        )
        self._request_texts = {p: repr((items[p].call, items[p].request)) for p in self._unknown_writes}
        compactions = [p for p in places if items[p].role == Role.UNKNOWN_COMPACTION]
        self._compactions = sorted(compactions, key=lambda p: items[p].requested_revision)

    # --- the search ------------------------------------------------------------------------------

    def run(self) -> SearchVerdict:
        """Search until all required items are placed, no choice is left, or the step limit is reached."""
        choices: list[_Choice] = []
        alive = self._check_readers()
        while True:
            if alive:
                self._place_readers()
                if self._first_unplaced == len(self._by_return):
                    order = [self._items[place].number for kind, place in self._undo_log if kind == "placed"]
                    return SearchVerdict(SearchOutcome.LINEARIZABLE, self._steps, order)
                next_steps = self._next_steps()
                if len(next_steps) > 1:
                    state = self._state()
                    if state in self._dead_ends:
                        next_steps = []
                    else:
                        choices.append(_Choice(len(self._undo_log), next_steps[::-1], state))
                if len(next_steps) == 1:
                    alive = self._apply_step(next_steps[0])
                    self._steps += 1
                    if self._steps > self._steps_max:
                        return SearchVerdict(SearchOutcome.GAVE_UP, self._steps, conflict=self._conflict)
                    continue
                if not next_steps:
                    self._explain_dead_end()
            while choices and not choices[-1].next_steps:
                self._dead_ends.add(choices.pop().state)
            if not choices:
                return SearchVerdict(SearchOutcome.NOT_LINEARIZABLE, self._steps, conflict=self._conflict)
            self._rewind(choices[-1].mark)
            self._compacted_at_entry = -2
            alive = self._apply_step(choices[-1].next_steps.pop())
            self._steps += 1
            if self._steps > self._steps_max:
                return SearchVerdict(SearchOutcome.GAVE_UP, self._steps, conflict=self._conflict)

    def _state(self) -> tuple[int, int, int, int]:
        return self._store.revision, self._store.compacted, self._store.fingerprint, self._placed_fingerprint

    def _place_readers(self) -> None:
        """Place every item that matches the current state and changes nothing."""
        here = self._at.get(self._store.revision, ())
        again = True
        while again:
            again = False
            for place in here:
                item = self._items[place]
                if self._done[place] or item.role != Role.READER:
                    continue
                if item.invoked > self._earliest_return:
                    break
                if self._store.compacted == self._compacted_at_entry or self._mismatch(item) is None:
                    self._place(place)
                    again = True
            again = self._place_refused() or again

    def _place_refused(self) -> bool:
        placed = False
        while self._first_refused < len(self._refused) and self._done[self._refused[self._first_refused]]:
            self._first_refused += 1
        for at in range(self._first_refused, len(self._refused)):
            place = self._refused[at]
            if self._items[place].invoked > self._earliest_return:
                break
            if not self._done[place] and self._is_refused(self._items[place]):
                self._place(place)
                placed = True
        while self._first_stale < len(self._stale):
            place = self._stale[self._first_stale]
            if not self._is_refused(self._items[place]):
                break
            if not self._done[place]:
                self._place(place)
                placed = True
            self._first_stale += 1
        return placed

    def _next_steps(self) -> list[_Step]:
        """Return every item that can be next and changes the store, the most likely one first."""
        store, next_steps = self._store, []
        waiting = [place for place in self._at.get(store.revision, ()) if not self._done[place]]
        if not waiting:
            writer = self._writers.get(store.revision + 1)
            if writer is None:
                next_steps += self._unknown_write_steps()
            elif self._items[writer].invoked <= self._earliest_return:
                next_steps.append(_Step(self._items[writer], writer))
        else:
            # Compactions at one revision can only have occurred in the order of their compacted revisions.
            compactors = [place for place in waiting if self._items[place].role == Role.COMPACTOR]
            if compactors:
                place = min(compactors, key=lambda p: self._items[p].requested_revision)
                if self._items[place].invoked <= self._earliest_return:
                    next_steps.append(_Step(self._items[place], place))
        if self._compactions:
            next_steps += self._unknown_compactions()
        return next_steps

    def _unknown_write_steps(self) -> list[_Step]:
        """Return the unknown writes that can have made the next revision; of equal requests, only one."""
        observed_pairs = self._observations.observed_writes(self._store.revision + 1)
        observed_writes = [
            (observed_pair.pair["key"], observed_pair.pair.get("value"))
            for observed_pair in observed_pairs
            if observed_pair.pair is not None
        ]
        found: list[_Step] = []
        alike: set[str] = set()
        for place in self._unknown_writes:
            item = self._items[place]
            if item.invoked > self._earliest_return:
                break
            if self._done[place] or self._request_texts[place] in alike:
                continue
            alike.add(self._request_texts[place])
            if observed_writes and not all(may_put(item, key, value) for key, value in observed_writes):
                continue
            found.append(_Step(item, place))
        found.sort(key=lambda step: -step.item.gave_up_at)
        return [step for step in found if self._may_follow(step.item)]

    def _may_follow(self, item: Item) -> bool:
        """Return whether an unknown write changes the store now without contradicting a later response."""
        store = self._store
        try:
            changes = store.evaluate(item.call, item.request).changes
        except ClientError:
            return False
        if not changes:
            return False
        undo = store.commit(changes)
        contradicted = self._observations.contradicted(store.revision, store.live, changes)
        store.undo(undo)
        return contradicted is None

    def _unknown_compactions(self) -> list[_Step]:
        """Return the compactions of unknown outcome that explain a refusal which has no other explanation."""
        store, next_steps, waiting = self._store, [], []
        for at in range(self._first_refused, len(self._refused)):
            item = self._items[self._refused[at]]
            if item.invoked > self._earliest_return:
                break
            if not self._done[self._refused[at]] and item.error == ErrorCode.COMPACTED:
                waiting.append(item)
        if self._first_stale < len(self._stale):
            waiting.append(self._items[self._stale[self._first_stale]])
        for place in self._compactions if waiting else ():
            item, before = self._items[place], store.compacted
            if (
                self._done[place]
                or item.invoked > self._earliest_return
                or store.compaction_error(item.requested_revision) is not None
            ):
                continue
            store.compacted = item.requested_revision
            if any(self._is_refused(other) for other in waiting):
                next_steps.append(_Step(item, place))
            store.compacted = before
        return next_steps

    # --- applying and undoing steps --------------------------------------------------------------

    def _apply_step(self, step: _Step) -> bool:
        """Place an item that changes the store; if the model forbids it, record the conflict and return False."""
        item, store = step.item, self._store
        if item.role in (Role.COMPACTOR, Role.UNKNOWN_COMPACTION):
            error = store.compaction_error(item.requested_revision)
            if error is not None:
                self._record_conflict(f"succeeded, but the model refuses it: {error.name}", item)
                return False
            self._undo_log.append(("compacted", store.compacted))
            store.compacted = item.requested_revision
            self._place(step.place)
            return True
        try:
            result = store.evaluate(item.call, item.request)
        except ClientError as error:
            self._record_conflict(f"succeeded, but the model refuses it: {error.code.name}", item)
            return False
        if item.role == Role.WRITER and item.is_answer_known and result.answer != item.answer:
            self._record_conflict("has a response that differs from the model", item, expected=result.answer)
            return False
        if not result.changes:
            self._record_conflict(f"returned revision {item.revision} for a write that changes nothing", item)
            return False
        self._undo_log.append(("committed", store.commit(result.changes)))
        self._place(step.place)
        contradicted = self._observations.contradicted(store.revision, store.live, result.changes)
        if contradicted is not None:
            key = "" if contradicted.pair is None else contradicted.pair["key"]
            seen = f"cannot have seen {_shown(contradicted.pair)} at revision {contradicted.state}"
            made = f"revision {store.revision}, made by #{item.number}, left {_shown(store.live.get(key))}"
            self._record_conflict(f"{seen}: {made}", contradicted.item, item)
            return False
        return self._check_readers()

    def _check_readers(self) -> bool:
        """Return whether all responses at the current revision match the model."""
        self._compacted_at_entry = self._store.compacted
        for place in self._at.get(self._store.revision, ()):
            item = self._items[place]
            if item.role != Role.READER:
                continue
            found = self._mismatch(item)
            if found is not None:
                self._keep_furthest_conflict(found)
                return False
        return True

    def _mismatch(self, item: Item) -> Conflict | None:
        """Return why a reader's response does not match the model, or None if it does."""
        try:
            result = self._store.evaluate(item.call, item.request)
        except ClientError as error:
            text = f"#{item.number} succeeded at revision {item.revision}, but the model refuses it: {error.code.name}"
            return Conflict(text, (item,), item.revision)
        if result.changes:
            text = f"#{item.number} changed nothing at revision {item.revision}, but in the model it does"
            return Conflict(text, (item,), item.revision, result.answer)
        if result.answer != item.answer:
            text = f"#{item.number} has a response at revision {item.revision} that differs from the model"
            return Conflict(text, (item,), item.revision, result.answer)
        return None

    def _is_refused(self, item: Item) -> bool:
        """Return whether the store would refuse the request with the same error now."""
        store = self._store
        if item.call == "range" and item.requested_revision > 0:
            if item.error == ErrorCode.FUTURE_REVISION:
                return item.requested_revision > store.revision
            return (
                item.error == ErrorCode.COMPACTED
                and item.requested_revision <= store.revision
                and (item.requested_revision < store.compacted)
            )
        if item.call == "compact":
            return store.compaction_error(item.requested_revision) == item.error
        try:
            store.evaluate(item.call, item.request)
        except ClientError as error:
            return error.code == item.error
        return False

    def _place(self, place: int) -> None:
        self._undo_log.append(("placed", place))
        self._done[place] = 1
        self._placed += 1
        self._toggle(place)
        while self._first_unplaced < len(self._by_return) and self._done[self._by_return[self._first_unplaced]]:
            self._first_unplaced += 1
        self._earliest_return = (
            self._returns[self._first_unplaced] if self._first_unplaced < len(self._returns) else END
        )

    def _rewind(self, mark: int) -> None:
        """Undo all entries of the undo log after `mark`."""
        while len(self._undo_log) > mark:
            kind, what = self._undo_log.pop()
            if kind == "compacted":
                self._store.compacted = what
            elif kind == "committed":
                assert isinstance(what, Undo), "a commit logs its `Undo`"
                self._store.undo(what)
            else:
                self._done[what] = 0
                self._placed -= 1
                self._toggle(what)
                self._first_unplaced = min(self._first_unplaced, self._position.get(what, self._first_unplaced))
                self._first_refused = min(self._first_refused, self._refused_at.get(what, self._first_refused))
                self._first_stale = 0
        self._earliest_return = (
            self._returns[self._first_unplaced] if self._first_unplaced < len(self._returns) else END
        )

    def _toggle(self, place: int) -> None:
        mark = self._place_fingerprints[place]
        if not mark:
            mark = self._place_fingerprints[place] = fingerprint_of((place,))
        self._placed_fingerprint ^= mark

    # --- conflicts -------------------------------------------------------------------------------

    def _record_conflict(self, text: str, *items: Item, expected: MessageDict | None = None) -> None:
        self._keep_furthest_conflict(Conflict(f"#{items[0].number} {text}", items, self._store.revision, expected))

    def _keep_furthest_conflict(self, conflict: Conflict) -> None:
        """Keep the conflict with the most placed operations."""
        place = (self._store.revision, self._placed)
        if place > self._furthest:
            self._furthest, self._conflict = place, conflict

    def _explain_dead_end(self) -> None:
        """Record why no operation can follow in the current state."""
        store, head = self._store, self._items[self._by_return[self._first_unplaced]]
        waiting = [self._items[place] for place in self._at.get(store.revision, ()) if not self._done[place]]
        writer = self._writers.get(store.revision + 1)
        late = [item for item in waiting if item.invoked > self._earliest_return]
        if not waiting and writer is not None and self._items[writer].invoked > self._earliest_return:
            late = [self._items[writer]]
        if late:
            ending = (
                f"refused with {head.error.name}"
                if head.role == Role.REFUSED
                else f"answered at revision {head.revision}"
            )
            text = f"was answered at revision {late[0].revision}, but began only after #{head.number} was {ending}"
            self._record_conflict(text, late[0], head)
        elif head.role == Role.REFUSED and not (writer is None and store.revision + 1 <= self._last_revision()):
            self._record_conflict(
                f"was refused with {head.error.name}, which was never true between call and return", head
            )
        elif waiting:
            self._record_conflict(
                f"was answered at revision {waiting[0].revision}, where the model would refuse it", waiting[0]
            )
        else:
            seen = [observed_pair.item for observed_pair in self._observations.observed_writes(store.revision + 1)]
            next_maker = [self._items[writer]] if (writer := self._writers.get(store.revision + 2)) is not None else []
            about = seen[:1] or next_maker or [head]
            self._record_conflict(f"needs revision {store.revision + 1}, which no write can have made", *about)

    def _last_revision(self) -> int:
        return max(self._writers.keys() | self._at.keys(), default=0)


def _requested_revisions(items: list[Item]) -> set[int]:
    """Return every revision that a read requests by number, in a txn or directly."""
    found: set[int] = set()

    def look(request: MessageDict) -> None:
        for operation in (*request.get("success", ()), *request.get("failure", ())):
            if "request_range" in operation:
                found.add(operation["request_range"].get("revision", 0))
            elif "request_txn" in operation:
                look(operation["request_txn"])

    for item in items:
        if item.call == "txn":
            look(item.request)
        elif item.call == "range":
            found.add(item.requested_revision)
    return {revision for revision in found if revision > 0}


def _shown(pair: MessageDict | None) -> str:
    if pair is None:
        return "no pair"
    return ", ".join(f"{name} {value!r}" for name, value in pair.items())
