"""How long the requests of a connection wait until the gateway reads them.

If the gateway itself is the bottleneck, the queue stands in the kernel and in the client. gRPC sends a timeout and no
deadline, so each request looks new, although its client may be about to give up. But the acknowledgement of a PING
waits in the same queue, and so measures it.

Times are of a clock that runs only while the gateway has unread input of the connection. So a slow link is no lag.
"""

from struct import Struct
from typing import Final

from actors.gateway.core.admission import DELAY_MS, STANDING_MS, StandingQueue
from actors.gateway.core.sharing import Holder
from actors.gateway.transports.http2.limits import Http2Limits

REFUSALS_IN_A_ROW_MAX: Final = 7
"""Of calls that can still be in time. Or a client that always has more to send would get nothing but refusals."""
_PROBE: Final = Struct(">II")
_MASK: Final = (1 << 32) - 1


class InputLag:
    """The queue before one connection."""

    def __init__(self, limits: Http2Limits) -> None:
        self.clock_ms = 0.0
        self.lag_ms = 0.0
        """How long the last acknowledgement has waited, less the time without input since then."""
        self._queue = StandingQueue(limits.max_queue_delay_ms, limits.max_concurrent_streams)
        self._requests = 0
        """Those that were before the last acknowledgement in the queue."""
        self._in_a_row = 0
        self._spared_heads = 0
        """Their bodies are not drawn again, or only one call in 64 would pass."""
        self._probed_at = self._answered_to = 0.0
        self._has_flooded = False
        """Then a missing acknowledgement counts too: grpcio sends them between megabytes. Before, it can be a burst."""
        self._queued_at = 0

    def advance(self, waited_ms: float, requests: int) -> bytes | None:
        """Let the clock run; return the payload of a PING if one is due. `requests` counts those read so far."""
        self.clock_ms += waited_ms
        if self._has_flooded:
            self.lag_ms = max(self.lag_ms, self.clock_ms - self._answered_to - DELAY_MS)
        if self.clock_ms - self._probed_at < DELAY_MS:
            return None
        self._probed_at = self.clock_ms
        return _PROBE.pack(int(self.clock_ms) & _MASK, requests & _MASK)

    def note_idle(self, idle_ms: float) -> None:
        """No PING shows that the queue is gone, because then the clock stands."""
        self.lag_ms = max(0.0, self.lag_ms - idle_ms)

    def on_acknowledged(self, payload: bytes, requests: int) -> None:
        sent_at, requests_before = _PROBE.unpack(payload)
        self.lag_ms = float((int(self.clock_ms) - sent_at) & _MASK)
        self._answered_to = self.clock_ms - self.lag_ms
        self._requests = (requests - requests_before) & _MASK

    def refuses(self, holder: Holder, waited_ms: int, timeout_ms: int, now: int, *, is_head: bool = False) -> bool:
        """Decide whether a request has waited too long in a standing queue. `now` is the gateway's time."""
        is_spared = self._spared_heads > 0 and not is_head
        self._spared_heads -= is_spared
        if waited_ms <= 2 * DELAY_MS:  # within the error of the probes
            return False
        if now - self._queued_at > STANDING_MS:
            self._queue.note_empty(now)
        self._queued_at = now
        self._queue.note_wait(waited_ms // 2 if is_head else waited_ms, now)  # a head's is an estimate, doubled
        if not self._queue.refuses(holder, timeout_ms // 2, waited_ms, self._requests, now):  # a batcher follows
            return False
        self._has_flooded = True
        if 2 * waited_ms > timeout_ms or is_spared:
            return 2 * waited_ms > timeout_ms
        self._in_a_row = (self._in_a_row + 1) % (REFUSALS_IN_A_ROW_MAX + 1)
        self._spared_heads += is_head and not self._in_a_row
        return self._in_a_row > 0
