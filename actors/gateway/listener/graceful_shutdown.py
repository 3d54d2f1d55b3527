"""The steps and time limits of a gateway's stop: the listeners drain, open calls end, clients read their last answers.

`GatewayLoop` asks at the end of each turn whether the next step can begin.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from protocol.types import Millis

DRAIN_MS_MAX: Final = 2000
"""After a request to stop, open calls have this time to end."""
LAST_WRITES_MS_MAX: Final = 500
"""After that, clients have this time to read their last answers."""
IDLE_CHECK_S: Final = 0.01
"""The interval between two checks whether the last answers are written."""


class Listener(Protocol):
    """A port or endpoint for clients."""

    def start(self) -> None:
        """Listen; called before the loop runs. Raises `OSError` if the address is not available."""
        ...

    def drain(self) -> None:
        """Refuse further requests and tell clients to go elsewhere; open calls continue."""
        ...

    @property
    def idle(self) -> bool:
        """Whether all output has been written."""
        ...

    def stop(self) -> None:
        """Close all sockets immediately."""
        ...


class GracefulShutdown:
    """The stop of one gateway."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, listeners: list[Listener], plan_turn: Callable[[], None]
    ) -> None:
        """`plan_turn` schedules a turn of the gateway; the gateway adds to `listeners` until it starts."""
        self._loop = loop
        self._listeners = listeners
        self._plan_turn = plan_turn
        self._step_ends = Millis(0)

    def begin_drain(self, now: Millis) -> None:
        """Refuse further requests, and give open calls `DRAIN_MS_MAX` to end."""
        self._begin_step(now, DRAIN_MS_MAX)
        for listener in self._listeners:
            listener.drain()

    def is_drained(self, now: Millis, calls_open: int) -> bool:
        """Return whether all calls have ended, or their time is over."""
        return not calls_open or now >= self._step_ends

    def begin_last_writes(self, now: Millis) -> None:
        """Give clients `LAST_WRITES_MS_MAX` to read their last answers."""
        self._begin_step(now, LAST_WRITES_MS_MAX)

    def stop_loop_if_written(self, now: Millis) -> None:
        """Stop the event loop if all output is written or its time is over; else plan the next check."""
        if now >= self._step_ends or all(listener.idle for listener in self._listeners):
            self._loop.stop()
        else:
            self._loop.call_later(IDLE_CHECK_S, self._plan_turn)

    def _begin_step(self, now: Millis, duration_ms: int) -> None:
        self._step_ends = Millis(now + duration_ms)
        self._loop.call_later(duration_ms / 1000, self._plan_turn)
