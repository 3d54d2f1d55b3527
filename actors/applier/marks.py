"""Tells raft whether the directory has marked data, so that the other members notice if that vanishes with it."""

from contextlib import suppress
from typing import Final

from actors.runtime.scheduler import Scheduler, Timer
from protocol.errors import DiskFailed
from protocol.messages.raft_applier import MarksChanged
from protocol.types import Millis
from storage.engine.disk import Disk
from storage.kept_data import kept_folders, unshared_folders

INTERVAL_MS: Final = 5000
"""An operator dismisses a mark without telling the node. Without a mark, only an applier that is awake looks."""


class Marks:
    """What raft has been told."""

    def __init__(self, scheduler: Scheduler, disk: Disk) -> None:
        self._scheduler, self._disk = scheduler, disk
        self._timer = Timer(scheduler, self._on_timer)
        self._newest: int | None = None

    def look(self) -> int | None:
        """Return `MarksChanged.newest_mark`, or None if that is unknown. Raft hears of each later change."""
        with suppress(DiskFailed):
            marked = unshared_folders(self._disk)
            self._newest = max([at for at, name in kept_folders(self._disk).items() if name in marked], default=0)
        self._timer.set(Millis(self._scheduler.now + INTERVAL_MS), deferrable=not self._newest)
        return self._newest

    def _on_timer(self) -> None:
        told = self._newest
        if self.look() != told:
            self._scheduler.send("raft", MarksChanged(newest_mark=self._newest or 0))
