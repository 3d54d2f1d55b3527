"""Checkpoints of RocksDB without its `Checkpoint`, during whose syncs rocksdict holds the GIL.

A checkpoint is what a crash would leave: the manifest, which names the tables, and links to all tables. RocksDB writes
a table before the manifest names it, never changes it afterwards, and deletes it only after a later record. So while
the manifest does not grow, all of its tables exist. Nothing is synced, because a start deletes all checkpoints.
"""

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from protocol.files import exists

CURRENT: Final = "CURRENT"
SPARED_BYTES: Final = 256 << 20
"""What a checkpoint that cannot link its tables leaves free: some files of the log."""
_TABLE_SUFFIX: Final = ".sst"


def manifest_of(directory: Path) -> str:
    """Return the name of the manifest of the store in `directory`."""
    return (directory / CURRENT).read_text().strip()


def link_store(store: Path, target: Path) -> None:
    """Give the directory `target` the files of a store that is in use; a second call adds only what is new.

    `target` also gets tables that its manifest does not name, among them some that RocksDB is still writing.

    Raises:
        OSError: a file cannot be read, linked or written.
    """
    while True:
        name = manifest_of(store)
        try:
            manifest = (store / name).read_bytes()
            for table, _ in _tables(store) - _tables(target):
                with suppress(FileNotFoundError):  # it was merged
                    _link(store / table, target / table)
            if (store / name).stat().st_size == len(manifest) and manifest_of(store) == name:
                break
        except FileNotFoundError:
            if manifest_of(store) == name:  # otherwise RocksDB has begun a new one
                raise
    (target / name).write_bytes(manifest)
    (target / CURRENT).write_text(f"{name}\n")


def _tables(directory: Path) -> set[tuple[str, int]]:
    with os.scandir(directory) as entries:
        return {(entry.name, entry.inode()) for entry in entries if entry.name.endswith(_TABLE_SUFFIX)}


def _link(table: Path, target: Path) -> None:
    """Link a table. Where that is impossible copy it, and again if it has grown since."""
    try:
        os.link(table, target)
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.EXDEV, errno.ENOTSUP):
            raise
        if not exists(target) or target.stat().st_size != table.stat().st_size:
            target.unlink(missing_ok=True)  # never write through a link
            if shutil.disk_usage(target.parent).free < table.stat().st_size + SPARED_BYTES:
                raise OSError(errno.ENOSPC, "a copy of the store would leave the log no room", str(target)) from None
            shutil.copyfile(table, target)
