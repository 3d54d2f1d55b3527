"""How clients share the limits and queues of a gateway (docs/limits.md).

At a `SharedLimit` the largest holder loses. In a `FairQueue` holders take turns, so that one with little work does not
wait behind one with much.

A holder is one connection. Connections cost nothing, so holders are compared as a tree: first the users, then the
addresses of one user, then the seconds in which its connections were opened, and only then the connections. So ten
thousand connections of one program count as one, or as a few if only their age tells them from other clients.

Invariants: the items together stay within a limit; below it nothing is refused or evicted.
"""

import itertools
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final, cast
from weakref import ReferenceType

from storage.spool import SpoolFile

STRANGERS_PERCENT: Final = 1
"""The part of each limit that strangers keep against users, because logins and health checks come without a token."""
Path = tuple[Hashable, ...]
"""A place in a tree, from the root down."""

HOLDERS_PER_DECISION: Final = 32
"""A comparison of all holders is used for one decision for each this many holders, so its cost for each is constant."""
_HOLDER_IDS: Final = itertools.count()


class Holder:
    """One connection of a client, on any transport."""

    __slots__ = (
        "address",
        "common_name",
        "excess",
        "floods_until",
        "group",
        "has_one_queue",
        "id",
        "in_bytes",
        "is_stranger",
        "kept_bytes",
        "leases",
        "needed_ms",
        "out_bytes",
        "path",
        "peer",
        "refused",
        "refused_at",
        "requests",
        "responses",
        "second",
        "spill",
        "user",
        "waiting",
        "written_at",
    )

    def __init__(self, address: str = "", connected_at_ms: int = 0, common_name: str = "", peer: str = "") -> None:
        """`address` is without the port and `peer` with it; `common_name` is that of a verified client certificate."""
        self.id = next(_HOLDER_IDS)
        self.address = address
        self.peer = peer
        self.second = connected_at_ms // 1000
        self.common_name = common_name
        self.is_stranger = True
        """Whether the client has made no call yet, or none with valid credentials while authentication is enabled."""
        self.has_one_queue = False
        """As over ZeroMQ: its writes keep their order, and what its streams have not read counts together."""
        self.user = ""
        self.group: Path = (None, address, self.second)
        """The same for connections that cannot be told apart."""
        self.path: Path = (*self.group, self)
        self.kept_bytes = 0
        """Memory that services keep for this client, outside the buffers of its connection."""
        self.responses: dict[object, bytes] = {}
        """Responses that are kept until the client has read them. Several holders can share one."""
        self.spill: tuple[ReferenceType[SpoolFile], int] | None = None
        """The file that takes its next unread response, and the size of that file (`ClientSpools.spill`)."""
        self.written_at = 0
        """When its last write was answered."""
        self.refused: object = None
        """The method of its last call that was not admitted: at `refused_at`, its timeout was under `needed_ms`."""
        self.refused_at = self.needed_ms = 0
        self.floods_until = 0
        """For so long a refusal by one `StandingQueue` counts at the others."""
        self.excess = 0
        """Its refusals in this overload, less the calls that have had their turn meanwhile."""
        self.waiting = 0
        """Its calls in the backlogs of batchers."""
        self.requests = 0
        self.in_bytes = 0
        self.out_bytes = 0
        self.leases: dict[bytes, None] = {}
        """The LeaseKeepAliveRequests of its last leases, which tell an operator who holds a lock."""

    def identify(self, user: str) -> None:
        """Count the connection for `user` from now on; without authentication all clients are the user ""."""
        self.is_stranger, self.user = False, user
        if user != self.path[0] and not (self.has_one_queue and self.waiting):  # on a new path, calls would overtake
            self.group = (user, self.address, self.second)
            self.path = (*self.group, self)


NODE: Final = Holder("node")
"""The holder of the requests that the node makes itself."""
NODE.identify("")


def address_of(peer: object) -> str:
    """Return the host in the `peername` of a transport, or "" for a socket file."""
    return str(peer[0]) if isinstance(peer, tuple) else ""


def losses(held: dict[Holder, int], excess: int, limit: int) -> dict[Holder, int]:
    """Return how much each holder must give up so that `excess` is freed; the one that loses first comes first.

    Strangers lose until they have `STRANGERS_PERCENT` of `limit`. Among equal holders, the earlier in `held` loses.
    """
    strangers = [(holder, amount) for holder, amount in held.items() if holder.is_stranger]
    users = [(holder, amount) for holder, amount in held.items() if not holder.is_stranger]
    of_strangers = min(excess, max(0, _total(strangers) - limit * STRANGERS_PERCENT // 100))
    found: dict[Holder, int] = {}
    _cut(strangers, of_strangers, 0, found)
    _cut(users, excess - of_strangers, 0, found)
    return found


def _total(holdings: list[tuple[Holder, int]]) -> int:
    return sum([amount for _, amount in holdings])


def _cut(holdings: list[tuple[Holder, int]], excess: int, depth: int, found: dict[Holder, int]) -> None:
    """Take `excess` from the largest branches of the tree at `depth`, so that these end up equal."""
    if excess <= 0 or not holdings:
        return
    if len(holdings) == 1:
        found[holdings[0][0]] = min(excess, holdings[0][1])
        return
    branches: dict[Hashable, list[tuple[Holder, int]]] = {}
    for holding in holdings:
        branches.setdefault(holding[0].path[depth], []).append(holding)
    largest_first = sorted([(_total(branch), branch) for branch in branches.values()], key=lambda each: -each[0])
    count = together = 0
    for size, _ in largest_first:
        if together - count * size >= excess:
            break
        count += 1
        together += size
    level, above_level = divmod(max(0, together - excess), count)
    for position, (size, branch) in enumerate(largest_first[:count]):
        keeps = level + 1 if position >= count - above_level else level
        _cut(branch, size - keeps, depth + 1, found)


class _Holding[Item]:
    """The items of one holder with their amounts, oldest first."""

    __slots__ = ("amounts", "holder", "total")

    def __init__(self, holder: Holder) -> None:
        self.holder = holder
        self.amounts: dict[Item, int] = {}
        self.total = 0


class SharedLimit[Item]:
    """Counts items, such as streams or calls, for their holders."""

    def __init__(self, limit: int, evict: Callable[[Item], None]) -> None:
        """`evict` ends an item that has lost its place to another holder's; the item is already released then."""
        self.limit = limit
        self.total = 0
        self._evict = evict
        self._holdings: dict[Holder, _Holding[Item]] = {}
        self._holding_of: dict[Item, _Holding[Item]] = {}
        self._shares: dict[Holder, int] = {}
        """What the largest holders may keep, as of the last comparison; the last one loses first."""
        self._decisions_left = 0

    def __len__(self) -> int:
        return len(self._holding_of)

    def take(self, holder: Holder, item: Item, amount: int = 1) -> bool:
        """Count a new item and return True, or return False if the limit is reached and `holder` is the one to lose.

        At the limit, the newest items of larger holders are evicted within this call.
        """
        if self.total + amount > self.limit and not self._make_room(holder, amount):
            return False
        holding = self._holdings.get(holder)
        if holding is None:
            holding = self._holdings[holder] = _Holding(holder)
        holding.amounts[item] = amount
        holding.total += amount
        self._holding_of[item] = holding
        self.total += amount
        return True

    def change(self, limit: int) -> None:
        """Use another limit; evict the newest items of the largest holders while they exceed it."""
        self.limit = limit
        if self.total > limit:
            self._decisions_left = 0
            self._make_room(NODE, 0)

    def release(self, item: Item) -> None:
        """Stop counting an item; do nothing if it is not counted."""
        holding = self._holding_of.pop(item, None)
        if holding is not None:
            amount = holding.amounts.pop(item)
            holding.total -= amount
            self.total -= amount
            if not holding.amounts:
                del self._holdings[holding.holder]

    def holder_of(self, item: Item) -> Holder:
        return self._holding_of[item].holder

    def _held_by(self, holder: Holder) -> int:
        holding = self._holdings.get(holder)
        return 0 if holding is None else holding.total

    def _make_room(self, holder: Holder, amount: int) -> bool:
        self._decisions_left -= 1
        if self._decisions_left < 0:
            self._compare(holder, amount)
        while self.total + amount > self.limit:
            if not self._shares:
                self._compare(holder, amount)
            wanted = self._held_by(holder) + amount
            if not self._shares or wanted > self._shares.get(holder, wanted):
                return False
            loser, share = self._shares.popitem()
            if self._held_by(loser) > share:
                self._shares[loser] = share
                newest = next(reversed(self._holdings[loser].amounts))
                self.release(newest)
                self._evict(newest)
        return True

    def _compare(self, holder: Holder, amount: int) -> None:
        """Find the holders that lose for this request and for the next `_decisions_left` ones."""
        self._decisions_left = len(self._holdings) // HOLDERS_PER_DECISION
        # Of two equal holders, the one that asks for more loses, so that they do not evict each other in turn.
        held = {holder: 0} if holder in self._holdings else {}
        for each, holding in self._holdings.items():
            held[each] = holding.total
        held[holder] = held.get(holder, 0) + amount
        ahead = self._decisions_left * min(amount, self.total // max(1, len(self._holding_of)))
        lost = losses(held, self.total + amount - self.limit + ahead, self.limit)
        self._shares = {each: held[each] - lost[each] for each in list(lost)[::-1]}

    def check(self) -> None:
        amounts = [amount for holding in self._holdings.values() for amount in holding.amounts.values()]
        assert (len(amounts), sum(amounts)) == (len(self), self.total), "a shared limit is miscounted"


class FairQueue[Item]:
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

    def standing_of(self, path: Path) -> tuple[int, int]:
        """Return the number of items with a path, and of how many turns that path gets one."""
        branch: Any = self._root
        rivals = 1
        for part in path:
            below = branch.get(part)
            if below is None:
                return 0, rivals * (len(branch) + 1)
            branch, rivals = below, rivals * len(branch)
        return len(branch), rivals

    def first_beside(self, item: Item) -> Item:
        """Return the first item with the path of `item`."""
        branch: Any = self._root
        for part in self._paths[item]:
            branch = branch[part]
        return cast("Item", next(iter(branch)))

    def peek(self) -> Item:
        """Return the item that `popleft` would return."""
        branch: Any = self._root
        part: Any = None
        while branch is not None:
            part = next(iter(branch))
            branch = branch[part]
        return cast("Item", part)

    def skip_while(self, must_wait: Callable[[Item], bool]) -> bool:
        """Let the paths whose first item must wait miss their turn; return whether one is left for `peek`."""
        return self._skip_below(self._root, must_wait)

    def _skip_below(self, branch: Any, must_wait: Callable[[Item], bool]) -> bool:
        for _ in range(len(branch)):
            part = next(iter(branch))
            if branch[part] is None:
                return not must_wait(part)
            if self._skip_below(branch[part], must_wait):
                return True
            branch.move_to_end(part)
        return False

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
