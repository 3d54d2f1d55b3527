"""When the applier does bulk work, and how much of it in one turn.

All bulk work is cut into slices (`storage.engine.engine.SliceBudget`), and one rule covers every kind: requests come
first, and a turn has one slice, of each kind in turn. Upkeep, for which no reader waits, also rests between its slices
while there are requests, because all members do it at the same moment, and it would take their cores.

If no turn is free of requests, every second one has slices for as long as its entries took, or a long read would
starve. Writes make the work of a compaction, so no share of the time is enough for every store: a kind that is behind
the writes does not rest, and gets a multiple of that time. So a request waits for one slice, or in proportion to
the writes that it has to wait for anyway.
Invariant: a kind that has work gets a slice after a bounded number of turns, however many requests arrive.
"""

from collections.abc import Callable
from typing import Final

from actors.runtime.actor import earlier
from actors.runtime.effects import Effect
from protocol.types import Millis
from storage.engine.engine import SLICE_S
from storage.mvcc.store import MvccStore

BUSY_MS: Final = 20
"""Upkeep rests only within this time after a request."""
UPKEEP_PERIOD_FACTOR: Final = 4
"""It then begins a slice after this many times the duration of the last one."""
BEHIND_FACTOR: Final = 8
"""Work that is behind the writes gets up to this many times the time that they have taken."""
TURN_S_MAX: Final = 0.02
"""Limit for the slices of one turn, unless work is behind: an overloaded member has too few turns for it."""
BEHIND_EXTRA_S_MAX: Final = 0.1
"""Then they take at most so much longer than the turn's entries, or one large entry would stop requests for seconds."""
REST_MS_MAX: Final = 100
WATCHER_SLICES_MAX: Final = 32
"""What a watch stream takes at once (`actors.gateway.core.streams.BURST_BYTES`)."""


class BulkWork:
    """One kind of bulk work."""

    def __init__(
        self,
        has_work: Callable[[MvccStore], bool],
        run_slice: Callable[[MvccStore], list[Effect]],
        *,
        is_upkeep: bool,
        is_behind: Callable[[MvccStore], bool] = lambda _store: False,
    ) -> None:
        self.has_work = has_work
        self.run_slice = run_slice
        self.is_upkeep = is_upkeep
        self.is_behind = is_behind
        self.due = Millis(0)


class Pace:
    """The turns of the kinds of bulk work."""

    def __init__(self, kinds: list[BulkWork]) -> None:
        self._kinds = kinds
        """The one whose turn is next comes first."""
        self._has_answers = False
        """Whether this turn has served requests. Their answers leave only at its end."""
        self._has_given_way = False
        self._applied_s = 0.0
        self._watcher_credit_s = 0.0
        """What the entries of the last turn with any have taken, until a watcher has read."""
        self._busy_until = Millis(0)

    def served(self, now: Millis, applied_s: float) -> None:
        """Note that this turn has served requests, and has spent `applied_s` on applying entries."""
        self._has_answers = True
        self._applied_s += applied_s
        self._watcher_credit_s = self._applied_s or self._watcher_credit_s
        self._busy_until = Millis(now + BUSY_MS)

    def take_watcher_slices(self) -> int:
        """Return how many slices a watcher that is behind can read now.

        The gateway asks for one read after the other, so with a fixed size it would never catch up with busy writers.
        """
        applied_s, self._watcher_credit_s = self._watcher_credit_s, 0.0
        return min(1 + int(BEHIND_FACTOR * applied_s / SLICE_S), WATCHER_SLICES_MAX)

    def end_turn(self) -> None:
        self._has_answers, self._applied_s = False, 0.0

    def deadline(self, store: MvccStore, now: Millis) -> Millis | None:
        """Return when the next slice is due, or None if there is no work."""
        due: Millis | None = None
        for kind in self._kinds:
            if kind.has_work(store):
                due = earlier(due, now if kind.is_behind(store) else max(now, kind.due))
        return due

    def run(self, store: MvccStore, now: Millis, effects: list[Effect]) -> None:
        """Run the slices of this turn, and add their effects to `effects`."""
        self._has_given_way = self._has_answers and not self._has_given_way
        if self._has_given_way:
            return
        turn_began = began = store.clock()
        while (kind := self._next_kind(store, now)) is not None:
            effects += kind.run_slice(store)
            ended = store.clock()
            rests = kind.is_upkeep and now < self._busy_until
            rest_ms = min(int(UPKEEP_PERIOD_FACTOR * 1000 * (ended - began)), REST_MS_MAX) if rests else 0
            kind.due = Millis(now + rest_ms)
            if ended - turn_began >= self._slices_s(store):
                return
            began = ended

    def _slices_s(self, store: MvccStore) -> float:
        """Return the time after which this turn begins no further slice."""
        for kind in self._kinds:
            if kind.is_behind(store) and kind.has_work(store):
                return min(BEHIND_FACTOR * self._applied_s, self._applied_s + BEHIND_EXTRA_S_MAX)
        return min(self._applied_s, TURN_S_MAX)

    def _next_kind(self, store: MvccStore, now: Millis) -> BulkWork | None:
        for position, kind in enumerate(self._kinds):
            if (now >= kind.due or kind.is_behind(store)) and kind.has_work(store):
                self._kinds.append(self._kinds.pop(position))
                return kind
        return None
