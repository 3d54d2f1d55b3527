"""Lets the doctor read all members at intervals, and keeps their rates of the last hour."""

import asyncio
import logging
import time
from collections import deque
from typing import Any, Final

from actd.doctor import Doctor, Finding, Reading
from dashboard.health.rates import make_point
from dashboard.logins import Logins

INTERVAL_S: Final = 10.0
KEPT_S: Final = 3600.0
LOOK_S: Final = 1.0
"""How soon a new login is used, if the dashboard could not read the members without one."""


class HealthHistory:
    """One point for each interval: `{"time": ..., "members": {name: point, or None if it does not answer}}`."""

    def __init__(self, logins: Logins) -> None:
        self.points: deque[dict[str, Any]] = deque(maxlen=int(KEPT_S / INTERVAL_S))
        self.observer = logins.observer
        self._logins = logins
        self._client = self.observer.connect()
        self.doctor = Doctor(self._client, with_metrics=True)
        self.reading: Reading | None = None
        """The doctor's last reading; None before its first."""
        self._shown_until = 0.0

    def findings(self) -> list[Finding]:
        """Return the doctor's findings. It lets the members count their clients only while somebody asks."""
        self._shown_until = time.monotonic() + INTERVAL_S
        return self.doctor.findings()

    async def run(self) -> None:
        """Collect points until the task is cancelled."""
        try:
            while True:
                try:
                    self._add(await self.doctor.read(with_clients=time.monotonic() < self._shown_until))
                except Exception:
                    # One odd answer must neither end the readings nor leave an old "all is well" on the page.
                    logging.getLogger(__name__).exception("the members could not be examined")
                    self.reading = None
                await self._logins.close_unused()
                await self._pause()
        finally:
            await self._close()

    async def _pause(self) -> None:
        """Wait for an interval, or until the doctor has to use another login."""
        # The first points follow each other faster, so that the page does not remain empty.
        for _ in range(int((INTERVAL_S if len(self.points) > 1 else INTERVAL_S / 5) / LOOK_S)):
            await asyncio.sleep(LOOK_S)
            if self.observer is not self._logins.observer:
                await self._close()
                self.observer = self._logins.observer
                self._client = self.observer.connect()
                self.doctor, self.reading = Doctor(self._client, with_metrics=True), None
                return

    async def _close(self) -> None:
        await self.doctor.close()
        await self._client.close()

    def _add(self, reading: Reading) -> None:
        last, self.reading = self.reading or reading, reading
        before = {one.name: one.metrics for one in last.members}
        seconds = reading.time - last.time or INTERVAL_S
        members = {
            one.name: one.metrics and make_point(before.get(one.name) or one.metrics, one.metrics, seconds)
            for one in reading.members
        }
        if members:
            self.points.append({"time": round(reading.time, 1), "members": members})
