"""Which files of an archive to merge, and which to delete. No IO.

Two members may follow plans from different listings at the same time, and a listing may lack files that were written
or deleted while it ran. So no plan concludes anything from a file's absence:

- A log file is deleted if a listed file is known to have all its entries, or if it ends before the base.
- The base is the newest complete copy that is older than `keep_ms`. It is never one that another plan thins out.
- A piece is deleted if no remaining copy has it, and it is from before the base or of a copy that is deleted. A copy in
  progress shares only pieces of the newest copy and later ones, so it is safe unless it takes longer than `keep_ms` or
  a day. A manifest that could not be read may have any piece that is not later than itself.
- Another cluster can have the same id and URL. So a plan thins out only its own generation. It deletes another one
  only if it descends from that, after the longest `keep_ms` of all, and unless that one has run beside it.
- A name does not show a flipped bit, so the `substitutes` of a copy are read before it is deleted.
- A file is old only if both the times of the log and those of the bucket say so. A copy of cluster version 0.3 never
  is: it goes when a later one becomes the base.
"""

from collections.abc import Iterator
from itertools import groupby, pairwise
from operator import attrgetter
from typing import Final

from backup.catalog import ABOUT_COPIES, About, Catalog, History
from backup.names import MERGED, Copy, File, Generation, LogFile, Note, Piece
from protocol.entries import ZONES_MS

DAY_MS: Final = 86_400_000
THINNING_MS: Final = DAY_MS // 4
"""The copies of this time are thinned out together, because each round reads up to a day's log."""
HELD_STEPS_MAX: Final = 12
"""So many long steps count as a day, or a member that writes once after each start would never delete."""
FILES_PER_MERGE: Final = 60
"""With a file for each second, merged files have a minute, and then an hour."""
LOG_BYTES_MAX: Final = 16 << 20
"""Limit for a merged file, and the aim for the entries of a new one. A restore holds one file in memory."""


def merges(history: History, files_per_merge: int = FILES_PER_MERGE) -> Iterator[list[LogFile]]:
    """Yield the groups of consecutive log files that are to become one file each."""
    group: list[LogFile] = []
    skips = {manifest.skipped for manifest in history.manifests.values()}  # a chain ends before their files
    # A merged file stays for its last part, and so would keep the earlier ones readable without the new key.
    rekeyed = [
        copy.point.index + 1
        for before, copy in pairwise(history.copies)
        if history.manifests[before].recipients != history.manifests[copy].recipients
    ]
    for before, log in pairwise([*history.logs[:1], *history.logs]):
        is_first = any(log.first <= index <= log.last.index for index in (*skips, *rekeyed))
        if group and (log.level != group[-1].level or log.first > group[-1].last.index + 1 or is_first):
            group = []
        if log.last.doubts != before.last.doubts:  # only its name shows the time that was taken back
            group = []
            continue
        if sum(each.size for each in group) + log.size > LOG_BYTES_MAX:
            if len(group) > 1:
                yield group
            group = []
        if log.level < len(MERGED):
            group.append(log)
        if len(group) == files_per_merge:
            yield group
            group = []


class Ages:
    """How old files are at the last write of a generation: the smaller of what the log and the bucket say."""

    def __init__(self, own: History, ancestors: list[History], now_ms: int) -> None:
        """`now_ms` is the members' time; 0 if that is doubtful, and then nothing is old."""
        self._stored_ms = max(own.written_ms, default=0)
        self._now_ms = 0 if own.end.is_doubtful else min(now_ms, own.end.unix_ms)
        # A directory can have the member's own clock. That can become wrong at a start or a jump, so the time across
        # one counts only after a day of other time, in which it is noticed.
        points = [point for each in (*ancestors, own) for point in each.points if point.unix_ms]
        # A term begins with the old time, so its first point can be before or after the step of its start.
        points[1:] = [at._replace(term=-at.term) if at.term != before.term else at for before, at in pairwise(points)]
        points = [next(same) for _, same in groupby(points, attrgetter("unix_ms"))]
        self._leaps: list[tuple[int, int]] = []
        """The time before each step that is longer than all time since, and its length. It ages nothing."""
        steady_ms = 0
        for before, after in reversed(list(pairwise(points))):
            step_ms = max(after.unix_ms - before.unix_ms, 0)
            if (before.term, before.doubts) == (after.term, after.doubts):
                steady_ms += step_ms
            elif steady_ms < DAY_MS:
                self._now_ms -= step_ms
                steady_ms += min(step_ms, DAY_MS // HELD_STEPS_MAX)
            elif steady_ms < step_ms:
                self._leaps.append((before.unix_ms, step_ms))
                steady_ms += DAY_MS
            else:
                steady_ms += step_ms

    def of(self, unix_ms: int, stored_ms: int) -> int:
        leapt_ms = sum(step_ms for before_ms, step_ms in self._leaps if unix_ms <= before_ms)
        return min(self._now_ms - leapt_ms - unix_ms, self._stored_ms - stored_ms)

    def of_copy(self, copy: Copy, history: History) -> int:
        """A copy is no older than what precedes it in the log. Its clock and a directory's can have been behind."""
        if not history.manifests[copy].has_sure_times:
            return 0
        earlier = [point.unix_ms for point in history.points if point.index <= copy.point.index]
        past = [unix_ms for unix_ms in earlier if unix_ms <= history.end.unix_ms]
        unix_ms = _made_by_ms(max([copy.taken_ms, *past]), copy.point.index, history)
        return self.of(unix_ms, history.stored_ms[copy.name])


def _made_by_ms(unix_ms: int, index: int, history: History) -> int:
    """Return the time of an entry, or the end of a leap that follows within a day: that can have set the clock."""
    later = [point.unix_ms for point in history.points if point.index > index]
    for before_ms, after_ms in pairwise([unix_ms, *(each for each in later if each <= history.end.unix_ms)]):
        if before_ms - unix_ms > ZONES_MS:
            break
        if after_ms - max(before_ms, unix_ms) > ZONES_MS:
            return after_ms
    return unix_ms


def with_keep(about: About, history: History, keep_ms: int) -> About:
    """Return `about` for the setting `keep_ms`. A shorter one counts when the moments of the longer one are gone.

    It can be a slip of the pen, or the setting of a clone, which has the same timeline.
    """
    noted = history.about or about
    shortened_at = noted.shortened_at if noted.shortened_to_ms == keep_ms else history.end.index
    copies = [file for file in history.listed if isinstance(file, Copy)]  # also those that were not read
    if keep_ms < noted.keep_ms and any(copy.point.index <= shortened_at for copy in copies):
        return about.model_copy(
            update={"keep_ms": noted.keep_ms, "shortened_at": shortened_at, "shortened_to_ms": keep_ms}
        )
    return about.model_copy(update={"keep_ms": keep_ms, "shortened_at": 0, "shortened_to_ms": 0})


def deletions(catalog: Catalog, own: Generation, now_ms: int, keep_ms: int) -> list[File]:
    """Return the files of `own` and its ancestors that are not to be kept; a manifest before its pieces.

    `now_ms` is as for `Ages`, and `keep_ms` is that of `own`.
    """
    history = catalog.histories.get(own)
    if history is None:
        return []
    ages = Ages(history, catalog.ancestors(history), now_ms)
    age_ms = {copy: ages.of_copy(copy, history) for copy in history.copies}
    needless = _needless(history, age_ms, keep_ms)
    line = {each: each.about for each in (*catalog.ancestors(history), history) if each.about and history.copies}
    longest_ms = max([keep_ms, *(each.about.keep_ms for each in catalog.histories.values() if each.about)])
    kept: list[About] = []
    for other, about in list(line.items())[:-1]:
        later = [each for each, its in line.items() if each is not other and its.follows(about)]
        began_ms = max([ages.of(_begun_by_ms(each), min(each.written_ms)) for each in later], default=0)
        ended_ms = ages.of(other.ended_ms(other.end, history.end.unix_ms), max(other.written_ms))
        # An idle ancestor that still runs has had that long to name a later generation as its branch.
        has_run_beside = any(map(other.has_run_beside, later))
        is_link = any(about.follows(each) and not line[history].follows(each) for each in kept)
        if min(ended_ms, began_ms) < longest_ms:
            kept.append(about)
        elif not has_run_beside and not is_link:
            needless += sorted(other.listed, key=lambda file: isinstance(file, Note))
    return needless


def substitutes(history: History, needless: list[File]) -> set[str]:
    """Return the names of the files that the kept moments need only once the `needless` copies are gone."""
    deleted = set(needless)
    kept, names = [copy for copy in history.copies if copy not in deleted], set()
    for copy in filter(deleted.__contains__, history.copies):
        other = [kept[0], *(each for each in kept if each.point <= copy.point)][-1]
        names.add(other.name)
        names.update(history.pieces[name].name for name in history.pieces_of(other) - history.pieces_of(copy))
        names.update(log.name for log in history.logs_after(other.point.index) if log.first <= copy.point.index)
    return names


def _begun_by_ms(history: History) -> int:
    """A generation's name is later than its parent's, also if that one had its clock ahead."""
    began_ms = min([history.generation.began_ms, *(copy.taken_ms for copy in history.copies)])
    own = history.about.lineage[-1:] if history.about else ()
    inherited = [each.branch_ms for each in own if each.branch_ms <= history.end.unix_ms]
    return _made_by_ms(max([began_ms, *inherited]), 0, history)


def _needless(history: History, age_ms: dict[Copy, int], keep_ms: int) -> list[File]:
    # After a day, only the first copy of each day stays. The log leads from it to the moments of the others.
    lasting: list[Copy] = []
    thinned = set()
    for copy in history.copies:
        is_first = not lasting or lasting[-1].taken_ms // DAY_MS != copy.taken_ms // DAY_MS
        if keep_ms <= DAY_MS or is_first or history.manifests[copy].is_lasting:
            lasting.append(copy)
        elif age_ms[copy] >= DAY_MS and history.reach(lasting[-1].point).index >= copy.point.index:
            thinned.add(copy)
    thinned -= set(history.copies[-1:])
    if all(age_ms[copy] < DAY_MS + THINNING_MS for copy in thinned):
        thinned = set()
    # Only the copy before a disputed one can show what is right.
    aged = [copy for copy in lasting if age_ms[copy] >= keep_ms and not history.dispute_of(copy)]
    base = max([copy.point.index for copy in aged], default=0)
    kept = {copy for copy in history.manifests if copy.point.index >= base} - thinned
    shared = {name for copy in kept for name in history.pieces_of(copy)}
    freed = {name for copy in history.manifests.keys() - kept for name in history.pieces_of(copy)}
    unread = [file.point.index for file in history.files if isinstance(file, Copy) and file not in history.manifests]
    unread_to = max([index for index in unread if base <= index <= history.end.index], default=-1)
    redundant = {*history.redundant, *history.notes("about")[:-ABOUT_COPIES], *history.notes("cut")[:-1]}
    redundant.update(note for note in history.notes("late") if note.number <= history.end.index)
    redundant.update(note for note in history.notes("refuted") if note.number <= base)
    redundant.update([note for note in history.notes("clock") if note.number < base][:-2])

    def is_needless(file: File) -> bool:
        if isinstance(file, Piece):
            name = file.name.rpartition("/")[2]  # one without a manifest can be on its way back, before that
            return unread_to < file.copy_index and name not in shared and (name in freed or file.copy_index < base)
        if isinstance(file, Copy):
            return file.point.index < base or file in thinned
        return file in redundant or (isinstance(file, LogFile) and file.last.index <= base)

    return list(filter(is_needless, history.listed))
