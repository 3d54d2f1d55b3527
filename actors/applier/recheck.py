"""Reads a store that was given up as differing, when no voter has a whole one left (docs/repair.md).

Stores with the same changed row agree, and outvote the right one. Their checksums then have the same error, which shows
that they were one witness. Invariant: a store is used again only after all its own checks have passed.
"""

from collections.abc import Callable, Generator

from actors.applier.damage import DIFFERS_FILE
from actors.applier.scrub import check_tables
from actors.runtime.effects import Halt, Log, Send
from actors.runtime.scheduler import Scheduler, Task
from protocol.errors import Corruption, DiskFailed, RowsChanged
from protocol.messages.raft_applier import StoreRechecked
from storage.engine.disk import Disk
from storage.engine.engine import Engine
from storage.scrub import scrub_slices
from storage.snapshot_dirs import STORE_DIR


class Recheck:
    """One reading of the closed store."""

    def __init__(self, scheduler: Scheduler, disk: Disk, open_for_reading: Callable[[str], Engine]) -> None:
        self.has_passed = False
        self._scheduler, self._disk, self._open_for_reading = scheduler, disk, open_for_reading
        self._slices: Generator[None] | None = None
        self._task = Task(scheduler, self._advance, is_bulk=True)

    def begin(self) -> None:
        """Read the store, unless that has begun. Raft is told if its checksum has an error."""
        if self._slices is None:
            self._slices = self._read()
            self._task.plan()

    def cancel(self) -> None:
        """Forget this store."""
        if self._slices is not None:
            self._slices.close()
        self._slices, self.has_passed = None, False

    def acquit(self) -> Halt:
        """Have the next start use the store again, and return the halt that leads to it."""
        assert self.has_passed, "its checksum fits, and so do its tables"
        if self._disk.exists(DIFFERS_FILE):
            self._disk.remove(DIFFERS_FILE)
        return Halt("the store is opened again: those that have outvoted it have the same changed rows", failed=True)

    def _advance(self) -> bool:
        return self._slices is not None and next(self._slices, True) is None

    def _read(self) -> Generator[None]:
        fields: dict[str, object] = {}
        try:
            recount = yield from scrub_slices(self._open_for_reading, STORE_DIR)
            yield from check_tables(self._open_for_reading, STORE_DIR)
            self.has_passed = recount.missing_checksum is None  # one from release 0.3 may have none yet
        except (Corruption, DiskFailed) as error:
            fields["fault"] = str(error)
            if isinstance(error, RowsChanged):
                self._scheduler.effects.append(Send("raft", StoreRechecked(checksum_error=error.checksum_error)))
        self._scheduler.effects.append(Log("warning", "store_rechecked", {"passed": self.has_passed, **fields}))
