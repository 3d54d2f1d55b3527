"""Auto-compaction: decides when to compact, and to which revision (etcd-semantics, rule 26).

Each member records the revisions over time, so that a new leader can continue; only the leader compacts.
Invariants: a revision is compacted once; one compaction is in progress at a time.
"""

from collections import deque
from typing import Final, Protocol

from config.cluster_settings import CompactionConfig
from protocol.types import Millis

HOUR_MS: Final = 3_600_000
SAMPLES_PER_PERIOD: Final = 10
REVISION_INTERVAL_MS: Final = 300_000
"""Time between two compactions in the mode `revision`."""


class AutoCompaction(Protocol):
    """One mode of auto-compaction."""

    @property
    def deadline(self) -> Millis | None:
        """When `wake` has something to do."""
        ...

    def start(self, now: Millis) -> None:
        """Start the timers."""
        ...

    def wake(self, now: Millis, revision: int, *, is_leader: bool) -> int:
        """Return the revision to compact to now, or 0."""
        ...

    def ended(self, now: Millis, *, done: bool) -> None:
        """Note that the compaction that `wake` returned has succeeded (`done`) or failed."""
        ...


class NoCompaction:
    """Keeps all history."""

    deadline: Millis | None = None

    def start(self, now: Millis) -> None:
        """Do nothing."""

    def wake(self, now: Millis, revision: int, *, is_leader: bool) -> int:
        """Return 0."""
        return 0

    def ended(self, now: Millis, *, done: bool) -> None:
        """Do nothing."""


class PeriodicCompaction:
    """Keeps the history of a period; compacts once an hour, or once a period if that is shorter."""

    def __init__(self, period_ms: int) -> None:
        self._interval_ms = min(period_ms, HOUR_MS)
        self._sample_every_ms = max(1, self._interval_ms // SAMPLES_PER_PERIOD)
        self._wait_ms = period_ms
        """Time until the next compaction: a whole period before the first one, then the interval."""
        self._revisions: deque[int] = deque(maxlen=period_ms // self._sample_every_ms + 1)
        self._due = Millis(0)
        self._done_at = Millis(0)
        self._done = 0
        self._in_progress = 0

    @property
    def deadline(self) -> Millis | None:
        """When to record the next revision."""
        return self._due

    def start(self, now: Millis) -> None:
        """Start the timers."""
        self._done_at = now
        self._due = now

    def wake(self, now: Millis, revision: int, *, is_leader: bool) -> int:
        """Record the revision; return the revision to compact to now, or 0."""
        if now < self._due:
            return 0
        self._due = Millis(now + self._sample_every_ms)
        target = self._revisions[0] if self._revisions else 0
        if revision:
            if not self._revisions:
                self._done_at = now
            self._revisions.append(revision)
        if not is_leader or self._in_progress or target in (0, self._done) or now - self._done_at < self._wait_ms:
            return 0
        self._wait_ms = self._interval_ms
        self._in_progress = target
        return target

    def ended(self, now: Millis, *, done: bool) -> None:
        """Note the end of a compaction; a failed one is repeated with the next sample."""
        if done:
            self._done, self._done_at = self._in_progress, now
        self._in_progress = 0


class RevisionCompaction:
    """Keeps a number of revisions; compacts every `REVISION_INTERVAL_MS`."""

    def __init__(self, revisions: int) -> None:
        self._retention = revisions
        self._due = Millis(0)
        self._done = 0
        self._in_progress = 0

    @property
    def deadline(self) -> Millis | None:
        """When to compact next."""
        return self._due

    def start(self, now: Millis) -> None:
        """Start the timer."""
        self._due = Millis(now + REVISION_INTERVAL_MS)

    def wake(self, now: Millis, revision: int, *, is_leader: bool) -> int:
        """Return the revision to compact to now, or 0."""
        if now < self._due:
            return 0
        self._due = Millis(now + REVISION_INTERVAL_MS)
        target = revision - self._retention
        if not is_leader or self._in_progress or target <= 0 or target == self._done:
            return 0
        self._in_progress = target
        return target

    def ended(self, now: Millis, *, done: bool) -> None:
        """Note the end of a compaction."""
        if done:
            self._done = self._in_progress
        self._in_progress = 0


def auto_compaction(config: CompactionConfig) -> AutoCompaction:
    """Return the configured mode."""
    if config.auto_mode == "periodic":
        return PeriodicCompaction(config.auto_retention_ms)
    if config.auto_mode == "revision":
        return RevisionCompaction(config.auto_retention_revisions)
    return NoCompaction()
