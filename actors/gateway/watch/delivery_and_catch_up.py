"""The watchers of a gateway. Synced ones get new events from the applier, the others read them from the event log.

A watcher is a cursor: `next` is the first revision whose events it has not received. A SYNCED watcher gets each event
that the applier publishes; its `next` matters only for a start in the future. When its stream is not writable, the
watcher is BEHIND. When the stream is writable again, or after unpublished events, it is QUEUED. Then a job reads the
log in slices for up to `JOB_WATCHERS_MAX` watchers (READING) until they are synced. One job runs at a time. It starts
at the cursor of the watcher that has waited longest, and takes others with the same or a later cursor.

Invariants:
* a watcher gets the events of each revision together, in order, once, without gaps, or is cancelled as compacted;
* a watcher gets no event before its `next`, and none after `live` counts as delivered;
* a slice has only revisions that were published before it, so a watcher that has read all slices is synced.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Final, NamedTuple, Protocol

from actors.gateway.open_streams import Stream
from actors.gateway.watch.watch_responses import VARIANT, WITH_PREVIOUS, Chunk, Event, split_events, watch_id_field
from protocol.message import LocalMessage
from protocol.messages.event_subscription import (
    EventsApplied,
    EventsConsumed,
    EventsRead,
    EventsSubscribed,
    EventsUnreadable,
    ReadEvents,
    SubscribeEvents,
    UnsubscribeEvents,
)
from protocol.types import Incarnation, Revision
from storage.key_range_index import KeyRanges
from storage.mvcc.record_format import record_key

JOB_WATCHERS_MAX: Final = 512
"""Limit of watchers in one job."""
JOB_SKIPPED_MAX: Final = 4096
"""Limit of queued watchers that do not fit into a job, after which the search for more ends."""
JOB_RANGE_BYTES_MAX: Final = 256 * 1024
"""Limit of the keys' bytes in a request for a slice, for more than one watcher."""
CONSUMED_STEP_BYTES: Final = 1024 * 1024
"""The gateway acknowledges published events to the applier in steps of this size."""


class WatcherState(Enum):
    """The source of a watcher's next events."""

    SYNCED = "synced"
    """The applier publishes them."""
    BEHIND = "behind"
    """None until the stream is writable."""
    QUEUED = "queued"
    """The log, in a later job."""
    READING = "reading"
    """The log, in the current job."""
    GONE = "gone"
    """None: the watcher is removed."""


class Owner(Protocol):
    """The stream a watcher belongs to."""

    stream: Stream
    behind: "dict[Watcher, None]"
    """Its watchers that wait until the stream is writable."""

    def send_events(self, watcher: "Watcher", chunk: Chunk) -> None:
        """Send events."""
        ...

    def cancel_compacted(self, watcher: "Watcher", compacted: int) -> None:
        """Cancel a watcher whose next events are compacted."""
        ...

    def cancel_failed(self, watcher: "Watcher") -> None:
        """Cancel a watcher whose next events cannot be read because of a bug."""
        ...

    def resume(self) -> None:
        """Continue after `WatchHub.ready` returned False."""
        ...

    def on_progress(self) -> None:
        """Handle that watchers may have become up to date, after `subscribe_progress`."""
        ...


class Watcher:
    """The cursor of one watcher."""

    __slots__ = ("end", "flags", "group", "id_field", "key", "lost_at", "next", "owner", "state", "watch_id")

    def __init__(self, owner: Owner, watch_id: int, key: bytes, end: bytes | None, flags: int) -> None:
        self.owner = owner
        self.watch_id = watch_id
        self.id_field = watch_id_field(watch_id)
        """The watch id as an encoded field."""
        self.key = key
        self.end = end
        """b"" for a single key, None for all keys from `key` on."""
        self.flags = flags
        self.next = 0
        self.lost_at: int | None = None
        """The value of `next` when an applier ended while it read for this watcher."""
        self.state = WatcherState.SYNCED
        self.group: dict[Watcher, None]
        """All watchers of the same range."""


class _Job(NamedTuple):
    """A request for the next slice of the log, and the watchers that read it."""

    read_number: int
    watchers: list[Watcher]
    main: int
    sub: int
    incomplete_revision: list[Event]
    """Events of a revision whose other events are in the next slice."""


class _Readers:
    """The watchers of one range in a job, and their events in a slice."""

    __slots__ = ("events", "watchers")

    def __init__(self, first: Watcher) -> None:
        self.watchers = [first]
        self.events: list[Event] = []


class WatchHub:
    """The watchers of one gateway."""

    def __init__(self, incarnation: Incarnation, revision: Callable[[], int], max_watchers: int) -> None:
        """`revision` returns the newest revision that a client of this gateway has seen."""
        self.live = 0
        """All events up to this revision are published to this hub, or must be read from the log."""
        self.watchers = 0
        self.max_watchers = max_watchers
        self.outbox: list[LocalMessage] = []
        self.delivered = 0
        """The number of sent events, counted for each watcher, for the metrics."""
        self._incarnation = incarnation
        self._revision = revision
        self._index: KeyRanges[dict[Watcher, None]] = KeyRanges()
        self._session = 0
        self._requested_previous: bool | None = None
        """Whether the applier was asked to publish replaced pairs, too; None without a session."""
        self._confirmed_previous: bool | None = None
        """The same as the applier has confirmed it; None before the first confirmation."""
        self._with_previous = 0
        """The number of watchers with `prev_kv`."""
        self._unreported_bytes = 0
        self._waiting: dict[Owner, None] = {}
        """Streams whose requests wait for the applier's confirmation."""
        self._pending: dict[Owner, None] = {}
        """Streams to call with `on_progress`."""
        self._slow: set[Watcher] = set()
        """The watchers that are not synced, so that a request for metrics does not look at all watchers."""
        self._queue: deque[Watcher] = deque()
        self._suspects: deque[Watcher] = deque()
        """The watchers of a job that failed. Each reads its next slice alone, so that a bug ends only those it hits."""
        self._job: _Job | None = None
        self._last_read_number = 0
        self._stalled = False
        """Whether the last slice was empty, so that the next job waits for new events."""

    # --- for streams -------------------------------------------------------------------------------

    @property
    def current(self) -> int:
        """The revision after which a watcher without a start revision begins."""
        return max(self.live, self._revision())

    @property
    def slow(self) -> int:
        """The number of watchers that are not synced."""
        return len(self._slow)

    def all_watchers(self) -> Iterator[Watcher]:
        """Yield all watchers."""
        for group in self._index.values():
            yield from group

    @property
    def reading(self) -> list[Watcher]:
        """The watchers of the current job."""
        return [] if self._job is None else self._job.watchers

    def streams_of(self, watchers: list[Watcher] | None) -> list[Stream]:
        """Return the streams of `watchers`; for None, all streams that watch or wait for this hub."""
        if watchers is not None:
            return [watcher.owner.stream for watcher in watchers]
        owners = [watcher.owner for watcher in self.all_watchers()] + [*self._waiting, *self._pending]
        return [owner.stream for owner in owners]

    def lag(self, watcher: Watcher) -> int:
        """Return the number of published revisions whose events the watcher has not received."""
        return 0 if watcher.state is WatcherState.SYNCED else max(0, self.live + 1 - watcher.next)

    def ready(self, owner: Owner, *, previous: bool) -> bool:
        """Return whether watchers can be added now, with `prev_kv` if `previous`; if not, `owner.resume` follows."""
        if self._confirmed_previous is not None and self._confirmed_previous >= previous:
            return True
        self._waiting[owner] = None
        if self._requested_previous is None or (previous and not self._requested_previous):
            self._subscribe(previous=previous)
        return False

    def subscribe_progress(self, owner: Owner) -> None:
        """Call `owner.on_progress` after each delivery, until `unsubscribe_progress`."""
        self._pending[owner] = None

    def unsubscribe_progress(self, owner: Owner) -> None:
        """Stop the calls of `owner.on_progress`."""
        self._pending.pop(owner, None)

    def forget(self, owner: Owner) -> None:
        """Forget a stream that has ended, after its watchers are removed."""
        self._waiting.pop(owner, None)
        self._pending.pop(owner, None)

    def add(self, watcher: Watcher, start: int) -> None:
        """Add a watcher for events from revision `start` on."""
        group = self._index.get(watcher.key, watcher.end)
        if group is None:
            group = {}
            self._index.add(watcher.key, watcher.end, group)
        group[watcher] = None
        watcher.group = group
        watcher.next = start
        self.watchers += 1
        self._with_previous += watcher.flags & WITH_PREVIOUS
        if start <= self.live:
            self._enqueue(watcher)

    def remove(self, watcher: Watcher) -> None:
        """Remove a watcher; it gets no more events."""
        assert watcher.state is not WatcherState.GONE, "a watcher is removed once"
        watcher.state = WatcherState.GONE
        self._slow.discard(watcher)
        watcher.owner.behind.pop(watcher, None)
        del watcher.group[watcher]
        if not watcher.group:
            self._index.remove(watcher.key, watcher.end)
        self.watchers -= 1
        self._with_previous -= watcher.flags & WITH_PREVIOUS

    def is_up_to_date(self, watcher: Watcher) -> bool:
        """Return whether the watcher has all events up to `live`, and its start revision is not in the future."""
        return watcher.state is WatcherState.SYNCED and watcher.next <= self.live + 1

    def on_writable(self, owner: Owner) -> None:
        """Queue the watchers of a stream that is writable again."""
        behind, owner.behind = owner.behind, {}
        for watcher in behind:
            self._enqueue(watcher)

    # --- for the applier ---------------------------------------------------------------------------

    def take(self) -> list[LocalMessage]:
        """Return the messages to the applier; called at the end of each turn."""
        if self._requested_previous is not None and not self.watchers and not self._waiting:
            self.outbox.append(UnsubscribeEvents(session=self._session))
            self._end_session()
        elif self._requested_previous and self._confirmed_previous and not self._with_previous and not self._waiting:
            self._subscribe(previous=False)
        if (self._queue or self._suspects) and self._job is None and not self._stalled:
            self._begin_job()
        outbox, self.outbox = self.outbox, []
        return outbox

    def applier_started(self) -> None:
        """Start a new session with a restarted applier, and try each watcher of the current job once more, alone."""
        job, self._job = self._job, None
        for watcher in job.watchers if job is not None else ():
            self._suspect(watcher, is_cause=watcher.lost_at == watcher.next)
            watcher.lost_at = watcher.next
        if self._requested_previous is not None:
            previous = self._requested_previous
            self._requested_previous = self._confirmed_previous = None
            self._subscribe(previous=previous)

    def on_subscribed(self, message: EventsSubscribed) -> None:
        """Handle the applier's confirmation: it publishes all events after `message.revision`."""
        if message.session != self._session or self._requested_previous is None:
            return
        self._confirmed_previous = message.previous
        self._stalled = False
        if message.revision > self.live:
            self._skip(message.revision)
        waiting, self._waiting = self._waiting, {}
        for owner in waiting:
            owner.resume()

    def on_applied(self, message: EventsApplied) -> None:
        """Send published events to the synced watchers."""
        if message.session != self._session or self._requested_previous is None:
            return
        self._stalled = False
        if message.records:
            self._unreported_bytes += sum(map(len, message.records)) + sum(map(len, message.previous))
            if self._unreported_bytes >= CONSUMED_STEP_BYTES:
                self.outbox.append(EventsConsumed(session=self._session, size=self._unreported_bytes))
                self._unreported_bytes = 0
        if message.after > self.live:
            self._skip(message.after)
        if message.through > self.live:
            if message.records:
                self._send_live(message.records, message.previous, message.through)
            self.live = message.through
            for owner in list(self._pending):
                owner.on_progress()

    def on_read(self, message: EventsRead) -> None:
        """Send a slice of the log to the watchers of the current job."""
        job = self._job
        if job is None or message.read_number != job.read_number:
            return
        self._job = None
        watchers = [watcher for watcher in job.watchers if watcher.state is WatcherState.READING]
        if message.compacted > job.main:
            for watcher in watchers:
                if watcher.next < message.compacted:
                    watcher.owner.cancel_compacted(watcher, message.compacted)
            self._requeue([watcher for watcher in watchers if watcher.state is WatcherState.READING])
            return
        if (message.next_main, message.next_sub) <= (job.main, job.sub):
            self._stalled = True
            self._requeue(watchers)
            return
        self._send_read(job, watchers, message)
        for owner in list(self._pending):
            owner.on_progress()

    def on_unreadable(self, message: EventsUnreadable) -> None:
        """Cancel the watcher of the current job; if it has several, try each of them alone."""
        job = self._job
        if job is None or message.read_number != job.read_number:
            return
        self._job = None
        for watcher in job.watchers:
            self._suspect(watcher, is_cause=len(job.watchers) == 1)

    def _suspect(self, watcher: Watcher, *, is_cause: bool) -> None:
        if watcher.state is not WatcherState.READING:
            return
        if is_cause:
            watcher.owner.cancel_failed(watcher)
        else:
            watcher.state = WatcherState.QUEUED
            self._suspects.append(watcher)

    # --- the session -------------------------------------------------------------------------------

    def _subscribe(self, *, previous: bool) -> None:
        if self._requested_previous is None:
            self._session += 1
            self._unreported_bytes = 0
        self._requested_previous = previous
        if self._confirmed_previous and not previous:
            self._confirmed_previous = False  # new watchers with `prev_kv` need a new confirmation
        message = SubscribeEvents(incarnation=self._incarnation, session=self._session, previous=previous)
        self.outbox.append(message)

    def _end_session(self) -> None:
        self._requested_previous = self._confirmed_previous = None
        self._stalled = False
        self._queue.clear()
        self._suspects.clear()
        self._job = None

    def _skip(self, revision: int) -> None:
        """Make synced watchers read the log, because events up to `revision` were not published to this hub."""
        for group in self._index.values():
            for watcher in group:
                if watcher.state is WatcherState.SYNCED and watcher.next <= revision:
                    watcher.next = max(watcher.next, self.live + 1)
                    self._enqueue(watcher)
        self.live = revision

    # --- live --------------------------------------------------------------------------------------

    def _send_live(self, records: tuple[bytes, ...], previous: tuple[bytes, ...], through: int) -> None:
        match = self._index.match
        touched: dict[int, tuple[dict[Watcher, None], list[Event]]] = {}
        for position, record in enumerate(records):
            groups = match(record_key(record))
            if not groups:
                continue
            event = Event(record, previous[position] if previous else b"")
            if event.main <= self.live:
                continue
            for group in groups:
                found = touched.get(id(group))
                if found is None:
                    touched[id(group)] = (group, [event])
                else:
                    found[1].append(event)
        for group, events in touched.values():
            self._send_to_group(group, events, through)

    def _send_to_group(self, group: dict[Watcher, None], events: list[Event], through: int) -> None:
        first = events[0].main
        by_variant: dict[int, list[Chunk]] = {}
        for watcher in group:
            if watcher.state is not WatcherState.SYNCED:
                continue
            variant = watcher.flags & VARIANT
            if watcher.next > first:
                start = watcher.next
                chunks = split_events([event for event in events if event.main >= start], variant, through)
            else:
                known = by_variant.get(variant)
                chunks = by_variant[variant] = split_events(events, variant, through) if known is None else known
            if chunks:
                self._send_chunks(watcher, chunks)

    def _send_chunks(self, watcher: Watcher, chunks: list[Chunk]) -> bool:
        """Send responses while the stream is writable; return whether all were sent."""
        owner = watcher.owner
        for chunk in chunks:
            if not owner.stream.can_send():
                watcher.next = max(watcher.next, chunk.first)
                watcher.state = WatcherState.BEHIND
                owner.behind[watcher] = None
                self._slow.add(watcher)
                return False
            owner.send_events(watcher, chunk)
            self.delivered += len(chunk.fields)
        return True

    # --- the log -----------------------------------------------------------------------------------

    def _set_synced(self, watcher: Watcher) -> None:
        watcher.state = WatcherState.SYNCED
        self._slow.discard(watcher)

    def _enqueue(self, watcher: Watcher) -> None:
        self._slow.add(watcher)
        if watcher.owner.stream.can_send():
            watcher.state = WatcherState.QUEUED
            self._queue.append(watcher)
        else:
            watcher.state = WatcherState.BEHIND
            watcher.owner.behind[watcher] = None

    def _requeue(self, watchers: Iterable[Watcher]) -> None:
        """Put the watchers of a job back at the front of the queue, in their order."""
        again = [watcher for watcher in watchers if watcher.state is WatcherState.READING]
        for watcher in again:
            watcher.state = WatcherState.QUEUED
        self._queue.extendleft(reversed(again))

    def _begin_job(self) -> None:
        """Start a job for the first watcher in the queue, and others with the same or a later cursor."""
        while self._suspects:
            suspect = self._suspects.popleft()
            if suspect.state is WatcherState.QUEUED:
                suspect.state = WatcherState.READING
                self._read([suspect], suspect.next, 0, [])
                return
        queue = self._queue
        batch: list[Watcher] = []
        skipped: list[Watcher] = []
        size = 0
        # A million watchers are queued after a reconnect, so a job must not look at all of them.
        while queue and len(batch) < JOB_WATCHERS_MAX and len(skipped) < JOB_SKIPPED_MAX:
            watcher = queue.popleft()
            if watcher.state is not WatcherState.QUEUED:
                continue
            if watcher.next > self.live:
                self._set_synced(watcher)
                continue
            size_with = size + len(watcher.key) + len(watcher.end or b"")
            if batch and (watcher.next < batch[0].next or size_with > JOB_RANGE_BYTES_MAX):
                skipped.append(watcher)
                continue
            watcher.state = WatcherState.READING
            batch.append(watcher)
            size = size_with
        queue.extendleft(reversed(skipped))
        if batch:
            self._read(batch, batch[0].next, 0, [])

    def _read(self, watchers: list[Watcher], main: int, sub: int, incomplete_revision: list[Event]) -> None:
        self._last_read_number += 1
        self._job = _Job(self._last_read_number, watchers, main, sub, incomplete_revision)
        ranges = {(watcher.key, b"\x00" if watcher.end is None else watcher.end): None for watcher in watchers}
        previous = any(watcher.flags & WITH_PREVIOUS for watcher in watchers)
        self.outbox.append(
            ReadEvents(
                read_number=self._last_read_number,
                main=Revision(main),
                sub=sub,
                ranges=tuple(ranges),
                previous=previous,
            )
        )

    def _send_read(self, job: _Job, watchers: list[Watcher], message: EventsRead) -> None:
        ranges: KeyRanges[_Readers] = KeyRanges()
        for watcher in watchers:
            found = ranges.get(watcher.key, watcher.end)
            if found is None:
                ranges.add(watcher.key, watcher.end, _Readers(watcher))
            else:
                found.watchers.append(watcher)
        incomplete_revision = job.incomplete_revision
        ended = []
        if incomplete_revision and incomplete_revision[0].main < message.next_main:
            incomplete_revision, ended = [], incomplete_revision
        for position, record in enumerate(message.records):
            event = Event(record, message.previous[position] if message.previous else b"")
            (incomplete_revision if event.main >= message.next_main else ended).append(event)
        touched: dict[_Readers, None] = {}
        for event in ended:
            for readers in ranges.match(record_key(event.record)):
                readers.events.append(event)
                touched[readers] = None
        through = message.next_main - 1
        for readers in touched:
            for watcher in readers.watchers:
                unsent = [event for event in readers.events if event.main >= watcher.next]
                self._send_chunks(watcher, split_events(unsent, watcher.flags & VARIANT, through))
        unfinished = []
        for watcher in watchers:
            if watcher.state is not WatcherState.READING:
                continue
            watcher.next = max(watcher.next, message.next_main)
            if message.next_sub:
                unfinished.append(watcher)
            elif watcher.next > self.live:
                self._set_synced(watcher)
            else:
                self._enqueue(watcher)
        if unfinished:
            self._read(unfinished, message.next_main, message.next_sub, incomplete_revision)

    def check(self) -> None:
        """Assert that states, queue and counters agree."""
        counts = dict.fromkeys(WatcherState, 0)
        for group in self._index.values():
            assert group, "an empty group is removed"
            for watcher in group:
                counts[watcher.state] += 1
                waits = watcher in watcher.owner.behind
                assert waits == (watcher.state is WatcherState.BEHIND), "a stream lists its watchers that are behind"
        assert sum(counts.values()) == self.watchers, "the number of watchers is wrong"
        assert self.slow == self.watchers - counts[WatcherState.SYNCED], "the number of slow watchers is wrong"
        queued = sum(watcher.state is WatcherState.QUEUED for watcher in (*self._queue, *self._suspects))
        assert queued == counts[WatcherState.QUEUED], "a queued watcher is in the queue once"
        reading = len(self._job.watchers) if self._job else 0
        assert counts[WatcherState.READING] <= reading, "a reading watcher belongs to the current job"
        assert not counts[WatcherState.GONE], "a removed watcher is in no group"
