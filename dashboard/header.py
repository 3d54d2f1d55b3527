"""What the header of each page shows: the members, the leader, the revision and the user; and logging in."""

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from actd import Member, StatusResult
from actd.doctor import Reading
from dashboard.logins import SESSION_HEADER, Logins, login_of
from dashboard.responses import BadRequest, answer, json_body


async def summary(request: Request) -> Response:
    login = login_of(request)
    await login.at_leader()
    members, statuses = await login.members(), await login.statuses()
    newest = max(filter(None, statuses.values()), key=lambda one: (one.raft_term, one.revision), default=StatusResult())
    reading: Reading | None = request.app.state.health.reading
    working = {one.member.id for one in reading.members if reading.works(one)} if reading else set()

    def role(member: Member) -> str:
        if member not in statuses and member.id in working:
            return "unknown"
        if statuses.get(member) is None:
            return "down"
        return "leader" if member.id == newest.leader else "learner" if member.is_learner else "follower"

    described = [{"id": f"{member.id:x}", "name": member.name, "role": role(member)} for member in members]
    return answer({"user": login.user, "revision": newest.revision, "members": described})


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
