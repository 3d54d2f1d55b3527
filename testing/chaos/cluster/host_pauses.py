"""A clock that leaves out the times in which the host ran no process, for deadlines on a busy machine."""

import threading
import time
from typing import Final

TICK_S: Final = 0.05
HOST_PAUSE_MIN_S: Final = 0.5
"""A longer gap between two ticks means that the host ran no process, not that one process was slow."""


class HostPauseMonitor:
    """Measures how long the host did not run this process, so that deadlines can exclude that time."""

    def __init__(self) -> None:
        self.host_pauses: list[tuple[float, float]] = []
        """The start of each pause on the monotonic clock and its length, in seconds."""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="host-pause-monitor", daemon=True)

    def __enter__(self) -> HostPauseMonitor:
        self._thread.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self._stop.set()
        self._thread.join()

    @property
    def paused_s(self) -> float:
        """Total length of all pauses so far, in seconds."""
        return sum(length for _, length in self.host_pauses)

    def _run(self) -> None:
        before = time.monotonic()
        while not self._stop.wait(TICK_S):
            now = time.monotonic()
            if now - before > HOST_PAUSE_MIN_S:
                self.host_pauses.append((before, now - before - TICK_S))
            before = now

    def running_s(self) -> float:
        """Return the monotonic time without host pauses, in seconds."""
        return time.monotonic() - self.paused_s
