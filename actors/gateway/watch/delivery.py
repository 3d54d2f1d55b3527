"""The events of some revisions, prepared for many watchers.

Watchers times events can be billions, so nothing here is done for each pair. The keys are sorted once; a range is then
a part of them, and watchers with the same part and options share their responses.
Invariant: past `ENCODED_COST_MAX`, only clients that have used less than an equal share of it get new responses.
"""

from typing import Final

from actors.gateway.sharing.holder import Path
from actors.gateway.watch.watch_responses import Chunk, Event, split_events
from storage.mvcc.record_format import record_key

ENCODED_COST_MAX: Final = 100_000
"""Events that are encoded for all watchers together; the other watchers read them from the log later."""
BYTES_PER_COST: Final = 512
"""Copying this many bytes counts as one event."""


class Delivery:
    """Makes the responses for the events of one delivery."""

    def __init__(self, events: list[Event], through: int) -> None:
        """`events` are in their order and not empty; after them a watcher has all revisions up to `through`."""
        self.first = events[0].main
        self.through = through
        self.cost = 0
        """The work of `chunks` so far, in events."""
        self._events = events
        self._positions: dict[bytes, list[int]] = {}
        for position, event in enumerate(events):
            self._positions.setdefault(record_key(event.record), []).append(position)
        self.keys = sorted(self._positions)
        self._chunks: dict[tuple[int, int, int, int], list[Chunk]] = {}
        self._cost_of: dict[Path, int] = {}

    def events_of(self, low: int, high: int) -> list[Event]:
        """Return the events of `keys[low:high]` in their order."""
        positions = sorted([position for key in self.keys[low:high] for position in self._positions[key]])
        return [self._events[position] for position in positions]

    def chunks(self, low: int, high: int, variant: int, start: int, group: Path) -> list[Chunk] | None:
        """Return the responses for `keys[low:high]` from revision `start` on; None if `group` has used its share."""
        wanted = (low, high, variant, max(start, self.first))
        chunks = self._chunks.get(wanted)
        if chunks is not None:
            return chunks
        used = self._cost_of.setdefault(group, 0)
        if self.cost > ENCODED_COST_MAX and used > ENCODED_COST_MAX // len(self._cost_of):
            return None
        events = self.events_of(low, high)
        chunks = self._chunks[wanted] = split_events(
            [event for event in events if event.main >= start], variant, self.through
        )
        cost = len(events) + sum([len(chunk.payload) for chunk in chunks]) // BYTES_PER_COST
        self._cost_of[group] = used + cost
        self.cost += cost
        return chunks
