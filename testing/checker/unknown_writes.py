"""Determines the revision of unknown writes from pairs that other operations have read.

If a revision has no successful write, but a pair of it was read, and only one unknown write puts that pair, this write
made the revision. It becomes a writer with an unknown response. The rule is repeated until it finds no further write.
Invariant: every linearization of the original items is one of the resolved items.
"""

from dataclasses import replace

from testing.checker.search_items import Item, Role, may_put, operations_of
from testing.checker.search_pruning import observed_pairs_with_revision


def resolve(items: list[Item]) -> list[Item]:
    """Return the items, with a revision for each unknown write that can only have made this one."""
    unknown_writes = {place: item for place, item in enumerate(items) if item.role == Role.UNKNOWN_WRITE}
    taken = {item.revision for item in items if item.role == Role.WRITER}
    if not unknown_writes:
        return items
    by_key: dict[str, set[int]] = {}
    for place, item in unknown_writes.items():
        for key in _keys(item):
            by_key.setdefault(key, set()).add(place)
    wanted: dict[int, list[tuple[str, str | None, int]]] = {}
    for observed_pair in observed_pairs_with_revision(items):
        assert observed_pair.pair is not None, "these facts have a pair"
        revision = observed_pair.pair["mod_revision"]
        if revision not in taken and observed_pair.pair["key"] in by_key:
            wanted.setdefault(revision, []).append(
                (observed_pair.pair["key"], observed_pair.pair.get("value"), observed_pair.item.returned)
            )
    candidates = {
        revision: {
            place
            for place in by_key[pairs[0][0]]
            if all(
                may_put(unknown_writes[place], key, value) and unknown_writes[place].invoked <= end
                for key, value, end in pairs
            )
        }
        for revision, pairs in wanted.items()
    }
    pinned = assign_unique_candidates(candidates)
    return [
        replace(item, role=Role.WRITER, revision=pinned[place], is_answer_known=False) if place in pinned else item
        for place, item in enumerate(items)
    ]


def assign_unique_candidates(candidates: dict[int, set[int]]) -> dict[int, int]:
    """Return the revision for each write that is the only remaining candidate; assigning one can leave another."""
    holders: dict[int, list[int]] = {}
    for revision, places in candidates.items():
        for place in places:
            holders.setdefault(place, []).append(revision)
    pinned: dict[int, int] = {}
    todo = [revision for revision, places in candidates.items() if len(places) == 1]
    while todo:
        revision = todo.pop()
        places = candidates[revision]
        if len(places) != 1:
            continue
        place = next(iter(places))
        pinned[place] = revision
        for other in holders[place]:
            if other != revision:
                candidates[other].discard(place)
                if len(candidates[other]) == 1:
                    todo.append(other)
    return pinned


def _keys(item: Item) -> set[str]:
    if item.call == "put":
        return {item.request.get("key", "")}
    if item.call != "txn":
        return set()
    return {inner.get("key", "") for name, inner in operations_of(item.request) if name == "request_put"}
