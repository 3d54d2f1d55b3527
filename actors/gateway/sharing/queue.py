"""A queue in which clients take turns, so that one with little work does not wait behind one with much."""

from collections import OrderedDict
from collections.abc import Iterator
from typing import Any, Generic, TypeVar, cast

from actors.gateway.sharing.holder import Path

Item = TypeVar("Item")


class FairQueue(Generic[Item]):
    """Items by their path, normally `Holder.path`; all paths of a queue have the same length.

    The branches at each level of the tree take turns. Items with the same path keep their order.
    """

    def __init__(self) -> None:
        self._root: OrderedDict[Any, Any] = OrderedDict()
        """Branches by their part of the path, the next one first. The last level has the items, with the value None."""
        self._paths: dict[Item, Path] = {}

    def __len__(self) -> int:
        return len(self._paths)

    def __contains__(self, item: Item) -> bool:
        return item in self._paths

    def __iter__(self) -> Iterator[Item]:
        return iter(self._paths)

    def append(self, path: Path, item: Item) -> None:
        """Add an item behind the others of its path; do nothing if it is in the queue."""
        if item in self._paths:
            return
        self._paths[item] = path
        branch = self._root
        for part in path:
            below = branch.get(part)
            if below is None:
                below = branch[part] = OrderedDict()
            branch = below
        branch[item] = None

    def appendleft(self, path: Path, item: Item) -> None:
        """Add an item as the next one of the whole queue."""
        self.append(path, item)
        branch: Any = self._root
        for part in (*self._paths[item], item):
            branch.move_to_end(part, last=False)
            branch = branch[part]

    def peek(self) -> Item:
        """Return the item that `popleft` would return."""
        branch: Any = self._root
        part: Any = None
        while branch is not None:
            part = next(iter(branch))
            branch = branch[part]
        return cast("Item", part)

    def popleft(self) -> Item:
        """Remove and return the next item; its branches wait until all others had a turn."""
        item = self.peek()
        branch = self._root
        for part in self._paths[item]:
            branch.move_to_end(part)
            branch = branch[part]
        self.discard(item)
        return item

    def discard(self, item: Item) -> None:
        """Remove an item if it is in the queue."""
        path = self._paths.pop(item, None)
        if path is None:
            return
        # The item goes together with all branches that have nothing else.
        parts = (*path, item)
        branch: Any = self._root
        fork = self._root
        at_fork = parts[0]
        for part in parts:
            if len(branch) > 1:
                fork, at_fork = branch, part
            branch = branch[part]
        del fork[at_fork]
