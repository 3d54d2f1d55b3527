"""Serves HTTP/2 requests that are not gRPC with the same ASGI application as HTTP/1.1.

Invariants:
* a request is served when its body is complete, so that an invalid end is not answered with a page;
* bodies over `BODY_BYTES_MAX` are refused;
* the task of a request whose stream is gone is cancelled;
* at most `CONCURRENT_PAGES_MAX` requests are served at a time, in turns, and at most `OPEN_PAGES_MAX` are open;
* the application waits while its client does not read, and gives up its place then.

A request that only waits can give up its place among the concurrent ones: the application calls the scope's extension
`actd.wait`. With `allow_stall=True` the client may also read as slowly as it likes.
"""

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from actors.gateway.http2.connection import Http2Connection
from actors.gateway.http2.frames import Http2ErrorCode
from actors.gateway.http2.header_validation import RequestHead
from actors.gateway.http2.hpack import encode_fields
from actors.gateway.sharing.holder import NODE, Holder
from actors.gateway.sharing.limit import SharedLimit
from actors.gateway.sharing.queue import FairQueue
from actors.runtime.connection_errors import report_error

BODY_BYTES_MAX: Final = 4 * 1024 * 1024
UNSENT_BYTES_MAX: Final = 256 * 1024
"""The application waits while more bytes of its response are unsent."""
CONCURRENT_PAGES_MAX: Final = 16
"""Requests served at one time, because they share the loop with all calls."""
OPEN_PAGES_MAX: Final = 10_000
"""Requests that are being served, or wait for a place or an event; over it: 503. Each needs about 20 KB."""
_NOT_IN_HTTP2: Final = (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
_TOO_LARGE: Final = encode_fields([(b":status", b"413"), (b"content-length", b"0")])
_BUSY: Final = encode_fields([(b":status", b"503"), (b"content-length", b"0"), (b"retry-after", b"1")])
_FAILED: Final = encode_fields([(b":status", b"500"), (b"content-length", b"0")])

Event = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Event]]
Send = Callable[[Event], Awaitable[None]]
AsgiApp = Callable[[Any, Receive, Send], Awaitable[None]]


WEBSOCKET: Final = "actd.websocket"
"""A key in the scope of a request that is a WebSocket."""
COMMON_NAME: Final = "actd.common_name"
"""The scope's key for the common name in the client's certificate; missing if no certificate was requested."""
HOLDER: Final = ContextVar("holder", default=NODE)
"""The connection of the request that the current task serves."""


def with_holder(app: AsgiApp, holder: Holder) -> AsgiApp:
    """Return `app` for the requests of one connection, with `HOLDER` and the scope's `COMMON_NAME` set."""

    async def held(scope: Any, receive: Receive, send: Send) -> None:
        HOLDER.set(holder)
        await app(scope | {COMMON_NAME: holder.common_name} if holder.common_name else scope, receive, send)

    return held


class _Exchange:
    """One request and its response."""

    __slots__ = (
        "body",
        "body_delivered",
        "bridge",
        "drained",
        "head",
        "headers_sent",
        "is_running",
        "stream_id",
        "task",
    )

    def __init__(self, bridge: "AsgiBridge", stream_id: int, head: RequestHead) -> None:
        self.bridge = bridge
        self.stream_id = stream_id
        self.head = head
        self.body = bytearray()
        self.body_delivered = False
        """Whether the application has received the body."""
        self.headers_sent = False
        self.is_running = False
        """Whether it counts as one of the concurrent requests."""
        self.drained: asyncio.Event | None = None
        """Set when the client has read; None if the application does not wait for that."""
        self.task: asyncio.Task[None] | None = None


class PageQueue:
    """The requests of all connections: some are being served, the others wait for their turn."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._running = 0
        self._limit: SharedLimit[_Exchange] = SharedLimit(OPEN_PAGES_MAX, lambda each: each.bridge.refuse(each))
        self._waiting: FairQueue[_Exchange] = FairQueue()

    def put(self, exchange: _Exchange) -> None:
        """Serve a request when there is a place, or refuse it."""
        holder = exchange.bridge.holder
        if self._limit.take(holder, exchange):
            self._waiting.append(holder.path, exchange)
            self._start()
        else:
            exchange.bridge.refuse(exchange)

    def _start(self) -> None:
        while self._waiting and self._running < CONCURRENT_PAGES_MAX:
            exchange = self._waiting.popleft()
            self._running += 1
            exchange.is_running = True
            exchange.task = self.loop.create_task(exchange.bridge.serve(exchange))
            exchange.task.add_done_callback(partial(self._on_done, exchange))

    def _on_done(self, exchange: _Exchange, _task: "asyncio.Task[None]") -> None:
        self.forget(exchange)
        self.release(exchange)

    def forget(self, exchange: _Exchange) -> None:
        """Stop counting a request that has ended."""
        self._waiting.discard(exchange)
        self._limit.release(exchange)

    def release(self, exchange: _Exchange) -> None:
        """Give the place of a request to the next one: it is done, or only waits."""
        if exchange.is_running:
            exchange.is_running = False
            self._running -= 1
            self._start()


class AsgiBridge:
    """Serves the requests of one HTTP/2 connection that are not gRPC."""

    def __init__(
        self,
        pages: PageQueue,
        load: Callable[[], Awaitable[AsgiApp]],
        http2: Http2Connection,
        on_output: Callable[[], None],
        holder: Holder,
    ) -> None:
        self.holder = holder
        self._pages = pages
        self._load = load
        self._http2 = http2
        self._on_output = on_output
        self._exchanges: dict[int, _Exchange] = {}

    # --- from the connection ----------------------------------------------------------------------

    def on_request(self, stream_id: int, head: RequestHead, body: bytes) -> None:
        self.on_headers(stream_id, head)
        self.on_data(stream_id, body, ended=True)

    def on_headers(self, stream_id: int, head: RequestHead) -> None:
        """Receive the head of a request."""
        self._exchanges[stream_id] = _Exchange(self, stream_id, head)
        self.holder.kept_bytes += _head_bytes(head)

    def on_data(self, stream_id: int, data: bytes, *, ended: bool) -> None:
        """Receive a part of a body."""
        exchange = self._exchanges.get(stream_id)
        if exchange is None:
            return
        exchange.body += data
        self.holder.kept_bytes += len(data)
        if len(exchange.body) > BODY_BYTES_MAX:
            self._drop(stream_id)
            self._http2.send_headers(stream_id, _TOO_LARGE, end_stream=True)
        elif ended:
            self._pages.put(exchange)

    def refuse(self, exchange: _Exchange) -> None:
        """End a request that has no place among the open ones."""
        self._fail(exchange, _BUSY, Http2ErrorCode.ENHANCE_YOUR_CALM)
        self._drop(exchange.stream_id)

    def _fail(self, exchange: _Exchange, head: bytes, code: Http2ErrorCode) -> None:
        """Respond with `head`, or reset the stream with `code` if the response has begun."""
        if exchange.stream_id in self._exchanges:
            if exchange.headers_sent:
                self._http2.reset(exchange.stream_id, code)
            else:
                self._http2.send_headers(exchange.stream_id, head, end_stream=True)
            self._on_output()

    def on_reset(self, stream_id: int) -> None:
        """The stream is gone."""
        self._drop(stream_id)

    def on_drained(self, stream_id: int) -> None:
        """Continue the application: the client has read most of the queued data."""
        exchange = self._exchanges.get(stream_id)
        if exchange is not None and exchange.drained is not None:
            exchange.drained.set()

    def on_closed(self) -> None:
        """The connection is gone."""
        for stream_id in list(self._exchanges):
            self._drop(stream_id)

    def _drop(self, stream_id: int) -> None:
        exchange = self._forget(stream_id)
        if exchange is not None and exchange.task is not None:
            exchange.task.cancel()

    def _forget(self, stream_id: int) -> _Exchange | None:
        exchange = self._exchanges.pop(stream_id, None)
        if exchange is not None:
            self._take_body(exchange)
            self.holder.kept_bytes -= _head_bytes(exchange.head)
            self._pages.forget(exchange)
        return exchange

    def _take_body(self, exchange: _Exchange) -> bytes:
        body = bytes(exchange.body)
        exchange.body = bytearray()
        self.holder.kept_bytes -= len(body)
        return body

    # --- to the application -----------------------------------------------------------------------

    async def serve(self, exchange: _Exchange) -> None:
        """Let the application respond to a complete request."""
        stream_id = exchange.stream_id

        async def receive() -> Event:
            if exchange.body_delivered:
                # Only a disconnect can follow, which cancels this task.
                await self._pages.loop.create_future()
            exchange.body_delivered = True
            return {"type": "http.request", "body": self._take_body(exchange), "more_body": False}

        async def send(event: Event) -> None:
            if self._send(exchange, event):
                self._pages.release(exchange)
                exchange.drained = asyncio.Event()
                await exchange.drained.wait()
                exchange.drained = None

        try:
            app = with_holder(await self._load(), self.holder)
            scope = _scope(exchange.head) | {"extensions": {"actd.wait": partial(self._wait, exchange)}}
            await app(scope, receive, send)
        except asyncio.CancelledError:
            raise
        except Exception as error:  # noqa: BLE001 - an error in one page must not end the gateway
            report_error(error, "page")
            self._fail(exchange, _FAILED, Http2ErrorCode.INTERNAL_ERROR)
        finally:
            self._forget(stream_id)

    def _wait(self, exchange: _Exchange, *, allow_stall: bool) -> None:
        """Release the place of a request that only waits; with `allow_stall` the client may read slowly."""
        if allow_stall:
            self._http2.allow_stall(exchange.stream_id)
        self._pages.release(exchange)

    def _send(self, exchange: _Exchange, event: Event) -> bool:
        """Send a part of a response; return whether the application must wait for the client."""
        stream_id = exchange.stream_id
        if stream_id not in self._exchanges:
            return False
        bodiless = exchange.head.method == b"HEAD"
        if event["type"] == "http.response.start":
            fields = [(b":status", str(event["status"]).encode())]
            fields += [(name.lower(), value) for name, value in event["headers"] if name.lower() not in _NOT_IN_HTTP2]
            self._http2.send_headers(stream_id, encode_fields(fields))
            exchange.headers_sent = True
        elif event["type"] == "http.response.body":
            body = event.get("body", b"")
            if body and not bodiless:
                self._http2.send_data(stream_id, bytes(body))
            if not event.get("more_body", False):
                self._http2.end_stream(stream_id)
                self._on_output()
                return False
        self._on_output()
        return self._http2.queued_bytes(stream_id, UNSENT_BYTES_MAX) >= UNSENT_BYTES_MAX


def _head_bytes(head: RequestHead) -> int:
    """Return the approximate memory of a request without its body."""
    return 1000 + len(head.path) + sum(100 + len(name) + len(value) for name, value in head.fields)


def _scope(head: RequestHead) -> dict[str, Any]:
    """Return the ASGI scope of a request."""
    fields = list(head.fields)
    if head.authority and head.field(b"host") is None:
        fields.insert(0, (b"host", head.authority))
    return http_scope("2", head.method, head.scheme.decode("latin-1"), head.path, fields)


def http_scope(
    version: str, method: bytes, scheme: str, target: bytes, fields: list[tuple[bytes, bytes]]
) -> dict[str, Any]:
    """Return the ASGI scope of a request of any version of HTTP."""
    path, _, query = target.partition(b"?")
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": version,
        "method": method.decode("latin-1"),
        "scheme": scheme,
        "path": _unquoted(path),
        "raw_path": path,
        "query_string": query,
        "root_path": "",
        "headers": fields,
        "client": None,
        "server": None,
    }


def _unquoted(path: bytes) -> str:
    """Return the path with percent-encoding decoded."""
    from urllib.parse import unquote_to_bytes

    return unquote_to_bytes(path).decode("utf-8", "replace")
