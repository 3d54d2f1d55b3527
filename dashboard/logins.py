"""Logins: who uses the dashboard, and the clients that make requests in their names.

The browser keeps the token of a login and sends it in a header. It would send a cookie to every server on the same
host, whatever its port, and for the pages of each of them.

Invariant: a certificate, key or password of the dashboard gives no rights to a visitor who has neither the token of
the dashboard's own login nor the password of a user.
"""

import asyncio
import contextlib
import secrets
import time
from dataclasses import replace
from typing import Final

from starlette.requests import Request

from actd import ActdError, AsyncClient, Member, PermissionDenied, RequestRefused, StatusResult
from actd.ctl.connection import Connection
from protocol.documents.usage import DiskUsage

SESSION_HEADER: Final = "dashboard-session"
"""The token of a login, or empty. Each request to the API must have this header."""
IDLE_S_MAX: Final = 1800.0
LOGINS_MAX: Final = 100
EARLIER_CLIENTS_MAX: Final = 16
PROBE_TIMEOUT_S: Final = 2.0
SEARCH_PAUSE_S: Final = 5.0
"""Time between two searches for the endpoint of a member that has no client."""


class LoginRequired(Exception):
    """The token of the request is unknown or has expired."""


class Login:
    """One user's clients: `client` makes all requests that need no certain member."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.user = connection.user
        self.is_root = False
        self.used_at = time.monotonic()
        self.client = self.connect()
        self.scans: dict[bytes, tuple[float, DiskUsage]] = {}
        """The time and result of the last scans of the store, by prefix. They depend on the user's permissions."""
        self._earlier: list[AsyncClient] = []
        """Clients that were replaced. Their streams can still be open."""
        self._members: dict[Member, AsyncClient | None] = {}
        self._search_at = 0.0
        self._changing = asyncio.Lock()

    def connect(self, first: tuple[str, ...] = ()) -> AsyncClient:
        """Return a new client, which tries the endpoints `first` before the others."""
        endpoints = dict.fromkeys([*first, *self._connection.endpoints.split(",")])
        return AsyncClient(list(endpoints), name="dashboard", **self._connection.options())

    async def members(self) -> dict[Member, AsyncClient | None]:
        """Return the members, each with a client if it has an endpoint; the last known ones if none answers.

        Raises:
            ActdError: the cluster refuses this login, or no member has ever answered.
        """
        try:
            members = await self.client.members(
                linearizable=False, timeout_s=PROBE_TIMEOUT_S if self._members else None
            )
            async with self._changing:
                is_due = None in self._members.values() and time.monotonic() > self._search_at
                if is_due or set(members) != self._members.keys():
                    await self._use(members, await self.client.by_member())
                    self._search_at = time.monotonic() + SEARCH_PAUSE_S
        except ActdError as error:
            if isinstance(error, RequestRefused) or not self._members:
                raise
        return self._members

    async def _use(self, members: tuple[Member, ...], new: dict[Member, AsyncClient]) -> None:
        """Take a new list of members. Those that were known keep their clients, and so their streams."""
        old = dict(self._members)
        self._members = {member: old.pop(member, None) or new.pop(member, None) for member in members}
        for unused in filter(None, (*old.values(), *new.values())):
            await unused.close()

    async def by_member(self) -> dict[Member, AsyncClient]:
        """Return those of `members` that have a client. The caller must not close it."""
        return {member: client for member, client in (await self.members()).items() if client}

    @property
    def silent_endpoints(self) -> set[str]:
        """The endpoints of members without a client. A ZeroMQ endpoint tells whose it is only while it answers."""
        clients = list(filter(None, self._members.values()))
        if clients and len(clients) == len(self._members):
            return set()
        return set(self.client.endpoints) - {endpoint for client in clients for endpoint in client.endpoints}

    async def statuses(self) -> dict[Member, StatusResult | None]:
        """Return the status of each member that has a client; None if it does not answer now."""
        clients = await self.by_member()
        return dict(zip(clients, await asyncio.gather(*map(_status, clients.values())), strict=True))

    async def leader(self) -> AsyncClient | None:
        """Return the client of the member that says that it leads."""
        statuses = await self.statuses()
        leaders = [member for member, status in statuses.items() if status and status.leader == member.id]
        return self._members.get(leaders[0]) if leaders else None

    async def at_leader(self) -> AsyncClient:
        """Return `client` after moving it to the leader, if there is one.

        A follower that serves a watch or a read is no longer lazy, which lowers the rate of a busy cluster.
        """
        client = self.client
        with contextlib.suppress(ActdError):  # the caller's own request reports it
            status = await client.status(timeout_s=PROBE_TIMEOUT_S)
            if status.leader not in (0, status.member_id) and (leader := await self.leader()) and client is self.client:
                self._earlier.append(client)
                self.client = self.connect(leader.endpoints)
        if len(self._earlier) > EARLIER_CLIENTS_MAX:
            await self._earlier.pop(0).close()
        return self.client

    async def close(self) -> None:
        for client in filter(None, (self.client, *self._earlier, *self._members.values())):
            await client.close()


async def _status(client: AsyncClient) -> StatusResult | None:
    try:
        return await client.status(timeout_s=PROBE_TIMEOUT_S)
    except PermissionDenied:
        return StatusResult()  # some releases of etcd tell it only to root
    except ActdError:
        return None


class Logins:
    """The logins of users, and the dashboard's own, which has the credentials of its command."""

    def __init__(self, connection: Connection, own_token: str) -> None:
        assert own_token or not has_credentials(connection), "everybody would act with the credentials"
        self._connection = connection
        self._own_token = own_token
        self._own = Login(connection)
        self._logins: dict[str, Login] = {}

    @property
    def observer(self) -> Login:
        """The login with which the dashboard reads the members' health, also while no page is open.

        Without credentials of its own it has to borrow one if authentication is enabled: at best root's.
        """
        if has_credentials(self._connection):
            return self._own
        return max(self._logins.values(), key=lambda login: login.is_root, default=self._own)

    async def log_in(self, user: str, password: str) -> str:
        """Return the token of a new login.

        Raises:
            ActdError: the store refuses the user.
        """
        login = Login(replace(self._connection, user=user, password=password))
        try:
            with contextlib.suppress(PermissionDenied):  # which proves that it is enabled
                # Without authentication a client accepts any password, and the dashboard's certificate opens all.
                if not (await login.client.auth.status()).enabled:
                    raise RequestRefused(
                        "this cluster has authentication disabled: open the link that the dashboard has printed"
                    )
            login.is_root = "root" in await login.client.auth.user_roles(user)
        except BaseException:
            await login.close()
            raise
        await self.close_unused()
        token = secrets.token_urlsafe(32)
        self._logins[token] = login
        return token

    async def log_out(self, token: str) -> None:
        login = self._logins.pop(token, None)
        if login is not None:
            await login.close()

    def find(self, token: str) -> Login:
        """Return a login.

        Raises:
            LoginRequired: there is no such login.
        """
        if secrets.compare_digest(token.encode(), self._own_token.encode()):
            return self._own
        login = self._logins.get(token)
        now = time.monotonic()
        if login is None or now - login.used_at > IDLE_S_MAX:
            raise LoginRequired
        login.used_at = now
        return login

    async def close(self) -> None:
        for token in list(self._logins):
            await self.log_out(token)
        await self._own.close()

    async def close_unused(self) -> None:
        """Close expired logins, and the one that is idle for longest if there are too many."""
        oldest_first = sorted(self._logins.items(), key=lambda item: item[1].used_at)
        now = time.monotonic()
        for position, (token, login) in enumerate(oldest_first):
            if len(oldest_first) - position >= LOGINS_MAX or now - login.used_at > IDLE_S_MAX:
                await self.log_out(token)


def has_credentials(connection: Connection) -> bool:
    return bool(connection.cert or connection.user or connection.curve)


def login_of(request: Request) -> Login:
    """Return the login in whose name a request is made.

    Raises:
        LoginRequired: it has none, or the login has expired.
    """
    logins: Logins = request.app.state.logins
    return logins.find(request.headers[SESSION_HEADER])


def client_of(request: Request) -> AsyncClient:
    return login_of(request).client
