"""The gateway's loop: turns, answers, timers, links, and its end."""

import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import uvloop
from echo_gateway import HOLD, EchoCore, echo_gateway
from structlog.testing import capture_logs
from zmq_sockets import arrives

from actors.gateway.core.dispatcher import CALLBACKS_PER_STEP
from actors.gateway.loop import GatewayLoop
from actors.gateway.services.kv.methods import PUT
from actors.gateway.transports.http2 import frames as wire
from actors.gateway.transports.http2.connection import BANDWIDTH_PING
from actors.links.local import LocalLinks
from actors.links.poller import SocketPoller
from actors.runtime.actor import Source
from actors.runtime.effects import Effect, Halt, RunInBackground, Send, SendPeer
from actors.supervisor.link import PACKET_BYTES_MAX, SupervisorLink
from protocol import codec
from protocol.errors import ErrorCode
from protocol.message import Message
from protocol.messages import gateway_applier, lifecycle, raft_applier
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation, Index, MemberId, Millis, Revision

BODY = rpc.PutRequest(key=b"k").SerializeToString()
HELD = rpc.PutRequest(key=HOLD).SerializeToString()
TIMEOUT_S = 20


class ListeningCore(EchoCore):
    """An `EchoCore` that records messages, and returns effects chosen by the test."""

    def __init__(self) -> None:
        super().__init__()
        self.received: list[tuple[str, Message]] = []
        self.on_message: Callable[[Message], list[Effect]] = lambda _message: []

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        self.received.append((source.actor, message))
        return [*super().handle(message, source, now), *self.on_message(message)]


class Node:
    """A gateway loop without listeners."""

    def __init__(self, links: LocalLinks | None = None, supervisor_link: SupervisorLink | None = None) -> None:
        self.core = ListeningCore()
        self.asyncio_loop = uvloop.new_event_loop()
        self.reports: list[lifecycle.MetricsReported] = []
        self.loop = GatewayLoop(self.core, self.asyncio_loop, links, supervisor_link, self.reports.append)

    def run(self, *steps: Callable[[], object]) -> Halt:
        """Schedule the steps for the first turn; run until the loop stops."""
        for step in steps:
            self.asyncio_loop.call_soon(step)
        watchdog = threading.Timer(TIMEOUT_S, lambda: self.asyncio_loop.call_soon_threadsafe(self.asyncio_loop.stop))
        watchdog.start()
        try:
            return self.loop.run()
        finally:
            watchdog.cancel()
            self.asyncio_loop.close()


@pytest.fixture(name="node")
def lonely_node() -> Node:
    """Return a loop without links and supervisor."""
    return Node()


def test_callback_runs_after_submit_returns(node: Node) -> None:
    recent_events: list[object] = []

    def on_last_answer(code: int, _body: bytes) -> None:
        recent_events.append(code)
        node.loop.stop()

    def ask() -> None:
        node.loop.dispatcher.submit(PUT, BODY, None, lambda code, _body: recent_events.append(code))
        recent_events.append("submitted")
        node.loop.dispatcher.submit(PUT, BODY, None, on_last_answer)

    node.run(ask)

    assert recent_events == ["submitted", 0, 0]


def test_cancelled_call_is_not_answered(node: Node) -> None:
    recent_events: list[object] = []

    def ask() -> None:
        call_id = node.loop.dispatcher.submit(PUT, BODY, None, lambda code, _body: recent_events.append(code))
        node.loop.dispatcher.cancel(call_id)
        node.loop.dispatcher.cancel(call_id)
        node.loop.dispatcher.submit(PUT, BODY, None, lambda _code, _body: node.loop.stop())

    node.run(ask)

    assert recent_events == []
    assert node.core.cancelled == [1]


def test_deadline_wakes_the_core(node: Node) -> None:
    recent_events: list[tuple[str, int]] = []

    def ask() -> None:
        now = node.loop.dispatcher.now_ms()
        node.loop.dispatcher.submit(
            PUT, HELD, Millis(now + 3_600_000), lambda code, _body: recent_events.append(("late", code))
        )
        node.asyncio_loop.call_later(0.005, ask_more)

    def ask_more() -> None:
        def answer(code: int, _body: bytes) -> None:
            recent_events.append(("early", code))
            node.loop.stop()

        node.loop.dispatcher.submit(PUT, HELD, Millis(node.loop.dispatcher.now_ms() + 20), answer)

    node.run(ask)

    assert recent_events[0] == ("early", ErrorCode.DEADLINE_EXCEEDED)


@pytest.mark.parametrize(("get_s", "rest"), [(0, "get 2, list 2, list 3"), (0.0015, "list 2, get 2, list 3")])
def test_bulk_writers_follow_the_others_for_as_long_as_those_have_taken(node: Node, get_s: float, rest: str) -> None:
    written: list[str] = []
    dispatcher = node.loop.dispatcher
    dispatcher.core.scheduler.clock = lambda: sum(get_s if "get" in name else 0.001 for name in written)

    class Connection:
        def __init__(self, name: str) -> None:
            self.name = name

        def flush(self) -> None:
            written.append(self.name)
            if self.name == "list 1":
                dispatcher.mark_dirty(Connection("get 2"))
            if self.name == "list 3":
                node.loop.stop()

    def ask() -> None:
        for number in (1, 2, 3):
            dispatcher.mark_dirty(Connection(f"list {number}"), is_bulk=True)
        dispatcher.mark_dirty(Connection("get 1"))

    node.run(ask)

    assert written == ["get 1", "list 1", *rest.split(", ")]


def test_connection_is_flushed_once_after_all_answers_of_a_turn(node: Node) -> None:
    answered: list[int] = []
    written: list[int] = []

    class Connection:
        def flush(self) -> None:
            written.append(len(answered))
            if len(answered) == 10:
                node.loop.stop()

    def ask() -> None:
        node.loop.dispatcher.mark_dirty(Connection())
        for _ in range(10):
            node.loop.dispatcher.submit(PUT, BODY, None, lambda code, _body: answered.append(code))

    node.run(ask)

    assert written == [10]


def test_many_answers_do_not_block_other_events(node: Node) -> None:
    total = 12 * CALLBACKS_PER_STEP
    answered = 0
    seen_between: list[int] = []
    busy = threading.Event()

    def on_answer(_code: int, _body: bytes) -> None:
        nonlocal answered
        answered += 1
        if answered % CALLBACKS_PER_STEP == 0:
            busy.wait(0.012)  # longer than a slice
        if answered == total:
            node.loop.stop()

    def look() -> None:
        seen_between.append(answered)
        if answered < total:
            node.asyncio_loop.call_later(0.001, look)

    def ask() -> None:
        for _ in range(total):
            node.loop.dispatcher.submit(PUT, BODY, None, on_answer)
        look()

    node.run(ask)

    assert answered == total
    assert len({count for count in seen_between if 0 < count < total}) >= 5


def test_exception_in_the_core_ends_the_loop(node: Node) -> None:
    def fail(_now: Millis) -> list[Effect]:
        raise ValueError("no such thing")

    node.core.end_turn = fail  # type: ignore[method-assign,assignment]

    assert node.run(lambda: None) == Halt("ValueError: no such thing", failed=True)


def test_exception_in_a_background_job_ends_the_loop(node: Node) -> None:
    def job() -> Message:
        raise ValueError("no such thing")

    node.core.on_message = lambda _message: [RunInBackground(job, "test")]

    halt = node.run(lambda: node.loop._perform([RunInBackground(job, "test")]))

    assert halt == Halt("ValueError: no such thing", failed=True)


def test_result_of_a_background_job_is_passed_to_the_core(node: Node) -> None:
    message = gateway_applier.StoreProgressed(
        applied=Index(1), revision=Revision(2), compacted=Revision(0), logical_bytes=3
    )
    node.core.on_message = lambda received: [Halt("enough")] if received == message else []

    halt = node.run(lambda: node.loop._perform([RunInBackground(lambda: message, "test")]))

    assert halt.reason == "enough"
    assert node.core.received == [("gateway", message)]


# --- with the rest of the node ------------------------------------------------------------------------


@pytest.fixture(name="sockets")
def sockets_of_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SocketPoller]:
    """Return a poller for this thread's sockets, in a data directory of the test."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").mkdir()
    made = SocketPoller()
    yield made
    made.close()


def links_of(sockets: SocketPoller, actor: str, incarnation: int, to: str) -> LocalLinks:
    """Return an actor's links, connected to one other of incarnation 1."""
    links = LocalLinks(sockets, actor, Incarnation(incarnation))
    links.connect(to, Incarnation(1))
    return links


def progressed(number: int) -> raft_applier.EntriesApplied:
    return raft_applier.EntriesApplied(applied=Index(number))


def test_messages_of_a_burst_arrive_in_order(sockets: SocketPoller) -> None:
    raft = links_of(sockets, "raft", 1, "gateway")
    node = Node(links_of(sockets, "gateway", 1, "raft"))
    total = 3000
    node.core.on_message = lambda received: [Halt("all here")] if received == progressed(total - 1) else []

    def burst() -> None:
        for number in range(total):
            raft.stage("gateway", codec.encode(progressed(number)))
            if number % 3 == 0:
                raft.flush()
        raft.flush()

    halt = node.run(burst)

    assert halt.reason == "all here"
    assert [message for _, message in node.core.received] == [progressed(number) for number in range(total)]
    assert {actor for actor, _ in node.core.received} == {"raft"}
    raft.close(drain=False)


def test_message_that_arrives_during_a_send_is_handled(sockets: SocketPoller) -> None:
    theirs = SocketPoller()
    raft = links_of(theirs, "raft", 1, "gateway")
    node = Node(links_of(sockets, "gateway", 1, "raft"))
    rounds = 500

    def on_message(received: Message) -> list[Effect]:
        assert isinstance(received, raft_applier.EntriesApplied)
        if received.applied == rounds:
            return [Halt("played")]
        return [Send("raft", received)]

    def play() -> None:
        for number in range(rounds + 1):
            raft.stage("gateway", codec.encode(progressed(number)))
            raft.flush()
            if number < rounds:
                assert arrives(theirs, raft), f"no answer to {number}"
                [(_, [body])] = raft.receive()
                assert codec.decode(body) == progressed(number)

    node.core.on_message = on_message
    partner = threading.Thread(target=play)
    partner.start()

    halt = node.run()

    partner.join(TIMEOUT_S)
    assert halt.reason == "played"
    theirs.close()


def test_metrics_reports_are_not_passed_to_the_core(sockets: SocketPoller) -> None:
    wal = links_of(sockets, "wal", 1, "gateway")
    node = Node(links_of(sockets, "gateway", 1, "raft"))
    report = lifecycle.MetricsReported(
        actor="wal", incarnation=Incarnation(1), counters={"a_total": 1.0}, gauges={}, histograms={}
    )
    node.core.on_message = lambda _heard: [Halt("done")]

    def tell() -> None:
        wal.stage("gateway", codec.encode(report))
        wal.stage("gateway", codec.encode(progressed(1)))
        wal.flush()

    node.run(tell)

    assert node.reports == [report]
    assert node.core.received == [("wal", progressed(1))]
    wal.close(drain=False)


def test_lost_packet_on_a_link_ends_the_gateway(sockets: SocketPoller) -> None:
    """The state of the other actor is unknown after that."""
    raft = links_of(sockets, "raft", 1, "gateway")
    node = Node(links_of(sockets, "gateway", 1, "raft"))

    def tell() -> None:
        raft.stage("gateway", codec.encode(progressed(1)))
        raft.flush()
        raft._sent["gateway"] += 1
        raft.stage("gateway", codec.encode(progressed(2)))
        raft.flush()

    halt = node.run(tell)

    assert halt.failed
    assert "packet 3 after 1" in halt.reason
    raft.close(drain=False)


def test_stop_message_ends_the_loop_without_failure() -> None:
    supervisor, own = SupervisorLink.pair()
    node = Node(supervisor_link=own)

    halt = node.run(lambda: supervisor.send(lifecycle.StopActor()))

    assert not halt.failed
    halted = [message for message in supervisor.receive() if isinstance(message, lifecycle.ActorHalted)]
    assert [(message.actor, message.failed) for message in halted] == [("gateway", False)]
    assert supervisor.progress.last_message == "StopActor"
    supervisor.close()
    own.close()


def test_failure_with_a_long_text_is_reported_to_the_supervisor() -> None:
    """The text is cut, because a packet to the supervisor has a limited size."""
    supervisor, own = SupervisorLink.pair()
    node = Node(supervisor_link=own)

    def fail(_now: Millis) -> list[Effect]:
        raise ValueError("x" * PACKET_BYTES_MAX)

    node.core.end_turn = fail  # type: ignore[method-assign,assignment]
    with capture_logs():  # a rendered traceback of this size takes minutes
        node.run(lambda: None)

    [halted] = supervisor.receive()
    assert isinstance(halted, lifecycle.ActorHalted)
    assert halted.failed
    assert halted.reason.startswith("ValueError: xxx")
    supervisor.close()
    own.close()


def test_effect_that_the_gateway_does_not_support_ends_the_loop(node: Node) -> None:
    """Otherwise the message to a peer would be lost without a trace."""
    node.core.end_turn = lambda _now: [SendPeer(MemberId(3), b"")]  # type: ignore[method-assign,assignment]

    halt = node.run(lambda: None)

    assert halt == Halt("InvariantViolation: the loop of gateway does not support SendPeer", failed=True)


def test_loop_reports_its_start_and_its_turns() -> None:
    """The supervisor detects a blocked loop by this."""
    supervisor, own = SupervisorLink.pair()
    node = Node(supervisor_link=own)

    node.run(lambda: node.asyncio_loop.call_soon(node.loop.stop))

    assert supervisor.progress.turns > 0
    assert supervisor.progress.has_started
    supervisor.close()
    own.close()


def test_gateway_ends_without_its_supervisor() -> None:
    """The closed link tells it."""
    supervisor, own = SupervisorLink.pair()
    node = Node(supervisor_link=own)

    halt = node.run(supervisor.close)

    assert halt.reason == "the supervisor is gone"
    own.close()


def test_restarted_actor_is_connected_and_reported_to_the_core(sockets: SocketPoller) -> None:
    supervisor, own = SupervisorLink.pair()
    node = Node(links_of(sockets, "gateway", 1, "raft"), own)
    theirs = SocketPoller()
    raft = links_of(theirs, "raft", 2, "gateway")
    started = lifecycle.ActorStarted(actor="raft", incarnation=Incarnation(2))
    node.core.on_message = lambda received: (
        [Send("raft", progressed(9))]
        if received == started
        else [Halt("reported")]
        if received == progressed(1)
        else []
    )

    def listen() -> None:
        assert arrives(theirs, raft), "no message arrived"
        [(_, [body])] = raft.receive()
        assert codec.decode(body) == progressed(9)
        raft.stage("gateway", codec.encode(progressed(1)))
        raft.flush()
        while not node.asyncio_loop.is_closed():  # its own handshake may not have ended yet
            theirs.wait(10)

    partner = threading.Thread(target=listen)
    partner.start()

    halt = node.run(lambda: supervisor.send(started))

    partner.join(TIMEOUT_S)
    assert halt.reason == "reported"
    assert node.core.received[0] == ("supervisor", started)
    theirs.close()
    supervisor.close()
    own.close()


def test_announcement_of_an_actor_is_handled_before_its_messages_if_both_wait(sockets: SocketPoller) -> None:
    """As after a pause. A late announcement of raft makes the core forget the leader that raft has named."""
    supervisor, own = SupervisorLink.pair()
    node = Node(links_of(sockets, "gateway", 1, "raft"), own)
    theirs = SocketPoller()
    raft = links_of(theirs, "raft", 2, "gateway")
    started = lifecycle.ActorStarted(actor="raft", incarnation=Incarnation(2))

    def send(number: int) -> None:
        raft.stage("gateway", codec.encode(progressed(number)))
        raft.flush()

    def connect() -> None:
        theirs.wait(0)
        if not node.core.received:
            node.asyncio_loop.call_soon(connect)

    def on_message(_message: Message) -> list[Effect]:
        if len(node.core.received) == 1:
            send(2)
            supervisor.send(started)
        return [Halt("done")] * (len(node.core.received) == 3)

    node.core.on_message = on_message
    node.run(lambda: send(1), connect)

    assert [message for _, message in node.core.received] == [progressed(1), started, progressed(2)]
    theirs.close()
    supervisor.close()
    own.close()


def test_address_in_use_ends_the_gateway_with_a_reason(node: Node) -> None:
    """The supervisor can show it."""

    class FailingListener:
        idle = True

        def start(self) -> None:
            raise OSError(98, "Address already in use")

        def drain(self) -> None:
            """Do nothing."""

        def stop(self) -> None:
            """Do nothing."""

    node.loop.listeners.append(FailingListener())

    halt = node.run()

    assert halt.failed
    assert "Address already in use" in halt.reason


def test_bandwidth_ping_is_answered_after_other_pings() -> None:
    """The answer needs no further input, also for the next such ping."""
    delayed, other = wire.ping(BANDWIDTH_PING, ack=True), wire.ping(b"12345678", ack=True)
    with echo_gateway() as gateway, socket.create_connection(("127.0.0.1", gateway.client_port.port), 60) as client:
        client.sendall(wire.PREFACE + wire.settings(()))
        for _ in range(2):
            client.sendall(wire.ping(BANDWIDTH_PING, ack=False) + wire.ping(b"12345678", ack=False))
            received = b""
            while delayed not in received:
                piece = client.recv(4096)
                assert piece, "the connection was closed"
                received += piece
            assert received.endswith(other + delayed)
