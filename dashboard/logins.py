"""Logins: who uses the dashboard, and for how long a login lasts.

The browser keeps the token of a login and sends it in a header. It would send a cookie to every server on the same
host, whatever its port, and for the pages of each of them.
"""

import secrets
import time
from typing import Final

from starlette.requests import Request

from actd import ActdError, AsyncClient
from dashboard.settings import Connect
from dashboard.user_clients import UserClients

SESSION_HEADER: Final = "dashboard-session"
"""The token of a login, or empty. Each request to the API must have this header."""
IDLE_S_MAX: Final = 1800.0
LOGINS_MAX: Final = 100


class LoginRequired(Exception):
    """The token of the request is unknown or has expired."""


class _Login:
    """One login and its clients."""

    def __init__(self, connect: Connect, user: str, password: str) -> None:
        self.user = user
        self.clients = UserClients(connect, user, password)
        self.used_at = time.monotonic()


class Logins:
    """The open logins. Requests without a login share one client, which suffices while authentication is disabled."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._logins: dict[str, _Login] = {}
        self._anonymous = _Login(connect, "", "")

    async def log_in(self, user: str, password: str) -> str:
        """Return the token of a new login.

        Raises:
            ActdError: the store refuses the user.
        """
        login = _Login(self._connect, user, password)
        try:
            await login.clients.current.members(linearizable=False)
        except ActdError:
            await login.clients.close()
            raise
        await self._close_unused()
        token = secrets.token_urlsafe(32)
        self._logins[token] = login
        return token

    async def log_out(self, token: str) -> None:
        login = self._logins.pop(token, None)
        if login is not None:
            await login.clients.close()

    def find(self, token: str) -> _Login:
        """Return a login.

        Raises:
            LoginRequired: there is no such login.
        """
        if not token:
            return self._anonymous
        login = self._logins.get(token)
        now = time.monotonic()
        if login is None or now - login.used_at > IDLE_S_MAX:
            raise LoginRequired
        login.used_at = now
        return login

    async def close(self) -> None:
        for token in list(self._logins):
            await self.log_out(token)
        await self._anonymous.clients.close()

    async def _close_unused(self) -> None:
        """Close expired logins, and the one that is idle for longest if there are too many."""
        oldest_first = sorted(self._logins, key=lambda token: self._logins[token].used_at)
        now = time.monotonic()
        for position, token in enumerate(oldest_first):
            too_many = len(oldest_first) - position >= LOGINS_MAX
            if too_many or now - self._logins[token].used_at > IDLE_S_MAX:
                await self.log_out(token)


def _login_of(request: Request) -> _Login:
    logins: Logins = request.app.state.logins
    return logins.find(request.headers[SESSION_HEADER])


def user_of(request: Request) -> str:
    """Return the user who has logged in, or an empty string."""
    return _login_of(request).user


def client_of(request: Request) -> AsyncClient:
    """Return the client that makes requests in the name of the user.

    Raises:
        LoginRequired: the login has expired.
    """
    return _login_of(request).clients.current


def clients_of(request: Request) -> UserClients:
    """Return all clients of the user, for requests to the leader or to each member.

    Raises:
        LoginRequired: the login has expired.
    """
    return _login_of(request).clients
