"""The folders `damaged.N`, in which a repair keeps old data, and the mark of those with writes that the cluster lacks.

A repair has no journal, so the mark also names the data directory whose files it expects. After a crash between two
moves the next attempt finds it, and moves the rest into the same folder, whatever damage it has found itself. The
note of the log's last commit does the same for a folder without a mark.

Invariants: a mark is durable before the first file moves into its folder; a marked folder is never deleted; another one
only when a newer copy of all its parts is durable.
"""

import json
import re
import secrets
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from zlib import crc32

from pydantic import TypeAdapter

from protocol.damage import RepairStory
from protocol.errors import DiskFailed
from protocol.sightings import Run, Sighting, Sightings
from protocol.timeline import NO_TIMELINE
from storage.engine.disk import Disk, read_file, write_file
from storage.snapshot_dirs import STAGE_DIR, STORE_DIR
from storage.wal.reader import WAL_DIR

STORIES_FILE: Final = "repairs.json"
STORIES_MAX: Final = 100
SIGHTINGS_FILE: Final = "sightings.json"
"""Not in the identity, because a node with a damaged one can be the only witness."""
KEPT_DIR: Final = re.compile(r"damaged\.(\d{1,9})")
MARK_FILE: Final = "unshared.json"
BEHIND_FILE: Final = f"{STORE_DIR}/BEHIND"
"""In a store that was only behind, and is a witness for the snapshot in its place."""
COMPARED_FILE: Final = f"{STORE_DIR}/COMPARED"
"""In a store that a copy has been compared with."""
LOGGED_FILE: Final = "logged.json"
"""In a folder, until the copy is compared with it: term and index of the last committed entry of its log."""


class Unshared(NamedTuple):
    """The mark of a folder whose data can have acknowledged writes that the cluster lacks."""

    after: int
    """These writes follow this index of the folder's log; 0: all of its data."""
    store: int
    """The id of the data directory that the files are from; 0 if that was unreadable."""
    unix_s: int
    reason: str


def note_story(disk: Disk, story: RepairStory) -> None:
    """Add a repair to the file that lists them."""
    stories = [each._asdict() for each in (*read_stories(disk), story)[-STORIES_MAX:]]
    replace_json(disk, ".", STORIES_FILE, stories)


def read_stories(disk: Disk) -> list[RepairStory]:
    """Return the repairs of a node, oldest first; none if their file is damaged too."""
    try:
        return TypeAdapter(list[RepairStory]).validate_json(read_file(disk, STORIES_FILE) or b"[]")
    except ValueError:
        return []


def read_sightings(disk: Disk) -> Sightings:
    """Return those of a node. If their file is damaged, one stands for all, and only a person can end it."""
    with suppress(ValueError, DiskFailed):
        if (data := read_file(disk, SIGHTINGS_FILE)) is None:
            return Sightings()
        checksum, sightings = TypeAdapter(tuple[int, Sightings]).validate_json(data)
        if checksum == _checksum(sightings):
            return sightings
    place = f"an address that is lost with a damaged {SIGHTINGS_FILE}"
    return Sightings((Sighting(NO_TIMELINE, place, Run(secrets.randbits(62) << 1)),))


def write_sightings(disk: Disk, sightings: Sightings) -> None:
    """Store them, unless the file has them already. Raises `DiskFailed`.

    `shown` belongs with the identity: this file would outlast an older copy that is unpacked over the directory.
    """
    if (sightings := sightings._replace(shown=())) != read_sightings(disk):
        replace_json(disk, ".", SIGHTINGS_FILE, (_checksum(sightings), sightings))


def kept_folders(disk: Disk) -> dict[int, str]:
    """Return the names of the folders by their numbers, oldest first."""
    return dict(sorted((int(match[1]), name) for name in disk.list("") if (match := KEPT_DIR.fullmatch(name))))


def _readable_folders(disk: Disk) -> Iterator[str]:
    """Yield those that can be compared or deleted. Another one is a finding, and stops no member."""
    for folder in kept_folders(disk).values():
        try:
            disk.list(folder)
            for name in (MARK_FILE, COMPARED_FILE):
                disk.exists(f"{folder}/{name}")
        except DiskFailed:
            continue
        yield folder


def unshared_folders(disk: Disk) -> list[str]:
    """Return the marked folders that have data, oldest first. A damaged mark and an unreadable folder count too."""
    readable = set(_readable_folders(disk))
    return [each for each in kept_folders(disk).values() if each not in readable or _has_marked_data(disk, each)]


def _has_marked_data(disk: Disk, folder: str) -> bool:
    return _is_marked(disk, folder) and any(not name.startswith(MARK_FILE) for name in disk.list(folder))


def read_mark(disk: Disk, folder: str) -> Unshared | None:
    """Return the mark of a folder; None if it has none, or a damaged one."""
    try:
        fields = TypeAdapter(dict[str, object]).validate_json(read_file(disk, f"{folder}/{MARK_FILE}") or b"")
        checksum, mark = fields.pop("checksum", None), TypeAdapter(Unshared).validate_python(fields)
    except ValueError:
        return None
    return mark if checksum == _checksum(mark) else None


def write_mark(disk: Disk, folder: str, mark: Unshared) -> None:
    """Write it durably, with a checksum: another `after` would shorten the export."""
    replace_json(disk, folder, MARK_FILE, mark._asdict() | {"checksum": _checksum(mark)})


def _checksum(content: Unshared | Sightings) -> int:
    return crc32(json.dumps(content).encode())


def _is_marked(disk: Disk, folder: str) -> bool:
    return disk.exists(f"{folder}/{MARK_FILE}")


def unfinished_folder(disk: Disk, store: int, names: Sequence[str]) -> str:
    """Return the marked folder that still waits for these files of the data directory `store`; "" if none does."""
    present = [name for name in names if disk.exists(name)]
    for folder in reversed(list(_readable_folders(disk))):
        mark = read_mark(disk, folder)
        if mark is not None and mark.store == store and not any(disk.exists(f"{folder}/{name}") for name in present):
            return folder
    return ""


def folder_without_log(disk: Disk, store: int) -> str:
    """Return the last marked folder of the data directory `store` that has no log; "" if there is none."""
    for folder in reversed(list(_readable_folders(disk))):
        if (mark := read_mark(disk, folder)) and mark.store == store and not disk.exists(f"{folder}/{WAL_DIR}"):
            return folder
    return ""


def mark_folder(disk: Disk, names: Sequence[str], mark: Unshared) -> str:
    """Return the folder for these files, which now has a durable mark. A repeated call returns the same folder."""
    folder = unfinished_folder(disk, mark.store, names) or new_folder(disk)
    write_mark(disk, folder, mark)
    disk.sync_dir(".")
    return folder


def mark_all(disk: Disk, mark: Unshared) -> None:
    """Mark all data of each folder, also of one whose mark has only its last writes. Raises `DiskFailed`."""
    for folder in _readable_folders(disk):
        earlier = read_mark(disk, folder)
        if earlier is None or earlier.after:
            write_mark(disk, folder, mark._replace(store=earlier.store if earlier else 0))


def new_folder(disk: Disk) -> str:
    """Make the next folder, and return its name."""
    folder = f"damaged.{max(kept_folders(disk), default=0) + 1}"
    disk.make_dir(folder)
    return folder


def begun_folder(disk: Disk, names: Sequence[str]) -> str:
    """Return the last folder if it has the note of a log, and still waits for those `names` that exist; or ""."""
    folder = max(kept_folders(disk).items(), default=(0, ""))[1]
    kept = disk.list(folder) if folder in _readable_folders(disk) else []
    return folder if LOGGED_FILE in kept and not any(name in kept and disk.exists(name) for name in names) else ""


def move_aside(
    disk: Disk, names: Sequence[str], mark: Unshared | None = None, *, supersedes: bool = True, begun: str = ""
) -> str:
    """Move these files into a folder beside them, and return its name; "" if none of them exists or was moved before.

    Without a `mark` that is the `begun` one, if there is any. If their data `supersedes` that of earlier repairs, the
    older folders are deleted, unless they have a mark or other parts, or are not compared yet.

    Raises:
        DiskFailed: a disk error.
    """
    present = [name for name in names if disk.exists(name)]
    if not present:
        return begun if mark is None else unfinished_folder(disk, mark.store, names)
    kept = (begun or new_folder(disk)) if mark is None else mark_folder(disk, names, mark)
    for name in present:
        disk.rename(name, f"{kept}/{name}")
        disk.sync_dir(kept)
        disk.sync_dir(".")
    for folder in _readable_folders(disk) if supersedes else ():
        parts = {name for name in (WAL_DIR, STORE_DIR) if disk.exists(f"{folder}/{name}")}  # a link can lead nowhere
        is_witness = _is_marked(disk, folder) or folder in uncompared_folders(disk)
        if folder != kept and parts.issubset(present) and not is_witness:
            disk.remove_tree(folder)
    return kept


def uncompared_folders(disk: Disk) -> list[str]:
    """Return the folders whose log or store no copy has been compared with; the oldest first."""
    folders = _readable_folders(disk)
    return [each for each in folders if disk.exists(f"{each}/{LOGGED_FILE}") or has_uncompared_store(disk, each)]


def has_uncompared_store(disk: Disk, folder: str) -> bool:
    return disk.exists(f"{folder}/{STORE_DIR}") and not disk.exists(f"{folder}/{COMPARED_FILE}")


def behind_folders(disk: Disk) -> list[str]:
    """Return the folders of the stores that were only behind, and are not marked; the oldest first."""
    folders = _readable_folders(disk)
    return [each for each in folders if disk.exists(f"{each}/{BEHIND_FILE}") and not _is_marked(disk, each)]


def delete_behind(disk: Disk, spared: Collection[str] = ()) -> None:
    """Delete the `behind_folders`, except those `spared`."""
    for folder in behind_folders(disk):
        if folder not in spared:
            disk.rename(folder, f"{STAGE_DIR}/{folder}")  # a start deletes what a crash leaves there
            disk.remove_tree(f"{STAGE_DIR}/{folder}")


def replace_json(disk: Disk, folder: str, name: str, content: object) -> None:
    """Write a file durably, so that a crash leaves the old content or the new one. `folder` can be "."."""
    write_file(disk, name if folder == "." else f"{folder}/{name}", json.dumps(content, indent=2).encode())
