"""The API of the view "Clients"."""

from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from actd import PermissionDenied, Unsupported
from dashboard.clients import leases as lease_lists
from dashboard.clients import permissions as access_rules
from dashboard.clients.connections import list_members, own_addresses
from dashboard.keys.text import key_bytes
from dashboard.logins import client_of, login_of
from dashboard.responses import BadRequest, answer
from dashboard.view import View


async def connections(request: Request) -> Response:
    """Return the connections and watchers of each member."""
    return answer({"members": await list_members(login_of(request)), "own_addresses": own_addresses()})


async def leases(request: Request) -> Response:
    """Return the leases with their keys."""
    found, count = await lease_lists.read_leases(client_of(request))
    return answer({"leases": [lease_lists.described(lease) for lease in found], "count": count})


async def locks(request: Request) -> Response:
    """Return locks and elections. Each participant has the client that keeps its lease alive, if that is known."""
    client = client_of(request)
    found, count = await lease_lists.read_leases(client)
    queues = await lease_lists.read_queues(client, found)
    listed: list[dict[str, Any]] = []
    why_unknown = ""
    try:
        listed = [
            one for member in (await list_members(login_of(request)) if queues else ()) for one in member["connections"]
        ]
    except PermissionDenied:
        why_unknown = "Only root sees the user and address of a holder."
    except Unsupported:
        why_unknown = "etcd does not tell which client keeps a lease alive."
    owners = {
        f"{lease:x}": {field: one[field] for field in ("user", "name", "address")}
        for one in listed
        for lease in one["leases"]
    }
    for queue in queues:
        for participant in (queue["holder"], *queue["waiting"]):
            participant["client"] = owners.get(participant["lease"])
    read = {"leases": len(found), "keys": sum(len(lease.keys) for lease in found), "connections": len(listed)}
    return answer({"queues": queues, "read": read, "count": count, "why_unknown": why_unknown})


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
