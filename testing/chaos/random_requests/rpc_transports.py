"""Three transports for any RPC: gRPC through grpcio, the JSON gateway, and ZeroMQ through package actd.

Each one converts its errors to `CallResult`.
Invariant: `send` returns within about its time limit and raises no exception, whatever the server does.
"""

import contextlib
import http.client
import json
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol, cast

import grpc
from google.protobuf import json_format
from google.protobuf.message import Message

from actd import Client
from actd._session import Session
from actd.calls import Call
from actd.errors import ActdError
from protocol.errors import WIRE_ERRORS, ErrorCode, GrpcCode
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.random_requests.requests_to_all_rpcs import FORGED, NO_MEMBER, Step
from testing.chaos.random_requests.rpc_list import RPCS, Rpc

MESSAGES_MAX: Final = 1_000
"""Limit for the responses of a stream."""
SHOWN_CHARS_MAX: Final = 400
NO_ANSWER: Final = "NO_ANSWER"
"""The status if the connection failed before a response."""

TOKEN_REFUSED: Final = frozenset(
    WIRE_ERRORS[code].text for code in (ErrorCode.INVALID_AUTH_TOKEN, ErrorCode.USER_EMPTY, ErrorCode.AUTH_OLD_REVISION)
)


class CallResult(NamedTuple):
    """The end of a call: the name of the gRPC status, the error text, and the responses before the end."""

    status: str
    text: str
    responses: tuple[Message, ...] = ()


class RawTransport(Protocol):
    """A connection to one server over one protocol."""

    def send(self, method: Rpc, messages: Sequence[Message], token: str, timeout_s: float) -> CallResult:
        """Make a call and return its result; a stream that is still open after `timeout_s` counts as successful."""
        ...

    def close(self) -> None: ...


class RawGrpcTransport:
    """gRPC through grpcio."""

    def __init__(self, address: str) -> None:
        options = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
        self._channel = grpc.insecure_channel(address, [*options, ("grpc.use_local_subchannel_pool", 1)])

    def send(self, method: Rpc, messages: Sequence[Message], token: str, timeout_s: float) -> CallResult:
        make = self._channel.stream_stream if method.is_stream else self._channel.stream_unary
        call: Any = make(method.path, method.request.SerializeToString, method.response.FromString)
        responses: list[Message] = []
        metadata = [("token", token)] if token else []
        try:
            if not method.is_stream:
                return CallResult("OK", "", (call(iter(messages), timeout=timeout_s, metadata=metadata),))
            for response in call(iter(messages), timeout=timeout_s, metadata=metadata):
                responses.append(response)
                if len(responses) == MESSAGES_MAX:
                    break
        except grpc.RpcError as error:
            failure = cast("grpc.Call", error)
            if not (method.is_stream and failure.code() is grpc.StatusCode.DEADLINE_EXCEEDED):
                return CallResult(failure.code().name, str(failure.details()), tuple(responses))
        return CallResult("OK", "", tuple(responses))

    def close(self) -> None:
        self._channel.close()


class RawJsonTransport:
    """The JSON gateway over HTTP/1.1, with a connection for each call and protobuf's own JSON format."""

    def __init__(self, address: str) -> None:
        self._address = address

    def send(self, method: Rpc, messages: Sequence[Message], token: str, timeout_s: float) -> CallResult:
        connection = http.client.HTTPConnection(self._address, timeout=timeout_s)
        headers = {"Content-Type": "application/json"} | ({"Authorization": token} if token else {})
        lines: list[bytes] = []
        try:
            connection.request("POST", method.json_path, "".join(map(json_of, messages)), headers)
            response = connection.getresponse()
            with contextlib.suppress(TimeoutError):
                while len(lines) < MESSAGES_MAX and (line := response.readline()):
                    lines.append(line)
        except (OSError, http.client.HTTPException) as error:
            return CallResult(NO_ANSWER, f"{type(error).__name__}: {error}")
        finally:
            connection.close()
        try:
            return _answer_of_json(method, [json.loads(line) for line in lines if line.strip()])
        except (ValueError, json_format.ParseError) as error:
            return CallResult(NO_ANSWER, f"{type(error).__name__}: {error}: {lines[-1][-200:]!r}")

    def close(self) -> None:
        """See `RawTransport.close`."""


def json_of(message: Message) -> str:
    return json.dumps(json_format.MessageToDict(message, preserving_proto_field_name=True))


def command(step: Step) -> str:
    """Return a step as a command line; a long body is truncated."""
    body = "".join(map(json_of, step.messages))
    shown = body if len(body) < SHOWN_CHARS_MAX else body[:SHOWN_CHARS_MAX] + f"… ({len(body)} characters)"
    return f"curl HOST{step.rpc.json_path or step.rpc.path} -d '{shown}'  # as {step.user or 'nobody'}"


def _answer_of_json(method: Rpc, values: list[dict[str, Any]]) -> CallResult:
    responses: list[Message] = []
    for value in values:
        fault = value if "code" in value else value.get("error")
        if fault is not None:
            code = GrpcCode(
                fault["code"] if "code" in fault else fault["grpc_code"]
            )  # etcd 3.4 uses `grpc_code` in streams
            return CallResult(code.name, fault["message"], tuple(responses))
        said = value.get("result", value)
        responses.append(json_format.ParseDict(said, method.response(), ignore_unknown_fields=True))
    return CallResult("OK", "", tuple(responses))


class RawZmqTransport:
    """ZeroMQ through package actd, which authenticates with the user's password and needs no token."""

    def __init__(self, address: str, user: str) -> None:
        self._client = Client(address, name="random requests", user=user, password=user)

    def send(self, method: Rpc, messages: Sequence[Message], token: str, timeout_s: float) -> CallResult:
        del token
        if method.is_stream and method.request is not rpc.LeaseKeepAliveRequest:
            return self._send_to_stream(method, messages, timeout_s)
        number = 11 if method.is_stream else method.zmq_number
        calls = [Call(number, message.SerializeToString(), method.response.FromString, False) for message in messages]
        responses: list[Message] = []
        try:
            futures = [self._client.submit(call, timeout_s) for call in calls]
            responses.extend(future.result() for future in futures)
        except ActdError as error:
            return _answer_of_error(error, responses)
        return CallResult("OK", "", tuple(responses))

    def _send_to_stream(self, method: Rpc, messages: Sequence[Message], timeout_s: float) -> CallResult:
        stream = _Stream(method, messages)
        driver = self._client._driver
        driver.open()
        driver.run_soon(stream.open)
        stream.ended.wait(timeout_s)
        driver.run_soon(lambda session: session.streams.remove(stream))
        responses = [method.response.FromString(body) for body in list(stream.bodies)]
        return (
            CallResult("OK", "", tuple(responses))
            if stream.error is None
            else _answer_of_error(stream.error, responses)
        )

    def close(self) -> None:
        self._client.close()


class _Stream:
    """A stream that does not reconnect; see `actd._session.StreamHandler`."""

    requires_leader = True

    def __init__(self, method: Rpc, messages: Sequence[Message]) -> None:
        self.method = method.zmq_number
        self.bodies: list[bytes] = []
        self.error: ActdError | None = None
        self.ended = threading.Event()
        self._messages = tuple(message.SerializeToString() for message in messages)
        self._took: Callable[[int], None] = lambda _size: None

    def open(self, session: Session) -> None:
        """Open the stream. This and the methods below run on the client's thread."""
        session.streams.add(self)
        self._took = lambda size: session.streams.report_consumed(self, size, 1)

    def opening(self) -> tuple[bytes, ...]:
        return self._messages

    def on_messages(self, messages: Sequence[bytes]) -> None:
        self.bodies += messages
        self._took(sum(map(len, messages)))
        if len(self.bodies) >= MESSAGES_MAX:
            self.ended.set()

    def on_end(self, error: ActdError | None) -> bool:
        self.error = error
        self.ended.set()
        return False


def _answer_of_error(error: ActdError, responses: Sequence[Message]) -> CallResult:
    known = WIRE_ERRORS.get(ErrorCode(error.code)) if error.code else None
    status = known.grpc_code.name if known is not None else NO_ANSWER
    return CallResult(status, str(error), tuple(responses))


class Endpoint:
    """All transports to one server for all users; each is opened at its first use.

    Args:
        zmq: address of the ZeroMQ port; if it is "", gRPC is used instead.
    """

    def __init__(self, address: str, zmq: str = "") -> None:
        self._address = address
        self._zmq = zmq
        self._open: dict[tuple[str, str], RawTransport] = {}
        self._tokens: dict[str, str] = {}

    def connect(self, name: str, user: str) -> RawTransport:
        """Return the transport called `name` for a user. Call this first if several threads will share it."""
        key = (name, user if name == "zmq" else "")
        if key not in self._open:
            makers: dict[str, Callable[[], RawTransport]] = {
                "grpc": lambda: RawGrpcTransport(self._address),
                "json": lambda: RawJsonTransport(self._address),
                "zmq": lambda: RawZmqTransport(self._zmq, user),
            }
            self._open[key] = makers[name]()
        return self._open[key]

    def token(self, user: str, timeout_s: float) -> str:
        """Return the user's token; "" if the user has none, authentication is disabled, or the login failed."""
        if user in (NO_MEMBER, FORGED):
            return "forged.1" if user else ""
        if user not in self._tokens:
            method = RPCS["etcdserverpb.Auth/Authenticate"]
            request = rpc.AuthenticateRequest(name=user, password=user)
            answer = self.connect("grpc", "").send(method, (request,), "", timeout_s)
            self._tokens[user] = "".join(getattr(response, "token", "") for response in answer.responses)
        return self._tokens[user]

    def send(self, step: Step, timeout_s: float) -> CallResult:
        """Make the call of a step as its user; after a refused token, authenticate and retry once."""
        transport_name = step.transport
        if transport_name == "zmq" and (not self._zmq or step.user == FORGED):
            transport_name = "grpc"
        transport = self.connect(transport_name, step.user)
        token = "" if transport_name == "zmq" else self.token(step.user, timeout_s)
        answer = transport.send(step.rpc, step.messages, token, timeout_s)
        if answer.text in TOKEN_REFUSED and self._tokens.pop(step.user, None) is not None:
            answer = transport.send(step.rpc, step.messages, self.token(step.user, timeout_s), timeout_s)
        return answer

    def close(self) -> None:
        for transport in self._open.values():
            transport.close()
