"""What the loops of all actors have in common: messages, effects, the reports to the supervisor, and the end.

`ActorLoop` and `GatewayLoop` add how they wait for events, and their other sockets.
Invariants: an actor handles nothing after its halt; the first failure is the one that is reported.
"""

from collections import deque
from typing import Final

import structlog

from actors.links.local_links import LocalLinks
from actors.runtime.actor_interface import Actor, Source
from actors.runtime.effects import Effect, Halt, Log, Send
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.memory_trimming import MemoryTrimmer
from actors.supervisor.progress_counters import Progress
from actors.supervisor.supervisor_link import SupervisorLink
from protocol import codec
from protocol.errors import Corruption, DiskFailed, InvariantViolation
from protocol.message import Message
from protocol.messages import actor_lifecycle
from protocol.types import Millis

RECENT_EVENTS_MAX: Final = 50
RECENT_EVENT_CHARS_MAX: Final = 300
REASON_CHARS_MAX: Final = 4000
"""Limit of an error text in `ActorHalted`, which must fit one packet to the supervisor."""


class BaseActorLoop:
    """Passes messages to one actor and carries out its effects."""

    def __init__(self, actor: Actor, links: LocalLinks | None, supervisor_link: SupervisorLink | None) -> None:
        """Tests of the gateway's listeners leave out `links` and `supervisor_link`."""
        self._actor = actor
        self._links = links
        self._supervisor_link = supervisor_link
        self._progress = Progress() if supervisor_link is None else supervisor_link.progress
        self._handled = self._progress.handled
        self._log = structlog.get_logger().bind(actor=actor.name)
        self._errors = InternalErrors(actor.metrics)
        self._halt: Halt | None = None
        self._recent_events: deque[tuple[object, ...]] = deque(maxlen=RECENT_EVENTS_MAX)
        self._sources: dict[str, Source] = {}
        self._memory_trimmer = MemoryTrimmer()

    # --- messages ----------------------------------------------------------------------------------

    def _receive_packets(self) -> list[tuple[Source, list[bytes]]]:
        """Return the packets of the node's other actors that have arrived."""
        assert self._links is not None, "only an actor with links receives packets"
        sources = self._sources
        return [
            (sources.get(sender) or sources.setdefault(sender, Source(sender)), bodies)
            for sender, bodies in self._links.receive()
        ]

    def _receive_supervisor(self, now: Millis) -> actor_lifecycle.StopActor | None:
        """Handle the supervisor's messages; return `StopActor` if it is among them.

        Raises:
            SupervisorGone: the supervisor has ended.
        """
        assert self._supervisor_link is not None, "only an actor with a supervisor reads its link"
        stop = None
        for message in self._supervisor_link.receive():
            if isinstance(message, actor_lifecycle.StopActor):
                stop = message
                continue
            if self._links is not None:
                if isinstance(message, actor_lifecycle.ActorStarted):
                    self._links.connect(message.actor, message.incarnation)
                elif isinstance(message, actor_lifecycle.HelperEnded):
                    self._links.disconnect(message.helper)
            self._handle_message(message, Source("supervisor"), now)
        return stop

    def _handle_message(self, message: Message, source: Source, now: Millis) -> None:
        if self._halt is None:
            self._recent_events.append((now, source.actor, message.kind))
            self._handled[:] = message.label
            self._perform(self._actor.handle(message, source, now))

    # --- effects -----------------------------------------------------------------------------------

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                if self._links is not None:
                    body = codec.encode(effect.message)
                    if len(body) > codec.MESSAGE_BYTES_MAX:
                        # Still sent: it costs time and memory once, while its loss would break the order of the link.
                        text = f"{effect.message.kind} to {effect.to} has {len(body)} bytes, and no limit or spool"
                        self._contain(InvariantViolation(text), "message")
                    self._links.stage(effect.to, body)
            elif isinstance(effect, Log):
                self._recent_events.append(("log", effect.event, effect.fields))
                getattr(self._log, effect.level)(effect.event, **effect.fields)
            elif isinstance(effect, Halt):
                self._end(effect)
            else:
                self._perform_other(effect)

    def _perform_other(self, effect: Effect) -> None:
        """Carry out an effect that not every loop supports."""
        raise InvariantViolation(f"the loop of {self._actor.name} does not support {type(effect).__name__}")

    # --- progress and end --------------------------------------------------------------------------

    def _report_progress(self) -> None:
        """Show the supervisor that the loop is not blocked; called every `METRICS_INTERVAL_MS`."""
        self._progress.turned()
        self._memory_trimmer.beat()

    def _end(self, halt: Halt) -> None:
        """Halt, unless the actor has halted before."""
        self._halt = self._halt or halt

    def _contain(self, error: Exception, during: str) -> None:
        """Count and log an unexpected exception that the actor survives, or halt if it must not."""
        try:
            self._errors.report_now(error, during, self._log.error)
        except (Corruption, DiskFailed) as fatal:
            self._fail(fatal)

    def _fail(self, error: BaseException) -> None:
        """Halt because of an unexpected exception, and log the recent events."""
        if self._halt is not None and self._halt.failed:
            return
        self._log.error("actor_failed", recent_events=self._recent_event_lines(), exc_info=error)
        # A background job can fail on a corrupt store or a broken disk: a restart does not help.
        fatal = isinstance(error, Corruption | DiskFailed)
        self._halt = Halt(f"{type(error).__name__}: {error}", failed=True, fatal=fatal)

    def _recent_event_lines(self) -> list[str]:
        return [" ".join(str(part) for part in line)[:RECENT_EVENT_CHARS_MAX] for line in self._recent_events]

    def _report_halt(self, halt: Halt) -> None:
        """Log the halt, report it to the supervisor and close the links. A failed actor sends nothing more."""
        recent_events = self._recent_event_lines() if halt.failed else []
        level = "error" if halt.failed else "info"
        getattr(self._log, level)("actor_halted", reason=halt.reason, fatal=halt.fatal, recent_events=recent_events)
        if self._supervisor_link is not None:
            self._supervisor_link.send(
                actor_lifecycle.ActorHalted(
                    actor=self._actor.name,
                    reason=halt.reason[:REASON_CHARS_MAX],
                    failed=halt.failed,
                    fatal=halt.fatal,
                    recent_events=tuple(recent_events),
                )
            )
        if self._links is not None:
            self._links.close(drain=not halt.failed)
