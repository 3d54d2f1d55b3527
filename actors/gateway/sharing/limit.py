"""A limit that all clients share: at the limit, the largest holder loses (`holder.losses`).

Invariants: the items together stay within the limit; below the limit nothing is refused or evicted.
"""

from collections.abc import Callable
from typing import Final, Generic, TypeVar

from actors.gateway.sharing.holder import NODE, Holder, losses

Item = TypeVar("Item")
HOLDERS_PER_DECISION: Final = 32
"""A comparison of all holders is used for one decision for each this many holders, so its cost for each is constant."""


class _Holding(Generic[Item]):
    """The items of one holder with their amounts, oldest first."""

    __slots__ = ("amounts", "holder", "total")

    def __init__(self, holder: Holder) -> None:
        self.holder = holder
        self.amounts: dict[Item, int] = {}
        self.total = 0


class SharedLimit(Generic[Item]):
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
        """Return the holder of an item that is counted."""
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
        """Assert that the counters are right."""
        amounts = [amount for holding in self._holdings.values() for amount in holding.amounts.values()]
        assert (len(amounts), sum(amounts)) == (len(self), self.total), "a shared limit is miscounted"
