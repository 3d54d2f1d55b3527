"""The events of some revisions, prepared for many watchers.

Watchers times events can be billions, so nothing here is done for each pair. The keys are sorted once; a range is then
a part of them, and watchers with the same part and options share their responses.

The events of a `LargeRevision` are too many for the memory, such as a deletion of a gigabyte with `prev_kv`. A watcher
must get a revision as one response, whose length comes first. So the events are encoded into a spool while their slices
arrive, once for all watchers with the same range and options.

Invariant: past `ENCODED_COST_MAX`, only clients that have used less than an equal share of it get new responses.
"""

from array import array
from typing import Final

from actors.gateway.core.sharing import Holder, Path
from actors.gateway.core.spools import ClientSpools
from actors.gateway.services.watch.responses import Chunk, Event, split_events
from protocol.errors import ClientError, ErrorCode
from storage.key_ranges import KeyRanges
from storage.mvcc.records import record_key
from storage.spool import Spool

ENCODED_COST_MAX: Final = 100_000
"""Events that are encoded for all watchers together; the other watchers read them from the log later."""
BYTES_PER_COST: Final = 512
"""Copying this many bytes counts as one event."""

RESPONSES_MAX: Final = 8
"""Different responses of one pass over the revision. Each can be as large as the store."""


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


class Response[Watcher]:
    """The response for the watchers of one range with the same options."""

    def __init__(self) -> None:
        self.watchers: list[Watcher] = []
        self.spool: Spool | None = None
        self.ends = array("Q")
        self.needs_another_pass = False
        self.failure = ErrorCode.OK


class LargeRevision[Watcher]:
    """Collects the responses for revision `main`."""

    def __init__(self, main: int, spools: ClientSpools) -> None:
        self.main = main
        self.responses: list[Response[Watcher]] = []
        self._spools = spools
        self._index: KeyRanges[dict[int, Response[Watcher]]] = KeyRanges()
        """The responses by range and variant."""
        self._begun = 0

    def add_watcher(self, watcher: Watcher, key: bytes, end: bytes | None, variant: int) -> None:
        """Make a response for `watcher`, before the first events."""
        variants = self._index.get(key, end)
        if variants is None:
            variants = {}
            self._index.add(key, end, variants)
        if variant not in variants:
            variants[variant] = Response()
            self.responses.append(variants[variant])
        variants[variant].watchers.append(watcher)

    def add_events(self, events: list[Event]) -> None:
        """Append the next events of the revision to the responses that they belong to."""
        if not events:
            return
        delivery = Delivery(events, self.main)
        for variants, low, high in self._index.match(delivery.keys):
            for variant, response in variants.items():
                if response.spool is None and self._begun >= RESPONSES_MAX:
                    response.needs_another_pass = True
                elif not response.failure:
                    self._append(response, [event.field(variant) for event in delivery.events_of(low, high)])

    def _append(self, response: Response[Watcher], fields: list[bytes]) -> None:
        if response.spool is None:
            response.spool = self._spools.new_spool()
            self._begun += 1
        try:
            for field in filter(None, fields):
                response.spool.write(field)
                response.ends.append(response.spool.size)
        except ClientError as error:
            response.failure = error.code
            response.spool.discard()

    def chunk(self, response: Response[Watcher], holder: Holder) -> Chunk | None:
        """Return the complete response, which counts for `holder`; None if it has no events.

        Raises:
            ClientError: the disk or the limit of spools has no room for it.
        """
        if response.failure:
            raise ClientError(response.failure)
        if response.spool is None or not response.ends:
            return None
        payload = response.spool.body()
        self._spools.admit(holder, payload)
        return Chunk(self.main, self.main, response.ends, payload)
