"""Serves web pages that show a cluster of actd or etcd: `actd dashboard --endpoints 127.0.0.1:2379`.

`actd dashboard` in a checkout. Open the address that it prints. It is a client like any other, with the
connection flags of `actdctl`. If it has a certificate, key or password, only that address gives their rights; other
visitors log in as users of the store.
"""

import asyncio
import contextlib
import os
import secrets
import socket
import sys
from typing import Annotated, Final

import typer
import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send

from actd.ctl.connection import Connection, with_connection
from commands.command import Command
from dashboard.application import build_app
from dashboard.listener import LOOPBACK, TOKEN_VARIABLE, ListenRefused, open_listener, url_of
from dashboard.logins import has_credentials
from dashboard.settings import DashboardSettings
from protocol.errors import ConfigError

STOP_TIMEOUT_S: Final = 1
TOKEN_CHARACTERS_MIN: Final = 20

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
@with_connection
def dashboard(
    connection: Connection,
    listen: Annotated[str, typer.Option(help="address of the pages")] = "127.0.0.1:2382",
    listen_fd: Annotated[int, typer.Option(hidden=True, help="use this listening socket of the parent process")] = -1,
    host_name: Annotated[
        list[str] | None, typer.Option(help="another name under which browsers reach the dashboard; can be repeated")
    ] = None,
    allow_insecure_listen: Annotated[
        bool, typer.Option("--allow-insecure-listen", help="allow addresses that other machines reach, without TLS")
    ] = False,
    controls_fd: Annotated[int, typer.Option(hidden=True, help="the socket to the launcher of the demo")] = -1,
) -> None:
    """Serve the dashboard until Ctrl-C or SIGTERM."""
    given_token = os.environ.get(TOKEN_VARIABLE, "")
    if 0 < len(given_token) < TOKEN_CHARACTERS_MIN:
        raise ConfigError(f"{TOKEN_VARIABLE} could be guessed: give it {TOKEN_CHARACTERS_MIN} random characters")
    new_token = secrets.token_urlsafe(32) if has_credentials(connection) and not given_token else ""
    connection.client().close()  # refuses endpoints and files that are wrong, before the server starts
    try:
        if listen_fd >= 0:
            listener = socket.socket(fileno=listen_fd)
        else:
            listener = open_listener(listen, allow_insecure=allow_insecure_listen)
    except ListenRefused as error:
        raise ConfigError(str(error)) from error
    names = LOOPBACK | {listener.getsockname()[0], *(host_name or ())}
    server = QuietServer(build_app(DashboardSettings(connection, given_token or new_token, names, controls_fd)))
    if listen_fd < 0:
        typer.echo(url_of(listener, new_token))
        sys.stdout.flush()
    asyncio.run(server.serve([listener]))


if __name__ == "__main__":
    app()
