"""The web application: pages, the API below `/api/`, and static files."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from actd import ActdError
from dashboard import header
from dashboard.clients import routes as clients
from dashboard.health import routes as health
from dashboard.health.history import HealthHistory
from dashboard.keys import routes as keys
from dashboard.logins import LoginRequired, Logins
from dashboard.overview import routes as overview
from dashboard.raft import routes as raft
from dashboard.raft.demo_controls import DemoControls
from dashboard.request_checks import RequestChecks
from dashboard.responses import BadRequest, on_error
from dashboard.settings import DashboardSettings
from dashboard.view import LOGIN, View, page

VIEWS: Final = (overview.VIEW, keys.VIEW, clients.VIEW, health.VIEW, raft.VIEW)
"""The navigation, in this order."""
STATIC: Final = Path(__file__).with_name("static")


def build_app(settings: DashboardSettings) -> Starlette:
    """Return the application. It connects to the cluster when it starts."""

    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        app.state.logins = Logins(settings.connection, settings.own_token)
        app.state.health = HealthHistory(app.state.logins)
        collecting = asyncio.create_task(app.state.health.run())
        app.state.demo_controls = DemoControls(settings.controls_fd)
        yield
        collecting.cancel()
        await asyncio.wait({collecting})
        await app.state.logins.close()

    async def first_view(_request: Request) -> Response:
        return RedirectResponse("/raft" if settings.controls_fd >= 0 else "/overview")  # the demo's controls are there

    def html(view: View) -> Route:
        text = page(view, VIEWS)

        async def respond(_request: Request) -> Response:
            return HTMLResponse(text)

        return Route(f"/{view.name}", respond)

    return Starlette(
        routes=[
            Route("/", first_view),
            *(html(view) for view in (*VIEWS, LOGIN)),
            *(Mount(f"/api/{view.name}", routes=list(view.routes)) for view in VIEWS),
            Mount("/api/cluster", routes=header.ROUTES),
            Mount("/static", StaticFiles(directory=STATIC)),
        ],
        middleware=[Middleware(RequestChecks, host_names=settings.host_names)],
        exception_handlers=dict.fromkeys((ActdError, LoginRequired, BadRequest), on_error),
        lifespan=lifespan,
    )
