"""The transport for `http://` and `https://`: a session's messages as calls of grpcio.

| the session sends | here it is |
|---|---|
| the first `ClientHello` | MemberList, which names the cluster and its endpoints. An error is an answer too. |
| later ones | a health check |
| `UseToken` | metadata of later calls |
| `OpenStream`, `StreamTaken` | a call whose thread reads only while the user keeps up; watches share one |

It uses grpcio's blocking API for both clients, because `grpc.aio` does not work reliably with several event loops in
one process. Callbacks run on grpcio's threads, and only append to the inbox.
"""

import os
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc

from actd import protobuf
from actd._grpc_watches import SHARED_REQUEST_BYTES_MAX, WINDOW_BYTES, SharedWatches
from actd._methods import GRPC_PATHS, needs_leader
from actd._session import Session
from actd._tls import TlsFiles
from actd.errors import OTHER_CLUSTER, code_of_text
from protocol import rpcs
from protocol.errors import ErrorCode
from protocol.messages.client import (
    CLIENT_PROTOCOL_VERSION,
    CallBatch,
    CancelCalls,
    ClientHello,
    ClientHelloReply,
    ClientMessage,
    ClientRefused,
    EndpointMessage,
    OpenStream,
    ReplyBatch,
    StreamEnded,
    StreamMessages,
    StreamTaken,
    UseToken,
)

OPEN_CALLS_MAX: Final = 500
"""More calls wait in the session. Beyond the server's limit of streams they would delay the hello."""
MESSAGE_BYTES_MAX: Final = 2**31 - 1
"""The limit of protobuf. The server has its own for requests."""
DEADLINE_MARGIN_S: Final = 0.1
"""The session ends a call that is late, with the better text; gRPC's deadline only frees the server."""
_MEMBER_LIST: Final = GRPC_PATHS[8]
_HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
_HEADER: Final = {1: protobuf.IDENTITY[1]}
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.use_local_subchannel_pool", 1),  # otherwise clients share a connection, and its pauses after failures
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),  # a DNS record could make grpcio repeat writes
    ("grpc.http2.bdp_probe", 0),  # it would enlarge the window without a limit
    ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
)
_CODES_OF_STATUS: Final = {
    grpc.StatusCode.UNIMPLEMENTED: ErrorCode.UNIMPLEMENTED,
    grpc.StatusCode.DEADLINE_EXCEEDED: ErrorCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.PERMISSION_DENIED: ErrorCode.PERMISSION_DENIED,
    grpc.StatusCode.INVALID_ARGUMENT: ErrorCode.MALFORMED,
    grpc.StatusCode.FAILED_PRECONDITION: ErrorCode.MALFORMED,
}
"""For texts that are not etcd's. Any other status leaves the outcome unknown."""
_NEVER_SENT_TEXTS: Final = ("failed to connect to all addresses", "errors resolving", "DNS resolution failed")
_RESET_TEXTS: Final = ("Stream removed", "Received RST_STREAM")
"""These two lists are texts of grpcio, which has no status for either case."""
Event = Callable[[Session, float], None]


def _code_of(call: Any) -> int | None:
    """Return the `ErrorCode` of an ended call, or None if its connection has failed."""
    status, text = call.code(), call.details() or ""
    if status is grpc.StatusCode.OK:
        return ErrorCode.OK
    if code := code_of_text(text):
        return None if code == ErrorCode.CANCELED else code
    if status in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED) or text.startswith(_RESET_TEXTS):
        return None
    if status is grpc.StatusCode.RESOURCE_EXHAUSTED and text.startswith("grpc: received message larger than max"):
        return ErrorCode.REQUEST_TOO_LARGE
    return _CODES_OF_STATUS.get(status, ErrorCode.INTERNAL)


def _path(method: int) -> str:
    return GRPC_PATHS.get(method, f"/actd.Unknown/{method}")


def _start_thread(read: Callable[..., None], *arguments: Any) -> None:
    threading.Thread(target=read, args=arguments, name="actd stream", daemon=True).start()


def _credentials(tls: TlsFiles) -> Any:
    files = (tls.ca or ssl.get_default_verify_paths().cafile, tls.key, tls.cert)
    read = {file: Path(file).read_bytes() for file in set(files) if file}  # a common file can be renewed meanwhile
    return grpc.ssl_channel_credentials(*(read[file] if file else None for file in files))


class _Stream:
    """A streaming call, and how much of it the user has consumed."""

    def __init__(self, call: Any) -> None:
        self.call = call
        self.taken = 0
        self.changed = threading.Condition()
        call.add_callback(self.report_taken)

    def report_taken(self, taken: int = 0) -> None:
        with self.changed:
            self.taken = max(self.taken, taken)
            self.changed.notify()

    def wait_for_room(self, received: int) -> None:
        with self.changed:
            self.changed.wait_for(lambda: received - self.taken < WINDOW_BYTES or self.call.done())


class _Connection:
    """One channel, with its calls and streams."""

    def __init__(self, channel: Any, post: Callable[[_Connection, Event], None]) -> None:
        self.channel = channel
        self._post = partial(post, self)
        self._token = ""
        self._cluster = 0
        """The expected one, or 0."""
        self._hello: ClientHelloReply | None = None
        self._streams: dict[int, _Stream] = {}
        self._watch_calls: dict[tuple[str, bool, int], tuple[Any, SharedWatches]] = {}
        """By what a call keeps from its start: the token, and whether it needs a leader. 0, or its only watch."""
        self._calls: set[Any] = set()
        """grpcio cancels a call that nobody refers to."""

    def send(self, message: ClientMessage) -> None:
        if isinstance(message, CallBatch):
            for call_id, method, timeout_ms, body in message.calls:
                # etcd 3.4 refuses a password that comes with an expired token.
                token = "" if method == rpcs.AUTHENTICATE else self._token
                metadata = _metadata(token, needs_leader(method, body))
                timeout_s = timeout_ms / 1000 + DEADLINE_MARGIN_S
                if method == rpcs.LEASE_KEEP_ALIVE:
                    self._keep_alive(call_id, body, metadata, timeout_s)
                else:
                    self._call(_path(method), body, metadata, partial(self._on_reply, call_id, method), timeout_s)
        elif isinstance(message, ClientHello):
            self._cluster = message.cluster
            self._call(_HEALTH_CHECK if self._hello else _MEMBER_LIST, b"", (), self._on_hello_reply)
        elif isinstance(message, UseToken):
            self._token = message.token
            if self._hello and not self._hello.cluster:  # the members are shown to users only
                self._call(_MEMBER_LIST, b"", _metadata(self._token, False), self._on_hello_reply)
        elif isinstance(message, OpenStream):
            self._open_stream(message)
        elif isinstance(message, StreamTaken):
            if stream := self._streams.get(message.call_id):
                stream.report_taken(message.bytes_taken)
            elif any(each.report_taken(message.call_id, message.bytes_taken) for _, each in self._watch_calls.values()):
                self._cancel(message.call_id)
        elif isinstance(message, CancelCalls):
            for call_id in message.call_ids:
                self._cancel(call_id)

    def _cancel(self, call_id: int) -> None:
        if stream := self._streams.get(call_id):
            stream.call.cancel()
        for name, (call, watches) in list(self._watch_calls.items()):
            if watches.remove(call_id):
                del self._watch_calls[name]
                call.cancel()

    def _call(
        self, path: str, body: bytes, metadata: Any, on_done: Callable[[Any], None], timeout_s: float | None = None
    ) -> None:
        call = self.channel.unary_unary(path).future(body, timeout=timeout_s, metadata=metadata)
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)
        call.add_done_callback(on_done)

    def _open_stream(self, message: OpenStream) -> None:
        (request,) = message.messages
        metadata = _metadata(self._token, message.require_leader)
        if message.method != rpcs.WATCH:
            call = self.channel.unary_stream(_path(message.method))(request, metadata=metadata)
            stream = self._streams[message.call_id] = _Stream(call)
            _start_thread(self._read, message.call_id, stream)
            return
        name = (self._token, message.require_leader, message.call_id if len(request) > SHARED_REQUEST_BYTES_MAX else 0)
        if name not in self._watch_calls or not self._watch_calls[name][1].add(message.call_id, request):
            watches = SharedWatches(self._receive)
            watches.add(message.call_id, request)
            call = self.channel.stream_stream(_path(rpcs.WATCH))(watches.requests(), metadata=metadata)
            self._watch_calls[name] = call, watches
            _start_thread(self._read_watches, call, watches)

    def _keep_alive(self, call_id: int, request: bytes, metadata: Any, timeout_s: float) -> None:
        """The requests end after the response, because etcd's proxy answers no more once they have ended."""
        ended = threading.Event()

        def requests() -> Iterator[bytes]:
            yield request
            ended.wait()

        call = self.channel.stream_stream(_path(rpcs.LEASE_KEEP_ALIVE))(
            requests(), timeout=timeout_s, metadata=metadata
        )
        call.add_done_callback(lambda _call: ended.set())
        _start_thread(self._read_first, call_id, call, ended)

    # --- on other threads --------------------------------------------------------------------------

    def _receive(self, message: EndpointMessage) -> None:
        self._post(lambda session, now: session.on_message(message, 0, now))

    def _on_broken(self, call_id: int, call: Any) -> None:
        text = call.details() or ""
        self._post(lambda session, now: session.on_broken(call_id, not text.startswith(_NEVER_SENT_TEXTS), text, now))

    def _is_other_cluster(self, header: dict[str, int]) -> bool:
        found = header.get("cluster_id", 0)
        if not found or self._cluster in (0, found):
            return False
        reason = f"{OTHER_CLUSTER} {found:x}, not {self._cluster:x}"
        self._receive(ClientRefused(code="cluster", reason=reason, call_ids=()))
        return True

    def _on_hello_reply(self, call: Any) -> None:
        code = _code_of(call)
        if code is None or (code == ErrorCode.UNIMPLEMENTED and not self._hello):
            self._on_broken(0, call)
            return
        fields = _decoded(protobuf.IDENTITY, call) if code == ErrorCode.OK else {}
        header = fields.get("header", {})
        if self._is_other_cluster(header):
            return
        if header or not self._hello:
            member = header.get("member_id", 0)
            others = [each for each in fields.get("members", ()) if each.get("id") != member]
            self._hello = ClientHelloReply.make(
                protocol_version=CLIENT_PROTOCOL_VERSION,
                cluster=header.get("cluster_id", 0),
                member=member,
                name="",
                session=0,
                endpoints=[url for each in others if not each.get("is_learner") for url in each.get("client_urls", ())],
                max_open_calls=OPEN_CALLS_MAX,
                max_request_bytes=MESSAGE_BYTES_MAX,
                max_unread_bytes=WINDOW_BYTES,
            )
        self._receive(self._hello)

    def _on_reply(self, call_id: int, method: int, call: Any) -> None:
        code = _code_of(call)
        if code is None:
            self._on_broken(call_id, call)
        elif code:
            self._receive(ReplyBatch.make(replies=((call_id, code, (call.details() or "").encode()),)))
        elif method != rpcs.AUTHENTICATE or not self._is_other_cluster(_decoded(_HEADER, call).get("header", {})):
            self._receive(ReplyBatch.make(replies=((call_id, code, call.result() or b""),)))

    def _read_first(self, call_id: int, call: Any, ended: threading.Event) -> None:
        with suppress(grpc.RpcError, ValueError):
            for body in call:
                self._receive(ReplyBatch.make(replies=((call_id, ErrorCode.OK, body),)))
                ended.set()
        call.cancel()
        if call.code() is not grpc.StatusCode.OK:  # the session ignores this if it has the response
            self._on_reply(call_id, rpcs.LEASE_KEEP_ALIVE, call)

    def _read(self, call_id: int, stream: _Stream) -> None:
        received = 0
        with suppress(grpc.RpcError, ValueError):  # the second: the channel is closed
            for body in stream.call:
                self._receive(StreamMessages.make(call_id=call_id, messages=(body,)))
                received += len(body)
                stream.wait_for_room(received)
        stream.call.cancel()
        del self._streams[call_id]
        self._on_stream_end(call_id, stream.call)

    def _read_watches(self, call: Any, watches: SharedWatches) -> None:
        with suppress(grpc.RpcError, ValueError):
            for body in call:
                watches.on_response(body)
        call.cancel()
        for call_id in watches.end():
            self._on_stream_end(call_id, call)

    def _on_stream_end(self, call_id: int, call: Any) -> None:
        code = _code_of(call)
        if code is None:
            self._on_broken(call_id, call)
        else:
            self._receive(StreamEnded.make(call_id=call_id, code=code, text=call.details() or ""))


def _decoded(spec: protobuf.Spec, call: Any) -> dict[str, Any]:
    try:
        return protobuf.decode(spec, call.result())
    except protobuf.MalformedMessage:  # the answer to a health check
        return {}


def _metadata(token: str, requires_leader: bool) -> list[tuple[str, str]]:
    return [pair for pair in (("token", token), ("hasleader", "true" if requires_leader else "")) if pair[1]]


def _channel(endpoint: str, tls: TlsFiles) -> Any:
    scheme, _, address = endpoint.partition("://")
    if scheme == "https":
        return grpc.secure_channel(f"dns:///{address}", _credentials(tls), _OPTIONS)
    return grpc.insecure_channel(f"dns:///{address}", _OPTIONS)


def call_once(endpoint: str, tls: TlsFiles, path: str, timeout_s: float) -> bytes | None:
    """Return the response to an empty request, or None. It has no session, whose hello and login need a store."""
    with suppress(grpc.RpcError, OSError), _channel(endpoint, tls) as channel:
        return bytes(channel.unary_unary(path)(b"", timeout=timeout_s))
    return None


class GrpcTransport:
    """A `Transport` on grpcio."""

    def __init__(self, tls: TlsFiles) -> None:
        self._tls = tls
        self._connection: _Connection | None = None
        self._lock = threading.Lock()
        self._inbox: list[Event] = []
        self._read_fd, self._write_fd = os.pipe()
        """It holds one byte while the inbox is not empty."""

    def connect(self, endpoint: str) -> None:
        self._disconnect()
        try:
            channel = _channel(endpoint, self._tls)
        except OSError as error:
            text = str(error)
            self._post(None, lambda session, now: session.on_broken(0, False, text, now))
        else:
            self._connection = _Connection(channel, self._post)

    def _disconnect(self) -> None:
        with self._lock:
            connection, self._connection = self._connection, None
        self._take_events()
        if connection is not None:
            connection.channel.close()

    def _post(self, connection: _Connection | None, event: Event) -> None:
        with self._lock:
            if connection is self._connection:
                if not self._inbox:
                    os.write(self._write_fd, b"x")
                self._inbox.append(event)

    def _take_events(self) -> list[Event]:
        with self._lock:
            events, self._inbox = self._inbox, []
            if events:
                os.read(self._read_fd, 1)
            return events

    def send(self, message: ClientMessage) -> None:
        if self._connection is not None:
            self._connection.send(message)

    def deliver(self, session: Session, now: float) -> None:
        for event in self._take_events():
            event(session, now)

    def fileno(self) -> int:
        return self._read_fd

    def readable(self) -> bool:
        return bool(self._inbox)

    def close(self, last_messages: Sequence[ClientMessage] = ()) -> None:
        """Closing the channel ends its streams, so the last messages are not needed."""
        self._disconnect()
        os.close(self._read_fd)
        os.close(self._write_fd)
