"""One simulated node: the power of its machine, and the supervisor of its actors.

Does what `actors.supervisor.supervisor` does with real processes: raft, wal and applier start and end together, a
gateway is restarted alone, helpers end with the group, a machine without data joins through its contacts, and a removed
member stops. Invariants: no incarnation is used twice; a machine without power runs nothing and keeps only its disk.
"""

from collections.abc import Callable, Sequence
from typing import Final, Protocol, cast

from actors.runtime.actor import Actor, Source
from actors.runtime.bootstrap import JoinedCluster
from actors.runtime.effects import Halt, SendPeer, SendToUrl, SpawnHelper
from actors.supervisor.children import HELPER_REQUESTERS, STOP_ORDER
from protocol.codec import decode, encode
from protocol.damage import Damaged, Departure, RepairStory
from protocol.message import Message
from protocol.messages.lifecycle import ActorStarted, HelperEnded, SpawnRequested, StopActor
from protocol.messages.raft_backup import BACKUP
from protocol.node import InitialMember, Memory, NodeIdentity
from protocol.types import NO_MEMBER, Incarnation, MemberId
from protocol.urls import connect_urls
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import HELPERS, Host, MailboxItem, Process, ProcessObserver
from testing.simulator.cluster.environment import Environment
from testing.simulator.cluster.joining_node import InquiringNode, JoiningNode
from testing.simulator.cluster.peer_packets import PeerTraffic
from testing.simulator.cluster.transport import Transport
from testing.simulator.cluster.watchdog import StallReason, Watchdog
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.storage.faulty_disk import FaultyDisk

RESTART_GROUP: Final = ("wal", "applier", "raft")
"""The actors that start and end together, in start order: raft is last because it sends to both others."""
"""The gateway stops first because it accepts requests; wal and applier stop last because raft writes to them."""
BACKOFF_US_MAX: Final = 200_000
"""The longest delay before a supervisor restarts the group."""


class NodeObserver(ProcessObserver, Protocol):
    """Whom a node tells that it has joined, has gone down, or has answered a client."""

    def on_joined(self, node: SimNode) -> None: ...

    def on_node_down(self, node: SimNode) -> None: ...

    def on_gateway_down(self, node: SimNode) -> None: ...

    def on_answer(self, process: Process, call_id: int, code: int, body: bytes) -> None: ...


class Repairer(Protocol):
    """What takes over from the supervisor when the data is damaged (`repairing_node`)."""

    def begins_at_boot(self) -> bool: ...

    def on_halt(self, damaged: Damaged, departure: Departure | None, *, is_stopping: bool) -> None: ...

    def is_beyond_repair(self) -> bool: ...

    def last_story(self) -> RepairStory | None: ...

    def would_break_promise(self, effect: SendPeer) -> bool: ...


class SimNode(Host):
    """A machine with its actors."""

    def __init__(
        self,
        world: Environment,
        observer: NodeObserver,
        peers: PeerTraffic,
        actor_factory: ProductionActorFactory,
        initial_member: InitialMember,
        contacts: tuple[str, ...] | None = None,
    ) -> None:
        super().__init__(world, initial_member, contacts)
        self.self_repair: Repairer | None = None
        """Without it the machine stops at damage, and a fault undoes the damage."""
        self.listed_urls: tuple[str, ...] = ()
        self.joins = False
        """These two are as in `NodeIdentity`."""
        self.watchdog = Watchdog(self, self._kill_hung)
        self._observer = observer
        self._peers = peers
        self._actor_factory = actor_factory
        self._stopping: list[tuple[str, ...]] = []
        self.operator: Callable[[Message], None] = lambda _message: None
        """Gets what the actors send to the supervisor's control socket."""

    def repair(self) -> None:
        """End all faults of the machine: its own disk with free space, no flipped bit, a normal clock and processor."""
        if self.own_disk is not None:
            if self.powered:
                self.lose_power("empty_disk")
            self.restore_own_disk()
        self.disk.capacity_bytes = None
        self.faulty_disk.repair()
        self.read_bug.reads_left = None
        if not self.powered:
            self._repair_bit_rot()
        self.clock.set()
        self.slow_down(tuple(self.slowdown_factor), 1)

    # --- power -----------------------------------------------------------------------------------

    def boot(self) -> None:
        """Switch the machine on and start its actors."""
        assert not self.powered, f"{self.name} is already on"
        self.powered = True
        self.boot_count += 1
        self.clock.set(ahead_us=self.rng.randrange(10**9))
        self.faulty_disk = FaultyDisk(self.disk, self.sync_latency_us)
        self.world.note(self.name, "supervisor", "boot")
        if self.self_repair is not None and self.self_repair.begins_at_boot():
            return
        if self.member == NO_MEMBER or (self.own_disk is not None and self.inquires):
            self._ask_members()
            return
        self.start_actors()

    def _ask_members(self) -> None:
        if self.member == NO_MEMBER:
            self.joining_node = JoiningNode(self, self._peers, self.start_as_member)
        else:
            self.joining_node = InquiringNode(self, self._peers)
        self.joining_node.ask()

    def boot_if_off(self) -> None:
        if not self.powered:
            self.boot()

    def start_as_member(self, joined: JoinedCluster) -> None:
        """Start as the member that the cluster has named in its reply."""
        assert self.member == NO_MEMBER, f"{self.name} is {self.member:x} already"
        assert joined.founding.cluster == self.world.cluster, f"{self.name} got a reply of another cluster"
        self.member, self.initial_members = joined.member, joined.founding.initial_members
        self.memory = Memory(joined.timeline)
        self._observer.on_joined(self)
        self.start_actors()

    def start_actors(self) -> None:
        self.start_group()
        if self.powered:
            self.start_gateway()

    def lose_power(self, why: str) -> None:
        """Switch the machine off: all actors end, and unsynced bytes of the disk may be lost."""
        assert self.powered, f"{self.name} is already off"
        self.world.note(self.name, "supervisor", f"power_cut:{why}")
        self.disk.crash()
        self._go_down()

    def update_join_urls(self, peer_urls: tuple[str, ...], contacts: tuple[str, ...]) -> None:
        """Correct the configuration file of a machine that has not joined, and restart it."""
        assert self.member == NO_MEMBER, f"{self.name} has joined"
        self.peer_urls, self.contacts = peer_urls, contacts
        if self.joining_node is not None:
            self._ask_members()

    def decommission(self) -> None:
        """Take the machine out of service. It does not start again."""
        self.ended = True
        if self.powered:
            self.lose_power("decommissioned")
        else:
            self._observer.on_node_down(self)

    def stop(self) -> None:
        """Stop all actors in `STOP_ORDER`. The disk loses nothing."""
        if not self.powered or self._stopping:
            return
        self.world.note(self.name, "supervisor", "stop")
        self._stopping = list(STOP_ORDER)
        time_limit_us = self.world.config.supervision.stop_timeout_ms * 1000
        self.world.at(self.world.now_us + time_limit_us, self._expect_stopped, self.boot_count, time_limit_us)
        self._stop_next()

    @property
    def is_stopping(self) -> bool:
        return bool(self._stopping)

    def _stop_next(self) -> None:
        while self._stopping:
            running = [process for name, process in self.processes.items() if name in self._stopping[0]]
            for process in running:
                process.deliver(MailboxItem(Source("supervisor"), encode(StopActor())))
            if running:
                return
            self._stopping.pop(0)
        self.world.note(self.name, "supervisor", "stopped")
        self._go_down()

    def _expect_stopped(self, boot_count: int, time_limit_us: int) -> None:
        if not self._stopping or self.boot_count != boot_count:
            return
        from_us = self.world.now_us - time_limit_us
        if self.clock.unreliable_until_us > from_us or self.watchdog.any_stall_after(from_us):
            self.lose_power("stopped_too_slowly")
            return
        raise SimulationFailed("stops when asked", f"{self.name} still runs {sorted(self.processes)}")

    def _go_down(self) -> None:
        self.powered = False
        self.joining_node = None
        self._stopping = []
        self.end_actors()
        self._observer.on_node_down(self)

    def end_actors(self) -> None:
        """Kill all actors, and cancel their restarts."""
        self.boot_count += 1
        for process in self.processes.values():
            process.die()
        self.processes.clear()

    # --- actors ----------------------------------------------------------------------------------

    def start_group(self) -> None:
        """Start wal, applier and raft with a new incarnation."""
        self.incarnation += 1
        incarnation = Incarnation(self.incarnation)
        self.world.note(self.name, "supervisor", f"start_group:{incarnation}")
        identity = self._identity(incarnation)
        actor_factory = self._actor_factory
        started = [
            self._spawn(actor_factory.make_wal(self, identity), incarnation),
            self._spawn(actor_factory.make_applier(self, identity), incarnation),
            self._spawn(actor_factory.make_raft(self, identity), incarnation),
        ]
        for process in started:
            process.links.update({name: incarnation for name in RESTART_GROUP if name != process.name})
        self.world.logs.on_group(self.name)
        for process in started:
            if process.alive:
                process.start()
        if not self.powered:
            return
        gateway = self.processes.get("gateway")
        if gateway is not None:
            for name in RESTART_GROUP:
                self._announce(name, incarnation, gateway)
        self.watchdog.group_started()

    def start_gateway(self) -> None:
        self.incarnation += 1
        incarnation = Incarnation(self.incarnation)
        self.world.note(self.name, "supervisor", f"start_gateway:{incarnation}")
        process = self._spawn(self._actor_factory.make_gateway(self, self._identity(incarnation)), incarnation)
        process.start()
        for name in RESTART_GROUP:
            if name in self.processes:
                self._announce("gateway", incarnation, self.processes[name])
        self.watchdog.gateway_started()

    def kill_group(self, why: str) -> None:
        """Kill wal, applier, raft and their helpers, and restart the group after a delay."""
        if self._stopping:
            # Some actors have stopped already and are not restarted, so the stop would never complete.
            self.lose_power(why)
            return
        if not all(name in self.processes for name in RESTART_GROUP):
            return
        self.world.note(self.name, "supervisor", f"kill_group:{why}")
        for name in list(self.processes):
            if name != "gateway":
                self.processes.pop(name).die()
        self._start_after_backoff(self.start_group)

    def kill_actor(self, name: str, why: str) -> None:
        """Kill one actor of the group. The others run until the supervisor has noticed."""
        process = self.processes.get(name)
        if process is None or not process.alive:
            return
        self.world.note(self.name, name, f"kill:{why}")
        process.die()
        self.world.at(self.world.now_us + self.rng.randrange(5000), self._reap_group, process, why)

    def _reap_group(self, process: Process, why: str) -> None:
        if self.processes.get(process.name) is process:
            self.kill_group(why)

    def kill_gateway(self, why: str) -> None:
        """Kill the gateway, and start another one after a delay."""
        if "gateway" not in self.processes or self._stopping:
            return
        self.world.note(self.name, "supervisor", f"kill_gateway:{why}")
        self.processes.pop("gateway").die()
        self._observer.on_gateway_down(self)
        self._start_after_backoff(self.start_gateway)

    def _kill_hung(self, process: Process) -> None:
        if process.name == "gateway":
            self.kill_gateway("hangs")
        else:
            self.kill_group("hangs")

    def kill_helpers(self) -> None:
        for name in HELPERS:
            if name in self.processes:
                self._end_helper(self.processes[name], "killed by signal 9", clean=False)

    def pause(self, name: str, duration_us: int, reason: StallReason = StallReason.NO_CPU) -> None:
        process = self.processes.get(name)
        if process is None:
            return
        self.world.note(self.name, name, f"pause:{duration_us}")
        process.pause(duration_us)
        self.watchdog.on_stall(process, duration_us, reason)

    def slow_down(self, names: Sequence[str], slowdown_factor: int) -> None:
        """Make every turn of these actors `slowdown_factor` times as long, also after a restart."""
        for name in names:
            self.slowdown_factor[name] = slowdown_factor
            if name in self.processes:
                self.processes[name].slowdown_factor = slowdown_factor

    def on_halt(self, process: Process, halt: Halt) -> None:
        if self._stopping and not halt.failed and (process.name != BACKUP or BACKUP in self._stopping[0]):
            process.die(clean=True)
            del self.processes[process.name]
            if process.name == "gateway":
                self._observer.on_gateway_down(self)
            if not any(name in self.processes for name in self._stopping[0]):
                self._stop_next()
            return
        if process.name not in (*RESTART_GROUP, "gateway"):
            self._end_helper(process, halt.reason if halt.failed else "")
            return
        if halt.damage is not None and self.self_repair is not None:
            self.self_repair.on_halt(
                Damaged(halt.damage, halt.reason), halt.departure, is_stopping=bool(self._stopping)
            )
            return
        if halt.fatal and halt.failed and self.self_repair is not None and self.self_repair.is_beyond_repair():
            self.lose_power("beyond_repair")
            return
        if halt.failed and not self.is_failure_expected(process.name):
            raise SimulationFailed("no actor halts", f"{process!r}: {halt.reason}")
        if halt.fatal and not halt.failed:
            # It was removed from the cluster: the supervisor stops the other actors in order, and ends.
            self.ended = True
            process.die(clean=True)
            del self.processes[process.name]
            self.stop()
        elif halt.fatal:
            self.lose_power("halted")
        elif process.name == "gateway":
            self.kill_gateway("halted")
        else:
            self.kill_group("halted")

    def spawn_helper(self, requester: Process, effect: SpawnHelper) -> None:
        """Start a helper for `requester`. A running helper of the same kind is killed first."""
        if not requester.alive or (self._stopping and effect.helper != BACKUP):  # raft waits for the last upload
            return
        old = self.processes.pop(effect.helper, None)
        if old is not None:
            old.die()
        self.world.counts[effect.helper] += 1
        self.incarnation += 1
        incarnation = Incarnation(self.incarnation)
        request = decode(encode(SpawnRequested(helper=effect.helper, arguments=effect.arguments)))
        assert isinstance(request, SpawnRequested), "what is encoded is decoded"
        actor = self._actor_factory.make_helper(self, self._identity(incarnation), request)
        process = self._spawn(actor, incarnation)
        if "peer_urls" in request.arguments:
            other = request.arguments["to" if "to" in request.arguments else "sender"]
            process.addresses[cast("MemberId", other)] = cast("tuple[str, ...]", request.arguments["peer_urls"])
        self._announce(process.name, incarnation, requester)
        process.start()

    def _end_helper(self, process: Process, failure: str, *, clean: bool = True) -> None:
        """Remove a helper that has ended, and notify the actor that requested it."""
        process.die(clean=clean)
        if self.processes.get(process.name) is not process:
            return
        del self.processes[process.name]
        requester = self.processes.get(HELPER_REQUESTERS.get(process.name, "raft"))
        if requester is not None:
            ended = MailboxItem(Source("supervisor"), encode(HelperEnded(helper=process.name, failure=failure)))
            self.world.at(self.world.now_us + self.rng.randrange(200, 5000), requester.deliver, ended)

    def on_long_turn(self, process: Process, disk_us: int, slow_entries_us: int) -> None:
        self.watchdog.long_turn(process, disk_us, slow_entries_us)

    # --- peers -----------------------------------------------------------------------------------

    def send_peer(self, process: Process, effect: SendPeer, leave_us: int) -> None:
        if self.self_repair is None or not self.self_repair.would_break_promise(effect):
            self._peers.send(process, effect, leave_us)

    def send_to_url(self, process: Process, effect: SendToUrl, leave_us: int) -> None:
        self._peers.send_to_url(process, effect, leave_us)

    def send_operator(self, message: Message) -> None:
        self.operator(message)

    def close_peer_port(self) -> None:
        for other in self._peers.hosts:
            self._peers.report_gone(self, other)

    # --- clients ---------------------------------------------------------------------------------

    def drain_answers(self, process: Process, transport: Transport, leave_us: int) -> None:
        """Take the responses that the gateway made in this turn, and send them to the clients at `leave_us`."""
        for call_id, code, body in self._actor_factory.drain_answers(transport):
            self.world.at(leave_us, self._observer.on_answer, process, call_id, code, body)

    # --- processes -------------------------------------------------------------------------------

    def _spawn(self, actor: Actor, incarnation: Incarnation) -> Process:
        links = {name: sibling.incarnation for name, sibling in self.processes.items()}
        process = Process(self, self._observer, self._actor_factory, actor, incarnation, links)
        process.addresses = {each.member: connect_urls(each.peer_urls) for each in self.initial_members}
        assert process.name not in self.processes, f"{process.name} of {self.name} runs already"
        self.processes[process.name] = process
        return process

    def _identity(self, incarnation: Incarnation) -> NodeIdentity:
        world = self.world
        return NodeIdentity(
            world.cluster,
            self.member,
            self.name,
            self.store,
            incarnation,
            self.initial_members,
            self.advertised_client_urls,
            peer_urls=self.reachable_peer_urls[:1],
            newest_version=self.newest_version,
            repair=self.self_repair.last_story() if self.self_repair is not None else None,
            memory=self.memory,
            listed_urls=self.listed_urls,
            joins=self.joins,
        )

    def _announce(self, actor: str, incarnation: Incarnation, receiver: Process) -> None:
        message = ActorStarted(actor=actor, incarnation=incarnation)
        at_us = self.world.now_us + self.rng.randrange(500)
        self.world.at(at_us, receiver.deliver, MailboxItem(Source("supervisor"), encode(message)))

    def _start_after_backoff(self, start: Callable[[], None]) -> None:
        """Call `start` after the supervisor's back-off, unless the machine loses power before."""
        boot_count = self.boot_count
        delay_us = self.rng.randrange(1000, BACKOFF_US_MAX)
        self.world.at(self.world.now_us + delay_us, self._start_if_on, start, boot_count)

    def _start_if_on(self, start: Callable[[], None], boot_count: int) -> None:
        if self.powered and self.boot_count == boot_count and not self._stopping:
            start()
