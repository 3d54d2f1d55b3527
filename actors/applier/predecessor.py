"""Compares a copy with the store that it has replaced, which can be the only witness against the copy's source.

That is so with two voters, and after a recovery. Two stores do not show who is right, so a difference only marks the
old one, and `actdctl doctor` tells a person.
"""

from collections.abc import Callable, Generator
from contextlib import closing, suppress

from actors.runtime.effects import Effect, Log
from protocol.errors import Corruption, DiskFailed
from storage.engine.disk import Disk
from storage.engine.engine import Engine, SliceBudget
from storage.kept_data import MARK_FILE, Unshared, replace_json, unshared_folders
from storage.mvcc.records import KV, KV_END, key_value_bytes, main_and_sub
from storage.mvcc.store import MvccStore
from storage.mvcc.values import with_value
from storage.snapshot_dirs import STORE_DIR


class Predecessor:
    """The store in the folder of the last repair, until it is compared."""

    def __init__(self, disk: Disk, open_for_reading: Callable[[str], Engine], unix_ms: Callable[[], int]) -> None:
        self._disk = disk
        self._open_for_reading = open_for_reading
        self._unix_ms = unix_ms
        self._slices: Generator[list[Effect], None, None] | None = None

    def cancel(self) -> None:
        if self._slices is not None:
            self._slices.close()
        self._slices = None

    def begin(self, folder: str, copy: Engine) -> None:
        """Compare `copy` with the store in `folder`, if that has one and is not marked yet."""
        if folder and self._disk.exists(f"{folder}/{STORE_DIR}") and folder not in unshared_folders(self._disk):
            self._slices = self._compare(folder, copy)

    def has_work(self, store: MvccStore) -> bool:
        """The check by the other members comes first, because the member's vote waits for it."""
        return self._slices is not None and not store.is_copy

    def advance(self, _store: MvccStore) -> list[Effect]:
        assert self._slices is not None, "it has work"
        effects = next(self._slices, None)
        if effects is None:
            self._slices = None
        return effects or []

    def _compare(self, folder: str, copy: Engine) -> Generator[list[Effect], None, None]:
        with suppress(Corruption, DiskFailed), closing(self._open_for_reading(f"{folder}/{STORE_DIR}")) as old:
            budget, start = SliceBudget(copy.timings), KV
            while True:  # no iterator outlasts its slice, or a compaction could delete the values of its rows
                for key, row in copy.scan(start, KV_END):
                    record = with_value(copy, row)
                    if _contradicts(old, key, record):
                        reason = f"it has another value in revision {main_and_sub(row)[0]} than the copy in its place"
                        mark = Unshared(0, 0, self._unix_ms() // 1000, reason)
                        replace_json(self._disk, folder, MARK_FILE, mark._asdict())
                        yield [Log("error", "copy_contradicted", {"kept": folder, "reason": reason})]
                        return
                    if budget.is_spent_by(record, lookups=3):
                        start = key + b"\0"
                        break
                else:
                    return
                yield []


def _contradicts(old: Engine, key: bytes, record: bytes) -> bool:
    """Return whether `old` can read the same version of a key, with other contents."""
    try:
        row = old.get(key)
        if row is None or main_and_sub(row) != main_and_sub(record):
            return False
        return key_value_bytes(with_value(old, row)) != key_value_bytes(record)
    except Exception as error:
        if isinstance(old.classify_error(error), Corruption | DiskFailed):
            return False
        raise
