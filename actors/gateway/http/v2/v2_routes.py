"""All pages of the v2 API."""

from actors.gateway.http.asgi_bodies_and_calls import Routes
from actors.gateway.http.node_metrics_and_debug_vars import NodeView
from actors.gateway.http.v2.v2_auth_pages import serve_auth
from actors.gateway.http.v2.v2_credentials_and_calls import V2Calls
from actors.gateway.http.v2.v2_index_page import serve_index
from actors.gateway.http.v2.v2_keys_asgi_and_waits import V2KeysApi
from actors.gateway.http.v2.v2_keys_parameters import V2_KEYS
from actors.gateway.http.v2.v2_member_pages import serve_machines, serve_members
from actors.gateway.http.v2.v2_page_helpers import V2Page
from actors.gateway.http.v2.v2_stats_pages import serve_stats


def v2_routes(calls: V2Calls, view: NodeView) -> Routes:
    cluster = view.identity.cluster
    trees: Routes = {
        V2_KEYS: V2KeysApi(calls, cluster),
        "/v2/auth": V2Page(calls, cluster, serve_auth),
        "/v2/members": V2Page(calls, cluster, serve_members(view.members)),
        "/v2/stats": V2Page(calls, cluster, serve_stats(view)),
    }
    return {
        **trees,
        **{f"{path}/": app for path, app in trees.items()},
        "/v2/machines": V2Page(calls, cluster, serve_machines(view.members)),
        "/v2/index": V2Page(calls, cluster, serve_index),
    }
