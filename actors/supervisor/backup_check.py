"""Whether the backup shows that a node without data would found its cluster a second time."""

from concurrent.futures import ThreadPoolExecutor
from typing import Final

import structlog

from config.backup import BackupConfig
from protocol.errors import ActdError
from protocol.types import ClusterId

LIST_TIMEOUT_S: Final = 5.0


def reason_not_to_found(config: BackupConfig, cluster: ClusterId) -> str:
    """Return why the node must not found `cluster`; "" if the backup has nothing of it. Call it in a child process.

    A bucket that does not answer stops no cluster, not even a new one.
    """
    from backup.bucket import open_bucket  # only here, because it starts threads
    from backup.names import Copy, LogFile, cluster_folder, parse

    try:
        listing = ThreadPoolExecutor(1).submit(lambda: open_bucket(config.url).list(cluster_folder(cluster)))
        names = listing.result(LIST_TIMEOUT_S)
    except (ActdError, TimeoutError):
        structlog.get_logger().warning("backup_not_checked", reason="it cannot be listed, so it may have this cluster")
        return ""
    if not any(isinstance(file, Copy | LogFile) for _, file in filter(None, map(parse, names))):
        return ""
    return (
        f"this node has no data, and the backup has a history of cluster {cluster:x}. Restore it (`actd restore`); to "
        "begin with an empty store, give another backup URL"
    )
