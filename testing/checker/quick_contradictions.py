"""Contradictions between two or three operations that hold in every order, so they need no search.

These checks find most faults. They also find faults for which a search would try many possible writers in vain.
Invariant: every reported conflict is a contradiction.
"""

from collections.abc import Iterable

from testing.checker.conflict_type import Conflict
from testing.checker.search_items import Item, Role, may_put
from testing.checker.search_pruning import Observations, ObservedPair


def revision_order(items: list[Item]) -> Conflict | None:
    """Return a conflict between revisions: duplicate, unreachable, or contrary to the order in real time."""
    writers: dict[int, Item] = {}
    unknown_writes = 0
    for item in items:
        unknown_writes += item.role == Role.UNKNOWN_WRITE
        if item.role != Role.WRITER:
            continue
        first = writers.setdefault(item.revision, item)
        if first is not item:
            text = f"#{first.number} and #{item.number} were both answered with revision {item.revision}"
            return Conflict(text, (item, first), item.revision)
    reachable = 1 + len(writers) + unknown_writes
    for item in items:
        if item.revision > reachable:
            reached = f"{len(writers)} successful and {unknown_writes} unknown writes cannot reach it"
            text = f"#{item.number} was answered at revision {item.revision}, but {reached}"
            return Conflict(text, (item,), item.revision)
    return _real_time(items)


def _real_time(items: list[Item]) -> Conflict | None:
    """Check that an operation after a response has at least its revision, and a writer a higher one."""
    pinned = [item for item in items if item.revision]
    returned = sorted((item for item in pinned if item.required), key=lambda item: item.returned)
    newest: Item | None = None
    place = 0
    for item in sorted(pinned, key=lambda item: item.invoked):
        while place < len(returned) and returned[place].returned < item.invoked:
            if newest is None or returned[place].revision > newest.revision:
                newest = returned[place]
            place += 1
        if newest is not None and item.revision < newest.revision + (item.role == Role.WRITER):
            text = f"#{item.number} {_answered(item)}, but began only after #{newest.number} {_answered(newest)}"
            return Conflict(text, (item, newest), item.revision)
    return None


def observed_pairs(items: list[Item], observations: Observations) -> Conflict | None:
    """Return a conflict about an observed pair that its revision cannot have made, or that was overwritten before."""
    writers = {item.revision: item for item in items if item.role == Role.WRITER}
    unknown_writes = [item for item in items if item.role == Role.UNKNOWN_WRITE]
    for observed_pair in observations.all_made():
        conflict = _unmade(observed_pair, writers, unknown_writes) or _overwritten(observed_pair, writers, observations)
        if conflict is not None:
            return conflict
    return None


def _unmade(observed_pair: ObservedPair, writers: dict[int, Item], unknown_writes: Iterable[Item]) -> Conflict | None:
    """Return a conflict if the writer of the pair's revision does not put it, or if no write can have made it."""
    assert observed_pair.pair is not None, "facts in `all_made` have a pair"
    key, value, made = observed_pair.pair["key"], observed_pair.pair.get("value"), observed_pair.pair["mod_revision"]
    writer = writers.get(made)
    shown = f"{key!r}" if value is None else f"{key!r} = {value!r}"
    if writer is not None:
        if may_put(writer, key, value):
            return None
        text = f"#{observed_pair.item.number} saw {shown} made by revision {made}, "
        text += f"but #{writer.number} made that revision and does not put it"
        return Conflict(text, (observed_pair.item, writer), made)
    if any(item.invoked <= observed_pair.item.returned and may_put(item, key, value) for item in unknown_writes):
        return None
    text = f"#{observed_pair.item.number} saw {shown} made by revision {made}, but no write can have made it"
    return Conflict(text, (observed_pair.item,), made)


def _overwritten(observed_pair: ObservedPair, writers: dict[int, Item], observations: Observations) -> Conflict | None:
    """Return a conflict if a later revision had certainly replaced the pair before it was read."""
    assert observed_pair.pair is not None, "facts in `all_made` have a pair"
    key, made = observed_pair.pair["key"], observed_pair.pair["mod_revision"]
    later = observations.next_put(key, made)
    if later is None or later > observed_pair.state or later not in writers:
        return None
    text = f"#{observed_pair.item.number} saw {key!r} of revision {made} at revision {observed_pair.state}, "
    text += f"but #{writers[later].number} put it at revision {later}"
    return Conflict(text, (observed_pair.item, writers[later]), observed_pair.state)


def _answered(item: Item) -> str:
    return f"had been answered at revision {item.revision}" if item.required else f"made revision {item.revision}"
