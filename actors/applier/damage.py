"""What the applier knows to be wrong with its store, and how that store is kept when a snapshot replaces it.

What is found while it runs is written into the store's directory, so that the next start knows it.
Invariant: a damaged store stays where it is until its verified replacement is on the disk.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from actors.runtime.effects import Effect, Log
from protocol.damage import Damage, RepairStory, StoreDamage
from protocol.errors import DiskFailed
from protocol.messages.gateway_applier import StoreCompared
from raft.settings import REPAIR_WINDOW_S
from storage.engine.disk import Disk, read_file, write_file
from storage.engine.engine import UNREADABLE
from storage.kept_data import BEHIND_FILE, Unshared, move_aside, new_folder, note_story, read_stories, write_mark
from storage.snapshot_dirs import DOUBTED_FILE, RECEIVED_FILE, STORE_DIR, stage_path

DIFFERS_FILE: Final = f"{STORE_DIR}/DIFFERS"
UNREADABLE_FILE: Final = f"{STORE_DIR}/{UNREADABLE}"
UNAGREED_FILE: Final = f"{STORE_DIR}/UNAGREED"
"""Empty while a complete check runs, and not empty while a difference is undecided."""
UNDECIDED_FILE: Final = f"{STORE_DIR}/UNDECIDED"
"""Answers can have been wrong, and nothing is left to show which. A person deletes it.

It is empty if a difference has ended before a witness has decided it. After a fault of the memory it has the reason.
"""


class OwnDamage:
    """The worst damage that is known of the present store."""

    def __init__(self, disk: Disk, max_repairs: int, unix_ms: Callable[[], int]) -> None:
        self.known: StoreDamage | None = None
        self._disk = disk
        self._max_repairs = max_repairs
        self._unix_ms = unix_ms

    def note(self, cause: Damage, reason: str, *, is_usable: bool) -> StoreDamage | None:
        """Return the damage, unless as much was known before."""
        if self.known is not None and (is_usable or not self.known.is_usable):
            return None
        now_s = self._unix_ms() // 1000
        repairs = sum([0 <= now_s - story.unix_s < REPAIR_WINDOW_S for story in read_stories(self._disk)])
        self.known = StoreDamage(cause, reason, is_usable, may_repair=repairs < self._max_repairs)
        return self.known

    def remember(self, file: str, reason: str) -> None:
        """Write a reason into one of those files, if the disk still takes that."""
        with suppress(DiskFailed):
            write_file(self._disk, file, reason.encode())

    def note_memory_fault(self, reason: str) -> Log:
        """Leave a finding: a lookup misses a row whose key has changed, so even a txn can have had a wrong answer."""
        self.remember(UNDECIDED_FILE, reason)
        return Log("critical", "memory_damaged", {"reason": reason, "remedy": "see `actdctl doctor`"})

    @property
    def has_had_memory_fault(self) -> bool:
        return bool(read_file(self._disk, UNDECIDED_FILE))

    @property
    def is_unagreed(self) -> bool:
        """As `HashComputed.is_unagreed`."""
        return self._disk.exists(UNAGREED_FILE)

    @property
    def is_received(self) -> bool:
        return self._disk.exists(f"{STORE_DIR}/{RECEIVED_FILE}")

    def note_verified(self) -> None:
        with suppress(DiskFailed):  # it is verified again after the next start
            if self.is_received:
                self._disk.remove(f"{STORE_DIR}/{RECEIVED_FILE}")

    def is_doubted(self, stage: str) -> bool:
        """Whether this store, or the source of a staged snapshot, has differed from another member."""
        return bool(read_file(self._disk, UNAGREED_FILE)) or self._disk.exists(f"{stage_path(stage)}/{DOUBTED_FILE}")

    @property
    def is_undecided(self) -> bool:
        return self._disk.exists(UNDECIDED_FILE)

    def on_compared(self, message: StoreCompared, *, has_alarm: bool) -> list[Effect]:
        """Note a difference, its decision, or an agreement. With the alarm CORRUPT, a person says when it has ended."""
        has_differed = bool(read_file(self._disk, UNAGREED_FILE))
        if message.result == "agreed":
            if has_differed and not has_alarm:
                self.remember(UNDECIDED_FILE, "")
            self.note_comparison(has_agreed=True)
        elif has_differed != (message.result == "doubted"):
            self.remember(UNAGREED_FILE, "" if has_differed else message.result)
            fields: dict[str, object] = {"check": message.number, "remedy": "see `actdctl doctor`"}
            return [] if has_differed else [Log("error", "stores_differ", fields)]
        return []

    def note_comparison(self, *, has_agreed: bool) -> None:
        with suppress(DiskFailed):
            if has_agreed and self.is_unagreed:
                self._disk.remove(UNAGREED_FILE)
            elif not has_agreed and not self.is_unagreed:
                write_file(self._disk, UNAGREED_FILE, b"")

    def earlier(self, file: str) -> str | None:
        """Return what was remembered before this start; None if nothing."""
        reason = read_file(self._disk, file)
        if reason is None:
            return None
        return f"{reason.decode(errors='replace')} (if the store is whole again, remove the file {file})"

    def keep_after_crash(self, stage: str, *, is_unshared: bool) -> None:
        """Do at a start what `set_aside` has not done before a crash."""
        disk = self._disk
        self._hand_on_finding(stage)
        if not disk.exists(UNREADABLE_FILE):
            self.remember(BEHIND_FILE, "")
        is_unshared = is_unshared or self.is_doubted(stage) or disk.exists(DIFFERS_FILE)
        move_aside(disk, (STORE_DIR,), supersedes=False, begun=self._marked_folder() if is_unshared else "")

    def _hand_on_finding(self, stage: str) -> None:
        """The snapshot can have the value that was in doubt, so only a person ends that."""
        if self.is_undecided:
            self.remember(stage_path(stage) + UNDECIDED_FILE.removeprefix(STORE_DIR), "")

    def _marked_folder(self) -> str:
        """Make a new one: an earlier folder without a store can have the log of another history."""
        reason = "the leader's snapshot has other data" if self.known is None else self.known.reason
        write_mark(self._disk, folder := new_folder(self._disk), Unshared(0, 0, self._unix_ms() // 1000, reason))
        self._disk.sync_dir(".")
        return folder

    def set_aside(
        self, stage: str, *, is_worth_keeping: bool, is_unshared: bool, is_witness: bool
    ) -> RepairStory | None:
        """Move the closed store away if it is worth it. Return the story of its repair, if it was damaged."""
        self._hand_on_finding(stage)
        # Those who have outvoted it can have one wrong entry from the same log.
        is_unshared |= self.known is not None and self.known.cause is Damage.DIFFERS
        kept = ""
        if is_witness:
            self.remember(BEHIND_FILE, "")
        if is_worth_keeping or is_unshared:
            kept = move_aside(self._disk, (STORE_DIR,), begun=self._marked_folder() if is_unshared else "")
        elif is_witness and self._disk.exists(BEHIND_FILE):
            with suppress(DiskFailed):  # a full disk needs its deletion more
                move_aside(self._disk, (STORE_DIR,), supersedes=False)
        known, self.known = self.known, None
        if known is None:
            return None
        story = RepairStory(self._unix_ms() // 1000, known.cause.value, known.reason, 0, kept)
        note_story(self._disk, story)
        return story
