"""The actor loop with scripted actors: it delivers messages, carries out effects and reports the end."""

import gc
import json
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator

import pytest
import zmq
from clusters import free_ports, wait_until
from structlog.testing import capture_logs
from zmq_sockets import WAIT_MS, Context, arrives

from actors.links.local import LocalLinks
from actors.links.peers import PeerLinks, PeerListener
from actors.links.poller import SocketPoller
from actors.links.zmtp import pack_packet
from actors.runtime.actor import ActorMetrics, Source
from actors.runtime.effects import Effect, Halt, Log, RunInBackground, Send, SpawnHelper
from actors.runtime.loop import RECENT_EVENTS_MAX, ActorLoop, now_ms
from actors.runtime.tuning import tune_garbage_collection
from actors.supervisor.link import SupervisorGone, SupervisorLink
from protocol import codec
from protocol.errors import Corruption, DiskFailed
from protocol.message import Message
from protocol.messages import lifecycle, peer, raft_applier, raft_wal
from protocol.messages.raft_wal import PeerReached
from protocol.node import NodeIdentity
from protocol.peer_header import PEER_WIRE_VERSION, PeerHeader
from protocol.timeline import NO_TIMELINE
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, StoreId, Term
from testing.injected_error import InjectedError

ONE = Incarnation(1)
ME, PEER = MemberId(0x22), MemberId(0x11)


class ScriptedActor:
    """An actor that records its messages and returns the effects that the test sets per kind of message."""

    name = "raft"

    def __init__(self, **reactions: Callable[[Message], list[Effect]]) -> None:
        self.metrics = ActorMetrics()
        self.deadline: Millis | None = None
        self.started: list[Effect] = []
        self.at_end_of_turn: Callable[[], list[Effect]] = list
        self.on_wake: Callable[[Millis], list[Effect]] = lambda _now: []
        self.seen: list[tuple[str, str]] = []
        self._reactions: dict[str, Callable[[Message], list[Effect]]] = {
            "StopActor": lambda _: [Halt("stopped")],
            **reactions,
        }

    def start(self, now: Millis) -> list[Effect]:
        """Return the test's first effects."""
        assert now > 0
        return self.started

    def handle(self, message: Message, source: Source, now: Millis) -> list[Effect]:
        """Record the message and return its effects."""
        self.seen.append((source.actor, message.kind))
        return self._reactions.get(message.kind, lambda _: [])(message)

    def wake(self, now: Millis) -> list[Effect]:
        """Record the call and return the effects of `on_wake`."""
        self.seen.append(("wake", "on time" if self.deadline is not None and now >= self.deadline else "early"))
        self.deadline = None
        return self.on_wake(now)

    def end_turn(self, now: Millis) -> list[Effect]:
        """Return the effects of `at_end_of_turn`."""
        return self.at_end_of_turn()

    def measure(self) -> None:
        """Do nothing: there are no gauges."""

    def check_invariants(self) -> None:
        """Do nothing: there are no invariants."""


class LoopHarness:
    """An actor loop with its actor; the test holds the other ends of all links."""

    def __init__(self, sockets: SocketPoller, actor: ScriptedActor, clock: Callable[[], Millis]) -> None:
        self.actor = actor
        self.supervisor, self._theirs = SupervisorLink.pair()
        self.links = LocalLinks(sockets, "raft", ONE)
        self.links.connect("wal", ONE)
        self.wal = LocalLinks(sockets, "wal", ONE)
        self.wal.connect("raft", ONE)
        self.sockets = sockets
        self.address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
        identity = NodeIdentity(ClusterId(5), ME, "n2", StoreId(2), ONE, ())
        self.peer_address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
        self.peers = PeerLinks(sockets, identity, {PEER: (self.peer_address,)}, actor.metrics)
        self.peer_listener = PeerListener(sockets, identity, self.address, actor.metrics)
        self.loop = ActorLoop(actor, self._theirs, self.links, self.peers, self.peer_listener, clock)

    def send_packet(self, *messages: Message, by: LocalLinks | None = None) -> None:
        """Send one packet to the actor and wait until it has arrived."""
        links = by or self.wal
        for message in messages:
            links.stage("raft", codec.encode(message))
        links.flush()
        assert arrives(self.sockets, self.links), "the message arrives"

    def stop_when(self, condition: Callable[[], object]) -> None:
        """In a thread, send `StopActor` when `condition()` is true."""

        def wait() -> None:
            wait_until(condition, 10)
            self.supervisor.send(lifecycle.StopActor())

        threading.Thread(target=wait, daemon=True).start()

    def run(self) -> Halt:
        return self.loop.run()

    def run_through(self) -> Halt:
        """Handle the messages that have arrived, then stop."""
        self.supervisor.send(lifecycle.StopActor())
        return self.run()

    def received_packets(self, links: LocalLinks | None = None) -> list[list[Message]]:
        """Return the messages from the actor, one list per packet."""
        links = links or self.wal
        arrived: list[list[Message]] = []
        while arrives(self.sockets, links, 200 if arrived else WAIT_MS):
            arrived += [[codec.decode(body) for body in bodies] for _, bodies in links.receive()]
        return arrived

    def supervisor_messages(self) -> list[Message]:
        try:
            return self.supervisor.receive()
        except SupervisorGone:
            return []

    def close(self) -> None:
        """Close the supervisor link; a fixture closes the sockets."""
        self.supervisor.close()
        self._theirs.close()

    def other_member(self) -> PeerLinks:
        identity = NodeIdentity(ClusterId(5), PEER, "n1", StoreId(1), ONE, ())
        return PeerLinks(self.sockets, identity, {ME: (self.address,)}, ActorMetrics())


@pytest.fixture
def restored_collector() -> Iterator[None]:
    """Restore the thresholds of the garbage collector, which an actor's process changes.

    What the actor has frozen stays so: otherwise the next one would collect the whole heap of pytest.
    """
    before = gc.get_threshold()
    yield
    gc.set_threshold(*before)


@pytest.fixture
def make_harness(request: pytest.FixtureRequest, sockets: SocketPoller) -> Iterator[MakeHarness]:
    """Makes `LoopHarness` objects in a node's directory."""
    for needed in ("node_dir", "restored_collector"):
        request.getfixturevalue(needed)
    made: list[LoopHarness] = []

    def make(actor: ScriptedActor, clock: Callable[[], Millis] = now_ms) -> LoopHarness:
        made.append(LoopHarness(sockets, actor, clock))
        return made[-1]

    yield make
    for harness in made:
        harness.close()


MakeHarness = Callable[..., LoopHarness]


def numbered_message(ticket: int) -> Message:
    """Return a message with a number."""
    return raft_wal.LogCut(ticket=ticket)


def answer(message: Message) -> list[Effect]:
    """Reply to a numbered message with the next number."""
    assert isinstance(message, raft_wal.LogCut)
    return [Send("wal", numbered_message(message.ticket + 1))]


def test_messages_of_one_turn_are_answered_in_one_packet(make_harness: MakeHarness) -> None:
    actor = ScriptedActor(LogCut=answer)
    harness = make_harness(actor)
    actor.at_end_of_turn = lambda: [Send("wal", numbered_message(99)), Halt("done")] if len(actor.seen) == 3 else []
    harness.send_packet(numbered_message(1), numbered_message(2), numbered_message(3))
    assert harness.run() == Halt("done")
    assert harness.received_packets() == [
        [numbered_message(2), numbered_message(3), numbered_message(4), numbered_message(99)]
    ]


def test_actor_receives_the_time_of_the_loops_clock(make_harness: MakeHarness) -> None:
    ticks = iter(range(100, 100_000, 100))
    harness = make_harness(ScriptedActor(), lambda: Millis(next(ticks)))
    woken_at: list[Millis] = []
    harness.actor.on_wake = lambda now: [Halt(f"woken at {woken_at.append(now) or now}")]
    harness.actor.deadline = Millis(1)
    assert harness.run().reason == f"woken at {woken_at[0]}"
    assert woken_at[0] % 100 == 0
    assert woken_at[0] < 2000


def test_actor_is_woken_when_its_deadline_has_passed(make_harness: MakeHarness) -> None:
    actor = ScriptedActor()
    actor.on_wake = lambda _now: [Halt("woken")]
    harness = make_harness(actor)
    actor.deadline = Millis(1)
    assert harness.run() == Halt("woken")
    assert actor.seen == [("wake", "on time")]


def test_result_of_a_background_job_is_handled_by_the_actor(make_harness: MakeHarness) -> None:
    threads: list[str] = []

    def job() -> Message:
        threads.append(threading.current_thread().name)
        return raft_applier.StoreFlushed(durable=Index(8))

    actor = ScriptedActor(StoreFlushed=lambda _: [Halt("flushed")])
    actor.started = [RunInBackground(job, "flush")]
    assert make_harness(actor).run() == Halt("flushed")
    assert threads == ["flush"]
    assert actor.seen == [("raft", "StoreFlushed")]


@pytest.mark.parametrize(
    ("error", "fatal"),
    [
        (OSError(28, "No space left on device"), False),
        (DiskFailed("flush failed: No space left on device"), True),
        (Corruption("No space left on device"), True),
    ],
)
def test_exception_in_a_background_job_halts_the_actor(
    make_harness: MakeHarness, error: Exception, fatal: bool
) -> None:
    """A failed disk and corruption are fatal."""

    def job() -> Message:
        raise error

    actor = ScriptedActor()
    actor.started = [RunInBackground(job, "flush")]
    with capture_logs() as logs:
        halt = make_harness(actor).run()
    assert halt.failed
    assert halt.fatal == fatal
    assert "No space left on device" in halt.reason
    assert [line["event"] for line in logs] == ["actor_failed", "actor_halted"]


def test_failed_actor_reports_recent_events_and_sends_nothing_more(make_harness: MakeHarness) -> None:
    def fail(_message: Message) -> list[Effect]:
        raise AssertionError("entry 7 is out of order" + "x" * 10_000)

    actor = ScriptedActor(LogCut=answer, StoreFlushed=fail)
    actor.started = [Log("info", "opened", {"at": 3})]
    harness = make_harness(actor)
    harness.send_packet(numbered_message(1), raft_applier.StoreFlushed(durable=Index(8)))
    with capture_logs() as logs:
        halt = harness.run()
    assert halt.failed
    assert not halt.fatal
    [halted] = harness.supervisor_messages()
    assert isinstance(halted, lifecycle.ActorHalted)
    assert halted.reason.startswith("AssertionError: entry 7 is out of order")
    assert len(halted.reason) < 5000
    assert [line.split(" ")[-1] for line in halted.recent_events[1:]] == ["LogCut", "StoreFlushed"]
    assert halted.recent_events[0] == "log opened {'at': 3}"
    assert logs[-1]["recent_events"] == list(halted.recent_events)
    assert not arrives(harness.sockets, harness.wal, 200), "a failed actor sends nothing more"


def test_recent_events_fit_one_supervisor_packet(make_harness: MakeHarness) -> None:
    def fail(_message: Message) -> list[Effect]:
        raise ValueError("x" * 1_000_000)

    actor = ScriptedActor(StopActor=fail)
    actor.started = [Log("info", "long", {"text": "y" * 100_000}) for _ in range(3 * RECENT_EVENTS_MAX)]
    harness = make_harness(actor)
    with capture_logs():
        harness.run_through()
    [halted] = harness.supervisor_messages()
    assert isinstance(halted, lifecycle.ActorHalted)
    assert len(halted.recent_events) == RECENT_EVENTS_MAX


def test_messages_of_the_last_turn_are_sent_after_a_normal_halt(make_harness: MakeHarness) -> None:
    actor = ScriptedActor(StopActor=lambda _: [Send("wal", numbered_message(5)), Halt("stopped")])
    harness = make_harness(actor)
    assert harness.run_through() == Halt("stopped")
    assert harness.received_packets() == [[numbered_message(5)]]
    [halted] = harness.supervisor_messages()
    assert halted == lifecycle.ActorHalted(actor="raft", reason="stopped", failed=False, fatal=False, recent_events=())


def test_nothing_is_handled_after_a_halt(make_harness: MakeHarness) -> None:
    """The first halt counts; later messages of the turn are ignored."""
    actor = ScriptedActor(LogCut=lambda _: [Halt("enough", failed=True, fatal=True), Halt("second")])
    harness = make_harness(actor)
    harness.send_packet(numbered_message(1), numbered_message(2))
    with capture_logs():
        halt = harness.run()
    assert halt == Halt("enough", failed=True, fatal=True)
    assert actor.seen == [("wal", "LogCut")]


def test_actor_ends_when_the_supervisor_is_gone(make_harness: MakeHarness) -> None:
    harness = make_harness(ScriptedActor())
    harness.send_packet(numbered_message(1))
    harness.supervisor.close()
    assert harness.run() == Halt("the supervisor is gone")
    assert harness.actor.seen == []


def test_actor_started_is_handled_before_messages_of_the_new_actor(make_harness: MakeHarness) -> None:
    actor = ScriptedActor(LogCut=lambda _: [Send("gateway", numbered_message(2))])
    harness = make_harness(actor)
    gateway = LocalLinks(harness.sockets, "gateway", Incarnation(7))
    gateway.connect("raft", ONE)
    harness.send_packet(numbered_message(1), by=gateway)
    harness.supervisor.send(lifecycle.ActorStarted(actor="gateway", incarnation=Incarnation(7)))
    harness.run_through()
    assert actor.seen == [("supervisor", "ActorStarted"), ("gateway", "LogCut"), ("supervisor", "StopActor")]
    assert harness.received_packets(gateway) == [[numbered_message(2)]]


def test_spawn_helper_is_sent_to_the_supervisor(make_harness: MakeHarness) -> None:
    """If the request is too large for the link, the actor receives `HelperEnded`."""
    actor = ScriptedActor(HelperEnded=lambda _: [Halt("helper ended")])
    arguments: dict[str, object] = {"to": 3, "name": "s"}
    actor.started = [
        SpawnHelper("snapshot_sender", arguments),
        SpawnHelper("snapshot_receiver", {"files": b"x" * 1_000_000}),
    ]
    harness = make_harness(actor)
    assert harness.run() == Halt("helper ended")
    request, _ = harness.supervisor_messages()
    assert request == lifecycle.SpawnRequested(helper="snapshot_sender", arguments=arguments)


@pytest.mark.slow
def test_progress_is_counted_every_second_and_metrics_sent_when_changed(make_harness: MakeHarness) -> None:
    actor = ScriptedActor()
    actor.metrics.count("actd_test_total", 2)
    harness = make_harness(actor)
    gateway = LocalLinks(harness.sockets, "gateway", ONE)
    harness.links.connect("gateway", ONE)
    progress = harness.supervisor.progress

    def fourth_turn() -> bool:
        if progress.turns >= 2:
            actor.metrics.counters["actd_test_total"] = 3
        return progress.turns >= 4

    harness.stop_when(fourth_turn)
    harness.run()
    assert progress.last_message == "StopActor"
    reports = [message for messages in harness.received_packets(gateway) for message in messages]
    totals = [report.counters["actd_test_total"] for report in reports if isinstance(report, lifecycle.MetricsReported)]
    assert totals == [2, 3]


def test_requested_metrics_are_reported_immediately(make_harness: MakeHarness) -> None:
    harness = make_harness(ScriptedActor())
    gateway = LocalLinks(harness.sockets, "gateway", ONE)
    gateway.connect("raft", ONE)
    harness.links.connect("gateway", ONE)
    harness.send_packet(*(lifecycle.MetricsRequested(number=number) for number in (7, 8)), by=gateway)

    harness.run_through()

    reports = [message for messages in harness.received_packets(gateway) for message in messages]
    requests = [report.request for report in reports if isinstance(report, lifecycle.MetricsReported)]
    assert [number for number in requests if number] == [7, 8]


def test_exception_in_measure_is_logged_and_the_actor_continues(make_harness: MakeHarness) -> None:
    actor = ScriptedActor()

    def fail() -> None:
        raise InjectedError

    actor.measure = fail  # type: ignore[method-assign]
    harness = make_harness(actor)
    gateway = LocalLinks(harness.sockets, "gateway", ONE)
    harness.links.connect("gateway", ONE)
    harness.stop_when(lambda: harness.supervisor.progress.turns >= 3)
    with capture_logs() as logs:
        assert harness.run() == Halt("stopped")
    assert {line["event"] for line in logs if line["log_level"] == "error"} == {"internal_error"}
    reports = [message for messages in harness.received_packets(gateway) for message in messages]
    assert isinstance(reports[-1], lifecycle.MetricsReported)
    assert reports[-1].counters["actd_internal_errors_total"] >= 2


# --- peers -------------------------------------------------------------------------------------------


def send(harness: LoopHarness, other_member: PeerLinks, *bodies: bytes, actor: str = "raft") -> None:
    """Send messages from another member until they have arrived."""

    def arrived() -> bool:
        for body in bodies:
            other_member.stage(ME, body, bulk=False, actor=actor)
        other_member.flush()
        return arrives(harness.sockets, harness.peer_listener, 50)

    wait_until(arrived, 10, "the frame arrives")


def vote() -> peer.RequestVoteReply:
    return peer.RequestVoteReply(term=Term(3), requested_term=Term(3), granted=True, pre_vote=False)


def test_invalid_and_local_messages_from_peers_are_dropped_and_counted(make_harness: MakeHarness) -> None:
    harness = make_harness(ScriptedActor())
    forged = codec.encode(raft_applier.EntriesApplied(applied=Index(10**9)))
    send(
        harness,
        harness.other_member(),
        b"\xff\x00",
        forged,
        codec.encode(lifecycle.StopActor()),
        codec.encode(vote()),
    )
    with capture_logs() as logs:
        harness.run_through()
    assert set(harness.actor.seen) == {("raft", "RequestVoteReply"), ("supervisor", "StopActor")}
    assert harness.actor.metrics.counters["actd_peer_faults_total"] >= 3
    assert [line["event"] for line in logs if line["log_level"] == "warning"] == ["peer_fault"], (
        "one line for all faults"
    )


def test_connection_from_a_member_makes_raft_and_wal_connect_to_it(make_harness: MakeHarness) -> None:
    """Only the raft process detects the connection, and the pauses between attempts can be long."""
    harness = make_harness(ScriptedActor())
    send(harness, harness.other_member(), codec.encode(vote()))
    harness.run_through()
    assert harness.received_packets()[0] == [PeerReached(member=PEER)]


def test_connection_with_another_protocol_is_logged_with_the_reason(make_harness: MakeHarness) -> None:
    """This includes members that use CURVE while this one does not."""
    harness = make_harness(ScriptedActor())
    host, _, port = harness.address.removeprefix("tcp://").rpartition(":")
    with socket.create_connection((host, int(port)), 10) as connection, capture_logs() as logs:
        connection.sendall(b"GET /version HTTP/1.1\r\nHost: here, and more than a greeting takes\r\n\r\n")
        harness.stop_when(lambda: "actd_peer_faults_total" in harness.actor.metrics.counters)
        harness.run()
    assert [line["reason"] for line in logs if line["event"] == "peer_fault"] == ["not ZeroMQ"]


def test_message_for_a_helper_is_relayed(make_harness: MakeHarness) -> None:
    harness = make_harness(ScriptedActor())
    receiver = LocalLinks(harness.sockets, "snapshot_receiver", Incarnation(4))
    harness.supervisor.send(lifecycle.ActorStarted(actor="snapshot_receiver", incarnation=Incarnation(4)))
    chunk = codec.encode(peer.SnapshotChunk(transfer=1, chunk_number=0, file=0, offset=0, data=b"x"))
    send(harness, harness.other_member(), chunk, actor="snapshot_receiver")
    harness.run_through()
    assert arrives(harness.sockets, receiver)
    assert receiver.receive()[0] == ("raft", [chunk])
    assert harness.actor.seen == [("supervisor", "ActorStarted"), ("supervisor", "StopActor")]


@pytest.mark.parametrize("body", [b"\xffopaque", codec.encode(lifecycle.StopActor())])
def test_message_that_would_end_a_helper_is_a_fault(make_harness: MakeHarness, body: bytes) -> None:
    harness = make_harness(ScriptedActor())
    send(harness, harness.other_member(), body, actor="snapshot_receiver")
    harness.run_through()
    assert harness.actor.metrics.counters["actd_peer_faults_total"] >= 1


@pytest.mark.parametrize("target", ["wal", "applier", "gateway", "", "../run/wal"])
def test_peer_messages_for_other_actors_are_dropped(make_harness: MakeHarness, target: str) -> None:
    """Peers can send messages only to raft and to its helpers."""
    harness = make_harness(ScriptedActor())
    write = raft_wal.CutLog.model_construct(ticket=1, mark=None)
    send(harness, harness.other_member(), codec.encode(write), actor=target)
    with capture_logs() as logs:
        harness.run_through()
    assert {message.kind for messages in harness.received_packets() for message in messages} <= {"PeerReached"}
    assert harness.actor.metrics.counters["actd_peer_faults_total"] >= 1
    assert "which peers do not speak to" in json.dumps(logs)


def test_refused_member_receives_one_answer(make_harness: MakeHarness) -> None:
    harness = make_harness(ScriptedActor())
    identity = NodeIdentity(ClusterId(5), PEER, "n1", StoreId(1), ONE, ())
    peer_listener = PeerListener(harness.sockets, identity, harness.peer_address, ActorMetrics())
    other_cluster = PeerLinks(
        harness.sockets, identity._replace(cluster=ClusterId(6)), {ME: (harness.address,)}, ActorMetrics()
    )

    def is_connected_back() -> bool:
        harness.peers.stage(PEER, codec.encode(vote()), bulk=False, actor="raft")
        harness.peers.flush()
        return arrives(harness.sockets, peer_listener, 50)

    def three_packets_arrived() -> bool:
        other_cluster.stage(ME, codec.encode(vote()), bulk=False, actor="raft")
        other_cluster.flush()
        harness.sockets.wait(5)
        return len(harness.peer_listener.pull_socket.arrived) >= 3

    wait_until(is_connected_back, 10)
    peer_listener.receive()
    wait_until(three_packets_arrived, 10, "it connects again after each refusal")
    refused = harness.actor.metrics.counters
    harness.stop_when(lambda: refused.get("actd_peer_refused_total", 0) >= 3)
    with capture_logs() as logs:
        harness.run()
    assert arrives(harness.sockets, peer_listener)
    bodies = [codec.decode(body) for _, frame in peer_listener.receive() for body in frame]
    refusals = [body for body in bodies if isinstance(body, peer.PeerRefused)]
    assert len(refusals) == 1
    assert "you belong to cluster 6" in refusals[0].reason
    assert [line["event"] for line in logs].count("peer_refused") == 1


def test_invalid_packets_with_100_member_ids_cause_one_log_line(context: Context, make_harness: MakeHarness) -> None:
    harness = make_harness(ScriptedActor())
    unknown_sender = context.socket(zmq.PUSH)
    unknown_sender.connect(harness.address)
    head = PeerHeader(PEER_WIRE_VERSION, ClusterId(5), PEER, ME, StoreId(0), NO_TIMELINE, "raft")
    for number in range(100):
        unknown_sender.send(pack_packet(head._replace(sender=MemberId(1000 + number)).pack(), [b"nonsense"]))
    faults = harness.actor.metrics.counters
    harness.stop_when(lambda: faults.get("actd_peer_faults_total", 0) == 100)
    with capture_logs() as logs:
        harness.run()
    assert [line["event"] for line in logs if line["log_level"] == "warning"] == ["peer_fault"]


def test_sender_without_identity_may_only_send_join_requests(context: Context, make_harness: MakeHarness) -> None:
    harness = make_harness(ScriptedActor())
    no_identity = PeerHeader(PEER_WIRE_VERSION, ClusterId(0), MemberId(0), MemberId(0), StoreId(0), NO_TIMELINE, "raft")
    joining_node = context.socket(zmq.PUSH)
    joining_node.connect(harness.address)
    write = raft_wal.CutLog.model_construct(ticket=1, mark=None)
    bodies = [codec.encode(vote()), codec.encode(write), codec.encode(peer.JoinRequest(peer_urls=("http://me:1",)))]
    joining_node.send(pack_packet(no_identity.pack(), bodies))
    assert arrives(harness.sockets, harness.peer_listener)
    harness.run_through()
    assert harness.actor.seen == [("raft", "JoinRequest"), ("supervisor", "StopActor")]
    assert harness.actor.metrics.counters["actd_peer_faults_total"] == 2


class Connection:
    """An object in a reference cycle, like a connection and its parts."""

    living = 0

    def __init__(self) -> None:
        self.itself = self
        Connection.living += 1

    def __del__(self) -> None:
        Connection.living -= 1


@pytest.mark.slow
@pytest.mark.usefixtures("restored_collector")
def test_connections_that_were_open_for_long_are_collected() -> None:
    """Half a million connections are opened, 40,000 at a time: few closed ones wait for the collector.

    This does not depend on the number of objects that exist at the start.
    """
    existing: list[list[int]] = [[] for _ in range(1_200_000)]
    tune_garbage_collection()
    opened: deque[Connection] = deque(maxlen=40_000)
    most = 0
    for _ in range(500_000):
        opened.append(Connection())
        most = max(most, Connection.living)
    assert len(existing) > most
    assert most < 200_000
