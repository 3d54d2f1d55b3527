"""The simulated world: virtual time, the event queue, the random sources, and the parts of a run.

Invariants: time never goes back; events of the same time run in the order in which they were scheduled; every random
source is derived from the seed and a name, so that one part does not change the random numbers of another.
"""

import random
from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, Final

from actors.runtime.actor import Actor, Source
from actors.runtime.effects import Log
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
from testing.simulator.checks.raft_safety_rules import Checkers
from testing.simulator.checks.revision_rules import SameState, ShownRevisions
from testing.simulator.clients.history import History, SimClient
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.network import PeerNetwork
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.node_clock import CLOCK_DRIFTS
from testing.simulator.cluster.peer_packets import PeerTraffic
from testing.simulator.cluster.settings import draw_load
from testing.simulator.faults.injector import FaultInjector
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.faults.read_bugs import check_log, count_failed_request
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.status_lines import RunObserver, Show, StatusLine
from testing.simulator.runs.trace import Trace
from testing.simulator.storage.faulty_disk import SYNC_US_MEANS

if TYPE_CHECKING:
    from testing.simulator.cluster.actor_factory import ActorFactory

BEGIN_UNIX_MS: Final = 1_800_000_000_000
CHOSEN_SEEDS_END: Final = 400
"""Tests have chosen seeds below this one for what happens in them."""


class World:
    """One cluster with its clients and faults, from one seed."""

    def __init__(
        self,
        seed: int,
        config: ClusterConfig,
        fault_plan: FaultPlan,
        actor_factory: "ActorFactory",
        *,
        clients_max: int | None = None,
        show: Show | None = None,
    ) -> None:
        self.seed = seed
        self.config = config
        self.fault_plan = fault_plan
        self.actor_factory = actor_factory
        self.now_us = 0
        self.faults_active = True
        self.trace = Trace()
        self.counts: Counter[str] = Counter()
        self.slow_entries: dict[int, int] = {}
        """By index: how many microseconds longer an entry takes to apply, on every member and after each restart."""
        self.history = History()
        self.calls_open: dict[int, SimClient] = {}
        self.cluster = config.cluster_id
        self.initial_members = config.founding().initial_members
        self.ended: list[SimNode] = []
        """Machines that were removed, or never joined, and do not start again."""
        self.known_nodes: list[SimNode] | None = None
        """The nodes that clients know; None: all nodes."""
        self._links = 0
        self._heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._planned = 0
        rng = self.rng("world")
        self.invariant_check_chance = rng.choice((0.02, 0.02, 0.1, 0.5))
        self.sync_us_mean = rng.choice(SYNC_US_MEANS)
        self.clock_drift = rng.choice(CLOCK_DRIFTS)
        self.background_us_max = rng.choice((500, 20_000, 300_000))
        self.has_wall_clocks = seed % 10 == 7
        """Whether members ping each other and put times into the log. This changes a run, so the other seeds, which
        tests have chosen for what happens in them, stay without. A mode can set it before the nodes start."""
        self.has_own_sockets = self.has_wall_clocks or seed >= CHOSEN_SEEDS_END
        """Whether `Mute` has an effect, which it has not with pyzmq's sockets. This changes a run too."""
        self.make_backup: Callable[[SimNode, dict[str, object]], Actor] | None = None
        """Makes the backup actor from its arguments, in a mode that has a bucket."""
        self.has_wrong_clock = len(self.initial_members) >= 3 and self.rng("wrong clock").random() < 0.7
        """Whether the wall clock of the first machine is wrong by years."""
        self.network = PeerNetwork(self.rng("network"), fault_plan.network)
        self.nodes = [
            SimNode(self, initial_member, self.rng(f"node:{initial_member.name}"))
            for initial_member in self.initial_members
        ]
        founding = founding_configuration(self.initial_members)
        self.logs = Checkers({node.name: node.member for node in self.nodes}, founding)
        self.states = SameState()
        self.shown = ShownRevisions()
        self.listeners: list[Callable[[Process, Message], None]] = []
        """Called with each local message that is sent."""
        self.receivers: list[Callable[[Process, Source, Message], None]] = []
        """Called with each message before an actor handles it."""
        self.peers = PeerTraffic(self, self.rng("peers"))
        self.faults = FaultInjector(self)
        count, self.think_us = draw_load(rng, config)
        self.clients = [
            SimClient(self, number, self.rng(f"client:{number}")) for number in range(min(count, clients_max or count))
        ]
        self.status = StatusLine(show) if show is not None and not isinstance(show, RunObserver) else show
        self._by_member: dict[MemberId, SimNode] = {node.member: node for node in self.nodes}
        self._leader: tuple[int, MemberId] = (0, NO_MEMBER)

    # --- time ------------------------------------------------------------------------------------

    def rng(self, name: str) -> random.Random:
        """Return a random source that depends on the seed and `name` only.

        Never change a name: the seeds in tests and in docs/bugs-found.md would give other runs.
        """
        return random.Random(f"{self.seed}/{name}")

    def unix_ms(self) -> int:
        """Return the true time of day."""
        return BEGIN_UNIX_MS + self.now_us // 1000

    def at(self, at_us: int, run: Callable[..., None], *arguments: Any) -> None:
        """Schedule `run(*arguments)`."""
        assert at_us >= self.now_us, f"scheduled for {at_us}, it is {self.now_us}"
        self._planned += 1
        heappush(self._heap, (at_us, self._planned, run, arguments))

    def run_until(self, until_us: int, done: Callable[[], bool] | None = None) -> bool:
        """Run events until `until_us` or until `done()`; return whether `done()` was true."""
        heap = self._heap
        while heap and heap[0][0] <= until_us:
            at_us, _, run, arguments = heappop(heap)
            self.now_us = at_us
            run(*arguments)
            if done is not None and done():
                return True
        self.now_us = max(self.now_us, until_us)
        return False

    # --- machines --------------------------------------------------------------------------------

    @property
    def endpoints(self) -> list[SimNode]:
        """The nodes that clients send requests to."""
        return self.known_nodes or self.nodes

    def next_link(self) -> int:
        """Return a new number for a machine's end of the network links."""
        self._links += 1
        return self._links

    def add_machine(
        self, joining_node: InitialMember, contacts: tuple[str, ...], reachable_peer_urls: tuple[str, ...]
    ) -> SimNode:
        """Add a machine with an empty disk. It is off, and knows only the peer URLs in `contacts`."""
        node = SimNode(self, joining_node, self.rng(f"node:{joining_node.name}"), contacts)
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
        self.trace.note(self.now_us, node, actor, what)
        if self.status is not None:
            self.status.event(self, node, actor, what)

    def on_node_down(self, node: SimNode) -> None:
        """Record that a machine has lost power or has stopped."""
        self.on_gateway_down(node)
        if not node.ended:
            self.faults.on_node_down(node)
        elif node not in self.ended:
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

    def observe_store(self, process: Process) -> None:
        """Check the store at the end of an applier's turn."""
        store = self.actor_factory.applied_and_revision(process.actor)
        if store is not None:
            self.states.on_store(process, *store)

    def observe_group(self, node: SimNode) -> None:
        """Record that raft, wal and applier of a node have started."""
        self.logs.on_group(node.name)

    def observe_log(self, process: Process, effect: Log) -> None:
        """Record a log event. A member never rejects a message of another member as invalid."""
        if effect.event == "peer_fault":
            raise SimulationFailed(
                "no peer message is rejected", f"{process!r} rejects a member's message: {effect.fields}"
            )
        check_log(process, effect)
        self.counts[f"log_{effect.event}"] += 1
        if effect.event == "stalled_leader_transfers":
            process.node.watchdog.check_stall_reason(str(effect.fields["stalled"]))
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
        process.node.bit_rot = None

    def _on_leadership(self, process: Process, message: LeadershipChanged) -> None:
        if message.leader == process.node.member and message.term > self._leader[0]:
            self._leader = (message.term, message.leader)
            self.counts["leaders"] += 1
            self.note(process.node.name, "raft", f"leads:{message.term}")

    def is_data_directory_committed(self, node: SimNode) -> bool:
        """Return whether every member's log says which data directory belongs to `node`."""
        for entry in self.logs.committed.entries.values():
            if entry.kind == EntryKind.CONFIGURATION:
                record = Configuration.decode(entry.data).members.get(node.member)
                if record is not None and record.store == node.store:
                    logs = [self.logs.logs[each.name] for each in self.nodes]
                    return all(log.durable.holds(entry.index, entry.term) for log in logs)
        return False

    def leader(self) -> SimNode | None:
        """Return the last node that became leader, or None if it is off."""
        node = self._by_member.get(self._leader[1])
        return node if node is not None and node.powered else None
