"""One parsed HTTP/1.1 request and its response, served by an ASGI application.

Invariants: the application waits while its client does not read; an error in the application ends only its connection.
"""

import asyncio
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import unquote

from actors.gateway.apis.asgi import HOLDER, AsgiApp, Event, Fields, Receive, Send, http_scope
from actors.gateway.core.sharing import Holder
from actors.runtime.connection_errors import report_error
from storage.spool import SpoolUnreadable

OBJECT_BYTES: Final = 200
"""The memory of a header field without its text; a request has about five times as much."""
_STATUS_LINES: Final = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus}


class Http1Request:
    """A request whose head is complete. Its body grows while it is received."""

    def __init__(self, method: bytes, target: bytes, version: str, fields: Fields, keep_alive: bool) -> None:
        self.method = method
        self.target = target
        self.version = version
        self.fields = fields
        """The names are in lower case."""
        self.named = dict(fields)
        """The last value of each field."""
        self.keep_alive = keep_alive
        """Whether the connection stays open after the response."""
        self.body = b""
        """The part of the body that is received, but not read by the application."""
        self.is_complete = False
        self.is_answered = False
        self.is_websocket = False

    @property
    def is_valid(self) -> bool:
        """Whether it keeps the rules that the parser does not check: one host, no compression, a target in ASCII."""
        named = self.named
        if len(named) < len(self.fields):
            names = [name for name, _ in self.fields]
            if names.count(b"host") > 1 or names.count(b"transfer-encoding") > 1:
                return False
        encoding = named.get(b"transfer-encoding")
        if encoding is not None and encoding.lower() != b"chunked":
            return False
        return (b"host" in named or self.version != "1.1") and self.target.isascii()

    @property
    def memory_bytes(self) -> int:
        """About how much memory it uses."""
        return 5 * OBJECT_BYTES + len(self.target) + len(self.body) + fields_bytes(self.fields)

    def head(self, without_field: bytes = b"") -> bytes:
        """Return the request line and the header fields as they are sent."""
        lines = [b"%b: %b\r\n" % field for field in self.fields if field[0] != without_field]
        return b"%b %b HTTP/%b\r\n%b\r\n" % (self.method, self.target, self.version.encode(), b"".join(lines))


def fields_bytes(fields: Fields) -> int:
    """Return about how much memory header fields use."""
    size = 0
    for name, value in fields:
        size += OBJECT_BYTES + len(name) + len(value)
    return size


def encode_head(status: int, fields: Fields, *, keep_alive: bool) -> bytes:
    lines = [_STATUS_LINES.get(status) or b"HTTP/1.1 %d \r\n" % status, *(b"%b: %b\r\n" % field for field in fields)]
    return b"".join(lines) + (b"\r\n" if keep_alive else b"connection: close\r\n\r\n")


def encode_failure(status: int) -> bytes:
    """Return a response that has only the text of its status, and ends the connection."""
    text = HTTPStatus(status).phrase.encode()
    fields = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(text))]
    return encode_head(status, fields, keep_alive=False) + text


class AsgiExchange:
    """One request and its response."""

    def __init__(
        self,
        request: Http1Request,
        transport: asyncio.Transport,
        on_body_read: Callable[[], None],
        on_answered: Callable[[], None],
    ) -> None:
        self._has_sent_head = False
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
        self._is_chunked = False
        self._has_body = request.method != b"HEAD"

    async def run(self, app: AsgiApp, holder: Holder) -> None:
        request = self._request
        try:
            HOLDER.set(holder)
            scheme = "https" if self._transport.get_extra_info("sslcontext") else "http"
            scope = http_scope(request.version, request.method, scheme, request.target, request.fields)
            await with_absolute_urls(app)(scope, self._receive, self._send)
        except SpoolUnreadable:
            pass  # The response has lost its place on the disk to those of other clients.
        except Exception as error:  # noqa: BLE001 - an error in one page must not end the gateway
            report_error(error, "page")
        if not request.is_answered:
            self.fail(500)

    def fail(self, status: int) -> None:
        """End the connection, with `status` unless the response has begun."""
        if not self._has_sent_head:
            self._transport.write(encode_failure(status))
        self._transport.close()

    async def _receive(self) -> Event:
        request = self._request
        if self._awaits_continue and request.version == "1.1":
            self._awaits_continue = False
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        while not request.body and not request.is_complete:
            self.changed.clear()
            await self.changed.wait()
        body, request.body = request.body, b""
        self._on_body_read()
        return {"type": "http.request", "body": body, "more_body": not request.is_complete}

    async def _send(self, event: Event) -> None:
        await self.writable.wait()
        assert not self._request.is_answered, "it would be a part of the next response"
        if event["type"] == "http.response.start":
            self._send_head(event["status"], list(event.get("headers", ())))
            return
        body = bytes(event.get("body", b""))
        if body and self._has_body:
            self._transport.write(b"%x\r\n%b\r\n" % (len(body), body) if self._is_chunked else body)
        if not event.get("more_body", False):
            if self._is_chunked:
                self._transport.write(b"0\r\n\r\n")
            self._on_answered()

    def _send_head(self, status: int, fields: Fields) -> None:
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
        self._has_sent_head = True
        self._transport.write(encode_head(status, fields, keep_alive=request.keep_alive))


def with_absolute_urls(app: AsgiApp) -> AsgiApp:
    """Return `app`, which gets the path and the host of a request for an absolute URL, as in `GET http://host/path`."""

    async def served(scope: Any, receive: Receive, send: Send) -> None:
        target: bytes = scope["raw_path"]
        scheme, separator, rest = target.partition(b"://")
        if separator and scheme.lower() in (b"http", b"https"):
            authority, slash, path = rest.partition(b"/")
            host = authority.rpartition(b"@")[2]
            fields = [(b"host", host), *(field for field in scope["headers"] if field[0] != b"host")]
            raw_path = slash + path
            scope = {**scope, "raw_path": raw_path, "path": unquote(raw_path.decode("latin-1")), "headers": fields}
        await app(scope, receive, send)

    return served
