"""Requests of HTTP/1.1 after parsing, and heads of responses."""

from http import HTTPStatus
from typing import Final

from actors.gateway.http.asgi_bodies_and_calls import Fields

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
