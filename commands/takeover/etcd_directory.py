"""Reads the data directory of a stopped member of etcd. Its files are never changed.

`DATA_DIR/member/snap/db` is the database, and `member/snap/*.snap` has the members and the keys of API v2 at some
positions of the log. The log is in `member/wal`, or where `--wal-dir` says.
"""

import fcntl
import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from actors.supervisor.data_dir import IDENTITY_FILE
from protocol.entries import LOG_START, LogPosition
from protocol.errors import Corruption, StartRefused
from protocol.files import exists, files_in
from protocol.protobuf.etcd_log_pb2 import MemberSnapshot
from protocol.types import Index, MemberId, Term
from storage.bbolt import BoltFile
from storage.engine.disk import mapped
from storage.etcd.members import EtcdMembers, read_snapshot
from storage.etcd.takeover import consistent_index
from storage.etcd.wal import EtcdLog, LogFile
from storage.wal.format import begins_segment
from storage.wal.reader import WAL_DIR

LOG_DIR: Final = Path("member", "wal")
SNAPSHOT_DIR: Final = Path("member", "snap")
DATABASE: Final = SNAPSHOT_DIR / "db"

_DATABASE_HEAD_BYTES: Final = 8192
"""Every transaction changes this part of the database."""
_LOG_TAIL_BYTES: Final = 64


class EtcdDirectory(NamedTuple):
    """Where a member of etcd has its data."""

    path: Path
    log_dir: Path

    def log_files(self) -> list[Path]:
        return files_in(self.log_dir, ".wal")


class EtcdMember(NamedTuple):
    """What the directory of one member contains."""

    path: Path
    database: BoltFile
    log: EtcdLog
    members: EtcdMembers
    """The members after the last entry of the log."""
    snapshot: LogPosition
    """The position of the newest `.snap` file."""
    voters: tuple[frozenset[MemberId], ...]
    """The voters at the commit index, and after each later member change."""
    log_end: LogEnd

    @property
    def is_restored(self) -> bool:
        """Return whether `snapshot restore` made this directory and etcd has not used it.

        Then the log has one entry in term 1 for each member, and a snapshot after them.
        """
        last = self.log.last
        return last == self.snapshot and last == (1, len(self.members.members))


class LogEnd(NamedTuple):
    """Where etcd continues to write, and a digest of what is there, to detect later changes without reading the log."""

    file: str
    offset: int
    digest: str


def find_etcd_data(path: Path, wal_dir: str = "") -> EtcdDirectory | None:
    """Return where a member of etcd with these values of `--data-dir` and `--wal-dir` has its data, or None."""
    for log_dir in (Path(wal_dir or path / LOG_DIR), path / LOG_DIR, path / WAL_DIR):
        if has_etcd_log(log_dir):
            return EtcdDirectory(path, log_dir)
    return None


def has_etcd_log(log_dir: Path) -> bool:
    """Return whether a directory has a log of etcd, and not one of actd."""
    if log_dir.name == WAL_DIR and exists(log_dir.parent / IDENTITY_FILE):
        return False  # also if it is too damaged to show that it is actd's
    for file in files_in(log_dir, ".wal"):
        with file.open("rb") as opened:
            return not begins_segment(opened.read(_LOG_TAIL_BYTES))
    return False


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Return a context in which neither etcd nor another process of actd can use a data directory of etcd.

    Raises:
        StartRefused: etcd is running, or the files cannot be read.
    """
    try:
        lock = os.open(path / DATABASE, os.O_RDONLY)
    except FileNotFoundError:
        raise StartRefused(
            f"{path / DATABASE}: is missing; restore it, or run etcd once, which rebuilds it from a complete log"
        ) from None
    except OSError as error:
        raise StartRefused(f"{path / DATABASE}: cannot be read: {error.strerror}") from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # etcd holds the same lock
        yield
    except BlockingIOError:
        raise StartRefused(f"{path}: a running etcd uses this directory; stop it first") from None
    finally:
        os.close(lock)


def log_end(source: EtcdDirectory, offset: int) -> LogEnd:
    """Return the end of the log. `offset` is its position in the last file."""
    file = source.log_files()[-1]
    with file.open("rb") as log, (source.path / DATABASE).open("rb") as database:
        log.seek(max(0, offset - _LOG_TAIL_BYTES))
        parts = log.read(2 * _LOG_TAIL_BYTES) + database.read(_DATABASE_HEAD_BYTES)
    return LogEnd(file.name, offset, hashlib.sha256(parts).hexdigest())


def read_member(source: EtcdDirectory) -> EtcdMember:
    """Return the contents of a data directory, which must be locked.

    Raises:
        Corruption: the data is damaged.
    """
    path = source.path
    log = EtcdLog([LogFile(file.name, mapped(file)) for file in source.log_files()])
    position, snapshot = _newest_snapshot(path, log)
    # A complete log also has the names of members that have never run.
    first = 0 if log.first == 1 else position.index
    members = EtcdMembers(snapshot if first else None)
    voters = [members.voters]
    for entry in log.entries(first):
        members.apply(entry)
        if entry.index <= log.state.commit:
            voters = [members.voters]
        elif members.voters != voters[-1]:
            voters.append(members.voters)
    database = BoltFile(mapped(path / DATABASE))
    if position.index > consistent_index(database):
        # etcd was stopped after it had received the leader's database, and before it replaced its own.
        received = path / SNAPSHOT_DIR / f"{position.index:016x}.snap.db"
        if not exists(received):
            raise Corruption(f"{path / DATABASE}: is older than etcd's last snapshot, and {received.name} is missing")
        database = BoltFile(mapped(received))
    return EtcdMember(path, database, log, members, position, tuple(voters), log_end(source, log.end))


def _newest_snapshot(path: Path, log: EtcdLog) -> tuple[LogPosition, MemberSnapshot | None]:
    """Return the newest undamaged `.snap` file that the log mentions, and its position."""
    for file in reversed(files_in(path / SNAPSHOT_DIR, ".snap")):
        snapshot = read_snapshot(file.read_bytes())
        if snapshot is not None:
            position = LogPosition(Term(snapshot.metadata.term), Index(snapshot.metadata.index))
            if position in log.snapshots:
                return position, snapshot
    return LOG_START, None
