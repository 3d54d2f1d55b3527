"""Which files of an archive to merge, and which to delete. No IO.

Two members may follow plans from different listings at the same time, and a listing may lack files that were written
or deleted while it ran. So no plan concludes anything from a file's absence:

- A log file is deleted if one listed file has all its entries, or if it ends before the base.
- The base is the newest complete copy that is older than `keep_ms`. It is never one that another plan thins out.
- A piece is deleted if no remaining copy has it, and a copy that was taken after its upload is old too. A copy in
  progress shares only pieces of the newest copy and later ones, so it is safe unless it takes longer than `keep_ms` or
  a day.
- Another cluster can have the same id and URL. So a plan thins out only its own generation, and deletes another one
  only if that had ended when a successor began.
"""

from collections.abc import Iterator
from typing import Final

from backup.catalog import Catalog, History
from backup.names import MERGED, Copy, File, Generation, LogFile, Piece

DAY_MS: Final = 86_400_000
FILES_PER_MERGE: Final = 60
"""With a file for each second, merged files have a minute, and then an hour."""
LOG_BYTES_MAX: Final = 16 << 20
"""Limit for a merged file, and the aim for the entries of a new one. A restore holds one file in memory."""


def merges(history: History, files_per_merge: int = FILES_PER_MERGE) -> Iterator[list[LogFile]]:
    """Yield the groups of consecutive log files that are to become one file each."""
    group: list[LogFile] = []
    for log in history.logs:
        if group and (log.level != group[-1].level or log.first > group[-1].last.index + 1):
            group = []
        if sum(each.size for each in group) + log.size > LOG_BYTES_MAX:
            if len(group) > 1:
                yield group
            group = []
        if log.level < len(MERGED):
            group.append(log)
        if len(group) == files_per_merge:
            yield group
            group = []


def deletions(catalog: Catalog, own: Generation, now_ms: int, keep_ms: int) -> list[File]:
    """Return the files of `own` and its ancestors that the last `keep_ms` do not need; a manifest before its pieces."""
    histories = [history for each, history in catalog.histories.items() if each.cluster == own.cluster and each <= own]
    # The log has the time of a majority, so one clock that is years ahead deletes nothing.
    now_ms = min(now_ms, max([each.end.unix_ms for each in histories], default=0) or now_ms)
    needless: list[File] = []
    superseded_ms = -1
    for history in reversed(histories):
        if history.generation == own:
            needless += _needless(history, now_ms, keep_ms)
        elif history.last_ms <= superseded_ms:
            needless += history.files
        if any(copy.taken_ms <= now_ms - keep_ms for copy in history.copies):
            superseded_ms = max(superseded_ms, history.generation.began_ms)
    return needless


def _needless(history: History, now_ms: int, keep_ms: int) -> list[File]:
    # After a day, only the first copy of each day stays. The log leads from it to the moments of the others.
    lasting: list[Copy] = []
    thinned = set()
    for copy in history.copies:
        if keep_ms <= DAY_MS or not lasting or lasting[-1].taken_ms // DAY_MS != copy.taken_ms // DAY_MS:
            lasting.append(copy)
        elif copy.taken_ms <= now_ms - DAY_MS and history.reach(lasting[-1].point).index >= copy.point.index:
            thinned.add(copy)
    thinned -= set(history.copies[-1:])
    base = max([copy.point.index for copy in lasting if copy.taken_ms <= now_ms - keep_ms], default=0)
    old = [copy.point.index for copy in history.copies if copy.taken_ms <= now_ms - min(keep_ms, DAY_MS)]
    kept = {copy for copy in history.manifests if copy.point.index >= base} - thinned
    shared = {name for copy in kept for name in history.pieces_of(copy)}
    redundant = set(history.redundant)

    def is_needless(file: File) -> bool:
        if isinstance(file, Piece):
            return file.copy_index < max(old, default=0) and file.name.rpartition("/")[2] not in shared
        if isinstance(file, Copy):
            return file.point.index < base or file in thinned
        return file.last.index <= base or file in redundant

    return list(filter(is_needless, history.files))
