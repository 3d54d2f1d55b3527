"""What the supervisor reads of a log before any actor runs."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from protocol.entries import is_configuration, time_of
from protocol.errors import Corruption
from protocol.files import files_in
from protocol.node import InitialCluster
from protocol.timeline import TimelineId, may_be_same
from protocol.types import Index, MemberId, Term
from raft.configuration import Configuration, LoggedConfigurations, founding_configuration
from storage.wal.reader import LogReader


class LogSummary(NamedTuple):
    """A log's member, its latest configuration, its last index, the member's term, and its entries' times if asked."""

    member: MemberId
    configuration: Configuration
    last: Index
    term: Term
    times_ms: dict[Index, int]
    mark: Index
    """The last entry that it no longer has."""

    def is_of(self, timeline: TimelineId) -> bool:
        """Return whether it is a log of that timeline, or empty. One of cluster version 0.3 does not tell."""
        return not self.last or any(may_be_same(each.id, timeline) for each in self.configuration.timelines[-1:])


def summarize_log(log: Path, founding: InitialCluster, *, has_times: bool = False) -> LogSummary | None:
    """Return what the log in that folder says; None if it is damaged. Raises `UnsupportedVersion`."""
    segments = files_in(log, ".wal")
    reader = LogReader(keeps=None if has_times else is_configuration)
    with suppress(OSError, Corruption):
        for segment in segments:
            reader.take(segment.name, segment.read_bytes(), last=segment == segments[-1])
        reader.finish()
        if not reader.problems and reader.segments and (head := reader.segments[0].head):
            first = founding_configuration(founding.initial_members)
            logged = LoggedConfigurations(first, reader.replay.mark, reader.replay.behind_mark())
            latest, replay = logged.entries[-1][1], reader.replay
            times_ms = {entry.index: unix_ms for entry in replay.entries if (unix_ms := time_of(entry))}
            term = replay.hard_state.term
            return LogSummary(MemberId(head.member), latest, replay.last_index, term, times_ms, replay.mark.index)
    return None
