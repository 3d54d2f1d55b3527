"""The HTTP pages of the client port: /version, /health, /livez, /readyz, /metrics, /debug/vars, and the JSON gateway.

Paths, methods, query parameters and texts are etcd's. The data comes from `NodeView`.
"""

import asyncio
import functools
import json
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final, Generic, TypeVar

from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from actors.gateway.http.health_checks import probe_response
from actors.gateway.http.json_gateway import JsonGateway
from actors.gateway.http.json_paths import API_PREFIX, OLD_API_PREFIX
from actors.gateway.http.node_metrics_and_debug_vars import NodeView

OPENAPI: Final = Path(__file__).with_name("openapi.json")
"""The OpenAPI description of the JSON gateway; created by `tools.generate.openapi`."""
PAUSE_FACTOR: Final = 4
"""After an expensive page, the pause before the next is this many times as long as its creation took."""
_PLAIN = {"X-Content-Type-Options": "nosniff"}
T = TypeVar("T")


class SharedPage(Generic[T]):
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


@functools.cache
def _openapi() -> bytes:
    return OPENAPI.read_bytes()


def _json(value: Mapping[str, object], status: int = 200, content_type: str = "application/json") -> Response:
    text = json.dumps(value, separators=(",", ":"))
    return Response(text, status, headers={"Content-Type": content_type})


def build_app(view: NodeView, json_gateway: JsonGateway, v2_routes: list[Route]) -> Starlette:
    """Return the application with the pages of `view`, the JSON gateway and the v2 API."""
    shared_metrics = SharedPage(view.metrics)
    shared_variables = SharedPage(view.variables)

    async def version(_request: Request) -> Response:
        return _json(
            {
                "etcdserver": view.server_version,
                "etcdcluster": view.cluster_version,
                "storage": view.storage_version,
            }
        )

    async def health(request: Request) -> Response:
        serializable = request.query_params.get("serializable") == "true"
        excluded = request.query_params.getlist("exclude")
        result = await view.health_checks.health(serializable=serializable, excluded=excluded)
        body = {"health": "true" if result.healthy else "false", "reason": result.reason}
        return _json(body, 200 if result.healthy else 503, "text/plain; charset=utf-8")

    async def metrics(_request: Request) -> Response:
        return Response(await shared_metrics.get(), headers={"Content-Type": CONTENT_TYPE_PLAIN_0_0_4})

    async def variables(_request: Request) -> Response:
        return _json(await shared_variables.get(), content_type="application/json; charset=utf-8")

    async def openapi(_request: Request) -> Response:
        return Response(_openapi(), media_type="application/json")

    async def checks(request: Request) -> Response:
        page = request.url.path.split("/")[1]
        return await _run_checks(view, request, page)

    async def not_found(_request: Request, _error: Exception) -> Response:
        return _not_found()

    async def not_allowed(_request: Request, _error: Exception) -> Response:
        return PlainTextResponse("Method Not Allowed\n", 405, headers={**_PLAIN, "Allow": "GET"})

    pages = {"/version": version, "/health": health, "/metrics": metrics, "/openapi.json": openapi}
    pages["/debug/vars"] = variables
    for page in view.health_checks.checks:
        pages |= {f"/{page}": checks, f"/{page}/{{check}}": checks}
    routes = [Route(path, page, methods=["GET"]) for path, page in pages.items()]
    for route in routes:
        route.methods = {"GET"}  # etcd's pages refuse HEAD, and do not list it in Allow
    routes += [Route(f"{prefix}/{{rest:path}}", json_gateway) for prefix in (API_PREFIX, OLD_API_PREFIX)]
    app = Starlette(routes=routes + v2_routes, exception_handlers={404: not_found, 405: not_allowed})
    app.router.redirect_slashes = False  # as in etcd, there is no page `/version/`
    return app


def _not_found() -> Response:
    return PlainTextResponse("404 page not found\n", 404, headers=_PLAIN)


async def _run_checks(view: NodeView, request: Request, page: str) -> Response:
    """Respond to a page of checks, or to one check."""
    known = view.health_checks.checks[page]
    asked = request.path_params.get("check")
    if asked is not None and asked not in known:
        return _not_found()
    excluded = set(request.query_params.getlist("exclude"))
    names = [asked] if asked is not None else [name for name in known if name not in excluded]
    results = await view.health_checks.run_checks(page, names)
    status, text = probe_response(page, results, verbose="verbose" in request.query_params)
    return PlainTextResponse(text, status, headers=_PLAIN)
