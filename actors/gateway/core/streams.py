"""Streaming calls between connections and services, without sockets: messages, statuses and flow control.

A connection opens a stream and passes the client's messages to the service's `StreamHandler`. The service responds with
`Stream.send`, which collects messages in the stream's outbox. At the end of the turn the connection takes them, and
reports how many bytes the client has not received yet. A service that sends without a request calls `can_send` first.
False means that `HIGH_WATER_BYTES` are unsent; `on_writable` follows when there is room.

A call whose client requires a leader (metadata `hasleader`) fails instead of waiting for an election. A new call is
refused while this member knows no leader, unless it has only just lost one that it was still hearing. An open stream
ends after `NO_LEADER_TIMEOUTS` without one.

Invariants:
* no method of a handler is called after `on_cancel` or after the service has ended the stream;
* an exception in a service ends only its stream;
* a stream ends once, after all messages sent before, unless they wait for a spool;
* a connection has at most one message of a stream that is in a spool, and takes the next one when it has sent that;
* over `ALL_UNSENT_BYTES_MAX` of all streams, only a stream without unsent bytes is writable.
"""

import heapq
from collections.abc import Callable, Collection
from typing import Final, NamedTuple, Protocol

from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.core.meter import Activity, Meter
from actors.gateway.core.methods import StreamMethod
from actors.gateway.core.sharing import SharedLimit
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.scheduler import Scheduler
from protocol.documents.rpc import Document
from protocol.errors import ErrorCode
from protocol.types import NO_MEMBER, MemberId, Millis
from storage.spool import Body

NO_LEADER_TIMEOUTS: Final = 3
"""A stream that requires a leader ends after this number of election timeouts without one, as in etcd."""

HIGH_WATER_BYTES: Final = 1024 * 1024
"""A service pauses when a stream has this many unsent bytes."""
BURST_BYTES: Final = 8 * 1024 * 1024
"""A watch stream pauses only here, unless all streams together have an eighth of the memory for clients.

The events of a busy turn arrive together. A watcher that had to read them from the log would fall further behind.
"""
STREAM_UNSENT_BYTES_MAX: Final = BURST_BYTES + 16 * 1024 * 1024
"""A stream is aborted if its client sends a request while more than this is unsent."""
ALL_UNSENT_BYTES_MAX: Final = 256 * 1024 * 1024
"""Unsent bytes of all streams of a gateway."""
Pieces = tuple[Body, ...]
"""One message."""
OnEnd = Callable[[ErrorCode, list[Pieces]], None]


class RequireLeader:
    """Whether this member knows a leader, and the open streams that require one."""

    def __init__(self, election_timeout_ms: int) -> None:
        self.refuses_calls = True
        """Whether new calls that require a leader are refused."""
        self.streams: dict[int, None] = {}
        """The call ids of the open streams that require a leader."""
        self._timeout_ms = NO_LEADER_TIMEOUTS * election_timeout_ms
        self.streams_end_at: Millis | None = Millis(self._timeout_ms)
        """When these streams end; None while there is a leader."""

    def on_leader_changed(self, leader: MemberId, now: Millis, *, is_sudden: bool = False) -> None:
        """After a sudden loss the next leader is expected at once, so calls are not refused yet."""
        self.refuses_calls = leader == NO_MEMBER and not is_sudden
        if leader != NO_MEMBER:
            self.streams_end_at = None
        elif self.streams_end_at is None:
            self.streams_end_at = Millis(now + self._timeout_ms)

    def expired_streams(self, now: Millis) -> list[int]:
        """Return the streams that have been without a leader for too long."""
        ends_at = self.streams_end_at
        return list(self.streams) if ends_at is not None and now >= ends_at else []


class StreamHead(NamedTuple):
    """The metadata with which a client opens a stream."""

    require_leader: bool = False
    """End the stream if this member has no leader for too long (`RequireLeader`)."""
    deadline: Millis | None = None
    credentials: Credentials = NO_CREDENTIALS


class StreamHandler(Protocol):
    """The service's part of one stream; its methods are called during a turn."""

    def on_message(self, body: bytes, now: Millis) -> None: ...

    def on_half_close(self, now: Millis) -> None:
        """Handle the end of the client's messages; it still receives responses."""
        ...

    def on_writable(self, now: Millis) -> None:
        """Continue to send, after `can_send` returned False or `pause` was called."""
        ...

    def on_cancel(self) -> None:
        """Release resources: the client is gone, or the stream was aborted."""
        ...


class Stream:
    """The response side of one streaming call."""

    __slots__ = (
        "_table",
        "buffered_bytes",
        "call_id",
        "document",
        "end_read",
        "events",
        "handler",
        "has_bursts",
        "head",
        "is_metered",
        "is_sending_spool",
        "kept_bytes",
        "keys",
        "method",
        "on_end",
        "outbox",
        "outbox_bytes",
        "outcome",
        "spools",
        "user",
    )

    def __init__(self, table: StreamTable, call_id: int, head: StreamHead) -> None:
        self.call_id = call_id
        self.head = head
        self.method: StreamMethod
        self.handler: StreamHandler | None = None
        """None until the opener has returned, and after the stream is forgotten."""
        self.outbox: list[Pieces] = []
        """Messages that the connection has not taken yet, each in pieces: streams share large pieces without a copy."""
        self.outbox_bytes = 0
        """What of them is in memory."""
        self.spools = 0
        """How many of them end with a spool."""
        self.is_sending_spool = False
        self.has_bursts = False
        """Whether it can have up to `BURST_BYTES` unsent."""
        self.buffered_bytes = 0
        """Taken by the connection, but not yet by the client."""
        self.outcome: ErrorCode | None = None
        """The status, once the stream has ended."""
        self.on_end: OnEnd | None = None
        """For a stream that answers a unary call: gets the status and the messages, instead of a connection."""
        self.end_read: Callable[[], None] | None = None
        """Is called at its end, while it waits for `Core.read`."""
        self.kept_bytes = 0
        """Memory that the service keeps for the client's requests."""
        self.user = ""
        self.is_metered = True
        """False if the meter gets the same as the calls that the service makes for the client."""
        self.keys: tuple[bytes, bytes] | None = None
        """For the meter: the key and range end that messages concern, until the client's next message."""
        self.document: Document | None = None
        """For the meter: the request of one of actd's own RPCs."""
        self.events = 0
        """For the meter: the watch events in the next message."""
        self._table = table

    def keep(self, size: int) -> None:
        """Count `size` more bytes, or fewer if it is negative, as memory of the client until the stream ends."""
        if self.outcome is None:
            self.kept_bytes += size
            self.head.credentials.holder.kept_bytes += size

    def send(self, *pieces: Body) -> None:
        """Send one message, given in pieces of which the last can be a spool; do nothing if the stream has ended."""
        if self.outcome is not None:
            return
        size = spooled = 0
        for piece in pieces:
            if isinstance(piece, bytes):
                size += len(piece)
            else:
                self.spools += 1
                spooled += len(piece)
        self.measure(0, 0, size + spooled)
        if not self.outbox and self.on_end is None:
            self._table.dirty.append(self)
        self.outbox.append(pieces)
        self.outbox_bytes += size
        self._table.unsent_bytes += size

    def measure(self, requests: int, in_bytes: int, out_bytes: int) -> None:
        """Count a message in either direction."""
        meter, events = self._table.meter, self.events
        self.events = 0
        if self.is_metered and meter.count(self.head.credentials.holder, requests, in_bytes, out_bytes, events):
            activity = self.activity("")
            activity.requests, activity.events = requests, events
            activity.in_bytes, activity.out_bytes = in_bytes, out_bytes
            meter.report(activity)

    def measure_end(self, code: ErrorCode) -> None:
        if self.is_metered and self._table.meter.wants_results:
            self._table.meter.report(self.activity(code.name))

    def activity(self, result: str) -> Activity:
        """Return an activity of this stream's client and method, without counts."""
        holder = self.head.credentials.holder
        activity = Activity(holder, self.user or holder.user, self.method.service, self.method.name, result)
        activity.keys, activity.document = self.keys, self.document
        return activity

    def end(self, code: ErrorCode = ErrorCode.OK) -> None:
        """End the stream with a status; do nothing if it has ended."""
        if self.outcome is None:
            self._table.end(self, code)

    def run(self, step: Callable[..., object], *arguments: object) -> None:
        """Call a function of the service that no `StreamHandler` method calls, and `fail` if it raises."""
        try:
            step(*arguments)
        except Exception as error:  # noqa: BLE001 - only this stream fails
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Report an unexpected exception of the service, and abort the stream with `INTERNAL`."""
        self._table.errors.report(error, "stream")
        self._table.abort(self, ErrorCode.INTERNAL)

    @property
    def unsent_bytes(self) -> int:
        """Bytes that the service has sent and the client has not taken."""
        return self.outbox_bytes + self.buffered_bytes

    def can_send(self) -> bool:
        """Return whether the service can send more; if not, `on_writable` is called later unless the stream ends."""
        if self.is_writable:
            return True
        if self.outcome is None:
            self._table.paused[self.call_id] = None
        return False

    def pause(self) -> None:
        """Have `on_writable` called when the connection has taken the outbox, which must not be empty."""
        if self.outcome is None:
            assert self.outbox, "only a connection that takes messages causes `on_writable`"
            self._table.paused[self.call_id] = None

    @property
    def is_writable(self) -> bool:
        """Whether the unsent bytes are below the limits."""
        unsent = self.outbox_bytes + self.buffered_bytes
        if self.outcome is not None or self.spools or (unsent and self._table.unsent_bytes >= ALL_UNSENT_BYTES_MAX):
            return False
        if unsent < HIGH_WATER_BYTES:
            return True
        has_room = unsent < BURST_BYTES and self._table.unsent_bytes < self._table.bursts_below_bytes
        return self.has_bursts and has_room and not self.is_sending_spool


Opener = Callable[[Stream, Millis], StreamHandler]
"""Returns the handler of a new stream; it can send and end the stream immediately."""


class StreamTable:
    """The open streams of a gateway.

    Streams with new messages or a status are in `dirty`. `paused` has the call ids of streams whose service waits for
    `on_writable`.
    """

    def __init__(
        self, streams_max: int, election_timeout_ms: int, errors: InternalErrors, scheduler: Scheduler
    ) -> None:
        self.errors = errors
        self._scheduler = scheduler
        self.dirty: list[Stream] = []
        self.paused: dict[int, None] = {}
        self.unsent_bytes = 0
        self.bursts_below_bytes = 0
        """With so many `unsent_bytes`, all streams pause at `HIGH_WATER_BYTES`; set by the core."""
        self._refusal_of: Callable[[StreamMethod], ErrorCode | None] = lambda _method: None
        """Returns the error code for streams of a method that is not served now; see `restrict`."""
        self.require_leader = RequireLeader(election_timeout_ms)
        self.identify: Callable[[Credentials, Millis], str] = lambda _credentials, _now: ""
        """`Authorization.identify`; set by the core, as is `meter`."""
        self.meter = Meter(errors)
        self._limit: SharedLimit[Stream] = SharedLimit(streams_max, self._evict)
        self._openers: dict[StreamMethod, Opener] = {}
        self._streams: dict[int, Stream] = {}
        self._deadlines: list[tuple[Millis, int]] = []
        self.permit_changes = 0
        """Calls of `end_permits`, for a request that is checked before it has a stream."""

    def __len__(self) -> int:
        return len(self._streams)

    def has(self, call_id: int) -> bool:
        return call_id in self._streams

    def serve(self, method: StreamMethod, opener: Opener) -> None:
        self._openers[method] = opener

    # --- for connections ---------------------------------------------------------------------------

    def open(
        self, call_id: int, method: StreamMethod, head: StreamHead, now: Millis, on_end: OnEnd | None = None
    ) -> None:
        """Open a stream; a refusal is a status like any other."""
        self._scheduler.now = now
        stream = Stream(self, call_id, head)
        stream.method = method
        stream.on_end = on_end
        stream.is_metered = on_end is None
        opener = self._openers.get(method)
        refusal = None
        if opener is None:
            refusal = ErrorCode.UNIMPLEMENTED
        elif (code := self._refusal_of(method)) is not None:
            refusal = code
        elif head.require_leader and self.require_leader.refuses_calls:
            refusal = ErrorCode.NO_LEADER
        else:
            stream.user = self.identify(head.credentials, now)
            if not self._limit.take(head.credentials.holder, stream):
                refusal = ErrorCode.TOO_MANY_REQUESTS
        self._streams[call_id] = stream
        if opener is None or refusal is not None:
            self.end(stream, refusal or ErrorCode.UNIMPLEMENTED)
            return
        if head.deadline is not None:
            self._add_deadline(head.deadline, call_id)
        if head.require_leader:
            self.require_leader.streams[call_id] = None
        stream.keep(len(head.credentials.token))
        try:
            stream.handler = opener(stream, now)
        except Exception as error:  # noqa: BLE001 - only this stream fails
            stream.fail(error)

    def message(self, call_id: int, body: bytes, now: Millis) -> None:
        stream = self._streams.get(call_id)
        if stream is None or stream.outcome is not None or stream.handler is None:
            return
        if stream.unsent_bytes > STREAM_UNSENT_BYTES_MAX:
            self.abort(stream, ErrorCode.TOO_MANY_REQUESTS)
            return
        self._scheduler.now = now
        stream.keys = None
        stream.measure(1, len(body), 0)
        stream.run(stream.handler.on_message, body, now)

    def half_close(self, call_id: int, now: Millis) -> None:
        """Note that the client sends no more messages."""
        stream = self._streams.get(call_id)
        if stream is not None and stream.outcome is None and stream.handler is not None:
            self._scheduler.now = now
            stream.run(stream.handler.on_half_close, now)

    def cancel(self, call_id: int) -> bool:
        """Forget a stream whose client is gone; return False if there is no such stream."""
        stream = self._streams.get(call_id)
        if stream is None:
            return False
        handler = stream.handler if stream.outcome is None else None
        if stream.outcome is None:
            stream.measure_end(ErrorCode.CANCELED)
        stream.outcome = stream.outcome or ErrorCode.CANCELED
        self._forget(stream)
        if handler is not None:
            stream.run(handler.on_cancel)
        return True

    def held(self, call_id: int, buffered_bytes: int, now: Millis) -> None:
        """Note that the connection still has `buffered_bytes` to send to the client."""
        stream = self._streams.get(call_id)
        if stream is None:
            return
        if stream.is_sending_spool and buffered_bytes >= HIGH_WATER_BYTES:
            buffered_bytes = HIGH_WATER_BYTES  # the rest is not in memory
        elif stream.is_sending_spool:
            stream.is_sending_spool = False
            if stream.outbox:
                self.dirty.append(stream)
        self.unsent_bytes += buffered_bytes - stream.buffered_bytes
        stream.buffered_bytes = buffered_bytes
        if call_id in self.paused and stream.is_writable and stream.handler is not None:
            del self.paused[call_id]
            self._scheduler.now = now
            stream.run(stream.handler.on_writable, now)

    def take(self, stream: Stream) -> tuple[list[Pieces], ErrorCode | None]:
        """Return a stream's messages, and its status if it has ended; forget an ended stream."""
        if stream.outbox and (stream.spools or stream.is_sending_spool):
            return self._take_up_to_spool(stream), None
        messages, stream.outbox = stream.outbox, []
        self.unsent_bytes -= stream.outbox_bytes
        stream.outbox_bytes = 0
        if stream.outcome is not None:
            self._forget(stream)
        return messages, stream.outcome

    def _take_up_to_spool(self, stream: Stream) -> list[Pieces]:
        if stream.is_sending_spool:
            return []
        count = 1
        while isinstance(stream.outbox[count - 1][-1], bytes):
            count += 1
        messages, stream.outbox = stream.outbox[:count], stream.outbox[count:]
        size = sum([len(piece) for pieces in messages for piece in pieces if isinstance(piece, bytes)])
        self.unsent_bytes -= size
        stream.outbox_bytes -= size
        stream.spools -= 1
        stream.is_sending_spool = True
        return messages

    # --- for the core ------------------------------------------------------------------------------

    @property
    def deadline(self) -> Millis | None:
        """When `wake` has something to do."""
        due = self._deadlines[0][0] if self._deadlines else None
        leader_timeout_at = self.require_leader.streams_end_at
        if leader_timeout_at is not None and self.require_leader.streams:
            due = leader_timeout_at if due is None else min(due, leader_timeout_at)
        return due

    def wake(self, now: Millis) -> None:
        """End streams whose deadline has passed, or which have been without a leader for too long."""
        while self._deadlines and self._deadlines[0][0] <= now:
            self._abort_id(heapq.heappop(self._deadlines)[1], ErrorCode.DEADLINE_EXCEEDED)
        for call_id in self.require_leader.expired_streams(now):
            self._abort_id(call_id, ErrorCode.NO_LEADER)

    def restrict(self, refusal_of: Callable[[StreamMethod], ErrorCode | None]) -> None:
        """Abort and refuse the streams of each method for which `refusal_of` returns a status, until the next call."""
        self._refusal_of = refusal_of
        for stream in list(self._streams.values()):
            if (code := refusal_of(stream.method)) is not None:
                self.abort(stream, code)

    def end_permits(self, users: Collection[str] | None) -> None:
        """Abort the streams that rest on an earlier check of these users, or of all. Clients open them again.

        A stream whose user was unknown at its start can belong to anybody.
        """
        self.permit_changes += 1
        for stream in list(self._streams.values()):
            if stream.method.is_permitted_once and (users is None or not stream.user or stream.user in users):
                self.abort(stream, ErrorCode.PERMISSIONS_CHANGED)

    def end_all(self, code: ErrorCode) -> None:
        """Abort every stream with this status."""
        for stream in list(self._streams.values()):
            self.abort(stream, code)

    def end(self, stream: Stream, code: ErrorCode) -> None:
        """End a stream at its service's request, without a call of its handler."""
        if stream.outbox and (stream.spools or stream.is_sending_spool):
            # Only watches send spools, and they end with errors, which must not wait for gigabytes.
            self.unsent_bytes -= stream.outbox_bytes
            stream.outbox, stream.outbox_bytes, stream.spools = [], 0, 0
        stream.outcome = code
        stream.measure_end(code)
        self._release(stream)
        on_end = stream.on_end
        if on_end is not None:
            on_end(code, self.take(stream)[0])
        elif not stream.outbox:
            self.dirty.append(stream)

    def check(self) -> None:
        """Assert that the counter of unsent bytes is right, and that all streams with output are listed."""
        unsent = sum(stream.unsent_bytes for stream in self._streams.values())
        assert unsent == self.unsent_bytes, f"{self.unsent_bytes} unsent bytes counted, {unsent} are"
        listed = {id(stream) for stream in self.dirty}
        for stream in self._streams.values():
            waits = (bool(stream.outbox) and not stream.is_sending_spool) or stream.outcome is not None
            assert not waits or id(stream) in listed, f"stream {stream.call_id} has output, but is not listed as dirty"

    def _add_deadline(self, deadline: Millis, call_id: int) -> None:
        """Add a deadline; remove those of closed streams when there are many."""
        heapq.heappush(self._deadlines, (deadline, call_id))
        if len(self._deadlines) > 2 * len(self._streams) + 64:
            self._deadlines = [entry for entry in self._deadlines if entry[1] in self._streams]
            heapq.heapify(self._deadlines)

    def _abort_id(self, call_id: int, code: ErrorCode) -> None:
        stream = self._streams.get(call_id)
        if stream is not None:
            self.abort(stream, code)

    def abort(self, stream: Stream, code: ErrorCode) -> None:
        """End a stream and tell its service with `on_cancel`."""
        if stream.outcome is None:
            handler = stream.handler
            self.end(stream, code)
            if handler is not None:
                stream.run(handler.on_cancel)

    def _forget(self, stream: Stream) -> None:
        if self._streams.pop(stream.call_id, None) is not None:
            self.unsent_bytes -= stream.unsent_bytes
        # These form cycles, whose bytes would wait for the garbage collector, which counts only objects.
        stream.handler = stream.on_end = None
        stream.outbox = []
        stream.outbox_bytes = stream.buffered_bytes = stream.spools = 0
        self._release(stream)

    def _evict(self, stream: Stream) -> None:
        self.abort(stream, ErrorCode.TOO_MANY_REQUESTS)

    def _release(self, stream: Stream) -> None:
        """Give back what a stream has held while it was open."""
        self._limit.release(stream)
        if stream.end_read is not None:
            stream.end_read()
        stream.head.credentials.holder.kept_bytes -= stream.kept_bytes
        stream.kept_bytes = 0
        self.require_leader.streams.pop(stream.call_id, None)
        self.paused.pop(stream.call_id, None)
