"""A simulated cluster: its nodes, the calls that are open at them, and the checks of all that they send and handle."""

from collections.abc import Callable
from typing import Protocol

from actors.runtime.actor import Source
from actors.runtime.effects import Log, SendPeer
from config.cluster import ClusterConfig
from protocol.entries import EntryKind
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.raft_applier import ApplyEntries, StoreOpened
from protocol.messages.raft_wal import LogRecovered
from protocol.node import InitialMember
from protocol.types import NO_MEMBER, MemberId
from raft.configuration import Configuration, founding_configuration
from testing.simulator.checks.revision_rules import SameState, ShownRevisions
from testing.simulator.clients.history import History
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import Host, Process
from testing.simulator.cluster.environment import Environment
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.peer_packets import PeerTraffic
from testing.simulator.cluster.settings import draw_load
from testing.simulator.cpu import SLOW_MEMBER_FACTOR
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.faults.read_bugs import check_log, count_failed_request
from testing.simulator.runs.failures import SimulationFailed


class Caller(Protocol):
    """A client with an open call."""

    def on_answer_sent(self, call_id: int, code: int, body: bytes) -> None: ...

    def on_gateway_lost(self, node: str) -> None: ...


class RunObserver:
    """Receives the events of a run; does nothing with those that a subclass ignores."""

    def event(self, world: SimCluster, node: str, actor: str, what: str) -> None:
        """Receive an event that is no message: a fault, a start, a client's call."""

    def message(self, world: SimCluster, process: Process, message: Message) -> None:
        """Receive a message that is being handled."""

    def log(self, world: SimCluster, process: Process, effect: Log) -> None:
        """Receive a log event."""

    def sent(
        self, world: SimCluster, process: Process, effect: SendPeer, leave_us: int, arrivals_us: list[int]
    ) -> None:
        """Receive a message to another member, with the times at which it will arrive: none if it is lost."""

    def turn_ended(self, world: SimCluster, process: Process) -> None:
        """Note that an actor has handled its messages."""


class SimCluster(Environment):
    """The nodes of a run in their environment. It is the `NodeObserver` of each."""

    def __init__(
        self, seed: int, config: ClusterConfig, fault_plan: FaultPlan, actor_factory: ProductionActorFactory
    ) -> None:
        super().__init__(seed, config, fault_plan)
        self.actor_factory = actor_factory
        self.history = History()
        self.calls_open: dict[int, Caller] = {}
        self.client_count, self.think_us = draw_load(self.rng("load"), config)
        self.ended: list[SimNode] = []
        """Machines that were removed, or never joined, and do not start again."""
        self.known_nodes: list[SimNode] | None = None
        """The nodes that clients know; None: all nodes."""
        self.states = SameState()
        self.shown = ShownRevisions()
        self.listeners: list[Callable[[Process, Message], None]] = []
        """Called with each local message that is sent."""
        self.receivers: list[Callable[[Process, Source, Message], None]] = []
        """Called with each message before an actor handles it."""
        self.status: RunObserver | None = None
        self.peers = PeerTraffic(self)
        self.nodes = [SimNode(self, self, self.peers, actor_factory, each) for each in self.initial_members]
        for node in self.nodes:
            self.peers.listen(node)
        if fault_plan.slow_member:
            self.nodes[fault_plan.slow_member % len(self.nodes)].cpu.factor = SLOW_MEMBER_FACTOR
            self.counts["fault_slow_member"] += 1
        self._by_member: dict[MemberId, SimNode] = {node.member: node for node in self.nodes}
        self._leader: tuple[int, MemberId] = (0, NO_MEMBER)

    # --- machines --------------------------------------------------------------------------------

    @property
    def endpoints(self) -> list[SimNode]:
        """The nodes that clients send requests to."""
        return self.known_nodes or self.nodes

    def add_machine(
        self, joining_node: InitialMember, contacts: tuple[str, ...], reachable_peer_urls: tuple[str, ...]
    ) -> SimNode:
        """Add a machine with an empty disk. It is off, and knows only the peer URLs in `contacts`."""
        node = SimNode(self, self, self.peers, self.actor_factory, joining_node, contacts)
        node.reachable_peer_urls = reachable_peer_urls
        self.nodes = [*self.nodes, node]
        self.logs.add_log(node.name)
        self.peers.listen(node)
        self.note(node.name, "supervisor", "made")
        return node

    def on_joined(self, node: SimNode) -> None:
        """Record that a machine has become a member."""
        self.counts["joined"] += 1
        self.note(node.name, "supervisor", f"joined:{node.member:x}")
        self._by_member[node.member] = node
        self.logs.join(node.name, node.member, founding_configuration(node.initial_members))

    # --- what nodes report -----------------------------------------------------------------------

    def note(self, node: str, actor: str, what: str) -> None:
        super().note(node, actor, what)
        if self.status is not None:
            self.status.event(self, node, actor, what)

    def on_node_down(self, node: SimNode) -> None:
        """Record that a machine has lost power or has stopped."""
        self.on_gateway_down(node)
        if node.ended and node not in self.ended:
            self.note(node.name, "supervisor", "ended")
            self.nodes = [each for each in self.nodes if each is not node]
            self.ended.append(node)

    def on_gateway_down(self, node: SimNode) -> None:
        for client in list(self.calls_open.values()):
            client.on_gateway_lost(node.name)

    def on_answer(self, process: Process, call_id: int, code: int, body: bytes) -> None:
        """Deliver a response of a gateway to its client."""
        if not process.alive:
            return
        if code == ErrorCode.INTERNAL:
            count_failed_request(self.counts, f"call {call_id}")
        client = self.calls_open.get(call_id)
        if client is None:
            self.counts["answers_late"] += 1
            return
        client.on_answer_sent(call_id, code, body)

    # --- what checkers observe -------------------------------------------------------------------

    def observe_send(self, process: Process, to: str, message: Message) -> None:
        self.logs.on_send(process, to, message)
        for listener in self.listeners:
            listener(process, message)
        if isinstance(message, LeadershipChanged):
            self._on_leadership(process, message)
        elif isinstance(message, LogRecovered | StoreOpened):
            self._on_read_back(process, message)

    def observe_handled(self, process: Process, source: Source, message: Message) -> None:
        for receiver in self.receivers:
            receiver(process, source, message)
        if source.member != NO_MEMBER:
            self.logs.on_peer(process, source.member, message, source.store)
        if self.slow_entries and isinstance(message, ApplyEntries):
            process.slow_entries_us += sum(self.slow_entries.get(entry.index, 0) for entry in message.entries)
        if self.status is not None:
            self.status.message(self, process, message)

    def observe_send_peer(self, process: Process, effect: SendPeer, leave_us: int, arrivals_us: list[int]) -> None:
        if self.status is not None:
            self.status.sent(self, process, effect, leave_us, arrivals_us)

    def observe_turn(self, process: Process) -> None:
        """Check the store at the end of an applier's turn."""
        if process.name == "applier" and (store := self.actor_factory.applied_and_revision(process.actor)):
            self.states.on_store(process, *store)
        if self.status is not None:
            self.status.turn_ended(self, process)

    def observe_log(self, process: Process, effect: Log) -> None:
        """Record a log event. A member never rejects a message of another member as invalid."""
        if effect.event == "peer_fault":
            raise SimulationFailed(
                "no peer message is rejected", f"{process!r} rejects a member's message: {effect.fields}"
            )
        check_log(process, effect)
        self.counts[f"log_{effect.event}"] += 1
        if effect.event == "stalled_leader_transfers":
            self.node_of(process).watchdog.check_stall_reason(str(effect.fields["stalled"]))
        self.trace.note(self.now_us, process.node.name, process.name, f"log:{effect.event}")
        if self.status is not None:
            self.status.log(self, process, effect)

    def _on_read_back(self, process: Process, message: LogRecovered | StoreOpened) -> None:
        """Check that a log with a flipped bit is not recovered. A store may have been replaced without being read."""
        bit_rot = process.node.bit_rot
        if bit_rot is None or bit_rot.actor != process.name:
            return
        if isinstance(message, LogRecovered):
            raise SimulationFailed(
                "bit rot is detected", f"{process!r} recovered from a log with a bad bit at {bit_rot.where}"
            )
        node = process.node
        if message.damage is None:
            node.bit_rot = None
        elif node.is_failure_expected(process.name):
            # The bit is flipped back, because this fault can hit every member. `--repair` leaves damage to them.
            self.at(self.now_us, lambda: node.lose_power("halted") if process.alive else None)

    def _on_leadership(self, process: Process, message: LeadershipChanged) -> None:
        if message.leader == process.node.member and message.term > self._leader[0]:
            self._leader = (message.term, message.leader)
            self.counts["leaders"] += 1
            self.note(process.node.name, "raft", f"leads:{message.term}")

    def is_data_directory_committed(self, node: Host) -> bool:
        """Return whether every member's log says which data directory belongs to `node`."""
        for entry in self.logs.committed.entries.values():
            if entry.kind == EntryKind.CONFIGURATION:
                record = Configuration.decode(entry.data).members.get(node.member)
                if record is not None and record.store == node.store:
                    logs = [self.logs.logs[each.name] for each in self.nodes]
                    return all(log.durable.holds(entry.index, entry.term) for log in logs)
        return False

    def node_of(self, process: Process) -> SimNode:
        return next(node for node in self.nodes if node is process.node)

    def leader(self) -> SimNode | None:
        """Return the last node that became leader, or None if it is off."""
        node = self._by_member.get(self._leader[1])
        return node if node is not None and node.powered else None
