"""The clients that make requests in the name of one user: one that follows the leader, and one for each member."""

import asyncio
import contextlib
import functools
from typing import Final

from actd import ActdError, AsyncClient
from dashboard.settings import Connect

EARLIER_CLIENTS_MAX: Final = 16
STATUS_TIMEOUT_S: Final = 1.0


class UserClients:
    """The clients of one login. `current` makes all requests that need no certain member."""

    def __init__(self, connect: Connect, user: str, password: str) -> None:
        self._connect = functools.partial(connect, user, password)
        self.current = self._connect("")
        self._earlier: list[AsyncClient] = []
        """Clients that were replaced. Their streams can still be open."""
        self._moving = asyncio.Lock()
        self._members: dict[str, AsyncClient] = {}

    def by_member(self) -> dict[str, AsyncClient]:
        """Return a client for each member, by endpoint, that uses no other member."""
        for endpoint in self.current.endpoints:
            if endpoint not in self._members:
                self._members[endpoint] = self.current.at(endpoint)
        return self._members

    async def leader_endpoint(self) -> str | None:
        """Return the endpoint of the member that says that it leads; None if there is none."""
        for endpoint, client in list(self.by_member().items()):
            with contextlib.suppress(ActdError):  # a member that is down
                status = await client.status(timeout_s=STATUS_TIMEOUT_S)
                if status.member_id == status.leader:
                    return endpoint
        return None

    async def at_leader(self) -> AsyncClient:
        """Return `current` after moving it to the leader, if there is one.

        A follower that serves a watch or a read is no longer lazy, which lowers the rate of a busy cluster.
        """
        async with self._moving:
            with contextlib.suppress(ActdError):  # the caller's own request reports it
                status = await self.current.status(timeout_s=STATUS_TIMEOUT_S)
                if status.leader not in (0, status.member_id) and (endpoint := await self.leader_endpoint()):
                    await self._move_to(endpoint)
        return self.current

    async def _move_to(self, endpoint: str) -> None:
        """Make further requests at `endpoint` while it answers."""
        self._earlier.append(self.current)
        self.current = self._connect(endpoint)
        if len(self._earlier) > EARLIER_CLIENTS_MAX:
            await self._earlier.pop(0).close()

    async def close(self) -> None:
        for client in (self.current, *self._earlier, *self._members.values()):
            await client.close()
