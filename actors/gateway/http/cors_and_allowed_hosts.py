"""Access rules of the HTTP pages: allowed origins (CORS) and host names.

The rules are etcd's, except `allows_v2_write`. Over TLS every host name is allowed, because the certificate has already
authenticated the server.
"""

from collections.abc import Collection
from typing import Any, Final

from actors.gateway.http.asgi_bodies_and_calls import send_text
from actors.gateway.http.asgi_over_http2 import WEBSOCKET, AsgiApp, Event, Receive, Send

WILDCARD: Final = "*"
METHODS_ALLOWED: Final = b"POST, GET, OPTIONS, PUT, DELETE"
HEADERS_ALLOWED: Final = b"accept, content-type, authorization"


class AccessRules:
    """The allowed origins and host names. An empty collection allows all."""

    def __init__(self, origins: Collection[str], hosts: Collection[str]) -> None:
        self._origins = origins
        self._hosts = hosts
        self._allows_all_hosts = _is_allowed(WILDCARD, hosts)
        self._fields_for_all = _cors(WILDCARD.encode()) if WILDCARD in origins else []

    def allows_host(self, field: bytes) -> bool:
        """Return whether a request without TLS is allowed to have this Host field."""
        return self._allows_all_hosts or _host_name(field) in self._hosts

    def allows_origin(self, field: bytes) -> bool:
        """Return whether a page of the origin in this field is allowed to read responses."""
        return _is_allowed(field.decode("latin-1"), self._origins)

    def allows_v2_write(self, origin: bytes, host: bytes) -> bool:
        """Return whether a request with these Origin and Host fields is allowed to write through the v2 API.

        A browser sends a form to any site without asking it, and adds the user's password or certificate. So the
        default `*` is not enough here: a foreign origin must be named.
        """
        return not origin or origin.partition(b"://")[2] == host != b"" or origin.decode("latin-1") in self._origins

    def cors_fields(self, origin: bytes) -> list[tuple[bytes, bytes]]:
        """Return the CORS fields of the response to a request with this Origin field. Do not change the list."""
        return self._fields_for_all or (_cors(origin) if origin and self.allows_origin(origin) else [])


def with_allowed_origins_and_hosts(app: AsgiApp, origins: Collection[str], hosts: Collection[str]) -> AsgiApp:
    """Return `app` for pages of `origins` only, and over plain HTTP for the host names `hosts` only."""
    rules = AccessRules(origins, hosts)

    async def guarded(scope: Any, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        fields = dict(reversed(scope["headers"]))
        host = fields.get(b"host", b"")
        if scope.get("scheme") != "https" and not rules.allows_host(host):
            await send_text(send, 421, _misdirected(_host_name(host)), [])
            return
        origin = fields.get(b"origin", b"")
        if WEBSOCKET in scope and origin and not rules.allows_origin(origin):
            # Browsers protect other sites' HTTP responses from a page, but not the messages of a WebSocket.
            await send_text(send, 403, b"this origin is not allowed\n", [])
            return
        cors = rules.cors_fields(origin)
        if scope["method"] == "OPTIONS":
            await send_text(send, 200, b"", cors)
            return
        is_v2_write = scope["method"] not in ("GET", "HEAD") and scope["path"].startswith("/v2/")
        if is_v2_write and not rules.allows_v2_write(origin, host):
            await send_text(send, 403, b"this origin is not allowed to write: name it in --cors\n", cors)
            return
        await app(scope, receive, _with_fields(send, cors))

    return guarded


def _is_allowed(value: str, allowed: Collection[str]) -> bool:
    return not allowed or WILDCARD in allowed or value in allowed


def _host_name(field: bytes) -> str:
    """Return the value of a Host field without its port."""
    host = field.decode("latin-1")
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.rpartition(":")[0] if host.count(":") == 1 else host


def _cors(origin: bytes) -> list[tuple[bytes, bytes]]:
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


def _with_fields(send: Send, fields: list[tuple[bytes, bytes]]) -> Send:
    if not fields:
        return send

    async def sending(event: Event) -> None:
        if event["type"] == "http.response.start":
            event["headers"] = [*event.get("headers", []), *fields]
        await send(event)

    return sending
