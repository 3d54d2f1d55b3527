"""The API of the view "Clients"."""

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from dashboard.clients import leases as lease_lists
from dashboard.clients import permissions as access_rules
from dashboard.clients.connections import list_members
from dashboard.keys.text import key_bytes
from dashboard.logins import client_of, clients_of
from dashboard.responses import BadRequest, answer
from dashboard.view import View


async def connections(request: Request) -> Response:
    """Return the connections and watchers of each member."""
    client = client_of(request)
    names = {f"{member.id:x}": member.name for member in await client.members(linearizable=False)}
    found = await list_members(clients_of(request).by_member())
    return answer({"members": [member | {"name": names.get(member.get("member", ""), "")} for member in found]})


async def leases(request: Request) -> Response:
    """Return the leases with their keys."""
    found, count = await lease_lists.read_leases(client_of(request))
    return answer({"leases": [lease_lists.described(lease) for lease in found], "count": count})


async def locks(request: Request) -> Response:
    client = client_of(request)
    found, count = await lease_lists.read_leases(client)
    read = {"leases": len(found), "keys": sum(len(lease.keys) for lease in found)}
    return answer({"queues": await lease_lists.read_queues(client, found), "read": read, "count": count})


async def access(request: Request) -> Response:
    """Return the users and roles."""
    return answer(await access_rules.read_access(client_of(request)))


async def check(request: Request) -> Response:
    """Return whether a user may read or write a key."""
    parameters = request.query_params
    user, action, key = parameters.get("user", ""), parameters.get("action", ""), key_bytes(parameters.get("key", ""))
    if not user or action not in ("read", "write") or not key:
        raise BadRequest("choose a user and enter a key")
    is_allowed, reason = await access_rules.check(client_of(request), user, action, key)
    return answer({"is_allowed": is_allowed, "reason": reason})


VIEW: Final = View(
    "clients",
    "Clients",
    tuple(Route(f"/{page.__name__}", page) for page in (connections, leases, locks, access, check)),
)
