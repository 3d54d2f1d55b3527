"""A simulated machine that joins a cluster: it asks its contacts until one replies with its identity.

Does what `actors.runtime.bootstrap` does with sockets; the production code parses the replies. Invariants: the
request's header names no member; the identity is on disk before the actors start; after a refusal or a time-out the
machine ends and is started again.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import Final

from actors.links.zmtp import pack_packet
from actors.runtime.bootstrap import (
    JOIN_RETRY_INTERVAL_MS,
    JOIN_TIMEOUT_S,
    Inquiry,
    JoinedCluster,
    Reach,
    parse_join_reply,
)
from protocol.codec import encode
from protocol.errors import StartRefused
from protocol.messages.peer import JOINER, JoinRequest
from protocol.node import InitialCluster
from protocol.peer_header import ANONYMOUS_HEADER
from testing.simulator.cluster.actor_process import Host
from testing.simulator.cluster.peer_packets import PeerTraffic
from testing.simulator.runs.failures import SimulationFailed

ASK_INTERVAL_US: Final = JOIN_RETRY_INTERVAL_MS * 1000
JOIN_TIMEOUT_US: Final = int(JOIN_TIMEOUT_S * 1_000_000)


class JoiningNode:
    """The join request of one machine between its boot and its end."""

    def __init__(self, node: Host, peers: PeerTraffic, start: Callable[[JoinedCluster], None]) -> None:
        self._start = start
        self._node = node
        self._peers = peers
        self._world = node.world
        self._until_us = self._world.now_us + JOIN_TIMEOUT_US
        self._request = encode(JoinRequest(peer_urls=node.peer_urls))

    def ask(self) -> None:
        """Send the request to every contact, every `ASK_INTERVAL_US`."""
        node = self._node
        if node.joining_node is not self:
            return
        if self._world.now_us >= self._until_us:
            self._fail("no member knows it")
            return
        for url in node.contacts:
            self._peers.ask_to_join(node, url, (ANONYMOUS_HEADER, self._request))
        self._world.at(self._world.now_us + ASK_INTERVAL_US, self.ask)

    def receive(self, head: bytes, body: bytes) -> None:
        """Handle a packet that arrives at the machine's peer port."""
        try:
            joined = parse_join_reply(pack_packet(head, [body]))
        except StartRefused as refused:
            self._fail(str(refused))
            return
        if joined is not None:
            self._node.joining_node = None
            latency_us = 1 + self._node.sync_latency_us()
            self._world.at(self._world.now_us + latency_us, self._start_member, joined, self._node.boot_count)

    def _start_member(self, joined: JoinedCluster, boot_count: int) -> None:
        """Start the actors after the identity was written to disk."""
        node = self._node
        if node.powered and node.boot_count == boot_count:
            self._start(joined)

    def _fail(self, reason: str) -> None:
        self._world.counts["join_failed"] += 1
        self._world.note(self._node.name, JOINER, f"failed:{reason}")
        self._node.lose_power("not_joined")


class InquiringNode:
    """An initial member that has lost its disk, and asks the others whether it can found the cluster.

    Every machine counts as reachable, even while it is off: two clusters are the only possible result otherwise. So
    the node must never start.
    """

    def __init__(self, node: Host, peers: PeerTraffic) -> None:
        self._node = node
        self._peers = peers
        self._world = node.world
        self._began_us = self._world.now_us
        self._inquiry = Inquiry(InitialCluster(self._world.cluster, node.initial_members), node.member)

    def ask(self) -> None:
        """Send the question to the other members, every `ASK_INTERVAL_US`."""
        node, world = self._node, self._world
        if node.joining_node is not self:
            return
        try:
            if self._inquiry.allows_start((world.now_us - self._began_us) / 1000, defaultdict(lambda: Reach.NODE)):
                raise SimulationFailed("no cluster starts empty", f"{node.name} has lost its disk, and starts")
        except StartRefused:
            node.lose_power("unanswered")
            return
        for other in node.initial_members:
            self._peers.ask_to_join(node, other.peer_urls[0], (ANONYMOUS_HEADER, self._inquiry.request))
        world.at(world.now_us + ASK_INTERVAL_US, self.ask)

    def receive(self, head: bytes, body: bytes) -> None:
        """Handle a packet that arrives at the machine's peer port."""
        try:
            self._inquiry.receive(pack_packet(head, [body]))
        except StartRefused:
            self._world.counts["empty_start_refused"] += 1
            self._node.lose_power("refused")
