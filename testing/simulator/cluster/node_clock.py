"""The monotonic clock of a simulated machine: it has its own origin, drifts, jumps, and can run at a wrong rate.

Invariant: the clock never goes back.
"""

import random
from collections.abc import Callable
from typing import Final

from protocol.types import Millis

CLOCK_DRIFTS: Final = (0, 1, 10)
"""A seed chooses the maximum drift of its clocks from these, per mille."""


class NodeClock:
    """The clock of one machine.

    Args:
        world_us: returns the world's time.
        rng: the machine's random source.
        drift: the maximum drift, per mille.
    """

    def __init__(self, world_us: Callable[[], int], rng: random.Random, drift: int) -> None:
        self.unreliable_until_us = 0
        """Until then the clock was too wrong for promises about time."""
        self.on_set: Callable[[], None] = lambda: None
        """Called after the clock was set, because deadlines then pass at other times."""
        self._world_us = world_us
        self._rng = rng
        self._drift = drift
        self._value_us = 0
        """The clock's value when it was last set."""
        self._set_at_us = 0
        """The world's time when the clock was last set."""
        self._rate = 1000
        self._jumps: list[tuple[int, int]] = []
        """When the clock jumped ahead, and how far."""

    def now_ms(self) -> Millis:
        """Return the time that the machine's actors see."""
        return Millis((self._value_us + (self._world_us() - self._set_at_us) * self._rate // 1000) // 1000)

    def world_time_us(self, deadline: Millis) -> int:
        """Return the first world time at which `now_ms` is at least `deadline`."""
        return self._set_at_us - (self._value_us - deadline * 1000) * 1000 // self._rate

    def set(self, *, ahead_us: int = 0, rate: int | None = None, unreliable_us: int = 0) -> None:
        """Let the clock jump ahead, or run at another rate (per mille).

        Promises about time do not hold for `unreliable_us`.
        """
        now_us = self._world_us()
        self._value_us += (now_us - self._set_at_us) * self._rate // 1000 + ahead_us
        self._set_at_us = now_us
        self._rate = self._rng.randrange(1000 - self._drift, 1001 + self._drift) if rate is None else rate
        self.unreliable_until_us = max(self.unreliable_until_us, now_us + unreliable_us)
        self.on_set()

    def jump(self, ahead_us: int) -> None:
        """Let the clock jump ahead, as after the machine was suspended."""
        self._jumps.append((self._world_us(), ahead_us))
        self.set(ahead_us=ahead_us)

    def jumped_us(self, since_us: int, until_us: int) -> int:
        """Return how far the clock jumped between two times."""
        return sum(ahead_us for at_us, ahead_us in self._jumps if since_us <= at_us <= until_us)
