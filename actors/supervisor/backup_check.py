"""What the backup says against a start: a node would found its cluster a second time, or serve older data."""

import os
import random
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

import structlog

from actors.supervisor.data_dir import DataDirectory, read_store
from config.backup import BackupConfig
from config.cluster import StorageConfig
from protocol.errors import NodeError, StartRefused
from protocol.files import files_in
from protocol.timeline import Origin, is_forked_from
from protocol.types import ClusterId, MemberId
from raft.configuration import Configuration
from storage.wal.reader import WAL_DIR

if TYPE_CHECKING:
    from backup.bucket import Bucket


ANSWER_TIMEOUT_S: Final = 5.0
READ_TIMEOUT_S: Final = 120.0
"""For a bucket that has answered: its listing can have hundreds of pages."""
TIMED_LOG_BYTES_MAX: Final = 512 << 20
"""A larger log has spilled entries, and may not fit into the memory. Its times then count as unknown."""
RETRY_S: Final = 2.0
NOT_CHECKED: Final = "the backup cannot be listed, so it may have this cluster"
FOUND_ANYWAY: Final = "make the backup reachable, or its folder; to found a cluster without it, leave the setting out"
KEEP_DATA: Final = "if this data is surely the latest, start the node once without restore_at_start"


def reason_not_to_found(
    config: BackupConfig, cluster: ClusterId, data_dir: Path, *, can_be_repeated: bool = False, is_alone: bool = False
) -> str:
    """Return why the node must not found `cluster`; "" if the backup has no cluster at all. Call it in a child process.

    A bucket that cannot be listed can have it, as after a boot without mounts, so the answer is `NOT_CHECKED`. So it is
    after a short wait if the call `can_be_repeated`: running members may repair the node sooner than a long listing
    ends. A founder that `is_alone` can have a second replica, of which only the bucket knows.

    Raises:
        StartRefused: it is to restore at its start, and the backup has only other clusters.
    """
    from backup.archive import clusters_of  # only here, because the buckets start threads
    from backup.succession import FOUNDING_MS, claim_founding

    limit_s = ANSWER_TIMEOUT_S if can_be_repeated else None
    try:
        is_new = ThreadPoolExecutor(1).submit(_is_yet_to_be_made, config.url, data_dir.resolve())  # a mount can hang
        if not config.restore_at_start and is_new.result(limit_s):
            return ""
        clusters = _read(config, clusters_of, limit_s)  # a new token changes the id
        if not clusters and is_alone and config.restore_at_start and not claim_founding(_open(config)):
            structlog.get_logger().warning("restore_waits", reason="another node is founding a cluster at this URL")
            time.sleep(random.SystemRandom().uniform(1.1, 1.5) * FOUNDING_MS / 1000)  # each may have seen the other
            return NOT_CHECKED
    except (NodeError, OSError) as error:
        if can_be_repeated and isinstance(error, TimeoutError):
            return NOT_CHECKED
        reason = f"{NOT_CHECKED}: {str(error) or 'no answer'}"
        structlog.get_logger().warning("backup_not_checked", reason=reason, waits=True, remedy=FOUND_ANYWAY)
        return NOT_CHECKED
    if config.restore_at_start and clusters and cluster not in clusters:
        raise StartRefused(
            f"this node has no data, and its backup has only cluster {min(clusters):x}, not {cluster:x}. The id comes "
            "from the initial peer URLs and the token, so give it the earlier ones; or another backup URL"
        )
    if not clusters:
        return ""
    found = cluster if cluster in clusters else min(clusters)
    remedy = "The member with the first name restores it" if config.restore_at_start else "Restore it (`actd restore`)"
    return (
        f"this node has no data, and the backup has a history of cluster {found:x}. {remedy}; to begin with an empty "
        "store, give another backup URL"
    )


def _is_yet_to_be_made(url: str, data_dir: Path) -> bool:
    """Whether it names a missing folder in one that is no bare mount point. The node has just made `data_dir`."""
    if not url.startswith("file:"):
        return False
    folder = Path(unquote(url.removeprefix("file://")))
    with suppress(OSError):
        has_others = any(not data_dir.is_relative_to(each.resolve()) for each in folder.parent.iterdir())
        return not os.path.lexists(folder) and (folder.parent.is_mount() or has_others)
    return False


def _read[Result](config: BackupConfig, read: Callable[[Bucket], Result], limit_s: float | None) -> Result:
    """Return what `read` finds, or raise `TimeoutError`; with a limit soon, if the bucket does not answer at all."""
    from backup.names import FORMAT_DIR

    thread = ThreadPoolExecutor(1)
    if limit_s is not None:
        thread.submit(lambda: _open(config).list(f"{FORMAT_DIR}/{uuid.uuid4()}")).result(ANSWER_TIMEOUT_S)
    return thread.submit(lambda: read(_open(config))).result(limit_s)


def _open(config: BackupConfig) -> Bucket:
    from backup.archive import read_identities
    from backup.bucket import open_bucket, stale_listing
    from backup.catalog import ArchiveError

    if config.restore_at_start and (reason := stale_listing(config.url)):
        raise ArchiveError(f"{reason}; with restore_at_start, give the URL of the bucket itself, or use NFS")
    if config.restore_at_start and config.recipients and config.identity_file:
        keys = {str(each.to_public()) for each in read_identities([Path(config.identity_file)])}
        if keys.isdisjoint(config.recipients):
            raise NodeError(f"{config.identity_file}: has no key for the recipients, so it could restore nothing")
    return open_bucket(config.url, probes=config.restore_at_start, must_exist=True)


def _log_bytes(path: Path) -> int:
    with suppress(OSError):
        return sum(each.stat().st_size for each in files_in(path / WAL_DIR, ".wal"))
    return 0


def reason_not_to_serve(config: BackupConfig, directory: DataDirectory, storage: StorageConfig) -> str:
    """Return why a node's data is outdated; "" if the backup does not show that. Call it in a child process.

    With `restore_at_start` a node can go on elsewhere, and later return to the directory that it has left. An only
    voter has no other witness, so it waits for the bucket.
    """
    from backup.archive import THREADS, Archive
    from backup.catalog import ArchiveError
    from backup.succession import Directory, has_leader, successor_of

    has_times = _log_bytes(directory.path) <= TIMED_LOG_BYTES_MAX
    log = directory.read_log(has_times=has_times)
    if log is None or not _can_be_outdated(log.configuration, directory.member):
        return ""
    logged = log.configuration
    is_alone = logged.all_voters() == (directory.member,)
    highest_ms = 0
    with suppress(NodeError):  # the start reports a damaged store
        applied, of_store = read_store(directory.path, storage)
        highest_ms = max([of_store, *log.times_ms.values()]) if has_times and applied >= log.mark else 0
    own = Directory(directory.member, logged.lineage, logged.generation, log.last, is_alone, log.times_ms, highest_ms)
    waits, limit_s = is_alone, None if is_alone else READ_TIMEOUT_S
    config = config if is_alone else config.model_copy(update={"identity_file": ""})  # or a wrong key skips the check
    while True:
        try:
            successor = _read(config, lambda bucket: successor_of(Archive(bucket, threads=THREADS), own), limit_s)
            break
        except (NodeError, OSError) as error:  # also a timeout
            waits |= isinstance(error, ArchiveError)  # it has shown a reason, whatever it answers later
            reason = f"the backup cannot be read, so it may have later data: {str(error) or 'no answer'}"
            structlog.get_logger().warning("backup_not_checked", reason=reason, waits=waits, remedy=KEEP_DATA)
            if not waits:
                return ""
            time.sleep(RETRY_S)
    if successor is None:
        return ""

    def is_led(bucket: Bucket) -> bool:
        return has_leader(Archive(bucket, threads=THREADS), own, time.sleep)

    with suppress(NodeError, OSError):
        if not is_alone and _read(config, is_led, limit_s):
            return ""  # no drill is to stop a working quorum
    # At an empty URL the other members would found a cluster.
    first = "" if logged.generation else "run this node without restore_at_start until it has a backup, and then "
    return (
        f"this data may be outdated: it ends with entry {log.last}, and does not know the end of generation "
        f"{successor.began_ms} (`actd backup list`). Either can have writes that the other lacks. If that is a drill, "
        f"or was given up, {first}move its folder {successor.folder} to another URL. To give up this data for it, move "
        "the directory away"
    )


def _can_be_outdated(logged: Configuration, member: MemberId) -> bool:
    """Return whether the log shows a member that can serve, and that writes to the backup if it does."""
    is_unwritten_fork = is_forked_from(logged.lineage, ()) and not logged.generation
    timeline = logged.lineage[-1]
    has_begun = timeline.is_named or timeline.origin == Origin.RESTORE or logged.all_voters() == (member,)
    return member in logged.members and has_begun and not is_unwritten_fork
