"""The application that serves all HTTP requests of a port: access rules, clean paths, and then the route.

The rules for origins (CORS) and host names are etcd's, except `_allows_v2_write`.
"""

from collections.abc import Collection
from typing import Any, Final

from actors.gateway.apis.asgi import (
    PLAIN_TEXT,
    WEBSOCKET,
    AsgiApp,
    Event,
    Fields,
    Receive,
    Routes,
    Send,
    clean_path,
    not_found,
    respond,
)
from config.cluster import HttpConfig

WILDCARD: Final = "*"
METHODS_ALLOWED: Final = b"POST, GET, OPTIONS, PUT, DELETE"
HEADERS_ALLOWED: Final = b"accept, content-type, authorization"


def build_app(routes: Routes, http: HttpConfig) -> AsgiApp:
    async def routed(scope: Any, receive: Receive, send: Send) -> None:
        path: str = scope["path"]
        names = path.split("/", 3)
        above = ("/".join(names[:depth]) + "/" for depth in range(len(names) - 1, 1, -1))
        app = next((routes[each] for each in (path, *above) if each in routes), not_found)
        await app(scope, receive, send)

    return with_allowed_origins_and_hosts(with_clean_paths(routed), http.allowed_origins, http.allowed_hosts)


def with_clean_paths(app: AsgiApp) -> AsgiApp:
    """Return `app` for clean paths only, and redirect others, as Go's server does.

    A client whose base URL ends in a slash requests `//v3/kv/range`.
    """

    async def served(scope: Any, receive: Receive, send: Send) -> None:
        path, query = scope["raw_path"], scope["query_string"]
        if path[:1] not in (b"", b"/") or (clean := clean_path(path or b"/")) == path:
            await app(scope, receive, send)
        else:
            await respond(send, 307, [(b"location", clean + b"?" + query if query else clean)], b"")

    return served


def with_allowed_origins_and_hosts(app: AsgiApp, origins: Collection[str], hosts: Collection[str]) -> AsgiApp:
    """Return `app` for pages of `origins` only, and for the host names `hosts` only. An empty collection allows all."""

    async def guarded(scope: Any, receive: Receive, send: Send) -> None:
        fields = dict(reversed(scope["headers"]))
        host, origin = fields.get(b"host", b""), fields.get(b"origin", b"")
        is_origin_allowed = bool(origin) and _is_allowed(origin.decode("latin-1"), origins)
        cors = _cors(WILDCARD.encode()) if WILDCARD in origins else _cors(origin) if is_origin_allowed else []
        is_v2_write = scope["method"] not in ("GET", "HEAD") and scope["path"].startswith("/v2/")
        # Over TLS every host name is allowed, because the certificate has already authenticated the server.
        if scope["scheme"] != "https" and not _is_allowed(_host_name(host), hosts):
            await respond(send, 421, PLAIN_TEXT, _misdirected(_host_name(host)))
        elif WEBSOCKET in scope and origin and not is_origin_allowed:
            # Browsers protect other sites' HTTP responses from a page, but not the messages of a WebSocket.
            await respond(send, 403, PLAIN_TEXT, b"this origin is not allowed\n")
        elif scope["method"] == "OPTIONS":
            await respond(send, 200, PLAIN_TEXT + cors, b"")
        elif is_v2_write and not _allows_v2_write(origin, host, origins):
            await respond(send, 403, PLAIN_TEXT + cors, b"this origin is not allowed to write: name it in --cors\n")
        else:
            await app(scope, receive, _with_fields(send, cors))

    return guarded


def _allows_v2_write(origin: bytes, host: bytes, origins: Collection[str]) -> bool:
    """Return whether a request with these Origin and Host fields is allowed to write through the v2 API.

    A browser sends a form to any site without asking it, and adds the user's password or certificate. So the default
    `*` is not enough here: a foreign origin must be named.
    """
    return not origin or origin.partition(b"://")[2] == host != b"" or origin.decode("latin-1") in origins


def _is_allowed(value: str, allowed: Collection[str]) -> bool:
    return not allowed or WILDCARD in allowed or value in allowed


def _host_name(field: bytes) -> str:
    host = field.decode("latin-1")
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.rpartition(":")[0] if host.count(":") == 1 else host


def _cors(origin: bytes) -> Fields:
    return [
        (b"access-control-allow-methods", METHODS_ALLOWED),
        (b"access-control-allow-origin", origin),
        (b"access-control-allow-headers", HEADERS_ALLOWED),
    ]


def _misdirected(host: str) -> bytes:
    return (
        f"The host name {host!r} is not allowed.\n"
        "Use TLS, or add the name to --host-whitelist (http.allowed_hosts in the cluster file).\n"
        "The check prevents pages of other sites from reaching a node by a name that they control (CVE-2018-5702).\n"
    ).encode()


def _with_fields(send: Send, fields: Fields) -> Send:
    if not fields:
        return send

    async def sending(event: Event) -> None:
        if event["type"] == "http.response.start":
            event["headers"] = [*event.get("headers", []), *fields]
        await send(event)

    return sending
