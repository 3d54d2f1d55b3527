"""The requests of one HTTP/1.1 connection: httptools parses them, and they are served one after the other.

Invariants:
* the parser's callbacks only collect requests; these are started after the parser has returned;
* the task of a request whose client is gone is cancelled;
* no request is started while the client does not read;
* nothing is read while a second request waits, or while `BODY_BYTES_HIGH` of a body wait for the application;
* at most `HEAD_BYTES_MAX` and one piece are read without progress: a head, trailers, or the line before a chunk.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from httptools import HttpParserCallbackError, HttpParserError, HttpParserUpgrade, HttpRequestParser

from actors.gateway.apis.asgi import AsgiApp, Fields
from actors.gateway.core.sharing import Holder
from actors.gateway.transports.http1.exchange import AsgiExchange, Http1Request, encode_failure, fields_bytes
from protocol.errors import PeerFault

HEAD_BYTES_MAX: Final = 64 * 1024
"""The size limit of the request line and header fields of one request."""
BODY_BYTES_HIGH: Final = 64 * 1024
KEEP_ALIVE_MS: Final = 75_000
"""The time after which a connection without a request is closed; longer than usual scrape intervals."""


class Http1Connection(asyncio.Protocol):
    """One connection, until it ends or becomes a WebSocket."""

    def __init__(
        self, transport: asyncio.Transport, app: AsgiApp, holder: Holder, open_websocket: Callable[[bytes], None]
    ) -> None:
        """`open_websocket` takes over the transport; it gets the head of the request."""
        self._transport = transport
        self._app = app
        self._holder = holder
        self._open_websocket = open_websocket
        self._parser: Any = HttpRequestParser(self)
        self._target = b""
        self._fields: Fields = []
        self._bytes_without_progress = 0
        self._receiving: Http1Request | None = None
        """The request whose body is incomplete."""
        self._requests: list[Http1Request] = []
        """The requests without a complete response. Only the first can be started."""
        self._exchange: AsgiExchange | None = None
        self._task: asyncio.Task[None] | None = None
        self._ignores_input = False
        self._reading_paused = False
        self._writing_paused = False
        self._was_active = True
        self._active_at = 0

    # --- from the socket --------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Parse a piece of the input, and start the next request."""
        self._bytes_without_progress += len(data)
        while data and not self._ignores_input:
            try:
                self._parser.feed_data(data)
                data = b""
            except HttpParserUpgrade as upgrade:
                data = self._after_upgrade(data[upgrade.args[0] :])
            except HttpParserError as error:
                if isinstance(error, HttpParserCallbackError) and not isinstance(error.__context__, PeerFault):
                    # Our own bug, which must not pass for an invalid request.
                    raise (error.__context__ or error) from None
                self._refuse_input()
        if self._bytes_without_progress > HEAD_BYTES_MAX and not self._ignores_input:
            self._refuse_input()
        if self._exchange is not None:
            self._exchange.changed.set()
        self._advance()

    def pause_writing(self) -> None:
        self._writing_paused = True
        if self._exchange is not None:
            self._exchange.writable.clear()

    def resume_writing(self) -> None:
        self._writing_paused = False
        if self._exchange is not None:
            self._exchange.writable.set()
        self._advance()

    def connection_lost(self, exc: Exception | None) -> None:
        """End the request that is being served; drop the buffers, and the references that form cycles."""
        if self._task is not None:
            self._task.cancel()
        self._ignores_input = True
        self._parser = self._task = self._exchange = self._receiving = None
        self._requests, self._fields = [], []

    # --- from the parser --------------------------------------------------------------------------

    def on_url(self, url: bytes) -> None:
        self._target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header field; trailers are ignored."""
        if self._receiving is None:
            self._fields.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        parser = self._parser
        version = parser.get_http_version()
        keep_alive = version == "1.1" and parser.should_keep_alive()
        request = Http1Request(parser.get_method(), self._target, version, self._fields, keep_alive)
        if not request.is_valid:
            raise PeerFault("invalid request")  # The parser raises `HttpParserError` for it.
        self._target, self._fields = b"", []
        self._bytes_without_progress = 0
        self._receiving = request
        self._requests.append(request)

    def on_body(self, body: bytes) -> None:
        """Collect a part of the body, unless the response is already sent."""
        request = self._receiving
        self._bytes_without_progress = 0
        if request is not None and not request.is_answered:
            request.body += body

    def on_message_complete(self) -> None:
        request = self._receiving
        self._receiving = None
        if request is not None:
            request.is_complete = True

    def _after_upgrade(self, rest: bytes) -> bytes:
        """Return what to parse after a request for another protocol, at whose head the parser has stopped."""
        request = self._requests[-1]
        request.is_websocket = request.named.get(b"upgrade", b"").lower() == b"websocket"
        if request.is_websocket or request.method == b"CONNECT":
            request.keep_alive = False
            self._ignores_input = True
            return b""
        # Java's client and `curl --http2` offer HTTP/2. The parser reads their bodies only without this offer.
        self._requests.pop()
        self._parser = HttpRequestParser(self)
        return request.head(without_field=b"upgrade") + rest

    def _refuse_input(self) -> None:
        """Read no more requests. Those before the invalid one get their responses."""
        self._ignores_input = True
        request = self._receiving
        if request is None:
            return
        exchange = self._exchange
        if request.is_answered:
            self._transport.close()
        elif request is not self._requests[0] or exchange is None:
            self._requests.pop()
        else:
            exchange.fail(400)

    # --- requests and responses -------------------------------------------------------------------

    def _advance(self) -> None:
        """Start the first request if that is possible, and read only while there is room."""
        requests = self._requests
        if self._exchange is None and not self._writing_paused:
            if requests and not self._transport.is_closing():
                self._start(requests[0])
            elif self._ignores_input:
                self._transport.write(encode_failure(400))
                self._transport.close()
        self._update_reading()

    def _update_reading(self) -> None:
        requests = self._requests
        pause = len(requests) > 1 or (len(requests) == 1 and len(requests[0].body) > BODY_BYTES_HIGH)
        if pause != self._reading_paused:
            self._reading_paused = pause
            if pause:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _start(self, request: Http1Request) -> None:
        if request.is_websocket:
            self.connection_lost(None)
            self._update_reading()
            self._open_websocket(request.head())
            return
        self._exchange = AsgiExchange(request, self._transport, self._update_reading, self._on_answered)
        self._task = asyncio.create_task(self._exchange.run(self._app, self._holder))

    def _on_answered(self) -> None:
        request = self._requests.pop(0)
        request.is_answered = self._was_active = True
        request.body = b""
        self._exchange = None
        if not request.keep_alive:
            self._transport.close()
        elif self._requests or self._ignores_input or self._reading_paused:
            self._advance()

    # --- for the socket ---------------------------------------------------------------------------

    @property
    def buffered_bytes(self) -> int:
        """About how much memory its requests use."""
        size = self._bytes_without_progress + fields_bytes(self._fields)
        for request in self._requests:
            size += request.memory_bytes
        return size

    def close_if_idle(self, now: int) -> None:
        """Close the connection if it has served no request for `KEEP_ALIVE_MS`; called every few seconds.

        A request with another one behind it does not count: the socket is not read then, so its end would be missed.
        """
        is_serving = self._exchange is not None and len(self._requests) == 1
        if self._was_active or is_serving or self._writing_paused:
            self._was_active = False
            self._active_at = now
        elif now - self._active_at > KEEP_ALIVE_MS:
            self._transport.close()

    def shutdown(self) -> None:
        """Close the connection now if it is idle, else after the response."""
        if self._requests:
            self._requests[0].keep_alive = False
        else:
            self._transport.close()
