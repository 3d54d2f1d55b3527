"""What the header of each page shows: the members, the leader, the revision and the user; and logging in."""

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from dashboard.health.history import HealthHistory
from dashboard.logins import SESSION_HEADER, Logins, clients_of, user_of
from dashboard.responses import BadRequest, answer, json_body


async def summary(request: Request) -> Response:
    client = await clients_of(request).at_leader()
    members = await client.members(linearizable=False)
    status = await client.status()
    health: HealthHistory = request.app.state.health
    health.use_members(members)
    silent = await health.silent_members()
    return answer(
        {
            "user": user_of(request),
            "revision": status.revision,
            "term": status.raft_term,
            "version": status.version,
            "members": [
                {
                    "id": f"{member.id:x}",
                    "name": member.name,
                    "is_leader": member.id == status.leader,
                    "is_learner": member.is_learner,
                    "is_down": member.name in silent,
                }
                for member in members
            ],
        }
    )


async def log_in(request: Request) -> Response:
    """Log in with the name and password of a user of the store; return the token."""
    body = await json_body(request)
    user, password = body.get("user"), body.get("password")
    if not isinstance(user, str) or not isinstance(password, str) or not user:
        raise BadRequest("enter a user and a password")
    logins: Logins = request.app.state.logins
    return answer({"token": await logins.log_in(user, password)})


async def log_out(request: Request) -> Response:
    logins: Logins = request.app.state.logins
    await logins.log_out(request.headers[SESSION_HEADER])
    return answer({})


ROUTES: Final = (
    Route("/", summary),
    Route("/login", log_in, methods=["POST"]),
    Route("/logout", log_out, methods=["POST"]),
)
