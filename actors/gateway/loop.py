"""The loop of the gateway's process: uvloop around the core, its local links, the supervisor and the listeners.

Clients reach the core through the `Dispatcher`, and the node's other actors through the links. Both plan a turn, at
whose end (`_end_turn`) the core sends its batches and the connections get their answers.
"""

import asyncio
import signal
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

from actors.gateway.core.dispatcher import CoreInterface, Dispatcher
from actors.links.local import LocalLinks
from actors.runtime.actor import METRICS_INTERVAL_MS, Source
from actors.runtime.connection_errors import DURING
from actors.runtime.effects import Effect, Halt, RunInBackground, Send
from actors.runtime.loop import BaseActorLoop
from actors.runtime.scheduler import Task
from actors.supervisor.link import SupervisorGone, SupervisorLink
from protocol import codec
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import lifecycle
from protocol.types import Millis

REPORTING_ACTORS: Final = frozenset({"raft", "wal", "applier"})
"""The other actors whose metrics the gateway shows."""
DRAIN_MS_MAX: Final = 2000
"""After a request to stop, open calls have this time to end."""
LAST_WRITES_MS_MAX: Final = 500
"""After that, clients have this time to read their last answers."""
IDLE_CHECK_S: Final = 0.01
"""The interval between two checks whether the last answers are written."""


class Listener(Protocol):
    """A port or endpoint for clients."""

    def start(self) -> None:
        """Listen; called before the loop runs. Raises `OSError` if the address is not available."""
        ...

    def drain(self) -> None:
        """Refuse further requests and tell clients to go elsewhere; open calls continue."""
        ...

    @property
    def idle(self) -> bool:
        """Whether all output has been written."""
        ...

    def stop(self) -> None: ...


class GatewayLoop(BaseActorLoop):
    """Runs one gateway until it halts."""

    def __init__(
        self,
        core: CoreInterface,
        loop: asyncio.AbstractEventLoop,
        links: LocalLinks | None = None,
        supervisor_link: SupervisorLink | None = None,
        on_metrics: Callable[[lifecycle.MetricsReported], None] | None = None,
    ) -> None:
        """Tests of listeners leave out `links` and `supervisor_link`: the core then has no other actors."""
        super().__init__(core, links, supervisor_link)
        self.core = core
        self.loop = loop
        self.dispatcher = Dispatcher(core, loop, self._end_turn)
        self.listeners: list[Listener] = []
        self.drain_ms_max = DRAIN_MS_MAX
        self._on_metrics = on_metrics
        self._received: deque[tuple[Source, Message]] = deque()
        """Messages of the node's other actors that the core has not handled yet."""
        self._handling = Task(core.scheduler, self._handle_received)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = Millis(0)
        self._stop_step_ends: Millis | None = None
        """While the gateway stops: the time limit of the drain, and then that of the last writes."""

    def run(self) -> Halt:
        """Run until the core halts, the supervisor is gone or a stop is complete; return the reason."""
        loop = self.loop
        loop.set_exception_handler(self._on_loop_exception)
        if self._supervisor_link is not None:
            loop.add_signal_handler(signal.SIGTERM, self.dispatcher.run_core, self.stop)
            # A terminal sends SIGINT to the whole process group; the supervisor alone reacts to it.
            loop.add_signal_handler(signal.SIGINT, lambda: None)
            loop.add_reader(self._supervisor_link.fileno(), self.dispatcher.run_core, self._on_supervisor_link)
        if self._links is not None:
            if self._supervisor_link is not None:
                self._links.sockets.watch(self._supervisor_link.fileno())
            loop.add_reader(self._links.sockets.fileno(), self.dispatcher.run_core, self._on_links)
        try:
            self._perform(self.core.start(self.dispatcher.now_ms()))
            for listener in self.listeners:
                listener.start()
            self._progress.started()
            self._report_every_interval()
            self.dispatcher.plan_turn()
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

    # --- turns ------------------------------------------------------------------------------------

    def _end_turn(self) -> None:
        core, dispatcher = self.core, self.dispatcher
        now = dispatcher.now_ms()
        deadline = core.deadline
        if deadline is not None and now >= deadline:
            self._perform(core.wake(now))
        effects = core.end_turn(now)
        if effects:
            self._perform(effects)
        dispatcher.deliver()
        if self._links is not None:
            self._links.flush()
        dispatcher.flush_connections()
        deadline = core.deadline
        if deadline is not None:
            self._arm_timer(deadline)
        if self._stop_step_ends is not None:
            self._advance_stop(now, is_late=now >= self._stop_step_ends)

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
        self.dispatcher.plan_turn()

    # --- other actors and the supervisor ----------------------------------------------------------

    def _on_links(self) -> None:
        """Read messages of other actors; the loop calls again for the rest, after other sockets."""
        assert self._links is not None, "only a gateway with links reads them"
        if self._links.sockets.wait(0):
            self._on_supervisor_link()  # first: it announces a new actor before that actor sends
        received = self._receive_packets()
        if not received:
            return
        for source, bodies in received:
            for body in bodies:
                self._received.append((source, codec.decode(body)))
        if self._handle_received():
            self._handling.plan()
            self.core.scheduler.work()
        self.dispatcher.plan_turn()

    def _handle_received(self) -> bool:
        if self._received:
            source, message = self._received.popleft()
            self._handle_message(message, source, self.dispatcher.now_ms())
        self._handling.note(is_behind=bool(self._received))
        return bool(self._received)

    def _handle_message(self, message: Message, source: Source, now: Millis) -> None:
        if isinstance(message, lifecycle.MetricsReported):
            if self._on_metrics is not None:
                self._on_metrics(message)
        else:
            super()._handle_message(message, source, now)

    def request_metrics(self, number: int) -> frozenset[str]:
        """Request the metrics of the node's other actors, and return their names; `on_metrics` gets the answers."""
        request = lifecycle.MetricsRequested(number=number)
        self._perform([Send(actor, request) for actor in REPORTING_ACTORS])
        self.dispatcher.plan_turn()
        return REPORTING_ACTORS

    def _on_supervisor_link(self) -> None:
        while self._received:  # they can be from an actor whose successor is announced now
            source, message = self._received.popleft()
            self._handle_message(message, source, self.dispatcher.now_ms())
        try:
            stop = self._receive_supervisor(self.dispatcher.now_ms())
        except SupervisorGone:
            self._halt = Halt("the supervisor is gone")
            self.loop.stop()
            return
        if stop is not None:
            self.stop()
        self.dispatcher.plan_turn()

    def _report_every_interval(self) -> None:
        self.loop.call_later(METRICS_INTERVAL_MS / 1000, self._report_every_interval)
        self._report_progress()

    def _perform_other(self, effect: Effect) -> None:
        if not isinstance(effect, RunInBackground):
            super()._perform_other(effect)
            return
        future = self.loop.run_in_executor(None, effect.job)

        def done() -> None:
            self._handle_message(future.result(), Source("gateway"), self.dispatcher.now_ms())
            self.dispatcher.plan_turn()

        future.add_done_callback(lambda _future: self.dispatcher.run_core(done))

    # --- the end ----------------------------------------------------------------------------------

    @property
    def stopping(self) -> bool:
        return self._stop_step_ends is not None

    def stop(self) -> None:
        """Refuse further requests, wait for open calls, then end. Safe to call twice."""
        if self.stopping:
            return
        self._begin_stop_step(self.drain_ms_max)
        for listener in self.listeners:
            listener.drain()
        self.core.streams.end_all(ErrorCode.STOPPED)
        self.dispatcher.plan_turn()

    def _advance_stop(self, now: Millis, *, is_late: bool) -> None:
        """Continue to stop: first calls end, then the core, then the connections."""
        if self._halt is None:
            if self.dispatcher.calls_open and not is_late:
                return
            self._handle_message(lifecycle.StopActor(), Source("supervisor"), now)
            self.dispatcher.end_all_calls()
            self.dispatcher.flush_connections()
            self._begin_stop_step(LAST_WRITES_MS_MAX)
        elif is_late:
            self.loop.stop()
        if [listener for listener in self.listeners if not listener.idle]:
            self.loop.call_later(IDLE_CHECK_S, self.dispatcher.plan_turn)
        else:
            self.loop.stop()

    def _begin_stop_step(self, duration_ms: int) -> None:
        self._stop_step_ends = Millis(self.dispatcher.now_ms() + duration_ms)
        self.loop.call_later(duration_ms / 1000, self.dispatcher.plan_turn)

    def _end(self, halt: Halt) -> None:
        super()._end(halt)
        if not self.stopping:
            self.loop.stop()

    def _fail(self, error: BaseException) -> None:
        super()._fail(error)
        self.loop.stop()

    def _on_loop_exception(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self.dispatcher.has_core_failed and error is not None:
            self._fail(error)
        elif not isinstance(error, Exception) or (isinstance(error, OSError) and DURING not in context):
            # asyncio reports a failed client socket here; it is already closing the connection.
            self._log.warning("loop_warning", message=str(context.get("message")), error=repr(error))
        else:
            self._contain(error, context.get(DURING, "connection" if "transport" in context else "task"))
