"""Paths of HTTP requests in other forms than `/path`, which are served as by Go's HTTP server.

Proxies request absolute URLs, and a client whose base URL ends in a slash requests `//v3/kv/range`.
"""

import posixpath
from typing import Any
from urllib.parse import unquote

from actors.gateway.http.asgi_over_http2 import AsgiApp, Receive, Send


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


def with_clean_paths(app: AsgiApp) -> AsgiApp:
    """Return `app` for clean paths only; for others, such as `//health` or `/v3/../health`, redirect the client."""

    async def served(scope: Any, receive: Receive, send: Send) -> None:
        path: bytes = scope["raw_path"]
        clean = _clean(path)
        if path == clean or path[:1] not in (b"", b"/"):
            await app(scope, receive, send)
            return
        query: bytes = scope["query_string"]
        location = clean + b"?" + query if query else clean
        fields = [(b"location", location), (b"content-length", b"0")]
        await send({"type": "http.response.start", "status": 307, "headers": fields})
        await send({"type": "http.response.body", "body": b""})

    return served


def _clean(path: bytes) -> bytes:
    """Return the path without empty segments, `.` and `..`; a slash at its end remains."""
    clean = posixpath.normpath(b"/" + path.lstrip(b"/"))
    return clean + b"/" if path.endswith(b"/") and clean != b"/" else clean
