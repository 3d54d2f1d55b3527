"""`/v2/members`, and `/v2/machines` with the client URLs of all members."""

from collections.abc import Callable, Sequence
from typing import Any

from starlette.responses import PlainTextResponse, Response

from actors.gateway.http.v2.v2_page_helpers import (
    MethodNotAllowed,
    PageError,
    PageRequest,
    ServePage,
    invalid_json,
    json_page,
)
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.messages.membership import MemberView
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import MemberId

ListMembers = Callable[[], tuple[Sequence[MemberView], MemberId]]
"""Returns the member table and the leader."""
_CLUSTER = "/etcdserverpb.Cluster/"
_ID_MAX = (1 << 64) - 1


def serve_machines(list_members: ListMembers) -> ServePage:
    """Return the page `/v2/machines`."""

    async def serve(request: PageRequest) -> Response:
        request.allow("GET", "HEAD")
        await request.require_user()
        return PlainTextResponse(", ".join(url for member in list_members()[0] for url in member.client_urls))

    return serve


def serve_members(list_members: ListMembers) -> ServePage:
    """Return the page `/v2/members` with all below it."""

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
    """Return the member id in a path."""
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
