"""Serves HTTP/2 requests that are not gRPC with the same ASGI application as HTTP/1.1.

Invariants:
* a request is served when its body is complete, so that an invalid end is not answered with a page;
* the task of a request whose stream is gone is cancelled;
* at most `CONCURRENT_PAGES_MAX` requests are served at a time, in turns, and at most `OPEN_PAGES_MAX` are open;
* a request gives up its place among the concurrent ones when it waits for its client, or calls `begin_wait`.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from actors.gateway.apis.asgi import BEGIN_WAIT, BODY_BYTES_MAX, HOLDER, AsgiApp, Event, http_scope
from actors.gateway.core.sharing import FairQueue, Holder, SharedLimit
from actors.gateway.transports.http2.connection import Http2Connection
from actors.gateway.transports.http2.frames import Http2ErrorCode
from actors.gateway.transports.http2.headers import RequestHead, encode_fields
from actors.runtime.connection_errors import report_error
from storage.spool import SpoolUnreadable

UNSENT_BYTES_MAX: Final = 256 * 1024
"""The application waits while more bytes of its response are unsent."""
CONCURRENT_PAGES_MAX: Final = 16
"""Requests served at one time, because they share the loop with all calls."""
OPEN_PAGES_MAX: Final = 10_000
"""Requests that are being served, or wait for a place or an event; over it: 503. Each needs about 20 KB."""
_NOT_IN_HTTP2: Final = (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")


class _Exchange:
    """One request and its response."""

    def __init__(self, bridge: AsgiBridge, stream_id: int, head: RequestHead) -> None:
        self.bridge = bridge
        self.stream_id = stream_id
        self.head = head
        self.body = bytearray()
        self.has_sent_head = False
        self.has_ended = False
        self.drained = asyncio.Event()
        self.task: asyncio.Task[None] | None = None


class PageQueue:
    """The application, and the requests of all HTTP/2 connections that it serves or that wait for their turn."""

    def __init__(self, app: AsgiApp) -> None:
        self.app = app
        self._limit: SharedLimit[_Exchange] = SharedLimit(OPEN_PAGES_MAX, lambda each: each.bridge.fail(each, 503))
        self._waiting: FairQueue[_Exchange] = FairQueue()
        self._running: set[_Exchange] = set()

    def put(self, exchange: _Exchange) -> None:
        """Serve a request when there is a place, or refuse it."""
        holder = exchange.bridge.holder
        if self._limit.take(holder, exchange):
            self._waiting.append(holder.path, exchange)
            self._start()
        else:
            exchange.bridge.fail(exchange, 503)

    def _start(self) -> None:
        while self._waiting and len(self._running) < CONCURRENT_PAGES_MAX:
            exchange = self._waiting.popleft()
            self._running.add(exchange)
            exchange.task = asyncio.create_task(exchange.bridge.serve(exchange))
            exchange.task.add_done_callback(partial(self._on_done, exchange))

    def _on_done(self, exchange: _Exchange, _task: asyncio.Task[None]) -> None:
        self.forget(exchange)
        self.release(exchange)

    def forget(self, exchange: _Exchange) -> None:
        """Stop counting a request that has ended."""
        self._waiting.discard(exchange)
        self._limit.release(exchange)

    def release(self, exchange: _Exchange) -> None:
        """Give the place of a request to the next one: it is done, or only waits."""
        self._running.discard(exchange)
        self._start()


class AsgiBridge:
    """The `Http2Handler` for the requests of one connection that are not gRPC. It ignores other streams."""

    def __init__(self, pages: PageQueue, http2: Http2Connection, on_output: Callable[[], None], holder: Holder) -> None:
        self.holder = holder
        self._pages = pages
        self._http2 = http2
        self._on_output = on_output
        self._exchanges: dict[int, _Exchange] = {}

    # --- from the connection ----------------------------------------------------------------------

    def on_request(self, stream_id: int, head: RequestHead, body: bytes) -> None:
        self.on_headers(stream_id, head)
        self.on_data(stream_id, body, ended=True)

    def on_headers(self, stream_id: int, head: RequestHead) -> None:
        self._exchanges[stream_id] = _Exchange(self, stream_id, head)
        self.holder.kept_bytes += _head_bytes(head)

    def on_data(self, stream_id: int, data: bytes, *, ended: bool) -> None:
        exchange = self._exchanges.get(stream_id)
        if exchange is None:
            return
        exchange.body += data
        self.holder.kept_bytes += len(data)
        if len(exchange.body) > BODY_BYTES_MAX:
            self.fail(exchange, 413)
        elif ended:
            self._pages.put(exchange)

    def on_drained(self, stream_id: int) -> None:
        if stream_id in self._exchanges:
            self._exchanges[stream_id].drained.set()

    def on_reset(self, stream_id: int) -> None:
        exchange = self._exchanges.pop(stream_id, None)
        if exchange is not None:
            self._take_body(exchange)
            self.holder.kept_bytes -= _head_bytes(exchange.head)
            self._pages.forget(exchange)
            task, exchange.task = exchange.task, None  # its traceback would keep the response, in a cycle
            if task is not None:
                task.cancel()

    def on_closed(self) -> None:
        for stream_id in list(self._exchanges):
            self.on_reset(stream_id)

    def fail(self, exchange: _Exchange, status: int) -> None:
        """End a request with `status`, or reset its stream if the response has begun."""
        if exchange.has_sent_head:
            code = Http2ErrorCode.ENHANCE_YOUR_CALM if status == 503 else Http2ErrorCode.INTERNAL_ERROR
            self._http2.reset(exchange.stream_id, code)
        else:
            fields = [(b":status", b"%d" % status), (b"content-length", b"0")]
            fields += [(b"retry-after", b"1")] if status == 503 else []
            self._http2.send_headers(exchange.stream_id, encode_fields(fields), end_stream=True)
        self._on_output()
        self.on_reset(exchange.stream_id)

    def _take_body(self, exchange: _Exchange) -> bytes:
        body = bytes(exchange.body)
        exchange.body = bytearray()
        self.holder.kept_bytes -= len(body)
        return body

    # --- to the application -----------------------------------------------------------------------

    async def serve(self, exchange: _Exchange) -> None:
        """Let the application respond to a complete request."""

        async def receive() -> Event:
            return {"type": "http.request", "body": self._take_body(exchange)}

        def begin_wait(*, allow_stall: bool) -> None:
            if allow_stall:
                self._http2.allow_stall(exchange.stream_id)
            self._pages.release(exchange)

        try:
            HOLDER.set(self.holder)
            await self._pages.app(
                _scope(exchange.head) | {BEGIN_WAIT: begin_wait}, receive, partial(self._send, exchange)
            )
        except SpoolUnreadable:
            pass  # The response has lost its place on the disk to those of other clients.
        except Exception as error:  # noqa: BLE001 - an error in one page must not end the gateway
            report_error(error, "page")
        exchange.task = None
        if exchange.has_ended:
            self.on_reset(exchange.stream_id)
        else:
            self.fail(exchange, 500)

    async def _send(self, exchange: _Exchange, event: Event) -> None:
        """Send a part of a response, and wait if the client does not read."""
        stream_id = exchange.stream_id
        if event["type"] == "http.response.start":
            fields = [(b":status", b"%d" % event["status"])]
            fields += [(name.lower(), value) for name, value in event["headers"] if name.lower() not in _NOT_IN_HTTP2]
            self._http2.send_headers(stream_id, encode_fields(fields))
            exchange.has_sent_head = True
        else:
            if exchange.head.method != b"HEAD":
                self._http2.send_data(stream_id, bytes(event.get("body", b"")))
            if not event.get("more_body", False):
                self._http2.end_stream(stream_id)
                exchange.has_ended = True
        self._on_output()
        if not exchange.has_ended and self._http2.queued_bytes(stream_id, UNSENT_BYTES_MAX) >= UNSENT_BYTES_MAX:
            self._pages.release(exchange)
            exchange.drained.clear()
            await exchange.drained.wait()


def _head_bytes(head: RequestHead) -> int:
    """Return the approximate memory of a request without its body."""
    return 1000 + len(head.path) + sum(100 + len(name) + len(value) for name, value in head.fields)


def _scope(head: RequestHead) -> dict[str, Any]:
    fields = [(b"grpc-timeout", head.timeout), *head.fields] if head.timeout else list(head.fields)
    if head.authority and head.field(b"host") is None:
        fields.insert(0, (b"host", head.authority))
    return http_scope("2", head.method, head.scheme.decode("latin-1"), head.path, fields)
