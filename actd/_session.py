"""A client's connection without a socket: its hello and login, its open calls and streams, and their retries.

Time is an argument; a transport (`actd._transport`) carries the messages, and `actd._failover` chooses the endpoint.

Calls wait in a queue until the endpoint has answered a hello, and during a login. The reply to the hello contains a
session number. When this number changes, the server has lost the state of the connection and will not answer earlier
calls. If no frame arrives while calls wait, the session sends another hello. It switches to the next endpoint if that
hello is not answered, or if the endpoint answers but cannot serve. There it reopens each stream with the request that
its `StreamHandler` returns. With only one endpoint it waits for the answers to writes until they time out.

Invariants:
- A call ends exactly once.
- A call that was sent and not answered is repeated only if it is repeatable. Otherwise it ends with `outcome_unknown`.
- A call that the server has certainly not started is always sent again; one that is refused because of its token, at
  most `LOGINS_PER_CALL_MAX` times. But an ordered write fails if a later one may have taken effect.
- A stream is open at one endpoint at a time, and messages of streams that are not open are dropped. Its handler gets a
  permanent error once, and nothing after it.
"""

import os
from bisect import insort
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from importlib import import_module
from itertools import chain
from typing import Any, Final, Protocol

from actd import protobuf
from actd._failover import (
    CALL_SILENCE_S,
    DRAIN_TIMEOUT_S,
    HELLO_TIMEOUT_S,
    IDLE_SILENCE_S,
    RECONNECT_PAUSE_S,
    STREAM_SILENCE_S,
    Endpoints,
)
from actd._methods import describe
from actd.calls import Call
from actd.endpoints import is_zmq
from actd.errors import (
    ActdError,
    CallTimedOut,
    ClientClosed,
    ProtocolFault,
    RequestRefused,
    Unavailable,
    code_of_text,
    error_of,
)
from protocol import codec, rpcs
from protocol.errors import WIRE_ERRORS, ErrorCode, PeerFault
from protocol.message import Message
from protocol.messages.client import (
    CALLS_PER_BATCH_MAX,
    CLIENT_MESSAGE_BYTES_MAX,
    CLIENT_PROTOCOL_VERSION,
    STREAM_TAKEN_STEP_BYTES,
    TAKEN_STEP_BYTES,
    CallBatch,
    CancelCalls,
    ClientHello,
    ClientHelloReply,
    ClientMessage,
    ClientRefused,
    OpenStream,
    RepliesTaken,
    ReplyBatch,
    ReplyPiece,
    StreamEnded,
    StreamMessages,
    StreamTaken,
    UseToken,
)
from protocol.types import ClusterId

LOGIN_TIMEOUT_S: Final = 10.0
"""Time limit for the response to a password."""
LOGINS_PER_CALL_MAX: Final = 3
LOGIN_RETRY_DELAY_S: Final = 0.1
"""Pause between two attempts if no member could answer the first."""
TOKEN_ERRORS: Final = frozenset({ErrorCode.INVALID_AUTH_TOKEN, ErrorCode.AUTH_OLD_REVISION, ErrorCode.USER_EMPTY})
"""Errors that a new token may resolve."""
_REFUSAL_BYTES_MAX: Final = 1024

RETRY_DELAY_S: Final = 0.05
OPEN_BYTES_SENT_MAX: Final = 32 * 1024 * 1024
BATCH_BYTES_MAX: Final = CLIENT_MESSAGE_BYTES_MAX // 2
DoneCallback = Callable[[Any, ActdError | None], None]
"""Ends a call: `done(result, None)` or `done(None, error)`."""
OPEN_CALLS_SENT_MAX: Final = 8000
"""Maximum number of calls sent and not answered. More wait here, so that the server's own limit is not reached."""


REPLY_KINDS: Final = frozenset(
    {"ClientHelloReply", "ClientRefused", "ReplyBatch", "ReplyPiece", "StreamMessages", "StreamEnded"}
)
WAIT_S_MAX: Final = 3600.0
TIMEOUT_S_MAX: Final = 7 * 86400.0
"""The longest timeout that a server is told."""


def _holder_of(certificate: str) -> str:
    """Name the user of a certificate's file. Python reads one only with this function, which it does not promise."""
    with suppress(AttributeError, OSError, KeyError):
        subject = import_module("_ssl")._test_decode_cert(certificate)["subject"]
        return f"user {dict(field for part in subject for field in part)['commonName']}"
    return f"the user of {certificate}"


class Login:
    """The credentials and the token of one client. Without a user it needs neither."""

    def __init__(self, user: str = "", password: str = "", *, certificate: str = "") -> None:
        self.title = f"user {user}" if user else _holder_of(certificate) if certificate else "this client"
        self.user = user
        self.token = ""
        self.is_logging_in = False
        """Whether a password was sent and not answered."""
        self.sent_token = ""
        """The token that the server in use has."""
        self.retry_at = 0.0
        """The next password is not sent earlier."""
        self._password = password
        self._stand_in = "none" if certificate else ""
        """The token while authentication is off. Once it is on, a call without any token would have the rights of the
        certificate; one with an invalid token is refused, and the client logs in."""
        self._was_auth_disabled = False
        self._is_auth_disabled = False
        """Whether the cluster has authentication disabled."""

    @property
    def ready(self) -> bool:
        """Whether calls may be sent."""
        return not self.user or self._is_auth_disabled or bool(self.token)

    @property
    def can_log_in(self) -> bool:
        """Whether a new login is possible after a refused token."""
        return bool(self.user)

    def due(self, now: float) -> bool:
        """Return whether to send the password now."""
        return not self.ready and not self.is_logging_in and now >= self.retry_at

    def call(self) -> Call[str]:
        """Return the call that sends the password. It is not repeatable: `due` starts a new attempt instead."""
        self.is_logging_in = True
        body = protobuf.blob(1, self.user.encode()) + protobuf.blob(2, self._password.encode())
        return Call(rpcs.AUTHENTICATE, body, _read_token, False)

    def discard_token(self, token: str | None) -> None:
        """Forget `token` after a call was refused because of it, unless there is a newer token."""
        if token == self.token:
            self.token = ""
            self._is_auth_disabled = False

    def on_login_reply(self, token: str | None, error: ActdError | None, now: float) -> ActdError | None:
        """Process the response to a password. Return the error if a retry cannot help."""
        self.is_logging_in = False
        if error is None:
            self._was_auth_disabled = False
            self.token = token or ""
            return None
        if error.code == ErrorCode.AUTH_NOT_ENABLED:
            # Twice in a row: this is etcd 3.4, which checks tokens also while authentication is off.
            self.token = "" if self._was_auth_disabled else self._stand_in
            self._is_auth_disabled = self._was_auth_disabled = True
            return None
        self.retry_at = now + LOGIN_RETRY_DELAY_S
        return None if error.retryable else error


def _read_token(body: bytes) -> str:
    token: str = protobuf.decode(protobuf.AUTHENTICATED, body).get("token", "")
    return token


def _watch_refusal(method: int, messages: Sequence[bytes]) -> int:
    """Return the code with which a watch was refused, or 0."""
    if method != rpcs.WATCH or len(messages) != 1 or len(messages[0]) > _REFUSAL_BYTES_MAX:
        return 0
    try:
        fields = protobuf.decode(protobuf.WATCH, messages[0])
    except protobuf.MalformedMessage:
        return 0
    return code_of_text(fields.get("cancel_reason", "")) if fields.get("created") and fields.get("canceled") else 0


@dataclass(slots=True, eq=False)
class OpenCall:
    """A call that has not ended.

    `sent`: a server may have started it. `number`: its place in the order of submission.
    """

    number: int
    call: Call[Any]
    until: float
    done: DoneCallback
    sent: bool = False
    token: str = ""
    """The token it was sent with."""
    logins: int = 0
    """How often it was refused because of the token."""


class OpenCalls:
    """All calls that have not ended: queued, sent, or delayed until they are queued again."""

    def __init__(self) -> None:
        self.queued: list[OpenCall] = []
        self.sent: dict[int, OpenCall] = {}
        """By call id."""
        self.pieces: dict[int, list[bytes]] = {}
        """Received parts of large responses, by call id."""
        self._sent_bytes = 0
        self._delayed: list[tuple[float, OpenCall]] = []
        self._next_timeout = float("inf")
        """No open call times out earlier than this."""
        self._last_number = 0
        self._last_id = 0
        self._last_effective = 0
        """The number of the last ordered write that may have taken effect."""
        self._repeats_ordered = False

    def __len__(self) -> int:
        return len(self.queued) + len(self.sent) + len(self._delayed)

    def _all(self) -> list[OpenCall]:
        return [*self.sent.values(), *self.queued, *(open_call for _, open_call in self._delayed)]

    def new_id(self) -> int:
        """Return an id for a call or a stream."""
        self._last_id += 1
        return self._last_id

    @property
    def has_sent_write(self) -> bool:
        """Whether leaving the endpoint would end a call with an unknown outcome."""
        return any(open_call.number and not open_call.call.repeatable for open_call in self.sent.values())

    # --- sending -----------------------------------------------------------------------------------

    def add(self, call: Call[Any], until: float, done: DoneCallback) -> None:
        """Queue a call. It ends at `until` at the latest."""
        if until < self._next_timeout:
            self._next_timeout = until
        self._last_number += 1
        if call.is_ordered:
            done = partial(self._end_ordered, self._last_number, done)
        self.queued.append(OpenCall(self._last_number, call, until, done))

    def _end_ordered(self, number: int, done: DoneCallback, result: Any, error: ActdError | None) -> None:
        if error is None or error.outcome_unknown:
            self._last_effective = max(self._last_effective, number)
        done(result, error)

    def restore_order(self) -> bool:
        """End the refused writes that were overtaken. Return False while that is not known: then send nothing."""
        if not self._repeats_ordered:
            return True
        if any(each.call.is_ordered for each in chain(self.sent.values(), (each for _, each in self._delayed))):
            return False
        waiting, self.queued, self._repeats_ordered = self.queued, [], False
        for each in sorted(waiting, key=lambda open_call: open_call.number):
            if each.call.is_ordered and each.number < self._last_effective:
                text = "this write was refused, and a later one has overtaken it; repeat the pipeline from here"
                each.done(None, Unavailable(text, retryable=True))
            else:
                self.queued.append(each)
        return True

    def add_sent(self, open_call: OpenCall) -> int:
        """Add a call that is sent now, before the queued ones. Return its id."""
        call_id = self.new_id()
        self._next_timeout = min(self._next_timeout, open_call.until)
        self.sent[call_id] = open_call
        self._sent_bytes += len(open_call.call.body)
        return call_id

    def can_send(self, sent_max: int) -> bool:
        """Return whether a queued call can be sent now, with at most `sent_max` calls without an answer."""
        return bool(self.queued) and len(self.sent) < sent_max and self._sent_bytes < OPEN_BYTES_SENT_MAX

    def take_batch(
        self, now: float, *, sent_max: int, body_bytes_max: int, token: str
    ) -> list[tuple[int, int, int, bytes]]:
        """Return the next queued calls to send now, in the form of `CallBatch`. Calls that are too large end."""
        calls: list[tuple[int, int, int, bytes]] = []
        too_large: list[OpenCall] = []
        size = taken = 0
        sent = self.sent
        for open_call in self.queued[: min(CALLS_PER_BATCH_MAX, sent_max - len(sent))]:
            body = open_call.call.body
            if len(body) > body_bytes_max:
                too_large.append(open_call)
                taken += 1
                continue
            if calls and size + len(body) > BATCH_BYTES_MAX:
                break
            taken += 1
            size += len(body)
            self._last_id = call_id = self._last_id + 1
            open_call.sent = True
            open_call.token = token
            sent[call_id] = open_call
            timeout_ms = max(1, int(min(open_call.until - now, TIMEOUT_S_MAX) * 1000))
            calls.append((call_id, open_call.call.method, timeout_ms, body))
        del self.queued[:taken]
        self._sent_bytes += size
        for open_call in too_large:
            # The server would answer the same, or drop the frame because of its size.
            code = ErrorCode.REQUEST_TOO_LARGE
            open_call.done(None, error_of(code, WIRE_ERRORS[code].text))
        return calls

    # --- answers -----------------------------------------------------------------------------------

    def add_piece(self, call_id: int, piece: bytes) -> None:
        """Keep a part of a large response."""
        if call_id in self.sent:
            self.pieces.setdefault(call_id, []).append(piece)

    def pop_sent(self, call_id: int) -> OpenCall | None:
        """Return a call that the server has answered or refused, or None if it has ended."""
        open_call = self.sent.pop(call_id, None)
        if self.pieces:
            self.pieces.pop(call_id, None)
        if open_call is not None:
            self._sent_bytes -= len(open_call.call.body)
        return open_call

    def retry_or_end(self, open_call: OpenCall, error: ActdError, now: float) -> None:
        """Send a call again after `RETRY_DELAY_S` if its error allows that; otherwise end it."""
        error.outcome_unknown = error.outcome_unknown and not open_call.call.repeatable
        again = error.retryable and not error.outcome_unknown and not isinstance(error, RequestRefused)
        if again and now + RETRY_DELAY_S < open_call.until:
            open_call.sent = False
            self._repeats_ordered |= open_call.call.is_ordered
            self._delayed.append((now + RETRY_DELAY_S, open_call))
        else:
            open_call.done(None, error)

    def retry_with_new_token(self, open_call: OpenCall) -> None:
        """Send a call again that was refused because of its token: the server checks that first."""
        open_call.logins += 1
        self._requeue([open_call])

    def retry_unstarted(self, call_ids: Iterable[int]) -> None:
        """Send calls again that the server reports as not started."""
        self._requeue([open_call for call_id in call_ids if (open_call := self.pop_sent(call_id)) is not None])

    def retry_unanswered(self, call_ids: Iterable[int] | None = None) -> None:
        """Send the repeatable calls again that the server will not answer. End the others with an unknown outcome."""
        call_ids = list(self.sent) if call_ids is None else call_ids
        lost = [open_call for call_id in call_ids if (open_call := self.pop_sent(call_id)) is not None]
        for open_call in lost:
            if not open_call.call.repeatable:
                text = "the connection was lost before an answer came"
                open_call.done(None, Unavailable(text, retryable=True, outcome_unknown=True))
        self._requeue([open_call for open_call in lost if open_call.call.repeatable])

    def _requeue(self, again: list[OpenCall]) -> None:
        """Queue calls again, in the order of submission."""
        for open_call in again:
            open_call.sent = False
            self._repeats_ordered |= open_call.call.is_ordered
            insort(self.queued, open_call, key=lambda each: each.number)

    def fail_all(self, make_error: Callable[[bool], ActdError]) -> None:
        """End every call with its own error, which says whether the outcome is unknown."""
        everything = self._all()
        self.sent, self.queued, self._delayed = {}, [], []
        self.pieces = {}
        self._sent_bytes = 0
        for open_call in everything:
            open_call.done(None, make_error(open_call.sent and not open_call.call.repeatable))

    # --- time --------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """The latest time for the next call of `tick`."""
        return min([self._next_timeout, *(retry_at for retry_at, _ in self._delayed)])

    def tick(self, now: float, describe_endpoints: Callable[[], str]) -> None:
        """Queue delayed calls, and end calls that timed out; their error text describes the endpoints."""
        if self._delayed:
            self.queued += [open_call for retry_at, open_call in self._delayed if retry_at <= now]
            self._delayed = [(retry_at, open_call) for retry_at, open_call in self._delayed if retry_at > now]
        if now < self._next_timeout:
            return
        endpoints = describe_endpoints()
        for call_id in [call_id for call_id, open_call in self.sent.items() if open_call.until <= now]:
            open_call = self.pop_sent(call_id)
            assert open_call is not None, "the call id comes from this dict"
            _time_out(open_call, endpoints)
        late = [open_call for open_call in self._all() if open_call.until <= now]
        self.queued = [open_call for open_call in self.queued if open_call.until > now]
        self._delayed = [(retry_at, open_call) for retry_at, open_call in self._delayed if open_call.until > now]
        for open_call in late:
            _time_out(open_call, endpoints)
        self._next_timeout = min((open_call.until for open_call in self._all()), default=float("inf"))


def _time_out(open_call: OpenCall, endpoints: str) -> None:
    unknown = open_call.sent and not open_call.call.repeatable
    text = f"call timed out{'' if open_call.sent else ', no endpoint accepted it'} ({endpoints})"
    open_call.done(None, CallTimedOut(text, retryable=True, outcome_unknown=unknown))


class StreamHandler(Protocol):
    """The owner of a stream."""

    method: int
    """The number of the streaming RPC."""
    requires_leader: bool
    """Whether the server ends the stream when its member has had no leader for some time."""

    def opening(self) -> tuple[bytes, ...]:
        """Return the messages that open the stream, or resume it."""
        ...

    def on_messages(self, messages: Sequence[bytes]) -> None:
        """Process messages of the server."""
        ...

    def on_end(self, error: ActdError | None) -> bool:
        """Process the end of the stream or of the connection. Return whether to open it again."""
        ...


class _Stream:
    """The state of one handler's stream."""

    __slots__ = ("call_id", "epoch", "handler", "open_at", "refusals", "reported", "taken", "token")

    def __init__(self, handler: StreamHandler) -> None:
        self.handler = handler
        self.open_at = 0.0
        """Earliest time to open it."""
        self.call_id = 0
        """0: it is not open."""
        self.epoch = 0
        """How often it was opened."""
        self.refusals = 0
        """How often it was refused because of the token since the last message."""
        self.token = ""
        """The one with which it was opened."""
        self.taken = 0
        self.reported = 0


class StreamingCalls:
    """All streams of a session."""

    def __init__(self, send: Callable[[ClientMessage], None]) -> None:
        """`send` sends a message to the endpoint in use."""
        self._send = send
        self._streams: dict[int, _Stream] = {}
        """By the identity of their handlers."""
        self._open: dict[int, _Stream] = {}

    def __len__(self) -> int:
        return len(self._streams)

    def add(self, handler: StreamHandler) -> None:
        """Open a stream for `handler` as soon as there is a connection."""
        self._streams[id(handler)] = _Stream(handler)

    def remove(self, handler: StreamHandler) -> None:
        """Cancel the stream of `handler` and call the handler no more."""
        stream = self._streams.pop(id(handler), None)
        if stream is not None and stream.call_id:
            del self._open[stream.call_id]
            self._send(CancelCalls(call_ids=(stream.call_id,)))

    def epoch(self, handler: StreamHandler) -> int:
        """Return how often the stream of `handler` was opened, as an argument for `report_consumed`."""
        stream = self._streams.get(id(handler))
        return stream.epoch if stream is not None else 0

    def report_consumed(self, handler: StreamHandler, size: int, epoch: int) -> None:
        """Record that `handler` has consumed `size` bytes of messages from the `epoch`th opening of its stream."""
        stream = self._streams.get(id(handler))
        if stream is None or not stream.call_id or stream.epoch != epoch:
            return
        stream.taken += size
        if stream.taken - stream.reported >= STREAM_TAKEN_STEP_BYTES // 2:
            stream.reported = stream.taken
            self._send(StreamTaken(call_id=stream.call_id, bytes_taken=stream.taken))

    def _waiting(self) -> list[_Stream]:
        """Return the streams that are not open. Each call asks, so thousands of open ones must cost nothing."""
        if len(self._open) == len(self._streams):
            return []
        return [stream for stream in self._streams.values() if not stream.call_id]

    def open_waiting(self, token: str, now: float, next_id: Callable[[], int]) -> None:
        """Open the streams that are due."""
        for stream in self._waiting():
            if stream.open_at > now:
                continue
            stream.call_id, stream.token = next_id(), token
            stream.epoch += 1
            stream.taken = stream.reported = 0
            self._open[stream.call_id] = stream
            handler = stream.handler
            self._send(
                OpenStream(
                    call_id=stream.call_id,
                    method=handler.method,
                    require_leader=handler.requires_leader,
                    messages=handler.opening(),
                )
            )

    def due(self) -> float:
        """Return when the next stream is due to be opened, or infinity."""
        return min((stream.open_at for stream in self._waiting()), default=float("inf"))

    def on_messages(self, call_id: int, messages: Sequence[bytes]) -> None:
        """Pass messages to the handler of the stream."""
        stream = self._open.get(call_id)
        if stream is not None:
            stream.refusals = 0
            stream.handler.on_messages(messages)

    def count_refusal(self, call_id: int) -> int:
        """Count a refusal because of the token. Return the number since the last message."""
        stream = self._open.get(call_id)
        if stream is None:
            return 0
        stream.refusals += 1
        return stream.refusals

    def on_end(self, call_id: int, error: ActdError | None, reopen_at: float) -> None:
        """Process the end of a stream. It is reopened at `reopen_at` if its handler asks for that."""
        stream = self._open.pop(call_id, None)
        if stream is None:
            return
        stream.call_id = 0
        stream.open_at = reopen_at
        if not stream.handler.on_end(error):
            self._streams.pop(id(stream.handler), None)

    def method_of(self, call_id: int) -> int:
        """Return the method of an open stream, or 0."""
        stream = self._open.get(call_id)
        return stream.handler.method if stream is not None else 0

    def token_of(self, call_id: int) -> str | None:
        """Return the token of an open stream."""
        stream = self._open.get(call_id)
        return stream.token if stream is not None else None

    def reopen_later(self, call_id: int, reopen_at: float) -> None:
        """Close a stream without telling its handler, and reopen it at `reopen_at`."""
        stream = self._open.pop(call_id, None)
        if stream is not None:
            stream.call_id = 0
            stream.open_at = reopen_at
            self._send(CancelCalls(call_ids=(call_id,)))

    def lost(self, call_ids: Iterable[int] | None = None) -> None:
        """End these streams, or all, because the connection is lost. Their handlers decide whether to reopen them."""
        for call_id in list(self._open if call_ids is None else call_ids):
            self.on_end(call_id, Unavailable("the connection was lost", retryable=True), 0.0)

    def fail_all(self, make_error: Callable[[], ActdError]) -> None:
        """End all streams with an error, and cancel the open ones."""
        for call_id in self._open:
            self._send(CancelCalls(call_ids=(call_id,)))
        streams, self._streams, self._open = self._streams, {}, {}
        for stream in streams.values():
            stream.handler.on_end(make_error())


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
        self._outbox: list[ClientMessage] = []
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

    def close(self) -> list[ClientMessage]:
        """End all calls and streams with `ClientClosed`. Return the last messages to send.

        They cancel the streams, because ZeroMQ does not tell the server that a client has disconnected.
        """
        self.closed = True
        self.calls.fail_all(lambda unknown: ClientClosed("the client was closed", outcome_unknown=unknown))
        self.streams.fail_all(lambda: ClientClosed("the client was closed"))
        messages, self._outbox = self._outbox, []
        return messages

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
        if self.hello is None and self.endpoints.are_misspelled:
            self.calls.fail_all(lambda unknown: Unavailable(self.endpoints.describe(), outcome_unknown=unknown))
            self.streams.fail_all(lambda: Unavailable(self.endpoints.describe()))
            self.endpoints.diagnoses = {each: str(text) for each, text in self.endpoints.diagnoses.items()}  # ask anew
        if not self.needs_endpoint:
            return
        if self.state is ConnectionState.HELLO_SENT:
            if now >= self._hello_deadline:
                self._on_silence(now)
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
        self._outbox = []
        self._send_hello(now)
        self._hello_deadline = now + self.endpoints.connect_timeout_s

    def _on_silence(self, now: float) -> None:
        if len(self.endpoints.known) == 1 and self.calls.has_sent_write:
            self._send_hello(now)  # a new connection to the same server could only lose the answer
        else:
            self.endpoints.failed("no answer")
            self._switch_endpoint(now)

    def on_broken(self, call_id: int, is_started: bool, reason: str, now: float) -> None:
        """The connection of a call, of a stream or (0) of a hello has failed. Only gRPC reports this.

        Others may still be answered, because a server that stops refuses new calls first.
        """
        is_open = not call_id or call_id in self.calls.sent or self.streams.method_of(call_id)
        if self.state is ConnectionState.DISCONNECTED or not is_open:
            return
        if self.state is not ConnectionState.DRAINING or not self.endpoints.has_failed:  # once, not for each stream
            self.endpoints.failed(f"the connection failed ({reason})")
        self.streams.lost((call_id,))
        (self.calls.retry_unanswered if is_started else self.calls.retry_unstarted)((call_id,))
        self._reconnect_at = now + self.endpoints.pause_s
        if self.hello is None:
            self._switch_endpoint(now)
        elif self.state is not ConnectionState.DRAINING:
            self.state = ConnectionState.DRAINING
            self._drain_until = now + DRAIN_TIMEOUT_S

    def _send_hello(self, now: float) -> None:
        self.state = ConnectionState.HELLO_SENT
        self._hello_deadline = now + HELLO_TIMEOUT_S
        cluster = ClusterId(self._cluster or self.endpoints.expected_cluster)
        self._queue_message(ClientHello(protocol_version=CLIENT_PROTOCOL_VERSION, client=self._name, cluster=cluster))

    def _queue_message(self, message: ClientMessage) -> None:
        self._outbox.append(message)

    def _switch_endpoint(self, now: float, pause_s: float = 0.0) -> None:
        """Switch to the next endpoint."""
        self.endpoints.switch()
        self.state = ConnectionState.DISCONNECTED
        self._reconnect_at = max(self._reconnect_at, now + pause_s)
        self._outbox = []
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

    def take_messages(self, now: float) -> list[ClientMessage]:
        """Return the messages to send now."""
        if self.login.can_log_in and self.state is ConnectionState.READY:
            self._continue_login(now)
        if self.state is ConnectionState.READY and self.login.ready:
            if self.calls.queued and (not is_zmq(self.endpoint) or self.calls.restore_order()):
                self._send_calls(now)
            self.streams.open_waiting(self.login.token, now, self.calls.new_id)
        messages, self._outbox = self._outbox, []
        return messages

    def _send_calls(self, now: float) -> None:
        assert self.hello is not None, "the server has answered a hello"
        sent_max = min(OPEN_CALLS_SENT_MAX, self.hello.max_open_calls)
        body_bytes_max = self.hello.max_request_bytes
        if is_zmq(self.endpoint):
            body_bytes_max = min(body_bytes_max, BATCH_BYTES_MAX)
        while self.calls.can_send(sent_max):
            if not self.calls.sent:
                self._last_received_at = now
            batch = self.calls.take_batch(now, sent_max=sent_max, body_bytes_max=body_bytes_max, token=self.login.token)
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
        elif login.ready and login.token != login.sent_token:
            login.sent_token = login.token
            self._queue_message(UseToken(token=login.token))

    def _on_login(self, token: str | None, error: ActdError | None) -> None:
        error = self.login.on_login_reply(token, error, self._last_received_at)
        if error is not None:
            code, text = error.code, str(error)
            self.calls.fail_all(lambda unknown: error_of(code, text, outcome_unknown=unknown))
            self.streams.fail_all(lambda: error_of(code, text))

    # --- received messages -------------------------------------------------------------------------

    def received(self, frame: bytes, now: float) -> None:
        """Process one frame of ZeroMQ."""
        try:
            message = codec.decode(frame, REPLY_KINDS)
        except PeerFault as error:
            if self.state is not ConnectionState.DISCONNECTED:
                self._on_endpoint_refused(ProtocolFault, f"it sent an invalid message: {error}", now)
        else:
            self.on_message(message, len(frame), now)

    def on_message(self, message: Message, frame_bytes: int, now: float) -> None:
        """Process one message from the server. `frame_bytes` count for the flow control of ZeroMQ."""
        if self.state is ConnectionState.DISCONNECTED:
            return  # from an endpoint that is no longer in use
        self._last_received_at = now
        if self.state is ConnectionState.HELLO_SENT:
            self._hello_deadline = now + HELLO_TIMEOUT_S
        if isinstance(message, ReplyBatch):
            self._on_replies(message, frame_bytes, now)
        elif isinstance(message, ReplyPiece):
            self.calls.add_piece(message.call_id, message.piece)
            self._count_bytes_taken(frame_bytes)
        elif isinstance(message, ClientHelloReply):
            self._on_hello_reply(message, now)
        elif isinstance(message, ClientRefused):
            self._on_refused(message, now)
        elif isinstance(message, StreamMessages):
            self.endpoints.served_at = now
            if self.login.can_log_in and self._is_refused_for_token(message):
                self.login.discard_token(self.streams.token_of(message.call_id))
                self.streams.reopen_later(message.call_id, now + RETRY_DELAY_S)
            self.streams.on_messages(message.call_id, message.messages)
            self._count_bytes_taken(frame_bytes)
        elif isinstance(message, StreamEnded):
            self._on_stream_ended(message, frame_bytes, now)

    def _is_refused_for_token(self, message: StreamMessages) -> bool:
        code = _watch_refusal(self.streams.method_of(message.call_id), message.messages)
        if code == ErrorCode.PERMISSION_DENIED and not is_zmq(self.endpoint):
            return self.streams.count_refusal(message.call_id) == 1  # what etcd 3.4 says about an expired token
        return code in TOKEN_ERRORS

    def _on_stream_ended(self, message: StreamEnded, frame_bytes: int, now: float) -> None:
        self._count_bytes_taken(frame_bytes)
        error = error_of(message.code, message.text) if message.code else None
        if error is not None and message.code in TOKEN_ERRORS and self.login.can_log_in:
            self.login.discard_token(self.streams.token_of(message.call_id))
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
            self.login.sent_token = ""
        self.hello = hello
        is_alone = is_zmq(self.endpoint) and len(hello.endpoints) == 1  # it names itself, maybe by another address
        self.endpoints.accepted(hello.cluster, () if is_alone else hello.endpoints)
        if self.state is ConnectionState.HELLO_SENT:
            self.state = ConnectionState.READY
            # The server may wait for this report before it sends more.
            self._report_bytes_taken()

    def _on_refused(self, refused: ClientRefused, now: float) -> None:
        self.streams.lost(refused.call_ids)
        self.calls.retry_unstarted(refused.call_ids)
        if refused.code == "hello_first":
            if self.state is not ConnectionState.HELLO_SENT:
                self._send_hello(now)
        elif refused.code == "stopping":
            if self.state is ConnectionState.HELLO_SENT:
                self._switch_endpoint(now, RECONNECT_PAUSE_S)
            else:
                self._drain(now)
        elif refused.code == "too_many_clients":
            self._on_endpoint_refused(Unavailable, refused.reason, now)
        else:
            self._on_endpoint_refused(ProtocolFault, refused.reason, now)

    def _on_endpoint_refused(self, kind: type[ActdError], reason: str, now: float) -> None:
        """Switch to the next endpoint. If all endpoints have refused this client, end all calls with a `kind`."""
        if self.endpoints.refused(reason):
            text, retryable = f"every endpoint refuses this client ({self.endpoints.describe()})", kind is Unavailable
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
                if open_call.call.then is not None:
                    self.calls.add(open_call.call.then(body), open_call.until, open_call.done)
                    return
                result = open_call.call.read(body)
            except ValueError as fault:
                # The response code is OK: a write took effect.
                unknown = not open_call.call.repeatable
                open_call.done(None, ProtocolFault(f"unreadable response: {fault}", outcome_unknown=unknown))
                return
            except ActdError as refusal:  # the answer says that there is no result
                open_call.done(None, refusal)
                return
            open_call.done(result, None)
            return
        if code in TOKEN_ERRORS and self.login.can_log_in and open_call.logins < LOGINS_PER_CALL_MAX:
            self.login.discard_token(open_call.token)
            self.calls.retry_with_new_token(open_call)
            return
        if self.endpoints.should_leave_after(code, now):
            self._drain(now)
        text = body.decode(errors="replace")
        if code == ErrorCode.PERMISSION_DENIED:
            text += f" for {self.login.title}: {describe(open_call.call.method, open_call.call.body)}"
        self.calls.retry_or_end(open_call, error_of(code, text), now)
