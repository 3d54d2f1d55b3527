"""A node's data directory: its lock, its identity file, its permissions, and the directory of its sockets.

The sockets are outside of the data directory, because programs that copy files fail on them. The lock file names their
directory, so that the next start can remove what a killed node has left.

Two files prevent a start with an empty store (docs/decisions/0035). One is `actors.supervisor.member_note`. `timeline`
names the history that the directory belongs to, also when all else is damaged. An empty directory gets it when it meets
its cluster: a node that is restarted again and again would otherwise found one as soon as that is down.

Invariants: one node at a time uses the directory; the lock is free when the last process of the node has ended; an
incarnation number is on disk before it is used; only the user who runs the node can read the files.
"""

import fcntl
import json
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import structlog
from pydantic import TypeAdapter

from actors.links.local import RUN_DIR
from actors.runtime.bootstrap import JoinedCluster
from actors.supervisor.last_start import has_run_apart, last_start, new_token, note_last_start
from actors.supervisor.log_summary import LogSummary, summarize_log
from actors.supervisor.member_note import MEMBER_PATH, MemberPath, check_member_path, place_note
from actors.supervisor.presence import show_presence
from actors.supervisor.repair import DATA, Repair, take_back_log, writers_of
from config.cluster import ClusterConfig, StorageConfig
from protocol.damage import Damage, Damaged, RepairStory
from protocol.errors import Corruption, DiskFailed, StartRefused, UnsupportedVersion
from protocol.files import birth_ns, exists, files_in, is_file, is_mount, is_symlink, sync_file
from protocol.node import InitialCluster, InitialMember, Memory
from protocol.sightings import Sightings
from protocol.timeline import NO_TIMELINE, Origin, TimelineId, backup_digest, is_named, timeline_text
from protocol.types import NO_MEMBER, NO_STORE, ClusterId, Incarnation, MemberId, StoreId
from protocol.versions import OLDEST
from storage.engine.disk import PosixDisk
from storage.engine.rocksdb import RocksEngine
from storage.kept_data import (
    KEPT_DIR,
    SIGHTINGS_FILE,
    STORIES_FILE,
    Unshared,
    folder_without_log,
    mark_all,
    mark_folder,
    move_aside,
    new_folder,
    read_mark,
    read_sightings,
    read_stories,
    uncompared_folders,
    unshared_folders,
    write_mark,
    write_sightings,
)
from storage.mvcc.records import STATE_KEY, unpack_state
from storage.mvcc.stamps import highest_ms
from storage.snapshot_dirs import SNAPSHOT_DIR, STAGE_DIR, STORE_DIR
from storage.volumes import RESERVE_FILE
from storage.wal.end import END_FILE
from storage.wal.reader import WAL_DIR
from storage.wal.writer import PARTIAL_DIR, Wal, WalOwner

TIMELINE_FILE: Final = "timeline"
FORCED_FILE: Final = "forced"
"""Exists if the last start had --force-new-cluster."""
LOSS_FILE_OF_0_3: Final = "refused"
RESTORING_DIR: Final = "restoring"
"""Where `actd restore` builds the store. No node starts while it exists."""

BACKUP_MOUNT_FILE: Final = "backup_mount"
"""Where the volume of a `file://` backup was last mounted."""
ENDED_FILE: Final = "ended_authorities"
FEEDER_DIR: Final = "feeder"
FEEDER_SETTINGS: Final = f"{FEEDER_DIR}/settings.json"

IDENTITY_FILE = "identity.json"
LOCK_FILE = "lock"
NEW_IDENTITY_FILE: Final = f"{IDENTITY_FILE}.new"
NODE_FILE_NAMES: Final = frozenset((
    IDENTITY_FILE, NEW_IDENTITY_FILE, LOCK_FILE, RUN_DIR, WAL_DIR, PARTIAL_DIR, STORE_DIR, SNAPSHOT_DIR, STAGE_DIR,
    TIMELINE_FILE, LOSS_FILE_OF_0_3, RESTORING_DIR, END_FILE, STORIES_FILE, RESERVE_FILE, FEEDER_DIR, "fixtures",
    FORCED_FILE, BACKUP_MOUNT_FILE, ENDED_FILE, SIGHTINGS_FILE, "lost+found",
))  # fmt: skip
"""Files and folders that a node creates. The permissions of other files do not change."""
LOG_SUBDIRECTORY: Final = "actd"
"""The directory in `wal_dir` for the log of actd."""
_REMEMBERED: Final = ("met", "kept", "withdrawn_for", "superseded_by")
_STORED: Final = sorted({*Memory._fields} - {*_REMEMBERED, "timeline", "is_copy", "has_moved", "sightings"})
"""The fields of `Memory` that are stored as they are."""
PRIVATE_UMASK: Final = 0o077
INCARNATION_EPOCH_S: Final = 1_767_225_600
"""The year 2026. The seconds since then fit an incarnation until 2060."""
INCARNATION_BY_CLOCK_MAX: Final = 1 << 30
SOCKET_PATH_BYTES_MAX: Final = 107
LONGEST_SOCKET_NAME: Final = f"/snapshot_exporter.{1 << 31}"


def read_store(data_dir: Path, config: StorageConfig) -> tuple[int, int]:
    """Return the applied index and the highest time of a stopped node's store. Call it in a child process.

    Raises:
        NodeError: the store is damaged, or cannot be read.
    """
    if not exists(data_dir / STORE_DIR / "CURRENT"):
        return 0, 0
    with closing(RocksEngine(data_dir, STORE_DIR, config, read_only=True)) as engine:
        try:
            state = unpack_state(engine.get(STATE_KEY))
            return state.applied, highest_ms(engine, state)
        except Exception as error:  # noqa: BLE001 - rocksdict has no class of its own
            raise engine.classify_error(error) from None


def check_links(data_dir: Path, original: Path) -> None:
    """Check that a directory that was last used at `original` shares no data with what is there now.

    Raises:
        StartRefused: it is a copy with the links of its original, such as the one to a log in `wal_dir`.
    """
    log_files = [f"{WAL_DIR}/{each.name}" for each in files_in(data_dir / WAL_DIR)]  # `cp -l` makes hard links
    for name in (WAL_DIR, *log_files):
        with suppress(OSError):
            if (data_dir / name).samefile(original / name) and not data_dir.samefile(original):
                raise StartRefused(
                    f"{data_dir}: is a copy of {original}, and would write to its {(original / name).resolve()}. Copy "
                    "what the links lead to (`cp -aL`); or, if the member has moved here, move the old directory away"
                )


def check_movable(data_dir: Path) -> None:
    """Check that a repair can move the data aside, before the cluster replaces the member for it.

    Raises:
        StartRefused: it cannot.
    """
    if (place := (data_dir / WAL_DIR).resolve()).is_mount() or is_mount(place):
        raise StartRefused(
            f"{place}: is a mount point, which a repair cannot move aside. Move its files into a folder on that "
            f"volume, and make {data_dir / WAL_DIR} a link to that folder"
        )


def _check_replaceable(data_dir: Path) -> None:
    """Raise `StartRefused` unless a received snapshot can be renamed to the store, which is deleted before that."""
    for place in (data_dir / STORE_DIR, data_dir / STAGE_DIR):
        if is_symlink(place) or is_mount(place):
            raise StartRefused(
                f"{place}: is a link or a mount point, so a snapshot may be unable to replace the store. Make it a "
                "plain folder with the same files; the data directory as a whole can be on any volume"
            )


def write_timeline(data_dir: Path, timeline: TimelineId) -> None:
    """Store the timeline of a directory; NO_TIMELINE if it has met its cluster, and has nothing of it.

    Raises:
        StartRefused: it cannot be written.
    """
    _replace_file(data_dir, TIMELINE_FILE, f"{timeline_text(timeline)}\n")


def read_timeline(data_dir: Path) -> TimelineId:
    """Return what `write_timeline` has stored; NO_TIMELINE if that is missing or unreadable."""
    with suppress(OSError, ValueError):
        text, _, rest = (data_dir / TIMELINE_FILE).read_text().partition("\n")
        return TimelineId(int.from_bytes(bytes.fromhex(text), "big") if len(text) == 16 and not rest else 0)
    return NO_TIMELINE


def _replace_file(directory: Path, name: str, text: str) -> None:
    fresh = directory / NEW_IDENTITY_FILE
    try:
        with fresh.open("w") as file:
            file.write(text)
            sync_file(file)
        fresh.rename(directory / name)
        PosixDisk(directory).sync_dir(".")
    except (OSError, DiskFailed) as error:
        raise StartRefused(f"{directory}: cannot be written: {getattr(error, 'strerror', error)}") from error


def known_loss(data_dir: Path) -> Damaged | None:
    """Return what members of its timeline have shown a directory to lack. It never runs again before a repair."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        known = json.loads((data_dir / IDENTITY_FILE).read_bytes())
        if known.get("lost"):
            damage, reason, *after = known["lost"]
            return Damaged(Damage(damage), str(reason), next((int(each) for each in after if each is not None), None))
        store, _, damage = (data_dir / LOSS_FILE_OF_0_3).read_text().partition("\n")[0].partition(" ")
        if store == known["store"]:
            return Damaged(Damage(damage), "an earlier start has found that this directory lacks data")
    return None


def sockets_directory(data_dir: Path) -> Path:
    """Return the directory of a node's sockets, which its lock file names if it is outside of the data directory.

    The lock file of a copied data directory names the sockets of the original node, and so does not count.
    """
    lock = data_dir / LOCK_FILE
    owner, _, directory = lock.read_text(errors="replace").partition("\n")[0].partition(" ")
    return Path(directory) if directory and owner == _file_id(lock) else data_dir / RUN_DIR


def local_secret(data_dir: Path) -> bytes:
    """Return what a running node shares with those who can read its directory; empty if it has noted none."""
    return (data_dir / LOCK_FILE).read_bytes().partition(b"\n")[2]


@contextmanager
def stopped_member(data_dir: Path) -> Iterator[None]:
    """Return a context in which no node can use a member's data directory.

    Raises:
        StartRefused: a node runs, or it is not the directory of a member.
    """
    if not is_file(data_dir / IDENTITY_FILE):
        raise StartRefused(f"{data_dir}: is not a data directory of actd")
    lock = os.open(data_dir / LOCK_FILE, os.O_RDONLY | os.O_CREAT, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        raise StartRefused(f"{data_dir}: in use by a running node; stop it first") from None
    finally:
        os.close(lock)


def has_identity(data_dir: Path) -> bool:
    """Return whether a directory says who its member is. If not, the initial flags must name the others."""
    try:
        return "store" in json.loads((data_dir / IDENTITY_FILE).read_bytes())
    except OSError, ValueError, TypeError:
        return False


def is_fork(data_dir: Path) -> bool:
    """Return whether `actd fork` has made a directory."""
    with suppress(OSError, ValueError, AttributeError):
        return bool(json.loads((data_dir / IDENTITY_FILE).read_bytes()).get("is_fork"))
    return False


def new_store_id() -> StoreId:
    return StoreId(secrets.randbits(62) | 1)


def place_of(directory: Path) -> list[int]:
    """Return what tells a directory with a lock file from its copies; see `is_other_place`."""
    # Not the device, whose number can change with each mount. Two new file systems give the same inode numbers.
    lock = directory / LOCK_FILE
    return [directory.stat().st_ino, lock.stat().st_ino, birth_ns(lock)]


def is_other_place(noted: Sequence[int], directory: Path) -> bool:
    """Return whether a directory differs from an earlier `place_of`. What one of them lacks does not count."""
    return any(0 != old != new != 0 for old, new in zip(noted, place_of(directory), strict=False))


def _file_id(path: Path) -> str:
    status = path.stat()
    return f"{status.st_dev}:{status.st_ino}"


class DataDirectory:
    """The data directory of a node; `open` locks it."""

    def __init__(
        self,
        path: Path,
        config: ClusterConfig,
        name: str,
        founding: InitialCluster | None = None,
        join: Callable[[], JoinedCluster] | None = None,
        inquire: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the object; no file is touched before `open`.

        Args:
            path: the directory.
            config: the configuration. Without `founding` and `join` its initial cluster must match the directory's.
            name: the node's name.
            founding: the initial cluster of a new directory. An existing one keeps its own, as with etcd's flags.
            join: returns the initial cluster and member id of a new directory. An existing one keeps its own.
            inquire: called before a directory founds a cluster; raises `StartRefused` if it must not.
        """
        self.path = path
        self.founding = founding or config.founding()
        """The initial cluster; after `open`, the one of the directory."""
        self.guesses_peer_urls = self.founding.is_guess
        others = [each for each in self.founding.initial_members if each.name != name]
        self.listed_urls = tuple(url for each in others for url in each.peer_urls)
        """As `NodePlan.listed_urls`."""
        self._prefers_stored_identity = founding is not None or join is not None
        self._join, self._inquire = join, inquire
        self._segment_bytes = config.storage.wal_segment_bytes
        self._name = name
        self._made_for = [config.token, name, *sorted(node.name for node in config.nodes)]
        """A cluster file that agrees in this differs only in addresses, from which it derives other ids."""
        self._wal_dir = next((node.wal_dir for node in config.nodes if node.name == name), "")
        self._own_urls = sorted(url for node in config.nodes if node.name == name for url in node.peer_urls)
        self.member: MemberId = NO_MEMBER if join is not None else self.founding.member_id(name)
        self.store = StoreId(0)
        self.last_repair: RepairStory | None = None
        self.peers: tuple[str, ...] = ()
        """The peer URLs of the other members, as last known. The initial members may all be gone."""
        self.voters: tuple[int, ...] = ()
        """The ids of those that vote."""
        self.memory = Memory()
        self.is_fork = False
        """`actd fork` has made it a cluster of its own, so the members in its flags are those of another one."""
        self._origin_urls: list[str] = []
        """The peer URLs of the members of that one."""
        self._loss: Damaged | None = None
        self._lacks_log = False
        self._place: list[int] = []
        """`place_of` the directory when it was made, or last had a leader."""
        self._led_urls: list[str] = []
        """Likewise the node's peer URLs."""
        self._own_backup = backup_digest(config.backup.url) if config.backup else 0
        self.last_backup = 0
        """`backup_digest` of the last backup with which it has run, other than as a copy."""
        self._was_replaced = False
        """A repair or a fork has given the node its identity, so the configuration has another one."""
        self._is_version_checked = False
        """The last start was of a release with the same oldest cluster version. Each start writes the file anew."""
        self._incarnation, self._starts = 0, list[str]()
        self.write_error = ""
        """Why the disk has refused something that it should remember. Then `rewrite` is to be repeated."""
        self._member_path = MemberPath.NOTHING
        self._lock: int | None = None
        self._log_lock = ExitStack()
        self._secret = secrets.token_hex()
        self.sockets = Path(RUN_DIR)
        """After `open`: the directory of the sockets between the node's processes, which run in the data directory."""
        self.umask = PRIVATE_UMASK
        """After `open`: the original umask of the process, for files that other users need."""

    def open(self, *, is_restoring: bool = False, is_forced: bool = False) -> None:
        """Lock the directory and read its identity file; create both if they do not exist.

        `is_forced`: an operator begins a cluster with this data, so it may be outdated.

        Raises:
            StartRefused: the directory cannot be used; the text says why and what to do.
            Damaged: its data cannot be used. It stays locked; open it again after `repair`.
        """
        # Before the lock, which the restore needs.
        if not is_restoring and os.access(self.path / RESTORING_DIR, os.F_OK):
            raise StartRefused(f"{self.path}: its restore has not finished; wait for it, or repeat it")
        if self._lock is None:
            self._take_lock()
        _check_replaceable(self.path)
        self._restrict_permissions()
        identity = self.path / IDENTITY_FILE
        self.memory = Memory(read_timeline(self.path), sightings=read_sightings(PosixDisk(self.path)))
        if exists(identity):
            self._read(identity)
            self._lock_log()
            self._check_complete(is_forced=is_forced)
            if not self._is_version_checked:
                self._check_version()
            self._check_log_place()
            if self._may_found():
                self._inquire()
        else:
            self._check_empty()
            self.memory = Memory(sightings=self.memory.sightings)
            if self._join is None:
                self._inquire()
            else:
                joined = self._join()
                self.founding, self.member, self.memory = joined.founding, joined.member, Memory(joined.timeline)
            self.check_locked()
            self.store = new_store_id()
            self._link_log()
            write_timeline(self.path, self.memory.timeline)
            self._write()
        if not exists(self.path / WAL_DIR):
            self._create_log()
            self._lock_log()
        if is_symlink(self.path / PARTIAL_DIR):
            (self.path / PARTIAL_DIR).unlink()  # it leads nowhere now, and programs that copy would fail on it
        self.last_repair = next(reversed(read_stories(PosixDisk(self.path))), None)
        self._remove_sockets()
        self.make_sockets_directory()

    def check_address(self) -> None:
        """Raise `StartRefused` where clients expect another cluster, also while that is down."""
        log = self.read_log() if self.listed_urls and self.memory.has_moved else None
        if log and (table := log.configuration).all_voters() == (self.member,):
            # A force keeps the member's address, wherever it runs.
            urls = self._led_urls if table.lineage[-1].origin == Origin.FORCE else table.members[self.member].peer_urls
            if set(urls).isdisjoint(self._own_urls):
                raise StartRefused(
                    f"{self.path}: is a cluster of one voter at {','.join(urls)}, but this node is one of several at "
                    "another address. Mount its own volume; to serve this one here, list only it in --initial-cluster"
                )
        if set(self._own_urls) & set(self._origin_urls):
            raise StartRefused(
                f"{self.path}: is a fork, and this is the address of a member of the cluster from which it was "
                "copied. Move it away, and that member repairs itself; to serve it here, `actd fork` a copy"
            )

    def check_locked(self) -> None:
        """Raise `StartRefused` unless the path still leads to the directory that was locked, before a write by path."""
        lock = self.path / LOCK_FILE
        with suppress(OSError):
            if self._lock is None or (exists(lock) and os.path.samestat(os.fstat(self._lock), lock.stat())):
                return
            if os.path.samestat(self._locked, self.path.stat()) and exists(self.path / IDENTITY_FILE):
                # People delete what looks like a stale lock, and on every member.
                with lock.open("a") as renewed:
                    fcntl.flock(renewed, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    os.dup2(renewed.fileno(), self._lock, inheritable=False)
                self._write_lock()
                return
        raise StartRefused(f"{self.path}: was mounted or replaced after this node had started; start it again")

    def check_mounts(self) -> None:
        """As `check_locked`; also if the log that `open` has missed is there now."""
        self.check_locked()
        if self._lacks_log and exists(self.path / WAL_DIR):
            raise StartRefused(f"{(self.path / WAL_DIR).resolve()}: has come after this node started; start it again")

    def _take_lock(self) -> None:
        try:
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            # For all files that this process and its children create, such as RocksDB's files and sockets.
            self.umask = os.umask(PRIVATE_UMASK)
            self._lock = os.open(self.path / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._locked = self.path.stat()
        except BlockingIOError:
            self._unlock()
            raise StartRefused(
                f"{self.path}: in use by another running node; stop that one first, or give this one its own data_dir"
            ) from None
        except OSError as error:
            raise StartRefused(f"{self.path}: cannot be used: {error.strerror}") from error

    def _lock_log(self) -> None:
        """A copy can link to the log of its original, which is out of sight in a container."""
        self._log_lock.close()
        try:
            self._log_lock.callback(os.close, descriptor := os.open(self.path, os.O_RDONLY))
            show_presence(descriptor)
            descriptor = os.open(self.path / WAL_DIR, os.O_RDONLY)
            self._log_lock.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StartRefused(
                f"{(self.path / WAL_DIR).resolve()}: is the log of another running node; copy a directory with `cp -aL`"
            ) from None
        except OSError:
            pass  # a missing log is reported later, and NFS locks no directory

    def _check_empty(self) -> None:
        """Refuse a directory without an identity if it has other parts of a member."""
        if not (exists(self.path / TIMELINE_FILE) and any(map(_is_data, self.path.iterdir()))):  # after a takeover
            check_member_path(self.path)
        log = self.path / WAL_DIR
        if self._wal_dir and self._log_parent == self.path:  # the operator has made the folder that it names
            if log.is_mount():
                raise StartRefused(f"{log}: is a mount point; mount the log's volume outside of the data directory")
            with suppress(OSError):
                log.rmdir()
        if left := [name for name in PosixDisk(self.path).list("") if _is_data(self.path / name)]:
            missing = f"has {' and '.join(left)} but no {IDENTITY_FILE}, so a part of this member's data is missing"
            raise Damaged(Damage.LOG, f"{self.path}: {missing}")

    def _check_complete(self, *, is_forced: bool) -> None:
        """Refuse a directory with an identity if the member has lost its log, or other members have said so."""
        writers = writers_of(self.path / WAL_DIR)
        if writers and self.store not in writers and self.founding.cluster not in writers.values():
            raise StartRefused(
                f"{(self.path / WAL_DIR).resolve()}: is the log of cluster {min(writers.values()):x}, and this node is "
                f"of cluster {self.founding.cluster:x}. Give it its own log's volume, or an empty one"
            )
        self._loss = known_loss(self.path)
        if self._loss is not None and not (is_forced and self._loss.damage is Damage.OUTDATED):
            raise self._loss
        self._lacks_log = self._incarnation > 0 and not exists(self.path / WAL_DIR)
        if self._lacks_log:
            log = (self.path / WAL_DIR).resolve()
            # A log on a volume of its own can be missing because that is not mounted, as a whole directory can.
            damage = Damage.EMPTY if is_symlink(self.path / WAL_DIR) else Damage.LOG
            raise Damaged(damage, f"{log} is missing, so this member has lost its votes and entries")

    def _may_found(self) -> bool:
        """Return whether its first start has ended before any election. The cluster can have begun elsewhere since."""
        is_founder = any(each.member == self.member and not each.is_learner for each in self.founding.initial_members)
        if self.memory.timeline != NO_TIMELINE or not is_founder:
            return False
        log = self.read_log()
        return log.term == 0 if log else not any(os.path.lexists(self.path / name) for name in DATA)

    def _check_version(self) -> None:
        """Refuse a log of a cluster version that this build does not support, while no byte has changed.

        The raft actor would refuse it too, but only after writes to the identity file and to the end of the log. Damage
        is left to the WAL actor.
        """
        try:
            if log := self.read_log():
                log.configuration.require_supported(self.member)
        except UnsupportedVersion:
            self._unlock()  # or `close` would empty the lock file
            raise

    def read_log(self, log: Path | None = None, *, has_times: bool = False) -> LogSummary | None:
        """Return what its own or another log says; None if that is damaged. Raises `UnsupportedVersion`."""
        return summarize_log(log or self.path / WAL_DIR, self.founding, has_times=has_times)

    def repair(self, repair: Repair) -> RepairStory:
        """Move the old data aside after the cluster has granted a repair, and store the new identity.

        Raises:
            StartRefused: the directory cannot be written.
        """
        joined, disk = repair.joined, PosixDisk(self.path)
        assert joined is not None, "the repair was granted"
        self.check_locked()
        try:
            if self._has_unknown_log(joined):
                repair.damaged.unshared_after = 0
            if (mark := repair.unshared(disk, int(time.time()))) and any(map(disk.exists, DATA)):
                mark_folder(disk, DATA, mark)  # only the old timeline shows that it is needed
            marked = self.read_log() if mark and repair.sightings.shown and disk.exists(STORE_DIR) else None
            self._leave_timeline(self.memory, joined.timeline)
            # Before anything moves, because after a crash in between only this timeline can repair what is left.
            write_timeline(self.path, joined.timeline)
            # After a volume has come late, log and store are no pair, and their partners are in the older folders.
            supersedes = self.memory.has_caught_up and writers_of(self.path / WAL_DIR).keys() <= {self.store}
            supersedes &= not uncompared_folders(disk)
            self._move_foreign_log(joined)
            take_back_log(self.path / WAL_DIR, self.store)
            is_unlinked = not disk.exists(WAL_DIR) and self._has_lost_link(joined)
            repair.note_log(disk, PosixDisk(self._log_parent) if is_unlinked else disk)
            log = self._move_linked_log(mark, joined, supersedes=supersedes)
            story = repair.set_aside(disk, int(time.time()), supersedes=supersedes)
            kept = story.kept or (new_folder(disk) if log else "")
            if log and not os.path.lexists(self.path / kept / WAL_DIR):
                self._link_kept(log, mark, kept)  # the comparison with the copy can still mark that folder
            if not (log or exists(self.path / story.kept / WAL_DIR)):
                self._mark_left_log(story.kept)
            if story.kept and exists(self.path / IDENTITY_FILE):
                shutil.copy(self.path / IDENTITY_FILE, self.path / story.kept)  # for `actd inspect` and `snapshot`
            self.founding, self.member, self.store = joined.founding, joined.member, repair.store
            self._incarnation, self._was_replaced, self._loss = 0, True, None
            self.memory = repair.memory_after(marked.last if marked else 0)
            if not exists(self._log_parent / WAL_DIR):
                self._link_log()
            self._write()
        except (OSError, DiskFailed) as error:
            raise StartRefused(f"{self.path}: cannot be repaired: {error}") from error
        return story

    def _leave_timeline(self, memory: Memory, timeline: TimelineId) -> None:
        """Mark the old data if the history that has had its writes ends before this directory has got them again."""
        if is_named(memory.timeline) and timeline != memory.timeline and not memory.has_caught_up:
            reason = f"its writes were in timeline {timeline_text(memory.timeline)}, left before they were copied back"
            mark_all(PosixDisk(self.path), Unshared(0, 0, int(time.time()), reason))

    def _move_linked_log(self, mark: Unshared | None, joined: JoinedCluster, *, supersedes: bool) -> Path | None:
        """Move a log outside of the data directory aside on its own file system; return where it is then."""
        link, moved = self.path / WAL_DIR, None
        supersedes = supersedes and not unshared_folders(PosixDisk(self.path))
        own = self._log_parent / WAL_DIR if self._has_lost_link(joined) else link
        for log in {link.resolve(), own.resolve()} - {self.path.resolve() / WAL_DIR}:
            disk, names = PosixDisk(log.parent), (log.name,)
            if mark is not None and log == link.resolve() and exists(log):
                # The folder in the data directory is the one that people are told of, so it links to the log.
                kept = self.path / mark_folder(PosixDisk(self.path), DATA, mark)
                (kept / WAL_DIR).unlink(missing_ok=True)
                (kept / WAL_DIR).symlink_to(log.parent / mark_folder(disk, names, mark) / log.name)
                PosixDisk(kept).sync_dir(".")
            with suppress(OSError):  # nothing would release it there
                (log / RESERVE_FILE).unlink()
            folder = move_aside(disk, names, mark, supersedes=supersedes)
            moved = log.parent / folder / log.name if folder else moved
        for name in (WAL_DIR, PARTIAL_DIR):
            if is_symlink(self.path / name):
                (self.path / name).unlink()
        return moved

    def _has_lost_link(self, joined: JoinedCluster) -> bool:
        """Return whether the log in `wal_dir` was that of this directory. A fork or a peer can have the same flag."""
        if exists(self.path / IDENTITY_FILE) or not (found := self._read_any_log(self._log_parent / WAL_DIR)):
            return False
        may_be_ours = found.is_of(joined.timeline) or not found.configuration.timelines
        return may_be_ours and all(each.member != found.member for each in joined.founding.initial_members)

    def _has_unknown_log(self, joined: JoinedCluster) -> bool:
        """Return whether no identity tells whose log a repair would move in `wal_dir`, and its timeline does not."""
        log = self._log_parent / WAL_DIR if self._has_lost_link(joined) else self.path / WAL_DIR
        if self.store != NO_STORE or log.resolve() == self.path.resolve() / WAL_DIR or not writers_of(log):
            return False
        found = self._read_any_log(log)
        known = [each for each in (joined.timeline, self.memory.timeline) if each != NO_TIMELINE]
        return not (found and any(map(found.is_of, known)))

    def _read_any_log(self, log: Path) -> LogSummary | None:
        with suppress(UnsupportedVersion):
            return self.read_log(log)
        return None

    def _move_foreign_log(self, joined: JoinedCluster) -> None:
        """Mark a linked log that is of another directory and timeline. What is known of this one says nothing of it."""
        log = (self.path / WAL_DIR).resolve()
        writers = writers_of(log) if is_symlink(self.path / WAL_DIR) else {}
        if writers and self.store not in (NO_STORE, *writers):
            found = self._read_any_log(log)
            if not (found and found.is_of(joined.timeline)):
                disk, names = PosixDisk(log.parent), (log.name,)
                mark = Unshared(0, min(writers), int(time.time()), f"{log} was the log of another directory")
                self._link_kept(log.parent / mark_folder(disk, names, mark) / log.name, mark)
                move_aside(disk, names, mark, supersedes=False)

    def _mark_left_log(self, kept: str) -> None:
        """Tell a person of a log that stays in `wal_dir`, unless it is known to be of another address."""
        log = self._log_parent / WAL_DIR
        if writers := writers_of(log):
            found = self._read_any_log(log)
            owner = found.configuration.members.get(found.member) if found else None
            if not found or (owner is not None and not set(owner.peer_urls).isdisjoint(self._own_urls)):
                reason = f"{log} is an earlier log, and stays there"
                self._link_kept(log.resolve(), Unshared(0, min(writers), int(time.time()), reason), kept)

    def _link_kept(self, log: Path, mark: Unshared | None, folder: str = "") -> None:
        """Link to a log from `folder`, the marked one that has its store, or a new one. An earlier mark stays."""
        disk = PosixDisk(self.path)
        folder = folder or (mark and folder_without_log(disk, mark.store)) or new_folder(disk)
        if mark and read_mark(disk, folder) is None:
            write_mark(disk, folder, mark)
        (self.path / folder / WAL_DIR).unlink(missing_ok=True)
        (self.path / folder / WAL_DIR).symlink_to(log)
        disk.sync_dir(folder)
        disk.sync_dir(".")

    def _create_log(self) -> None:
        """Create the log before the first incarnation, so that a missing log is a lost one from then on."""
        owner = WalOwner(self.founding.cluster, self.member, self.store)
        try:
            Wal.open(PosixDisk(self.path), owner, self._segment_bytes).close()
        except (Corruption, DiskFailed) as error:
            raise StartRefused(f"{self.path}: {error}") from error

    @property
    def _log_parent(self) -> Path:
        """The directory in which the log of a new member is created."""
        if not self._wal_dir or Path(self._wal_dir).resolve() == self.path.resolve() / WAL_DIR:
            return self.path
        return Path(self._wal_dir, LOG_SUBDIRECTORY)

    def check_log_unused(self) -> None:
        """Raise `StartRefused` if `wal_dir` has a log although this directory has no data."""
        if (parent := self._log_parent) != self.path and os.access(parent / WAL_DIR, os.F_OK):
            raise StartRefused(
                f"{parent}: has the log of another data directory, so see whether {self.path} is mounted. Only if "
                "that data is gone for good, move this log away"
            )

    def _link_log(self) -> None:
        """Let the log of a new member be created in `wal_dir`."""
        parent = self._log_parent
        if parent == self.path:
            return
        try:
            parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            self.check_log_unused()
            for name in (PARTIAL_DIR, WAL_DIR):
                (self.path / name).unlink(missing_ok=True)
                (self.path / name).symlink_to(parent / name)
        except OSError as error:
            raise StartRefused(f"{parent}: cannot be used for the log: {error.strerror}") from error

    def _check_log_place(self) -> None:
        """Warn if the log is not in `wal_dir`: only a new member chooses its place."""
        place = (self.path / WAL_DIR).resolve()
        if self._wal_dir and place != (self._log_parent / WAL_DIR).resolve():
            structlog.get_logger().warning(
                "wal_dir_has_no_effect",
                node=self._name,
                log=str(place),
                remedy="to move the log, stop the node, move this directory and leave a link in its place",
            )

    def _read(self, identity: Path) -> None:
        try:
            known = json.loads(identity.read_text())
            cluster, member = ClusterId(int(known["cluster"], 16)), MemberId(int(known["member"], 16))
            initial_members = tuple(_founder(entry) for entry in known.get("founders", ()))
            self.store = StoreId(int(known["store"], 16))
            self._incarnation, self._starts = int(known["incarnation"]), list(map(str, known.get("starts", ())))
            self._member_path = MemberPath(known.get("member_path", MemberPath.NOTHING))
            self.peers = tuple(map(str, known.get("peers", ())))
            self.voters = tuple(int(each, 16) for each in known.get("voters", ()))
            self._place, self.is_fork = list(known.get("place", ())), bool(known.get("is_fork"))
            self._origin_urls = list(map(str, known.get("origin_urls", ())))
            self.last_backup = int(known.get("backup", 0))
            met, kept, withdrawn, superseded = ([int(each, 16) for each in known.get(key, ())] for key in _REMEMBERED)
            is_copy = is_other_place(self._place, self.path)
            self._led_urls, last_path = list(known.get("peer_urls", ["unknown"])), Path(known.get("path", self.path))
            has_moved = self._led_urls not in ([], self._own_urls)
            sightings = self.memory.sightings._replace(shown=known.get("shown", ()))
            facts = self.memory._replace(is_copy=is_copy, has_moved=has_moved, sightings=sightings)._asdict()
            facts |= dict(zip(_REMEMBERED, (met, kept, sum(withdrawn), sum(superseded)), strict=True))
            facts |= {key: known[key] for key in _STORED if key in known}
            self.memory = TypeAdapter(Memory).validate_python([*facts.values()])
            self._is_version_checked = known.get("oldest_version") == OLDEST
            self._was_replaced = known.get("was_replaced", False) and known["name"] == self._name
        except OSError as error:
            raise StartRefused(f"{identity}: cannot be read: {error.strerror}") from error
        except (ValueError, KeyError, TypeError) as error:
            raise Damaged(Damage.LOG, f"{identity}: not readable as an identity: {error}") from error
        check_links(self.path, last_path)
        if has_run_apart(self.path / WAL_DIR, self.store, self._incarnation, self._starts):
            raise StartRefused(
                f"{self.path} and its log in {(self.path / WAL_DIR).resolve()} have not last run together: one is "
                "older, or a clone's. Mount the right volumes; if one is lost, see docs/repair.md, By hand"
            )
        if self._incarnation > 0:
            # An older copy of the directory must not use a number again: its requests would pass for duplicates.
            by_clock = min(int(time.time()) - INCARNATION_EPOCH_S, INCARNATION_BY_CLOCK_MAX)
            self._incarnation = max(self._incarnation, by_clock)
        is_own = self._prefers_stored_identity or (self._was_replaced and cluster == self.founding.cluster)
        if (is_own or known.get("made_for") == self._made_for) and initial_members:
            self.founding, self.member = InitialCluster(cluster, initial_members), member
        elif cluster != self.founding.cluster or member != self.member:
            raise StartRefused(
                f"{self.path}: holds the data of member {member:x} of cluster {cluster:x}; the cluster file says "
                f"{self._name} is member {self.member:x} of cluster {self.founding.cluster:x}. Use the file this "
                "directory was made with, or another data_dir"
            )

    def guard_member_path(self) -> None:
        """Protect the directory from tools for etcd, or warn of them. `next_incarnation` stores the result.

        Raises:
            StartRefused: such a tool has tried to reset the member, or the directory cannot be written.
        """
        try:
            self._member_path = place_note(self.path, self._member_path)
        except (OSError, DiskFailed) as error:
            raise StartRefused(f"{self.path}: cannot be written: {error}") from error

    def next_incarnation(self) -> Incarnation:
        """Return a new incarnation number. It is on disk when this returns."""
        self._incarnation += 1
        self._starts = [last_start(self.path / WAL_DIR, self.store), new_token(self._incarnation)]
        self._write()
        note_last_start(self.path / WAL_DIR, self.store, self._starts[-1])
        return Incarnation(self._incarnation)

    def remember_incarnation(self, used: Incarnation) -> None:
        """Let later incarnations be higher than `used`. If the disk is full, the next one stores that."""
        self._incarnation = max(self._incarnation, used)
        self.rewrite()

    def remember_peers(self, peer_urls: tuple[str, ...], voters: tuple[int, ...]) -> None:
        """Store `peers` and `voters`. If the disk is full, the next incarnation stores them."""
        if (peer_urls, voters) != (self.peers, self.voters):
            self.peers, self.voters = peer_urls, voters
            self.rewrite()

    def remember(self, memory: Memory) -> None:
        """Store `memory`. If the disk is full, the actors of this start still get it."""
        before, self.memory = self.memory, memory
        with suppress(StartRefused, DiskFailed):
            self.check_locked()
            self._leave_timeline(before, memory.timeline)
        if memory != before:
            self.rewrite()

    def remember_sightings(self, sightings: Sightings) -> None:
        """Store only these, which needs no identity."""
        try:
            self.check_locked()
            write_sightings(PosixDisk(self.path), sightings)
        except (StartRefused, DiskFailed) as error:
            self.write_error = str(error)

    def rewrite(self) -> None:
        """Store the identity and the memory again, which also ends any damage of their files. See `write_error`."""
        self.write_error = ""
        try:
            self.check_locked()
            if read_timeline(self.path) != self.memory.timeline:
                write_timeline(self.path, self.memory.timeline)
            self._write()
        except StartRefused as error:
            self.write_error = str(error)

    def remember_loss(self, loss: Damaged | None) -> None:
        """Store what other members have shown this directory to lack, if anything. Raises as `write_timeline`."""
        self._loss = loss
        self._write()

    def become_alone(self, own: InitialMember, timeline: TimelineId, origin_urls: Iterable[str]) -> None:
        """Forget all other members and their timelines, for `actd fork`. Raises as `write_timeline`."""
        self.founding, self.peers = InitialCluster(self.founding.cluster, (own,)), ()
        self._origin_urls = sorted({*self._origin_urls, *origin_urls} - set(own.peer_urls))
        self.memory, self.is_fork, self._was_replaced = Memory(timeline), True, True
        write_timeline(self.path, timeline)
        self._write()

    def _write(self) -> None:
        self.check_locked()
        self.remember_sightings((memory := self.memory).sightings)
        # A directory that has never run is no original yet: a takeover builds it elsewhere.
        if not memory.is_copy and self._incarnation:
            self._place = place_of(self.path)
            self.last_backup = self.last_backup if memory.has_moved else self._own_backup or self.last_backup
        if not memory.has_moved and self._incarnation:
            self._led_urls = self._own_urls
        remembered = (memory.met, memory.kept, {memory.withdrawn_for} - {0}, {memory.superseded_by} - {0})
        text = json.dumps(
            {
                "cluster": f"{self.founding.cluster:x}",
                "member": f"{self.member:x}",
                "name": self._name,
                "made_for": self._made_for,
                "store": f"{self.store:x}",
                "incarnation": self._incarnation,
                "starts": self._starts,
                "member_path": self._member_path,
                "was_replaced": self._was_replaced,
                "oldest_version": OLDEST,
                "peers": self.peers,
                "voters": [f"{voter:x}" for voter in self.voters],
                "place": self._place,
                "path": str(self.path.resolve()),
                "peer_urls": self._led_urls,
                "is_fork": self.is_fork,
                "origin_urls": self._origin_urls,
                "backup": self.last_backup,
                "shown": memory.sightings.shown,
                **{key: getattr(memory, key) for key in _STORED},
                "lost": self._loss and (self._loss.damage, str(self._loss), self._loss.unshared_after),
                **{key: list(map(timeline_text, ids)) for key, ids in zip(_REMEMBERED, remembered, strict=True)},
                "founders": [
                    {
                        "member": f"{initial_member.member:x}",
                        "name": initial_member.name,
                        "peer_urls": initial_member.peer_urls,
                        "client_urls": initial_member.client_urls,
                        "is_learner": initial_member.is_learner,
                        "promised": initial_member.auto_promote,
                    }
                    for initial_member in self.founding.initial_members
                ],
            },
            indent=2,
        )
        _replace_file(self.path, IDENTITY_FILE, text)

    def clear_socket(self, actor: str, incarnation: Incarnation) -> None:
        (self.path / self.sockets / f"{actor}.{incarnation}").unlink(missing_ok=True)

    def has_sockets(self, actors: list[tuple[str, Incarnation]]) -> bool:
        """Return whether the sockets of these actors and their directory exist, and are not another user's."""
        paths = [self.sockets, *(self.sockets / f"{actor}.{incarnation}" for actor, incarnation in actors)]
        with suppress(OSError):
            return not self.sockets.is_absolute() or all(path.lstat().st_uid == os.geteuid() for path in paths)
        return False

    def make_sockets_directory(self) -> None:
        """Create a directory in the system's directory for temporary files, or in ours if that is not possible."""
        try:
            self.sockets = Path(tempfile.mkdtemp(prefix="actd-")).absolute()
            if len(os.fsencode(self.sockets)) + len(LONGEST_SOCKET_NAME) <= SOCKET_PATH_BYTES_MAX:
                self._write_lock()
                return
            self.sockets.rmdir()
        except OSError:
            pass  # a container can have a read-only file system
        # Relative to the working directory of the actors, because the path of the data directory can be long.
        (self.path / RUN_DIR).mkdir(exist_ok=True, mode=0o700)
        self.sockets = Path(RUN_DIR)
        with suppress(OSError):  # on a full disk the node serves, but no command reaches it
            self._write_lock()

    def _write_lock(self) -> None:
        lock = self.path / LOCK_FILE
        place = f"{_file_id(lock)} {self.sockets}" if self.sockets.is_absolute() else ""
        lock.write_text(f"{place}\n{self._secret}")

    def _remove_sockets(self) -> None:
        for directory in {self.path / RUN_DIR, sockets_directory(self.path)}:
            shutil.rmtree(directory, ignore_errors=True)
        os.truncate(self.path / LOCK_FILE, 0)

    def close(self) -> None:
        """Remove the socket files and release the lock. Do nothing if another node has the lock."""
        if self._lock is None:
            return
        try:
            self.check_locked()
            self._remove_sockets()
        except StartRefused:
            if self.sockets.is_absolute():
                shutil.rmtree(self.sockets, ignore_errors=True)
        self._unlock()

    def _unlock(self) -> None:
        if self._lock is not None:
            os.umask(self.umask)
        self.close_locks()

    def close_locks(self) -> None:
        """Close the descriptors of this process. The locks end when no other process has them."""
        self._log_lock.close()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _restrict_permissions(self) -> None:
        """Remove the access of other users to the node's files, and log the change or the reason why it fails."""
        log = structlog.get_logger().bind(node=self._name, actor="supervisor")
        try:
            open_paths = [path for path in self._node_paths() if path.stat().st_mode & PRIVATE_UMASK]
            foreign = sorted({path.name for path in self.path.iterdir()} - self._own_names)
            if foreign and self.path in open_paths:
                # It can be a home directory or /tmp.
                open_paths.remove(self.path)
                reason = f"it contains other files: {', '.join(foreign[:5])}"
                log.warning("data_dir_accessible_to_others", path=str(self.path), reason=reason)
            for path in reversed(open_paths):  # the directory last: it can belong to another user
                path.chmod(path.stat().st_mode & 0o7777 & ~PRIVATE_UMASK)
        except OSError as error:
            log.warning("data_dir_accessible_to_others", path=str(error.filename), reason=error.strerror)
        else:
            if open_paths:
                log.warning("data_dir_permissions_restricted", path=str(self.path), files=len(open_paths))

    @property
    def _own_names(self) -> frozenset[str]:
        """The node's files and folders. A folder `member` is etcd's."""
        names = NODE_FILE_NAMES.union(filter(KEPT_DIR.fullmatch, PosixDisk(self.path).list("")))
        return names | {MEMBER_PATH} if is_file(self.path / MEMBER_PATH) else names

    def _node_paths(self) -> Iterator[Path]:
        """Yield the directory and all files of the node. Symbolic links are followed on the top level only."""
        yield self.path
        for top in sorted(self._own_names):
            if not exists(self.path / top):
                continue
            yield self.path / top
            for directory, directories, files in os.walk(self.path / top):
                yield from (path for name in directories + files if not is_symlink(path := Path(directory, name)))


def _is_data(path: Path) -> bool:
    return exists(path) and (path.name in (WAL_DIR, STORE_DIR) or KEPT_DIR.fullmatch(path.name) is not None)


def _founder(entry: dict[str, Any]) -> InitialMember:
    return InitialMember(
        MemberId(int(entry["member"], 16)),
        entry["name"],
        tuple(entry["peer_urls"]),
        tuple(entry["client_urls"]),
        is_learner=bool(entry.get("is_learner", False)),
        auto_promote=bool(entry.get("promised", False)),
    )
