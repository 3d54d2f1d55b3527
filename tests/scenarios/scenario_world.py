"""The cluster of a transcript: nodes, the messages between them, and one clock. Only commands change it."""

from typing import NamedTuple

from scenario_node import Node

from config.cluster import RaftConfig
from protocol.entries import Entry
from protocol.message import Message
from protocol.messages.peer import JOINING_NODE_KINDS
from protocol.node import InitialMember
from protocol.types import NO_MEMBER, NO_STORE, MemberId, Millis, StoreId

STEPS_MAX = 5000
"""Maximum number of steps in which the cluster must become idle."""


class WireMessage(NamedTuple):
    """A message that was sent and not yet delivered."""

    sender: MemberId
    to: MemberId
    message: Message
    actor: str
    timeline: int = 0


class World:
    """The cluster that commands act on. `lines` is the output of the current command."""

    def __init__(self) -> None:
        self.config = RaftConfig(lazy_replication_delay_ms=0)
        self.now = Millis(0)
        self.initial_members: tuple[InitialMember, ...] = ()
        self.nodes: dict[MemberId, Node] = {}
        self.caller = NO_MEMBER
        self.wire: list[WireMessage] = []
        self.links_cut: set[frozenset[MemberId]] = set()
        self.later: list[tuple[Node, Message]] = []
        """Messages of helpers and supervisors that are still to be delivered."""
        self.stages: dict[str, list[Entry]] = {}
        self.delayed: list[WireMessage] = []
        """Messages that `delay` and `copy` hold back until `release`."""
        self.batch_number = 0
        self.has_data_directories = False
        """Whether nodes have data directories, to which the log binds them."""
        self.lines: list[str] = []

    def add_line(self, line: str) -> None:
        self.lines.append(line)

    def node(self, name: str) -> Node:
        return self.nodes[MemberId(int(name.removeprefix("n")))]

    def data_directory_of(self, member: MemberId) -> StoreId:
        return StoreId(100 + member) if self.has_data_directories and member else NO_STORE

    def start_founders(self, size: int) -> None:
        self.initial_members = tuple(
            InitialMember(MemberId(each), f"n{each}", (f"http://n{each}:2380",), (f"http://n{each}:2379",))
            for each in range(1, size + 1)
        )
        for initial_member in self.initial_members:
            self.nodes[initial_member.member] = Node(self, initial_member.member)
        for node in self.nodes.values():
            node.start()

    def send(self, sender: MemberId, to: MemberId, message: Message, actor: str) -> None:
        """Send a message; it is lost if the link is cut."""
        if to in self.nodes and frozenset((sender, to)) not in self.links_cut and actor == "raft":
            self.wire.append(WireMessage(sender, to, message, actor, self.nodes[sender].memory.timeline))

    def arrive(self, sent: WireMessage) -> None:
        """Deliver a message if its node runs."""
        node, self.caller = self.nodes[sent.to], sent.sender
        if node.up:
            sender = NO_MEMBER if sent.message.kind in JOINING_NODE_KINDS else sent.sender
            node.deliver(sent.message, "raft", sender, sent.timeline)

    def settle(self) -> None:
        """Deliver messages, sync, apply and wake until nothing is left to do at the current time."""
        for _ in range(STEPS_MAX):
            if not self._step():
                return
        raise AssertionError(f"the cluster is not idle after {STEPS_MAX} steps")

    def _step(self) -> bool:
        if self.wire:
            self.arrive(self.wire.pop(0))
            return True
        for node in self.nodes.values():
            if node.up and (node.sync() or node.run_applier_job()):
                return True
        if self.later:
            node, message = self.later.pop(0)
            if node.up:
                node.deliver(message, "supervisor")
            return True
        return any(node.up and node.wake() for node in self.nodes.values())

    def pass_time(self, elapsed_ms: int) -> None:
        """Advance the clock from one deadline to the next, and settle at each."""
        end = self.now + elapsed_ms
        self.settle()
        while True:
            deadlines = [node.actor.deadline for node in self.nodes.values() if node.up]
            due = min((each for each in deadlines if each is not None), default=end + 1)
            if due > end:
                break
            self.now = Millis(max(due, self.now))
            self.settle()
        self.now = Millis(end)
