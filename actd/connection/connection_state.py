"""A client's connection without a socket: the hello to an endpoint, what is sent to it, and what its answers mean.

Time is an argument; a transport sends and receives the frames. `endpoint_failover` chooses the endpoint, and
`open_calls_and_retries` decides which calls are sent, and sent again.

Calls wait in a queue until the endpoint has answered a hello. The reply contains a session number. When this
number changes, the server has lost the state of the connection and will not answer earlier calls. If no frame arrives
while calls wait, the session sends another hello. It switches to the next endpoint if that hello is not answered, or if
the endpoint answers but cannot serve.
"""

import os
from collections.abc import Callable
from enum import Enum
from typing import Any, Final

from actd.calls import Call
from actd.connection.endpoint_failover import (
    CALL_SILENCE_S,
    DRAIN_TIMEOUT_S,
    HELLO_TIMEOUT_S,
    IDLE_SILENCE_S,
    RECONNECT_PAUSE_S,
    STREAM_SILENCE_S,
    Endpoints,
)
from actd.connection.login import LOGIN_TIMEOUT_S, LOGINS_PER_CALL_MAX, TOKEN_ERRORS, Login, is_watch_refused_for_token
from actd.connection.open_calls_and_retries import OPEN_CALLS_SENT_MAX, RETRY_DELAY_S, DoneCallback, OpenCall, OpenCalls
from actd.connection.open_streams_and_reopening import StreamingCalls
from actd.errors import ActdError, ClientClosed, ProtocolFault, Unavailable, error_of
from protocol import codec
from protocol.errors import PeerFault
from protocol.messages.zmq_client import (
    CLIENT_PROTOCOL_VERSION,
    TAKEN_STEP_BYTES,
    CallBatch,
    ClientHello,
    ClientHelloReply,
    ClientMessage,
    ClientRefused,
    RepliesTaken,
    ReplyBatch,
    ReplyPiece,
    StreamEnded,
    StreamMessages,
    UseToken,
)
from protocol.types import ClusterId

REPLY_KINDS: Final = frozenset(
    {"ClientHelloReply", "ClientRefused", "ReplyBatch", "ReplyPiece", "StreamMessages", "StreamEnded"}
)
WAIT_S_MAX: Final = 3600.0


class ConnectionState(Enum):
    """State of the connection to the endpoint."""

    DISCONNECTED = "none"
    """There is no connection."""
    HELLO_SENT = "asked"
    """A hello was sent; calls wait for the reply."""
    READY = "done"
    """The endpoint accepts calls."""
    DRAINING = "leaving"
    """The endpoint accepts no more calls, but may answer open ones."""


class Session:
    """All client state except the socket."""

    def __init__(
        self,
        endpoints: tuple[str, ...],
        cluster: int,
        name: str,
        is_usable: Callable[[str], bool] = bool,
        login: Login | None = None,
    ) -> None:
        """`is_usable` returns whether the client can use an endpoint that a server has named."""
        self.endpoints = Endpoints(endpoints, is_usable)
        self.closed = False
        self.needs_reconnect = False
        """The transport must open a new socket to `endpoint` and call `connected`; set by `tick`."""
        self.hello: ClientHelloReply | None = None
        self.state = ConnectionState.DISCONNECTED
        self.login = login or Login()
        self._cluster = cluster
        self._name = name or f"actd python {os.getpid()}"
        self._reconnect_at = 0.0
        self._hello_deadline = 0.0
        self._drain_until = 0.0
        self._last_received_at = 0.0
        self._frames: list[bytes] = []
        self._bytes_taken = 0
        self._bytes_reported = 0
        self.calls = OpenCalls()
        self.streams = StreamingCalls(self._queue_message)
        """Streaming calls; they are reopened at the next endpoint."""

    @property
    def endpoint(self) -> str:
        """The endpoint in use."""
        return self.endpoints.current

    @property
    def needs_endpoint(self) -> bool:
        """Whether open calls or streams need a connection."""
        return bool(self.calls or self.streams)

    def add(self, call: Call[Any], until: float, done: DoneCallback) -> None:
        """Queue a call. It ends at `until` at the latest."""
        if self.closed:
            done(None, ClientClosed("the client is closed"))
        else:
            self.calls.add(call, until, done)

    def close(self) -> list[bytes]:
        """End all calls and streams with `ClientClosed`. Return the last frames to send.

        They cancel the streams, because ZeroMQ does not tell the server that a client has disconnected.
        """
        self.closed = True
        self.calls.fail_all(lambda unknown: ClientClosed("the client was closed", outcome_unknown=unknown))
        self.streams.fail_all(lambda: ClientClosed("the client was closed"))
        frames, self._frames = self._frames, []
        return frames

    # --- time --------------------------------------------------------------------------------------

    def deadline(self, now: float) -> float:
        """Return the latest time for the next call of `tick`."""
        if not self.needs_endpoint:
            return now + WAIT_S_MAX
        due = min(self.calls.deadline, now + WAIT_S_MAX)
        if self.state is ConnectionState.DISCONNECTED:
            return min(due, self._reconnect_at)
        if self.state is ConnectionState.HELLO_SENT:
            return min(due, self._hello_deadline)
        if self.state is ConnectionState.DRAINING:
            return min(due, self._drain_until)
        if not self.login.ready and not self.login.is_logging_in:
            due = min(due, self.login.retry_at)
        if self.streams:
            due = min(due, self._last_received_at + STREAM_SILENCE_S, self.streams.due())
        return min(due, self._last_received_at + CALL_SILENCE_S) if self.calls.sent else due

    def tick(self, now: float) -> None:
        """End calls that timed out, check the connection, and requeue delayed calls."""
        self.calls.tick(now, self.endpoints.describe)
        if not self.needs_endpoint:
            return
        if self.state is ConnectionState.HELLO_SENT:
            if now >= self._hello_deadline:
                self._switch_endpoint(now)
        elif self.state is ConnectionState.DRAINING:
            if now >= self._drain_until or not self.calls.sent:
                self._switch_endpoint(now)
        elif self.state is ConnectionState.READY:
            silence = now - self._last_received_at
            silence_max = CALL_SILENCE_S if self.calls.sent else STREAM_SILENCE_S if self.streams else IDLE_SILENCE_S
            if silence >= silence_max:
                # The reply tells a slow server from a dead one, and whether it still has the state of the connection.
                self._send_hello(now)
        if self.state is ConnectionState.DISCONNECTED and now >= self._reconnect_at:
            self.needs_reconnect = True

    # --- connection --------------------------------------------------------------------------------

    def connected(self, now: float) -> None:
        """The transport has opened a new socket to `endpoint`: send a hello."""
        self.needs_reconnect = False
        self.hello = None
        self._frames = []
        self._send_hello(now)

    def _send_hello(self, now: float) -> None:
        self.state = ConnectionState.HELLO_SENT
        self._hello_deadline = now + HELLO_TIMEOUT_S
        self._queue_message(
            ClientHello(protocol_version=CLIENT_PROTOCOL_VERSION, client=self._name, cluster=ClusterId(self._cluster))
        )

    def _queue_message(self, message: ClientMessage) -> None:
        self._frames.append(codec.encode(message))

    def _switch_endpoint(self, now: float, pause_s: float = 0.0) -> None:
        """Switch to the next endpoint."""
        self.endpoints.switch()
        self.state = ConnectionState.DISCONNECTED
        self._reconnect_at = now + pause_s
        self._frames = []
        self._on_answers_lost()

    def _on_answers_lost(self) -> None:
        """The server will not answer the calls that it has received on this connection."""
        self.streams.lost()
        self.calls.retry_unanswered()

    def _drain(self, now: float) -> None:
        """Send no more calls to this endpoint. Switch when all are answered, at the latest after `DRAIN_TIMEOUT_S`."""
        if self.state is ConnectionState.READY:
            self.state = ConnectionState.DRAINING
            self._drain_until = now + DRAIN_TIMEOUT_S

    def take_frames(self, now: float) -> list[bytes]:
        """Return the frames to send now."""
        if self.login.can_log_in and self.state is ConnectionState.READY:
            self._continue_login(now)
        takes = self.state is ConnectionState.READY and self.login.ready
        if takes and self.calls.queued:
            self._send_calls(now)
        self.streams.open_waiting(takes, now, self.calls.new_id)
        frames, self._frames = self._frames, []
        return frames

    def _send_calls(self, now: float) -> None:
        assert self.hello is not None, "the server has answered a hello"
        sent_max = min(OPEN_CALLS_SENT_MAX, self.hello.max_open_calls)
        while self.calls.can_send(sent_max):
            if not self.calls.sent:
                self._last_received_at = now
            batch = self.calls.take_batch(
                now, sent_max=sent_max, body_bytes_max=self.hello.max_request_bytes, token=self.login.token
            )
            if batch:
                self._queue_message(CallBatch.make(calls=tuple(batch)))

    def _continue_login(self, now: float) -> None:
        """Send the password if a login is due, and the token if the server does not have it."""
        login = self.login
        if login.due(now) and self.needs_endpoint:
            call = login.call()
            until = now + LOGIN_TIMEOUT_S
            call_id = self.calls.add_sent(
                OpenCall(0, call, until, self._on_login, sent=True, logins=LOGINS_PER_CALL_MAX)
            )
            self._queue_message(CallBatch.make(calls=((call_id, call.method, int(LOGIN_TIMEOUT_S * 1000), call.body),)))
        elif login.token and not login.is_token_sent:
            login.is_token_sent = True
            self._queue_message(UseToken(token=login.token))

    def _on_login(self, token: str | None, error: ActdError | None) -> None:
        error = self.login.on_login_reply(token, error, self._last_received_at)
        if error is not None:
            code, text = error.code, str(error)
            self.calls.fail_all(lambda _unknown: error_of(code, text))
            self.streams.fail_all(lambda: error_of(code, text))

    # --- received messages -------------------------------------------------------------------------

    def received(self, frame: bytes, now: float) -> None:
        """Process one frame from the server."""
        if self.state is ConnectionState.DISCONNECTED:
            return  # from an endpoint that is no longer in use
        try:
            message = codec.decode(frame, REPLY_KINDS)
        except PeerFault as error:
            self._on_endpoint_refused(ProtocolFault(f"{self.endpoint} sent an invalid message: {error}"), now)
            return
        self._last_received_at = now
        if self.state is ConnectionState.HELLO_SENT:
            self._hello_deadline = now + HELLO_TIMEOUT_S
        if isinstance(message, ReplyBatch):
            self._on_replies(message, len(frame), now)
        elif isinstance(message, ReplyPiece):
            self.calls.add_piece(message.call_id, message.piece)
            self._count_bytes_taken(len(frame))
        elif isinstance(message, ClientHelloReply):
            self._on_hello_reply(message, now)
        elif isinstance(message, ClientRefused):
            self._on_refused(message, now)
        elif isinstance(message, StreamMessages):
            self.endpoints.served_at = now
            if self.login.can_log_in and is_watch_refused_for_token(
                self.streams.method_of(message.call_id), message.messages
            ):
                self.login.discard_token(self.login.token)
                self.streams.reopen_later(message.call_id, now + RETRY_DELAY_S)
            self.streams.on_messages(message.call_id, message.messages)
            self._count_bytes_taken(len(frame))
        elif isinstance(message, StreamEnded):
            self._on_stream_ended(message, len(frame), now)

    def _on_stream_ended(self, message: StreamEnded, frame_bytes: int, now: float) -> None:
        self._count_bytes_taken(frame_bytes)
        error = error_of(message.code, message.text) if message.code else None
        if error is not None and message.code in TOKEN_ERRORS and self.login.can_log_in:
            self.login.discard_token(self.login.token)
            if self.streams.count_refusal(message.call_id) <= LOGINS_PER_CALL_MAX:
                error = Unavailable(message.text, code=message.code, retryable=True)
        self.streams.on_end(message.call_id, error, now + RETRY_DELAY_S)
        if self.endpoints.should_leave_after_stream(message.code):
            self._drain(now)

    def _on_hello_reply(self, hello: ClientHelloReply, now: float) -> None:
        if self.hello is None or self.hello.session != hello.session:
            self._bytes_taken = self._bytes_reported = 0
            self.endpoints.served_at = now
            self._on_answers_lost()
            self.login.is_token_sent = False
        self.hello = hello
        self.endpoints.accepted(hello.endpoints)
        if self.state is ConnectionState.HELLO_SENT:
            self.state = ConnectionState.READY
            # The server may wait for this report before it sends more.
            self._report_bytes_taken()

    def _on_refused(self, refused: ClientRefused, now: float) -> None:
        self.streams.lost(refused.call_ids)
        self.calls.retry_unstarted(refused.call_ids)
        text = f"{self.endpoint} refused: {refused.reason}"
        if refused.code == "hello_first":
            if self.state is not ConnectionState.HELLO_SENT:
                self._send_hello(now)
        elif refused.code == "stopping":
            if self.state is ConnectionState.HELLO_SENT:
                self._switch_endpoint(now, RECONNECT_PAUSE_S)
            else:
                self._drain(now)
        elif refused.code == "too_many_clients":
            self._on_endpoint_refused(Unavailable(text, retryable=True), now)
        else:
            self._on_endpoint_refused(ProtocolFault(text), now)

    def _on_endpoint_refused(self, error: ActdError, now: float) -> None:
        """Switch to the next endpoint. If all endpoints have refused this client, end all calls with `error`."""
        if self.endpoints.refused(error):
            kind, text, retryable = type(error), str(error), error.retryable
            self.calls.fail_all(lambda unknown: kind(text, retryable=retryable, outcome_unknown=unknown))
            if not retryable:
                self.streams.fail_all(lambda: kind(text))
        self._switch_endpoint(now, RECONNECT_PAUSE_S)

    def _on_replies(self, message: ReplyBatch, frame_bytes: int, now: float) -> None:
        calls = self.calls
        for call_id, code, body in message.replies:
            earlier_pieces = calls.pieces.get(call_id) if calls.pieces else None
            open_call = calls.pop_sent(call_id)
            if open_call is not None:
                self._on_reply(
                    open_call, code, b"".join((*earlier_pieces, body)) if earlier_pieces and not code else body, now
                )
        self._count_bytes_taken(frame_bytes)

    def _count_bytes_taken(self, frame_bytes: int) -> None:
        self._bytes_taken += frame_bytes
        # The server may have started a new session, which counts from 0: report after its reply to the hello.
        if self.state is not ConnectionState.HELLO_SENT:
            self._report_bytes_taken()

    def _report_bytes_taken(self) -> None:
        if self._bytes_taken - self._bytes_reported >= TAKEN_STEP_BYTES:
            self._bytes_reported = self._bytes_taken
            self._queue_message(RepliesTaken(bytes_taken=self._bytes_taken))

    def _on_reply(self, open_call: OpenCall, code: int, body: bytes, now: float) -> None:
        if not code:
            self.endpoints.served_at = now
            try:
                result = open_call.call.read(body)
            except ValueError as fault:
                # The response code is OK: a write took effect.
                unknown = not open_call.call.repeatable
                open_call.done(None, ProtocolFault(f"unreadable response: {fault}", outcome_unknown=unknown))
                return
            open_call.done(result, None)
            return
        if code in TOKEN_ERRORS and self.login.can_log_in and open_call.logins < LOGINS_PER_CALL_MAX:
            self.login.discard_token(open_call.token)
            self.calls.retry_with_new_token(open_call)
            return
        if self.endpoints.should_leave_after(code, now):
            self._drain(now)
        self.calls.retry_or_end(open_call, error_of(code, body.decode(errors="replace")), now)
