"""What a node without data asks other members before its actors start: whether to found a cluster, or how to join.

An initial member asks the others whether their cluster has started (`inquire`). Its flags or its cluster file cannot
tell a first start from a lost disk, and a majority of such nodes would elect a leader with an empty store. But a new
cluster must start without the members that are late, so the node waits for each member only as long as something seems
to be at its address (`Reach`). Nodes that ask at the same time need no answer from each other, because the question
shows that its sender has no data. The flags of a cluster's first member name nobody else, so a node also listens
until a cluster that has a member at its address has had the time to call. `actors.raft.lost_data` and
`actors.raft.timelines` handle a member that is met later.

A node that was added at runtime cannot compute its member id from its configuration. It asks for this id, the cluster
id and the member list (`ask_members`).

Members answer to the node's peer URL, so an answer also proves that they can reach it there. Both questions are asked
in a forked process, so that the supervisor has no threads.
"""

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from enum import IntEnum
from functools import partial
from typing import Final

from actors.links.peers import PEER_RETRY_MS, UNFINISHED_BYTES_MAX, UNKNOWN_SENDER_BYTES_MAX, listen_to_peers
from actors.links.poller import SocketPoller
from actors.links.pull import PullSocket
from actors.links.push import PushSocket
from actors.links.sockets import Connection, connect
from actors.links.zmtp import CALL_OF_ETCD, CALL_WITH_TLS, CALLER_REFUSES, pack_packet, unpack_packet
from actors.tls.peers import PeerTls
from protocol import codec
from protocol.codec import MESSAGE_BYTES_MAX
from protocol.damage import Damage, Damaged, empty_directory
from protocol.errors import PeerFault, StartRefused
from protocol.message import Message
from protocol.messages import peer
from protocol.messages.membership import MemberView
from protocol.node import InitialCluster, InitialMember
from protocol.peer_header import ANONYMOUS_HEADER, PEER_HEADER_BYTES, PEER_WIRE_VERSION, PeerHeader
from protocol.timeline import NO_TIMELINE, TimelineId, is_timeline
from protocol.types import NO_MEMBER, NO_STORE, ClusterId, MemberId
from protocol.urls import Address, parse_url

JOIN_RETRY_INTERVAL_MS: Final = 300
JOIN_POLL_MS: Final = 50
"""Longest pause until a request is sent on a new connection."""
JOIN_TIMEOUT_S: Final = 30.0
"""Time after which a joining node gives up."""

ASK_INTERVAL_MS: Final = 25
LISTEN_MS: Final = PEER_RETRY_MS[1] * 5 // 4 + 1250
"""Within this time, running members connect to a node that has begun to listen at the address of one of them, after
their longest random pause, and call it, which they do once a second."""
URL_CHARS_MAX: Final = 200
MEMBERS_CHARS_MAX: Final = 2000
UNKNOWN_CLUSTER: Final = -1
_UNEXPLAINED: Final = (
    "this node has no data, and a cluster that its flags do not name has a member at its peer address. If that is this "
    "node, give it that cluster's members, peer TLS and --initial-cluster-state=existing; if not, another peer port"
)
RETRY_MS: Final = (75, 300)
"""First and longest pause between attempts to connect."""


class JoinedCluster:
    """The answer to a join request: this node's member id, the cluster id, the members and the timeline."""

    def __init__(self, founding: InitialCluster, member: MemberId, timeline: TimelineId = NO_TIMELINE) -> None:
        self.founding = founding
        self.timeline = timeline if is_timeline(timeline) else NO_TIMELINE
        self.member = member

    @classmethod
    def from_reply(cls, header: PeerHeader, members: Sequence[MemberView]) -> JoinedCluster:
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
            for view in members
        )
        return cls(InitialCluster(header.cluster, initial_members), header.receiver, header.timeline)

    def pack(self) -> bytes:
        return json.dumps([self.founding.cluster, self.member, self.timeline, self.founding.initial_members]).encode()

    @classmethod
    def unpack(cls, data: bytes) -> JoinedCluster:
        cluster, member, timeline, initial_members = json.loads(data)
        members = tuple(
            InitialMember(MemberId(each), name, tuple(peers), tuple(clients), is_learner, auto_promote)
            for each, name, peers, clients, is_learner, auto_promote in initial_members
        )
        return cls(InitialCluster(ClusterId(cluster), members), MemberId(member), TimelineId(timeline))


@contextmanager
def open_peer_port(
    sockets: SocketPoller, listeners: Sequence[Address], tls: PeerTls, on_fault: Callable[[str], None] = lambda _: None
) -> Iterator[PullSocket]:
    """Return a context with the peer port of a node whose actors do not run yet. For `on_fault` see `PullSocket`.

    Raises:
        StartRefused: an address cannot be used.
    """
    port = PullSocket(
        sockets,
        MESSAGE_BYTES_MAX,
        on_fault,
        PEER_HEADER_BYTES,
        is_trusted=lambda _packet: False,
        unfinished_bytes_max=UNFINISHED_BYTES_MAX,
        accept_tls=tls.accept_from,
        unknown_bytes_max=UNKNOWN_SENDER_BYTES_MAX,
    )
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
        "first, `actdctl member add` with exactly these peer URLs, and see that members can reach them. If those "
        "are no members any more, give the present ones in --initial-cluster"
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
            _raise_refusal(description)
            return JoinedCluster.from_reply(header, description.members)
    except PeerFault, ValueError:
        return None
    return None


class ClusterStarted(StartRefused):
    """A member has answered that its cluster has started. The node remembers that."""


class OnlyInBackup(Damaged):
    """No member runs, but the backup has a history of the cluster."""

    def __init__(self, reason: str) -> None:
        super().__init__(Damage.EMPTY, reason)


def _raise_refusal(answer: peer.ClusterDescription) -> None:
    if answer.refusal:
        raise Damaged(Damage.EMPTY, answer.refusal) if answer.store != NO_STORE else ClusterStarted(answer.refusal)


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


def listening_ms(election_timeout_ms: int) -> int:
    """Return the time within which running members call: they may need an election, and then call once in a timeout."""
    return LISTEN_MS + 3 * max(0, election_timeout_ms - 1000)


class Inquiry:
    """The question of one node and the answers so far. No IO."""

    def __init__(
        self, founding: InitialCluster, member: MemberId, *, listens_ms: int = 0, has_met: str = "", backup: str = ""
    ) -> None:
        """Create the question of the initial member `member`.

        Args:
            founding: the initial cluster.
            member: this node.
            listens_ms: `listening_ms`, if other machines can reach the node, so that it waits for their calls.
            has_met: why the node must not start, if it has met its cluster before. All members must answer then,
                because the one with the data may be down now.
            backup: why the node must not found its cluster, if the backup has that. It can still be a late member.
        """
        own = next(each for each in founding.initial_members if each.member == member)
        self.request = codec.encode(peer.JoinRequest(peer_urls=own.peer_urls, founds=founding.cluster))
        self.unanswered = [each for each in founding.initial_members if each is not own]
        self._cluster, self._own, self._peer_urls = founding.cluster, own, own.peer_urls
        self._listens_ms, self._is_guess = listens_ms, founding.is_guess
        self._has_met, self._backup = has_met, backup
        self._is_alone = not self.unanswered
        """Then it is no late founder: its cluster exists only if it has run, even if no log says so (takeover)."""
        self._callers: set[int] = set()
        """The clusters whose members have connected. A follower does only that, and the leader may be cut off."""
        self._strangers: set[int] = set()
        """The clusters that have said whom they look for. Unless `_called` is set, that is another node."""
        self._called: StartRefused | None = None
        """How to join the cluster that has called. The answer of a member can still lead to a repair instead."""

    def receive(self, packet: bytes) -> None:
        """Note the answer or the question in a packet; ignore other packets.

        Raises:
            ClusterStarted: a member knows the cluster as started; the text says what to do.
            Damaged: this node has lost its data.
        """
        try:
            header = PeerHeader.unpack(packet[:PEER_HEADER_BYTES])
            if header.sender != NO_MEMBER:
                self._callers.add(header.cluster)
            for body in unpack_packet(packet, PEER_HEADER_BYTES) if header.version == PEER_WIRE_VERSION else ():
                with suppress(PeerFault):
                    self._on_message(header, codec.decode(body, {"ClusterDescription", *peer.JOINING_NODE_KINDS}))
        except PeerFault, ValueError:
            return

    def on_fault(self, reason: str) -> None:
        """Note a connection that could not be read. Only a few are those of members; the others can be any probe."""
        if reason.startswith(CALL_OF_ETCD):
            remedy = "Stop all members, and start actd on the directories that `actd takeover` makes"
            self._called = ClusterStarted(f"this node has no data; {reason}. {remedy}")
        elif reason in (CALL_WITH_TLS, CALLER_REFUSES):
            self._callers.add(UNKNOWN_CLUSTER)

    def _on_message(self, header: PeerHeader, message: Message) -> None:
        if isinstance(message, peer.ClusterDescription):
            self._strangers.add(header.cluster)
        elif isinstance(message, peer.TimelineReport) and message.called[1]:
            self._strangers.add(message.cluster)
        if isinstance(message, peer.RepairRequest) and (message.has_data or (self._is_alone and not self._backup)):
            # It may have the only copy of the data, however damaged. Or it knows of members that this one cannot ask.
            where = ", ".join(message.peer_urls)[:URL_CHARS_MAX]
            raise Damaged(Damage.EMPTY, f"this node has no data, and the member at {where} has run before")
        if isinstance(message, peer.JoinRequest) or (isinstance(message, peer.RepairRequest) and self._backup):
            self._answered(header.sender, message.peer_urls)
        elif isinstance(message, peer.ClusterDescription) and header.actor == peer.JOINER:
            _raise_refusal(message)
            urls = [url for view in message.members if view.member == header.sender for url in view.peer_urls]
            self._answered(header.sender, urls)
            if is_timeline(header.timeline):  # the cluster runs, and waits for this member
                self._listens_ms, self._backup = 0, ""
        elif self._knows_this_node(header, message):
            raise Damaged(Damage.EMPTY, empty_directory(self._own.member))
        elif isinstance(message, peer.ClusterDescription) and self._is_awaited(header, message):
            own = [url for view in message.members if view.member == header.receiver for url in view.peer_urls]
            others = [(view.name, view.peer_urls) for view in message.members if view.member != header.receiver]
            self._on_called(header.cluster, _name_of(header.receiver, message), own, others)
        elif isinstance(message, peer.TimelineReport) and self._is_called(message):
            # The only call for a member that is awaited after a recovery. A late founder has this id and its name.
            name, url = message.called
            if message.cluster != self._cluster or not name:
                self._on_called(message.cluster, name, [url], [(message.name, message.peer_urls)])

    def _is_called(self, report: peer.TimelineReport) -> bool:
        """The name is enough, since id and URL in the flags can be outdated. A refused namesake loses nothing."""
        return report.called[0] in (self._own.name, "") and bool(report.called[1])

    def _on_called(
        self, cluster: ClusterId, name: str | None, own: Sequence[str], others: Sequence[tuple[str, Sequence[str]]]
    ) -> None:
        members = ",".join(f"{each}={url}" for each, urls in ((self._own.name, own), *others) for url in urls)
        is_sure = not name or self._is_guess or cluster == self._cluster or not set(own).isdisjoint(self._peer_urls)
        self._called = (ClusterStarted if is_sure else StartRefused)(
            f"this node has no data, and cluster {cluster:x} waits for it at this address. If that means another node, "
            "give this one another peer port. To join, start it with "
            f"--initial-advertise-peer-urls={','.join(own)[:URL_CHARS_MAX]} --initial-cluster-state=existing "
            f"--initial-cluster={members[:MEMBERS_CHARS_MAX]}"
        )

    def _is_awaited(self, header: PeerHeader, described: peer.ClusterDescription) -> bool:
        """Whether a cluster has this node as another member than its flags say, which would found a second one."""
        if (header.cluster, header.receiver) == (self._cluster, self._own.member):
            return self._is_alone
        return _name_of(header.receiver, described) in (self._own.name, "")

    def _knows_this_node(self, header: PeerHeader, message: Message) -> bool:
        """Whether a member that was not asked shows that this cluster has had a data directory at this address."""
        if isinstance(message, peer.TimelineReport):
            own = message.called[1:] if self._is_called(message) else self._peer_urls
            is_listed = not set(own).isdisjoint(message.addresses)
            return message.cluster == self._cluster and is_listed
        return isinstance(message, peer.ClusterDescription) and header.cluster == self._cluster and bool(message.store)

    def _answered(self, member: MemberId, peer_urls: Sequence[str]) -> None:
        """The URLs count too: a node that asks sends no id, and a member can have taken the address of another."""
        self.unanswered = [
            each for each in self.unanswered if each.member != member and set(each.peer_urls).isdisjoint(peer_urls)
        ]

    def allows_start(self, elapsed_ms: float, reach: Mapping[str, Reach]) -> bool:
        """Return whether the node can start now; `reach` has the peer URLs of the members that have not answered.

        Raises:
            ClusterStarted: a cluster has called it that its flags do not name.
            StartRefused: a call may or may not be for this node; or a needed answer has not come in time.
            Damaged: it is the only initial member, and its cluster runs.
            OnlyInBackup: only the backup has the cluster.
        """
        furthest = {each: max(reach[url] for url in each.peer_urls) for each in self.unanswered}
        if self._called and elapsed_ms >= min(Reach.LISTENER, max(furthest.values(), default=0)):
            raise self._called
        needed = [each for each in furthest if furthest[each] is Reach.NODE or self._has_met]
        if needed and elapsed_ms >= Reach.NODE:
            raise StartRefused(self._has_met or _silence(needed[0]))
        has_waited = not needed and elapsed_ms >= max((self._listens_ms, *furthest.values()))
        if has_waited and self._is_alone and self._cluster in self._callers:
            raise Damaged(Damage.EMPTY, empty_directory(self._own.member))
        if has_waited and self._backup:
            raise OnlyInBackup(self._backup)
        if has_waited and self._is_alone and self._callers - self._strangers:
            raise StartRefused(_UNEXPLAINED)
        return has_waited


def _name_of(member: MemberId, described: peer.ClusterDescription) -> str | None:
    """Return "" for a member that was added and has not started yet, and None for a stranger."""
    return next((view.name for view in described.members if view.member == member), None)


def _silence(member: InitialMember) -> str:
    return (
        f"this node has no data, and {member.name} at {', '.join(member.peer_urls)} runs but does not say whether its "
        "cluster has started: it cannot reach this node, or has no member at this node's peer URL. See that it can; or "
        "add this node (`actdctl member add`) and start it with the initial cluster state `existing`"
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
    with closing(SocketPoller()) as sockets, open_peer_port(sockets, listeners, tls, inquiry.on_fault) as port:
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
            if tls.has_failed_caller:
                inquiry.on_fault(CALL_WITH_TLS)
            if time.monotonic() >= ask_at:
                ask_at = time.monotonic() + ASK_INTERVAL_MS / 1000
                greeted = {url: Reach.NODE for url, link in links.items() if link.send([request])}


def is_called(cluster: ClusterId, listeners: Sequence[Address], tls: PeerTls, listens_ms: int) -> bool:
    """Return whether a member of `cluster` sends something to this peer port within that time. It gets no answer."""
    with closing(SocketPoller()) as sockets, open_peer_port(sockets, listeners, tls) as port:
        until = time.monotonic() + listens_ms / 1000
        while time.monotonic() < until:
            sockets.wait(JOIN_POLL_MS)
            for packet in port.take():
                with suppress(PeerFault, ValueError):
                    if PeerHeader.unpack(packet[:PEER_HEADER_BYTES]).cluster == cluster:
                        return True
    return False
