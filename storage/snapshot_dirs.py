"""Directories of snapshots on disk.

A snapshot to send is in `snapshots/<name>`. A snapshot being received is in `stage/<name>.partial`. When all its files
are there, verified and synced, the directory is renamed to `stage/<name>` and its parent synced, so a directory with
this name is complete.
It becomes the store only after a durable mark in the log names it.
"""

from typing import Final

from protocol.errors import PeerFault
from storage.engine.disk import Disk

DOUBTED_FILE: Final = "DOUBTED"
"""In a snapshot: its source differs from another member, and nobody knows yet who is right."""
RECEIVED_FILE: Final = "RECEIVED"
"""In a snapshot that has arrived, until it is verified. Its origin alone can be this very member."""
STORE_DIR: Final = "store"
SNAPSHOT_DIR: Final = "snapshots"
STAGE_DIR: Final = "stage"
EXPORT_PREFIX: Final = "export-"
"""Begins the name of a checkpoint that a client saves."""
SCRUB_PREFIX: Final = "scrub-"
PARTIAL_SUFFIX: Final = ".partial"
REPLACED_DIR: Final = f"{STAGE_DIR}/.replaced"
"""A store while it is deleted, so that a start finds none in part."""
NAME_CHARACTERS_MAX: Final = 200


def safe_name(name: str) -> str:
    """Return `name` if it can only name an entry of one directory.

    Raises:
        PeerFault: the name could lead to another directory.
    """
    if not name or len(name) > NAME_CHARACTERS_MAX or name.startswith(".") or not name.isascii():
        raise PeerFault(f"unusable file name {name[:NAME_CHARACTERS_MAX]!r}")
    if not name.isprintable() or "/" in name or "\\" in name or name.endswith(PARTIAL_SUFFIX):
        raise PeerFault(f"unusable file name {name!r}")
    return name


def snapshot_path(name: str) -> str:
    return f"{SNAPSHOT_DIR}/{safe_name(name)}"


def stage_path(name: str) -> str:
    """Return the directory of a complete staged snapshot."""
    return f"{STAGE_DIR}/{safe_name(name)}"


def partial_path(name: str) -> str:
    """Return the directory of a snapshot that is being received."""
    return f"{STAGE_DIR}/{safe_name(name)}{PARTIAL_SUFFIX}"


def is_installing(disk: Disk, announced: str) -> bool:
    """Return whether the snapshot that a durable mark announces has not become the store yet."""
    return announced in disk.list(STAGE_DIR)


def finish_staged_install(disk: Disk, announced: str) -> None:
    """Complete the installation that a durable mark announces; delete all other staged snapshots."""
    names = disk.list(STAGE_DIR)
    for name in names:
        if name != announced:
            disk.remove_tree(f"{STAGE_DIR}/{name}")
    if announced in names:
        replace_store(disk, announced)
    elif names:
        disk.sync_dir(STAGE_DIR)


def replace_store(disk: Disk, stage: str) -> None:
    """Replace the store by the staged snapshot. After a crash at any point, repeating it has the same result."""
    if disk.exists(STORE_DIR):
        disk.rename(STORE_DIR, REPLACED_DIR)
        disk.sync_dir(".")
        disk.remove_tree(REPLACED_DIR)
    disk.rename(stage_path(stage), STORE_DIR)
    disk.sync_dir(STAGE_DIR)
    disk.sync_dir(".")
