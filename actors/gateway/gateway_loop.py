"""The loop of the gateway's process: uvloop around a `GatewayCore`, its local links, the supervisor and the listeners.

A *turn* is one iteration of the event loop. Connections pass requests to `submit` while their sockets are read. The
first event of an iteration schedules `_end_turn` behind all others. `_end_turn` lets the core send its batches, calls
the callbacks of answered calls, flushes the links, and lets each connection write its output once.

Invariants:
* the callback of a call runs exactly once, unless the call is cancelled before, and never within `submit`;
* an exception in the core's turn ends the gateway, and any other only its call or connection;
* a step that takes longer than `SLICE_MS_MAX` continues in the next iteration, after other sockets.
"""

import asyncio
import signal
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from actors.gateway.auth.credentials_from_headers import NO_CREDENTIALS, Credentials
from actors.gateway.core_interface import Core
from actors.gateway.listener.graceful_shutdown import GracefulShutdown, Listener
from actors.gateway.open_streams import Pieces, StreamHead, StreamMethod
from actors.gateway.rpc_table import Method
from actors.gateway.sharing.holder import Holder
from actors.gateway.sharing.queue import FairQueue
from actors.links.local_links import LocalLinks
from actors.runtime.actor_interface import Source
from actors.runtime.actor_metrics import METRICS_INTERVAL_MS
from actors.runtime.base_actor_loop import BaseActorLoop
from actors.runtime.connection_errors import DURING, Abortable
from actors.runtime.effects import Effect, Halt, RunInBackground, Send
from actors.supervisor.supervisor_link import SupervisorGone, SupervisorLink
from protocol import codec
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import actor_lifecycle
from protocol.types import Millis
from storage.spool import Body

SLICE_MS_MAX: Final = 10
"""Longest work between two looks at other sockets; clients send pings and take a late answer for a failure."""
ANSWERS_PER_SLICE: Final = 256
"""Callbacks that run between two looks at the clock."""
REPORTING_ACTORS: Final = frozenset({"raft", "wal", "applier"})
"""The other actors whose metrics the gateway shows."""

OnAnswer = Callable[[int, Body], None]
"""Receives the `ErrorCode` and, if that is OK, the whole response."""
OnStream = Callable[[list[Pieces], ErrorCode | None], int]
"""Receives messages of a stream, each in pieces, and its status if it has ended; returns the connection's unsent bytes
for this stream."""


class Flushable(Abortable, Protocol):
    """A connection that collects output during a turn."""

    def flush(self) -> None:
        """Write the collected output."""
        ...


class Receiver(Abortable, Protocol):
    """A connection that handles a large input in pieces."""

    holder: Holder

    def receive_piece(self) -> bool:
        """Handle the next piece; return whether there is more."""
        ...


class GatewayLoop(BaseActorLoop):
    """Runs one gateway until it halts. Connections call `submit`, `open_stream` and `mark_dirty`."""

    def __init__(
        self,
        core: Core,
        loop: asyncio.AbstractEventLoop,
        links: LocalLinks | None = None,
        supervisor_link: SupervisorLink | None = None,
        on_metrics: Callable[[actor_lifecycle.MetricsReported], None] | None = None,
    ) -> None:
        """Tests of listeners leave out `links` and `supervisor_link`: the core then has no other actors."""
        super().__init__(core, links, supervisor_link)
        self.core = core
        self.loop = loop
        self.listeners: list[Listener] = []
        self.stopping = False
        self._on_metrics = on_metrics
        self._time = loop.time
        self._received: deque[tuple[Source, Message]] = deque()
        """Messages of the node's other actors that the core has not handled yet."""
        self._calls: dict[int, OnAnswer] = {}
        self._last_call_id = 0
        self._streams: dict[int, OnStream] = {}
        self._answers: deque[tuple[int, int, Body]] = deque()
        self._dirty: list[Flushable] = []
        self._receivers: FairQueue[Receiver] = FairQueue()
        self._received_planned = False
        self._slice_ends = 0.0
        """End of this turn's time slice on the clock `time.monotonic`; 0 before the first use of `overdue`."""
        self._turn_planned = False
        self._has_core_failed = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = Millis(0)
        self._shutdown = GracefulShutdown(loop, self.listeners, self._plan_turn)

    # --- for listeners and connections --------------------------------------------------------------

    def now_ms(self) -> Millis:
        """Return the loop's monotonic clock in milliseconds, as of the start of this iteration."""
        return Millis(int(self._time() * 1000))

    @property
    def calls_open(self) -> int:
        """The number of unary calls that wait for an answer."""
        return len(self._calls)

    def submit(
        self,
        method: Method,
        body: bytes,
        deadline_ms: Millis | None,
        on_answer: OnAnswer,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> int:
        """Pass a request to the core; `on_answer(code, body)` is called at the end of this turn or a later one.

        Args:
            method: an entry of `METHODS`.
            body: the protobuf request as the client sent it.
            deadline_ms: the client's deadline on the clock of `now_ms`, or None.
            on_answer: if it raises, it is called once more, with `INTERNAL`.
            credentials: the token or certificate name of the request.

        Returns:
            The call id, for `cancel`.
        """
        self._last_call_id = call_id = self._last_call_id + 1
        self._calls[call_id] = on_answer
        self.core.submit(call_id, method, body, self.now_ms(), deadline_ms, credentials)
        if not self._turn_planned:
            self._plan_turn()
        return call_id

    def cancel(self, call_id: int) -> None:
        """Forget a call or a stream: its callback does not run. A command may still be applied."""
        if self._calls.pop(call_id, None) is not None:
            self.core.cancel(call_id)
            self._plan_turn()
        elif self._streams.pop(call_id, None) is not None:
            self.core.streams.cancel(call_id)
            self._plan_turn()

    def open_stream(self, method: StreamMethod, head: StreamHead, on_stream: OnStream) -> int:
        """Open a streaming call; `on_stream` is called at the end of turns, never from within this call.

        If `on_stream` raises, the stream is cancelled, and `on_stream` is called once more, with `INTERNAL`.

        Returns:
            The call id, for `stream_message`, `stream_half_closed`, `stream_held` and `cancel`.
        """
        self._last_call_id = call_id = self._last_call_id + 1
        self._streams[call_id] = on_stream
        self.core.streams.open(call_id, method, head, self.now_ms())
        self._plan_turn()
        return call_id

    def stream_message(self, call_id: int, body: bytes) -> None:
        """Pass a client's message on a stream to its service."""
        self.core.streams.message(call_id, body, self.now_ms())
        self._plan_turn()

    def stream_half_closed(self, call_id: int) -> None:
        """Note that the client sends no more messages on a stream."""
        self.core.streams.half_close(call_id, self.now_ms())
        self._plan_turn()

    def stream_held(self, call_id: int, buffered_bytes: int) -> None:
        """Note that the connection still has `buffered_bytes` to send on a stream."""
        self.core.streams.held(call_id, buffered_bytes, self.now_ms())
        self._plan_turn()

    def mark_dirty(self, connection: Flushable) -> None:
        """Schedule `connection.flush()` for the end of this turn; call this at most once a turn for a connection."""
        self._dirty.append(connection)
        if not self._turn_planned:
            self._plan_turn()

    def request_metrics(self, number: int) -> frozenset[str]:
        """Request the metrics of the node's other actors, and return their names; `on_metrics` gets the answers."""
        if self._links is None:
            return frozenset()
        request = actor_lifecycle.MetricsRequested(number=number)
        self._perform([Send(actor, request) for actor in REPORTING_ACTORS])
        self._plan_turn()
        return REPORTING_ACTORS

    @property
    def overdue(self) -> bool:
        """Whether `SLICE_MS_MAX` have passed since this was first read in this turn."""
        now = time.monotonic()
        if not self._slice_ends:
            self._slice_ends = now + SLICE_MS_MAX / 1000
            self._plan_turn()
        return now > self._slice_ends

    def receive_in_pieces(self, connection: Receiver) -> bool:
        """Call `connection.receive_piece()` until it returns False; return whether it did within this turn.

        Otherwise later iterations continue, and the clients of such connections take turns with one piece each.
        """
        if not self._receivers:
            while not self.overdue:
                if not connection.receive_piece():
                    return True
            self.loop.call_soon(self._receive_pieces)
        self._receivers.append(connection.holder.path, connection)
        return False

    def _receive_pieces(self) -> None:
        receivers = self._receivers
        overdue = self.overdue  # even then, handle one piece
        while receivers:
            connection = receivers.popleft()
            try:
                if connection.receive_piece():
                    receivers.append(connection.holder.path, connection)
            except Exception as error:  # noqa: BLE001 - only this connection fails
                self._contain(error, "connection")
                connection.abort()
            if overdue or self.overdue:
                break
        if receivers:
            self.loop.call_soon(self._receive_pieces)

    # --- start and stop -----------------------------------------------------------------------------

    def run(self) -> Halt:
        """Run until the core halts, the supervisor is gone or a stop is complete; return the reason."""
        loop = self.loop
        loop.set_exception_handler(self._on_loop_exception)
        if self._supervisor_link is not None:
            loop.add_signal_handler(signal.SIGTERM, self.run_core, self.stop)
            # A terminal sends SIGINT to the whole process group; the supervisor alone reacts to it.
            loop.add_signal_handler(signal.SIGINT, lambda: None)
            loop.add_reader(self._supervisor_link.fileno(), self.run_core, self._on_supervisor_link)
        if self._links is not None:
            loop.add_reader(self._links.sockets.fileno(), self.run_core, self._on_links)
        try:
            self._perform(self.core.start(self.now_ms()))
            for listener in self.listeners:
                listener.start()
            self._progress.started()
            self._report_every_interval()
            self._plan_turn()
            if self._halt is None:
                loop.run_forever()
        except OSError as error:
            self._halt = Halt(f"{type(error).__name__}: {error}", failed=True)
        finally:
            for listener in self.listeners:
                listener.stop()
        assert self._halt is not None, "the loop ends with a halt"
        self._report_halt(self._halt)
        return self._halt

    def stop(self) -> None:
        """Refuse further requests, wait for open calls, then end (`GracefulShutdown`). Safe to call twice."""
        if self.stopping:
            return
        self.stopping = True
        self._shutdown.begin_drain(self.now_ms())
        self.core.streams.end_all(ErrorCode.STOPPED)
        self._plan_turn()

    def _advance_stop(self, now: Millis) -> None:
        """Continue to stop: first calls end, then the core, then the connections."""
        if self._halt is None:
            if not self._shutdown.is_drained(now, len(self._calls)):
                return
            self._handle_message(actor_lifecycle.StopActor(), Source("supervisor"), now)
            self._deliver_all()
            for on_answer in list(self._calls.values()):
                on_answer(ErrorCode.STOPPED, b"")
            self._calls.clear()
            self._flush_connections()
            self._shutdown.begin_last_writes(now)
        self._shutdown.stop_loop_if_written(now)

    def _end(self, halt: Halt) -> None:
        super()._end(halt)
        if not self.stopping:
            self.loop.stop()

    def _fail(self, error: BaseException) -> None:
        super()._fail(error)
        self.loop.stop()

    def _on_loop_exception(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self._has_core_failed and error is not None:
            self._fail(error)
        elif not isinstance(error, Exception) or (isinstance(error, OSError) and DURING not in context):
            # asyncio reports a failed client socket here; it is already closing the connection.
            self._log.warning("loop_warning", message=str(context.get("message")), error=repr(error))
        else:
            self._contain(error, context.get(DURING, "connection" if "transport" in context else "task"))

    def run_core(self, step: Callable[[], None]) -> None:
        """Run a step that changes what all clients share, so that its exception must end the gateway."""
        try:
            step()
        except Exception:
            self._has_core_failed = True
            raise

    # --- turns --------------------------------------------------------------------------------------

    def _plan_turn(self) -> None:
        if not self._turn_planned:
            self._turn_planned = True
            self.loop.call_soon(self.run_core, self._end_turn)

    def _end_turn(self) -> None:
        self._turn_planned = False
        self._slice_ends = 0.0
        core = self.core
        now = self.now_ms()
        deadline = core.deadline
        if deadline is not None and now >= deadline:
            self._perform(core.wake(now))
        effects = core.end_turn(now)
        if effects:
            self._perform(effects)
        if core.answers or self._answers:
            self._deliver_answers()
        if core.streams.dirty:
            self._deliver_stream_messages()
        if self._links is not None:
            self._links.flush()
        if self._dirty:
            self._flush_connections()
        deadline = core.deadline
        if deadline is not None:
            self._arm_timer(deadline)
        if self.stopping:
            self._advance_stop(now)

    def _deliver_answers(self) -> None:
        """Call the callbacks of answered calls, for at most one time slice."""
        waiting = self._answers
        waiting += self.core.answers
        self.core.answers = []
        calls = self._calls
        until = time.monotonic() + SLICE_MS_MAX / 1000
        while waiting:
            for _ in range(min(ANSWERS_PER_SLICE, len(waiting))):
                call_id, code, body = waiting.popleft()
                on_answer = calls.pop(call_id, None)
                if on_answer is not None:
                    try:
                        on_answer(code, body)
                    except Exception as error:  # noqa: BLE001 - only this call fails
                        self._fail_call(error, partial(on_answer, ErrorCode.INTERNAL, b""))
            if time.monotonic() > until:
                break
        if waiting:
            self._plan_turn()

    def _deliver_stream_messages(self) -> None:
        """Pass the messages of streams to their connections, for at most one time slice."""
        table = self.core.streams
        dirty, table.dirty = table.dirty, []
        now = self.now_ms()
        until = time.monotonic() + SLICE_MS_MAX / 1000
        for position, stream in enumerate(dirty):
            if position & 63 == 63 and time.monotonic() > until:
                table.dirty += dirty[position:]
                self._plan_turn()
                break
            messages, outcome = table.take(stream)
            call_id = stream.call_id
            on_stream = self._streams.get(call_id) if outcome is None else self._streams.pop(call_id, None)
            if on_stream is None:
                continue
            try:
                table.held(call_id, on_stream(messages, outcome), now)
            except Exception as error:  # noqa: BLE001 - only this stream fails
                self.cancel(call_id)
                self._fail_call(error, partial(on_stream, [], ErrorCode.INTERNAL))
        if table.dirty:
            self._plan_turn()

    def _fail_call(self, error: Exception, tell_client: Callable[[], object]) -> None:
        self._contain(error, "response")
        try:
            tell_client()
        except Exception as second:  # noqa: BLE001 - the client's deadline ends the call
            self._contain(second, "response")

    def _deliver_all(self) -> None:
        self._answers += self.core.answers
        self.core.answers = []
        while self._answers:
            self._deliver_answers()
        while self.core.streams.dirty:
            self._deliver_stream_messages()

    def _flush_connections(self) -> None:
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            try:
                connection.flush()
            except Exception as error:  # noqa: BLE001 - only this connection fails
                self._contain(error, "connection")
                connection.abort()

    def _arm_timer(self, due: Millis) -> None:
        """Schedule a turn at `due`; an earlier timer is enough, because each turn arms the next."""
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        self._timer_due = due
        self._timer = self.loop.call_at(due / 1000, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._plan_turn()

    # --- links and supervisor -----------------------------------------------------------------------

    def _on_links(self) -> None:
        """Read messages of other actors; the loop calls again for the rest, after other sockets."""
        assert self._links is not None, "only a gateway with links reads them"
        self._links.sockets.wait(0)
        received = self._receive_packets()
        if not received:
            return
        for source, bodies in received:
            for body in bodies:
                self._received.append((source, codec.decode(body)))
        if not self._received_planned:
            self._handle_received()

    def _handle_received(self) -> None:
        """Pass received messages to the core, for at most one time slice."""
        self._received_planned = False
        received = self._received
        now = self.now_ms()
        while received:
            source, message = received.popleft()
            self._handle_message(message, source, now)
            if received and self.overdue:
                self._received_planned = True
                self.loop.call_soon(self.run_core, self._handle_received)
                break
        self._plan_turn()

    def _handle_message(self, message: Message, source: Source, now: Millis) -> None:
        if isinstance(message, actor_lifecycle.MetricsReported):
            if self._on_metrics is not None:
                self._on_metrics(message)
        else:
            super()._handle_message(message, source, now)

    def _on_supervisor_link(self) -> None:
        try:
            stop = self._receive_supervisor(self.now_ms())
        except SupervisorGone:
            self._halt = Halt("the supervisor is gone")
            self.loop.stop()
            return
        if stop is not None:
            self.stop()
        self._plan_turn()

    def _report_every_interval(self) -> None:
        self.loop.call_later(METRICS_INTERVAL_MS / 1000, self._report_every_interval)
        self._report_progress()

    # --- effects ------------------------------------------------------------------------------------

    def _perform_other(self, effect: Effect) -> None:
        if not isinstance(effect, RunInBackground):
            super()._perform_other(effect)
            return
        future = self.loop.run_in_executor(None, effect.job)

        def done() -> None:
            self._handle_message(future.result(), Source("gateway"), self.now_ms())
            self._plan_turn()

        future.add_done_callback(lambda _future: self.run_core(done))
