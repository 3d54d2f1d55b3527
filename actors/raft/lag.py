"""How long the backup has lacked a committed entry. raft measures it: an actor that hangs reports nothing."""

from collections import deque
from typing import Final

from protocol.types import Millis
from raft.core import Raft

SAMPLE_MS: Final = 250
"""The lag can be higher by so much."""
SAMPLES_MAX: Final = 15_000
"""Enough for the longest interval of the backup."""


class Lag:
    """That of one leader."""

    def __init__(self) -> None:
        self.interval_ms = 0
        """For so long an entry is not late."""
        self.moved_at = Millis(0)
        """When the backup last got further."""
        self._reached = 0
        self._awaited: deque[tuple[int, Millis]] = deque()
        """Indexes that the backup lacks, each with the time since which it does."""

    def clear(self) -> None:
        self._reached, self._awaited = 0, deque()

    def on_commit(self, index: int, now: Millis) -> None:
        awaited = self._awaited
        if index > self._reached and (not awaited or (awaited[-1][0] < index and now - awaited[-1][1] >= SAMPLE_MS)):
            awaited.append((index, awaited.pop()[1] if len(awaited) == SAMPLES_MAX else now))

    def on_reached(self, index: int, now: Millis) -> None:
        self._reached, self.moved_at = index, now if index > self._reached else self.moved_at
        while self._awaited and self._awaited[0][0] <= index:
            self._awaited.popleft()

    def late_ms(self, now: Millis) -> int:
        return max(now - self._awaited[0][1] - self.interval_ms, 0) if self._awaited else 0


def unread_share(core: Raft) -> float:
    """Return which part of the log's memory limit is taken by entries that the backup may still ask for."""
    log = core.log
    after = max(core.backup_needs_after or log.mark.index, log.mark.index)
    return log.bytes_between(after, log.last.index) / core.config.max_log_bytes
