"""The names of an archive's files, which say all that is needed to plan a restore (docs/backup.md#format).

A name ends with the size of its file and a CRC-32C of name and content. So a cut, altered, swapped or misplaced file is
recognised without a key, and two members that write at once either write equal files or use different names.
"""

import re
from typing import Final, NamedTuple

import google_crc32c

from storage.mvcc.records import StoreState

FORMAT_DIR: Final = "v1"
NEXT_FORMAT_DIR: Final = "v2"
PROBE: Final = f"{FORMAT_DIR}/probe"
NOTE: Final = b"{}"
"""The content of a file whose news is its name or its time."""
FOUNDING: Final = f"{FORMAT_DIR}/founding-"
PLAIN: Final = ".zst"
ENCRYPTED: Final = ".zst.age"
MANIFEST: Final = ".json"
MERGED: Final = (".1.zip", ".2.zip")
"""The suffixes of log files that were merged once and twice."""

FILE_BYTES_MAX: Final = 128 << 20
"""Limit of any file, also unpacked. A log file ends at the first point after 4 MiB, and an entry has 33 MiB at most."""
FILE_ENTRIES_MAX: Final = 500_000
"""Limit of a log file. In memory, an entry takes twenty times the bytes of the smallest one."""

BEGIN_MAX: Final = 10**17
"""A restore begins below this revision and term, so that the 18 digits of a name do for all later ones."""

_NUMBER: Final = "([0-9]{1,18})"
_TIME: Final = "([0-9]{1,14})"
_POINT: Final = rf"{_NUMBER}-t{_NUMBER}-r{_NUMBER}-{_TIME}(?:d{_NUMBER})?"
_NAME: Final = re.compile(rf"{FORMAT_DIR}/([0-9a-f]{{16}})/(0|[1-9][0-9]{{0,13}})/(.*)-{_NUMBER}-[0-9a-f]{{8}}(\..*)")
FOLDER: Final = re.compile(
    rf"{FORMAT_DIR}/[0-9a-f]{{16}}(/[0-9]+(/(log|copies|pieces|about|seen|wanted|damaged|refuted|cut|late|clock|probe|withdrawn))?)?"
)
_LOG: Final = re.compile(rf"log/{_NUMBER}-{_POINT}")
_COPY: Final = re.compile(rf"copies/{_POINT}-{_TIME}")
_PIECE: Final = re.compile(rf"pieces/{_NUMBER}-([0-9a-f]+)")
_NOTE: Final = re.compile(r"(about|seen|wanted|damaged|refuted|cut|late|probe|withdrawn)/([0-9]{1,20})")
_CLOCK: Final = re.compile(rf"clock/{_POINT}-{_POINT}-(ahead|behind|unknown){_NUMBER}")


class Point(NamedTuple):
    """A store after the entry `index`. `unix_ms` and `doubts` are those of its `StoreState`."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: int
    revision: int
    unix_ms: int
    doubts: int = 0

    @classmethod
    def of(cls, state: StoreState) -> Point:
        return cls(state.applied, state.term, state.revision, state.unix_ms, state.doubts)

    @property
    def is_doubtful(self) -> bool:
        """Whether the last entries have no sure time."""
        return self.doubts % 2 == 1

    @property
    def epoch(self) -> tuple[int, int]:
        """One clock has stamped all entries of an epoch, without a jump."""
        return self.term, self.doubts

    @property
    def text(self) -> str:
        return f"{self.index:012}-t{self.term}-r{self.revision}-{self.unix_ms}{f'd{self.doubts}' * bool(self.doubts)}"


class Generation(NamedTuple):
    """One timeline of a cluster: within it, an index always means the same entry. `began_ms` is only its name."""

    cluster: int
    began_ms: int

    @property
    def folder(self) -> str:
        return f"{cluster_folder(self.cluster)}/{self.began_ms}"


class LogFile(NamedTuple):
    """The entries from `first` to `last.index`. `level` counts how often they were merged."""

    name: str
    size: int
    first: int
    last: Point
    level: int
    uploaded_ms: int = 0
    """In a part of a merged file: when the bucket had stored it, if that is noted."""

    def covers(self, other: LogFile) -> bool:
        """Return whether it has all entries of another file, by their names."""
        return self.name != other.name and self.first <= other.first and other.last.index <= self.last.index


class Copy(NamedTuple):
    """The manifest of a full copy of the store at `point`."""

    name: str
    size: int
    point: Point
    taken_ms: int
    """By the clock of its member, but not before the time of `point`."""


class Piece(NamedTuple):
    """A part of a file of the store, first uploaded for the copy at `copy_index`. Later copies can share it."""

    name: str
    size: int
    copy_index: int
    fingerprint: str


class Measurement(NamedTuple):
    """A leader whose log ended with `at` has found its clock so far ahead of the bucket's. It can be since `since`."""

    since: Point
    at: Point
    ahead_ms: int | None
    """None: nothing confirms the times of the writes between the two."""
    until_ms: int = 0
    """Those writes were made before this time of the bucket; 0 if that is unknown too."""

    @property
    def text(self) -> str:
        side = "unknown" if self.ahead_ms is None else "behind" if self.ahead_ms < 0 else "ahead"
        return f"{self.since.text}-{self.at.text}-{side}{abs(self.ahead_ms or self.until_ms)}"


class Note(NamedTuple):
    """A small file about a generation.

    Of the kind `about` the highest number counts. `seen` has the id of a member that has found the generation at its
    URL, `wanted` asks for a full copy, and `damaged` does so after a verification has failed.
    `refuted` has the index of a copy that differs from the copy before it and the log.
    `cut` has the index after a gap in the log: an end before that is not the cluster's. `late` has an entry for
    which a follower has waited in vain, so the leader may write to another place.
    `clock` has a `measurement` and its index, and a `probe` exists only during one. `withdrawn` takes back the beat
    of a successor that has given up.
    """

    name: str
    size: int
    kind: str
    number: int
    measurement: Measurement | None = None


File = LogFile | Copy | Piece | Note


def cluster_folder(cluster: int) -> str:
    return f"{FORMAT_DIR}/{cluster:016x}"


def sealed(stem: str, data: bytes, suffix: str) -> str:
    """Return the name of a file with this content."""
    return f"{stem}-{len(data)}-{google_crc32c.extend(google_crc32c.value(stem.encode()), data):08x}{suffix}"


def is_intact(name: str, data: bytes) -> bool:
    stem, _, tail = name.rsplit("-", 2)
    return sealed(stem, data, tail[8:]) == name


def content_seal(name: str) -> tuple[int, int]:
    """Return the size and a checksum of the content that a name promises; equal contents give equal results.

    A CRC is linear, so the share of the name can be taken out of a seal without the content.
    """
    stem, size, tail = name.rsplit("-", 2)
    of_zeros = sealed(stem, bytes(min(int(size), FILE_BYTES_MAX)), "")
    return int(size), int(tail[:8], 16) ^ int(of_zeros[-8:], 16)


def is_of_later_format(name: str, size: int) -> bool:
    """Return whether a later release has written a file. Its formats keep the folders of clusters, and the seal."""
    return size > 0 and re.fullmatch(rf"v([2-9]|\d\d+)/[0-9a-f]{{16}}/.*-{size}-[0-9a-f]{{8}}\..*", name) is not None


def parse(name: str) -> tuple[Generation, File] | None:
    """Return what a name says, or None if it is not that of an archive's file."""
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    cluster, began_ms, stem, size, suffix = found.groups()
    file = _file(name, int(size), stem, suffix)
    return None if file is None else (Generation(int(cluster, 16), int(began_ms)), file)


def _file(name: str, size: int, stem: str, suffix: str) -> File | None:
    if suffix in (PLAIN, ENCRYPTED, *MERGED) and (found := _LOG.fullmatch(stem)):
        first, *last = map(int, found.groups("0"))
        level = MERGED.index(suffix) + 1 if suffix in MERGED else 0
        return LogFile(name, size, first, Point(*last), level) if 0 < first <= last[0] else None
    if suffix in (PLAIN, ENCRYPTED) and (found := _PIECE.fullmatch(stem)):
        return Piece(name, size, int(found[1]), found[2])
    if suffix == MANIFEST and (found := _COPY.fullmatch(stem)):
        *point, taken_ms = map(int, found.groups("0"))
        return Copy(name, size, Point(*point), max(taken_ms, Point(*point).unix_ms))
    if suffix == MANIFEST and (found := _NOTE.fullmatch(stem)):
        return Note(name, size, found[1], int(found[2]))
    if suffix == MANIFEST and (found := _CLOCK.fullmatch(stem)):
        *points, side, error_ms = found.groups("0")
        since, at = Point(*map(int, points[:5])), Point(*map(int, points[5:]))
        ahead_ms = {"ahead": int(error_ms), "behind": -int(error_ms)}.get(side)
        return Note(name, size, "clock", at.index, Measurement(since, at, ahead_ms, int(error_ms) * (ahead_ms is None)))
    return None
