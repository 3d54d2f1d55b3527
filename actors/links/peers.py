"""The links between members: `PeerLinks` sends to them, and `PeerListener` receives from them on the peer port.

The listener checks the headers of packets, and limits unknown senders.

Invariant: packets that cannot be sent immediately are dropped and counted, and so are those that have changed on their
way. TCP's checksum misses some changes, and every member would store one in a forwarded write.
"""

import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final

from actors.links.poller import SocketPoller
from actors.links.pull import AcceptTls, PullSocket
from actors.links.push import PushSocket, has_listener
from actors.links.sockets import Connect
from actors.links.zmtp import pack_packet, packet_parts, total_bytes, unpack_packet
from actors.runtime.actor import ActorMetrics
from protocol.checksum import CHECKSUM_BYTES, checksum_of, ends_with_checksum
from protocol.codec import MESSAGE_BYTES_MAX
from protocol.errors import PeerFault, StartRefused
from protocol.node import NodeIdentity
from protocol.peer_header import (
    ANONYMOUS_HEADER,
    PEER_HEADER_BYTES,
    PEER_WIRE_VERSION,
    PeerHeader,
    is_from_joining_node,
    refusal,
)
from protocol.timeline import TimelineId, is_named
from protocol.types import NO_MEMBER, MemberId, StoreId

PEER_QUEUE_MESSAGES_MAX: Final = 256
"""Packets queued on a control link: few, because raft repeats lost messages and old ones are useless."""
BULK_QUEUE_MESSAGES_MAX: Final = 1024
"""Packets queued on a bulk link: a window of appends, and the small ones that collect behind it on a slow link."""
QUEUE_BYTES_MAX: Final = 64 << 20
"""A link with so many unsent bytes accepts no packet: clients can write faster than a slow link forwards."""
PACKET_BYTES: Final = 256 * 1024
"""A packet takes no further message above this size, because the receiver sees none before it has all of them."""
FORMER_MEMBERS_MAX: Final = 16
"""Limit of removed members whose addresses are kept."""
PEER_RETRY_MS: Final = (75, 3000)
"""First and longest pause between attempts to connect to a member. A message from the member ends the pause."""
URL_LINK_UNUSED_S: Final = 10.0
"""After this time without a packet, a link that belongs to no member is closed."""
URL_LINKS_MAX: Final = 128
Addresses = dict[MemberId, tuple[str, ...]]
"""The addresses to try for each member; at least one."""

PEER_WARNING_INTERVAL_MS: Final = 5000
"""Minimum time between log lines, or refusals, about one member's packets."""
HEADERS_CACHED_MAX: Final = 1000
UNFINISHED_BYTES_MAX: Final = (16 << 20, 2 * MESSAGE_BYTES_MAX)
"""Limits of all unfinished messages together: from unknown senders, and from members."""
UNKNOWN_SENDER_BYTES_MAX: Final = 65_536
"""Limit for the packets of all unknown senders in one turn. They only introduce themselves or ask to join."""


def merge_addresses(before: Addresses, members: Addresses) -> Addresses:
    """Return the addresses of `members` and of former members.

    Those of a removed member are kept, so that the node can notify it, unless a member now uses one of them.
    """
    taken = {address for addresses in members.values() for address in addresses}
    gone = {member: each for member, each in before.items() if member not in members and taken.isdisjoint(each)}
    return {**dict(list(gone.items())[-FORMER_MEMBERS_MAX:]), **members}


def _first_packet_count(bodies: list[bytes]) -> int:
    """Return how many of these messages the first packet takes."""
    count = size = 0
    while count < len(bodies) and size < PACKET_BYTES:
        size += len(bodies[count])
        count += 1
    return count


class PeerLinks:
    """The links of one process to the other members: a control link and a bulk link to each."""

    def __init__(
        self,
        sockets: SocketPoller,
        identity: NodeIdentity,
        addresses: Addresses,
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
        self._url_links: dict[str, tuple[PushSocket, float]] = {}
        """By peer URL, each with the time of its last packet."""
        self._members = set(addresses)
        self._former_since: dict[tuple[MemberId, bool], float] = {}
        """The open links to former members, each with the time at which `check` has first seen it."""
        self._timeline = identity.memory.timeline
        self._staged: dict[tuple[MemberId, bool, str], list[bytes]] = {}
        self._heads: dict[tuple[MemberId, str], tuple[bytes, str, str]] = {}
        """For each receiver: the packet header, and the names of the counters of sent bytes and of failures."""
        self.unreachable: set[MemberId] = set()
        """Members to which a packet could not be sent since the last `dial_now`."""
        self._pings = True
        self.refusing: set[MemberId] = set()
        """Members that have refused a connection, until `take_gone` decides. The threads that connect add to it."""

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
            while bodies:
                count = _first_packet_count(bodies)
                parts = self._parts(head, bodies if count == len(bodies) else bodies[:count])
                del bodies[:count]
                if (not link.unsent or link.unsent_bytes < QUEUE_BYTES_MAX) and link.send(parts):
                    self._metrics.count(sent_key, total_bytes(parts))
                else:
                    self._metrics.count(failed_key)
                    self.unreachable.add(to)

    def _parts(self, head: bytes, bodies: list[bytes]) -> list[bytes]:
        if head == ANONYMOUS_HEADER or not is_named(self._timeline):
            return packet_parts(head, bodies)
        parts = packet_parts(head, [*bodies, bytes(CHECKSUM_BYTES)])
        parts[-1] = checksum_of(parts[:-1])
        return parts

    def update_timeline(self, timeline: TimelineId) -> None:
        self.flush()
        self._timeline = timeline
        self._heads.clear()

    def send_to_url(self, url: str, to: MemberId, body: bytes) -> None:
        """Send `body` on a link of its own. Without a member `to`, the packet names neither sender nor receiver."""
        if url in self._url_links:
            link = self._url_links[url][0]
        elif len(self._url_links) < URL_LINKS_MAX:
            link = PushSocket(
                self._sockets, self._dial(url), PEER_QUEUE_MESSAGES_MAX, PEER_RETRY_MS, None, self._connect_to
            )
        else:
            return
        self._url_links[url] = (link, time.monotonic())
        if not link.send(self._parts(ANONYMOUS_HEADER if to == NO_MEMBER else self._head(to, "raft")[0], [body])):
            link.dial_now()

    def take_answers(self) -> list[bytes]:
        """Return the newest answer on each link of `send_to_url`."""
        answers: list[bytes] = []
        for link, _ in self._url_links.values():
            if link.answer:
                answers.append(link.answer)
                link.answer = b""
        return answers

    def stop_pinging(self) -> None:
        self._pings = False

    def check(self, *, keeps_frozen: bool) -> None:
        """Connect again where a link has stalled, and close those that belong to no member after a while.

        With `keeps_frozen` the links to a member stay if neither answers: raft tells `actd recover` of such a member.
        """
        running = {to for (to, _), link in self._links.items() if link.is_answered or not keeps_frozen}
        now = time.monotonic()
        for (to, _), link in self._links.items():
            if self._pings and not link.ping(now, receiver_runs=to in running):
                self._metrics.count(self._head(to, "raft")[2])
                self.unreachable.add(to)
        for url, (link, used_at) in list(self._url_links.items()):
            link.ping(now, receiver_runs=True)
            if now - used_at > URL_LINK_UNUSED_S:
                del self._url_links[url]
                link.close(drain=False)
        # They would go on calling a machine that has become something else.
        self._former_since = {
            key: self._former_since.get(key, now) for key in self._links if key[0] not in self._members
        }
        for key in [key for key, since in self._former_since.items() if now - since > URL_LINK_UNUSED_S]:
            del self._former_since[key]
            self._links.pop(key).close(drain=False)

    def _head(self, to: MemberId, actor: str) -> tuple[bytes, str, str]:
        identity = self._identity
        header = PeerHeader(
            PEER_WIRE_VERSION, identity.cluster, identity.member, to, identity.store, self._timeline, actor
        )
        made = self._heads[to, actor] = (
            header.pack(),
            f'etcd_network_peer_sent_bytes_total{{To="{to:x}"}}',
            f'etcd_network_peer_sent_failures_total{{To="{to:x}"}}',
        )
        return made

    def _open(self, to: MemberId, *, bulk: bool) -> PushSocket | None:
        addresses = self._addresses.get(to)
        if addresses is None:
            return None
        first_message = self._head(to, "raft")[0]
        queued_max = BULK_QUEUE_MESSAGES_MAX if bulk else PEER_QUEUE_MESSAGES_MAX
        link = self._links[to, bulk] = PushSocket(
            self._sockets,
            addresses,
            queued_max,
            PEER_RETRY_MS,
            first_message,
            self._connect_to,
            yielding=bulk,
            on_refused=None if bulk else partial(self._on_refused, to),
        )
        return link

    def _on_refused(self, member: MemberId) -> None:
        self.refusing.add(member)
        self._sockets.interrupt()

    def take_gone(self, hears: Callable[[MemberId], bool]) -> list[MemberId]:
        """Return the members whose process seems to have ended: they refuse connections, and have none to this node.

        A refusal alone can come from a proxy that restarts, while the member's own connections bypass it.
        """
        gone: list[MemberId] = []
        for member in sorted(self.refusing):
            if self.is_connected(member):
                self.refusing.discard(member)
            elif not hears(member):
                self.refusing.discard(member)
                gone.append(member)
        return gone

    def update_peers(self, peers: Addresses) -> None:
        """Replace the members' URLs and connect to them. Former members keep their addresses (`merge_addresses`)."""
        self.flush()  # what was sent before should still arrive, such as the notice of a member's removal
        addresses = {member: tuple([self._dial(url) for url in urls]) for member, urls in peers.items()}
        for (member, bulk), link in list(self._links.items()):
            new = addresses.get(member)
            if new != self._addresses[member] and (new is None or not link.change_addresses(new)):
                self._links.pop((member, bulk)).close(drain=True)
        self._members, self._addresses = set(addresses), merge_addresses(self._addresses, addresses)
        self.connect_all(addresses)

    def has_address(self, member: MemberId) -> bool:
        return member in self._addresses

    def is_connected(self, member: MemberId) -> bool:
        """Whether the control link to a member has a connection. TCP keepalive ends it if the other side is gone."""
        link = self._links.get((member, False))
        return link is not None and link.is_connected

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
        for link in [*self._links.values(), *[link for link, _ in self._url_links.values()]]:
            link.close(drain=False)
        self._links, self._url_links = {}, {}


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


def _messages(header: PeerHeader, packet: bytes) -> list[bytes]:
    if not is_named(header.timeline):
        return unpack_packet(packet, PEER_HEADER_BYTES)
    if not ends_with_checksum(packet):
        raise PeerFault(f"a packet of {header.sender:x} has changed on its way; suspect the network")
    return unpack_packet(packet, PEER_HEADER_BYTES)[:-1]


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
        may_be_replaced: Callable[[MemberId], bool] = lambda _member: False,
    ) -> None:
        """`is_known_member` returns whether a member with this data directory belongs to the cluster.

        Packets for a member that `may_be_replaced` are dropped without a complaint: the leader looks for it on purpose.
        For `accept_tls` see `PullSocket`.
        """
        self._identity = identity
        self._metrics = metrics
        self.is_known_member = is_known_member
        self._may_be_replaced = may_be_replaced
        self.pull_socket = PullSocket(
            sockets,
            MESSAGE_BYTES_MAX,
            self._on_fault,
            PEER_HEADER_BYTES,
            self._is_misdirected,
            self._is_trusted,
            UNFINISHED_BYTES_MAX,
            accept_tls,
            sender_of=lambda packet: str(PeerHeader.unpack(packet[:PEER_HEADER_BYTES]).sender),
            unknown_bytes_max=UNKNOWN_SENDER_BYTES_MAX,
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
        try:
            header = PeerHeader.unpack(packet[:PEER_HEADER_BYTES])
        except PeerFault:
            return False
        return not is_from_joining_node(header) and self.is_known_member(header.sender, header.store)

    def answer(self, call: bytes, body: bytes) -> None:
        """Answer the anonymous message `call`, which `receive` has just returned."""
        self.pull_socket.answer(pack_packet(ANONYMOUS_HEADER, [call]), body)

    def hears(self, member: MemberId) -> bool:
        """Whether a member has an open connection to this port."""
        return self.pull_socket.has_sender(str(member))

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
                    arrived.append((header, _messages(header, packet)))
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
        is_for_other = header.cluster == self._identity.cluster and header.receiver != self._identity.member
        if is_for_other and self._may_be_replaced(header.receiver):
            return None
        own = self._identity
        problem = refusal(
            header, own.cluster, own.member, hears_twin=own.memory.has_moved and header.store == own.store
        )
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
        self.pull_socket.close()
