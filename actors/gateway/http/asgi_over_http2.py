"""Serves HTTP/2 requests that are not gRPC with the same ASGI application as HTTP/1.1.

Invariants:
* a request is served when its body is complete, so that an invalid end is not answered with a page;
* bodies over `BODY_BYTES_MAX`, or over `ALL_BODIES_BYTES_MAX` together, are refused;
* the task of a request whose stream is gone is cancelled;
* at most `CONCURRENT_PAGES_MAX` requests are served at a time, and about `OPEN_PAGES_MAX` wait;
* the application waits while its client does not read.

A request that only waits can give up its place among the concurrent ones: the application calls the scope's extension
`actd.wait`. With `allow_stall=True` the client may also read as slowly as it likes.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, MutableMapping
from functools import partial
from typing import Any, Final

from actors.gateway.http2.frames import Http2ErrorCode
from actors.gateway.http2.header_validation import RequestHead
from actors.gateway.http2.hpack import encode_fields
from actors.gateway.http2.responses_and_goaway import Http2Responses
from actors.runtime.connection_errors import report_error

BODY_BYTES_MAX: Final = 4 * 1024 * 1024
ALL_BODIES_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bodies of all connections that are incomplete or not yet read by the application; over it: 503."""
UNSENT_BYTES_MAX: Final = 256 * 1024
"""The application waits while more bytes of its response are unsent."""
CONCURRENT_PAGES_MAX: Final = 16
"""Requests served at one time, because they share the loop with all calls."""
QUEUED_PAGES_MAX: Final = 1000
"""Requests of all connections that wait to be served; over it: 503."""
OPEN_PAGES_MAX: Final = 10_000
"""Requests that are being served, or wait for an event; over it: 503. Each needs about 20 KB."""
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


def with_common_name(app: AsgiApp, common_name: str) -> AsgiApp:
    """Return `app` with `common_name` in the scope of each request."""
    if not common_name:
        return app

    async def named(scope: Any, receive: Receive, send: Send) -> None:
        await app(scope | {COMMON_NAME: common_name}, receive, send)

    return named


class _Exchange:
    """One request and its response."""

    __slots__ = (
        "body",
        "body_delivered",
        "drained",
        "dropped",
        "head",
        "headers_sent",
        "is_running",
        "stream_id",
        "task",
    )

    def __init__(self, stream_id: int, head: RequestHead) -> None:
        self.stream_id = stream_id
        self.head = head
        self.body = bytearray()
        self.body_delivered = False
        """Whether the application has received the body."""
        self.headers_sent = False
        self.dropped = False
        self.is_running = False
        """Whether it counts as one of the concurrent requests."""
        self.drained: asyncio.Event | None = None
        """Set when the client has read; None if the application does not wait for that."""
        self.task: asyncio.Task[None] | None = None


class PageQueue:
    """The requests of all connections: some are being served, the others wait in order."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.body_bytes = 0
        """The size of all bodies."""
        self._running = 0
        self._open = 0
        self._waiting: deque[tuple[_Exchange, Callable[[_Exchange], Coroutine[Any, Any, None]]]] = deque()

    def put(self, exchange: _Exchange, serve: Callable[[_Exchange], Coroutine[Any, Any, None]]) -> bool:
        """Run `serve(exchange)` when there is a place; return False if too many requests wait."""
        if len(self._waiting) >= QUEUED_PAGES_MAX or self._open >= OPEN_PAGES_MAX:
            return False
        self._waiting.append((exchange, serve))
        self._start()
        return True

    def _start(self) -> None:
        while self._waiting and self._running < CONCURRENT_PAGES_MAX:
            exchange, serve = self._waiting.popleft()
            if exchange.dropped:
                continue
            self._running += 1
            self._open += 1
            exchange.is_running = True
            exchange.task = self.loop.create_task(serve(exchange))
            exchange.task.add_done_callback(partial(self._on_done, exchange))

    def _on_done(self, exchange: _Exchange, _task: "asyncio.Task[None]") -> None:
        self._open -= 1
        self.release(exchange)

    def release(self, exchange: _Exchange) -> None:
        """Give the place of a request to the next one: it is done, or only waits."""
        if exchange.is_running:
            exchange.is_running = False
            self._running -= 1
            self._start()


class AsgiBridge:
    """Serves the requests of one HTTP/2 connection that are not gRPC."""

    __slots__ = ("_common_name", "_exchanges", "_load", "_on_output", "_pages", "_responses")

    def __init__(
        self,
        pages: PageQueue,
        load: Callable[[], Awaitable[AsgiApp]],
        responses: Callable[[], Http2Responses],
        on_output: Callable[[], None],
        common_name: str = "",
    ) -> None:
        self._common_name = common_name
        self._pages = pages
        self._load = load
        self._responses = responses
        self._on_output = on_output
        self._exchanges: dict[int, _Exchange] = {}

    # --- from the connection ----------------------------------------------------------------------

    def on_headers(self, stream_id: int, head: RequestHead) -> None:
        """Receive the head of a request."""
        self._exchanges[stream_id] = _Exchange(stream_id, head)

    def on_data(self, stream_id: int, data: bytes, *, ended: bool) -> None:
        """Receive a part of a body."""
        exchange = self._exchanges.get(stream_id)
        if exchange is None:
            return
        exchange.body += data
        self._pages.body_bytes += len(data)
        if len(exchange.body) > BODY_BYTES_MAX:
            self._drop(stream_id)
            self._responses().send_headers(stream_id, _TOO_LARGE, end_stream=True)
        elif self._pages.body_bytes > ALL_BODIES_BYTES_MAX or (ended and not self._pages.put(exchange, self._serve)):
            self._drop(stream_id)
            self._responses().send_headers(stream_id, _BUSY, end_stream=True)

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
        exchange = self._exchanges.pop(stream_id, None)
        if exchange is not None:
            self._take_body(exchange)
            exchange.dropped = True
            if exchange.task is not None:
                exchange.task.cancel()

    def _take_body(self, exchange: _Exchange) -> bytes:
        body = bytes(exchange.body)
        exchange.body = bytearray()
        self._pages.body_bytes -= len(body)
        return body

    # --- to the application -----------------------------------------------------------------------

    async def _serve(self, exchange: _Exchange) -> None:
        stream_id = exchange.stream_id

        async def receive() -> Event:
            if exchange.body_delivered:
                # Only a disconnect can follow, which cancels this task.
                await self._pages.loop.create_future()
            exchange.body_delivered = True
            return {"type": "http.request", "body": self._take_body(exchange), "more_body": False}

        async def send(event: Event) -> None:
            if self._send(exchange, event):
                exchange.drained = asyncio.Event()
                await exchange.drained.wait()
                exchange.drained = None

        try:
            app = with_common_name(await self._load(), self._common_name)
            scope = _scope(exchange.head) | {"extensions": {"actd.wait": partial(self._wait, exchange)}}
            await app(scope, receive, send)
        except asyncio.CancelledError:
            raise
        except Exception as error:  # noqa: BLE001 - an error in one page must not end the gateway
            report_error(error, "page")
            if stream_id in self._exchanges:
                if exchange.headers_sent:
                    self._responses().reset(stream_id, Http2ErrorCode.INTERNAL_ERROR)
                else:
                    self._responses().send_headers(stream_id, _FAILED, end_stream=True)
                self._on_output()
        finally:
            self._take_body(exchange)
            self._exchanges.pop(stream_id, None)

    def _wait(self, exchange: _Exchange, *, allow_stall: bool) -> None:
        """Release the place of a request that only waits; with `allow_stall` the client may read slowly."""
        if allow_stall:
            self._responses().allow_stall(exchange.stream_id)
        self._pages.release(exchange)

    def _send(self, exchange: _Exchange, event: Event) -> bool:
        """Send a part of a response; return whether the application must wait for the client."""
        stream_id = exchange.stream_id
        if stream_id not in self._exchanges:
            return False
        responses = self._responses()
        bodiless = exchange.head.method == b"HEAD"
        if event["type"] == "http.response.start":
            fields = [(b":status", str(event["status"]).encode())]
            fields += [(name.lower(), value) for name, value in event["headers"] if name.lower() not in _NOT_IN_HTTP2]
            responses.send_headers(stream_id, encode_fields(fields))
            exchange.headers_sent = True
        elif event["type"] == "http.response.body":
            body = event.get("body", b"")
            if body and not bodiless:
                responses.send_data(stream_id, bytes(body))
            if not event.get("more_body", False):
                responses.end_stream(stream_id)
                self._on_output()
                return False
        self._on_output()
        return responses.queued_bytes(stream_id, UNSENT_BYTES_MAX) >= UNSENT_BYTES_MAX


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
