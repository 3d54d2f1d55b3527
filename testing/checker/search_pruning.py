"""Facts from responses about revisions that the search has not reached yet; they reject a wrong choice early.

A fact is: "at revision s, key k had this pair". Facts come from reads, previous pairs and comparisons. Because a pair
contains the revision that made it, one fact also says that no revision in between changed the key.
Invariant: every fact follows from a response that the search must explain anyway, so a rejected step is never part of a
linearization.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from testing.checker.kv_model import Pair, branch_of, operation_of
from testing.checker.messages_as_dicts import MessageDict
from testing.checker.search_items import Item, Role

_EQUAL: Final = 0
_COMPARED: Final = {0: "version", 1: "create_revision", 2: "mod_revision"}


class ObservedPair(NamedTuple):
    """At revision `state`, the key had `pair`, of which only the given fields are known; None: the key did not exist.

    `item` is the operation with this response.
    """

    state: int
    pair: MessageDict | None
    item: Item


class Observations:
    """All facts, by key and by revision."""

    def __init__(self, items: Iterable[Item]) -> None:
        answered = [item for item in items if item.is_answer_known and item.role in (Role.READER, Role.WRITER)]
        known = {item.revision: item for item in items if item.role == Role.WRITER}
        self._observed_pairs: dict[str, list[ObservedPair]] = {}
        self._states: dict[str, list[int]] = {}
        self._made: dict[int, list[ObservedPair]] = defaultdict(list)
        self._collect(answered)
        last = max((item.revision for item in items), default=0)
        self.gaps: list[int] = [revision for revision in range(2, last + 1) if revision not in known]
        """Revisions without a successful write."""
        self._puts: dict[str, list[int]] = defaultdict(list)
        self._any_key_revisions: list[int] = list(self.gaps)
        """Revisions that can have changed any key."""
        self._any_put_revisions: list[int] = list(self.gaps)
        """Revisions that can have put any key and are not in `_puts`."""
        for revision in sorted(known):
            self._index_writer(known[revision])
        self._any_key_revisions.sort()
        self._any_put_revisions.sort()

    def _collect(self, answered: list[Item]) -> None:
        """Collect the facts; of several facts about the same version of a key, only the latest one is needed."""
        latest: dict[tuple[str, int, int], ObservedPair] = {}
        others: list[tuple[str, ObservedPair]] = []
        for item in answered:
            for key, state, pair in _pairs_in_answer(item):
                observed_pair = ObservedPair(state, pair, item)
                made = 0 if pair is None else pair.get("mod_revision", 0)
                if not made:
                    others.append((key, observed_pair))
                    continue
                known = (key, made, len(pair or ()))
                before = latest.get(known)
                if before is None or state > before.state:
                    latest[known] = observed_pair
        for (key, made, _), observed_pair in latest.items():
            self._made[made].append(observed_pair)
            others.append((key, observed_pair))
        others.sort(key=lambda named: named[1].state)
        for key, observed_pair in others:
            self._observed_pairs.setdefault(key, []).append(observed_pair)
            self._states.setdefault(key, []).append(observed_pair.state)

    def _index_writer(self, item: Item) -> None:
        loose = False
        for name, inner in _written(item):
            if name == "request_put":
                self._puts[inner["key"]].append(item.revision)
            else:
                loose = True
        if loose:
            self._any_key_revisions.append(item.revision)
        if item.call == "txn" and not item.is_answer_known:
            self._any_put_revisions.append(item.revision)

    # --- queries ---------------------------------------------------------------------------------

    def all_made(self) -> Iterator[ObservedPair]:
        """Yield every fact about a pair, ordered by the revision that made the pair."""
        for revision in sorted(self._made):
            yield from self._made[revision]

    def next_put(self, key: str, revision: int) -> int | None:
        puts = self._puts.get(key, [])
        place = bisect_right(puts, revision)
        return puts[place] if place < len(puts) else None

    def observed_writes(self, revision: int) -> list[ObservedPair]:
        """Return the facts about pairs that `revision` made."""
        return self._made.get(revision, [])

    def contradicted(self, revision: int, live: dict[str, Pair], changed: Iterable[str]) -> ObservedPair | None:
        """Return a fact that can no longer become true after `revision` has changed keys of `live`, or None."""
        for observed_pair in self._made.get(revision, ()):
            assert observed_pair.pair is not None, "facts in `_made` have a pair"
            pair = live.get(observed_pair.pair["key"])
            if pair is None or not _agree(observed_pair.pair, pair):
                return observed_pair
        for key in changed:
            states = self._states.get(key)
            if states is None:
                continue
            place = bisect_left(states, revision)
            if place < len(states):
                observed_pair = self._observed_pairs[key][place]
                if not self._reachable(key, live.get(key), revision, observed_pair):
                    return observed_pair
        return None

    def _reachable(self, key: str, pair: Pair | None, revision: int, observed_pair: ObservedPair) -> bool:
        """Return whether `pair`, made at `revision`, can become the observed pair by `observed_pair.state`."""
        untouched = not _count(self._any_key_revisions, revision, observed_pair.state) and not _count(
            self._puts.get(key, []), revision, observed_pair.state
        )
        if untouched:
            if pair is None or observed_pair.pair is None:
                return pair is observed_pair.pair
            return _agree(observed_pair.pair, pair)
        if observed_pair.pair is None:
            return pair is None or _count(self._any_key_revisions, revision, observed_pair.state) > 0
        made = observed_pair.pair.get("mod_revision", 0)
        if 0 < made < revision:
            return False
        created = observed_pair.pair.get("create_revision", 0)
        if not created or created > revision:
            return True
        if pair is None or created != pair["create_revision"]:
            return False
        return self._version_reachable(key, pair["version"], revision, observed_pair.pair)

    def _version_reachable(self, key: str, version: int, revision: int, wanted: MessageDict) -> bool:
        """Return whether the version fits: each put adds one, and each revision of unknown writers may add one."""
        target: int = wanted.get("version", 0)
        made: int = wanted.get("mod_revision", 0)
        if not target or not made:
            return True
        certain = version + _count(self._puts.get(key, []), revision, made)
        return certain <= target <= certain + _count(self._any_put_revisions, revision, made)


def observed_pairs_with_revision(items: Iterable[Item]) -> Iterator[ObservedPair]:
    """Yield every fact that contains the revision of its pair, once for each pair and revision."""
    seen: set[tuple[str, int, int]] = set()
    for item in items:
        if item.is_answer_known and item.role in (Role.READER, Role.WRITER):
            for key, state, pair in _pairs_in_answer(item):
                made = 0 if pair is None else pair.get("mod_revision", 0)
                if made and (key, made, len(pair or ())) not in seen:
                    seen.add((key, made, len(pair or ())))
                    yield ObservedPair(state, pair, item)


def _count(revisions: list[int], after: int, until: int) -> int:
    """Return how many values of a sorted list are in `(after, until]`."""
    return bisect_right(revisions, until) - bisect_right(revisions, after)


def _agree(known: MessageDict, pair: Pair) -> bool:
    """Return whether a pair has all known fields; an empty value is not stored in the pair."""
    return all(pair.get(name, "" if name == "value" else 0) == value for name, value in known.items())


def _whole(pair: MessageDict, *, keys_only: bool = False) -> MessageDict:
    """Return a pair of a response with an explicit empty value, because a missing value is known to be empty."""
    return pair if keys_only or "value" in pair else {**pair, "value": ""}


def _pairs_in_answer(item: Item) -> Iterator[tuple[str, int, MessageDict | None]]:
    """Yield (key, state, pair or None) for everything that a response says about single keys."""
    before = item.revision - 1 if item.role == Role.WRITER else item.revision
    if item.call == "range":
        yield from _pairs_in_range(item.request, item.answer, item.revision)
    elif item.call == "put" and item.request.get("prev_kv"):
        previous = item.answer.get("prev_kv")
        yield item.request.get("key", ""), before, None if previous is None else _whole(previous)
    elif item.call == "delete":
        if not item.request.get("range_end") and not item.answer.get("deleted"):
            yield item.request.get("key", ""), before, None
        for previous in item.answer.get("prev_kvs", ()):
            yield previous.get("key", ""), before, _whole(previous)
    elif item.call == "txn":
        if item.answer.get("succeeded"):
            yield from _pairs_in_compares(item.request, before)
        if item.role == Role.READER:
            branch = branch_of(item.request, bool(item.answer.get("succeeded")))
            for operation, response in zip(branch, item.answer.get("responses", ()), strict=False):
                if "request_range" in operation and "response_range" in response:
                    yield from _pairs_in_range(operation["request_range"], response["response_range"], item.revision)


def _pairs_in_range(
    request: MessageDict, answer: MessageDict, current: int
) -> Iterator[tuple[str, int, MessageDict | None]]:
    wanted = request.get("revision", 0)
    state = wanted if 0 < wanted < current else current
    keys_only = bool(request.get("keys_only"))
    for pair in answer.get("kvs", ()):
        yield pair.get("key", ""), state, _whole(pair, keys_only=keys_only)
    if not request.get("range_end") and not answer.get("count"):
        yield request.get("key", ""), state, None


def _pairs_in_compares(request: MessageDict, state: int) -> Iterator[tuple[str, int, MessageDict | None]]:
    for compare in request.get("compare", ()):
        if compare.get("range_end") or compare.get("result", 0) != _EQUAL:
            continue
        key, name = compare.get("key", ""), _COMPARED.get(compare.get("target", 0))
        if name is not None:
            operand = compare.get(name, 0)
            yield key, state, {"key": key, name: operand} if operand else None


def _written(item: Item) -> Iterator[tuple[str, MessageDict]]:
    """Yield the puts and deletes of a successful write according to its response."""
    if item.call != "txn":
        yield f"request_{'put' if item.call == 'put' else 'delete_range'}", item.request
    elif item.is_answer_known:
        yield from _written_by_txn(item.request, item.answer)
    else:
        yield "request_delete_range", {}


def _written_by_txn(request: MessageDict, answer: MessageDict) -> Iterator[tuple[str, MessageDict]]:
    for operation, response in zip(
        branch_of(request, bool(answer.get("succeeded"))), answer.get("responses", ()), strict=False
    ):
        if not operation:
            continue
        name, inner = operation_of(operation)
        if name == "request_txn":
            yield from _written_by_txn(inner, response.get("response_txn", {}))
        elif name != "request_range":
            yield name, inner
