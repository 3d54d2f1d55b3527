"""Makes feeds of another cluster's continuous backup, which it only reads. No clock.

It follows one generation, and stops at a gap: nothing shows that what comes after one continues what came before.
"""

import math
import zlib
from collections import deque
from collections.abc import Iterator
from typing import Final

from actors.feeder.position import FEED_BYTES, FEED_COMMANDS, Position, SourceProblem, feed_after
from actors.raft.peers import check_logged_command
from backup.archive import Archive
from backup.catalog import ArchiveError, History, Target, point_text
from backup.names import Generation, LogFile, Point
from protocol.caller import decode_with_identity
from protocol.commands import CHECK_COMMANDS, CommandKind, decode_batch
from protocol.entries import Entry, EntryKind, check_checksums, decode_upkeep, has_doubtful_time, time_of
from protocol.errors import Corruption, NodeError
from protocol.feed import Feed, SourceEntry, SourceState
from protocol.types import COUNT_MAX
from protocol.versions import NEWEST, cluster_version_of, require_readable

COPY_ANEW: Final = "make the standby again with empty directories"
WHICH_IS_RIGHT: Final = (
    "either can be wrong: the source's store if `actd backup verify --all` fails, and the standby if that passes with "
    "a full copy from before that revision"
)
_OF_MEMBERS: Final = (*CHECK_COMMANDS, CommandKind.ASSIGN_TOKEN, CommandKind.ASSIGN_HASHED_TOKEN)
"""Commands that concern only the source's own members."""


class Delay:
    """Tells which writes are due. This machine's clock can be ahead, so the bucket's must have come as far."""

    def __init__(self) -> None:
        self._offset_s = -math.inf
        """The bucket's time is at least so far ahead of the monotonic one."""

    def due_ms(self, history: History, delay_s: int, unix_s: float, monotonic_s: float) -> float:
        """Return the Unix time up to which they are."""
        self._offset_s = max(self._offset_s, max(history.stored_ms.values(), default=0) / 1000 - monotonic_s)
        return (min(unix_s, monotonic_s + self._offset_s) - delay_s) * 1000 if delay_s else math.inf


class BackupFeeds:
    """The feeds from one archive. Its methods raise `NodeError` if the bucket or a file fails."""

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.history = History(Generation(0, 0), [])
        self.histories: list[History] = []
        """All generations that have data, also of other ids: a restore can give the source a new one."""
        self.unreadable: list[History] = []
        """Those that can have had later writes."""
        self._has_newer = False
        self.held_ms = 0
        """The time of the entry for which the last `make` has been too early, if any."""
        self._stored_ms = 0
        self._known = ("", 0, 0)
        """The name of a log file, and index and `Position.crc` of one of its entries."""
        self._parts: deque[tuple[LogFile, LogFile, bytes]] = deque()
        self._part: tuple[list[Entry], Point, int, str] | None = None
        """The entries of the open part, its end, when its file was stored, and that file's name."""

    def look(self, position: Position) -> None:
        """List the archive."""
        catalog, own = self.archive.catalog(is_for_node=True), Generation(position.cluster, position.generation)
        self.history = catalog.histories.get(own) or History(own, [])
        self.histories = catalog.with_data()
        self.unreadable = [*catalog.lost_after(self.history), *catalog.unread_beside(self.history)]
        self._has_newer = catalog.has_newer
        if self._part is not None and self._part[3] not in self.history.stored_ms:  # merged, or rolled back
            self._part, self._parts = None, deque()

    def crc_at(self, index: int) -> int | None:
        """Return the `Position.crc` of an entry in the archive; None if no log file has it."""
        log = next((each for each in reversed(self.history.logs) if each.first <= index <= each.last.index), None)
        if log is None:
            return None
        for part, data in () if self._known[:2] == (log.name, index) else self.archive.parts(log):
            if part.first <= index <= part.last.index:
                self._known = log.name, index, _crc_of(self.archive.entries(log, part, data)[index - part.first])
        return self._known[2]

    def _has_parted(self, position: Position) -> bool:
        """A source that is rolled back together with its bucket keeps its generation."""
        return position.crc is not None and self.crc_at(position.index) not in (None, position.crc)

    def reach(self, state: SourceState) -> Point:
        """Return how far the listed files lead the standby."""
        position = Position.of(state)
        own = Point(position.index, 0, state.revision, position.unix_ms)
        return own if self._has_parted(position) else self.history.reach(own)

    def problems(self, state: SourceState) -> Iterator[str]:
        """Yield why the standby will not get all that the source has, as of the last `look`."""
        position, history = Position.of(state), self.history
        if history.end.index < position.index:
            yield f"the backup no longer has entry {position.index} of generation {position.generation}; check its URL"
        elif self._has_parted(position):
            yield f"the backup has another past than this standby, as after a rollback; to follow it, {COPY_ANEW}"
        elif not history.leads_to(self.reach(state), Target()):
            reach, end = point_text(self.reach(state)), point_text(history.end)
            yield f"the backup has a gap or a damaged file after {reach}, and ends with {end}; {COPY_ANEW}"
        try:
            history.check_seen()
        except ArchiveError:
            yield "not all members of the source are known to write to this backup; see `actd backup list`"
        known = dict(position.ends) | {position.generation: COUNT_MAX}
        ends = dict(ends_of(self.histories) + ends_of(self.unreadable, are_drills=True))
        if self._has_newer:
            yield "a newer release of actd writes to the backup; upgrade the standby"
        for began_ms in [each for each, end in ends.items() if end > known.get(each, 0)]:
            yield (
                f"the backup has writes in generation {began_ms}, where its cluster may go on; {COPY_ANEW}. If that "
                f"is a drill, repeat `actd standby URL` with --generation {position.generation}"
            )

    def make(self, state: SourceState, until_ms: float, *, is_exact: bool = False) -> Feed | None:
        """Return the next feed of entries that the source has made by the Unix time `until_ms`, if there are any.

        The bucket must have had them by then too, because the source's clock can be behind. With `is_exact` only the
        log's times count, and a doubtful one that no due one follows raises `SourceProblem`.
        """
        position, self.held_ms = Position.of(state), 0
        if position.revision not in (None, state.revision):
            raise SourceProblem(f"the source had revision {position.revision} instead of {state.revision}; {COPY_ANEW}")
        if self._has_parted(position) or not self._open_part(position.index + 1) or self._part is None:
            return None
        (entries, end, stored_ms, name), unix_ms = self._part, position.unix_ms
        fed: list[SourceEntry] = []
        size, commands, latest_ms = 0, 0, self.history.latest_ms(end)
        due = max(
            [0, *(each.index for each in self.history.points if not each.is_doubtful and each.unix_ms <= until_ms)]
        )
        for entry in entries[position.index + 1 - entries[0].index :]:
            is_unknown = has_doubtful_time(entry) and entry.index > due
            made_ms = stored_ms * is_unknown if has_doubtful_time(entry) else time_of(entry) or 0
            due_ms = made_ms if is_exact else max(min(made_ms, latest_ms), stored_ms)
            self.held_ms = due_ms * (due_ms > until_ms)
            later = [each for each in self.history.points if each.index >= entry.index] if self.held_ms else []
            if is_exact and (is_unknown or any(self.history.latest_ms(each) <= until_ms for each in later)):
                raise SourceProblem(
                    f"times after revision {state.revision} are doubtful; use --to here, or `actd restore`"
                )
            if self.held_ms or (fed and (size + len(entry.data) > FEED_BYTES or commands >= FEED_COMMANDS)):
                break
            try:
                fed.append(_translated(entry))
            except NodeError:
                if not fed:
                    raise
                break
            size, commands, unix_ms = size + len(entry.data), commands + len(fed[-1].commands), made_ms or unix_ms
        if not fed:
            return None
        revision = end.revision if fed[-1].index == end.index else None
        _, index, crc = self._known = name, fed[-1].index, _crc_of(entries[fed[-1].index - entries[0].index])
        return feed_after(state, {"index": index, "crc": crc, "unix_ms": unix_ms, "revision": revision}, entries=fed)

    def _open_part(self, index: int) -> bool:
        if self._part is not None and self._part[0][0].index <= index <= self._part[1].index:
            return True
        while self._parts and not self._parts[0][1].first <= index <= self._parts[0][1].last.index:
            self._parts.popleft()
        for log in [] if self._parts else self.history.logs_after(index - 1)[:1]:
            self._parts += [(log, part, data) for part, data in self.archive.parts(log) if part.last.index >= index]
            self._stored_ms = self.history.stored_ms[log.name]
        if not self._parts:
            return False
        log, part, data = self._parts.popleft()
        self._part = self.archive.entries(log, part, data), part.last, part.uploaded_ms or self._stored_ms, log.name
        return True


def ends_of(histories: list[History], *, are_drills: bool = False) -> tuple[tuple[int, int], ...]:
    """Return the value for `Position.ends`. Drills may grow."""
    return tuple((each.generation.began_ms, COUNT_MAX if are_drills else each.end.index) for each in histories)


def _crc_of(entry: Entry) -> int:
    return zlib.crc32(entry.data, entry.term)


def _translated(entry: Entry) -> SourceEntry:
    """A bucket is untrusted, and a command that cannot be applied would halt every member."""
    check_checksums((entry,), Corruption)
    if entry.kind == EntryKind.COMMANDS:
        origin, commands = decode_batch(entry.data)
        return SourceEntry(index=entry.index, origin=origin, commands=[each for each in commands if _is_fed(*each)])
    if entry.kind == EntryKind.LEASE_UPKEEP and (upkeep := decode_upkeep(entry.data)).term == entry.term:
        return SourceEntry(index=entry.index, expired=list(upkeep.expired))
    if entry.kind == EntryKind.CONFIGURATION:
        require_readable(cluster_version_of(entry.data).number, NEWEST)
    return SourceEntry(index=entry.index)


def _is_fed(kind: int, body: bytes) -> bool:
    check_logged_command(kind, body)
    if kind == CommandKind.AS_USER:
        _, kind, body = decode_with_identity(body)
    if kind == CommandKind.AS_NODE:
        kind, body = body[0], body[1:]
    if kind == CommandKind.FEED and Feed.unpack(body).action == "begin":
        raise SourceProblem(f"the source has stopped its writes for `actd migrate back`; if it goes on, {COPY_ANEW}")
    return kind not in (*_OF_MEMBERS, CommandKind.FEED)
