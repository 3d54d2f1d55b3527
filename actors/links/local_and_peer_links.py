"""Links between actors: lossless links inside a node, lossy links between nodes.

A packet is one ZeroMQ frame: a header, then the messages of one turn, each after its length (four bytes, big-endian).
One frame, not one part per message, because handling a part costs more than handling a typical message.
Invariants: inside a node, packets of one sender arrive without a gap, or `LinkBroken` ends the incarnation; between
nodes, packets that cannot be sent immediately are dropped and counted.
"""

import struct
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from actors.links.connection_interface import Connect
from actors.links.pull_socket import AcceptTls, PullSocket, SocketPoller
from actors.links.push_socket import PushSocket, has_listener
from actors.links.pyzmq_sockets import Context, PyzmqPullSocket, PyzmqPushSocket
from actors.runtime.actor_metrics import ActorMetrics
from protocol.codec import MESSAGE_BYTES_MAX
from protocol.errors import InvariantViolation, PeerFault, StartRefused
from protocol.messages.peer import PEER_HEADER_BYTES, PEER_WIRE_VERSION, PeerHeader, is_from_joining_node, refusal
from protocol.node_identity import NodeIdentity
from protocol.types import Incarnation, MemberId, StoreId

RUN_DIR: Final = "run"
PEER_QUEUE_MESSAGES_MAX: Final = 256
"""Packets queued on one peer link: few, because raft repeats lost messages and old ones are useless."""
LINGER_ON_STOP_MS: Final = 500
FORMER_MEMBERS_MAX: Final = 16
"""Limit of removed members whose addresses are kept."""
PACKET_BYTES_MAX: Final = 2 * 1024 * 1024
"""The messages of one turn share a packet up to about this size."""
HEADERS_CACHED_MAX: Final = 1000
LOCAL_RETRY_MS: Final = (5, 200)
"""First and longest pause between attempts to connect to an actor. Short, because actors start together."""
PEER_RETRY_MS: Final = (75, 3000)
"""First and longest pause between attempts to connect to a member. A message from the member ends the pause."""
UNFINISHED_BYTES_MAX: Final = (16 << 20, 2 * MESSAGE_BYTES_MAX)
"""Limits of all unfinished messages together: from unknown senders, and from members."""
UNKNOWN_SENDER_BYTES_MAX: Final = 65_536
"""Packet limit for unknown senders. They only introduce themselves or ask to join."""
RELAYED_BYTES_MAX: Final = 16 << 20
"""Limit of unsent bytes for one helper. Members repeat lost messages."""

NAME_BYTES: Final = 24
"""Size of an actor's name in the header of a local packet, padded with zeros."""

_HEAD: Final = struct.Struct(f">QQ{NAME_BYTES}s")
_SIZE: Final = struct.Struct(">I")


class LinkBroken(InvariantViolation):
    """A local link lost a packet: the actors must restart with a new incarnation."""


def packet_parts(head: bytes, bodies: Sequence[bytes | memoryview]) -> list[bytes | memoryview]:
    """Return the parts of the packet with header `head` and messages `bodies`; join them to send it."""
    parts: list[bytes | memoryview] = [head]
    for body in bodies:
        parts.append(_SIZE.pack(len(body)))
        parts.append(body)
    return parts


def pack_packet(head: bytes, bodies: Sequence[bytes | memoryview]) -> bytes:
    """Return the packet with header `head` and messages `bodies`."""
    return b"".join(packet_parts(head, bodies))


def unpack_packet(packet: bytes | memoryview, at: int) -> list[memoryview]:
    """Return the messages in `packet` from offset `at` on.

    Raises:
        ValueError: the packet ends inside a message.
    """
    bodies: list[memoryview] = []
    view = memoryview(packet)
    end = len(packet)
    while at < end:
        begin = at + 4
        at = begin + int.from_bytes(view[at:begin], "big")
        if at > end:
            raise ValueError("a packet ends inside a message")
        bodies.append(view[begin:at])
    return bodies


def _packets(bodies: list[bytes | memoryview]) -> list[list[bytes | memoryview]]:
    """Group messages into packets of about `PACKET_BYTES_MAX`. No message is split."""
    if sum(map(len, bodies)) <= PACKET_BYTES_MAX:
        return [bodies]
    packets: list[list[bytes | memoryview]] = []
    size = PACKET_BYTES_MAX
    for body in bodies:
        size += len(body)
        if size > PACKET_BYTES_MAX:
            packets.append([])
            size = len(body)
        packets[-1].append(body)
    return packets


def local_address(actor: str, incarnation: Incarnation, directory: Path = Path(RUN_DIR)) -> str:
    """Return the address of `actor`; `directory` is that of the node's sockets."""
    return f"ipc://{directory}/{actor}.{incarnation}"


class LocalLinks:
    """The links of one actor to the other actors of its node.

    Args:
        sockets: the process's sockets.
        actor: the actor's name.
        incarnation: the actor's incarnation, which is part of its address.
        context: the ZeroMQ context for pyzmq's sockets; None: sockets without libzmq.
        directory: the directory of the node's sockets.
    """

    def __init__(
        self,
        sockets: SocketPoller,
        actor: str,
        incarnation: Incarnation,
        context: Context | None = None,
        directory: Path = Path(RUN_DIR),
    ) -> None:
        self.sockets = sockets
        self._context = context
        self._actor = actor.encode()
        self.incarnation = incarnation
        self._directory = directory
        self._address = local_address(actor, incarnation, directory)
        self.pull_socket: PullSocket | PyzmqPullSocket
        if context is None:
            self.pull_socket = PullSocket(sockets, 2 * MESSAGE_BYTES_MAX)
        else:
            self.pull_socket = PyzmqPullSocket(sockets, context, 2 * MESSAGE_BYTES_MAX)
        self.pull_socket.listen(self._address)
        self._push_sockets: dict[str, PushSocket | PyzmqPushSocket] = {}
        self._sent: dict[str, int] = {}
        self._staged: dict[str, list[bytes | memoryview]] = {}
        self._received: dict[bytes, tuple[int, int]] = {}
        self._names: dict[bytes, str] = {}

    def connect(self, actor: str, incarnation: Incarnation) -> None:
        """Connect to this incarnation of `actor`. Packets to and from older incarnations are dropped.

        The new incarnation uses the same request numbers again, so it must not receive answers to older requests.
        """
        self.disconnect(actor)
        name = actor.encode().ljust(NAME_BYTES, b"\0")
        if incarnation > self._received.get(name, (0, 0))[0]:
            self._received[name] = (incarnation, 0)
        address = local_address(actor, incarnation, self._directory)
        if self._context is None:
            self._push_sockets[actor] = PushSocket(self.sockets, address, None, LOCAL_RETRY_MS)
        else:
            self._push_sockets[actor] = PyzmqPushSocket(self.sockets, self._context, address, LOCAL_RETRY_MS)
        self._sent[actor] = 0

    def disconnect(self, actor: str) -> None:
        """Close the link to an actor that has ended. Later messages for it are dropped."""
        old = self._push_sockets.pop(actor, None)
        if old is not None:
            old.close(drain=False)
        self._staged.pop(actor, None)

    def stage(self, to: str, body: bytes | memoryview) -> None:
        """Queue `body` until `flush`. Messages for an actor that is not connected are dropped."""
        staged = self._staged.get(to)
        if staged is None:
            self._staged[to] = [body]
        else:
            staged.append(body)

    def flush(self) -> None:
        """Send the queued messages, in one packet per actor up to `PACKET_BYTES_MAX`."""
        if not self._staged:
            return
        staged, self._staged = self._staged, {}
        for actor, bodies in staged.items():
            push_socket = self._push_sockets.get(actor)
            if push_socket is None:
                continue
            for part in _packets(bodies) if len(bodies) > 1 else (bodies,):
                packet_number = self._sent[actor] = self._sent[actor] + 1
                push_socket.send(packet_parts(_HEAD.pack(packet_number, self.incarnation, self._actor), part))

    def relay(self, to: str, bodies: Iterable[memoryview]) -> None:
        """Queue encoded messages for a helper; drop them while more than `RELAYED_BYTES_MAX` are unsent."""
        if self.unsent(to) > RELAYED_BYTES_MAX:
            return
        for body in bodies:
            self.stage(to, body)

    def unsent(self, to: str) -> int:
        """Return the number of unsent bytes for this actor."""
        push_socket = self._push_sockets.get(to)
        return 0 if push_socket is None else push_socket.unsent_bytes

    def receive(self) -> list[tuple[str, list[memoryview]]]:
        """Return the packets that have arrived: for each, the sending actor and the messages.

        Raises:
            LinkBroken: a packet number is missing.
        """
        arrived: list[tuple[str, list[memoryview]]] = []
        for packet in self.pull_socket.take():
            packet_number, incarnation, name = _HEAD.unpack_from(packet)
            known, last = self._received.get(name, (0, 0))
            if incarnation < known:
                continue
            if incarnation > known:
                last = 0
            if packet_number != last + 1:
                raise LinkBroken(f"from {self._name(name)}: packet {packet_number} after {last}")
            self._received[name] = (incarnation, packet_number)
            arrived.append((self._name(name), unpack_packet(packet, _HEAD.size)))
        return arrived

    def _name(self, padded: bytes) -> str:
        name = self._names.get(padded)
        if name is None:
            name = self._names[padded] = padded.rstrip(b"\0").decode()
        return name

    def close(self, *, drain: bool) -> None:
        """Close all sockets. With `drain`, first send queued packets for up to `LINGER_ON_STOP_MS`."""
        self.pull_socket.close()
        Path(self._address.removeprefix("ipc://")).unlink(missing_ok=True)
        push_sockets, self._push_sockets = list(self._push_sockets.values()), {}
        for push_socket in push_sockets:
            push_socket.close(drain=drain)
        until = time.monotonic() + LINGER_ON_STOP_MS / 1000
        while any(push_socket.unsent for push_socket in push_sockets) and time.monotonic() < until:
            self.sockets.wait(10)
        for push_socket in push_sockets:
            push_socket.close(drain=False)


def merge_addresses(before: dict[MemberId, str], members: dict[MemberId, str]) -> dict[MemberId, str]:
    """Return the addresses of `members` and of former members.

    The address of a removed member is kept, so that the node can notify it, unless a member now uses that address.
    """
    taken = set(members.values())
    gone = {member: address for member, address in before.items() if member not in members and address not in taken}
    return {**dict(list(gone.items())[-FORMER_MEMBERS_MAX:]), **members}


class PeerLinks:
    """The links of one process to the other members: a control link and a bulk link to each."""

    def __init__(
        self,
        sockets: SocketPoller,
        identity: NodeIdentity,
        addresses: dict[MemberId, str],
        metrics: ActorMetrics,
        dial: Callable[[str], str] = str,
        connect_to: Connect | None = None,
    ) -> None:
        """`dial` returns the address of a peer URL given to `update_peers`; for `connect_to` see `PushSocket`."""
        self._sockets = sockets
        self._connect_to = connect_to
        self._identity = identity
        self._addresses = addresses
        self._dial = dial
        self._metrics = metrics
        self._links: dict[tuple[MemberId, bool], PushSocket] = {}
        self._staged: dict[tuple[MemberId, bool, str], list[bytes]] = {}
        self._heads: dict[tuple[MemberId, str], tuple[bytes, str, str]] = {}
        """For each receiver: the packet header, and the names of the counters of sent bytes and of failures."""
        self.unreachable: set[MemberId] = set()
        """Members to which a packet could not be sent since the last `dial_now`."""

    def stage(self, to: MemberId, body: bytes, *, bulk: bool, actor: str) -> None:
        """Queue `body` for `actor` of member `to` until `flush`."""
        key = (to, bulk, actor)
        staged = self._staged.get(key)
        if staged is None:
            self._staged[key] = [body]
        else:
            staged.append(body)

    def flush(self) -> None:
        """Send the queued messages. Packets that a link does not accept are dropped and counted."""
        if not self._staged:
            return
        staged, self._staged = self._staged, {}
        for (to, bulk, actor), bodies in staged.items():
            link = self._links.get((to, bulk)) or self._open(to, bulk=bulk)
            if link is None:
                continue
            head, sent_key, failed_key = self._heads.get((to, actor)) or self._head(to, actor)
            parts = packet_parts(head, bodies)
            if link.send(parts):
                self._metrics.count(sent_key, sum(map(len, parts)))
            else:
                self._metrics.count(failed_key)
                self.unreachable.add(to)

    def _head(self, to: MemberId, actor: str) -> tuple[bytes, str, str]:
        identity = self._identity
        header = PeerHeader(
            PEER_WIRE_VERSION, identity.cluster, identity.member, to, identity.store, identity.incarnation, actor
        )
        made = self._heads[to, actor] = (
            header.pack(),
            f'etcd_network_peer_sent_bytes_total{{To="{to:x}"}}',
            f'etcd_network_peer_sent_failures_total{{To="{to:x}"}}',
        )
        return made

    def _open(self, to: MemberId, *, bulk: bool) -> PushSocket | None:
        address = self._addresses.get(to)
        if address is None:
            return None
        first_message = self._head(to, "raft")[0]
        link = self._links[to, bulk] = PushSocket(
            self._sockets, address, PEER_QUEUE_MESSAGES_MAX, PEER_RETRY_MS, first_message, self._connect_to
        )
        return link

    def update_peers(self, peers: dict[MemberId, str]) -> None:
        """Replace the members' URLs and connect to them. Former members keep their addresses (`merge_addresses`)."""
        addresses = {member: self._dial(url) for member, url in peers.items()}
        for member, bulk in list(self._links):
            if addresses.get(member) != self._addresses[member]:
                # Packets that are already queued should still arrive, such as the notice of the member's removal.
                self._links.pop((member, bulk)).close(drain=True)
        self._addresses = merge_addresses(self._addresses, addresses)
        self.connect_all(addresses)

    def has_address(self, member: MemberId) -> bool:
        """Whether the address of this member is known."""
        return member in self._addresses

    def dial_now(self, member: MemberId) -> None:
        """Connect to a member now, without the pause after a failed attempt."""
        self.unreachable.discard(member)
        for bulk in (False, True):
            link = self._links.get((member, bulk))
            if link is not None:
                link.dial_now()

    def connect_all(self, members: Iterable[MemberId] | None = None) -> None:
        """Open all links before they are used, so that the first election does not wait for a connection."""
        for member in sorted(self._addresses if members is None else members):
            if member != self._identity.member:
                for bulk in (False, True):
                    if (member, bulk) not in self._links:
                        self._open(member, bulk=bulk)

    def close(self) -> None:
        """Close all links."""
        for link in self._links.values():
            link.close(drain=False)
        self._links = {}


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
        """Listen on another address.

        Raises:
            StartRefused: the address cannot be used.
        """
        file = Path(address.removeprefix("ipc://"))
        if file.is_socket() and not has_listener(address):
            file.unlink()  # of a process that was killed
        try:
            self.pull_socket.listen(address)
        except OSError as error:
            raise StartRefused(f"peer address {address}: {error.strerror}") from error

    def _on_fault(self, reason: str) -> None:
        self._metrics.count("actd_peer_faults_total")
        self.fault = reason

    def _is_misdirected(self, packet: memoryview) -> bool:
        """Whether a packet is addressed to another member, because this node has taken over its address.

        The connection is closed, so that the sender resolves the other member's name again.
        """
        try:
            header = PeerHeader.unpack(bytes(packet[:PEER_HEADER_BYTES]))
        except PeerFault:
            return False
        receiver = (header.cluster, header.receiver)
        return not is_from_joining_node(header) and receiver != (self._identity.cluster, self._identity.member)

    def _is_trusted(self, packet: memoryview) -> bool:
        """Whether a packet comes from a known member."""
        try:
            header = PeerHeader.unpack(bytes(packet[:PEER_HEADER_BYTES]))
        except PeerFault:
            return False
        return not is_from_joining_node(header) and self.is_known_member(header.sender, header.store)

    def receive(self) -> list[tuple[PeerHeader, list[memoryview]]]:
        """Return the packets for this member of this cluster. Others are dropped and counted."""
        arrived: list[tuple[PeerHeader, list[memoryview]]] = []
        for packet in self.pull_socket.take():
            head = bytes(packet[:PEER_HEADER_BYTES])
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
