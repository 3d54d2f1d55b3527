"""Watch events: publish the events of applied entries to the gateway, and read older events from the revision history.

The gateway subscribes while it has watchers, and distributes the events to them.

Invariants: without a subscription no events are collected, so that writes cost no more; each message continues where
the last one ended, or its `after` shows the gap, which the gateway reads from the history; at most `EVENT_CREDIT_BYTES`
and one message are unacknowledged; a compaction does not take events that watchers have missed through no fault of
theirs, unless they are not read within `READER_WAIT_MS_MAX`.
"""

from collections.abc import Mapping
from typing import Final

from actors.runtime.scheduler import Share
from protocol.message import LocalMessage
from protocol.messages.gateway_applier import (
    EventsApplied,
    EventsCaughtUp,
    EventsConsumed,
    EventsRead,
    EventsSubscribed,
    ReadEvents,
    SubscribeEvents,
    UnsubscribeEvents,
)
from protocol.types import Incarnation, Millis, Revision
from storage.engine.engine import SLICE_S
from storage.mvcc.compaction import READER_WAIT_MS_MAX
from storage.mvcc.history import HistorySlice, previous_pair, ranges_of, read_history
from storage.mvcc.records import LOG, STUB, WALKED_KEY, trailer
from storage.mvcc.store import MvccStore
from storage.mvcc.values import value_key

EventRequest = SubscribeEvents | UnsubscribeEvents | EventsConsumed | EventsCaughtUp | ReadEvents

EVENT_CREDIT_BYTES: Final = 8 * 1024 * 1024
"""Limit of event bytes that the gateway has not acknowledged. It reads further events from the history."""
EVENT_MESSAGE_BYTES: Final = 512 * 1024
"""Size of one message. The events of one revision are not split, so a message can be larger."""
TURN_BYTES_MAX: Final = 4 * 1024 * 1024
TURN_EVENTS_MAX: Final = 5000
"""Limits of the events that one turn publishes, with the pairs that they replace, so that turns stay short and
messages small. The gateway reads further events in slices."""
READ_SLICES_MAX: Final = 32
"""What a watch stream takes at once (`actors.gateway.core.streams.BURST_BYTES`)."""
_LOG_BYTE: Final = LOG[0]


class EventPublisher:
    """Publishes events to the running gateway."""

    def __init__(self, share: Share) -> None:
        """`share` is the time for watchers that catch up."""
        self._share = share
        self.active = False
        self._incarnation = Incarnation(0)
        self._session = 0
        self._wants_previous = False
        self._is_session_confirmed = False
        """Whether the gateway has received the session's first revision."""
        self._published_revision = 0
        self._lost: tuple[tuple[int, int], ...] = ()
        self._records: list[bytes] = []
        self._previous: list[bytes] = []
        """The pairs that the first of `_records` replace."""
        self._collected_bytes = 0
        self._overflowed = False
        """Whether this turn exceeded `TURN_BYTES_MAX` or `TURN_EVENTS_MAX`."""
        self._unacknowledged_bytes = 0
        self._gap: range | None = None
        """The revisions from the first to the last that was not published, until the gateway has read them."""
        self._gap_blocks_since: Millis | None = None

    def oldest_needed(self, store: MvccStore, now: Millis) -> int:
        """Return the revision beyond which the running compaction must not walk yet."""
        if self._gap is not None and self._gap_blocks_since is None:
            self._gap_blocks_since = now
        elif self._gap_blocks_since is not None and now - self._gap_blocks_since > READER_WAIT_MS_MAX:
            self._close_gap()
        return self._kept_after(store)

    def _kept_after(self, store: MvccStore) -> int:
        """Return the revision after which all events are readable with their previous pairs, for this session."""
        if not self.active or not self._is_session_confirmed or not store.compacting:
            return store.compacted
        needed = self._published_revision if self._gap is None else self._gap.start - 1
        # A snapshot from the leader can lack them.
        walked = store.cursor - (store.engine.get(WALKED_KEY) is None)
        return needed if max(store.finished, walked) <= needed < store.compacted else store.compacted

    def _close_gap(self) -> None:
        self._gap = self._gap_blocks_since = None

    # --- applied entries ---------------------------------------------------------------------------

    def store_opened(self, store: MvccStore) -> None:
        """Collect the events of this store from now on, if a session is active."""
        store.on_commit = self.collect if self.active else None
        self._discard_records()

    def collect(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Collect the events among the `changes` that one entry writes to the engine."""
        if self._overflowed:
            return
        for key, row in changes.items():
            if key[0] == _LOG_BYTE and row is not None:
                record = changes[value_key(key)] if row[0] == STUB else row
                assert record is not None, "a stub is written with its record"
                self._records.append(record)
                self._collected_bytes += len(record)
        self._check_size()

    def collect_previous(self, store: MvccStore) -> None:
        """Read the pairs that the collected events replace, if they are wanted. Raises as `previous_pair`.

        In a large store that takes longer than the entry itself. So it is a part of the entry's step, whose time
        decides the share of the entries and the size of the gateway's batches.
        """
        if self._wants_previous and self._is_complete and self._unacknowledged_bytes < EVENT_CREDIT_BYTES:
            compacted = self._kept_after(store)
            while len(self._previous) < len(self._records):
                self._previous.append(previous_pair(store.engine, self._records[len(self._previous)], compacted))
                self._collected_bytes += len(self._previous[-1])
                self._check_size()

    def _check_size(self) -> None:
        if self._collected_bytes > TURN_BYTES_MAX or len(self._records) > TURN_EVENTS_MAX:
            self._discard_records()
            self._overflowed = True

    @property
    def _is_complete(self) -> bool:
        """Whether the collected events continue those that were published."""
        return bool(self._records) and trailer(self._records[0]).main == self._published_revision + 1

    def publish(self, store: MvccStore) -> list[LocalMessage]:
        """Return the messages to the gateway at the end of a turn."""
        if not self.active:
            return []
        if not self._is_session_confirmed or self._lost != store.lost:
            self._is_session_confirmed, self._lost = True, store.lost
            self._close_gap()
            self._discard_records()
            self._published_revision = store.revision
            return [self._subscribed()]
        if store.revision == self._published_revision:
            self._discard_records()
            return []
        messages: list[LocalMessage] = []
        if self._unacknowledged_bytes < EVENT_CREDIT_BYTES:
            self.collect_previous(store)
            if self._is_complete:
                messages = self._messages(store)
            else:
                first = self._published_revision + 1 if self._gap is None else self._gap.start
                self._gap = range(first, store.revision + 1)
                messages = [self._applied(store.revision, store.revision, [], [])]
        self._discard_records()
        return messages

    def skip(self, store: MvccStore) -> list[LocalMessage]:
        """Confirm the session anew, as after a bug, so that the gateway reads what it has missed from the history."""
        self._is_session_confirmed = False
        self._unacknowledged_bytes = 0
        return self.publish(store)

    def _messages(self, store: MvccStore) -> list[LocalMessage]:
        """Return the collected events in messages that end between two revisions."""
        records, previous, size = self._records, self._previous, self._collected_bytes
        messages: list[LocalMessage] = []
        start = 0
        if size > EVENT_MESSAGE_BYTES:
            size = 0
            for position, record in enumerate(records):
                main = trailer(record).main
                if size > EVENT_MESSAGE_BYTES and main > trailer(records[position - 1]).main:
                    pairs = previous[start:position]
                    messages.append(self._applied(self._published_revision, main - 1, records[start:position], pairs))
                    start, size = position, 0
                size += len(record) + (len(previous[position]) if previous else 0)
        messages.append(self._applied(self._published_revision, store.revision, records[start:], previous[start:]))
        return messages

    def _applied(self, after: int, through: int, records: list[bytes], previous: list[bytes]) -> EventsApplied:
        self._unacknowledged_bytes += sum(map(len, records)) + sum(map(len, previous))
        self._published_revision = through
        return EventsApplied.make(
            session=self._session,
            after=Revision(after),
            through=Revision(through),
            records=tuple(records),
            previous=tuple(previous),
        )

    def _subscribed(self) -> EventsSubscribed:
        revision = Revision(self._published_revision)
        return EventsSubscribed(
            session=self._session, previous=self._wants_previous, revision=revision, lost=self._lost
        )

    def _discard_records(self) -> None:
        self._records, self._previous = [], []
        self._collected_bytes = 0
        self._overflowed = False

    # --- requests of the gateway -------------------------------------------------------------------

    def handle(self, message: EventRequest, store: MvccStore | None) -> list[LocalMessage]:
        """Return the answers to the gateway."""
        if isinstance(message, SubscribeEvents):
            return self.follow(message, store)
        if isinstance(message, ReadEvents):
            return [self.read(message, store)]
        if message.session != self._session:
            return []
        if isinstance(message, EventsConsumed):
            self._unacknowledged_bytes = max(0, self._unacknowledged_bytes - message.size)
        elif isinstance(message, UnsubscribeEvents):
            self.stop(store)
        elif self._gap is not None and message.revision + 1 >= self._gap.stop:
            self._close_gap()
        return []

    def follow(self, message: SubscribeEvents, store: MvccStore | None) -> list[LocalMessage]:
        """Start a session, or change whether its events include previous pairs."""
        if self.active and (message.incarnation, message.session) == (self._incarnation, self._session):
            try:
                messages = self.publish(store) if store is not None else []
            finally:
                self._wants_previous = message.previous
            return [*messages, self._subscribed()] if self._is_session_confirmed else messages
        self.active = True
        self._incarnation = message.incarnation
        self._session = message.session
        self._wants_previous = message.previous
        self._is_session_confirmed = False
        self._unacknowledged_bytes = 0
        if store is None:
            return []
        self.store_opened(store)
        return self.publish(store)

    def gateway_started(self, incarnation: Incarnation, store: MvccStore | None) -> None:
        if incarnation != self._incarnation:
            self.stop(store)

    def stop(self, store: MvccStore | None) -> None:
        self.active = False
        self._discard_records()
        if store is not None:
            store.on_commit = None

    def read(self, message: ReadEvents, store: MvccStore | None) -> EventsRead:
        """Return a part of the history. It ends at the published revision, where live events continue."""
        if store is None:
            return _read(message, HistorySlice([], [], message.main, message.sub), 0, 0)
        kept_after = self._kept_after(store)
        kept_from = min(kept_after + 1, store.compacted)
        if message.main < kept_from:
            return _read(message, HistorySlice([], [], message.main, message.sub), store.compacted, kept_from)
        through = self._published_revision if self.active and self._is_session_confirmed else store.revision
        ranges, begin = ranges_of(message.ranges), (message.main, message.sub)
        slices = min(1 + int(self._share.take_s() / SLICE_S), READ_SLICES_MAX)
        found = read_history(store.engine, ranges, begin, through, kept_after, previous=message.previous, slices=slices)
        self._share.note(is_behind=found.next_main <= through)
        return _read(message, found, store.compacted, kept_from)


def _read(request: ReadEvents, found: HistorySlice, compacted: int, kept_from: int) -> EventsRead:
    return EventsRead.make(
        read_number=request.read_number,
        records=tuple(found.records),
        previous=tuple(found.previous),
        next_main=Revision(found.next_main),
        next_sub=found.next_sub,
        compacted=Revision(compacted),
        kept_from=Revision(kept_from),
    )
