"""One simulated actor process: the actor loop in virtual time.

Does what `actors.runtime.loop` does with real sockets: a turn handles all messages in the mailbox, wakes the
actor if its deadline has passed, ends the turn, and performs the effects when the turn's time is over. That time
depends on its work (`testing.simulator.cpu`). A gateway's turn is cut into slices by its dispatcher. Invariants:
every message is encoded when it is sent and decoded when it is handled; a local link keeps the order of its messages;
messages in the mailbox of a dead actor are lost, and so are the last ones that it sent.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Protocol, cast

from actors.gateway.core.dispatcher import CoreInterface
from actors.links.peers import Addresses, merge_addresses
from actors.runtime.actor import Actor, Source
from actors.runtime.effects import (
    Answer,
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
from actors.runtime.scheduler import TURN_S
from protocol.codec import MESSAGE_BYTES_MAX, decode, encode
from protocol.errors import DiskFailed, PeerFault
from protocol.message import Message
from protocol.messages.lifecycle import ActorStarted, IncarnationRaised, Remember
from protocol.messages.peer import PEER_KINDS
from protocol.node import InitialMember
from protocol.types import NO_MEMBER, Incarnation, MemberId, Millis
from testing.simulator.clients.history import Call
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.environment import Environment
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.network import held_up_us, local_delay_us
from testing.simulator.cluster.transport import Transport
from testing.simulator.cpu import MESSAGE_US
from testing.simulator.faults.fast_paths import skip_fast_paths
from testing.simulator.runs.failures import PowerCut, SimulationFailed

HELPERS: Final = ("snapshot_sender", "snapshot_receiver", "snapshot_exporter", "backup")
"""Actors that run for one task."""
TURN_US: Final = {"gateway": 60, "raft": 50, "wal": 40, "applier": 80}
"""Mean duration of a turn that has no work and waits for no disk."""
LONG_WAIT_US: Final = 50_000
"""The shortest disk wait that is reported to the watchdog. No election timeout is shorter."""
EFFECTS_PER_TURN_MAX: Final = 20_000
"""More effects in one turn are a bug of the actor."""


IDLE_WAKES_MAX: Final = 300
"""An actor that wakes this many times in a row without a message, an effect or a write has a deadline in the past."""


class MailboxItem(NamedTuple):
    """An encoded message, or a client's call."""

    source: Source
    body: bytes
    call: Call | None = None
    answer: Callable[[bytes], None] | None = None
    """Carries out an `Answer`."""


class ProcessObserver(Protocol):
    """Who checks and shows what processes do."""

    def observe_handled(self, process: Process, source: Source, message: Message) -> None: ...

    def observe_send(self, process: Process, to: str, message: Message) -> None: ...

    def observe_send_peer(self, process: Process, effect: SendPeer, leave_us: int, arrivals_us: list[int]) -> None: ...

    def observe_log(self, process: Process, effect: Log) -> None: ...

    def observe_turn(self, process: Process) -> None: ...


class Bootstrap(Protocol):
    """The questions that a machine asks the members before its actors run."""

    def ask(self) -> None: ...

    def receive(self, head: bytes, body: bytes) -> None:
        """Handle a packet that arrives at the machine's peer port."""


class Host(Machine, ABC):
    """A machine with its processes, and what they ask of their supervisor and their sockets."""

    def __init__(self, world: Environment, initial_member: InitialMember, contacts: tuple[str, ...] | None) -> None:
        super().__init__(world, initial_member, contacts)
        self.processes: dict[str, Process] = {}
        self.incarnation = 0
        """The last one that was used."""
        self.joining_node: Bootstrap | None = None
        """It has the peer port while no actors run."""
        self.clock.on_set = self._schedule_wakes

    def _schedule_wakes(self) -> None:
        for process in self.processes.values():
            process.schedule_wake()

    @abstractmethod
    def lose_power(self, why: str) -> None: ...

    @abstractmethod
    def on_halt(self, process: Process, halt: Halt) -> None: ...

    @abstractmethod
    def on_long_turn(self, process: Process, disk_us: int, slow_entries_us: int) -> None: ...

    @abstractmethod
    def spawn_helper(self, requester: Process, effect: SpawnHelper) -> None: ...

    @abstractmethod
    def send_peer(self, process: Process, effect: SendPeer, leave_us: int) -> None: ...

    @abstractmethod
    def send_to_url(self, process: Process, effect: SendToUrl, leave_us: int) -> None: ...

    @abstractmethod
    def send_operator(self, message: Message) -> None: ...

    @abstractmethod
    def close_peer_port(self) -> None: ...

    @abstractmethod
    def drain_answers(self, process: Process, transport: Transport, leave_us: int) -> None: ...


class Process:
    """One actor process of a simulated node."""

    def __init__(
        self,
        node: Host,
        observer: ProcessObserver,
        actor_factory: ProductionActorFactory,
        actor: Actor,
        incarnation: Incarnation,
        links: dict[str, Incarnation],
    ) -> None:
        self.node = node
        self.observer = observer
        self._actor_factory = actor_factory
        self.addresses: Addresses = {}
        """The peer URLs at which it connects to members."""
        self.links = links
        """The incarnation of each sibling that it is connected to. `ActorStarted` connects it to another one."""
        self.world = node.world
        self.actor = actor
        self.name = actor.name
        self.incarnation = incarnation
        self.newest_incarnations: dict[str, int] = {}
        """The newest incarnation of each sibling that has sent a message. Messages of older ones are dropped."""
        self.alive = True
        self.died_us = 0
        self.deliver_until_us = 0
        self.paused_until_us = 0
        self.slowdown_factor = node.slowdown_factor.get(self.name, 1)
        """The factor by which each turn is longer."""
        self.slow_entries_us = 0
        """The extra duration of the turn because of slow entries."""
        self.turns = 0
        self.transport = Transport(cast("CoreInterface", actor), node.cpu) if self.name == "gateway" else None
        self.timeline = node.memory.timeline
        self.packed_headers: dict[tuple[MemberId, str], bytes] = {}
        """Packed headers of the frames it sends, by receiver and actor."""
        self._halting = False
        self._rng = node.rng
        self._source = Source(self.name)
        self._mailbox: deque[MailboxItem] = deque()
        self._busy_until_us = 0
        self._work_us = 0
        """What the work of the last turn has cost."""
        self._overworked_until_us = 0
        """The end of the last turn whose work has taken longer than a slice of the gateway."""
        self._mail_planned = False
        self._due_us: int | None = None
        """When the actor's deadline passes."""
        self._wake_planned_us: int | None = None
        """When the next wake event runs. It may be early; then another one is scheduled."""
        self._idle_wakes = 0
        """Turns in a row in which the actor woke without a message or an effect."""
        self._link_at_us: dict[str, int] = {}
        self._turn_us_max = 2 * TURN_US.get(actor.name, 60)

    # --- start and end ---------------------------------------------------------------------------

    def start(self) -> None:
        """Run the actor's `start` as its first turn."""
        effects = self._run_actor(lambda: self.actor.start(self.node.clock.now_ms()))
        self._release_effects(effects)

    def die(self, *, clean: bool = False) -> None:
        """End immediately, as after SIGKILL. The mailbox is lost, and a part of the sent messages unless `clean`."""
        if not self.alive:
            return
        self.alive = False
        self.died_us = self.world.now_us
        last = max([self.died_us, *self._link_at_us.values()])
        self.deliver_until_us = last if clean else self._rng.randint(self.died_us, last)
        self._mailbox.clear()
        if self.name == "raft" and self.node.powered:
            self.node.close_peer_port()

    def pause(self, duration_us: int) -> None:
        """Handle nothing for `duration_us`, as after SIGSTOP."""
        self.paused_until_us = max(self.paused_until_us, self.world.now_us + duration_us)

    def was_unreliable_within(self, span_us: int) -> bool:
        """Return whether it was paused or overworked, or its clock was unreliable, within the last `span_us`."""
        until_us = max(self.paused_until_us, self._overworked_until_us, self.node.clock.unreliable_until_us)
        return until_us > self.world.now_us - span_us

    # --- mailbox and turns -----------------------------------------------------------------------

    def deliver(self, item: MailboxItem) -> None:
        """Put an item into the mailbox. It is handled in the next turn."""
        if not self.alive:
            return
        self._mailbox.append(item)
        if not self._mail_planned:
            self._mail_planned = True
            world = self.world
            now_us = world.now_us
            # Most times the actor is free, and the call of `free_us` is saved.
            free_us = now_us if now_us >= self._busy_until_us and now_us >= self.paused_until_us else self.free_us()
            world.at(free_us, self._mail_turn)

    def schedule_wake(self) -> None:
        """Schedule the wake turn for the actor's deadline. Also called after the machine's clock was set."""
        deadline = self.actor.deadline
        if self.transport is not None and (self._mailbox or self.transport.has_work):
            deadline = self.node.clock.now_ms()
        if deadline is None:
            self._due_us = None
            return
        due_us = self.node.clock.world_time_us(deadline)
        self._due_us = due_us
        if self._wake_planned_us is None or due_us < self._wake_planned_us:
            self._plan_look(due_us)

    def _plan_look(self, at_us: int) -> None:
        at_us = max(at_us, self.free_us())
        self._wake_planned_us = at_us
        self.world.at(at_us, self._wake_turn, at_us)

    def free_us(self) -> int:
        """Return the first time at which a turn can begin."""
        return max(self._busy_until_us, self.paused_until_us, self.world.now_us)

    def _mail_turn(self) -> None:
        if not self.alive or self._halting:
            return
        now_us = self.world.now_us
        if now_us < self._busy_until_us or now_us < self.paused_until_us:
            self.world.at(self.free_us(), self._mail_turn)
            return
        self._mail_planned = False
        if self._mailbox:
            self._idle_wakes = 0
            self._turn()

    def _wake_turn(self, planned_us: int) -> None:
        if planned_us != self._wake_planned_us or not self.alive or self._halting:
            return
        self._wake_planned_us = None
        if self._due_us is None:
            return
        due_us = max(self._due_us, self.free_us())
        if due_us > self.world.now_us:
            self._plan_look(due_us)
            return
        self._idle_wakes += 1
        if self._idle_wakes > IDLE_WAKES_MAX:
            raise SimulationFailed("no busy loop", f"{self!r} woke {self._idle_wakes} times and did nothing")
        self._turn()

    def _turn(self) -> None:
        self.turns += 1
        effects = self._run_actor(self._handle_all)
        has_worked = bool(effects) or self.node.cpu.has_written  # the slices of a compaction have no effects
        if has_worked or (self.name == "applier" and self._actor_factory.is_reading(self.actor)):
            self._idle_wakes = 0
        if self.alive:
            self._release_effects(effects)

    def _handle_all(self) -> list[Effect]:
        node, actor, mailbox = self.node, self.actor, self._mailbox
        now = node.clock.now_ms()
        if self.transport is not None:
            return self._handle_slice(self.transport, now)
        effects: list[Effect] = []
        for _ in range(len(mailbox)):
            self._handle(mailbox.popleft(), now, effects)
            if _halts(effects):
                return effects
        if node.read_bug.reads_left is not None and self.name == "applier":
            node.read_bug.begin_slices(is_writing=not self._actor_factory.is_idle(actor))
        deadline = actor.deadline
        if deadline is not None and deadline <= now:
            effects += actor.wake(now)
        return effects if _halts(effects) else effects + actor.end_turn(now)

    def _handle_slice(self, transport: Transport, now: Millis) -> list[Effect]:
        """Run a turn of the gateway. Messages for which its slice has no time stay in the mailbox."""
        mailbox = self._mailbox
        effects: list[Effect] = []
        is_overdue = False
        transport.begin_turn(now)
        for _ in range(len(mailbox)):
            item = mailbox.popleft()
            if item.call is not None:
                transport.receive(item.call.client, partial(self._actor_factory.submit, call=item.call))
            elif is_overdue:
                mailbox.append(item)
            else:
                self._handle(item, now, effects)
                if _halts(effects):
                    transport.stop()
                    return effects
                is_overdue = bool(mailbox) and transport.dispatcher.overdue
        return effects + transport.end_turn()

    def _handle(self, item: MailboxItem, now: Millis, effects: list[Effect]) -> None:
        """Pass a message to the actor, and add its effects to `effects`."""
        world, node, actor = self.world, self.node, self.actor
        node.cpu.charge(MESSAGE_US, len(item.body))
        message = self._decode(item)
        if message is None:
            return
        if isinstance(message, ActorStarted):
            self._connect(message, effects)
        world.trace.note(world.now_us, node.name, actor.name, message.kind, item.body)
        self.observer.observe_handled(self, item.source, message)
        if node.read_bug.reads_left is not None and self.name == "applier":
            node.read_bug.begin(message.kind, is_writing=self._actor_factory.has_entries(actor))
        if world.fault_plan.skipped_fast_paths:
            received, message = message, skip_fast_paths(message, self._rng, world.fault_plan.skipped_fast_paths)
            world.counts["fault_skipped_fast_paths"] += message != received
        for effect in actor.handle(message, item.source, now):
            if not isinstance(effect, Answer):
                effects.append(effect)
            elif item.answer is not None:
                item.answer(effect.body)

    def _decode(self, item: MailboxItem) -> Message | None:
        """Decode an item as the actor loop does; return None for an invalid message of a peer.

        Raises:
            PeerFault: an actor of the same node sent an invalid message, which is a bug.
        """
        foreign = item.source.member != NO_MEMBER
        try:
            return decode(item.body, PEER_KINDS) if foreign else decode(item.body)
        except PeerFault:
            if not foreign:
                raise
            self.world.counts["frame_faults"] += 1
            return None

    def _connect(self, message: ActorStarted, effects: list[Effect]) -> None:
        """Send to the new incarnation from now on. Messages of this turn to the old one are dropped."""
        self.links[message.actor] = message.incarnation
        effects[:] = [effect for effect in effects if not (isinstance(effect, Send) and effect.to == message.actor)]

    def _run_actor(self, run: Callable[[], list[Effect]]) -> list[Effect]:
        """Call a method of the actor. A power cut in it switches the node off; any other exception is a bug."""
        cpu = self.node.cpu
        cpu.begin(self.slowdown_factor)
        try:
            try:
                effects = run()
            finally:
                self._work_us = cpu.spent_us
                self.node.read_bug.end()
            if self._rng.random() < self.world.invariant_check_chance:
                self.actor.check_invariants()
        except PowerCut:
            self.node.lose_power("mid_write")
            return []
        except SimulationFailed:
            raise
        except Exception as error:
            raise SimulationFailed("no actor raises", f"{self!r}: {type(error).__name__}: {error}") from error
        return effects

    def _release_effects(self, effects: list[Effect]) -> None:
        """Perform the effects when the turn is over, and schedule the next turn."""
        if len(effects) > EFFECTS_PER_TURN_MAX:
            raise SimulationFailed("effects are bounded", f"{self!r} asked for {len(effects)} effects in one turn")
        world, node = self.world, self.node
        work_us = (5 + int(self._rng.random() * self._turn_us_max)) * max(self.slowdown_factor, node.cpu.factor)
        work_us += self._work_us
        if work_us > TURN_S * 1e6:
            self._overworked_until_us = world.now_us + work_us
        waited_us = node.faulty_disk.take_waited_us()
        if waited_us > LONG_WAIT_US or self.slow_entries_us:
            node.on_long_turn(self, waited_us, self.slow_entries_us)
            work_us += self.slow_entries_us
            self.slow_entries_us = 0
        self._busy_until_us = world.now_us + work_us + waited_us
        self.observer.observe_turn(self)
        if effects:
            self._perform(effects, self._busy_until_us)
            if not self.alive:
                return
        if self.transport is not None:
            node.drain_answers(self, self.transport, self._busy_until_us)
        self.schedule_wake()

    def relay(self, to: str, body: bytes) -> None:
        """Pass a peer's frame to a helper without decoding it, as the process with the peer port does."""
        if self.alive:
            self._send_local(to, [MailboxItem(self._source, body)], max(self.world.now_us, self.paused_until_us))

    # --- effects ---------------------------------------------------------------------------------

    def _perform(self, effects: list[Effect], leave_us: int) -> None:
        batches: dict[str, list[MailboxItem]] = {}
        halt = next((effect for effect in effects if isinstance(effect, Halt)), None)
        if halt is not None:
            self._halting = True
            self.world.at(leave_us, self._halt, halt)
        if halt is not None and halt.failed:
            # A failed actor sends nothing more: the messages of this turn are dropped, except to the supervisor.
            effects = [effect for effect in effects if isinstance(effect, Log | SendOperator)]
        for effect in effects:
            if isinstance(effect, Send):
                self.observer.observe_send(self, effect.to, effect.message)
                body = self._checked(encode(effect.message))
                batches.setdefault(effect.to, []).append(MailboxItem(self._source, body))
            elif isinstance(effect, SendPeer):
                self._checked(effect.body)
                self.world.logs.on_send_peer(self.node.name, self.actor)
                self.node.send_peer(self, effect, leave_us)
            elif isinstance(effect, RunInBackground):
                self._run_in_background(effect, leave_us)
            elif isinstance(effect, SpawnHelper):
                self.world.at(leave_us + self._rng.randrange(100, 5000), self.node.spawn_helper, self, effect)
            elif isinstance(effect, UpdatePeers):
                self.addresses = merge_addresses(self.addresses, effect.peers)
            elif isinstance(effect, UpdateTimeline):
                self.timeline = effect.timeline
                self.packed_headers.clear()
            elif isinstance(effect, SendToUrl):
                self.node.send_to_url(self, effect, leave_us)
            elif isinstance(effect, SendOperator) and isinstance(effect.message, Remember):
                self.node.memory = effect.message.memory
            elif isinstance(effect, SendOperator) and isinstance(effect.message, IncarnationRaised):
                self.node.incarnation = max(self.node.incarnation, effect.message.incarnation)
            elif isinstance(effect, SendOperator):
                self.node.send_operator(effect.message)
            elif isinstance(effect, Log):
                self.observer.observe_log(self, effect)
        for to, batch in batches.items():
            self._send_local(to, batch, leave_us)

    def _checked(self, body: bytes) -> bytes:
        """Return an encoded message that a real link would deliver."""
        if len(body) > MESSAGE_BYTES_MAX:
            text = f"{self!r} sends {len(body)} bytes, the limit is {MESSAGE_BYTES_MAX}: {body[:60]!r}"
            raise SimulationFailed("no message above its limit", text)
        return body

    def _send_local(self, to: str, batch: list[MailboxItem], leave_us: int) -> None:
        receiver = self.node.processes.get(to)
        if receiver is None or receiver.incarnation != self.links.get(to):
            self.world.counts["local_lost"] += len(batch)
            return
        at_us = leave_us + local_delay_us(self._rng)
        if (
            self.world.fault_plan.held_up
            and self.world.faults_active
            and self._rng.random() < self.world.fault_plan.held_up
        ):
            self.world.counts["fault_held_up"] += 1
            at_us += held_up_us(self._rng)
        at_us = max(at_us, self._link_at_us.get(to, 0))
        self._link_at_us[to] = at_us
        self.world.at(at_us, self._arrive, receiver, batch, leave_us)

    def _arrive(self, receiver: Process, batch: list[MailboxItem], left_us: int) -> None:
        if not self.alive and (self.died_us < left_us or self.world.now_us > self.deliver_until_us):
            self.world.counts["local_lost"] += len(batch)
            return
        if self.incarnation < receiver.newest_incarnations.get(self.name, 0):
            self.world.counts["local_lost"] += len(batch)
            return
        receiver.newest_incarnations[self.name] = self.incarnation
        for item in batch:
            receiver.deliver(item)

    def _run_in_background(self, effect: RunInBackground, leave_us: int) -> None:
        """Run the whole job at one random time between its start and the delivery of its message."""
        run_us = leave_us + self._rng.randrange(1, self.world.background_us_max)
        self.world.at(run_us, self._run_job, effect)

    def _run_job(self, effect: RunInBackground) -> None:
        if not self.alive:
            return
        world = self.world
        world.trace.note(world.now_us, self.node.name, self.name, f"job:{effect.label}")
        self.node.cpu.begin(self.slowdown_factor)
        try:
            message = effect.job()
        except PowerCut:
            self.node.lose_power("mid_job")
            return
        except DiskFailed as error:
            self._halt(Halt(f"job {effect.label}: {error}", failed=True))
            return
        took_us = self.node.faulty_disk.take_waited_us() + self.node.cpu.spent_us
        at_us = world.now_us + took_us + self._rng.randrange(1, world.background_us_max)
        world.at(at_us, self.deliver, MailboxItem(self._source, encode(message)))

    def _halt(self, halt: Halt) -> None:
        if self.alive:
            self.world.trace.note(self.world.now_us, self.node.name, self.name, f"halt:{halt.reason}")
            self.node.on_halt(self, halt)

    def __repr__(self) -> str:
        return f"{self.node.name}/{self.name}.{self.incarnation}"


def _halts(effects: list[Effect]) -> bool:
    """Return whether the last effect is a halt: the actor then handles nothing more."""
    return bool(effects) and isinstance(effects[-1], Halt)
