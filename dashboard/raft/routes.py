"""The API of the Raft view."""

import contextlib
from collections.abc import AsyncGenerator
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from actd import AsyncClient, CallTimedOut, Unavailable
from dashboard.logins import Login, login_of
from dashboard.raft.demo_controls import DemoControls
from dashboard.raft.reports import Report, reports_of_members
from dashboard.responses import BadRequest, answer, json_body, live
from dashboard.view import View

TRANSFER: Final = "transfer"
"""The leader carries out this action, not the launcher. Like the others, it is allowed only in a demo."""


async def events(request: Request) -> Response:
    """Stream what the members do."""
    return live(_reports(login_of(request)))


async def _reports(login: Login) -> AsyncGenerator[Report]:
    async with contextlib.AsyncExitStack() as stack:
        clients: list[AsyncClient] = []
        with contextlib.suppress(Unavailable, CallTimedOut):  # they report once they are started
            clients += (await login.by_member()).values()
        for endpoint in login.silent_endpoints:
            clients.append(await stack.enter_async_context(login.client.at(endpoint)))
        async for report in await stack.enter_async_context(contextlib.aclosing(reports_of_members(clients))):
            yield report


async def controls(request: Request) -> Response:
    """Return which members run and which links are cut; nothing if this is no demo."""
    login_of(request)
    demo: DemoControls = request.app.state.demo_controls
    return answer(await demo.request(action="show") if demo.is_available else {"members": None, "cuts": []})


async def control(request: Request) -> Response:
    """Stop, kill, pause or start a member, cut or repair a link, or transfer leadership."""
    login_of(request)
    demo: DemoControls = request.app.state.demo_controls
    body = await json_body(request)
    if body.get("action") == TRANSFER and demo.is_available:
        await transfer_leadership(request, str(body.get("member")))
        body = {"action": "show"}
    return answer(await demo.request(**body))


async def transfer_leadership(request: Request, name: str) -> None:
    login = login_of(request)
    target = next((member.id for member in await login.members() if member.name == name), None)
    if target is None:
        raise BadRequest(f"there is no member {name}")
    leader = await login.leader()
    if leader is None:
        raise BadRequest("no member leads now")
    await leader.move_leader(target)


VIEW: Final = View(
    "raft",
    "Raft",
    [Route("/events", events), Route("/controls", controls), Route("/control", control, methods=["POST"])],
)
