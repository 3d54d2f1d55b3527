"""The watchers of a gateway. Synced ones get new events from the applier, the others read them from the event log.

A watcher is a cursor: `next` is the first revision whose events it has not received. A SYNCED watcher gets each event
that the applier publishes; its `next` matters only for a start in the future. When its stream is not writable, the
watcher is BEHIND. When the stream is writable again, or after unpublished events, it is QUEUED. Then a job reads the
log in slices for up to `JOB_WATCHERS_MAX` watchers (READING) until they are synced. One job reads at a time. It starts
at the cursor of the watcher whose turn it is, and takes others with the same or a later cursor. A job whose slice ends
inside a revision is *unfinished*; such jobs alternate with new ones, because one revision can have a thousand slices.

All work that grows with the number of watchers is a *task*: a generator that yields after each short step. Tasks
run one after the other, for `TURN_S` in each turn, so a message of the applier is handled as if it had come later.

Invariants:
* a watcher gets the events of each revision together, in order, once, without gaps, or is cancelled as compacted;
* a watcher gets no event before its `next`, and none after `live` counts as delivered;
* a slice has only revisions that were published before it, so a watcher that has read all slices is synced.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Final, NamedTuple, Protocol

from actors.gateway.core.sharing import FairQueue, Path, SharedLimit
from actors.gateway.core.spools import ClientSpools
from actors.gateway.core.streams import Stream
from actors.gateway.services.watch.delivery import Delivery, LargeRevision
from actors.gateway.services.watch.responses import VARIANT, WITH_PREVIOUS, Chunk, Event, watch_id_field
from actors.runtime.scheduler import TURN_S
from protocol.errors import ClientError, ErrorCode
from protocol.message import LocalMessage
from protocol.messages.gateway_applier import (
    EventsApplied,
    EventsCaughtUp,
    EventsConsumed,
    EventsRead,
    EventsSubscribed,
    EventsUnreadable,
    ReadEvents,
    SubscribeEvents,
    UnsubscribeEvents,
)
from protocol.types import Incarnation, Revision
from storage.key_ranges import KeyRanges

JOB_WATCHERS_MAX: Final = 512
"""Limit of watchers in one job."""
JOB_SKIPPED_MAX: Final = 1024
"""Limit of queued watchers that do not fit into a job, after which the search for more ends."""
JOB_RANGE_BYTES_MAX: Final = 256 * 1024
"""Limit of the keys' bytes in a request for a slice, for more than one watcher."""
REVISION_BYTES_MAX: Final = 4 * 1024 * 1024
"""A revision whose events exceed this size goes through a `LargeRevision`."""
UNFINISHED_JOBS_MAX: Final = 4
"""Each keeps a revision in memory or in spools. One `Holder.group` has at most one."""
CONSUMED_STEP_BYTES: Final = 1024 * 1024
"""The gateway acknowledges published events to the applier in steps of this size."""
KEY_BYTES_PER_WATCHER: Final = 256
"""A watcher counts once more against the limit for each this many bytes of its keys."""

Steps = Iterator[None]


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
    behind: dict[Watcher, None]
    """Its watchers that wait until the stream is writable."""
    lagging: dict[Watcher, None]
    """Its watchers that may not be up to date; all others are."""

    def send_events(self, watcher: Watcher, chunk: Chunk) -> None: ...

    def cancel_compacted(self, watcher: Watcher, compacted: int) -> None:
        """Cancel a watcher whose next events are compacted."""
        ...

    def cancel(self, watcher: Watcher, code: ErrorCode) -> None:
        """Cancel a watcher that has lost its place, or whose next events cannot be read."""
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
    incomplete_revision: list[Event] | LargeRevision[Watcher]
    """Events of a revision whose other events are in the next slice."""


def _path(watcher: Watcher) -> Path:
    return watcher.owner.stream.head.credentials.holder.path


def _group_in(index: KeyRanges[dict[Watcher, None]], watcher: Watcher) -> dict[Watcher, None]:
    group = index.get(watcher.key, watcher.end)
    if group is None:
        group = {}
        index.add(watcher.key, watcher.end, group)
    return group


def _events_of(records: tuple[bytes, ...], previous: tuple[bytes, ...]) -> list[Event]:
    return [Event(record, previous[position] if previous else b"") for position, record in enumerate(records)]


class WatchHub:
    """The watchers of one gateway."""

    def __init__(
        self, incarnation: Incarnation, revision: Callable[[], int], max_watchers: int, spools: ClientSpools
    ) -> None:
        """`revision` returns the newest revision that a client of this gateway has seen."""
        self.live = 0
        """All events up to this revision are published to this hub, or must be read from the log."""
        self.watchers = 0
        self.limit: SharedLimit[Watcher] = SharedLimit(
            max_watchers, lambda watcher: watcher.owner.cancel(watcher, ErrorCode.TOO_MANY_REQUESTS)
        )
        self.tasks: deque[Steps] = deque()
        """While there are any, `work` must be called in each turn."""
        self.on_work: Callable[[], None] = lambda: None
        """Called when a task is left for later turns, or a session begins."""
        self.clock: Callable[[], float] = lambda: 0.0
        """As `Scheduler.clock`."""
        self._left_s = TURN_S
        self._published: list[EventsApplied] = []
        """The messages of the last task if that has not begun; it takes the next message too."""
        self._is_delivering = False
        """Whether synced watchers may still lack events up to `live`."""
        self._sending_to: list[Watcher] = []
        """The watchers of the job whose slice is being sent."""
        self.outbox: list[LocalMessage] = []
        self.delivered = 0
        """The number of sent events, counted for each watcher, for the metrics."""
        self._incarnation = incarnation
        self._spools = spools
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
        self._queue: FairQueue[Watcher] = FairQueue()
        self._suspects: deque[Watcher] = deque()
        """The watchers of a job that failed. Each reads its next slice alone, so that a bug ends only those it hits."""
        self._job: _Job | None = None
        self._unfinished: dict[Path, _Job] = {}
        """By the group of their first watcher; the one whose turn is next comes first."""
        self._is_turn_of_new_job = False
        self._last_read_number = 0
        self._skipped: set[Watcher] = set()
        """Slow watchers that were synced when events were not published. They can read them after a compaction."""
        self._has_gap = False
        """Whether the applier keeps events that it has not published, until `EventsCaughtUp`."""
        self._lost: tuple[tuple[int, int], ...] = ()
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
        self._pending.pop(owner, None)

    def forget(self, owner: Owner) -> None:
        """Forget a stream that has ended, after its watchers are removed."""
        self._waiting.pop(owner, None)
        self._pending.pop(owner, None)

    def admit(self, watcher: Watcher) -> bool:
        """Return whether a watcher gets a place, possibly that of another client's; `add` must follow then."""
        weight = 1 + (len(watcher.key) + len(watcher.end or b"")) // KEY_BYTES_PER_WATCHER
        return self.limit.take(watcher.owner.stream.head.credentials.holder, watcher, weight)

    def add(self, watcher: Watcher, start: int) -> None:
        """Add a watcher for events from revision `start` on."""
        watcher.group = _group_in(self._index, watcher)
        watcher.group[watcher] = None
        watcher.next = start
        self.watchers += 1
        self._with_previous += watcher.flags & WITH_PREVIOUS
        if start <= self.live:
            self._enqueue(watcher)
        elif start > self.live + 1:
            watcher.owner.lagging[watcher] = None

    def cancel_if_lost(self, watcher: Watcher) -> None:
        """Have a client list again if it resumes after a write that a recovery has lost."""
        for before, after in self._lost:
            if before + 1 < watcher.next < after and watcher.state is not WatcherState.GONE:
                watcher.owner.cancel_compacted(watcher, after)

    def remove(self, watcher: Watcher) -> None:
        """Remove a watcher; it gets no more events."""
        assert watcher.state is not WatcherState.GONE, "a watcher is removed once"
        watcher.state = WatcherState.GONE
        self._slow.discard(watcher)
        self._skipped.discard(watcher)
        self._queue.discard(watcher)
        self.limit.release(watcher)
        watcher.owner.behind.pop(watcher, None)
        watcher.owner.lagging.pop(watcher, None)
        del watcher.group[watcher]
        if not watcher.group:
            self._index.remove(watcher.key, watcher.end)
        self.watchers -= 1
        self._with_previous -= watcher.flags & WITH_PREVIOUS

    def is_up_to_date(self, watcher: Watcher) -> bool:
        """Return whether the watcher has all events up to `live`, and its start revision is not in the future."""
        return watcher.state is WatcherState.SYNCED and watcher.next <= self.live + 1

    def are_up_to_date(self, owner: Owner) -> bool:
        """Return whether `is_up_to_date` holds for all watchers of a stream, without looking at all of them."""
        while owner.lagging:
            watcher, _ = owner.lagging.popitem()
            if not self.is_up_to_date(watcher):
                owner.lagging[watcher] = None
                return False
        return not self._is_delivering

    def on_writable(self, owner: Owner) -> None:
        """Queue the watchers of a stream that is writable again."""
        if owner.behind:
            self.run(self._enqueue_behind(owner))

    def _enqueue_behind(self, owner: Owner) -> Steps:
        for watcher in list(owner.behind):
            if not owner.stream.can_send():
                return
            if watcher.state is WatcherState.BEHIND:
                del owner.behind[watcher]
                self._enqueue(watcher)
            yield

    # --- tasks -------------------------------------------------------------------------------------

    def run(self, task: Steps) -> None:
        """Run a task after the others; within this call if there are none, as far as this turn has time."""
        self._published = []
        self.tasks.append(task)
        if len(self.tasks) == 1:
            self._run_tasks()
        if self.tasks:
            self.on_work()

    def work(self) -> None:
        """Continue the tasks in a new turn."""
        self._left_s = TURN_S
        self._run_tasks()

    def _run_tasks(self) -> None:
        ends_at_s = self.clock() + self._left_s
        while self.tasks and self._left_s > 0:
            # A task that has raised an exception is exhausted, and is removed in the next turn.
            if next(self.tasks[0], True):
                self.tasks.popleft()
            self._left_s = ends_at_s - self.clock()

    # --- for the applier ---------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether `take` and `work` have nothing to do until `on_work`."""
        return self._requested_previous is None and not (self.tasks or self.outbox or self._has_gap)

    def take(self) -> list[LocalMessage]:
        """Return the messages to the applier; called at the end of each turn."""
        self._left_s = TURN_S
        if self._requested_previous is not None and not self.watchers and not self._waiting:
            self.outbox.append(UnsubscribeEvents(session=self._session))
            self._end_session()
        elif self._requested_previous and self._confirmed_previous and not self._with_previous and not self._waiting:
            self._subscribe(previous=False)
        if self._job is None and not self._sending_to and not self._stalled:
            self._start_next_job()
        if self._has_gap and not self._skipped and not self.tasks:
            self._has_gap = False
            self.outbox.append(EventsCaughtUp(session=self._session, revision=Revision(self.live)))
        outbox, self.outbox = self.outbox, []
        return outbox

    def _start_next_job(self) -> None:
        """New jobs and those inside a large revision take turns."""
        if (self._queue or self._suspects) and (self._is_turn_of_new_job or not self._unfinished):
            self._begin_job()
        self._is_turn_of_new_job = self._job is None
        while self._job is None and self._unfinished:
            self._continue_job(self._unfinished.pop(next(iter(self._unfinished))))

    def cancel_all(self) -> None:
        """Have all clients list again, as after a compaction: their events came from a store that was outvoted."""
        self.run(self._cancel_all())

    def _cancel_all(self) -> Steps:
        for watcher in list(self.all_watchers()):
            if watcher.state is not WatcherState.GONE:
                watcher.owner.cancel_compacted(watcher, self.current)
            yield

    def applier_started(self) -> None:
        """Start a new session with a restarted applier, and try each watcher of the current job once more, alone."""
        job, self._job = self._job, None
        for watcher in job.watchers if job is not None else ():
            self._suspect(watcher, ErrorCode.LOST_TWICE, is_cause=watcher.lost_at == watcher.next)
            watcher.lost_at = watcher.next
        if self._requested_previous is not None:
            previous = self._requested_previous
            self._requested_previous = self._confirmed_previous = None
            self._subscribe(previous=previous)

    def on_subscribed(self, message: EventsSubscribed) -> None:
        """Handle the applier's confirmation: it publishes all events after `message.revision`."""
        self.run(self._confirm(message))

    def _confirm(self, message: EventsSubscribed) -> Steps:
        if message.session != self._session or self._requested_previous is None:
            return
        self._confirmed_previous = message.previous
        self._stalled = False
        is_news, self._lost = message.lost != self._lost, message.lost
        for watcher in list(self.all_watchers()) if is_news else ():
            self.cancel_if_lost(watcher)
            yield
        yield from self._skip(message.revision)
        for owner in list(self._waiting):
            if owner in self._waiting:
                del self._waiting[owner]
                owner.stream.run(owner.resume)
                yield

    def on_applied(self, message: EventsApplied) -> None:
        """Send published events to the synced watchers."""
        if self._published:
            self._published.append(message)
            return
        messages = [message]
        self.run(self._publish(messages))
        if messages:
            self._published = messages

    def _publish(self, waiting: list[EventsApplied]) -> Steps:
        """Deliver all messages that have come while other tasks ran at once, so that the hub does not fall behind."""
        messages = waiting.copy()
        waiting.clear()
        events: list[Event] = []
        through = self.live
        for message in messages:
            if message.session != self._session or self._requested_previous is None:
                continue
            self._stalled = False
            self._acknowledge(message)
            if message.after > through:
                yield from self._send_live(events, through)
                yield from self._skip(message.after)
                self._has_gap = True
                events, through = [], message.after
            if message.through > through:
                events += [event for event in _events_of(message.records, message.previous) if event.main > through]
                through = message.through
            yield
        yield from self._send_live(events, through)
        yield from self._report_progress()

    def _acknowledge(self, message: EventsApplied) -> None:
        self._unreported_bytes += sum(map(len, message.records)) + sum(map(len, message.previous))
        if self._unreported_bytes >= CONSUMED_STEP_BYTES:
            self.outbox.append(EventsConsumed(session=self._session, size=self._unreported_bytes))
            self._unreported_bytes = 0

    def _report_progress(self) -> Steps:
        for owner in list(self._pending):
            owner.on_progress()
            yield

    def on_read(self, message: EventsRead) -> None:
        """Send a slice of the log to the watchers of the current job."""
        self.run(self._take_slice(message))

    def _take_slice(self, message: EventsRead) -> Steps:
        job = self._job
        if job is None or message.read_number != job.read_number:
            return
        self._job = None
        watchers = [watcher for watcher in job.watchers if watcher.state is WatcherState.READING]
        for watcher in watchers if message.compacted > job.main else []:
            first = message.kept_from if watcher in self._skipped else message.compacted
            if watcher.next < first and watcher.state is WatcherState.READING:
                watcher.owner.cancel_compacted(watcher, message.compacted)
        if message.kept_from > job.main:
            self._requeue(watchers)
            return
        if (message.next_main, message.next_sub) <= (job.main, job.sub):
            self._stalled = True
            self._requeue(watchers)
            return
        self._sending_to = watchers
        try:
            yield from self._send_read(job, watchers, message)
        finally:
            self._sending_to = []
        yield from self._report_progress()

    def on_unreadable(self, message: EventsUnreadable) -> None:
        """Cancel the watcher of the current job; if it has several, try each of them alone."""
        job = self._job
        if job is None or message.read_number != job.read_number:
            return
        self._job = None
        code = ErrorCode.UNHEALTHY if message.is_damaged else ErrorCode.INTERNAL
        for watcher in job.watchers:
            self._suspect(watcher, code, is_cause=len(job.watchers) == 1)

    def _suspect(self, watcher: Watcher, code: ErrorCode, *, is_cause: bool) -> None:
        if watcher.state is not WatcherState.READING:
            return
        if is_cause:
            watcher.owner.cancel(watcher, code)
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
        self.on_work()

    def _end_session(self) -> None:
        self._requested_previous = self._confirmed_previous = None
        self._stalled = False
        self._suspects.clear()
        self._unfinished.clear()
        self._job = None

    def _skip(self, revision: int) -> Steps:
        """Make synced watchers read the log, because events up to `revision` were not published to this hub."""
        if revision <= self.live:
            return
        first, self.live, self._is_delivering = self.live + 1, revision, True
        try:
            for group in list(self._index.values()):
                for watcher in list(group):
                    if watcher.state is WatcherState.SYNCED and watcher.next <= revision:
                        self._skipped.add(watcher)
                        self._fall_behind(watcher, first)
                    yield
        finally:
            self._is_delivering = False

    # --- live --------------------------------------------------------------------------------------

    def _send_live(self, events: list[Event], through: int) -> Steps:
        # `live` comes first: a watcher that is added between two steps must read these revisions from the log.
        self.live, self._is_delivering = through, True
        try:
            yield from self._deliver(self._index, events, through, WatcherState.SYNCED)
        finally:
            self._is_delivering = False

    def _deliver(
        self, index: KeyRanges[dict[Watcher, None]], events: list[Event], through: int, state: WatcherState
    ) -> Steps:
        """Send events to the watchers in `index` that are in `state`."""
        if not events:
            return
        delivery = Delivery(events, through)
        for group, low, high in index.match(delivery.keys):
            for watcher in list(group):
                if watcher.state is state and watcher.next <= through:
                    self._send(watcher, delivery, low, high)
                yield

    def _send(self, watcher: Watcher, delivery: Delivery, low: int, high: int) -> None:
        """Send responses while the stream is writable; leave the rest to the log."""
        stream = watcher.owner.stream
        chunks = None
        if stream.is_writable:
            group = stream.head.credentials.holder.group
            chunks = delivery.chunks(low, high, watcher.flags & VARIANT, watcher.next, group)
        if chunks is None:
            self._fall_behind(watcher, delivery.first)
            return
        for chunk in chunks:
            if not stream.is_writable:
                self._fall_behind(watcher, chunk.first)
                return
            watcher.owner.send_events(watcher, chunk)
            self.delivered += len(chunk.ends)

    def _fall_behind(self, watcher: Watcher, first: int) -> None:
        """Let a watcher read the log from revision `first` on, or from its later start."""
        watcher.next = max(watcher.next, first)
        self._enqueue(watcher)

    # --- the log -----------------------------------------------------------------------------------

    def _set_synced(self, watcher: Watcher) -> None:
        watcher.state = WatcherState.SYNCED
        self._slow.discard(watcher)
        self._skipped.discard(watcher)

    def _enqueue(self, watcher: Watcher) -> None:
        self._slow.add(watcher)
        watcher.owner.lagging[watcher] = None
        if watcher.owner.stream.can_send():
            watcher.state = WatcherState.QUEUED
            self._queue.append(_path(watcher), watcher)
        else:
            watcher.state = WatcherState.BEHIND
            watcher.owner.behind[watcher] = None

    def _requeue(self, watchers: Iterable[Watcher]) -> None:
        """Put the watchers of a job back at the front of the queue, in their order."""
        again = [watcher for watcher in watchers if watcher.state is WatcherState.READING]
        for watcher in reversed(again):
            watcher.state = WatcherState.QUEUED
            self._queue.appendleft(_path(watcher), watcher)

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
        for watcher in reversed(skipped):
            queue.appendleft(_path(watcher), watcher)
        if batch:
            self._read(batch, batch[0].next, 0, [])

    def _read(
        self, watchers: list[Watcher], main: int, sub: int, incomplete_revision: list[Event] | LargeRevision[Watcher]
    ) -> None:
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

    def _send_read(self, job: _Job, watchers: list[Watcher], message: EventsRead) -> Steps:
        events = _events_of(message.records, message.previous)
        incomplete_revision = job.incomplete_revision
        if isinstance(incomplete_revision, list):
            events = incomplete_revision + events
        else:
            incomplete_revision.add_events([event for event in events if event.main == job.main])
            if message.next_main == job.main:
                self._read_on(watchers, message, incomplete_revision)
                return
            yield from self._send_large(incomplete_revision)
            events = [event for event in events if event.main > job.main]
        ended = [event for event in events if event.main < message.next_main]
        index: KeyRanges[dict[Watcher, None]] = KeyRanges()
        for watcher in watchers if ended else []:
            _group_in(index, watcher)[watcher] = None
            yield
        yield from self._deliver(index, ended, message.next_main - 1, WatcherState.READING)
        self._read_on(watchers, message, self._kept(events[len(ended) :], watchers))

    def _kept(self, events: list[Event], watchers: list[Watcher]) -> list[Event] | LargeRevision[Watcher]:
        """Return the form in which the first events of a revision wait for the others."""
        if sum([len(event.record) + len(event.previous) for event in events]) <= REVISION_BYTES_MAX:
            return events
        revision: LargeRevision[Watcher] = LargeRevision(events[0].main, self._spools)
        for watcher in watchers:
            if watcher.next <= revision.main:
                revision.add_watcher(watcher, watcher.key, watcher.end, watcher.flags & VARIANT)
        revision.add_events(events)
        return revision

    def _send_large(self, revision: LargeRevision[Watcher]) -> Steps:
        for response in revision.responses:
            failure = ErrorCode.OK
            try:
                chunk = revision.chunk(response, response.watchers[0].owner.stream.head.credentials.holder)
            except ClientError as error:
                chunk, failure = None, error.code
            for watcher in response.watchers:
                if watcher.state is not WatcherState.READING:
                    continue
                if failure:
                    watcher.owner.cancel(watcher, failure)
                elif response.needs_another_pass or (chunk is not None and not watcher.owner.stream.is_writable):
                    self._fall_behind(watcher, revision.main)
                elif chunk is not None:
                    watcher.owner.send_events(watcher, chunk)
                    self.delivered += len(chunk.ends)
                yield

    def _read_on(
        self, watchers: list[Watcher], message: EventsRead, incomplete_revision: list[Event] | LargeRevision[Watcher]
    ) -> None:
        """Move the cursors past a slice; read the rest of a revision that it has split."""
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
        if not unfinished:
            return
        group = unfinished[0].owner.stream.head.credentials.holder.group
        if group in self._unfinished or len(self._unfinished) >= UNFINISHED_JOBS_MAX:
            for watcher in unfinished:
                self._enqueue(watcher)  # it begins this revision again
        else:
            self._unfinished[group] = _Job(0, unfinished, message.next_main, message.next_sub, incomplete_revision)

    def _continue_job(self, job: _Job) -> None:
        watchers = [watcher for watcher in job.watchers if watcher.state is WatcherState.READING]
        if watchers:
            self._read(watchers, job.main, job.sub, job.incomplete_revision)

    def check(self) -> None:
        """Assert that states, queue and counters agree."""
        counts = dict.fromkeys(WatcherState, 0)
        for group in self._index.values():
            assert group, "an empty group is removed"
            for watcher in group:
                counts[watcher.state] += 1
                assert self.is_up_to_date(watcher) or watcher in watcher.owner.lagging, "a lagging watcher is listed"
                waits = watcher in watcher.owner.behind
                assert waits == (watcher.state is WatcherState.BEHIND), "a stream lists its watchers that are behind"
        assert sum(counts.values()) == self.watchers == len(self.limit), "the number of watchers is wrong"
        assert self.slow == self.watchers - counts[WatcherState.SYNCED], "the number of slow watchers is wrong"
        queued = sum(watcher.state is WatcherState.QUEUED for watcher in (*self._queue, *self._suspects))
        assert queued == counts[WatcherState.QUEUED], "a queued watcher is in the queue once"
        reading = len(self._job.watchers) if self._job else len(self._sending_to)
        reading += sum([len(job.watchers) for job in self._unfinished.values()])
        assert counts[WatcherState.READING] <= reading, "a reading watcher belongs to a job"
        assert not counts[WatcherState.GONE], "a removed watcher is in no group"
