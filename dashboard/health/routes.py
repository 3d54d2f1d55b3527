"""The API of the view "Health"."""

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from dashboard.health.history import HealthHistory
from dashboard.logins import login_of
from dashboard.responses import BadRequest, answer
from dashboard.view import View


async def health_of(request: Request) -> HealthHistory:
    """Return the history to a visitor whom the cluster accepts."""
    health: HealthHistory = request.app.state.health
    login = login_of(request)
    if login is not health.observer and not login.user:
        await login.client.members(linearizable=False)
    return health


async def history(request: Request) -> Response:
    """Return the points after the time `after`, and when each member's store will be full."""
    health = await health_of(request)
    try:
        after = float(request.query_params.get("after", "0"))
    except ValueError as error:
        raise BadRequest("after must be a time") from error
    points = list(health.points)
    names = points[-1]["members"] if points else {}
    return answer(
        {
            "points": [point for point in points if point["time"] > after],
            "full_in_s": {name: health.doctor.full_in_s(name) for name in names},
        }
    )


VIEW: Final = View("health", "Health", (Route("/history", history),))
