"""Transports for the workloads: gRPC through grpcio, which is not our code, and ZeroMQ through package actd.

A transport also decides whether a failed call may have taken effect.
Invariant: the outcome is `failed` only if the call can no longer take effect; in any doubt it is `unknown`.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, cast

import grpc
from google.protobuf.message import Message

from actd import Client
from actd.calls import Call
from actd.errors import ActdError, ClientClosed
from actors.gateway.services.lease import KEEP_ALIVE
from protocol.errors import WIRE_ERRORS
from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.requests import KINDS, kind_of
from testing.chaos.clients.watch_streams import GrpcWatch, WatchStream, ZmqWatch
from testing.chaos.verdict.call_records import Outcome

CALL_TIMEOUT_S: Final = 2.0
_UNKNOWN_BY_TEXT: Final = {error.text: error.outcome_unknown for error in WIRE_ERRORS.values()}
_NOT_CONNECTED_TEXT: Final = "failed to connect to all addresses"
"""Text of grpcio's error if it had no connection and therefore did not send the call."""
_REJECTED_CODES: Final = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.OUT_OF_RANGE,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.UNIMPLEMENTED,
    }
)
"""Status codes of requests that the server rejected without any effect."""


class CallFailed(Exception):
    """A call failed; `outcome` says whether it may have taken effect."""

    def __init__(self, outcome: Outcome, text: str) -> None:
        super().__init__(text)
        self.outcome = outcome


class Transport(Protocol):
    """A blocking client of one protocol."""

    name: str

    def call(self, request: Message, timeout_s: float = CALL_TIMEOUT_S) -> Message:
        """Return the response.

        Raises:
            CallFailed: the call failed or timed out.
        """
        ...

    def watch(self, request: rpc.WatchCreateRequest) -> WatchStream:
        """Create a watch.

        Raises:
            CallFailed: no node created it in time.
        """
        ...

    def close(self) -> None: ...


class GrpcTransport:
    """A grpcio client that uses one node at a time, and the next one after the node has failed."""

    name = "grpc"

    def __init__(self, endpoints: Sequence[str]) -> None:
        self._endpoints = list(endpoints)
        self._position = 0
        self._channel: grpc.Channel | None = None
        self._methods: dict[str, Callable[..., Any]] = {}
        self._watched = False

    def call(self, request: Message, timeout_s: float = CALL_TIMEOUT_S) -> Message:
        try:
            return cast("Message", self._method(kind_of(request))(request, timeout=timeout_s))
        except grpc.RpcError as error:
            failure = cast("grpc.Call", error)
            text = str(failure.details())
            if failure.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                self._use_next_endpoint()
            raise CallFailed(_outcome(failure.code(), text), f"{failure.code().name}: {text}") from error

    def watch(self, request: rpc.WatchCreateRequest) -> WatchStream:
        """See `Transport.watch`. A node that does not serve ends the stream instead of raising an error here."""
        if self._watched:
            # The previous stream has ended, possibly because its node stopped.
            self._use_next_endpoint()
        self._watched = True
        return GrpcWatch(self._endpoints[self._position], request)

    def _method(self, kind: str) -> Callable[..., Any]:
        method = self._methods.get(kind)
        if method is None:
            if self._channel is None:
                options = [
                    ("grpc.enable_retries", 0),
                    ("grpc.use_local_subchannel_pool", 1),
                    ("grpc.initial_reconnect_backoff_ms", 100),
                    ("grpc.max_reconnect_backoff_ms", 1000),
                ]
                self._channel = grpc.insecure_channel(self._endpoints[self._position], options=options)
            rpc_method = KINDS[kind]
            forms: dict[str, Callable[..., Any]] = {
                "request_serializer": lambda each: each.SerializeToString(),
                "response_deserializer": rpc_method.response.FromString,
            }
            if rpc_method.is_stream:
                method = _unary_from_stream(self._channel.stream_stream(rpc_method.path, **forms))
            else:
                method = self._channel.unary_unary(rpc_method.path, **forms)
            self._methods[kind] = method
        return method

    def _use_next_endpoint(self) -> None:
        if len(self._endpoints) > 1:
            self.close()
            self._position = (self._position + 1) % len(self._endpoints)

    def close(self) -> None:
        self._methods = {}
        if self._channel is not None:
            self._channel.close()
            self._channel = None


def _unary_from_stream(stream: Callable[..., Any]) -> Callable[..., Any]:
    """Return a unary call that uses a bidirectional stream: one request, one response."""

    def call(request: Message, timeout: float) -> Message:
        for answer in stream(iter((request,)), timeout=timeout):
            return cast("Message", answer)
        raise CallFailed("unknown", "the stream ended without a response")

    return call


def _outcome(code: grpc.StatusCode, text: str) -> Outcome:
    """Return whether a failed call may have taken effect."""
    if code in _REJECTED_CODES or text.startswith(_NOT_CONNECTED_TEXT):
        return "failed"
    return "unknown" if _UNKNOWN_BY_TEXT.get(text, True) else "failed"


class ZmqTransport:
    """Package actd's blocking client, which changes the endpoint automatically."""

    name = "zmq"

    def __init__(self, endpoints: Sequence[str], name: str = "chaos") -> None:
        self._client = Client(list(endpoints), name=name)

    def call(self, request: Message, timeout_s: float = CALL_TIMEOUT_S) -> Message:
        kind = kind_of(request)
        reads = kind in ("range", "lease_keep_alive", "lease_time_to_live")
        method = KINDS[kind]
        number = (KEEP_ALIVE.number or 0) if method.is_stream else method.zmq_number
        call = Call(number, request.SerializeToString(), method.response.FromString, reads)
        try:
            return self._client.submit(call, timeout_s).result()
        except ClientClosed as error:
            raise CallFailed("unknown", f"ClientClosed: {error}") from error
        except ActdError as error:
            outcome: Outcome = "unknown" if error.outcome_unknown else "failed"
            raise CallFailed(outcome, f"{type(error).__name__}: {error}") from error

    def watch(self, request: rpc.WatchCreateRequest) -> WatchStream:
        try:
            return ZmqWatch(self._client, request, CALL_TIMEOUT_S)
        except ActdError as error:
            raise CallFailed("failed", f"{type(error).__name__}: {error}") from error

    def close(self) -> None:
        self._client.close()


def call_once(endpoint: str, request: Message, timeout_s: float = 1.0) -> Message | None:
    """Make one call to one node on a new gRPC connection; return None if it fails."""
    transport = GrpcTransport([endpoint])
    with contextlib.closing(transport), contextlib.suppress(CallFailed):
        return transport.call(request, timeout_s)
    return None
