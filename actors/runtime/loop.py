"""The loop that runs an actor in its process: wait for messages, handle them, end the turn, send the effects.

`BaseActorLoop` has what all loops share: messages, effects, the reports to the supervisor, and the end. `ActorLoop`
adds the sockets, the background threads and the clock. The gateway's `GatewayLoop` waits with uvloop instead.

Invariants: messages of one link are handled in order; each destination gets one packet per turn; an actor handles and
sends nothing after its halt; the first failure is the one that is reported.
"""

import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

import structlog

from actors.links.local import LocalLinks
from actors.links.peers import HEADERS_CACHED_MAX, PEER_WARNING_INTERVAL_MS, PeerLinks, PeerListener
from actors.links.zmtp import etcd_caller
from actors.runtime.actor import METRICS_INTERVAL_MS, Actor, Source
from actors.runtime.effects import (
    Answer,
    DialPeer,
    Effect,
    Halt,
    Log,
    RunInBackground,
    Send,
    SendOperator,
    SendPeer,
    SendToUrl,
    SpawnHelper,
    UpdatePeers,
    UpdateTimeline,
)
from actors.runtime.internal_errors import InternalErrors
from actors.runtime.tuning import MemoryTrimmer, tune_garbage_collection
from actors.supervisor.link import Progress, SupervisorGone, SupervisorLink
from protocol import codec
from protocol.damage import Damage
from protocol.errors import Corruption, DiskFailed, InvariantViolation, PeerFault
from protocol.message import Message
from protocol.messages import lifecycle, peer
from protocol.messages.raft_wal import PeerReached
from protocol.peer_header import ANONYMOUS_HEADER, PeerHeader
from protocol.types import NO_MEMBER, MemberId, Millis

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
        assert self._links is not None, "only an actor with links receives packets"
        sources = self._sources
        return [
            (sources.get(sender) or sources.setdefault(sender, Source(sender)), bodies)
            for sender, bodies in self._links.receive()
        ]

    def _receive_supervisor(self, now: Millis) -> lifecycle.StopActor | None:
        """Handle the supervisor's messages; return `StopActor` if it is among them.

        Raises:
            SupervisorGone: the supervisor has ended.
        """
        assert self._supervisor_link is not None, "only an actor with a supervisor reads its link"
        stop = None
        for message in self._supervisor_link.receive():
            if isinstance(message, lifecycle.StopActor):
                stop = message
                continue
            if self._links is not None:
                if isinstance(message, lifecycle.ActorStarted):
                    self._links.connect(message.actor, message.incarnation)
                elif isinstance(message, lifecycle.HelperEnded):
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
            elif isinstance(effect, SendOperator):
                if self._supervisor_link is not None:
                    self._supervisor_link.send(effect.message)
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
        is_fault = halt.failed and halt.damage is not Damage.REMOVED
        recent_events = self._recent_event_lines() if is_fault else []
        level = "error" if is_fault else "info"
        getattr(self._log, level)("actor_halted", reason=halt.reason, fatal=halt.fatal, recent_events=recent_events)
        if self._supervisor_link is not None:
            self._supervisor_link.send(
                lifecycle.ActorHalted(
                    actor=self._actor.name,
                    reason=halt.reason[:REASON_CHARS_MAX],
                    failed=halt.failed,
                    fatal=halt.fatal,
                    recent_events=tuple(recent_events),
                    damage=halt.damage,
                    departure=halt.departure,
                )
            )
        if self._links is not None:
            self._links.close(drain=not halt.failed)


def now_ms() -> Millis:
    return Millis(time.monotonic_ns() // 1_000_000)


class ActorLoop(BaseActorLoop):
    """Runs one actor until it halts."""

    def __init__(
        self,
        actor: Actor,
        supervisor_link: SupervisorLink,
        links: LocalLinks,
        peers: PeerLinks | None,
        peer_listener: PeerListener | None,
        clock: Callable[[], Millis] = now_ms,
    ) -> None:
        super().__init__(actor, links, supervisor_link)
        self._now = clock
        self._incarnation = links.incarnation
        self._peers = peers
        self._peer_listener = peer_listener
        self._background: queue.SimpleQueue[Message | BaseException] = queue.SimpleQueue()
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._metrics_due = self._now()
        self._reported: tuple[dict[str, float], dict[str, float], dict[str, object]] = ({}, {}, {})
        self._warned_at: dict[tuple[str, MemberId], Millis] = {}
        self._peer_sources: dict[PeerHeader, Source] = {}
        self._call = b""
        """The peer message that is being handled."""
        self._sockets = links.sockets
        self._supervisor_link_fileno = supervisor_link.fileno()
        for descriptor in (self._supervisor_link_fileno, self._wake_read):
            self._sockets.watch(descriptor)

    def run(self) -> Halt:
        """Run until the actor halts or the supervisor is gone; return the reason."""
        tune_garbage_collection()
        try:
            self._perform(self._actor.start(self._now()))
            self._flush()
            while self._halt is None:
                self._turn()
        except SupervisorGone:
            self._halt = Halt("the supervisor is gone")
        except Exception as error:  # noqa: BLE001 - every failure is logged and reported
            self._fail(error)
        halt = self._halt
        assert halt is not None, "the loop ends with a halt"
        self._report_halt(halt)
        if self._peers is not None:
            self._peers.close()
        if self._peer_listener is not None:
            self._peer_listener.close()
        return halt

    # --- one turn ----------------------------------------------------------------------------------

    def _turn(self) -> None:
        actor, peer_listener = self._actor, self._peer_listener
        deadline = actor.deadline
        due = self._metrics_due if deadline is None or deadline > self._metrics_due else deadline
        ready = self._sockets.wait(max(0, due - self._now()))
        # The supervisor first: it announces a new actor before that actor sends. `StopActor` is handled last.
        stop = self._receive_supervisor(self._now()) if self._supervisor_link_fileno in ready else None
        packets = self._receive_packets()
        now = self._now()  # after the last read: a lease counts from a time that is not before its keep-alive was sent
        for source, bodies in packets:
            for body in bodies:
                message = codec.decode(body)
                if type(message) is lifecycle.MetricsRequested:
                    self._report_metrics(now, message.number)
                else:
                    self._handle_message(message, source, now)
        if peer_listener is not None:
            self._receive_peers(peer_listener, now)
        if self._wake_read in ready:
            self._receive_background(now)
        if now >= self._metrics_due:
            self._report_metrics(now)
        if stop is not None:
            self._handle_message(stop, Source("supervisor"), now)
        if deadline is not None and now >= deadline:
            # A timer that becomes due during this turn runs in the next turn, which does not wait.
            self._perform(actor.wake(now))
        if self._halt is None:
            effects = actor.end_turn(now)
            if self._peers is not None and effects and isinstance(effects[0], SendPeer):
                effects = self._send_peers_first(self._peers, effects)
            self._perform(effects)
        if self._halt is None or not self._halt.failed:
            # An actor that ends normally sends its last messages; one that failed sends nothing more.
            self._flush()

    def _send_peers_first(self, peers: PeerLinks, effects: list[Effect]) -> list[Effect]:
        """Send the leading `SendPeer` effects immediately and return the others.

        A quorum waits for the messages to peers, and the network takes longer than local links.
        """
        count = 0
        for effect in effects:
            if not isinstance(effect, SendPeer):
                break
            peers.stage(effect.to, effect.body, bulk=effect.bulk, actor=effect.actor)
            count += 1
        peers.flush()
        return effects[count:]

    def _receive_peers(self, peer_listener: PeerListener, now: Millis) -> None:
        arrived = peer_listener.receive()
        if self._peers is not None and (peer_listener.connected or self._peers.unreachable):
            self._dial_senders(self._peers, peer_listener, arrived)
        if self._peers is not None and (answers := self._peers.take_answers()):
            arrived.append((PeerHeader.unpack(ANONYMOUS_HEADER), answers))
        for header, bodies in arrived:
            if header.actor != self._actor.name:
                self._relay(peer_listener, header, bodies, now)
                continue
            source = self._peer_sources.get(header) or self._remember_source(header)
            for body in bodies:
                try:
                    message = codec.decode(body, peer.PEER_KINDS if header.cluster else peer.JOINING_NODE_KINDS)
                except PeerFault as error:
                    self._report_peer_fault(header.sender, str(error), now)
                    continue
                self._call = body
                self._handle_message(message, source, now)
        if self._peers is not None and self._peers.refusing:
            # After the packets: a member's last ones would count as a sign of life.
            for member in self._peers.take_gone(peer_listener.hears):
                self._handle_message(lifecycle.PeerGone(member=member), Source("links"), now)
        if peer_listener.fault and self._should_warn("noise", NO_MEMBER, now):
            self._log.warning("peer_fault", reason=peer_listener.fault)
        if peer_listener.fault and (member := etcd_caller(peer_listener.fault)):
            self._handle_message(lifecycle.EtcdCalled(member=member), Source("links"), now)
        peer_listener.fault = ""
        refused, peer_listener.refused = peer_listener.refused, []
        for member, reason in refused:
            if self._should_warn("refused", member, now):
                self._log.warning("peer_refused", peer=f"{member:x}", reason=reason)
                if self._peers is not None:
                    refusal = codec.encode(peer.PeerRefused(reason=reason))
                    self._peers.stage(member, refusal, bulk=False, actor="raft")

    def _remember_source(self, header: PeerHeader) -> Source:
        if len(self._peer_sources) >= HEADERS_CACHED_MAX:
            self._peer_sources.clear()
        source = self._peer_sources[header] = Source(header.actor, header.sender, header.store, header.timeline)
        return source

    def _dial_senders(
        self, peers: PeerLinks, peer_listener: PeerListener, arrived: list[tuple[PeerHeader, list[bytes]]]
    ) -> None:
        """Connect now to members that just connected or sent something, instead of after the retry pause."""
        senders, peer_listener.connected = peer_listener.connected, []
        senders += [header.sender for header, _ in arrived if header.sender in peers.unreachable]
        for member in dict.fromkeys(senders):
            peers.dial_now(member)
            self._perform([Send("wal", PeerReached(member=member))])

    def _relay(self, peer_listener: PeerListener, header: PeerHeader, bodies: list[bytes], now: Millis) -> None:
        """Pass messages on to a helper. It trusts its links and would end at an invalid one, so check them here."""
        kinds = peer.HELPER_KINDS.get(header.actor)
        if kinds is None:
            self._report_peer_fault(header.sender, f"frames for {header.actor!r}, which peers do not speak to", now)
        elif peer_listener.is_known_member(header.sender, header.store) and self._links is not None:
            try:
                for body in bodies:
                    codec.decode(body, kinds)
            except PeerFault as error:
                self._report_peer_fault(header.sender, str(error), now)
            else:
                self._links.relay(header.actor, bodies)

    def _report_peer_fault(self, member: MemberId, reason: str, now: Millis) -> None:
        self._actor.metrics.count("actd_peer_faults_total")
        if self._should_warn("fault", member, now):
            self._log.warning("peer_fault", peer=f"{member:x}", reason=reason)

    def _should_warn(self, topic: str, member: MemberId, now: Millis) -> bool:
        """Whether to log or answer about `topic` again: at most once per `PEER_WARNING_INTERVAL_MS` and member.

        Members without a known address share one limit, because a sender can invent any number of ids.
        """
        if self._peers is None or not self._peers.has_address(member):
            member = NO_MEMBER
        warned_at = self._warned_at.get((topic, member))
        if warned_at is not None and now - warned_at < PEER_WARNING_INTERVAL_MS:
            return False
        self._warned_at[(topic, member)] = now
        return True

    def _receive_background(self, now: Millis) -> None:
        while True:
            try:
                os.read(self._wake_read, 4096)
            except BlockingIOError:
                break
        while not self._background.empty():
            result = self._background.get()
            if isinstance(result, BaseException):
                raise result
            self._handle_message(result, Source(self._actor.name, NO_MEMBER), now)

    # --- effects -----------------------------------------------------------------------------------

    def _perform_other(self, effect: Effect) -> None:
        peers = self._peers
        if isinstance(effect, RunInBackground):
            threading.Thread(target=self._run_job, args=(effect,), name=effect.label, daemon=True).start()
        elif isinstance(effect, SpawnHelper):
            self._spawn(effect)
        elif peers is None:
            super()._perform_other(effect)
        elif isinstance(effect, SendPeer):
            peers.stage(effect.to, effect.body, bulk=effect.bulk, actor=effect.actor)
        elif isinstance(effect, UpdatePeers):
            peers.update_peers(effect.peers)
        elif isinstance(effect, UpdateTimeline):
            peers.update_timeline(effect.timeline)
        elif isinstance(effect, SendToUrl):
            peers.send_to_url(effect.url, effect.to, effect.body)
        elif isinstance(effect, Answer) and self._peer_listener is not None:
            self._peer_listener.answer(self._call, effect.body)
        elif isinstance(effect, DialPeer):
            peers.dial_now(effect.member)

    def _spawn(self, effect: SpawnHelper) -> None:
        request = lifecycle.SpawnRequested(helper=effect.helper, arguments=effect.arguments)
        if self._supervisor_link is None or not self._supervisor_link.send(request):
            # The actor waits for `HelperEnded`.
            self._background.put(lifecycle.HelperEnded(helper=effect.helper, failure="the request could not be sent"))
            os.write(self._wake_write, b"x")

    def _run_job(self, effect: RunInBackground) -> None:
        try:
            self._background.put(effect.job())
        except BaseException as error:  # noqa: BLE001 - the actor's thread raises it again
            self._background.put(error)
        os.write(self._wake_write, b"x")

    def _flush(self) -> None:
        # Peers first: a quorum waits for their messages, and the network takes longer than local links.
        if self._peers is not None:
            self._peers.flush()
        if self._links is not None:
            self._links.flush()

    def _report_metrics(self, now: Millis, request: int = 0) -> None:
        self._metrics_due = Millis(now + METRICS_INTERVAL_MS)
        self._report_progress()
        self._measure()
        if self._peers is not None:
            self._peers.check(keeps_frozen=self._peer_listener is not None)
        metrics = self._actor.metrics
        state = (dict(metrics.counters), dict(metrics.gauges), metrics.status.model_dump(exclude_defaults=True))
        if state == self._reported and not request:
            return
        self._reported = state
        report = lifecycle.MetricsReported(
            request=request,
            actor=self._actor.name,
            incarnation=self._incarnation,
            counters=state[0],
            gauges=state[1],
            status=state[2],
            histograms={key: (metrics.sums[key], tuple(counts)) for key, counts in metrics.buckets.items()},
        )
        self._perform([Send("gateway", report)])

    def _measure(self) -> None:
        """Update the actor's gauges. After an error the actor continues."""
        try:
            self._actor.measure()
        except Exception as error:  # noqa: BLE001 - the actor's work does not depend on its metrics
            self._contain(error, "measuring")
