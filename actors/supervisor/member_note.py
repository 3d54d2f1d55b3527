"""The note at `DATA_DIR/member`, where tools for etcd look for its data (docs/decisions/0035).

Because that is a file, `member/snap` gives the error "not a directory" instead of "not found". The tools then stop,
where they would otherwise take the directory for empty or damaged, and replace it.
"""

from enum import StrEnum
from pathlib import Path
from typing import Final

import structlog

from protocol.damage import Damage, Damaged
from protocol.errors import StartRefused
from protocol.files import exists, has_file, is_dir, is_file, is_symlink
from storage.engine.disk import PosixDisk

MEMBER_PATH: Final = "member"
NESTED_DIR: Final = "actd"
"""The node's directory inside a data directory of etcd whose log is where a node has its own."""
MEMBER_NOTE: Final = """This is a data directory of actd, not of etcd. The data is in the files beside this one.
To save it: `actdctl snapshot FILE`, or `actd snapshot DATA_DIR FILE` while the member is stopped.
To reset the member: stop it, and remove all files of this directory.
This file makes tools for etcd's directories stop before they do harm. Keep it.
"""


class MemberPath(StrEnum):
    """What was at `DATA_DIR/member` at the last start."""

    NOTHING = "nothing"
    NOTE = "note"
    ETCD_DATA = "etcd"


def check_member_path(data_dir: Path) -> None:
    """Check that `member` in a directory without a node's data does not show that there should be some.

    Raises:
        StartRefused: it does; the text says what to do.
    """
    member = data_dir / MEMBER_PATH
    if is_dir(member) and has_file(member):
        raise StartRefused(
            f"{member}: has data of etcd that cannot be taken over as it is. Start `actd` with etcd's flags, and with "
            "--wal-dir if the log is elsewhere. If the log is lost, or snap/db is a backup, add --force-new-cluster "
            "once. To start with an empty store, move this directory away"
        )
    if not is_dir(member) and (exists(member) or is_symlink(member)):
        raise Damaged(Damage.LOG, f"{member}: is no directory, and the rest of this member's data is missing")


def place_note(data_dir: Path, before: MemberPath) -> MemberPath:
    """Write the note if nothing is in its place, or warn of etcd's data there. Return what is there now.

    Raises:
        StartRefused: the note was removed, which is how a member of etcd is reset.
        OSError, DiskFailed: the note cannot be written.
    """
    log = structlog.get_logger()
    member = data_dir / MEMBER_PATH
    if data_dir.name == NESTED_DIR and is_dir(data_dir.parent / MEMBER_PATH):
        member = data_dir.parent / MEMBER_PATH
    if is_file(member):
        return MemberPath.NOTE
    if before is MemberPath.NOTE:
        raise StartRefused(
            f"{member} was removed or replaced. That resets a member of etcd, but the data of actd is still in "
            f"{data_dir}. To reset this member, empty that directory; to keep its data, put an empty file at {member}"
        )
    if exists(member):
        reason = "actd does not update these files: a copy of them is no backup, and etcdbrctl can delete all data"
        remedy = "move this directory away when you no longer want to return to etcd"
        log.warning("etcd_data_is_outdated", path=str(member), reason=reason, remedy=remedy)
        return MemberPath.ETCD_DATA
    if before is MemberPath.ETCD_DATA:
        remedy = f"if this member was to be reset, stop it and empty {data_dir}"
        log.warning("etcd_data_was_removed", reason="actd continues with its own data", remedy=remedy)
    member.write_text(MEMBER_NOTE)
    PosixDisk(data_dir).sync_dir(".")
    return MemberPath.NOTE
