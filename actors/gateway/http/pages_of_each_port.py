"""What the client ports and the metrics ports serve, and which clients cannot use the JSON gateway, as in etcd."""

from collections.abc import Callable, Collection
from typing import Any, Final

from actors.gateway.gateway_core import GatewayCore
from actors.gateway.grpc.method_metrics import GrpcServerState
from actors.gateway.http.asgi_bodies_and_calls import send_text
from actors.gateway.http.asgi_over_http2 import COMMON_NAME, AsgiApp, Receive, Send
from actors.gateway.http.cors_and_allowed_hosts import AccessRules, with_allowed_origins_and_hosts
from actors.gateway.http.node_metrics_and_debug_vars import NodeView
from actors.gateway.http.path_normalization import with_clean_paths
from actors.gateway.http.v2.v2_credentials_and_calls import V2Calls
from actors.gateway.http.v2.v2_keys_fast_path import V2DirectApi
from actors.gateway.http1.http1_server import HttpStack

METRICS_PAGES: Final = frozenset({"metrics", "health", "livez", "readyz", "version"})
"""The first path segments that the metrics port serves."""
JSON_PAGES: Final = frozenset({"v3", "v3beta"})
V2_PAGES: Final = frozenset({"v2"})
_NAME_IGNORED: Final = (
    b"CommonName of client sending a request against gateway will be ignored and not used as expected\n"
)


class PortPages:
    """Builds what the client ports and the metrics ports of one gateway serve."""

    def __init__(self, core: GatewayCore, view: NodeView, shared: GrpcServerState) -> None:
        """`shared` is that of the client ports."""
        self._core = core
        self._view = view
        self._shared = shared
        self._http = core.config.http
        self._v2_calls = V2Calls(shared, lambda: core.access.must_authorize, self._http.v2_key_space)

    def for_client_ports(self) -> HttpStack:
        """Return all pages, with the JSON gateway and the v2 API if they are configured."""
        core, http = self._core, self._http
        rules = AccessRules(http.allowed_origins, http.allowed_hosts)
        direct = V2DirectApi(self._v2_calls, core.identity.cluster, rules) if http.v2_api else None
        return HttpStack(self._shared.calls.loop, lambda: self._app(only_metrics=False), direct)

    def for_metrics_ports(self) -> tuple[GrpcServerState, HttpStack]:
        """Return gRPC without any method, and only `METRICS_PAGES`."""
        shared = self._shared
        no_calls = GrpcServerState(shared.calls, {}, self._core.config.limits, shared.health)
        return no_calls, HttpStack(shared.calls.loop, lambda: self._app(only_metrics=True))

    def _app(self, *, only_metrics: bool) -> AsgiApp:
        """Return the application for requests that are not gRPC; called at the first such request."""
        from actors.gateway.http.http_pages import build_app
        from actors.gateway.http.json_gateway import JsonGateway
        from actors.gateway.http.v2.v2_routes import v2_routes

        core, http = self._core, self._http
        routes = v2_routes(self._v2_calls, core.identity.cluster, self._view)
        app: AsgiApp = build_app(self._view, JsonGateway(self._shared), routes)
        if only_metrics:
            app = with_only_pages(app, METRICS_PAGES)
        elif http.json_gateway:
            app = without_common_names(app, lambda: core.access.enabled)
        else:
            app = without_pages(app, JSON_PAGES)
        if not http.v2_api:
            app = without_pages(app, V2_PAGES)
        return with_allowed_origins_and_hosts(with_clean_paths(app), http.allowed_origins, http.allowed_hosts)


def without_common_names(app: AsgiApp, is_auth_enabled: Callable[[], bool]) -> AsgiApp:
    """Return `app` that refuses JSON requests of clients with a common name while authentication is enabled.

    The JSON gateway ignores the common name, and such a client would expect it to be used.
    """

    async def answering(scope: Any, receive: Receive, send: Send) -> None:
        if scope.get(COMMON_NAME) and _first_word(scope) in JSON_PAGES and is_auth_enabled():
            await send_text(send, 400, _NAME_IGNORED, [])
            return
        await app(scope, receive, send)

    return answering


def with_only_pages(app: AsgiApp, pages: Collection[str]) -> AsgiApp:
    """Return `app` with only the paths that begin with one of `pages`."""
    return _limited(app, lambda page: page in pages)


def without_pages(app: AsgiApp, pages: Collection[str]) -> AsgiApp:
    """Return `app` without the paths that begin with one of `pages`."""
    return _limited(app, lambda page: page not in pages)


def _limited(app: AsgiApp, serves: Callable[[str], bool]) -> AsgiApp:
    async def limited(scope: Any, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and not serves(_first_word(scope)):
            await send_text(send, 404, b"404 page not found\n", [])
            return
        await app(scope, receive, send)

    return limited


def _first_word(scope: Any) -> str:
    return str(scope.get("path", "")).removeprefix("/").partition("/")[0]
