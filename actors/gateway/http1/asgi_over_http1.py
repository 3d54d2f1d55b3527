"""Serves one HTTP/1.1 request with an ASGI application.

Invariants: the application waits while its client does not read; an error in the application ends only its connection.
"""

import asyncio
from collections.abc import Callable

from actors.gateway.http.asgi_over_http2 import AsgiApp, Event, http_scope
from actors.gateway.http1.http1_messages import Http1Request, encode_failure, encode_response
from actors.runtime.connection_errors import report_error


class AsgiExchange:
    """One request and its response."""

    def __init__(
        self,
        request: Http1Request,
        transport: asyncio.Transport,
        on_body_read: Callable[[], None],
        on_answered: Callable[[], None],
    ) -> None:
        self.has_sent_head = False
        self.writable = asyncio.Event()
        """Cleared while the client does not read."""
        self.writable.set()
        self.changed = asyncio.Event()
        """Set when more of the request has arrived."""
        self._request = request
        self._transport = transport
        self._on_body_read = on_body_read
        self._on_answered = on_answered
        self._awaits_continue = request.named.get(b"expect", b"").lower() == b"100-continue"
        self._is_body_read = False
        self._is_chunked = False
        self._has_body = request.method != b"HEAD"
        self._has_ended = False

    async def run(self, app: AsgiApp, scheme: str) -> None:
        """Let `app` respond."""
        request = self._request
        try:
            scope = http_scope(request.version, request.method, scheme, request.target, request.fields)
            await app(scope, self._receive, self._send)
        except Exception as error:  # noqa: BLE001 - an error in one page must not end the gateway
            report_error(error, "page")
        if not self._has_ended:
            if not self.has_sent_head:
                self._transport.write(encode_failure(500))
            self._transport.close()

    def end(self) -> None:
        """Wake the application: the response is complete, or the client has disconnected."""
        self._has_ended = True
        self.changed.set()
        self.writable.set()

    async def _receive(self) -> Event:
        request = self._request
        if self._awaits_continue and request.version == "1.1":
            self._awaits_continue = False
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        while not self._has_ended:
            if request.body or (request.is_complete and not self._is_body_read):
                body, request.body = request.body, b""
                self._is_body_read = request.is_complete
                self._on_body_read()
                return {"type": "http.request", "body": body, "more_body": not self._is_body_read}
            self.changed.clear()
            await self.changed.wait()
        return {"type": "http.disconnect"}

    async def _send(self, event: Event) -> None:
        await self.writable.wait()
        if self._has_ended:
            return
        if event["type"] == "http.response.start":
            self._send_head(event["status"], list(event.get("headers", ())))
            return
        body = bytes(event.get("body", b""))
        if body and self._has_body:
            self._transport.write(b"%x\r\n%b\r\n" % (len(body), body) if self._is_chunked else body)
        if not event.get("more_body", False):
            if self._is_chunked:
                self._transport.write(b"0\r\n\r\n")
            self.end()
            self._on_answered()

    def _send_head(self, status: int, fields: list[tuple[bytes, bytes]]) -> None:
        request = self._request
        if any(b"\r" in value or b"\n" in value for _, value in fields):
            raise ValueError("a header field of the response has a line break")
        self._has_body = self._has_body and status not in (204, 304)
        has_length = any(name == b"content-length" for name, _ in fields)
        # HTTP/1.0 has no chunks: the body ends with the connection.
        self._is_chunked = self._has_body and not has_length and request.version == "1.1"
        if self._is_chunked:
            fields.append((b"transfer-encoding", b"chunked"))
        if self._awaits_continue and not request.is_complete:
            # The client can send its body or not, so we could not find the next request.
            request.keep_alive = False
        self._awaits_continue = False
        self.has_sent_head = True
        self._transport.write(encode_response(status, fields, b"", request.keep_alive))
