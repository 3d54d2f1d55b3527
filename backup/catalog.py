"""What an archive can restore, from the names of its files, its manifests and its notes. No IO.

A moment is restorable if a complete copy precedes it, and log files have all entries between them. Files may repeat and
overlap each other.

Invariants:

- An invalid file counts as an absent one. Only where it can be all that is left of something, it leads to a refusal.
- Where two files claim one entry, they are read before their names count (`History.decisive`), and compared
  (`History.overlaps`).
- No time and no revision chooses between two branches.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

from backup.names import ENCRYPTED, Copy, File, Generation, LogFile, Note, Piece, Point, content_seal, parse
from protocol.clocks import CLOCK_ERRORS_MAX, ClockError
from protocol.documents.history import unix_ms_of
from protocol.entries import STEP_MS_MAX, ZONES_MS, LogPosition
from protocol.errors import NodeError
from protocol.timeline import LINEAGE_MAX, Lineage, Origin, Timeline, covers, has_fork
from protocol.types import Count, Index, Term
from storage.mvcc.stamps import JUMP_MS

NOWHERE: Final = Point(0, 0, 0, 0)
ENTRY_PREFIX: Final = "entry:"
UNREADABLE: Final = "is missing, or may not be read"
STARTS_MAX: Final = 100
ABOUT_COPIES: Final = 2
"""Each `About` is written so often, or a damaged one would bring back the one before it."""
NAME_AHEAD_MS_MAX: Final = 86_400_000


class ArchiveError(NodeError):
    """The archive cannot do what was asked; the text says why, and what it can do."""


class OutOfReach(ArchiveError):
    """Names the last moment before the wanted one by its entry, because users and leases change within a revision."""

    def __init__(self, advice: str, last: Point) -> None:
        super().__init__(f"{advice}{ENTRY_PREFIX}{last.index}")
        self.for_keys = ArchiveError(f"{advice}{last.revision}")
        """The same for a command that reads only keys."""


class StoreFile(BaseModel):
    """A file of the store, and the pieces that make it, by their names in the folder `pieces`."""

    name: str = Field(pattern=r"^\w[\w.-]*$", max_length=100)
    size: Count
    pieces: list[str] = Field(fail_fast=True)


class Hashes(BaseModel):
    """The result of etcd's `Hash` for a full copy."""

    hash: int
    keys_hash: tuple[Count, Count] | None = None
    """The compacted revision and the result of HashKV, which a standby has too."""


class Manifest(Hashes):
    """The content of a full copy, and the public keys that it is encrypted for. `Archive.hashes` reads its hashes."""

    encrypted_hashes: str = ""
    recipients: list[str] = Field([], fail_fast=True)
    files: list[StoreFile] = Field(min_length=1, fail_fast=True)
    is_lasting: bool = False
    """It was made because the earlier ones may not do, so it is not thinned out for them."""
    taken_back: list[tuple[Count, Count]] = Field([], max_length=STARTS_MAX, fail_fast=True)
    """As `storage.mvcc.stamps.taken_back`. No name shows a time that was taken back within a file or a gap."""
    skipped: Count = 0
    """The last entry that its store has skipped. The log files and copies before it can have that one as applied."""
    is_compared: bool = False
    """Another member's store has agreed. Otherwise it has no weight against members that agree."""
    only_witness: int = 0
    """The member that has made it, if there were other voters, and neither they nor their copies have confirmed it."""
    has_sure_times: bool = False
    """It was taken at cluster version 0.4 or later. No earlier time answers a question, or makes anything old."""


class About(BaseModel):
    """What the cluster of a generation says about itself."""

    model_config = ConfigDict(frozen=True)

    lineage: Lineage = Field((), max_length=LINEAGE_MAX, fail_fast=True)
    """Empty at cluster version 0.3."""
    keep_ms: Count
    shortened_at: Count = 0
    shortened_to_ms: Count = 0
    """The index since which its setting is this shorter one. `keep_ms` still holds for the moments up to there."""
    voters: tuple[int, ...] = Field((), fail_fast=True)
    """Any of them can be the next to write."""
    peer_urls: tuple[tuple[str, ...], ...] = Field((), fail_fast=True)
    """Those of each voter."""
    branches: tuple[int, ...] = Field((), fail_fast=True)
    """The generations that it has seen while it ran, except the ancestors that it continues."""
    parted: tuple[int, ...] = Field((), fail_fast=True)
    """The timelines of those that descend from it. Their own descendants are branches too, and can delete them."""
    lacks: tuple[int, ...] = Field((), max_length=STARTS_MAX, fail_fast=True)
    """The earlier generations whose last entries its log has lacked, as after a rollback of the disks."""
    beats: bool = False
    """Its leader shows that it runs, also when it is idle (`backup.succession`)."""
    is_successor: bool = False
    """A restore at the start has begun it, after its parent's silence. So it is no drill if that wakes up."""
    ceded_at: Count = 0
    """The entry after which a successor has taken its place. No client has made a later one, so they are no branch."""
    is_encrypted: bool = False
    """Whether it has recipients. Merged log files do not show that."""
    vanished_ms: Count = 0
    """When a leader last found that restorable moments were gone."""
    starts: tuple[int, ...] = Field((), max_length=STARTS_MAX, fail_fast=True)
    gaps: tuple[int, ...] = Field((), max_length=STARTS_MAX, fail_fast=True)
    copied: Count = 0
    """The indexes at which its last spans and gaps have begun, and that of its last copy. They show what is gone."""
    reached: Count = 0
    """Its last index at the last listing. Without it, a backup that lacks all later log files would look complete."""
    restorable: Count = 0
    restorable_ms: Count = 0
    """Its last restorable entry then, and the time of that. A later gap or generation does not hide its loss."""
    served: tuple[int, ...] = Field((), fail_fast=True)
    """The requests for a copy that it has followed. The bucket may refuse to delete them."""
    damaged: tuple[str, ...] = Field((), max_length=STARTS_MAX, fail_fast=True)
    """The last log files and pieces that a leader has found damaged. Every reader tries them, as no name shows it."""
    reported: tuple[int, ...] = Field((), fail_fast=True)
    """The earlier generations whose loss of moments it has reported."""
    ends: tuple[tuple[int, int, int], ...] = Field((), max_length=STARTS_MAX, fail_fast=True)
    """The last earlier generations, each with its last restorable index, and until when that is to be kept."""
    clock_errors: tuple[ClockError, ...] = Field((), max_length=CLOCK_ERRORS_MAX, fail_fast=True)
    """Those that its store has. They stand in for notes that are lost when no leader is left to replace them."""

    def follows(self, other: About) -> bool:
        """Return whether its timeline is that of `other`, or descends from that. A fork is another cluster."""
        is_descendant = any(each.id == last.id for each in self.lineage for last in other.lineage[-1:])
        return is_descendant and not has_fork(self.lineage, other.lineage)


class Listing(NamedTuple):
    """What is known about files beside their names, each by name."""

    contents: Mapping[str, Manifest | About] = {}
    damaged: Mapping[str, str] = {}
    stored_ms: Mapping[str, int] = {}
    """When they were written, by the clock of the bucket."""
    unread: Collection[str] = ()
    """The damaged notes and manifests whose content is unknown."""
    differing: Collection[str] = ()
    """The log files that contradict an entry of a valid one which begins no later."""


class Target(NamedTuple):
    """The moment to restore: at most one of the first three fields is given. With none, it is the archive's end."""

    index: int | None = None  # type: ignore[assignment]  # hides tuple.index, which is not used
    revision: int | None = None
    unix_ms: int | None = None
    now_ms: int = 0
    """The clock of whoever asks for a time, if it is known."""

    @classmethod
    def of(cls, moment: int | datetime | None) -> Target:
        if not isinstance(moment, datetime):
            return cls(revision=moment)
        return cls(unix_ms=unix_ms_of(moment), now_ms=unix_ms_of(datetime.now(UTC)))

    @property
    def is_end(self) -> bool:
        return self.index is None and self.revision is None and self.unix_ms is None

    def distance_from(self, point: Point) -> int:
        """Return a number that is positive if the target is after `point`, and negative if it is before it."""
        pairs = zip(self[:3], (point.index, point.revision, point.unix_ms), strict=True)
        return next((wanted - actual for wanted, actual in pairs if wanted is not None), 1)


class Span(NamedTuple):
    """Every moment from `first` to `last` is restorable."""

    first: Point
    last: Point


def point_text(point: Point) -> str:
    if not point.unix_ms or point.is_doubtful:
        return f"revision {point.revision}"
    time = datetime.fromtimestamp(point.unix_ms / 1000, UTC).astimezone()
    return f"revision {point.revision} of {time.isoformat(' ', 'milliseconds')}"


def start_of(copy: Copy) -> Point:
    """Return the earliest moment that a copy is known to restore."""
    return copy.point._replace(unix_ms=copy.point.unix_ms or copy.taken_ms)


def _point_of(file: LogFile | Copy) -> Point:
    return file.last if isinstance(file, LogFile) else file.point


class History:
    """The files of one generation."""

    def __init__(self, generation: Generation, files: list[File], listing: Listing = Listing()) -> None:  # noqa: B008
        self.generation = generation
        self.listed = files
        """All files, also the invalid ones. Those are only named, deleted, or the reason for a refusal."""
        self.damaged = {file.name: listing.damaged[file.name] for file in files if file.name in listing.damaged}
        """What is wrong with files, as far as it is known, by name."""
        self.files = [file for file in files if self.damaged.get(file.name, UNREADABLE) == UNREADABLE]
        """The files that are not known to be invalid."""
        self.is_attempt = self._is_attempt(listing)
        """Whether a restore at the start has begun it, and has not won. It has never served, so its copy is no data."""
        valid = [file for file in files if file.name not in self.damaged]
        valid = [file for file in valid if not (self.is_attempt and isinstance(file, Copy))]
        self.stored_ms = {file.name: listing.stored_ms.get(file.name, 0) for file in valid}
        self._damaged_ms = {name: listing.stored_ms.get(name, 0) for name in self.damaged}
        moments = sorted((each for each in valid if isinstance(each, LogFile | Copy)), key=_point_of)
        self.end = _point_of(moments[-1]) if moments else NOWHERE
        """The latest point of a valid file, restorable or not."""
        self._known_end = NOWHERE
        uploads = [file for file in moments if isinstance(file, LogFile) and not file.level]  # a merge adds no entry
        self._uploaded_ms = max([self.stored_ms[file.name] for file in uploads], default=0)
        unread_moments = self._unread_moments()
        self.named_end = max([self.end, *map(_point_of, unread_moments)])
        """The same with the files that may not be read. They are not known to be invalid, so nothing goes past them."""
        self.unread_end = max(unread_moments, key=_point_of).name if self.named_end != self.end else ""
        contradicting, forked = _after_a_fork(moments, listing.differing)
        # Twice as many after each round of unread or invalid ones; for the latter only such of a like size.
        invalid = [file.size for file in files if isinstance(file, LogFile | Copy) and file.name in self.damaged]
        alike, size_max = [*contradicting[-2 - 2 * len(invalid) :], *moments[-1 - len(invalid) :]], max([-1, *invalid])
        suspects = [*contradicting[-2:], *moments[-1 - len(unread_moments) :]]
        self.decisive = [file.name for file in (*suspects, *(each for each in alike if each.size <= 2 * size_max))]
        """The files whose names alone would change what is restorable, so that they must be read."""
        self.is_forked = bool(forked)
        """Whether two clusters have written it, because one runs on a copy of the other's disks."""
        self.damaged |= dict.fromkeys(forked, "is from one of two clusters that have written this generation")
        sound = [file for file in valid if file.name not in self.damaged]
        self._notes = sorted((file for file in sound if isinstance(file, Note)), key=lambda note: note.number)
        abouts, unread = [listing.contents[note.name] for note in self.notes("about")], self._unread_abouts(listing)
        self.unread_about = f"{unread[-1]}: {self.damaged[unread[-1]]}" if unread else ""
        """Why its timeline and its `keep` are unknown, although they were written down."""
        self.noted_ms = max([0, *map(self._damaged_ms.__getitem__, unread)])
        """When the last unread note about it was written, by the clock of the bucket."""
        self.about = next((each for each in reversed(abouts) if isinstance(each, About) and not unread), None)
        """None in a backup of release 0.3, and with `unread_about`."""
        suspected = set(self.about.damaged if self.about else ())
        self.decisive += [file.name for file in sound if file.name in suspected]
        self.pieces = {file.name.rpartition("/")[2]: file for file in sound if isinstance(file, Piece)}
        if not (moments or self.about):  # for `is_lost`; twice as many after each round of invalid ones
            self.decisive += [file.name for file in self.pieces.values()][: 2 + len(self.damaged)]
        read = [(file, listing.contents[file.name]) for file in sound if isinstance(file, Copy)]
        self.manifests = {file: manifest for file, manifest in read if isinstance(manifest, Manifest)}
        self.copies = sorted(filter(self._is_complete, self.manifests), key=lambda copy: (copy.point, copy.name))
        """The complete copies, oldest first."""
        self.is_encrypted = self._find_encryption()
        """Whether its note or any manifest says so, or the name of any file that is not known to be invalid."""
        self.logs: list[LogFile] = []
        """The log files of which no other file has all entries, oldest first."""
        self.redundant: list[LogFile] = []
        # All members order equal files alike, so that no two of them delete each other's choice.
        logs = [file for file in sound if isinstance(file, LogFile)]
        for log in sorted(logs, key=lambda log: (log.first, -log.last.index, log.name)):
            (self.redundant if self.logs and log.last.index <= self.logs[-1].last.index else self.logs).append(log)
        self.overlaps = self._find_overlaps()
        """The log files that share an entry, except the parts that a merge has read. The second begins no earlier."""
        self.ends = {file.name: _point_of(file) for file in moments if file.name not in self.damaged}
        self.points = list(self.ends.values())
        named = [*self.points, *sorted(map(_point_of, unread_moments))]
        self._first_ms = {point.doubts: point.unix_ms for point in reversed(named)}
        self.hides_doubt = self._bound_hidden_doubts(named)
        """Whether only a new copy can tell how far back a doubt reaches."""
        self.spans = self._find_spans()

    def _find_spans(self) -> list[Span]:
        spans: list[Span] = []
        for copy in self.copies:
            if not spans or spans[-1].last.index < copy.point.index:
                spans.append(Span(start_of(copy), self.reach(start_of(copy))))
        return spans

    def _is_attempt(self, listing: Listing) -> bool:
        """A successor beats before it serves. If that note is lost, its log and its later notes still tell."""
        notes = [file for file in self.listed if isinstance(file, Note)]
        abouts = [each for note in notes if isinstance(each := listing.contents.get(note.name), About)]
        has_beaten = any((note.kind, note.number) == ("seen", 0) for note in notes)
        has_beaten &= not any(isinstance(file, Note) and file.kind == "withdrawn" for file in self.files)
        has_run = has_beaten or any(isinstance(file, LogFile) for file in self.listed)
        return bool(abouts) and all(each.is_successor and not each.copied for each in abouts) and not has_run

    def _unread_abouts(self, listing: Listing) -> list[str]:
        """Return the names of the notes that can be later than the last valid one."""
        unread = [note for note in _abouts(self.listed) if note.name in listing.unread]
        if valid := self.notes("about"):  # the cluster writes each content twice, which the names still show
            seals = {note.name: content_seal(note.name) for note in unread if note.number > valid[-1].number}
            counts = Counter(seals.values())
            return [name for name, seal in seals.items() if counts[seal] >= ABOUT_COPIES]
        # Without any note it would pass for a generation of release 0.3, which has promised no `keep`.
        cut = [note for note in _abouts(self.listed) if note.size]
        return [note.name for note in unread or (cut if len(cut) >= ABOUT_COPIES else [])]

    def _find_overlaps(self) -> list[tuple[LogFile, LogFile]]:
        """Return `overlaps`, and make them `decisive`, as well as the merged files whose parts are still there."""
        pairs = [(before, log) for before, log in pairwise(self.logs) if log.first <= before.last.index]
        for log in self.redundant:
            chosen = self.logs[bisect_right(self.logs, log.first, key=lambda each: each.first) - 1]
            is_part = log.level < chosen.level and self.stored_ms[log.name] <= self.stored_ms[chosen.name]
            self.decisive.append(chosen.name)
            pairs += [] if is_part else [(chosen, log)]
        self.decisive += [log.name for pair in pairs for log in pair]
        return pairs

    def _unread_moments(self) -> list[LogFile | Copy]:
        """Return the files that may not be read and can be the last ones, unless one is all there is."""
        unread = [file for file in self.files if isinstance(file, LogFile | Copy) and file.name in self.damaged]
        return list(filter(self._can_be_last, unread)) if len(self.listed) > 1 else []

    def _can_be_last(self, damaged: LogFile | Copy) -> bool:
        """Whether a file claims entries after the end, also after a gap, and no upload has followed it."""
        return _point_of(damaged) > self.end and self._damaged_ms[damaged.name] >= self._uploaded_ms

    def _find_encryption(self) -> bool:
        if (self.about and self.about.is_encrypted) or any(each.recipients for each in self.manifests.values()):
            return True
        named = sorted((file.size, file.name) for file in self.listed if file.name.endswith(ENCRYPTED))
        is_unknown = self.unread_about or (self.unread_end and self.about is None)
        if is_unknown and any(self.damaged.get(name) == UNREADABLE for _, name in named):
            return True
        left = [name for _, name in named if name not in self.damaged]
        self.decisive += left[: len(named) - len(left) + 1]  # twice as many after each round of invalid ones
        return bool(left)

    def _bound_hidden_doubts(self, points: list[Point]) -> bool:
        """Take the beginning of a doubt that has ended between two points from a manifest, or else assume a day."""
        told = max([copy.point.doubts for copy in self.manifests], default=0)
        hidden = [
            (after.doubts, max(before.unix_ms - ZONES_MS, 1))
            for before, after in pairwise(points)
            if after.doubts - after.is_doubtful > before.doubts + 1 and after.doubts > told
        ]
        self._take_back([*hidden, *(each for copy in self.manifests.values() for each in copy.taken_back)])
        return bool(hidden)

    @property
    def written_ms(self) -> list[int]:
        """The bucket's times of the files that are known to be valid: its notes, its manifests and its end."""
        known: list[File] = [*self._notes, *self.manifests, *self.logs[-1:]]
        return [self.stored_ms[file.name] for file in known]

    @property
    def is_in_use(self) -> bool:
        """Whether a leader has chosen to write here. One notes late writes without having looked."""
        return len(self.files) > len(self.notes("late"))

    @property
    def is_lost(self) -> bool:
        """Whether it can have had data, and has no valid file of that. A single file shows nothing."""
        has_note = any(note.size for note in _abouts(self.listed))
        has_moment = any(isinstance(file, LogFile | Copy) and file.size for file in self.listed)
        has_had_files = has_note and (has_moment or bool(self.about and self.about.copied))
        has_had_files |= self.about is None and len(self.files) > 1  # only `about` tells that it has had none
        return self.end == NOWHERE and ((has_had_files and not self.is_attempt) or bool(self.notes("late")))

    @property
    def has_lost_notes(self) -> bool:
        """Whether a generation that the log names lacks its `about`, without which no other loss would show.

        That precedes all other files, except in one of release 0.3, which its copies tell.
        """
        is_of_0_3 = any(not self.manifests[copy].has_sure_times for copy in self.copies[-1:])
        return self.about is None and not self.unread_about and not is_of_0_3

    def covered(self) -> list[LogFile]:
        """Return the redundant log files that no merged one stands for. Another writer has made them."""
        merged = [log for log in self.logs if log.level]
        return [log for log in self.redundant if all(not each.first <= log.first <= each.last.index for each in merged)]

    def misses(self, name: str) -> bool:
        """Return whether a damaged file can have had something that the valid ones lack."""
        _, file = parse(name) or (None, None)
        if file is not None and not file.size:  # no member writes such a name
            return False
        if isinstance(file, Piece):
            is_known = all(each in self.manifests for each in self.listed if isinstance(each, Copy))
            return not is_known or any(name.rpartition("/")[2] in self.pieces_of(copy) for copy in self.manifests)
        if isinstance(file, LogFile):
            return not any(first.index < file.first and file.last.index <= last.index for first, last in self.spans)
        return not (isinstance(file, Note) and file.kind in ("seen", "wanted", "damaged", "probe"))

    def notes(self, kind: str) -> list[Note]:
        return [note for note in self._notes if note.kind == kind]

    def _is_complete(self, copy: Copy) -> bool:
        lost = self.pieces_of(copy) - self.pieces.keys()
        for name in sorted(lost):
            self.damaged.setdefault(f"{self.generation.folder}/pieces/{name}", "is missing")
        return not lost

    def may_share(self, vanished_ms: int) -> bool:
        """Return whether a new copy can rely on the listed pieces. What has spoilt other files can have hit them."""
        if not self.copies:
            return not (vanished_ms or self.damaged)
        return self.copies[-1].taken_ms >= vanished_ms and not self.has_spoilt_copy

    @property
    def has_spoilt_copy(self) -> bool:
        """Whether a manifest after the last complete copy is damaged. A new copy ends that, also for an added file."""
        after = self.copies[-1].point.index if self.copies else 0
        spoilt = [file for file in self.listed if isinstance(file, Copy) and file.name in self.damaged]
        return any(after < file.point.index <= self.end.index for file in spoilt)

    def pieces_of(self, copy: Copy) -> set[str]:
        return {name for file in self.manifests[copy].files for name in file.pieces}

    def copy_bytes(self, copy: Copy) -> int:
        return sum(self.pieces[name].size for name in self.pieces_of(copy))

    def log_bytes_after(self, copy: Copy) -> int:
        return sum(log.size for log in self.logs_after(copy.point.index))

    @property
    def recipients(self) -> list[str]:
        """Those of the newest copy."""
        return self.manifests[self.copies[-1]].recipients if self.copies else []

    def knows_skip(self, index: int) -> bool:
        """Return whether the newest copy was made since the entry at `index` was skipped; 0 is no entry."""
        return index <= max([self.manifests[copy].skipped for copy in self.copies[-1:]], default=0)

    def last_copies(self) -> list[Copy]:
        """Return the newest copy, and before it the last one that is not disputed, unless that needs another key."""
        earlier = [copy for copy in self.copies[:-1] if not self.dispute_of(copy)] or self.copies[:-1]
        return [
            copy for copy in (*earlier[-1:], *self.copies[-1:]) if self.manifests[copy].recipients == self.recipients
        ]

    def logs_after(self, index: int) -> list[LogFile]:
        """Return the files with the entries after `index`, up to the first gap."""
        # Until the first copy since a skip, the files can be of the store that had applied the entry.
        skips = [self.manifests[copy].skipped for copy in self.copies if copy.point.index > index]
        known = [0, *(self.manifests[copy].skipped for copy in self.copies if copy.point.index <= index)]
        chain, skipped = [], min([each for each in skips if each > max(known)], default=self.end.index + 1)
        for log in self.logs:
            if log.last.index >= skipped:
                break
            if log.first <= index + 1 <= log.last.index:
                chain.append(log)
                index = log.last.index
        return chain

    def reach(self, point: Point) -> Point:
        """Return how far the log leads from `point`."""
        chain = self.logs_after(point.index)
        return chain[-1].last if chain else point

    def latest_ms(self, point: Point) -> int:
        """Return the time of a point; or, if later points show that its clock was ahead, the earliest of theirs."""
        return min([point.unix_ms, *(unix_ms for doubts, unix_ms in self._first_ms.items() if doubts > point.doubts)])

    def ended_ms(self, point: Point, now_ms: int) -> int:
        """Return the time from which the age of a point counts. Doubt makes nothing older, unless it has not come."""
        return point.unix_ms if point.unix_ms <= now_ms else self.latest_ms(point)

    def learn_times(self, child: History) -> None:
        """Take the doubts of a later generation, whose clock can show that this one was ahead.

        All those of its own timeline count, and those of a branch only if it has begun before the time of its branch
        point. None count if this one has run beside it: then it has a clock of its own to contradict, and a drill must
        not spoil its times.
        """
        later = child.timelines_after(self)
        if self.has_run_beside(child):
            return
        index = later[0].branch.index if later else child.points[0].index if child.points else 0
        branch_ms = max((point for point in self.points if point.index <= index), default=NOWHERE).unix_ms
        began_ms = child.generation.began_ms
        for first in later[:1]:
            branch_ms = (first.branch_ms if first.origin == Origin.RESTORE else 0) or branch_ms
            began_ms = min(first.unix_ms or branch_ms, began_ms)
        error_ms = branch_ms - began_ms
        is_contradicted = error_ms > STEP_MS_MAX
        continues = not later or child.continues(self)
        told = {at: ms for at, ms in child._first_ms.items() if continues or (is_contradicted and ms < began_ms)}
        if any(each.first != each.branch.index for each in later):  # a file's cluster counts anew, from no time
            self._take_back((self.end.doubts + 1, unix_ms) for unix_ms in told.values() if unix_ms)
            told = {}
        if is_contradicted:
            since_ms = began_ms
            if error_ms > JUMP_MS and all(unix_ms >= began_ms for unix_ms in told.values()):
                # Without the child's doubts, any start of the day before can explain it; and any at all a larger error.
                since_ms = branch_ms - ZONES_MS if error_ms <= ZONES_MS else 1
            told[self.end.doubts + 1] = min(since_ms, told.get(self.end.doubts + 1, since_ms))
        self._take_back(told.items())

    def _take_back(self, times: Iterable[tuple[int, int]]) -> None:
        for doubts, unix_ms in times:
            self._first_ms[doubts] = min(unix_ms, self._first_ms.get(doubts, unix_ms))

    def remember(self, earlier: History) -> None:
        """Keep the doubts and the end of an earlier listing of this generation. This one can lack files."""
        self._take_back(earlier._first_ms.items())
        self._known_end = max(earlier.end, earlier._known_end)

    def has_doubts_since(self, target: Target) -> bool:
        """Return whether a doubt can cover a time, because none of its sure points up to then has outlasted all."""
        sure = [point for point in self.points if not point.is_doubtful and target.distance_from(point) >= 0]
        return max([point.doubts for point in sure], default=0) < self.end.doubts

    def may_be_of_0_3(self, target: Target) -> bool:
        """Return whether a time is not known to follow the rise to cluster version 0.4. Only a replay can tell then."""
        sure = [copy.taken_ms for copy, manifest in self.manifests.items() if manifest.has_sure_times]
        has_old = len(sure) < len(self.manifests)
        return has_old and target.unix_ms is not None and all(target.unix_ms < taken_ms for taken_ms in sure)

    def has_begun(self, target: Target) -> bool:
        """Return whether its first copy is not after `target`."""
        return any(target.distance_from(self._corrected(start_of(copy))) >= 0 for copy in self.copies[:1])

    def _corrected(self, point: Point) -> Point:
        return point._replace(unix_ms=self.latest_ms(point))

    def leads_to(self, point: Point, target: Target) -> bool:
        """Return whether the log leads from `point` to `target`.

        A time needs a later entry, because the last writes before any end can be missing.
        """
        last = self.reach(point)
        if target.is_end:
            is_cut = any(last.index < note.number for note in self.notes("cut"))
            return last.index == self.end.index and not self._first_damage(last.index) and not is_cut
        return target.distance_from(self._corrected(last)) < (0 if target.unix_ms is not None else 1)

    def base(self, target: Target) -> Copy:
        """Return the latest copy from which `target` can be restored, or raise `ArchiveError`."""
        earlier = [copy for copy in self.copies if target.distance_from(self._corrected(start_of(copy))) >= 0]
        if earlier and self.leads_to(earlier[-1].point, target):
            if target.is_end and self.end.index < self._known_end.index:
                last = f"the file that ends with {point_text(self._known_end)}"
                raise self.refusal(self.end, f"{last} {UNREADABLE}, although an earlier listing had it")
            return earlier[-1]
        if earlier:
            raise self.refusal_of(target, self.reach(earlier[-1].point))
        problem = self._first_damage() or f"generation {self.generation.began_ms} has no copy of the store that old"
        if not self.copies:
            raise ArchiveError(
                f"{problem}. Nothing of this generation can be restored; `actd backup list` shows whether an earlier "
                "--generation can"
            )
        raise ArchiveError(
            f"{problem}. The earliest moment that can be restored is {point_text(start_of(self.copies[0]))}"
        )

    def dispute_of(self, copy: Copy, replayed_to: int = 0) -> Note | None:
        """Return the note of a refuted copy that a replay passes, or after which none up to `copy` is confirmed."""
        index = max(copy.point.index, replayed_to)
        confirmed = [
            at.point.index for at, each in self.manifests.items() if each.is_compared and at.point <= copy.point
        ]
        return next((note for note in self.notes("refuted") if max(confirmed, default=0) < note.number <= index), None)

    def dispute(self) -> Note | None:
        """Return the note that keeps its end from being restored."""
        return self.dispute_of(self.copies[-1], self.end.index) if self.copies else None

    def check_undisputed(self, copy: Copy, replayed_to: int = 0) -> None:
        """Raise `ArchiveError` for a disputed copy. An earlier one is no way around it: the log has run on this one."""
        if note := self.dispute_of(copy, replayed_to):
            raise ArchiveError(
                f"{note.name}: the copy at entry {note.number} differs from the one before it and the log, so one of "
                f"them has a wrong value. Compare `actd restore --to {ENTRY_PREFIX}{note.number - 1}` with `actd "
                "restore --skip-hash-check`, which uses the later one if it is whole; to keep that, give the backup a "
                "new URL"
            )

    def has_lost_files(self) -> bool:
        """Return whether its own notes name moments that it lacks."""
        kept_ms = self.end.unix_ms - self.spans[0].first.unix_ms if self.spans else 0
        return self.about is not None and self.has_lost_moments(self.about, may_have_aged=kept_ms >= self.about.keep_ms)

    def has_lost_moments(self, noted: About, *, may_have_aged: bool) -> bool:
        """Return whether a span begins later or ends earlier than `noted`, or is gone.

        If the oldest moments `may_have_aged`, `keep` explains all that is missing before them.
        """
        if not self.spans:
            return bool(noted.starts)
        starts = {span.first.index for span in self.spans[may_have_aged:][-STARTS_MAX:]} - set(noted.starts)
        # A skipped entry and a clone's files also end a span early, and are reported as such.
        skips = {self.manifests[copy].skipped for copy in self.copies if copy.point.index >= noted.copied}
        last = [noted.restorable] if noted.restorable and len(skips) < 2 and not self.is_forked else []
        ends = [at for at in (*noted.gaps, *last) if not (may_have_aged and at < self.spans[0].first.index)]
        is_cut = not all(any(first.index <= at <= last.index for first, last in self.spans) for at in ends)
        return is_cut or (bool(noted.starts) and any(noted.starts[0] < at <= noted.copied for at in starts))

    def is_hole(self, after: int, written: int) -> bool:
        """Return whether a log file is missing between two indexes, although no leader has noted that it lacked it."""
        following = min([log.first for log in self.logs if log.last.index > after], default=0)
        return after + 1 < following <= written and all(cut.number <= after for cut in self.notes("cut"))

    def check_about(self, remedy: str) -> None:
        """Raise `ArchiveError` if there is `unread_about`."""
        if self.unread_about:
            raise ArchiveError(f"{self.unread_about}. If that lasts, {remedy}")

    def check_seen(self) -> None:
        """Raise `ArchiveError` if a member may have written later moments to another place."""
        if self.unread_about:
            raise self.refusal(self.end, f"{self.unread_about}, so it is unknown who else has written")
        if self.has_lost_notes:
            raise self.refusal(self.end, f"the notes in {self.generation.folder}/about are gone, as later files can be")
        if any(note.number > self.end.index for note in self.notes("late")):
            raise self.refusal(self.end, "a member has had later entries, which its leader may have written elsewhere")
        has_log = any(log.last.index > copy.point.index for log in self.logs[-1:] for copy in self.copies[-1:])
        measured = [note.measurement.since.revision for note in self.notes("clock") if note.measurement]
        has_lost = self.has_lost_files() or max(measured, default=0) > self.end.revision
        if self.about and (max(self.about.copied, self.about.reached) > self.end.index or (has_lost and not has_log)):
            raise self.refusal(self.end, "files that the cluster has written are gone, which can be the last ones too")
        seen = {note.number for note in self.notes("seen")}
        unseen = [f"{voter:x}" for voter in (self.about.voters if self.about else ()) if voter not in seen]
        if unseen:
            problem = (
                f"the members {', '.join(unseen)} have not seen these files, so later ones can be on their machines"
            )
            raise self.refusal(self.end, problem)

    def continues(self, other: History) -> bool:
        """Return whether its timeline descends from that of `other` with all its entries, and that one has ended."""
        later = self.timelines_after(other)
        return bool(later) and not other.has_run_beside(self) and other.is_within(later)

    def has_moved_from(self, other: History) -> bool:
        """Return whether it has begun after the end of an earlier generation of its timeline, and found no rollback.

        So has an only voter that was moved, and a drill beside a quiet one. The node can go on, but a restore asks.
        """
        if not (self.about and other.about and self.points and self.about.lineage[-1:] == other.about.lineage[-1:]):
            return False
        is_after = other.named_end.index < self.points[0].index and other.named_end.term < self.points[0].term
        is_after &= bool(other.points) and other.generation.began_ms < self.generation.began_ms
        return is_after and other.generation.began_ms not in self.about.lacks and not other.has_run_beside(self)

    def is_within(self, later: Lineage) -> bool:
        """Return whether a line of timelines that branches from it has all entries that it has not ceded."""
        ceded_at = self.about.ceded_at if self.about else 0
        is_ceded = 0 < ceded_at == later[0].last_inherited and later[0].origin == Origin.RESTORE
        kept = [point for point in self.points if is_ceded and point.index == ceded_at]
        return _has_all(later, kept[0] if kept else self.named_end)

    def has_run_beside(self, child: History) -> bool:
        """Return whether it has noted a later generation as its branch, or an ancestor of that."""
        if self.about is None:
            return False
        is_parted = any(each.id in self.about.parted for each in child.timelines_after(self))
        return is_parted or child.generation.began_ms in self.about.branches

    def timelines_after(self, other: History) -> Lineage:
        """Return its lineage after the timeline of `other`; nothing unless it descends from that."""
        if self.about is None or other.about is None or not self.about.follows(other.about):
            return ()
        ids = [each.id for each in self.about.lineage]
        return self.about.lineage[ids.index(other.about.lineage[-1].id) + 1 :]

    def refusal(self, last: Point, problem: str = "") -> ArchiveError:
        """Return the error that says why a restore does not get beyond `last`."""
        following = min([log.first for log in self.logs if log.first > last.index], default=self.end.index + 1)
        gap = f"{self.generation.folder}/log/{last.index + 1:012}-*: is missing (entries up to {following - 1})"
        problem = problem or self._first_damage(last.index) or (gap if last.index < self.end.index else "")
        return OutOfReach(
            f"{problem or 'the backup ends before that, so writes may be missing'}. "
            "The latest moment before it that can be restored is "
            f"{point_text(last)}: use --generation {self.generation.began_ms} --to ",
            last,
        )

    def refusal_of(self, target: Target, last: Point) -> ArchiveError:
        """Return `refusal`, unless `last` has no sure time: then it can be after the wanted one, and is no remedy."""
        if target.unix_ms is None:
            return self.refusal(last)
        behind_ms = max([0, *(-(note.measurement.ahead_ms or 0) for note in self.notes("clock") if note.measurement)])
        if behind_ms > STEP_MS_MAX and last.unix_ms + behind_ms > target.unix_ms:
            return ArchiveError(
                f"the cluster's clock was up to {round(behind_ms / 1000)} s behind the bucket's, so {point_text(last)} "
                "can be before or after that time; give a revision, which a time that is so much earlier names"
            )
        if not last.is_doubtful and last == self._corrected(last):
            return self.refusal(last)
        return ArchiveError(
            f"the backup has no sure time after that, as far as it leads (revision {last.revision}); give a revision"
        )

    def _first_damage(self, after: int | None = None) -> str:
        """Describe the damaged log file with the entry after `after`, or else any damaged part of a copy."""
        for name, reason in self.damaged.items():
            _, file = parse(name) or (None, None)
            if not isinstance(file, LogFile) if after is None else self._is_needed_after(file, after):
                return f"{name}: {reason}"
        return ""

    def _is_needed_after(self, file: File | None, index: int) -> bool:
        """Whether a damaged file claims what follows `index`, and no later upload shows that the claim is false."""
        if not isinstance(file, LogFile | Copy) or not file.size:  # a cut upload still has its size in its name
            return False
        written_ms, is_end = self._damaged_ms.get(file.name), index == self.end.index
        if is_end and written_ms is not None and self._can_be_last(file):
            return True
        later = [log for log in self.logs if written_ms is not None and self.stored_ms[log.name] > written_ms]
        if isinstance(file, Copy) or (is_end and any(log.last.index >= file.first for log in later)):
            return False
        return file.first <= index + 1 <= file.last.index


def _abouts(files: list[File]) -> list[Note]:
    return [file for file in files if isinstance(file, Note) and file.kind == "about"]


def _has_all(later: Lineage, end: Point) -> bool:
    """Whether a line of timelines has the entries up to `end` of the one from which it branches."""
    last = LogPosition(Term(end.term), Index(end.index))
    if 0 < later[0].highest_ms < end.unix_ms:
        return False  # an older image of the parent has gone on, and is still shorter
    # A restore from a file begins a new log, and its source may have been another history.
    same_log = later[: next((at + 1 for at, each in enumerate(later) if each.first != each.branch.index), len(later))]
    return all(
        covers(each, last) and (each.first == each.branch.index or end.index < each.branch.index or last == each.branch)
        for each in same_log
    )


def _after_a_fork(moments: list[LogFile | Copy], differing: Collection[str]) -> tuple[list[LogFile | Copy], list[str]]:
    """Return pairs of files that contradict each other, the earliest last; and the names of all files from there on.

    Along one log terms never fall, and times only when the count of doubts rises. `differing` is as in `Listing`.
    """

    def clock(file: LogFile | Copy) -> tuple[int, int]:
        return _point_of(file).doubts, _point_of(file).unix_ms

    ordered = sorted(moments, key=lambda file: (-_point_of(file).index, _point_of(file).term, clock(file)))
    fork = min((file.first for file in moments if isinstance(file, LogFile) and file.name in differing), default=None)
    pairs = []
    lowest_term = lowest_clock = ordered[0] if ordered else None
    for file in ordered:
        assert lowest_term is not None and lowest_clock is not None, "there are files"  # noqa: PT018
        is_term = _point_of(file).term > _point_of(lowest_term).term
        if is_term or clock(file) > clock(lowest_clock):
            first = file.first if isinstance(file, LogFile) else file.point.index
            fork = min(fork or first, first)
            pairs += [file, lowest_term if is_term else lowest_clock]
        lowest_term = min(lowest_term, file, key=lambda each: _point_of(each).term)
        lowest_clock = min(lowest_clock, file, key=clock)
    return pairs, [] if fork is None else [file.name for file in moments if _point_of(file).index >= fork]


class Catalog:
    """The generations in an archive."""

    def __init__(
        self,
        files: Iterable[tuple[Generation, File]],
        listing: Listing,
        *,
        has_newer: bool = False,
        strangers: Iterable[Generation] = (),
    ) -> None:
        """`has_newer`: there are also folders of a later format. `strangers`: of unrelated clusters, and not read."""
        self.strangers = sorted(strangers)
        grouped: dict[Generation, list[File]] = {}
        for generation, file in sorted(files, key=lambda each: (each[0].began_ms, each[1].name)):
            grouped.setdefault(generation, []).append(file)
        self.histories = {each: History(each, found, listing) for each, found in grouped.items()}
        self.has_newer = has_newer
        # Each passes on what it has learnt. A wrong clock can have given the names, and a file restarts the terms.
        depth = {each: len(each.about.lineage) if each.about else 0 for each in self.with_data()}
        for history in sorted(depth, key=lambda each: (depth[each], min(each.points, default=each.end).term))[::-1]:
            for earlier in self.earlier(history):
                earlier.learn_times(history)

    def with_data(self) -> list[History]:
        """Return the generations that have a valid copy or log file."""
        return [history for history in self.histories.values() if history.end != NOWHERE]

    def of_timeline(self, timeline: int) -> list[History]:
        """Return those of them that this timeline has written; several if its disks were cloned or rolled back."""
        found = self.with_data()
        return [each for each in found if each.about and [last.id for last in each.about.lineage[-1:]] == [timeline]]

    def _line(self, lineage: Lineage) -> set[int]:
        """Return the ids in a lineage, and those of the earlier timelines that only other generations remember."""
        lineages = [[int(at.id) for at in each.about.lineage] for each in self.histories.values() if each.about]
        ids: set[int] = set()
        more: set[int] = {each.id for each in lineage}
        while more:
            ids |= more
            more = {each for other in lineages if more.intersection(other[-1:]) for each in other} - ids
        return ids

    def ancestors(self, history: History) -> list[History]:
        """Return the other generations that `history` follows, oldest first; also those beyond its own lineage."""
        line = self._line(history.about.lineage if history.about else ())
        others = [each for each in self.histories.values() if each is not history]
        return [each for each in others if each.about and any(last.id in line for last in each.about.lineage[-1:])]

    def beside(self, lineage: Lineage) -> list[History]:
        """Return the generations that have had data, except ancestors of which `lineage` surely has all entries."""
        ids, line = [each.id for each in lineage], self._line(lineage)

        def is_inherited(history: History) -> bool:
            if history.unread_about and history.unread_end:  # it can be any ancestor
                children = [at for at, each in enumerate(lineage) if each.highest_ms]
                return any(_has_all(lineage[at:], history.named_end) for at in children)
            timeline = history.about.lineage[-1].id if history.about and history.about.lineage else None
            if timeline not in ids:
                return timeline in line
            later = lineage[ids.index(timeline) + 1 :]
            return bool(later) and history.is_within(later) and len(self.of_timeline(timeline)) <= 1

        used = [each for each in self.histories.values() if each.named_end != NOWHERE or (each.is_lost and each.about)]
        return [each for each in used if not is_inherited(each)]

    def unread_beside(self, tip: History) -> list[History]:
        """Return the other generations whose files that may not be read can show that `tip` is not the only one."""
        others = self.beside(tip.about.lineage if tip.about else ())
        began_ms = min(tip.stored_ms.values(), default=0)
        # One that has written a note since then still ran, so the tip can be its drill.
        others += [each for each in self.histories.values() if each.unread_about and each.noted_ms > began_ms]
        return [each for each in dict.fromkeys(others) if each.unread_end and each is not tip]

    def name_from(self, first_ms: int) -> int:
        """Return a name for a new generation. One that has only a note of late writes would seem to follow it.

        Names only rise, so a file must not move them far.
        """
        noted = [key.began_ms for key, each in self.histories.items() if each.is_lost and not each.about]
        return max([first_ms, *(each + 1 for each in noted if each < first_ms + NAME_AHEAD_MS_MAX)])

    def tips(self) -> list[History]:
        """Return the generations with data that no other one is known to continue.

        A child names only its parent's timeline. If clones have written several of that, it is unknown which it has.
        """
        found = self.with_data()

        def is_continued(history: History) -> bool:
            own = history.about.lineage[-1:] if history.about else ()
            is_unique = all(len(self.of_timeline(each.id)) == 1 for each in own)
            return is_unique and any(other.continues(history) for other in found)

        return [each for each in found if not is_continued(each)]

    def lost_after(self, tip: History) -> list[History]:
        """Return the generations that have lost all their data, and descend from `tip` or have begun after it."""
        earlier = self.ancestors(tip)

        def is_later(history: History) -> bool:
            is_ancestor = history in earlier and not (history.about and tip.about and history.about.follows(tip.about))
            has_later_name = history.generation.began_ms > tip.generation.began_ms
            return bool(history.timelines_after(tip)) or (has_later_name and not is_ancestor)

        return [each for each in self.histories.values() if each.is_lost and is_later(each)]

    def parent(self, history: History) -> tuple[History | None, Timeline | None]:
        """Return the nearest generation of an earlier timeline, and the timeline that has branched from it.

        Of several it is the last one that has begun by the branch point, unless only an earlier one has that entry.
        """
        lineage = history.about.lineage if history.about else ()
        for ancestor, child in reversed(list(pairwise(lineage))):
            found, index = self.of_timeline(ancestor.id), child.last_inherited
            begun = [each for each in found if each.points and each.points[0].index <= index]
            for other in ([each for each in begun if index <= each.end.index] or begun or found[:1])[-1:]:
                return other, child
        return None, None

    def earlier(self, history: History) -> list[History]:
        """Return all generations of its parent's timeline, and then those of its own that have begun before it."""
        line = [each.about.lineage for each in (self.parent(history)[0], history) if each and each.about]
        found = [each for lineage in line for last in lineage[-1:] for each in self.of_timeline(last.id)]
        return found[: found.index(history)] if history in found else found

    def replaced_by_hand(self, history: History) -> History | None:
        """Return the last ancestor after which a person has begun a timeline, and not a restore at the start."""
        for _ in self.histories:  # forged notes can form a circle
            parent = self.parent(history)[0]
            if parent is None or not (history.about and history.about.is_successor):
                return parent
            history = parent
        return None

    def refuse_possible_drill(self, history: History) -> None:
        """Raise `ArchiveError` if a person has begun it here: a cluster that is lost at once never notes a drill."""
        if parent := self.replaced_by_hand(history):
            raise ArchiveError(
                f"the latest is {self.title(history)}.\nNothing shows whether that was a drill. If it was production, "
                f"use --generation {history.generation.began_ms}; otherwise --generation "
                f"{parent.generation.began_ms}, which ends with {point_text(parent.end)}"
            )

    def tree(self) -> list[tuple[int, History]]:
        """Return the generations with data, each after its parent and with its depth."""
        parents = {history: self.parent(history)[0] for history in self.with_data()}
        rows: list[tuple[int, History]] = []
        # Forged notes can form a circle, so each generation can also be a root.
        todo = [(0, history) for history in sorted(parents, key=lambda each: parents[each] is not None)][::-1]
        while todo:
            depth, history = todo.pop()
            if history in parents:
                del parents[history]
                rows.append((depth, history))
                todo += [(depth + 1, child) for child, parent in reversed(parents.items()) if parent is history]
        return rows

    def title(self, history: History) -> str:
        """Return one line that tells a generation from the others."""
        text = f"generation {history.generation.began_ms} of cluster {history.generation.cluster:x}"
        parent, child = self.parent(history)
        if parent is not None and child is not None:
            how = "continues" if history.continues(parent) else "branches from"
            origin = Origin(child.origin).name.lower()
            text += f", {origin}: {how} {parent.generation.began_ms} at entry {child.last_inherited}"
        return f"{text}; it ends with entry {history.end.index}, {point_text(history.end)}"

    def choose_for(self, timeline: int, target: Target, written_ms: int = 0) -> History:
        """Return the generation in which the past of a running cluster has `target`. Raises as `choose`.

        `written_ms` is the generation that its leader writes here, if any. A rollback keeps the timeline, but not that.
        """
        own = self.of_timeline(timeline)
        if written_ms and own and all(each.generation.began_ms != written_ms for each in own):
            raise ArchiveError(f"this cluster's generation {written_ms} has no readable data; give a --generation")
        if not own and all(each.about and each.about.lineage for each in self.with_data()):
            raise ArchiveError(
                "the backup has no generation of this cluster's timeline; give a --generation of `actd backup list`"
            )
        own = [each for each in own if written_ms in (0, each.generation.began_ms)]
        return own[0] if len(own) == 1 and own[0].has_begun(target) else self.choose(target)

    def refuse_before_gap(self, history: History, target: Target, remedy: str) -> None:
        """Raise `ArchiveError` if a gap follows `target`: a rollback can hide in it, and repeats revisions."""
        base, end = history.base(target).point, history.end
        children = [child for each in self.with_data() for child in each.timelines_after(history)[:1]]
        is_unlinked = any(
            end.index <= child.commit
            and (end.unix_ms != child.commit_ms if child.commit_ms else end.index < child.commit)
            for child in children
        )
        if is_unlinked or any(cut.number > base.index for cut in history.notes("cut")):
            raise ArchiveError(
                "the backup has a gap after that moment, so nothing shows that it is of the cluster's present past. "
                f"Unless the disks were rolled back since, use {remedy}"
            )

    def choose(self, target: Target, began_ms: int | None = None) -> History:
        """Return the generation that `began_ms` names, or else the one of the only branch in which `target` is.

        Raises:
            ArchiveError: there is none, or a guess could restore the wrong data.
        """
        found = [each for each in self.with_data() if began_ms in (None, each.generation.began_ms)]
        if self.has_newer and began_ms is None:
            raise ArchiveError("a newer release of actd has written to this backup; use that one, or --generation")
        if not found:
            missing = f"there is no generation {began_ms}; see `actd backup list`"
            damage = [f"{name}: {why}" for each in self.histories.values() for name, why in each.damaged.items()]
            damage += [f"{each.generation.folder}: has only notes left" for each in self.histories.values()]
            absent = "there is no backup at this URL; give the one that the cluster had as --backup-url"
            nothing = f"no file of the backup is usable; {damage[0]}" if damage else absent
            raise ArchiveError(missing if began_ms else nothing)
        tips = self.tips() if began_ms is None else found
        if len(tips) != 1:
            rows = "".join(f"\n  {'  ' * depth}{self.title(history)}" for depth, history in self.tree())
            raise ArchiveError(f"this backup has several branches:{rows}\nChoose one with --generation")
        for other in self.unread_beside(tips[0]) if began_ms is None else ():
            raise ArchiveError(
                f"{other.unread_end}: {UNREADABLE}, and can have later writes. To do without that generation, use "
                f"--generation {tips[0].generation.began_ms}"
            )
        if target.is_end:
            for lost in self.lost_after(tips[0]) if began_ms is None else ():
                raise ArchiveError(
                    f"generation {lost.generation.began_ms} has had data, and its files are damaged, gone or "
                    "unwritten; see `actd backup list`. To do without it, "
                    f"use --generation {tips[0].generation.began_ms}"
                )
            return tips[0]
        line = sorted(found, key=lambda each: sum(each.continues(other) for other in found))
        begun = [each for each in line if each.has_begun(target)]
        earlier = [each for each in begun[:-1] if target.index is not None and target.index <= each.end.index]
        if any(later.first != later.branch.index for each in earlier for later in begun[-1].timelines_after(each)):
            raise ArchiveError(
                "a restore from a file has begun a new log, so several generations have that entry; give a "
                "--generation of `actd backup list`"
            )
        return begun[-1] if begun else line[0]
