"""A node without data asks the other initial members whether their cluster has started, before it founds that cluster.

Its flags or its cluster file cannot tell a first start from a lost disk, and a majority of such nodes would elect a
leader with an empty store. But a new cluster must start without the members that are late, so the node waits for each
member only as long as something seems to be at its address (`Reach`). `actors.raft.lost_data` handles a member that is
met later.

As for a joining node, answers arrive at the node's own peer URL. Nodes that ask at the same time need no answer from
each other: the question shows that its sender has no data.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from enum import IntEnum
from functools import partial
from typing import Final

from actors.links.connection_interface import Connection
from actors.links.packets import pack_packet, unpack_packet
from actors.links.push_socket import PushSocket
from actors.links.socket_options import connect
from actors.links.socket_poller import SocketPoller
from actors.runtime.joining_node import ANONYMOUS_HEADER, open_peer_port
from actors.tls.peer_tls import PeerTls
from protocol import codec
from protocol.errors import PeerFault, StartRefused
from protocol.messages import peer
from protocol.node_identity import InitialCluster, InitialMember
from protocol.peer_header import PEER_HEADER_BYTES, PEER_WIRE_VERSION, PeerHeader
from protocol.types import MemberId
from protocol.urls import Address, parse_url

ASK_INTERVAL_MS: Final = 25
RETRY_MS: Final = (75, 300)
"""First and longest pause between attempts to connect."""


class ClusterStarted(StartRefused):
    """A member has answered that its cluster has started."""


class Reach(IntEnum):
    """What is at a peer URL. The value is how many milliseconds after its start a node stops waiting for it."""

    NOTHING = 0
    """The connection has failed, or was closed."""
    UNKNOWN = 1000
    """The first attempt to connect has not ended: the machine may be off."""
    LISTENER = 5000
    """Something accepts connections and says nothing: a stalled member, or a proxy."""
    NODE = 30_000
    """A node of actd. It may still be reading its log. If it stays silent, the start is refused."""


class Inquiry:
    """The question of one node and the answers so far. No IO."""

    def __init__(self, founding: InitialCluster, member: MemberId, earlier_refusal: str | None = None) -> None:
        """After an `earlier_refusal` all members must answer, because the one with the data may be down now."""
        own = next(each for each in founding.initial_members if each.member == member)
        self.request = codec.encode(peer.JoinRequest(peer_urls=own.peer_urls, founds=founding.cluster))
        self.unanswered = [each for each in founding.initial_members if each is not own]
        self._earlier_refusal = earlier_refusal

    def receive(self, packet: bytes) -> None:
        """Note the answer or the question in a packet; ignore other packets.

        Raises:
            ClusterStarted: a member knows the cluster as started; the text says what to do.
        """
        try:
            header = PeerHeader.unpack(packet[:PEER_HEADER_BYTES])
            if header.version != PEER_WIRE_VERSION:
                return
            for body in unpack_packet(packet, PEER_HEADER_BYTES):
                message = codec.decode(body, ("JoinRequest", "ClusterDescription"))
                if isinstance(message, peer.JoinRequest):
                    self._answered(header.sender, message.peer_urls)
                elif isinstance(message, peer.ClusterDescription) and header.actor == peer.JOINER:
                    if message.refusal:
                        raise ClusterStarted(message.refusal)
                    urls = [url for view in message.members if view.member == header.sender for url in view.peer_urls]
                    self._answered(header.sender, urls)
        except (PeerFault, ValueError):
            return

    def _answered(self, member: MemberId, peer_urls: Sequence[str]) -> None:
        """The URLs count too: a node that asks sends no id, and a member can have taken the address of another."""
        self.unanswered = [
            each for each in self.unanswered if each.member != member and set(each.peer_urls).isdisjoint(peer_urls)
        ]

    def allows_start(self, elapsed_ms: float, reach: Mapping[str, Reach]) -> bool:
        """Return whether the node can start now; `reach` has the peer URLs of the members that have not answered.

        Raises:
            StartRefused: a member whose answer is needed has not answered in time.
        """
        furthest = {each: max(reach[url] for url in each.peer_urls) for each in self.unanswered}
        needed = [each for each in furthest if furthest[each] is Reach.NODE or self._earlier_refusal is not None]
        if needed and elapsed_ms >= Reach.NODE:
            raise StartRefused(self._earlier_refusal or _silence(needed[0]))
        return not needed and elapsed_ms >= max(furthest.values(), default=0)


def _silence(member: InitialMember) -> str:
    return (
        f"this node has no data, and {member.name} at {', '.join(member.peer_urls)} runs but does not say whether its "
        "cluster has started: it cannot reach this node, or has no member at this node's peer URL. See that it can; or "
        "add this node (`etcdctl member add`) and start it with the initial cluster state `existing`"
    )


def inquire(inquiry: Inquiry, listeners: Sequence[Address], tls: PeerTls) -> None:
    """Ask the other members until the node can start. `listeners` are the addresses of its peer port.

    Raises:
        StartRefused: the node must not start; the text says what to do.
    """
    dialled = {url: Reach.UNKNOWN for each in inquiry.unanswered for url in each.peer_urls}

    def dial(url: str, address: str) -> Connection:
        is_first = dialled[url] is Reach.UNKNOWN
        try:
            dialled[url] = Reach.UNKNOWN if is_first else Reach.NOTHING
            connection = connect(address, tls.source_ip)
            dialled[url] = Reach.LISTENER if is_first else Reach.NOTHING
            return tls.secure(connection, address)
        except OSError:
            dialled[url] = Reach.NOTHING
            raise

    request = pack_packet(ANONYMOUS_HEADER, [inquiry.request])
    with closing(SocketPoller()) as sockets, open_peer_port(sockets, listeners, tls) as port:
        links = {
            url: PushSocket(sockets, parse_url(url).peer_connect(), 1, RETRY_MS, connect_to=partial(dial, url))
            for url in dialled
        }
        began = ask_at = time.monotonic()
        greeted: dict[str, Reach] = {}
        while not inquiry.allows_start((time.monotonic() - began) * 1000, dialled | greeted):
            sockets.wait(ASK_INTERVAL_MS)
            for packet in port.take():
                inquiry.receive(packet)
            if time.monotonic() >= ask_at:
                ask_at = time.monotonic() + ASK_INTERVAL_MS / 1000
                greeted = {url: Reach.NODE for url, link in links.items() if link.send([request])}
