"""Serves web pages that show a cluster: `actd dashboard --endpoints tcp://127.0.0.1:2381`.

`python -m tools.dashboard` in a checkout. Open http://127.0.0.1:2382/. It is a client like any other: the cluster does
not depend on it. If authentication is enabled, log in as a user of the store.
"""

import asyncio
import contextlib
import socket
import ssl
import sys
from pathlib import Path
from typing import Annotated, Final

import typer
import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send

from actd import CurveKeys
from actd.endpoints import initial_endpoints
from dashboard.application import build_app
from dashboard.listener import ListenRefused, open_listener, url_of
from dashboard.settings import DashboardSettings
from protocol.errors import ConfigError
from tools.command import Command

STOP_TIMEOUT_S: Final = 1

app = Command("dashboard", __doc__)


class QuietServer(uvicorn.Server):
    """A server that ends its open requests when it stops, and prints nothing about them."""

    def __init__(self, application: ASGIApp) -> None:
        async def respond(scope: Scope, receive: Receive, send: Send) -> None:
            with contextlib.suppress(asyncio.CancelledError):  # uvicorn would print its traceback
                await application(scope, receive, send)

        super().__init__(
            uvicorn.Config(respond, log_level="warning", access_log=False, timeout_graceful_shutdown=STOP_TIMEOUT_S)
        )

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop without waiting: streams never end, and calls to a stopped cluster end only at their timeout."""
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        for task in self.server_state.tasks:
            task.cancel()
        await super().shutdown(sockets)


@app.command()
def dashboard(
    endpoints: Annotated[
        str, typer.Option(help="ZeroMQ endpoints of the nodes, separated by commas")
    ] = "tcp://127.0.0.1:2381",
    listen: Annotated[str, typer.Option(help="address of the pages")] = "127.0.0.1:2382",
    listen_fd: Annotated[int, typer.Option(hidden=True, help="use this listening socket of the parent process")] = -1,
    host_name: Annotated[
        list[str] | None, typer.Option(help="another name under which browsers reach the dashboard; can be repeated")
    ] = None,
    allow_insecure_listen: Annotated[
        bool, typer.Option("--allow-insecure-listen", help="allow addresses that other machines reach, without TLS")
    ] = False,
    curve_key: Annotated[Path | None, typer.Option(help="the dashboard's .key_secret file, if nodes use CURVE")] = None,
    curve_servers: Annotated[Path | None, typer.Option(help="the .key file of the nodes, if they use CURVE")] = None,
    controls_fd: Annotated[int, typer.Option(hidden=True, help="the socket to the launcher of the demo")] = -1,
    ca_file: Annotated[str, typer.Option(help="CA of the nodes' certificates, to read their metrics")] = "",
) -> None:
    """Serve the dashboard until Ctrl-C or SIGTERM."""
    try:
        if listen_fd >= 0:
            listener = socket.socket(fileno=listen_fd)
        else:
            listener = open_listener(listen, allow_insecure=allow_insecure_listen)
        names = DashboardSettings.host_names | {listener.getsockname()[0], *(host_name or ())}
        curve = CurveKeys.load(curve_key, curve_servers) if curve_key and curve_servers else None
        settings = DashboardSettings(initial_endpoints(endpoints), frozenset(names), curve, ca_file, controls_fd)
    except (ListenRefused, ValueError) as error:
        raise ConfigError(str(error)) from error
    try:
        if ca_file:
            ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        raise ConfigError(f"--ca-file {ca_file}: {error.strerror}") from error
    server = QuietServer(build_app(settings))
    if listen_fd < 0:
        typer.echo(url_of(listener))
        sys.stdout.flush()
    asyncio.run(server.serve([listener]))


if __name__ == "__main__":
    app()
