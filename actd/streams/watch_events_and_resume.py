"""The events and the position of one watch, for the blocking and the asyncio client. No IO.

Invariants: events come in the order of their revisions, each once, also after a failover. The watch resumes at the
first revision that was not received completely. No event follows an error.
"""

from typing import Any, Final, Literal

from actd.calls import Key, as_bytes, protobuf
from actd.calls.call import WATCH_METHOD
from actd.errors import RequestRefused, WatchCompacted
from actd.results import KeyValue, WatchEvent
from actd.streams.received_queue import ReceiveQueue
from protocol.varint import varint

FILTERS: Final = {"put": 0, "delete": 1}
Filter = Literal["put", "delete"]


class WatchQueue(ReceiveQueue[WatchEvent]):
    """The events of one watch."""

    method = WATCH_METHOD

    def __init__(
        self,
        key: Key,
        range_end: Key = b"",
        *,
        start_revision: int = 0,
        prev_kv: bool = False,
        without: Filter | None = None,
    ) -> None:
        super().__init__()
        self.started = False
        """Whether the server has confirmed the watch: no later event is missed."""
        self.revision = 0
        """All events up to this revision are in `items` or were consumed."""
        self._next = start_revision
        self._range = protobuf.blob(1, as_bytes(key)) + protobuf.blob(2, as_bytes(range_end))
        self._options = protobuf.integer(4, 1) + protobuf.integer(6, prev_kv) + protobuf.integer(8, 1)
        self._fragments: list[WatchEvent] = []
        """The events of a large revision until its last part arrives. Without fragments it could exceed a message."""
        if without is not None:
            self._options += varint(5 << 3) + varint(FILTERS[without])

    def _request(self) -> bytes:
        self._fragments = []
        return protobuf.message(1, self._range + protobuf.integer(3, self._next) + self._options)

    def _on_message(self, message: bytes) -> None:
        fields = protobuf.decode(protobuf.WATCH, message)
        revision = fields.get("header", {}).get("revision", 0)
        if fields.get("canceled"):
            compacted = fields.get("compact_revision", 0)
            reason = fields.get("cancel_reason") or "the watch was canceled"
            self.error = WatchCompacted(compacted) if compacted else RequestRefused(reason)
            return
        if fields.get("created"):
            self.started = True
            if not self._next:
                self._next = revision + 1
                self.revision = revision
            self._add((), len(message))
            return
        self._fragments += self._events(fields)
        if fields.get("fragment"):
            self._add((), len(message))
            return
        events, self._fragments = self._fragments, []
        self._add(events, len(message))
        # A response contains complete revisions, and its header is not ahead of the events sent to this watch.
        self._next = max(self._next, revision + 1)
        self.revision = self._next - 1

    def _events(self, fields: dict[str, Any]) -> list[WatchEvent]:
        events = []
        for event in fields.get("events", ()):
            pair = KeyValue(**event.get("pair", {}))
            if pair.mod_revision >= self._next:
                previous = KeyValue(**event["previous"]) if "previous" in event else None
                kind: Filter = "delete" if event.get("kind") else "put"
                events.append(WatchEvent(kind=kind, pair=pair, previous=previous))
        return events
