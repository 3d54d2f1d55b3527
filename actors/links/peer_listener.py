"""The peer port: receives the packets of other members, checks their headers, and limits unknown senders."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from actors.links.packets import unpack_packet
from actors.links.pull_socket import AcceptTls, PullSocket
from actors.links.push_socket import has_listener
from actors.links.socket_poller import SocketPoller
from actors.runtime.actor_metrics import ActorMetrics
from protocol.codec import MESSAGE_BYTES_MAX
from protocol.errors import PeerFault, StartRefused
from protocol.node_identity import NodeIdentity
from protocol.peer_header import PEER_HEADER_BYTES, PeerHeader, is_from_joining_node, refusal
from protocol.types import MemberId, StoreId

PEER_WARNING_INTERVAL_MS: Final = 5000
"""Minimum time between log lines, or refusals, about one member's packets."""
HEADERS_CACHED_MAX: Final = 1000
UNFINISHED_BYTES_MAX: Final = (16 << 20, 2 * MESSAGE_BYTES_MAX)
"""Limits of all unfinished messages together: from unknown senders, and from members."""
UNKNOWN_SENDER_BYTES_MAX: Final = 65_536
"""Packet limit for unknown senders. They only introduce themselves or ask to join."""


def listen_to_peers(pull_socket: PullSocket, address: str) -> None:
    """Let a socket listen on an address of the peer port.

    Raises:
        StartRefused: the address cannot be used.
    """
    file = Path(address.removeprefix("ipc://"))
    if file.is_socket() and not has_listener(address):
        file.unlink()  # of a process that was killed
    try:
        pull_socket.listen(address)
    except OSError as error:
        raise StartRefused(f"peer address {address}: {error.strerror}") from error


class PeerListener:
    """Receives the packets of other members; used by the raft process."""

    def __init__(
        self,
        sockets: SocketPoller,
        identity: NodeIdentity,
        address: str,
        metrics: ActorMetrics,
        is_known_member: Callable[[MemberId, StoreId], bool] = lambda _member, _store: True,
        accept_tls: AcceptTls | None = None,
    ) -> None:
        """`is_known_member` returns whether a member with this data directory belongs to the cluster.

        For `accept_tls` see `PullSocket`.
        """
        self._identity = identity
        self._metrics = metrics
        self.is_known_member = is_known_member
        self.pull_socket = PullSocket(
            sockets,
            MESSAGE_BYTES_MAX,
            self._on_fault,
            PEER_HEADER_BYTES,
            self._is_misdirected,
            self._is_trusted,
            UNFINISHED_BYTES_MAX,
            accept_tls,
        )
        self.listen(address)
        self.refused: list[tuple[MemberId, str]] = []
        """Members whose packets were refused since the last turn, with the reasons."""
        self.connected: list[MemberId] = []
        """Members that have connected since the last turn."""
        self.fault = ""
        """The error in the last invalid packet or connection of this turn."""
        self._accepted_headers: dict[bytes, tuple[PeerHeader, str]] = {}
        """Cache of valid headers, with the counter of the bytes received. Members repeat their headers."""

    def listen(self, address: str) -> None:
        """Listen on another address. Raises as `listen_to_peers`."""
        listen_to_peers(self.pull_socket, address)

    def _on_fault(self, reason: str) -> None:
        self._metrics.count("actd_peer_faults_total")
        self.fault = reason

    def _is_misdirected(self, packet: bytes) -> bool:
        """Whether a packet is addressed to another member, because this node has taken over its address.

        The connection is closed, so that the sender resolves the other member's name again.
        """
        try:
            header = PeerHeader.unpack(packet[:PEER_HEADER_BYTES])
        except PeerFault:
            return False
        receiver = (header.cluster, header.receiver)
        return not is_from_joining_node(header) and receiver != (self._identity.cluster, self._identity.member)

    def _is_trusted(self, packet: bytes) -> bool:
        """Whether a packet comes from a known member."""
        try:
            header = PeerHeader.unpack(packet[:PEER_HEADER_BYTES])
        except PeerFault:
            return False
        return not is_from_joining_node(header) and self.is_known_member(header.sender, header.store)

    def receive(self) -> list[tuple[PeerHeader, list[bytes]]]:
        """Return the packets for this member of this cluster. Others are dropped and counted."""
        arrived: list[tuple[PeerHeader, list[bytes]]] = []
        for packet in self.pull_socket.take():
            head = packet[:PEER_HEADER_BYTES]
            try:
                known = self._accepted_headers.get(head) or self._check_header(head, len(packet))
                if known is None:
                    continue
                header, key = known
                if len(packet) > PEER_HEADER_BYTES:
                    arrived.append((header, unpack_packet(packet, PEER_HEADER_BYTES)))
                elif head in self._accepted_headers:
                    self.connected.append(header.sender)
            except (PeerFault, ValueError) as error:
                self._on_fault(str(error))
                continue
            self._metrics.count(key, len(packet))
        return arrived

    def _check_header(self, head: bytes, size: int) -> tuple[PeerHeader, str] | None:
        """Return the header of a packet of `size` bytes and its counter; None if the packet is refused."""
        header = PeerHeader.unpack(head)
        if is_from_joining_node(header):
            return None if size > UNKNOWN_SENDER_BYTES_MAX else (header, "actd_peer_join_requests_bytes_total")
        problem = refusal(header, self._identity.cluster, self._identity.member)
        if problem:
            self._metrics.count("actd_peer_refused_total")
            self.refused.append((header.sender, problem))
            return None
        if not self.is_known_member(header.sender, header.store):
            # It may introduce itself to the raft actor. No counter per member here: a sender can invent any id.
            return None if size > UNKNOWN_SENDER_BYTES_MAX else (header, "actd_peer_unknown_bytes_total")
        if len(self._accepted_headers) >= HEADERS_CACHED_MAX:
            self._accepted_headers.clear()
        known = self._accepted_headers[head] = (
            header,
            f'etcd_network_peer_received_bytes_total{{From="{header.sender:x}"}}',
        )
        return known

    def close(self) -> None:
        """Stop listening."""
        self.pull_socket.close()
