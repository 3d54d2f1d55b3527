"""`Doctor` reads all members at once, and remembers as much of the past as the findings need.

It changes nothing in the cluster. Its facts are the members' `MemberStatus`, which needs neither a quorum nor a login.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final, Self

from actd import usage
from actd.aio import AsyncClient
from actd.doctor.findings import Finding, diagnose
from actd.doctor.reading import MemberReading, Reading, clock_ahead_s
from actd.errors import ActdError, CallTimedOut
from actd.metrics import Metrics
from actd.results import Member
from protocol.documents.status import MemberStatus
from protocol.documents.usage import TOP, TopRequest

TIMEOUT_S: Final = 5.0
LOAD_S: Final = 1
"""For how long a member counts the requests of its clients."""
SIZES_KEPT: Final = 360
FORECAST_AFTER_S: Final = 600
"""A shorter time says little about the growth of a store."""
FORECAST_S_MAX: Final = 30 * 86400


class Doctor:
    """Examines the cluster of a client, which stays the caller's. `timeout_s` limits each request."""

    def __init__(self, client: AsyncClient, timeout_s: float = TIMEOUT_S, *, with_metrics: bool = False) -> None:
        self._with_metrics = with_metrics
        self._client = client
        self._timeout_s = timeout_s
        self._members: tuple[Member, ...] = ()
        self._clients: dict[int, AsyncClient] = {}
        self._readings: deque[Reading] = deque(maxlen=2)
        self._sizes: deque[tuple[float, dict[str, float]]] = deque(maxlen=SIZES_KEPT)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        clients, self._clients = self._clients, {}
        for client in clients.values():
            await client.close()

    async def read(self, *, with_clients: bool = True) -> Reading:
        """Return what the members report now; with `with_clients` that takes a second. It raises no `ActdError`."""
        error = await self._list_members()
        strangers: list[MemberReading] = []
        if self._members:
            known = {url for member in self._members for url in member.client_urls}
            others = [url for url in self._client.endpoints if url.startswith("http") and url not in known]
            found, strangers = await asyncio.gather(
                self._read_members(self._members, with_clients), self._read_endpoints(others)
            )
            strangers = [each for each in strangers if each.answers and each.id not in [own.id for own in found]]
            if answering := [each.member for each in found if each.answers and not all(m.answers for m in found)]:
                # The wait for the others has made these readings old: they may still show a dead member as active.
                again = {each.id: each for each in await self._read_members(tuple(answering), with_clients)}
                found = [again.get(each.id, each) for each in found]
            rivals = _of_other_timelines(found, self._client.endpoints)
            strangers += rivals
            found = [
                MemberReading(each.member, error="has another timeline") if each in rivals else each for each in found
            ]
        else:
            found = await self._read_endpoints(self._client.endpoints)
        reading = Reading(time.time(), tuple(sorted(found, key=lambda each: each.name)), error, tuple(strangers))
        self._readings.append(reading)
        self._sizes.append((time.monotonic(), {each.name: each.state.size_bytes for each in reading.answering}))
        return reading

    def findings(self) -> list[Finding]:
        """Return what is wrong, the worst first. What can be over in a moment must be in the last two readings."""
        return diagnose(self._readings[0], self._readings[-1], self.full_in_s) if self._readings else []

    def full_in_s(self, name: str) -> float | None:
        """Return the time until a member's store reaches its quota; None if it does not within a month."""
        known = [(at, sizes[name]) for at, sizes in self._sizes if name in sizes]
        if not known or known[-1][0] - known[0][0] < FORECAST_AFTER_S:
            return None
        quota = sum(each.quota_bytes for each in self._readings[-1].members if each.name == name)
        # The slowest third counts, so that one import is not taken for steady growth.
        marks = [known[third * (len(known) - 1) // 3] for third in range(4)]
        growth = min((size - first) / (at - since) for (since, first), (at, size) in pairwise(marks) if at > since)
        left_s = max(0.0, quota - known[-1][1]) / growth if quota and growth > 0 else FORECAST_S_MAX
        return left_s if left_s < FORECAST_S_MAX else None

    async def _list_members(self) -> ActdError | None:
        """Update the members and their clients. After an error the known ones remain."""
        try:
            members = await self._client.members(linearizable=False, timeout_s=self._timeout_s)
            if members != self._members or len(self._clients) < len(members):
                clients = await self._client.by_member(timeout_s=self._timeout_s)
                await self.close()
                self._members, self._clients = members, {member.id: each for member, each in clients.items()}
        except ActdError as error:
            return error
        return None

    async def _read_members(self, members: tuple[Member, ...], with_clients: bool) -> list[MemberReading]:
        return await asyncio.gather(*(self._read_member(member, with_clients) for member in members))

    async def _read_state(self, client: AsyncClient) -> tuple[MemberStatus, Metrics | None]:
        state = await client.member_status(timeout_s=self._timeout_s)
        return state, await client.metrics(timeout_s=self._timeout_s) if self._with_metrics else None

    async def _read_member(self, member: Member, with_clients: bool) -> MemberReading:
        client, timeout_s = self._clients.get(member.id), self._timeout_s
        if client is None:
            return MemberReading(member, error="no endpoint of it answers" if member.name else "it was never started")
        try:
            asked_time = time.time()
            state, metrics = await self._read_state(client)
            found = MemberReading(member, state, metrics, ahead_s=clock_ahead_s(state, asked_time))
        except ActdError as error:
            return MemberReading(member, error=str(error))
        if found.state.id != found.id:
            return MemberReading(member, error=f"it does not answer at {client.endpoints[0]}, but something else does")
        try:
            found = replace(found, status=await client.status(timeout_s=timeout_s))
            if with_clients and found.is_actd:
                async with client.documents(TOP, TopRequest(seconds=LOAD_S), timeout_s=LOAD_S + timeout_s) as tops:
                    async for top in tops:
                        found = replace(found, load=top)
                if found.state.slow_watchers:
                    found = replace(found, clients=await usage.clients(client))
        except ActdError as error:
            return replace(found, error=str(error), is_late=found.status is None and isinstance(error, CallTimedOut))
        return found

    async def _read_endpoints(self, endpoints: Sequence[str]) -> list[MemberReading]:
        """Return the members that these endpoints know, without their names.

        This is all that is left if the member list needs a login, which needs a quorum.
        """
        found: dict[int, MemberReading] = {}

        async def read(endpoint: str) -> None:
            with contextlib.suppress(ActdError):
                async with self._client.at(endpoint) as client:
                    state, metrics = await self._read_state(client)
                for peer in state.known_peers:
                    other = Member(id=int(peer, 16))
                    found.setdefault(other.id, MemberReading(other, error="none of the endpoints is its own"))
                if state.id:
                    member = Member(id=int(state.id, 16), client_urls=(endpoint,), is_learner=state.is_learner)
                    found[member.id] = MemberReading(member, state, metrics)

        await asyncio.gather(*map(read, endpoints))
        return list(found.values())


def _of_other_timelines(members: Sequence[MemberReading], endpoints: Sequence[str]) -> list[MemberReading]:
    """Return those that serve another timeline than the member which has listed them: they tell of another cluster."""
    serving = [(each, own.timeline) for each in members if each.state.has_leader and (own := each.state.timeline)]
    meant = {timeline for each, timeline in serving if set(each.member.client_urls) & set(endpoints)}
    if len(meant) == 1:
        return [each for each, timeline in serving if timeline not in meant]
    asked = [each for url in endpoints for each in members if each.answers and url in each.member.client_urls]
    heard = {other.timeline for first in asked[:1] for other in first.state.other_timelines}
    return [each for each, timeline in serving if timeline in heard]
