"""The events of one revision that are too many for the memory, such as a deletion of a gigabyte with `prev_kv`.

A watcher must get a revision as one response, whose length comes first. So the events are encoded into a spool while
their slices arrive, once for all watchers with the same range and options.
"""

from array import array
from typing import Final, Generic, TypeVar

from actors.gateway.sharing.holder import Holder
from actors.gateway.sharing.spools import ClientSpools
from actors.gateway.watch.delivery import Delivery
from actors.gateway.watch.watch_responses import Chunk, Event
from protocol.errors import ClientError, ErrorCode
from storage.key_range_index import KeyRanges
from storage.spool import Spool

RESPONSES_MAX: Final = 8
"""Different responses of one pass over the revision. Each can be as large as the store."""

Watcher = TypeVar("Watcher")


class Response(Generic[Watcher]):
    """The response for the watchers of one range with the same options."""

    def __init__(self) -> None:
        self.watchers: list[Watcher] = []
        self.spool: Spool | None = None
        self.ends = array("Q")
        self.needs_another_pass = False
        self.failure = ErrorCode.OK


class LargeRevision(Generic[Watcher]):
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
