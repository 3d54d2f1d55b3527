"""The HTTP pages of the client port: /version, /health, /livez, /readyz, /metrics, /debug/vars and /openapi.json.

Paths, methods, query parameters and texts are etcd's. The data comes from `NodeView`.
"""

import asyncio
import functools
import json
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final

from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4
from starlette.datastructures import QueryParams

from actors.gateway.apis.asgi import PLAIN_TEXT, AsgiApp, Fields, Receive, Routes, Send, respond, send_head
from actors.gateway.apis.pages.health import probe_response
from actors.gateway.apis.pages.node import NodeView
from protocol.versions import ETCD_VERSION, STORAGE_VERSION

OPENAPI: Final = Path(__file__).with_name("openapi.json")
"""The OpenAPI description of the JSON gateway; created by `tools.generate.openapi`."""
PAUSE_FACTOR: Final = 4
"""After an expensive page, the pause before the next is this many times as long as its creation took."""
Page = Callable[[str, QueryParams], Awaitable[tuple[int, bytes]]]
"""Gets the path and the query of a GET, and returns the status and the body of its response."""


class SharedPage[T]:
    """A page that is much more expensive than a request: it is created once for all requests that wait for it."""

    def __init__(self, make: Callable[[], Awaitable[T]]) -> None:
        self._make = make
        self._next: asyncio.Future[T] | None = None
        """The page that will be created next."""
        self._pause_ends = 0.0

    async def get(self) -> T:
        """Return a page whose creation begins after this call."""
        if self._next is None:
            self._next = asyncio.ensure_future(self._make_next())
        return await asyncio.shield(self._next)

    async def _make_next(self) -> T:
        await asyncio.sleep(max(0.0, self._pause_ends - time.monotonic()))
        self._next = None
        began = time.monotonic()
        try:
            return await self._make()
        finally:
            ended = time.monotonic()
            self._pause_ends = ended + PAUSE_FACTOR * (ended - began)


def monitoring_routes(view: NodeView) -> Routes:
    """Return the pages that the metrics port serves as well."""
    shared_metrics = SharedPage(view.metrics)

    async def version(_path: str, _query: QueryParams) -> tuple[int, bytes]:
        return 200, _json({"etcdserver": ETCD_VERSION, "etcdcluster": view.cluster_version, "storage": STORAGE_VERSION})

    async def health(_path: str, query: QueryParams) -> tuple[int, bytes]:
        serializable = query.get("serializable") == "true"
        result = await view.health_checks.health(serializable=serializable, excluded=query.getlist("exclude"))
        body = {"health": "true" if result.healthy else "false", "reason": result.reason}
        return 200 if result.healthy else 503, _json(body)

    async def metrics(_path: str, _query: QueryParams) -> tuple[int, bytes]:
        return 200, await shared_metrics.get()

    async def probe(path: str, query: QueryParams) -> tuple[int, bytes]:
        page, *asked = path[1:].split("/")
        names = asked or [name for name in view.health_checks.checks[page] if name not in query.getlist("exclude")]
        results = await view.health_checks.run_checks(page, names)
        status, text = probe_response(page, results, verbose="verbose" in query)
        return status, text.encode()

    routes = {
        "/version": _get(version, _content_type("application/json")),
        "/health": _get(health, _content_type("text/plain; charset=utf-8")),
        "/metrics": _get(metrics, _content_type(CONTENT_TYPE_PLAIN_0_0_4)),
    }
    for page, checks in view.health_checks.checks.items():
        routes |= dict.fromkeys([f"/{page}", *(f"/{page}/{check}" for check in checks)], _get(probe, PLAIN_TEXT))
    return routes


def debug_routes(view: NodeView) -> Routes:
    shared_variables = SharedPage(view.variables)

    async def variables(_path: str, _query: QueryParams) -> tuple[int, bytes]:
        return 200, _json(await shared_variables.get())

    async def openapi(_path: str, _query: QueryParams) -> tuple[int, bytes]:
        return 200, _openapi()

    return {
        "/debug/vars": _get(variables, _content_type("application/json; charset=utf-8")),
        "/openapi.json": _get(openapi, _content_type("application/json")),
    }


def _get(page: Page, fields: Fields) -> AsgiApp:
    """Return the application of a page. As etcd's, it refuses HEAD."""

    async def serve(scope: Any, _receive: Receive, send: Send) -> None:
        if scope["method"] == "GET":
            status, body = await page(scope["path"], QueryParams(scope["query_string"]))
            # Not in pieces, which are copies: thousands of unread responses can share one large page.
            await send_head(send, status, [*fields, (b"content-length", b"%d" % len(body))])
            await send({"type": "http.response.body", "body": body})
        else:
            await respond(send, 405, [*PLAIN_TEXT, (b"allow", b"GET")], b"Method Not Allowed\n")

    return serve


def _content_type(value: str) -> Fields:
    return [(b"content-type", value.encode())]


def _json(value: Mapping[str, object]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


@functools.cache
def _openapi() -> bytes:
    return OPENAPI.read_bytes()
