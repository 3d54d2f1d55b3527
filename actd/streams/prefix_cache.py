"""A local copy of all keys with a prefix, kept up to date by a watch. No IO.

Lists the prefix at one revision and watches from the next one. Lists again if the watch falls behind a compaction.

Invariants: `pairs` is the state of the prefix at `revision`. `revision` never decreases.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Final

from actd import calls
from actd.calls import Key
from actd.connection.connection_state import Session
from actd.errors import ActdError, WatchCompacted
from actd.results import KeyValue, RangeResult
from actd.streams.watch_events_and_resume import WATCH_METHOD, WatchQueue, prefix_range
from protocol.errors import ErrorCode

PAGE_KEYS: Final = 1000
PAGE_TIMEOUT_S: Final = 30.0


class CacheState:
    """The pairs of a prefix. Call the methods on the thread that owns the session."""

    method = WATCH_METHOD
    requires_leader = True

    def __init__(
        self, prefix: Key, clock: Callable[[], float], lock: AbstractContextManager[object], changed: Callable[[], None]
    ) -> None:
        """`lock` is held while the attributes change. `changed` is called with the lock held."""
        self.pairs: dict[bytes, KeyValue] = {}
        self.revision = 0
        """0: the first listing is not complete."""
        self.changes = 0
        """How often `pairs` has changed; the first listing counts."""
        self.error: ActdError | None = None
        """The error that ended the updates."""
        self._key, self._end = prefix_range(prefix)
        self._clock = clock
        self._lock = lock
        self._changed = changed
        self._session: Session | None = None
        self._listed: dict[bytes, KeyValue] = {}
        self._listed_revision = 0
        self._queue: WatchQueue | None = None
        self._closed = False

    def start(self, session: Session) -> None:
        """List the prefix, then watch it."""
        self._session = session
        self._list()

    def close(self, session: Session) -> None:
        """Stop the updates."""
        self._closed = True
        session.streams.remove(self)

    def _list(self) -> None:
        self._listed = {}
        self._listed_revision = 0
        self._page(self._key)

    def _page(self, key: bytes) -> None:
        if self._closed or self._session is None:
            return
        call = calls.range_(key, self._end, limit=PAGE_KEYS, revision=self._listed_revision)
        self._session.add(call, self._clock() + PAGE_TIMEOUT_S, self._on_page)

    def _on_page(self, result: RangeResult | None, error: ActdError | None) -> None:
        if self._closed:
            return
        if error is not None:
            if error.retryable or error.code == ErrorCode.COMPACTED:
                self._list()
            else:
                self._fail(error)
            return
        assert result is not None, "a response has a result or an error"
        self._listed_revision = self._listed_revision or result.revision
        self._listed.update((pair.key, pair) for pair in result.pairs)
        if result.more:
            self._page(result.pairs[-1].key + b"\0")
            return
        with self._lock:
            self.pairs = self._listed
            self.changes += 1
            self.revision = max(self.revision, self._listed_revision)
            self._changed()
        self._queue = WatchQueue(self._key, self._end, start_revision=self._listed_revision + 1)
        assert self._session is not None, "`start` has set the session"
        self._session.streams.add(self)

    def _fail(self, error: ActdError) -> None:
        with self._lock:
            self.error = error
            self._changed()

    # --- methods of `StreamHandler` ---------------------------------------------------------------

    def opening(self) -> tuple[bytes, ...]:
        """See `actd.connection.open_streams_and_reopening.StreamHandler`."""
        assert self._queue is not None, "the watch starts after the listing"
        return self._queue.opening()

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """Apply the events to the pairs."""
        queue, session = self._queue, self._session
        assert queue is not None, "the watch starts after the listing"
        assert session is not None, "the watch starts after the listing"
        queue.on_messages(messages)
        with self._lock:
            self.changes += bool(queue.items)
            for event, _, _ in queue.items:
                if event.kind == "put":
                    self.pairs[event.key] = event.pair
                else:
                    self.pairs.pop(event.key, None)
            self.revision = max(self.revision, queue.revision)
            self._changed()
        queue.items.clear()
        session.streams.report_consumed(self, sum(map(len, messages)), queue.epoch)
        if queue.error is not None:
            session.streams.remove(self)
            if isinstance(queue.error, WatchCompacted):
                self._list()
            else:
                self._fail(queue.error)

    def on_end(self, error: ActdError | None) -> bool:
        """Continue at another endpoint, unless the error is permanent."""
        assert self._queue is not None, "the watch starts after the listing"
        again = self._queue.on_end(error)
        if not again and error is not None:
            self._fail(error)
        return again
