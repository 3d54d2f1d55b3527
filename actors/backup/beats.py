"""The beats of a leader with `restore_at_start`, which keep a successor away (`backup.succession`).

When they were silent, raft holds an only voter (`actors.raft.fence`). Invariant: a hold ends only by a beat that has
begun during it, and a listing after that beat which shows no successor.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import cycle
from typing import Final

from actors.backup.tasks import Task, Tasks, call
from backup.archive import Archive
from backup.catalog import Catalog
from backup.names import Generation
from backup.succession import BEAT_MS, BEAT_NAMES
from protocol.errors import NodeError

PAUSE_MS: Final = 2 * BEAT_MS
"""A longer time without a turn is a pause, because after its first listing a leader has a turn at each beat."""

PlaceCheck = Callable[[Catalog], bool]
"""Returns whether a listing shows that no other node has taken this one's place."""


class Beats:
    """What one backup actor knows of its place."""

    def __init__(self, tasks: Tasks, archive: Archive, url: str, retry_ms: int) -> None:
        self.checked = self.beaten_at = self.successor = 0
        """The fields of `BackupReported` with these names."""
        self.paused_at = -PAUSE_MS
        """When one of the actor's two clocks has last jumped, as after a pause of the machine."""
        self._tasks, self._archive, self._retry_ms = tasks, archive, retry_ms
        self._is_on_mount = url.startswith("file:")
        self._hold = 0
        """raft's present hold."""

    @property
    def has_hold(self) -> bool:
        return self._hold > self.checked

    def on_hold(self, hold: int) -> None:
        if hold > self._hold:
            self._tasks.hurry("beat")
        self._hold = hold

    def start(self, generation: Generation, has_its_place: PlaceCheck, is_held: Callable[[], bool]) -> None:
        """Beat from now on, and more often while the actor `is_held`."""
        self._tasks.add("beat", self._beat(generation, has_its_place, is_held), self._tasks.now)

    def _beat(self, generation: Generation, has_its_place: PlaceCheck, is_held: Callable[[], bool]) -> Task[None]:
        tasks, beat = self._tasks, partial(self._archive.write_note, generation, "seen", 0)
        for number in cycle(range(1, BEAT_NAMES + 1)):
            began, hold = tasks.now, self._hold
            has_beaten = yield from tasks.attempt("beat", call(beat))
            if self._is_on_mount:  # it can cache the times of files, so a name changes too
                with suppress(NodeError):
                    yield partial(self._archive.move_note, generation, number - 1 or BEAT_NAMES, number)
            if has_beaten and hold > self.checked and "place" not in tasks:
                tasks.add("place", self._confirm_place(generation, has_its_place, hold), tasks.now)
            self.beaten_at = began if has_beaten else self.beaten_at
            yield max(0, began + BEAT_MS - tasks.now) if has_beaten and not is_held() else self._retry_ms

    def _confirm_place(self, generation: Generation, has_its_place: PlaceCheck, hold: int) -> Task[None]:
        """End a hold after a beat. No beat waits for this listing."""
        with suppress(NodeError):
            if has_its_place((yield partial(self._archive.twin().catalog, generation.cluster))):
                self.checked = max(self.checked, hold)
