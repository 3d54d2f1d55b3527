"""The responses to repeated v2 GETs without `quorum`, kept until the store applies its next entry (decision 0034).

Invariant: a client never gets a response from here after this gateway has shown it a later state of the store. The
gateway's core calls `clear` before it shows one, and the applier reports the first entry after each read.
"""

from typing import Final

from actors.runtime.actor_metrics import ActorMetrics

CACHE_BYTES_MAX: Final = 4 * 1024 * 1024
"""Limit of all requests and responses. A full cache is emptied."""
RESPONSE_OVERHEAD_BYTES: Final = 200
"""The memory of a cached response, besides its bytes and those of its request."""


class V2GetCache:
    """Complete HTTP responses by the bytes of their requests."""

    def __init__(self, metrics: ActorMetrics, *, is_enabled: bool) -> None:
        """Several gateways cannot use it: one could show less than another has acknowledged."""
        self.generation = 0
        """Grows with each `clear`."""
        self._was_hit = False
        self._metrics = metrics
        self._is_enabled = is_enabled
        self._responses: dict[bytes, tuple[bytes, str]] = {}
        self._size_bytes = 0

    def get(self, request: bytes) -> bytes | None:
        """Return the response to a request and count the read, or return None."""
        found = self._responses.get(request)
        if found is None:
            return None
        response, counter = found
        self._metrics.count(counter)
        self._was_hit = True
        return response

    def take_hit(self) -> bool:
        """Return whether a client has got a response from here since the last call."""
        was_hit, self._was_hit = self._was_hit, False
        return was_hit

    def add(self, request: bytes, response: bytes, counter: str, generation: int) -> None:
        """Keep a response, unless the store may have changed since the request arrived.

        Args:
            request: all its bytes, with the header fields.
            response: all its bytes.
            counter: the metric that counts this kind of read.
            generation: the value of `self.generation` when the request arrived.
        """
        if generation != self.generation or not self._is_enabled or request in self._responses:
            return
        size = len(request) + len(response) + RESPONSE_OVERHEAD_BYTES
        if self._size_bytes + size > CACHE_BYTES_MAX:
            self.clear()
        self._responses[request] = (response, counter)
        self._size_bytes += size

    def clear(self) -> None:
        """Drop all responses, also those to the requests that are open."""
        self.generation += 1
        if self._size_bytes:
            self._responses = {}
            self._size_bytes = 0
