"""Runs calls that need several requests to the store, or wait for a key to change: locks and elections.

A service is written as a *flow*: a generator that yields steps and receives their results. `StoreRequest` makes a
request through the core, `WaitForEvents` adds a watcher. If a step fails, `ClientError` is raised in the flow. If the
client is gone, `CallEnded` is raised; the flow can then still write to clean up, but not read or wait for events.
Each call is a stream in the `StreamTable`, also that of a unary RPC, so it has a deadline and notices the client's end.

Invariants: a flow has at most one open request or one watcher; each flow ends, because requests have deadlines, and
waits end with the call.
"""

from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from actors.gateway.core.calls import Call
from actors.gateway.core.methods import Method, StreamMethod, parse_to_keep
from actors.gateway.core.router import Core
from actors.gateway.core.streams import Pieces, Stream, StreamHead
from actors.gateway.services.kv.methods import RANGE
from actors.gateway.services.watch.hub import Watcher, WatchHub
from actors.gateway.services.watch.responses import Chunk
from protocol.errors import ClientError, ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis
from storage.spool import Body, whole


class StoreRequest(NamedTuple):
    """A step that makes a request to the store; its result is the encoded response."""

    method: Method
    body: bytes
    is_new_work: bool


class WaitForEvents(NamedTuple):
    """A step that waits for events from revision `start` on; its result is a list of at least one event, in order."""

    key: bytes
    range_end: bytes
    start: int
    filters: int = 0
    """`NO_PUT` or `NO_DELETE`."""


class CallEnded(Exception):
    """The client is gone, or the call has timed out."""


Flow = Generator[StoreRequest | WaitForEvents, Any]
type Steps[T] = Generator[StoreRequest | WaitForEvents, Any, T]
"""A part of a flow that returns a value, for `yield from`."""
Respond = Callable[[Message], bool]
"""Sends a response; returns False if the call has already ended, so that the flow can undo its changes."""

_RETRIED_ERRORS: Final = frozenset(
    {ErrorCode.LEADER_CHANGED, ErrorCode.TIMEOUT_CONNECTION_LOST, ErrorCode.DUPLICATE_BATCH}
)


def ask[M: Message](
    method: Method, request: Message, response: type[M], *, repeatable: bool, is_new_work: bool = False
) -> Steps[M]:
    """Make a request to the store and return the response.

    Args:
        method: the RPC.
        request: the protobuf request.
        response: the class of the response.
        repeatable: repeat the request if a change of leader leaves its outcome unknown.
        is_new_work: the flow can do without it, so it is refused under overload, and left out if the client is gone.

    Raises:
        ClientError: the store has returned an error.
    """
    body = request.SerializeToString()
    while True:
        try:
            answer: bytes = yield StoreRequest(method, body, is_new_work)
        except ClientError as refused:
            if repeatable and refused.code in _RETRIED_ERRORS:
                is_new_work = False  # the flow must learn what the first attempt has done
                continue
            raise
        return response.FromString(answer)


class Flows:
    """Opens the streams of the methods that are written as flows."""

    def __init__(self, core: Core, hub: WatchHub) -> None:
        self.core = core
        self.hub = hub
        self.open_flows = 0
        """The number of flows that have not ended, including those that still clean up."""
        self.last_response = b""
        """The observers of an election get the same response one after the other, and share one copy of it."""

    def serve[M: Message](
        self, method: Method | StreamMethod, request: type[M], begin: Callable[[M, Respond], Flow]
    ) -> None:
        """Run the flow that `begin` returns for each call of `method`."""
        if isinstance(method, Method):
            stream_method = StreamMethod(None, method.service, method.name, is_permitted_once=False)
            self.core.serve(method, partial(self._open_unary, stream_method))
            method = stream_method
        self.core.streams.serve(method, lambda stream, _now: _Session(self, request, begin, stream))

    def _open_unary(self, method: StreamMethod, call: Call) -> None:
        def finish(code: ErrorCode, messages: list[Pieces]) -> None:
            core.calls.finish(call, code, messages[0][0] if messages else b"")

        core, now = self.core, self.core.scheduler.now
        assert call.id is not None, "only clients call these methods"
        call.is_timed = False
        core.streams.open(
            call.id, method, StreamHead(deadline=call.deadline, credentials=call.credentials), now, finish
        )
        core.streams.message(call.id, call.body, now)


class _Session:
    """One call with its flow."""

    def __init__[M: Message](
        self, shared: Flows, request: type[M], begin: Callable[[M, Respond], Flow], stream: Stream
    ) -> None:
        self.stream = stream
        self.behind: dict[Watcher, None] = {}
        self.lagging: dict[Watcher, None] = {}
        self._shared = shared
        self._begin: Callable[[bytes], Flow] = lambda body: begin(parse_to_keep(request, body), self._respond)
        self._flow: Flow | None = None
        self._awaited: WaitForEvents | None = None
        """A wait that starts when the hub is ready for watchers."""
        self._watcher: Watcher | None = None
        self._events: list[Body] = []
        """Encoded, and shared with other watchers."""
        self._has_ended = False

    # --- from the client ---------------------------------------------------------------------------

    def on_message(self, body: bytes, now: Millis) -> None:
        """Start the flow with the client's request; ignore further messages."""
        if self._flow is not None:
            return
        try:
            self._flow = self._begin(body)
        except DecodeError:
            self.stream.end(ErrorCode.MALFORMED)
            return
        self.stream.keep(len(body))
        self._shared.open_flows += 1
        self._run_next_step(None)

    def on_half_close(self, now: Millis) -> None:
        """End the call if there was no request."""
        if self._flow is None:
            self.stream.end(ErrorCode.MALFORMED)

    def on_writable(self, now: Millis) -> None:
        """Let the hub send more events."""
        self._shared.hub.on_writable(self)

    def on_cancel(self) -> None:
        """Stop a wait with `CallEnded`; an open request still returns its answer, so that the flow can clean up."""
        self._has_ended = True
        if self._stop_watching():
            self._run_next_step(CallEnded())

    # --- the flow ----------------------------------------------------------------------------------

    def _respond(self, message: Message) -> bool:
        is_open = self.stream.outcome is None
        response = message.SerializeToString()
        if response != self._shared.last_response:
            self._shared.last_response = response
        self.stream.send(self._shared.last_response)
        return is_open

    def _run_next_step(self, outcome: object) -> None:
        """Pass a step's result, or an exception, to the flow, and start the next step."""
        flow = self._flow
        assert flow is not None, "a step belongs to a flow"
        try:
            step = flow.throw(outcome) if isinstance(outcome, Exception) else flow.send(outcome)
        except StopIteration:
            self._end(ErrorCode.OK)
        except ClientError as refused:
            self._end(refused.code)
        except CallEnded:
            self._end(ErrorCode.CANCELED)
        except Exception as error:  # noqa: BLE001 - only this call fails
            self.stream.fail(error)
            self._end(ErrorCode.INTERNAL)
        else:
            if self._has_ended and (isinstance(step, WaitForEvents) or step.is_new_work or step.method is RANGE):
                self._run_next_step(CallEnded())
            elif isinstance(step, StoreRequest) and step.method is RANGE:
                self._shared.core.read(self.stream, RANGE, step.body, self._on_answer, is_new_work=step.is_new_work)
            elif isinstance(step, StoreRequest):  # a flow must learn the outcome of its writes, also after its end
                on_answer, credentials = partial(self.stream.run, self._on_answer), self.stream.head.credentials
                self._shared.core.request(step.method, step.body, credentials, on_answer, is_new_work=step.is_new_work)
            else:
                self._awaited = step
                self.resume()

    def _end(self, code: ErrorCode) -> None:
        self._shared.open_flows -= 1
        self._shared.hub.forget(self)
        self.stream.end(code)

    def _on_answer(self, code: int, body: bytes) -> None:
        if code:
            self._run_next_step(ClientError(ErrorCode(code)))
        else:
            self._run_next_step(body)

    # --- from the hub ------------------------------------------------------------------------------

    def resume(self) -> None:
        """Add the watcher of a wait if the hub is ready."""
        hub, step = self._shared.hub, self._awaited
        if step is None or not hub.ready(self, previous=False):
            return
        self._awaited = None
        watcher = Watcher(self, 0, step.key, step.range_end, step.filters)
        if hub.admit(watcher):
            self._watcher = watcher
            hub.add(watcher, step.start)
        else:
            self._run_next_step(ClientError(ErrorCode.TOO_MANY_REQUESTS))

    def send_events(self, watcher: Watcher, chunk: Chunk) -> None:
        """Keep events until `on_progress`, because more responses of the same delivery can follow."""
        if not self._events:
            self._shared.hub.subscribe_progress(self)
        # Only a wait for a prefix can have a large revision, and it needs just the first event.
        self._events.append(chunk.payload if isinstance(chunk.payload, bytes) else chunk.payload.part(0, chunk.ends[0]))

    def on_progress(self) -> None:
        """Continue the flow with the events that have arrived."""
        payloads = self._events
        if not payloads:
            return
        self._stop_watching()
        try:
            events = [event for payload in payloads for event in rpc.WatchResponse.FromString(whole(payload)).events]
        except ClientError as error:
            self._run_next_step(ClientError(error.code))
        else:
            self._run_next_step(events)

    def cancel_compacted(self, watcher: Watcher, compacted: int) -> None:
        """Fail the wait: its event may be among the compacted ones."""
        self._stop_watching()
        self._run_next_step(ClientError(ErrorCode.COMPACTED))

    def cancel(self, watcher: Watcher, code: ErrorCode) -> None:
        """Fail the wait with `code`."""
        self._stop_watching()
        self._run_next_step(ClientError(code))

    def _stop_watching(self) -> bool:
        """Stop a wait; return whether there was one."""
        waited = self._awaited is not None or self._watcher is not None
        self._awaited = None
        watcher, self._watcher = self._watcher, None
        self._events = []
        if watcher is not None:
            self._shared.hub.remove(watcher)
        self._shared.hub.unsubscribe_progress(self)
        return waited
