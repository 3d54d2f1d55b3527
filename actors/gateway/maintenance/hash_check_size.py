"""Chooses how many revisions the next hash check covers, from the time that the last one took.

A revision can have one small pair or thousands of large ones. With a fixed number, a check of large txns would not end
before the next one replaces it. It would use a core all the time, and compaction, which waits for it, would never run.
"""

from typing import Final

from protocol.types import Millis

FIRST_REVISIONS: Final = 2_000
REVISIONS_MAX: Final = 50_000
GROWTH_MAX: Final = 5
"""A check can be fast only because it has reached the end of the history, so the size grows in steps."""
WANTED_MS: Final = 500


class HashCheckSize:
    """The size of the checks that this member starts as the leader."""

    def __init__(self) -> None:
        self._revisions = FIRST_REVISIONS
        self._began: Millis | None = None

    def begin(self, now: Millis) -> int:
        """Return the number of revisions for a check that starts now. It replaces a check that still runs."""
        if self._began is not None and now - self._began > WANTED_MS:
            self.ended(now)
        self._began = now
        return self._revisions

    def ended(self, now: Millis) -> None:
        """Note that this member has computed its hash."""
        if self._began is not None:
            fitting = self._revisions * WANTED_MS // max(1, now - self._began)
            self._revisions = max(1, min(fitting, GROWTH_MAX * self._revisions, REVISIONS_MAX))
            self._began = None
