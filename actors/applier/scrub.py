"""Reads a checkpoint of the whole store from time to time, so that damage is found while there are good copies.

Invariant: the file with the time of the last scrub is in the store's directory, so it never speaks for another store.
"""

from collections.abc import Callable, Generator
from contextlib import closing
from typing import Final

from actors.applier.damage import UNREADABLE_FILE
from actors.applier.maintenance import Checkpoints
from actors.runtime.effects import Effect, Log, Send
from actors.runtime.scheduler import Timer
from protocol.entries import INCONSISTENT_STORE
from protocol.errors import DiskFailed
from protocol.messages.raft_applier import StoreScrubbed
from protocol.types import Millis
from protocol.versions import V0_4
from storage.engine.disk import Disk, read_file, write_file
from storage.engine.engine import Engine
from storage.engine.errors import classifying
from storage.hash import complete_check_slices
from storage.mvcc.store import MvccStore
from storage.scrub import Recount, scrub_slices
from storage.snapshot_dirs import SCRUB_PREFIX, STORE_DIR, snapshot_path

SCRUBBED_FILE: Final = f"{STORE_DIR}/SCRUBBED"
DELAY_MS: Final = 600_000
"""A scrub that is overdue begins this long after a start, when the member has caught up; or after one that failed."""
SLICE_PERIOD_MS: Final = 5
"""A slice takes a millisecond, so a scrub uses a fifth of a core and 50 MB a second at most."""


def check_tables(open_for_reading: Callable[[str], Engine], path: str) -> Generator[None]:
    """Read the store in `path`, in slices. Raises `DiskFailed` if its tables contradict each other."""
    with closing(open_for_reading(path)) as engine, classifying(engine):
        if (yield from complete_check_slices(engine)) == INCONSISTENT_STORE:
            raise DiskFailed("the tables of the store contradict each other")


class Scrub:
    """The schedule of scrubs, and the one in progress."""

    def __init__(
        self,
        interval_ms: int,
        timer: Timer,
        disk: Disk,
        checkpoints: Checkpoints,
        open_checkpoint: Callable[[str], Engine],
        unix_ms: Callable[[], int],
    ) -> None:
        """`timer` calls `advance`."""
        self._timer = timer
        self.on_recount: Callable[[Recount], None] = lambda _recount: None
        self.finished_unix_ms = 0
        """When this store was last read to its end without damage; 0: never."""
        self._interval_ms = interval_ms
        self._disk = disk
        self._checkpoints = checkpoints
        self._open_checkpoint = open_checkpoint
        self._unix_ms = unix_ms
        self._count = 0
        self._is_awaited = self._has_been_full = False
        self._name = ""
        self._slices: Generator[None] | None = None
        self._now = Millis(0)
        checkpoints.on_scrub_checkpoint = self._on_checkpoint

    def store_received(self) -> None:
        """Note that the receiver has read the whole store, before `store_opened`."""
        write_file(self._disk, SCRUBBED_FILE, b"%d" % self._unix_ms())

    def store_opened(self, now: Millis) -> None:
        noted = b"" if self._disk.exists(UNREADABLE_FILE) else read_file(self._disk, SCRUBBED_FILE) or b""
        finished, unix_ms = int(noted) if noted.isdigit() and len(noted) < 20 else 0, self._unix_ms()
        self.finished_unix_ms = finished if finished <= unix_ms else 0  # the clock was wrong then, or is now
        self._plan(now, self.finished_unix_ms + self._interval_ms - unix_ms if self.finished_unix_ms else 0)

    def _plan(self, now: Millis, wait_ms: int) -> None:
        self._timer.set(Millis(now + max(wait_ms, min(DELAY_MS, self._interval_ms))) if self._interval_ms else None)

    def hurry(self, now: Millis) -> list[Effect]:
        """Scrub without pauses, unless scrubs are turned off, and then tell raft."""
        self._is_awaited = True
        if not self._interval_ms:
            return self._answer(has_failed=False)
        if not self._name:
            self._timer.set(now)
        return []

    def note_full(self, is_full: bool, now: Millis) -> None:
        """Count the store once when it is first said to be full: a wrong size would raise the alarm again and again."""
        if is_full and not self._has_been_full:
            self.begin(now)
        self._has_been_full |= is_full

    def begin_for_checksum(self, store: MvccStore, now: Millis) -> None:
        """Scrub a store from release 0.3 as soon as it can have a checksum."""
        if store.version >= V0_4 and not store.is_checksum_whole:
            self.begin(now)

    def begin(self, now: Millis) -> None:
        """Scrub now, unless one runs, or they have ended."""
        if not self._name and self._timer.due is not None:
            self._timer.set(now)

    def _answer(self, *, has_failed: bool) -> list[Effect]:
        is_awaited, self._is_awaited = self._is_awaited, False
        return [Send("raft", StoreScrubbed(has_failed=has_failed))] if is_awaited else []

    def stop(self) -> list[Effect]:
        """Begin no further scrub of this store, and end the running one."""
        self._timer.set(None)
        self._is_awaited = False
        slices, self._slices, name, self._name = self._slices, None, self._name, ""
        if slices is None:
            return []
        slices.close()
        return self._checkpoints.delete(name)

    def advance(self, now: Millis) -> list[Effect]:
        """Begin a scrub, or read its next slice. Raises as `scrub_slices` for damage."""
        self._now = now
        if self._slices is None:
            self._count += 1
            self._name = f"{SCRUB_PREFIX}{self._count}"
            return [Log("info", "scrub_started", {}), *self._checkpoints.begin(self._name)]
        self._timer.set(now if self._is_awaited else Millis(now + SLICE_PERIOD_MS))
        try:
            if next(self._slices, True) is None:
                return []
            self.finished_unix_ms = self._unix_ms()
            write_file(self._disk, SCRUBBED_FILE, b"%d" % self.finished_unix_ms)
            if self._disk.exists(UNREADABLE_FILE):  # one read was wrong; the next start uses the store as a whole one
                self._disk.remove(UNREADABLE_FILE)
            log, wait_ms = Log("info", "scrub_finished", {}), self._interval_ms
        except DiskFailed as error:
            log, wait_ms = Log("error", "scrub_failed", {"reason": str(error)}), 0
        effects = self._answer(has_failed=not wait_ms) + self.stop()
        self._plan(now, wait_ms)
        return [log, *effects]

    def _read(self, path: str) -> Generator[None]:
        """Before a recovery the tables must fit each other too, because the others give up their stores for this."""
        self.on_recount((yield from scrub_slices(self._open_checkpoint, path)))
        if self._is_awaited:
            yield from check_tables(self._open_checkpoint, path)

    def _on_checkpoint(self, name: str, has_failed: bool) -> list[Effect]:
        if name == self._name and not has_failed:
            self._slices = self._read(snapshot_path(name))
            self._timer.set(self._now)
            return []
        if name == self._name:
            self._name = ""
            self._plan(self._now, 0)
            return self._answer(has_failed=True) + self._checkpoints.delete(name)
        return self._checkpoints.delete(name)
