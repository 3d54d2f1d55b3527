"""Logins: who uses the dashboard, and the client that makes requests in their name.

The browser keeps the token of a login and sends it in a header. It would send a cookie to every server on the same
host, whatever its port, and for the pages of each of them.
"""

import asyncio
import contextlib
import functools
import secrets
import time
from typing import Final

from starlette.requests import Request

from actd import ActdError, AsyncClient
from dashboard.command_options import Connect

SESSION_HEADER: Final = "dashboard-session"
"""The token of a login, or empty. Each request to the API must have this header."""
IDLE_S_MAX: Final = 1800.0
LOGINS_MAX: Final = 100
EARLIER_CLIENTS_MAX: Final = 16
STATUS_TIMEOUT_S: Final = 1.0


class LoginRequired(Exception):
    """The token of the request is unknown or has expired."""


class _Login:
    """One login and its client."""

    def __init__(self, connect: Connect, user: str, password: str) -> None:
        self.user = user
        self._connect = functools.partial(connect, user, password)
        self.client = self._connect("")
        self._earlier: list[AsyncClient] = []
        """Clients that were replaced. Their streams can still be open."""
        self.moving = asyncio.Lock()
        self.members: dict[str, AsyncClient] = {}
        """A client for each member, by endpoint."""
        self.used_at = time.monotonic()

    async def move_to(self, endpoint: str) -> None:
        """Make further requests at `endpoint` while it answers."""
        self._earlier.append(self.client)
        self.client = self._connect(endpoint)
        if len(self._earlier) > EARLIER_CLIENTS_MAX:
            await self._earlier.pop(0).close()

    async def close(self) -> None:
        """Close all clients."""
        for client in (self.client, *self._earlier, *self.members.values()):
            await client.close()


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
            await login.client.members(linearizable=False)
        except ActdError:
            await login.close()
            raise
        await self._close_unused()
        token = secrets.token_urlsafe(32)
        self._logins[token] = login
        return token

    async def log_out(self, token: str) -> None:
        """End a login."""
        login = self._logins.pop(token, None)
        if login is not None:
            await login.close()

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
        """End all logins and close all clients."""
        for token in list(self._logins):
            await self.log_out(token)
        await self._anonymous.close()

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
    return _login_of(request).client


def member_clients(request: Request) -> dict[str, AsyncClient]:
    """Return a client for each member, by endpoint, that uses no other member.

    Raises:
        LoginRequired: the login has expired.
    """
    login = _login_of(request)
    for endpoint in login.client.endpoints:
        if endpoint not in login.members:
            login.members[endpoint] = login.client.at(endpoint)
    return login.members


async def leader_endpoint(request: Request) -> str | None:
    """Return the endpoint of the member that says that it leads; None if there is none."""
    for endpoint, client in list(member_clients(request).items()):
        with contextlib.suppress(ActdError):  # a member that is down
            status = await client.status(timeout_s=STATUS_TIMEOUT_S)
            if status.member_id == status.leader:
                return endpoint
    return None


async def client_at_leader(request: Request) -> AsyncClient:
    """Return the user's client after moving it to the leader, if there is one.

    A follower that serves a watch or a read is no longer lazy, which lowers the rate of a busy cluster.
    """
    login = _login_of(request)
    async with login.moving:
        with contextlib.suppress(ActdError):  # the caller's own request reports it
            status = await login.client.status(timeout_s=STATUS_TIMEOUT_S)
            if status.leader not in (0, status.member_id) and (endpoint := await leader_endpoint(request)):
                await login.move_to(endpoint)
    return login.client
