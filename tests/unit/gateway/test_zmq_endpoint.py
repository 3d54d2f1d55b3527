"""The ZeroMQ endpoint: hello, calls, limits, and invalid messages."""

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import msgpack
import pytest
from clusters import readable, wait_until
from zmq_node import CLUSTER, TIMEOUT_S, RawZmqClient, SingleNode

from actors.gateway.core import dispatcher
from actors.gateway.transports.listener.memory import ClientMemory
from actors.gateway.transports.zmq import client as zmq_client
from actors.gateway.transports.zmq import endpoint
from actors.links.zmtp import GREETING, frame_head, handshake
from protocol import codec
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.message import Message
from protocol.messages.client import (
    CALLS_PER_BATCH_MAX,
    CLIENT_MESSAGE_BYTES_MAX,
    CallBatch,
    CancelCalls,
    ClientHello,
    ClientRefused,
    OpenStream,
    RepliesTaken,
    ReplyBatch,
    ReplyPiece,
    UseToken,
)
from protocol.messages.lifecycle import StopActor
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId

pytestmark = pytest.mark.sources
PUT, RANGE = 1, 2
MakePeer = Callable[..., RawZmqClient]


@pytest.fixture
def node() -> Iterator[SingleNode]:
    made = SingleNode().start()
    yield made
    made.close()


@pytest.fixture
def make_peer(node: SingleNode) -> Iterator[MakePeer]:
    made: list[RawZmqClient] = []

    def make(identity: bytes = b"") -> RawZmqClient:
        made.append(RawZmqClient(node.endpoint, identity))
        return made[-1]

    yield make
    for peer in made:
        peer.close()


@pytest.fixture
def peer(make_peer: MakePeer) -> RawZmqClient:
    made = make_peer()
    made.greet()
    return made


def put(key: bytes, value: bytes = b"v") -> bytes:
    return rpc.PutRequest(key=key, value=value).SerializeToString()


def get(key: bytes) -> bytes:
    return rpc.RangeRequest(key=key).SerializeToString()


def batch(*calls: tuple[int, int, bytes]) -> CallBatch:
    return CallBatch(calls=tuple((call_id, method, 0, body) for call_id, method, body in calls))


def replies(peer: RawZmqClient, count: int) -> list[tuple[int, int, bytes]]:
    """Receive `count` replies, from as many frames as necessary."""
    found: list[tuple[int, int, bytes]] = []
    while len(found) < count:
        message = peer.receive()
        assert isinstance(message, ReplyBatch), message
        found += message.replies
    assert len(found) == count
    return found


def refused(peer: RawZmqClient) -> ClientRefused:
    """Receive the next message, which must be a refusal."""
    message = peer.receive()
    assert isinstance(message, ClientRefused), message
    return message


def beat(node: SingleNode, connection: endpoint.ZmqConnection | None = None) -> None:
    """Let the heartbeat of a connection, or of the oldest one, be due."""
    node.on_loop((connection or next(iter(node.client_port.connections))).beat)


# --- hello -----------------------------------------------------------------------------------------


def test_hello_reply_has_member_endpoints_and_limits(node: SingleNode, make_peer: MakePeer) -> None:
    """The client needs no other message before its first call."""
    reply = make_peer().greet()
    assert (reply.cluster, reply.member, reply.name) == (CLUSTER, node.member, "n1")
    assert reply.endpoints == (node.endpoint,)
    assert reply.max_request_bytes == node.config.limits.max_request_bytes
    assert reply.max_open_calls == node.config.limits.max_pending_requests // 2


def test_repeated_hello_continues_the_session(node: SingleNode, peer: RawZmqClient) -> None:
    """Open calls stay open."""
    node.hold()
    peer.send(batch((1, PUT, put(b"k"))))
    node.await_calls(1)
    first, second = peer.greet(), peer.greet(cluster=CLUSTER)
    assert first.session == second.session
    node.release()
    assert [(call_id, code) for call_id, code, _ in replies(peer, 1)] == [(1, 0)]


def test_each_client_has_a_new_session_after_restart(node: SingleNode, make_peer: MakePeer) -> None:
    """The session number shows a client that the node has restarted."""
    numbers = [make_peer(b"one").greet().session, make_peer(b"two").greet().session]
    node.kill()
    node.start()
    numbers += [make_peer(b"three").greet().session]
    assert len(set(numbers)) == 3


@pytest.mark.parametrize(
    ("hello", "code", "words"),
    [
        (ClientHello(protocol_version=1, client="", cluster=ClusterId(0)), "version", "this node uses version 2"),
        (ClientHello(protocol_version=2, client="", cluster=ClusterId(0xAB)), "cluster", "you look for cluster ab"),
    ],
)
def test_hello_with_wrong_version_or_cluster_is_refused(
    make_peer: MakePeer, hello: ClientHello, code: str, words: str
) -> None:
    client = make_peer()
    client.send(hello, batch((1, PUT, put(b"k"))))
    first, second = refused(client), refused(client)
    assert (first.code, second.code) == (code, "hello_first")
    assert words in first.reason


def test_call_before_hello_is_refused_and_not_begun(node: SingleNode, make_peer: MakePeer) -> None:
    """The refusal has the call ids, so the client can safely send the calls again."""
    client = make_peer()
    client.send(batch((7, PUT, put(b"k")), (9, RANGE, get(b"k"))))
    answer = refused(client)
    assert (answer.code, answer.call_ids) == ("hello_first", (7, 9))
    client.send(CancelCalls(call_ids=(7,)))
    assert refused(client).call_ids == ()
    assert node.core.asked == []


def test_client_over_the_limit_is_refused(
    node: SingleNode, make_peer: MakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All existing clients have made calls; they can repeat their hello."""
    monkeypatch.setattr(node.client_port._limit, "limit", 1)
    existing = make_peer()
    existing.greet()
    existing.send(batch((1, RANGE, get(b"a"))))
    replies(existing, 1)
    late = make_peer()
    late.await_disconnection()
    existing.greet()
    assert len(node.client_port.clients) == 1


def test_client_without_calls_is_removed_for_a_new_one(
    node: SingleNode, make_peer: MakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node.client_port._limit, "limit", 2)
    idle = make_peer()
    idle.greet()
    for _ in range(2):
        other = make_peer()
        other.greet()
        other.send(batch((1, RANGE, get(b"a"))))
        replies(other, 1)
    assert len(node.client_port.clients) == 2
    idle.await_disconnection()


def test_connection_with_routing_id_of_a_closed_one_has_neither_its_session_nor_its_token(
    node: SingleNode, make_peer: MakePeer
) -> None:
    first = make_peer(b"worker")
    first.greet()
    first.send(UseToken(token="of root"))
    session = first.greet().session
    first.close()
    wait_until(lambda: not node.on_loop(node.client_port.client_connections), TIMEOUT_S, "the connection has ended")

    second = make_peer(b"worker")
    second.send(batch((1, RANGE, get(b"secret"))))

    assert refused(second).code == "hello_first"
    assert second.greet().session != session
    assert [client.credentials.token for client in node.client_port.clients] == [""]


# --- calls -----------------------------------------------------------------------------------------


def test_replies_to_a_batch_are_one_frame(peer: RawZmqClient) -> None:
    """The bodies are etcd's protobuf messages."""
    peer.send(batch((1, PUT, put(b"a", b"1")), (2, PUT, put(b"b", b"2"))))
    message = peer.receive()
    assert isinstance(message, ReplyBatch)
    found = {call_id: rpc.PutResponse.FromString(body) for call_id, code, body in message.replies if not code}
    assert {call_id: response.header.revision for call_id, response in found.items()} == {1: 2, 2: 3}
    peer.send(batch((3, RANGE, get(b"b"))))
    ((_, code, body),) = replies(peer, 1)
    assert (code, rpc.RangeResponse.FromString(body).kvs[0].value) == (0, b"2")


def test_error_reply_has_code_and_text(peer: RawZmqClient) -> None:
    """The texts are etcd's."""
    peer.send(batch((1, PUT, b""), (2, 99, b""), (3, PUT, b"\xff")))
    found = {call_id: (code, body.decode()) for call_id, code, body in replies(peer, 3)}
    for call_id, code in ((1, ErrorCode.EMPTY_KEY), (2, ErrorCode.UNIMPLEMENTED), (3, ErrorCode.MALFORMED)):
        assert found[call_id] == (code, WIRE_ERRORS[code].text)


def test_call_ends_at_its_deadline(node: SingleNode, peer: RawZmqClient) -> None:
    """The deadline is in milliseconds from the arrival of the call."""
    node.hold()
    peer.send(CallBatch(calls=((1, PUT, 100, put(b"k")),)))
    ((_, code, _),) = replies(peer, 1)
    assert code == ErrorCode.DEADLINE_EXCEEDED


def test_cancelled_call_gets_no_reply(node: SingleNode, peer: RawZmqClient) -> None:
    node.hold()
    peer.send(batch((1, PUT, put(b"k")), (2, PUT, put(b"l"))))
    node.await_calls(2)
    peer.send(CancelCalls(call_ids=(1, 55)), batch((1, RANGE, get(b"l"))))
    node.await_calls(3)
    node.release()
    answers = {call_id: body for call_id, _, body in replies(peer, 2)}
    assert node.core.cancelled == 1
    assert sorted(answers) == [1, 2]
    assert [pair.key for pair in rpc.RangeResponse.FromString(answers[1]).kvs] == [b"l"]


def framed(message: Message) -> bytes:
    body = codec.encode(message)
    return frame_head(len(body)) + body


def connect(node: SingleNode) -> socket.socket:
    """Return a connection that has sent its handshake and its hello, without the queues of libzmq."""
    raw = socket.create_connection(("127.0.0.1", node.port), TIMEOUT_S)
    raw.sendall(handshake("DEALER") + framed(ClientHello(protocol_version=2, client="", cluster=CLUSTER)))
    return raw


def await_waiting(node: SingleNode, count: int) -> None:
    def waiting() -> int:
        return sum(client.is_full for client in node.client_port.clients)

    wait_until(lambda: node.on_loop(waiting) == count, TIMEOUT_S, "the flood waits")


@pytest.mark.parametrize(("value_bytes", "open_calls"), [(1, [40, 60, 70]), (60_000, [9, 13, 15])])
def test_floods_wait_in_order_without_a_refusal_and_leave_room_for_another_client(
    value_bytes: int, open_calls: list[int]
) -> None:
    """Each of three floods exceeds the gateway's limit of calls, or of bytes."""
    with ExitStack() as stack:
        node = SingleNode(max_pending_requests=80, max_pending_bytes=1 << 20, max_request_bytes=1 << 20).start()
        stack.callback(node.close)
        *floods, other = [stack.enter_context(closing(RawZmqClient(node.endpoint))) for _ in range(4)]
        node.hold()
        for number, flood in enumerate(floods):
            flood.greet()
            for start in range(0, 90, 15):
                flood.send(batch(*((start + at, PUT, put(b"k", bytes(value_bytes))) for at in range(15))))
            await_waiting(node, number + 1)
            assert node.loop.dispatcher.calls_open == open_calls[number]

        other.greet()
        other.send(batch((1, PUT, put(b"other"))))
        node.await_calls(open_calls[-1] + 1)
        node.release()

        assert replies(other, 1)[0][:2] == (1, 0)
        for flood in floods:
            answers = sorted(replies(flood, 90))
            assert {code for _, code, _ in answers} == {0}
            revisions = [rpc.PutResponse.FromString(body).header.revision for _, _, body in answers]
            assert revisions == sorted(revisions)


def test_put_does_not_overtake_a_txn_that_is_checked_in_steps(peer: RawZmqClient) -> None:
    txn = rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"k", value=bytes(90_000)))])
    peer.send(batch((1, 4, txn.SerializeToString()), (2, PUT, put(b"k"))))
    assert rpc.PutResponse.FromString(max(replies(peer, 2))[2]).header.revision == 3


def test_flood_is_not_read_while_its_call_waits() -> None:
    """The gateway's turns for another client take nothing more from the kernel."""
    with (
        closing(SingleNode(max_pending_requests=4).start()) as node,
        connect(node) as flood,
        closing(RawZmqClient(node.endpoint)) as other,
    ):
        node.hold()
        flood.sendall(framed(batch(*((call_id, PUT, put(b"k")) for call_id in range(3)))))
        await_waiting(node, 1)
        more = framed(batch((3, PUT, put(b"k"))))
        flood.sendall(more)
        (waiting,) = [each for each in node.client_port.connections if each.client]
        with socket.socket(fileno=os.dup(waiting._transport.get_extra_info("socket").fileno())) as accepted:
            assert readable([accepted], TIMEOUT_S)
            other.greet()
            other.greet()
            assert accepted.recv(1000, socket.MSG_PEEK) == more
        for _ in range(2 * endpoint.UNANSWERED_PINGS_MAX):
            beat(node, waiting)
        node.release()
        node.await_calls(4)


def test_body_over_the_limit_is_refused_before_the_core(node: SingleNode, peer: RawZmqClient) -> None:
    large = get(bytes(3 << 20))
    peer.send(batch((1, RANGE, large)), OpenStream(call_id=2, method=102, require_leader=False, messages=(large,)))
    assert replies(peer, 1)[0][:2] == (1, ErrorCode.REQUEST_TOO_LARGE)
    assert peer.receive().code == ErrorCode.REQUEST_TOO_LARGE
    assert not node.core.asked


def test_second_call_with_same_id_is_refused(node: SingleNode, peer: RawZmqClient) -> None:
    node.hold()
    peer.send(batch((1, PUT, put(b"k")), (1, PUT, put(b"l"))))
    assert replies(peer, 1)[0][:2] == (1, ErrorCode.TOO_MANY_REQUESTS)
    node.release()
    assert replies(peer, 1)[0][:2] == (1, 0)


# --- replies ---------------------------------------------------------------------------------------


def test_replies_are_split_into_frames_by_number(node: SingleNode, peer: RawZmqClient) -> None:
    node.hold()
    for start in range(0, 2500, 500):
        peer.send(batch(*((call_id, PUT, put(b"k")) for call_id in range(start, start + 500))))
    node.await_calls(2500)
    node.release()
    sizes: list[int] = []
    while sum(sizes) < 2500:
        message = peer.receive()
        assert isinstance(message, ReplyBatch)
        sizes.append(len(message.replies))
    assert max(sizes) <= CALLS_PER_BATCH_MAX
    assert len(sizes) >= 3


def test_replies_are_split_into_frames_by_size(peer: RawZmqClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_client, "REPLY_FRAME_BYTES_MAX", 1000)
    peer.send(batch((1, PUT, put(b"a", b"x" * 800))))
    replies(peer, 1)
    peer.send(batch(*((call_id, RANGE, get(b"a")) for call_id in range(3))))
    frames: list[tuple[tuple[int, int, bytes], ...]] = []
    while sum(map(len, frames)) < 3:
        message = peer.receive()
        assert isinstance(message, ReplyBatch)
        frames.append(message.replies)
    assert [len(frame) for frame in frames] == [1, 1, 1]


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replies over 1,000 bytes are sent in pieces, of which 3,000 bytes can be unacknowledged."""
    monkeypatch.setattr(zmq_client, "REPLY_FRAME_BYTES_MAX", 1000)
    monkeypatch.setattr(zmq_client, "PIECE_BYTES_MAX", 700)
    monkeypatch.setattr(zmq_client, "PIECES_IN_FLIGHT_BYTES", 3000)


class AcknowledgingClient:
    """A client that assembles replies from pieces, and acknowledges them when the test calls `acknowledge`."""

    def __init__(self, peer: RawZmqClient) -> None:
        self.peer = peer
        self.bytes_taken = 0
        self.answers: dict[int, tuple[int, bytes]] = {}
        self._pieces: dict[int, bytes] = {}

    def receive(self, timeout_s: float = TIMEOUT_S) -> Message | None:
        """Receive the next frame; return None after the timeout."""
        if not self.peer.socket.poll(int(timeout_s * 1000)):
            return None
        frame = self.peer.socket.recv()
        self.bytes_taken += len(frame)
        message = codec.decode(frame)
        if isinstance(message, ReplyPiece):
            assert len(message.piece) <= 700
            self._pieces[message.call_id] = self._pieces.get(message.call_id, b"") + message.piece
        else:
            assert isinstance(message, ReplyBatch)
            for call_id, code, body in message.replies:
                self.answers[call_id] = (code, self._pieces.pop(call_id, b"") + body)
        return message

    def acknowledge(self) -> None:
        self.peer.send(RepliesTaken(bytes_taken=self.bytes_taken))


@pytest.mark.usefixtures("small_limits")
def test_large_reply_is_sent_in_pieces_as_client_acknowledges(node: SingleNode, peer: RawZmqClient) -> None:
    """Small replies do not wait for the pieces of a large one."""
    client = AcknowledgingClient(peer)
    peer.send(batch((1, PUT, put(b"a", b"x" * 50_000)), (2, PUT, put(b"b", b"y" * 2_000)), (3, PUT, put(b"c"))))
    while len(client.answers) < 3:
        client.receive()
    peer.send(batch((4, RANGE, get(b"a")), (5, RANGE, get(b"b"))))
    while client.receive(0.2) is not None:
        pass
    assert 4 not in client.answers
    peer.send(batch((6, RANGE, get(b"c"))))
    while 6 not in client.answers:
        client.receive()
    assert 4 not in client.answers
    assert not node.on_loop(lambda: node.client_port.idle)
    while len(client.answers) < 6:
        client.acknowledge()
        client.receive()
    values = [rpc.RangeResponse.FromString(client.answers[call_id][1]).kvs[0].value for call_id in (4, 5, 6)]
    assert values == [b"x" * 50_000, b"y" * 2_000, b"v"]
    assert node.on_loop(lambda: node.client_port.idle)
    assert node.on_loop(lambda: sum(each.buffered_bytes for each in node.client_port.clients)) == 0


@pytest.mark.usefixtures("small_limits")
def test_client_that_acknowledges_no_pieces_is_removed(
    node: SingleNode, peer: RawZmqClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer.send(batch((1, PUT, put(b"a", b"x" * 50_000))))
    replies(peer, 1)
    peer.send(batch((2, RANGE, get(b"a"))))
    assert isinstance(peer.receive(), ReplyPiece)
    beat(node)
    assert len(node.client_port.clients) == 1
    monkeypatch.setattr(zmq_client, "STALLED_CLIENT_S", -1.0)
    beat(node)
    assert len(node.client_port.clients) == 0
    assert node.core.metrics.counters["actd_slow_clients_disconnected_total"] == 1
    assert node.on_loop(lambda: sum(each.buffered_bytes for each in node.client_port.clients)) == 0


def test_client_that_acknowledges_no_replies_is_removed(
    node: SingleNode, peer: RawZmqClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmq_client, "UNREAD_BYTES_MAX", 5000)
    session = peer.greet().session
    peer.send(batch((1, PUT, put(b"a", b"x" * 3000))))
    replies(peer, 1)
    for call_id in (2, 3):
        peer.send(batch((call_id, RANGE, get(b"a"))))
        replies(peer, 1)
    peer.send(batch((4, RANGE, get(b"a"))))
    wait_until(lambda: len(node.client_port.connections) == 0, TIMEOUT_S, "the client is removed")
    assert node.core.metrics.counters["actd_slow_clients_disconnected_total"] == 1
    peer.await_disconnection()
    assert peer.greet().session != session


def test_client_that_acknowledges_replies_is_not_limited(peer: RawZmqClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """An acknowledgement of more bytes than were sent is refused."""
    monkeypatch.setattr(zmq_client, "UNREAD_BYTES_MAX", 5000)
    peer.send(batch((1, PUT, put(b"a", b"x" * 3000))))
    taken = 0
    for call_id in range(2, 12):
        frame = peer.socket.recv()
        assert isinstance(codec.decode(frame), ReplyBatch)
        taken += len(frame)
        peer.send(RepliesTaken(bytes_taken=taken), batch((call_id, RANGE, get(b"a"))))
    replies(peer, 1)
    peer.send(RepliesTaken(bytes_taken=1 << 40))
    assert refused(peer).code == "malformed"


def test_unread_replies_are_limited_over_all_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client that does not acknowledge is removed, and others are served."""
    monkeypatch.setattr(zmq_client, "TAKEN_STEP_BYTES", 1000)
    node = SingleNode(max_request_bytes=1 << 20, max_pending_bytes=1 << 20).start()
    slow, other = RawZmqClient(node.endpoint), RawZmqClient(node.endpoint)
    try:
        slow.greet()
        other.greet()
        slow.send(batch((1, PUT, put(b"a", b"x" * 600_000))))
        replies(slow, 1)
        for call_id in (2, 3):
            slow.send(batch((call_id, RANGE, get(b"a"))))
            replies(slow, 1)
        memory = ClientMemory(1 << 20, node.core.metrics)
        memory.sources.append(node.client_port.buffering_connections)
        node.asyncio_loop.call_soon_threadsafe(memory.start, node.asyncio_loop)
        wait_until(lambda: len(node.client_port.connections) == 1, TIMEOUT_S, "the slow client is removed")
        other.send(batch((1, RANGE, get(b"none"))))
        assert replies(other, 1)[0][1] == 0
    finally:
        slow.close()
        other.close()
        node.close()


# --- invalid messages ------------------------------------------------------------------------------


def invalid_frames() -> dict[str, bytes]:
    """Return frames that no correct client sends, by what is wrong with them."""
    thousand = b"\xdc\x03\xe8"
    nested = thousand + (thousand + (thousand + b"\0" * 1000) * 8)
    return {
        "nothing": b"",
        "random bytes": os.urandom(1000),
        "an incomplete message": codec.encode(batch((1, PUT, put(b"k"))))[:-3],
        "an unknown message type": msgpack.packb(("Nonsense", {})),
        "a message type of the node's actors": codec.encode(StopActor()),
        "a message type of the endpoint": codec.encode(ReplyBatch(replies=())),
        "an unknown field": msgpack.packb(("CancelCalls", {"call_ids": [], "more": 1})),
        "a field of the wrong type": msgpack.packb(("CancelCalls", {"call_ids": ["x"]})),
        "a number as text": msgpack.packb(
            ("OpenStream", {"call_id": "9" * 60, "method": 1, "require_leader": False, "messages": []})
        ),
        "a call named by text": msgpack.packb(("CallBatch", {"calls": [["9" * 60, 0, 0, b""]]})),
        "too many calls": codec.encode(batch(*((call_id, PUT, b"") for call_id in range(CALLS_PER_BATCH_MAX + 1)))),
        "a million tiny items": msgpack.packb(("CallBatch", {"calls": [None] * 1_000_000})),
        "arrays in arrays": b"\x92\xa9CallBatch\x81\xa5calls" + nested,
        "a map without end": b"\x92\xa9CallBatch\xdf\xff\xff\xff\xff",
        "a long token": codec.encode(UseToken(token="x" * (codec.TEXT_BYTES_MAX + 1))),
        "a long name": codec.encode(ClientHello(protocol_version=2, client="x" * 20_000, cluster=CLUSTER)),
        "a very deep array": b"\x91" * 100_000,
    }


@pytest.mark.parametrize("name", list(invalid_frames()))
def test_invalid_frame_is_refused_and_ends_its_connection(node: SingleNode, peer: RawZmqClient, name: str) -> None:
    peer.socket.send(invalid_frames()[name])
    assert refused(peer).code == "malformed"
    assert node.core.metrics.counters["actd_client_protocol_errors_total"] == 1
    peer.await_disconnection()


def test_message_with_two_frames_is_refused(peer: RawZmqClient) -> None:
    """REQ sockets send an empty delimiter frame first."""
    peer.socket.send_multipart([b"", codec.encode(batch((1, PUT, put(b"k"))))])
    assert "several parts" in refused(peer).reason


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(handshake("DEALER") + b"\x01\x00", id="the first of five million empty frames"),
        pytest.param(handshake("DEALER") + b"\x00\x00" * 100, id="empty messages"),
        pytest.param(handshake("DEALER") + frame_head(CLIENT_MESSAGE_BYTES_MAX + 1), id="the head of a large frame"),
        pytest.param(GREETING + b"\x06" + (1 << 20).to_bytes(8, "big"), id="the head of a large handshake"),
        pytest.param(b"\x01\x00\x02\x00x", id="ZMTP 1.0"),
        pytest.param(b"GET / HTTP/1.1", id="HTTP"),
    ],
)
def test_invalid_input_ends_only_its_connection_before_more_arrives(
    node: SingleNode, peer: RawZmqClient, data: bytes
) -> None:
    with socket.create_connection(("127.0.0.1", node.port), TIMEOUT_S) as raw:
        raw.sendall(data)
        while raw.recv(4096):
            pass
    assert node.core.metrics.counters["actd_client_protocol_errors_total"] == 1
    peer.send(batch((1, PUT, put(b"k"))))
    assert replies(peer, 1)[0][1] == 0


def test_calls_of_disconnected_client_are_cancelled(node: SingleNode, make_peer: MakePeer) -> None:
    gone = make_peer()
    gone.greet()
    node.hold()
    gone.send(CallBatch(calls=((1, PUT, 60_000, put(b"k")), (2, PUT, 60_000, put(b"l")))))
    node.await_calls(2)
    gone.close()
    wait_until(lambda: len(node.client_port.connections) == 0, TIMEOUT_S, "the client is removed")
    assert node.on_loop(lambda: node.core.cancelled) == 2
    assert node.client_port.idle


def test_connection_without_a_handshake_ends_at_its_first_heartbeat(node: SingleNode) -> None:
    with socket.create_connection(("127.0.0.1", node.port), TIMEOUT_S) as raw:
        assert raw.recv(1)
        beat(node)
        assert not node.client_port.connections


def test_only_a_client_that_answers_pings_stays_connected(node: SingleNode, peer: RawZmqClient) -> None:
    with connect(node):
        wait_until(lambda: len(node.on_loop(node.client_port.client_connections)) == 2, TIMEOUT_S, "both have greeted")
        answering, silent = node.client_port.connections
        for _ in range(endpoint.UNANSWERED_PINGS_MAX + 1):
            beat(node, answering)
            beat(node, silent)
            wait_until(lambda: not answering._unanswered_pings, TIMEOUT_S, "libzmq answers")
        assert list(node.client_port.connections) == [answering]
    peer.greet()


def test_client_that_never_reads_is_closed(node: SingleNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Refusals need no acknowledgement."""
    monkeypatch.setattr(endpoint, "UNREAD_BYTES_MAX", 1000)
    refused_calls = framed(batch(*[(1 << 60, PUT, b"")] * CALLS_PER_BATCH_MAX))
    with socket.create_connection(("127.0.0.1", node.port), TIMEOUT_S) as raw:
        raw.recv(1)
        (connection,) = node.client_port.connections
        connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        with pytest.raises(ConnectionError):
            raw.sendall(handshake("DEALER") + refused_calls * 3000)
    assert node.core.metrics.counters["actd_slow_clients_disconnected_total"] == 1


# --- the end ---------------------------------------------------------------------------------------


def test_draining_endpoint_finishes_open_calls_and_refuses_new_ones(node: SingleNode, peer: RawZmqClient) -> None:
    node.hold()
    peer.send(batch((1, PUT, put(b"k"))))
    node.await_calls(1)
    node.drain()
    notice = refused(peer)
    assert (notice.code, notice.call_ids) == ("stopping", ())
    peer.send(batch((2, PUT, put(b"l"))))
    answer = refused(peer)
    assert (answer.code, answer.call_ids) == ("stopping", (2,))
    peer.send(ClientHello(protocol_version=2, client="late", cluster=ClusterId(0)))
    assert refused(peer).code == "stopping"
    node.release()
    assert replies(peer, 1)[0][:2] == (1, 0)
    node.join()


def test_start_on_used_address_fails_and_names_it(node: SingleNode) -> None:
    second = SingleNode()
    second.address = node.address
    second.start()
    second.join()
    halt = second.loop._halt
    assert halt is not None
    assert halt.failed
    assert node.address in halt.reason
    second.close()


WITHOUT_NETLINK = """
import ctypes, errno, platform, socket, struct
from zmq_node import SingleNode
LOAD, SKIP_UNLESS, RETURN, FAIL, ALLOW = 0x20, 0x15, 6, 0x50000 | errno.EAFNOSUPPORT, 0x7FFF0000
rules = ctypes.create_string_buffer(b"".join(struct.pack("HxBI", *rule) for rule in [
    (LOAD, 0, 0), (SKIP_UNLESS, 3, 41 if platform.machine() == "x86_64" else 198),
    (LOAD, 0, 16), (SKIP_UNLESS, 1, socket.AF_NETLINK), (RETURN, 0, FAIL), (RETURN, 0, ALLOW),
]))
prctl, NO_NEW_PRIVS, SECCOMP = ctypes.CDLL(None).prctl, 38, 22
assert prctl(NO_NEW_PRIVS, 1, 0, 0, 0) == prctl(SECCOMP, 2, struct.pack("HP", 6, ctypes.addressof(rules))) == 0
assert ctypes.CDLL(None).socket(socket.AF_NETLINK, socket.SOCK_RAW, 0) == -1
node = SingleNode().start()
try:
    node.on_loop(int)
    assert socket.create_connection(("127.0.0.1", node.port)).recv(1)
finally:
    node.close()
"""


@pytest.mark.slow
def test_endpoint_listens_without_netlink_sockets() -> None:
    """A seccomp filter refuses them, as systemd's `RestrictAddressFamilies` does."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", WITHOUT_NETLINK], env=environment, check=True)


def test_many_calls_are_processed_over_several_turns(
    node: SingleNode, peer: RawZmqClient, make_peer: MakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The time slice is 0 ms here, and all calls still get their replies."""
    monkeypatch.setattr(dispatcher, "TURN_S", 0)
    for start in range(0, 200, 2):
        peer.send(batch((start, PUT, put(b"%d" % start)), (start + 1, RANGE, get(b"0"))))
    other = make_peer()
    other.greet()
    assert sorted(call_id for call_id, code, _ in replies(peer, 200) if not code) == list(range(200))
    assert node.store.revision == 101
