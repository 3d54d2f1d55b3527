"""What an archive can restore, from the names of its files and its manifests. No IO.

A moment is restorable if a complete copy precedes it, and log files have all entries between them. Files may repeat and
overlap each other.
"""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from math import inf
from typing import Final, NamedTuple

from pydantic import BaseModel, Field

from backup.names import Copy, File, Generation, LogFile, Piece, Point, parse
from protocol.errors import ActdError

NOWHERE: Final = Point(0, 0, 0, 0)


class ArchiveError(ActdError):
    """The archive cannot do what was asked; the text says why, and what it can do."""


class StoreFile(BaseModel):
    """A file of the store, and the pieces that make it, by their names in the folder `pieces`."""

    name: str = Field(pattern=r"^\w[\w.-]*$")
    size: int
    pieces: list[str]


class Manifest(BaseModel):
    """The content of a full copy, the result of etcd's `Hash` for it, and the public keys that it is encrypted for."""

    hash: int
    recipients: list[str] = []
    files: list[StoreFile]


class Target(NamedTuple):
    """The moment to restore: at most one field is given. With none, it is the end of the archive."""

    index: int | None = None  # type: ignore[assignment]  # hides tuple.index, which is not used
    revision: int | None = None
    unix_ms: int | None = None

    @classmethod
    def of(cls, moment: int | datetime | None) -> "Target":
        return cls(unix_ms=round(moment.timestamp() * 1000)) if isinstance(moment, datetime) else cls(revision=moment)

    def distance_from(self, point: Point) -> int:
        """Return a number that is positive if the target is after `point`, and negative if it is before it."""
        pairs = zip(self, (point.index, point.revision, point.unix_ms), strict=True)
        return next((wanted - actual for wanted, actual in pairs if wanted is not None), 1)


class Span(NamedTuple):
    """Every moment from `first` to `last` is restorable."""

    first: Point
    last: Point


def point_text(point: Point) -> str:
    if not point.unix_ms:
        return f"revision {point.revision}"
    time = datetime.fromtimestamp(point.unix_ms / 1000, UTC).astimezone()
    return f"revision {point.revision} of {time.isoformat(' ', 'milliseconds')}"


def start_of(copy: Copy) -> Point:
    """Return the earliest moment that a copy is known to restore."""
    return copy.point._replace(unix_ms=copy.point.unix_ms or copy.taken_ms)


class History:
    """The files of one generation."""

    def __init__(
        self, generation: Generation, files: list[File], manifests: Mapping[str, Manifest], damaged: Mapping[str, str]
    ) -> None:
        self.generation = generation
        self.files = files
        self.damaged = {file.name: damaged[file.name] for file in files if file.name in damaged}
        """What is wrong with files, as far as it is known, by name."""
        forked = _after_a_fork(files)
        self.is_forked = bool(forked)
        """Whether two clusters have written it, because one runs on a copy of the other's disks."""
        self.damaged |= dict.fromkeys(forked, "is from one of two clusters that have written this generation")
        sound = [file for file in files if file.name not in self.damaged]
        self.pieces = {file.name.rpartition("/")[2]: file for file in sound if isinstance(file, Piece)}
        self.manifests = {file: manifests[file.name] for file in sound if isinstance(file, Copy)}
        self.copies = sorted(filter(self._is_complete, self.manifests), key=lambda copy: (copy.point, copy.name))
        """The complete copies, oldest first."""
        self.logs: list[LogFile] = []
        """The log files of which no other file has all entries, oldest first."""
        self.redundant: list[LogFile] = []
        # All members order equal files alike, so that no two of them delete each other's choice.
        logs = [file for file in sound if isinstance(file, LogFile)]
        for log in sorted(logs, key=lambda log: (log.first, -log.last.index, log.name)):
            (self.redundant if self.logs and log.last.index <= self.logs[-1].last.index else self.logs).append(log)
        points = [file.last for file in files if isinstance(file, LogFile)]
        self.end = max([NOWHERE, *points, *(file.point for file in files if isinstance(file, Copy))])
        """The latest point in any name, restorable or not."""
        self.last_ms = max([self.end.unix_ms, *(file.taken_ms for file in files if isinstance(file, Copy))])
        """The last time at which its cluster is known to have run."""
        self.spans: list[Span] = []
        for copy in self.copies:
            if not self.spans or self.spans[-1].last.index < copy.point.index:
                self.spans.append(Span(start_of(copy), self.reach(start_of(copy))))

    def _is_complete(self, copy: Copy) -> bool:
        lost = self.pieces_of(copy) - self.pieces.keys()
        for name in sorted(lost):
            self.damaged.setdefault(f"{self.generation.folder}/pieces/{name}", "is missing")
        return not lost

    def pieces_of(self, copy: Copy) -> set[str]:
        return {name for file in self.manifests[copy].files for name in file.pieces}

    @property
    def recipients(self) -> list[str]:
        """Those of the newest copy."""
        return self.manifests[self.copies[-1]].recipients if self.copies else []

    def last_copies(self) -> list[Copy]:
        """Return the newest copy, and before it the last but one, unless that needs another key."""
        return [copy for copy in self.copies[-2:] if self.manifests[copy].recipients == self.recipients]

    def logs_after(self, index: int) -> list[LogFile]:
        """Return the files with the entries after `index`, up to the first gap."""
        chain = []
        for log in self.logs:
            if log.first <= index + 1 <= log.last.index:
                chain.append(log)
                index = log.last.index
        return chain

    def reach(self, point: Point) -> Point:
        """Return how far the log leads from `point`."""
        chain = self.logs_after(point.index)
        return chain[-1].last if chain else point

    def leads_to(self, point: Point, target: Target) -> bool:
        """Return whether the log leads from `point` to `target`. An idle cluster writes nothing, so the end of the
        archive also stands for all later times.
        """
        last = self.reach(point)
        is_open = target.index is None and target.revision is None
        return target.distance_from(last) <= 0 or (is_open and last.index == self.end.index)

    def base(self, target: Target) -> Copy:
        """Return the latest copy from which `target` can be restored, or raise `ArchiveError`."""
        earlier = [copy for copy in self.copies if target.distance_from(start_of(copy)) >= 0]
        if earlier and self.leads_to(earlier[-1].point, target):
            return earlier[-1]
        if earlier:
            raise self.refusal(self.reach(earlier[-1].point))
        problem = self._first_damage() or f"generation {self.generation.began_ms} has no copy of the store that old"
        if not self.copies:
            raise ArchiveError(f"{problem}. Nothing of this generation can be restored; see `actd backup list`")
        raise ArchiveError(
            f"{problem}. The earliest moment that can be restored is {point_text(start_of(self.copies[0]))}"
        )

    def refusal(self, last: Point, problem: str = "") -> ArchiveError:
        """Return the error that says why a restore does not get beyond `last`."""
        following = min([log.first for log in self.logs if log.first > last.index], default=self.end.index + 1)
        gap = f"{self.generation.folder}/log/{last.index + 1:012}-*: is missing (entries up to {following - 1})"
        problem = problem or self._first_damage(last.index) or (gap if last.index < self.end.index else "")
        return ArchiveError(
            f"{problem or 'the backup ends before that'}. The latest moment before it that can be restored is "
            f"{point_text(last)}: use --generation {self.generation.began_ms} --to {last.revision}"
        )

    def _first_damage(self, after: int | None = None) -> str:
        """Describe the damaged log file with the entry after `after`, or else any damaged part of a copy."""
        for name, reason in self.damaged.items():
            _, file = parse(name) or (None, None)
            if not isinstance(file, LogFile) if after is None else _follows(file, after):
                return f"{name}: {reason}"
        return ""


def _after_a_fork(files: list[File]) -> list[str]:
    """Return the files from the first one that contradicts another: along one log, terms and times never fall."""
    ranges = [(file.last, file.first, file.name) for file in files if isinstance(file, LogFile)]
    ranges += [(file.point, file.point.index, file.name) for file in files if isinstance(file, Copy)]
    ranges.sort(key=lambda each: (each[0].index, -each[0].term, -each[0].unix_ms))
    fork = term = unix_ms = inf
    for point, first, _ in reversed(ranges):
        if point.term > term or point.unix_ms > unix_ms:
            fork = min(fork, first)
        term, unix_ms = min(term, point.term), min(unix_ms, point.unix_ms)
    return [name for point, _, name in ranges if point.index >= fork]


def _follows(file: File | None, index: int) -> bool:
    return isinstance(file, LogFile) and file.first <= index + 1 <= file.last.index


class Catalog:
    """The generations in an archive."""

    def __init__(
        self, files: Iterable[tuple[Generation, File]], manifests: Mapping[str, Manifest], damaged: Mapping[str, str]
    ) -> None:
        grouped: dict[Generation, list[File]] = {}
        for generation, file in sorted(files, key=lambda each: (each[0].began_ms, each[1].name)):
            grouped.setdefault(generation, []).append(file)
        self.histories = {each: History(each, found, manifests, damaged) for each, found in grouped.items()}
        """Oldest first."""

    def choose(self, target: Target, began_ms: int | None = None) -> History:
        """Return the generation that `began_ms` names, or else the one in which `target` is.

        Raises:
            ArchiveError: there is none, or a guess could restore the wrong data.
        """
        found = [each for each in self.histories.values() if began_ms in (None, each.generation.began_ms)]
        found = [each for each in found if each.end != NOWHERE]
        advice = "choose one of `actd backup list` with --generation"
        if not found:
            raise ArchiveError(f"there is no generation {began_ms}; {advice}" if began_ms else "there is no backup")
        if len({each.generation.cluster for each in found}) > 1:
            raise ArchiveError(f"there are generations of several clusters; {advice}")
        if target.revision is not None:
            starts = [(each, start_of(each.copies[0])) for each in found if each.copies]
            has = [each for each, start in starts if start.revision <= target.revision <= each.end.revision]
            if len(has) > 1:
                raise ArchiveError(f"several generations have a revision {target.revision}; {advice}")
            return has[0] if has else found[-1]
        if target.unix_ms is not None:
            found = [each for each in found if each.generation.began_ms <= target.unix_ms] or found[:1]
        if any(each.last_ms > found[-1].generation.began_ms for each in found[:-1]):
            raise ArchiveError(f"two clusters with one id have written generations at the same time; {advice}")
        if found[-1].end.revision < max(each.end.revision for each in found):
            raise ArchiveError(f"the newest generation has a lower revision than an older one; {advice}")
        return found[-1]
