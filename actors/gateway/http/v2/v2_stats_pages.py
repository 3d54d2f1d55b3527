"""`/v2/stats`: the node's metrics in the form of the v2 API.

Etcd's fields for which the node has no value are missing.
"""

import time
from datetime import UTC, datetime
from typing import Any, Final

from starlette.responses import Response

from actors.gateway.http.node_metrics_and_debug_vars import NodeView
from actors.gateway.http.v2.v2_page_helpers import PageError, PageRequest, ServePage, json_text, unknown_page
from protocol.types import NO_MEMBER
from protocol.v2.v2_command import V2Action
from storage.v2.v2_dispatch import EXPIRES_METRIC, read_metric, write_metric

_WRITES: Final = {
    "sets": V2Action.SET,
    "delete": V2Action.DELETE,
    "update": V2Action.UPDATE,
    "create": V2Action.CREATE,
    "compareAndSwap": V2Action.COMPARE_AND_SWAP,
    "compareAndDelete": V2Action.COMPARE_AND_DELETE,
}
_ROUND_TRIP: Final = 'etcd_network_peer_round_trip_time_seconds{To="%x"}'


def serve_stats(view: NodeView) -> ServePage:
    """Return the pages."""
    started_s = time.time()
    pages = {"store": lambda: _store(view), "self": lambda: _self(view, started_s), "leader": lambda: _leader(view)}

    async def serve(request: PageRequest) -> Response:
        page = pages.get("/".join(request.names[1:]))
        if page is None:
            return unknown_page()
        request.allow("GET")
        await request.require_user()
        return Response(json_text(page()), media_type="application/json")

    return serve


def _store(view: NodeView) -> Any:
    """Return the requests of this member since its start; changes are counted by all members."""
    page = view.measured()
    counters = page.counters()
    counts = {}
    for result, failed in (("Success", False), ("Fail", True)):
        reads = (read_metric(recursive=recursive, failed=failed) for recursive in (False, True))
        counts[f"gets{result}"] = sum(int(counters.get(key, 0)) for key in reads)
        for name, action in _WRITES.items():
            counts[f"{name}{result}"] = int(counters.get(write_metric(action, failed=failed), 0))
    counts["expireCount"] = int(counters.get(EXPIRES_METRIC, 0))
    counts["watchers"] = int(page.gauges().get("etcd_debugging_store_watchers", 0))
    return counts


def _self(view: NodeView, started_s: float) -> Any:
    leader = view.members()[1]
    uptime_s = view.leadership_ms / 1000
    return {
        "name": view.identity.name,
        "id": f"{view.identity.member:x}",
        "state": "StateLeader" if leader == view.identity.member else "StateFollower",
        "startTime": _time(started_s),
        "leaderInfo": {
            "leader": f"{leader:x}" if leader != NO_MEMBER else "",
            "uptime": f"{uptime_s:.3f}s",
            "startTime": _time(time.time() - uptime_s),
        },
    }


def _leader(view: NodeView) -> Any:
    """Return the round trips of messages to the followers, in milliseconds."""
    members, leader = view.members()
    if leader != view.identity.member:
        raise PageError(403, "not current leader")
    histograms = view.measured().histograms()
    followers = {}
    for member in members:
        if member.member != leader:
            total_s, buckets = histograms.get(_ROUND_TRIP % member.member, (0.0, []))
            average_ms = 1000 * total_s / max(1, sum(buckets))
            followers[f"{member.member:x}"] = {
                "latency": {"average": average_ms},
                "counts": {"success": sum(buckets)},
            }
    return {"leader": f"{leader:x}", "followers": followers}


def _time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).isoformat().replace("+00:00", "Z")
