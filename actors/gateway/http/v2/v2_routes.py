"""All pages of the v2 API."""

from starlette.convertors import PathConvertor, register_url_convertor
from starlette.routing import Route

from actors.gateway.http.asgi_over_http2 import AsgiApp
from actors.gateway.http.node_metrics_and_debug_vars import NodeView
from actors.gateway.http.v2.v2_auth_pages import serve_auth
from actors.gateway.http.v2.v2_credentials_and_calls import V2Calls
from actors.gateway.http.v2.v2_index_page import serve_index
from actors.gateway.http.v2.v2_keys_asgi_and_waits import V2KeysApi
from actors.gateway.http.v2.v2_keys_parameters import V2_KEYS
from actors.gateway.http.v2.v2_member_pages import serve_machines, serve_members
from actors.gateway.http.v2.v2_page_helpers import V2Page
from actors.gateway.http.v2.v2_stats_pages import serve_stats
from protocol.types import ClusterId


class _AnyPath(PathConvertor):
    """Unlike starlette's `path`, it can have line feeds, as keys can."""

    regex = r"[\s\S]*"


register_url_convertor("any_path", _AnyPath())


def v2_routes(calls: V2Calls, cluster: ClusterId, view: NodeView) -> list[Route]:
    """Return the routes of the API."""
    pages: dict[str, AsgiApp] = {
        V2_KEYS: V2KeysApi(calls, cluster),
        "/v2/auth": V2Page(calls, cluster, serve_auth),
        "/v2/members": V2Page(calls, cluster, serve_members(view.members)),
        "/v2/stats": V2Page(calls, cluster, serve_stats(view)),
    }
    machines = V2Page(calls, cluster, serve_machines(view.members))
    routes = [Route("/v2/machines", machines), Route("/v2/index", V2Page(calls, cluster, serve_index))]
    for path, page in pages.items():
        routes += [Route(path, page), Route(f"{path}/{{rest:any_path}}", page)]
    return routes
