"""Reads the metrics of all members at intervals, and keeps the results of the last hour."""

import asyncio
import contextlib
import ssl
import time
from collections import deque
from collections.abc import Iterable
from typing import Any, Final

from actd import ActdError, AsyncClient, Member
from dashboard.health.findings import Finding, no_majority
from dashboard.health.metrics_scraping import Metrics, Unreachable, answers, read_metrics
from dashboard.health.rates import WANTED, make_point

INTERVAL_S: Final = 10.0
KEPT_S: Final = 3600.0


class HealthHistory:
    """One point for each interval: `{"time": ..., "members": {name: point, or None if it does not answer}}`."""

    def __init__(self, ca_file: str) -> None:
        self.points: deque[dict[str, Any]] = deque(maxlen=int(KEPT_S / INTERVAL_S))
        self._tls = ssl.create_default_context(cafile=ca_file) if ca_file else None
        self._urls: dict[str, str] = {}
        self._last: dict[str, tuple[float, Metrics]] = {}

    def use_members(self, members: Iterable[Member]) -> None:
        """Read the metrics of these members from now on."""
        self._urls = {
            member.name or f"{member.id:x}": member.client_urls[0] for member in members if member.client_urls
        }

    async def silent_members(self) -> set[str]:
        """Return the names of the members that do not answer now. The last point can be `INTERVAL_S` old."""
        urls = self._urls
        found = await asyncio.gather(*(answers(url, self._tls) for url in urls.values()))
        return {name for name, has_answered in zip(urls, found, strict=True) if not has_answered}

    async def missing_majority(self) -> Finding | None:
        """Return the finding "No majority" if too few members answer now."""
        return no_majority(sorted(await self.silent_members()), len(self._urls))

    async def run(self, client: AsyncClient) -> None:
        """Collect points until the task is cancelled.

        With authentication enabled, `client` is not allowed to list the members. Then the first login does this.
        """
        while True:
            if not self._urls:
                with contextlib.suppress(ActdError):  # tried again after the interval
                    self.use_members(await client.members(linearizable=False))
            if self._urls:
                await self.collect()
            # The first points follow each other faster, so that the page does not remain empty.
            await asyncio.sleep(INTERVAL_S if len(self.points) > 1 else INTERVAL_S / 5)

    async def collect(self) -> None:
        names = list(self._urls)
        found = await asyncio.gather(*(self._read(name) for name in names))
        if any(point is not None for point in found) or self.points:
            self.points.append({"time": round(time.time(), 1), "members": dict(zip(names, found, strict=True))})

    async def _read(self, name: str) -> dict[str, Any] | None:
        try:
            metrics = await read_metrics(self._urls[name], WANTED, self._tls)
        except Unreachable:
            self._last.pop(name, None)
            return None
        now = time.monotonic()
        since, before = self._last.get(name, (now - INTERVAL_S, metrics))
        self._last[name] = now, metrics
        return make_point(before, metrics, now - since)
