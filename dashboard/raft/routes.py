"""The API of the Raft view."""

import contextlib
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from actd import ActdError
from dashboard.logins import client_of, clients_of
from dashboard.raft.demo_controls import DemoControls
from dashboard.raft.reports import reports_of_members
from dashboard.responses import BadRequest, answer, json_body, live
from dashboard.view import View

TRANSFER: Final = "transfer"
"""The leader carries out this action, not the launcher. Like the others, it is allowed only in a demo."""
CONNECT_TIMEOUT_S: Final = 1.0


async def events(request: Request) -> Response:
    """Stream what the members do."""
    with contextlib.suppress(ActdError):
        # The first member that answers names the others.
        await client_of(request).members(linearizable=False, timeout_s=CONNECT_TIMEOUT_S)
    return live(reports_of_members(clients_of(request).by_member().values()))


async def controls(request: Request) -> Response:
    """Return which members run and which links are cut; nothing if this is no demo."""
    client_of(request)
    demo: DemoControls = request.app.state.demo_controls
    return answer(await demo.request(action="show") if demo.is_available else {"members": None, "cuts": []})


async def control(request: Request) -> Response:
    """Stop, kill, pause or start a member, cut or repair a link, or transfer leadership."""
    client_of(request)
    demo: DemoControls = request.app.state.demo_controls
    body = await json_body(request)
    if body.get("action") == TRANSFER and demo.is_available:
        await transfer_leadership(request, str(body.get("member")))
        body = {"action": "show"}
    return answer(await demo.request(**body))


async def transfer_leadership(request: Request, name: str) -> None:
    members = await client_of(request).members(linearizable=False)
    target = next((member.id for member in members if member.name == name), None)
    if target is None:
        raise BadRequest(f"there is no member {name}")
    leader = await clients_of(request).leader_endpoint()
    if leader is None:
        raise BadRequest("no member leads now")
    await clients_of(request).by_member()[leader].move_leader(target)


VIEW: Final = View(
    "raft",
    "Raft",
    [Route("/events", events), Route("/controls", controls), Route("/control", control, methods=["POST"])],
)
