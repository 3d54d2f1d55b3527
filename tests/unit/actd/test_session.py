"""The client's session without a socket: hello, retries, failover and errors."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from actd import calls
from actd._failover import (
    CALL_SILENCE_S,
    DRAIN_TIMEOUT_S,
    HELLO_TIMEOUT_S,
    IDLE_SILENCE_S,
    RECONNECT_PAUSE_S_MAX,
    UNAVAILABLE_TIMEOUT_S,
)
from actd._session import BATCH_BYTES_MAX, OPEN_CALLS_SENT_MAX, RETRY_DELAY_S, ConnectionState, Session
from actd.calls import Call
from actd.errors import ActdError, CallTimedOut, ClientClosed, DoubtfulTime, ProtocolFault, RequestRefused, Unavailable
from protocol import codec
from protocol.documents.history import RevisionAt
from protocol.documents.rpc import encode
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.message import Message
from protocol.messages.client import (
    CALLS_PER_BATCH_MAX,
    TAKEN_STEP_BYTES,
    CallBatch,
    ClientHello,
    ClientHelloReply,
    ClientRefused,
    RepliesTaken,
    ReplyBatch,
    ReplyPiece,
)
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, MemberId

PUT = calls.put("k", "v")
GET = calls.get("k")
STORED = rpc.PutResponse(header=rpc.ResponseHeader(revision=7)).SerializeToString()
FOUND = rpc.RangeResponse(header=rpc.ResponseHeader(revision=7)).SerializeToString()


class SessionHarness:
    """A session, a clock, and the messages of a server."""

    def __init__(self, *endpoints: str, cluster: int = 0) -> None:
        self.session = Session(endpoints or ("tcp://a",), cluster, "test")
        self.now = 100.0
        self.ended: list[tuple[Any, ActdError | None]] = []
        self.connections: list[str] = []

    def ask(self, call: Call[Any], timeout_s: float = 10.0) -> None:
        self.session.add(call, self.now + timeout_s, lambda result, error: self.ended.append((result, error)))

    def turn(self, passed_s: float = 0.0) -> list[Message]:
        """Advance the clock and do the work of the transport. Return the sent messages."""
        self.now += passed_s
        self.session.tick(self.now)
        if self.session.needs_reconnect:
            self.connections.append(self.session.endpoint)
            self.session.connected(self.now)
        return [codec.decode(codec.encode(message)) for message in self.session.take_messages(self.now)]

    def receive(self, message: Message) -> None:
        self.session.received(codec.encode(message), self.now)

    def reply_to_hello(self, session: int = 1, *endpoints: str, **limits: int) -> None:
        fields = {"max_open_calls": 10_000, "max_request_bytes": 1 << 20, "max_unread_bytes": 1 << 25, **limits}
        self.receive(
            ClientHelloReply(
                protocol_version=2,
                cluster=ClusterId(1),
                member=MemberId(2),
                name="n",
                session=session,
                endpoints=endpoints,
                **fields,
            )
        )

    def begin(self, *asked: Call[Any]) -> list[int]:
        """Connect and send these calls. Return their ids."""
        for call in asked:
            self.ask(call)
        self.turn()
        self.reply_to_hello()
        return [call_id for call_id, _, _, _ in self.sent(self.turn())]

    def sent(self, messages: list[Message]) -> list[tuple[int, int, int, bytes]]:
        return [call for message in messages if isinstance(message, CallBatch) for call in message.calls]

    def answer(self, call_id: int, code: int = 0, body: bytes = STORED) -> None:
        if code:
            body = WIRE_ERRORS[ErrorCode(code)].text.encode()
        self.receive(ReplyBatch(replies=((call_id, code, body),)))

    def refuse(self, code: str, *call_ids: int) -> None:
        self.receive(ClientRefused(code=code, reason=f"because of {code}", call_ids=call_ids))

    @property
    def error(self) -> ActdError:
        """The error of the only call that has ended."""
        ((result, error),) = self.ended
        assert result is None
        assert error is not None
        return error


@pytest.fixture
def harness() -> Iterator[SessionHarness]:
    """A session with one endpoint. At the end, all calls must be closed."""
    made = SessionHarness()
    yield made
    made.session.close()
    assert len(made.session.calls) == 0


@pytest.fixture
def pair() -> SessionHarness:
    return SessionHarness("tcp://a", "tcp://b")


# --- calls and replies -------------------------------------------------------------------------


def test_calls_are_sent_in_one_batch_after_hello_reply(harness: SessionHarness) -> None:
    harness.ask(PUT, timeout_s=3.0)
    harness.ask(GET, timeout_s=5.0)
    (hello,) = harness.turn()
    assert hello == ClientHello(protocol_version=2, client="test", cluster=ClusterId(0))
    assert harness.turn() == []
    harness.reply_to_hello()
    (batch,) = harness.turn(0.1)
    assert isinstance(batch, CallBatch)
    assert [(method, body) for _, method, _, body in batch.calls] == [(1, PUT.body), (2, GET.body)]
    assert [wait_ms for _, _, wait_ms, _ in batch.calls] == [pytest.approx(2900, abs=1), pytest.approx(4900, abs=1)]


def test_replies_end_calls_in_any_order(harness: SessionHarness) -> None:
    first, second = harness.begin(PUT, GET)
    harness.answer(second, body=FOUND)
    harness.answer(12345)
    assert harness.ended == [(None, None)]
    harness.answer(first)
    harness.answer(first)
    (result, error) = harness.ended[1]
    assert (result.revision, error) == (7, None)
    assert len(harness.ended) == 2


def test_reply_pieces_are_joined_per_call(harness: SessionHarness) -> None:
    """Pieces of different calls can alternate. Pieces of failed or unknown calls are discarded."""
    first, second, third = harness.begin(GET, GET, GET)
    for call_id, piece in ((first, FOUND[:3]), (second, FOUND[:5]), (third, b"?"), (999, b"?"), (first, FOUND[3:6])):
        harness.receive(ReplyPiece(call_id=call_id, piece=piece))
    harness.answer(third, ErrorCode.COMPACTED)
    harness.answer(second, body=FOUND[5:])
    harness.answer(first, body=FOUND[6:])
    (failed, error), *found = harness.ended
    assert failed is None
    assert error is not None
    assert [result for result, _ in found] == [found[0][0]] * 2
    assert harness.session.calls.pieces == {}


def test_bytes_of_reply_pieces_are_reported(harness: SessionHarness) -> None:
    """They count for flow control like other replies."""
    (call_id,) = harness.begin(GET)
    harness.receive(ReplyPiece(call_id=call_id, piece=b"x" * TAKEN_STEP_BYTES))
    (report,) = harness.turn()
    assert isinstance(report, RepliesTaken)
    assert report.bytes_taken > TAKEN_STEP_BYTES


@pytest.mark.parametrize("session", [1, 2])
def test_bytes_received_during_hello_are_reported_after_it(harness: SessionHarness, session: int) -> None:
    """The server waits for this report. In a new session the count starts at 0."""
    (call_id,) = harness.begin(GET)
    harness.refuse("hello_first")
    assert isinstance(harness.turn()[0], ClientHello)
    harness.receive(ReplyPiece(call_id=call_id, piece=b"x" * TAKEN_STEP_BYTES))
    assert harness.turn() == []
    harness.reply_to_hello(session)
    reported = [message.bytes_taken for message in harness.turn() if isinstance(message, RepliesTaken)]
    assert [taken > TAKEN_STEP_BYTES for taken in reported] == ([True] if session == 1 else [])


def test_reply_pieces_of_old_session_are_discarded(harness: SessionHarness) -> None:
    (call_id,) = harness.begin(GET)
    harness.receive(ReplyPiece(call_id=call_id, piece=b"old"))
    harness.reply_to_hello(session=2)
    ((again, *_),) = harness.sent(harness.turn())
    harness.receive(ReplyPiece(call_id=again, piece=FOUND[:4]))
    harness.answer(again, body=FOUND[4:])
    ((result, error),) = harness.ended
    assert (result, error) == (GET.read(FOUND), None)


def test_batches_are_limited_in_number_and_bytes(harness: SessionHarness) -> None:
    """A frame must not exceed the server's limit."""
    harness.begin()
    for _ in range(CALLS_PER_BATCH_MAX + 1):
        harness.ask(PUT)
    harness.turn()
    harness.reply_to_hello()
    batches = [message for message in harness.turn() if isinstance(message, CallBatch)]
    assert [len(batch.calls) for batch in batches] == [CALLS_PER_BATCH_MAX, 1]
    large = calls.put("k", b"x" * 1_000_000)
    for _ in range(6):
        harness.ask(large)
    sizes = [len(codec.encode(message)) for message in harness.turn()]
    assert len(sizes) == 2
    assert max(sizes) <= BATCH_BYTES_MAX + 1000


def test_open_calls_are_limited_by_server(harness: SessionHarness) -> None:
    for _ in range(OPEN_CALLS_SENT_MAX + 10):
        harness.ask(PUT)
    harness.turn()
    harness.reply_to_hello(max_open_calls=3)
    ids = [call_id for call_id, _, _, _ in harness.sent(harness.turn())]
    assert len(ids) == 3
    assert harness.turn() == []
    harness.answer(ids[0])
    assert len(harness.sent(harness.turn())) == 1


def test_too_large_request_is_refused_by_client(harness: SessionHarness) -> None:
    """The server would drop the frame and the connection. The error text is etcd's."""
    harness.ask(calls.put("k", b"x" * 2000))
    harness.ask(PUT)
    harness.turn()
    harness.reply_to_hello(max_request_bytes=1000)
    assert len(harness.sent(harness.turn())) == 1
    assert isinstance(harness.error, RequestRefused)
    assert (harness.error.code, str(harness.error)) == (ErrorCode.REQUEST_TOO_LARGE, "etcdserver: request is too large")


def test_received_bytes_are_reported_in_steps(harness: SessionHarness) -> None:
    (call_id,) = harness.begin(GET)
    body = rpc.RangeResponse(kvs=[{"value": b"x" * TAKEN_STEP_BYTES}]).SerializeToString()  # type: ignore[list-item]
    reply = ReplyBatch(replies=((call_id, 0, body),))
    harness.receive(reply)
    assert harness.turn() == [RepliesTaken(bytes_taken=len(codec.encode(reply)))]
    harness.receive(ReplyBatch(replies=()))
    assert harness.turn() == []


# --- errors ----------------------------------------------------------------------------------------


def test_invalid_request_is_not_retried(harness: SessionHarness) -> None:
    (call_id,) = harness.begin(PUT)
    harness.answer(call_id, ErrorCode.LEASE_NOT_FOUND)
    error = harness.error
    assert isinstance(error, RequestRefused)
    assert (error.code, error.retryable, error.outcome_unknown) == (ErrorCode.LEASE_NOT_FOUND, False, False)
    assert str(error) == "etcdserver: requested lease not found"


@pytest.mark.parametrize("code", [ErrorCode.TOO_MANY_REQUESTS, ErrorCode.NO_LEADER, ErrorCode.UNHEALTHY])
@pytest.mark.parametrize("call", [PUT, GET])
def test_call_that_was_not_started_is_retried(harness: SessionHarness, call: Call[Any], code: ErrorCode) -> None:
    """Reads and writes are sent again after a pause, with a new id."""
    (first,) = harness.begin(call)
    harness.answer(first, code)
    assert harness.turn() == []
    ((second, _, _, body),) = harness.sent(harness.turn(RETRY_DELAY_S))
    assert (body, harness.ended) == (call.body, [])
    assert second != first


@pytest.mark.parametrize("code", [ErrorCode.LEADER_CHANGED, ErrorCode.TIMEOUT, ErrorCode.DUPLICATE_BATCH])
def test_unknown_outcome_ends_write_and_repeats_read(harness: SessionHarness, code: ErrorCode) -> None:
    """A write is never executed twice without the caller's knowledge."""
    put, get = harness.begin(PUT, GET)
    harness.answer(put, code)
    harness.answer(get, code)
    assert harness.error.outcome_unknown
    assert [body for _, _, _, body in harness.sent(harness.turn(RETRY_DELAY_S))] == [GET.body]


def test_retry_after_deadline_raises_last_error(harness: SessionHarness) -> None:
    harness.ask(GET, timeout_s=1.0)
    harness.turn()
    harness.reply_to_hello()
    ((call_id, _, _, _),) = harness.sent(harness.turn())
    harness.now += 0.99
    harness.answer(call_id, ErrorCode.TOO_MANY_REQUESTS)
    assert isinstance(harness.error, Unavailable)
    assert harness.error.retryable


@pytest.mark.parametrize(("call", "unknown"), [(PUT, True), (GET, False)])
def test_sent_call_times_out(harness: SessionHarness, call: Call[Any], unknown: bool) -> None:
    harness.ask(call, timeout_s=0.3)
    harness.turn()
    harness.reply_to_hello()
    harness.turn()
    assert harness.session.deadline(harness.now) == pytest.approx(harness.now + 0.3)
    harness.turn(0.29)
    assert harness.ended == []
    harness.turn(0.02)
    assert isinstance(harness.error, CallTimedOut)
    assert harness.error.outcome_unknown is unknown


def test_unsent_call_times_out_with_known_outcome(harness: SessionHarness) -> None:
    harness.ask(PUT, timeout_s=0.2)
    harness.turn()
    harness.turn(0.25)
    assert not harness.error.outcome_unknown
    assert "tcp://a" in str(harness.error)


def test_delayed_call_times_out(harness: SessionHarness) -> None:
    harness.ask(PUT, timeout_s=0.2)
    harness.turn()
    harness.reply_to_hello()
    ((call_id, _, _, _),) = harness.sent(harness.turn())
    harness.answer(call_id, ErrorCode.NO_LEADER)
    harness.turn(0.21)
    assert isinstance(harness.error, CallTimedOut)
    assert not harness.error.outcome_unknown


def test_answer_that_is_a_refusal_ends_only_its_call(harness: SessionHarness) -> None:
    (call_id,) = harness.begin(calls.revision_at(datetime.now(UTC)))
    harness.answer(call_id, body=encode(RevisionAt(revision=None, between=(3, 5))))
    assert isinstance(harness.error, DoubtfulTime)


def test_unreadable_reply_to_write_has_unknown_outcome(harness: SessionHarness) -> None:
    """The write has taken effect, so the error must not say otherwise."""
    (call_id,) = harness.begin(PUT)
    harness.answer(call_id, body=b"\xff")
    assert isinstance(harness.error, ProtocolFault)
    assert harness.error.outcome_unknown


@pytest.mark.parametrize("sent", [False, True])
def test_close_ends_calls_and_reports_known_outcome(harness: SessionHarness, sent: bool) -> None:
    """The outcome of a write is unknown only if it was sent."""
    if sent:
        harness.begin(PUT)
    else:
        harness.ask(PUT)
    harness.session.close()
    assert isinstance(harness.error, ClientClosed)
    assert harness.error.outcome_unknown is sent
    harness.ask(PUT)
    assert isinstance(harness.ended[1][1], ClientClosed)


# --- silence and failover --------------------------------------------------------------------------


def test_silent_server_gets_one_hello_before_failover(pair: SessionHarness) -> None:
    """Reads and unsent writes go to the next endpoint. Sent writes have an unknown outcome."""
    pair.begin(PUT, GET)
    (hello,) = pair.turn(CALL_SILENCE_S)
    assert isinstance(hello, ClientHello)
    late = calls.put("late", "v")
    pair.ask(late)
    assert pair.turn(HELLO_TIMEOUT_S / 2) == []
    (hello,) = pair.turn(HELLO_TIMEOUT_S / 2)
    assert isinstance(hello, ClientHello)
    assert pair.connections == ["tcp://a", "tcp://b"]
    assert isinstance(pair.error, Unavailable)
    assert pair.error.outcome_unknown
    pair.reply_to_hello(session=9)
    assert sorted(body for _, _, _, body in pair.sent(pair.turn())) == sorted([GET.body, late.body])


def test_only_endpoint_is_kept_while_a_write_is_open(harness: SessionHarness) -> None:
    (call_id,) = harness.begin(PUT)
    harness.reply_to_hello(1, "tcp://its-own-name")
    for _ in range(10):
        harness.turn(HELLO_TIMEOUT_S)
    harness.answer(call_id)
    assert ([error for _, error in harness.ended], harness.connections) == ([None], ["tcp://a"])


def test_only_endpoint_gets_a_new_connection_after_its_writes_have_timed_out(harness: SessionHarness) -> None:
    """The old one may have been dropped by a firewall."""
    harness.begin(PUT)
    harness.ask(GET, timeout_s=20.0)
    for _ in range(20):
        harness.turn(HELLO_TIMEOUT_S)
    assert harness.error.outcome_unknown
    assert harness.connections == ["tcp://a", "tcp://a"]


def test_broken_connection_ends_only_the_writes_that_may_have_started() -> None:
    """Other calls on it may still be answered, and the next connection waits for them."""
    harness = SessionHarness("http://a", "http://b")
    unsent = calls.put("unsent", "v")
    lost, never_sent, read, answered = harness.begin(PUT, unsent, GET, PUT)
    for call_id in (lost, never_sent, read):
        harness.session.on_broken(call_id, call_id != never_sent, "reset", harness.now)
    assert harness.error.outcome_unknown
    assert harness.turn() == []
    harness.answer(answered)
    harness.turn(RECONNECT_PAUSE_S_MAX)
    harness.reply_to_hello()
    assert [body for _, _, _, body in harness.sent(harness.turn())] == [unsent.body, GET.body]
    assert (len(harness.ended), harness.connections) == (2, ["http://a", "http://b"])


def test_endpoint_that_a_server_has_named_must_be_of_its_cluster(harness: SessionHarness) -> None:
    harness.ask(GET)
    harness.turn()
    harness.reply_to_hello(1, "tcp://a", "tcp://localhost")
    harness.turn()
    harness.turn(CALL_SILENCE_S)
    assert [hello.cluster for _ in range(2) for hello in harness.turn(HELLO_TIMEOUT_S)] == [1, 0]
    assert harness.connections == ["tcp://a", "tcp://localhost", "tcp://a"]


def test_slow_server_that_answers_hello_is_kept(pair: SessionHarness) -> None:
    (call_id,) = pair.begin(PUT)
    for _ in range(5):
        pair.turn(CALL_SILENCE_S)
        pair.reply_to_hello()
        pair.turn()
    assert pair.connections == ["tcp://a"]
    pair.answer(call_id)
    assert [error for _, error in pair.ended] == [None]


def test_endpoints_are_tried_in_turn(pair: SessionHarness) -> None:
    pair.begin()
    pair.ask(PUT)
    pair.turn()
    pair.reply_to_hello(1, "tcp://a", "tcp://c")
    assert pair.session.endpoints.known == ["tcp://a", "tcp://b", "tcp://c"]
    pair.turn()
    pair.turn(CALL_SILENCE_S)
    for _ in range(4):
        pair.ask(GET)
        pair.turn(HELLO_TIMEOUT_S)
    assert pair.connections == ["tcp://a", "tcp://b", "tcp://c", "tcp://a", "tcp://b"]


def test_new_session_number_ends_earlier_calls(harness: SessionHarness) -> None:
    """The server has lost its state: reads are repeated, and writes have an unknown outcome."""
    harness.begin(PUT, GET)
    harness.turn(CALL_SILENCE_S)
    harness.reply_to_hello(session=2)
    assert harness.error.outcome_unknown
    assert [body for _, _, _, body in harness.sent(harness.turn())] == [GET.body]
    assert harness.connections == ["tcp://a"]


def test_calls_reported_as_not_started_are_resent(harness: SessionHarness) -> None:
    """A restarted server refuses them with `hello_first`."""
    first, second = harness.begin(PUT, GET)
    harness.refuse("hello_first", first, second)
    (hello,) = harness.turn()
    assert isinstance(hello, ClientHello)
    harness.reply_to_hello(session=2)
    assert [body for _, _, _, body in harness.sent(harness.turn())] == [PUT.body, GET.body]
    assert harness.ended == []


def test_hello_precedes_call_after_idle_time(harness: SessionHarness) -> None:
    """The server may have dropped the state of an idle client."""
    (call_id,) = harness.begin(PUT)
    harness.answer(call_id)
    harness.now += IDLE_SILENCE_S + 1
    harness.ask(PUT)
    (hello,) = harness.turn()
    assert isinstance(hello, ClientHello)
    harness.reply_to_hello()
    assert len(harness.sent(harness.turn())) == 1


def test_stopping_server_is_left_after_its_replies(pair: SessionHarness) -> None:
    """Open calls get their replies. New and refused calls go to the next endpoint."""
    open_call, refused = pair.begin(PUT, calls.put("l", "v"))
    pair.refuse("stopping", refused)
    pair.ask(GET)
    assert pair.turn(DRAIN_TIMEOUT_S / 2) == []
    pair.answer(open_call)
    assert [error for _, error in pair.ended] == [None]
    pair.turn()
    assert pair.connections == ["tcp://a", "tcp://b"]
    pair.reply_to_hello(session=5)
    assert len(pair.sent(pair.turn())) == 2


def test_calls_refused_by_stopping_server_keep_their_order(pair: SessionHarness) -> None:
    puts = [calls.put(f"k{number}", "v") for number in range(7)]
    batches = [pair.begin(puts[0])]
    for put in puts[1:6]:
        pair.ask(put)
        batches.append([call_id for call_id, _, _, _ in pair.sent(pair.turn())])
    for batch in batches:
        pair.refuse("stopping", *batch)
    pair.ask(puts[6])
    pair.turn()
    pair.reply_to_hello(session=5)
    assert [body for _, _, _, body in pair.sent(pair.turn())] == [put.body for put in puts]


def test_stopping_server_is_left_after_drain_timeout(pair: SessionHarness) -> None:
    """Unanswered writes then have an unknown outcome."""
    pair.begin(PUT)
    pair.refuse("stopping")
    pair.turn(DRAIN_TIMEOUT_S)
    assert pair.error.outcome_unknown
    assert pair.connections == ["tcp://a", "tcp://b"]


def test_unavailable_server_is_left(pair: SessionHarness) -> None:
    """A member without a connection to the others has no leader."""
    (call_id,) = pair.begin(GET)
    pair.now += UNAVAILABLE_TIMEOUT_S
    pair.answer(call_id, ErrorCode.TIMEOUT)
    pair.turn(RETRY_DELAY_S)
    assert pair.connections == ["tcp://a", "tcp://b"]
    pair.reply_to_hello(session=5)
    assert [body for _, _, _, body in pair.sent(pair.turn())] == [GET.body]


def test_server_that_serves_other_calls_is_kept(pair: SessionHarness) -> None:
    """A single timeout is not a reason to switch."""
    timed_out, served = pair.begin(GET, PUT)
    pair.now += UNAVAILABLE_TIMEOUT_S
    pair.answer(served)
    pair.answer(timed_out, ErrorCode.TIMEOUT)
    pair.turn(RETRY_DELAY_S)
    assert pair.session.state is ConnectionState.READY
    assert pair.connections == ["tcp://a"]


# --- refusals --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "kind", "retryable"),
    [("version", ProtocolFault, False), ("cluster", ProtocolFault, False), ("too_many_clients", Unavailable, True)],
)
def test_calls_fail_after_refusal_by_all_endpoints(
    pair: SessionHarness, code: str, kind: type[ActdError], retryable: bool
) -> None:
    """A refusal by one endpoint is not sufficient. The error contains the last reason."""
    pair.ask(PUT)
    pair.turn()
    pair.refuse(code)
    assert pair.ended == []
    pair.turn(RETRY_DELAY_S)
    pair.refuse(code)
    assert type(pair.error) is kind
    assert (pair.error.retryable, pair.error.outcome_unknown) == (retryable, False)
    assert f"because of {code}" in str(pair.error)
    assert pair.connections == ["tcp://a", "tcp://b"]


def test_accepted_hello_clears_earlier_refusals(pair: SessionHarness) -> None:
    pair.ask(GET)
    pair.turn()
    pair.refuse("too_many_clients")
    pair.turn(RETRY_DELAY_S)
    pair.reply_to_hello()
    pair.turn()
    pair.turn(CALL_SILENCE_S)
    pair.turn(HELLO_TIMEOUT_S)
    pair.refuse("too_many_clients")
    assert pair.ended == []


@pytest.mark.parametrize("garbage", [b"", b"\xff\x00", codec.encode(CallBatch(calls=()))])
def test_invalid_frame_ends_all_calls(harness: SessionHarness, garbage: bytes) -> None:
    """Each call gets its own error. The outcome of a sent write is unknown."""
    harness.begin(PUT, GET)
    harness.ask(PUT)
    harness.session.received(garbage, harness.now)
    errors = [error for _, error in harness.ended]
    assert len({id(error) for error in errors}) == 3
    assert all(isinstance(error, ProtocolFault) for error in errors)
    assert [error.outcome_unknown for error in errors if error] == [True, False, False]
    harness.ask(GET)
    harness.turn(RETRY_DELAY_S)
    harness.reply_to_hello(session=3)
    assert len(harness.sent(harness.turn())) == 1


def test_idle_session_has_no_timer(harness: SessionHarness) -> None:
    (call_id,) = harness.begin(PUT)
    harness.answer(call_id)
    assert harness.session.deadline(harness.now) >= harness.now + 1000
    assert harness.turn(500.0) == []
