"""etcd's Watch service: the requests and responses of watch streams (etcd-semantics, rules 31 to 43).

`WatchHub` finds the events of all watchers; this module has the watch ids, cancellation and progress of each stream. At
intervals, watchers with `progress_notify` that got no events get the current revision.

Invariants: a watch id is unique on its stream; a watcher's first response has `created`, and its last one `canceled`; a
progress response follows all events up to its revision.
"""

import heapq
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from actors.gateway.core.methods import AtLearner, StreamMethod, internal, serializable
from actors.gateway.core.router import Core
from actors.gateway.core.sharing import FairQueue
from actors.gateway.core.streams import Stream, StreamHandler
from actors.gateway.services.watch.hub import Steps, Watcher, WatcherState, WatchHub
from actors.gateway.services.watch.responses import (
    CREATED,
    INVALID_WATCH_ID,
    NO_DELETE,
    NO_PUT,
    WITH_PREVIOUS,
    Chunk,
    canceled_response,
    fragments,
    watch_id_field,
)
from actors.runtime.actor import earlier
from actors.runtime.scheduler import Task, Timer, TurnHook
from protocol import rpcs
from protocol.commands import ReadKind
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.gateway_applier import EventsApplied, EventsRead, EventsSubscribed, EventsUnreadable
from protocol.messages.lifecycle import ActorStarted
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import RESPONSE_BYTES_MAX, Millis

PROGRESS: Final = 16
"""The flag of a watcher with `progress_notify`."""
SENT_SINCE_CHECK: Final = 32
"""Set when events are sent, and cleared at each progress notification, which is then left out."""

WATCH: Final = StreamMethod(rpcs.WATCH, "etcdserverpb.Watch", "Watch", ("/watch",))
METHODS: Final = (WATCH,)
_PERMIT: Final = internal("Watch.Permit", serializable(ReadKind.PERMIT_RANGE), at_learner=AtLearner.ALWAYS)
FRAGMENT: Final = 8
FRAGMENT_OVERHEAD_BYTES: Final = 512 * 1024
"""A response is sent in fragments if it is larger than the largest request and this, as in etcd."""
WAITING_BYTES_MAX: Final = 4 * 1024 * 1024
"""A stream ends if more bytes of its requests than this wait for the store."""
REQUEST_OVERHEAD_BYTES: Final = 100
"""Added to the size of each waiting request."""
FILTERS_MAX: Final = 1000
"""There are two kinds, but a request has room for millions."""
COPIED_EVENTS_BYTES_MAX: Final = 2048
"""Smaller events are copied for each watcher; larger ones are shared between streams."""
DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE: Final = "mvcc: watcher range is empty"
_TOO_MANY: Final = WIRE_ERRORS[ErrorCode.TOO_MANY_REQUESTS].text
_REPORTED_UNCHANGED: Final = (
    ErrorCode.INVALID_AUTH_TOKEN,
    ErrorCode.AUTH_OLD_REVISION,
    ErrorCode.USER_EMPTY,
    ErrorCode.INTERNAL,
    ErrorCode.RESPONSE_TOO_LARGE,
    ErrorCode.SPOOL_FAILED,
    ErrorCode.LOST_TWICE,
)


class ProgressNotifications:
    """The streams that have asked for notifications, and when each one is next."""

    def __init__(self, hub: WatchHub, header: Callable[[int], bytes], interval_ms: int) -> None:
        """`header` returns the encoded response header for a revision."""
        self.due: list[tuple[Millis, int]] = []
        """A heap of times and call ids; it can contain streams that have ended."""
        self._hub = hub
        self._header = header
        self._interval_ms = interval_ms
        self._streams: dict[int, tuple[Stream, dict[int, Watcher]]] = {}

    def add(self, stream: Stream, watchers: dict[int, Watcher], now: Millis) -> None:
        """Notify the watchers of a stream at intervals. The stream keeps `watchers` up to date."""
        if stream.call_id not in self._streams:
            self._streams[stream.call_id] = (stream, watchers)
            self._plan(stream.call_id, now)

    def remove(self, call_id: int) -> None:
        self._streams.pop(call_id, None)
        if len(self.due) > 2 * len(self._streams) + 64:
            self.due = [entry for entry in self.due if entry[1] in self._streams]
            heapq.heapify(self.due)

    def send_due(self, now: Millis) -> None:
        while self.due and self.due[0][0] <= now:
            _, call_id = heapq.heappop(self.due)
            if call_id in self._streams:
                stream, watchers = self._streams[call_id]
                self._hub.run(self._notify(stream, watchers, now))

    def _notify(self, stream: Stream, watchers: dict[int, Watcher], now: Millis) -> Steps:
        """Send the current revision to each watcher with `progress_notify` that got no events since the last call."""
        hub = self._hub
        for watcher in list(watchers.values()):
            if not stream.is_writable or not hub.live:
                break
            if watcher.flags & SENT_SINCE_CHECK:
                watcher.flags &= ~SENT_SINCE_CHECK
            elif watcher.flags & PROGRESS and hub.is_up_to_date(watcher):
                stream.send(self._header(hub.live) + watch_id_field(watcher.watch_id))
            yield
        self._plan(stream.call_id, now)

    def _plan(self, call_id: int, now: Millis) -> None:
        # Up to a tenth more, different for each stream, so that not all notifications are due at the same time.
        jitter = self._interval_ms * (call_id * 37 % 100) // 1000
        heapq.heappush(self.due, (Millis(now + self._interval_ms + jitter), call_id))


def _cancel_reason(code: ErrorCode) -> str:
    """Return the reason for a watcher that is refused by authorization or fails: etcd's text, which clients compare."""
    error = WIRE_ERRORS[code if code in _REPORTED_UNCHANGED else ErrorCode.PERMISSION_DENIED]
    return f"rpc error: code = {error.grpc_code.name.title().replace('_', '')} desc = {error.text}"


_FILTERS: Final[dict[int, int]] = {rpc.WatchCreateRequest.NOPUT: NO_PUT, rpc.WatchCreateRequest.NODELETE: NO_DELETE}


class WatchService:
    """Opens watch streams, and gives the hub its messages and its share of each turn."""

    def __init__(self, core: Core) -> None:
        config = core.config
        self.core = core
        self.hub = hub = WatchHub(
            core.identity.incarnation, lambda: core.watermark.revision, config.watch.max_watchers, core.spools
        )
        self.max_response_bytes = config.limits.max_request_bytes + FRAGMENT_OVERHEAD_BYTES
        self.notifications = ProgressNotifications(hub, core.header, config.watch.progress_notify_interval_ms)
        self._streams = 0
        self._resuming: FairQueue[WatchStream] = FairQueue()
        """Streams with waiting requests that can be handled now."""
        self._timer = Timer(core.scheduler, lambda: self.notifications.send_due(core.scheduler.now))
        self._task = Task(core.scheduler, self._work, is_bulk=True)
        self._resumption = Task(core.scheduler, self._resume_next)
        self._hook = TurnHook(core.scheduler, self._end_turn)
        hub.on_work, hub.clock = self._on_work, self._clock
        core.streams.serve(WATCH, self._open)
        core.handlers.add(EventsSubscribed, lambda message: self._guard(lambda: hub.on_subscribed(message), None))
        core.handlers.add(EventsApplied, lambda message: self._guard(lambda: hub.on_applied(message), None))
        core.handlers.add(EventsRead, lambda message: self._guard(lambda: hub.on_read(message), hub.reading))
        core.handlers.add(EventsUnreadable, lambda message: self._guard(lambda: hub.on_unreadable(message), None))
        core.on_restart.append(self._on_restart)
        core.on_measure.append(self._measure)
        core.on_check.append(hub.check)

    def _open(self, stream: Stream, _now: Millis) -> StreamHandler:
        self._streams += 1
        return WatchStream(self, stream)

    def _guard(self, step: Callable[[], None], watchers: list[Watcher] | None) -> None:
        """After a bug nobody knows which watchers have got the events, so the streams of `watchers` end, or all."""
        try:
            step()
        except Exception as error:  # noqa: BLE001 - their clients continue after the last event that they have
            self.core.errors.report(error, "watch")
            for stream in self.hub.streams_of(watchers):
                self.core.streams.abort(stream, ErrorCode.INTERNAL)

    def _clock(self) -> float:
        return self.core.scheduler.clock()

    def _on_work(self) -> None:
        self._hook.plan()
        if self.hub.tasks:
            self._task.plan()

    def _work(self) -> bool:
        self._guard(self.hub.work, None)
        self._hook.plan()
        self._task.note(is_behind=bool(self.hub.tasks))
        return bool(self.hub.tasks)

    def _resume_next(self) -> bool:
        resumed = self._resuming.popleft()
        resumed.stream.run(resumed.resume)
        self._hook.plan()
        return bool(self._resuming)

    def _end_turn(self) -> bool:
        core, hub = self.core, self.hub
        if core.watermark.is_caught_up:
            for message in hub.take():
                core.scheduler.send("applier", message)
        due = core.reads.report_readers() if hub.watchers else None
        if self.notifications.due:
            due = earlier(due, self.notifications.due[0][0])
        self._timer.set(due)
        return not hub.is_idle or self._timer.due is not None

    def _on_restart(self, message: ActorStarted) -> None:
        if message.actor == "applier":
            self.hub.applier_started()

    def _measure(self) -> None:
        metrics = self.core.metrics
        metrics.gauge("etcd_debugging_mvcc_watch_stream_total", self._streams)
        metrics.gauge("etcd_debugging_mvcc_watcher_total", self.hub.watchers)
        metrics.gauge("etcd_debugging_mvcc_slow_watcher_total", self.hub.slow)
        metrics.counters["etcd_debugging_mvcc_events_total"] = self.hub.delivered

    def resume_later(self, stream: WatchStream) -> None:
        """Have `stream.resume` called when it is its holder's turn."""
        self._resuming.append(stream.stream.head.credentials.holder.path, stream)
        self._resumption.plan()

    def closed(self, call_id: int) -> None:
        self._streams -= 1
        self.notifications.remove(call_id)


class WatchStream:
    """One watch stream and its watchers."""

    __slots__ = (
        "_is_asking",
        "_is_permitting",
        "_next_id",
        "_permission_code",
        "_progress_from",
        "_service",
        "_waiting_bytes",
        "_waiting_requests",
        "_watchers",
        "behind",
        "lagging",
        "stream",
    )

    def __init__(self, service: WatchService, stream: Stream) -> None:
        self.stream = stream
        stream.has_bursts = not stream.head.credentials.holder.has_one_queue
        self.behind: dict[Watcher, None] = {}
        self.lagging: dict[Watcher, None] = {}
        self._service = service
        self._watchers: dict[int, Watcher] = {}
        self._next_id = 0
        self._waiting_requests: deque[bytes] = deque()
        """Not parsed, because that can take thirty times their bytes."""
        self._waiting_bytes = 0
        self._progress_from = 0
        """The lowest revision for the response to an open progress request; 0 if there is none."""
        self._permission_code: int | None = None
        """The result of the permission check for the first waiting request, once it is known."""
        self._is_permitting = False
        """Whether the store is being asked for it."""
        self._is_asking = False
        """Whether `permit` is being called; an answer within that call must not call `resume`."""

    # --- from the client ---------------------------------------------------------------------------

    def on_message(self, body: bytes, now: Millis) -> None:
        """Handle a WatchRequest, or queue it if others wait."""
        try:
            request = rpc.WatchRequest.FromString(body)
        except DecodeError:
            self._close()
            self.stream.end(ErrorCode.MALFORMED)
            return
        if not self._waiting_requests and self._take(request):
            return
        self._waiting_requests.append(request.SerializeToString())
        self._waiting_bytes += len(body) + REQUEST_OVERHEAD_BYTES
        self.stream.keep(len(body) + REQUEST_OVERHEAD_BYTES)
        if self._waiting_bytes > WAITING_BYTES_MAX:
            self._close()
            self.stream.end(ErrorCode.TOO_MANY_REQUESTS)

    def on_half_close(self, now: Millis) -> None:
        """Do nothing: the watchers continue."""

    def on_writable(self, now: Millis) -> None:
        """Let the hub send more events."""
        self._service.hub.on_writable(self)

    def on_cancel(self) -> None:
        """Remove the stream's watchers."""
        self._close()

    def _close(self) -> None:
        self._progress_from = 0
        self._waiting_requests.clear()
        self._service.hub.forget(self)
        self._service.closed(self.stream.call_id)
        if self._watchers:
            self._service.hub.run(self._remove_watchers())

    def _remove_watchers(self) -> Steps:
        while self._watchers:
            self._service.hub.remove(self._watchers.popitem()[1])
            yield

    def _take(self, request: rpc.WatchRequest) -> bool:
        """Handle a request; return False if it must wait."""
        request_type = request.WhichOneof("request_union")
        if request_type == "create_request":
            return self._create(request.create_request)
        if request_type == "cancel_request":
            watcher = self._watchers.get(request.cancel_request.watch_id)
            if watcher is not None:
                self._end(watcher, canceled_response(self._header(), watcher.watch_id))
        elif request_type == "progress_request":
            if not self._service.hub.ready(self, previous=False):
                return False
            self._progress_from = self._service.hub.current
            self._service.hub.subscribe_progress(self)
            self.on_progress()
        return True

    # --- creating ----------------------------------------------------------------------------------

    def _create(self, request: rpc.WatchCreateRequest) -> bool:
        hub = self._service.hub
        if not hub.ready(self, previous=request.prev_kv):
            return False
        key = request.key or b"\x00"
        end: bytes | None = None if request.range_end == b"\x00" else request.range_end
        reason = WIRE_ERRORS[ErrorCode.COMPACTED].text if request.start_revision < 0 else ""
        if self._service.core.differs:
            reason = WIRE_ERRORS[ErrorCode.CORRUPT].text
        if not reason:
            permitted = self._check_permission(key, request.range_end)
            if permitted is None:
                return False
            if permitted and WIRE_ERRORS[permitted].retryable:
                self._close()
                self.stream.end(permitted)
                return True
            reason = _cancel_reason(permitted) if permitted else self._refusal(request, key, end)
        if reason:
            self._refuse(reason)
        else:
            self._add(request, key, end)
        return True

    def _refuse(self, reason: str) -> None:
        self.stream.send(canceled_response(self._header(), INVALID_WATCH_ID, created=True, reason=reason))

    def _add(self, request: rpc.WatchCreateRequest, key: bytes, end: bytes | None) -> None:
        hub = self._service.hub
        watch_id = request.watch_id
        if not watch_id:
            while self._next_id in self._watchers:
                self._next_id += 1
            watch_id = self._next_id
            self._next_id += 1
        flags = WITH_PREVIOUS * request.prev_kv | FRAGMENT * request.fragment | PROGRESS * request.progress_notify
        for filter_type in _FILTERS.keys() & request.filters:  # an unknown one filters nothing, as in etcd
            flags |= _FILTERS[filter_type]
        watcher = Watcher(self, watch_id, key, end, flags)
        current = hub.current
        if not hub.admit(watcher):
            self._refuse(_TOO_MANY)
            return
        self._watchers[watch_id] = watcher
        hub.add(watcher, request.start_revision or current + 1)
        self.stream.send(self._service.core.header(current) + watch_id_field(watch_id) + CREATED)
        if request.progress_notify:
            self._service.notifications.add(self.stream, self._watchers, self._service.core.scheduler.now)
        hub.cancel_if_lost(watcher)

    def _check_permission(self, key: bytes, range_end: bytes) -> ErrorCode | None:
        """Return OK or an error code; None if the store is being asked, and `resume` follows."""
        if self._permission_code is None and not self._is_permitting:
            self._is_permitting = self._is_asking = True
            asked = rpc.RangeRequest(key=key, range_end=range_end).SerializeToString()
            on_answer = partial(self.stream.run, self._on_permission)
            self._service.core.permit(_PERMIT, asked, self.stream.head.credentials, on_answer)
            self._is_asking = False
        return self._take_permission()

    def _take_permission(self) -> ErrorCode | None:
        code, self._permission_code = self._permission_code, None
        return None if code is None else ErrorCode(code)

    def _on_permission(self, code: int, _body: bytes) -> None:
        self._permission_code, self._is_permitting = code, False
        if not self._is_asking:
            self.resume()

    def _refusal(self, request: rpc.WatchCreateRequest, key: bytes, end: bytes | None) -> str:
        """Return etcd's text for why a watcher cannot be created, or ""."""
        if len(request.filters) > FILTERS_MAX:
            return WIRE_ERRORS[ErrorCode.REQUEST_TOO_LARGE].text
        if end and end <= key:
            return EMPTY_RANGE
        if request.watch_id and request.watch_id in self._watchers:
            return DUPLICATE_ID
        return ""

    def _end(self, watcher: Watcher, response: bytes) -> None:
        del self._watchers[watcher.watch_id]
        self._service.hub.remove(watcher)
        self.stream.send(response)
        self.on_progress()  # after the response: progress concerns all watchers that the client takes for open

    def _header(self) -> bytes:
        return self._service.core.header(self._service.hub.current)

    # --- from the hub ------------------------------------------------------------------------------

    def resume(self) -> None:
        if self._waiting_requests and not self._take(rpc.WatchRequest.FromString(self._waiting_requests[0])):
            return
        if self._waiting_requests:  # else the stream has ended
            self._waiting_requests.popleft()
        if self._waiting_requests:
            self._service.resume_later(self)
        else:
            self.stream.keep(-self._waiting_bytes)
            self._waiting_bytes = 0

    def send_events(self, watcher: Watcher, chunk: Chunk) -> None:
        """Send events, in fragments if the watcher takes them and the response would be too large."""
        watcher.flags |= SENT_SINCE_CHECK
        head = self._service.core.header(chunk.last) + watcher.id_field
        payload = chunk.payload
        self.stream.keys = watcher.key, b"\0" if watcher.end is None else watcher.end
        self.stream.events = len(chunk.ends)
        if isinstance(payload, bytes) and len(payload) < COPIED_EVENTS_BYTES_MAX:
            self.stream.send(head + payload)
        elif watcher.flags & FRAGMENT and len(head) + len(payload) > self._service.max_response_bytes:
            for part in fragments(head, chunk, self._service.max_response_bytes):
                self.stream.send(*part)
        elif len(head) + len(payload) > RESPONSE_BYTES_MAX:
            self.cancel(watcher, ErrorCode.RESPONSE_TOO_LARGE)
        else:
            self.stream.send(head, payload)

    def cancel_compacted(self, watcher: Watcher, compacted: int) -> None:
        """Cancel a watcher whose next events are compacted."""
        self._end(watcher, canceled_response(self._service.core.header(0), watcher.watch_id, compacted=compacted))

    def cancel(self, watcher: Watcher, code: ErrorCode) -> None:
        """Cancel a watcher with an error. The stream stays, because Go's client would open it again without end.

        Only for a damaged store that is what it should do, if another voter can serve it.
        """
        core = self._service.core
        other_voters = [each for each in core.members if not each.is_learner and each.member != core.identity.member]
        if code is ErrorCode.UNHEALTHY and other_voters:
            self._close()
            self.stream.end(code)
            return
        reason = _TOO_MANY if code is ErrorCode.TOO_MANY_REQUESTS else _cancel_reason(code)
        self._end(watcher, canceled_response(self._header(), watcher.watch_id, reason=reason))

    # --- progress ----------------------------------------------------------------------------------

    def on_progress(self) -> None:
        """Answer an open progress request if every watcher of the stream has received all events."""
        hub = self._service.hub
        if not self._progress_from or hub.live < self._progress_from:
            return
        if not hub.are_up_to_date(self):
            return
        self._progress_from = 0
        hub.unsubscribe_progress(self)
        self.stream.send(self._service.core.header(hub.live) + watch_id_field(INVALID_WATCH_ID))

    def check(self) -> None:
        """Assert that each watcher is open and listed under its id."""
        for watch_id, watcher in self._watchers.items():
            assert watcher.watch_id == watch_id, "a watcher is found by its id"
            assert watcher.state is not WatcherState.GONE, "a removed watcher has no id"
