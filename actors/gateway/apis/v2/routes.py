"""The routes of the v2 API, and its small pages: members, statistics and the index.

`/v2/stats` lacks those of etcd's fields for which the node has no value. etcd has no `/v2/index`: it lets this server
continue the indexes of another one, whose nodes `commands.import_v2` copies.
"""

import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from starlette.responses import PlainTextResponse, Response

from actors.gateway.apis.asgi import Routes
from actors.gateway.apis.pages.node import NodeView
from actors.gateway.apis.v2.auth import serve_auth
from actors.gateway.apis.v2.calls import V2Calls
from actors.gateway.apis.v2.keys import V2KeysApi
from actors.gateway.apis.v2.page import (
    MethodNotAllowed,
    PageError,
    PageRequest,
    ServePage,
    V2Page,
    invalid_json,
    json_page,
    json_text,
    unknown_page,
)
from actors.gateway.apis.v2.parameters import V2_KEYS
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.membership import MemberView
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import NO_MEMBER, MemberId
from protocol.v2 import RAISED_INDEX_MAX, V2Action, V2Command
from storage.v2.apply import EXPIRES_METRIC, read_metric, write_metric

ListMembers = Callable[[], tuple[Sequence[MemberView], MemberId]]
"""Returns the member table and the leader."""
_CLUSTER = "/etcdserverpb.Cluster/"
_ID_MAX = (1 << 64) - 1

_WRITES: Final = {
    "sets": V2Action.SET,
    "delete": V2Action.DELETE,
    "update": V2Action.UPDATE,
    "create": V2Action.CREATE,
    "compareAndSwap": V2Action.COMPARE_AND_SWAP,
    "compareAndDelete": V2Action.COMPARE_AND_DELETE,
}
_ROUND_TRIP: Final = 'etcd_network_peer_round_trip_time_seconds{To="%x"}'


async def serve_index(request: PageRequest) -> Response:
    """Raise the index above the number in `{"above": ...}`. The response has the new index."""
    request.allow("PUT")
    await request.require_root()
    above = request.read_json().get("above")
    if type(above) is not int or not 0 <= above <= RAISED_INDEX_MAX:
        raise PageError(400, f"above: must be a number from 0 to {RAISED_INDEX_MAX}")
    raised = await request.change(V2Command(V2Action.RAISE_INDEX, previous_index=above))
    return json_page({"index": int.from_bytes(raised, "big")})


def serve_machines(list_members: ListMembers) -> ServePage:
    async def serve(request: PageRequest) -> Response:
        request.allow("GET", "HEAD")
        await request.require_user()
        return PlainTextResponse(", ".join(url for member in list_members()[0] for url in member.client_urls))

    return serve


def serve_members(list_members: ListMembers) -> ServePage:
    async def serve(request: PageRequest) -> Response:
        request.allow("GET", "POST", "DELETE", "PUT")
        name = "/".join(request.names[1:])
        if request.method == "GET":
            await request.require_user()
            request.is_permitted = True
            return _show(name, *list_members())
        await request.require_root()
        if request.method == "POST":
            return await _add(request)
        member = _member_id(name)
        errors = {ErrorCode.MEMBER_NOT_FOUND: _unknown(f"{member:x}")}
        if request.method == "DELETE":
            await request.call(_CLUSTER + "MemberRemove", rpc.MemberRemoveRequest(ID=member), errors)
        else:
            update = rpc.MemberUpdateRequest(ID=member, peerURLs=_peer_urls(request))
            await request.call(_CLUSTER + "MemberUpdate", update, errors | _url_errors())
        return Response(status_code=204)

    return serve


def _show(name: str, members: Sequence[MemberView], leader: MemberId) -> Response:
    if not name:
        return json_page({"members": [_fields(member) for member in members]})
    if name != "leader":
        raise PageError(404, "Not found")
    for member in members:
        if member.member == leader:
            return json_page(_fields(member))
    raise PageError(503, "During election")


async def _add(request: PageRequest) -> Response:
    addition = rpc.MemberAddRequest(peerURLs=_peer_urls(request))
    response = await request.call(_CLUSTER + "MemberAdd", addition, _url_errors())
    added = rpc.MemberAddResponse.FromString(response).member
    return json_page(_fields(MemberView(MemberId(added.ID), "", tuple(added.peerURLs), (), False)), 201)


def _url_errors() -> dict[ErrorCode, PageError]:
    return {
        ErrorCode.MEMBER_BAD_URLS: PageError(400, WIRE_ERRORS[ErrorCode.MEMBER_BAD_URLS].text),
        ErrorCode.MEMBER_EXISTS: PageError(409, "membership: ID exists"),
        ErrorCode.PEER_URL_EXISTS: PageError(409, "membership: peerURL exists"),
    }


def _peer_urls(request: PageRequest) -> list[str]:
    if request.content_type != "application/json":
        raise PageError(415, f"Bad Content-Type {request.content_type}, accept application/json")
    urls = request.read_json().get("peerURLs") or []
    if not isinstance(urls, list) or not all(isinstance(url, str) for url in urls):
        raise invalid_json()
    return urls


def _member_id(name: str) -> int:
    if not name:
        raise MethodNotAllowed
    try:
        member = int(name, 16)
    except ValueError:
        raise _unknown(name) from None
    if not 0 <= member <= _ID_MAX:
        raise _unknown(name)
    return member


def _unknown(name: str) -> PageError:
    return PageError(404, f"No such member: {name}")


def _fields(member: MemberView) -> dict[str, Any]:
    return {
        "id": f"{member.member:x}",
        "name": member.name,
        "peerURLs": list(member.peer_urls),
        "clientURLs": list(member.client_urls),
    }


def serve_stats(view: NodeView) -> ServePage:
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
