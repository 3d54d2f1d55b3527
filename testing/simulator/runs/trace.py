"""The record of one simulated run: a digest of all events, and the last events for the report of a failure.

Invariant: equal seeds give equal digests, whatever Python's hash seed is.
"""

import hashlib
from collections import deque
from typing import Final, NamedTuple

RECENT_EVENTS_MAX: Final = 400
"""Number of events that are kept for the report of a failure."""
UNHASHED_PARTS_MAX: Final = 1000
"""Parts that are collected before they are hashed: one large update is cheaper than many small ones."""


class TraceEvent(NamedTuple):
    """One event of a run."""

    at_us: int
    node: str
    actor: str
    what: str


class Trace:
    """Hashes all events and keeps the last `RECENT_EVENTS_MAX`."""

    def __init__(self) -> None:
        self.count = 0
        self._hash = hashlib.sha256()
        self._unhashed: list[bytes] = []
        self._last: deque[tuple[int, str, str, str]] = deque(maxlen=RECENT_EVENTS_MAX)

    def note(self, at_us: int, node: str, actor: str, what: str, detail: bytes = b"") -> None:
        """Add one event. `detail` (message bytes) is hashed but not kept."""
        self.count += 1
        self._last.append((at_us, node, actor, what))
        unhashed = self._unhashed
        unhashed.append(f"{at_us} {node} {actor} {what} {len(detail)} ".encode())
        unhashed.append(detail)
        if len(unhashed) >= UNHASHED_PARTS_MAX:
            self._hash_all()

    def _hash_all(self) -> None:
        self._hash.update(b"".join(self._unhashed))
        self._unhashed.clear()

    @property
    def digest(self) -> str:
        """SHA-256 of all events until now, in hex."""
        self._hash_all()
        return self._hash.hexdigest()

    def last_events(self, count: int = 40) -> list[str]:
        events = [TraceEvent(*event) for event in list(self._last)[-count:]]
        return [f"{event.at_us / 1000:>12.3f} ms  {event.node:<4} {event.actor:<18} {event.what}" for event in events]
