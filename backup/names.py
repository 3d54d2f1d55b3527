"""The names of an archive's files, which say all that is needed to plan a restore (docs/backup.md#format).

A name ends with the size of its file and a CRC-32C of name and content. So a cut, altered, swapped or misplaced file is
recognised without a key, and two members that write at once either write equal files or use different names.
"""

import re
from typing import Final, NamedTuple

import google_crc32c

from storage.mvcc.records import StoreState

FORMAT_DIR: Final = "v1"
PLAIN: Final = ".zst"
ENCRYPTED: Final = ".zst.age"
MANIFEST: Final = ".json"
MERGED: Final = (".1.zip", ".2.zip")
"""The suffixes of log files that were merged once and twice."""

_POINT: Final = r"(\d+)-t(\d+)-r(\d+)-(\d+)"
_NAME: Final = re.compile(
    rf"{FORMAT_DIR}/([0-9a-f]{{16}})/(\d+)/(?:log/(\d+)-{_POINT}|copies/{_POINT}-(\d+)|pieces/(\d+)-([0-9a-f]+))"
    r"-(\d+)-[0-9a-f]{8}(\.zst|\.zst\.age|\.json|\.[12]\.zip)"
)


class Point(NamedTuple):
    """A store after the entry `index`. `unix_ms` is the time of the last entry that has one; 0: none has."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: int
    revision: int
    unix_ms: int

    @classmethod
    def of(cls, state: StoreState) -> "Point":
        return cls(state.applied, state.term, state.revision, state.unix_ms)

    @property
    def text(self) -> str:
        return f"{self.index:012}-t{self.term}-r{self.revision}-{self.unix_ms}"


class Generation(NamedTuple):
    """One history of a cluster: within it, an index always means the same entry."""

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


File = LogFile | Copy | Piece


def cluster_folder(cluster: int) -> str:
    return f"{FORMAT_DIR}/{cluster:016x}"


def sealed(stem: str, data: bytes, suffix: str) -> str:
    """Return the name of a file with this content."""
    return f"{stem}-{len(data)}-{google_crc32c.extend(google_crc32c.value(stem.encode()), data):08x}{suffix}"


def is_intact(name: str, data: bytes) -> bool:
    stem, _, tail = name.rsplit("-", 2)
    return sealed(stem, data, tail[8:]) == name


def parse(name: str) -> tuple[Generation, File] | None:
    """Return what a name says, or None if it is not that of an archive's file."""
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    cluster, began_ms, *fields, size, suffix = (each for each in found.groups() if each is not None)
    generation = Generation(int(cluster, 16), int(began_ms))
    if "/pieces/" in name:
        return generation, Piece(name, int(size), int(fields[0]), fields[1])
    numbers = [int(each) for each in fields]
    if "/copies/" in name:
        return generation, Copy(name, int(size), Point(*numbers[:4]), max(numbers[3:]))
    level = MERGED.index(suffix) + 1 if suffix in MERGED else 0
    return generation, LogFile(name, int(size), numbers[0], Point(*numbers[1:]), level)
