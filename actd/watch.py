"""The events of a watch, as iterators for the blocking and the asyncio client.

Invariants: events come in the order of their revisions, each once, also after a failover. The watch resumes at the
first revision that was not received completely. No event follows an error.
"""

from datetime import datetime
from typing import Any, Final, Literal

from actd import protobuf
from actd._driver import Driver, run, timed_out
from actd._streams import AsyncReader, BlockingReader, Reader, ReceiveQueue
from actd.calls import Key, as_bytes, as_choice, as_int, describe_range, revision_at
from actd.errors import ActdError, RequestRefused, Unavailable, WatchCompacted, code_of_text, error_of
from actd.moments import Moment
from actd.results import KeyValue, WatchEvent
from protocol import rpcs
from protocol.errors import ErrorCode
from protocol.varint import varint

FILTERS: Final = {"put": 0, "delete": 1}
Filter = Literal["put", "delete"]


def _refusal(reason: str, reader: str, subject: str) -> ActdError:
    code = code_of_text(reason)
    reason += f" for {reader}: a watch of {subject}" * (code == ErrorCode.PERMISSION_DENIED)
    return error_of(code, reason.rpartition(" desc = ")[2]) if code else RequestRefused(reason)


class WatchQueue(ReceiveQueue[WatchEvent]):
    """The events of one watch."""

    method = rpcs.WATCH

    def __init__(
        self,
        key: Key,
        range_end: Key = b"",
        *,
        start_revision: Moment = 0,
        prev_kv: bool = False,
        without: Filter | None = None,
        fragment: bool = True,
    ) -> None:
        super().__init__()
        self.started = False
        """Whether the server has confirmed the watch: no later event is missed."""
        self.revision = 0
        """All events up to this revision are in `items` or were consumed."""
        self.start_time = start_revision if isinstance(start_revision, datetime) else None
        """The stream is not opened until `start_after` has replaced this by a revision."""
        self._next = 0 if isinstance(start_revision, datetime) else as_int(start_revision, "start_revision")
        key, range_end = as_bytes(key), as_bytes(range_end, "range_end")
        self.subject = describe_range(key, range_end)
        self._range = protobuf.blob(1, key) + protobuf.blob(2, range_end)
        self._options = protobuf.integer(4, 1) + protobuf.integer(6, prev_kv) + protobuf.integer(8, fragment)
        self._fragments: list[WatchEvent] = []
        """The events of a large revision until its last part arrives. Without fragments it could exceed a message."""
        if without is not None:
            self._options += varint(5 << 3) + varint(as_choice(without, FILTERS, "without"))

    def start_after(self, revision: int) -> None:
        """Begin with the revision after this one."""
        self._next, self.start_time = revision + 1, None

    def _request(self) -> bytes:
        self._fragments = []
        return protobuf.message(1, self._range + protobuf.integer(3, self._next) + self._options)

    def _on_message(self, message: bytes) -> None:
        fields = protobuf.decode(protobuf.WATCH, message)
        revision = fields.get("header", {}).get("revision", 0)
        if fields.get("canceled"):
            compacted = fields.get("compact_revision", 0)
            reason = fields.get("cancel_reason") or "the watch was canceled"
            self.error = WatchCompacted(compacted) if compacted else _refusal(reason, self.reader, self.subject)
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
        # A response contains complete revisions. While etcd sends history, its header is ahead of the events.
        if events or "events" not in fields:
            self._next = max(self._next, (events[-1].revision if events else revision) + 1)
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


class _Watch(Reader[WatchEvent]):
    """A watch of either kind of client."""

    _queue: WatchQueue

    def _open(self) -> None:
        if self._queue.start_time is None:
            super()._open()

    async def _open_at_time(self, timeout_s: float | None) -> None:
        if self._queue.start_time is not None:
            revision = await self._driver.call(revision_at(self._queue.start_time, timeout_s=timeout_s))
            if self._queue.start_time is not None and not self._closed:  # another task may have come between
                self._queue.start_after(revision)
                self._open()

    async def _next(self) -> WatchEvent | None:
        await self._open_at_time(None)
        return await super()._next()

    async def _start(self, timeout_s: float | None) -> None:
        await self._open_at_time(timeout_s)
        if not await self._wait(lambda: self._queue.started, timeout_s):
            await self._exit()
            raise timed_out(self._driver, "the watch did not start in time")
        if isinstance(self._queue.error, Unavailable):
            raise self._queue.error

    @property
    def revision(self) -> int:
        """All events up to this revision were returned or are queued."""
        with self._changed:
            return self._queue.revision


class Watch(_Watch, BlockingReader[WatchEvent]):
    """An iterator over events. After a failure it resumes without a gap or a repetition.

    Iterating raises `WatchCompacted` if events to deliver are compacted, and `ClientClosed` if the client is closed. It
    ends after `close`. Only one thread may iterate; any thread may call `close`.
    """

    def __init__(self, driver: Driver, queue: WatchQueue, start_timeout_s: float | None) -> None:
        super().__init__(driver, queue)
        run(self._start(driver.timeout_s if start_timeout_s is None else start_timeout_s))

    def next(self, timeout_s: float | None) -> WatchEvent | None:
        """Return the next event, or None after `timeout_s` or `close`."""
        run(self._wait(lambda: self._queue.items, timeout_s))
        return self._pop()


class AsyncWatch(_Watch, AsyncReader[WatchEvent]):
    """`Watch` for `async for`."""

    def __init__(self, driver: Driver, queue: WatchQueue, start_timeout_s: float | None) -> None:
        super().__init__(driver, queue)
        self._start_timeout_s = start_timeout_s

    async def started(self) -> None:
        """Return once the watch has started, so that later events are not missed. Raise its error if it has failed."""
        await self._start(self._start_timeout_s)
        if self._queue.error is not None:
            raise self._queue.error

    async def _enter(self) -> None:
        await self.started()
