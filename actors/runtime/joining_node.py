"""Join an existing cluster: ask the members for the cluster id, this node's member id and the member list.

A node that was added at runtime cannot compute its member id from its configuration. Members answer to the peer URL in
their member list, so an answer also proves that they can reach this node there.

It runs in a forked process before the actors start, so that the supervisor has no threads.
"""

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final

from actors.links.packets import pack_packet, unpack_packet
from actors.links.peer_links import PEER_RETRY_MS
from actors.links.peer_listener import listen_to_peers
from actors.links.pull_socket import PullSocket
from actors.links.push_socket import PushSocket
from actors.links.socket_poller import SocketPoller
from actors.tls.peer_tls import PeerTls
from protocol import codec
from protocol.codec import MESSAGE_BYTES_MAX
from protocol.errors import PeerFault, StartRefused
from protocol.messages import peer
from protocol.node_identity import InitialCluster, InitialMember
from protocol.peer_header import PEER_HEADER_BYTES, PEER_WIRE_VERSION, PeerHeader
from protocol.types import NO_MEMBER, NO_STORE, ClusterId, Incarnation, MemberId
from protocol.urls import Address, parse_url

ANONYMOUS_HEADER: Final = PeerHeader(
    PEER_WIRE_VERSION, ClusterId(0), NO_MEMBER, NO_MEMBER, NO_STORE, Incarnation(0), "raft"
).pack()
JOIN_RETRY_INTERVAL_MS: Final = 300
JOIN_POLL_MS: Final = 50
"""Longest pause until a request is sent on a new connection."""
JOIN_TIMEOUT_S: Final = 30.0
"""Time after which a joining node gives up."""


class JoinedCluster:
    """The answer to a join request: this node's member id, the cluster id and the members."""

    def __init__(self, founding: InitialCluster, member: MemberId) -> None:
        self.founding = founding
        self.member = member

    @classmethod
    def from_reply(cls, header: PeerHeader, description: peer.ClusterDescription) -> "JoinedCluster":
        """Return the content of an answer. The joining node itself is a learner until its log promotes it."""
        initial_members = tuple(
            InitialMember(
                view.member,
                view.name,
                view.peer_urls,
                view.client_urls,
                is_learner=view.is_learner or view.member == header.receiver,
                auto_promote=view.member == header.receiver and not view.is_learner,
            )
            for view in description.members
        )
        return cls(InitialCluster(header.cluster, initial_members), header.receiver)

    def pack(self) -> bytes:
        return json.dumps([self.founding.cluster, self.member, self.founding.initial_members]).encode()

    @classmethod
    def unpack(cls, data: bytes) -> "JoinedCluster":
        cluster, member, initial_members = json.loads(data)
        members = tuple(
            InitialMember(MemberId(each), name, tuple(peers), tuple(clients), is_learner, auto_promote)
            for each, name, peers, clients, is_learner, auto_promote in initial_members
        )
        return cls(InitialCluster(ClusterId(cluster), members), MemberId(member))


@contextmanager
def open_peer_port(sockets: SocketPoller, listeners: Sequence[Address], tls: PeerTls) -> Iterator[PullSocket]:
    """Return a context with the peer port of a node whose actors do not run yet.

    Raises:
        StartRefused: an address cannot be used.
    """
    port = PullSocket(sockets, MESSAGE_BYTES_MAX, message_bytes_min=PEER_HEADER_BYTES, accept_tls=tls.accept_from)
    with closing(port):
        for listener in listeners:
            listen_to_peers(port, listener.peer_listen())
        yield port


def ask_members(
    peer_urls: tuple[str, ...],
    listeners: Sequence[Address],
    contacts: Sequence[str],
    tls: PeerTls,
    timeout_s: float = JOIN_TIMEOUT_S,
) -> JoinedCluster:
    """Send join requests until a member answers; return its answer.

    Args:
        peer_urls: this node's peer URLs, as given to `member add`.
        listeners: the addresses on which this node listens for peers.
        contacts: peer URLs of members.
        tls: encrypts connections for https URLs.
        timeout_s: the time limit.

    Raises:
        StartRefused: no member answers in time, or a member refuses; the text says what to do.
    """
    request = pack_packet(ANONYMOUS_HEADER, [codec.encode(peer.JoinRequest(peer_urls=peer_urls))])
    with closing(SocketPoller()) as sockets, open_peer_port(sockets, listeners, tls) as pull_socket:
        push_sockets = [
            PushSocket(sockets, parse_url(url).peer_connect(), 1, PEER_RETRY_MS, connect_to=tls.connect)
            for url in contacts
        ]
        until = time.monotonic() + timeout_s
        ask_at = 0.0
        while (now := time.monotonic()) < until:
            if now >= ask_at:
                accepted = [push_socket.send([request]) for push_socket in push_sockets]
                ask_at = now + JOIN_RETRY_INTERVAL_MS / 1000 if any(accepted) else now
            sockets.wait(JOIN_POLL_MS)
            for packet in pull_socket.take():
                joined = parse_join_reply(packet)
                if joined is not None:
                    return joined
    raise StartRefused(
        f"no member at {', '.join(contacts) or 'any address'} knows a new member at {', '.join(peer_urls)}: add it "
        "first, `etcdctl member add` with exactly these peer URLs, and see that members can reach them"
    )


def parse_join_reply(packet: bytes) -> JoinedCluster | None:
    """Return the answer in a packet; None for other packets, such as the leader's first appends.

    Raises:
        StartRefused: the member refuses the request.
    """
    try:
        header = PeerHeader.unpack(packet[:PEER_HEADER_BYTES])
        if header.version != PEER_WIRE_VERSION or header.actor != peer.JOINER:
            return None
        for body in unpack_packet(packet, PEER_HEADER_BYTES):
            description = codec.decode(body, ("ClusterDescription",))
            assert isinstance(description, peer.ClusterDescription), "other kinds are not decoded"
            if description.refusal:
                raise StartRefused(description.refusal)
            return JoinedCluster.from_reply(header, description)
    except (PeerFault, ValueError):
        return None
    return None
