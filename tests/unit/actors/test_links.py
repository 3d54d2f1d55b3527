"""Links inside a node detect every loss; links between nodes drop, count and refuse packets."""

import socket
import struct
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import zmq
from clusters import free_ports, readable, wait_until
from zmq_sockets import WAIT_MS, Context, arrives

from actors.links import local, peers, push, pyzmq
from actors.links.local import PACKET_BYTES_MAX, RELAYED_BYTES_MAX, LinkBroken, LocalLinks, local_address
from actors.links.peers import PACKET_BYTES, PeerLinks, PeerListener
from actors.links.poller import SocketPoller
from actors.links.zmtp import PING_FRAME, ZmtpParser, frame_head, handshake, pack_packet
from actors.runtime.actor import ActorMetrics
from protocol import codec
from protocol.errors import PeerFault, StartRefused
from protocol.node import NodeIdentity
from protocol.peer_header import ANONYMOUS_HEADER, PEER_WIRE_VERSION, PeerHeader
from protocol.timeline import NO_TIMELINE, TimelineId
from protocol.types import NO_MEMBER, ClusterId, Incarnation, MemberId, StoreId

Sender = Callable[..., LocalLinks]
ONE, TWO = MemberId(0x11), MemberId(0x22)


def identity(member: MemberId, cluster: int = 5) -> NodeIdentity:
    return NodeIdentity(ClusterId(cluster), member, f"n{member}", StoreId(3), Incarnation(1), ())


@pytest.fixture(params=["direct", "pyzmq"])
def local_context(request: pytest.FixtureRequest, context: Context) -> Context | None:
    """The ZeroMQ context of the links inside a node, for each setting of `links.sockets`."""
    return context if request.param == "pyzmq" else None


@pytest.fixture
def raft(sockets: SocketPoller, node_dir: Path, local_context: Context | None) -> Iterator[LocalLinks]:
    """The links of the raft actor, which receives."""
    assert (node_dir / "run").is_dir(), "the folder of the sockets exists"
    links = LocalLinks(sockets, "raft", Incarnation(1), local_context)
    yield links
    links.close(drain=False)


@pytest.fixture
def sender(sockets: SocketPoller, local_context: Context | None) -> Iterator[Sender]:
    """Creates the links of another actor, connected to raft."""
    made: list[LocalLinks] = []

    def connect_to_raft(incarnation: int, actor: str = "wal") -> LocalLinks:
        links = LocalLinks(sockets, actor, Incarnation(incarnation), local_context)
        made.append(links)
        links.connect("raft", Incarnation(1))
        return links

    yield connect_to_raft
    for links in made:
        links.close(drain=False)


def receive(links: LocalLinks, count: int = 1) -> list[tuple[str, list[bytes]]]:
    arrived: list[tuple[str, list[bytes]]] = []
    while len(arrived) < count:
        assert arrives(links.sockets, links), f"only {len(arrived)} arrived"
        arrived += links.receive()
    return arrived


def test_messages_of_one_turn_are_sent_in_one_packet(sender: Sender, raft: LocalLinks) -> None:
    wal = sender(1)
    for body in (b"a", b"b", b"c"):
        wal.stage("raft", body)
    wal.flush()
    wal.stage("raft", b"d")
    wal.flush()
    wal.flush()
    assert receive(raft, 2) == [("wal", [b"a", b"b", b"c"]), ("wal", [b"d"])]
    assert raft.receive() == []


@pytest.mark.usefixtures("node_dir")
def test_packets_sent_before_the_reader_starts_arrive(
    sender: Sender, sockets: SocketPoller, local_context: Context | None
) -> None:
    """Actors start in any order."""
    wal = sender(1)
    for number in range(100):
        wal.stage("raft", b"%d" % number)
        wal.flush()
    raft = LocalLinks(sockets, "raft", Incarnation(1), local_context)
    assert [bodies for _, bodies in receive(raft, 100)] == [[b"%d" % number] for number in range(100)]
    raft.close(drain=False)


def test_messages_for_unknown_or_ended_actors_are_dropped(sender: Sender, raft: LocalLinks) -> None:
    wal = sender(1)
    wal.stage("gateway", b"unknown actor")
    wal.stage("raft", b"before the end")
    wal.disconnect("raft")
    wal.stage("raft", b"after the end")
    wal.flush()
    wal.connect("raft", Incarnation(1))
    wal.stage("raft", b"hello")
    wal.flush()
    assert receive(raft) == [("wal", [b"hello"])]


def test_missing_packet_raises_link_broken(context: Context, raft: LocalLinks) -> None:
    raw = context.socket(zmq.PUSH)
    raw.connect(local_address("raft", Incarnation(1)))
    head = struct.Struct(">QQ24s")
    raw.send(pack_packet(head.pack(1, 1, b"wal"), [b"first"]))
    assert receive(raft) == [("wal", [b"first"])]
    raw.send(pack_packet(head.pack(3, 1, b"wal"), [b"third"]))
    assert arrives(raft.sockets, raft)
    with pytest.raises(LinkBroken, match="from wal: packet 3 after 1"):
        raft.receive()


def test_first_packet_with_number_2_raises_link_broken(context: Context, raft: LocalLinks) -> None:
    """A new reader at a dead reader's address can receive the rest of its packets."""
    raw = context.socket(zmq.PUSH)
    raw.connect(local_address("raft", Incarnation(1)))
    raw.send(pack_packet(struct.pack(">QQ24s", 2, 1, b"wal"), [b"second"]))
    assert arrives(raft.sockets, raft)
    with pytest.raises(LinkBroken, match="packet 2 after 0"):
        raft.receive()


def test_packets_of_an_older_incarnation_are_dropped(sender: Sender, raft: LocalLinks) -> None:
    """Packet numbers start at 1 in each incarnation."""
    old, new = sender(4, "gateway"), sender(9, "gateway")
    old.stage("raft", b"old 1")
    old.flush()
    assert receive(raft) == [("gateway", [b"old 1"])]
    new.stage("raft", b"new 1")
    new.flush()
    assert receive(raft) == [("gateway", [b"new 1"])]
    old.stage("raft", b"old 2")
    old.flush()
    assert arrives(raft.sockets, raft)
    assert raft.receive() == []
    new.stage("raft", b"new 2")
    new.flush()
    assert receive(raft) == [("gateway", [b"new 2"])]


def test_packets_of_old_incarnation_are_dropped_after_connect(sender: Sender, raft: LocalLinks) -> None:
    """After `connect` to a new incarnation, unread packets of the old one are dropped: both use the same numbers."""
    old, new = sender(4, "gateway"), sender(9, "gateway")
    old.stage("raft", b"unread")
    old.flush()
    assert arrives(raft.sockets, raft)
    raft.connect("gateway", Incarnation(9))
    assert raft.receive() == []
    new.stage("raft", b"new 1")
    new.flush()
    assert receive(raft) == [("gateway", [b"new 1"])]
    raft.connect("gateway", Incarnation(9))
    new.stage("raft", b"new 2")
    new.flush()
    assert receive(raft) == [("gateway", [b"new 2"])]


def test_close_with_drain_sends_all_packets_and_removes_the_socket_file(
    sender: Sender, raft: LocalLinks, node_dir: Path, local_context: Context | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All packets arrive: 1,000, or as many as libzmq does not lose."""
    monkeypatch.setattr(local, "LINGER_ON_STOP_MS", WAIT_MS)  # a busy machine can need more time
    monkeypatch.setattr(pyzmq, "LINGER_MS_MAX", WAIT_MS)
    count = 1000 if local_context is None else pyzmq.LOCAL_QUEUE_MESSAGES_MAX
    wal = sender(1)
    assert sorted(path.name for path in (node_dir / "run").iterdir()) == ["raft.1", "wal.1"]
    for number in range(count):
        wal.stage("raft", b"%04d" % number + b"x" * 1000)
        wal.flush()
    wal.close(drain=True)
    assert len(receive(raft, count)) == count
    raft.close(drain=False)
    assert list((node_dir / "run").iterdir()) == []


@pytest.fixture
def helper(raft: LocalLinks, local_context: Context | None) -> Iterator[LocalLinks]:
    """A helper with its own `SocketPoller`, so that it reads only when a test serves it. Raft is connected to it."""
    sockets = SocketPoller()
    links = LocalLinks(sockets, "snapshot_receiver", Incarnation(1), local_context)
    raft.connect("snapshot_receiver", Incarnation(1))
    links.connect("raft", Incarnation(1))
    # Other threads make the connection. A reader that ends before that looks like one that has not started yet.
    raft.stage("snapshot_receiver", b"first")
    raft.flush()

    def is_connected() -> bool:
        raft.sockets.wait(1)
        sockets.wait(1)
        return bool(links.receive())

    wait_until(is_connected, 10)
    yield links
    links.close(drain=False)
    sockets.close()


def test_relay_drops_messages_when_the_helper_does_not_read(raft: LocalLinks, helper: LocalLinks) -> None:
    """Unsent messages would fill the memory of the raft process; members repeat them."""
    unsent = []
    for _ in range(100):
        raft.relay("snapshot_receiver", [bytes(1 << 20)])
        raft.flush()
        unsent.append(raft.unsent("snapshot_receiver"))
        raft.sockets.wait(0)
    assert RELAYED_BYTES_MAX <= max(unsent) <= RELAYED_BYTES_MAX + (2 << 20)
    relayed = 0
    while arrives(helper.sockets, helper, 200):
        relayed += sum(len(bodies) for _, bodies in helper.receive())
        raft.sockets.wait(1)
    assert relayed < 60, "the rest was dropped, without gaps in the packet numbers"


def test_unsent_messages_are_dropped_when_the_reader_ends(raft: LocalLinks, helper: LocalLinks) -> None:
    """Later messages are dropped too: until the supervisor announces the next reader, they would fill the memory."""

    def send_packet() -> None:
        raft.stage("snapshot_receiver", bytes(1 << 20))
        raft.flush()
        raft.sockets.wait(1)

    while raft.unsent("snapshot_receiver") < 5 << 20:
        send_packet()
    helper.close(drain=False)

    def dropped() -> bool:
        raft.sockets.wait(5)
        return not raft.unsent("snapshot_receiver")

    wait_until(dropped, 10, "the messages are dropped")
    for _ in range(40):
        send_packet()
    assert not raft.unsent("snapshot_receiver")


def wait_for_wakeup(links: LocalLinks) -> None:
    """Wait as the gateway does: serve the sockets only after their descriptor is readable."""
    assert readable([links.sockets], WAIT_MS / 1000), "no wake-up"
    links.sockets.wait(0)


def test_every_arrival_wakes_the_reader_and_nothing_else_does(raft: LocalLinks, helper: LocalLinks) -> None:
    """Two threads exchange bursts, of more messages than fit into any queue. Then both descriptors are quiet."""
    bursts = [1, 1, 1, 700, 2, 1, 300]

    def answer_bursts() -> None:
        for burst in bursts:
            left = burst
            while left:
                wait_for_wakeup(helper)
                for _, bodies in helper.receive():
                    left -= len(bodies)
            helper.stage("raft", b"%d" % burst)
            helper.flush()

    thread = threading.Thread(target=answer_bursts)
    thread.start()
    for burst in bursts:
        for _ in range(burst):
            raft.stage("snapshot_receiver", bytes(10_000))
            raft.flush()
        answers: list[tuple[str, list[bytes]]] = []
        while not answers:
            wait_for_wakeup(raft)
            answers = raft.receive()
        assert answers == [("snapshot_receiver", [b"%d" % burst])]
    thread.join()

    def quiet() -> bool:
        both = [raft.sockets, helper.sockets]
        for sockets in both:
            sockets.wait(0)
        return not readable(both, 0.02)

    wait_until(quiet, 10, "the descriptors are not readable")


# --- between nodes -----------------------------------------------------------------------------------


class PeerPair:
    """The listener of one member and the links of another one to it."""

    def __init__(self, sockets: SocketPoller, host: str = "127.0.0.1") -> None:
        self.address = f"tcp://{host}:{free_ports(1)[0]}"
        self.sockets = sockets
        self.listener_metrics, self.link_metrics = ActorMetrics(), ActorMetrics()
        self.peer_listener = PeerListener(sockets, identity(TWO), self.address, self.listener_metrics)
        self.links = PeerLinks(sockets, identity(ONE), {TWO: (self.address,)}, self.link_metrics)

    def send_message(self, *bodies: bytes, bulk: bool = False, actor: str = "raft") -> None:
        """Send until the link accepts the packet: it drops packets before it is connected."""
        label = f'etcd_network_peer_sent_bytes_total{{To="{TWO:x}"}}'
        before = self.link_metrics.counters.get(label, 0)

        def sent() -> bool:
            for body in bodies:
                self.links.stage(TWO, body, bulk=bulk, actor=actor)
            self.links.flush()
            self.sockets.wait(5)
            return self.link_metrics.counters.get(label, 0) > before

        wait_until(sent, 10, "a packet is sent")

    def receive_packets(self) -> list[tuple[PeerHeader, list[bytes]]]:
        assert arrives(self.sockets, self.peer_listener), "nothing arrived"
        return self.peer_listener.receive()


def test_anonymous_call_is_answered_on_its_connection(sockets: SocketPoller) -> None:
    pair, answers = PeerPair(sockets), list[bytes]()

    def is_answered() -> bool:
        pair.links.send_to_url(pair.address, NO_MEMBER, b"call")
        sockets.wait(5)
        for _, (call,) in pair.peer_listener.receive():
            pair.peer_listener.answer(call, call * 5000)
            pair.peer_listener.answer(b"of nobody", b"lost")
        answers.extend(pair.links.take_answers())
        return bool(answers)

    wait_until(is_answered, 10)
    assert (answers, pair.links.take_answers()) == ([b"call" * 5000], [])


def test_peer_packets_contain_the_senders_identity(sockets: SocketPoller) -> None:
    pair = PeerPair(sockets)
    pair.send_message(b"vote", b"beat", actor="snapshot_receiver")
    [(header, bodies)] = pair.receive_packets()
    assert bodies == [b"vote", b"beat"]
    assert header == PeerHeader(PEER_WIRE_VERSION, ClusterId(5), ONE, TWO, StoreId(3), NO_TIMELINE, "snapshot_receiver")
    first_message = header._replace(actor="raft").pack()
    assert pair.listener_metrics.counters[f'etcd_network_peer_received_bytes_total{{From="{ONE:x}"}}'] == len(
        first_message + pack_packet(header.pack(), bodies)
    )


@pytest.mark.parametrize("process", ["raft", "wal", "snapshot_sender"])
def test_links_to_a_frozen_member_are_replaced_only_by_the_wal_process(
    sockets: SocketPoller, process: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Raft's show `actd recover` that the member is still there, and a snapshot can wait long for a slow reader."""
    monkeypatch.setattr(push, "PONG_TIMEOUT_S", 0.0)
    with closing(SocketPoller()) as frozen:
        address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
        PeerListener(frozen, identity(TWO), address, ActorMetrics())
        links = PeerLinks(sockets, identity(ONE), {TWO: (address,)}, ActorMetrics())
        if process == "snapshot_sender":
            links.stop_pinging()
        links.connect_all()
        wait_until(lambda: sockets.wait(1) or frozen.wait(1) or links.is_connected(TWO), 10)
        for _ in range(3):
            links.check(keeps_frozen=process == "raft")
        assert links.is_connected(TWO) == (process != "wal")
        links.close()


def test_link_to_a_former_member_is_closed_after_its_notice(
    sockets: SocketPoller, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = PeerPair(sockets)
    pair.links.update_peers({})
    pair.send_message(b"you were removed")
    pair.links.check(keeps_frozen=True)
    assert pair.links.is_connected(TWO)
    monkeypatch.setattr(peers, "URL_LINK_UNUSED_S", -1)
    pair.links.check(keeps_frozen=True)
    assert not pair.links.is_connected(TWO)


def test_packet_with_any_changed_bit_delivers_nothing(sockets: SocketPoller, monkeypatch: pytest.MonkeyPatch) -> None:
    pair, taken = PeerPair(sockets), list[bytes]()
    pair.links.update_timeline(TimelineId(0x1234_5678_9ABC_DEF1))
    pair.send_message(b"balance=100", b"")
    port = pair.peer_listener.pull_socket
    wait_until(lambda: sockets.wait(5) or taken.extend(port.take()) or b"balance" in b"".join(taken), 10, "it arrives")
    packet, changed = taken[-1], list[bytes]()
    monkeypatch.setattr(pair.peer_listener, "pull_socket", SimpleNamespace(take=lambda: changed))
    for bit in range(8 * len(packet)):
        changed.append((int.from_bytes(packet) ^ 1 << bit).to_bytes(len(packet)))
    changed.append(packet)
    assert [bodies for _, bodies in pair.peer_listener.receive()] == [[b"balance=100", b""]]


def test_peers_connect_over_ipv6(sockets: SocketPoller) -> None:
    try:
        pair = PeerPair(sockets, "[::1]")
    except StartRefused:
        pytest.skip("needs an IPv6 loopback")
    pair.send_message(b"hello")
    assert pair.receive_packets()[0][1] == [b"hello"]


def test_packets_for_an_unreachable_member_are_dropped_and_counted(sockets: SocketPoller) -> None:
    metrics = ActorMetrics()
    address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    links = PeerLinks(sockets, identity(ONE), {TWO: (address,)}, metrics)
    links.connect_all()
    for _ in range(5):
        links.stage(TWO, b"x", bulk=False, actor="raft")
        links.flush()
    links.stage(MemberId(0x99), b"x", bulk=False, actor="raft")
    links.flush()
    assert metrics.counters == {f'etcd_network_peer_sent_failures_total{{To="{TWO:x}"}}': 5}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"cluster": ClusterId(6)}, "you belong to cluster 6, this is 5"),
        ({"receiver": MemberId(0x33)}, "you look for member 33, this is 22"),
        ({"sender": TWO}, "member 22 runs twice"),
        ({"version": PEER_WIRE_VERSION + 1}, f"this node speaks {PEER_WIRE_VERSION}"),
    ],
)
def test_packets_with_a_wrong_header_are_refused_with_the_reason(
    context: Context, sockets: SocketPoller, change: dict[str, Any], expected: str
) -> None:
    """Another cluster, receiver or version, and a sender with this member's id are refused and counted."""
    pair = PeerPair(sockets)
    header = PeerHeader(PEER_WIRE_VERSION, ClusterId(5), ONE, TWO, StoreId(3), NO_TIMELINE, "raft")
    other_sender = context.socket(zmq.PUSH)
    other_sender.connect(pair.address)
    other_sender.send(pack_packet(header._replace(**change).pack(), [b"vote"]))
    assert pair.receive_packets() == []
    [(member, reason)] = pair.peer_listener.refused
    assert member == change.get("sender", ONE)
    assert expected in reason
    assert pair.listener_metrics.counters == {"actd_peer_refused_total": 1}


@pytest.mark.parametrize("head", [b"", b"x" * 68, b"actp"])
def test_packets_without_a_valid_header_are_counted_and_dropped(
    context: Context, sockets: SocketPoller, head: bytes
) -> None:
    pair = PeerPair(sockets)
    connection = context.socket(zmq.PUSH)
    connection.connect(pair.address)
    connection.send(head)

    def counted() -> bool:
        sockets.wait(5)
        assert pair.peer_listener.receive() == []
        return bool(pair.listener_metrics.counters)

    wait_until(counted, 10, "the fault is counted")
    assert pair.listener_metrics.counters == {"actd_peer_faults_total": 1}
    pair.send_message(b"hello", bulk=True)
    assert pair.receive_packets()[0][1] == [b"hello"]


def test_peer_address_in_use_is_named_in_the_error(sockets: SocketPoller) -> None:
    pair = PeerPair(sockets)
    with pytest.raises(StartRefused, match=rf"peer address {pair.address}: Address already in use"):
        PeerListener(sockets, identity(TWO), pair.address, ActorMetrics())


def test_large_messages_of_one_turn_are_sent_in_several_packets(
    sender: Sender, sockets: SocketPoller, raft: LocalLinks
) -> None:
    wal = sender(1)
    bodies = [bytes([number]) * (700_000 if number % 3 else 10) for number in range(24)]
    for body in bodies:
        wal.stage("raft", body)
    wal.flush()
    arrived: list[bytes] = []
    while len(arrived) < len(bodies):
        assert arrives(sockets, raft)
        packets = raft.receive()
        assert max(sum(map(len, packet)) for _, packet in packets) <= PACKET_BYTES_MAX
        arrived += [bytes(body) for _, packet in packets for body in packet]
    assert arrived == bodies


def test_links_use_new_addresses_and_keep_those_of_former_members(sockets: SocketPoller) -> None:
    """The address of a removed member is kept until another member uses it."""
    first, second = PeerPair(sockets), PeerPair(sockets)
    links = first.links = PeerLinks(sockets, identity(ONE), {}, first.link_metrics, lambda url: f"tcp://{url}")
    here, there = first.address.removeprefix("tcp://"), second.address.removeprefix("tcp://")
    links.update_peers({TWO: (here,)})
    first.send_message(b"here")
    assert first.receive_packets()[0][1] == [b"here"]
    links.update_peers({TWO: (there,)})
    first.send_message(b"there")
    assert second.receive_packets()[0][1] == [b"there"]
    links.update_peers({})
    first.send_message(b"removed")
    assert second.receive_packets()[0][1] == [b"removed"]
    links.update_peers({MemberId(0x77): (there,)})
    before = dict(first.link_metrics.counters)
    links.stage(TWO, b"x", bulk=False, actor="raft")
    links.flush()
    assert first.link_metrics.counters == before, "another member uses the address"


def test_link_tries_all_addresses_and_keeps_its_connection_when_others_change(sockets: SocketPoller) -> None:
    pair = PeerPair(sockets)
    closed = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    pair.links.close()
    pair.links = PeerLinks(sockets, identity(ONE), {TWO: (closed, pair.address)}, pair.link_metrics)
    pair.send_message(b"second")
    assert pair.receive_packets()[0][1] == [b"second"]
    pair.links.update_peers({TWO: (f"tcp://127.0.0.1:{free_ports(1)[0]}", pair.address)})
    pair.links.stage(TWO, b"at once", bulk=False, actor="raft")
    pair.links.flush()
    assert pair.receive_packets()[0][1] == [b"at once"]


def test_large_messages_of_one_turn_arrive_in_packets_of_their_own(sockets: SocketPoller) -> None:
    """On a slow link the receiver sees progress. All of them pass the send window of the bulk link."""
    pair = PeerPair(sockets)
    bodies = [bytes([number]) * PACKET_BYTES for number in range(8)]
    pair.send_message(*bodies, bulk=True)
    packets: list[list[bytes]] = []
    while len(packets) < len(bodies):
        packets += [each for _, each in pair.receive_packets()]
    assert packets == [[body] for body in bodies]


def test_packet_of_a_joining_node_is_accepted(context: Context, sockets: SocketPoller) -> None:
    """Its header contains neither a cluster nor members. With a sender it is refused."""
    pair = PeerPair(sockets)
    no_identity = PeerHeader(PEER_WIRE_VERSION, ClusterId(0), MemberId(0), MemberId(0), StoreId(0), NO_TIMELINE, "raft")
    joining_node = context.socket(zmq.PUSH)
    joining_node.connect(pair.address)
    joining_node.send(pack_packet(no_identity._replace(sender=ONE).pack(), [b"x"]))
    assert pair.receive_packets() == []
    joining_node.send(pack_packet(no_identity.pack(), [b"join request"]))
    assert pair.receive_packets() == [(no_identity, [b"join request"])]


def test_packet_for_a_replaced_member_is_dropped_without_a_complaint(sockets: SocketPoller) -> None:
    address, replaced = f"tcp://127.0.0.1:{free_ports(1)[0]}", MemberId(0x33)
    asked: list[MemberId] = []

    def may_be_replaced(member: MemberId) -> bool:
        asked.append(member)
        return True

    listener = PeerListener(sockets, identity(TWO), address, ActorMetrics(), may_be_replaced=may_be_replaced)
    links = PeerLinks(sockets, identity(ONE), {replaced: (address,)}, ActorMetrics())

    def arrived() -> bool:
        links.stage(replaced, b"hello", bulk=False, actor="raft")
        links.flush()
        sockets.wait(5)
        assert listener.receive() == []
        return replaced in asked

    wait_until(arrived, 10, "the packet arrives")
    assert listener.refused == []
    links.close()
    listener.close()


def test_link_resolves_the_name_again_when_another_member_answers(
    sockets: SocketPoller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other member closes the connection, and the link then finds the new address."""
    port = free_ports(1)[0]
    three = MemberId(0x33)
    metrics = ActorMetrics()
    other_listener = PeerListener(sockets, identity(TWO), f"tcp://127.0.0.1:{port}", metrics)
    listener = PeerListener(sockets, identity(three), f"tcp://127.0.0.2:{port}", ActorMetrics())
    addresses = {"three.example": "127.0.0.1"}
    resolve = socket.getaddrinfo

    def resolve_name(host: str, *rest: Any, **more: Any) -> Any:
        return resolve(addresses.get(host, host), *rest, **more)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_name)
    links = PeerLinks(sockets, identity(ONE), {three: (f"tcp://three.example:{port}",)}, ActorMetrics())

    def send_hello() -> None:
        links.stage(three, b"hello", bulk=False, actor="raft")
        links.flush()
        sockets.wait(5)

    def refused() -> bool:
        send_hello()
        assert other_listener.receive() == []
        return bool(other_listener.refused)

    def found() -> bool:
        send_hello()
        return bool(listener.receive())

    wait_until(refused, 10, "the other member refuses")
    addresses["three.example"] = "127.0.0.2"
    wait_until(found, 10, "the member receives a packet")
    links.close()


def test_turn_takes_few_bytes_of_all_strangers_and_every_packet_of_a_member(sockets: SocketPoller) -> None:
    pair = PeerPair(sockets)
    packet = pack_packet(ANONYMOUS_HEADER, [bytes(30_000)])
    for _ in range(2):
        for _ in range(3):
            with socket.create_connection(("127.0.0.1", int(pair.address.rpartition(":")[2]))) as stranger:
                stranger.sendall(handshake("PUSH") + frame_head(len(packet)) + packet + PING_FRAME)
                received = b""
                while b"PONG" not in received:
                    sockets.wait(1)
                    with suppress(BlockingIOError):
                        received += stranger.recv(1000, socket.MSG_DONTWAIT)
        pair.send_message(bytes(100_000))
        wait_until(lambda: sockets.wait(1) or len(pair.peer_listener.pull_socket.arrived[-1]) > 100_000, 10)
        assert [len(body) for _, (body,) in pair.peer_listener.receive()] == [30_000, 30_000, 100_000]


@pytest.mark.parametrize("command", [PING_FRAME, b"\x04\x00"])
def test_flood_of_commands_is_a_fault(command: bytes) -> None:
    with pytest.raises(PeerFault, match="commands at once"):
        ZmtpParser(1000).feed(handshake("PUSH") + command * 2000)


def test_arrays_that_a_packet_only_announces_take_no_memory() -> None:
    body = (b"\xdc\xea\x60" * 100).ljust(60_000, b"\0")
    tracemalloc.start()
    try:
        with pytest.raises(PeerFault):
            codec.decode(body, {"JoinRequest"})
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
