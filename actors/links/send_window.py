"""`SendWindow`: how much a bulk connection may have on its way, so that heartbeats do not wait behind it.

TCP alone fills the queue in front of a slow link until packets are dropped, and the heartbeats of the control
connection stand in the same queue: 200 kB are 1.6 s at 1 Mbit/s. So a bulk connection gives the kernel only as much as
was acknowledged within the last round trip and a little more. That keeps the link busy and its queue short, at any
rate. On a fast link the window doubles with each round trip.
"""

import fcntl
import struct
import termios
from collections import deque
from typing import Final

WINDOW_BYTES_MIN: Final = 16 * 1024
"""What a connection can always have on its way: 130 ms at 1 Mbit/s."""
QUEUE_S: Final = 0.1
"""The time that further bytes may wait in the network's queues."""
ROUND_TRIPS: Final = 1.5
"""Round trips that the window covers. With exactly one it would grow slowly on a long link."""


class SendWindow:
    """The window of one TCP connection. Times are in seconds of a monotonic clock."""

    def __init__(self) -> None:
        self.room = 0
        """Bytes that can be written before the next `update`."""
        self._written = 0
        self._acknowledged: deque[tuple[float, int]] = deque()
        """Recent times, each with the bytes that were acknowledged until then."""
        self._is_waiting = False
        self._round_trip_s: float | None = None
        self._timed_byte: int | None = None
        """The position whose acknowledgement measures the round trip."""
        self._timed_at = 0.0
        self._timed_without_queue = False

    def wrote(self, size_bytes: int) -> None:
        """Note bytes that the kernel has accepted."""
        self._written += size_bytes
        self.room -= size_bytes

    def update(self, now: float, unacknowledged_bytes: int) -> None:
        """Compute `room` again; the caller then fills it. While bytes wait, call this every few milliseconds."""
        acknowledged = self._written - unacknowledged_bytes
        if self._timed_byte is not None and acknowledged > self._timed_byte:
            # A longer round trip counts only if our own queue was not in it: then the route has changed.
            elapsed_s, known_s = now - self._timed_at, self._round_trip_s
            self._round_trip_s = elapsed_s if known_s is None or self._timed_without_queue else min(known_s, elapsed_s)
            self._timed_byte = None
        recent = self._acknowledged
        recent.append((now, acknowledged))
        since = now - QUEUE_S - ROUND_TRIPS * (self._round_trip_s or 0.0)
        # One older time stays while bytes wait: a process that had no CPU time must not take that for a slow link.
        oldest = 1 if self._is_waiting else 0
        while recent[oldest][0] < since:
            recent.popleft()
        self._is_waiting = True
        self.room = WINDOW_BYTES_MIN + acknowledged - recent[0][1] - unacknowledged_bytes
        if self._timed_byte is None and self.room > 0:
            self._timed_byte, self._timed_at = self._written, now
            self._timed_without_queue = unacknowledged_bytes < WINDOW_BYTES_MIN // 4

    def pause(self) -> None:
        """Note that no bytes wait: without calls of `update`, the time of an acknowledgement is not known."""
        self._timed_byte = None
        self._is_waiting = False


def unacknowledged_bytes(descriptor: int) -> int:
    """Return the bytes of a TCP socket that the other machine has not acknowledged, sent or not."""
    return int(struct.unpack("i", fcntl.ioctl(descriptor, termios.TIOCOUTQ, b"\0\0\0\0"))[0])
