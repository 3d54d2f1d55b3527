"""The API of the view "Health"."""

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from dashboard.health.findings import findings, full_in
from dashboard.health.history import HealthHistory
from dashboard.logins import client_of
from dashboard.responses import BadRequest, answer
from dashboard.view import View


async def history(request: Request) -> Response:
    """Return the points after the time `after`, and what is wrong now."""
    await client_of(request).members(linearizable=False)  # refused if a login is necessary
    health: HealthHistory = request.app.state.health
    try:
        after = float(request.query_params.get("after", "0"))
    except ValueError as error:
        raise BadRequest("after must be a time") from error
    points = list(health.points)
    names = points[-1]["members"] if points else {}
    return answer(
        {
            "points": [point for point in points if point["time"] > after],
            "findings": [finding._asdict() for finding in findings(points)],
            "full_in_s": {name: full_in(points, name) for name in names},
        }
    )


VIEW: Final = View("health", "Health", (Route("/history", history),))
