"""etcd's JSON gateway as an ASGI application: `POST /v3/...` becomes a call of the loop, its response JSON.

This module owns what HTTP adds to an RPC: paths, status codes, error bodies, metadata in header fields, chunks. Calls
use the same functions as gRPC, with the same checks, deadlines and counters.

Invariants:
* requests and responses count as memory of their client while they are kept;
* a stream pauses while its client does not read;
* JSON is read and written in steps, and no new step begins in a turn of the loop that has lasted too long.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

from actors.gateway.apis.asgi import (
    HOLDER,
    PLAIN_TEXT,
    Receive,
    Routes,
    Send,
    begin_wait,
    body_pieces,
    call_core,
    read_body,
    respond,
    send_head,
    unread,
)
from actors.gateway.apis.json.codec import JsonError, JsonSplitter, message_steps, quoted
from actors.gateway.apis.json.paths import API_PREFIX, OLD_API_PREFIX, JsonRoute, json_routes
from actors.gateway.apis.rpc import GrpcError, GrpcServerState, fault_of, parse_timeout, too_large
from actors.gateway.core.credentials import Credentials, read_credentials
from actors.gateway.core.sharing import FairQueue
from actors.gateway.core.streams import HIGH_WATER_BYTES, Pieces, StreamHead
from actors.runtime.connection_errors import report_error
from protocol.errors import ErrorCode, GrpcCode
from protocol.types import Millis
from storage.spool import Body, whole

RENDER_FACTOR: Final = 4
"""Copies of a part that exist while it is sent: parsed, as fields, as one text, and encoded."""
PART_BYTES: Final = 32 * 1024
"""Bytes of a response that are converted and sent in one step."""
SPLIT_BYTES: Final = 4 * 1024
"""Bytes of a request stream that are split in one step; they may contain 2,048 values."""
BODY_FACTOR: Final = 2
"""The limit of a body divided by that of its message: base64 needs four bytes for three, and fields have names."""
NOTIFY_BELOW_BYTES: Final = HIGH_WATER_BYTES // 4
"""The service may continue to send on a stream when fewer bytes wait for the client."""

HTTP_STATUS: Final[dict[GrpcCode, int]] = {
    GrpcCode.OK: 200,
    GrpcCode.CANCELED: 499,
    GrpcCode.UNKNOWN: 500,
    GrpcCode.INVALID_ARGUMENT: 400,
    GrpcCode.DEADLINE_EXCEEDED: 504,
    GrpcCode.NOT_FOUND: 404,
    GrpcCode.ALREADY_EXISTS: 409,
    GrpcCode.PERMISSION_DENIED: 403,
    GrpcCode.RESOURCE_EXHAUSTED: 429,
    GrpcCode.FAILED_PRECONDITION: 400,
    GrpcCode.ABORTED: 409,
    GrpcCode.OUT_OF_RANGE: 400,
    GrpcCode.UNIMPLEMENTED: 501,
    GrpcCode.INTERNAL: 500,
    GrpcCode.UNAVAILABLE: 503,
    GrpcCode.DATA_LOSS: 500,
    GrpcCode.UNAUTHENTICATED: 401,
}
_JSON: Final = (b"content-type", b"application/json")
_FROM_GRPC: Final = (b"grpc-metadata-content-type", b"application/grpc")
"""The metadata of gRPC responses, which etcd's gateway passes on."""
_METADATA: Final = b"grpc-metadata-"
_NAME_IGNORED: Final = (
    b"CommonName of client sending a request against gateway will be ignored and not used as expected\n"
)


def _error_text(fault: GrpcError) -> str:
    return f'{{"code":{int(fault.code)},"message":{quoted(fault.text)}}}'


class RequestFields:
    """The header fields of a request that concern its RPC."""

    def __init__(self, fields: Iterable[tuple[bytes, bytes]]) -> None:
        self.metadata: dict[bytes, bytes] = {}
        """The metadata of the RPC: `Grpc-Metadata-*` without the prefix, and `Authorization`."""
        self.content_length = 0
        """The length of the body; 0 if the field is missing."""
        self._timeout: bytes | None = None
        for name, value in fields:
            if name.startswith(_METADATA):
                self.metadata[name[len(_METADATA) :]] = value
            elif name == b"authorization":
                self.metadata[name] = value
            elif name == b"grpc-timeout":
                self._timeout = value
            elif name == b"content-length" and value.isdigit():
                self.content_length = int(value)

    @property
    def require_leader(self) -> bool:
        """Whether the client wants an error instead of a wait when this member knows no leader."""
        return self.metadata.get(b"hasleader") == b"true"

    @property
    def credentials(self) -> Credentials:
        return read_credentials(self.metadata.get, holder=HOLDER.get())

    def deadline(self, now: Millis) -> Millis | None:
        """Return until when the client waits, or None.

        Raises:
            GrpcError: the value is malformed.
        """
        if self._timeout is None:
            return None
        try:
            return Millis(now + parse_timeout(self._timeout))
        except GrpcError:
            text = f"invalid grpc-timeout: {self._timeout.decode('latin-1')}"
            raise GrpcError(GrpcCode.INVALID_ARGUMENT, text) from None


class JsonGateway:
    """Serves all paths below `/v3/` and `/v3beta/`."""

    def __init__(self, shared: GrpcServerState, is_auth_enabled: Callable[[], bool]) -> None:
        self.routes: Routes = {f"{API_PREFIX}/": self, f"{OLD_API_PREFIX}/": self}
        self._is_auth_enabled = is_auth_enabled
        self.shared = shared
        self.dispatcher = shared.dispatcher
        self._by_path = json_routes(shared.methods)
        self._turns: FairQueue[asyncio.Event] = FairQueue()
        """The requests that wait to read or write JSON, which one does at a time."""
        self._is_busy = False

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        if HOLDER.get().common_name and self._is_auth_enabled():
            # As in etcd: this API ignores the common name, and such a client would expect it to be used.
            await respond(send, 400, PLAIN_TEXT, _NAME_IGNORED)
            return
        route = self._by_path.get("/" + scope["path"][1:].partition("/")[2])
        try:
            if route is None:
                raise GrpcError(GrpcCode.NOT_FOUND, "Not Found")
            if scope["method"] != "POST":
                raise GrpcError(GrpcCode.UNIMPLEMENTED, "Method Not Allowed")
            fields = RequestFields(scope["headers"])
            body_max = BODY_FACTOR * self.shared.message_bytes_max
            if fields.content_length > body_max:
                # A client that waits for a response before it sends the body would otherwise wait without end.
                raise too_large(fields.content_length, body_max)
            # Locks and watches wait without a time limit, so they must not block other pages.
            begin_wait(scope, allow_stall=route.entry.stream is not None)
            if route.entry.stream is not None:
                await _StreamExchange(self, route, fields, receive, send).serve()
            else:
                await self._serve_call(route, fields, receive, send)
        except GrpcError as fault:
            await _send_fault(send, fault)

    # --- unary calls ----------------------------------------------------------------------------------

    async def _serve_call(self, route: JsonRoute, fields: RequestFields, receive: Receive, send: Send) -> None:
        entry = route.entry
        try:
            message = await self.read_request(route, receive)
        except GrpcError as fault:
            self.dispatcher.core.streams.meter.refused(HOLDER.get(), entry.service, entry.name, fault.code.name)
            raise
        entry.started += 1
        entry.received += 1
        began, status = self.dispatcher.now_ms(), GrpcCode.CANCELED
        try:
            code, answer = await self._call_core(route, fields, message)
            status = fault_of(code).code if code else GrpcCode.OK
        finally:
            entry.ended(status, self.dispatcher.now_ms() - began)
        if code:
            raise fault_of(code)
        entry.sent += 1
        self.shared.sent_bytes += len(answer)
        if len(answer) <= PART_BYTES:
            text = route.codec.render(route.response.FromString(whole(answer))).encode()
            await respond(send, 200, [_JSON, _FROM_GRPC], text)
            return
        await send_head(send, 200, [_JSON, _FROM_GRPC])
        with unread(answer):
            await self.render(route, (answer,), partial(_send_part, send))
        await send({"type": "http.response.body", "body": b""})

    async def _call_core(self, route: JsonRoute, fields: RequestFields, message: bytes) -> tuple[int, Body]:
        if fields.require_leader and self.dispatcher.core.streams.require_leader.refuses_calls:
            return ErrorCode.NO_LEADER, b""
        deadline = fields.deadline(self.dispatcher.now_ms())
        assert route.entry.method is not None, "streaming methods are served by `_StreamExchange`"
        return await call_core(self.dispatcher, route.entry.method, message, deadline, fields.credentials)

    async def read_request(self, route: JsonRoute, receive: Receive) -> bytes:
        """Return the message of a request as protobuf.

        Raises:
            GrpcError: the body is too large or is not the message.
        """
        async with read_body(receive, BODY_FACTOR * self.shared.message_bytes_max) as body:
            return await self.run(self.encode(route, body))

    @asynccontextmanager
    async def _time_slice(self) -> AsyncIterator[None]:
        """Wait until no other request uses JSON and this turn of the loop has time left."""
        turn = asyncio.Event()
        self._turns.append(HOLDER.get().path, turn)
        self._start_next_turn()
        try:
            await turn.wait()
            if self.dispatcher.overdue:
                await asyncio.sleep(0)
            yield
        finally:
            self._turns.discard(turn)
            if turn.is_set():
                self._is_busy = False
                self._start_next_turn()

    def _start_next_turn(self) -> None:
        if self._turns and not self._is_busy:
            self._is_busy = True
            self._turns.popleft().set()

    async def run[T](self, steps: Generator[None, None, T]) -> T:
        """Return the result of a generator that runs over as many turns of the loop as it needs."""
        while True:
            async with self._time_slice():
                while True:
                    try:
                        next(steps)
                    except StopIteration as end:
                        result: T = end.value
                        return result
                    if self.dispatcher.overdue:
                        break

    def encode(self, route: JsonRoute, body: bytes) -> Generator[None, None, bytes]:
        """Convert a JSON message to protobuf, in steps.

        Raises:
            GrpcError: the body is not the message, or the message is too large.
        """
        try:
            message = (yield from message_steps(route.request, body)).SerializeToString()
        except JsonError as fault:
            raise GrpcError(GrpcCode.INVALID_ARGUMENT, str(fault)) from None
        if len(message) > self.shared.message_bytes_max:
            raise too_large(len(message), self.shared.message_bytes_max)
        self.shared.received_bytes += len(message)
        return message

    async def render(self, route: JsonRoute, pieces: Pieces, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass a response as JSON to `write`, in parts. The memory of this work counts for the client."""
        texts = route.codec.render_parts(pieces, PART_BYTES)
        holder, kept = HOLDER.get(), 0
        try:
            while True:
                async with self._time_slice():
                    text = next(texts, None)
                if text is None:
                    return
                holder.kept_bytes += RENDER_FACTOR * len(text) - kept
                kept = RENDER_FACTOR * len(text)
                await write(text.encode())
        finally:
            holder.kept_bytes -= kept


class _StreamExchange:
    """One streaming call: JSON objects in the request, lines of JSON in the response."""

    def __init__(
        self, gateway: JsonGateway, route: JsonRoute, fields: RequestFields, receive: Receive, send: Send
    ) -> None:
        self._gateway = gateway
        self._dispatcher = gateway.dispatcher
        self._route = route
        self._entry = route.entry
        self._fields = fields
        self._receive = receive
        self._send = send
        self._holder = HOLDER.get()
        self._head_sent = False
        self._changed = asyncio.Event()
        self._messages: deque[Pieces] = deque()
        self._queued_bytes = 0
        self._kept_bytes = 0
        """What of them is in memory."""
        self._outcome: ErrorCode | None = None
        self._fault: GrpcError | None = None
        """The error in the client's request, if there is one."""

    async def serve(self) -> None:
        """Serve the call until the service, the client or the deadline ends it."""
        deadline = self._fields.deadline(self._dispatcher.now_ms())
        single_message = None
        if self._entry.kind == "server_stream":
            single_message = await self._gateway.read_request(self._route, self._receive)
        assert self._entry.stream is not None, "not a streaming method"
        head = StreamHead(self._fields.require_leader, deadline, self._fields.credentials)
        self._entry.started += 1
        self._call_id = self._dispatcher.open_stream(self._entry.stream, head, self._on_stream)
        receiving = asyncio.ensure_future(self._receive_messages(single_message))
        try:
            await self._send_responses()
        finally:
            receiving.cancel()
            self._keep(-self._kept_bytes)
            if self._outcome is None:
                code = GrpcCode.CANCELED if self._fault is None else self._fault.code
                self._entry.handled[code] += 1
                self._dispatcher.cancel(self._call_id)

    # --- from the client ------------------------------------------------------------------------------

    async def _receive_messages(self, single_message: bytes | None) -> None:
        """Pass the client's messages on. This is a task of its own, because responses flow at the same time."""
        try:
            if single_message is not None:
                self._submit_message(single_message)
            else:
                await self._receive_values()
            self._dispatcher.stream_half_closed(self._call_id)
        except JsonError as fault:
            self._fault = GrpcError(GrpcCode.INVALID_ARGUMENT, str(fault))
        except GrpcError as fault:
            self._fault = fault
        except Exception as error:  # noqa: BLE001 - nobody awaits this task
            report_error(error, "page")
            self._fault = fault_of(ErrorCode.INTERNAL)
        self._changed.set()

    async def _receive_values(self) -> None:
        shared = self._gateway.shared
        values = JsonSplitter(BODY_FACTOR * shared.message_bytes_max)
        held = 0
        try:
            async for piece in body_pieces(self._receive):
                await self._gateway.run(self._submit_values(values, piece))
                self._holder.kept_bytes += values.buffered_bytes - held
                held = values.buffered_bytes
            values.finish()
        finally:
            self._holder.kept_bytes -= held

    def _submit_values(self, values: JsonSplitter, piece: bytes) -> Generator[None]:
        """Pass on, in steps, the messages that are complete with this piece."""
        for at in range(0, len(piece), SPLIT_BYTES):
            for value in values.feed(piece[at : at + SPLIT_BYTES]):
                self._submit_message((yield from self._gateway.encode(self._route, value)))
            yield

    def _submit_message(self, message: bytes) -> None:
        self._entry.received += 1
        self._dispatcher.stream_message(self._call_id, message)

    # --- from the service -----------------------------------------------------------------------------

    def _on_stream(self, messages: list[Pieces], outcome: ErrorCode | None) -> int:
        """Queue messages of the service; return the bytes that wait for the client, or 0 if they are few."""
        self._messages += messages
        self._queued_bytes += sum(len(piece) for pieces in messages for piece in pieces)
        self._keep(sum(map(_memory_bytes, messages)))
        self._outcome = outcome
        self._changed.set()
        return self._queued_bytes if outcome is None and self._queued_bytes >= NOTIFY_BELOW_BYTES else 0

    async def _send_responses(self) -> None:
        """Send messages of the service until the call ends, then its outcome."""
        while True:
            await self._send_messages()
            if self._fault is not None:
                await self._end(self._fault)
                return
            if self._outcome is not None and not self._messages:
                fault = fault_of(self._outcome) if self._outcome else None
                self._entry.handled[GrpcCode.OK if fault is None else fault.code] += 1
                await self._end(fault)
                return
            if not self._messages:
                self._changed.clear()
                await self._changed.wait()

    async def _send_messages(self) -> None:
        """Send each message as one piece, which is one chunk in HTTP/1.1: some clients expect one line per chunk.

        Only a message in a spool is sent in several.
        """
        while self._messages:
            pieces = self._messages.popleft()
            size = sum(map(len, pieces))
            self._entry.sent += 1
            self._gateway.shared.sent_bytes += size
            if size <= PART_BYTES:
                message = self._route.response.FromString(b"".join(map(whole, pieces)))
                await self._write(b'{"result":%b}\n' % self._route.codec.render(message).encode())
            else:
                await self._send_in_parts(pieces)
            self._keep(-_memory_bytes(pieces))
            self._on_message_sent(size)

    async def _send_in_parts(self, pieces: Pieces) -> None:
        texts = [b'{"result":']

        async def write(text: bytes) -> None:
            texts.append(text)
            if isinstance(pieces[-1], bytes):
                self._keep(len(text))
            else:
                await self._write(_take(texts))

        await self._gateway.render(self._route, pieces, write)
        self._keep(-sum(map(len, texts[1:])))
        texts.append(b"}\n")
        await self._write(_take(texts))

    def _keep(self, size: int) -> None:
        self._kept_bytes += size
        self._holder.kept_bytes += size

    def _on_message_sent(self, size: int) -> None:
        """Notify the service if the queue has become short enough."""
        before = self._queued_bytes
        self._queued_bytes -= size
        if before >= NOTIFY_BELOW_BYTES > self._queued_bytes and self._outcome is None:
            self._dispatcher.stream_held(self._call_id, 0)

    async def _write(self, data: bytes) -> None:
        if not self._head_sent:
            self._head_sent = True
            await send_head(self._send, 200, [_JSON, _FROM_GRPC])
        with unread(data):
            await _send_part(self._send, data)

    async def _end(self, fault: GrpcError | None) -> None:
        if fault is None:
            if not self._head_sent:
                await send_head(self._send, 200, [_JSON, _FROM_GRPC])
            await self._send({"type": "http.response.body", "body": b""})
            return
        if not self._head_sent:
            await send_head(self._send, HTTP_STATUS[fault.code], [_JSON])
        body = f'{{"error":{_error_text(fault)}}}\n'.encode()
        await self._send({"type": "http.response.body", "body": body})


def _memory_bytes(pieces: Pieces) -> int:
    return sum(len(piece) for piece in pieces if isinstance(piece, bytes))


def _take(texts: list[bytes]) -> bytes:
    """Join the texts and empty their list, so that they are not in memory twice while the client reads."""
    joined = b"".join(texts)
    texts.clear()
    return joined


async def _send_part(send: Send, part: bytes) -> None:
    await send({"type": "http.response.body", "body": part, "more_body": True})


async def _send_fault(send: Send, fault: GrpcError) -> None:
    """Respond with an error in the format of etcd 3.6 and later."""
    challenge = [(b"www-authenticate", fault.text.encode())] if fault.code == GrpcCode.UNAUTHENTICATED else []
    await respond(send, HTTP_STATUS[fault.code], [_JSON, *challenge], _error_text(fault).encode())
