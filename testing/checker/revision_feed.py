"""The changes of every revision, from a log or a watcher of all keys. They determine unknown outcomes.

A revision without a successful write was made by a write of unknown outcome that can make exactly these changes. If
only one such write exists, it made the revision. A write that can have made no revision had no effect. Ambiguous cases,
such as two deletes of one key, are left to the search.
Invariant: every linearization of the resolved items is one of the original items. So a feed can only make the check
stricter: a feed that does not match the responses leads to a contradiction.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import TextIO

from testing.checker.kv_model import branch_of, operation_of
from testing.checker.messages_as_dicts import MessageDict
from testing.checker.search_items import Item, Role
from testing.checker.unknown_writes import assign_unique_candidates

Feed = Mapping[int, Mapping[str, str | None]]
"""By revision: the changed keys with their new value, None for a deletion. No revision is missing."""


class InvalidFeed(ValueError):
    """The lines are not a feed, or a revision is missing."""


def write_feed(file: TextIO, feed: Feed) -> None:
    """Write a feed as JSON lines, one for each revision: `{"revision": 2, "changes": {"a": "1", "b": null}}`."""
    for revision in sorted(feed):
        file.write(json.dumps({"revision": revision, "changes": feed[revision]}) + "\n")


def read_feed(lines: Iterable[str]) -> dict[int, dict[str, str | None]]:
    """Return the feed from the lines of a file.

    Raises:
        InvalidFeed: a line is malformed, or a revision is missing before it.
    """
    feed: dict[int, dict[str, str | None]] = {}
    for number, line in enumerate(lines, 1):
        try:
            row = json.loads(line)
            revision, changes = row["revision"], row["changes"]
            fits = all(value is None or isinstance(value, str) for value in changes.values())
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise InvalidFeed(f"line {number}: {error!r}") from error
        if not changes or not fits or revision != len(feed) + 2:
            raise InvalidFeed(f"line {number}: not what revision {len(feed) + 2} changed")
        feed[revision] = changes
    return feed


def resolve_by_feed(items: list[Item], feed: Feed) -> list[Item]:
    """Return the items without ineffective unknown writes, and with a revision for each write that is unambiguous.

    Args:
        items: the items of a complete history.
        feed: every revision at least up to the end of the history.
    """
    unknown_writes = {place: item for place, item in enumerate(items) if item.role == Role.UNKNOWN_WRITE}
    taken = {item.revision for item in items if item.role == Role.WRITER}
    by_put: dict[tuple[str, str | None], set[int]] = {}
    deleters: set[int] = set()
    for place, item in unknown_writes.items():
        for effects in _effects(item):
            for key, value in effects.puts.items():
                by_put.setdefault((key, value), set()).add(place)
            if not effects.puts:
                deleters.add(place)
    candidates: dict[int, set[int]] = {}
    for revision, changes in feed.items():
        if revision in taken:
            continue
        put = next(((key, value) for key, value in changes.items() if value is not None), None)
        possible = deleters if put is None else by_put.get(put, set()) | by_put.get((put[0], None), set())
        candidates[revision] = {place for place in possible if _can_make(unknown_writes[place], changes)}
    happened = set().union(*candidates.values())
    pinned = assign_unique_candidates(candidates)
    return [
        replace(item, role=Role.WRITER, revision=pinned[place], is_answer_known=False) if place in pinned else item
        for place, item in enumerate(items)
        if place not in unknown_writes or place in happened
    ]


class _Effects:
    """The possible effects of one path through a write: the values it puts (None: the old one), and deleted ranges."""

    def __init__(self) -> None:
        self.puts: dict[str, str | None] = {}
        self.deletes: list[tuple[str, str | None]] = []

    def add(self, name: str, request: MessageDict) -> None:
        if name == "request_put":
            self.puts[request.get("key", "")] = None if request.get("ignore_value") else request.get("value", "")
        elif name == "request_delete_range":
            self.deletes.append((request.get("key", ""), request.get("range_end")))

    def fit(self, changes: Mapping[str, str | None]) -> bool:
        """Return whether this path can make the changes: all puts are present, all other changes are deletions."""
        for key, value in self.puts.items():
            found = changes.get(key)
            if key not in changes or (found is None and not self._deletes(key)):
                return False
            if value is not None and found is not None and found != value:
                return False
        return all(key in self.puts or (value is None and self._deletes(key)) for key, value in changes.items())

    def _deletes(self, key: str) -> bool:
        return any(_within(key, first, end) for first, end in self.deletes)


def _within(key: str, first: str, end: str | None) -> bool:
    if not end:
        return key == first
    return first <= key and (end == "\0" or key < end)


def _can_make(item: Item, changes: Mapping[str, str | None]) -> bool:
    return any(effects.fit(changes) for effects in _effects(item))


def _effects(item: Item) -> Iterator[_Effects]:
    """Yield the effects of each path through a write."""
    if item.call == "txn":
        for path in _paths(item.request):
            effects = _Effects()
            for name, request in path:
                effects.add(name, request)
            yield effects
        return
    effects = _Effects()
    effects.add("request_put" if item.call == "put" else "request_delete_range", item.request)
    yield effects


def _paths(txn: MessageDict) -> Iterator[list[tuple[str, MessageDict]]]:
    """Yield the operations of each path through a txn, including those of nested txns."""
    for succeeded in (True, False):
        paths: list[list[tuple[str, MessageDict]]] = [[]]
        for operation in branch_of(txn, succeeded):
            if not operation:
                continue
            name, inner = operation_of(operation)
            more = list(_paths(inner)) if name == "request_txn" else [[(name, inner)]]
            paths = [[*path, *each] for path in paths for each in more]
        yield from paths
