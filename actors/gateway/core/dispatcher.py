"""The way into the gateway's core for transports and APIs: it numbers their calls, and calls back with the answers.

A *turn* is one iteration of the event loop. Connections submit requests while their sockets are read, and the first
event of an iteration plans the end of the turn behind all others. Only then are answers delivered and connections
written to, so that each connection writes once, however many answers it gets.

Invariants:
* the callback of a call runs exactly once, unless the call is cancelled before, and never within `submit`;
* an exception in a step of `run_core` ends the gateway, and any other only its call or connection;
* input beyond `TURN_S`, and output beyond one step, is left to tasks of the core's scheduler;
* connections that have much to write follow all that have little, for as long as the rest of the turn has taken.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.core.methods import Method, StreamMethod
from actors.gateway.core.sharing import FairQueue, Holder
from actors.gateway.core.spools import ClientSpools
from actors.gateway.core.streams import Pieces, StreamHead, StreamTable
from actors.runtime.actor import Actor
from actors.runtime.connection_errors import Abortable, report_error
from actors.runtime.scheduler import TURN_S, Scheduler, Task
from protocol.errors import ErrorCode
from protocol.types import Millis
from storage.spool import Body

CALLBACKS_PER_STEP: Final = 256
OnAnswer = Callable[[int, Body], None]
"""Receives the `ErrorCode` and, if that is OK, the whole response."""
OnStream = Callable[[list[Pieces], ErrorCode | None], int]
"""Receives messages of a stream, each in pieces, and its status if it has ended; returns the connection's unsent bytes
for this stream."""


class CoreInterface(Actor, Protocol):
    """See `actors.gateway.core.router.Core`."""

    answers: list[tuple[int, int, Body]]
    scheduler: Scheduler
    streams: StreamTable
    spools: ClientSpools

    def submit(
        self,
        call_id: int,
        method: Method,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None: ...

    def cancel(self, call_id: int) -> None: ...


class Flushable(Abortable, Protocol):
    """A connection that collects output during a turn."""

    def flush(self) -> None: ...


class Receiver(Abortable, Protocol):
    """A connection that handles a large input in pieces."""

    holder: Holder

    def receive_piece(self) -> bool:
        """Handle the next piece; return whether there is more."""
        ...


class Dispatcher:
    """The open calls and streams of all connections, and their share of each turn."""

    def __init__(self, core: CoreInterface, loop: asyncio.AbstractEventLoop, end_turn: Callable[[], None]) -> None:
        """`end_turn` lets the core work, and then calls `deliver` and `flush_connections`."""
        self.core = core
        self.loop = loop
        self.has_core_failed = False
        self._scheduler = core.scheduler
        self._scheduler.clock = time.monotonic
        self._receiving = Task(core.scheduler, self._receive_piece)
        self._delivering = Task(core.scheduler, self._deliver_some)
        self._end_turn = end_turn
        self._time = loop.time
        self._last_call_id = 0
        self._calls: dict[int, OnAnswer] = {}
        self._streams: dict[int, OnStream] = {}
        self._answers: deque[tuple[int, int, Body]] = deque()
        self._dirty: list[Flushable] = []
        self._bulk_writers: deque[Flushable] = deque()
        self._receivers: FairQueue[Receiver] = FairQueue()
        self._is_turn_planned = False
        self._began_s = 0.0
        self._slice_ends: float | None = None
        """End of this turn's time for input, on the scheduler's clock; it begins with the first use of `overdue`."""

    # --- calls and streams ------------------------------------------------------------------------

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
        self.plan_turn()
        return call_id

    def cancel(self, call_id: int) -> None:
        """Forget a call or a stream: its callback does not run. A command may still be applied."""
        if self._calls.pop(call_id, None) is not None:
            self.core.cancel(call_id)
            self.plan_turn()
        elif self._streams.pop(call_id, None) is not None:
            self.core.streams.cancel(call_id)
            self.plan_turn()

    @property
    def calls_open(self) -> int:
        """The number of unary calls that wait for an answer."""
        return len(self._calls)

    def open_stream(self, method: StreamMethod, head: StreamHead, on_stream: OnStream) -> int:
        """Open a streaming call; `on_stream` is called at the end of turns, never from within this call.

        If `on_stream` raises, the stream is cancelled, and `on_stream` is called once more, with `INTERNAL`.

        Returns:
            The call id, for `stream_message`, `stream_half_closed`, `stream_held` and `cancel`.
        """
        self._last_call_id = call_id = self._last_call_id + 1
        self._streams[call_id] = on_stream
        self.core.streams.open(call_id, method, head, self.now_ms())
        self.plan_turn()
        return call_id

    def stream_message(self, call_id: int, body: bytes) -> None:
        self.core.streams.message(call_id, body, self.now_ms())
        self.plan_turn()

    def stream_half_closed(self, call_id: int) -> None:
        """Note that the client sends no more messages on a stream."""
        self.core.streams.half_close(call_id, self.now_ms())
        self.plan_turn()

    def stream_held(self, call_id: int, buffered_bytes: int) -> None:
        """Note that the connection still has `buffered_bytes` to send on a stream."""
        self.core.streams.held(call_id, buffered_bytes, self.now_ms())
        self.plan_turn()

    # --- turns ------------------------------------------------------------------------------------

    def now_ms(self) -> Millis:
        """Return the loop's monotonic clock in milliseconds, as of the start of this iteration."""
        return Millis(int(self._time() * 1000))

    def plan_turn(self) -> None:
        """Schedule the end of this turn. Safe to call twice."""
        if not self._is_turn_planned:
            self._is_turn_planned = True
            self.loop.call_soon(self.run_core, self._run_turn)

    def _run_turn(self) -> None:
        self._is_turn_planned = False
        self._began_s = self._scheduler.clock() if self._slice_ends is None else self._slice_ends - TURN_S
        self._slice_ends = None
        self._end_turn()

    def run_core(self, step: Callable[[], None]) -> None:
        """Run a step that changes what all clients share, so that its exception must end the gateway."""
        try:
            step()
        except Exception:
            self.has_core_failed = True
            raise

    @property
    def overdue(self) -> bool:
        """Whether `TURN_S` has passed since this was first read in this turn."""
        now = self._scheduler.clock()
        if self._slice_ends is not None:
            return now > self._slice_ends
        self._slice_ends = now + TURN_S
        self.plan_turn()
        return False

    def receive_in_pieces(self, connection: Receiver) -> bool:
        """Call `connection.receive_piece()` until it returns False; return whether it did within this turn.

        Otherwise later iterations continue, and the clients of such connections take turns with one piece each.
        """
        if not self._receivers:
            while not self.overdue:
                if not connection.receive_piece():
                    return True
            self._scheduler.use_up_turn()
            self._receiving.plan()
            self.plan_turn()
        self._receivers.append(connection.holder.path, connection)
        return False

    def _receive_piece(self) -> bool:
        connection = self._receivers.popleft()
        try:
            if connection.receive_piece():
                self._receivers.append(connection.holder.path, connection)
        except Exception as error:  # noqa: BLE001 - only this connection fails
            report_error(error, "connection")
            connection.abort()
        return bool(self._receivers)

    def mark_dirty(self, connection: Flushable, *, is_bulk: bool = False) -> None:
        """Schedule one call of `connection.flush()`: for the end of this turn, or if `is_bulk` for its turn."""
        if is_bulk:
            self._bulk_writers.append(connection)
        else:
            self._dirty.append(connection)
        self.plan_turn()

    # --- the end of a turn ------------------------------------------------------------------------

    def deliver(self) -> None:
        """Pass the core's answers and messages to their callbacks; what exceeds a step follows in later turns."""
        if self._deliver_some():
            self._delivering.plan()
            self.plan_turn()

    def _deliver_some(self) -> bool:
        core = self.core
        if core.answers or self._answers:
            self._deliver_answers()
        if core.streams.dirty:
            self._deliver_stream_messages()
        has_more = bool(self._answers or core.streams.dirty)
        self._delivering.note(is_behind=has_more)
        return has_more

    def _deliver_answers(self) -> None:
        waiting = self._answers
        waiting += self.core.answers
        self.core.answers = []
        for _ in range(min(CALLBACKS_PER_STEP, len(waiting))):
            call_id, code, body = waiting.popleft()
            on_answer = self._calls.pop(call_id, None)
            if on_answer is not None:
                try:
                    on_answer(code, body)
                except Exception as error:  # noqa: BLE001 - only this call fails
                    self._fail_call(error, partial(on_answer, ErrorCode.INTERNAL, b""))

    def _deliver_stream_messages(self) -> None:
        table, now = self.core.streams, self.now_ms()
        dirty = table.dirty[:CALLBACKS_PER_STEP]
        del table.dirty[:CALLBACKS_PER_STEP]
        for stream in dirty:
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

    def _fail_call(self, error: Exception, tell_client: Callable[[], object]) -> None:
        report_error(error, "response")
        try:
            tell_client()
        except Exception as second:  # noqa: BLE001 - the client's deadline ends the call
            report_error(second, "response")

    def end_all_calls(self) -> None:
        """Deliver all that the core has left, and fail the other calls with `STOPPED`."""
        while self.core.answers or self._answers or self.core.streams.dirty:
            self.deliver()
        self._answers += [(call_id, ErrorCode.STOPPED, b"") for call_id in self._calls]
        while self._answers:
            self._deliver_answers()

    def flush_connections(self) -> None:
        dirty, self._dirty = self._dirty, []
        has_bulk = bool(self._bulk_writers)
        for connection in dirty:
            _flush(connection)
        if not has_bulk:
            return
        # With one write in each turn, a flood's long turns would leave a watcher less than the flood makes.
        clock = self._scheduler.clock
        ends_s = clock() + min(clock() - self._began_s, TURN_S)
        while self._bulk_writers:
            _flush(self._bulk_writers.popleft())
            if self._bulk_writers and clock() >= ends_s:
                self.plan_turn()
                return


def _flush(connection: Flushable) -> None:
    try:
        connection.flush()
    except Exception as error:  # noqa: BLE001 - only this connection fails
        report_error(error, "connection")
        connection.abort()
